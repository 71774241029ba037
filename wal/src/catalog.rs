//! The in-memory index of the log: each cell's entries, truncations, carried records and snapshots, and which
//! cells still need each segment.
//!
//! Recovery and the running log build identical catalogs, because both pass every record through the same
//! steps:
//!
//! 1. [`Catalog::admit`] validates and applies the record when it gets its LSN.
//! 2. [`Catalog::place`] stores its disk position once that is known.
//! 3. [`Catalog::apply_durable`] releases the data that a truncation, snapshot or retirement supersedes, once
//!    the record is durable.
//!
//! An entry record is *current* if no later truncation covers its index. A cell's truncations form a stack
//! ordered by both index and LSN, since a newer truncation at the same or a lower index supersedes an older
//! one.

use std::cell::OnceCell;
use std::collections::{BTreeMap, VecDeque};

use lockstep_wire::{CellId, CellSet, LogIndex, RecordKind, SnapshotId};

use crate::cell_index::{CarriedRecord, CellIndex, IndexPoint, OutOfOrder};
use crate::disk::SegmentSequence;
use crate::layout::{INDEX_POINT_BYTES, SNAPSHOT_SEGMENTS};
use crate::record::{CARRIED_KINDS, Lsn, Record, carried_slot};
use crate::retention::{RetainedSnapshots, SnapshotRecord};

/// A batch's position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Position {
    pub(crate) segment: SegmentSequence,
    pub(crate) offset: u64,
}

#[derive(Debug)]
struct SegmentIndex {
    sequence: SegmentSequence,
    /// End offset of the durable batches.
    end: u64,
    /// LSN of the segment's first record, which may not be written yet.
    first_lsn: Lsn,
    /// Each cell's last current entry in this segment.
    last_entries: Vec<LastEntry>,
}

#[derive(Clone, Copy, Debug)]
struct LastEntry {
    cell: CellId,
    index: LogIndex,
    lsn: Lsn,
}

/// A cell's last current entry in a sealed segment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OldSegmentEntry {
    pub(crate) segment: SegmentSequence,
    pub(crate) cell: CellId,
    pub(crate) index: LogIndex,
}

/// A change that takes effect when its record is durable.
#[derive(Clone, Copy, Debug)]
enum Pending {
    Truncate { from: LogIndex },
    Snapshot(SnapshotRecord),
    Retire,
}

/// A cell's entries start with a gap after its newest snapshot, or end before the snapshot index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SnapshotGap {
    pub(crate) cell: CellId,
    pub(crate) index: LogIndex,
    pub(crate) lsn: Lsn,
    pub(crate) position: Position,
}

#[derive(Debug)]
pub(crate) struct Catalog {
    cells: BTreeMap<CellId, CellIndex>,
    /// The live segments in sequence. The last is the tail.
    segments: VecDeque<SegmentIndex>,
    /// In LSN order.
    pending: VecDeque<(Lsn, CellId, Pending)>,
    /// Whether a cell that has not been seen is known to have no earlier records.
    has_full_history: bool,
    /// The snapshot interval in segments (`S` in `layout`), or 0 while the disk is low on space.
    snapshot_segments: u64,
    /// Cached, because every poll needs it and computing it scans all cells. Cleared when the sealed
    /// segments, the retained snapshots or the snapshot interval change.
    retired_count: OnceCell<usize>,
}

impl Catalog {
    /// `has_full_history` is true if the log is read from segment 1.
    pub(crate) fn new(has_full_history: bool) -> Catalog {
        Catalog {
            cells: BTreeMap::new(),
            segments: VecDeque::new(),
            pending: VecDeque::new(),
            has_full_history,
            snapshot_segments: SNAPSHOT_SEGMENTS,
            retired_count: OnceCell::new(),
        }
    }

    pub(crate) fn snapshot_segments(&self) -> u64 {
        self.snapshot_segments
    }

    pub(crate) fn set_snapshot_segments(&mut self, segments: u64) {
        self.retired_count.take();
        self.snapshot_segments = segments;
    }

    /// Opens the next segment for writing.
    pub(crate) fn open_segment(&mut self, sequence: SegmentSequence, end: u64, first_lsn: Lsn) {
        if let Some(last) = self.segments.back() {
            assert_eq!(sequence, last.sequence.next(), "segments must be consecutive");
        }
        self.retired_count.take();
        self.segments.push_back(SegmentIndex { sequence, end, first_lsn, last_entries: Vec::new() });
    }

    /// Sets the durable end offset of the tail segment.
    pub(crate) fn advance(&mut self, end: u64) {
        self.segments.back_mut().expect("a log has a segment").end = end;
    }

    /// Validates and applies the record at `lsn`.
    pub(crate) fn admit(&mut self, lsn: Lsn, record: &Record<'_>) -> Result<(), OutOfOrder> {
        let next = self.has_full_history.then_some(LogIndex(1));
        let cell = self.cells.entry(record.cell).or_insert_with(|| CellIndex::new(next));
        match record.kind {
            RecordKind::Retired if !CellSet::ALL.contains(record.cell) => return Err(OutOfOrder),
            RecordKind::Retired => self.pending.push_back((lsn, record.cell, Pending::Retire)),
            // The record was carried forward before the retirement was durable.
            _ if cell.is_retired() => return Ok(()),
            RecordKind::Entry => cell.admit_entry(record.index)?,
            RecordKind::Truncate => {
                cell.admit_truncation(lsn, record.index)?;
                self.pending.push_back((lsn, record.cell, Pending::Truncate { from: record.index }));
            }
            RecordKind::Snapshot => {
                let snapshot = SnapshotRecord::decode(record).ok_or(OutOfOrder)?;
                cell.admit_snapshot(snapshot)?;
                self.pending.push_back((lsn, record.cell, Pending::Snapshot(snapshot)));
            }
            RecordKind::HardState | RecordKind::Manifest | RecordKind::Bootstrapped => {}
        }
        if let Some(slot) = carried_slot(record.kind) {
            let carried = &mut cell.carried[slot];
            carried.is_present = true;
            carried.term = record.term;
            carried.index = record.index;
            carried.payload.clear();
            carried.payload.extend_from_slice(record.payload);
            carried.placed = None;
        }
        Ok(())
    }

    /// Applies pending changes up to and including `durable`. Returns whether snapshots may have become
    /// obsolete.
    pub(crate) fn apply_durable(&mut self, durable: Lsn) -> bool {
        let mut supersedes_snapshots = false;
        while let Some(&(lsn, cell_id, pending)) = self.pending.front().filter(|(lsn, ..)| *lsn <= durable) {
            self.pending.pop_front();
            self.retired_count.take();
            match pending {
                Pending::Truncate { from } => {
                    for segment in &mut self.segments {
                        segment.last_entries.retain_mut(|last| {
                            if last.cell == cell_id && last.lsn < lsn {
                                last.index = last.index.min(from.prev());
                            }
                            last.index.0 > 0
                        });
                    }
                }
                Pending::Snapshot(snapshot) => {
                    let cell = self.cells.get_mut(&cell_id).expect("record is admitted before it is durable");
                    cell.retained = RetainedSnapshots {
                        newest: Some(snapshot.id),
                        previous: snapshot.previous,
                        is_newest_damaged: false,
                    };
                    cell.retained.drop_previous_if_compacted(cell.entries);
                    supersedes_snapshots = true;
                }
                Pending::Retire => {
                    self.cells.get_mut(&cell_id).expect("record is admitted before it is durable").release();
                    for segment in &mut self.segments {
                        segment.last_entries.retain(|last| last.cell != cell_id);
                    }
                    supersedes_snapshots = true;
                }
            }
        }
        supersedes_snapshots
    }

    /// Applies all recovered records and checks that each cell's entries connect to its newest snapshot:
    /// `first <= snapshot_index + 1` and `last >= snapshot_index`.
    pub(crate) fn finish_recovery(&mut self, last: Lsn) -> Result<(), SnapshotGap> {
        self.apply_durable(last);
        self.has_full_history = true;
        for (&cell_id, cell) in &mut self.cells {
            let snapshot_index = cell.snapshot_index();
            let Some((first, last)) = cell.entries else {
                cell.next = Some(snapshot_index.next());
                continue;
            };
            if first > snapshot_index.next() || last < snapshot_index {
                let point = cell.points.front().expect("a cell with entries has an index point");
                return Err(SnapshotGap {
                    cell: cell_id,
                    index: first,
                    lsn: point.lsn,
                    position: point.position,
                });
            }
        }
        Ok(())
    }

    /// Stores the disk position of an admitted record.
    pub(crate) fn place(&mut self, position: Position, lsn: Lsn, record: &Record<'_>) {
        let cell = self.cells.get_mut(&record.cell).expect("a record is admitted before it is placed");
        match record.kind {
            RecordKind::Truncate => {}
            RecordKind::Entry => {
                if !cell.is_current(record.index, lsn) {
                    return;
                }
                let is_due = cell.points.back().is_none_or(|point| {
                    point.position.segment != position.segment
                        || point.position.offset + INDEX_POINT_BYTES <= position.offset
                });
                if is_due {
                    cell.points.push_back(IndexPoint { index: record.index, lsn, position });
                }
                let segment = self.segments.back_mut().expect("a log has a segment");
                assert_eq!(segment.sequence, position.segment, "records are placed in the last segment");
                let last = LastEntry { cell: record.cell, index: record.index, lsn };
                match segment.last_entries.iter_mut().find(|last| last.cell == record.cell) {
                    Some(existing) => *existing = last,
                    None => segment.last_entries.push(last),
                }
            }
            RecordKind::HardState
            | RecordKind::Snapshot
            | RecordKind::Manifest
            | RecordKind::Bootstrapped
            | RecordKind::Retired => {
                // This record may already be superseded by a newer admitted one. Records are placed in order,
                // so the newer one corrects the position later.
                let slot = carried_slot(record.kind).expect("this record kind has a slot");
                cell.carried[slot].placed = Some((position.segment, lsn));
            }
        }
    }

    /// The cells that have records in this log.
    pub(crate) fn cells(&self) -> impl Iterator<Item = CellId> + '_ {
        self.cells.keys().copied()
    }

    /// The cells with a `Retired` record, durable or not.
    pub(crate) fn retired_cells(&self) -> CellSet {
        self.cells.iter().filter(|(_, cell)| cell.is_retired()).map(|(id, _)| *id).collect()
    }

    /// Whether the cell's `Retired` record is durable, so that nothing else of it is needed.
    pub(crate) fn is_released(&self, cell: CellId) -> bool {
        self.cells.get(&cell).is_some_and(|cell| cell.is_released)
    }

    pub(crate) fn retained(&self, cell: CellId) -> RetainedSnapshots {
        self.cells.get(&cell).map(|cell| cell.retained).unwrap_or_default()
    }

    /// Drops the cell's previous snapshot unless its file `exists`.
    pub(crate) fn retain_previous_if(&mut self, cell: CellId, exists: impl Fn(LogIndex) -> bool) {
        self.retired_count.take();
        if let Some(cell) = self.cells.get_mut(&cell) {
            cell.retained.previous = cell.retained.previous.filter(|id| exists(id.index));
        }
    }

    /// Flags the newest snapshot as damaged, or drops the previous one, depending on which matches.
    pub(crate) fn mark_damaged(&mut self, cell: CellId, damaged: SnapshotId) {
        self.retired_count.take();
        if let Some(cell) = self.cells.get_mut(&cell) {
            cell.retained.is_newest_damaged |= cell.retained.newest == Some(damaged);
            cell.retained.previous = cell.retained.previous.filter(|previous| *previous != damaged);
        }
    }

    /// The newest snapshot that has a record (durable or not) and is not known to be damaged.
    pub(crate) fn newest_good(&self, cell: CellId) -> Option<SnapshotId> {
        self.cells.get(&cell)?.newest_good()
    }

    /// Builds the record that makes `id` the cell's newest snapshot.
    pub(crate) fn next_snapshot_record(&self, cell: CellId, id: SnapshotId) -> SnapshotRecord {
        let same = self.newest_snapshot_record(cell).filter(|snapshot| snapshot.id == id);
        SnapshotRecord { id, previous: same.map_or(self.newest_good(cell), |snapshot| snapshot.previous) }
    }

    /// The cell's newest snapshot record, durable or not.
    pub(crate) fn newest_snapshot_record(&self, cell: CellId) -> Option<SnapshotRecord> {
        self.cells.get(&cell)?.snapshot
    }

    /// Each cell's last entry in every segment that is at least `segments` older than the tail, oldest first.
    pub(crate) fn last_entries_older_than(
        &self,
        segments: u64,
    ) -> impl Iterator<Item = OldSegmentEntry> + '_ {
        let newest = self.newest();
        let old = self.segments.iter().take_while(move |segment| segment.sequence.0 + segments <= newest.0);
        old.flat_map(|segment| {
            let to_entry = |last: &LastEntry| OldSegmentEntry {
                segment: segment.sequence,
                cell: last.cell,
                index: last.index,
            };
            segment.last_entries.iter().map(to_entry)
        })
    }

    /// The cell's last current entry that has a disk position.
    pub(crate) fn last_placed(&self, cell: CellId) -> Option<LogIndex> {
        let last_entries = self.segments.iter().rev().flat_map(|segment| &segment.last_entries);
        last_entries.filter(|last| last.cell == cell).map(|last| last.index).next()
    }

    /// First and last index of the cell's current entries.
    pub(crate) fn entries(&self, cell: CellId) -> Option<(LogIndex, LogIndex)> {
        self.cells.get(&cell)?.entries
    }

    /// Whether the entry record at `lsn` has not been truncated since.
    pub(crate) fn is_current(&self, cell: CellId, index: LogIndex, lsn: Lsn) -> bool {
        self.cells.get(&cell).is_some_and(|cell| cell.is_current(index, lsn))
    }

    /// Returns the position of a batch at or before the cell's entry `index`.
    pub(crate) fn locate(&self, cell: CellId, index: LogIndex) -> Option<Position> {
        let points = &self.cells.get(&cell)?.points;
        let end = points.partition_point(|point| point.index <= index);
        end.checked_sub(1).map(|at| points[at].position)
    }

    /// The durable end offset of a segment, or `None` if it is not live.
    pub(crate) fn end_of(&self, sequence: SegmentSequence) -> Option<u64> {
        let first = self.segments.front()?.sequence;
        let at = usize::try_from(sequence.0.checked_sub(first.0)?).ok()?;
        Some(self.segments.get(at)?.end)
    }

    /// The oldest live segment.
    pub(crate) fn oldest(&self) -> SegmentSequence {
        self.segments.front().expect("a log has a segment").sequence
    }

    /// The tail segment.
    fn newest(&self) -> SegmentSequence {
        self.segments.back().expect("a log has a segment").sequence
    }

    /// Number of live segments.
    pub(crate) fn segments_count(&self) -> u64 {
        self.segments.len() as u64
    }

    /// Number of leading segments that hold no needed entries, excluding the tail.
    pub(crate) fn retired_count(&self) -> usize {
        let count = *self.retired_count.get_or_init(|| self.count_retired());
        debug_assert_eq!(count, self.count_retired(), "the cached count is stale");
        count
    }

    fn count_retired(&self) -> usize {
        let written = self.segments.len() - 1;
        self.segments.iter().take(written).take_while(|segment| !self.holds_needed_entries(segment)).count()
    }

    /// The oldest segment that holds a needed entry or the newest record of a carried kind.
    pub(crate) fn oldest_needed(&self) -> SegmentSequence {
        let carried =
            self.carried_records().filter_map(|carried| carried.placed).map(|(segment, _)| segment).min();
        let entries = self.segments[self.retired_count()].sequence;
        carried.map_or(entries, |segment| segment.min(entries))
    }

    /// Encodes every carried record whose newest copy is in `segment` or earlier. Returns their count.
    pub(crate) fn encode_carried(&self, segment: SegmentSequence, out: &mut Vec<u8>) -> u32 {
        let mut count = 0;
        for (&cell, cell_index) in &self.cells {
            for (kind, carried) in CARRIED_KINDS.into_iter().zip(&cell_index.carried) {
                if carried.is_present && carried.placed.is_some_and(|(placed, _)| placed <= segment) {
                    let record = Record {
                        cell,
                        kind,
                        term: carried.term,
                        index: carried.index,
                        payload: &carried.payload,
                    };
                    record.encode(out);
                    count += 1;
                }
            }
        }
        count
    }

    /// Clears the positions of the records that [`Catalog::encode_carried`] restaged.
    pub(crate) fn unplace_carried(&mut self, segment: SegmentSequence) {
        for carried in self.cells.values_mut().flat_map(|cell| &mut cell.carried) {
            if carried.placed.is_some_and(|(placed, _)| placed <= segment) {
                carried.placed = None;
            }
        }
    }

    /// Whether the newest copy of every carried record is durable in a segment after `segment`.
    pub(crate) fn is_carried_past(&self, segment: SegmentSequence, durable: Lsn) -> bool {
        self.carried_records()
            .all(|carried| carried.placed.is_some_and(|(placed, lsn)| placed > segment && lsn <= durable))
    }

    /// Removes the oldest segment from the index. Returns whether that dropped a previous snapshot.
    pub(crate) fn drop_oldest(&mut self) -> bool {
        assert!(self.retired_count() > 0, "only retired segments can be dropped");
        self.retired_count.take();
        let dropped = self.segments.pop_front().expect("a retired segment is live");
        let first_lsn = self.segments.front().expect("the tail segment is never dropped").first_lsn;
        let mut dropped_snapshot = false;
        for (owner, cell) in &mut self.cells {
            while cell.points.front().is_some_and(|point| point.position.segment == dropped.sequence) {
                cell.points.pop_front();
            }
            cell.truncations.retain(|cut| cut.lsn >= first_lsn);
            let last_dropped = dropped.last_entries.iter().find(|last| last.cell == *owner);
            let Some(last_dropped) = last_dropped.map(|last| last.index) else {
                continue;
            };
            cell.entries = cell.entries.and_then(|(first, last)| {
                let first = first.max(last_dropped.next());
                (first <= last).then_some((first, last))
            });
            dropped_snapshot |= cell.retained.drop_previous_if_compacted(cell.entries);
        }
        dropped_snapshot
    }

    fn carried_records(&self) -> impl Iterator<Item = &CarriedRecord> {
        self.cells.values().flat_map(|cell| &cell.carried).filter(|carried| carried.is_present)
    }

    fn holds_needed_entries(&self, segment: &SegmentIndex) -> bool {
        let age = self.newest().0 - segment.sequence.0;
        let released = |cell| self.retained(cell).released_through(age, self.snapshot_segments);
        segment.last_entries.iter().any(|last| last.index > released(last.cell))
    }
}

#[cfg(test)]
mod tests;
