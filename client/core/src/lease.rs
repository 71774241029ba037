//! Lease calls for one cell, over a link of their own (see `docs/design/client.md`).
//!
//! The key makes every request idempotent, so a call is resent until it has an outcome. Validity counts from
//! the send of the attempt that was answered. No state outlives a call.

mod call;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;

use lockstep_wire::lease::{self, AcquireLease, Lease, LeaseAction};
use lockstep_wire::limit::{LEASE_MS_MIN, QUEUED_LEASE_MS};
use lockstep_wire::reply::{EndReason, Grant, Rejection, Reply};
use lockstep_wire::request::Request;
use lockstep_wire::{Correlation, FencingToken, mutant};

pub use self::call::{LeaseCall, LeaseOperation, LeaseOptions};
use crate::collections::{IdMap, SortedSet};
use crate::config::ClientConfig;
use crate::link::{
    Incoming, KnownCell, Link, LinkEvent, ReadBuffer, Target, describe_rejection, should_log_retry,
};
use crate::outcome::{Action, CallId, ConnectionId, Event, Failure, LeaseGrant, Outcome};
use crate::retry::{self, Attempts, Decision, Effect, RetryCounts, Sender};
use crate::time::{LazyTimers, Time};

/// Number of pending lease calls at which new ones are rejected.
pub const LEASE_CALLS_MAX: usize = 65_536;
/// Distinct from the numbers of the session link and the watch links.
const LINK_NUMBER: u16 = u16::MAX;
/// A queued acquire is repeated if it has no final reply this long after the end of its wait.
const OVERDUE_MS: u64 = 1_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// No attempt is known to have executed.
    Requesting,
    /// The acquire is in the wait queue, and is repeated to stay there.
    Queued,
    /// The lease was granted with this token, but needs a renewal before it can be used.
    Confirming(FencingToken),
}

#[derive(Debug)]
struct Pending {
    call: LeaseCall,
    phase: Phase,
    wait_until: Time,
    deadline: Time,
    in_flight: Option<Correlation>,
    sent_at: Time,
    attempts: Attempts,
    /// The outcome is not reported.
    is_background: bool,
}

impl Pending {
    fn may_have_executed(&self) -> bool {
        self.attempts.may_have_executed(self.in_flight.is_some())
    }

    fn request(&self, now: Time) -> Request<'_> {
        let action = match &self.call.operation {
            LeaseOperation::Acquire(options) | LeaseOperation::Resume(options) => match self.phase {
                Phase::Confirming(_) => LeaseAction::Renew { ttl_ms: options.ttl_ms },
                Phase::Requesting | Phase::Queued => LeaseAction::Acquire(AcquireLease {
                    ttl_ms: options.ttl_ms,
                    mode: options.mode,
                    wait_ms: u32::try_from(self.wait_until.ms_since(now)).unwrap_or(options.wait_ms),
                    options: options.timing,
                    owner: &options.owner,
                    value: &options.value,
                    principal: "",
                }),
            },
            LeaseOperation::Renew { ttl_ms } => LeaseAction::Renew { ttl_ms: *ttl_ms },
            LeaseOperation::Release => LeaseAction::Release,
        };
        Request::Lease(Lease { name: &self.call.name, key: lease::LeaseKey(&self.call.key), action })
    }

    /// Returns the outcome for an ended key. An earlier attempt of this call may have ended it.
    fn ended_outcome(&self, token: FencingToken, reason: EndReason) -> Outcome {
        let is_repeat = self.may_have_executed();
        let is_release = self.call.operation == LeaseOperation::Release;
        match reason {
            EndReason::Released if is_repeat && is_release => Outcome::Released,
            EndReason::Cancelled if is_repeat && is_release => Outcome::StaleToken,
            EndReason::Expired if is_repeat && token.0 == 0 && self.call.options().is_some() => {
                Outcome::TimedOut { grace_left_ms: 0 }
            }
            _ => Outcome::Lost { token, reason },
        }
    }
}

/// The sans-io state machine for a cell's lease calls. It needs no session.
///
/// After every input, call [`Leases::flush`], then drain the actions and events. Time must not go backwards.
#[derive(Debug)]
pub struct Leases {
    link: Link<CallId>,
    buffer: ReadBuffer,
    call_timeout_ms: u64,
    calls: IdMap<CallId, Pending>,
    unsent: SortedSet<CallId>,
    pub(super) retry_counts: RetryCounts,
    pub(super) retry_to_log: Option<String>,
    /// Each call's next attempt or deadline.
    timers: LazyTimers<CallId>,
    refusals: u64,
    events: VecDeque<Event>,
}

impl Leases {
    /// Creates the state machine. It connects on the first call.
    ///
    /// # Panics
    /// Panics if `config.endpoints` is empty.
    pub fn new(config: &ClientConfig, known: &KnownCell) -> Leases {
        Leases {
            link: Link::new(config, known, Target::Leader, LINK_NUMBER),
            buffer: ReadBuffer::default(),
            call_timeout_ms: config.call_timeout_ms,
            calls: IdMap::default(),
            unsent: SortedSet::new(),
            retry_counts: RetryCounts::default(),
            retry_to_log: None,
            timers: LazyTimers::default(),
            refusals: 0,
            events: VecDeque::new(),
        }
    }

    /// Starts a call under an id that was never used. Unless cancelled, it yields one [`Event::Finished`].
    pub fn start(&mut self, id: CallId, call: LeaseCall, now: Time) {
        let failure = match call.validate() {
            Err(detail) => Failure::Invalid { detail },
            Ok(()) if self.calls.len() >= LEASE_CALLS_MAX => Failure::Backlog,
            Ok(()) => return self.insert(id, call, false, now),
        };
        self.events.push_back(Event::Finished { call: id, outcome: Outcome::Failed(failure) });
    }

    /// Cancels a call, if it is pending. A release continues in the background until the call timeout.
    pub fn cancel(&mut self, id: CallId, now: Time) {
        match self.calls.get_mut(&id) {
            Some(pending) if pending.call.operation == LeaseOperation::Release => {
                pending.is_background = true
            }
            Some(_) | None => self.abandon(id, now),
        }
    }

    /// Handles an established connection. Like all inputs, it is ignored for other links' connections.
    pub fn on_connected(&mut self, connection: ConnectionId) {
        self.link.on_connected(connection);
    }

    /// Handles a lost connection or a failed connection attempt.
    pub fn on_disconnected(&mut self, connection: ConnectionId, reason: &str, now: Time) {
        self.link.on_disconnected(connection, reason, now);
    }

    /// Handles received bytes.
    pub fn on_bytes(&mut self, connection: ConnectionId, mut bytes: &[u8], now: Time) {
        let mut buffer = std::mem::take(&mut self.buffer);
        while let Some(incoming) = self.link.read(connection, &mut buffer, &mut bytes, now) {
            if let Incoming::Reply(correlation, reply) = incoming {
                self.on_reply(correlation, &reply, now);
            }
        }
        self.buffer = buffer;
    }

    /// Fires expired timers. Call no later than [`Leases::deadline`].
    pub fn on_tick(&mut self, now: Time) {
        while let Some(id) = self.timers.take_due(now) {
            let Some(pending) = self.calls.get(&id) else { continue };
            if now < pending.deadline {
                self.resend(id);
            } else {
                self.time_out(id, now);
            }
        }
        self.link.on_tick(now);
    }

    /// Connects if needed and sends pending requests.
    pub fn flush(&mut self, now: Time) {
        while let Some(event) = self.link.poll_event() {
            match event {
                LinkEvent::Ready => {}
                LinkEvent::Retrying(count) => {
                    self.retry_counts.connects += 1;
                    if should_log_retry(count) {
                        self.retry_to_log = Some(self.link.last_error());
                    }
                }
                // That includes the calls that back off, because the next leader may accept them.
                LinkEvent::Lost(_) => self.calls.sorted_keys().into_iter().for_each(|id| self.resend(id)),
                LinkEvent::Failed(failure) => self.fail_all(&failure),
            }
        }
        self.link.connect_if(!self.calls.is_empty(), now);
        while self.link.is_ready()
            && let Some(id) = self.unsent.pop_first()
        {
            let Some(pending) = self.calls.get_mut(&id) else { continue };
            pending.in_flight = Some(self.link.send(&pending.request(now), id));
            pending.sent_at = now;
        }
        self.link.expect_replies(now);
    }

    /// Returns when [`Leases::on_tick`] must be called next.
    pub fn deadline(&self) -> Option<Time> {
        self.timers.first().into_iter().chain(self.link.deadline()).min()
    }

    /// Returns the next action for the driver.
    pub fn poll_action(&mut self) -> Option<Action> {
        self.link.poll_action()
    }

    /// Returns the next [`Event::Queued`] or [`Event::Finished`].
    pub fn poll_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    /// Returns the leader's address, if the connection is ready.
    pub fn leader_endpoint(&self) -> Option<&str> {
        self.link.leader_endpoint()
    }

    /// Returns the number of pending calls, including background releases.
    pub fn outstanding_total(&self) -> usize {
        self.calls.len()
    }

    /// Returns how many attempts the cell has refused with a request to retry later.
    pub fn refusals(&self) -> u64 {
        self.refusals
    }

    /// Closes the connection. The next call connects again.
    pub(crate) fn disconnect(&mut self) {
        self.link.close();
    }

    fn insert(&mut self, id: CallId, call: LeaseCall, is_background: bool, now: Time) {
        let wait_until = now.plus_ms(call.options().map_or(0, |options| options.wait_ms.into()));
        if let LeaseOperation::Renew { ttl_ms: ttl_ms @ 1.. } = call.operation {
            self.link.on_ttl(ttl_ms);
        }
        let effect = if call.options().is_some() { Effect::Acquire } else { Effect::Write };
        let pending = Pending {
            call,
            phase: Phase::Requesting,
            wait_until,
            deadline: wait_until.plus_ms(self.call_timeout_ms),
            in_flight: None,
            sent_at: now,
            attempts: Attempts::new(Sender::Lease, effect),
            is_background,
        };
        self.calls.insert(id, pending);
        self.resend(id);
    }

    /// Queues a new attempt, and ignores further replies to the previous one.
    fn resend(&mut self, id: CallId) {
        let Some(pending) = self.calls.get_mut(&id) else { return };
        if let Some(correlation) = pending.in_flight.take() {
            pending.attempts.mark_in_doubt();
            self.link.finish(correlation);
        }
        self.timers.set(id, pending.deadline);
        self.unsent.insert(id);
    }

    /// Schedules a new attempt with exponential backoff and jitter.
    fn back_off(&mut self, id: CallId, retry_after_ms: u32, now: Time) {
        let Some(pending) = self.calls.get_mut(&id) else { return };
        self.retry_counts.requests += 1;
        let ms = pending.attempts.next_delay_ms(retry_after_ms, now);
        self.timers.set(id, now.plus_ms(ms + self.link.rng().below(ms / 2)).min(pending.deadline));
    }

    fn on_reply(&mut self, correlation: Correlation, reply: &Reply<'_>, now: Time) {
        let Some(&mut id) = self.link.tag_mut(correlation) else { return };
        let Some(pending) = self.calls.get_mut(&id) else { return };
        if !matches!(reply, Reply::Rejected(_)) {
            pending.attempts.on_accepted();
            self.link.on_progress();
        }
        if let (Reply::Queued { position }, Some(options)) = (reply, pending.call.options()) {
            pending.attempts.mark_in_doubt();
            // A refresh also detects a failed leader. A grant from the queue lasts at most one TTL, so short
            // leases refresh more often.
            let interval_ms = (options.ttl_ms / 3).clamp(LEASE_MS_MIN, QUEUED_LEASE_MS / 3);
            let overdue_at = pending.wait_until.max(now).plus_ms(OVERDUE_MS);
            self.timers.set(id, now.plus_ms(interval_ms.into()).min(overdue_at).min(pending.deadline));
            if std::mem::replace(&mut pending.phase, Phase::Queued) != Phase::Queued {
                self.events.push_back(Event::Queued { call: id, position: *position });
            }
            return;
        }
        self.link.finish(correlation);
        pending.in_flight = None;
        let outcome = match (reply, pending.phase) {
            (Reply::Rejected(rejection), _) => return self.on_rejected(id, rejection, now),
            (Reply::Granted(grant), _) => return self.on_granted(id, grant, now),
            (&Reply::TimedOut { grace_left_ms }, _) => Outcome::TimedOut { grace_left_ms },
            (Reply::Cancelled, _) => Outcome::Lost { token: FencingToken(0), reason: EndReason::Released },
            (Reply::Lost { token, reason }, _) => pending.ended_outcome(*token, *reason),
            (Reply::StaleToken, Phase::Confirming(token)) => {
                Outcome::Lost { token, reason: EndReason::Expired }
            }
            (Reply::StaleToken, _) => Outcome::StaleToken,
            (Reply::Done, _) => Outcome::Released,
            (_, _) => {
                pending.attempts.mark_in_doubt();
                self.link.fail_over("unexpected reply", now);
                return self.resend(id);
            }
        };
        self.report(id, outcome);
        self.remove(id);
    }

    fn on_granted(&mut self, id: CallId, grant: &Grant, now: Time) {
        let Some(pending) = self.calls.get_mut(&id) else { return };
        let Grant { token, fence, slot, hold_left_ms, is_release_requested, .. } = *grant;
        let safe_until = pending.sent_at.plus_validity(hold_left_ms);
        mutant!(LeaseValidFromReceipt, safe_until = now.plus_validity(hold_left_ms));
        if now < safe_until || pending.call.operation == (LeaseOperation::Renew { ttl_ms: 0 }) {
            self.report(
                id,
                Outcome::Leased(LeaseGrant { token, fence, slot, safe_until, is_release_requested }),
            );
            self.remove(id);
            return;
        }
        // The grant came from the queue, or its reply took longer than its validity.
        pending.attempts.mark_in_doubt();
        pending.attempts.record_error("the lease was granted, but not confirmed within its TTL".to_owned());
        match std::mem::replace(&mut pending.phase, Phase::Confirming(token)) {
            Phase::Confirming(_) => self.back_off(id, 0, now),
            Phase::Requesting | Phase::Queued => self.resend(id),
        }
    }

    fn on_rejected(&mut self, id: CallId, rejection: &Rejection<'_>, now: Time) {
        let Some(pending) = self.calls.get_mut(&id) else { return };
        let Rejection { status, detail, retry_after_ms, .. } = *rejection;
        self.refusals += u64::from(retry::is_refusal(status));
        match pending.attempts.on_rejected(rejection, now) {
            Decision::BackOff | Decision::Reattach => self.back_off(id, retry_after_ms, now),
            Decision::TimeOut => self.time_out(id, now),
            Decision::NotExecuted => self.fail(id, Failure::from_rejection(rejection), now),
            Decision::OutcomeUnknown => {
                self.fail(
                    id,
                    Failure::OutcomeUnknown { last_error: describe_rejection(status, detail) },
                    now,
                );
            }
        }
    }

    fn time_out(&mut self, id: CallId, now: Time) {
        let Some(pending) = self.calls.get(&id) else { return };
        let failure = pending.attempts.timeout_failure(pending.in_flight.is_some(), &self.link);
        self.fail(id, failure, now);
    }

    fn fail(&mut self, id: CallId, failure: Failure, now: Time) {
        self.report(id, Outcome::Failed(failure));
        self.abandon(id, now);
    }

    /// Ends all calls after a permanent failure of the link.
    fn fail_all(&mut self, failure: &Failure) {
        for id in self.calls.sorted_keys() {
            let Some(pending) = self.calls.get(&id) else { continue };
            self.report(id, Outcome::Failed(pending.attempts.link_failure(failure, &self.link)));
            self.remove(id);
        }
    }

    /// Removes a call, and releases a new key that may hold or await the lock.
    fn abandon(&mut self, id: CallId, now: Time) {
        if let Some(pending) = self.remove(id)
            && matches!(pending.call.operation, LeaseOperation::Acquire(_))
            && pending.may_have_executed()
        {
            self.insert(id, LeaseCall { operation: LeaseOperation::Release, ..pending.call }, true, now);
        }
    }

    fn report(&mut self, id: CallId, outcome: Outcome) {
        if self.calls.get(&id).is_some_and(|pending| !pending.is_background) {
            self.events.push_back(Event::Finished { call: id, outcome });
        }
    }

    fn remove(&mut self, id: CallId) -> Option<Pending> {
        let pending = self.calls.remove(&id)?;
        self.timers.clear(id);
        self.unsent.remove(&id);
        if let Some(correlation) = pending.in_flight {
            self.link.finish(correlation);
        }
        Some(pending)
    }
}
