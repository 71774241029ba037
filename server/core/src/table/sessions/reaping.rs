//! Ends sessions and reaps their records (`docs/reference/semantics.md`, sections 5 and 6).
//!
//! A session ends immediately and irrevocably, but its records are removed in slices of at most
//! `transitions_per_entry_max`. The remaining work is replicated state, so a new leader can continue it.
//!
//! Tenants share each slice equally, so one tenant's backlog does not delay another's handover.

use lockstep_wire::SessionId;
use lockstep_wire::limit::VIEW_ROWS_MAX;
use lockstep_wire::mutant;
use lockstep_wire::policy::PrincipalId;
use lockstep_wire::reply::EndReason;

use crate::grouped_queue::plan_round;
use crate::table::outcome::{Outcome, Outcomes};
use crate::table::record::{ClaimState, HoldSlot, LockSlot, Session, SessionSlot};
use crate::table::state::Table;

/// The budget of an entry that a client can cause. Thousands of those may wait to be applied, and every later
/// request waits for them. The remaining work goes to `Reap` entries, which the leader paces.
pub(in crate::table) const INLINE_BUDGET: u32 = 16;
/// The additional budget of `EndSessions` per session. It pays for the session, one hold and its handover.
const BUDGET_PER_SESSION: u32 = 4;

/// Whose share of a slice pays for reaping a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Owner {
    Principal(PrincipalId),
    /// Anonymous sessions may belong to unrelated services, so each has its own share.
    Anonymous(SessionId),
}

impl Owner {
    pub(crate) fn of(session: &Session) -> Owner {
        match session.principal {
            PrincipalId::ANONYMOUS => Owner::Anonymous(session.id),
            principal => Owner::Principal(principal),
        }
    }
}

/// Records that are removed in order, under one share.
#[derive(Clone, Copy)]
enum Backlog {
    /// The due timers of the namespace with this key.
    Timers(u64),
    Sessions(Owner),
    Sweeps,
}

impl Table {
    pub(crate) fn apply_end_sessions(
        &mut self,
        reason: EndReason,
        sessions: impl Iterator<Item = SessionId>,
        out: &mut Outcomes,
    ) {
        let mut budget = INLINE_BUDGET;
        for session in sessions {
            budget += BUDGET_PER_SESSION;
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
            mutant!(PromoteInsideRemovals, { self.reap_slice(u32::MAX, out) });
        }
        self.reap_slice(budget, out);
    }

    /// Fires due timers, removes records of ended sessions, and runs pending promotions, within one entry's
    /// budget.
    pub(crate) fn reap_slice(&mut self, budget: u32, out: &mut Outcomes) {
        let limit = budget.clamp(4, self.limits.transitions_per_entry_max);
        let unused = self.run_removals(limit / 2, out);
        self.run_promotions(limit - limit / 2 + unused, out);
    }

    /// Divides `budget` among the backlogs, in rounds. Returns the unused part.
    fn run_removals(&mut self, mut budget: u32, out: &mut Outcomes) -> u32 {
        loop {
            let timers = self.due_namespaces().map(Backlog::Timers);
            let sessions = self.reap_queue.heads().map(|(_, owner)| Backlog::Sessions(owner));
            let sweeps = self.routes.sweeping.first().map(|_| Backlog::Sweeps);
            let Some((round, share)) = plan_round(timers.chain(sessions).chain(sweeps), budget, 1) else {
                return budget;
            };
            for backlog in round {
                let mut used = 0;
                while used < share
                    && let Some(cost) = self.remove_next(backlog, out)
                {
                    used += cost;
                }
                budget = budget.saturating_sub(used);
            }
        }
    }

    /// Takes one step in a backlog and returns its cost, or `None` if the backlog is empty.
    fn remove_next(&mut self, backlog: Backlog, out: &mut Outcomes) -> Option<u32> {
        match backlog {
            Backlog::Timers(namespace) => {
                let lock = self.fire(self.due_timer(namespace)?, out);
                self.on_claim_removed(lock);
            }
            Backlog::Sessions(owner) => {
                let slot = *self.reap_queue.first(owner)?.1;
                match self.reap_first_claim(slot, out) {
                    Some(lock) => self.on_claim_removed(lock),
                    None => self.delete_ended(slot),
                }
            }
            Backlog::Sweeps => return self.sweep_one(out),
        }
        Some(1)
    }

    /// Divides `budget` among the namespaces with pending promotions, in rounds.
    fn run_promotions(&mut self, mut budget: u32, out: &mut Outcomes) {
        // A share of 1 would pay only for the visit, and never for a grant.
        while let Some((round, share)) = plan_round(self.pending_promotions.heads(), budget, 2) {
            for (_, namespace) in round {
                let mut left = share;
                while left > 0
                    && let Some(lock) = self.pending_promotions.first(namespace).map(|(_, lock)| *lock)
                {
                    left -= 1;
                    self.promote(lock, &mut left, out);
                }
                budget -= share - left;
            }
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
    pub(in crate::table) fn reap_hold(&mut self, slot: HoldSlot, out: &mut Outcomes) -> LockSlot {
        let reason = self.holds[slot].session.and_then(|session| self.sessions[session].ended);
        self.end_hold(slot, reason.expect("only ended sessions are reaped"), out)
    }

    /// Schedules a promotion if the lock has waiters, or deletes the lock if it is empty.
    pub(in crate::table) fn on_claim_removed(&mut self, lock: LockSlot) {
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
