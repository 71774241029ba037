//! The lock builder, and running work under a lock.
//!
//! Work is never polled past the local deadline, and succeeds only if the lock was held until it finished.
//! Multiple locks are acquired in name order to prevent deadlocks.

use std::future::poll_fn;
use std::ops::RangeInclusive;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use lockstep_client_core::{AcquireOptions, LossReason, Time, describe_ms};
use lockstep_wire::lease::HoldOptions;
use lockstep_wire::limit::WAIT_MS_MAX;
use lockstep_wire::request::Mode;

use crate::api::acquisition::Acquisition;
use crate::api::backoff::{Redirects, Retries};
use crate::api::busy::{READ_TIMEOUT, read_timeout};
use crate::api::client::Client;
use crate::api::guard::{LockGuard, LockHandle};
use crate::api::hold::Hold;
use crate::api::name::parse_name;
use crate::api::session::Session;
use crate::driver::state::HoldState;
use crate::error::{Error, ErrorKind};
use crate::listener::AcquireTimer;

/// Allowed max-hold durations. A shorter hold could end before its grant arrives.
const MAX_HOLD_RANGE: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(30 * 86_400);
/// How long finished work waits for its release, which then continues in the background.
pub(crate) const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

impl Client {
    /// Returns a builder for acquiring a lock such as `/ls/shop/worker`. Nothing is sent until [`Lock::run`],
    /// [`Lock::lead`] or [`Lock::acquire`] is called.
    pub fn lock(&self, name: impl Into<String>) -> Lock {
        self.locks([name])
    }

    /// Returns a builder for acquiring several locks, all or none.
    ///
    /// The locks are always acquired in name order, which prevents deadlocks. Each has its own fence: see
    /// [`LockHandle::fence_of`](crate::LockHandle::fence_of).
    pub fn locks<N: Into<String>>(&self, names: impl IntoIterator<Item = N>) -> Lock {
        Lock::new(self.clone(), names.into_iter().map(Into::into).collect())
    }
}

/// A builder for acquiring one or more locks. Nothing is sent until [`Lock::run`], [`Lock::lead`] or
/// [`Lock::acquire`] is called.
///
/// All three are cancel-safe: dropping the future leaves the wait queue and releases any locks.
#[derive(Clone, Debug)]
#[must_use = "a `Lock` does nothing until you call `run`, `lead` or `acquire`"]
pub struct Lock {
    pub(crate) client: Client,
    /// Sorted and deduplicated.
    pub(crate) names: Vec<String>,
    pub(crate) wait: Duration,
    /// `None` for shared mode.
    permits: Option<u32>,
    value: Vec<u8>,
    owner: Option<String>,
    timing: HoldOptions,
}

impl Lock {
    fn new(client: Client, mut names: Vec<String>) -> Lock {
        names.sort_unstable();
        names.dedup();
        Lock {
            client,
            names,
            wait: Duration::MAX,
            permits: Some(1),
            value: Vec::new(),
            owner: None,
            timing: HoldOptions::NONE,
        }
    }

    /// Limits the time to acquire the lock, even during an outage. If the lock stays taken, the error is
    /// [`ErrorKind::Busy`]. Naming the holder in it takes one more read, of at most 250 ms. This does not
    /// limit how long the lock is held.
    ///
    /// A quota or a full cell is retried for this time, and is then [`ErrorKind::Unavailable`]. The last of
    /// those retries has 2 s more to get its reply.
    ///
    /// By default the client waits indefinitely, rejoining the wait queue once a day. Zero tries once without
    /// queueing, which may take up to [`Config::call_timeout`](crate::Config::call_timeout).
    pub fn wait(mut self, timeout: Duration) -> Lock {
        self.wait = timeout;
        self
    }

    /// Acquires the lock in shared (reader) mode.
    pub fn shared(mut self) -> Lock {
        self.permits = None;
        self
    }

    /// Uses the lock as a semaphore with 1 to 65,535 permits. Each holder gets a [slot](LockHandle::slot),
    /// and the resource must track one fence per slot. A lock has at most 1,024 holders regardless of
    /// `permits`.
    #[doc(alias = "semaphore")]
    pub fn permits(mut self, permits: u32) -> Lock {
        self.permits = Some(permits);
        self
    }

    /// Sets the value that other clients see on the hold, such as a leader's address. At most 1 KiB.
    pub fn value(mut self, value: impl Into<Vec<u8>>) -> Lock {
        self.value = value.into();
        self
    }

    /// Keeps the lock unavailable for `delay`, up to 60 s, if the hold expires, is revoked or reaches its
    /// max-hold. This lets in-flight writes drain at a resource that cannot check fences.
    pub fn lock_delay(mut self, delay: Duration) -> Lock {
        self.timing.lock_delay_ms = ceil_ms(delay);
        self
    }

    /// Ends the hold `limit` after its grant, even if the process is alive but hung. The holder sees an
    /// ordinary loss first. `limit` is 1 s to 30 days, or zero for none.
    pub fn max_hold(mut self, limit: Duration) -> Lock {
        self.timing.max_hold_ms = ceil_ms(limit);
        self
    }

    /// Keeps the lock unavailable for `period` after its grant, up to 24 h, even if it is released earlier.
    /// With [`Lock::try_acquire`], a job that starts on many hosts runs once. Requires a single lock.
    pub fn min_hold(mut self, period: Duration) -> Lock {
        self.timing.min_hold_ms = ceil_ms(period);
        self
    }

    /// Shares an existing hold of the same `owner` on this client instead of waiting for it. The lock is
    /// released with the owner's last guard. An owner should identify one unit of work, such as a request or
    /// job, because acquires with the same owner do not exclude each other.
    ///
    /// A nested acquire leaves the hold's value and time limits unchanged. It fails immediately if the first
    /// is still waiting ([`ErrorKind::Busy`]), the hold is lost ([`ErrorKind::Lost`]), or the hold's mode
    /// does not cover the requested one ([`ErrorKind::Invalid`]).
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), lockstep_client::Error> {
    /// # let client = lockstep_client::testing::Cell::new().client();
    /// let account = client.lock("/ls/bank/anna").reentrant("request 4711");
    /// let outer = account.acquire().await?;
    /// let inner = account.acquire().await?;
    /// assert_eq!(inner.fence()?, outer.fence()?);
    /// drop(inner);
    /// assert!(outer.is_held());
    /// # Ok(())
    /// # }
    /// ```
    pub fn reentrant(mut self, owner: impl Into<String>) -> Lock {
        self.owner = Some(owner.into());
        self
    }

    /// Acquires the lock, runs `work` once, and releases the lock. If the lock is lost, `work` is cancelled
    /// at its current `await`. If the cluster still has that lock, the client keeps it until `work` has ended.
    ///
    /// If the error type cannot be inferred, end the closure with `Ok::<_, Error>(())` or `anyhow::Ok(())`.
    ///
    /// # Errors
    /// Returns errors from `work` and [`Lock::acquire`]. Returns [`ErrorKind::Lost`] if the lock was lost
    /// before `work` finished; any part of it may have run.
    pub async fn run<T, E: From<Error>>(
        self,
        work: impl AsyncFnOnce(LockHandle) -> Result<T, E>,
    ) -> Result<T, E> {
        let mut guard = self.acquire().await?;
        guard.start_block()?;
        let result = while_held(&guard, work(guard.handle())).await;
        self.finish_run(guard, result).await
    }

    /// Acquires the lock and returns a guard that releases it on drop.
    ///
    /// # Errors
    /// When the [`Lock::wait`] timeout expires, returns [`ErrorKind::Busy`] if the lock was taken, or the
    /// last error if the cluster was unavailable. Permanent errors, such as an invalid name or a closed
    /// client, are returned immediately.
    pub async fn acquire(&self) -> Result<LockGuard, Error> {
        match self.acquire_all(self.wait).await {
            Ok(guard) => Ok(guard),
            Err(error) => Err(self.client.explain_busy(error, read_timeout(!self.wait.is_zero())).await),
        }
    }

    /// Acquires the locks within [`Lock::wait`]. With a `queue_max` of zero, this tries each lock once.
    async fn acquire_all(&self, queue_max: Duration) -> Result<LockGuard, Error> {
        let mode = self.validate()?;
        let deadline = if self.wait.is_zero() { Time::NEVER } else { self.client.host().after(self.wait) };
        let mut retries = Retries::default();
        loop {
            let mut acquisitions = Vec::new();
            for name in &self.names {
                let acquisition = match &self.owner {
                    Some(owner) => self.client.owners().acquisition(owner, name, mode)?,
                    None => Acquisition::new(mode),
                };
                if acquisition.hold.get().is_none() {
                    retries.progress = (acquisitions.len(), self.names.len());
                    let timer = AcquireTimer::start(self.client.reporter(), name);
                    let acquire = pin!(self.acquire_one(name, mode, deadline, queue_max, &mut retries));
                    let hold = timer.finish(self.client.warn_if_nested(name, acquire).await)?;
                    hold.start_timer();
                    acquisition.on_granted(hold, self.client.own_holds());
                }
                acquisitions.push(acquisition);
            }
            // An earlier lock may have been lost while waiting for a later one.
            let guard = LockGuard::new(acquisitions);
            if guard.is_held() {
                guard.register_set(self.client.sets());
                return Ok(guard);
            }
            retries.mark_in_doubt();
        }
    }

    /// Acquires the lock without queueing, or returns `None` if it is taken.
    ///
    /// In the grace period after a restore, every lock appears taken. One failed try per namespace and minute
    /// logs a warning with the time left.
    ///
    /// # Errors
    /// Fails if the options are invalid, or the cluster does not respond within
    /// [`Config::call_timeout`](crate::Config::call_timeout) or a nonzero [`Lock::wait`].
    ///
    /// If the cluster reports that the session has ended, the try starts over in a new one. With a
    /// [`Lock::min_hold`], it then fails with [`ErrorKind::OutcomeUnknown`] instead of returning `None`,
    /// because its own first attempt may have started that min-hold.
    #[doc(alias = "try_lock")]
    pub async fn try_acquire(&self) -> Result<Option<LockGuard>, Error> {
        match self.acquire_all(Duration::ZERO).await {
            Err(error) if error.kind() == ErrorKind::Busy => {
                self.client.warn_of_grace_period(&error);
                Ok(None)
            }
            result => result.map(Some),
        }
    }

    /// Returns whether this client holds the lock in this builder's mode, for a health check or a gauge.
    ///
    /// It never waits, and checks the local deadline as [`LockHandle::fence`] does. The hold may come from
    /// any builder of this client or its clones, but not from a lease or an explicit session. Writes still
    /// need the fence.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), lockstep_client::Error> {
    /// # let client = lockstep_client::testing::Cell::new().client();
    /// let election = client.lock("/ls/shop/scheduler");
    /// assert!(!election.is_leader());
    /// election.clone().lead(async |_| {
    ///     assert!(election.is_leader());
    ///     Ok(())
    /// }).await
    /// # }
    /// ```
    pub fn is_leader(&self) -> bool {
        let Ok(mode) = self.validate() else { return false };
        let holds = self.client.own_holds();
        !self.client.is_closed() && self.names.iter().all(|name| holds.find(name, Some(mode)).is_some())
    }

    /// Acquires the lock in an explicit [session](crate::session). This makes a single attempt, in which
    /// [`Lock::wait`] limits only the time in the wait queue, to at most one day. A quota is not retried.
    ///
    /// # Errors
    /// See [`Session::acquire`]. Also fails for several locks or a reentrant one.
    pub async fn acquire_in(self, session: &Session) -> Result<Hold, Error> {
        let (name, mode) = self.single("`acquire_in`")?;
        match session.acquire_here(self.options(name, mode, self.wait)).await {
            Ok(hold) => Ok(hold),
            Err(error) => Err(self.client.explain_busy(error, READ_TIMEOUT).await),
        }
    }

    /// Validates the options for a `feature` that supports only a single, non-reentrant lock.
    pub(crate) fn single(&self, feature: &str) -> Result<(&str, Mode), Error> {
        match (self.validate()?, &self.names[..], &self.owner) {
            (mode, [name], None) => Ok((name, mode)),
            _ => Err(Error::Invalid {
                operation: format!("acquiring {:?}", self.names),
                detail: format!("{feature} requires a single, non-reentrant lock"),
            }),
        }
    }

    pub(crate) fn options(&self, name: &str, mode: Mode, wait: Duration) -> AcquireOptions {
        let wait_ms = u32::try_from(wait.as_millis()).unwrap_or(u32::MAX).min(WAIT_MS_MAX);
        AcquireOptions {
            name: name.to_owned(),
            mode,
            wait_ms,
            value: self.value.clone(),
            timing: self.timing,
        }
    }

    /// Validates all options before waiting for any lock.
    fn validate(&self) -> Result<Mode, Error> {
        let invalid = |detail| Error::Invalid { operation: format!("acquiring {:?}", self.names), detail };
        if self.names.is_empty() {
            return Err(invalid("no lock names given".to_owned()));
        }
        for name in &self.names {
            parse_name(name)?;
        }
        // Otherwise a failed attempt would leave the earlier locks blocked, although no work ran.
        if self.timing.min_hold_ms > 0 && self.names.len() > 1 {
            return Err(invalid("min-hold requires a single lock".to_owned()));
        }
        let max_hold = Duration::from_millis(self.timing.max_hold_ms.into());
        if !max_hold.is_zero() && !MAX_HOLD_RANGE.contains(&max_hold) {
            let received = describe_ms(self.timing.max_hold_ms);
            return Err(invalid(format!("max-hold must be between 1 s and 30 days, got {received}")));
        }
        let Some(permits) = self.permits else { return Ok(Mode::Shared) };
        let mode = u16::try_from(permits).ok().filter(|permits| *permits > 0).map(Mode::from_permits);
        mode.ok_or_else(|| invalid(format!("permits must be between 1 and {}, got {permits}", u16::MAX)))
    }

    /// Acquires one lock, retrying transient errors until `deadline`.
    async fn acquire_one(
        &self,
        name: &str,
        mode: Mode,
        deadline: Time,
        queue_max: Duration,
        retries: &mut Retries,
    ) -> Result<Hold, Error> {
        let host = self.client.host();
        let mut redirects = Redirects::default();
        let is_try = queue_max.is_zero();
        let retry_until =
            if is_try { deadline.min(host.after(self.client.call_timeout())) } else { deadline };
        // The error of a try that may have left a min-hold. "Busy" would claim that another client has run.
        let mut doubtful = None;
        loop {
            let error = match self.try_one(name, mode, deadline, queue_max, retries).await {
                Ok(hold) => return Ok(hold),
                Err(error) => error,
            };
            let Err(error) = self.client.follow(name, error, &mut redirects).await else { continue };
            if self.client.is_closed() {
                return Err(Error::Closed { operation: format!("acquiring {name}") });
            }
            if let Error::Busy { grace_left_ms: 0, .. } | Error::TimedOut { grace_left_ms: 0, .. } = error
                && let Some(earlier) = doubtful
            {
                return Err(retries.conclude(name, earlier));
            }
            if (is_try && !is_session_gone(&error)) || error.kind() == ErrorKind::Invalid {
                return Err(retries.conclude(name, error));
            }
            let Some(delay) = retries.next_delay(&error, host.until(retry_until)) else {
                return Err(retries.conclude(name, error));
            };
            self.client.on_acquire_retried(name, &error);
            doubtful = (is_try && self.timing.min_hold_ms > 0).then_some(error);
            host.sleep(delay).await;
        }
    }

    /// Makes one attempt, waiting until `deadline` or the cell's maximum wait time.
    async fn try_one(
        &self,
        name: &str,
        mode: Mode,
        deadline: Time,
        queue_max: Duration,
        retries: &Retries,
    ) -> Result<Hold, Error> {
        let cutoff = retries.cutoff(deadline);
        let operation = || format!("acquiring {name}");
        let no_response = |cause: String| retries.describe_silence(self.wait, &cause);
        let timed_out =
            || Error::TimedOut { name: name.to_owned(), waited: self.wait, grace_left_ms: 0, state: None };
        let unavailable = |last_error| Err(Error::Unavailable { operation: operation(), last_error });
        let session = match self.with_deadline(cutoff, self.client.session(name)).await {
            // No acquire was sent, and an unconfirmed session expires on its own.
            Some(Err(Error::OutcomeUnknown { last_error, .. })) => return unavailable(last_error),
            Some(session) => session?,
            None => return unavailable(no_response(self.client.last_error(name).await?)),
        };
        let wait = self.client.host().until(deadline).min(queue_max);
        let state = HoldState::new(name);
        let acquire = session.acquire_with(self.options(name, mode, wait), Arc::clone(&state));
        // Dropping the future cancels the acquire.
        match self.with_deadline(cutoff, acquire).await {
            Some(Err(error)) if error.kind() == ErrorKind::Busy && deadline < Time::NEVER => Err(timed_out()),
            Some(outcome) => outcome,
            None if state.is_queued.load(Ordering::Relaxed) => Err(timed_out()),
            None => Err(Error::OutcomeUnknown {
                operation: operation(),
                last_error: no_response(self.client.last_error(name).await?),
                advice: "the acquire is being cancelled",
            }),
        }
    }

    /// Awaits `future`, or returns `None` at `deadline`.
    pub(crate) async fn with_deadline<T>(
        &self,
        deadline: Time,
        future: impl Future<Output = T>,
    ) -> Option<T> {
        let host = self.client.host();
        tokio::select! {
            biased;
            output = future => Some(output),
            () = async { host.sleep(host.until(deadline)).await }, if deadline < Time::NEVER => None,
        }
    }

    /// Releases the lock and determines the result of `run`.
    pub(crate) async fn finish_run<T, E: From<Error>>(
        &self,
        guard: LockGuard,
        result: Option<Result<T, E>>,
    ) -> Result<T, E> {
        let was_held = self.release(guard).await;
        let result = result.filter(|outcome| was_held || outcome.is_err());
        result.unwrap_or_else(|| Err(Error::NotHeld { name: self.names.join(", ") }.into()))
    }

    /// Releases the lock and returns whether it was still held. If the release fails, the TTL frees the lock.
    pub(crate) async fn release(&self, mut guard: LockGuard) -> bool {
        let deadline = self.client.host().after(RELEASE_TIMEOUT);
        if !guard.is_held() {
            self.with_deadline(deadline, guard.finish_block()).await;
            return false;
        }
        let released = self.with_deadline(deadline, guard.release()).await;
        // The reply can reveal a revoke or an ended session that the client had not seen yet.
        !matches!(released, Some(Err(error)) if error.is_loss())
    }
}

/// Whether an acquire's session no longer exists, and so holds nothing. One that is only unconfirmed may.
fn is_session_gone(error: &Error) -> bool {
    matches!(error, Error::SessionEnded { reason: LossReason::Ended(_) | LossReason::Unknown, .. })
}

/// Rounds up to milliseconds, saturating.
fn ceil_ms(duration: Duration) -> u32 {
    u32::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(u32::MAX)
}

/// Awaits `work`, or returns `None` if the lock is lost first.
pub(crate) async fn while_held<T>(handle: &LockHandle, work: impl Future<Output = T>) -> Option<T> {
    let mut work = pin!(work);
    let mut lost = pin!(handle.lost());
    poll_fn(|cx| {
        // After a process pause, the work may wake before any timer fires, so check the clock.
        if !handle.is_held() {
            return Poll::Ready(None);
        }
        match work.as_mut().poll(cx) {
            Poll::Ready(output) => Poll::Ready(Some(output)),
            Poll::Pending => lost.as_mut().poll(cx).map(|()| None),
        }
    })
    .await
}
