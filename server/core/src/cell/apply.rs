//! Applies committed entries to the table and replies to the clients waiting on them.
//!
//! Invariants:
//! - Every committed entry is applied exactly once, in order.
//! - A waiter's pending reply is sent before any reply that reflects later state.
//! - Work per iteration is bounded, so a long backlog cannot starve input processing.

use std::collections::VecDeque;

use lockstep_wire::entry::{AdminCommand, Command, SessionCommand, TimeCommand};
use lockstep_wire::hello::Endpoint;
use lockstep_wire::lease::HoldId;
use lockstep_wire::limit::{GRACE_EXCEPTIONS_MAX, MEMBERS_MAX};
use lockstep_wire::reply::{EndReason, Event, Rejection, Reply};
use lockstep_wire::{LogIndex, RequestId, Rows, SessionId, Status};

use super::Cell;
use super::admission::backlog::WriteBacklog;
use super::calls::Call;
use super::digest::DigestTracker;
use super::metrics::{name_busy, name_expiring};
use super::reads::query::Query;
use super::sessions::Opened;
use super::sessions::timers::SessionTimers;
use crate::effect::{ConnectionId, Effect, Effects, Halt, Report};
use crate::raft::Raft;
use crate::table::{Outcome, Outcomes, PREFETCH_ENTRIES, Response, SessionSlot, Table};
use crate::time::{Span, Time};

/// Scanned records that count as one unit of the apply budget. Such a scan only follows a lock's links.
const SCANS_PER_UNIT: usize = 256;
/// Bytes of a policy that count as one unit of the apply budget.
const POLICY_BYTES_PER_UNIT: usize = 64;
/// Retry hint for `Moving`.
const MOVING_RETRY_AFTER_MS: u32 = 50;

/// The progress of applying entries, and the buffers that it reuses.
#[derive(Debug, Default)]
pub(crate) struct ApplyState {
    /// Remaining budget in this iteration.
    pub(crate) budget: usize,
    /// Last log index at startup.
    pub(crate) replay_through: LogIndex,
    /// Last entry whose table records have been prefetched.
    prefetched_through: LogIndex,
    outcomes: Outcomes,
    /// Sessions ended by the entry being applied, in the entry's order.
    ending: VecDeque<(SessionId, SessionSlot)>,
}

impl ApplyState {
    pub(crate) fn new(budget: usize, replay_through: LogIndex) -> ApplyState {
        ApplyState { budget, replay_through, ..ApplyState::default() }
    }

    /// Prefetches table records for the next batch of entries, if the table is large.
    fn prefetch(&mut self, table: &Table, raft: &Raft) {
        if !table.should_prefetch() {
            return;
        }
        let applied = table.applied();
        let committed = raft.committed();
        // Prefetching does not pay off for a single entry.
        if applied >= self.prefetched_through && committed.0 > applied.0 + 1 {
            table.prefetch(raft.upcoming());
            self.prefetched_through = committed.min(LogIndex(applied.0 + PREFETCH_ENTRIES as u64));
        }
    }

    /// Records the slots of the sessions that `command` ends, because applying it may reap their records.
    fn record_ending_slots(&mut self, table: &Table, command: &Command<'_>) {
        if let Command::Session(SessionCommand::EndSessions { sessions, .. }) = command {
            let live = sessions.iter().filter_map(|id| Some((id, table.session(id).ok()?.slot())));
            self.ending.extend(live);
        }
    }

    /// Returns the slot that an ended session had before the current entry.
    pub(crate) fn take_ended_slot(&mut self, session: SessionId) -> SessionSlot {
        loop {
            let (ended, slot) = self.ending.pop_front().expect("an ended session was live before the entry");
            if ended == session {
                return slot;
            }
        }
    }
}

impl Cell {
    /// Handles Raft events, applies committed entries within this iteration's budget, and executes ready
    /// queries.
    pub(crate) fn settle(&mut self, backlog: &mut WriteBacklog, now: Time, fx: &mut Effects) {
        while !self.is_halted {
            if let Some(event) = self.raft.poll_event() {
                self.on_raft_event(event, backlog, now, fx);
            } else if self.apply.budget == 0 || !self.apply_next(now, fx) {
                break;
            }
        }
        while !self.is_halted
            && let Some((call, query)) = self.queries.poll_ready(self.table.applied())
        {
            self.execute_query(call, query, now, fx);
        }
    }

    fn apply_next(&mut self, now: Time, fx: &mut Effects) -> bool {
        self.apply.prefetch(&self.table, &self.raft);
        let was_in_grace_period = self.table.in_grace_period();
        let records = unreported_records(&self.table);
        let Some(committed) = self.raft.poll_committed() else { return false };
        let index = committed.index;
        let mut work = 1;
        let scanned = self.table.scanned();
        let level = self.table.level();
        let has_new_members;
        let mut policy_result = None;
        let mut move_result = None;
        match Command::decode(committed.payload) {
            Ok(command) => {
                has_new_members = matches!(command, Command::Members(_));
                work += session_count(&command);
                self.apply.record_ending_slots(&self.table, &command);
                if let Command::Move(step) = &command {
                    move_result = Some((super::admin::moves::encode(step), self.table.check_move(step)));
                }
                if self.leader_state.is_serving() {
                    name_expiring(self.activity.get_mut(), &self.table, &command);
                }
                let offset = self.table.routes.offset;
                self.table.apply(index, &command, &mut self.apply.outcomes);
                if self.table.routes.offset != offset
                    && matches!(command, Command::Time(TimeCommand::Tick { .. }))
                {
                    self.watches.on_floor_raised(self.table.revision());
                }
                if let Command::Admin(AdminCommand::Policy(part)) = &command {
                    policy_result = Some((self.table.has_policy_part(part), part.is_last));
                    work += (part.offset as usize + part.bytes.len()) / POLICY_BYTES_PER_UNIT;
                }
                if self.leader_state.is_serving() {
                    extend_returned(&self.table, &command, &mut self.timers);
                    name_busy(self.activity.get_mut(), &self.table, &command, &self.apply.outcomes);
                }
            }
            Err(error) => {
                let reason = format!("failed to apply entry {index} of cell {}: {error}", self.config.cell);
                fx.push(Effect::Halt(Halt { reason }));
                self.is_halted = true;
                return false;
            }
        }
        if self.table.level() != level {
            self.raft.set_level(self.table.level(), fx);
        }
        if let Some((is_accepted, is_last)) = policy_result {
            self.on_policy_applied(is_accepted, is_last, fx);
        }
        if let Some((step, result)) = move_result {
            self.on_step_applied(&step, result, fx);
        }
        if was_in_grace_period && !self.table.in_grace_period() && self.leader_state.is_serving() {
            fx.push(Effect::Report(Report::GracePeriodEnded));
        }
        let mut outcomes = std::mem::take(&mut self.apply.outcomes);
        self.watches.record_changes(&outcomes, &self.table);
        work += outcomes.len() + records.saturating_sub(unreported_records(&self.table));
        work += (self.table.scanned() - scanned) / SCANS_PER_UNIT;
        self.apply.budget = self.apply.budget.saturating_sub(work);
        if self.leader_state.is_serving() {
            for outcome in outcomes.drain(..) {
                self.on_outcome(index, outcome, now, fx);
            }
            self.leader_state.on_applied(index);
            self.timers.on_applied(index);
            if has_new_members {
                self.notify_members_changed(fx);
            }
            if let Some(call) = self.calls.take_member_change(index) {
                self.reply(call, &Reply::Done, fx);
            }
        } else if self.raft.is_leader() {
            self.on_ends_before_serving(&outcomes, fx);
        }
        outcomes.clear();
        self.apply.outcomes = outcomes;
        self.apply.ending.clear();
        if DigestTracker::is_due(index) {
            let before = fx.list().len();
            self.digests.on_applied(index, self.table.digest(), &self.raft, &mut self.counts, fx);
            self.notice_halt(&fx.list()[before..]);
        }
        true
    }

    /// Sends the new member addresses to connected clients, so they can fail over if this node leaves.
    fn notify_members_changed(&self, fx: &mut Effects) {
        let members: Vec<Endpoint<'_>> = self.client_addresses().take(MEMBERS_MAX).map(Endpoint).collect();
        let event = Event::MembersChanged { members: Rows::Slice(&members) };
        for connection in self.attachments.connections() {
            fx.notify(connection, self.config.cell, &event);
        }
    }

    fn on_outcome(&mut self, index: LogIndex, outcome: Outcome, now: Time, fx: &mut Effects) {
        match outcome {
            Outcome::Reply { session, request_id, response } => {
                self.route_reply(index, session, request_id, response, fx);
            }
            Outcome::Opened { session, ttl_ms, is_new } => {
                self.on_opened(index, Opened { session, ttl_ms, is_new }, now, fx);
            }
            Outcome::OpenRejected { response } | Outcome::UpdateReply { response } => {
                if let Some(call) = self.calls.take_by_entry(index) {
                    send_response(self, call, response, fx);
                }
            }
            Outcome::LeaseReply { key, response } => self.on_lease_reply(index, key, response, fx),
            Outcome::QueuedLeaseReply { key, response } => {
                if let Some(call) = self.calls.take_queued_lease(key) {
                    send_response(self, call, response, fx);
                }
            }
            Outcome::ReleaseRequested { session, acquire_id } => {
                self.notify_release_requested(session, acquire_id, fx);
                self.on_outcome(index, Outcome::Done, now, fx);
            }
            Outcome::Done => {
                if let Some(call) = self.calls.take_by_entry(index) {
                    self.reply(call, &Reply::Done, fx);
                }
            }
            Outcome::HoldEnded { session, acquire_id, name, token, since_ms, reason, delay_ms: _ } => {
                self.counts.on_hold_ended(reason, since_ms, self.table.wall_ms());
                if reason == EndReason::Expired {
                    self.activity.get_mut().on_hold_expired(&name, session, acquire_id, now);
                }
                match reason {
                    EndReason::Revoked | EndReason::MaxHold => {
                        if let Some(connection) = self.connection_of(session) {
                            let event = Event::HoldEnded { session, acquire_id, token, reason, name: &name };
                            fx.notify(connection, self.config.cell, &event);
                        }
                        if let Some(call) = self.calls.take_revoke(index) {
                            self.reply(call, &Reply::Done, fx);
                        }
                    }
                    // No event needed: the client either requested this or receives `SessionEnded`.
                    EndReason::Released | EndReason::Cancelled | EndReason::Expired | EndReason::Closed => {}
                }
            }
            Outcome::TooManyGraceExceptions => {
                if let Some(call) = self.calls.take_by_entry(index) {
                    let detail = format!(
                        "at most {GRACE_EXCEPTIONS_MAX} namespaces can have their own grace period; \
                         this one must wait for the default period"
                    );
                    self.reject(call, Status::Limit, &detail, fx);
                }
            }
            Outcome::HoldNotFound => {
                if let Some(call) = self.calls.take_by_entry(index) {
                    self.reply(call, &Reply::StaleToken, fx);
                }
            }
            Outcome::SessionEnded { session, reason, released_total, released } => {
                let released: Vec<&str> = released.iter().map(|name| &**name).collect();
                self.on_session_ended(session, reason, released_total, &released, fx);
            }
            Outcome::WaitEnded { .. } | Outcome::ValueChanged { .. } | Outcome::ReapNeeded => {}
        }
    }

    /// Replies to the pending call, if any. A queued acquire stays pending.
    fn route_reply(
        &mut self,
        index: LogIndex,
        session: SessionId,
        request_id: RequestId,
        response: Response,
        fx: &mut Effects,
    ) {
        let call = match response {
            Response::Queued { .. } => self.calls.mutation(session, request_id, index),
            Response::Granted(_)
            | Response::TimedOut
            | Response::Cancelled
            | Response::Lost { .. }
            | Response::Done
            | Response::StaleToken
            | Response::StaleRequest
            | Response::Limit(_)
            | Response::Invalid(_)
            | Response::Moved(_)
            | Response::Moving
            | Response::StillQueued
            | Response::SessionExpired
            | Response::SessionUnknown => self.calls.take_mutation(session, request_id, index),
        };
        if let Some(call) = call {
            send_response(self, call, response, fx);
        }
        if matches!(response, Response::Queued { .. }) {
            // A proxy repeats a queued acquire, and so does a client after a failover.
            let waited = Span::from_ms(self.table.waited_ms(session, request_id));
            self.calls.mark_queued(
                session,
                request_id,
                Time(self.timers.last_step().0.saturating_sub(waited.0)),
            );
        }
    }

    /// Handles session ends that a new leader applies before it starts serving.
    ///
    /// It may already have accepted requests for these sessions. Their timer state must not leak to the next
    /// user of the slot, and a pending close needs its reply. Replying early is safe because a session end is
    /// irrevocable.
    fn on_ends_before_serving(&mut self, outcomes: &Outcomes, fx: &mut Effects) {
        for outcome in outcomes {
            if let Outcome::SessionEnded { session, reason, released_total, released } = outcome {
                let released: Vec<&str> = released.iter().map(|name| &**name).collect();
                self.on_session_ended(*session, *reason, *released_total, &released, fx);
            }
        }
    }

    fn notify_release_requested(&self, session: SessionId, acquire_id: RequestId, fx: &mut Effects) {
        if let Some(connection) = self.connection_of(session)
            && let Some(hold) = self.table.held(session, acquire_id)
        {
            let event = Event::ReleaseRequested(HoldId { name: hold.name, session, acquire_id });
            fx.notify(connection, self.config.cell, &event);
        }
    }

    fn connection_of(&self, session: SessionId) -> Option<ConnectionId> {
        self.attachments.connection(session, self.table.slot_of(session)?)
    }

    fn execute_query(&mut self, call: Call, query: Query, now: Time, fx: &mut Effects) {
        match query {
            Query::KeepAlive { count } => self.acknowledge(call, count, now, fx),
            Query::Renewals(rows) => self.acknowledge_proxied(call, &rows, now, fx),
            Query::Attach(proofs) => self.complete_attach(call, &proofs, now, fx),
            Query::Lock(_)
            | Query::Session(_)
            | Query::List(_)
            | Query::Token { .. }
            | Query::Policy
            | Query::Namespace(_)
            | Query::Namespaces(_)
            | Query::WhoAmI
            | Query::SurvivingHolds(_) => {
                self.send_view(call, query, fx);
            }
            Query::Members => self.reply(call, &Reply::Done, fx),
            Query::Gone(session) => match self.authorizer().visible_session(call.subject, session) {
                Ok(_) => self.reject(call, Status::NotAttached, "", fx),
                Err(response) => send_response(self, call, response, fx),
            },
            Query::Snapshot => self.on_save_confirmed(call, now, fx),
        }
    }
}

/// Extends the timers of returned sessions by a full TTL, whether or not a call is pending.
fn extend_returned(table: &Table, command: &Command<'_>, timers: &mut SessionTimers) {
    if let Command::Session(SessionCommand::SessionsReturned { sessions }) = command {
        for session in sessions.iter().filter_map(|id| table.session(id).ok()) {
            timers.extend(session.slot(), Span::from_ms(u64::from(session.ttl_ms())));
        }
    }
}

/// Number of records whose removal has no outcome.
fn unreported_records(table: &Table) -> usize {
    table.sessions_len() + table.delays_len() + table.ended_keys_len()
}

/// Number of sessions listed in a batch command. Its outcomes are counted separately.
fn session_count(command: &Command<'_>) -> usize {
    let Command::Session(command) = command else { return 0 };
    match command {
        SessionCommand::OpenSession { .. } => 0,
        SessionCommand::SessionsSilent { silences } => silences.len(),
        SessionCommand::SessionsReturned { sessions } | SessionCommand::EndSessions { sessions, .. } => {
            sessions.len()
        }
    }
}

/// Converts a table response to a wire reply and sends it.
pub(crate) fn send_response(cell: &Cell, call: Call, response: Response, fx: &mut Effects) {
    let detail;
    let reply = match response {
        Response::Granted(grant) => Reply::Granted(grant),
        Response::Queued { position } => Reply::Queued { position },
        Response::TimedOut => Reply::TimedOut { grace_left_ms: cell.grace_left_ms(call) },
        Response::Cancelled => Reply::Cancelled,
        Response::Lost { token, reason } => Reply::Lost { token, reason },
        Response::Done => Reply::Done,
        Response::StaleToken => Reply::StaleToken,
        Response::Limit(limit) => {
            detail = format!("{}: the limit is {}", limit.name(), limit.value(cell.table.limits()));
            Reply::Rejected(Rejection::new(Status::Limit, &detail))
        }
        Response::Invalid(field) => Reply::Rejected(Rejection::new(Status::Invalid, field)),
        Response::Moved(route) => Reply::Rejected(Rejection::redirect(route, "the namespace was moved")),
        Response::Moving => Reply::Rejected(Rejection {
            retry_after_ms: MOVING_RETRY_AFTER_MS,
            ..Rejection::new(Status::Moving, "the namespace is being moved to another cell")
        }),
        Response::StillQueued => {
            Reply::Rejected(Rejection::new(Status::Conflict, "the lease is still queued"))
        }
        Response::StaleRequest | Response::SessionExpired | Response::SessionUnknown => {
            Reply::Rejected(Rejection::new(response.status(), ""))
        }
    };
    cell.reply(call, &reply, fx);
}
