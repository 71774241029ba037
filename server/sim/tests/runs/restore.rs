//! Restoring a lost cluster from a backup.
//!
//! The oracles check that tokens are never reused, mutual exclusion holds across the restore, nothing is
//! granted in the grace period, and no old session is acknowledged.

use lockstep_core::table::Durations;
use lockstep_sim::mark::Mark;
use lockstep_sim::world::World;
use lockstep_sim::world::fault::Fault;
use lockstep_sim::world::plan::Plan;
use lockstep_sim::world::schedule::MS;
use lockstep_wire::route::Generation;

use crate::scenarios::{CELL, advance, count, finish, leader, running_world};

const GRACE_MS: u64 = 60_000;

/// Clients hold locks most of the time, with TTLs that outlast a restore.
fn holding(plan: &mut Plan) {
    plan.workload.clients = 5;
    plan.workload.ttl_ms = (15_000, 20_000);
    plan.workload.think_mean = 30 * MS;
    plan.workload.hold_mean = 300 * MS;
}

/// Takes a snapshot on `node` and lets the cell advance past it.
fn back_up(world: &mut World, node: usize) {
    world.inject(&Fault::Snapshot(node));
    advance(world, 2_000);
}

#[test]
fn clients_detect_restore_and_resume_after_grace_period() {
    for seed in 1..=6 {
        let mut world = running_world(seed, holding);
        let node = leader(&mut world);
        back_up(&mut world, node);
        let entries = world.applied(node, CELL);
        assert!(world.inject(&Fault::Restore { node, is_older: false }), "seed {seed}: there is a backup");
        let new = leader(&mut world);
        assert!(world.applied(new, CELL) < entries, "seed {seed}: entries after the backup are lost");
        advance(&mut world, 5_000);
        assert!(world.in_grace_period(CELL), "seed {seed}");
        assert_eq!(world.live_sessions(CELL), 5, "seed {seed}: every client has opened a new session");
        // Nothing is granted, and all leases from the old cell run out.
        advance(&mut world, 25_000);
        assert_eq!((world.held(), world.in_grace_period(CELL)), (Vec::new(), true), "seed {seed}");
        let writes = world.summary().writes;
        advance(&mut world, GRACE_MS - 31_000);
        assert_eq!(world.summary().writes, writes, "seed {seed}: nothing is granted");
        advance(&mut world, 5_000);
        assert!(
            !world.in_grace_period(CELL) && world.summary().writes > writes + 10,
            "seed {seed}: grants resume"
        );
        assert_eq!((count(&world, Mark::CellRestored), count(&world, Mark::GrantedAfterGracePeriod)), (1, 1));
        finish(world);
    }
}

/// Each move of the namespace raises this.
fn generation(world: &World, namespace: &str) -> Option<Generation> {
    world.tables().filter_map(|table| Some(table.route(namespace)?.route.generation)).max()
}

#[test]
fn partial_grace_survives_snapshots_failovers_moves_and_a_second_restore() {
    for seed in 1..=4 {
        let mut world = running_world(seed, |plan| {
            plan.cells = 2;
            plan.movers = 2;
            plan.workload.ttl_ms = (1_000, 2_000);
            plan.faults.wall_clocks = seed > 2;
            // Either the long period or the short one is the exception.
            plan.grace = Durations::uniform(if seed % 2 == 0 { 2_000 } else { 40_000 });
            plan.grace.set("roam", 2_000);
            plan.grace.set("visit", 40_000);
        });
        back_up(&mut world, 0);
        for _ in 0..2 {
            assert!(world.inject(&Fault::Restore { node: 0, is_older: false }), "seed {seed}");
            let visit = generation(&world, "visit");
            advance(&mut world, 6_000);
            for node in 0..3 {
                back_up(&mut world, node);
                world.inject(&Fault::Kill(node));
                world.inject(&Fault::Start(node));
            }
            let roam = generation(&world, "roam");
            let grants = count(&world, Mark::GrantedInPartialGrace);
            advance(&mut world, 20_000);
            assert!(count(&world, Mark::GrantedInPartialGrace) > grants, "seed {seed}");
            assert!(generation(&world, "roam") > roam, "seed {seed}: a namespace moves after its period");
            assert_eq!(generation(&world, "visit"), visit, "seed {seed}: none moves during its period");
            assert!(world.tables().all(|table| table.grace_left_ms("visit") > 0), "seed {seed}");
        }
        finish(world);
    }
}

#[test]
fn repeated_restores_from_old_backups_are_safe() {
    for seed in 1..=3 {
        let mut world = running_world(seed, holding);
        let node = leader(&mut world);
        back_up(&mut world, node);
        back_up(&mut world, node);
        assert!(world.inject(&Fault::Restore { node, is_older: true }), "seed {seed}");
        advance(&mut world, 70_000);
        let node = leader(&mut world);
        back_up(&mut world, node);
        assert!(world.inject(&Fault::Restore { node, is_older: false }), "seed {seed}");
        // Restore again before the bootstrap, and again during the grace period.
        assert!(world.inject(&Fault::Restore { node, is_older: false }), "seed {seed}");
        advance(&mut world, 5_000);
        assert!(world.inject(&Fault::Restore { node, is_older: true }), "seed {seed}");
        advance(&mut world, 1_000);
        assert_eq!(count(&world, Mark::CellRestored), 4, "seed {seed}");
        finish(world);
    }
}
