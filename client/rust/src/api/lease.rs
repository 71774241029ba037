//! Leases: locks with their own TTL, which need no running process (see `docs/guide/leases.md`).

mod key;

use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lockstep_client_core::{
    AcquireOptions, LeaseCall, LeaseGrant, LeaseOperation, LeaseOptions, Outcome, Time,
};
use lockstep_wire::reply::EndReason;
use lockstep_wire::{FencingToken, Status};

pub use self::key::LeaseKey;
use crate::api::backoff::{Redirects, Retries};
use crate::api::busy::{OVERRUN_MS, read_timeout};
use crate::api::client::Client;
use crate::api::lock::Lock;
use crate::api::shutdown::unless;
use crate::driver::handle::{Command, Handle, TICKETS};
use crate::error::{Error, ErrorKind, unexpected_outcome};
use crate::listener::AcquireTimer;

const UNDO_ADVICE: &str = "any lease is being released, or expires with its TTL";

impl Lock {
    /// Returns a builder that acquires this lock as a [`Lease`] with a TTL of 1 s to 24 h. The lock's other
    /// options apply, but it must be a single, non-reentrant lock.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), lockstep_client::Error> {
    /// # let client = lockstep_client::testing::Cell::new().client();
    /// let ttl = Duration::from_secs(30 * 60);
    /// let lease = client.lock("/ls/ci/deploy").lease(ttl).owner("pipeline 812").acquire().await?;
    /// let stored = lease.key().expose().to_owned();
    ///
    /// // Later, in any process:
    /// let lease = client.renew_lease("/ls/ci/deploy", &stored.parse()?, ttl).await?;
    /// println!("deploying with fence {}", lease.fence()?);
    /// lease.release().await
    /// # }
    /// ```
    pub fn lease(self, ttl: Duration) -> LeaseBuilder {
        LeaseBuilder { owner: self.client.id().to_owned(), lock: self, ttl, key: None }
    }
}

/// A builder for acquiring a [`Lease`]. See [`Lock::lease`].
#[derive(Clone, Debug)]
#[must_use = "a `LeaseBuilder` does nothing until you call `acquire` or `try_acquire`"]
pub struct LeaseBuilder {
    pub(crate) lock: Lock,
    ttl: Duration,
    owner: String,
    key: Option<LeaseKey>,
}

impl LeaseBuilder {
    /// Sets the label that other clients see, 1 to 128 bytes. The default is the client id. It proves
    /// nothing: two callers with the same label contend for the lock.
    pub fn owner(mut self, owner: impl Into<String>) -> LeaseBuilder {
        self.owner = owner.into();
        self
    }

    /// Uses a key that the caller has already stored. After a crash or an unknown outcome, acquiring with the
    /// same key, owner and options resumes the same lease.
    ///
    /// The client never releases such a key on its own, and waits for at most one day.
    pub fn key(mut self, key: LeaseKey) -> LeaseBuilder {
        self.key = Some(key);
        self
    }

    /// Acquires the lease, waiting up to [`Lock::wait`]. During an outage, this can take 250 ms longer, or
    /// [`Config::call_timeout`](crate::Config::call_timeout) longer with your own [key](LeaseBuilder::key).
    ///
    /// If the call fails or its future is dropped, the client tries to release the key that it generated.
    ///
    /// # Errors
    /// See [`Lock::acquire`]. Returns [`Error::LeaseEnded`] if the [key](LeaseBuilder::key) has ended.
    pub async fn acquire(&self) -> Result<Lease, Error> {
        let (name, _) = self.lock.single("a lease")?;
        let acquire = pin!(self.acquire_with_retries(name));
        self.lock.client.warn_if_nested(name, acquire).await
    }

    async fn acquire_with_retries(&self, name: &str) -> Result<Lease, Error> {
        let host = self.lock.client.host();
        let deadline = host.after(self.lock.wait);
        let mut retries = Retries::default();
        let cutoff = self.cutoff();
        let timer = AcquireTimer::start(self.lock.client.reporter(), name);
        loop {
            let error = match self.attempt_until(cutoff, deadline, &retries).await {
                Ok(lease) => return timer.finish(Ok(lease)),
                Err(error) => error,
            };
            let can_retry = match error.kind() {
                ErrorKind::Invalid => false,
                ErrorKind::Unavailable => true,
                ErrorKind::Busy | ErrorKind::Lost | ErrorKind::OutcomeUnknown => self.key.is_none(),
            };
            let Some(delay) = retries.next_delay(&error, host.until(deadline)).filter(|_| can_retry) else {
                let error = retries.conclude(name, error);
                let timeout = read_timeout(cutoff < Time::NEVER);
                return timer.finish(Err(self.lock.client.explain_busy(error, timeout).await));
            };
            self.lock.client.on_acquire_retried(name, &error);
            host.sleep(delay).await;
        }
    }

    /// Acquires the lease without queueing, or returns `None` if the lock is taken. A failed try ends its
    /// key. It logs a grace period as [`Lock::try_acquire`] does.
    ///
    /// # Errors
    /// See [`LeaseBuilder::acquire`].
    pub async fn try_acquire(&self) -> Result<Option<Lease>, Error> {
        let (name, _) = self.lock.single("a lease")?;
        let timer = AcquireTimer::start(self.lock.client.reporter(), name);
        match timer.finish(self.attempt_until(self.cutoff(), Time(0), &Retries::default()).await) {
            Err(error) if error.kind() == ErrorKind::Busy => {
                self.lock.client.warn_of_grace_period(&error);
                Ok(None)
            }
            result => result.map(Some),
        }
    }

    /// When to abandon a call that starts now. The client releases only a key that it generated, so a call
    /// with the caller's key waits for its outcome.
    fn cutoff(&self) -> Time {
        if self.key.is_some() || self.lock.wait.is_zero() {
            return Time::NEVER;
        }
        self.lock.client.host().after(self.lock.wait)
    }

    /// Makes an attempt that queues until `deadline`, and abandons it at `cutoff`.
    async fn attempt_until(&self, cutoff: Time, deadline: Time, retries: &Retries) -> Result<Lease, Error> {
        let (name, _) = self.lock.single("a lease")?;
        let is_queued = Arc::default();
        let mut attempt = pin!(self.attempt(deadline, &is_queued));
        // Unless the lock is known to be taken, a reply that is slightly late may still be a grant.
        let late_cutoff = cutoff.plus_ms(OVERRUN_MS).max(retries.cutoff(cutoff));
        for limit in [cutoff, late_cutoff] {
            if let Some(result) = self.lock.with_deadline(limit, attempt.as_mut()).await {
                return result;
            }
            if is_queued.load(Ordering::Relaxed) {
                return Err(Error::TimedOut {
                    name: name.to_owned(),
                    waited: self.lock.wait,
                    grace_left_ms: 0,
                    state: None,
                });
            }
        }
        let cause = self.lock.client.last_error(name).await?;
        Err(Error::OutcomeUnknown {
            operation: format!("acquiring a lease on {name}"),
            last_error: retries.describe_silence(self.lock.wait, &cause),
            advice: UNDO_ADVICE,
        })
    }

    async fn attempt(&self, deadline: Time, is_queued: &Arc<AtomicBool>) -> Result<Lease, Error> {
        let (name, _) = self.lock.single("a lease")?;
        let mut redirects = Redirects::default();
        loop {
            match self.attempt_in_cell(deadline, is_queued).await {
                Ok(lease) => return Ok(lease),
                Err(error) => self.lock.client.follow(name, error, &mut redirects).await?,
            }
        }
    }

    async fn attempt_in_cell(&self, deadline: Time, is_queued: &Arc<AtomicBool>) -> Result<Lease, Error> {
        let client = &self.lock.client;
        let (name, mode) = self.lock.single("a lease")?;
        let AcquireOptions { name, mode, wait_ms, value, timing } =
            self.lock.options(name, mode, client.host().until(deadline));
        let ttl_ms = ttl_ms(&name, self.ttl)?;
        let options = LeaseOptions { owner: self.owner.clone(), mode, ttl_ms, wait_ms, value, timing };
        let (key, operation) = match &self.key {
            Some(key) => (key.clone(), LeaseOperation::Resume(options)),
            None => (LeaseKey::generate()?, LeaseOperation::Acquire(options)),
        };
        let timeout_at = client.host().now().plus_validity(wait_ms);
        match client.call_lease_in_cell(&name, &key, operation, Some(Arc::clone(is_queued))).await? {
            Outcome::Leased(grant) => {
                let may_have_lock_delay = timing.lock_delay_ms > 0;
                Ok(Lease { client: client.clone(), name, key, grant, may_have_lock_delay })
            }
            Outcome::TimedOut { grace_left_ms } if self.lock.wait.is_zero() => {
                Err(Error::Busy { name, grace_left_ms, state: None })
            }
            // The wait was not refreshed in time, because of a pause or a partition.
            Outcome::TimedOut { .. } if client.host().now() < timeout_at => {
                Err(Error::LeaseEnded { name, token: FencingToken(0), reason: EndReason::Expired })
            }
            Outcome::TimedOut { grace_left_ms } if deadline == Time::NEVER => Err(Error::TimedOut {
                name,
                waited: Duration::from_millis(wait_ms.into()),
                grace_left_ms,
                state: None,
            }),
            Outcome::TimedOut { grace_left_ms } => {
                Err(Error::TimedOut { name, waited: self.lock.wait, grace_left_ms, state: None })
            }
            other => Err(unexpected_outcome("acquiring a lease", &other)),
        }
    }
}

/// A lock that is held until it is released or its TTL runs out.
///
/// Nothing renews it automatically, and neither dropping it nor closing the client releases it. It learns of
/// a revoke, or of a release elsewhere, only when it is renewed.
#[must_use = "a lease cannot be released without its key"]
pub struct Lease {
    pub(crate) client: Client,
    name: String,
    key: LeaseKey,
    grant: LeaseGrant,
    /// A lease that was resumed from its key has unknown options.
    may_have_lock_delay: bool,
}

impl Lease {
    /// Returns the lock name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the key with which another process can renew or release the lease.
    pub fn key(&self) -> &LeaseKey {
        &self.key
    }

    /// Returns the [fence](crate::LockHandle::fence) to send with every write.
    ///
    /// # Errors
    /// Fails once no time [remains](Lease::remaining).
    pub fn fence(&self) -> Result<FencingToken, Error> {
        if self.remaining().is_zero() {
            return Err(Error::NotHeld { name: self.name.clone() });
        }
        Ok(self.grant.fence)
    }

    /// Returns the [token](crate::LockHandle::token), which renewals do not change.
    ///
    /// # Errors
    /// See [`Lease::fence`].
    pub fn token(&self) -> Result<FencingToken, Error> {
        self.fence().map(|_| self.grant.token)
    }

    /// Returns the zero-based semaphore slot, or 0 for other locks.
    pub fn slot(&self) -> u16 {
        self.grant.slot
    }

    /// Returns the time until the local deadline, which always comes before the cell expires the lease.
    pub fn remaining(&self) -> Duration {
        self.client.host().until(self.grant.safe_until)
    }

    /// Returns whether an operator had asked for a release by the time of the latest renewal.
    pub fn is_release_requested(&self) -> bool {
        self.grant.is_release_requested
    }

    /// Extends the lease to `ttl` from now, or up to its max-hold. This never shortens it.
    ///
    /// # Errors
    /// See [`Client::renew_lease`]. Unless the lease turns out to be lost, its previous deadline stands.
    pub async fn renew(&mut self, ttl: Duration) -> Result<(), Error> {
        let result = match self.client.renew_lease(&self.name, &self.key, ttl).await {
            // The cell forgot the ended key, and it was used again.
            Ok(other) if other.grant.token != self.grant.token => Err(Error::NotHeld { name: other.name }),
            result => result,
        };
        if result.as_ref().is_err_and(Error::is_loss) {
            self.grant.safe_until = Time(0);
        }
        self.grant = result?.grant;
        Ok(())
    }

    /// Releases the lease.
    ///
    /// # Errors
    /// See [`Client::release_lease`]. If no time [remains](Lease::remaining), and the lease has a lock-delay
    /// or came from [`Client::renew_lease`], returns [`Error::NotHeld`] and lets it expire. A release would
    /// cancel the delay.
    pub async fn release(self) -> Result<(), Error> {
        self.release_shared().await
    }

    /// [`Lease::release`] for language bindings, which share the lease.
    #[doc(hidden)]
    pub async fn release_shared(&self) -> Result<(), Error> {
        if self.may_have_lock_delay && self.remaining().is_zero() {
            let error = Error::NotHeld { name: self.name.clone() };
            if let Some(reporter) = self.client.reporter() {
                reporter.report(|it| it.on_loss(&self.name, &error));
            }
            return Err(error);
        }
        self.client.release_lease(&self.name, &self.key).await
    }
}

impl fmt::Debug for Lease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lease")
            .field("name", &self.name)
            .field("fence", &self.fence().ok())
            .finish_non_exhaustive()
    }
}

/// The result of [`Client::lease_status`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseStatus {
    /// The key holds the lock.
    #[non_exhaustive]
    Held {
        /// The hold's token.
        token: FencingToken,
    },
    /// The key is in the wait queue.
    Queued,
    /// The key has ended or is unknown.
    Absent,
}

impl Client {
    /// Extends the lease of `key` to `ttl` from now, or up to its max-hold. This never shortens it.
    ///
    /// # Errors
    /// Returns [`Error::LeaseEnded`] or [`Error::LeaseUnknown`] if the key holds no lease. Also fails if
    /// `ttl` is not 1 s to 24 h, the key is still queued, or the cell is unavailable. Retrying is safe.
    pub async fn renew_lease(&self, name: &str, key: &LeaseKey, ttl: Duration) -> Result<Lease, Error> {
        match self.call_lease(name, key, LeaseOperation::Renew { ttl_ms: ttl_ms(name, ttl)? }).await? {
            Outcome::Leased(grant) => Ok(Lease {
                client: self.clone(),
                name: name.to_owned(),
                key: key.clone(),
                grant,
                may_have_lock_delay: true,
            }),
            other => Err(unexpected_outcome("renewing a lease", &other)),
        }
    }

    /// Releases the lease of `key`, or cancels its acquire. The key cannot be used again.
    ///
    /// Unlike [`Lease::release`], this knows no local deadline, and skips the lock-delay of any lease that
    /// the cell has not yet expired.
    ///
    /// # Errors
    /// Returns [`Error::LeaseEnded`] or [`Error::LeaseUnknown`] if the key had no lease, so another client
    /// may have held the lock. Also fails if the cell is unavailable. Retrying is safe.
    pub async fn release_lease(&self, name: &str, key: &LeaseKey) -> Result<(), Error> {
        self.call_lease(name, key, LeaseOperation::Release).await.map(drop)
    }

    /// Returns the status of `key` without extending its lease.
    ///
    /// # Errors
    /// Fails if the name is invalid or the cell is unavailable.
    pub async fn lease_status(&self, name: &str, key: &LeaseKey) -> Result<LeaseStatus, Error> {
        match self.call_lease(name, key, LeaseOperation::Renew { ttl_ms: 0 }).await {
            Ok(Outcome::Leased(grant)) => Ok(LeaseStatus::Held { token: grant.token }),
            Ok(other) => Err(unexpected_outcome("checking a lease", &other)),
            Err(Error::Rejected { status: Status::Conflict, .. }) => Ok(LeaseStatus::Queued),
            Err(Error::LeaseEnded { .. } | Error::LeaseUnknown { .. }) => Ok(LeaseStatus::Absent),
            Err(error) => Err(error),
        }
    }

    async fn call_lease(
        &self,
        name: &str,
        key: &LeaseKey,
        operation: LeaseOperation,
    ) -> Result<Outcome, Error> {
        let mut redirects = Redirects::default();
        loop {
            match self.call_lease_in_cell(name, key, operation.clone(), None).await {
                Ok(outcome) => return Ok(outcome),
                Err(error) if error.is_loss() => {
                    let is_check = matches!(operation, LeaseOperation::Renew { ttl_ms: 0 });
                    if let Some(reporter) = self.reporter().filter(|_| !is_check) {
                        reporter.report(|it| it.on_loss(name, &error));
                    }
                    return Err(error);
                }
                Err(error) => self.follow(name, error, &mut redirects).await?,
            }
        }
    }

    async fn call_lease_in_cell(
        &self,
        name: &str,
        key: &LeaseKey,
        operation: LeaseOperation,
        is_queued: Option<Arc<AtomicBool>>,
    ) -> Result<Outcome, Error> {
        let (verb, advice) = match operation {
            LeaseOperation::Acquire(_) => ("acquiring", UNDO_ADVICE),
            LeaseOperation::Resume(_) => ("acquiring", "retry with the same key, or release it"),
            LeaseOperation::Renew { ttl_ms: 0 } => ("checking", "safe to retry"),
            LeaseOperation::Renew { .. } => ("renewing", "the previous deadline stands; safe to retry"),
            LeaseOperation::Release => ("releasing", "safe to retry"),
        };
        let description = format!("{verb} a lease on {name}");
        let handle = self.driver(name).await?;
        let ticket = TICKETS.fetch_add(1, Ordering::Relaxed);
        let new_key = matches!(operation, LeaseOperation::Acquire(_)).then_some(key);
        let mut cancel_on_drop = CancelOnDrop { handle, ticket: Some(ticket), name, new_key };
        let call = lease_call(name, key, operation);
        let request = handle.request(&description, |reply| Command::Lease { call, ticket, is_queued, reply });
        let Some(outcome) = unless(self.closed().triggered(), request).await else {
            return Err(Error::Closed { operation: description });
        };
        cancel_on_drop.ticket = None;
        match outcome? {
            Outcome::Lost { token, reason } => {
                Err(Error::LeaseEnded { name: name.to_owned(), token, reason })
            }
            Outcome::StaleToken => Err(Error::LeaseUnknown { name: name.to_owned() }),
            Outcome::Failed(failure) => Err(Error::from_failure(&description, failure).with_advice(advice)),
            outcome => Ok(outcome),
        }
    }
}

fn lease_call(name: &str, key: &LeaseKey, operation: LeaseOperation) -> Box<LeaseCall> {
    Box::new(LeaseCall { name: name.to_owned(), key: key.expose().into(), operation })
}

fn ttl_ms(name: &str, ttl: Duration) -> Result<u32, Error> {
    LeaseCall::validate_ttl(ttl.as_millis())
        .map_err(|detail| Error::Invalid { operation: format!("leasing {name}"), detail })
}

/// Cancels a lease call when its future is dropped.
struct CancelOnDrop<'a> {
    handle: &'a Handle,
    ticket: Option<u64>,
    name: &'a str,
    /// A generated key that the caller has not received.
    new_key: Option<&'a LeaseKey>,
}

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(ticket) = self.ticket {
            let undo = self.new_key.map(|key| lease_call(self.name, key, LeaseOperation::Release));
            self.handle.notify(Command::Cancel { ticket, undo });
        }
    }
}
