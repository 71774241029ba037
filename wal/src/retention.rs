//! Retention policy for snapshots and entries.
//!
//! A snapshot takes effect only when its snapshot record is durable, and nothing is released before then. The
//! log retains the two newest snapshots and all entries after the older one. This provides a fallback, and
//! lets a briefly absent follower catch up without a snapshot. Until there are two, the start of the log acts
//! as the older snapshot.
//!
//! In segments far older than the tail, entries covered by the newest snapshot are released too, so that an
//! idle cell cannot pin old segments. A snapshot that is known to be damaged releases nothing. See `layout`
//! for the resulting size bound.

use lockstep_wire::mutant;
use lockstep_wire::{CellId, LogIndex, SnapshotId, Term};

use crate::bytes::get_u64;
use crate::catalog::Position;
use crate::layout::{SNAPSHOT_SEGMENTS, SPARE_SEGMENTS};
use crate::log::Log;
use crate::record::Record;

/// Payload size of a snapshot record.
pub(crate) const SNAPSHOT_RECORD_BYTES: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SnapshotRecord {
    pub(crate) id: SnapshotId,
    /// Lets recovery find the previous snapshot even after the segment with its record is recycled.
    pub(crate) previous: Option<SnapshotId>,
}

impl SnapshotRecord {
    pub(crate) fn payload(&self) -> [u8; SNAPSHOT_RECORD_BYTES] {
        let mut bytes = [0; SNAPSHOT_RECORD_BYTES];
        if let Some(previous) = self.previous {
            bytes[..8].copy_from_slice(&previous.index.0.to_le_bytes());
            bytes[8..].copy_from_slice(&previous.term.0.to_le_bytes());
        }
        bytes
    }

    /// Returns `None` if the record is malformed.
    pub(crate) fn decode(record: &Record<'_>) -> Option<SnapshotRecord> {
        let id = SnapshotId { index: record.index, term: record.term };
        if record.payload.len() != SNAPSHOT_RECORD_BYTES {
            return None;
        }
        let previous = SnapshotId {
            index: LogIndex(get_u64(record.payload, 0)),
            term: Term(get_u64(record.payload, 8)),
        };
        let previous = (previous != SnapshotId { index: LogIndex(0), term: Term(0) }).then_some(previous);
        previous.is_none_or(|previous| previous.index < id.index).then_some(SnapshotRecord { id, previous })
    }
}

/// A cell's retained snapshots. Both have durable records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RetainedSnapshots {
    pub(crate) newest: Option<SnapshotId>,
    /// Retained only while the log has all entries between it and `newest`.
    pub(crate) previous: Option<SnapshotId>,
    /// If set, recovery depends on `previous` and the log until the next snapshot takes effect.
    pub(crate) is_newest_damaged: bool,
}

impl RetainedSnapshots {
    pub(crate) fn newest_first(self) -> impl Iterator<Item = SnapshotId> {
        self.newest.into_iter().chain(self.previous)
    }

    /// The newest snapshot that is not known to be damaged.
    pub(crate) fn newest_good(self) -> Option<SnapshotId> {
        if self.is_newest_damaged { self.previous } else { self.newest }
    }

    pub(crate) fn contains(&self, index: LogIndex) -> bool {
        [self.newest, self.previous].into_iter().flatten().any(|id| id.index == index)
    }

    /// The highest index that is no longer needed in a segment `segment_age` older than the tail, given a
    /// snapshot interval of `snapshot_segments`.
    pub(crate) fn released_through(&self, segment_age: u64, snapshot_segments: u64) -> LogIndex {
        mutant!(RecycleUncoveredEntries, {
            if self.newest.is_some() {
                return LogIndex(u64::MAX);
            }
        });
        let id = if segment_age > 2 * snapshot_segments { self.newest_good() } else { self.previous };
        id.map_or(LogIndex(0), |id| id.index)
    }

    /// Drops the previous snapshot if the log cannot be replayed from it to the newest. Returns whether it
    /// was dropped.
    pub(crate) fn drop_previous_if_compacted(&mut self, entries: Option<(LogIndex, LogIndex)>) -> bool {
        let is_replayable = self.previous.zip(self.newest).is_some_and(|(previous, newest)| {
            entries.is_some_and(|(first, last)| first <= previous.index.next() && newest.index <= last)
        });
        !is_replayable && self.previous.take().is_some()
    }
}

/// Segments used in addition to the `2S` sealed ones: the tail, the spares, and one retired segment per
/// spare.
const OVERHEAD_SEGMENTS: u64 = 1 + 2 * SPARE_SEGMENTS as u64;

/// Disk space per shard, in segments, below which snapshots are taken more often. Half of it is for snapshot
/// files.
pub const RECOMMENDED_SEGMENTS: u64 = 2 * (2 * SNAPSHOT_SEGMENTS + OVERHEAD_SEGMENTS);

/// The snapshot interval for a shard whose total disk space is `segments` segments.
fn snapshot_segments(segments: u64) -> u64 {
    let log = (segments / 2).saturating_sub(OVERHEAD_SEGMENTS);
    (log / 2).clamp(1, SNAPSHOT_SEGMENTS)
}

impl Log {
    /// Adapts the snapshot interval to the free disk space.
    pub(crate) fn update_snapshot_interval(&mut self, free_bytes: u64) {
        let share = free_bytes / u64::from(self.superblock.shards) / self.superblock.segment_bytes;
        let segments =
            if self.is_allocation_blocked() { 0 } else { snapshot_segments(self.segments() + share) };
        self.catalog.set_snapshot_segments(segments);
    }

    /// Number of live and spare segments.
    pub(crate) fn segments(&self) -> u64 {
        self.catalog.segments_count() + self.spare_segments() as u64
    }

    /// The current snapshot interval (`S` in `layout`).
    fn snapshot_segments(&self) -> u64 {
        self.catalog.snapshot_segments().max(1)
    }

    /// Returns up to two retained snapshots of a cell, newest first. The older one is included only if the
    /// log has all entries after it. Use [`load_snapshot`](crate::load_snapshot) to verify the files.
    pub fn snapshots(&self, cell: CellId) -> impl Iterator<Item = SnapshotId> + use<> {
        self.catalog.retained(cell).newest_first()
    }

    /// Reports an unreadable snapshot file of a cell that still has its state, either in memory or from an
    /// older snapshot and the log. The log stops relying on the file. If it is the newest snapshot, a new one
    /// becomes due.
    pub fn mark_snapshot_damaged(&mut self, cell: CellId, damaged: SnapshotId) {
        self.catalog.mark_damaged(cell, damaged);
    }

    /// Returns the cells that should take a snapshot now, possibly with duplicates. A cell is due if:
    ///
    /// - its newest snapshot is damaged;
    /// - it has uncovered entries at least `SNAPSHOT_SEGMENTS` (fewer on a small disk) before the tail; or
    /// - the shard has more than `uncovered_max` uncovered entries, and the cell is among those with the
    ///   most.
    ///
    /// A snapshot in progress counts as covering its entries. The log stays within `LIVE_SEGMENTS_MAX` if
    /// each snapshot record is durable within another `SNAPSHOT_SEGMENTS` segments.
    pub fn snapshots_due(&self, uncovered_max: u64) -> impl Iterator<Item = CellId> + '_ {
        let old = self.catalog.last_entries_older_than(self.snapshot_segments());
        let old =
            old.filter_map(|last| (last.index > self.covered_or_pending(last.cell)).then_some(last.cell));
        let damaged =
            self.catalog.cells().filter(|cell| self.covered_or_pending(*cell) < self.snapshot_index(*cell));
        damaged.chain(old).chain(self.most_uncovered(uncovered_max))
    }

    /// The cells with the most uncovered entries, as many as needed to bring the total down to
    /// `uncovered_max`.
    fn most_uncovered(&self, uncovered_max: u64) -> impl Iterator<Item = CellId> + use<> {
        let uncovered = || {
            self.catalog.cells().map(|cell| (self.entries_after(cell, self.covered_or_pending(cell)), cell))
        };
        let mut left: u64 = uncovered().map(|(entries, _)| entries).sum();
        // This is a hot path, so allocate only when the limit is exceeded.
        let mut candidates: Vec<(u64, CellId)> = Vec::new();
        if left > uncovered_max {
            candidates.extend(uncovered());
            candidates.sort_unstable();
        }
        std::iter::from_fn(move || {
            let (entries, cell) = candidates.pop().filter(|_| left > uncovered_max)?;
            left -= entries;
            Some(cell)
        })
    }

    /// For each snapshot in progress, returns the cell and the used fraction of its budget, in parts per
    /// million. Above 1,000,000, the snapshot is overdue.
    ///
    /// The budget is the log growth allowed after the snapshot became due: `SNAPSHOT_SEGMENTS` segments or
    /// `uncovered_max` entries, whichever runs out first.
    pub fn snapshot_budgets_used(&self, uncovered_max: u64) -> impl Iterator<Item = (CellId, u64)> + '_ {
        let mut in_progress = self.snapshots.in_progress().peekable();
        let entry_budget_used =
            if in_progress.peek().is_some() { self.entry_budget_used(uncovered_max) } else { 0 };
        in_progress.map(move |cell| (cell, self.segment_budget_used(cell).max(entry_budget_used)))
    }

    fn segment_budget_used(&self, cell: CellId) -> u64 {
        let snapshot_segments = self.snapshot_segments();
        let mut old = self.catalog.last_entries_older_than(snapshot_segments);
        // Segments are in order, so the first match is the oldest.
        let pinned = old.find(|last| last.cell == cell && last.index > self.covered(cell));
        let Some(pinned) = pinned else { return 0 };
        let segment_bytes = self.superblock.segment_bytes;
        let Position { segment, offset } = self.tail.position;
        let segments = segment.0 - pinned.segment.0 - snapshot_segments;
        (segments * segment_bytes + offset) * 1_000_000 / (snapshot_segments * segment_bytes)
    }

    fn entry_budget_used(&self, uncovered_max: u64) -> u64 {
        let uncovered = self.catalog.cells().map(|cell| self.entries_after(cell, self.covered(cell)));
        let excess = uncovered.sum::<u64>().saturating_sub(uncovered_max);
        excess * 1_000_000 / uncovered_max
    }

    fn snapshot_index(&self, cell: CellId) -> LogIndex {
        self.catalog.newest_snapshot_record(cell).map_or(LogIndex(0), |record| record.id.index)
    }

    /// Index of the newest recorded snapshot that is not known to be damaged.
    fn covered(&self, cell: CellId) -> LogIndex {
        self.catalog.newest_good(cell).map_or(LogIndex(0), |id| id.index)
    }

    /// Like `covered`, but includes snapshots that are being written or await their record.
    fn covered_or_pending(&self, cell: CellId) -> LogIndex {
        let unrecorded = self.snapshots.newest_unrecorded(cell, self.snapshot_index(cell));
        unrecorded.unwrap_or(LogIndex(0)).max(self.covered(cell))
    }

    /// Counts the entries after `index` that have a disk position. Staged entries cannot be applied or
    /// covered yet.
    fn entries_after(&self, cell: CellId, index: LogIndex) -> u64 {
        let before = self.entries(cell).map_or(index, |(first, _)| index.max(first.prev()));
        self.catalog.last_placed(cell).map_or(0, |last| last.0.saturating_sub(before.0))
    }
}
