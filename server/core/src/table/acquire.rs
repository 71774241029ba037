//! Applies `Acquire` entries: grant, enqueue or reject (`docs/SEMANTICS.md`, section 4).
//!
//! An acquire is granted immediately only if the queue has no live waiter. It never promotes other waiters.

use lockstep_wire::limit::REQUEST_WINDOW_MAX;
use lockstep_wire::mutant;
use lockstep_wire::request::{Acquire, Mode};

use super::digest;
use super::limits::LimitKind;
use super::outcome::{FinalResult, Outcome, Outcomes, Response};
use super::promotion::Occupancy;
use super::record::{LockSlot, SessionSlot};
use super::state::{Candidate, Table};
use super::window::acquire_fingerprint;

impl Table {
    pub(crate) fn apply_acquire(&mut self, acquire: &Acquire<'_>, out: &mut Outcomes) {
        let mutation = &acquire.mutation;
        let fingerprint = acquire_fingerprint(acquire);
        let response = match self.admit(mutation, self.validate_acquire(acquire), fingerprint) {
            Ok(slot) => self.acquire_new(slot, acquire, fingerprint, out),
            Err(response) => response,
        };
        let (session, request_id) = (mutation.session, mutation.request_id);
        out.push(Outcome::Reply { session, request_id, response });
        if let Response::Queued { .. } = response {
            out.push(Outcome::WaitStarted { session, acquire_id: request_id, wait_ms: acquire.wait_ms });
        }
    }

    /// Stateless validation of an acquire.
    pub(crate) fn validate_acquire(&self, acquire: &Acquire<'_>) -> Result<(), Response> {
        let limits = &self.limits;
        if acquire.lock_delay_ms != 0 {
            Err(Response::Unsupported("lock_delay_ms"))
        } else if acquire.max_hold_ms != 0 {
            Err(Response::Unsupported("max_hold_ms"))
        } else if acquire.name.len() > limits.name_bytes_max as usize {
            Err(Response::Limit(LimitKind::NameBytes))
        } else if acquire.value.len() > limits.value_bytes_max as usize {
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
        if self.sessions[slot].window_load() >= REQUEST_WINDOW_MAX {
            return Response::Limit(LimitKind::UnseenOutcomes);
        }
        if self.sessions[slot].claims.len() >= self.limits.locks_per_session_max as usize {
            return Response::Limit(LimitKind::LocksPerSession);
        }
        match self.locks_by_name.get(acquire.name).copied() {
            Some(lock) => self.acquire_contended(slot, lock, acquire, fingerprint, out),
            None if self.locks.len() >= self.limits.locks_max as usize => Response::Limit(LimitKind::Locks),
            None if self.in_grace_period() => self.enqueue(slot, None, acquire, fingerprint),
            None => {
                let lock = self.add_lock(acquire.name, digest::bytes(acquire.name.as_bytes()));
                self.consume(slot, acquire.mutation.request_id);
                let candidate = candidate(slot, lock, acquire, fingerprint);
                Response::Granted(self.grant(candidate, Occupancy::Vacant))
            }
        }
    }

    /// Handles an acquire of a lock that already has a record.
    fn acquire_contended(
        &mut self,
        slot: SessionSlot,
        lock: LockSlot,
        acquire: &Acquire<'_>,
        fingerprint: u64,
        out: &mut Outcomes,
    ) -> Response {
        let occupancy = self.occupancy(lock);
        let is_free = !self.in_grace_period() && self.admits(occupancy, acquire.mode);
        let can_grant = is_free && !self.has_live_wait(lock);
        mutant!(SharedBargesPast, can_grant = can_grant || is_free && acquire.mode == Mode::Shared);
        if can_grant {
            self.consume(slot, acquire.mutation.request_id);
            while let Some(dead) = self.dead_hold(lock, occupancy) {
                self.reap_hold(dead, out);
            }
            let candidate = candidate(slot, lock, acquire, fingerprint);
            return Response::Granted(self.grant(candidate, occupancy));
        }
        self.enqueue(slot, Some(lock), acquire, fingerprint)
    }

    /// Enqueues an acquire that cannot be granted now.
    ///
    /// During the grace period the lock has no holder whose release would trigger a promotion, and possibly
    /// no record, so a promotion is scheduled here.
    fn enqueue(
        &mut self,
        slot: SessionSlot,
        existing: Option<LockSlot>,
        acquire: &Acquire<'_>,
        fingerprint: u64,
    ) -> Response {
        if acquire.wait_ms == 0 {
            let id = acquire.mutation.request_id;
            self.consume(slot, id);
            return self.complete(slot, id, fingerprint, FinalResult::TimedOut);
        }
        if existing.map_or(0, |lock| self.locks[lock].waits.len()) >= self.limits.waiters_per_lock_max {
            return Response::Limit(LimitKind::WaitersPerLock);
        }
        self.consume(slot, acquire.mutation.request_id);
        let lock =
            existing.unwrap_or_else(|| self.add_lock(acquire.name, digest::bytes(acquire.name.as_bytes())));
        let candidate = candidate(slot, lock, acquire, fingerprint);
        let position = self.add_wait(candidate, acquire.wait_ms);
        if self.in_grace_period() {
            self.schedule_promotion(lock);
        }
        Response::Queued { position }
    }
}

fn candidate(session: SessionSlot, lock: LockSlot, acquire: &Acquire<'_>, fingerprint: u64) -> Candidate {
    Candidate {
        session,
        session_id: acquire.mutation.session,
        lock,
        acquire_id: acquire.mutation.request_id,
        fingerprint,
        mode: acquire.mode,
        value: Box::from(acquire.value),
        value_hash: digest::bytes(acquire.value),
    }
}
