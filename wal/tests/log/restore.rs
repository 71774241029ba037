//! Restoring a cell is atomic, wherever it is interrupted.

use lockstep_wal::disk::{DiskError, FileName};
use lockstep_wal::layout::SNAPSHOT_WRITE_BYTES_MAX;
use lockstep_wal::memory::MemoryDisk;
use lockstep_wal::{Failure, Log, RecordKind, SnapshotId, encode_snapshot_chunk, lock_directory};
use lockstep_wire::CellId;
use lockstep_wire::rng::Rng;

use crate::harness::{CELL, Harness, OTHER, OwnedRecord, SHARD, chunks, formatted, payload, snapshot_id};

fn contents(id: SnapshotId) -> Vec<u8> {
    payload(id.term.0, id.index.0, SNAPSHOT_WRITE_BYTES_MAX + 77)
}

/// Opens the log and restores `cell`. Errors are returned as text.
fn restore(disk: &mut MemoryDisk, cell: CellId, id: SnapshotId) -> Result<(), String> {
    let superblock = lock_directory(disk).map_err(|error| error.to_string())?;
    let opened = Log::open(disk, &superblock, SHARD, 5, &mut |_, _| {});
    let (mut log, _) = opened.map_err(|error| error.to_string())?;
    let contents = contents(id);
    let mut left = chunks(&contents).into_iter();
    let outcome = log.restore(disk, cell, id, &mut |out| {
        out.extend_from_slice(left.next().expect("no chunk is requested after the last"));
        left.len() == 0
    });
    outcome.map_err(|failure| failure.to_string())
}

/// Opens the log on `disk` and returns its records.
fn open_harness(disk: MemoryDisk) -> (Harness, Vec<OwnedRecord>) {
    let mut harness = Harness { disk, ..Harness::new(1) };
    let recovered = harness.reopen().expect("recovery succeeds");
    (harness, recovered.into_iter().map(|(_, recovered)| recovered).collect())
}

#[test]
fn restored_cell_continues_after_its_snapshot() {
    let mut disk = formatted();
    let id = snapshot_id(7, 4_000);
    let other = snapshot_id(2, 30);
    restore(&mut disk, CELL, id).unwrap();
    restore(&mut disk, OTHER, other).unwrap();
    let (mut harness, recovered) = open_harness(disk);
    let kinds: Vec<_> = recovered
        .iter()
        .map(|recovered| (recovered.cell, recovered.kind, recovered.term.0, recovered.index.0))
        .collect();
    let truncate = RecordKind::Truncate;
    let snapshot = RecordKind::Snapshot;
    let expected = [
        (CELL, truncate, 7, 1),
        (CELL, snapshot, 7, 4_000),
        (OTHER, truncate, 2, 1),
        (OTHER, snapshot, 2, 30),
    ];
    assert_eq!(kinds, expected);
    assert_eq!(harness.log.snapshots(CELL).collect::<Vec<_>>(), [id]);
    assert_eq!(harness.load(CELL, id), Ok(contents(id)));
    harness.entries(CELL, 7, 4_001..=4_003, 100);
    harness.reopen().unwrap();
    assert_eq!(harness.read(CELL, 4_001, 4_003, 10_000), Some(vec![(7, 4_001), (7, 4_002), (7, 4_003)]));
}

#[test]
fn interrupted_restore_is_complete_or_retryable() {
    let first = snapshot_id(7, 4_000);
    let second = snapshot_id(7, 4_100);
    let mut changes = 0;
    let mut restored = 0;
    let mut not_restored = 0;
    loop {
        let mut disk = formatted();
        disk.stop_after(changes);
        let outcome = restore(&mut disk, CELL, first);
        disk.lose_power(&mut Rng::new(changes));
        let (mut interrupted, recovered) = open_harness(disk);
        match recovered[..] {
            // The last write may be durable even if the restore did not report success.
            [_, _] => {
                restored += 1;
                assert_eq!(interrupted.load(CELL, first), Ok(contents(first)), "after {changes} changes");
            }
            [] => {
                assert!(
                    outcome.is_err(),
                    "restore reported success after {changes} changes but left no records"
                );
                not_restored += 1;
                let mut disk = interrupted.disk;
                restore(&mut disk, CELL, second).unwrap();
                let (mut retried, _) = open_harness(disk);
                assert_eq!(retried.load(CELL, second), Ok(contents(second)));
                // Recovery removes the files of the first attempt.
                let file = FileName::Snapshot { cell: CELL, index: second.index };
                assert_eq!(retried.snapshot_files(), [file], "after {changes} changes");
            }
            _ => panic!("partial restore after {changes} changes: {recovered:?}"),
        }
        if outcome.is_ok() {
            break;
        }
        changes += 1;
    }
    assert!(restored >= 1 && not_restored > 8, "{restored} restored, {not_restored} not restored");
}

#[test]
fn restore_on_full_disk_fails_without_records() {
    let mut disk = formatted();
    disk.set_capacity(disk.used_bytes() + 4_096);
    let full =
        Failure::Disk { file: Some(FileName::SnapshotStaging { cell: CELL }), error: DiskError::NoSpace };
    assert_eq!(restore(&mut disk, CELL, snapshot_id(7, 4_000)), Err(full.to_string()));
    let (mut harness, recovered) = open_harness(disk);
    assert_eq!((recovered, harness.snapshot_files()), (vec![], vec![]));
}

/// Backups use the snapshot file format.
#[test]
fn encoded_chunks_match_snapshot_file() {
    let id = snapshot_id(7, 4_000);
    let mut disk = formatted();
    restore(&mut disk, CELL, id).unwrap();
    let written = open_harness(disk).0.content(FileName::Snapshot { cell: CELL, index: id.index });
    let contents = contents(id);
    let chunks = chunks(&contents);
    let mut encoded = Vec::new();
    for (chunk, bytes) in (0..).zip(&chunks) {
        let is_last = chunk as usize + 1 == chunks.len();
        encode_snapshot_chunk(CELL, id, chunk, is_last, bytes, &mut encoded);
    }
    assert!(encoded == written);
    assert_eq!(lockstep_wal::peek_snapshot_header(&encoded), Some((CELL, id)));
    assert_eq!(lockstep_wal::peek_snapshot_header(&encoded[1..]), None);
    assert_eq!(lockstep_wal::peek_snapshot_header(b"LKSTPSNP"), None);
}
