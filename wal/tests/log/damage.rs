//! Recovery discards a torn last write and reports all other damage with its location.

use lockstep_wal::disk::{FileName, SegmentSequence, Storage, StorageRead};
use lockstep_wal::layout::{
    BATCH_HEADER_BYTES, BLOCK_BYTES, RECORD_HEADER_BYTES, SECTOR_BYTES, SECTOR_DATA_BYTES, SEGMENT_BYTES_MIN,
};
use lockstep_wal::memory::{Fault, FaultRates};
use lockstep_wal::{Failure, Lsn, RecordKind, RecordLocation, RecoveryError};
use lockstep_wire::LogIndex;
use lockstep_wire::rng::Rng;

use crate::harness::{CELL, Harness, SHARD, indexes, payload, segment};

const FIRST_BATCH: u64 = BLOCK_BYTES as u64;

/// A log of at least three segments, with entries 1 to 200 in two-block batches.
fn rotated() -> Harness {
    let mut harness = Harness::new(1);
    harness.entries(CELL, 1, 1..=200, 6_000);
    assert!(harness.inspect().unwrap().newest.0 >= 3);
    harness
}

#[test]
fn corrupt_batch_is_reported_with_its_location() {
    let mut batches = 0;
    let mut headers = 0;
    let intact = rotated();
    for seed in 1..=60 {
        let mut harness = intact.fork(1);
        let corruption =
            harness.disk.corrupt_log(SHARD, &mut Rng::new(seed)).expect("the log has batches to corrupt");
        match (corruption.extent, harness.reopen()) {
            (
                Some(offset),
                Err(RecoveryError::Corrupt(damage) | RecoveryError::LastBatchDamaged { damage, .. }),
            ) => {
                batches += 1;
                assert_eq!((damage.file, damage.offset), (corruption.file, offset), "seed {seed}");
            }
            (None, Err(RecoveryError::BadSegmentHeader { file })) => {
                assert_eq!(file, corruption.file, "seed {seed}")
            }
            // Recovery rewrites a spare's header and tolerates one damaged superblock copy.
            (None, Ok(_)) => headers += 1,
            (_, outcome) => panic!("seed {seed}: {corruption:?}: {outcome:?}"),
        }
    }
    assert!(batches > 30 && headers > 0, "{batches} batches, {headers} headers");
}

/// Returns the contents of all files.
fn image(harness: &mut Harness) -> Vec<(FileName, Vec<u8>)> {
    harness.files().into_iter().map(|file| (file, harness.content(file))).collect()
}

/// Asserts that recovery and inspection fail with the same error, and that recovery modifies nothing.
pub(crate) fn assert_recovery_fails(harness: &mut Harness) -> RecoveryError {
    let before = image(harness);
    let error = harness.reopen().expect_err("recovery should fail");
    assert_eq!(image(harness), before, "failed recovery must not modify the disk");
    assert_eq!(harness.inspect().expect_err("inspection should fail"), error);
    error
}

#[test]
fn corruption_error_includes_file_offset_cell_and_index() {
    let mut harness = rotated();
    // The third batch: entry 3.
    let offset = FIRST_BATCH + 2 * 8192;
    harness.disk.corrupt(segment(1), offset + 100, 0x10);
    let error = assert_recovery_fails(&mut harness);
    let RecoveryError::Corrupt(damage) = error else { panic!("{error:?}") };
    assert_eq!((damage.file, damage.offset), (segment(1), offset));
    assert_eq!(damage.after.map(|record| (record.cell, record.index)), Some((CELL, LogIndex(2))));
    assert_eq!(damage.before.map(|record| (record.cell, record.index)), Some((CELL, LogIndex(4))));
    let message = error.to_string();
    for part in ["shard-00000.00000000000000000001.wal", "offset 20480", "cell 3 index 2", "repair the disk"]
    {
        assert!(message.contains(part), "{message}");
    }
}

#[test]
fn corrupt_first_batch_reports_next_record() {
    let mut harness = rotated();
    harness.disk.corrupt(segment(1), FIRST_BATCH, 0x01);
    let RecoveryError::Corrupt(damage) = assert_recovery_fails(&mut harness) else { panic!() };
    assert_eq!((damage.offset, damage.after), (FIRST_BATCH, None));
    assert_eq!(damage.before.map(|record| record.index), Some(LogIndex(2)));
}

#[test]
fn flipped_bit_anywhere_in_a_middle_segment_is_rejected() {
    let harness = rotated();
    for block in [0, 1, 2, 5, 40, 121, 122, 123] {
        for within in [0, 9, 13, 25, 60, 73, 90, 2_000, 4_095] {
            let mut harness = harness.fork(1);
            let offset = block * BLOCK_BYTES as u64 + within;
            if offset >= harness.log_end(2) {
                continue;
            }
            harness.disk.corrupt(segment(2), offset, 0x80);
            match assert_recovery_fails(&mut harness) {
                RecoveryError::Corrupt(damage) => {
                    assert_eq!(damage.file, segment(2));
                    assert!(damage.offset <= offset && offset < damage.offset + 8192);
                }
                RecoveryError::BadSegmentHeader { file } => assert!(file == segment(2) && block == 0),
                other => panic!("{other:?} at {offset}"),
            }
        }
    }
}

#[test]
fn flipped_bit_in_the_newest_segment_before_valid_batches_is_rejected() {
    let mut harness = rotated();
    let newest = harness.inspect().unwrap();
    let file = FileName::Segment { shard: SHARD, sequence: newest.newest };
    harness.disk.corrupt(file, newest.end_offset - 2 * 8192 + 7_000, 0x04);
    let RecoveryError::Corrupt(damage) = assert_recovery_fails(&mut harness) else { panic!() };
    assert_eq!((damage.file, damage.offset), (file, newest.end_offset - 2 * 8192));
    assert_eq!(damage.before.map(|record| record.index), Some(LogIndex(200)));
}

#[test]
fn damage_is_located_by_entries_and_not_by_other_records() {
    let mut harness = Harness::new(1);
    for index in 1..=3 {
        harness.entries(CELL, 1, index..=index, 100);
        // The index of a hard state is the commit index.
        harness.record(CELL, RecordKind::HardState, 1, index - 1, b"");
        harness.run_until_idle();
    }
    harness.disk.corrupt(segment(1), FIRST_BATCH + 2 * BLOCK_BYTES as u64 + 100, 0x04);
    let RecoveryError::Corrupt(damage) = assert_recovery_fails(&mut harness) else { panic!() };
    assert_eq!(damage.after, Some(RecordLocation { lsn: Lsn(1), cell: CELL, index: LogIndex(1) }));
    assert_eq!(damage.before, Some(RecordLocation { lsn: Lsn(5), cell: CELL, index: LogIndex(3) }));
}

#[test]
fn several_damaged_final_batches_are_corruption() {
    for damaged in 2..=5 {
        let mut harness = Harness::new(damaged);
        harness.entries(CELL, 1, 1..=9, 6_000);
        let offset = |entry: u64| FIRST_BATCH + (entry - 1) * 8_192;
        for entry in 10 - damaged..=9 {
            // Corrupt only the records. An intact header proves that a later batch was written.
            harness.disk.corrupt(segment(1), offset(entry) + 500 * entry, 0x04);
        }
        let RecoveryError::Corrupt(damage) = assert_recovery_fails(&mut harness) else { panic!() };
        assert_eq!(damage.offset, offset(10 - damaged));
    }
}

/// Clients control payloads, so a crafted payload must not turn a torn write into a recovery failure.
#[test]
fn forged_header_in_torn_batch_is_ignored() {
    let mut harness = Harness::new(1);
    harness.entries(CELL, 1, 1..=2, 6_000);
    // Forge a later batch header, as a client that knows everything but the salt could.
    let mut header = vec![0; BLOCK_BYTES];
    harness.disk.read(segment(1), FIRST_BATCH + 8_192, &mut header).unwrap();
    header[24] += 3;
    for (salt, should_fail) in [(header[40] ^ 0x5a, false), (header[40], true)] {
        header[40] = salt;
        let mut torn = harness.fork(1);
        torn.starts = 0;
        torn.reopen().unwrap();
        // Place the header at the start of the batch's second block.
        let before =
            BLOCK_BYTES / SECTOR_BYTES * SECTOR_DATA_BYTES - BATCH_HEADER_BYTES - RECORD_HEADER_BYTES;
        torn.entry(CELL, 1, 3, &[&vec![7; before], &header[..BATCH_HEADER_BYTES]].concat());
        torn.run_until_idle();
        torn.disk.write_durable(segment(1), FIRST_BATCH + 2 * 8_192, &[0; BLOCK_BYTES]).unwrap();
        assert_eq!(torn.reopen().is_err(), should_fail);
    }
}

#[test]
fn damaged_seal_before_written_segment_is_corruption() {
    let mut harness = rotated();
    let seal = harness.log_end(1) - BLOCK_BYTES as u64;
    harness.disk.corrupt(segment(1), seal + 64, 0x01);
    let RecoveryError::Corrupt(damage) = assert_recovery_fails(&mut harness) else { panic!() };
    assert_eq!((damage.file, damage.offset), (segment(1), seal));
}

#[test]
fn bad_header_of_a_used_segment_is_rejected() {
    for file in [segment(1), segment(3)] {
        let mut harness = rotated();
        harness.disk.corrupt(file, 17, 0x01);
        assert_eq!(assert_recovery_fails(&mut harness), RecoveryError::BadSegmentHeader { file });
    }
}

#[test]
fn any_missing_segment_is_rejected() {
    let harness = rotated();
    let newest = harness.fork(1).inspect().unwrap().newest;
    for missing in [SegmentSequence(1), SegmentSequence(2), newest] {
        let mut harness = harness.fork(1);
        let file = FileName::Segment { shard: SHARD, sequence: missing };
        harness.disk.remove(file).unwrap();
        assert_eq!(assert_recovery_fails(&mut harness), RecoveryError::SegmentMissing { file }, "{missing}");
    }
}

#[test]
fn segment_with_an_impossible_number_is_rejected() {
    for number in [0, u64::MAX] {
        let mut harness = Harness::new(1);
        harness.entries(CELL, 1, 1..=3, 100);
        harness.disk.remove(segment(2)).unwrap();
        harness.disk.rename(segment(1), segment(number)).unwrap();
        assert_eq!(
            assert_recovery_fails(&mut harness),
            RecoveryError::BadSegmentHeader { file: segment(number) }
        );
    }
}

#[test]
fn log_with_only_spares_reports_missing_segment() {
    let mut harness = Harness::new(1);
    harness.entries(CELL, 1, 1..=3, 100);
    assert!(harness.inspect().unwrap().spares > 0);
    harness.disk.remove(segment(1)).unwrap();
    assert_eq!(assert_recovery_fails(&mut harness), RecoveryError::SegmentMissing { file: segment(1) });
}

#[test]
fn truncated_segment_is_rejected() {
    let mut harness = rotated();
    let mut content = vec![0; 200 * 1024];
    harness.disk.read(segment(2), 0, &mut content).unwrap();
    harness.disk.remove(segment(2)).unwrap();
    harness.disk.create(segment(2)).unwrap();
    harness.disk.write_durable(segment(2), 0, &content).unwrap();
    assert_eq!(
        assert_recovery_fails(&mut harness),
        RecoveryError::SegmentLength { file: segment(2), bytes: 200 * 1024 }
    );
}

#[test]
fn damaged_spare_header_is_repaired() {
    let mut harness = rotated();
    let newest = harness.inspect().unwrap().newest;
    let spare = FileName::Segment { shard: SHARD, sequence: newest.next() };
    harness.disk.corrupt(spare, 17, 0x01);
    let recovered = harness.reopen().unwrap();
    assert_eq!(*indexes(&recovered, CELL).last().unwrap(), 200);
    harness.entries(CELL, 1, 201..=400, 6_000);
    assert_eq!(indexes(&harness.reopen().unwrap(), CELL), (1..=400).collect::<Vec<_>>());
}

#[test]
fn lost_write_is_detected_if_later_batches_exist() {
    let mut harness = Harness::new(1);
    harness.entries(CELL, 1, 1..=5, 100);
    harness.disk.schedule(Fault::LostWrite);
    harness.entries(CELL, 1, 6..=8, 100);
    let RecoveryError::Corrupt(damage) = assert_recovery_fails(&mut harness) else { panic!() };
    assert_eq!(damage.after.map(|record| record.index), Some(LogIndex(5)));
    assert_eq!(damage.before.map(|record| record.index), Some(LogIndex(7)));
}

#[test]
fn misdirected_write_is_detected() {
    for blocks in [-3, -1, 1, 9] {
        let mut harness = Harness::new(1);
        harness.entries(CELL, 1, 1..=5, 100);
        harness.disk.schedule(Fault::MisdirectedWrite { blocks });
        harness.entries(CELL, 1, 6..=8, 100);
        let error = assert_recovery_fails(&mut harness);
        assert!(matches!(error, RecoveryError::Corrupt(_) | RecoveryError::Foreign(_)), "{error:?}");
    }
}

#[test]
fn write_faults_never_invent_or_reorder_entries() {
    let mut rejected = 0;
    for seed in lockstep_cases::seeds(150) {
        let mut harness = Harness::new(seed);
        harness.run_until_idle();
        harness.disk.set_rates(FaultRates {
            lost_write_ppm: 10_000,
            misdirected_write_ppm: 10_000,
            ..FaultRates::default()
        });
        for index in 1..=60 {
            harness.entry(CELL, 1, index, &payload(1, index, 6_000));
            if harness.rng.below(3) > 0 {
                harness.run_until_idle();
            }
        }
        harness.disk.lose_power(&mut harness.rng);
        match harness.reopen() {
            Ok(recovered) => {
                let found = indexes(&recovered, CELL);
                assert_eq!(found, (1..=found.len() as u64).collect::<Vec<_>>());
                assert!(recovered.iter().all(|(lsn, record)| *record.payload == *payload(1, lsn.0, 6_000)));
            }
            Err(error) => {
                assert!(
                    !matches!(error, RecoveryError::Disk { .. } | RecoveryError::Inconsistent(_)),
                    "{error}"
                );
                rejected += 1;
            }
        }
    }
    assert!(
        (10..140).contains(&rejected) || !lockstep_cases::checks_coverage(),
        "expected both outcomes, {rejected} rejected"
    );
}

#[test]
fn stale_batch_after_tail_is_rejected() {
    let mut harness = Harness::new(1);
    harness.entries(CELL, 1, 1..=5, 100);
    let end = harness.inspect().unwrap().end_offset;
    let mut batch = vec![0; BLOCK_BYTES];
    harness.disk.read(segment(1), FIRST_BATCH, &mut batch).unwrap();
    harness.disk.write_durable(segment(1), end, &batch).unwrap();
    let error = assert_recovery_fails(&mut harness);
    assert!(matches!(error, RecoveryError::LastBatchDamaged { sector, .. } if sector == end), "{error}");
}

#[test]
fn batch_of_another_history_is_rejected() {
    let mut harness = Harness::new(1);
    harness.entries(CELL, 1, 1..=5, 100);
    let mut other = Harness::new(1);
    other.entries(CELL, 2, 1..=6, 100);
    let end = harness.inspect().unwrap().end_offset;
    let mut batch = vec![0; BLOCK_BYTES];
    other.disk.read(segment(1), end, &mut batch).unwrap();
    harness.disk.write_durable(segment(1), end, &batch).unwrap();
    let RecoveryError::Foreign(damage) = assert_recovery_fails(&mut harness) else { panic!() };
    assert_eq!(damage.offset, end);
}

#[test]
fn corruption_found_by_read_stops_the_log() {
    let mut harness = rotated();
    harness.disk.corrupt(segment(1), FIRST_BATCH + 8192 + 200, 0x02);
    harness.log.read(CELL, LogIndex(2), LogIndex(9), 10_000).unwrap();
    harness.disk.run_until_idle(&mut harness.log, &mut harness.rng);
    assert!(matches!(harness.log.failure(), Some(Failure::Damaged(damage)) if damage.file == segment(1)));
    assert_eq!(harness.log.poll_read(), None);
}

#[test]
fn corruption_never_silently_loses_or_changes_entries() {
    let harness = rotated();
    for seed in lockstep_cases::seeds(150) {
        let mut harness = harness.fork(seed);
        harness.disk.corrupt_any_segment(&mut harness.rng).unwrap();
        // Flips in a spare are harmless.
        if let Ok(recovered) = harness.reopen() {
            let found = indexes(&recovered, CELL);
            assert_eq!(found, (1..=200).collect::<Vec<_>>());
            assert!(recovered.iter().all(|(lsn, record)| *record.payload == *payload(1, lsn.0, 6_000)));
        }
    }
}

impl Harness {
    /// End offset of the batches in a sealed segment.
    fn log_end(&mut self, sequence: u64) -> u64 {
        let content = self.content(segment(sequence));
        let last =
            content.rchunks(BLOCK_BYTES).position(|block| block.iter().any(|byte| *byte != 0)).unwrap();
        SEGMENT_BYTES_MIN - (last * BLOCK_BYTES) as u64
    }
}
