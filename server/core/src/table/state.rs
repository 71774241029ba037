//! The table's records and indexes, and the primitive mutators on them.
//!
//! All changes to replicated state go through this file or its submodules. Each mutator updates the digest
//! and lets a snapshot in progress copy the record first.

mod ended_keys;
mod locks;
mod routes;

use std::collections::BTreeMap;

use lockstep_wire::lease::KeyHash;
use lockstep_wire::limit::REQUEST_WINDOW_MAX;
use lockstep_wire::{
    Epoch, FeatureLevel, FencingToken, Field, LogIndex, Nonce, RequestId, SessionId, mutant,
};

use super::collections::name_map::NameMap;
use super::collections::slab::Slab;
use super::collections::slot_hints::SlotHints;
use super::digest::{self, Digest, Fact};
use super::limits::Limits;
use super::locks::contention::Contention;
use super::policy::PolicyState;
use super::record::{
    Claim, ClaimState, Hold, HoldSlot, Lock, LockSlot, Retained, Session, SessionSlot, Wait, WaitSlot,
};
use super::routes::rows::Routes;
use super::sessions::reaping::Owner;
use super::snapshot::SnapshotWriter;
use super::time::grace::Grace;
use super::time::timers::Timer;
use super::usage::Usage;
use crate::grouped_queue::GroupedQueue;
use crate::members::Membership;

pub(crate) use ended_keys::{EndedKey, EndedKeys};
pub(crate) use locks::Candidate;

/// The replicated state of one cell.
#[derive(Clone, Debug)]
pub struct Table {
    pub(crate) epoch: Epoch,
    pub(crate) limits: Limits,
    pub(crate) applied: LogIndex,
    level: FeatureLevel,
    /// Number of `TestMarker` entries applied at the test level.
    test_markers: u64,
    /// The last applied membership, or `None` for the bootstrap membership.
    members: Option<Membership>,
    pub(super) policy: PolicyState,
    pub(crate) routes: Routes,
    pub(crate) usage: Usage,
    pub(crate) sessions: Slab<SessionSlot, Session>,
    pub(crate) sessions_by_id: BTreeMap<SessionId, SessionSlot>,
    /// Saves most searches of `sessions_by_id`.
    pub(crate) session_hints: SlotHints<SessionSlot>,
    /// Live sessions only.
    pub(crate) sessions_by_nonce: BTreeMap<Nonce, SessionSlot>,
    pub(crate) locks: Slab<LockSlot, Lock>,
    pub(crate) locks_by_name: NameMap<LockSlot>,
    pub(crate) holds: Slab<HoldSlot, Hold>,
    pub(crate) waits: Slab<WaitSlot, Wait>,
    pub(crate) contention: Contention,
    /// Grouped by namespace key.
    pub(crate) timers: GroupedQueue<u64, Timer, ClaimState>,
    /// Granted and queued leases.
    pub(crate) leases: BTreeMap<KeyHash, ClaimState>,
    pub(crate) ended_keys: EndedKeys,
    /// Number of delays of each lock that has any.
    pub(crate) delays_by_lock: BTreeMap<LockSlot, u32>,
    delays_len: usize,
    /// Number of locks with at least [`WIDE_HOLDS_MIN`](super::locks::cost::WIDE_HOLDS_MIN) holds.
    pub(super) wide_locks: usize,
    /// Ended sessions that still have records, by sequence number.
    pub(crate) reap_queue: GroupedQueue<Owner, u64, SessionSlot>,
    last_reap_seq: u64,
    pub(crate) grace: Grace,
    now_ms: u64,
    /// Time from the last `Tick` entry, in Unix milliseconds.
    wall_ms: u64,
    /// Locks with a deferred promotion, by namespace key and sequence number.
    pub(crate) pending_promotions: GroupedQueue<u64, u64, LockSlot>,
    last_promotion_seq: u64,
    digest: Digest,
    /// The sum of [`Session::window_bytes`].
    pub(super) window_bytes: usize,
    /// The snapshot in progress.
    pub(super) snapshot: Option<Box<SnapshotWriter>>,
    pub(super) snapshot_generation: u64,
    /// Writers of finished or abandoned snapshots, freed incrementally.
    pub(super) retired_writers: Vec<SnapshotWriter>,
}

/// The table's scalar state, excluding its limits and digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TableMeta {
    pub(crate) level: FeatureLevel,
    pub(crate) test_markers: u64,
    pub(crate) epoch: Epoch,
    pub(crate) applied: LogIndex,
    /// The last sequence number assigned in the reap queue.
    pub(crate) last_reap_seq: u64,
    /// The last sequence number assigned to a pending promotion.
    pub(crate) last_promotion_seq: u64,
    pub(crate) now_ms: u64,
    pub(crate) wall_ms: u64,
}

impl TableMeta {
    /// The state of a new cell.
    pub(crate) fn new(epoch: Epoch) -> TableMeta {
        TableMeta {
            level: FeatureLevel::FIRST,
            test_markers: 0,
            epoch,
            applied: LogIndex(0),
            last_reap_seq: 0,
            last_promotion_seq: 0,
            now_ms: 0,
            wall_ms: 0,
        }
    }
}

impl Table {
    /// Creates an empty table.
    ///
    /// # Panics
    /// Panics if the limits are inconsistent.
    pub fn new(epoch: Epoch, limits: Limits) -> Table {
        limits.assert_valid();
        Table::from_meta(limits, TableMeta::new(epoch))
    }

    /// Creates a table without records.
    pub(crate) fn from_meta(limits: Limits, meta: TableMeta) -> Table {
        let TableMeta {
            level,
            test_markers,
            epoch,
            applied,
            last_reap_seq,
            last_promotion_seq,
            now_ms,
            wall_ms,
        } = meta;
        let mut table = Table {
            epoch,
            limits,
            applied,
            level,
            test_markers,
            members: None,
            policy: PolicyState::default(),
            routes: Routes::default(),
            usage: Usage::default(),
            sessions: Slab::new(),
            sessions_by_id: BTreeMap::new(),
            session_hints: SlotHints::new(),
            sessions_by_nonce: BTreeMap::new(),
            locks: Slab::new(),
            locks_by_name: NameMap::new(),
            holds: Slab::new(),
            waits: Slab::new(),
            contention: Contention::default(),
            timers: GroupedQueue::default(),
            leases: BTreeMap::new(),
            ended_keys: EndedKeys::default(),
            delays_by_lock: BTreeMap::new(),
            delays_len: 0,
            wide_locks: 0,
            reap_queue: GroupedQueue::default(),
            last_reap_seq,
            grace: Grace::default(),
            now_ms,
            wall_ms,
            pending_promotions: GroupedQueue::default(),
            last_promotion_seq,
            digest: Digest::default(),
            window_bytes: 0,
            snapshot: None,
            snapshot_generation: 0,
            retired_writers: Vec::new(),
        };
        table.digest.add(table.cell_fact());
        table
    }

    /// Returns the index of the last applied entry.
    pub fn applied(&self) -> LogIndex {
        self.applied
    }

    /// Returns the epoch embedded in tokens and session ids.
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Returns the active feature level.
    pub fn level(&self) -> FeatureLevel {
        self.level
    }

    /// Returns the cell's limits.
    pub fn limits(&self) -> &Limits {
        &self.limits
    }

    /// Returns the last applied membership, or `None` if it is unchanged since bootstrap.
    pub fn members(&self) -> Option<&Membership> {
        self.members.as_ref()
    }

    /// Returns the digest of the state. Replicas at the same applied index have equal digests.
    pub fn digest(&self) -> u64 {
        self.digest.value()
    }

    /// Returns the number of sessions, including ended ones that are not yet reaped.
    pub fn sessions_len(&self) -> usize {
        self.sessions.len()
    }

    /// Returns the number of locks.
    pub fn locks_len(&self) -> usize {
        self.locks.len()
    }

    /// Returns the number of holds, including unreaped holds of ended sessions.
    pub fn holds_len(&self) -> usize {
        self.holds.len() - self.delays_len
    }

    /// Returns the number of granted and queued leases.
    pub fn leases_len(&self) -> usize {
        self.leases.len()
    }

    /// Returns the number of delays.
    pub fn delays_len(&self) -> usize {
        self.delays_len
    }

    /// Returns the number of waits, including unreaped waits of ended sessions.
    pub fn waits_len(&self) -> usize {
        self.waits.len()
    }

    /// Returns a running count of the records visited by scans. The difference across an operation measures
    /// its work. The count is local to this replica.
    pub fn scanned(&self) -> usize {
        self.sessions.scanned() + self.locks.scanned() + self.holds.scanned() + self.waits.scanned()
    }

    /// Returns whether a `Reap` entry would make progress.
    pub fn needs_reaping(&self) -> bool {
        !self.reap_queue.is_empty()
            || self.pending_promotions.heads().next().is_some()
            || self.has_due_timer()
            || !self.routes.sweeping.is_empty()
    }

    /// Returns the cell time in milliseconds (`docs/design/cell-time.md`).
    pub fn now_ms(&self) -> u64 {
        self.now_ms
    }

    /// Returns the approximate time of the last entry in Unix milliseconds, or 0 if unknown.
    pub fn wall_ms(&self) -> u64 {
        self.wall_ms
    }

    pub(crate) fn advance_time(&mut self, elapsed_ms: u32, wall_ms: u64) {
        self.digest.remove(self.cell_fact());
        self.now_ms = self.now_ms.saturating_add(elapsed_ms.into());
        self.wall_ms = wall_ms;
        self.digest.add(self.cell_fact());
    }

    /// Changes the grace state, and keeps its lists within their bound.
    pub(crate) fn update_grace(&mut self, change: impl FnOnce(&mut Grace)) {
        self.digest.remove(self.grace.fact());
        change(&mut self.grace);
        self.grace.periods.truncate();
        self.grace.longest_leases.truncate();
        self.digest.add(self.grace.fact());
    }

    pub(crate) fn raise_level(&mut self, level: FeatureLevel) {
        self.digest.remove(self.cell_fact());
        self.level = self.level.max(level);
        self.digest.add(self.cell_fact());
    }

    pub(crate) fn count_test_marker(&mut self) {
        self.digest.remove(self.cell_fact());
        self.test_markers += u64::from(self.level >= FeatureLevel::TEST);
        self.digest.add(self.cell_fact());
    }

    /// Returns the token for grants made by the entry being applied.
    pub(crate) fn token(&self) -> FencingToken {
        FencingToken(self.epoch.with_index(LogIndex(self.applied.0 + self.routes.offset)))
    }

    /// Returns whether a record's session, if it has one, is live.
    pub(crate) fn is_live(&self, session: Option<SessionSlot>) -> bool {
        session.is_none_or(|session| self.sessions[session].is_live())
    }

    /// Returns whether the record is a live hold, rather than a dead one or a delay.
    pub(crate) fn is_held(&self, hold: &Hold) -> bool {
        self.is_live(hold.session) && !hold.is_delay()
    }

    pub(crate) fn meta(&self) -> TableMeta {
        TableMeta {
            epoch: self.epoch,
            level: self.level,
            test_markers: self.test_markers,
            applied: self.applied,
            last_reap_seq: self.last_reap_seq,
            last_promotion_seq: self.last_promotion_seq,
            now_ms: self.now_ms,
            wall_ms: self.wall_ms,
        }
    }

    fn cell_fact(&self) -> u64 {
        let limits = digest::fact(Fact::Cell, &self.limits.fields().map(u64::from));
        let epoch = u64::from(self.epoch.0);
        let fact = digest::fact(
            Fact::Cell,
            &[epoch, limits, self.last_reap_seq, self.last_promotion_seq, self.now_ms, self.wall_ms],
        );
        match self.level {
            FeatureLevel::FIRST => fact,
            level => digest::fact(Fact::Cell, &[fact, level.0.into(), self.test_markers]),
        }
    }

    fn members_fact(&self) -> u64 {
        let Some(members) = &self.members else { return 0 };
        let mut bytes = Vec::new();
        members.with_rows(|rows| rows.put(&mut bytes));
        digest::fact(Fact::Members, &[digest::bytes(&bytes)])
    }

    pub(super) fn update_policy(&mut self, change: impl FnOnce(&mut PolicyState)) {
        self.digest.remove(self.policy.fact());
        change(&mut self.policy);
        self.digest.add(self.policy.fact());
    }

    pub(crate) fn set_members(&mut self, members: Membership) {
        self.digest.remove(self.members_fact());
        self.members = Some(members);
        self.digest.add(self.members_fact());
    }

    /// Copy-on-write hook. Must be called before a session is modified or deleted. Claims are exempt, because
    /// snapshots store them with their locks.
    #[inline]
    fn before_session_change(&mut self, slot: SessionSlot) {
        if self.snapshot.is_some() {
            self.copy_session(slot);
        }
    }

    /// Copy-on-write hook. Must be called before a lock's pending promotion changes, or it gains a hold or
    /// wait.
    #[inline]
    fn before_lock_change(&mut self, slot: LockSlot) {
        if self.snapshot.is_some() {
            self.copy_lock(slot);
        }
    }

    /// Like [`Table::before_lock_change`], for a change to or removal of an existing hold or wait.
    #[inline]
    fn before_claim_change(&mut self, lock: LockSlot, claim: ClaimState) {
        if self.snapshot.is_some() {
            self.copy_claim(lock, claim);
        }
    }

    /// Modifies fields covered by `Session::fact` and updates the digest.
    fn update_session(&mut self, slot: SessionSlot, change: impl FnOnce(&mut Session)) {
        self.before_session_change(slot);
        let session = &mut self.sessions[slot];
        self.digest.remove(session.fact());
        change(session);
        self.digest.add(session.fact());
    }

    /// Adds a session without claims. If it has ended, the caller must add it to the reap queue.
    pub(crate) fn add_session(&mut self, session: Session) -> SessionSlot {
        self.digest.add(session.fact());
        session.gaps.iter().for_each(|gap| self.digest.add(session.gap_fact(*gap)));
        session.retained.iter().for_each(|retained| self.digest.add(session.retained_fact(retained)));
        let id = session.id;
        let live_nonce = session.is_live().then_some(session.nonce);
        let slot = self.sessions.insert(session);
        self.window_bytes += self.sessions[slot].charge_window();
        self.sessions_by_id.insert(id, slot);
        self.session_hints.insert(id.0, slot, self.sessions.len());
        if let Some(nonce) = live_nonce {
            self.sessions_by_nonce.insert(nonce, slot);
            self.contention.set_silent(slot, self.sessions[slot].silence_ms > 0);
            self.usage.sessions.add(self.sessions[slot].principal.0);
        }
        slot
    }

    /// Moves all sessions out of `other`, which must contain nothing else and is unusable afterwards. `self`
    /// must have the same metadata and no sessions.
    pub(crate) fn take_sessions(&mut self, other: &mut Table) {
        let sessions = std::mem::take(&mut other.digest).value();
        self.digest.add(sessions.wrapping_sub(other.cell_fact()));
        self.sessions = std::mem::replace(&mut other.sessions, Slab::new());
        self.sessions_by_id = std::mem::take(&mut other.sessions_by_id);
        std::mem::swap(&mut self.session_hints, &mut other.session_hints);
        self.sessions_by_nonce = std::mem::take(&mut other.sessions_by_nonce);
        self.usage.sessions = std::mem::take(&mut other.usage.sessions);
        self.contention.silent = std::mem::take(&mut other.contention.silent);
        self.window_bytes = other.window_bytes;
        self.reap_queue = std::mem::take(&mut other.reap_queue);
    }

    pub(crate) fn end_session(&mut self, slot: SessionSlot, reason: lockstep_wire::reply::EndReason) {
        self.digest.remove(self.cell_fact());
        self.last_reap_seq += 1;
        self.digest.add(self.cell_fact());
        let seq = self.last_reap_seq;
        self.update_session(slot, |session| {
            session.ended = Some(reason);
            session.reap_seq = seq;
        });
        self.sessions_by_nonce.remove(&self.sessions[slot].nonce);
        self.usage.sessions.remove(self.sessions[slot].principal.0);
        self.contention.set_silent(slot, false);
        self.enqueue_ended(slot);
    }

    pub(crate) fn enqueue_ended(&mut self, slot: SessionSlot) {
        let session = &self.sessions[slot];
        self.reap_queue.insert(Owner::of(session), session.reap_seq, slot);
    }

    /// Deletes an ended session. Panics if it still has claims.
    pub(crate) fn delete_ended(&mut self, slot: SessionSlot) {
        self.before_session_change(slot);
        let session = self.sessions.remove(slot);
        self.reap_queue.remove(Owner::of(&session), session.reap_seq).expect("the session has ended");
        assert!(session.claims.is_empty(), "deleted a session that still has claims");
        self.sessions_by_id.remove(&session.id);
        self.window_bytes -= usize::from(session.window_bytes);
        self.digest.remove(session.fact());
        session.gaps.iter().for_each(|gap| self.digest.remove(session.gap_fact(*gap)));
        session.retained.iter().for_each(|retained| self.digest.remove(session.retained_fact(retained)));
    }

    pub(crate) fn set_highest(&mut self, slot: SessionSlot, highest: RequestId) {
        self.update_session(slot, |session| session.highest = highest);
    }

    pub(crate) fn set_silence(&mut self, slot: SessionSlot, silence_ms: u32) {
        if self.sessions[slot].silence_ms != silence_ms {
            self.update_session(slot, |session| session.silence_ms = silence_ms);
            self.contention.set_silent(slot, silence_ms > 0 && self.sessions[slot].is_live());
        }
    }

    /// Increments the change counter of a live, proxied session.
    pub(crate) fn count_change(&mut self, session: Option<SessionSlot>) {
        if let Some(slot) = session.filter(|slot| self.sessions[*slot].is_proxied && self.is_live(session)) {
            self.update_session(slot, |session| session.changes = session.changes.wrapping_add(1));
        }
    }

    pub(crate) fn add_gap(&mut self, slot: SessionSlot, gap: RequestId) {
        self.before_session_change(slot);
        let session = &mut self.sessions[slot];
        self.digest.add(session.gap_fact(gap));
        let index = session.gaps.partition_point(|other| *other < gap);
        session.gaps.insert(index, gap);
        self.window_bytes += session.charge_window();
    }

    /// Removes `gap` from the session's gaps, if present.
    pub(crate) fn close_gap(&mut self, slot: SessionSlot, gap: RequestId) {
        if let Ok(index) = self.sessions[slot].gaps.binary_search(&gap) {
            self.before_session_change(slot);
            let session = &mut self.sessions[slot];
            session.gaps.remove(index);
            self.digest.remove(session.gap_fact(gap));
        }
    }

    /// Adds a result. A proxied session with a full window loses the one with the lowest id.
    pub(crate) fn retain_result(&mut self, slot: SessionSlot, retained: Retained) {
        let session = &self.sessions[slot];
        if session.is_proxied && session.retained.len() >= REQUEST_WINDOW_MAX {
            let evicted = session.retained[0].id;
            self.mark_seen(slot, evicted);
            mutant!(EvictedRequestRuns, {
                if self.sessions[slot].gaps.len() < REQUEST_WINDOW_MAX {
                    self.add_gap(slot, evicted);
                }
            });
        }
        self.before_session_change(slot);
        let session = &mut self.sessions[slot];
        self.digest.add(session.retained_fact(&retained));
        let index = session.retained.partition_point(|other| other.id < retained.id);
        session.retained.insert(index, retained);
        self.window_bytes += session.charge_window();
    }

    /// Records the client's acknowledgement: drops the retained result, or flags the hold as seen.
    pub(crate) fn mark_seen(&mut self, slot: SessionSlot, id: RequestId) {
        let session = &self.sessions[slot];
        if let Ok(index) = session.retained.binary_search_by_key(&id, |retained| retained.id) {
            self.before_session_change(slot);
            let session = &mut self.sessions[slot];
            let retained = session.retained.remove(index);
            self.digest.remove(session.retained_fact(&retained));
            return;
        }
        if let Some(Claim { state: ClaimState::Holding(hold), .. }) = session.claim(id) {
            self.mark_grant_seen(slot, *hold);
        }
    }

    fn mark_grant_seen(&mut self, session: SessionSlot, slot: HoldSlot) {
        if !self.holds[slot].is_seen {
            self.update_hold(slot, |hold| hold.is_seen = true);
            self.sessions[session].unseen -= 1;
        }
    }

    /// Recomputes [`Table::digest`] from all records. This is slow and meant for verification.
    pub fn recomputed_digest(&self) -> u64 {
        let mut digest = Digest::default();
        digest.add(self.cell_fact());
        digest.add(self.members_fact());
        digest.add(self.policy.fact());
        digest.add(self.routes.facts());
        digest.add(self.grace.fact());
        for (_, session) in self.sessions.iter() {
            digest.add(session.fact());
            session.gaps.iter().for_each(|gap| digest.add(session.gap_fact(*gap)));
            session.retained.iter().for_each(|retained| digest.add(session.retained_fact(retained)));
        }
        for (_, hold) in self.holds.iter() {
            let name_hash = self.locks[hold.lock].name_hash;
            digest.add(hold.fact(name_hash));
        }
        for (_, wait) in self.waits.iter() {
            digest.add(wait.fact(self.locks[wait.lock].name_hash));
        }
        self.ended_keys.by_seq.values().for_each(|ended| digest.add(ended.fact()));
        for (seq, lock) in self.pending_promotions.iter() {
            digest.add(self.locks[*lock].promotion_fact(seq));
        }
        digest.value()
    }
}
