//! A full disk is recoverable. Other disk errors are fatal.

use lockstep_wal::RecoveryError;
use lockstep_wal::disk::{Action, DiskError, FileName, Storage};
use lockstep_wal::layout::{SEGMENT_BYTES_MIN, SPARE_SEGMENTS};
use lockstep_wal::memory::{Fault, MemoryDisk};
use lockstep_wal::{AppendError, Failure, Lsn, RecordKind, format};
use lockstep_wire::{LogIndex, Term};

use crate::harness::{CELL, Harness, indexes, payload, superblock};

/// Disk capacity for `segments` segments plus the small files.
fn capacity_for(segments: u64) -> u64 {
    segments * SEGMENT_BYTES_MIN + 64 * 1024
}

fn fill(harness: &mut Harness, from: u64, is_done: impl Fn(&Harness) -> bool) -> u64 {
    let mut index = from;
    while !is_done(harness) {
        harness.entry(CELL, 1, index, &payload(1, index, 30_000));
        harness.run_until_idle();
        index += 1;
    }
    index
}

#[test]
fn low_space_is_reported_with_a_segment_in_reserve() {
    let mut harness = Harness::new(1);
    harness.disk.set_capacity(capacity_for(5));
    let next = fill(&mut harness, 1, |harness| harness.log.is_low_on_space());
    assert!(harness.log.spare_segments() >= 1);
    // The reserve segment still accepts writes, such as releases.
    for index in next..next + 10 {
        let lsn = harness.entry(CELL, 1, index, &payload(1, index, 30_000));
        harness.run_until_idle();
        assert_eq!(harness.log.durable(), lsn);
    }
}

#[test]
fn staged_records_commit_when_space_returns() {
    let mut harness = Harness::new(1);
    harness.disk.set_capacity(capacity_for(4));
    let next = fill(&mut harness, 1, |harness| harness.log.staged_bytes() > 0);
    assert!(harness.log.durable() < harness.log.appended());
    harness.log.update_free_space(0);
    harness.run_until_idle();
    assert!(harness.log.is_low_on_space(), "the retry fails while the disk is full");
    harness.disk.set_capacity(u64::MAX);
    harness.log.update_free_space(u64::MAX);
    harness.run_until_idle();
    assert_eq!(harness.log.durable(), harness.log.appended());
    assert!(!harness.log.is_low_on_space());
    assert_eq!(harness.log.spare_segments(), SPARE_SEGMENTS);
    assert_eq!(harness.log.entries(CELL), Some((LogIndex(1), LogIndex(next - 1))));
}

#[test]
fn releasing_entries_clears_low_space() {
    let mut harness = Harness::new(1);
    harness.disk.set_capacity(capacity_for(5));
    let next = fill(&mut harness, 1, |harness| harness.log.is_low_on_space());
    harness.release(CELL, 1, next - 2);
    assert!(!harness.log.is_low_on_space());
    let further = fill(&mut harness, next, |harness| harness.log.durable() >= Lsn(next + 30));
    assert_eq!(harness.log.entries(CELL).unwrap().1, LogIndex(further - 1));
}

/// Takes a snapshot if one is due, as the server does.
fn snapshot_if_due(harness: &mut Harness, last: u64) {
    if harness.snapshot_due().is_some() {
        harness.snapshot(CELL, 1, last);
        harness.run_until_idle();
    }
}

#[test]
fn small_disk_is_never_filled_by_the_log_alone() {
    for segments in 8..30 {
        let mut harness = Harness::new(segments);
        harness.disk.set_capacity(capacity_for(segments));
        harness.reopen().unwrap();
        let mut used = 0;
        for index in 1..=30 * segments {
            harness.entries(CELL, 1, index..=index, 60_000);
            assert!(!harness.log.is_low_on_space(), "{segments} segments, entry {index}");
            snapshot_if_due(&mut harness, index);
            used = used.max(harness.log.disk_usage().segment_bytes / SEGMENT_BYTES_MIN);
        }
        assert!(used <= segments / 2 + 1, "{used} of {segments}: the rest is for snapshots");
        assert!(harness.log.snapshots(CELL).count() > 0);
    }
}

#[test]
fn full_log_resumes_after_snapshot() {
    let mut harness = Harness::new(1);
    // Simulate another process using up the space after startup.
    harness.disk.set_capacity(capacity_for(8));
    let next = fill(&mut harness, 1, |harness| harness.log.is_low_on_space());
    assert_eq!(harness.snapshot_due(), Some(CELL));
    harness.snapshot(CELL, 1, next - 1);
    harness.run_until_idle();
    assert!(!harness.log.is_low_on_space());
    for index in next..next + 200 {
        harness.entry(CELL, 1, index, &payload(1, index, 30_000));
        harness.run_until_idle();
        assert!(!harness.log.is_low_on_space(), "entry {index}");
        snapshot_if_due(&mut harness, index);
    }
    harness.disk.set_capacity(u64::MAX);
    harness.log.update_free_space(u64::MAX);
    fill(&mut harness, next + 200, |harness| harness.snapshot_due().is_some());
    assert!(
        harness.log.disk_usage().segment_bytes > 8 * SEGMENT_BYTES_MIN,
        "the full snapshot interval is restored"
    );
}

#[test]
fn partial_segment_is_removed_on_full_disk() {
    let mut harness = Harness::new(1);
    harness.disk.set_capacity(capacity_for(4) + SEGMENT_BYTES_MIN / 2);
    fill(&mut harness, 1, |harness| harness.log.is_low_on_space());
    assert!(harness.disk.free_bytes().unwrap() >= SEGMENT_BYTES_MIN / 2);
}

/// Runs until idle while the renames of segments fail, as in a directory that cannot grow. Returns the
/// files that were not renamed.
fn run_without_renames(harness: &mut Harness) -> Vec<FileName> {
    let mut refused = Vec::new();
    while let Some(op) = harness.log.poll_op() {
        if let Action::Rename { from, to: FileName::Segment { .. } } = op.action {
            harness.disk.schedule(Fault::NoSpace);
            refused.push(from);
        }
        harness.execute(op);
        assert_eq!(harness.log.failure(), None);
        harness.inspect().expect("the segments have no gap");
    }
    refused
}

#[test]
fn rename_without_space_postpones_the_allocation() {
    for is_recycling in [false, true] {
        let mut harness = Harness::new(1);
        harness.entries(CELL, 1, 1..=60, 30_000);
        if is_recycling {
            harness.release(CELL, 1, 59);
        }
        let mut index = 60;
        let refused = loop {
            index += 1;
            assert!(index < 100, "a rotation needs a new spare");
            harness.entry(CELL, 1, index, &payload(1, index, 30_000));
            let refused = run_without_renames(&mut harness);
            if !refused.is_empty() {
                break refused;
            }
        };
        assert_eq!(matches!(refused[0], FileName::Segment { .. }), is_recycling);
        assert!(harness.log.is_low_on_space());
        assert!(harness.files().iter().all(|file| !refused.contains(file)), "their space is freed");

        harness.log.update_free_space(u64::MAX);
        harness.run_until_idle();
        assert!(!harness.log.is_low_on_space());
        harness.entries(CELL, 1, index + 1..=150, 30_000);
        harness.release(CELL, 1, 149);
        harness.entries(CELL, 1, 151..=200, 30_000);
        assert_eq!(indexes(&harness.power_cycle(), CELL).last(), Some(&200));
    }
}

#[test]
fn recovery_succeeds_on_full_disk() {
    for seed in 0..20 {
        let mut harness = Harness::new(seed);
        harness.disk.set_capacity(capacity_for(4));
        fill(&mut harness, 1, |harness| harness.log.staged_bytes() > 0);
        let durable = harness.log.durable();
        let recovered = harness.power_cycle();
        assert_eq!(indexes(&recovered, CELL), (1..=durable.0).collect::<Vec<_>>());
        harness.entry(CELL, 2, durable.0 + 1, &payload(2, 1, 120_000));
        harness.run_until_idle();
        assert!(harness.log.is_low_on_space());
        harness.disk.set_capacity(u64::MAX);
        harness.log.update_free_space(u64::MAX);
        harness.run_until_idle();
        assert_eq!(harness.log.durable(), harness.log.appended());
    }
}

#[test]
fn format_requires_space_for_spare_segments() {
    let mut disk = MemoryDisk::new();
    disk.set_capacity(capacity_for(2));
    let result = format(&mut disk, &superblock());
    assert_eq!(result, Err(RecoveryError::Disk { file: None, error: DiskError::NoSpace }));
    disk.set_capacity(capacity_for(3));
    format(&mut disk, &superblock()).unwrap();
}

#[test]
fn write_and_sync_errors_are_fatal() {
    for fault in [Fault::WriteError, Fault::SyncError] {
        let mut harness = Harness::new(1);
        harness.disk.schedule(fault);
        harness.entry(CELL, 1, 1, b"entry");
        harness.disk.run_until_idle(&mut harness.log, &mut harness.rng);
        assert!(matches!(harness.log.failure(), Some(Failure::Disk { error: DiskError::Io(_), .. })));
        let durable = harness.log.durable();
        let result = harness.log.append(CELL, RecordKind::Entry, Term(1), LogIndex(2), b"");
        assert_eq!(result, Err(AppendError::Failed));
        harness.disk.run_until_idle(&mut harness.log, &mut harness.rng);
        assert_eq!(harness.log.poll_op(), None);
        assert_eq!(harness.log.durable(), durable);
    }
}

#[test]
fn failed_commit_is_not_reported_durable() {
    let mut harness = Harness::new(1);
    harness.run_until_idle();
    harness.disk.schedule(Fault::WriteError);
    harness.entry(CELL, 1, 1, b"entry");
    harness.disk.run_until_idle(&mut harness.log, &mut harness.rng);
    assert_eq!(harness.log.durable(), Lsn(0));
    assert!(harness.log.failure().unwrap().to_string().contains("shard-00000.00000000000000000001.wal"));
}
