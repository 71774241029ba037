//! Releases, cancellations and revocations (`docs/reference/semantics.md`, sections 4 and 5).
//!
//! The entry that removes a hold or wait also promotes the waiters that become eligible.

use lockstep_wire::lease::HoldId;
use lockstep_wire::mutant;
use lockstep_wire::reply::EndReason;
use lockstep_wire::request::Mutation;
use lockstep_wire::{FencingToken, RequestId};

use crate::table::outcome::{FinalResult, Outcome, Outcomes, Response};
use crate::table::record::{ClaimState, Hold, HoldSlot, LockSlot, Retained, SessionSlot, WaitSlot};
use crate::table::sessions::reaping::INLINE_BUDGET;
use crate::table::sessions::window::{cancel_fingerprint, release_fingerprint};
use crate::table::state::Table;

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
        let session = release.mutation.session;
        let request_id = release.mutation.request_id;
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
        let session = mutation.session;
        let request_id = mutation.request_id;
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

    /// Revokes a hold, even if the holder still considers its lease valid.
    pub(crate) fn apply_end_hold(&mut self, id: HoldId<'_>, reason: EndReason, out: &mut Outcomes) {
        let hold = self.hold_by_id(id).filter(|hold| self.is_held(&self.holds[*hold]));
        mutant!(RevokeEndsNext, hold = hold.or_else(|| self.first_hold_if_live(id.name)));
        let Some(hold) = hold else { return out.push(Outcome::HoldNotFound) };
        let vacated = self.end_hold(hold, reason, out);
        self.promote_vacated(Some(vacated), out);
    }

    pub(crate) fn apply_request_release(&mut self, id: HoldId<'_>, out: &mut Outcomes) {
        let hold = self.hold_by_id(id).filter(|hold| self.is_held(&self.holds[*hold]));
        let Some(hold) = hold else { return out.push(Outcome::HoldNotFound) };
        self.update_hold(hold, |hold| hold.payload.update_terms(|it| it.is_release_requested = true));
        self.count_change(self.holds[hold].session);
        out.push(Outcome::ReleaseRequested { session: id.session, acquire_id: id.acquire_id });
        mutant!(ReleaseRequestEndsHold, { self.apply_end_hold(id, EndReason::Revoked, out) });
    }

    /// Finds a live hold, a dead hold or a delay.
    pub(in crate::table) fn hold_by_id(&self, id: HoldId<'_>) -> Option<HoldSlot> {
        let mut holds = self.locks[*self.locks_by_name.get(id.name)?].holds.iter(&self.holds);
        holds
            .find(|(_, hold)| hold.session_id == id.session && hold.acquire_id == id.acquire_id)
            .map(|(slot, _)| slot)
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

    /// Removes a hold or turns it into a delay, and returns its lock.
    pub(in crate::table) fn end_hold(
        &mut self,
        slot: HoldSlot,
        reason: EndReason,
        out: &mut Outcomes,
    ) -> LockSlot {
        let hold = &self.holds[slot];
        let Hold { session, session_id, acquire_id, lock, token, since_ms, fingerprint, is_seen, .. } = *hold;
        let key = hold.payload.lease().map(|lease| lease.key);
        let delay = self.delay_after(hold, reason);
        match delay {
            Some(ends_ms) => self.replace_with_delay(slot, ends_ms),
            None => drop(self.remove_hold(slot)),
        }
        let name = self.locks[lock].name.clone();
        if let Some(key) = key {
            self.end_key(&name, key, token, reason);
        } else if !is_seen
            && self.is_live(session)
            && let Some(session) = session
            // A release names the token, so the caller has seen the grant.
            && !(reason == EndReason::Released && self.sessions[session].is_proxied)
        {
            let result = FinalResult::Lost { token, reason };
            self.retain_result(session, Retained { id: acquire_id, fingerprint, result });
        }
        let is_involuntary = matches!(reason, EndReason::Revoked | EndReason::MaxHold);
        mutant!(EndedHoldNotCounted, is_involuntary = false);
        if is_involuntary {
            self.count_change(session);
        }
        let delay_ms = self.displayed_left_ms(delay);
        out.push(Outcome::HoldEnded {
            session: session_id,
            acquire_id,
            name,
            token,
            since_ms,
            reason,
            delay_ms,
        });
        lock
    }

    /// Ends a wait without a grant, replies to the acquire if it is live, and returns its lock.
    pub(in crate::table) fn end_wait(
        &mut self,
        wait: WaitSlot,
        result: FinalResult,
        out: &mut Outcomes,
    ) -> LockSlot {
        let removed = self.remove_wait(wait);
        let session = removed.session_id;
        let acquire_id = removed.acquire_id;
        out.push(Outcome::WaitEnded { session, acquire_id });
        if let Some(lease) = removed.payload.lease() {
            let reason =
                if result == FinalResult::TimedOut { EndReason::Expired } else { EndReason::Released };
            // A redirected caller uses its key again.
            if !matches!(result, FinalResult::Moved(_)) {
                let name = self.locks[removed.lock].name.clone();
                self.end_key(&name, lease.key, FencingToken(0), reason);
            }
            out.push(Outcome::QueuedLeaseReply { key: lease.key, response: result.response() });
        } else if self.is_live(removed.session)
            && let Some(slot) = removed.session
        {
            let response = self.complete(slot, acquire_id, removed.fingerprint, result);
            out.push(Outcome::Reply { session, request_id: acquire_id, response });
        }
        removed.lock
    }

    pub(in crate::table) fn promote_vacated(&mut self, vacated: Option<LockSlot>, out: &mut Outcomes) {
        if let Some(lock) = vacated {
            let mut budget = INLINE_BUDGET.min(self.limits.transitions_per_entry_max);
            self.promote(lock, &mut budget, out);
        }
    }
}
