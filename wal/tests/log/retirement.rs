//! Tests of retiring a cell.

use lockstep_wal::RecordKind;
use lockstep_wire::CellSet;
use lockstep_wire::rng::Rng;

use crate::harness::{CELL, Harness, OTHER, indexes, payload, snapshot_id};

/// A log in which `OTHER` has a vote, two snapshots, entries after them, and a third snapshot in progress.
fn with_replica(seed: u64) -> Harness {
    let mut harness = Harness::new(seed);
    harness.record(OTHER, RecordKind::HardState, 1, 0, b"vote");
    for last in [10, 20] {
        harness.entries(OTHER, 1, last - 9..=last, 60_000);
        harness.snapshot(OTHER, 1, last);
    }
    harness.entries(OTHER, 1, 21..=22, 100);
    harness.run_until_idle();
    harness.log.begin_snapshot(OTHER, snapshot_id(1, 22));
    harness.log.write_snapshot(OTHER, 0, true, b"state");
    harness
}

#[test]
fn retired_cell_leaves_only_its_marker() {
    let mut harness = with_replica(1);
    harness.log.retire(OTHER).unwrap();
    harness.run_until_idle();
    assert_eq!(harness.snapshot_files(), []);
    assert_eq!(harness.snapshot_due(), None);
    for index in 1..=100 {
        harness.entry(CELL, 1, index, &payload(1, index, 60_000));
        harness.snapshot(CELL, 1, index);
        harness.run_until_idle();
    }
    let recovered = harness.power_cycle();
    let left = recovered.iter().filter(|(_, record)| record.cell == OTHER).map(|(_, record)| record.kind);
    assert_eq!(Vec::from_iter(left).last(), Some(&RecordKind::Retired));
    assert!(recovered.iter().all(|(_, record)| record.cell == CELL || record.kind == RecordKind::Retired));
    assert_eq!(harness.log.retired_cells(), CellSet::of(OTHER));
}

#[test]
fn power_loss_leaves_the_whole_replica_or_none() {
    let mut outcomes = [0, 0];
    for seed in 0..60 {
        let mut harness = with_replica(seed);
        let mut rng = Rng::new(seed);
        (0..seed % 4).for_each(|_| harness.step_randomly(&mut rng));
        harness.log.retire(OTHER).unwrap();
        (0..seed / 4).for_each(|_| harness.step_randomly(&mut rng));
        let recovered = harness.power_cycle();
        let is_retired = harness.log.retired_cells().contains(OTHER);
        outcomes[usize::from(is_retired)] += 1;
        if is_retired {
            assert_eq!(harness.snapshot_files(), [], "seed {seed}");
        } else {
            assert!(harness.load(OTHER, snapshot_id(1, 20)).is_ok(), "seed {seed}");
            assert!(indexes(&recovered, OTHER).ends_with(&[21, 22]), "seed {seed}");
            assert!(recovered.iter().any(|(_, record)| record.kind == RecordKind::HardState), "seed {seed}");
        }
    }
    assert!(outcomes.iter().all(|count| *count > 0), "{outcomes:?}");
}
