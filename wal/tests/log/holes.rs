//! A copy that skips zeros leaves holes in the segments.

use lockstep_wal::disk::{FileName, Storage};
use lockstep_wal::layout::{BLOCK_BYTES, SEGMENT_BYTES_MIN, SPARE_SEGMENTS};
use lockstep_wire::rng::Rng;

use crate::harness::{CELL, Harness, indexes, payload, segment};

/// The block sizes of a usual file system, and of a small ext4.
const BLOCK_SIZES: [usize; 2] = [BLOCK_BYTES, 1024];
const ENTRIES: u64 = 60;

/// A log with two sealed segments, a tail and both spares, after a sparse copy.
fn copied(seed: u64, block_bytes: usize) -> Harness {
    let mut harness = Harness::new(seed);
    harness.entries(CELL, 1, 1..=ENTRIES, 21_000);
    assert_eq!(harness.log.spare_segments(), SPARE_SEGMENTS);
    harness.disk.make_sparse(block_bytes);
    assert!(hole_bytes(&mut harness) > 2 * SEGMENT_BYTES_MIN);
    harness
}

fn hole_bytes(harness: &mut Harness) -> u64 {
    let segments = harness.files().into_iter().filter(|file| matches!(file, FileName::Segment { .. }));
    segments.flat_map(|file| harness.disk.holes(file).unwrap()).map(|hole| hole.end - hole.start).sum()
}

fn leave_free(harness: &mut Harness, bytes: u64) {
    harness.disk.set_capacity(harness.disk.used_bytes() + bytes);
}

fn retry_with_space(harness: &mut Harness) {
    harness.disk.set_capacity(u64::MAX);
    harness.log.update_free_space(u64::MAX);
    harness.run_until_idle();
}

#[test]
fn recovery_fills_the_holes_and_changes_no_contents() {
    for block_bytes in BLOCK_SIZES {
        let mut harness = copied(1, block_bytes);
        let contents = |harness: &mut Harness| {
            harness.files().into_iter().map(|file| harness.content(file)).collect::<Vec<_>>()
        };
        let before = contents(&mut harness);
        harness.reopen().unwrap();
        assert_eq!(hole_bytes(&mut harness), 0);
        assert!(contents(&mut harness) == before);
        assert!(!harness.log.is_low_on_space());
        // The reserve holds two segments of entries.
        leave_free(&mut harness, 0);
        harness.entries(CELL, 1, ENTRIES + 1..=ENTRIES + 40, 21_000);
    }
}

#[test]
fn data_that_is_reported_as_a_hole_is_kept() {
    let mut harness = copied(1, BLOCK_BYTES);
    let spare = segment(harness.inspect().unwrap().newest.0 + 1);
    harness.disk.corrupt(spare, SEGMENT_BYTES_MIN - 1, 7);
    assert_eq!(harness.disk.holes(spare).unwrap().last().unwrap().end, SEGMENT_BYTES_MIN);
    harness.reopen().unwrap();
    assert_eq!(harness.content(spare).last(), Some(&7));
}

#[test]
fn commits_wait_for_space_instead_of_failing() {
    for block_bytes in BLOCK_SIZES {
        let mut harness = copied(1, block_bytes);
        leave_free(&mut harness, 0);
        harness.reopen().unwrap();
        assert!(harness.log.is_low_on_space());
        let lsn = harness.entry(CELL, 1, ENTRIES + 1, b"waits");
        harness.log.update_free_space(0);
        harness.run_until_idle();
        assert!(harness.log.durable() < lsn && harness.log.is_low_on_space());

        // The tail gets the first space.
        leave_free(&mut harness, SEGMENT_BYTES_MIN / 2);
        harness.log.update_free_space(SEGMENT_BYTES_MIN / 2);
        harness.run_until_idle();
        assert!(harness.log.durable() == lsn && harness.log.is_low_on_space());

        retry_with_space(&mut harness);
        assert_eq!((hole_bytes(&mut harness), harness.log.is_low_on_space()), (0, false));
        assert_eq!(indexes(&harness.power_cycle(), CELL), Vec::from_iter(1..=ENTRIES + 1));
    }
}

#[test]
fn torn_write_and_unfinished_spare_need_no_space() {
    let mut harness = Harness::new(1);
    harness.entries(CELL, 1, 1..=3, 100);
    let end = harness.inspect().unwrap().end_offset;
    harness.entries(CELL, 1, 4..=4, 10_000);
    harness.disk.write_durable(segment(1), end + BLOCK_BYTES as u64, &[0; BLOCK_BYTES]).unwrap();
    harness.disk.write_durable(segment(2), 0, &[0; BLOCK_BYTES]).unwrap();
    assert!(harness.inspect().unwrap().is_torn);
    harness.disk.make_sparse(BLOCK_BYTES);
    leave_free(&mut harness, 0);
    assert_eq!(indexes(&harness.reopen().unwrap(), CELL), [1, 2, 3]);
    assert!(!harness.inspect().unwrap().is_torn);
    retry_with_space(&mut harness);
    assert_eq!((harness.log.spare_segments(), harness.log.is_low_on_space()), (SPARE_SEGMENTS, false));
}

/// Space returns in small amounts, while the log appends, recycles segments and loses power.
#[test]
fn zeros_never_replace_a_record() {
    for seed in lockstep_cases::seeds(100) {
        let mut rng = Rng::new(seed);
        let mut harness = copied(seed, BLOCK_SIZES[usize::from(rng.bool_ppm(500_000))]);
        if rng.bool_ppm(500_000) {
            harness.release(CELL, 1, ENTRIES - 2);
        }
        let mut last = ENTRIES;
        for _ in 0..3 {
            leave_free(&mut harness, rng.below(3 * SEGMENT_BYTES_MIN));
            let recovered = harness.power_cycle();
            for (_, record) in recovered.iter().filter(|(_, record)| record.payload.len() == 21_000) {
                assert!(*record.payload == payload(1, record.index.0, 21_000), "seed {seed}");
            }
            assert!(indexes(&recovered, CELL).last() >= Some(&last), "seed {seed}");
            let mut next = harness.log.entries(CELL).unwrap().1.0 + 1;
            let mut appended = Vec::new();
            for _ in 0..150 {
                match rng.below(10) {
                    0..3 => {
                        appended.push((harness.entry(CELL, 1, next, &payload(1, next, 21_000)), next));
                        next += 1;
                    }
                    3 => {
                        leave_free(&mut harness, rng.below(3) * rng.below(SEGMENT_BYTES_MIN / 2));
                        harness.log.update_free_space(0);
                    }
                    _ => harness.step_randomly(&mut rng),
                }
                assert_eq!(harness.log.failure(), None, "seed {seed}");
            }
            appended.retain(|(lsn, _)| *lsn <= harness.log.durable());
            last = appended.last().map_or(last, |(_, index)| *index);
        }
        retry_with_space(&mut harness);
        retry_with_space(&mut harness);
        assert_eq!(harness.log.durable(), harness.log.appended(), "seed {seed}");
        assert_eq!((hole_bytes(&mut harness), harness.log.is_low_on_space()), (0, false), "seed {seed}");
    }
}
