//! Restoring a lost cluster from a backup.
//!
//! The oracles check that tokens are never reused, mutual exclusion holds across the restore, nothing is
//! granted in the grace period, and no old session is acknowledged.

use lockstep_sim::mark::Mark;
use lockstep_sim::world::World;
use lockstep_sim::world::fault::Fault;
use lockstep_sim::world::plan::Plan;
use lockstep_sim::world::schedule::MS;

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
