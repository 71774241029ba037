//! A single lock held by a session.
//!
//! [`Hold::is_held`], [`Hold::token`] and [`Hold::fence`] read the clock on every call, so they are correct
//! even if the process was starved or suspended.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lockstep_client_core::{AcquireOptions, CallId, Condition, LossReason, Outcome, Time};
use lockstep_wire::lease::HoldOptions;
use lockstep_wire::limit::WAIT_MS_MAX;
use lockstep_wire::reply::{EndReason, Grant};
use lockstep_wire::request::Mode;
use lockstep_wire::{FencingToken, Status};

use crate::api::session::Session;
use crate::driver::handle::{Command, Granted, TICKETS};
use crate::driver::operation::Operation;
use crate::driver::state::{HoldState, log_loss};
use crate::error::{Error, unexpected_outcome};
use crate::listener::{AcquireTimer, HoldTimer};
use crate::runtime::host::Host;
use crate::runtime::log::log;

impl Session {
    /// Acquires an exclusive lock, waiting for up to one day. For other options, use
    /// [`Lock::acquire_in`](crate::Lock::acquire_in).
    ///
    /// # Errors
    ///
    /// Fails if the name is invalid or in another cell, the wait times out, the session ends, the cell is
    /// unavailable, or a quota refuses the acquire.
    pub async fn acquire(&self, name: &str) -> Result<Hold, Error> {
        let options = AcquireOptions {
            name: name.to_owned(),
            mode: Mode::Exclusive,
            wait_ms: WAIT_MS_MAX,
            value: Vec::new(),
            timing: HoldOptions::NONE,
        };
        self.acquire_here(options).await
    }

    /// Acquires a lock in this session's cell. After a redirect, the client's next session opens in the new
    /// one.
    pub(crate) async fn acquire_here(&self, options: AcquireOptions) -> Result<Hold, Error> {
        let state = HoldState::new(&options.name);
        let timer = AcquireTimer::start(self.handle().reporter(), &state.name);
        let result = match (self.acquire_with(options, Arc::clone(&state)).await, self.handle().routes()) {
            (Err(Error::Moved { route, .. }), Some(routes)) => {
                routes.learn(&state.name, route);
                Err(Error::WrongCell { name: state.name.clone() })
            }
            (result, _) => result,
        };
        timer.finish(result).inspect(Hold::start_timer)
    }

    /// Acquires a lock and reports its progress in `state`.
    pub(crate) async fn acquire_with(
        &self,
        mut options: AcquireOptions,
        state: Arc<HoldState>,
    ) -> Result<Hold, Error> {
        let host = self.handle().host();
        let deadline = host.now().plus_ms(options.wait_ms.into());
        loop {
            let (mode, timing, value) = (options.mode, options.timing, options.value.clone());
            match self.acquire_once(options, Arc::clone(&state)).await {
                // A new policy has ended the wait. The next acquire gets the reason.
                Err(Error::Rejected { status: Status::Cancelled, .. }) => {}
                result => return result,
            }
            state.is_queued.store(false, Ordering::Relaxed);
            let wait_ms = u32::try_from(deadline.ms_since(host.now())).unwrap_or(WAIT_MS_MAX);
            options = AcquireOptions { name: state.name.clone(), mode, wait_ms, value, timing };
        }
    }

    async fn acquire_once(&self, options: AcquireOptions, state: Arc<HoldState>) -> Result<Hold, Error> {
        let operation = Operation::Acquire(Arc::clone(&state));

        if let Condition::Ended(reason) = self.condition() {
            return Err(Error::SessionEnded { operation: operation.to_string(), reason });
        }
        let has_lock_delay = options.timing.lock_delay_ms > 0;
        let ticket = TICKETS.fetch_add(1, Ordering::Relaxed);
        let mut cancel_on_drop = CancelOnDrop::new(self.clone(), ticket);
        let command =
            |reply| Command::Acquire { session: Arc::clone(&self.0), options, ticket, state, reply };
        let granted = self.handle().request(&operation, command).await;
        cancel_on_drop.ticket = None;
        Ok(Hold { session: self.clone(), granted: granted?, has_lock_delay, expiry_check: Mutex::new(()) })
    }
}

/// A lock that a session holds. Dropping it releases the lock in the background.
#[derive(Debug)]
#[must_use = "the lock is released when the hold is dropped"]
pub struct Hold {
    session: Session,
    granted: Granted,
    has_lock_delay: bool,
    /// Makes the expiry check and release in `remaining` atomic, so that no thread sees time left after
    /// another saw zero.
    expiry_check: Mutex<()>,
}

impl Hold {
    /// Returns the lock name.
    pub fn name(&self) -> &str {
        &self.granted.state.name
    }

    /// Returns the session that holds the lock.
    pub fn session(&self) -> &Session {
        &self.session
    }

    /// Returns whether the session's lease is valid and the hold is not known to have ended.
    pub fn is_held(&self) -> bool {
        self.safe_until() > self.host().now()
    }

    /// Returns the [token](crate::LockHandle::token).
    ///
    /// # Errors
    /// Fails unless the lock [is held](Hold::is_held).
    pub fn token(&self) -> Result<FencingToken, Error> {
        self.is_held()
            .then_some(self.granted.grant.token)
            .ok_or_else(|| Error::NotHeld { name: self.name().to_owned() })
    }

    /// Returns the [fence](crate::LockHandle::fence) to send with every write.
    ///
    /// # Errors
    /// Fails unless the lock [is held](Hold::is_held).
    pub fn fence(&self) -> Result<FencingToken, Error> {
        self.token().map(|_| self.granted.grant.fence)
    }

    /// Returns the zero-based semaphore slot, or 0 for other locks. The resource must track one fence per
    /// slot.
    pub fn slot(&self) -> u16 {
        self.granted.grant.slot
    }

    /// Returns the local deadline on the [`clock::now`](crate::clock::now) clock. Each acknowledged
    /// keep-alive extends it, up to the max-hold deadline.
    pub fn safe_until(&self) -> Time {
        let has_ended =
            self.granted.is_released.load(Ordering::Acquire) || self.granted.state.loss().is_some();
        if has_ended { Time(0) } else { self.session.safe_until().min(self.granted.ends_at) }
    }

    /// Returns the local [max-hold](crate::Lock::max_hold) deadline, or [`Time::NEVER`].
    pub fn max_hold_deadline(&self) -> Time {
        self.granted.ends_at
    }

    /// Returns whether an operator has asked the holder to release.
    pub fn is_release_requested(&self) -> bool {
        self.granted.state.is_release_requested.load(Ordering::Acquire)
    }

    /// Resolves when an operator asks the holder to release. The lock stays held.
    pub async fn release_requested(&self) {
        let requested = self.granted.state.release_requested.notified();
        if !self.is_release_requested() {
            requested.await;
        }
    }

    /// Gives up the lock after its work was interrupted. Unlike a release, this keeps the lock unavailable
    /// for its [lock-delay](crate::Lock::lock_delay).
    pub fn abandon(&self) {
        if !self.granted.is_released.load(Ordering::Acquire) {
            self.session.handle().notify(Command::Expire { call: self.granted.call });
            self.release_in_background();
        }
    }

    /// Makes a later release or close keep the lock-delay. The lock stays held, as another guard may share
    /// it.
    pub(crate) fn keep_lock_delay(&self) {
        self.granted.state.keeps_lock_delay.store(self.has_lock_delay, Ordering::Release);
    }

    /// Starts reporting to the listener. A grant that never reaches its caller is not reported.
    pub(crate) fn start_timer(&self) {
        if let Some(reporter) = self.session.handle().reporter() {
            self.granted.state.timer.get_or_init(|| HoldTimer::start(reporter));
            self.granted.state.report_end();
        }
    }

    /// Logs at most once per hold, however many callers wait for it.
    pub(crate) fn warn_of_blocked_wait(&self) {
        if !self.granted.state.has_blocked_wait.swap(true, Ordering::Relaxed) {
            log!(
                WARN, lock = self.name().to_owned();
                "still waiting for a lock after 10 s, and this client holds it; if the acquire is nested, \
                 release the outer hold first, or make both reentrant"
            );
        }
    }

    pub(crate) fn state(&self) -> &HoldState {
        &self.granted.state
    }

    pub(crate) fn call(&self) -> CallId {
        self.granted.call
    }

    pub(crate) fn grant(&self) -> &Grant {
        &self.granted.grant
    }

    pub(crate) fn host(&self) -> &dyn Host {
        self.session.handle().host()
    }

    /// Returns the remaining lease time, and gives up the lock if it is zero. A session can recover from
    /// jeopardy, but cancelled work cannot.
    pub(crate) fn remaining(&self) -> Duration {
        let _guard = self.expiry_check.lock();
        let remaining = self.host().until(self.safe_until());
        if remaining.is_zero() {
            self.abandon();
        }
        remaining
    }

    /// Resolves when at most `margin` of the lease remains.
    pub(crate) async fn expires_within(&self, margin: Duration) {
        while let remaining = self.remaining()
            && remaining > margin
        {
            tokio::select! {
                () = self.at_risk() => {}
                () = self.host().sleep(remaining - margin) => {}
            }
        }
    }

    /// Resolves when the hold is permanently lost: the cell reported its end, or the grace period ran out.
    /// Work must stop earlier, at [`Hold::safe_until`].
    pub async fn lost(&self) -> LossReason {
        // Created before the check, so that a concurrent notification is not missed.
        let ended = self.granted.state.ended.notified();
        if self.granted.state.end.get().is_none() {
            ended.await;
        }
        match (self.granted.state.loss(), self.session.condition()) {
            (Some(loss), _) | (None, Condition::Ended(loss)) => loss,
            (None, _) => LossReason::Unknown,
        }
    }

    /// Resolves as soon as the lock is lost or its local deadline passes. If the session recovers from
    /// jeopardy, [`Hold::is_held`] becomes true again, and no other client held the lock in between.
    pub(crate) async fn at_risk(&self) {
        let mut conditions = self.session.conditions();
        tokio::select! {
            _ = self.lost() => {}
            _ = conditions.wait_for(|condition| *condition != Condition::Safe) => {}
        }
    }

    /// Replaces the value that readers and watchers see, up to 1 KiB.
    ///
    /// # Errors
    ///
    /// Fails if the value is too large, the lock is lost, or the cell is unavailable.
    pub async fn set_value(&self, value: impl Into<Vec<u8>>) -> Result<(), Error> {
        let operation = format!("setting the value of {}", self.granted.state.name);
        let call = self.granted.call;
        let value = value.into();
        let request = self.session.handle().request(&operation, |reply| Command::SetValue {
            call,
            value,
            reply,
            operation: operation.clone(),
        });
        match request.await? {
            Outcome::ValueSet => Ok(()),
            Outcome::StaleToken => Err(Error::NotHeld { name: self.name().to_owned() }),
            other => Err(unexpected_outcome(&operation, &other)),
        }
    }

    /// Releases the lock and waits for confirmation.
    ///
    /// # Errors
    ///
    /// Fails if the lock was already lost or the cell is unavailable. In the latter case the release is
    /// retried in the background.
    pub async fn release(self) -> Result<(), Error> {
        self.release_and_wait().await
    }

    /// [`Hold::release`] through a shared reference.
    pub(crate) async fn release_and_wait(&self) -> Result<(), Error> {
        if self.granted.state.keeps_lock_delay.load(Ordering::Acquire) && self.is_held() {
            // The driver defers this release, so there is no confirmation to wait for.
            self.release_in_background();
            return Ok(());
        }
        if !self.granted.mark_released() {
            return Ok(());
        }
        let operation = Operation::Release(Arc::clone(&self.granted.state));
        let call = self.granted.call;
        if self.granted.state.loss().is_some() {
            // The core closes an abandoned session only when all its holds are released.
            self.session.handle().notify(Command::Release {
                call,
                reply: None,
                operation: operation.clone(),
            });
            return Err(match self.session.condition() {
                Condition::Ended(reason) => Error::SessionEnded { operation: operation.to_string(), reason },
                Condition::Opening | Condition::Safe | Condition::Jeopardy => {
                    Error::Stale { name: self.name().to_owned(), token: self.granted.grant.token }
                }
            });
        }
        let request = self.session.handle().request(&operation, |reply| Command::Release {
            call,
            reply: Some(reply),
            operation: operation.clone(),
        });
        let advice = "the release is retried until it succeeds or the session ends";
        let outcome = request.await.map_err(|error| error.with_advice(advice));
        let has_ended =
            matches!(outcome, Ok(Outcome::StaleToken)) || outcome.as_ref().is_err_and(Error::is_loss);
        let is_closed =
            matches!(outcome, Err(Error::SessionEnded { reason: LossReason::Ended(EndReason::Closed), .. }));
        // The driver logs the losses that it saw before the release.
        if has_ended && !is_closed && self.granted.state.loss().is_none() {
            log_loss(&self.granted.state.name, self.granted.grant.fence, "ended before its release");
            if let Some(timer) = self.granted.state.timer.get() {
                timer.finish(self.name(), true);
            }
        }
        match outcome? {
            Outcome::Released => Ok(()),
            Outcome::StaleToken => {
                Err(Error::Stale { name: self.name().to_owned(), token: self.granted.grant.token })
            }
            other => Err(unexpected_outcome(&operation.to_string(), &other)),
        }
    }

    /// Starts the release, unless it has already started.
    pub(crate) fn release_in_background(&self) {
        self.granted.release_in_background();
    }
}

/// Cancels the acquire when its future is dropped.
struct CancelOnDrop {
    session: Session,
    ticket: Option<u64>,
}

impl CancelOnDrop {
    fn new(session: Session, ticket: u64) -> CancelOnDrop {
        session.0.acquires.fetch_add(1, Ordering::Relaxed);
        CancelOnDrop { session, ticket: Some(ticket) }
    }
}

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.session.0.acquires.fetch_sub(1, Ordering::Relaxed);
        if let Some(ticket) = self.ticket {
            self.session.handle().notify(Command::Cancel { ticket, undo: None });
        }
    }
}
