//! Tests of the scan on handmade batches.

use lockstep_wire::rng::Rng;
use lockstep_wire::{ClusterId, Incarnation, NodeId};

use super::*;
use crate::batch::BatchHeader;
use crate::bytes::put;
use crate::disk::Storage;
use crate::layout::{SECTOR_BYTES, SEGMENT_BYTES_MIN};
use crate::memory::MemoryDisk;
use crate::sector;

fn superblock() -> Superblock {
    Superblock {
        cluster: ClusterId([1; 16]),
        node: NodeId(1),
        incarnation: Incarnation([2; 16]),
        shards: 1,
        cells: 2,
        hosted: lockstep_wire::CellSet::all(2),
        segment_bytes: SEGMENT_BYTES_MIN,
    }
}

/// Returns a value that is likely to trigger an overflow.
fn edge_value(rng: &mut Rng) -> u64 {
    match rng.below(7) {
        0 => 0,
        1 => 1,
        2 => 2,
        3 => u64::MAX,
        4 => u64::MAX - 1,
        5 => 1 << 48,
        _ => rng.next_u64(),
    }
}

/// Only a bug or manual editing can produce such batches. The scan may accept or reject them, but must not
/// panic.
#[test]
fn arbitrary_fields_with_valid_checksum_do_not_panic() {
    let superblock = superblock();
    let shard = ShardId(0);
    let mut formatted = MemoryDisk::new();
    crate::format(&mut formatted, &superblock).unwrap();
    let mut rejected = 0;
    for seed in 0..3_000 {
        let mut rng = Rng::new(seed);
        let mut disk = formatted.clone();
        let mut extent = vec![0; BLOCK_BYTES];
        let mut previous_checksum = 0;
        let mut offset = BLOCK_BYTES as u64;
        for sequence in 1..=3 {
            let record_bytes = rng.below(300);
            let record_count = u32::try_from(rng.below(4)).unwrap();
            let random_byte = |_| if rng.below(3) == 0 { u8::try_from(rng.below(256)).unwrap() } else { 0 };
            let mut records: Vec<u8> = (0..record_bytes).map(random_byte).collect();
            let record = Record {
                cell: lockstep_wire::CellId(0),
                kind: crate::RecordKind::Entry,
                term: lockstep_wire::Term(edge_value(&mut rng)),
                index: lockstep_wire::LogIndex(if rng.below(2) == 0 {
                    edge_value(&mut rng)
                } else {
                    sequence
                }),
                payload: b"",
            };
            let is_well_formed = rng.below(2) == 0;
            if is_well_formed {
                records.clear();
                record.encode(&mut records);
            }
            let header = BatchHeader {
                segment: SegmentSequence(1),
                sequence: if rng.below(4) == 0 { edge_value(&mut rng) } else { sequence },
                first_lsn: Lsn(if rng.below(4) == 0 { edge_value(&mut rng) } else { sequence }),
                salt: 0,
                previous_checksum,
                record_count: if is_well_formed { 1 } else { record_count },
                oldest_needed: SegmentSequence(edge_value(&mut rng)),
                seals: (rng.below(4) == 0).then(|| SegmentSequence(edge_value(&mut rng))),
            };
            previous_checksum = header.encode(&records, offset, &mut extent);
            if rng.below(4) == 0 {
                put(&mut extent, 72, &rng.next_u64().to_le_bytes()[..4]);
                sector::stamp(&mut extent[..SECTOR_BYTES], offset, header.sequence);
            }
            disk.write_durable(FileName::Segment { shard, sequence: SegmentSequence(1) }, offset, &extent)
                .unwrap();
            offset += extent.len() as u64;
        }
        rejected +=
            u32::from(scan(&mut disk, &superblock, shard, DamagedLastBatch::Reject, &mut |_, _| {}).is_err());
    }
    assert!(rejected > 1_000 && rejected < 3_000, "expected both outcomes, {rejected} rejected");
}

#[test]
fn random_segments_are_rejected() {
    let superblock = superblock();
    let shard = ShardId(0);
    for seed in 0..20 {
        let mut rng = Rng::new(seed);
        let mut disk = MemoryDisk::new();
        crate::format(&mut disk, &superblock).unwrap();
        let noise: Vec<u8> = std::iter::repeat_with(|| rng.next_u64().to_le_bytes())
            .flatten()
            .take(64 * BLOCK_BYTES)
            .collect();
        let file = FileName::Segment { shard, sequence: SegmentSequence(1) };
        disk.write_durable(file, 0, &noise).unwrap();
        let error = scan(&mut disk, &superblock, shard, DamagedLastBatch::Reject, &mut |_, _| {})
            .expect_err("random data is rejected");
        assert_eq!(error, RecoveryError::BadSegmentHeader { file });
    }
}

/// A batch without records. A client can build one in a value, but the sector's stamp is then that of the
/// batch which carries the value, so the imitation verifies only with that sequence.
fn empty_batch(segment: u64, sequence: u64) -> BatchHeader {
    BatchHeader {
        segment: SegmentSequence(segment),
        sequence,
        first_lsn: Lsn(1),
        salt: 0,
        previous_checksum: 0,
        record_count: 0,
        oldest_needed: SegmentSequence(1),
        seals: None,
    }
}

/// Writes a batch of one block with the given stamp, and returns its checksum.
fn write_block(disk: &mut MemoryDisk, header: BatchHeader, block: u64, stamp: u64) -> u32 {
    let offset = block * BLOCK_BYTES as u64;
    let mut extent = [0; BLOCK_BYTES];
    let checksum = header.encode(&[], offset, &mut extent);
    sector::stamp(&mut extent[..SECTOR_BYTES], offset, stamp);
    let file = FileName::Segment { shard: ShardId(0), sequence: header.segment };
    disk.write_durable(file, offset, &extent).unwrap();
    checksum
}

/// A log with batches 1 to 3 in blocks 1 to 3 of its first segment. The last one seals it, if `seals` is set.
fn three_batches(seals: Option<SegmentSequence>) -> MemoryDisk {
    let mut disk = MemoryDisk::new();
    crate::format(&mut disk, &superblock()).unwrap();
    let (mut log, _) = crate::Log::open(&mut disk, &superblock(), ShardId(0), 0, &mut |_, _| {}).unwrap();
    // Allocates the next segment.
    disk.run_until_idle(&mut log, &mut Rng::new(1));
    let mut previous_checksum = 0;
    for sequence in 1..=3 {
        let seals = seals.filter(|_| sequence == 3);
        let header = BatchHeader { previous_checksum, seals, ..empty_batch(1, sequence) };
        previous_checksum = write_block(&mut disk, header, sequence, sequence);
    }
    disk
}

fn next_sequence(disk: &mut MemoryDisk) -> Result<u64, RecoveryError> {
    let scan = scan(disk, &superblock(), ShardId(0), DamagedLastBatch::Reject, &mut |_, _| {})?;
    Ok(scan.tail.batch_sequence)
}

#[test]
fn imitated_batch_in_a_recycled_segment_is_ignored() {
    for seals in [None, Some(SegmentSequence(2))] {
        // At the end of the log or behind its seal, further on, and in the next segment.
        for (segment, block) in [(1, 4), (1, 5), (1, 100), (2, 5)] {
            let mut disk = three_batches(seals);
            write_block(&mut disk, empty_batch(segment, 3), block, 3);
            assert_eq!(next_sequence(&mut disk), Ok(4), "segment {segment}, block {block}, {seals:?}");
            write_block(&mut disk, empty_batch(segment, 5), block, 5);
            assert!(next_sequence(&mut disk).is_err(), "a real later batch proves a loss");
        }
    }
}

#[test]
fn imitated_batch_in_a_torn_write_is_ignored() {
    let mut disk = three_batches(None);
    write_block(&mut disk, empty_batch(1, 4), 5, 4);
    assert_eq!(next_sequence(&mut disk), Ok(4));
    // No torn write reaches this far, so nothing explains the batch.
    let mut disk = three_batches(None);
    write_block(&mut disk, empty_batch(1, 4), 100, 4);
    assert!(next_sequence(&mut disk).is_err());
}

/// Two values can imitate the header of the next batch and that of its successor, with a salt of their choice.
#[test]
fn imitated_headers_cannot_supply_their_own_salt() {
    let mut disk = three_batches(None);
    write_block(&mut disk, BatchHeader { salt: 9, ..empty_batch(1, 4) }, 4, 1);
    write_block(&mut disk, BatchHeader { salt: 9, ..empty_batch(1, 5) }, 6, 2);
    assert_eq!(next_sequence(&mut disk), Ok(4));
}
