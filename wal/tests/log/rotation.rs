//! Segment rotation and recycling are safe against power loss.

use lockstep_wal::disk::{Action, FileName, Lane};
use lockstep_wal::layout::{RETIRED_SEGMENTS_MAX, SNAPSHOT_SEGMENTS, SPARE_SEGMENTS};
use lockstep_wal::{RecordKind, SegmentInspection, SegmentState, sealed_segments};

use crate::harness::{CELL, Harness, OTHER, SHARD, indexes, payload, segment, snapshot_id};

/// Runs the log until idle, passing each operation to `observe` before executing it.
fn run_observed(harness: &mut Harness, mut observe: impl FnMut(&Harness, &Action, Lane)) {
    while let Some(op) = harness.log.poll_op() {
        observe(harness, &op.action, op.lane);
        harness.execute(op);
    }
}

#[test]
fn entry_after_rotation_survives_power_loss() {
    for seed in 0..40 {
        let mut harness = Harness::new(seed);
        let mut index = 0;
        let newest = |harness: &mut Harness| harness.inspect().unwrap().newest.0;
        while newest(&mut harness) == 1 {
            index += 1;
            harness.entries(CELL, 1, index..=index, 60_000);
        }
        let recovered = harness.power_cycle();
        assert_eq!(indexes(&recovered, CELL), (1..=index).collect::<Vec<_>>());
    }
}

#[test]
fn next_header_is_durable_and_its_directory_synced_before_the_seal() {
    let mut harness = Harness::new(1);
    let mut renamed = Vec::new();
    let mut synced = Vec::new();
    let mut with_header = Vec::new();
    for index in 1..=40 {
        harness.entry(CELL, 1, index, &payload(1, index, 60_000));
        run_observed(&mut harness, |_, action, lane| match *action {
            Action::Rename { to: FileName::Segment { sequence, .. }, .. } => renamed.push(sequence),
            Action::SyncDirectory => synced.append(&mut renamed),
            Action::Write { file: FileName::Segment { sequence, .. }, offset: 0, .. } => {
                assert!(synced.contains(&sequence), "a header is written under a durable name");
                with_header.push(sequence);
            }
            Action::Write { file: FileName::Segment { sequence, .. }, .. } => {
                assert_eq!(lane, Lane::Commit);
                if sequence.0 > 1 {
                    assert!(with_header.contains(&sequence), "batch written before the segment header");
                }
            }
            Action::Rename { .. }
            | Action::Write { .. }
            | Action::Create { .. }
            | Action::WriteZeros { .. }
            | Action::Extend { .. }
            | Action::Sync { .. }
            | Action::Remove { .. }
            | Action::Read { .. } => {}
        });
    }
    assert!(with_header.len() > 5, "the log rotated");
}

#[test]
fn commit_lane_only_writes() {
    let mut harness = Harness::new(1);
    for index in 1..=60 {
        harness.entry(CELL, 1, index, &payload(1, index, 60_000));
        if index % 5 == 0 {
            harness.snapshot(CELL, 1, index);
        }
        run_observed(&mut harness, |_, action, lane| {
            let is_write = matches!(action, Action::Write { .. });
            assert!(lane != Lane::Commit || is_write, "{action:?}");
        });
    }
}

#[test]
fn released_segments_are_recycled_and_their_old_bytes_never_replay() {
    let mut harness = Harness::new(1);
    let mut creations = 0;
    for index in 1..=300 {
        harness.entry(CELL, 1, index, &payload(1, index, 20_000));
        run_observed(&mut harness, |_, action, _| {
            creations += usize::from(matches!(action, Action::Create { file: FileName::Staging { .. } }))
        });
        harness.snapshot(CELL, 1, index);
        if index % 10 == 0 {
            let recovered = harness.power_cycle();
            let found = indexes(&recovered, CELL);
            assert_eq!(*found.last().unwrap(), index);
            assert!(found.windows(2).all(|pair| pair[0] + 1 == pair[1]), "no stale entry among {found:?}");
        }
    }
    let found = harness.inspect().unwrap();
    assert!(found.newest.0 > 8 && found.newest.0 - found.oldest.0 <= 2, "{found:?}");
    assert!(
        creations <= SPARE_SEGMENTS + 1,
        "recycling should avoid zero-filling, but {creations} files were created"
    );
}

#[test]
fn carried_records_outlive_the_segment_that_held_them() {
    let mut harness = Harness::new(1);
    harness.record(OTHER, RecordKind::Manifest, 0, 0, b"the only manifest");
    harness.record(OTHER, RecordKind::Bootstrapped, 0, 0, b"");
    harness.record(OTHER, RecordKind::HardState, 4, 0, b"old vote");
    harness.record(OTHER, RecordKind::HardState, 5, 0, b"vote");
    harness.install(OTHER, 5, 17);
    for index in 1..=100 {
        harness.entry(CELL, 1, index, &payload(1, index, 60_000));
        harness.snapshot(CELL, 1, index);
        harness.run_until_idle();
    }
    assert!(harness.inspect().unwrap().oldest.0 > 3);
    let recovered = harness.power_cycle();
    let newest = |kind| {
        let record = recovered.iter().rev().find(|(_, record)| record.cell == OTHER && record.kind == kind);
        record.map(|(_, record)| (record.term.0, record.index.0, &*record.payload))
    };
    assert_eq!(newest(RecordKind::Manifest), Some((0, 0, b"the only manifest".as_slice())));
    assert_eq!(newest(RecordKind::Bootstrapped), Some((0, 0, b"".as_slice())));
    assert_eq!(newest(RecordKind::HardState), Some((5, 0, b"vote".as_slice())));
    assert_eq!(newest(RecordKind::Snapshot), Some((5, 17, [0; 16].as_slice())));
    assert_eq!(harness.log.snapshots(OTHER).collect::<Vec<_>>(), [snapshot_id(5, 17)]);
}

#[test]
fn cell_without_a_snapshot_keeps_every_segment() {
    let mut harness = Harness::new(1);
    harness.entries(OTHER, 1, 1..=1, 100);
    let mut index = 1;
    while harness.inspect().unwrap().newest.0 <= 2 * SNAPSHOT_SEGMENTS + 2 {
        harness.entry(CELL, 1, index, &payload(1, index, 60_000));
        harness.snapshot(CELL, 1, index);
        harness.run_until_idle();
        index += 1;
    }
    assert_eq!(harness.inspect().unwrap().oldest.0, 1);
    assert_eq!(harness.snapshot_due(), Some(OTHER));
    harness.snapshot(OTHER, 1, 1);
    harness.run_until_idle();
    let found = harness.inspect().unwrap();
    assert!(found.oldest.0 > 1);
    assert!(found.newest.0 - found.oldest.0 <= RETIRED_SEGMENTS_MAX as u64, "retired segments are bounded");
}

#[test]
fn inspection_reports_segment_states_and_counts() {
    let mut harness = Harness::new(1);
    let fresh = harness.inspect().unwrap();
    assert_eq!(sealed_segments(&mut harness.disk, SHARD), Ok(vec![]), "the tail is never among the sealed");
    assert_eq!(fresh.segments[0].state, SegmentState::Tail);
    for index in 1..=20 {
        harness.entries(CELL, 1, index..=index, 60_000);
    }
    let found = harness.inspect().unwrap();
    let (spares, written): (Vec<SegmentInspection>, Vec<_>) =
        found.segments.iter().copied().partition(|segment| segment.state == SegmentState::Spare);
    assert_eq!(spares.len(), found.spares);
    assert_eq!(written.iter().map(|segment| segment.records).sum::<u64>(), found.last_lsn.0);
    let (tail, sealed) = written.split_last().expect("a log has a segment");
    assert_eq!((tail.sequence, tail.state), (found.newest, SegmentState::Tail));
    assert_eq!(tail.end_offset, found.end_offset);
    assert!(sealed.iter().all(|segment| segment.state == SegmentState::Sealed), "{sealed:?}");
    assert!(sealed.iter().all(|segment| segment.batches == segment.records + 1), "each ends with a seal");
    let files = sealed_segments(&mut harness.disk, SHARD).expect("list sealed segments");
    assert_eq!(files, sealed.iter().map(|summary| segment(summary.sequence.0)).collect::<Vec<_>>());
    // A segment is retired between the batch that announces it and its rename.
    harness.snapshot(CELL, 1, 20);
    let mut recycled = Vec::new();
    for index in 21..=60 {
        harness.entry(CELL, 1, index, &payload(1, index, 60_000));
        if index % 8 == 0 {
            harness.snapshot(CELL, 1, index);
        }
        run_observed(&mut harness, |harness, action, _| {
            if let Action::Rename { from: from @ FileName::Segment { .. }, .. } = action {
                let found = harness.fork(1).inspect().unwrap();
                let oldest = found.segments[0];
                recycled.push((*from == segment(oldest.sequence.0), oldest.state));
            }
        });
    }
    assert!(!recycled.is_empty(), "no segment was recycled");
    assert!(recycled.iter().all(|actual| *actual == (true, SegmentState::Retired)), "{recycled:?}");
}

#[test]
fn records_recovered_after_kill_survive_power_loss() {
    for seed in 0..60 {
        let mut harness = Harness::new(seed);
        harness.run_until_idle();
        harness.entry(CELL, 1, 1, &payload(1, 1, 30_000));
        let op = harness.log.poll_op().unwrap();
        harness.disk.submit(&mut harness.log, op);
        harness.disk.kill(&mut harness.rng);
        let recovered = harness.reopen().unwrap();
        harness.disk.lose_power(&mut harness.rng);
        assert_eq!(harness.reopen().unwrap(), recovered);
    }
}

#[test]
fn torn_batch_is_zeroed_before_reuse() {
    for seed in 0..60 {
        let mut harness = Harness::new(seed);
        harness.entries(CELL, 1, 1..=2, 5_000);
        for index in 3..=10 {
            harness.entry(CELL, 1, index, &payload(1, index, 20_000));
        }
        let op = harness.log.poll_op().unwrap();
        harness.disk.submit(&mut harness.log, op);
        let recovered = harness.power_cycle();
        let last = *indexes(&recovered, CELL).last().unwrap();
        assert!(last == 2 || last == 10, "batches are atomic");
        harness.entries(CELL, 2, last + 1..=last + 1, 10);
        harness.disk.lose_power(&mut harness.rng);
        assert_eq!(*indexes(&harness.reopen().unwrap(), CELL).last().unwrap(), last + 1);
    }
}

/// Sets up a nearly full first segment whose entries are all released. More than one batch is staged, and the
/// first does not fit, so the segment becomes recyclable once that batch is written.
fn before_first_rotation(seed: u64, vote: Option<&[u8]>) -> Harness {
    let mut harness = Harness::new(seed);
    if let Some(vote) = vote {
        harness.record(OTHER, RecordKind::HardState, 4, 0, vote);
    }
    harness.entries(CELL, 1, 1..=5, 60_000);
    assert_eq!((harness.log.spare_segments(), harness.inspect().unwrap().newest.0), (SPARE_SEGMENTS, 1));
    harness.snapshot(CELL, 1, 5);
    harness.entries(CELL, 1, 6..=6, 100);
    harness.snapshot(CELL, 1, 6);
    harness.run_until_idle();
    for index in 7..=11 {
        harness.entry(CELL, 1, index, &payload(1, index, 60_000));
    }
    harness
}

#[test]
fn segment_is_recycled_only_after_durable_announcement() {
    for seed in 0..60 {
        let mut harness = before_first_rotation(seed, None);
        assert!(harness.step_lane(Lane::Commit));
        assert_eq!(harness.inspect().unwrap().newest.0, 2, "the commit was the seal");
        harness.run_lane(Lane::Background);
        harness.disk.lose_power(&mut harness.rng);
        let recovered = harness.reopen().unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        assert_eq!(indexes(&recovered, CELL)[..5], [1, 2, 3, 4, 5]);
    }
}

#[test]
fn older_vote_is_kept_until_the_newer_one_is_durable() {
    for seed in 0..60 {
        let mut harness = before_first_rotation(seed, Some(b"first vote"));
        harness.record(OTHER, RecordKind::HardState, 5, 0, b"second vote");
        assert!(harness.step_lane(Lane::Commit));
        assert_eq!(harness.inspect().unwrap().newest.0, 2, "the commit was the seal");
        assert!(harness.step_lane(Lane::Commit));
        assert!(
            harness.log.durable() < harness.log.appended(),
            "the second vote is not in the batch just written"
        );
        harness.run_lane(Lane::Background);
        harness.disk.lose_power(&mut harness.rng);
        let recovered = harness.reopen().unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        assert!(recovered.iter().any(|(_, record)| record.kind == RecordKind::HardState), "seed {seed}");
    }
}
