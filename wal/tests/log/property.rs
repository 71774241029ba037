//! Random histories with crashes never lose, invent or reorder a record.

use std::collections::BTreeMap;

use lockstep_wal::disk::{FileName, Lane, StorageRead};
use lockstep_wal::layout::SNAPSHOT_WRITE_BYTES_MAX;
use lockstep_wal::{
    Lsn, ReadOutcome, RecordKind, RecoveryError, SnapshotDone, SnapshotId, SnapshotOutcome, load_snapshot,
};
use lockstep_wire::rng::Rng;
use lockstep_wire::{CellId, LogIndex, Term};

use crate::harness::{CELL, Harness, OTHER, OwnedRecord, chunks, payload};
use crate::model::{Model, fold};

const SEEDS: u64 = 40;
const STEPS: u64 = 2_600;
const CELLS: [CellId; 3] = [CELL, OTHER, CellId(11)];

struct History {
    harness: Harness,
    model: Model,
    rng: Rng,
    /// Next index per cell, tracked independently of the log.
    next: BTreeMap<CellId, u64>,
    terms: u64,
    /// Snapshots being written, with their contents.
    in_progress: BTreeMap<CellId, (SnapshotId, Vec<u8>)>,
    coverage: Coverage,
}

/// Counts how often rare branches were reached.
#[derive(Debug, Default)]
struct Coverage {
    crashes: u64,
    rotations: u64,
    recycled: u64,
    torn: u64,
    lost_tails: u64,
    kept_unacknowledged: u64,
    carried_again: u64,
    interrupted_recoveries: u64,
    loaded: u64,
}

impl Coverage {
    fn add(&mut self, other: &Coverage) {
        self.crashes += other.crashes;
        self.rotations += other.rotations;
        self.recycled += other.recycled;
        self.torn += other.torn;
        self.lost_tails += other.lost_tails;
        self.kept_unacknowledged += other.kept_unacknowledged;
        self.carried_again += other.carried_again;
        self.interrupted_recoveries += other.interrupted_recoveries;
        self.loaded += other.loaded;
    }
}

impl History {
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
                SnapshotOutcome::NoSpace => unreachable!("the disk has unlimited space"),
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

    fn drive(&mut self) {
        while let Some(op) = self.harness.log.poll_op() {
            self.harness.disk.submit(&mut self.harness.log, op);
        }
        let pending: Vec<_> = self.harness.disk.pending().map(|(ticket, _)| ticket).collect();
        if !pending.is_empty() {
            let at = usize::try_from(self.rng.below(pending.len() as u64)).unwrap();
            let completion = self.harness.disk.complete(pending[at], &mut self.harness.rng);
            self.harness.log.on_disk_done(completion.done());
        }
    }

    fn crash(&mut self) {
        // Usually crash with a write in flight.
        if self.rng.below(4) > 0 {
            self.append_random();
            while let Some(op) = self.harness.log.poll_op() {
                self.harness.disk.submit(&mut self.harness.log, op);
            }
        }
        if self.rng.below(2) > 0 {
            self.finish_background();
        }
        let (durable, appended) = (self.harness.log.durable(), self.harness.log.appended());
        self.kill_or_lose_power();
        self.coverage.torn += u64::from(self.harness.inspect().unwrap().is_torn);
        // Also interrupt recovery up to twice.
        for _ in 0..self.rng.below(3) {
            self.harness.disk.stop_after(self.rng.below(8));
            match self.harness.reopen() {
                Ok(_) => {}
                Err(RecoveryError::Disk { .. }) => self.coverage.interrupted_recoveries += 1,
                Err(error) => panic!("recovery failed after a crash: {error}"),
            }
            self.kill_or_lose_power();
        }
        let recovered =
            self.harness.reopen().unwrap_or_else(|error| panic!("recovery failed after a crash: {error}"));
        let last = self.harness.log.durable();
        let known = self.model.records.len();
        self.model.check_recovered(&recovered, last, durable);
        self.coverage.carried_again += u64::from(self.model.records.len() > known);
        self.in_progress.clear();
        self.next.clear();
        for (cell, state) in self.model.cells() {
            let covered = self.model.newest_snapshot(cell).map_or(0, |id| id.index.0);
            let last = state.entries.keys().next_back().map_or(covered, |index| index.0);
            self.next.insert(cell, last + 1);
        }
        self.check_snapshots();
        let found = self.harness.inspect().unwrap();
        self.coverage.crashes += 1;
        self.coverage.rotations = found.newest.0 - 1;
        self.coverage.recycled = found.oldest.0 - 1;
        self.coverage.lost_tails += u64::from(last < appended);
        self.coverage.kept_unacknowledged += u64::from(last > durable);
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
                self.coverage.loaded += 1;
            }
        }
        let files = self.harness.disk.list().unwrap().into_iter().map(|(file, _)| file);
        let snapshots = files.filter(|file| {
            let is_known = |cell| self.model.records.values().any(|record| record.cell == cell);
            match *file {
                FileName::Snapshot { cell, .. } | FileName::SnapshotStaging { cell } => is_known(cell),
                _ => false,
            }
        });
        retained.sort_unstable();
        assert_eq!(snapshots.collect::<Vec<_>>(), retained);
    }

    /// Runs the background lane until idle while the other lanes are stalled.
    fn finish_background(&mut self) {
        loop {
            while let Some(op) = self.harness.log.poll_op() {
                self.harness.disk.submit(&mut self.harness.log, op);
            }
            let Some((ticket, _)) = self.harness.disk.pending().find(|(_, op)| op.lane == Lane::Background)
            else {
                return;
            };
            let completion = self.harness.disk.complete(ticket, &mut self.harness.rng);
            self.harness.log.on_disk_done(completion.done());
        }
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

fn run(seed: u64) -> Coverage {
    let harness = Harness::new(seed);
    let mut history = History {
        harness,
        model: Model::default(),
        rng: Rng::new(seed ^ 0x5eed),
        next: BTreeMap::new(),
        terms: 0,
        in_progress: BTreeMap::new(),
        coverage: Coverage::default(),
    };
    let crash_every = 20 + history.rng.below(150);
    for _ in 0..STEPS {
        match history.rng.below(crash_every) {
            0 => history.crash(),
            1 => history.check_read(),
            step if step % 7 == 2 => history.advance_snapshots(),
            step if step % 7 == 4 => history.begin_random_snapshot(),
            step if step % 2 == 0 => history.append_random(),
            _ => history.drive(),
        }
        assert_eq!(history.harness.log.failure(), None);
        assert!(history.harness.log.durable() <= history.harness.log.appended());
    }
    history.harness.run_until_idle();
    assert_eq!(history.harness.log.durable(), history.harness.log.appended());
    history.crash();
    history.coverage
}

#[test]
fn random_histories_with_crashes_never_lose_invent_or_reorder_a_record() {
    let mut coverage = Coverage::default();
    for seed in 0..SEEDS {
        let outcome = std::panic::catch_unwind(|| run(seed));
        coverage.add(&outcome.unwrap_or_else(|_| panic!("seed {seed} fails")));
    }
    let Coverage {
        crashes, rotations, recycled, torn, lost_tails, kept_unacknowledged, carried_again, ..
    } = coverage;
    for count in [crashes, rotations, recycled, torn, lost_tails, kept_unacknowledged, carried_again] {
        assert!(count > SEEDS, "the histories miss a rare branch: {coverage:?}");
    }
    assert!(coverage.loaded > SEEDS, "the histories miss a rare branch: {coverage:?}");
    assert!(coverage.interrupted_recoveries > SEEDS, "the histories miss a rare branch: {coverage:?}");
}

#[test]
fn same_seed_gives_same_disk_state() {
    let records = |seed| {
        let mut harness = Harness::new(seed);
        for index in 1..200 {
            harness.entry(CELL, 1, index, &payload(1, index, 3_000));
            if index % 7 == 0 {
                while let Some(op) = harness.log.poll_op() {
                    harness.disk.submit(&mut harness.log, op);
                }
                let ticket = harness.disk.pending().next().map(|(ticket, _)| ticket);
                if let Some(ticket) = ticket {
                    let completion = harness.disk.complete(ticket, &mut harness.rng);
                    harness.log.on_disk_done(completion.done());
                }
            }
        }
        harness.disk.lose_power(&mut harness.rng);
        let recovered = harness.reopen().unwrap();
        (recovered.last().map_or(Lsn(0), |(lsn, _)| *lsn), harness.inspect().unwrap())
    };
    assert_eq!(records(5), records(5));
}
