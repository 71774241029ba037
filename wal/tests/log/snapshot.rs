//! Snapshot replacement is atomic: the old snapshot stays in effect until the new one is recorded.

use lockstep_wal::disk::{Action, DiskError, FileName, Lane, Storage};
use lockstep_wal::layout::{BATCH_RECORD_BYTES_MAX, SNAPSHOT_STRIDE_BYTES, SNAPSHOT_WRITE_BYTES_MAX};
use lockstep_wal::memory::Fault;
use lockstep_wal::{Failure, Lsn, RecordKind, SnapshotDone, SnapshotId, SnapshotOutcome};
use lockstep_wire::limit::SNAPSHOT_CHUNK_BYTES_MAX;
use lockstep_wire::rng::Rng;
use lockstep_wire::{CellId, LogIndex};

use crate::harness::{CELL, Harness, OTHER, OwnedRecord, chunks, indexes, payload, snapshot_id};

fn file(cell: CellId, index: u64) -> FileName {
    FileName::Snapshot { cell, index: LogIndex(index) }
}

/// Snapshot contents for `id`, large enough to need three writes.
fn contents(id: SnapshotId) -> Vec<u8> {
    payload(id.term.0, id.index.0, 2 * SNAPSHOT_WRITE_BYTES_MAX + 1_000)
}

const CHUNKS_PER_WRITE: usize = SNAPSHOT_WRITE_BYTES_MAX / SNAPSHOT_STRIDE_BYTES;

/// A cell that replaces its snapshot with a local one or one installed from a leader.
struct Replacement {
    harness: Harness,
    old: SnapshotId,
    new: SnapshotId,
    is_installed: bool,
    record_lsn: Option<Lsn>,
}

impl Replacement {
    fn new(seed: u64, is_installed: bool) -> Replacement {
        let mut harness = Harness::new(seed);
        harness.entries(CELL, 1, 1..=9, 500);
        let old = snapshot_id(1, 4);
        harness.write_snapshot(CELL, old, &contents(old));
        harness.record(CELL, RecordKind::Snapshot, 1, 4, b"");
        harness.run_until_idle();
        let new = if is_installed { snapshot_id(2, 50) } else { snapshot_id(1, 7) };
        harness.log.begin_snapshot(CELL, new);
        harness.log.write_snapshot(CELL, 0, false, chunks(&contents(new))[0]);
        Replacement { harness, old, new, is_installed, record_lsn: None }
    }

    /// Completes up to `operations` operations. Returns `false` once the log is idle.
    fn run(&mut self, operations: usize) -> bool {
        let contents = contents(self.new);
        let chunks = chunks(&contents);
        for _ in 0..operations {
            self.advance(&chunks);
            if !self.harness.step() {
                return false;
            }
        }
        self.advance(&chunks);
        true
    }

    /// Sends the requested chunks, and appends the snapshot record once the file is durable.
    fn advance(&mut self, chunks: &[&[u8]]) {
        while let Some(done) = self.harness.log.poll_snapshot() {
            match done.outcome {
                SnapshotOutcome::Staged { chunk } => {
                    let next = usize::try_from(chunk).unwrap() + 1;
                    self.harness.log.write_snapshot(CELL, chunk + 1, next + 1 == chunks.len(), chunks[next]);
                }
                SnapshotOutcome::Complete => {
                    if self.is_installed {
                        self.harness.record(CELL, RecordKind::Truncate, 2, 1, b"");
                    }
                    let SnapshotId { index, term } = self.new;
                    self.record_lsn =
                        Some(self.harness.record(CELL, RecordKind::Snapshot, term.0, index.0, b""));
                }
                SnapshotOutcome::NotStored => panic!("the disk has unlimited space"),
            }
        }
    }

    /// Recovers and checks the log. Returns whether the new snapshot took effect.
    fn check_recovered(&mut self, durable: Lsn) -> bool {
        let recovered = self.harness.reopen().expect("recovery succeeds after a crash");
        let retained: Vec<SnapshotId> = self.harness.log.snapshots(CELL).collect();
        let is_new = retained[0] == self.new;
        assert!(is_new || retained[0] == self.old, "neither the old nor the new: {retained:?}");
        assert!(
            is_new || self.record_lsn.is_none_or(|record_lsn| record_lsn > durable),
            "a durable snapshot record was lost"
        );
        for id in &retained {
            assert_eq!(self.harness.load(CELL, *id), Ok(contents(*id)));
        }
        let expected: &[SnapshotId] = match (is_new, self.is_installed) {
            (false, _) => &[self.old],
            (true, false) => &[self.new, self.old],
            (true, true) => &[self.new],
        };
        assert_eq!(retained, expected);
        let mut files: Vec<_> = retained.iter().map(|id| file(CELL, id.index.0)).collect();
        files.sort_unstable();
        assert_eq!(self.harness.snapshot_files(), files, "nothing else is left");
        let entries = if is_new && self.is_installed { None } else { Some((LogIndex(1), LogIndex(9))) };
        assert_eq!(self.harness.log.entries(CELL), entries);
        assert_eq!(indexes(&recovered, CELL), (1..=9).collect::<Vec<_>>());
        is_new
    }
}

#[test]
fn crash_at_any_operation_leaves_the_old_snapshot_or_the_new_one() {
    for is_installed in [false, true] {
        let mut old = 0;
        let mut new = 0;
        let mut has_more = true;
        let mut operations = 0;
        while has_more {
            for seed in lockstep_cases::seeds(12) {
                let mut history = Replacement::new(seed, is_installed);
                has_more = history.run(operations);
                // Crash with the next operations in flight.
                history.harness.submit_all();
                let durable = history.harness.log.durable();
                if seed % 3 == 0 {
                    history.harness.disk.kill(&mut history.harness.rng);
                } else {
                    history.harness.disk.lose_power(&mut history.harness.rng);
                }
                let is_new = history.check_recovered(durable);
                new += usize::from(is_new);
                old += usize::from(!is_new);
                // Later snapshots still work.
                let next = history.harness.log.entries(CELL).map_or(51, |(_, last)| last.0 + 1);
                history.harness.entries(CELL, 3, next..=next, 10);
                history.harness.snapshot(CELL, 3, next);
                history.harness.run_until_idle();
                assert_eq!(history.harness.log.snapshots(CELL).next(), Some(snapshot_id(3, next)));
            }
            operations += 1;
        }
        assert!(operations > 8 && old > 0 && new > 0, "{operations} operations, {old} old, {new} new");
    }
}

#[test]
fn interrupted_recovery_keeps_retained_snapshot() {
    for changes in 0..12 {
        for seed in lockstep_cases::seeds(6) {
            let mut history = Replacement::new(seed, false);
            history.run(6);
            history.harness.disk.lose_power(&mut history.harness.rng);
            history.harness.disk.stop_after(changes);
            let _ = history.harness.reopen();
            history.harness.disk.lose_power(&mut history.harness.rng);
            history.check_recovered(Lsn(0));
        }
    }
}

#[test]
fn old_snapshot_is_removed_only_after_new_record_is_durable() {
    let mut harness = Harness::new(1);
    harness.entries(CELL, 1, 1..=9, 500);
    harness.snapshot(CELL, 1, 2);
    harness.snapshot(CELL, 1, 4);
    harness.run_until_idle();
    let newest = harness.snapshot(CELL, 1, 6);
    let mut removed = 0;
    while let Some(op) = harness.log.poll_op() {
        if let Action::Remove { file: removed_file } = op.action {
            assert!(harness.log.durable() >= newest);
            assert_eq!((removed_file, op.lane), (file(CELL, 2), Lane::Snapshot));
            removed += 1;
        }
        harness.execute(op);
    }
    assert_eq!(removed, 1);
    assert_eq!(harness.snapshot_files(), [file(CELL, 4), file(CELL, 6)]);
}

#[test]
fn truncation_and_snapshot_record_always_share_a_batch() {
    let mut is_split = [0, 0];
    // Vary the space left in the batch, from too little for the truncation to enough for both records.
    for left in (0..=120).step_by(4) {
        let mut harness = Harness::new(left);
        harness.entries(CELL, 1, 1..=3, 100);
        harness.snapshot(CELL, 1, 2);
        harness.write_snapshot(CELL, snapshot_id(2, 50), b"");
        harness.run_until_idle();
        let batches = BATCH_RECORD_BYTES_MAX - usize::try_from(left).unwrap();
        harness.entry(OTHER, 1, 1, &vec![7; 128 * 1024]);
        harness.entry(OTHER, 1, 2, &vec![7; batches - 128 * 1024 - 2 * 24]);
        let truncation = harness.record(CELL, RecordKind::Truncate, 2, 1, b"");
        let record_lsn = harness.record(CELL, RecordKind::Snapshot, 2, 50, b"");
        while harness.log.durable() < record_lsn {
            assert!(harness.step());
            assert_ne!(harness.log.durable(), truncation, "{left} bytes were left");
            is_split[usize::from(harness.log.durable() >= record_lsn)] += 1;
            let mut later = harness.fork(1);
            later.disk.lose_power(&mut Rng::new(left));
            later.reopen().unwrap();
            let newest = later.log.snapshots(CELL).next();
            assert_eq!(newest.unwrap().index.0 == 50, later.log.entries(CELL).is_none());
        }
    }
    assert!(is_split.iter().all(|times| *times > 5), "the batch ends on either side: {is_split:?}");
}

#[test]
fn full_disk_aborts_snapshot_without_failing_log() {
    const WRITE: u64 = SNAPSHOT_WRITE_BYTES_MAX as u64;
    // With no free space, creating the file fails. Otherwise, the last chunk of the failing write reports
    // `NoSpace`.
    for (free_bytes, expected_events) in
        [(0, 2), (WRITE / 2, CHUNKS_PER_WRITE), (WRITE * 3 / 2, 2 * CHUNKS_PER_WRITE)]
    {
        let mut harness = Harness::new(1);
        harness.entries(CELL, 1, 1..=3, 100);
        let used = harness.disk.used_bytes();
        harness.disk.set_capacity(used + free_bytes);
        if free_bytes == 0 {
            harness.disk.schedule(Fault::NoSpace);
        }
        let id = snapshot_id(1, 3);
        let contents = contents(id);
        let chunks = &chunks(&contents)[..2 * CHUNKS_PER_WRITE];
        harness.log.begin_snapshot(CELL, id);
        let mut outcomes = Vec::new();
        for (chunk, bytes) in (0..).zip(chunks) {
            harness.log.write_snapshot(CELL, chunk, false, bytes);
            harness.run_until_idle();
            outcomes.extend(harness.log.poll_snapshot().map(|done| done.outcome));
        }
        assert_eq!(outcomes.last(), Some(&SnapshotOutcome::NotStored));
        assert_eq!(outcomes.len(), expected_events, "{outcomes:?}");
        assert_eq!((harness.snapshot_files(), harness.disk.used_bytes()), (vec![], used));
        harness.entries(CELL, 1, 4..=4, 100);
        harness.disk.set_capacity(u64::MAX);
        harness.write_snapshot(CELL, id, &contents);
        assert_eq!(harness.snapshot_files(), [file(CELL, 3)]);
    }
}

#[test]
fn snapshot_io_error_is_fatal() {
    for fault in [Fault::WriteError, Fault::SyncError] {
        let mut harness = Harness::new(1);
        harness.entries(CELL, 1, 1..=3, 100);
        harness.log.begin_snapshot(CELL, snapshot_id(1, 3));
        harness.log.write_snapshot(CELL, 0, true, b"all of it");
        harness.disk.schedule(fault);
        harness.disk.run_until_idle(&mut harness.log, &mut harness.rng);
        let staging = FileName::SnapshotStaging { cell: CELL };
        let failure = Failure::Disk { file: Some(staging), error: DiskError::Io(5) };
        assert_eq!(harness.log.failure(), Some(failure), "{fault:?}");
        assert_eq!(harness.log.poll_snapshot(), None);
    }
}

#[test]
fn abandoned_staging_file_is_removed_not_truncated() {
    let mut harness = Harness::new(1);
    harness.entries(CELL, 1, 1..=9, 100);
    let used = harness.disk.used_bytes();
    harness.log.begin_snapshot(CELL, snapshot_id(1, 6));
    for chunk in 0..u32::try_from(CHUNKS_PER_WRITE).unwrap() {
        harness.log.write_snapshot(CELL, chunk, false, &[7; SNAPSHOT_CHUNK_BYTES_MAX]);
    }
    harness.run_until_idle();
    let file = FileName::SnapshotStaging { cell: CELL };
    assert_eq!(harness.snapshot_files(), [file]);
    assert_eq!(harness.disk.used_bytes(), used + SNAPSHOT_WRITE_BYTES_MAX as u64);
    harness.log.abandon_snapshot(CELL);
    harness.log.begin_snapshot(CELL, snapshot_id(1, 9));
    let mut actions = Vec::new();
    while actions.len() < 2 {
        while let Some(op) = harness.log.poll_op() {
            let is_synced = op.action == Action::SyncDirectory;
            if op.lane == Lane::Snapshot && !is_synced {
                actions.push(op.action);
            }
            harness.disk.submit(&mut harness.log, op);
        }
        assert!(harness.step(), "{actions:?}");
    }
    assert_eq!(actions, [Action::Remove { file }, Action::Create { file }]);
}

#[test]
fn abandoned_snapshot_leaves_no_files_or_events() {
    for restarts in [false, true] {
        for operations in 0..8 {
            let mut harness = Harness::new(1);
            harness.entries(CELL, 1, 1..=9, 100);
            harness.snapshot(CELL, 1, 2);
            harness.run_until_idle();
            harness.log.begin_snapshot(CELL, snapshot_id(1, 6));
            harness.log.write_snapshot(CELL, 0, true, b"abandoned");
            for _ in 0..operations {
                harness.step();
            }
            // Put the next operation in flight.
            harness.submit_all();
            if restarts {
                // Alternate between the same index and a new one.
                harness.write_snapshot(CELL, snapshot_id(1, 6 + operations % 2), b"written");
                assert_eq!(harness.load(CELL, snapshot_id(1, 6 + operations % 2)), Ok(b"written".to_vec()));
                assert_eq!(harness.snapshot_files(), [file(CELL, 2), file(CELL, 6 + operations % 2)]);
            } else {
                harness.log.abandon_snapshot(CELL);
                harness.run_until_idle();
                assert_eq!(harness.log.poll_snapshot(), None);
                assert_eq!(harness.snapshot_files(), [file(CELL, 2)], "after {operations} operations");
            }
        }
    }
}

#[test]
fn cells_are_served_round_robin() {
    let mut harness = Harness::new(1);
    let cells = [CELL, OTHER, CellId(11)];
    let full = vec![5; SNAPSHOT_CHUNK_BYTES_MAX];
    for cell in cells {
        harness.entries(cell, 1, 1..=1, 100);
    }
    for cell in cells {
        harness.log.begin_snapshot(cell, snapshot_id(1, 1));
        harness.log.write_snapshot(cell, 0, false, &full);
    }
    let mut written = Vec::new();
    while written.len() < 12 {
        while let Some(SnapshotDone { cell, outcome, .. }) = harness.log.poll_snapshot() {
            let SnapshotOutcome::Staged { chunk } = outcome else { panic!("{outcome:?}") };
            harness.log.write_snapshot(cell, chunk + 1, false, &full);
        }
        while let Some(op) = harness.log.poll_op() {
            if let Action::Extend { file: FileName::SnapshotStaging { cell }, offset, len } = op.action {
                assert_eq!(len, SNAPSHOT_WRITE_BYTES_MAX);
                written.push((cell, offset / len as u64));
            }
            harness.disk.submit(&mut harness.log, op);
        }
        assert!(harness.step(), "{written:?}");
    }
    let expected: Vec<_> = (0..4).flat_map(|write| cells.map(|cell| (cell, write))).collect();
    assert_eq!(written, expected);
}

#[test]
fn deleted_staging_file_aborts_only_its_snapshot() {
    let mut harness = Harness::new(1);
    harness.entries(CELL, 1, 1..=3, 100);
    let id = snapshot_id(1, 3);
    harness.log.begin_snapshot(CELL, id);
    harness.run_until_idle();
    harness.disk.remove(FileName::SnapshotStaging { cell: CELL }).unwrap();
    harness.log.write_snapshot(CELL, 0, true, b"state");
    harness.run_until_idle();
    assert_eq!(harness.log.poll_snapshot().map(|done| done.outcome), Some(SnapshotOutcome::NotStored));
    harness.write_snapshot(CELL, id, &contents(id));
    assert_eq!(harness.snapshot_files(), [file(CELL, 3)]);
}

#[test]
fn chunks_are_acknowledged_immediately_until_buffer_is_full() {
    let mut harness = Harness::new(1);
    harness.entries(CELL, 1, 1..=1, 100);
    let used = harness.disk.used_bytes();
    let id = snapshot_id(1, 1);
    harness.log.begin_snapshot(CELL, id);
    for chunk in 0..u32::try_from(2 * CHUNKS_PER_WRITE).unwrap() {
        harness.log.write_snapshot(CELL, chunk, false, &[7; SNAPSHOT_CHUNK_BYTES_MAX]);
        let done = SnapshotDone { cell: CELL, id, outcome: SnapshotOutcome::Staged { chunk } };
        let written = (chunk as usize + 1) / CHUNKS_PER_WRITE * SNAPSHOT_WRITE_BYTES_MAX;
        if (chunk as usize + 1).is_multiple_of(CHUNKS_PER_WRITE) {
            assert_eq!(harness.log.poll_snapshot(), None, "a full buffer must be written first");
            harness.run_until_idle();
        }
        assert_eq!(harness.log.poll_snapshot(), Some(done));
        harness.run_until_idle();
        assert_eq!(harness.disk.used_bytes(), used + written as u64);
    }
}

#[test]
fn snapshots_and_commits_run_concurrently() {
    let mut harness = Harness::new(1);
    harness.entries(CELL, 1, 1..=3, 100);
    harness.log.begin_snapshot(CELL, snapshot_id(1, 3));
    harness.entry(CELL, 1, 4, b"entry");
    let lanes: Vec<Lane> = std::iter::from_fn(|| harness.log.poll_op()).map(|op| op.lane).collect();
    assert!(lanes.contains(&Lane::Commit) && lanes.contains(&Lane::Snapshot), "{lanes:?}");
}

#[test]
fn recovery_removes_only_its_own_unrecorded_snapshots() {
    let mut harness = Harness::new(1);
    harness.entries(CELL, 1, 1..=9, 100);
    for index in [2, 4] {
        harness.snapshot(CELL, 1, index);
    }
    harness.run_until_idle();
    harness.write_snapshot(CELL, snapshot_id(1, 8), b"complete, and never marked");
    harness.log.begin_snapshot(OTHER, snapshot_id(1, 1));
    harness.run_until_idle();
    let staging = FileName::SnapshotStaging { cell: OTHER };
    harness.disk.kill(&mut harness.rng);
    harness.reopen().unwrap();
    // This log has no records of the other cell, so it assumes that another shard owns the file.
    assert_eq!(harness.snapshot_files(), [file(CELL, 2), file(CELL, 4), staging]);
    harness.entries(OTHER, 1, 1..=1, 100);
    harness.disk.kill(&mut harness.rng);
    harness.reopen().unwrap();
    assert_eq!(harness.snapshot_files(), [file(CELL, 2), file(CELL, 4)]);
}

#[test]
fn damaged_snapshot_can_be_rewritten() {
    let mut harness = Harness::new(1);
    harness.entries(CELL, 1, 1..=3, 100);
    harness.snapshot(CELL, 1, 3);
    harness.run_until_idle();
    harness.disk.corrupt(file(CELL, 3), 77, 1);
    let id = snapshot_id(1, 3);
    assert!(harness.load(CELL, id).is_err());
    harness.write_snapshot(CELL, id, &contents(id));
    assert_eq!(harness.load(CELL, id), Ok(contents(id)));
    harness.record(CELL, RecordKind::Snapshot, 1, 3, b"");
    harness.run_until_idle();
    assert_eq!(harness.log.snapshots(CELL).collect::<Vec<_>>(), [id]);
}

#[test]
fn snapshot_record_contains_previous_snapshot() {
    let mut harness = Harness::new(1);
    harness.entries(CELL, 7, 1..=9, 100);
    for index in [2, 4, 6] {
        harness.snapshot(CELL, 7, index);
    }
    harness.run_until_idle();
    let recovered = harness.power_cycle();
    let snapshot_records = recovered.iter().filter(|(_, record)| record.kind == RecordKind::Snapshot);
    let payloads: Vec<_> =
        snapshot_records.map(|(_, OwnedRecord { payload, .. })| (payload[0], payload[8])).collect();
    assert_eq!(payloads, [(0, 0), (2, 7), (4, 7)]);
    assert_eq!(harness.log.snapshots(CELL).collect::<Vec<_>>(), [snapshot_id(7, 6), snapshot_id(7, 4)]);
}

#[test]
#[should_panic(expected = "has no complete snapshot file")]
fn snapshot_record_without_file_panics() {
    let mut harness = Harness::new(1);
    harness.entries(CELL, 1, 1..=3, 100);
    harness.record(CELL, RecordKind::Snapshot, 1, 3, b"");
}

#[test]
#[should_panic(expected = "does not follow")]
fn snapshot_past_last_entry_without_truncation_panics() {
    let mut harness = Harness::new(1);
    harness.entries(CELL, 1, 1..=3, 100);
    harness.snapshot(CELL, 1, 4);
}

#[test]
#[should_panic(expected = "does not follow")]
fn truncating_covered_entries_panics() {
    let mut harness = Harness::new(1);
    harness.entries(CELL, 1, 1..=9, 100);
    harness.snapshot(CELL, 1, 6);
    harness.record(CELL, RecordKind::Truncate, 1, 5, b"");
}
