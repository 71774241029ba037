//! Promotes waiters to holders in strict FIFO order across modes (`docs/SEMANTICS.md`, section 1).
//!
//! A grant never conflicts with a live hold or overtakes an earlier waiter. Holds of ended sessions are
//! removed before the lock is granted again.

use lockstep_wire::FencingToken;
use lockstep_wire::mutant;
use lockstep_wire::reply::Grant;
use lockstep_wire::request::Mode;

use super::outcome::{Outcome, Outcomes, Response};
use super::record::{GrantInfo, HoldSlot, LockSlot};
use super::state::{Candidate, Table};

/// How live sessions hold a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Occupancy {
    /// No live holders.
    Vacant,
    /// Shared holders, which all have the same fence.
    Shared { holders: u32, fence: FencingToken },
    /// An exclusive holder or semaphore holders. `permits` is the minimum over all holders.
    Counted { holders: u32, permits: u16 },
}

impl Occupancy {
    fn holders(self) -> u32 {
        match self {
            Occupancy::Vacant => 0,
            Occupancy::Shared { holders, .. } | Occupancy::Counted { holders, .. } => holders,
        }
    }

    /// Returns the occupancy after adding an admitted holder.
    fn with_holder(self, mode: Mode, fence: FencingToken) -> Occupancy {
        let holders = self.holders() + 1;
        match (self, mode) {
            (_, Mode::Shared) => Occupancy::Shared { holders, fence },
            (Occupancy::Counted { permits, .. }, mode) => {
                Occupancy::Counted { holders, permits: permits.min(mode.permits()) }
            }
            (_, mode) => Occupancy::Counted { holders, permits: mode.permits() },
        }
    }
}

impl Table {
    pub(crate) fn occupancy(&self, lock: LockSlot) -> Occupancy {
        let mut live = self.locks[lock]
            .holds
            .iter(&self.holds)
            .map(|(_, hold)| hold)
            .filter(|hold| self.is_live(hold.session));
        let Some(first) = live.next() else { return Occupancy::Vacant };
        match first.mode {
            Mode::Exclusive => Occupancy::Counted { holders: 1, permits: 1 },
            Mode::Shared => Occupancy::Shared { holders: self.live_holds_len(lock), fence: first.fence },
            Mode::Permits(_) => {
                let initial = Occupancy::Vacant.with_holder(first.mode, first.fence);
                live.fold(initial, |occupancy, hold| occupancy.with_holder(hold.mode, hold.fence))
            }
        }
    }

    /// Returns whether a new holder in `mode` is compatible with the current holders.
    ///
    /// The new holder count must not exceed any holder's permits, including its own. Shared holds conflict
    /// with all other modes.
    pub(crate) fn admits(&self, occupancy: Occupancy, mode: Mode) -> bool {
        let limit = self.limits.holders_per_lock_max;
        match (occupancy, mode) {
            (Occupancy::Vacant, _) => true,
            (Occupancy::Shared { holders, .. }, Mode::Shared) => holders < limit,
            (Occupancy::Shared { .. }, _) | (Occupancy::Counted { .. }, Mode::Shared) => false,
            (Occupancy::Counted { holders, permits }, mode) => {
                mutant!(HoldersPermitsIgnored, permits = mode.permits());
                holders < limit.min(u32::from(permits.min(mode.permits())))
            }
        }
    }

    /// Finds an unreaped hold of an ended session. `occupancy` avoids the scan if there is none.
    pub(crate) fn dead_hold(&self, lock: LockSlot, occupancy: Occupancy) -> Option<HoldSlot> {
        let holds = &self.locks[lock].holds;
        mutant!(DeadHoldsLinger, { return None });
        if holds.len() <= occupancy.holders() {
            return None;
        }
        holds.iter(&self.holds).find(|(_, hold)| !self.is_live(hold.session)).map(|(slot, _)| slot)
    }

    /// Returns the lowest unused semaphore slot.
    #[expect(clippy::cast_possible_truncation, reason = "a bit index is below 64")]
    fn free_slot(&self, lock: LockSlot) -> u16 {
        let holds = &self.locks[lock].holds;
        mutant!(SlotByCount, { return holds.len() as u16 });
        // One pass over the holds covers the default holder limit.
        let free = (0..u16::MAX).step_by(16 * 64).find_map(|first| {
            let mut taken = [0_u64; 16];
            for bit in holds.iter(&self.holds).filter_map(|(_, hold)| hold.slot.checked_sub(first)) {
                if let Some(word) = taken.get_mut(usize::from(bit / 64)) {
                    *word |= 1 << (bit % 64);
                }
            }
            let (index, word) = (0_u16..).zip(taken).find(|(_, word)| *word != u64::MAX)?;
            Some(first + index * 64 + word.trailing_ones() as u16)
        });
        free.expect("a semaphore always has a free slot")
    }

    pub(crate) fn has_live_wait(&self, lock: LockSlot) -> bool {
        self.locks[lock].waits.iter(&self.waits).any(|(_, wait)| self.is_live(wait.session))
    }

    /// Counts the holds of live sessions. O(1) unless reaping is pending.
    pub(crate) fn live_holds_len(&self, lock: LockSlot) -> u32 {
        let holds = &self.locks[lock].holds;
        if self.reap_queue.is_empty() {
            return holds.len();
        }
        let live = holds.iter(&self.holds).filter(|(_, hold)| self.is_live(hold.session));
        live.fold(0, |count, _| count + 1)
    }

    /// Counts the waits of live sessions. O(1) unless reaping is pending.
    pub(crate) fn live_waits_len(&self, lock: LockSlot) -> u32 {
        let waits = &self.locks[lock].waits;
        if self.reap_queue.is_empty() {
            return waits.len();
        }
        let live = waits.iter(&self.waits).filter(|(_, wait)| self.is_live(wait.session));
        live.fold(0, |count, _| count + 1)
    }

    /// Grants the lock. `occupancy` must admit the candidate, and dead holds must already be removed.
    pub(crate) fn grant(&mut self, candidate: Candidate, occupancy: Occupancy) -> Grant {
        let token = self.token();
        mutant!(
            TokenFromCounter,
            token = FencingToken(u64::from(self.locks[candidate.lock].holds.len()) + 1)
        );
        let fence = match occupancy {
            Occupancy::Shared { fence, .. } => fence,
            Occupancy::Vacant | Occupancy::Counted { .. } => token,
        };
        let slot = match candidate.mode {
            Mode::Permits(_) => self.free_slot(candidate.lock),
            Mode::Exclusive | Mode::Shared => 0,
        };
        let hold = self.add_hold(candidate, GrantInfo { token, fence, slot, since_ms: self.wall_ms() });
        self.grant_of(hold)
    }

    /// Promotes eligible waiters from the head of the queue, and deletes the lock if it becomes empty.
    ///
    /// If `budget` runs out, the rest is left as a pending promotion. During the grace period all promotions
    /// stay pending.
    pub(crate) fn promote(&mut self, lock: LockSlot, budget: &mut u32, out: &mut Outcomes) {
        if self.in_grace_period() {
            return self.delete_if_empty(lock);
        }
        let mut occupancy = self.occupancy(lock);
        let is_done = loop {
            let Some(head) = self.locks[lock].waits.first() else { break true };
            let wait = &self.waits[head];
            let is_live = self.is_live(wait.session);
            if is_live && !self.admits(occupancy, wait.mode) {
                break true;
            }
            if *budget == 0 {
                break false;
            }
            *budget -= 1;
            if is_live && let Some(dead) = self.dead_hold(lock, occupancy) {
                self.reap_hold(dead, out);
                continue;
            }
            let session = self.sessions[wait.session].id;
            let candidate = self.remove_wait(head);
            let acquire_id = candidate.acquire_id;
            out.push(Outcome::WaitEnded { session, acquire_id });
            if is_live {
                let mode = candidate.mode;
                let grant = self.grant(candidate, occupancy);
                occupancy = occupancy.with_holder(mode, grant.fence);
                out.push(Outcome::Reply {
                    session,
                    request_id: acquire_id,
                    response: Response::Granted(grant),
                });
            }
        };
        if is_done {
            self.clear_promotion(lock);
        } else {
            self.schedule_promotion(lock);
        }
        self.delete_if_empty(lock);
    }
}
