//! Catch-up reads return only current, verified, durable entries.

use lockstep_wal::disk::Lane;
use lockstep_wal::{ReadOutcome, ReadsFull, RecordKind};
use lockstep_wire::LogIndex;

use crate::harness::{CELL, Harness, payload, snapshot_id};

fn range(term: u64, indexes: std::ops::RangeInclusive<u64>) -> Vec<(u64, u64)> {
    indexes.map(|index| (term, index)).collect()
}

#[test]
fn range_is_read_back_across_segments_and_restarts() {
    let mut harness = Harness::new(1);
    harness.entries(CELL, 1, 1..=150, 9_000);
    assert_eq!(harness.read(CELL, 3, 140, usize::MAX), Some(range(1, 3..=140)));
    harness.power_cycle();
    assert_eq!(harness.read(CELL, 149, 150, usize::MAX), Some(range(1, 149..=150)));
    assert_eq!(harness.read(CELL, 1, 150, usize::MAX), Some(range(1, 1..=150)));
}

#[test]
fn read_respects_byte_limit_but_returns_at_least_one_entry() {
    let mut harness = Harness::new(1);
    harness.entries(CELL, 1, 1..=20, 9_000);
    assert_eq!(harness.read(CELL, 4, 20, 1), Some(range(1, 4..=4)));
    assert_eq!(harness.read(CELL, 4, 20, 18_001), Some(range(1, 4..=6)));
    assert_eq!(harness.read(CELL, 4, 5, usize::MAX), Some(range(1, 4..=5)));
}

#[test]
fn truncated_entries_are_never_read() {
    let mut harness = Harness::new(1);
    harness.entries(CELL, 1, 1..=30, 5_000);
    harness.record(CELL, RecordKind::Truncate, 2, 11, b"");
    harness.run_until_idle();
    assert_eq!(harness.read(CELL, 9, 30, 15_000), Some(range(1, 9..=10)));
    harness.entries(CELL, 2, 11..=20, 5_000);
    let expected: Vec<_> = range(1, 9..=10).into_iter().chain(range(2, 11..=20)).collect();
    assert_eq!(harness.read(CELL, 9, 30, usize::MAX), Some(expected.clone()));
    assert_eq!(harness.read(CELL, 12, 14, usize::MAX), Some(range(2, 12..=14)));
    // A second truncation at a higher index does not undo the first.
    harness.record(CELL, RecordKind::Truncate, 3, 15, b"");
    harness.entries(CELL, 3, 15..=25, 5_000);
    harness.power_cycle();
    let expected: Vec<_> =
        range(1, 1..=10).into_iter().chain(range(2, 11..=14)).chain(range(3, 15..=25)).collect();
    assert_eq!(harness.read(CELL, 1, 25, usize::MAX), Some(expected));
}

#[test]
fn truncation_during_read_removes_entries_from_result() {
    let mut harness = Harness::new(1);
    harness.entries(CELL, 1, 1..=120, 6_000);
    harness.log.read(CELL, LogIndex(1), LogIndex(200), usize::MAX).unwrap();
    let op = harness.log.poll_op().unwrap();
    assert_eq!(op.lane, Lane::Read);
    harness.execute(op);
    harness.record(CELL, RecordKind::Truncate, 2, 6, b"");
    for index in 6..=150 {
        harness.entry(CELL, 2, index, &payload(2, index, 1_000));
    }
    harness.run_until_idle();
    let ReadOutcome::Entries(entries) = harness.log.poll_read().unwrap().outcome else { panic!() };
    assert_eq!(
        entries.iter().map(|entry| (entry.term.0, entry.index.0)).collect::<Vec<_>>(),
        range(1, 1..=5)
    );
}

#[test]
fn read_returns_only_durable_entries() {
    let mut harness = Harness::new(1);
    harness.entries(CELL, 1, 1..=3, 100);
    harness.entry(CELL, 1, 4, b"staged");
    let write = harness.log.poll_op().unwrap();
    harness.disk.submit(&mut harness.log, write);
    harness.log.read(CELL, LogIndex(2), LogIndex(4), usize::MAX).unwrap();
    harness.log.read(CELL, LogIndex(4), LogIndex(4), usize::MAX).unwrap();
    harness.run_new_operations();
    let ReadOutcome::Entries(entries) = harness.log.poll_read().unwrap().outcome else { panic!() };
    assert_eq!(entries.last().unwrap().index, LogIndex(3));
    assert_eq!(harness.log.poll_read().unwrap().outcome, ReadOutcome::Entries(Vec::new()));
}

#[test]
fn recycled_entries_are_not_in_log() {
    let mut harness = Harness::new(1);
    for index in 1..=200 {
        harness.entry(CELL, 1, index, &payload(1, index, 20_000));
        harness.snapshot(CELL, 1, index);
        harness.run_until_idle();
    }
    assert_eq!(harness.read(CELL, 1, 200, usize::MAX), None);
    let (first, last) = harness.log.entries(CELL).unwrap();
    assert!(first > LogIndex(1));
    assert_eq!(harness.read(CELL, first.0, last.0, usize::MAX), Some(range(1, first.0..=last.0)));
}

#[test]
fn segment_is_kept_during_read() {
    let mut harness = Harness::new(1);
    harness.entries(CELL, 1, 1..=150, 9_000);
    harness.snapshot(CELL, 1, 149);
    harness.write_snapshot(CELL, snapshot_id(1, 150), b"");
    harness.log.read(CELL, LogIndex(1), LogIndex(150), usize::MAX).unwrap();
    let op = harness.log.poll_op().unwrap();
    assert_eq!(op.lane, Lane::Read);
    let ticket = harness.disk.submit(&mut harness.log, op);
    harness.record(CELL, RecordKind::Snapshot, 1, 150, b"");
    for index in 151..=300 {
        harness.entry(CELL, 1, index, &payload(1, index, 9_000));
        harness.run_new_operations();
    }
    harness.complete(ticket);
    harness.run_until_idle();
    let ReadOutcome::Entries(entries) = harness.log.poll_read().unwrap().outcome else { panic!() };
    assert_eq!(entries.len(), 150);
}

#[test]
fn cell_continues_after_installed_snapshot() {
    let mut harness = Harness::new(1);
    harness.entries(CELL, 1, 1..=5, 100);
    harness.install(CELL, 4, 900);
    assert_eq!(harness.log.entries(CELL), None);
    harness.entries(CELL, 4, 901..=905, 100);
    harness.power_cycle();
    assert_eq!(harness.log.entries(CELL), Some((LogIndex(901), LogIndex(905))));
    assert_eq!(harness.read(CELL, 901, 910, usize::MAX), Some(range(4, 901..=905)));
    assert_eq!(harness.read(CELL, 2, 3, usize::MAX), None);
}

#[test]
fn waiting_reads_are_bounded() {
    let mut harness = Harness::new(1);
    harness.entries(CELL, 1, 1..=1, 100);
    let error = (0..1_000).find_map(|_| harness.log.read(CELL, LogIndex(1), LogIndex(1), 1).err());
    assert_eq!(error, Some(ReadsFull));
}
