//! Ends sessions and reaps their records (`docs/SEMANTICS.md`, sections 5 and 6).
//!
//! A session ends immediately and irrevocably, but its records are removed in slices of at most
//! `transitions_per_entry_max`. The remaining work is replicated state, so a new leader can continue it.

use lockstep_wire::SessionId;
use lockstep_wire::limit::VIEW_ROWS_MAX;
use lockstep_wire::mutant;
use lockstep_wire::reply::EndReason;

use super::outcome::{Outcome, Outcomes};
use super::record::{ClaimState, HoldSlot, LockSlot, SessionSlot};
use super::state::Table;

impl Table {
    pub(crate) fn apply_end_sessions(
        &mut self,
        reason: EndReason,
        sessions: impl Iterator<Item = SessionId>,
        out: &mut Outcomes,
    ) {
        for session in sessions {
            let Ok(slot) = self.live_session(session) else { continue };
            let mut released = Vec::new();
            let mut released_total = 0;
            if reason != EndReason::Expired {
                for hold in self.holds_of(slot) {
                    released_total += 1;
                    if released.len() < VIEW_ROWS_MAX {
                        released.push(self.locks[self.holds[hold].lock].name.clone());
                    }
                }
            }
            self.end_session(slot, reason);
            out.push(Outcome::SessionEnded { session, reason, released_total, released });
            mutant!(PromoteInsideRemovals, { self.reap_slice(out) });
        }
        self.reap_slice(out);
    }

    /// Fires due timers, removes records of ended sessions, and runs pending promotions, within one entry's
    /// budget.
    pub(crate) fn reap_slice(&mut self, out: &mut Outcomes) {
        let limit = self.limits.transitions_per_entry_max;
        let mut removals = 0;
        while removals < limit / 2
            && let Some(record) = self.due_timer()
        {
            removals += 1;
            let lock = self.fire(record, out);
            self.on_claim_removed(lock);
        }
        while removals < limit / 2 {
            let Some(slot) = self.reap_queue.front().copied() else { break };
            removals += 1;
            match self.reap_first_claim(slot, out) {
                Some(lock) => self.on_claim_removed(lock),
                None => self.delete_first_ended(),
            }
        }
        while removals < limit / 2
            && let Some(used) = self.sweep_one(out)
        {
            removals = (removals + used).min(limit / 2);
        }
        let mut budget = limit - removals;
        while budget > 0 && !self.in_grace_period() {
            let Some((_, lock)) = self.pending_promotions.first_key_value() else { break };
            budget -= 1;
            self.promote(*lock, &mut budget, out);
        }
    }

    /// Removes an ended session's first hold, or else its first wait, and returns the lock.
    fn reap_first_claim(&mut self, slot: SessionSlot, out: &mut Outcomes) -> Option<LockSlot> {
        let first_hold = self.holds_of(slot).next();
        if let Some(hold) = first_hold {
            return Some(self.reap_hold(hold, out));
        }
        let session = &self.sessions[slot];
        let claim = session.claims.first()?;
        let ClaimState::Waiting(wait) = claim.state else {
            panic!("only waits remain after all holds are reaped")
        };
        out.push(Outcome::WaitEnded { session: session.id, acquire_id: claim.id });
        Some(self.remove_wait(wait).lock)
    }

    /// Removes a hold of an ended session and returns its lock.
    pub(super) fn reap_hold(&mut self, slot: HoldSlot, out: &mut Outcomes) -> LockSlot {
        let reason = self.holds[slot].session.and_then(|session| self.sessions[session].ended);
        self.end_hold(slot, reason.expect("only ended sessions are reaped"), out)
    }

    /// Schedules a promotion if the lock has waiters, or deletes the lock if it is empty.
    pub(super) fn on_claim_removed(&mut self, lock: LockSlot) {
        if !self.locks[lock].waits.is_empty() {
            self.schedule_promotion(lock);
        }
        self.delete_if_empty(lock);
    }

    /// The holds of a session, in the order of their acquire ids.
    fn holds_of(&self, slot: SessionSlot) -> impl Iterator<Item = HoldSlot> {
        self.sessions[slot].claims.iter().filter_map(|claim| match claim.state {
            ClaimState::Holding(hold) => Some(hold),
            ClaimState::Waiting(_) => None,
        })
    }
}
