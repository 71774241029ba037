//! User commands.
//!
//! Every command that is not cancelled produces exactly one [`Event::Finished`]. A cancelled acquire leaves
//! no hold or wait behind (see "Cancel" in `docs/design/lock-table.md`).

use std::sync::Arc;

use lockstep_wire::reply::EndReason;
use lockstep_wire::{Name, Nonce, mutant};

use super::call::{AcquireOptions, Body, Call};
use super::state::{BACKLOG_MAX, Session};
use super::{ClientCore, READS_MAX, SESSIONS_MAX};
use crate::lease::LeaseCall;
use crate::outcome::{CallId, Event, Failure, LossReason, Outcome, SessionKey};
use crate::query::Query;
use crate::retry::Effect;
use crate::time::Time;
use crate::validation::{validate_acquire, validate_value};
use crate::watch::WatchId;

impl ClientCore {
    /// Opens a session, which accepts acquires immediately. `nonce` must be 128 random bits.
    pub fn open_session(&mut self, ttl_ms: u32, nonce: Nonce, now: Time) -> (SessionKey, CallId) {
        self.advance_time(now);
        self.next_key += 1;
        let key = SessionKey(self.next_key);
        if self.sessions.len() >= SESSIONS_MAX {
            return (key, self.reject(Failure::Backlog));
        }
        let call = self.new_call(Some(key), Body::Open);
        self.sessions.insert(key, Session::new(nonce, ttl_ms, call));
        self.requeue(call);
        self.flush();
        (key, call)
    }

    /// Closes a session. Its holds become invalid immediately.
    ///
    /// If closing would cancel the lock-delay of a hold that is [abandoned](ClientCore::abandon) or past its
    /// local deadline, the call fails and the session is left to expire.
    pub fn close_session(&mut self, key: SessionKey, now: Time) -> CallId {
        self.advance_time(now);
        if let Some(session) = self.abandoned.get_mut(&key) {
            session.reports_expiry = false;
        }
        self.start_close(key, false)
    }

    /// Like [`ClientCore::close_session`], but has the cell record an expiry if the session is past its local
    /// deadline, unless that could start a lock-delay.
    pub fn close_session_and_report_loss(&mut self, key: SessionKey, now: Time) -> CallId {
        self.advance_time(now);
        let is_lost = self.sessions.get(&key).is_some_and(|session| {
            session.opening.is_none() && !session.is_safe(self.now) && !session.is_unused()
        });
        self.start_close(key, is_lost && !self.has_lock_delay(key))
    }

    /// Has the cell end a session as expired, unless that could start a lock-delay. The work under its holds must
    /// have ended. The request precedes any later release, and its result is ignored.
    pub fn report_loss(&mut self, key: SessionKey, now: Time) {
        self.advance_time(now);
        if self.sessions.get(&key).is_some_and(Session::is_live) && !self.has_lock_delay(key) {
            self.end_in_background(key, Body::Expire);
        }
        self.flush();
    }

    fn start_close(&mut self, key: SessionKey, reports_expiry: bool) -> CallId {
        let closed = Outcome::Closed { released_total: 0, released: Vec::new() };
        let Some(session) = self.sessions.get(&key).filter(|session| !session.is_closing) else {
            self.close_abandoned(key);
            self.flush();
            return self.finish_immediately(closed);
        };
        if self.must_expire(key) {
            self.end_session(key, LossReason::Ended(EndReason::Closed));
            let last_error = "the session is left to expire, so that a lock-delay applies".to_owned();
            return self.reject(Failure::NotExecuted { last_error });
        }
        let opening = session.opening.and_then(|call| self.calls.get(&call));
        let is_unsent =
            opening.is_some_and(|call| !call.attempts.may_have_executed(call.in_flight.is_some()));
        self.invalidate_session(key, LossReason::Ended(EndReason::Closed));
        if is_unsent {
            self.remove_session(key);
            return self.finish_immediately(closed);
        }
        if reports_expiry {
            self.end_in_background(key, Body::Expire);
        }
        let call = self.new_call(Some(key), Body::Close);
        self.requeue(call);
        self.flush();
        call
    }

    /// Acquires a lock. The returned id also identifies the resulting hold.
    pub fn acquire(&mut self, key: SessionKey, options: AcquireOptions, now: Time) -> CallId {
        self.advance_time(now);
        let Some(session) = self.sessions.get(&key).filter(|session| !session.is_closing) else {
            return self.reject(Failure::SessionEnded(LossReason::Unknown));
        };
        if session.acquires.len() >= BACKLOG_MAX {
            return self.reject(Failure::Backlog);
        }
        if let Err(detail) = validate(&options) {
            return self.reject(Failure::Invalid { detail });
        }
        let wait_until = self.now.plus_ms(u64::from(options.wait_ms));
        let call = self.new_call(Some(key), Body::Acquire { options: Arc::new(options), wait_until });
        self.set_deadline(call, wait_until.plus_ms(self.config.call_timeout_ms));
        self.requeue(call);
        self.flush();
        call
    }

    /// Acquires, renews or releases a lease.
    pub fn lease(&mut self, call: LeaseCall, now: Time) -> CallId {
        self.advance_time(now);
        let id = self.next_call();
        self.leases.start(id, call, self.now);
        self.flush();
        id
    }

    /// Cancels a call and suppresses its further events. An acquire leaves the wait queue, or is released if
    /// already granted. For a lease call, see [`Leases::cancel`](crate::Leases::cancel).
    pub fn cancel(&mut self, call: CallId, now: Time) {
        self.advance_time(now);
        if self.calls.contains_key(&call) {
            self.withdraw(call);
        } else if let Some((key, hold)) = self.take_hold(call) {
            let cancel = self.new_call(Some(key), Body::Cancel { acquire_id: hold.acquire_id });
            self.move_to_background(cancel);
            self.requeue(cancel);
        } else {
            self.release_lost_hold(call);
            self.leases.cancel(call, self.now);
        }
        self.flush();
    }

    /// Releases a hold, which becomes invalid immediately. Call it for a lost hold too: a session that ended
    /// [unconfirmed](LossReason::Unconfirmed) is closed only after that.
    ///
    /// A hold with a lock-delay that is past its local deadline is [abandoned](ClientCore::abandon) instead,
    /// with the outcome [`Outcome::StaleToken`].
    pub fn release(&mut self, acquire: CallId, now: Time) -> CallId {
        self.advance_time(now);
        if self.needs_lock_delay(acquire) {
            self.abandon(acquire, now);
        }
        let Some((key, hold)) = self.take_hold(acquire) else {
            self.release_lost_hold(acquire);
            self.flush();
            return self.finish_immediately(Outcome::StaleToken);
        };
        let body =
            Body::Release { acquire_id: hold.acquire_id, options: hold.options, token: hold.grant.token };
        mutant!(ReleaseSentAsCancel, body = Body::Cancel { acquire_id: hold.acquire_id });
        let call = self.new_call(Some(key), body);
        self.requeue(call);
        self.flush();
        call
    }

    /// Replaces the value of a waiting or granted acquire. Updates are applied in call order.
    pub fn set_value(&mut self, acquire: CallId, value: Vec<u8>, now: Time) -> CallId {
        self.advance_time(now);
        if let Err(detail) = validate_value(&value) {
            return self.reject(Failure::Invalid { detail });
        }
        let (key, acquire_id) = if let Some(key) = self.holds.get(&acquire).copied() {
            (Some(key), self.acquire_id(acquire))
        } else {
            match self.calls.get_mut(&acquire) {
                // The acquire has not been sent yet, so update it in place.
                Some(Call { body: Body::Acquire { options, .. }, request_id: None, .. }) => {
                    Arc::make_mut(options).value = value;
                    return self.finish_immediately(Outcome::ValueSet);
                }
                Some(Call {
                    body: Body::Acquire { .. }, request_id, session, is_cancelled: false, ..
                }) => (*session, *request_id),
                Some(_) | None => (None, None),
            }
        };
        let (Some(key), Some(acquire_id)) = (key, acquire_id) else {
            return self.finish_immediately(Outcome::StaleToken);
        };
        let call = self.new_call(Some(key), Body::SetValue { acquire_id, value: Arc::from(value) });
        self.requeue(call);
        self.flush();
        call
    }

    /// Sends a query to the connected member, which is the leader unless the client is pinned.
    pub fn query(&mut self, query: Query, now: Time) -> CallId {
        self.advance_time(now);
        if let Some(detail) = query.validation_error() {
            return self.reject(Failure::Invalid { detail });
        }
        if self.calls.len() >= READS_MAX {
            return self.reject(Failure::Backlog);
        }
        let call = self.new_call(None, Body::Query(query));
        self.requeue(call);
        self.flush();
        call
    }

    /// Queries a session's holds and waits.
    pub fn get_session(&mut self, key: SessionKey, now: Time) -> CallId {
        self.advance_time(now);
        let known = self.sessions.get(&key).filter(|session| session.is_live());
        let Some(of) = known.and_then(|session| session.id) else {
            return self.reject(Failure::SessionEnded(LossReason::Unknown));
        };
        let call = self.new_call(Some(key), Body::Query(Query::Session { session: of }));
        self.requeue(call);
        self.flush();
        call
    }

    /// Starts a watch on a lock or prefix. [`ClientCore::poll_watch_event`] returns its batches.
    pub fn watch(&mut self, id: WatchId, path: &str, is_prefix: bool, now: Time) {
        self.advance_time(now);
        self.watches.add(id, path, is_prefix);
        self.flush();
    }

    /// Ends a watch.
    pub fn unwatch(&mut self, id: WatchId, now: Time) {
        self.advance_time(now);
        self.watches.remove(id);
        self.flush();
    }

    /// See [`Watches::on_consumed`](crate::Watches::on_consumed).
    pub fn on_consumed(&mut self, id: WatchId, bytes: usize, now: Time) {
        self.advance_time(now);
        self.watches.on_consumed(id, bytes);
        self.flush();
    }

    /// Registers a call with the configured timeout.
    pub(super) fn new_call(&mut self, session: Option<SessionKey>, body: Body) -> CallId {
        let call = self.next_call();
        let deadline = self.now.plus_ms(self.config.call_timeout_ms);
        self.calls.insert(call, Call::new(session, body, deadline));
        if let Some(session) = session.and_then(|key| self.sessions.get_mut(&key)) {
            session.calls.insert(call);
        }
        self.arm_call_timer(call);
        call
    }

    fn next_call(&mut self) -> CallId {
        self.next_key += 1;
        CallId(self.next_key)
    }

    /// Completes a new call without sending anything.
    fn finish_immediately(&mut self, outcome: Outcome) -> CallId {
        let call = self.next_call();
        self.events.push_back(Event::Finished { call, outcome });
        call
    }

    fn reject(&mut self, failure: Failure) -> CallId {
        self.finish_immediately(Outcome::Failed(failure))
    }

    pub(super) fn set_deadline(&mut self, call: CallId, deadline: Time) {
        if let Some(state) = self.calls.get_mut(&call) {
            state.deadline = deadline;
        }
        self.arm_call_timer(call);
    }

    /// Stops reporting a call's outcome, and retries it for as long as its session lives.
    pub(super) fn move_to_background(&mut self, call: CallId) {
        if let Some(state) = self.calls.get_mut(&call) {
            state.is_background = true;
        }
        self.set_deadline(call, Time::NEVER);
    }

    /// Cancels a pending call.
    pub(super) fn withdraw(&mut self, call: CallId) {
        let Some(state) = self.calls.get_mut(&call) else { return };
        if state.is_cancelled {
            return;
        }
        let key = state.session;
        match (&state.body, state.request_id) {
            (Body::Acquire { .. }, None) => self.remove_call(call),
            (Body::Acquire { .. }, Some(acquire_id)) => {
                state.is_cancelled = true;
                self.move_to_background(call);
                if let Some(session) = key.and_then(|key| self.sessions.get_mut(&key)) {
                    session.unsent.remove(&acquire_id);
                }
                let cancel = self.new_call(key, Body::Cancel { acquire_id });
                self.move_to_background(cancel);
                self.requeue(cancel);
            }
            (body, _) if body.effect() == Effect::Read => self.remove_call(call),
            // `close_session` undoes an open. Other calls continue in the background.
            (_, _) => state.is_background = true,
        }
    }
}

fn validate(options: &AcquireOptions) -> Result<(), String> {
    Name::parse(&options.name).map_err(|error| error.to_string())?;
    validate_acquire(options.wait_ms, &options.value, options.timing)
}
