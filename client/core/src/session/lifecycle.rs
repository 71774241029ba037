//! Lease renewal, and the end of sessions, holds and calls.
//!
//! Each end is reported once, and no hold is valid after its session has ended (see `docs/design/client.md`).

use lockstep_wire::mutant;
use lockstep_wire::reply::EndReason;

use super::ClientCore;
use super::call::Body;
use super::state::{Hold, Session, lease_ns};
use crate::outcome::{CallId, Condition, Event, Failure, LossReason, Outcome, SessionKey};
use crate::retry::Effect;
use crate::time::Time;

/// How long a close is retried after its timeout. Sessions do not expire while a cell has no leader, so one
/// that is left open would keep its locks for up to a TTL after the outage.
pub(super) const CLOSE_RETRY_MS: u64 = 3_600_000;

impl ClientCore {
    /// Extends the lease after the cell acknowledged a request sent at `sent_at`.
    pub(super) fn confirm(&mut self, key: SessionKey, sent_at: Time, ttl_ms: u32) {
        let Some(session) = self.sessions.get_mut(&key) else { return };
        self.link.on_progress();
        session.unconfirmed = 0;
        if session.is_closing {
            return;
        }
        mutant!(DeadlineFromReceipt, sent_at = self.now);
        session.safe_until = session.safe_until.max(sent_at.plus_ns(lease_ns(ttl_ms)));
        if self.now >= session.safe_until {
            // The acknowledgement arrived after the lease it granted had expired.
            if session.condition == Condition::Opening {
                self.set_condition(key, Condition::Jeopardy);
            }
            self.arm_lease(key);
            return;
        }
        if session.condition != Condition::Safe {
            self.set_condition(key, Condition::Safe);
            self.deliver_withheld(key);
        }
        self.arm_lease(key);
    }

    /// Handles expiry of the lease or of the grace period that follows it.
    pub(super) fn on_lease_timer(&mut self, key: SessionKey) {
        let Some(session) = self.sessions.get(&key) else { return };
        let grace_deadline = session.safe_until.plus_ms(self.config.grace_ms);
        if session.condition == Condition::Safe && self.now >= session.safe_until {
            self.set_condition(key, Condition::Jeopardy);
        }
        if self.now >= grace_deadline {
            self.abandon_session(key);
        } else {
            self.arm_lease(key);
        }
    }

    fn arm_lease(&mut self, key: SessionKey) {
        let Some(session) = self.sessions.get(&key) else { return };
        match session.condition {
            Condition::Safe => self.expiries.set(key, session.safe_until),
            Condition::Jeopardy => {
                self.expiries.set(key, session.safe_until.plus_ms(self.config.grace_ms));
            }
            Condition::Opening | Condition::Ended(_) => self.expiries.clear(key),
        }
    }

    fn set_condition(&mut self, key: SessionKey, condition: Condition) {
        if let Some(session) = self.sessions.get_mut(&key) {
            session.condition = condition;
            self.events.push_back(Event::SessionChanged { session: key, condition });
        }
    }

    fn deliver_withheld(&mut self, key: SessionKey) {
        let Some(session) = self.sessions.get_mut(&key) else { return };
        for (call, hold) in session.holds.iter_mut().filter(|(_, hold)| hold.is_withheld) {
            hold.is_withheld = false;
            self.events.push_back(Event::Finished { call: *call, outcome: Outcome::Granted(hold.grant) });
            if hold.grant.is_release_requested {
                self.events.push_back(Event::ReleaseRequested { session: key, acquire: *call });
            }
        }
    }

    /// Ends a session locally, without contacting the cell.
    pub(super) fn end_session(&mut self, key: SessionKey, loss: LossReason) {
        self.invalidate_session(key, loss);
        self.remove_session(key);
    }

    /// Reports the session as ended, loses its holds and fails its calls.
    pub(super) fn invalidate_session(&mut self, key: SessionKey, loss: LossReason) {
        let Some(session) = self.sessions.get_mut(&key).filter(|session| !session.is_closing) else { return };
        session.is_closing = true;
        session.releases.clear();
        session.acquires.clear();
        session.value_updates.clear();
        session.active_value_update = None;
        session.unfinished.clear();
        session.unsent.clear();
        session.unprocessed.clear();
        let opening = session.opening;
        let calls: Vec<CallId> =
            session.calls.iter().copied().filter(|call| Some(*call) != opening).collect();
        let holds: Vec<CallId> = session.holds.keys().copied().collect();
        self.expiries.clear(key);
        self.set_condition(key, Condition::Ended(loss));
        for acquire in holds {
            self.lose_hold(acquire, loss);
        }
        for call in calls {
            self.finish(call, Outcome::Failed(Failure::SessionEnded(loss)));
        }
        if let Some(call) = opening
            && let Some(state) = self.calls.get_mut(&call)
            && !std::mem::replace(&mut state.is_background, true)
        {
            // The open may be in flight. Keep it until we know whether there is a session to close.
            let outcome = Outcome::Failed(Failure::SessionEnded(loss));
            self.events.push_back(Event::Finished { call, outcome });
        }
    }

    /// Removes a session after `invalidate_session`.
    pub(super) fn remove_session(&mut self, key: SessionKey) {
        let Some(session) = self.take_session(key).or_else(|| self.abandoned.remove(&key)) else { return };
        for acquire in session.lost_holds.iter() {
            self.lost_holds.remove(acquire);
        }
    }

    /// Removes a session from all queues and timers, and completes its remaining calls.
    pub(super) fn take_session(&mut self, key: SessionKey) -> Option<Session> {
        let session = self.sessions.remove(&key)?;
        if let Some(id) = session.id {
            self.by_id.remove(&id);
        }
        self.keep_alives.clear(key);
        self.expiries.clear(key);
        self.dirty.remove(&key);
        for &call in session.calls.iter() {
            self.finish(call, Outcome::Closed { released_total: 0, released: Vec::new() });
        }
        Some(session)
    }

    pub(super) fn take_hold(&mut self, acquire: CallId) -> Option<(SessionKey, Hold)> {
        let key = self.holds.remove(&acquire)?;
        self.max_holds.clear(acquire);
        let hold = self.sessions.get_mut(&key)?.holds.remove(&acquire)?;
        Some((key, hold))
    }

    /// Reports a hold that ended without the user releasing it.
    pub(super) fn lose_hold(&mut self, acquire: CallId, loss: LossReason) {
        let Some((session, hold)) = self.take_hold(acquire) else { return };
        if !hold.is_withheld {
            if let Some(state) = self.sessions.get_mut(&session) {
                state.lost_holds.insert(acquire);
                self.lost_holds.insert(acquire, session);
            }
            self.events.push_back(Event::HoldLost { session, acquire, reason: loss });
            return;
        }
        let outcome = match loss {
            LossReason::Ended(EndReason::Expired | EndReason::Closed)
            | LossReason::Unconfirmed
            | LossReason::ClusterChanged
            | LossReason::Unknown => Outcome::Failed(Failure::SessionEnded(loss)),
            LossReason::Ended(reason) => Outcome::Lost { token: hold.grant.token, reason },
        };
        self.events.push_back(Event::Finished { call: acquire, outcome });
    }

    /// Reports a call's outcome and removes the call.
    pub(super) fn finish(&mut self, call: CallId, outcome: Outcome) {
        let Some(state) = self.calls.get(&call) else { return };
        if self.revision_read.take_if(|read| *read == call).is_some() {
            let result = match outcome {
                Outcome::Lock(lock) => Ok(lock.revision),
                Outcome::Failed(failure) => Err(failure),
                other => unreachable!("a lock query cannot yield {other:?}"),
            };
            self.watches.on_revision(self.link.cluster(), result);
        } else if !state.is_background {
            self.events.push_back(Event::Finished { call, outcome });
        }
        self.remove_call(call);
    }

    /// Completes a mutation. `is_retained` means that the cell keeps the outcome until it is acknowledged.
    pub(super) fn finish_mutation(&mut self, call: CallId, outcome: Outcome, is_retained: bool) {
        if let Some(state) = self.calls.get(&call)
            && let (Some(key), Some(id)) = (state.session, state.request_id)
            && let Some(session) = self.sessions.get_mut(&key)
        {
            session.finish(id, is_retained);
            self.dirty.insert(key);
        }
        self.finish(call, outcome);
    }

    /// Removes a call from all queues and timers.
    pub(super) fn remove_call(&mut self, call: CallId) {
        let Some(state) = self.calls.remove(&call) else { return };
        self.timers.clear(call);
        self.unsent.remove(&call);
        if let Some(correlation) = state.in_flight {
            self.link.finish(correlation);
        }
        let Some(session) = state.session.and_then(|key| self.sessions.get_mut(&key)) else { return };
        session.calls.remove(&call);
        session.other_calls.remove(&call);
        match (&state.body, state.request_id) {
            (Body::Open, _) => session.opening = None,
            (Body::Acquire { .. }, None) => session.acquires.retain(|other| *other != call),
            (Body::SetValue { .. }, None) => session.value_updates.retain(|other| *other != call),
            (body, None) if body.is_mutation() => session.releases.retain(|other| *other != call),
            (_, _) => {}
        }
    }

    /// Handles a call's retry timer or deadline.
    pub(super) fn on_call_due(&mut self, call: CallId) {
        let Some(state) = self.calls.get(&call) else { return };
        if self.now < state.deadline {
            self.requeue(call);
            self.arm_call_timer(call);
            return;
        }
        self.time_out(call);
    }

    /// Fails a call as either not executed or of unknown outcome.
    pub(super) fn time_out(&mut self, call: CallId) {
        let Some(state) = self.calls.get(&call) else { return };
        let failure = state.attempts.timeout_failure(state.in_flight.is_some(), &self.link);
        // The user cannot retry a release or cancel, so the core retries for as long as the session lives.
        let keeps_retrying = state.body.effect() == Effect::Release;
        let key = state.session;
        let has_request_id = state.request_id.is_some();
        match (&state.body, key) {
            (Body::Open, Some(key)) => {
                self.finish(call, Outcome::Failed(failure));
                self.end_session(key, LossReason::Unconfirmed);
            }
            (Body::Close, Some(_)) if !state.is_background => {
                self.report_failure(call, failure);
                self.set_deadline(call, self.now.plus_ms(CLOSE_RETRY_MS));
            }
            (Body::Close, Some(key)) => self.remove_session(key),
            (body, _) if keeps_retrying || (body.is_mutation() && has_request_id) => {
                self.report_failure(call, failure);
                self.withdraw(call);
                self.move_to_background(call);
            }
            (_, _) => self.finish(call, Outcome::Failed(failure)),
        }
    }

    /// Ends all watches, calls and sessions after a permanent failure of the link.
    pub(super) fn fail_all(&mut self, failure: &Failure) {
        let is_replaced = matches!(failure, Failure::ClusterChanged { .. });
        self.watches.fail_all(failure);
        for call in self.calls.sorted_keys() {
            let Some(state) = self.calls.get(&call) else { continue };
            let failure = state.attempts.link_failure(failure, &self.link);
            self.finish(call, Outcome::Failed(failure));
        }
        let loss = if is_replaced { LossReason::ClusterChanged } else { LossReason::Unconfirmed };
        for key in self.sessions.sorted_keys() {
            self.end_session(key, loss);
        }
        for key in self.abandoned.sorted_keys() {
            self.remove_session(key);
        }
    }

    fn report_failure(&mut self, call: CallId, failure: Failure) {
        if let Some(state) = self.calls.get_mut(&call)
            && !std::mem::replace(&mut state.is_background, true)
        {
            self.events.push_back(Event::Finished { call, outcome: Outcome::Failed(failure) });
        }
    }
}
