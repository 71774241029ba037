//! Recovery truncates a last batch only if each of its sectors has its old or its new contents.

use lockstep_wal::disk::{FileName, Lane, Storage, StorageRead};
use lockstep_wal::layout::{BATCH_BYTES_MAX, BLOCK_BYTES, SECTOR_BYTES, SEGMENT_BYTES_MIN};
use lockstep_wal::{Inspection, Lsn, RecordKind, RecoveryError, salvage};
use lockstep_wire::rng::Rng;

use crate::damage::assert_recovery_fails;
use crate::harness::{CELL, Harness, OTHER, SHARD, payload, superblock};

const SECTORS_PER_BLOCK: usize = BLOCK_BYTES / SECTOR_BYTES;

/// What a segment holds after the end of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Segment {
    Fresh,
    Recycled,
}

const SEGMENTS: [Segment; 2] = [Segment::Fresh, Segment::Recycled];

/// A log whose last write can be replaced with other contents.
struct LastWrite {
    harness: Harness,
    file: FileName,
    offset: u64,
    /// The last LSN before the write.
    before: Lsn,
    /// The last LSN of the write.
    after: Lsn,
    /// The contents of the write's range before and after it.
    old: Vec<u8>,
    new: Vec<u8>,
}

/// Returns an idle log that ends near the start of a segment.
fn log_in(segment: Segment) -> Harness {
    let mut harness = Harness::new(1);
    harness.entries(CELL, 1, 1..=1, 100);
    if segment == Segment::Fresh {
        return harness;
    }
    for index in 2..100 {
        harness.entry(CELL, 1, index, &payload(1, index, 60_000));
        harness.snapshot(CELL, 1, index);
        harness.run_until_idle();
        let (file, offset) = end(&mut harness);
        let next = read(&mut harness, file, offset, BLOCK_BYTES);
        if offset < SEGMENT_BYTES_MIN / 4 && !next.chunks(SECTOR_BYTES).any(is_zero) {
            return harness;
        }
    }
    panic!("no segment was recycled");
}

fn end(harness: &mut Harness) -> (FileName, u64) {
    let found = harness.inspect().unwrap();
    (found.tail_file(SHARD), found.end_offset)
}

fn read(harness: &mut Harness, file: FileName, offset: u64, bytes: usize) -> Vec<u8> {
    let mut contents = vec![0; bytes];
    harness.disk.read(file, offset, &mut contents).unwrap();
    contents
}

fn is_zero(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}

/// Takes each unit of `unit_bytes` from `new` if its bit in `subset` is set, and otherwise from `old`.
fn mix(old: &[u8], new: &[u8], unit_bytes: usize, subset: u64) -> Vec<u8> {
    let pairs = old.chunks(unit_bytes).zip(new.chunks(unit_bytes)).enumerate();
    let units: Vec<&[u8]> =
        pairs.map(|(unit, (old, new))| if (subset >> unit) & 1 == 1 { new } else { old }).collect();
    units.concat()
}

impl LastWrite {
    /// Commits one record of `OTHER` in a batch of `blocks` blocks.
    fn new(mut harness: Harness, kind: RecordKind, payload: &[u8], blocks: usize) -> LastWrite {
        let (file, offset) = end(&mut harness);
        let bytes = blocks * BLOCK_BYTES;
        let old = read(&mut harness, file, offset, bytes);
        let before = harness.log.durable();
        let after = harness.record(OTHER, kind, 2, 1, payload);
        assert!(harness.step_lane(Lane::Commit));
        assert_eq!(end(&mut harness), (file, offset + bytes as u64));
        let new = read(&mut harness, file, offset, bytes);
        LastWrite { harness, file, offset, before, after, old, new }
    }

    /// A batch of one block, with two sectors of data and six of padding.
    fn small(segment: Segment) -> LastWrite {
        LastWrite::new(log_in(segment), RecordKind::Entry, &payload(2, 1, 600), 1)
    }

    /// Returns a copy of the log in which the write's range has `contents`.
    fn with(&self, contents: &[u8]) -> Harness {
        let mut copy = self.harness.fork(1);
        copy.disk.write_durable(self.file, self.offset, contents).unwrap();
        copy
    }

    /// Asserts that recovery keeps the write if it is complete, and otherwise removes exactly that write.
    #[track_caller]
    fn assert_recovers(&self, contents: &[u8]) -> Harness {
        let mut copy = self.with(contents);
        let is_complete = contents == self.new;
        let mut sectors = contents.chunks(SECTOR_BYTES).zip(self.new.chunks(SECTOR_BYTES));
        let has_new_data = sectors.any(|(found, new)| found == new && !is_zero(new));
        assert_eq!(copy.inspect().unwrap().is_torn, has_new_data && !is_complete);
        copy.reopen().unwrap();
        assert_eq!(copy.log.durable(), if is_complete { self.after } else { self.before });
        let (file, offset) = end(&mut copy);
        assert!(is_zero(&read(&mut copy, file, offset, BATCH_BYTES_MAX)), "the remains are zeroed");
        copy
    }

    /// Asserts that `error` names this batch, and the sector that holds its byte `at`.
    #[track_caller]
    fn assert_damaged_at(&self, error: RecoveryError, at: usize) {
        let RecoveryError::LastBatchDamaged { damage, sector } = error else { panic!("byte {at}: {error}") };
        assert_eq!((damage.file, damage.offset), (self.file, self.offset));
        assert_eq!(sector, self.offset + (at - at % SECTOR_BYTES) as u64);
    }
}

fn salvaged(harness: &mut Harness) -> Result<Inspection, RecoveryError> {
    salvage(&mut harness.disk, &superblock(), SHARD, &mut |_, _| {})
}

fn flip_every_bit(segment: Segment) {
    let mut write = LastWrite::small(segment);
    // A scan reads the whole log, so plain `cargo test` samples the bits.
    let step = if lockstep_cases::is_full() { 1 } else { 61 };
    for bit in (0..write.new.len() * 8).step_by(step) {
        let at = bit / 8;
        let mask = 1 << (bit % 8);
        write.harness.disk.corrupt(write.file, write.offset + at as u64, mask);
        let error = write.harness.inspect().expect_err("a flipped bit is damage");
        write.assert_damaged_at(error, at);
        write.harness.disk.corrupt(write.file, write.offset + at as u64, mask);
    }
}

#[test]
fn every_flipped_bit_in_a_fresh_segment_is_damage() {
    flip_every_bit(Segment::Fresh);
}

#[test]
fn every_flipped_bit_in_a_recycled_segment_is_damage() {
    flip_every_bit(Segment::Recycled);
}

#[test]
fn every_subset_of_sectors_is_a_tear() {
    for segment in SEGMENTS {
        // Data in two sectors, data in all, and a payload of zeros.
        for payload in [payload(2, 1, 600), payload(2, 1, 3_800), vec![0; 3_800]] {
            let write = LastWrite::new(log_in(segment), RecordKind::Entry, &payload, 1);
            for subset in 0..1 << SECTORS_PER_BLOCK {
                write.assert_recovers(&mix(&write.old, &write.new, SECTOR_BYTES, subset));
            }
        }
    }
}

#[test]
fn every_subset_of_4_kib_sectors_is_a_tear() {
    for segment in SEGMENTS {
        let write = LastWrite::new(log_in(segment), RecordKind::Entry, &payload(2, 1, 17_000), 5);
        for subset in 0..1 << 5 {
            write.assert_recovers(&mix(&write.old, &write.new, BLOCK_BYTES, subset));
        }
    }
}

#[test]
fn power_loss_during_recovery_and_in_the_next_write_needs_no_repair() {
    for segment in SEGMENTS {
        let write = LastWrite::new(log_in(segment), RecordKind::Entry, &payload(2, 1, 10_000), 3);
        for seed in lockstep_cases::seeds(100) {
            let mut rng = Rng::new(seed);
            // The sixth sector stays old, so the write is lost.
            let torn = mix(&write.old, &write.new, SECTOR_BYTES, rng.next_u64() & !(1 << 5));
            let half_zeroed = mix(&torn, &vec![0; torn.len()], SECTOR_BYTES, rng.next_u64());
            let recovered = write.assert_recovers(&half_zeroed);
            // The next write has the same position and sequence number, and another length.
            let next = LastWrite::new(recovered, RecordKind::Entry, &payload(3, 1, 6_000), 2);
            next.assert_recovers(&mix(&next.old, &next.new, SECTOR_BYTES, rng.next_u64()));
        }
    }
}

#[test]
fn damaged_vote_is_not_forgotten() {
    for segment in SEGMENTS {
        let write = LastWrite::new(log_in(segment), RecordKind::HardState, b"vote", 1);
        // The magic number, the batch's length, the term and the vote.
        for at in [0, 13, 88, 105] {
            let mut contents = write.new.clone();
            contents[at] ^= 1;
            write.assert_damaged_at(assert_recovery_fails(&mut write.with(&contents)), at);
        }
    }
}

#[test]
fn damaged_sector_in_a_torn_batch_is_damage() {
    for segment in SEGMENTS {
        let write = LastWrite::new(log_in(segment), RecordKind::Entry, &payload(2, 1, 7_800), 2);
        // Only the header is new, all but the header is new, or only two sectors of the second block are.
        for subset in [1, !1, 0b11 << 9] {
            for at in (7..write.new.len()).step_by(SECTOR_BYTES) {
                let mut contents = mix(&write.old, &write.new, SECTOR_BYTES, subset);
                contents[at] ^= 0x20;
                write.assert_damaged_at(write.with(&contents).reopen().unwrap_err(), at);
            }
        }
    }
}

#[test]
fn garbled_or_misplaced_sectors_are_damage() {
    for segment in SEGMENTS {
        let write = LastWrite::small(segment);
        let mut swapped = write.new.clone();
        swapped[..2 * SECTOR_BYTES].rotate_left(SECTOR_BYTES);
        let mut mostly_zeroed = write.new.clone();
        mostly_zeroed[100..].fill(0);
        for contents in [payload(9, 9, BLOCK_BYTES), vec![0xff; BLOCK_BYTES], swapped, mostly_zeroed] {
            write.assert_damaged_at(assert_recovery_fails(&mut write.with(&contents)), 0);
        }
    }
}

#[test]
fn damage_beyond_the_reach_of_the_last_write_is_harmless() {
    for segment in SEGMENTS {
        let mut write = LastWrite::small(segment);
        write.harness.disk.corrupt(write.file, write.offset + 2 * BLOCK_BYTES as u64, 1);
        for subset in [0, 1, 2, !0] {
            write.assert_recovers(&mix(&write.old, &write.new, SECTOR_BYTES, subset));
        }
    }
}

#[test]
fn sector_of_a_later_batch_shows_that_a_lost_batch_was_not_the_last() {
    let mut write = LastWrite::small(Segment::Fresh);
    write.harness.entries(OTHER, 2, 2..=2, 600);
    let mut contents = read(&mut write.harness, write.file, write.offset, 2 * BLOCK_BYTES);
    contents[..BLOCK_BYTES + SECTOR_BYTES].fill(0);
    let error = assert_recovery_fails(&mut write.with(&contents));
    assert!(matches!(error, RecoveryError::Corrupt(damage) if damage.offset == write.offset), "{error}");
}

#[test]
fn salvage_drops_only_a_damaged_last_batch() {
    let mut write = LastWrite::small(Segment::Recycled);
    let intact = salvaged(&mut write.harness).unwrap();
    assert_eq!((intact.last_lsn, intact.has_damaged_last_batch), (write.after, false));

    write.harness.disk.corrupt(write.file, write.offset + 200, 1);
    let found = salvaged(&mut write.harness).unwrap();
    assert_eq!((found.last_lsn, found.end_offset), (write.before, write.offset));
    assert!(found.has_damaged_last_batch && !found.is_torn);

    write.harness.entries(OTHER, 2, 2..=2, 100);
    assert!(matches!(salvaged(&mut write.harness), Err(RecoveryError::Corrupt(_))));
}
