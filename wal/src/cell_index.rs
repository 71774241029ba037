//! The per-cell part of the catalog, which enforces record ordering:
//!
//! - Entries are contiguous and come after the newest snapshot.
//! - Snapshots never move backwards. They lie within the entries, unless a truncation has just removed all
//!   entries.
//! - A partial truncation does not remove entries that a snapshot covers.
//!
//! Recovery may start in the middle of a compacted log, so it validates the first index only at the end.

use std::collections::VecDeque;

use lockstep_wire::{LogIndex, SnapshotId, Term};

use crate::catalog::Position;
use crate::disk::SegmentSequence;
use crate::record::{CARRIED_KINDS, Lsn, RETIRED_SLOT};
use crate::retention::{RetainedSnapshots, SnapshotRecord};

/// Valid entry indexes. Fencing tokens store the index in 48 bits.
const ENTRY_INDEXES: std::ops::Range<u64> = 1..1 << 48;

/// A record violates the ordering rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OutOfOrder;

/// A sparse index point: the batch at `position` holds the cell's current entry `index`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct IndexPoint {
    pub(crate) index: LogIndex,
    pub(crate) lsn: Lsn,
    pub(crate) position: Position,
}

/// Removes the entries with `index >= from` that were appended before `lsn`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Truncation {
    pub(crate) from: LogIndex,
    pub(crate) lsn: Lsn,
}

/// A copy of the newest record of a carried kind, kept so that it can be rewritten.
#[derive(Debug, Default)]
pub(crate) struct CarriedRecord {
    pub(crate) is_present: bool,
    pub(crate) term: Term,
    pub(crate) index: LogIndex,
    pub(crate) payload: Vec<u8>,
    /// Disk location, or `None` while the record is only staged.
    pub(crate) placed: Option<(SegmentSequence, Lsn)>,
}

#[derive(Debug, Default)]
pub(crate) struct CellIndex {
    /// First and last index of the current entries.
    pub(crate) entries: Option<(LogIndex, LogIndex)>,
    /// Required index of the next entry. `None` if unknown because earlier segments were removed.
    pub(crate) next: Option<LogIndex>,
    /// A truncation removed all entries, so a snapshot beyond them may follow.
    is_emptied: bool,
    pub(crate) truncations: Vec<Truncation>,
    pub(crate) points: VecDeque<IndexPoint>,
    pub(crate) retained: RetainedSnapshots,
    /// The newest snapshot record, durable or not.
    pub(crate) snapshot: Option<SnapshotRecord>,
    pub(crate) carried: [CarriedRecord; CARRIED_KINDS.len()],
    /// The cell's `Retired` record is durable.
    pub(crate) is_released: bool,
}

impl CellIndex {
    /// `next` is the required index of the first entry, or `None` to accept any.
    pub(crate) fn new(next: Option<LogIndex>) -> CellIndex {
        CellIndex { next, ..CellIndex::default() }
    }

    /// Whether the cell has a `Retired` record, durable or not.
    pub(crate) fn is_retired(&self) -> bool {
        self.carried[RETIRED_SLOT].is_present
    }

    /// Forgets everything but the `Retired` record, which must be durable.
    pub(crate) fn release(&mut self) {
        let marker = std::mem::take(&mut self.carried[RETIRED_SLOT]);
        *self = CellIndex { is_released: true, ..CellIndex::default() };
        self.carried[RETIRED_SLOT] = marker;
    }

    pub(crate) fn admit_entry(&mut self, index: LogIndex) -> Result<(), OutOfOrder> {
        let is_next = self.next.is_none_or(|next| next == index);
        if !ENTRY_INDEXES.contains(&index.0) || !is_next || index <= self.snapshot_index() {
            return Err(OutOfOrder);
        }
        self.entries = Some((self.entries.map_or(index, |(first, _)| first), index));
        self.next = Some(index.next());
        self.is_emptied = false;
        Ok(())
    }

    pub(crate) fn admit_truncation(&mut self, lsn: Lsn, from: LogIndex) -> Result<(), OutOfOrder> {
        let entries = self.entries.filter(|(first, _)| *first < from);
        self.entries = entries.map(|(first, last)| (first, last.min(from.prev())));
        // Entries covered by a snapshot can only be truncated all at once, to install a newer snapshot.
        if self.entries.is_some_and(|(_, last)| last < self.snapshot_index()) {
            return Err(OutOfOrder);
        }
        self.next = self.next.map(|next| next.min(from.max(LogIndex(1))));
        self.is_emptied = self.entries.is_none();
        while self.points.back().is_some_and(|point| point.index >= from) {
            self.points.pop_back();
        }
        while self.truncations.last().is_some_and(|truncation| truncation.from >= from) {
            self.truncations.pop();
        }
        self.truncations.push(Truncation { from, lsn });
        Ok(())
    }

    pub(crate) fn admit_snapshot(&mut self, snapshot: SnapshotRecord) -> Result<(), OutOfOrder> {
        let follows = self
            .snapshot
            .is_none_or(|newest| newest.id == snapshot.id || newest.id.index < snapshot.id.index);
        let is_reached = match (self.entries, self.next) {
            (Some((_, last)), _) => snapshot.id.index <= last,
            (None, Some(next)) => self.is_emptied || snapshot.id.index < next,
            (None, None) => true,
        };
        if !follows || !is_reached || !ENTRY_INDEXES.contains(&snapshot.id.index.0) {
            return Err(OutOfOrder);
        }
        if self.entries.is_none() {
            self.next = self.next.map(|next| next.max(snapshot.id.index.next()));
        }
        self.snapshot = Some(snapshot);
        Ok(())
    }

    /// Index of the newest snapshot record, or 0 if there is none.
    pub(crate) fn snapshot_index(&self) -> LogIndex {
        self.snapshot.map_or(LogIndex(0), |snapshot| snapshot.id.index)
    }

    /// The newest snapshot that has a record (durable or not) and is not known to be damaged.
    pub(crate) fn newest_good(&self) -> Option<SnapshotId> {
        let newest = self.snapshot?.id;
        if self.retained.newest == Some(newest) { self.retained.newest_good() } else { Some(newest) }
    }

    pub(crate) fn is_current(&self, index: LogIndex, lsn: Lsn) -> bool {
        let covering = self.truncations.partition_point(|truncation| truncation.from <= index);
        covering == 0 || self.truncations[covering - 1].lsn < lsn
    }
}
