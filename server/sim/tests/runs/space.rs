//! Full disks on all members.

use lockstep_sim::mark::Mark;
use lockstep_sim::world::World;
use lockstep_sim::world::fault::Fault;
use lockstep_sim::world::plan::Plan;
use lockstep_sim::world::schedule::MS;

use crate::scenarios::{CELL, advance, finish, running_world};

/// Clients that keep the log growing.
fn busy(plan: &mut Plan) {
    plan.workload.clients = 8;
    plan.workload.think_mean = 5 * MS;
    plan.workload.hold_mean = 5 * MS;
    plan.workload.shared_percent = 0;
    plan.workload.ttl_ms = (2_000, 2_000);
}

fn on_all(world: &mut World, fault: impl Fn(usize) -> Fault) {
    for node in 0..3 {
        world.inject(&fault(node));
    }
}

/// Advances time while keeping these nodes' disks full, consuming any space that they free.
fn advance_full(world: &mut World, full: &[usize], ms: u64) {
    for _ in 0..ms / 100 {
        for node in full {
            world.inject(&Fault::FullDisk(*node, 0));
        }
        advance(world, 100);
    }
}

fn rejections(world: &World) -> u64 {
    world.summary().marks.count(Mark::NoSpaceReturned)
}

#[test]
fn full_disks_reject_acquires_keep_sessions_and_recover() {
    for seed in 1..=5 {
        let mut world = running_world(seed, busy);
        advance_full(&mut world, &[0, 1, 2], 12_000);
        // Existing waiters are still granted.
        let is_drained = (0..20).any(|_| {
            let is_free = world.held().is_empty();
            if !is_free {
                advance_full(&mut world, &[0, 1, 2], 1_000);
            }
            is_free
        });
        assert!(is_drained, "seed {seed}: holds are released and nothing new is granted");
        let full = world.summary();
        assert!(rejections(&world) > 20, "seed {seed}");
        assert_eq!(full.sessions_ended, 0, "seed {seed}: keep-alives are still acknowledged");
        on_all(&mut world, Fault::FreeSpace);
        advance(&mut world, 2_500);
        assert!(world.summary().writes > full.writes + 20, "seed {seed}: writes resume once space is freed");
        let total = rejections(&world);
        advance(&mut world, 5_000);
        assert_eq!((rejections(&world), world.summary().sessions_ended), (total, 0), "seed {seed}");
        finish(world);
    }
}

#[test]
fn restart_on_full_disk_loses_nothing() {
    for seed in 1..=3 {
        let mut world = running_world(seed, |plan| {
            busy(plan);
            plan.workload.ttl_ms = (20_000, 20_000);
        });
        advance_full(&mut world, &[0, 1, 2], 15_000);
        let full = world.summary();
        world.inject(&Fault::Kill(0));
        world.inject(&Fault::Start(0));
        advance_full(&mut world, &[0, 1, 2], 3_000);
        assert!(world.is_running(0), "seed {seed}");
        assert!(world.summary().marks.count(Mark::StartedFull) > 0, "seed {seed}");
        let rejected = rejections(&world);
        advance_full(&mut world, &[0, 1, 2], 3_000);
        assert!(
            world.leader(CELL).is_some() && rejections(&world) > rejected,
            "seed {seed}: the full disk is detected after the restart"
        );
        on_all(&mut world, Fault::FreeSpace);
        advance(&mut world, 8_000);
        assert!(world.summary().writes > full.writes + 20, "seed {seed}: writes resume once space is freed");
        finish(world);
    }
}
