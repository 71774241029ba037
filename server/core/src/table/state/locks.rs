//! Primitive mutators for locks, holds and waits.
//!
//! A hold or wait, its link in the lock and its claim in the session are added and removed together. The
//! exception is snapshot loading, whose first stage adds the claims separately.

use std::num::NonZeroU64;
use std::sync::Arc;

use lockstep_wire::request::Mode;
use lockstep_wire::{LogIndex, RequestId, SessionId};

use super::Table;
use crate::table::collections::list::{Links, List};
use crate::table::locks::contention::RegistrationKey;
use crate::table::locks::cost::WIDE_HOLDS_MIN;
use crate::table::locks::terms::{Payload, Terms};
use crate::table::record::{
    Claim, ClaimState, GrantInfo, Hold, HoldSlot, Lock, LockSlot, SessionSlot, Wait, WaitSlot,
};
use crate::table::usage::Records;

/// An acquire that is about to be granted or enqueued.
pub(crate) struct Candidate {
    pub(crate) session: Option<SessionSlot>,
    pub(crate) session_id: SessionId,
    pub(crate) lock: LockSlot,
    pub(crate) acquire_id: RequestId,
    pub(crate) fingerprint: u64,
    pub(crate) mode: Mode,
    pub(crate) payload: Payload,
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
        self.usage.add(name, Records::lock(name));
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
            self.usage.remove(&lock.name, Records::lock(&lock.name));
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
        self.digest.add(self.locks[slot].promotion_fact(seq.get()));
        self.pending_promotions.insert(self.namespace_key(slot), seq.get(), slot);
        if self.in_grace_period() {
            self.hide_promotions_in_grace(self.namespace_key(slot));
        }
    }

    pub(crate) fn clear_promotion(&mut self, slot: LockSlot) {
        if let Some(seq) = self.locks[slot].promotion_seq {
            self.before_lock_change(slot);
            self.locks[slot].promotion_seq = None;
            self.digest.remove(self.locks[slot].promotion_fact(seq.get()));
            self.pending_promotions.remove(self.namespace_key(slot), seq.get());
            if self.in_grace_period() {
                self.hide_promotions_in_grace(self.namespace_key(slot));
            }
        }
    }

    /// Adds a hold and its claim. The grant starts out unacknowledged.
    pub(crate) fn add_hold(&mut self, candidate: Candidate, grant_info: GrantInfo) -> HoldSlot {
        let session = candidate.session;
        let acquire_id = candidate.acquire_id;
        let slot = self.insert_hold(candidate, grant_info, false);
        if let Some(session) = session {
            self.claim_hold(session, slot, acquire_id, false);
        }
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
        let Candidate { session, session_id, lock, acquire_id, fingerprint, mode, payload } = candidate;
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
            payload,
            is_seen,
            links,
        };
        let slot = self.holds.insert(hold);
        self.index_hold(slot);
        self.locks[lock].holds.push(&mut self.holds, slot);
        self.wide_locks += usize::from(self.locks[lock].holds.len() == WIDE_HOLDS_MIN);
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

    /// Adds a hold to the digest, the memory estimate and the indexes.
    #[inline]
    fn index_hold(&mut self, slot: HoldSlot) {
        let hold = &self.holds[slot];
        self.digest.add(hold.fact(self.locks[hold.lock].name_hash));
        self.usage.add(&self.locks[hold.lock].name, Records::hold(&hold.payload));
        self.contention.registrations.extend(RegistrationKey::of(slot, hold));
        // Leases and delays always have a timer.
        let Some(timer) = hold.timer() else { return };
        self.timers.insert(self.namespace_key(hold.lock), timer, ClaimState::Holding(slot));
        if let Some(lease) = hold.payload.lease() {
            self.leases.insert(lease.key, ClaimState::Holding(slot));
        }
        if hold.is_delay() {
            *self.delays_by_lock.entry(hold.lock).or_default() += 1;
            self.delays_len += 1;
        }
    }

    /// Reverses [`Table::index_hold`].
    #[inline]
    fn unindex_hold(&mut self, slot: HoldSlot) {
        let hold = &self.holds[slot];
        self.digest.remove(hold.fact(self.locks[hold.lock].name_hash));
        self.usage.remove(&self.locks[hold.lock].name, Records::hold(&hold.payload));
        if let Some(key) = RegistrationKey::of(slot, hold) {
            self.contention.registrations.remove(&key);
        }
        let Some(timer) = hold.timer() else { return };
        self.timers.remove(self.namespace_key(hold.lock), timer);
        if let Some(lease) = hold.payload.lease() {
            self.leases.remove(&lease.key);
        }
        if hold.is_delay() {
            if let Some(count @ 2..) = self.delays_by_lock.remove(&hold.lock) {
                self.delays_by_lock.insert(hold.lock, count - 1);
            }
            self.delays_len -= 1;
        }
    }

    /// Like [`Table::index_hold`].
    fn index_wait(&mut self, slot: WaitSlot) {
        let wait = &self.waits[slot];
        self.digest.add(wait.fact(self.locks[wait.lock].name_hash));
        self.usage.add(&self.locks[wait.lock].name, Records::wait(&wait.payload));
        self.timers.insert(self.namespace_key(wait.lock), wait.timer(), ClaimState::Waiting(slot));
        if let Some(lease) = wait.payload.lease() {
            self.leases.insert(lease.key, ClaimState::Waiting(slot));
        }
    }

    fn unindex_wait(&mut self, slot: WaitSlot) {
        let wait = &self.waits[slot];
        self.digest.remove(wait.fact(self.locks[wait.lock].name_hash));
        self.usage.remove(&self.locks[wait.lock].name, Records::wait(&wait.payload));
        self.timers.remove(self.namespace_key(wait.lock), wait.timer());
        if let Some(lease) = wait.payload.lease() {
            self.leases.remove(&lease.key);
        }
    }

    pub(crate) fn update_hold(&mut self, slot: HoldSlot, change: impl FnOnce(&mut Hold)) {
        self.before_claim_change(self.holds[slot].lock, ClaimState::Holding(slot));
        self.unindex_hold(slot);
        change(&mut self.holds[slot]);
        self.index_hold(slot);
    }

    pub(crate) fn update_wait(&mut self, slot: WaitSlot, change: impl FnOnce(&mut Wait)) {
        self.before_claim_change(self.waits[slot].lock, ClaimState::Waiting(slot));
        self.unindex_wait(slot);
        change(&mut self.waits[slot]);
        self.index_wait(slot);
    }

    /// Removes a hold and its claim, or a delay.
    pub(crate) fn remove_hold(&mut self, slot: HoldSlot) -> Hold {
        let lock = self.holds[slot].lock;
        self.before_claim_change(lock, ClaimState::Holding(slot));
        self.unindex_hold(slot);
        self.unclaim_hold(slot);
        self.wide_locks -= usize::from(self.locks[lock].holds.len() == WIDE_HOLDS_MIN);
        self.locks[lock].holds.unlink(&mut self.holds, slot);
        self.holds.remove(slot)
    }

    /// Turns a hold into a delay, and removes its claim.
    pub(crate) fn replace_with_delay(&mut self, slot: HoldSlot, ends_ms: u64) {
        self.unclaim_hold(slot);
        let terms = Terms { delay_ends_ms: Some(ends_ms), ..Terms::default() };
        self.update_hold(slot, |hold| {
            hold.session = None;
            hold.payload = Payload::new(b"", Some(terms));
        });
    }

    fn unclaim_hold(&mut self, slot: HoldSlot) {
        let hold = &self.holds[slot];
        if let Some(session) = hold.session {
            let session = &mut self.sessions[session];
            session.unseen -= usize::from(!hold.is_seen);
            remove_claim(&mut session.claims, hold.acquire_id);
        }
    }

    /// Enqueues a wait, adds its claim, and returns its queue position.
    pub(crate) fn add_wait(&mut self, candidate: Candidate, timeout_ms: u64) -> u32 {
        let session = candidate.session;
        let acquire_id = candidate.acquire_id;
        let position = self.locks[candidate.lock].waits.len() + 1;
        let slot = self.insert_wait(candidate, timeout_ms, position, self.applied, self.wall_ms);
        if let Some(session) = session {
            self.claim_wait(session, slot, acquire_id);
        }
        position
    }

    /// Appends a wait to the queue without adding its claim.
    pub(crate) fn insert_wait(
        &mut self,
        candidate: Candidate,
        timeout_ms: u64,
        position: u32,
        enqueue_index: LogIndex,
        since_ms: u64,
    ) -> WaitSlot {
        self.before_lock_change(candidate.lock);
        let Candidate { session, session_id, lock, acquire_id, fingerprint, mode, payload } = candidate;
        let links = Links::unlinked();
        let wait = Wait {
            session,
            session_id,
            lock,
            acquire_id,
            fingerprint,
            mode,
            payload,
            timeout_ms,
            position,
            enqueue_index,
            since_ms,
            links,
        };
        let slot = self.waits.insert(wait);
        self.index_wait(slot);
        self.locks[lock].waits.push(&mut self.waits, slot);
        self.contention.on_enqueued(enqueue_index, slot, lock, self.locks[lock].waits.len());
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
        self.before_claim_change(lock, ClaimState::Waiting(slot));
        self.unindex_wait(slot);
        self.locks[lock].waits.unlink(&mut self.waits, slot);
        let wait = self.waits.remove(slot);
        self.contention.on_dequeued(wait.enqueue_index, slot, lock, self.locks[lock].waits.len());
        if let Some(session) = wait.session {
            let session = &mut self.sessions[session];
            session.waiting -= 1;
            remove_claim(&mut session.claims, wait.acquire_id);
        }
        let Wait { session, session_id, acquire_id, fingerprint, mode, payload, .. } = wait;
        Candidate { session, session_id, lock, acquire_id, fingerprint, mode, payload }
    }
}

fn insert_claim(claims: &mut Vec<Claim>, claim: Claim) {
    let index = claims.partition_point(|other| other.id < claim.id);
    claims.insert(index, claim);
}

fn remove_claim(claims: &mut Vec<Claim>, id: RequestId) {
    let index = claims.binary_search_by_key(&id, |claim| claim.id).expect("a hold or wait has its claim");
    claims.remove(index);
    // The memory estimate counts only the claims that exist.
    if claims.capacity() > 4 * claims.len().max(16) {
        claims.shrink_to(2 * claims.len());
    }
}
