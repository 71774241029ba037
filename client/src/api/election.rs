//! Leader election: running work each time a lock is acquired.

use std::future::pending;
use std::pin::pin;
use std::time::Duration;

use tokio::sync::watch;

use crate::api::guard::{LockGuard, LockHandle};
use crate::api::lock::{BACKOFF_MAX, BACKOFF_MIN, Lock, while_held};
use crate::core::Time;
use crate::error::Error;

/// How long work may keep running after it resigns.
pub(crate) const CLEANUP_TIMEOUT: Duration = Duration::from_secs(2);

impl Lock {
    /// Runs `work` each time this client acquires the lock, for leader election or an active/standby worker.
    ///
    /// If the lock is lost, `work` is cancelled at its current `await` and the client campaigns again.
    /// Returns once `work` finishes with the lock still held.
    ///
    /// After [resigning](LockHandle::resign), `work` has 2 s to finish before it is cancelled and the lock
    /// is released. The client then waits for the lock again, unless `work` returned its own error.
    /// A [release request](LockHandle::release_requested) has the same effect.
    ///
    /// The closure keeps its state across terms and may borrow mutably. In a spawned task it must own its
    /// captures (`async move`), or the compiler reports that `Send` "is not general enough".
    /// [`Lock::campaign`] has no such restriction.
    ///
    /// # Errors
    /// Returns errors from [`Lock::acquire`] and [`Leadership::run`].
    #[doc(alias = "elect")]
    pub async fn lead<T, E: From<Error>>(
        self,
        work: impl AsyncFnMut(LockHandle) -> Result<T, E>,
    ) -> Result<T, E> {
        Ok(self.lead_until(pending::<()>(), work).await?.expect("there is no shutdown signal"))
    }

    /// Like [`Lock::lead`], but starts no new term once `shutdown` resolves.
    ///
    /// A standby leaves the wait queue and returns `None`. A leader keeps the lock until `work` finishes, so
    /// endless work should check the signal too: see [`Shutdown`].
    ///
    /// # Errors
    /// See [`Lock::lead`].
    pub async fn lead_until<T, E: From<Error>>(
        self,
        shutdown: impl Future,
        mut work: impl AsyncFnMut(LockHandle) -> Result<T, E>,
    ) -> Result<Option<T>, E> {
        let (mut campaign, mut shutdown) = (self.campaign(), pin!(async { drop(shutdown.await) }));
        while let Some(leadership) = unless(shutdown.as_mut(), campaign.next()).await.transpose()? {
            let mut term = pin!(async {
                let result = leadership.drive(work(leadership.guard.handle())).await;
                leadership.finish(result).await
            });
            // Keep polling `shutdown`, which may have to notify the work.
            let Some(result) = unless(shutdown.as_mut(), term.as_mut()).await else { return term.await };
            if let Some(output) = result? {
                return Ok(Some(output));
            }
        }
        Ok(None)
    }

    /// Returns the election loop behind [`Lock::lead`], for the caller to drive. Each term takes its own
    /// closure, which can borrow even in a spawned task.
    ///
    /// ```no_run
    /// # async fn count(lock: lockstep_client::Lock, terms: &mut u32) -> Result<(), lockstep_client::Error> {
    /// let mut campaign = lock.campaign();
    /// loop {
    ///     let leadership = campaign.next().await?;
    ///     leadership.run(async |handle| {
    ///         *terms += 1;
    ///         handle.set_value(terms.to_string()).await
    ///     }).await?;
    /// }
    /// # }
    /// ```
    pub fn campaign(self) -> Campaign {
        Campaign { lock: self, stable_at: Time(0), backoff: Duration::ZERO }
    }
}

/// Awaits `future`, or returns `None` if `signal` resolves first.
pub(crate) async fn unless<T>(signal: impl Future, future: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        biased;
        _ = signal => None,
        output = future => Some(output),
    }
}

/// Awaits `work`, or returns `None` if `lease` is lost or the cleanup after the resignation of `handle` times out.
pub(crate) async fn with_cleanup<T>(
    handle: &LockHandle,
    lease: &LockHandle,
    work: impl Future<Output = T>,
) -> Option<T> {
    let timeout = async {
        handle.resigned().await;
        handle.host().sleep(CLEANUP_TIMEOUT).await;
        tracing::warn!(lock = lease.names().next(), "work still running after resigning; cancelling it");
    };
    unless(timeout, while_held(lease, work)).await.flatten()
}

/// A candidate in an election. See [`Lock::campaign`].
#[derive(Debug)]
#[must_use = "a campaign does nothing until you call `next`"]
pub struct Campaign {
    lock: Lock,
    /// The backoff resets if the latest term lasts until this time.
    stable_at: Time,
    backoff: Duration,
}

impl Campaign {
    /// Waits until this client is the leader. After a term shorter than 1 s, it first backs off for 50 ms,
    /// doubling up to 1 s. Dropping the future leaves the wait queue.
    ///
    /// # Errors
    /// See [`Lock::acquire`].
    pub async fn next(&mut self) -> Result<Leadership, Error> {
        let host = self.lock.client.host();
        if host.now() < self.stable_at {
            self.backoff = (self.backoff * 2).clamp(BACKOFF_MIN, BACKOFF_MAX);
            host.sleep(self.backoff).await;
        } else {
            self.backoff = Duration::ZERO;
        }
        let guard = self.lock.acquire().await?;
        guard.resign_on_request();
        self.stable_at = host.after(BACKOFF_MAX);
        Ok(Leadership { lock: self.lock.clone(), guard })
    }
}

/// One term as the leader. Dropping it releases the lock.
#[derive(Debug)]
#[must_use = "the lock is released when this is dropped"]
pub struct Leadership {
    lock: Lock,
    pub(crate) guard: LockGuard,
}

impl Leadership {
    /// Runs `work` and releases the lock. Returns `None` if the lock was lost or resigned first.
    ///
    /// # Errors
    /// Returns the error of `work`, even if it has resigned. An error that follows a loss, or a handle method
    /// reporting [`Error::NotHeld`], counts as the end of the term and gives `Ok(None)`.
    pub async fn run<T, E>(self, work: impl AsyncFnOnce(LockHandle) -> Result<T, E>) -> Result<Option<T>, E> {
        let result = self.drive(work(self.guard.handle())).await;
        self.finish(result).await
    }

    /// The lock stays held during the cleanup after a resignation, so that it cannot overlap the next leader's work.
    async fn drive<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let lease = self.guard.defer_release();
        let output = with_cleanup(&self.guard, &lease, work).await;
        if self.guard.has_resigned() {
            lease.resign();
        }
        output
    }

    pub(crate) async fn finish<T, E>(self, result: Option<Result<T, E>>) -> Result<Option<T>, E> {
        let is_own_error = matches!(result, Some(Err(_))) && self.guard.has_resigned_cleanly();
        let was_held = self.lock.release(self.guard).await;
        result.filter(|_| was_held || is_own_error).transpose()
    }
}

/// A graceful shutdown signal for async and blocking code. Clones share the same signal.
///
/// ```no_run
/// # use lockstep_client::{Error, Lock, Shutdown};
/// # async fn next_job(_: lockstep_client::FencingToken) {}
/// # async fn work(lock: Lock, shutdown: Shutdown) -> Result<Option<()>, Error> {
/// lock.lead_until(shutdown.triggered(), async move |handle| {
///     while !shutdown.is_triggered() {
///         next_job(handle.fence()?).await;
///     }
///     Ok(())
/// }).await
/// # }
/// ```
#[derive(Clone, Debug, Default)]
pub struct Shutdown(watch::Sender<bool>);

impl Shutdown {
    /// Creates an untriggered signal.
    pub fn new() -> Shutdown {
        Shutdown::default()
    }

    /// Triggers the signal permanently.
    pub fn trigger(&self) {
        self.0.send_replace(true);
    }

    /// Returns whether the signal was triggered.
    pub fn is_triggered(&self) -> bool {
        *self.0.borrow()
    }

    /// Resolves once the signal is triggered. The future does not borrow `self`.
    pub fn triggered(&self) -> impl Future<Output = ()> + Send + use<> {
        let sender = self.0.clone();
        async move { drop(sender.subscribe().wait_for(|is_triggered| *is_triggered).await) }
    }
}
