//! Writes a snapshot in slices while entries continue to modify the table.
//!
//! Sessions are written in id order, then locks in name order. A record that is about to change before it has
//! been written is encoded first (copy-on-write), and the copy is merged into the output at the record's
//! position. Records created after the snapshot began are skipped. The output is therefore always the state
//! at the start of the snapshot.
//!
//! A lock with more than a few holds and waits is *pinned* instead: only its head is copied, and each of its
//! records when that changes.

use std::collections::{BTreeMap, BTreeSet};
use std::hint::black_box;
use std::ops::Bound;
use std::sync::Arc;

use lockstep_wire::SessionId;

use super::arena::{CopyArena, CopyRef};
use super::item::{Header, put_hold, put_item, put_lock_head, put_members, put_session, put_wait};
use super::keys::KeyCursor;
use super::originals::{ListCursor, Originals};
use super::prefetch::{PREFETCH_LOCKS, PrefetchIter};
use crate::table::collections::name_map::{NameMap, PREFETCH_NAMES_MAX};
use crate::table::record::{ClaimState, Hold, HoldSlot, LockSlot, SessionSlot, Wait, WaitSlot};
use crate::table::state::Table;

/// The state of a snapshot in progress.
#[derive(Clone, Debug)]
pub(crate) struct SnapshotWriter {
    /// Records whose `copied_for` equals this are already copied or are newer than the snapshot.
    generation: u64,
    /// Total number of keys, sessions and locks in the snapshot.
    records: usize,
    pub(crate) keys: KeyCursor,
    sessions: SessionCursor,
    locks: LockCursor,
    /// Storage for the session and lock copies.
    arena: CopyArena,
    /// The pinned locks that are not yet completely written.
    pinned: BTreeSet<LockSlot>,
    /// The original lists of those whose head is in `locks.copies`.
    pinned_items: BTreeMap<Arc<str>, LockItems>,
    holds: Originals<HoldSlot, Hold>,
    waits: Originals<WaitSlot, Wait>,
    /// The lock that the previous slice wrote only partly.
    open_lock: Option<LockItems>,
    /// Encoded bytes to emit next, starting at `pending_offset`.
    pending: Vec<u8>,
    pending_offset: usize,
}

#[derive(Clone, Debug)]
struct SessionCursor {
    remaining: usize,
    /// The last session written.
    last: Option<SessionId>,
    /// Original versions of sessions that changed or were removed since the snapshot began.
    copies: BTreeMap<SessionId, CopyRef>,
}

/// Like [`SessionCursor`], for locks.
#[derive(Clone, Debug)]
struct LockCursor {
    remaining: usize,
    /// Empty until the first lock is written.
    last: String,
    copies: NameMap<CopyRef>,
}

/// Number of session copies, and of leaves of the lock copy index, freed per slice.
const FREED_PER_SLICE: usize = 512;
/// Number of holds and waits up to which a lock is copied whole.
const WHOLE_COPY_RECORDS_MAX: u32 = 3;

/// Cursor over the holds and waits of a lock whose head has been written.
#[derive(Clone, Copy, Debug)]
struct LockItems {
    lock: LockSlot,
    holds: ListCursor<HoldSlot>,
    waits: ListCursor<WaitSlot>,
}

impl Table {
    /// Begins a snapshot of the current state.
    ///
    /// # Panics
    /// Panics if a snapshot is already in progress.
    pub fn begin_snapshot(&mut self) {
        assert!(self.snapshot.is_none(), "a snapshot is already in progress");
        self.snapshot_generation += 1;
        self.snapshot = Some(Box::new(SnapshotWriter::new(self)));
    }

    /// Abandons the current snapshot, if any. Call [`Table::free_garbage_slice`] to free its copies.
    pub fn abandon_snapshot(&mut self) {
        self.retired_writers.extend(self.snapshot.take().map(|writer| *writer));
    }

    /// Frees a bounded part of the memory left by past snapshots. Returns `true` if more remains.
    pub fn free_garbage_slice(&mut self) -> bool {
        if let Some(writer) = self.retired_writers.last_mut()
            && !writer.free_slice()
        {
            self.retired_writers.pop();
        }
        self.has_garbage()
    }

    /// Returns whether past snapshots have left memory to free.
    pub fn has_garbage(&self) -> bool {
        !self.retired_writers.is_empty()
    }

    /// Returns whether a snapshot is being written.
    pub fn is_snapshot_in_progress(&self) -> bool {
        self.snapshot.is_some()
    }

    /// Returns the `(written, total)` number of keys, sessions and locks of the current snapshot.
    pub fn snapshot_progress(&self) -> Option<(usize, usize)> {
        let writer = self.snapshot.as_ref()?;
        let remaining = writer.keys.remaining + writer.sessions.remaining + writer.locks.remaining;
        Some((writer.records - remaining, writer.records))
    }

    /// Appends the next `bytes` bytes of the snapshot, or fewer at its end. Returns `true` when the snapshot
    /// is complete.
    ///
    /// The cost is proportional to the bytes written plus the number of newer locks skipped.
    ///
    /// # Panics
    /// Panics if no snapshot is in progress.
    pub fn write_snapshot(&mut self, out: &mut Vec<u8>, bytes: usize) -> bool {
        let mut writer = self.snapshot.take().expect("a snapshot is in progress");
        let end = out.len().saturating_add(bytes);
        writer.write(self, out, end);
        writer.arena.free_unused();
        let is_done = writer.is_done();
        if !is_done {
            self.snapshot = Some(writer);
        } else if writer.free_slice() {
            self.retired_writers.push(*writer);
        }
        is_done
    }

    /// Copies a session that is about to change, if the current snapshot still needs it.
    pub(crate) fn copy_session(&mut self, slot: SessionSlot) {
        let Some(writer) = &mut self.snapshot else { return };
        let session = &mut self.sessions[slot];
        if session.copied_for == writer.generation {
            return;
        }
        session.copied_for = writer.generation;
        if writer.sessions.last.is_none_or(|last| last < session.id) {
            let copied = writer.arena.add(|out| put_session(session, out));
            writer.sessions.copies.insert(session.id, copied);
        }
    }

    /// Like [`Table::copy_session`], for a lock with its holds and waits.
    pub(crate) fn copy_lock(&mut self, slot: LockSlot) {
        let Some(mut writer) = self.snapshot.take() else { return };
        if self.locks[slot].copied_for != writer.generation {
            self.locks[slot].copied_for = writer.generation;
            writer.copy_lock(self, slot);
        }
        self.snapshot = Some(writer);
    }

    /// Copies a hold or wait of `lock` that is about to change or be removed.
    pub(crate) fn copy_claim(&mut self, lock: LockSlot, claim: ClaimState) {
        self.copy_lock(lock);
        let Some(writer) = self.snapshot.as_mut().filter(|writer| writer.pinned.contains(&lock)) else {
            return;
        };
        match claim {
            ClaimState::Holding(hold) => writer.holds.save(&self.holds, hold, &mut writer.arena),
            ClaimState::Waiting(wait) => writer.waits.save(&self.waits, wait, &mut writer.arena),
        }
    }
}

impl SnapshotWriter {
    /// Prefetches the insertion points for copies of the named locks. See [`Table::prefetch`].
    pub(crate) fn prefetch_copy_index(&self, names: &[&str]) {
        let mut to_copy = [""; PREFETCH_NAMES_MAX];
        let names = names.iter().filter(|name| *self.locks.last < ***name);
        let count = to_copy.iter_mut().zip(names).map(|(to_copy, name)| *to_copy = name).count();
        self.locks.copies.prefetch(&to_copy[..count]);
    }

    fn new(table: &Table) -> SnapshotWriter {
        let sessions = table.sessions_len();
        let locks = table.locks_len();
        let count = |len| u32::try_from(len).expect("record counts fit in u32");
        let header = Header {
            meta: table.meta(),
            digest: table.digest(),
            limits: table.limits.fields(),
            ended_keys: count(table.ended_keys_len()),
            sessions: count(sessions),
            locks: count(locks),
        };
        let mut pending = Vec::new();
        header.put(&mut pending);
        put_members(table.members(), &mut pending);
        put_item(&mut pending, |out| table.policy.put(out));
        put_item(&mut pending, |out| table.routes.put(out));
        put_item(&mut pending, |out| table.grace.put(out));
        SnapshotWriter {
            generation: table.snapshot_generation,
            records: table.ended_keys_len() + sessions + locks,
            keys: KeyCursor::new(table),
            sessions: SessionCursor { remaining: sessions, last: None, copies: BTreeMap::new() },
            locks: LockCursor { remaining: locks, last: String::new(), copies: NameMap::new() },
            arena: CopyArena::default(),
            pinned: BTreeSet::new(),
            pinned_items: BTreeMap::new(),
            holds: Originals::new(put_hold),
            waits: Originals::new(put_wait),
            open_lock: None,
            pending,
            pending_offset: 0,
        }
    }

    fn is_done(&self) -> bool {
        let is_written =
            self.sessions.remaining == 0 && self.locks.remaining == 0 && self.open_lock.is_none();
        is_written && self.keys.remaining == 0 && self.pending_offset == self.pending.len()
    }

    /// Appends until `out` is `end` bytes long or the snapshot is complete.
    fn write(&mut self, table: &Table, out: &mut Vec<u8>, end: usize) {
        self.write_pending(out, end);
        self.keys.write(table, out, end);
        self.write_sessions(table, out, end);
        self.write_locks(table, out, end);
        if out.len() > end {
            self.pending.extend_from_slice(&out[end..]);
            out.truncate(end);
        }
    }

    fn write_pending(&mut self, out: &mut Vec<u8>, end: usize) {
        let available = end.saturating_sub(out.len());
        let stop = self.pending.len().min(self.pending_offset.saturating_add(available));
        out.extend_from_slice(&self.pending[self.pending_offset..stop]);
        self.pending_offset = stop;
        if stop == self.pending.len() {
            self.pending.clear();
            self.pending_offset = 0;
        }
    }

    fn write_copy(&mut self, copied: CopyRef, out: &mut Vec<u8>, end: usize) {
        let bytes = self.arena.bytes(copied);
        let (head, tail) = bytes.split_at(bytes.len().min(end.saturating_sub(out.len())));
        out.extend_from_slice(head);
        self.pending.extend_from_slice(tail);
        self.arena.release(copied);
    }

    fn write_sessions(&mut self, table: &Table, out: &mut Vec<u8>, end: usize) {
        if out.len() >= end || self.sessions.remaining == 0 {
            return;
        }
        let generation = self.generation;
        let start = self.sessions.last.map_or(Bound::Unbounded, Bound::Excluded);
        let sessions = table.sessions_by_id.range((start, Bound::Unbounded));
        let mut sessions = sessions.map(|(id, slot)| (id, &table.sessions[*slot])).peekable();
        while out.len() < end && self.sessions.remaining > 0 {
            if let Some((id, copied)) = self.sessions.take_copy_through(sessions.peek().map(|(id, _)| **id)) {
                self.sessions.advance_to(id);
                self.write_copy(copied, out, end);
                continue;
            }
            let (id, session) = sessions.next().expect("every session of the snapshot is found");
            if session.copied_for != generation {
                self.sessions.advance_to(*id);
                put_session(session, out);
            }
        }
    }

    fn write_locks(&mut self, table: &Table, out: &mut Vec<u8>, end: usize) {
        self.write_open_lock(table, out, end);
        if out.len() >= end || self.locks.remaining == 0 {
            return;
        }
        let generation = self.generation;
        let last = self.locks.last.clone();
        let locks = table.locks_by_name.iter_from(&last).skip_while(|(name, _)| *name == last);
        let mut locks = PrefetchIter::new(table, generation, locks).peekable();
        let mut prefetched = 0;
        while out.len() < end && self.locks.remaining > 0 {
            if let Some(copied) = self.locks.take_copy_through(locks.peek().map(|(name, _)| *name)) {
                prefetched = match prefetched {
                    0 => self.prefetch_copies(),
                    ahead => ahead - 1,
                };
                self.write_copy(copied, out, end);
                self.open_lock = self.pinned_items.remove(&*self.locks.last);
                self.write_open_lock(table, out, end);
                continue;
            }
            let (name, slot) = locks.next().expect("every lock of the snapshot is found");
            if table.locks[slot].copied_for != generation {
                self.locks.advance_to(name);
                self.open_lock = Some(LockItems::open(table, name, slot, out));
                self.write_open_lock(table, out, end);
            }
        }
    }

    /// Prefetches the next lock copies, which are scattered over the arena, and returns their count.
    fn prefetch_copies(&self) -> usize {
        let ahead = self.locks.copies.iter_from("").take(PREFETCH_LOCKS);
        let bytes = ahead.map(|(_, copied)| self.arena.bytes(*copied));
        black_box(bytes.fold(0, |sink, bytes| sink ^ bytes[0] ^ bytes[bytes.len() - 1]));
        self.locks.copies.len().min(PREFETCH_LOCKS)
    }

    fn write_open_lock(&mut self, table: &Table, out: &mut Vec<u8>, end: usize) {
        while out.len() < end
            && let Some(items) = &mut self.open_lock
        {
            if !items.holds.is_at_end() {
                self.holds.put_next(&table.holds, &mut items.holds, &mut self.arena, out);
            } else if !items.waits.is_at_end() {
                self.waits.put_next(&table.waits, &mut items.waits, &mut self.arena, out);
            }
            if items.holds.is_at_end() && items.waits.is_at_end() {
                self.pinned.remove(&items.lock);
                self.open_lock = None;
            }
        }
    }

    fn copy_lock(&mut self, table: &Table, slot: LockSlot) {
        let lock = &table.locks[slot];
        if self.open_lock.is_some_and(|items| items.lock == slot) {
            self.pinned.insert(slot);
        } else if *self.locks.last < *lock.name {
            let copied = self.arena.add(|out| {
                let items = LockItems::open(table, &lock.name, slot, out);
                if lock.holds.len() + lock.waits.len() > WHOLE_COPY_RECORDS_MAX {
                    self.pinned.insert(slot);
                    self.pinned_items.insert(Arc::clone(&lock.name), items);
                } else {
                    lock.holds.iter(&table.holds).for_each(|(_, hold)| put_hold(hold, out));
                    lock.waits.iter(&table.waits).for_each(|(_, wait)| put_wait(wait, out));
                }
            });
            self.locks.copies.insert(&lock.name, copied);
        }
    }

    /// Frees a bounded part of a retired writer. Returns `true` if more remains.
    fn free_slice(&mut self) -> bool {
        let mut has_pinned = false;
        for _ in 0..FREED_PER_SLICE {
            self.pinned_items.pop_first();
            has_pinned = self.pinned.pop_first().is_some() | self.holds.free_one() | self.waits.free_one();
            self.keys.copies.pop_first();
            self.sessions.copies.pop_first();
            self.locks.copies.free_slice();
        }
        let is_indexed = !self.sessions.copies.is_empty() || self.locks.copies.len() > 0;
        self.arena.free_any() || is_indexed || has_pinned || !self.keys.copies.is_empty()
    }
}

#[cfg(test)]
impl Table {
    /// Number of copies held for the current snapshot.
    pub(crate) fn snapshot_copies_len(&self) -> Option<usize> {
        self.snapshot.as_ref().map(|writer| writer.sessions.copies.len() + writer.locks.copies.len())
    }
}

impl SessionCursor {
    fn advance_to(&mut self, id: SessionId) {
        self.last = Some(id);
        self.remaining -= 1;
    }

    /// Takes the first copy unless `record` sorts before it.
    ///
    /// `record` must be the very next record, copied or not. Searching for the next uncopied record would
    /// rescan all copied ones in every slice.
    fn take_copy_through(&mut self, record: Option<SessionId>) -> Option<(SessionId, CopyRef)> {
        let copy = self.copies.first_entry()?;
        if record.is_some_and(|record| record < *copy.key()) { None } else { Some(copy.remove_entry()) }
    }
}

impl LockCursor {
    fn advance_to(&mut self, name: &str) {
        name.clone_into(&mut self.last);
        self.remaining -= 1;
    }

    /// Like [`SessionCursor::take_copy_through`], but also advances the cursor to the copy.
    fn take_copy_through(&mut self, record: Option<&str>) -> Option<CopyRef> {
        let (name, _) = self.copies.first()?;
        if record.is_some_and(|record| record < name) {
            return None;
        }
        name.clone_into(&mut self.last);
        self.remaining -= 1;
        self.copies.remove_first()
    }
}

impl LockItems {
    /// Encodes the head of a lock.
    fn open(table: &Table, name: &str, lock: LockSlot, out: &mut Vec<u8>) -> LockItems {
        let record = &table.locks[lock];
        put_lock_head(name, record, out);
        LockItems { lock, holds: ListCursor::new(&record.holds), waits: ListCursor::new(&record.waits) }
    }
}
