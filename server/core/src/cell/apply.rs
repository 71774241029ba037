//! Applies committed entries to the table and replies to the clients waiting on them.
//!
//! Invariants:
//! - Every committed entry is applied exactly once, in order.
//! - A waiter's pending reply is sent before any reply that reflects later state.
//! - Work per iteration is bounded, so a long backlog cannot starve input processing.

use std::collections::VecDeque;

use lockstep_wire::entry::Command;
use lockstep_wire::hello::Endpoint;
use lockstep_wire::lease::HoldId;
use lockstep_wire::limit::MEMBERS_MAX;
use lockstep_wire::mutant;
use lockstep_wire::reply::{Attached, EndReason, Event, KeptAlive, Rejection, Reply};
use lockstep_wire::request::SessionProof;
use lockstep_wire::{LogIndex, RequestId, Rows, SessionId, Status};

use super::Cell;
use super::calls::Call;
use super::digest::DigestTracker;
use super::reads::query::Query;
use super::sessions::timers::{Leases, Renewal};
use crate::effect::{ConnectionId, Effect, Effects, Report};
use crate::table::{Outcome, Outcomes, PREFETCH_ENTRIES, Response, SessionSlot, Table};
use crate::time::{Span, Time};

/// Scanned records that count as one unit of the apply budget. Such a scan only follows a lock's links.
const SCANS_PER_UNIT: usize = 256;
/// Bytes of a policy that count as one unit of the apply budget.
const POLICY_BYTES_PER_UNIT: usize = 64;
/// Retry hint for `Moving`.
const MOVING_RETRY_AFTER_MS: u32 = 50;

/// A session that an `OpenSession` entry created or found by its nonce.
struct Opened {
    session: SessionId,
    ttl_ms: u32,
    is_new: bool,
}

impl Cell {
    /// Handles Raft events, applies committed entries within this iteration's budget, and executes ready
    /// queries.
    pub(crate) fn settle(&mut self, now: Time, fx: &mut Effects) {
        while !self.is_halted {
            if let Some(event) = self.raft.poll_event() {
                self.on_raft_event(event, now, fx);
            } else if self.apply_budget == 0 || !self.apply_next(now, fx) {
                break;
            }
        }
        while !self.is_halted
            && let Some((call, query)) = self.queries.poll_ready(self.table.applied())
        {
            self.execute_query(call, query, now, fx);
        }
    }

    /// Prefetches table records for the next batch of entries, if the table is large.
    fn prefetch(&mut self) {
        if !self.table.should_prefetch() {
            return;
        }
        let (applied, committed) = (self.table.applied(), self.raft.committed());
        // Prefetching does not pay off for a single entry.
        if applied >= self.prefetched_through && committed.0 > applied.0 + 1 {
            self.table.prefetch(self.raft.upcoming());
            self.prefetched_through = committed.min(LogIndex(applied.0 + PREFETCH_ENTRIES as u64));
        }
    }

    fn apply_next(&mut self, now: Time, fx: &mut Effects) -> bool {
        self.prefetch();
        let (was_in_grace_period, records) = (self.table.in_grace_period(), unreported_records(&self.table));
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
                collect_ending_sessions(&self.table, &command, &mut self.ending);
                if let Command::Move(step) = &command {
                    move_result = Some((super::admin::moves::encode(step), self.table.check_move(step)));
                }
                self.table.apply(index, &command, &mut self.outcomes);
                if let Command::Policy(part) = &command {
                    policy_result = Some((self.table.has_policy_part(part), part.is_last));
                    work += (part.offset as usize + part.bytes.len()) / POLICY_BYTES_PER_UNIT;
                }
                if self.leader_state.is_serving() {
                    extend_returned(&self.table, &command, &mut self.leases);
                }
            }
            Err(error) => {
                let cell = self.config.cell;
                self.halt(fx, format!("failed to apply entry {index} of cell {cell}: {error}"));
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
        let mut outcomes = std::mem::take(&mut self.outcomes);
        self.record_changes(&outcomes);
        work += outcomes.len() + records.saturating_sub(unreported_records(&self.table));
        work += (self.table.scanned() - scanned) / SCANS_PER_UNIT;
        self.apply_budget = self.apply_budget.saturating_sub(work);
        if self.leader_state.is_serving() {
            for outcome in outcomes.drain(..) {
                self.on_outcome(index, outcome, now, fx);
            }
            self.leader_state.on_applied(index);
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
        self.outcomes = outcomes;
        self.ending.clear();
        if DigestTracker::is_due(index) {
            self.compare_digests(index, fx);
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
            self.calls.mark_queued(session, request_id, self.leases.last_step());
        }
    }

    fn on_opened(&mut self, index: LogIndex, opened: Opened, now: Time, fx: &mut Effects) {
        let Opened { session, ttl_ms, is_new } = opened;
        let call = self.calls.take_by_entry(index);
        let view = self.table.session(session).expect("an opened session exists");
        let (slot, next_request_id) = (view.slot(), view.next_request_id());
        let ttl = Span::from_ms(u64::from(ttl_ms));
        if is_new {
            self.leases.open(slot, view.principal(), ttl);
        }
        let Some(call) = call else { return };
        if !call.subject.is_relayed() {
            self.attach(session, slot, call, fx);
        }
        // The entry committed in this term, which confirms leadership like a ReadIndex round. A session with
        // an in-flight end or silence entry still must not be acknowledged.
        match self.renew(slot) {
            Renewal::Renewed => {
                self.reply(call, &Reply::Opened { session, ttl_ms, next_request_id }, fx);
            }
            Renewal::Expiring => {
                self.reject(call, Status::OutcomeUnknown, "the session is about to end; open it again", fx);
            }
            Renewal::Silent => {
                self.log_return(&[session], now, fx);
                self.reject(call, Status::OutcomeUnknown, "the session was silent; open it again", fx);
            }
        }
    }

    /// Renews the lease of the session in `slot` for a full TTL, if it may be acknowledged now.
    pub(crate) fn renew(&mut self, slot: SessionSlot) -> Renewal {
        let session = self.table.session_at(slot).expect("an acknowledged session is live");
        let ttl = Span::from_ms(u64::from(session.ttl_ms()));
        let (silence_ms, applied) = (session.silence_ms(), self.table.applied());
        if let Some(left) = self.leases.remaining(slot) {
            self.counts.on_keep_alive(left, ttl);
        }
        self.leases.renew(slot, ttl, silence_ms, applied)
    }

    fn on_session_ended(
        &mut self,
        session: SessionId,
        reason: EndReason,
        released_total: u32,
        released: &[&str],
        fx: &mut Effects,
    ) {
        self.counts.on_session_ended(reason);
        for call in self.calls.take_session(session) {
            self.reject(call, Status::SessionExpired, reason.name(), fx);
        }
        let closing = self.calls.take_closing(session);
        if let Some(call) = closing {
            match reason {
                EndReason::Closed | EndReason::Revoked => {
                    let released = Rows::Slice(released);
                    self.reply(call, &Reply::Closed { released_total, released }, fx);
                }
                EndReason::Released | EndReason::Cancelled | EndReason::Expired | EndReason::MaxHold => {
                    self.reject(call, Status::SessionExpired, reason.name(), fx);
                }
            }
        }
        // The record may have been reaped by the same entry.
        let slot = loop {
            let (ended, slot) = self.ending.pop_front().expect("an ended session was live before the entry");
            if ended == session {
                break slot;
            }
        };
        self.leases.close(slot);
        if let Some(connection) = self.attachments.connection(session, slot)
            && closing.is_none_or(|closing| closing.connection != connection)
        {
            fx.notify(connection, self.config.cell, &Event::SessionEnded { session, reason });
        }
        self.attachments.detach(session, slot);
    }

    /// Handles session ends that a new leader applies before it starts serving.
    ///
    /// It may already have accepted requests for these sessions. Their lease state must not leak to the next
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

    /// Replies to an attach. A session that is still silent is attached now and acknowledged when the client
    /// retries.
    fn complete_attach(&mut self, call: Call, proofs: &[SessionProof], now: Time, fx: &mut Effects) {
        let mut rows = Vec::with_capacity(proofs.len());
        let mut silent = Vec::new();
        for proof in proofs {
            let session = proof.session;
            let view = self.authorizer().visible_session(call.subject, session);
            let is_owner = view.as_ref().is_ok_and(|view| view.is_opened_by(&proof.nonce));
            mutant!(AttachWithoutNonce, is_owner = true);
            let row = match view {
                Ok(view) if is_owner => {
                    let (slot, ttl_ms) = (view.slot(), view.ttl_ms());
                    let next_request_id = view.next_request_id();
                    self.attach(session, slot, call, fx);
                    match self.renew(slot) {
                        Renewal::Renewed => Attached { session, status: Status::Ok, ttl_ms, next_request_id },
                        Renewal::Expiring => Attached::rejected(session, Status::OutcomeUnknown),
                        Renewal::Silent => {
                            silent.push(session);
                            Attached::rejected(session, Status::OutcomeUnknown)
                        }
                    }
                }
                Ok(_) => Attached::rejected(session, Status::Denied),
                Err(response) => Attached::rejected(session, response.status()),
            };
            rows.push(row);
        }
        self.log_return(&silent, now, fx);
        self.reply(call, &Reply::Attached(Rows::Slice(&rows)), fx);
    }

    /// Acknowledges keep-alives confirmed by a ReadIndex round. Keep-alives never wait for an entry, so a
    /// session with an in-flight end or return entry gets no row.
    fn acknowledge(&mut self, call: Call, count: usize, now: Time, fx: &mut Effects) {
        let mut rows = std::mem::take(&mut self.kept_alive);
        let mut silent = Vec::new();
        for _ in 0..count {
            let session = self.queries.pop_keep_alive_session();
            match self.acknowledge_one(call, session) {
                Ok(row) => rows.extend(row),
                Err(session) => silent.push(session),
            }
        }
        self.log_return(&silent, now, fx);
        self.reply(call, &Reply::KeptAlive(Rows::Slice(&rows)), fx);
        rows.clear();
        self.kept_alive = rows;
    }

    /// Returns the reply row for one session, if any, or `Err` if the session is silent.
    fn acknowledge_one(&mut self, call: Call, session: SessionId) -> Result<Option<KeptAlive>, SessionId> {
        let (status, ttl_ms) = match self.authorizer().visible_session(call.subject, session) {
            Ok(view) => {
                let (slot, ttl_ms) = (view.slot(), view.ttl_ms());
                if view.principal() != call.subject.id
                    || !self.attachments.is_attached(session, slot, call.connection)
                {
                    (Status::NotAttached, 0)
                } else {
                    match self.renew(slot) {
                        Renewal::Renewed => (Status::Ok, ttl_ms),
                        Renewal::Expiring => return Ok(None),
                        Renewal::Silent => return Err(session),
                    }
                }
            }
            Err(response) => (response.status(), 0),
        };
        Ok(Some(KeptAlive { session, status, ttl_ms }))
    }

    /// Proposes `SessionsReturned` for the sessions that have no such entry in flight.
    ///
    /// Each lease is extended by a full TTL to give the entry time to commit. Nothing is acknowledged until
    /// then, and every retry extends the lease again.
    pub(crate) fn log_return(&mut self, sessions: &[SessionId], now: Time, fx: &mut Effects) {
        let mut returning = Vec::with_capacity(sessions.len());
        let applied = self.table.applied();
        for id in sessions {
            if let Ok(session) = self.table.session(*id) {
                let slot = session.slot();
                self.leases.extend(slot, Span::from_ms(u64::from(session.ttl_ms())));
                if !self.leases.is_return_in_flight(slot, applied) {
                    returning.push((*id, slot));
                }
            }
        }
        let ids: Vec<SessionId> = returning.iter().map(|(id, _)| *id).collect();
        if ids.is_empty() {
            return;
        }
        // The proposal fails during a leadership transfer. The next leader then logs the return.
        let command = Command::SessionsReturned { sessions: Rows::Slice(&ids) };
        if let Some(index) = self.propose(&command, now, fx) {
            returning.iter().for_each(|(_, slot)| self.leases.on_return_proposed(*slot, index));
        }
    }
}

/// Extends the leases of returned sessions by a full TTL, whether or not a call is pending.
fn extend_returned(table: &Table, command: &Command<'_>, leases: &mut Leases) {
    if let Command::SessionsReturned { sessions } = command {
        for session in sessions.iter().filter_map(|id| table.session(id).ok()) {
            leases.extend(session.slot(), Span::from_ms(u64::from(session.ttl_ms())));
        }
    }
}

/// Number of records whose removal has no outcome.
fn unreported_records(table: &Table) -> usize {
    table.sessions_len() + table.delays_len() + table.ended_keys_len()
}

/// Number of sessions listed in a batch command. Its outcomes are counted separately.
fn session_count(command: &Command<'_>) -> usize {
    match command {
        Command::SessionsSilent { silences } => silences.len(),
        Command::SessionsReturned { sessions } | Command::EndSessions { sessions, .. } => sessions.len(),
        Command::Noop
        | Command::OpenSession { .. }
        | Command::Acquire(_)
        | Command::Release { .. }
        | Command::Cancel { .. }
        | Command::SetValue { .. }
        | Command::UpdateClaim(_)
        | Command::Lease(_)
        | Command::RequestRelease(_)
        | Command::ClearDelay(_)
        | Command::Reap { .. }
        | Command::EndHold { .. }
        | Command::Tick { .. }
        | Command::RaiseLevel(_)
        | Command::TestMarker
        | Command::EndGracePeriod
        | Command::Move(_)
        | Command::Policy(_)
        | Command::DenyWait { .. }
        | Command::Members(_) => 0,
    }
}

/// Records the slots of the sessions that `command` ends, because applying it may reap their records.
fn collect_ending_sessions(
    table: &Table,
    command: &Command<'_>,
    ending: &mut VecDeque<(SessionId, SessionSlot)>,
) {
    if let Command::EndSessions { sessions, .. } = command {
        let live = sessions.iter().filter_map(|id| Some((id, table.session(id).ok()?.slot())));
        ending.extend(live);
    }
}

/// Converts a table response to a wire reply and sends it.
pub(crate) fn send_response(cell: &Cell, call: Call, response: Response, fx: &mut Effects) {
    let reply = match response {
        Response::Granted(grant) => Reply::Granted(grant),
        Response::Queued { position } => Reply::Queued { position },
        Response::TimedOut => Reply::TimedOut,
        Response::Cancelled => Reply::Cancelled,
        Response::Lost { token, reason } => Reply::Lost { token, reason },
        Response::Done => Reply::Done,
        Response::StaleToken => Reply::StaleToken,
        Response::Limit(limit) => Reply::Rejected(Rejection::new(Status::Limit, limit.name())),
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
