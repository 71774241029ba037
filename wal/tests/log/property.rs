//! Random histories with crashes never lose, invent or reorder a record.

use std::collections::BTreeMap;

use lockstep_wal::disk::{FileName, Lane};
use lockstep_wal::layout::SNAPSHOT_WRITE_BYTES_MAX;
use lockstep_wal::{
    Lsn, ReadOutcome, RecordKind, RecoveryError, SnapshotDone, SnapshotId, SnapshotOutcome, load_snapshot,
};
use lockstep_wire::rng::Rng;
use lockstep_wire::{CellId, LogIndex, Term};

use crate::harness::{CELL, Harness, OTHER, OwnedRecord, chunks, payload};
use crate::model::{Model, fold};

const SEEDS: u32 = 40;
const STEPS: u64 = 2_600;
const CELLS: [CellId; 3] = [CELL, OTHER, CellId(11)];

struct History<'a> {
    harness: Harness,
    model: Model,
    rng: Rng,
    /// Next index per cell, tracked independently of the log.
    next: BTreeMap<CellId, u64>,
    terms: u64,
    /// Snapshots being written, with their contents.
    in_progress: BTreeMap<CellId, (SnapshotId, Vec<u8>)>,
    coverage: &'a mut Coverage,
}

/// Counts how often rare branches were reached.
#[derive(Debug, Default)]
struct Coverage(BTreeMap<&'static str, u64>);

impl Coverage {
    fn add(&mut self, branch: &'static str, count: impl Into<u64>) {
        *self.0.entry(branch).or_default() += count.into();
    }
}

impl History<'_> {
    fn append(&mut self, cell: CellId, kind: RecordKind, term: u64, index: u64, bytes: usize) {
        let payload = payload(term, self.rng.next_u64(), bytes);
        let lsn = self.harness.record(cell, kind, term, index, &payload);
        let record =
            OwnedRecord { cell, kind, term: Term(term), index: LogIndex(index), payload: payload.into() };
        self.model.records.insert(lsn, record);
    }

    fn append_random(&mut self) {
        // The last cell is mostly idle.
        let at = if self.rng.below(40) == 0 { 2 } else { self.rng.below(2) };
        let cell = CELLS[usize::try_from(at).unwrap()];
        let next = self.next.get(&cell).copied().unwrap_or(1);
        self.terms += 1;
        match self.rng.below(12) {
            0 => self.append(cell, RecordKind::HardState, self.terms, 0, 24),
            1 => self.begin_snapshot(cell),
            2 => {
                // Only entries after the snapshot can be truncated.
                let covered = self.covered(cell);
                let index = covered + 1 + self.rng.below((next - covered).min(20));
                self.append(cell, RecordKind::Truncate, self.terms, index, 0);
                self.next.insert(cell, index.min(next));
            }
            3 if self.rng.below(10) == 0 => self.append(cell, RecordKind::Manifest, 0, 0, 300),
            _ => {
                let bytes = match self.rng.below(6) {
                    0 => 0,
                    1..=4 => self.rng.below(120_000),
                    _ => self.rng.below(3_000),
                };
                self.append(cell, RecordKind::Entry, self.terms, next, usize::try_from(bytes).unwrap());
                self.next.insert(cell, next + 1);
            }
        }
    }

    /// Index of the cell's newest snapshot, including one in progress.
    fn covered(&self, cell: CellId) -> u64 {
        let in_progress = self.in_progress.get(&cell).map_or(0, |(id, _)| id.index.0);
        self.model.newest_snapshot(cell).map_or(0, |id| id.index.0).max(in_progress)
    }

    /// Starts a snapshot at a committed entry: one that is durable and will never be truncated.
    fn begin_snapshot(&mut self, cell: CellId) {
        let durable = self.harness.log.durable();
        let cells = fold(self.model.records.range(..=durable).map(|(_, record)| record));
        let staged = self.model.records.range(Lsn(durable.0 + 1)..).map(|(_, record)| record);
        let truncation = staged.filter(|record| record.cell == cell && record.kind == RecordKind::Truncate);
        let truncation = truncation.map(|record| record.index.0).min().unwrap_or(u64::MAX);
        let Some(entries) = cells.get(&cell).map(|state| &state.entries) else { return };
        let covered = self.covered(cell);
        let last = entries.values().rev().find(|entry| entry.index.0 < truncation && entry.index.0 > covered);
        let Some(entry) = last else { return };
        let id = SnapshotId { index: entry.index, term: entry.term };
        // Some snapshots need more than one write.
        let bytes_max = if self.rng.below(8) == 0 { 2 * SNAPSHOT_WRITE_BYTES_MAX as u64 } else { 300_000 };
        let bytes = usize::try_from(self.rng.below(bytes_max)).unwrap();
        self.harness.log.begin_snapshot(cell, id);
        self.in_progress.insert(cell, (id, payload(id.term.0, id.index.0, bytes)));
        self.send_chunk(cell, 0);
    }

    fn begin_random_snapshot(&mut self) {
        let cell = CELLS[usize::try_from(self.rng.below(3)).unwrap()];
        if !self.in_progress.contains_key(&cell) {
            self.begin_snapshot(cell);
        }
    }

    fn send_chunk(&mut self, cell: CellId, chunk: u32) {
        let chunks = chunks(&self.in_progress[&cell].1);
        let at = usize::try_from(chunk).unwrap();
        self.harness.log.write_snapshot(cell, chunk, at + 1 == chunks.len(), chunks[at]);
    }

    /// Sends the next chunks and appends the records of completed snapshots.
    fn advance_snapshots(&mut self) {
        while let Some(SnapshotDone { cell, id, outcome }) = self.harness.log.poll_snapshot() {
            match outcome {
                SnapshotOutcome::Staged { chunk } => self.send_chunk(cell, chunk + 1),
                SnapshotOutcome::Complete => {
                    self.in_progress.remove(&cell);
                    self.append_snapshot_record(cell, id);
                }
                SnapshotOutcome::NotStored => unreachable!("the disk has unlimited space"),
            }
        }
    }

    fn append_snapshot_record(&mut self, cell: CellId, id: SnapshotId) {
        let lsn = self.harness.record(cell, RecordKind::Snapshot, id.term.0, id.index.0, b"");
        let previous =
            self.model.newest_snapshot(cell).unwrap_or(SnapshotId { index: LogIndex(0), term: Term(0) });
        let payload = [previous.index.0.to_le_bytes(), previous.term.0.to_le_bytes()].concat();
        let record = OwnedRecord {
            cell,
            kind: RecordKind::Snapshot,
            term: id.term,
            index: id.index,
            payload: payload.into(),
        };
        self.model.records.insert(lsn, record);
    }

    fn crash(&mut self) {
        // Usually crash with a write in flight.
        if self.rng.below(4) > 0 {
            self.append_random();
            self.harness.submit_all();
        }
        if self.rng.below(2) > 0 {
            self.harness.run_lane(Lane::Background);
        }
        let durable = self.harness.log.durable();
        let appended = self.harness.log.appended();
        self.kill_or_lose_power();
        self.coverage.add("torn", self.harness.inspect().unwrap().is_torn);
        // Also interrupt recovery up to twice.
        for _ in 0..self.rng.below(3) {
            self.harness.disk.stop_after(self.rng.below(8));
            let error = self.harness.reopen().err();
            assert!(matches!(error, None | Some(RecoveryError::Disk { .. })), "recovery failed: {error:?}");
            self.coverage.add("interrupted recovery", error.is_some());
            self.kill_or_lose_power();
        }
        let recovered =
            self.harness.reopen().unwrap_or_else(|error| panic!("recovery failed after a crash: {error}"));
        let last = self.harness.log.durable();
        let known = self.model.records.len();
        self.model.check_recovered(&recovered, last, durable);
        self.coverage.add("carried again", self.model.records.len() > known);
        self.in_progress.clear();
        self.next.clear();
        for (cell, state) in self.model.cells() {
            let covered = self.model.newest_snapshot(cell).map_or(0, |id| id.index.0);
            let last = state.entries.keys().next_back().map_or(covered, |index| index.0);
            self.next.insert(cell, last + 1);
        }
        self.check_snapshots();
        self.coverage.add("lost tails", last < appended);
        self.coverage.add("kept unacknowledged", last > durable);
    }

    /// Checks that all retained snapshots load and that no other snapshot files remain.
    fn check_snapshots(&mut self) {
        let mut retained = Vec::new();
        for cell in CELLS {
            let newest = self.model.newest_snapshot(cell);
            assert_eq!(
                self.harness.log.snapshots(cell).next(),
                newest,
                "cell {cell} has the wrong newest snapshot"
            );
            for id in self.harness.log.snapshots(cell).collect::<Vec<_>>() {
                load_snapshot(&mut self.harness.disk, cell, id, &mut |_| {}).unwrap();
                retained.push(FileName::Snapshot { cell, index: id.index });
            }
        }
        let files = self.harness.files().into_iter();
        let snapshots = files.filter(|file| {
            let is_known = |cell| self.model.records.values().any(|record| record.cell == cell);
            match *file {
                FileName::Snapshot { cell, .. } | FileName::SnapshotStaging { cell } => is_known(cell),
                _ => false,
            }
        });
        self.coverage.add("loaded snapshots", retained.len() as u64);
        retained.sort_unstable();
        assert_eq!(snapshots.collect::<Vec<_>>(), retained);
    }

    fn kill_or_lose_power(&mut self) {
        if self.rng.below(2) == 0 {
            self.harness.disk.kill(&mut self.harness.rng);
        } else {
            self.harness.disk.lose_power(&mut self.harness.rng);
        }
    }

    fn check_read(&mut self) {
        self.harness.run_until_idle();
        while self.harness.log.poll_read().is_some() {}
        let cells = self.model.cells();
        for (cell, state) in cells {
            let Some((first, last)) = self.harness.log.entries(cell) else {
                continue;
            };
            let from = first.0 + self.rng.below(last.0 - first.0 + 1);
            self.harness.log.read(cell, LogIndex(from), last, usize::MAX).unwrap();
            self.harness.run_until_idle();
            let done = self.harness.log.poll_read().unwrap();
            let ReadOutcome::Entries(entries) = done.outcome else {
                panic!("entries that are in the log can be read");
            };
            assert_eq!(entries.len() as u64, last.0 - from + 1, "all requested entries are read");
            for entry in entries {
                let expected = &state.entries[&entry.index];
                assert_eq!((entry.term, &*entry.payload), (expected.term, &*expected.payload));
            }
        }
    }
}

fn run(seed: u64, coverage: &mut Coverage) {
    let harness = Harness::new(seed);
    let mut history = History {
        harness,
        model: Model::default(),
        rng: Rng::new(seed ^ 0x5eed),
        next: BTreeMap::new(),
        terms: 0,
        in_progress: BTreeMap::new(),
        coverage,
    };
    let crash_every = 20 + history.rng.below(150);
    for _ in 0..STEPS {
        match history.rng.below(crash_every) {
            0 => history.crash(),
            1 => history.check_read(),
            step if step % 7 == 2 => history.advance_snapshots(),
            step if step % 7 == 4 => history.begin_random_snapshot(),
            step if step % 2 == 0 => history.append_random(),
            _ => history.harness.step_randomly(&mut history.rng),
        }
        assert_eq!(history.harness.log.failure(), None);
        assert!(history.harness.log.durable() <= history.harness.log.appended());
    }
    history.harness.run_until_idle();
    assert_eq!(history.harness.log.durable(), history.harness.log.appended());
    history.crash();
    let found = history.harness.inspect().unwrap();
    history.coverage.add("rotations", found.newest.0 - 1);
    history.coverage.add("recycled segments", found.oldest.0 - 1);
}

#[test]
fn random_histories_with_crashes_never_lose_invent_or_reorder_a_record() {
    let mut coverage = Coverage::default();
    for seed in lockstep_cases::seeds(SEEDS) {
        println!("seed {seed}");
        run(seed, &mut coverage);
    }
    assert!(
        coverage.0.values().all(|count| *count > u64::from(SEEDS)) || !lockstep_cases::checks_coverage(),
        "the histories miss a rare branch: {coverage:?}"
    );
}
