//! Applies the `UpdateClaim` entries of proxied sessions (`docs/reference/semantics.md`, section 15).
//!
//! They retain no outcome, because a repeated or delayed one cannot affect another hold.

use lockstep_wire::proxy::{ClaimAction, UpdateClaim};
use lockstep_wire::reply::EndReason;
use lockstep_wire::{RequestId, mutant};

use super::window::check_request_id;
use crate::table::locks::terms::Payload;
use crate::table::outcome::{FinalResult, Outcome, Outcomes, Response};
use crate::table::record::{Claim, ClaimState, LockSlot, SessionSlot};
use crate::table::state::Table;

impl Table {
    pub(crate) fn apply_update(&mut self, update: &UpdateClaim<'_>, out: &mut Outcomes) {
        let (response, vacated) = self.update_claim(update, out).unwrap_or_else(|error| (error, None));
        out.push(Outcome::UpdateReply { response });
        self.promote_vacated(vacated, out);
    }

    /// Stateless validation of an update.
    pub(crate) fn validate_update(&self, update: &UpdateClaim<'_>) -> Result<(), Response> {
        let check_id = || check_request_id(update.acquire_id).map_err(|_| Response::Invalid("acquire_id"));
        match update.action {
            ClaimAction::Release { .. } => Ok(()),
            ClaimAction::Cancel => check_id(),
            ClaimAction::SetValue { version: 0, .. } => Err(Response::Invalid("version")),
            ClaimAction::SetValue { value, .. } => check_id().and_then(|()| self.validate_sizes("", value)),
        }
    }

    /// Returns the acquire id of the hold or wait that an update would change.
    pub(crate) fn target_of(&self, update: &UpdateClaim<'_>) -> Option<RequestId> {
        let claim = self.find_target(self.live_session(update.session).ok()?, update).ok()?;
        claim.map(|claim| claim.id)
    }

    fn find_target(&self, slot: SessionSlot, update: &UpdateClaim<'_>) -> Result<Option<Claim>, Response> {
        let ClaimAction::Release { name, token } = update.action else {
            return Ok(self.sessions[slot].claim(update.acquire_id).copied());
        };
        let Some(lock) = self.locks_by_name.get(name) else { return Ok(None) };
        let mut holds = self.locks[*lock].holds.iter(&self.holds).filter(|(_, hold)| {
            (hold.session, hold.token) == (Some(slot), token)
                && [RequestId(0), hold.acquire_id].contains(&update.acquire_id)
        });
        let first =
            holds.next().map(|(at, hold)| Claim { id: hold.acquire_id, state: ClaimState::Holding(at) });
        if holds.next().is_some() { Err(Response::Invalid("acquire_id")) } else { Ok(first) }
    }

    /// Returns the response and the lock to promote.
    fn update_claim(
        &mut self,
        update: &UpdateClaim<'_>,
        out: &mut Outcomes,
    ) -> Result<(Response, Option<LockSlot>), Response> {
        let slot = self.live_session(update.session)?;
        self.validate_update(update)?;
        let vacated = match (update.action, self.find_target(slot, update)?.map(|claim| claim.state)) {
            (ClaimAction::Cancel, None) => {
                mutant!(OvertakingCancelIgnored, { return Ok((Response::Done, None)) });
                self.consume(slot, update.acquire_id);
                None
            }
            (_, None) => return Ok((Response::StaleToken, None)),
            (ClaimAction::SetValue { version, value }, Some(claim)) => {
                if self.set_versioned_value(claim, version, value) && matches!(claim, ClaimState::Holding(_))
                {
                    out.push(Outcome::ValueChanged {
                        session: update.session,
                        acquire_id: update.acquire_id,
                    });
                }
                None
            }
            (_, Some(ClaimState::Waiting(wait))) => Some(self.end_wait(wait, FinalResult::Cancelled, out)),
            (ClaimAction::Cancel, Some(ClaimState::Holding(hold))) => {
                Some(self.end_hold(hold, EndReason::Cancelled, out))
            }
            (ClaimAction::Release { .. }, Some(ClaimState::Holding(hold))) => {
                Some(self.end_hold(hold, EndReason::Released, out))
            }
        };
        Ok((Response::Done, vacated))
    }

    /// Returns whether the version was new.
    fn set_versioned_value(&mut self, claim: ClaimState, version: u64, value: &[u8]) -> bool {
        let payload = match claim {
            ClaimState::Waiting(wait) => &self.waits[wait].payload,
            ClaimState::Holding(hold) => &self.holds[hold].payload,
        };
        let is_new = payload.terms().is_none_or(|terms| terms.value_version < version);
        mutant!(ValueVersionIgnored, is_new = true);
        let set = |payload: &mut Payload| {
            payload.set_value(value);
            payload.update_terms(|terms| terms.value_version = version);
        };
        match claim {
            _ if !is_new => {}
            ClaimState::Waiting(wait) => self.update_wait(wait, |wait| set(&mut wait.payload)),
            ClaimState::Holding(hold) => self.update_hold(hold, |hold| set(&mut hold.payload)),
        }
        is_new
    }
}
