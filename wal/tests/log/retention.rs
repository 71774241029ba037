//! Tests of snapshot retention and the log size bound.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use lockstep_wal::RecordKind;
use lockstep_wal::disk::{FileName, Lane};
use lockstep_wal::layout::{
    LIVE_SEGMENTS_MAX, SEGMENT_BYTES_MIN, SNAPSHOT_FILES_MAX, SNAPSHOT_SEGMENTS, SPARE_SEGMENTS,
    UNCOVERED_ENTRIES_MAX,
};
use lockstep_wal::{SnapshotDone, SnapshotOutcome};
use lockstep_wire::rng::Rng;
use lockstep_wire::{CellId, LogIndex};

use crate::harness::{CELL, Harness, OTHER, payload, snapshot_id};

/// Appends entries until the log has rotated `segments` times. Returns the next index.
fn fill_segments(harness: &mut Harness, cell: CellId, from: u64, segments: u64) -> u64 {
    let until = harness.inspect().unwrap().newest.0 + segments;
    let mut index = from;
    while harness.inspect().unwrap().newest.0 < until {
        harness.entries(cell, 1, index..=index, 60_000);
        index += 1;
    }
    index
}

#[test]
fn entries_after_previous_snapshot_are_retained() {
    let mut harness = Harness::new(1);
    harness.entries(CELL, 1, 1..=12, 60_000);
    harness.snapshot(CELL, 1, 12);
    harness.entries(CELL, 1, 13..=20, 60_000);
    harness.snapshot(CELL, 1, 20);
    // Rotation triggers recycling.
    let next = fill_segments(&mut harness, CELL, 21, 1);
    for _ in 0..2 {
        let older = snapshot_id(1, 12);
        assert_eq!(harness.log.snapshots(CELL).collect::<Vec<_>>(), [snapshot_id(1, 20), older]);
        assert_eq!(harness.load(CELL, older), Ok(payload(1, 12, 100)));
        let (first, last) = harness.log.entries(CELL).unwrap();
        assert!(
            first > LogIndex(1) && first <= LogIndex(13) && last.next() == LogIndex(next),
            "{first} to {last}"
        );
        harness.power_cycle();
    }
}

#[test]
fn nothing_is_released_before_snapshot_record_is_durable() {
    let mut harness = Harness::new(1);
    let next = fill_segments(&mut harness, CELL, 1, 2 * SNAPSHOT_SEGMENTS + 2);
    harness.snapshot(CELL, 1, next - 1);
    // Submit the commit without completing it.
    harness.submit_all();
    assert_eq!(harness.log.entries(CELL), Some((LogIndex(1), LogIndex(next - 1))));
    assert_eq!(harness.log.snapshots(CELL).next(), None);
    harness.run_until_idle();
    fill_segments(&mut harness, CELL, next, 1);
    assert!(harness.log.entries(CELL).unwrap().0 > LogIndex(1));
}

#[test]
fn staged_truncation_releases_nothing() {
    let mut harness = Harness::new(1);
    // Put uncovered entries in the first segments.
    harness.entries(CELL, 1, 1..=6, 100);
    let next = fill_segments(&mut harness, OTHER, 1, 1);
    harness.entries(CELL, 1, 7..=9, 100);
    let next = fill_segments(&mut harness, OTHER, next, 2 * SNAPSHOT_SEGMENTS + 1);
    harness.snapshot(OTHER, 1, next - 1);
    harness.snapshot(CELL, 1, 4);
    harness.run_until_idle();
    assert_eq!(harness.snapshot_due(), Some(CELL));
    // Stage several segments' worth of batches before the truncation.
    for index in next..next + 12 {
        harness.entry(OTHER, 1, index, &[7; 120_000]);
    }
    harness.record(CELL, RecordKind::Truncate, 2, 5, b"");
    let last = harness.entry(CELL, 2, 5, b"in its place");
    let mut crashes = 0;
    while harness.log.durable() < last {
        harness.submit_all();
        for seed in lockstep_cases::seeds(4) {
            let mut crashed = harness.fork(seed);
            let recovered = crashed.power_cycle();
            let is_truncated = recovered.last().is_some_and(|(lsn, _)| *lsn >= last);
            let found = crashed.log.entries(CELL).unwrap();
            assert!(found.0 <= LogIndex(5), "{found:?}");
            assert_eq!(found.1, LogIndex(if is_truncated { 5 } else { 9 }));
            crashes += 1;
        }
        // Complete background operations before the next commit.
        let ops: Vec<_> = harness.disk.pending().collect();
        let (ticket, _) = ops.iter().find(|(_, op)| op.lane != Lane::Commit).or(ops.first()).unwrap();
        harness.complete(*ticket);
    }
    assert!(crashes > 10 * lockstep_cases::count(4), "{crashes} crashes");
}

#[test]
fn idle_cell_drops_previous_snapshot_to_free_segments() {
    let mut harness = Harness::new(1);
    harness.entries(OTHER, 1, 1..=9, 100);
    harness.snapshot(OTHER, 1, 4);
    harness.snapshot(OTHER, 1, 8);
    harness.run_until_idle();
    assert_eq!(harness.log.snapshots(OTHER).count(), 2);
    let mut next = 1;
    while harness.inspect().unwrap().newest.0 <= 2 * SNAPSHOT_SEGMENTS + 3 {
        next = fill_segments(&mut harness, CELL, next, 1);
        harness.snapshot(CELL, 1, next - 1);
        harness.run_until_idle();
        if harness.snapshot_due() == Some(OTHER) {
            harness.snapshot(OTHER, 1, 9);
            harness.run_until_idle();
        }
    }
    assert_eq!(harness.snapshot_due(), None);
    assert_eq!(harness.log.entries(OTHER), None);
    for _ in 0..2 {
        assert_eq!(harness.log.snapshots(OTHER).collect::<Vec<_>>(), [snapshot_id(1, 9)]);
        let files = harness.files().into_iter();
        let left: Vec<_> =
            files.filter(|file| matches!(file, FileName::Snapshot { cell: OTHER, .. })).collect();
        assert_eq!(left, [FileName::Snapshot { cell: OTHER, index: LogIndex(9) }]);
        harness.power_cycle();
    }
    harness.entries(OTHER, 2, 10..=12, 100);
    harness.power_cycle();
    assert_eq!(harness.log.entries(OTHER), Some((LogIndex(10), LogIndex(12))));
}

/// Fills `segments` segments, taking a snapshot of `cell` after each.
fn fill_covered_segments(harness: &mut Harness, cell: CellId, mut next: u64, segments: u64) -> u64 {
    for _ in 0..segments {
        next = fill_segments(harness, cell, next, 1);
        harness.snapshot(cell, 1, next - 1);
        harness.run_until_idle();
    }
    next
}

/// A cell with eight entries and two snapshots, the newest of which is marked as damaged.
fn with_damaged_snapshot() -> Harness {
    let mut harness = Harness::new(1);
    for last in [4, 8] {
        harness.entries(CELL, 1, last - 3..=last, 100);
        harness.snapshot(CELL, 1, last);
    }
    harness.run_until_idle();
    assert_eq!(harness.snapshot_due(), None);
    harness.log.mark_snapshot_damaged(CELL, snapshot_id(1, 8));
    harness
}

#[test]
fn damaged_snapshot_releases_nothing() {
    let mut harness = with_damaged_snapshot();
    let next = fill_covered_segments(&mut harness, OTHER, 1, 2 * SNAPSHOT_SEGMENTS + 4);
    harness.power_cycle();
    assert_eq!(harness.log.entries(CELL), Some((LogIndex(1), LogIndex(8))));
    assert_eq!(harness.load(CELL, snapshot_id(1, 4)), Ok(payload(1, 4, 100)));
    harness.log.mark_snapshot_damaged(CELL, snapshot_id(1, 8));
    harness.snapshot(CELL, 1, 8);
    fill_covered_segments(&mut harness, OTHER, next, 1);
    assert_eq!(harness.log.entries(CELL), None, "the rewritten snapshot releases the entries");
}

#[test]
fn entries_are_retained_if_both_snapshots_are_damaged() {
    let mut harness = with_damaged_snapshot();
    harness.log.mark_snapshot_damaged(CELL, snapshot_id(1, 4));
    fill_covered_segments(&mut harness, OTHER, 1, 2 * SNAPSHOT_SEGMENTS + 4);
    assert_eq!(harness.log.entries(CELL), Some((LogIndex(1), LogIndex(8))));
}

#[test]
fn replacing_damaged_snapshot_retains_the_previous_one() {
    let mut harness = with_damaged_snapshot();
    assert_eq!(harness.log.snapshots_due(UNCOVERED_ENTRIES_MAX).collect::<Vec<_>>(), [CELL]);
    harness.entries(CELL, 1, 9..=11, 100);
    harness.log.begin_snapshot(CELL, snapshot_id(1, 11));
    assert_eq!(harness.snapshot_due(), None);
    harness.snapshot(CELL, 1, 11);
    harness.run_until_idle();
    assert_eq!(harness.snapshot_due(), None);
    for _ in 0..2 {
        let kept = [snapshot_id(1, 11), snapshot_id(1, 4)];
        assert_eq!(harness.log.snapshots(CELL).collect::<Vec<_>>(), kept);
        let left = harness.snapshot_files();
        assert_eq!(left, [4, 11].map(|index| FileName::Snapshot { cell: CELL, index: LogIndex(index) }));
        harness.power_cycle();
    }
}

#[test]
fn corrupt_chunk_read_makes_snapshot_due() {
    let mut harness = Harness::new(1);
    harness.entries(CELL, 1, 1..=8, 100);
    harness.snapshot(CELL, 1, 8);
    harness.run_until_idle();
    fill_covered_segments(&mut harness, OTHER, 1, 2 * SNAPSHOT_SEGMENTS + 4);
    assert_eq!((harness.log.entries(CELL), harness.snapshot_due()), (None, None));
    harness.disk.corrupt(FileName::Snapshot { cell: CELL, index: LogIndex(8) }, 77, 1);
    harness.log.read_snapshot(CELL, snapshot_id(1, 8), 0).unwrap();
    harness.run_until_idle();
    assert_eq!(harness.snapshot_due(), Some(CELL));
    harness.entries(CELL, 1, 9..=10, 100);
    harness.log.begin_snapshot(OTHER, snapshot_id(1, 1));
    let used: Vec<_> = harness.log.snapshot_budgets_used(5).collect();
    assert_eq!(used, [(OTHER, 0)], "compacted entries do not use the budget");
    harness.snapshot(CELL, 1, 8);
    harness.run_until_idle();
    assert_eq!(harness.snapshot_due(), None);
    assert_eq!(harness.load(CELL, snapshot_id(1, 8)), Ok(payload(1, 8, 100)));
}

#[test]
fn old_uncovered_entry_makes_snapshot_due_until_started() {
    let mut harness = Harness::new(1);
    harness.entries(OTHER, 1, 1..=1, 100);
    let next = fill_segments(&mut harness, CELL, 1, SNAPSHOT_SEGMENTS - 1);
    assert_eq!(harness.snapshot_due(), None);
    fill_segments(&mut harness, CELL, next, 1);
    assert_eq!(harness.snapshot_due(), Some(OTHER), "the cell with the oldest entry comes first");
    harness.log.begin_snapshot(OTHER, snapshot_id(1, 1));
    harness.log.begin_snapshot(CELL, snapshot_id(1, next - 1));
    assert_eq!(harness.snapshot_due(), None);
    harness.log.abandon_snapshot(OTHER);
    assert_eq!(harness.snapshot_due(), Some(OTHER));
}

#[test]
fn largest_cell_is_due_when_entry_limit_is_exceeded() {
    let mut harness = Harness::new(1);
    let half = 1_000;
    let entries_max = 2 * half;
    let append = |harness: &mut Harness, cell, indexes: RangeInclusive<u64>| {
        for index in indexes {
            harness.entry(cell, 1, index, b"small");
        }
        harness.run_until_idle();
    };
    append(&mut harness, CELL, 1..=half + 1);
    append(&mut harness, OTHER, 1..=half - 1);
    assert_eq!(harness.log.snapshots_due(entries_max).next(), None);
    append(&mut harness, OTHER, half..=half);
    assert_eq!(
        harness.log.snapshots_due(entries_max).collect::<Vec<_>>(),
        [CELL],
        "only the largest cell is due"
    );
    harness.log.begin_snapshot(CELL, snapshot_id(1, half + 1));
    assert_eq!(harness.log.snapshots_due(entries_max).next(), None);
    append(&mut harness, OTHER, half + 1..=2 * half);
    append(&mut harness, CELL, half + 2..=half + 2);
    assert_eq!(
        harness.log.snapshots_due(entries_max).collect::<Vec<_>>(),
        [OTHER],
        "a snapshot in progress covers its entries"
    );
    let used = |harness: &Harness| harness.log.snapshot_budgets_used(entries_max).collect::<Vec<_>>();
    let beyond = 3 * half + 2 - entries_max;
    assert_eq!(
        used(&harness),
        [(CELL, 1_000_000 * beyond / entries_max)],
        "the budget is another entries_max entries"
    );
    harness.power_cycle();
    assert_eq!(harness.log.snapshots_due(entries_max).next(), Some(OTHER), "recovered entries are counted");
    append(&mut harness, CELL, half + 3..=entries_max + 2);
    append(&mut harness, OTHER, entries_max + 1..=entries_max + 1);
    assert_eq!(
        harness.log.snapshots_due(entries_max).collect::<Vec<_>>(),
        [CELL, OTHER],
        "one is not enough"
    );
    harness.entry(OTHER, 1, entries_max + 2, b"only staged");
    assert_eq!(
        harness.log.snapshots_due(entries_max).collect::<Vec<_>>(),
        [CELL, OTHER],
        "staged entries are not counted"
    );
}

#[test]
fn snapshot_budget_is_consumed_as_log_grows() {
    let mut harness = Harness::new(1);
    harness.entries(CELL, 1, 1..=1, 100);
    let next = fill_segments(&mut harness, OTHER, 1, SNAPSHOT_SEGMENTS - 1);
    harness.log.begin_snapshot(CELL, snapshot_id(1, 1));
    let used =
        |harness: &Harness| harness.log.snapshot_budgets_used(UNCOVERED_ENTRIES_MAX).collect::<Vec<_>>();
    assert_eq!(used(&harness), [(CELL, 0)], "none is due");
    let mut next = fill_segments(&mut harness, OTHER, next, 1);
    let mut before = 0;
    for segments in 1..=SNAPSHOT_SEGMENTS {
        let until = segments * 1_000_000 / SNAPSHOT_SEGMENTS;
        let [(CELL, after)] = used(&harness)[..] else { panic!("{:?}", used(&harness)) };
        assert!(after > before && after < until, "{before}, {after}, {until}");
        harness.entries(OTHER, 1, next..=next, 60_000);
        let [(CELL, more)] = used(&harness)[..] else { panic!("{:?}", used(&harness)) };
        assert!(more > after, "entries of any cell use the budget");
        next = fill_segments(&mut harness, OTHER, next + 1, 1);
        let [(CELL, then)] = used(&harness)[..] else { panic!("{:?}", used(&harness)) };
        assert!(then >= until, "{then} of {until}");
        before = more;
    }
    // Once the snapshot is recorded, the next one starts with a full budget.
    harness.log.write_snapshot(CELL, 0, true, b"state");
    harness.run_until_idle();
    harness.record(CELL, RecordKind::Snapshot, 1, 1, b"");
    harness.run_until_idle();
    assert_eq!(used(&harness), []);
    harness.entries(CELL, 1, 2..=2, 100);
    harness.log.begin_snapshot(CELL, snapshot_id(1, 2));
    assert_eq!(used(&harness), [(CELL, 0)]);
}

/// Busy and idle cells on one log. Due snapshots are started within one segment's worth of appends.
struct Workload {
    harness: Harness,
    rng: Rng,
    next: BTreeMap<CellId, u64>,
    /// Total bytes appended. `due` holds each cell's snapshot deadline in the same unit.
    appended: u64,
    due: BTreeMap<CellId, u64>,
    writing: BTreeMap<CellId, u64>,
    live_max: u64,
}

impl Workload {
    fn append(&mut self, cell: CellId) {
        let index = self.next[&cell];
        let bytes = usize::try_from(self.rng.below(50_000)).unwrap();
        self.harness.entry(cell, 1, index, &payload(1, index, bytes));
        self.next.insert(cell, index + 1);
        self.appended += bytes as u64;
    }

    fn take_due_snapshots(&mut self) {
        let due = self.harness.snapshot_due();
        if let Some(cell) = due {
            let within = self.rng.below(SEGMENT_BYTES_MIN);
            let due = *self.due.entry(cell).or_insert(self.appended + within);
            if due <= self.appended {
                self.due.remove(&cell);
                let durable = self.harness.log.entries(cell).unwrap().1.0;
                self.harness.log.begin_snapshot(cell, snapshot_id(1, durable));
                self.harness.log.write_snapshot(cell, 0, true, b"state");
                self.writing.insert(cell, durable);
                // Check the remaining cells now, so that this one does not delay them.
                self.take_due_snapshots();
            }
        }
        while let Some(SnapshotDone { cell, outcome, .. }) = self.harness.log.poll_snapshot() {
            assert_eq!(outcome, SnapshotOutcome::Complete);
            let index = self.writing.remove(&cell).unwrap();
            self.harness.record(cell, RecordKind::Snapshot, 1, index, b"");
        }
    }

    /// Completes operations in random order until all appended records are durable.
    fn drive(&mut self) {
        while self.harness.log.durable() < self.harness.log.appended() {
            self.harness.step_randomly(&mut self.rng);
        }
        assert_eq!(self.harness.log.failure(), None);
    }

    fn check(&mut self) {
        let files = self.harness.files();
        let segments = files.iter().filter(|file| matches!(file, FileName::Segment { .. })).count() as u64;
        assert!(segments <= LIVE_SEGMENTS_MAX + 1, "{segments} segments");
        for owner in self.next.keys() {
            let snapshots = files.iter().filter(|file| match file {
                FileName::Snapshot { cell, .. } | FileName::SnapshotStaging { cell } => cell == owner,
                _ => false,
            });
            assert!(snapshots.count() <= SNAPSHOT_FILES_MAX);
        }
        let live = segments.saturating_sub(self.harness.log.spare_segments() as u64);
        self.live_max = self.live_max.max(live);
        assert!(live <= LIVE_SEGMENTS_MAX, "{live} live segments");
    }
}

fn run_workload(seed: u64) -> u64 {
    let mut rng = Rng::new(seed ^ 0xf1ee7);
    let cells: Vec<CellId> = (0..2 + rng.below(6)).map(|cell| CellId(u16::try_from(cell).unwrap())).collect();
    let mut workload = Workload {
        harness: Harness::new(seed),
        next: cells.iter().map(|cell| (*cell, 1)).collect(),
        rng,
        appended: 0,
        due: BTreeMap::new(),
        writing: BTreeMap::new(),
        live_max: 0,
    };
    while workload.appended < 30 * SEGMENT_BYTES_MIN {
        // The first cell is busy. The others append occasionally, or only at the start.
        let at = usize::try_from(workload.rng.below(cells.len() as u64)).unwrap();
        let is_idle = at % 2 == 1 && workload.appended > SEGMENT_BYTES_MIN;
        let cell = if is_idle || workload.rng.below(4) > 0 { cells[0] } else { cells[at] };
        workload.append(cell);
        workload.take_due_snapshots();
        workload.drive();
        workload.check();
        if workload.rng.below(60) == 0 {
            workload.harness.power_cycle();
            workload.writing.clear();
        }
    }
    workload.harness.run_until_idle();
    let found = workload.harness.inspect().unwrap();
    let live = found.newest.0 - found.oldest.0 + 1;
    assert!(
        live + SPARE_SEGMENTS as u64 <= LIVE_SEGMENTS_MAX,
        "idle cells must not pin segments: {live} live"
    );
    workload.live_max
}

#[test]
fn log_stays_within_size_bound() {
    let mut live_max = 0;
    for seed in lockstep_cases::seeds(40) {
        let outcome = std::panic::catch_unwind(|| run_workload(seed));
        live_max = live_max.max(outcome.unwrap_or_else(|_| panic!("seed {seed} fails")));
    }
    assert!(
        live_max > 2 * SNAPSHOT_SEGMENTS + 1 || !lockstep_cases::checks_coverage(),
        "the workload never approached the bound: {live_max}"
    );
}
