//! Applies `Acquire` entries: grant, enqueue or reject (`docs/reference/semantics.md`, section 4).
//!
//! An acquire is granted immediately only if the queue has no live waiter. It never promotes other waiters.

use lockstep_wire::lease::HoldOptions;
use lockstep_wire::limit::REQUEST_WINDOW_MAX;
use lockstep_wire::mutant;
use lockstep_wire::request::{Acquire, Mode};
use lockstep_wire::route::Route;

use super::terms::{Payload, Terms};
use crate::table::digest;
use crate::table::limits::LimitKind;
use crate::table::outcome::{FinalResult, Outcome, Outcomes, Response};
use crate::table::record::{Claim, ClaimState, LockSlot, SessionSlot};
use crate::table::sessions::window::acquire_fingerprint;
use crate::table::state::{Candidate, Table};

/// What becomes of a new acquire.
pub(in crate::table) enum Placement {
    Grant(LockSlot),
    Enqueue(LockSlot),
    TimedOut,
    Moved(Route),
}

impl Table {
    pub(crate) fn apply_acquire(&mut self, acquire: &Acquire<'_>, out: &mut Outcomes) {
        let mutation = &acquire.mutation;
        let fingerprint = acquire_fingerprint(acquire);
        let response = match self.admit(mutation, self.validate_acquire(acquire), fingerprint) {
            Ok(slot) => self.acquire_new(slot, acquire, fingerprint, out),
            Err(response @ Response::Queued { .. }) => {
                let session = &self.sessions[self.sessions_by_id[&mutation.session]];
                if let Some(Claim { state: ClaimState::Waiting(wait), .. }) =
                    session.claim(mutation.request_id)
                {
                    self.shorten_wait(*wait, acquire.wait_ms);
                }
                response
            }
            Err(response) => response,
        };
        let session = mutation.session;
        let request_id = mutation.request_id;
        out.push(Outcome::Reply { session, request_id, response });
    }

    /// Stateless validation of an acquire.
    pub(crate) fn validate_acquire(&self, acquire: &Acquire<'_>) -> Result<(), Response> {
        self.validate_sizes(acquire.name, acquire.value)
    }

    pub(in crate::table) fn validate_sizes(&self, name: &str, value: &[u8]) -> Result<(), Response> {
        let limits = &self.limits;
        if name.len() > limits.name_bytes_max as usize {
            Err(Response::Limit(LimitKind::NameBytes))
        } else if value.len() > limits.value_bytes_max as usize {
            Err(Response::Limit(LimitKind::ValueBytes))
        } else {
            Ok(())
        }
    }

    fn acquire_new(
        &mut self,
        slot: SessionSlot,
        acquire: &Acquire<'_>,
        fingerprint: u64,
        out: &mut Outcomes,
    ) -> Response {
        if !self.sessions[slot].is_proxied && self.sessions[slot].window_load() >= REQUEST_WINDOW_MAX {
            return Response::Limit(LimitKind::UnseenOutcomes);
        }
        if self.sessions[slot].claims.len() >= self.limits.locks_per_session_max as usize {
            return Response::Limit(LimitKind::LocksPerSession);
        }
        let placement = match self.place(acquire.name, acquire.mode, acquire.wait_ms, out) {
            Ok(placement) => placement,
            Err(rejection) => return rejection,
        };
        let acquire_id = acquire.mutation.request_id;
        let options = acquire.options;
        self.consume(slot, acquire_id);
        let terms = (options != HoldOptions::NONE).then(|| Terms { options, ..Terms::default() });
        let candidate = |lock| Candidate {
            session: Some(slot),
            session_id: acquire.mutation.session,
            lock,
            acquire_id,
            fingerprint,
            mode: acquire.mode,
            payload: Payload::new(acquire.value, terms),
        };
        match placement {
            Placement::Grant(lock) => Response::Granted(self.grant(candidate(lock))),
            Placement::Enqueue(lock) => self.enqueue(candidate(lock), acquire.wait_ms),
            Placement::TimedOut => self.complete(slot, acquire_id, fingerprint, FinalResult::TimedOut),
            Placement::Moved(route) => {
                self.complete(slot, acquire_id, fingerprint, FinalResult::Moved(route))
            }
        }
    }

    /// Decides a new acquire and prepares the lock's record. The caller must then grant or enqueue it.
    pub(in crate::table) fn place(
        &mut self,
        name: &str,
        mode: Mode,
        wait_ms: u32,
        out: &mut Outcomes,
    ) -> Result<Placement, Response> {
        let redirect = self.redirect(name);
        mutant!(OwnershipOnlyAtAdmission, redirect = None);
        if let Some(route) = redirect {
            return Ok(Placement::Moved(route));
        }
        let existing = self.locks_by_name.get(name).copied();
        if existing.is_none() && self.locks.len() >= self.limits.locks_max as usize {
            return Err(Response::Limit(LimitKind::Locks));
        }
        let is_free = !self.is_lock_in_grace(name)
            && existing.is_none_or(|lock| self.admits(self.occupancy(lock), mode));
        let can_grant = is_free && existing.is_none_or(|lock| !self.has_live_wait(lock));
        mutant!(SharedBargesPast, can_grant = can_grant || is_free && mode == Mode::Shared);
        let is_draining = self.is_draining(name);
        mutant!(DrainKeepsGranting, is_draining = false);
        // Reporting a free lock as busy would make its caller skip work that no other client does.
        if is_draining && wait_ms == 0 && existing.is_none_or(|lock| self.admits(self.occupancy(lock), mode))
        {
            return Err(Response::Moving);
        }
        let can_grant = can_grant && !is_draining;
        if !can_grant && wait_ms == 0 {
            return Ok(Placement::TimedOut);
        }
        if !can_grant
            && existing.map_or(0, |lock| self.locks[lock].waits.len()) >= self.limits.waiters_per_lock_max
        {
            return Err(Response::Limit(LimitKind::WaitersPerLock));
        }
        let lock = existing.unwrap_or_else(|| self.add_lock(name, digest::bytes(name.as_bytes())));
        if !can_grant {
            return Ok(Placement::Enqueue(lock));
        }
        while let Some(dead) = self.dead_hold(lock) {
            self.reap_hold(dead, out);
        }
        Ok(Placement::Grant(lock))
    }

    pub(in crate::table) fn enqueue(&mut self, candidate: Candidate, wait_ms: u32) -> Response {
        let lock = candidate.lock;
        self.observe_terms(&candidate);
        mutant!(WaitCutShort, wait_ms = wait_ms / 2);
        let position = self.add_wait(candidate, self.after(wait_ms));
        // In the grace period there is no holder whose release would trigger a promotion.
        if self.is_lock_in_grace(&self.locks[lock].name) {
            self.schedule_promotion(lock);
        }
        Response::Queued { position }
    }
}
