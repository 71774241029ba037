//! Releases, cancellations, revocations and wait timeouts (`docs/SEMANTICS.md`, sections 4 and 5).
//!
//! The entry that removes a hold or wait also promotes the waiters that become eligible.

use lockstep_wire::mutant;
use lockstep_wire::reply::EndReason;
use lockstep_wire::request::Mutation;
use lockstep_wire::{FencingToken, RequestId, SessionId};

use super::outcome::{FinalResult, Outcome, Outcomes, Response};
use super::record::{ClaimState, HoldSlot, LockSlot, Retained, SessionSlot, WaitSlot};
use super::state::Table;
use super::window::{cancel_fingerprint, release_fingerprint};

/// The fields of a `Release` command.
#[derive(Clone, Copy)]
pub(crate) struct Release<'a> {
    pub(crate) mutation: &'a Mutation<'a>,
    pub(crate) acquire_id: RequestId,
    pub(crate) name: &'a str,
    pub(crate) token: FencingToken,
}

impl Release<'_> {
    pub(crate) fn fingerprint(&self) -> u64 {
        release_fingerprint(self.acquire_id, self.name, self.token)
    }
}

/// Checks that `acquire_id` refers to an earlier request than `mutation`.
pub(crate) fn validate_acquire_id(mutation: &Mutation<'_>, acquire_id: RequestId) -> Result<(), Response> {
    let is_earlier = RequestId(0) < acquire_id && acquire_id < mutation.request_id;
    if is_earlier { Ok(()) } else { Err(Response::Invalid("acquire_id")) }
}

impl Table {
    pub(crate) fn apply_release(&mut self, release: Release<'_>, out: &mut Outcomes) {
        let (session, request_id) = (release.mutation.session, release.mutation.request_id);
        let fingerprint = release.fingerprint();
        let slot = match self.admit(release.mutation, Ok(()), fingerprint) {
            Ok(slot) => slot,
            Err(response) => {
                mutant!(ReleaseRunsTwice, {
                    if matches!(response, Response::Done) {
                        return self.release_again(&release, out);
                    }
                });
                return out.push(Outcome::Reply { session, request_id, response });
            }
        };
        self.consume(slot, request_id);
        let Some(hold) = self.find_hold(slot, &release) else {
            let response = self.complete_no_effect(slot, request_id, fingerprint, FinalResult::StaleToken);
            return out.push(Outcome::Reply { session, request_id, response });
        };
        let vacated = self.end_hold(hold, EndReason::Released, out);
        let response = self.complete(slot, request_id, fingerprint, FinalResult::Done);
        out.push(Outcome::Reply { session, request_id, response });
        self.promote_vacated(Some(vacated), out);
    }

    pub(crate) fn apply_cancel(
        &mut self,
        mutation: &Mutation<'_>,
        acquire_id: RequestId,
        out: &mut Outcomes,
    ) {
        let (session, request_id) = (mutation.session, mutation.request_id);
        let fingerprint = cancel_fingerprint(acquire_id);
        let slot = match self.admit(mutation, validate_acquire_id(mutation, acquire_id), fingerprint) {
            Ok(slot) => slot,
            Err(response) => return out.push(Outcome::Reply { session, request_id, response }),
        };
        self.consume(slot, request_id);
        let (vacated, response) = match self.sessions[slot].claim(acquire_id).map(|claim| claim.state) {
            Some(ClaimState::Waiting(wait)) => {
                let lock = self.end_wait(wait, FinalResult::Cancelled, out);
                (Some(lock), self.complete(slot, request_id, fingerprint, FinalResult::Done))
            }
            Some(ClaimState::Holding(hold)) => {
                mutant!(CancelForgetsGrant, {
                    let response = self.complete(slot, request_id, fingerprint, FinalResult::Done);
                    return out.push(Outcome::Reply { session, request_id, response });
                });
                let lock = self.end_hold(hold, EndReason::Cancelled, out);
                (Some(lock), self.complete(slot, request_id, fingerprint, FinalResult::Done))
            }
            None => {
                self.close_gap(slot, acquire_id);
                (None, self.complete_no_effect(slot, request_id, fingerprint, FinalResult::Done))
            }
        };
        out.push(Outcome::Reply { session, request_id, response });
        self.promote_vacated(vacated, out);
    }

    pub(crate) fn apply_cancel_wait(
        &mut self,
        session: SessionId,
        acquire_id: RequestId,
        out: &mut Outcomes,
    ) {
        let Ok(slot) = self.live_session(session) else { return };
        let Some(claim) = self.sessions[slot].claim(acquire_id) else { return };
        if let ClaimState::Waiting(wait) = claim.state {
            let lock = self.end_wait(wait, FinalResult::TimedOut, out);
            self.promote_vacated(Some(lock), out);
        }
    }

    /// Revokes a hold, even if the holder still considers its lease valid.
    pub(crate) fn apply_end_hold(
        &mut self,
        (session, acquire_id): (SessionId, RequestId),
        name: &str,
        reason: EndReason,
        out: &mut Outcomes,
    ) {
        let claim = self.live_session(session).ok().and_then(|slot| self.sessions[slot].claim(acquire_id));
        let hold = match claim.map(|claim| claim.state) {
            Some(ClaimState::Holding(hold)) => Some(hold),
            Some(ClaimState::Waiting(_)) | None => None,
        };
        mutant!(RevokeEndsNext, hold = hold.or_else(|| self.first_hold_if_live(name)));
        let Some(hold) = hold else { return out.push(Outcome::HoldNotFound) };
        if *self.locks[self.holds[hold].lock].name != *name {
            return out.push(Outcome::HoldNotFound);
        }
        let vacated = self.end_hold(hold, reason, out);
        self.promote_vacated(Some(vacated), out);
    }

    /// Finds the hold that matches the release's acquire id, name and token.
    fn find_hold(&self, slot: SessionSlot, release: &Release<'_>) -> Option<HoldSlot> {
        match self.sessions[slot].claim(release.acquire_id)?.state {
            ClaimState::Holding(hold_slot) => {
                let hold = &self.holds[hold_slot];
                let is_match = hold.token == release.token && *self.locks[hold.lock].name == *release.name;
                is_match.then_some(hold_slot)
            }
            ClaimState::Waiting(_) => None,
        }
    }

    /// Ends a hold of a live session and returns its lock.
    pub(super) fn end_hold(&mut self, slot: HoldSlot, reason: EndReason, out: &mut Outcomes) -> LockSlot {
        let removed = self.remove_hold(slot);
        let (session, acquire_id, lock) = (removed.session_id, removed.acquire_id, removed.lock);
        let (token, since_ms) = (removed.token, removed.since_ms);
        if !removed.is_seen {
            let result = FinalResult::Lost { token, reason };
            self.retain_result(
                removed.session,
                Retained { id: acquire_id, fingerprint: removed.fingerprint, result },
            );
        }
        let name = self.locks[lock].name.clone();
        out.push(Outcome::HoldEnded { session, acquire_id, name, token, since_ms, reason });
        lock
    }

    /// Ends a wait of a live session without a grant, and replies to the acquire.
    pub(super) fn end_wait(&mut self, wait: WaitSlot, result: FinalResult, out: &mut Outcomes) -> LockSlot {
        let removed = self.remove_wait(wait);
        let (session, acquire_id) = (self.sessions[removed.session].id, removed.acquire_id);
        let response = self.complete(removed.session, acquire_id, removed.fingerprint, result);
        out.push(Outcome::WaitEnded { session, acquire_id });
        out.push(Outcome::Reply { session, request_id: acquire_id, response });
        removed.lock
    }

    pub(super) fn promote_vacated(&mut self, vacated: Option<LockSlot>, out: &mut Outcomes) {
        if let Some(lock) = vacated {
            let mut budget = self.limits.transitions_per_entry_max;
            self.promote(lock, &mut budget, out);
        }
    }
}
