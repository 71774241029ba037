//! The model's commands (`docs/reference/semantics.md`, sections 4 and 5).
//!
//! The rows of each decision table are checked in the specification's order, and the first match wins.

use lockstep_core::table::{LimitKind, Outcome, Response};
use lockstep_wire::limit::VIEW_ROWS_MAX;
use lockstep_wire::policy::namespace_of;
use lockstep_wire::reply::EndReason;
use lockstep_wire::request::{Acquire, Mutation};
use lockstep_wire::{FencingToken, Nonce, RequestId, SessionId};

use super::lease::LeaseFields;
use super::session::count;
use super::{Content, Delay, Hold, Model, Session, WINDOW_MAX, Wait};

/// Maximum number of lock names reported for a closed session (section 5).
const RELEASED_MAX: usize = VIEW_ROWS_MAX;

impl Model {
    pub(super) fn open_session(
        &mut self,
        client_id: &str,
        ttl_ms: u32,
        nonce: Nonce,
        principal: &str,
        is_proxied: bool,
        out: &mut Vec<Outcome>,
    ) {
        let existing = self.sessions.iter().find(|session| session.nonce == Some(nonce));
        let rejection = match existing {
            Some(session) if session.client_id == client_id => {
                let ttl_ms = session.ttl_ms;
                let session = session.id;
                self.session_mut(session).silence_ms = 0;
                out.push(Outcome::Opened { session, ttl_ms, is_new: false });
                return;
            }
            Some(_) => Some(Response::Invalid("nonce")),
            None if client_id.is_empty() => Some(Response::Invalid("client_id")),
            None if client_id.len() > self.limits.client_id_bytes_max as usize => {
                Some(Response::Limit(LimitKind::ClientIdBytes))
            }
            None if self.sessions.len() >= self.limits.sessions_max as usize => {
                Some(Response::Limit(LimitKind::Sessions))
            }
            None => None,
        };
        if let Some(response) = rejection {
            out.push(Outcome::OpenRejected { response });
            return;
        }
        let session = SessionId(self.now());
        let ttl_ms = ttl_ms.clamp(self.limits.ttl_ms_min, self.limits.ttl_ms_max);
        self.sessions.push(Session {
            id: session,
            client_id: client_id.to_owned(),
            ttl_ms,
            nonce: Some(nonce),
            principal: principal.to_owned(),
            ended: None,
            silence_ms: 0,
            is_proxied,
            changes: 0,
            highest: 0,
            gaps: Vec::new(),
            outcomes: Vec::new(),
        });
        out.push(Outcome::Opened { session, ttl_ms, is_new: true });
    }

    pub(super) fn acquire(&mut self, acquire: &Acquire<'_>, out: &mut Vec<Outcome>) {
        let content = Content::from_acquire(acquire);
        let validation_error = self.validate_acquire(acquire);
        if !self.admit(&acquire.mutation, validation_error, &content, acquire.wait_ms, out) {
            return;
        }
        let session = acquire.mutation.session;
        let request_id = acquire.mutation.request_id;
        let response = self.execute_acquire(acquire, content.clone(), None, out);
        let is_consumed = !matches!(response, Response::Limit(_) | Response::Invalid(_) | Response::Moving);
        if is_consumed {
            self.consume(session, request_id);
        }
        if matches!(response, Response::TimedOut | Response::Moved(_)) {
            self.store_outcome(session, request_id, content, response);
        }
        out.push(Outcome::Reply { session, request_id, response });
    }

    pub(super) fn validate_cancel(mutation: &Mutation<'_>, acquire_id: RequestId) -> Option<Response> {
        let is_valid = acquire_id.0 != 0 && acquire_id < mutation.request_id;
        (!is_valid).then_some(Response::Invalid("acquire_id"))
    }

    pub(super) fn validate_acquire(&self, acquire: &Acquire<'_>) -> Option<Response> {
        if acquire.name.len() > self.limits.name_bytes_max as usize {
            Some(Response::Limit(LimitKind::NameBytes))
        } else if acquire.value.len() > self.limits.value_bytes_max as usize {
            Some(Response::Limit(LimitKind::ValueBytes))
        } else {
            None
        }
    }

    /// Implements the Acquire table of section 4. A lease has no other claims, so it passes the first two
    /// rows.
    pub(super) fn execute_acquire(
        &mut self,
        acquire: &Acquire<'_>,
        content: Content,
        lease: Option<LeaseFields>,
        out: &mut Vec<Outcome>,
    ) -> Response {
        let session = acquire.mutation.session;
        let name = acquire.name.to_owned();
        let limits = self.limits;
        let claims = self.claim_count(session);
        if !self.is_proxied(session) && self.load(session) >= WINDOW_MAX {
            return Response::Limit(LimitKind::UnseenOutcomes);
        }
        let lock = self.lock_record(&name).cloned();
        let waits = lock.as_ref().map_or(&[][..], |lock| &lock.waits);
        if claims >= limits.locks_per_session_max as usize {
            return Response::Limit(LimitKind::LocksPerSession);
        }
        if let Some(route) = self.moved_to(&name) {
            return Response::Moved(route);
        }
        if lock.is_none() && self.locks.len() >= limits.locks_max as usize {
            return Response::Limit(LimitKind::Locks);
        }
        let longest_ms = lease.as_ref().map_or(0, |lease| lease.ttl_ms).max(acquire.options.min_hold_ms);
        let request = Wait {
            session,
            id: acquire.mutation.request_id,
            content,
            mode: acquire.mode,
            since_ms: self.clock_ms,
            value: acquire.value.to_vec(),
            value_version: 0,
            position: count(waits.len()) + 1,
            timeout: self.after(acquire.wait_ms),
            options: acquire.options,
            lease,
        };
        let vacant = super::Lock { name: name.clone(), ..super::Lock::default() };
        let lock = lock.as_ref().unwrap_or(&vacant);
        if self.is_draining(&name) {
            if acquire.wait_ms == 0 && self.is_grantable(lock, acquire.mode, &[]) {
                return Response::Moving;
            }
        } else if self.is_grantable(lock, acquire.mode, waits) {
            while self.remove_dead_hold(&name, out) {}
            self.record_lease(&name, longest_ms);
            return self.grant(&name, request);
        }
        if acquire.wait_ms == 0 {
            return Response::TimedOut;
        }
        if waits.len() >= limits.waiters_per_lock_max as usize {
            return Response::Limit(LimitKind::WaitersPerLock);
        }
        self.record_lease(&name, longest_ms);
        let position = request.position;
        self.lock_mut(&name).waits.push(request);
        if self.in_grace_period(namespace_of(&name)) && !self.pending_promotions.contains(&name) {
            self.pending_promotions.push(name);
        }
        Response::Queued { position }
    }

    pub(super) fn validate_set_value(
        &self,
        mutation: &Mutation<'_>,
        acquire_id: RequestId,
        value: &[u8],
    ) -> Option<Response> {
        let is_too_long = value.len() > self.limits.value_bytes_max as usize;
        Model::validate_cancel(mutation, acquire_id)
            .or(is_too_long.then_some(Response::Limit(LimitKind::ValueBytes)))
    }

    pub(super) fn set_value(
        &mut self,
        mutation: &Mutation<'_>,
        acquire_id: RequestId,
        value: &[u8],
        out: &mut Vec<Outcome>,
    ) {
        let content = Content::SetValue { acquire_id, value: value.to_vec() };
        let validation_error = self.validate_set_value(mutation, acquire_id, value);
        if !self.admit(mutation, validation_error, &content, 0, out) {
            return;
        }
        let session = mutation.session;
        let request_id = mutation.request_id;
        let mut response = Response::Limit(LimitKind::UnseenOutcomes);
        if self.load(session) < WINDOW_MAX {
            response = Response::StaleToken;
            for lock in &mut self.locks {
                if lock.holds.iter().any(|hold| (hold.session, hold.id) == (session, acquire_id)) {
                    out.push(Outcome::ValueChanged { session, acquire_id });
                }
                let holds = lock.holds.iter_mut().map(|hold| (hold.session, hold.id, &mut hold.value));
                let waits = lock.waits.iter_mut().map(|wait| (wait.session, wait.id, &mut wait.value));
                for (_, _, stored) in
                    holds.chain(waits).filter(|(owner, id, _)| (*owner, *id) == (session, acquire_id))
                {
                    *stored = value.to_vec();
                    response = Response::Done;
                }
            }
            self.consume(session, request_id);
            self.store_outcome(session, request_id, content, response);
        }
        out.push(Outcome::Reply { session, request_id, response });
    }

    /// Number of holds and waits of a session.
    pub(super) fn claim_count(&self, session: SessionId) -> usize {
        let mut claims = 0;
        for lock in &self.locks {
            claims += lock.waits.iter().filter(|wait| wait.session == session).count();
            claims += lock.holds.iter().filter(|hold| hold.session == session).count();
        }
        claims
    }

    pub(super) fn release(
        &mut self,
        mutation: &Mutation<'_>,
        acquire_id: RequestId,
        name: &str,
        token: FencingToken,
        out: &mut Vec<Outcome>,
    ) {
        let content = Content::Release { acquire_id, name: name.to_owned(), token };
        if !self.admit(mutation, None, &content, 0, out) {
            return;
        }
        let session = mutation.session;
        let request_id = mutation.request_id;
        self.consume(session, request_id);
        let is_target = |hold: &Hold| hold.session == session && hold.id == acquire_id && hold.token == token;
        let is_held = self.lock_record(name).is_some_and(|lock| lock.holds.iter().any(is_target));
        let response = if is_held { Response::Done } else { Response::StaleToken };
        if is_held || self.load(session) < WINDOW_MAX {
            self.store_outcome(session, request_id, content, response);
        }
        if is_held {
            self.end_hold(session, acquire_id, name, EndReason::Released, out);
        }
        out.push(Outcome::Reply { session, request_id, response });
        if is_held {
            self.promote(name, self.inline_budget(0), out);
        }
    }

    /// Removes a live or dead hold.
    pub(super) fn end_hold(
        &mut self,
        session: SessionId,
        acquire_id: RequestId,
        name: &str,
        reason: EndReason,
        out: &mut Vec<Outcome>,
    ) {
        let lock = self.lock_mut(name);
        let is_target = |hold: &Hold| hold.session == session && hold.id == acquire_id;
        let at = lock.holds.iter().position(is_target).expect("the hold was found");
        let hold = lock.holds.remove(at);
        let Hold { token, since_ms, .. } = hold;
        let end = self.delay_end(&hold, reason);
        let delay_ms = end.map_or(0, |end| self.left(end).max(1));
        out.push(Outcome::HoldEnded {
            session,
            acquire_id,
            name: name.into(),
            token,
            since_ms,
            reason,
            delay_ms,
        });
        if let Some(lease) = &hold.lease {
            self.end_key(name, lease.key, token, reason);
        } else if !hold.is_seen
            && self.is_live(session)
            && !(self.is_proxied(session) && reason == EndReason::Released)
        {
            self.store_outcome(session, acquire_id, hold.content.clone(), Response::Lost { token, reason });
        }
        if matches!(reason, EndReason::Revoked | EndReason::MaxHold) {
            self.count_change(session);
        }
        self.lock_mut(name).delays.extend(end.map(|end| Delay { hold, end }));
    }

    pub(super) fn cancel(&mut self, mutation: &Mutation<'_>, acquire_id: RequestId, out: &mut Vec<Outcome>) {
        let content = Content::Cancel { acquire_id };
        let validation_error = Model::validate_cancel(mutation, acquire_id);
        if !self.admit(mutation, validation_error, &content, 0, out) {
            return;
        }
        let session = mutation.session;
        let request_id = mutation.request_id;
        self.consume(session, request_id);
        let waiting = self
            .locks
            .iter()
            .find(|lock| lock.waits.iter().any(|wait| wait.session == session && wait.id == acquire_id));
        let holding = self
            .locks
            .iter()
            .find(|lock| lock.holds.iter().any(|hold| hold.session == session && hold.id == acquire_id));
        let mut promoted = None;
        let mut has_changed = true;
        if let Some(name) = waiting.map(|lock| lock.name.clone()) {
            self.end_wait(session, acquire_id, &name, Response::Cancelled, out);
            promoted = Some(name);
        } else if let Some(name) = holding.map(|lock| lock.name.clone()) {
            self.end_hold(session, acquire_id, &name, EndReason::Cancelled, out);
            promoted = Some(name);
        } else {
            has_changed = false;
            self.session_mut(session).gaps.retain(|gap| *gap != acquire_id.0);
        }
        if has_changed || self.load(session) < WINDOW_MAX {
            self.store_outcome(session, request_id, content, Response::Done);
        }
        out.push(Outcome::Reply { session, request_id, response: Response::Done });
        if let Some(name) = promoted {
            self.promote(&name, self.inline_budget(0), out);
        }
    }

    pub(super) fn revoke(
        &mut self,
        session: SessionId,
        acquire_id: RequestId,
        name: &str,
        reason: EndReason,
        out: &mut Vec<Outcome>,
    ) {
        let is_target = |hold: &Hold| hold.session == session && hold.id == acquire_id;
        let is_held = self.lock_record(name).is_some_and(|lock| lock.holds.iter().any(is_target));
        if is_held && self.is_claim_live(session) {
            self.end_hold(session, acquire_id, name, reason, out);
            self.promote(name, self.inline_budget(0), out);
        } else {
            out.push(Outcome::HoldNotFound);
        }
    }

    pub(super) fn end_wait(
        &mut self,
        session: SessionId,
        acquire_id: RequestId,
        name: &str,
        response: Response,
        out: &mut Vec<Outcome>,
    ) {
        let lock = self.lock_mut(name);
        let is_target = |wait: &Wait| wait.session == session && wait.id == acquire_id;
        let at = lock.waits.iter().position(is_target).expect("the wait was found");
        let wait = lock.waits.remove(at);
        out.push(Outcome::WaitEnded { session, acquire_id });
        if let Some(LeaseFields { key, .. }) = wait.lease {
            let reason =
                if response == Response::TimedOut { EndReason::Expired } else { EndReason::Released };
            if !matches!(response, Response::Moved(_)) {
                self.end_key(name, key, FencingToken(0), reason);
            }
            out.push(Outcome::QueuedLeaseReply { key, response });
        } else if self.is_live(session) {
            self.store_outcome(session, acquire_id, wait.content, response);
            out.push(Outcome::Reply { session, request_id: acquire_id, response });
        }
    }

    pub(super) fn deny_wait(&mut self, session: SessionId, acquire_id: RequestId, out: &mut Vec<Outcome>) {
        let waiting = self
            .locks
            .iter()
            .find(|lock| lock.waits.iter().any(|it| (it.session, it.id) == (session, acquire_id)));
        if let Some(name) = waiting.map(|lock| lock.name.clone())
            && self.is_live(session)
        {
            self.end_wait(session, acquire_id, &name, Response::Cancelled, out);
            self.promote(&name, self.inline_budget(0), out);
        }
    }

    pub(super) fn end_sessions(&mut self, reason: EndReason, ids: &[SessionId], out: &mut Vec<Outcome>) {
        for &session in ids {
            if !self.is_live(session) {
                continue;
            }
            let mut held: Vec<(RequestId, String)> = Vec::new();
            for lock in &self.locks {
                let holds = lock.holds.iter().filter(|hold| hold.session == session);
                held.extend(holds.map(|hold| (hold.id, lock.name.clone())));
            }
            held.sort();
            if reason == EndReason::Expired {
                held.clear();
            }
            let record = self.session_mut(session);
            record.ended = Some(reason);
            record.nonce = None;
            self.reap_queue.push(session);
            out.push(Outcome::SessionEnded {
                session,
                reason,
                released_total: count(held.len()),
                released: held.iter().take(RELEASED_MAX).map(|(_, name)| name.as_str().into()).collect(),
            });
        }
        self.reap_slice(self.inline_budget(count(ids.len())), out);
    }
}
