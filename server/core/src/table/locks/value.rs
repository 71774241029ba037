//! Applies `SetValue` entries, which replace the value of a hold or wait (`docs/reference/semantics.md`,
//! section 4).
//!
//! The acquire keeps its original fingerprint, so its retries are still recognized.

use lockstep_wire::RequestId;
use lockstep_wire::limit::REQUEST_WINDOW_MAX;
use lockstep_wire::mutant;
use lockstep_wire::request::Mutation;

use super::release::validate_acquire_id;
use crate::table::limits::LimitKind;
use crate::table::outcome::{FinalResult, Outcome, Outcomes, Response};
use crate::table::record::{ClaimState, SessionSlot};
use crate::table::sessions::window::set_value_fingerprint;
use crate::table::state::Table;

impl Table {
    pub(crate) fn apply_set_value(
        &mut self,
        mutation: &Mutation<'_>,
        acquire_id: RequestId,
        value: &[u8],
        out: &mut Outcomes,
    ) {
        let session = mutation.session;
        let request_id = mutation.request_id;
        let fingerprint = set_value_fingerprint(acquire_id, value);
        let response =
            match self.admit(mutation, self.validate_set_value(mutation, acquire_id, value), fingerprint) {
                Ok(slot) if self.sessions[slot].window_load() >= REQUEST_WINDOW_MAX => {
                    Response::Limit(LimitKind::UnseenOutcomes)
                }
                Ok(slot) => {
                    self.consume(slot, request_id);
                    let result = self.set_value(slot, acquire_id, value);
                    if self.held(session, acquire_id).is_some() {
                        out.push(Outcome::ValueChanged { session, acquire_id });
                    }
                    self.complete(slot, request_id, fingerprint, result)
                }
                Err(response) => response,
            };
        out.push(Outcome::Reply { session, request_id, response });
    }

    /// Stateless validation of a `SetValue`.
    pub(crate) fn validate_set_value(
        &self,
        mutation: &Mutation<'_>,
        acquire_id: RequestId,
        value: &[u8],
    ) -> Result<(), Response> {
        validate_acquire_id(mutation, acquire_id)?;
        if value.len() > self.limits.value_bytes_max as usize {
            return Err(Response::Limit(LimitKind::ValueBytes));
        }
        Ok(())
    }

    fn set_value(&mut self, slot: SessionSlot, acquire_id: RequestId, value: &[u8]) -> FinalResult {
        let Some(claim) = self.sessions[slot].claim(acquire_id) else { return FinalResult::StaleToken };
        mutant!(SetValueIgnored, { return FinalResult::Done });
        match claim.state {
            ClaimState::Waiting(wait) => self.update_wait(wait, |wait| wait.payload.set_value(value)),
            ClaimState::Holding(hold) => self.update_hold(hold, |hold| hold.payload.set_value(value)),
        }
        FinalResult::Done
    }
}
