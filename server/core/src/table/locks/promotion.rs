//! Promotes waiters to holders in strict FIFO order across modes (`docs/reference/semantics.md`, section 1).
//!
//! A grant never conflicts with a live hold or overtakes an earlier waiter. Holds of ended sessions are
//! removed before the lock is granted again.

use lockstep_wire::FencingToken;
use lockstep_wire::mutant;
use lockstep_wire::reply::Grant;
use lockstep_wire::request::Mode;

use crate::table::outcome::{FinalResult, Outcome, Outcomes, Response};
use crate::table::record::{GrantInfo, HoldSlot, LockSlot};
use crate::table::state::{Candidate, Table};

/// How live holds and delays occupy a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Occupancy {
    /// No occupants.
    Vacant,
    /// Shared holders.
    Shared { holders: u32 },
    /// An exclusive holder or semaphore holders. `permits` is the minimum over all holders.
    Counted { holders: u32, permits: u16 },
}

impl Occupancy {
    fn holders(self) -> u32 {
        match self {
            Occupancy::Vacant => 0,
            Occupancy::Shared { holders } | Occupancy::Counted { holders, .. } => holders,
        }
    }

    /// Returns the occupancy after adding an admitted holder.
    fn with_holder(self, mode: Mode) -> Occupancy {
        let holders = self.holders() + 1;
        match (self, mode) {
            (_, Mode::Shared) => Occupancy::Shared { holders },
            (Occupancy::Counted { permits, .. }, mode) => {
                Occupancy::Counted { holders, permits: permits.min(mode.permits()) }
            }
            (_, mode) => Occupancy::Counted { holders, permits: mode.permits() },
        }
    }
}

impl Table {
    pub(crate) fn occupancy(&self, lock: LockSlot) -> Occupancy {
        let holds = &self.locks[lock].holds;
        let mut modes = holds
            .iter(&self.holds)
            .filter(|(_, hold)| self.is_live(hold.session) || self.blocks_until(hold).is_some())
            .map(|(_, hold)| hold.mode);
        match modes.next() {
            None => Occupancy::Vacant,
            Some(Mode::Exclusive) => Occupancy::Counted { holders: 1, permits: 1 },
            Some(Mode::Shared) if self.reap_queue.is_empty() => Occupancy::Shared { holders: holds.len() },
            Some(first) => modes.fold(Occupancy::Vacant.with_holder(first), Occupancy::with_holder),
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
            (Occupancy::Shared { holders }, Mode::Shared) => holders < limit,
            (Occupancy::Shared { .. }, _) | (Occupancy::Counted { .. }, Mode::Shared) => false,
            (Occupancy::Counted { holders, permits }, mode) => {
                mutant!(HoldersPermitsIgnored, permits = mode.permits());
                holders < limit.min(u32::from(permits.min(mode.permits())))
            }
        }
    }

    /// Finds an unreaped hold of an ended session.
    pub(crate) fn dead_hold(&self, lock: LockSlot) -> Option<HoldSlot> {
        let holds = &self.locks[lock].holds;
        mutant!(DeadHoldsLinger, { return None });
        if self.reap_queue.is_empty() {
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
            for (_, hold) in holds.iter(&self.holds) {
                mutant!(DelayedSlotReused, {
                    if hold.is_delay() {
                        continue;
                    }
                });
                if let Some(bit) = hold.slot.checked_sub(first)
                    && let Some(word) = taken.get_mut(usize::from(bit / 64))
                {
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

    /// Counts the live holds. O(1) unless reaping is pending.
    pub(crate) fn live_holds_len(&self, lock: LockSlot) -> u32 {
        let holds = &self.locks[lock].holds;
        if self.reap_queue.is_empty() {
            return holds.len() - self.delays_by_lock.get(&lock).unwrap_or(&0);
        }
        let live = holds.iter(&self.holds).filter(|(_, hold)| self.is_held(hold));
        live.fold(0, |count, _| count + 1)
    }

    /// Counts the live waits. O(1) unless reaping is pending.
    pub(crate) fn live_waits_len(&self, lock: LockSlot) -> u32 {
        let waits = &self.locks[lock].waits;
        if self.reap_queue.is_empty() {
            return waits.len();
        }
        let live = waits.iter(&self.waits).filter(|(_, wait)| self.is_live(wait.session));
        live.fold(0, |count, _| count + 1)
    }

    /// Grants the lock. Its occupants must admit the candidate, and dead holds must already be removed.
    pub(crate) fn grant(&mut self, mut candidate: Candidate) -> Grant {
        self.observe_terms(&candidate);
        let token = self.token();
        mutant!(
            TokenFromCounter,
            token = FencingToken(u64::from(self.locks[candidate.lock].holds.len()) + 1)
        );
        let fence = match candidate.mode {
            Mode::Shared => {
                let mut holds = self.locks[candidate.lock].holds.iter(&self.holds);
                holds.find(|(_, hold)| self.is_held(hold)).map_or(token, |(_, hold)| hold.fence)
            }
            Mode::Exclusive | Mode::Permits(_) => token,
        };
        if let Some(terms) = candidate.payload.terms_mut() {
            terms.granted_ms = self.now_ms();
            if let Some(lease) = &mut terms.lease {
                mutant!(QueuedLeaseGetsFullTtl, { lease.expires_ms = u64::MAX });
                lease.expires_ms = lease.expires_ms.min(self.after(lease.ttl_ms));
            }
        }
        let slot = match candidate.mode {
            Mode::Permits(_) => self.free_slot(candidate.lock),
            Mode::Exclusive | Mode::Shared => 0,
        };
        let hold = self.add_hold(candidate, GrantInfo { token, fence, slot, since_ms: self.wall_ms() });
        self.grant_of(hold)
    }

    /// Promotes eligible waiters from the head of the queue, and deletes the lock if it becomes empty.
    ///
    /// If `budget` runs out, the rest is left as a pending promotion. During its grace period, promotions
    /// stay pending. Once the namespace has left the cell, the waiters are redirected instead.
    pub(crate) fn promote(&mut self, lock: LockSlot, budget: &mut u32, out: &mut Outcomes) {
        if self.is_lock_in_grace(&self.locks[lock].name) {
            return self.delete_if_empty(lock);
        }
        if self.is_draining(&self.locks[lock].name) {
            // The sweep after the drain visits the lock again.
            self.clear_promotion(lock);
            return self.delete_if_empty(lock);
        }
        let redirect = self.redirect(&self.locks[lock].name);
        let mut occupancy = self.occupancy(lock);
        let is_done = loop {
            let Some(head) = self.locks[lock].waits.first() else { break true };
            let wait = &self.waits[head];
            let is_live = self.is_live(wait.session);
            if is_live && redirect.is_none() && !self.admits(occupancy, wait.mode) {
                break true;
            }
            if *budget == 0 {
                break false;
            }
            *budget -= 1;
            if !is_live {
                self.end_wait(head, FinalResult::Cancelled, out);
            } else if let Some(route) = redirect {
                self.end_wait(head, FinalResult::Moved(route), out);
            } else if let Some(dead) = self.dead_hold(lock) {
                self.reap_hold(dead, out);
            } else {
                let candidate = self.remove_wait(head);
                let session = candidate.session_id;
                let acquire_id = candidate.acquire_id;
                let key = candidate.payload.lease().map(|lease| lease.key);
                occupancy = occupancy.with_holder(candidate.mode);
                let response = Response::Granted(self.grant(candidate));
                out.push(Outcome::WaitEnded { session, acquire_id });
                out.push(match key {
                    Some(key) => Outcome::QueuedLeaseReply { key, response },
                    None => Outcome::Reply { session, request_id: acquire_id, response },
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
