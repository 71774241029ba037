//! Checks common to all session commands, and the request window (`docs/reference/semantics.md`, sections 2
//! and 3).
//!
//! Invariant: a rejected request has no effect other than applying its seen list.

use lockstep_core::table::{Outcome, Response};
use lockstep_wire::request::Mutation;
use lockstep_wire::{RequestId, SessionId};

use super::{Content, Model, StoredOutcome, WINDOW_MAX};

/// The result of looking up a request id in the window.
pub(super) enum RequestStatus {
    /// A retry of a completed or queued request. If `is_wait`, it can shorten the timeout.
    Replay { response: Response, is_wait: bool },
    /// Must not be executed.
    Rejected(Response),
    /// Not yet executed.
    New,
}

impl Model {
    /// Section 2, rule 1.
    pub(super) fn session_rejection(&self, id: SessionId) -> Option<Response> {
        match self.session_record(id) {
            Some(session) if session.ended.is_none() => None,
            Some(_) => Some(Response::SessionExpired),
            None if id.0 <= self.now() && id.0 & ((1 << 48) - 1) != 0 => Some(Response::SessionExpired),
            None => Some(Response::SessionUnknown),
        }
    }

    /// Section 2, rules 1 and 2. `validation_error` is the result of the command's own validation.
    pub(super) fn early_rejection(
        &self,
        mutation: &Mutation<'_>,
        validation_error: Option<Response>,
    ) -> Option<Response> {
        let id = mutation.request_id.0;
        let is_out_of_bounds = id == 0 || id >= 1 << 63;
        self.session_rejection(mutation.session)
            .or(is_out_of_bounds.then_some(Response::Invalid("request_id")))
            .or(validation_error)
    }

    /// Section 2, rule 3.
    pub(super) fn apply_seen(&mut self, mutation: &Mutation<'_>) {
        let seen: Vec<RequestId> = mutation.seen.iter().filter(|id| *id < mutation.request_id).collect();
        let session = self.session_mut(mutation.session);
        session.outcomes.retain(|stored| !seen.contains(&stored.id));
        for lock in &mut self.locks {
            for hold in lock.holds.iter_mut().filter(|hold| hold.session == mutation.session) {
                hold.is_seen |= seen.contains(&hold.id);
            }
        }
    }

    /// Section 2, rule 4, with the table of section 3.
    pub(super) fn request_status(
        &self,
        id: SessionId,
        request_id: RequestId,
        content: &Content,
    ) -> RequestStatus {
        let session = self.session_record(id).expect("the session was looked up");
        if let Some((known, response, is_wait)) = self.known_request(id, request_id) {
            if known == *content {
                return RequestStatus::Replay { response, is_wait };
            }
            return RequestStatus::Rejected(Response::Invalid("request_id"));
        }
        if request_id.0 <= session.highest && !session.gaps.contains(&request_id.0) {
            return RequestStatus::Rejected(Response::StaleRequest);
        }
        RequestStatus::New
    }

    fn known_request(&self, id: SessionId, request_id: RequestId) -> Option<(Content, Response, bool)> {
        for lock in &self.locks {
            if let Some(hold) = lock.holds.iter().find(|hold| hold.session == id && hold.id == request_id) {
                return Some((hold.content.clone(), self.granted(lock, hold), false));
            }
            if let Some(wait) = lock.waits.iter().find(|wait| wait.session == id && wait.id == request_id) {
                return Some((wait.content.clone(), Response::Queued { position: wait.position }, true));
            }
        }
        let session = self.session_record(id)?;
        let stored = session.outcomes.iter().find(|stored| stored.id == request_id)?;
        Some((stored.content.clone(), stored.response, false))
    }

    /// Section 2, rule 5.
    pub(super) fn consume(&mut self, id: SessionId, request_id: RequestId) {
        let session = self.session_mut(id);
        if session.gaps.contains(&request_id.0) {
            session.gaps.retain(|gap| *gap != request_id.0);
            return;
        }
        // Only the highest 64 skipped ids can remain as gaps.
        let first = (session.highest + 1).max(request_id.0.saturating_sub(WINDOW_MAX as u64));
        session.gaps.extend(first..request_id.0);
        session.highest = request_id.0;
        while session.gaps.len() > WINDOW_MAX {
            session.gaps.remove(0);
        }
    }

    /// Counts stored outcomes, waits, and holds with an unseen grant (section 1, "Load").
    pub(super) fn load(&self, id: SessionId) -> usize {
        let outcomes = self.session_record(id).map_or(0, |session| session.outcomes.len());
        let mut load = outcomes;
        for lock in &self.locks {
            load += lock.waits.iter().filter(|wait| wait.session == id).count();
            load += lock.holds.iter().filter(|hold| hold.session == id && !hold.is_seen).count();
        }
        load
    }

    pub(super) fn store_outcome(
        &mut self,
        id: SessionId,
        request_id: RequestId,
        content: Content,
        response: Response,
    ) {
        let session = self.session_mut(id);
        if session.is_proxied && session.outcomes.len() == WINDOW_MAX {
            session.outcomes.sort_by_key(|stored| stored.id);
            session.outcomes.remove(0);
        }
        session.outcomes.push(StoredOutcome { id: request_id, content, response });
    }

    /// Runs the checks of section 2. Returns `true` if the command should execute, and otherwise emits its
    /// reply.
    pub(super) fn admit(
        &mut self,
        mutation: &Mutation<'_>,
        validation_error: Option<Response>,
        content: &Content,
        wait_ms: u32,
        out: &mut Vec<Outcome>,
    ) -> bool {
        let session = mutation.session;
        let request_id = mutation.request_id;
        let reply = |response| Outcome::Reply { session, request_id, response };
        if let Some(response) = self.early_rejection(mutation, validation_error) {
            out.push(reply(response));
            return false;
        }
        self.apply_seen(mutation);
        match self.request_status(session, request_id, content) {
            RequestStatus::New => true,
            RequestStatus::Rejected(response) => {
                out.push(reply(response));
                false
            }
            RequestStatus::Replay { response, is_wait } => {
                out.push(reply(response));
                if is_wait {
                    let timeout = self.after(wait_ms);
                    let waits = self.locks.iter_mut().flat_map(|lock| &mut lock.waits);
                    for wait in waits.filter(|wait| (wait.session, wait.id) == (session, request_id)) {
                        wait.timeout = wait.timeout.min(timeout);
                    }
                }
                false
            }
        }
    }
}

pub(super) fn count(len: usize) -> u32 {
    u32::try_from(len).expect("a model is small")
}
