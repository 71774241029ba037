//! Tests of formatting, locking and the superblock.

use lockstep_wal::disk::{DiskError, FileName, SegmentSequence, ShardId, Storage, StorageRead};
use lockstep_wal::layout::BLOCK_BYTES;
use lockstep_wal::memory::MemoryDisk;
use lockstep_wal::{Log, RecoveryError, Superblock, format, lock_directory};
use lockstep_wire::rng::Rng;
use lockstep_wire::{CellId, Incarnation, LogIndex, NodeId};

use crate::harness::{CELL, Harness, SHARD, formatted, segment, superblock};

#[test]
fn formatted_directory_returns_its_superblock() {
    assert_eq!(lock_directory(&mut formatted()), Ok(superblock()));
    assert_eq!(lock_directory(&mut MemoryDisk::new()), Err(RecoveryError::NotFormatted));
}

#[test]
fn formatted_directory_is_never_formatted_again() {
    let mut disk = formatted();
    let other = Superblock { incarnation: Incarnation([9; 16]), ..superblock() };
    assert_eq!(
        format(&mut disk, &other),
        Err(RecoveryError::AlreadyFormatted { file: FileName::Superblock })
    );
    assert_eq!(lock_directory(&mut disk), Ok(superblock()));
    // Formatting also fails if the superblock is missing but a log exists.
    disk.remove(FileName::Superblock).unwrap();
    assert_eq!(format(&mut disk, &other), Err(RecoveryError::AlreadyFormatted { file: segment(1) }));
}

#[test]
fn interrupted_format_is_complete_or_retryable() {
    let two_shards = Superblock { shards: 2, ..superblock() };
    let mut finished = 0;
    for changes in 0..40 {
        for seed in 0..8 {
            let mut rng = Rng::new(seed);
            let mut disk = MemoryDisk::new();
            disk.stop_after(changes);
            let completed = format(&mut disk, &two_shards).is_ok();
            disk.lose_power(&mut rng);
            match lock_directory(&mut disk) {
                Ok(found) => assert_eq!(found, two_shards),
                Err(error) => {
                    assert!(!completed, "finished formatting is durable");
                    assert_eq!(error, RecoveryError::NotFormatted);
                    format(&mut disk, &two_shards).unwrap();
                }
            }
            for shard in [ShardId(0), ShardId(1)] {
                Log::open(&mut disk, &two_shards, shard, 1, &mut |_, _| {}).unwrap();
            }
            let result = format(&mut disk, &two_shards);
            assert!(matches!(result, Err(RecoveryError::AlreadyFormatted { .. })));
            finished += u32::from(completed);
        }
    }
    assert!(finished > 0, "forty changes are enough to finish");
}

#[test]
fn directory_in_use_cannot_be_locked_or_formatted() {
    let mut disk = formatted();
    disk.set_locked_elsewhere(true);
    let error = RecoveryError::Disk { file: None, error: DiskError::Locked };
    assert_eq!(lock_directory(&mut disk), Err(error));
    assert_eq!(format(&mut disk, &superblock()), Err(error));
    assert!(error.to_string().contains("in use by another process"));
}

#[test]
fn shard_without_segments_is_rejected() {
    let mut disk = formatted();
    disk.remove(segment(1)).unwrap();
    let error =
        Log::open(&mut disk, &superblock(), SHARD, 1, &mut |_, _| {}).expect_err("there are no segments");
    assert_eq!(error, RecoveryError::NoSegments { shard: SHARD });
}

#[test]
fn foreign_segment_is_rejected() {
    let mut harness = Harness::new(1);
    harness.entries(CELL, 1, 1..=1, 100);
    let other = Superblock { incarnation: Incarnation([8; 16]), ..superblock() };
    let error = Log::open(&mut harness.disk, &other, SHARD, 1, &mut |_, _| {})
        .expect_err("the log belongs to another incarnation");
    assert_eq!(error, RecoveryError::BadSegmentHeader { file: segment(1) });
}

#[test]
fn one_good_copy_of_the_superblock_is_enough() {
    for copy in [0, 1] {
        for byte in [0, 9, 13, 20, 40, 48, 50, 57, 3_000] {
            let mut disk = formatted();
            disk.corrupt(FileName::Superblock, copy * BLOCK_BYTES as u64 + byte, 0x20);
            assert_eq!(lock_directory(&mut disk), Ok(superblock()));
            let damaged = usize::try_from(copy).expect("there are two copies");
            assert_eq!(
                Superblock::damaged_copy(&mut disk),
                Ok(Some(damaged)),
                "the damaged copy is reported"
            );
        }
    }
    assert_eq!(Superblock::damaged_copy(&mut formatted()), Ok(None));
}

#[test]
fn two_damaged_copies_are_rejected() {
    let mut disk = formatted();
    disk.corrupt(FileName::Superblock, 20, 0x01);
    disk.corrupt(FileName::Superblock, BLOCK_BYTES as u64 + 20, 0x01);
    assert_eq!(lock_directory(&mut disk), Err(RecoveryError::SuperblockDamaged));
}

#[test]
fn two_good_copies_that_differ_are_rejected() {
    let mut disk = formatted();
    let mut other = MemoryDisk::new();
    format(&mut other, &Superblock { node: NodeId(77), ..superblock() }).unwrap();
    let mut copy = vec![0; BLOCK_BYTES];
    other.read(FileName::Superblock, 0, &mut copy).unwrap();
    disk.write_durable(FileName::Superblock, BLOCK_BYTES as u64, &copy).unwrap();
    assert_eq!(lock_directory(&mut disk), Err(RecoveryError::SuperblocksDiffer));
}

#[test]
fn only_canonical_file_names_parse() {
    let names = [
        FileName::Superblock,
        FileName::SuperblockStaging,
        FileName::FormatMarker,
        FileName::Staging { shard: ShardId(11) },
        FileName::Segment { shard: ShardId(11), sequence: SegmentSequence(u64::MAX) },
        FileName::SnapshotStaging { cell: CellId(11) },
        FileName::Snapshot { cell: CellId(u16::MAX), index: LogIndex(u64::MAX) },
    ];
    for name in names {
        assert_eq!(FileName::parse(&name.to_string()), Some(name));
    }
    for foreign in [
        "",
        "lost+found",
        "shard-0.1.wal",
        "shard-00000.00000000000000000001.wal.bak",
        "shard-00000.",
        "cell-3.staging",
        "cell-00003.7.snapshot",
        "cell-00003.00000000000000000007.wal",
        "cell-00003",
    ] {
        assert_eq!(FileName::parse(foreign), None, "{foreign}");
    }
}
