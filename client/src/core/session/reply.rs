//! Handling of replies and server events.

use std::sync::Arc;

use lockstep_wire::reply::{EndReason, Event as ServerEvent, Grant, Rejection, Reply};
use lockstep_wire::{Correlation, Retry, Status, mutant};

use super::ClientCore;
use super::call::{Body, InFlight, Purpose};
use super::state::Hold;
use crate::core::link::describe_rejection;
use crate::core::outcome::{CallId, Event, Failure, LossReason, Outcome, SessionKey};
use crate::core::time::Time;
use crate::core::view::{ClaimInfo, SessionInfo};

/// Minimum retry delay, also used when the server gives none.
pub(in crate::core) const RETRY_MS: u64 = 20;
/// Upper bound on a server-requested retry delay.
pub(in crate::core) const RETRY_AFTER_MS_MAX: u64 = 5_000;
/// How long to retry on `NoSpace`. Recycling a segment takes about 1 s; a longer shortage needs an operator,
/// so it is reported to the caller.
pub(in crate::core) const NO_SPACE_MS_MAX: u64 = 3_000;
/// How long a try-lock waits for its namespace to move. This covers a move with short holds.
pub(in crate::core) const MOVING_MS_MAX: u64 = 1_000;
/// How long to retry on `QuotaExceeded`. This absorbs a burst, but reports sustained overuse.
pub(in crate::core) const OVER_QUOTA_MS_MAX: u64 = 3_000;
/// Delay before retrying a keep-alive that the policy denied.
const DENIED_RETRY_MS: u64 = 500;

impl ClientCore {
    pub(super) fn on_server_event(&mut self, event: &ServerEvent<'_>) {
        match event {
            ServerEvent::HoldEnded { session, acquire_id, token, reason, name: _ } => {
                self.drop_deferred_release(*session, *acquire_id);
                let session = self.by_id.get(session).and_then(|key| self.sessions.get(key));
                let Some(session) = session else { return };
                if let Some(acquire) = session.call_of_hold(*acquire_id, *token) {
                    self.lose_hold(acquire, LossReason::Ended(*reason));
                }
            }
            ServerEvent::SessionEnded { session, reason } => {
                if let Some(key) = self.by_id.get(session) {
                    self.end_session(*key, LossReason::Ended(*reason));
                }
            }
            ServerEvent::ReleaseRequested(hold) => {
                if let Some(key) = self.by_id.get(&hold.session) {
                    self.on_release_requested(*key, hold.acquire_id);
                }
            }
            // The link handles these.
            ServerEvent::ShuttingDown { .. } | ServerEvent::MembersChanged { .. } => {}
        }
    }

    pub(super) fn on_reply(&mut self, correlation: Correlation, reply: Reply<'_>) {
        let Some(request) = self.link.tag_mut(correlation) else { return };
        if let (Reply::Queued { position }, Purpose::Call(call)) = (&reply, &request.purpose) {
            let call = *call;
            return self.on_queued(call, *position);
        }
        let Some(request) = self.link.finish(correlation) else { return };
        match (reply, request) {
            (Reply::Rejected(rejection), InFlight { purpose: Purpose::KeepAlive(keys), .. }) => {
                self.on_batch_rejected(&rejection, &keys);
            }
            (Reply::Attached(rows), InFlight { purpose: Purpose::KeepAlive(keys), sent_at, .. }) => {
                self.on_attached(rows, &keys, sent_at);
            }
            (Reply::KeptAlive(rows), InFlight { purpose: Purpose::KeepAlive(keys), sent_at, .. }) => {
                self.on_kept_alive(rows, &keys, sent_at);
            }
            (_, InFlight { purpose: Purpose::KeepAlive(_), .. }) => self.fail_over("unexpected reply", ""),
            (reply, InFlight { purpose: Purpose::Call(call), sent_at, .. }) => {
                let Some(state) = self.calls.get_mut(&call) else { return };
                state.in_flight = None;
                match reply {
                    Reply::Rejected(rejection) => self.on_rejected(call, &rejection),
                    Reply::Opened { session, ttl_ms, next_request_id } => {
                        let Some(key) = state.session else { return };
                        if let Some(opened) = self.sessions.get_mut(&key) {
                            opened.id = Some(session);
                            opened.ttl_ms = ttl_ms;
                            opened.is_attached = true;
                            opened.skip_to(next_request_id);
                            self.by_id.insert(session, key);
                            self.dirty.insert(key);
                            self.link.attempt_timeout_ms =
                                self.link.attempt_timeout_ms.min(u64::from(ttl_ms / 4).max(1));
                        }
                        self.confirm(key, sent_at, ttl_ms);
                        self.schedule_keep_alive(key, sent_at, ttl_ms);
                        self.finish(call, Outcome::Opened { ttl_ms });
                    }
                    reply => self.on_executed(call, &reply, sent_at),
                }
            }
        }
    }

    fn on_queued(&mut self, call: CallId, position: u32) {
        self.mark_processed(call);
        let Some(state) = self.calls.get_mut(&call) else { return };
        state.no_space_since = None;
        state.over_quota_since = None;
        state.was_queued = true;
        state.last_rejection = None;
        if !state.is_background {
            self.events.push_back(Event::Queued { call, position });
        }
    }

    /// Records that the cell has processed a mutation's request id and `seen` list.
    fn mark_processed(&mut self, call: CallId) {
        if let Some(state) = self.calls.get(&call)
            && let (Some(key), Some(id)) = (state.session, state.request_id)
            && let Some(session) = self.sessions.get_mut(&key)
        {
            session.unprocessed.remove(&id);
            session.forget_seen(&state.seen);
            self.dirty.insert(key);
        }
    }

    fn on_executed(&mut self, call: CallId, reply: &Reply<'_>, sent_at: Time) {
        self.mark_processed(call);
        let Some(state) = self.calls.get(&call) else { return };
        let body = state.body.clone();
        if state.session.is_none() {
            self.link.on_progress();
        }
        if let Body::Query(query) = &body
            && let Some(outcome) = query.outcome((self.link.cluster(), self.config.cell), reply)
        {
            return self.finish(call, outcome);
        }
        match (body, reply) {
            (Body::Acquire { .. }, Reply::Granted(grant)) => self.on_granted(call, *grant, sent_at),
            (Body::Acquire { .. }, Reply::TimedOut) => self.finish_mutation(call, Outcome::TimedOut, true),
            (Body::Acquire { .. }, Reply::Cancelled) => {
                let failure = Failure::Rejected { status: Status::Cancelled, detail: String::new() };
                self.finish_mutation(call, Outcome::Failed(failure), true);
            }
            (Body::Acquire { .. }, Reply::Lost { token, reason }) => {
                let outcome = Outcome::Lost { token: *token, reason: *reason };
                self.finish_mutation(call, outcome, true);
            }
            (Body::Release { .. }, Reply::Done) => self.finish_mutation(call, Outcome::Released, true),
            (Body::Release { .. }, Reply::StaleToken) => {
                self.finish_mutation(call, Outcome::StaleToken, true);
            }
            (Body::SetValue { .. }, Reply::Done) => self.finish_mutation(call, Outcome::ValueSet, true),
            (Body::SetValue { .. }, Reply::StaleToken) => {
                self.finish_mutation(call, Outcome::StaleToken, true);
            }
            (Body::Cancel { .. }, Reply::Done) => self.on_cancelled(call),
            (Body::Close, Reply::Closed { released_total, released }) => {
                let released = released.iter().map(str::to_owned).collect();
                self.on_closed(call, Outcome::Closed { released_total: *released_total, released });
            }
            (Body::Verify { acquire, .. }, Reply::Checked { is_current, .. }) => {
                self.finish(call, Outcome::Released);
                if !is_current {
                    self.lose_hold(acquire, LossReason::Unknown);
                }
            }
            (Body::ListClaims(_), Reply::Page(page)) => self.on_claims_listed(call, page),
            (Body::Reconcile { granted_max }, Reply::Session(view)) => {
                self.on_reconciled(call, &SessionInfo::from(*view), granted_max);
            }
            (_, _) => {
                // Treat it like a lost reply.
                if let Some(state) = self.calls.get_mut(&call) {
                    state.is_in_doubt = true;
                }
                self.fail_over("unexpected reply", "");
                self.requeue(call);
            }
        }
    }

    fn on_granted(&mut self, call: CallId, grant: Grant, sent_at: Time) {
        let Some(state) = self.calls.get(&call) else { return };
        let (Some(key), Some(acquire_id), Body::Acquire { options, .. }) =
            (state.session, state.request_id, &state.body)
        else {
            return;
        };
        if state.is_background {
            // The acquire was cancelled. The pending cancel releases the hold.
            return self.finish_mutation(call, Outcome::Granted(grant), true);
        }
        let mut ends_at = Time::NEVER;
        if options.timing.max_hold_ms > 0 {
            if state.was_queued {
                // Validity counts from the send, so it would exclude the wait. A replay states it again.
                return self.requeue(call);
            }
            ends_at = sent_at.plus_validity(grant.hold_left_ms);
            if ends_at <= self.now {
                let outcome = Outcome::Lost { token: grant.token, reason: EndReason::MaxHold };
                return self.finish_mutation(call, outcome, true);
            }
            self.max_holds.set(call, ends_at);
        }
        let Some(session) = self.sessions.get_mut(&key) else { return };
        self.grants += 1;
        let is_withheld = !session.is_safe(self.now);
        let (options, grant_sequence) = (Arc::clone(options), self.grants);
        session.holds.insert(call, Hold { options, acquire_id, grant, ends_at, grant_sequence, is_withheld });
        self.holds.insert(call, key);
        if is_withheld && let Some(state) = self.calls.get_mut(&call) {
            state.is_background = true;
        }
        self.finish_mutation(call, Outcome::Granted(grant), true);
        if grant.is_release_requested && !is_withheld {
            self.events.push_back(Event::ReleaseRequested { session: key, acquire: call });
        }
    }

    /// Completes a cancel and its acquire, which now neither holds nor waits.
    fn on_cancelled(&mut self, call: CallId) {
        let Some(state) = self.calls.get(&call) else { return };
        let acquire = match (&state.body, state.session) {
            (Body::Cancel { acquire_id }, Some(key)) => {
                self.sessions.get(&key).and_then(|session| session.unfinished.get(acquire_id)).copied()
            }
            (_, _) => None,
        };
        let outcome =
            || Outcome::Failed(Failure::Rejected { status: Status::Cancelled, detail: String::new() });
        if let Some(acquire) = acquire {
            self.finish_mutation(acquire, outcome(), true);
        }
        self.finish_mutation(call, outcome(), true);
    }

    fn on_closed(&mut self, call: CallId, outcome: Outcome) {
        let key = self.calls.get(&call).and_then(|state| state.session);
        self.finish(call, outcome);
        if let Some(key) = key {
            self.end_session(key, LossReason::Ended(EndReason::Closed));
        }
    }

    /// Loses holds that were granted before the query but are missing from the cell's reply.
    fn on_reconciled(&mut self, call: CallId, view: &SessionInfo, granted_max: u64) {
        let key = self.calls.get(&call).and_then(|state| state.session);
        self.finish(call, Outcome::Released);
        let Some((key, session)) = key.and_then(|key| Some((key, self.sessions.get(&key)?))) else { return };
        let is_complete = view.claims.len() as u64 >= u64::from(view.claims_total);
        let listed_max = view.claims.iter().map(|claim| claim.acquire_id).max();
        let (mut lost, mut unverified) = (Vec::new(), Vec::new());
        for (acquire, hold) in session.holds.iter().filter(|(_, hold)| hold.grant_sequence <= granted_max) {
            let matches_hold =
                |claim: &ClaimInfo| (claim.acquire_id, claim.token) == (hold.acquire_id, hold.grant.token);
            if view.claims.iter().any(matches_hold) {
                continue;
            }
            if is_complete || listed_max.is_some_and(|max| hold.acquire_id <= max) {
                lost.push(*acquire);
            } else {
                unverified.push((*acquire, Arc::clone(&hold.options), hold.grant.token));
            }
        }
        for acquire in lost {
            self.lose_hold(acquire, LossReason::Unknown);
        }
        for claim in view.claims.iter().filter(|claim| claim.is_release_requested) {
            mutant!(ReleaseRequestMissed, { continue });
            self.on_release_requested(key, claim.acquire_id);
        }
        if !unverified.is_empty() {
            self.list_claims(key, Vec::new());
        }
        for (acquire, options, token) in unverified {
            let verify = self.new_call(Some(key), Body::Verify { acquire, options, token });
            self.move_to_background(verify);
            self.requeue(verify);
        }
    }

    /// Handles a rejected batch of attaches or keep-alives.
    fn on_batch_rejected(&mut self, rejection: &Rejection<'_>, keys: &[SessionKey]) {
        match rejection.status {
            // Keep the connection: it can still release, and a new one would be refused.
            Status::Denied if !self.link.has_new_token() => {
                self.link.was_denied = true;
                self.link.record_error(&describe_rejection(rejection.status, rejection.detail));
                self.retry_keep_alives(keys, DENIED_RETRY_MS);
            }
            Status::Overloaded | Status::NoSpace | Status::OutcomeUnknown | Status::NotAttached => {
                let ms = u64::from(rejection.retry_after_ms).clamp(RETRY_MS, RETRY_AFTER_MS_MAX);
                self.link.record_error(&describe_rejection(rejection.status, rejection.detail));
                self.retry_keep_alives(keys, ms);
            }
            _ => self
                .fail_over(&describe_rejection(rejection.status, rejection.detail), rejection.leader_address),
        }
    }

    fn on_rejected(&mut self, call: CallId, rejection: &Rejection<'_>) {
        let Some(state) = self.calls.get_mut(&call) else { return };
        let (session, status) = (state.session, rejection.status);
        if state.body.is_single_attempt() {
            return self.on_single_attempt_rejected(call, rejection);
        }
        match (status.retry(), status) {
            (Retry::Anywhere, Status::Overloaded | Status::NoSpace | Status::Moving) => {
                let ms = u64::from(rejection.retry_after_ms).clamp(RETRY_MS, RETRY_AFTER_MS_MAX);
                state.last_rejection = Some(describe_rejection(status, rejection.detail));
                self.refusals += 1;
                let elapsed_ms = |since: &mut Option<Time>| self.now.ms_since(*since.get_or_insert(self.now));
                if (status == Status::NoSpace && elapsed_ms(&mut state.no_space_since) >= NO_SPACE_MS_MAX)
                    || (status == Status::Moving && elapsed_ms(&mut state.moving_since) >= MOVING_MS_MAX)
                {
                    self.time_out(call);
                }
                // A timed-out acquire is cancelled. Other mutations retry in the background, so that their
                // request ids do not remain gaps.
                if self.calls.get(&call).is_some_and(|state| !state.is_cancelled) {
                    self.delay(call, ms);
                }
            }
            (Retry::Anywhere, Status::QuotaExceeded) => self.on_over_quota(call, rejection),
            (Retry::Anywhere, Status::NotAttached) => {
                if let Some(key) = session {
                    self.detach(key);
                }
                self.requeue(call);
            }
            (Retry::Anywhere, _) => {
                self.fail_over(&describe_rejection(status, rejection.detail), rejection.leader_address);
                self.requeue(call);
            }
            (Retry::SameRequestId, _) if !rejection.leader_address.is_empty() => {
                state.is_in_doubt = true;
                self.fail_over(&describe_rejection(status, rejection.detail), rejection.leader_address);
                self.requeue(call);
            }
            (Retry::SameRequestId, _) => {
                state.is_in_doubt = true;
                state.last_rejection = Some(describe_rejection(status, rejection.detail));
                self.delay(call, RETRY_MS);
            }
            (Retry::Done | Retry::Never, Status::SessionExpired | Status::SessionUnknown) => {
                // A call that was pending when the session ended gets the reason as its detail.
                let reason = EndReason::ALL.into_iter().find(|reason| reason.name() == rejection.detail);
                let loss = match status {
                    Status::SessionExpired => LossReason::Ended(reason.unwrap_or(EndReason::Expired)),
                    _ => LossReason::Unknown,
                };
                match session {
                    Some(key) => self.end_session(key, loss),
                    None => self.finish(call, Outcome::Failed(Failure::SessionEnded(loss))),
                }
            }
            (Retry::Done | Retry::Never, _) => self.on_permanently_rejected(call, rejection),
        }
    }

    /// Retries with exponential backoff, and then reports the quota.
    fn on_over_quota(&mut self, call: CallId, rejection: &Rejection<'_>) {
        self.refusals += 1;
        let Some(state) = self.calls.get_mut(&call) else { return };
        state.last_rejection = Some(describe_rejection(rejection.status, rejection.detail));
        let elapsed_ms = self.now.ms_since(*state.over_quota_since.get_or_insert(self.now));
        // A release, or a call that may have executed, continues until it has a definite result.
        let must_finish =
            state.is_in_doubt || matches!(state.body, Body::Release { .. } | Body::Cancel { .. });
        if elapsed_ms >= OVER_QUOTA_MS_MAX && !must_finish {
            self.on_permanently_rejected(call, rejection);
        } else if !state.is_cancelled {
            let ms = elapsed_ms.min(OVER_QUOTA_MS_MAX / 3).max(rejection.retry_after_ms.into());
            self.delay(call, ms.clamp(RETRY_MS, RETRY_AFTER_MS_MAX));
        }
    }

    /// Leaves the retry to the caller, because the leader may have changed.
    fn on_single_attempt_rejected(&mut self, call: CallId, rejection: &Rejection<'_>) {
        let failure = if rejection.status.retry() == Retry::SameRequestId {
            Failure::OutcomeUnknown { last_error: describe_rejection(rejection.status, rejection.detail) }
        } else {
            Failure::Rejected { status: rejection.status, detail: rejection.detail.to_owned() }
        };
        self.finish(call, Outcome::Failed(failure));
    }

    fn on_permanently_rejected(&mut self, call: CallId, rejection: &Rejection<'_>) {
        let Some(state) = self.calls.get(&call) else { return };
        let failure = Failure::from_rejection(rejection);
        match (&state.body, state.session) {
            (Body::Open, Some(key)) => {
                self.finish(call, Outcome::Failed(failure));
                self.end_session(key, LossReason::Unknown);
            }
            (Body::Close, Some(key)) => {
                self.finish(call, Outcome::Failed(failure));
                self.remove_session(key);
            }
            (Body::Cancel { .. }, _) => self.on_cancelled(call),
            // A cell that once owned the namespace retains the redirect like any other outcome.
            (Body::Acquire { .. }, _)
                if rejection.route().is_some_and(|route| route.generation.moves() > 0) =>
            {
                self.mark_processed(call);
                self.finish_mutation(call, Outcome::Failed(failure), true);
            }
            (body, _) if body.is_mutation() => self.finish_mutation(call, Outcome::Failed(failure), false),
            (_, _) => self.finish(call, Outcome::Failed(failure)),
        }
    }
}
