//! Leader election: running work each time a lock is acquired.

use std::fmt::Display;
use std::future::pending;
use std::pin::pin;
use std::time::Duration;

use lockstep_client_core::Time;
use tokio::sync::oneshot;

use crate::api::backoff::{BACKOFF_MAX, BACKOFF_MIN};
use crate::api::guard::{LockGuard, LockHandle};
use crate::api::lock::{Lock, RELEASE_TIMEOUT, while_held};
use crate::api::name::parse_name;
use crate::api::shutdown::{Shutdown, unless};
use crate::driver::handle::Command;
use crate::error::Error;
use crate::runtime::log::log;

/// How long work may keep running after a resignation or handover.
pub(crate) const CLEANUP_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a leader's work may take to stop without a warning.
const OVERDUE_DELAY: Duration = Duration::from_secs(10);

impl Lock {
    /// Runs `work` each time this client acquires the lock, for leader election or an active/standby worker.
    ///
    /// If the lock is lost, `work` is cancelled at its current `await` and the client campaigns again.
    /// Returns once `work` finishes with the lock still held.
    ///
    /// A [resignation](LockHandle::resign) or [release request](LockHandle::release_requested)
    /// [asks the work to stop](LockHandle::stop_requested). It has 2 s to finish, with a valid fence, before
    /// it is cancelled. The client then releases the lock and waits for it again. Work that is still running
    /// after 10 s, such as work that blocks its thread, is logged once.
    ///
    /// An error of `work` that follows a loss or a release request is logged, and the client campaigns again.
    /// Any other error is returned. Unless it follows a shutdown or a close, it is also logged.
    ///
    /// The closure keeps its state across terms and may borrow mutably. In a spawned task it must own its
    /// captures (`async move`), or the compiler reports that `Send` "is not general enough".
    /// [`Lock::campaign`] has no such restriction.
    ///
    /// # Errors
    /// Returns errors from [`Lock::acquire`] and [`Leadership::run`].
    #[doc(alias = "elect")]
    pub async fn lead<T, E: From<Error> + Display>(
        self,
        work: impl AsyncFnMut(LockHandle) -> Result<T, E>,
    ) -> Result<T, E> {
        Ok(self.lead_until(pending::<()>(), work).await?.expect("there is no shutdown signal"))
    }

    /// Like [`Lock::lead`], but starts no new term once `shutdown` resolves.
    ///
    /// A standby leaves the wait queue, waits up to 2 s for confirmation, and returns `None`. A leader's work is
    /// [asked to stop](LockHandle::stop_requested), and keeps the lock for as long as it takes to return.
    ///
    /// # Errors
    /// See [`Lock::lead`].
    pub async fn lead_until<T, E: From<Error> + Display>(
        self,
        shutdown: impl Future,
        mut work: impl AsyncFnMut(LockHandle) -> Result<T, E>,
    ) -> Result<Option<T>, E> {
        let mut campaign = self.campaign();
        let signal = campaign.shutdown.clone();
        let mut shutdown = pin!(async {
            shutdown.await;
            signal.trigger();
        });
        while let Some(leadership) = unless(shutdown.as_mut(), campaign.next()).await.transpose()? {
            let mut term = pin!(async {
                let mut leadership = leadership;
                leadership.guard.start_term()?;
                let result = leadership.drive(work(leadership.guard.handle())).await;
                leadership.finish(result).await
            });
            // Keep polling `shutdown`, which notifies the work.
            let result = match unless(shutdown.as_mut(), term.as_mut()).await {
                Some(result) => result,
                None => term.await,
            };
            if let Some(output) = result.inspect_err(|error| campaign.log_end(error))? {
                return Ok(Some(output));
            }
            if signal.is_triggered() {
                break;
            }
        }
        campaign.lock.confirm_withdrawal().await;
        Ok(None)
    }

    /// Waits up to 2 s until the cluster has confirmed the cancel of a dropped acquire, or a release in the
    /// background. A candidate that exited before that could win the next election.
    #[doc(hidden)]
    pub async fn confirm_withdrawal(&self) {
        let confirmed = async {
            for name in &self.names {
                if let Some(driver) = parse_name(name).ok().and_then(|name| self.client.driver_of(name)) {
                    let _ = driver.request(name, |reply| Command::AwaitReleases { reply }).await;
                }
            }
        };
        self.with_deadline(self.client.host().after(RELEASE_TIMEOUT), confirmed).await;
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
        Campaign { lock: self, shutdown: Shutdown::new(), stable_at: Time(0), backoff: Duration::ZERO }
    }
}

/// Awaits `work`, or returns `None` if the lock is lost or the cleanup after a resignation times out.
pub(crate) async fn with_cleanup<T>(
    handle: &LockHandle,
    work: impl Future<Output = T>,
    on_timeout: impl FnOnce(),
) -> Option<T> {
    let timeout = async {
        handle.resigned().await;
        handle.host().sleep(CLEANUP_TIMEOUT).await;
        on_timeout();
    };
    unless(timeout, while_held(handle, work)).await.flatten()
}

/// Logs once if the result still exists 10 s after the leader was asked to stop. The timer runs on the client's
/// thread, because the work may block its own.
fn warn_if_overdue(handle: LockHandle) -> oneshot::Sender<()> {
    let (running, returned) = oneshot::channel();
    let runtime = handle.runtime().clone();
    runtime.spawn(unless(returned, async move {
        handle.stop_signalled().await;
        handle.host().sleep(OVERDUE_DELAY).await;
        log!(
            WARN, lock = Vec::from_iter(handle.names()).join(", ");
            "the leader's work is still running 10 s after it was asked to stop; if it hangs, kill and restart \
             this process"
        );
    }));
    running
}

/// A candidate in an election. See [`Lock::campaign`].
#[derive(Debug)]
#[must_use = "a campaign does nothing until you call `next`"]
pub struct Campaign {
    lock: Lock,
    pub(crate) shutdown: Shutdown,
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
        guard.supervise(&self.shutdown);
        self.stable_at = host.after(BACKOFF_MAX);
        let running = warn_if_overdue(guard.handle());
        Ok(Leadership { lock: self.lock.clone(), guard, running })
    }

    /// Logs the error of the work that ends an election. An election often runs in a task whose result is not
    /// read before the shutdown.
    pub(crate) fn log_end(&self, error: &impl Display) {
        if !self.shutdown.is_triggered() && !self.lock.client.is_closed() {
            log!(
                WARN, lock = self.lock.names.join(", "), error = format!("{error:#}");
                "election ended because its work failed; this client no longer campaigns"
            );
        }
    }
}

/// One term as the leader. Dropping it releases the lock.
#[derive(Debug)]
#[must_use = "the lock is released when this is dropped"]
pub struct Leadership {
    lock: Lock,
    pub(crate) guard: LockGuard,
    /// Dropping it cancels the warning about overdue work.
    running: oneshot::Sender<()>,
}

impl Leadership {
    /// Runs `work` and releases the lock. Returns `None` if the lock was lost or resigned first.
    ///
    /// # Errors
    /// Returns the error of `work`, even if it has resigned. An error that follows a loss or a release request
    /// is logged instead, and gives `Ok(None)`.
    pub async fn run<T, E: Display>(
        mut self,
        work: impl AsyncFnOnce(LockHandle) -> Result<T, E>,
    ) -> Result<Option<T>, E> {
        if self.guard.start_term().is_err() {
            return Ok(None);
        }
        let result = self.drive(work(self.guard.handle())).await;
        self.finish(result).await
    }

    /// The lock stays held during the cleanup after a resignation, so that it cannot overlap the next
    /// leader's work.
    async fn drive<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let lock = self.guard.names().next();
        let warn = || {
            log!(
                WARN, lock = lock.map(str::to_owned);
                "work is still running 2 s after it was asked to stop; cancelling it"
            );
        };
        with_cleanup(&self.guard, work, warn).await
    }

    pub(crate) async fn finish<T, E: Display>(self, result: Option<Result<T, E>>) -> Result<Option<T>, E> {
        let Leadership { lock, guard, running } = self;
        drop(running);
        // Work that fails to read its fence after a close has ended normally.
        let is_expected = lock.client.is_closed() && guard.has_reported_loss();
        if guard.has_resigned() && guard.is_held() {
            guard.release_in_background();
            if !guard.is_release_requested() {
                return result.filter(Result::is_err).transpose();
            }
        } else if lock.release(guard).await {
            return result.transpose();
        }
        if let Some(Err(error)) = result
            && !is_expected
        {
            log!(
                WARN, lock = lock.names.join(", "), error = format!("{error:#}");
                "the leader's work failed after it had to stop"
            );
        }
        Ok(None)
    }
}
