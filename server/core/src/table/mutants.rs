//! Helpers for the longer [`Mutant`](lockstep_wire::mutant::Mutant)s.
//!
//! This code runs only if a mutant is selected, which is impossible in a normal build.

use lockstep_wire::RequestId;
use lockstep_wire::reply::EndReason;

use super::locks::release::Release;
use super::outcome::{Outcome, Outcomes, Response};
use super::record::{ClaimState, HoldSlot, SessionSlot};
use super::state::Table;

impl Table {
    /// Executes a retried release again, which ends another hold of the same session.
    pub(super) fn release_again(&mut self, release: &Release<'_>, out: &mut Outcomes) {
        let session = release.mutation.session;
        let request_id = release.mutation.request_id;
        let slot = self.sessions_by_id[&session];
        let has_name = |hold: HoldSlot| *self.locks[self.holds[hold].lock].name == *release.name;
        let held = self.sessions[slot].claims.iter().find_map(|claim| match claim.state {
            ClaimState::Holding(hold) => has_name(hold).then_some(hold),
            ClaimState::Waiting(_) => None,
        });
        let vacated = held.map(|hold| self.end_hold(hold, EndReason::Released, out));
        out.push(Outcome::Reply { session, request_id, response: Response::Done });
        self.promote_vacated(vacated, out);
    }

    /// Returns the hold that a repeated revoke wrongly ends.
    pub(super) fn first_hold_if_live(&self, name: &str) -> Option<HoldSlot> {
        let lock = &self.locks[*self.locks_by_name.get(name)?];
        lock.holds.first().filter(|hold| self.is_held(&self.holds[*hold]))
    }

    /// Deletes a route row.
    pub(super) fn delete_route(&mut self, namespace: &str) {
        let mut routes = self.routes.clone();
        routes.rows.remove(namespace);
        routes.moving.remove(namespace);
        routes.sweeping.remove(namespace);
        self.set_routes(routes);
    }

    /// Clears every session's retained results and highest request id.
    pub(super) fn forget_windows(&mut self) {
        let slots: Vec<SessionSlot> = self.sessions_by_id.values().copied().collect();
        for slot in slots {
            let retained: Vec<RequestId> =
                self.sessions[slot].retained.iter().map(|retained| retained.id).collect();
            retained.into_iter().for_each(|id| self.mark_seen(slot, id));
            self.set_highest(slot, RequestId(0));
        }
    }
}
