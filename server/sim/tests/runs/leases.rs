//! Leases and hold options. The `timer` oracle checks both bounds of every timer in these runs.

use lockstep_core::table::Durations;
use lockstep_sim::mark::Mark;
use lockstep_sim::world::fault::Fault;
use lockstep_sim::world::network::Site;
use lockstep_sim::world::plan::Plan;
use lockstep_sim::world::schedule::MS;

use crate::scenarios::{CELL, advance, finish, leader, running_world};

const HOUR_MS: u64 = 3_600_000;

/// Each client has one task, which takes an exclusive lease on the same lock and keeps renewing it.
fn leasing(plan: &mut Plan) {
    let workload = &mut plan.workload;
    workload.clients = 1;
    workload.tasks = 1;
    workload.names = 1;
    workload.lease_percent = 100;
    workload.hold_mean = 20_000 * MS;
    workload.shared_percent = 0;
    workload.cancel_percent = 0;
    workload.edge_case_percent = 0;
}

#[test]
fn lease_is_resumed_after_its_client_and_the_cluster_restart() {
    let mut world = running_world(1, |plan| {
        leasing(plan);
        plan.workload.long_lease_percent = 100;
    });
    world.inject(&Fault::ClientCrash(0));
    for fault in [Fault::PowerLoss, Fault::Start] {
        for node in 0..3 {
            world.inject(&fault(node));
        }
        advance(&mut world, 3_000);
    }
    assert_eq!(world.leases(CELL), 1);
    world.inject(&Fault::ClientStart(0));
    advance(&mut world, 2_000);
    assert!(world.summary().marks.count(Mark::LeaseRenewedByNextLeader) > 0);
    finish(world);
}

#[test]
fn paused_lease_holder_stays_exclusive_across_a_restore() {
    for seed in 1..=3 {
        let mut world = running_world(seed, |plan| {
            leasing(plan);
            // The longest TTL.
            plan.workload.clients = 3;
            plan.grace = Durations::uniform(6_000);
        });
        let node = leader(&mut world);
        world.inject(&Fault::Snapshot(node));
        advance(&mut world, 1_000);
        let (holder, _) = world.held().pop().expect("the lock is contended");
        world.inject(&Fault::ClientPause(holder));
        assert!(world.inject(&Fault::Restore { node, is_older: false }));
        advance(&mut world, 12_000);
        assert_eq!(world.summary().marks.count(Mark::GrantedAfterGracePeriod), 1, "seed {seed}");
    }
}

/// The server's clock is as fast, and the holder's as slow, as permitted.
#[test]
fn day_long_lease_ends_just_after_its_holders_deadline() {
    let mut world = running_world(1, |plan| {
        leasing(plan);
        plan.nodes = 1;
        plan.workload.long_lease_percent = 100;
    });
    world.inject(&Fault::ClockRate(Site::Node(0), 500));
    world.inject(&Fault::ClockRate(Site::Client(0), -500));
    world.inject(&Fault::ClientPause(0));
    for _ in 0..3 {
        advance(&mut world, 6 * HOUR_MS);
        world.inject(&Fault::PowerLoss(0));
        world.inject(&Fault::Start(0));
    }
    // The drift is 43.2 s per day.
    advance(&mut world, 6 * HOUR_MS - 50_000);
    assert_eq!((world.held().len(), world.leases(CELL)), (1, 1));
    advance(&mut world, 15_000);
    assert_eq!((world.held().len(), world.leases(CELL)), (0, 0));
}
