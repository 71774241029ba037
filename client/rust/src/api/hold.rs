//! A single lock held by a session.
//!
//! [`Hold::is_held`], [`Hold::token`] and [`Hold::fence`] read the clock on every call, so they are correct
//! even if the process was starved or suspended.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use lockstep_client_core::{CallId, Condition, LossReason, Outcome, Time};
use lockstep_wire::FencingToken;
use lockstep_wire::reply::{EndReason, Grant};
use tokio::sync::Notify;

use crate::api::driver::Command;
use crate::api::exit;
use crate::api::listener::HoldTimer;
use crate::api::operation::Operation;
use crate::api::session::{Session, loss_of, unexpected_outcome};
use crate::error::Error;
use crate::runtime::host::Host;

/// A lock that a session holds. Dropping it releases the lock in the background.
#[derive(Debug)]
#[must_use = "the lock is released when the hold is dropped"]
pub struct Hold {
    session: Session,
    call: CallId,
    state: Arc<HoldState>,
    grant: Grant,
    /// The local max-hold deadline.
    ends_at: Time,
    /// Set when the release starts.
    is_released: AtomicBool,
    /// Makes the expiry check and release in `remaining` atomic, so that no thread sees time left after
    /// another saw zero.
    expiry_check: Mutex<()>,
}

impl Hold {
    pub(crate) fn new(
        session: Session,
        call: CallId,
        state: Arc<HoldState>,
        grant: Grant,
        ends_at: Time,
    ) -> (Hold, LossNotifier) {
        let notifier = LossNotifier { state: Arc::clone(&state), fence: grant.fence };
        session.holds().fetch_add(1, Ordering::Relaxed);
        let hold = Hold {
            session,
            call,
            state,
            grant,
            ends_at,
            is_released: AtomicBool::new(false),
            expiry_check: Mutex::new(()),
        };
        (hold, notifier)
    }

    /// Returns the lock name.
    pub fn name(&self) -> &str {
        &self.state.name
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
            .then_some(self.grant.token)
            .ok_or_else(|| Error::NotHeld { name: self.state.name.clone() })
    }

    /// Returns the [fence](crate::LockHandle::fence) to send with every write.
    ///
    /// # Errors
    /// Fails unless the lock [is held](Hold::is_held).
    pub fn fence(&self) -> Result<FencingToken, Error> {
        self.token().map(|_| self.grant.fence)
    }

    /// Returns the zero-based semaphore slot, or 0 for other locks. The resource must track one fence per
    /// slot.
    pub fn slot(&self) -> u16 {
        self.grant.slot
    }

    /// Returns the lease deadline on the [`clock::now`](crate::clock::now) clock. Each acknowledged
    /// keep-alive extends it, up to the max-hold deadline.
    pub fn safe_until(&self) -> Time {
        let has_ended = self.is_released.load(Ordering::Acquire) || self.state.loss().is_some();
        if has_ended { Time(0) } else { self.session.safe_until().min(self.ends_at) }
    }

    /// Returns the local [max-hold](crate::Lock::max_hold) deadline, or [`Time::NEVER`].
    pub fn max_hold_deadline(&self) -> Time {
        self.ends_at
    }

    /// Returns whether an operator has asked the holder to release.
    pub fn is_release_requested(&self) -> bool {
        self.state.is_release_requested.load(Ordering::Acquire)
    }

    /// Resolves when an operator asks the holder to release. The lock stays held.
    pub async fn release_requested(&self) {
        let requested = self.state.release_requested.notified();
        if !self.is_release_requested() {
            requested.await;
        }
    }

    /// Gives up the lock after its work was interrupted. Unlike a release, this keeps the lock unavailable
    /// for its [lock-delay](crate::Lock::lock_delay).
    pub fn abandon(&self) {
        if !self.is_released.load(Ordering::Acquire) {
            self.session.handle().notify(Command::Expire { call: self.call });
            self.release_in_background();
        }
    }

    /// Starts reporting to the listener. A grant that never reaches its caller is not reported.
    pub(crate) fn start_timer(&self) {
        if let Some(reporter) = self.session.handle().reporter() {
            self.state.timer.get_or_init(|| HoldTimer::start(reporter));
            self.state.report_end();
        }
    }

    pub(crate) fn grant(&self) -> &Grant {
        &self.grant
    }

    pub(crate) fn host(&self) -> &dyn Host {
        self.session.handle().host()
    }

    /// Returns the remaining lease time, and releases the lock if it is zero. A session can recover from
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
        let ended = self.state.ended.notified();
        if self.state.end.get().is_none() {
            ended.await;
        }
        self.state.loss().or_else(|| loss_of(self.session.condition())).unwrap_or(LossReason::Unknown)
    }

    /// Resolves as soon as the lock is lost or its lease deadline passes. If the session recovers from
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
        let operation = format!("setting the value of {}", self.state.name);
        let (call, value) = (self.call, value.into());
        let request = self.session.handle().request(&operation, |reply| Command::SetValue {
            call,
            value,
            reply,
            operation: operation.clone(),
        });
        match request.await? {
            Outcome::ValueSet => Ok(()),
            Outcome::StaleToken => Err(Error::NotHeld { name: self.state.name.clone() }),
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
        if self.is_released.swap(true, Ordering::AcqRel) {
            return Ok(());
        }
        let operation = Operation::Release(Arc::clone(&self.state));
        if self.state.loss().is_some() {
            return Err(match self.session.condition() {
                Condition::Ended(reason) => Error::SessionEnded { operation: operation.to_string(), reason },
                Condition::Opening | Condition::Safe | Condition::Jeopardy => {
                    Error::Stale { name: self.state.name.clone(), token: self.grant.token }
                }
            });
        }
        let call = self.call;
        let request = self.session.handle().request(&operation, |reply| Command::Release {
            call,
            reply: Some(reply),
            operation: operation.clone(),
        });
        let advice = "the release is retried until it succeeds or the session ends";
        let outcome = request.await.map_err(|error| error.with_advice(advice));
        let has_ended =
            matches!(outcome, Ok(Outcome::StaleToken)) || outcome.as_ref().is_err_and(Error::is_loss);
        // The driver logs the losses that it saw before the release.
        if has_ended && self.state.loss().is_none() {
            log_loss(&self.state.name, self.grant.fence, "ended before its release");
            if let Some(timer) = self.state.timer.get() {
                timer.finish(self.name(), true);
            }
        }
        match outcome? {
            Outcome::Released => Ok(()),
            Outcome::StaleToken => {
                Err(Error::Stale { name: self.state.name.clone(), token: self.grant.token })
            }
            other => Err(unexpected_outcome(&operation.to_string(), &other)),
        }
    }

    /// Starts the release, unless it has already started.
    pub(crate) fn release_in_background(&self) {
        if !self.is_released.swap(true, Ordering::AcqRel) {
            let operation = Operation::Release(Arc::clone(&self.state));
            let delays_exit = self.host().runs_on_other_thread() && self.session.is_safe();
            let reply = delays_exit.then(|| exit::track_release(operation.clone())).flatten();
            self.session.handle().notify(Command::Release { call: self.call, reply, operation });
        }
    }
}

/// The state of an acquire and its hold, shared with the driver.
#[derive(Debug, Default)]
pub(crate) struct HoldState {
    pub(crate) name: String,
    /// Set once the acquire is in the cell's wait queue.
    pub(crate) is_queued: AtomicBool,
    /// Set when the driver stops tracking the hold. `None` means that it was released or the driver stopped.
    end: OnceLock<Option<LossReason>>,
    ended: Notify,
    is_release_requested: AtomicBool,
    release_requested: Notify,
    timer: OnceLock<HoldTimer>,
}

impl HoldState {
    pub(crate) fn new(name: &str) -> Arc<HoldState> {
        Arc::new(HoldState { name: name.to_owned(), ..HoldState::default() })
    }

    /// Called after setting `end` or `timer`. The fence ensures that one of the two callers sees both.
    fn report_end(&self) {
        std::sync::atomic::fence(Ordering::SeqCst);
        if let (Some(timer), Some(end)) = (self.timer.get(), self.end.get()) {
            timer.finish(&self.name, end.is_some_and(|loss| loss != LossReason::Ended(EndReason::Closed)));
        }
    }

    fn loss(&self) -> Option<LossReason> {
        *self.end.get()?
    }
}

/// The driver's side of a [`Hold`]. Reporting a loss consumes it, so each loss is logged once.
pub(crate) struct LossNotifier {
    state: Arc<HoldState>,
    fence: FencingToken,
}

impl LossNotifier {
    pub(crate) fn request_release(&self) {
        tracing::info!(lock = self.state.name, fence = self.fence.0, "release requested");
        self.state.is_release_requested.store(true, Ordering::Release);
        self.state.release_requested.notify_waiters();
    }

    pub(crate) fn notify(self, reason: LossReason) {
        log_loss(&self.state.name, self.fence, &reason.to_string());
        self.state.end.get_or_init(|| Some(reason));
    }
}

impl Drop for LossNotifier {
    fn drop(&mut self) {
        self.state.end.get_or_init(|| None);
        self.state.report_end();
        self.state.ended.notify_waiters();
    }
}

fn log_loss(lock: &str, fence: FencingToken, reason: &str) {
    tracing::warn!(lock, fence = fence.0, reason, "lock lost");
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.release_in_background();
        self.session.holds().fetch_sub(1, Ordering::Relaxed);
    }
}
