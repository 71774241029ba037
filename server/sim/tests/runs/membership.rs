//! Scripted membership changes.

use lockstep_sim::mark::Mark;
use lockstep_sim::world::World;
use lockstep_sim::world::fault::Fault;
use lockstep_sim::world::operator::Change;
use lockstep_sim::world::plan::Plan;
use lockstep_sim::world::schedule::MS;

use crate::scenarios::{CELL, advance, count, finish, leader, running_world};

/// Adds spare nodes and load, and disables random operator actions.
fn with_spares(plan: &mut Plan, spares: usize) {
    plan.spares = spares;
    plan.operator_gap_mean = u64::MAX / 4;
    plan.workload.clients = 6;
    plan.workload.think_mean = 5 * MS;
    plan.workload.hold_mean = 5 * MS;
    plan.disk_latency_mean = 2 * MS;
    plan.cache_bytes_max = 0;
}

/// Retries `change` until `condition` holds.
fn must_change(world: &mut World, change: &Change, condition: impl Fn(&(Vec<usize>, Vec<usize>)) -> bool) {
    for _ in 0..100 {
        if condition(&world.membership(CELL)) {
            return;
        }
        world.change_members(CELL, change);
        advance(world, 100);
    }
    panic!("{change:?} did not take effect: {:?}", world.membership(CELL));
}

fn must_add(world: &mut World, spare: usize) {
    world.join(spare);
    let addition = world.addition(spare);
    must_change(world, &addition, |(_, learners)| learners.contains(&spare));
    let promotion = Change::Promote(Plan::node_id(spare));
    must_change(world, &promotion, |(voters, _)| voters.contains(&spare));
}

fn must_remove(world: &mut World, node: usize) {
    if leader(world) == node {
        world.inject(&Fault::Transfer(node, None));
        advance(world, 500);
    }
    must_change(world, &Change::Remove(Plan::node_id(node)), |(voters, _)| !voters.contains(&node));
}

#[test]
fn rolling_replacement_survives_load_and_crashes() {
    for seed in 1..=3 {
        let mut world = running_world(seed, |plan| with_spares(plan, 3));
        let writes = world.summary().writes;
        for node in 0..3 {
            let spare = node + 3;
            let replaced = count(&world, Mark::DeadNodeReplaced);
            world.inject(&if seed % 2 == 0 { Fault::Kill(node) } else { Fault::PowerLoss(node) });
            advance(&mut world, 2_000);
            must_add(&mut world, spare);
            // Crash the new member and then the leader before removing the dead node.
            world.inject(&Fault::Kill(spare));
            advance(&mut world, 300);
            world.inject(&Fault::Start(spare));
            advance(&mut world, 1_500);
            let current = leader(&mut world);
            world.inject(&Fault::Kill(current));
            advance(&mut world, 300);
            world.inject(&Fault::Start(current));
            advance(&mut world, 1_500);
            must_remove(&mut world, node);
            assert_eq!(count(&world, Mark::DeadNodeReplaced), replaced + 1, "seed {seed}");
            // The removed node restarts, learns of its removal and retires.
            world.inject(&Fault::Start(node));
            advance(&mut world, 2_000);
            assert!(
                world.is_running(node) && world.hosted(node).is_empty(),
                "seed {seed}: node {node} was removed"
            );
        }
        assert_eq!(world.membership(CELL), (vec![3, 4, 5], vec![]), "seed {seed}");
        assert!(world.summary().writes > writes + 500, "seed {seed}: {}", world.summary().writes - writes);
        finish(world);
    }
}

#[test]
fn joining_replica_retires_when_its_id_is_skipped() {
    for seed in 1..=3 {
        let mut world = running_world(seed, |plan| with_spares(plan, 2));
        world.join(3);
        advance(&mut world, 2_000);
        assert!(!world.hosted(3).is_empty(), "seed {seed}: the node can still be added");
        must_add(&mut world, 4);
        advance(&mut world, 2_000);
        assert!(world.is_running(3) && world.hosted(3).is_empty(), "seed {seed}");
        assert_eq!(count(&world, Mark::IdSkipped), 1, "seed {seed}");
        assert!(count(&world, Mark::SkippedReplicaRetired) > 0, "seed {seed}");
        finish(world);
    }
}
