//! The request window, which deduplicates a session's requests (`docs/reference/semantics.md`, sections 2 and
//! 3).
//!
//! A request id is consumed at most once.

use lockstep_wire::limit::{REQUEST_ID_LIMIT, REQUEST_WINDOW_MAX};
use lockstep_wire::mutant;
use lockstep_wire::reply::Grant;
use lockstep_wire::request::{Acquire, Mutation};
use lockstep_wire::{FencingToken, RequestId, SessionId};

use crate::table::digest::{self, Fact};
use crate::table::locks::terms::option_words;
use crate::table::outcome::{FinalResult, Response};
use crate::table::record::{ClaimState, GrantInfo, HoldSlot, Retained, Session, SessionSlot};
use crate::table::state::Table;

/// Hashes the fields that a retry must repeat. Excludes the request id, `wait_ms` and `seen`.
pub(crate) fn acquire_fingerprint(acquire: &Acquire<'_>) -> u64 {
    let [delays, max_hold] = option_words(acquire.options);
    let words = [
        1,
        u64::from(acquire.mode.permits()),
        delays,
        max_hold,
        digest::bytes(acquire.name.as_bytes()),
        digest::bytes(acquire.value),
    ];
    digest::fact(Fact::Fingerprint, &words)
}

pub(crate) fn release_fingerprint(acquire_id: RequestId, name: &str, token: FencingToken) -> u64 {
    digest::fact(Fact::Fingerprint, &[2, acquire_id.0, digest::bytes(name.as_bytes()), token.0])
}

pub(crate) fn cancel_fingerprint(acquire_id: RequestId) -> u64 {
    digest::fact(Fact::Fingerprint, &[3, acquire_id.0])
}

pub(crate) fn set_value_fingerprint(acquire_id: RequestId, value: &[u8]) -> u64 {
    digest::fact(Fact::Fingerprint, &[4, acquire_id.0, digest::bytes(value)])
}

impl Table {
    /// Validates a request and processes its `seen` list.
    ///
    /// Returns the session if the request is new, without consuming its id. Otherwise returns the rejection
    /// or replayed response.
    pub(crate) fn admit(
        &mut self,
        mutation: &Mutation<'_>,
        validation: Result<(), Response>,
        fingerprint: u64,
    ) -> Result<SessionSlot, Response> {
        let slot = self.live_session(mutation.session)?;
        check_request_id(mutation.request_id)?;
        validation?;
        for seen in mutation.seen.iter().filter(|seen| *seen < mutation.request_id) {
            self.mark_seen(slot, seen);
        }
        match self.recorded_response(slot, mutation.request_id, fingerprint) {
            Some(response) => Err(response),
            None => Ok(slot),
        }
    }

    /// Number of results that the session still retains once it has processed the mutation's `seen` list.
    pub(crate) fn unseen_after(&self, mutation: &Mutation<'_>) -> usize {
        let Ok(slot) = self.live_session(mutation.session) else { return 0 };
        let is_seen = |id| id < mutation.request_id && mutation.seen.iter().any(|seen| seen == id);
        self.sessions[slot].retained.iter().filter(|retained| !is_seen(retained.id)).count()
    }

    /// Returns the error that [`Table::admit`] would return, without changing any state.
    pub(crate) fn peek_admit(
        &self,
        mutation: &Mutation<'_>,
        validation: Result<(), Response>,
        fingerprint: u64,
    ) -> Option<Response> {
        let validate = |slot| {
            check_request_id(mutation.request_id)?;
            validation?;
            Ok(slot)
        };
        match self.live_session(mutation.session).and_then(validate) {
            Ok(slot) => self.recorded_response(slot, mutation.request_id, fingerprint),
            Err(response) => Some(response),
        }
    }

    /// Looks up a live session (`docs/reference/semantics.md`, section 2, rule 1).
    pub(crate) fn live_session(&self, id: SessionId) -> Result<SessionSlot, Response> {
        match self.slot_of(id) {
            Some(slot) if self.sessions[slot].is_live() => Ok(slot),
            Some(_) => Err(Response::SessionExpired),
            None if id.0 <= self.token().0 && id.0 << 16 != 0 => Err(Response::SessionExpired),
            None => Err(Response::SessionUnknown),
        }
    }

    /// Returns the response for an id that was already used, or `None` if it is new.
    fn recorded_response(&self, slot: SessionSlot, id: RequestId, fingerprint: u64) -> Option<Response> {
        let session = &self.sessions[slot];
        if let Some(claim) = session.claim(id) {
            let (original, response) = match claim.state {
                ClaimState::Waiting(wait) => {
                    let wait = &self.waits[wait];
                    (wait.fingerprint, Response::Queued { position: wait.position })
                }
                ClaimState::Holding(hold) => {
                    (self.holds[hold].fingerprint, Response::Granted(self.grant_of(hold)))
                }
            };
            return Some(if original == fingerprint { response } else { Response::Invalid("request_id") });
        }
        if let Some(retained) = session.retained(id) {
            mutant!(ReplayIgnoresHold, {
                if let FinalResult::Lost { token, .. } = retained.result {
                    let grant = Grant {
                        token,
                        fence: token,
                        slot: 0,
                        hold_left_ms: 0,
                        holders: 1,
                        is_release_requested: false,
                    };
                    return Some(Response::Granted(grant));
                }
            });
            let is_same = retained.fingerprint == fingerprint;
            return Some(if is_same { retained.result.response() } else { Response::Invalid("request_id") });
        }
        (!session.is_new(id)).then_some(Response::StaleRequest)
    }

    /// Builds the grant reply for a hold.
    pub(crate) fn grant_of(&self, slot: HoldSlot) -> Grant {
        let hold = &self.holds[slot];
        let holders = self.live_holds_len(hold.lock);
        let GrantInfo { token, fence, slot, since_ms: _ } = hold.grant_info();
        let hold_left_ms = hold.payload.terms().map_or(0, |terms| self.validity_ms(terms));
        Grant {
            token,
            fence,
            slot,
            hold_left_ms,
            holders,
            is_release_requested: self.is_release_requested(hold),
        }
    }

    /// Consumes a new request id (`docs/reference/semantics.md`, section 2, rule 5).
    pub(crate) fn consume(&mut self, slot: SessionSlot, id: RequestId) {
        let highest = self.sessions[slot].highest;
        if id <= highest {
            return self.close_gap(slot, id);
        }
        let window = REQUEST_WINDOW_MAX as u64;
        let lowest = (highest.0 + 1).max(id.0.saturating_sub(window));
        for gap in lowest..id.0 {
            self.add_gap(slot, RequestId(gap));
        }
        while let Some(gap) = excess_gap(&self.sessions[slot]) {
            self.close_gap(slot, gap);
        }
        self.set_highest(slot, id);
    }

    /// Retains `result` until the client acknowledges it, and returns it as a response.
    pub(crate) fn complete(
        &mut self,
        slot: SessionSlot,
        id: RequestId,
        fingerprint: u64,
        result: FinalResult,
    ) -> Response {
        self.retain_result(slot, Retained { id, fingerprint, result });
        result.response()
    }

    /// Like [`Table::complete`], for a request that ended no hold or wait. The result is retained only if the
    /// window has space.
    pub(crate) fn complete_no_effect(
        &mut self,
        slot: SessionSlot,
        id: RequestId,
        fingerprint: u64,
        result: FinalResult,
    ) -> Response {
        if self.sessions[slot].window_load() < REQUEST_WINDOW_MAX {
            self.retain_result(slot, Retained { id, fingerprint, result });
        }
        result.response()
    }
}

/// Checks that a request id is in the valid range.
pub(crate) fn check_request_id(id: RequestId) -> Result<(), Response> {
    match id.0 {
        1..REQUEST_ID_LIMIT => Ok(()),
        _ => Err(Response::Invalid("request_id")),
    }
}

/// Returns the lowest gap if there are more gaps than the window allows.
fn excess_gap(session: &Session) -> Option<RequestId> {
    (session.gaps.len() > REQUEST_WINDOW_MAX).then(|| session.gaps[0])
}
