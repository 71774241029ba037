//! Primitive mutators for locks, holds and waits.
//!
//! A hold or wait, its link in the lock and its claim in the session are added and removed together. The
//! exception is snapshot loading, whose first stage adds the claims separately.

use std::num::NonZeroU64;
use std::sync::Arc;

use lockstep_wire::request::Mode;
use lockstep_wire::{LogIndex, RequestId, SessionId};

use super::Table;
use crate::table::digest;
use crate::table::list::{Links, List};
use crate::table::policy::namespace_key;
use crate::table::record::{
    Claim, ClaimState, GrantInfo, Hold, HoldSlot, Lock, LockSlot, SessionSlot, Wait, WaitSlot,
};

/// An acquire that is about to be granted or enqueued.
pub(crate) struct Candidate {
    pub(crate) session: SessionSlot,
    pub(crate) session_id: SessionId,
    pub(crate) lock: LockSlot,
    pub(crate) acquire_id: RequestId,
    pub(crate) fingerprint: u64,
    pub(crate) mode: Mode,
    pub(crate) value: Box<[u8]>,
    pub(crate) value_hash: u64,
}

impl Table {
    pub(crate) fn add_lock(&mut self, name: &str, name_hash: u64) -> LockSlot {
        let slot = self.insert_lock(name, name_hash);
        self.locks_by_name.insert(name, slot);
        slot
    }

    /// Adds a lock whose name sorts after all existing names.
    pub(crate) fn append_lock(&mut self, name: &str, name_hash: u64) -> LockSlot {
        let slot = self.insert_lock(name, name_hash);
        self.locks_by_name.push(name, slot);
        slot
    }

    fn insert_lock(&mut self, name: &str, name_hash: u64) -> LockSlot {
        self.payload_bytes += 2 * name.len();
        self.locks.insert(Lock {
            name: Arc::from(name),
            name_hash,
            holds: List::new(),
            waits: List::new(),
            promotion_seq: None,
            copied_for: self.snapshot_generation,
        })
    }

    /// Deletes the lock if it has no holds or waits. Removing the last one already ran the copy-on-write
    /// hook.
    pub(crate) fn delete_if_empty(&mut self, slot: LockSlot) {
        if self.locks[slot].is_empty() {
            self.clear_promotion(slot);
            let lock = self.locks.remove(slot);
            self.payload_bytes -= 2 * lock.name.len();
            self.locks_by_name.remove(&lock.name);
        }
    }

    /// Appends the lock to the pending promotions, unless it is already there.
    pub(crate) fn schedule_promotion(&mut self, slot: LockSlot) {
        if self.locks[slot].promotion_seq.is_some() {
            return;
        }
        self.digest.remove(self.cell_fact());
        self.last_promotion_seq += 1;
        self.digest.add(self.cell_fact());
        self.insert_promotion(
            slot,
            NonZeroU64::new(self.last_promotion_seq).expect("the counter was just incremented"),
        );
    }

    /// Inserts a pending promotion at `seq`. The lock must not have one.
    pub(crate) fn insert_promotion(&mut self, slot: LockSlot, seq: NonZeroU64) {
        self.before_lock_change(slot);
        self.locks[slot].promotion_seq = Some(seq);
        self.digest.add(self.locks[slot].promotion_fact(seq));
        self.pending_promotions.insert(seq, slot);
    }

    pub(crate) fn clear_promotion(&mut self, slot: LockSlot) {
        if let Some(seq) = self.locks[slot].promotion_seq {
            self.before_lock_change(slot);
            self.locks[slot].promotion_seq = None;
            self.digest.remove(self.locks[slot].promotion_fact(seq));
            self.pending_promotions.remove(&seq);
        }
    }

    /// Adds a hold and its claim. The grant starts out unacknowledged.
    pub(crate) fn add_hold(&mut self, candidate: Candidate, grant_info: GrantInfo) -> HoldSlot {
        let (session, acquire_id) = (candidate.session, candidate.acquire_id);
        let slot = self.insert_hold(candidate, grant_info, false);
        self.claim_hold(session, slot, acquire_id, false);
        slot
    }

    /// Adds a hold without its claim.
    pub(crate) fn insert_hold(
        &mut self,
        candidate: Candidate,
        grant_info: GrantInfo,
        is_seen: bool,
    ) -> HoldSlot {
        self.before_lock_change(candidate.lock);
        let Candidate { session, session_id, lock, acquire_id, fingerprint, mode, value, value_hash } =
            candidate;
        let GrantInfo { token, fence, slot, since_ms } = grant_info;
        let links = Links::unlinked();
        let hold = Hold {
            session,
            session_id,
            lock,
            acquire_id,
            fingerprint,
            mode,
            token,
            fence,
            slot,
            since_ms,
            value,
            value_hash,
            is_seen,
            links,
        };
        self.digest.add(hold.fact(self.locks[lock].name_hash));
        self.payload_bytes += hold.value.len();
        self.usage.holds.add(namespace_key(&self.locks[lock].name));
        let slot = self.holds.insert(hold);
        self.locks[lock].holds.push(&mut self.holds, slot);
        slot
    }

    /// Adds the session's claim for a hold.
    pub(crate) fn claim_hold(
        &mut self,
        session: SessionSlot,
        hold: HoldSlot,
        acquire_id: RequestId,
        is_seen: bool,
    ) {
        let session = &mut self.sessions[session];
        session.unseen += usize::from(!is_seen);
        insert_claim(&mut session.claims, Claim { id: acquire_id, state: ClaimState::Holding(hold) });
    }

    /// Modifies a hold and updates the digest.
    pub(super) fn update_hold(&mut self, slot: HoldSlot, change: impl FnOnce(&mut Hold)) {
        let lock = self.holds[slot].lock;
        self.before_lock_change(lock);
        let (hold, name_hash) = (&mut self.holds[slot], self.locks[lock].name_hash);
        self.digest.remove(hold.fact(name_hash));
        change(hold);
        self.digest.add(hold.fact(name_hash));
    }

    pub(crate) fn set_hold_value(&mut self, slot: HoldSlot, value: &[u8]) {
        self.payload_bytes = self.payload_bytes - self.holds[slot].value.len() + value.len();
        self.update_hold(slot, |hold| {
            (hold.value, hold.value_hash) = (Box::from(value), digest::bytes(value));
        });
    }

    pub(crate) fn set_wait_value(&mut self, slot: WaitSlot, value: &[u8]) {
        let lock = self.waits[slot].lock;
        self.before_lock_change(lock);
        let (wait, name_hash) = (&mut self.waits[slot], self.locks[lock].name_hash);
        self.digest.remove(wait.fact(name_hash));
        self.payload_bytes = self.payload_bytes - wait.value.len() + value.len();
        (wait.value, wait.value_hash) = (Box::from(value), digest::bytes(value));
        self.digest.add(wait.fact(name_hash));
    }

    /// Removes a hold and its claim.
    pub(crate) fn remove_hold(&mut self, slot: HoldSlot) -> Hold {
        let lock = self.holds[slot].lock;
        self.before_lock_change(lock);
        self.locks[lock].holds.unlink(&mut self.holds, slot);
        let hold = self.holds.remove(slot);
        self.payload_bytes -= hold.value.len();
        self.usage.holds.remove(namespace_key(&self.locks[lock].name));
        let session = &mut self.sessions[hold.session];
        session.unseen -= usize::from(!hold.is_seen);
        remove_claim(&mut session.claims, hold.acquire_id);
        self.digest.remove(hold.fact(self.locks[lock].name_hash));
        hold
    }

    /// Enqueues a wait, adds its claim, and returns its queue position.
    pub(crate) fn add_wait(&mut self, candidate: Candidate, wait_ms: u32) -> u32 {
        let (session, acquire_id) = (candidate.session, candidate.acquire_id);
        let position = self.locks[candidate.lock].waits.len() + 1;
        let slot = self.insert_wait(candidate, wait_ms, position, (self.applied, self.wall_ms));
        self.claim_wait(session, slot, acquire_id);
        position
    }

    /// Appends a wait to the queue without adding its claim.
    pub(crate) fn insert_wait(
        &mut self,
        candidate: Candidate,
        wait_ms: u32,
        position: u32,
        (enqueue_index, since_ms): (LogIndex, u64),
    ) -> WaitSlot {
        self.before_lock_change(candidate.lock);
        let Candidate { session, session_id, lock, acquire_id, fingerprint, mode, value, value_hash } =
            candidate;
        let links = Links::unlinked();
        let wait = Wait {
            session,
            session_id,
            lock,
            acquire_id,
            fingerprint,
            mode,
            value,
            value_hash,
            wait_ms,
            position,
            enqueue_index,
            since_ms,
            links,
        };
        self.digest.add(wait.fact(self.locks[lock].name_hash));
        self.payload_bytes += wait.value.len();
        self.usage.waits.add(namespace_key(&self.locks[lock].name));
        let slot = self.waits.insert(wait);
        self.locks[lock].waits.push(&mut self.waits, slot);
        slot
    }

    /// Adds the session's claim for a wait.
    pub(crate) fn claim_wait(&mut self, session: SessionSlot, wait: WaitSlot, acquire_id: RequestId) {
        let session = &mut self.sessions[session];
        session.waiting += 1;
        insert_claim(&mut session.claims, Claim { id: acquire_id, state: ClaimState::Waiting(wait) });
    }

    /// Removes a wait and its claim.
    pub(crate) fn remove_wait(&mut self, slot: WaitSlot) -> Candidate {
        let lock = self.waits[slot].lock;
        self.before_lock_change(lock);
        self.locks[lock].waits.unlink(&mut self.waits, slot);
        let wait = self.waits.remove(slot);
        self.payload_bytes -= wait.value.len();
        self.usage.waits.remove(namespace_key(&self.locks[lock].name));
        let session = &mut self.sessions[wait.session];
        session.waiting -= 1;
        remove_claim(&mut session.claims, wait.acquire_id);
        self.digest.remove(wait.fact(self.locks[lock].name_hash));
        let Wait { session, session_id, acquire_id, fingerprint, mode, value, value_hash, .. } = wait;
        Candidate { session, session_id, lock, acquire_id, fingerprint, mode, value, value_hash }
    }
}

fn insert_claim(claims: &mut Vec<Claim>, claim: Claim) {
    let index = claims.partition_point(|other| other.id < claim.id);
    claims.insert(index, claim);
}

fn remove_claim(claims: &mut Vec<Claim>, id: RequestId) {
    let index = claims.binary_search_by_key(&id, |claim| claim.id).expect("a hold or wait has its claim");
    claims.remove(index);
}
