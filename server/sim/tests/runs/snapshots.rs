//! Snapshot installs, corrupt snapshots, full disks and log compaction.

use lockstep_sim::mark::Mark;
use lockstep_sim::world::World;
use lockstep_sim::world::fault::{Cuts, Fault};
use lockstep_sim::world::network::Site;
use lockstep_sim::world::plan::Plan;
use lockstep_sim::world::schedule::MS;
use lockstep_sim::world::trace::Trace;
use lockstep_wal::disk::SegmentSequence;
use lockstep_wal::layout::LIVE_SEGMENTS_MAX;

use crate::scenarios::{CELL, advance, finish, leader, lines_with, links, running_world, running_world_with};

/// Enough load to fill many segments, with no entry cache, so that catch-up reads from disk.
fn busy(plan: &mut Plan) {
    plan.workload.clients = 6;
    plan.workload.think_mean = 5 * MS;
    plan.workload.hold_mean = 5 * MS;
    plan.disk_latency_mean = 2 * MS;
    plan.cache_bytes_max = 0;
}

fn installs(world: &World) -> u64 {
    world.summary().marks.count(Mark::SnapshotInstalled)
}

#[test]
fn install_over_slow_link_happens_once_without_election() {
    for seed in 1..=4 {
        let mut world = running_world(seed, busy);
        let old = leader(&mut world);
        let away = (old + 1) % 3;
        world.inject(&Fault::Kill(away));
        advance(&mut world, 6_000);
        let term = world.term(old, CELL);
        let elections = world.elections();
        let before = installs(&world);
        let slow: Cuts = links(&[(old, away)]);
        world.inject(&Fault::Lag(slow, 20_000 * MS, 60 * MS));
        world.inject(&Fault::Start(away));
        advance(&mut world, 10_000);
        assert_eq!(installs(&world), before + 1, "seed {seed}");
        assert_eq!((world.term(old, CELL), world.elections()), (term, elections), "seed {seed}");
        assert_eq!(world.summary().sessions_ended, 0, "seed {seed}: no session expires");
        finish(world);
    }
}

/// Corrupts all of a node's snapshots, with high probability.
fn corrupt_snapshots(world: &mut World, node: usize) {
    for _ in 0..12 {
        world.inject(&Fault::CorruptSnapshot(node));
    }
}

fn corrupt_snapshots_found(world: &World) -> u64 {
    world.summary().marks.count(Mark::CorruptSnapshotSkipped)
}

#[test]
fn single_node_survives_one_corrupt_snapshot_but_not_two() {
    let errors = |world: &World| lines_with(world, "cannot be loaded, and this node knows no other member");
    let mut fallbacks = 0;
    // The fault picks one of two snapshots at random, and only the newer one causes a fallback.
    for seed in 5..=14 {
        let mut world = running_world_with(seed, Trace::kept(), |plan| {
            busy(plan);
            plan.nodes = 1;
        });
        assert!(world.inject(&Fault::CorruptSnapshot(0)), "seed {seed}: there are snapshots");
        world.inject(&Fault::Kill(0));
        world.inject(&Fault::Start(0));
        let writes = world.summary().writes;
        advance(&mut world, 6_000);
        assert!(world.summary().writes > writes + 20, "seed {seed}: nothing was lost");
        fallbacks += corrupt_snapshots_found(&world);
        assert_eq!(errors(&world), 0, "seed {seed}");
        corrupt_snapshots(&mut world, 0);
        world.inject(&Fault::Kill(0));
        world.inject(&Fault::Start(0));
        advance(&mut world, 3_000);
        assert!(errors(&world) > 2, "seed {seed}: every start reports the error");
        assert!(world.leader(CELL).is_none(), "seed {seed}: a node without state cannot lead");
    }
    assert!(fallbacks > 0, "expected at least one fallback to the older snapshot");
}

#[test]
fn single_node_survives_restarts_after_snapshot_fallback() {
    let mut fallbacks = 0;
    for seed in 1..=6 {
        let mut world = running_world_with(seed, Trace::kept(), |plan| {
            busy(plan);
            plan.nodes = 1;
            plan.cells = 3;
            plan.workload.clients = 2;
        });
        assert!(world.inject(&Fault::CorruptSnapshot(0)), "seed {seed}: there are snapshots");
        for _ in 0..30 {
            world.inject(&Fault::Kill(0));
            world.inject(&Fault::Start(0));
            advance(&mut world, 700);
        }
        fallbacks += corrupt_snapshots_found(&world);
        assert_eq!(
            lines_with(&world, "cannot be loaded, and this node knows no other member"),
            0,
            "seed {seed}"
        );
        finish(world);
    }
    assert!(fallbacks > 0, "expected at least one fallback to the older snapshot");
}

/// Number of retries of already executed requests, as `(acquires, releases)`.
fn retries(world: &World) -> (u64, u64) {
    let marks = world.summary().marks;
    (marks.count(Mark::DuplicateAcquire), marks.count(Mark::DuplicateRelease))
}

#[test]
fn retries_are_exactly_once_across_install_and_restart() {
    const CLIENTS: usize = 20;
    let mut releases = 0;
    for seed in 1..=2 {
        let mut world = running_world(seed, |plan| {
            busy(plan);
            plan.workload.clients = CLIENTS;
            plan.workload.names = 20;
            plan.workload.ttl_ms = (10_000, 10_000);
        });
        let old = leader(&mut world);
        let next = (old + 1) % 3;
        let other = (old + 2) % 3;
        world.inject(&Fault::Kill(next));
        advance(&mut world, 8_000);
        // Drop all replies, so that the snapshots contain outcomes that clients have not seen.
        let reply_links: Cuts = (0..CLIENTS).map(|client| (Site::Node(old), Site::Client(client))).collect();
        world.inject(&Fault::Cut(reply_links.clone()));
        advance(&mut world, 60);
        world.inject(&Fault::Snapshot(old));
        world.inject(&Fault::Snapshot(other));
        advance(&mut world, 60);
        let before = retries(&world);
        let is_installed = seed % 2 == 0;
        if is_installed {
            let installed = installs(&world);
            world.inject(&Fault::Start(next));
            for _ in 0..30 {
                if installs(&world) == installed {
                    advance(&mut world, 50);
                }
            }
            assert_eq!(installs(&world), installed + 1, "seed {seed}");
            world.inject(&Fault::Transfer(old, Some(next)));
            advance(&mut world, 300);
            assert_eq!(leader(&mut world), next, "seed {seed}");
        } else {
            let started = world.summary().marks.count(Mark::StartedFromSnapshot);
            for node in [old, other] {
                world.inject(&Fault::PowerLoss(node));
                world.inject(&Fault::Start(node));
            }
            assert_eq!(world.summary().marks.count(Mark::StartedFromSnapshot), started + 2, "seed {seed}");
        }
        world.inject(&Fault::Heal(reply_links));
        advance(&mut world, 6_000);
        let after = retries(&world);
        assert!(after.0 > before.0, "seed {seed}: acquires are retried");
        releases += after.1 - before.1;
        world.inject(&Fault::Start(old));
        world.inject(&Fault::Start(next));
        finish(world);
    }
    assert!(releases > 0, "releases are retried after a restart");
}

/// The WAL's limit on live segments, plus one being prepared.
const SEGMENTS_MAX: u64 = LIVE_SEGMENTS_MAX + 1;

#[test]
fn idle_cell_pins_no_segment() {
    for seed in 1..=3 {
        // Clients are assigned to cells round-robin, so the last cell has none.
        let mut world = running_world(seed, |plan| {
            busy(plan);
            plan.cells = 3;
            plan.workload.clients = 2;
            plan.workload.tasks = 4;
        });
        let mut most = 0;
        for _ in 0..40 {
            advance(&mut world, 500);
            most = (0..3).map(|node| world.segments(node).len() as u64).max().unwrap_or(0).max(most);
        }
        assert!(most <= SEGMENTS_MAX, "seed {seed}: {most}");
        let newest = (0..3).filter_map(|node| world.segments(node).into_iter().max()).min();
        assert!(newest > Some(SegmentSequence(2 * LIVE_SEGMENTS_MAX)), "seed {seed}: {newest:?} were filled");
        finish(world);
    }
}

#[test]
fn snapshots_resume_after_full_disk() {
    let mut failed = 0;
    for seed in 1..=4 {
        let mut world = running_world(seed, busy);
        let full = (leader(&mut world) + usize::try_from(seed % 2).unwrap()) % 3;
        let no_space = |world: &World| world.summary().marks.count(Mark::SnapshotNotStored);
        let before = no_space(&world);
        world.inject(&Fault::FullDisk(full, 0));
        for _ in 0..6 {
            advance(&mut world, 500);
            // The WAL frees each segment that it cannot rename.
            world.inject(&Fault::FullDisk(full, 0));
            world.inject(&Fault::Snapshot(full));
        }
        advance(&mut world, 1_000);
        failed += no_space(&world) - before;
        // The node can still restart.
        world.inject(&Fault::Kill(full));
        world.inject(&Fault::Start(full));
        advance(&mut world, 2_000);
        assert!(world.is_running(full), "seed {seed}");
        world.inject(&Fault::FreeSpace(full));
        advance(&mut world, 3_000);
        let after = no_space(&world);
        let taken = world.summary().marks.count(Mark::SnapshotTaken);
        advance(&mut world, 5_000);
        assert_eq!(no_space(&world), after, "seed {seed}");
        assert!(world.summary().marks.count(Mark::SnapshotTaken) > taken + 3, "seed {seed}");
        let segments = world.segments(full);
        assert!(segments.len() as u64 <= SEGMENTS_MAX, "seed {seed}: {segments:?}");
        finish(world);
    }
    // Checked across seeds, because in some runs the WAL frees enough space for the next snapshot.
    assert!(failed > 0);
}
