//! Gray failures and overload, as reported by users of other systems.

use lockstep_sim::mark::Mark;
use lockstep_sim::world::World;
use lockstep_sim::world::fault::{Cuts, Fault, cut_both};
use lockstep_sim::world::network::Site;
use lockstep_sim::world::plan::Plan;
use lockstep_sim::world::schedule::MS;

use super::scenarios::{CELL, advance, finish, leader, running_world};

/// All links between `node` and its peers, excluding client links.
fn peer_links(node: usize, nodes: usize) -> Cuts {
    let mut cuts = Cuts::new();
    for other in (0..nodes).filter(|other| *other != node) {
        cut_both(&mut cuts, Site::Node(node), Site::Node(other));
    }
    cuts
}

/// Configures enough load to overwhelm a slow disk.
fn many_clients(plan: &mut Plan) {
    plan.workload.clients = 10;
    plan.workload.tasks = 2;
    plan.workload.ttl_ms = (3_000, 3_000);
    plan.workload.names = 20;
    plan.workload.think_mean = 10 * MS;
    plan.workload.hold_mean = 10 * MS;
}

fn writes_within(world: &mut World, ms: u64) -> u64 {
    let before = world.summary().writes;
    advance(world, ms);
    world.summary().writes - before
}

#[test]
fn clients_leave_isolated_leader_and_keep_sessions() {
    for seed in 1..=4 {
        let mut world = running_world(seed, |plan| plan.workload.ttl_ms = (5_000, 5_000));
        let sessions = world.live_sessions(CELL);
        // All clients are connected to the leader, which stays reachable but loses its quorum.
        let old = leader(&mut world);
        let cuts = peer_links(old, 3);
        world.inject(&Fault::Cut(cuts.clone()));
        advance(&mut world, 3_000);
        assert_ne!(leader(&mut world), old, "seed {seed}");
        assert!(writes_within(&mut world, 1_000) > 0, "seed {seed}: clients fail over within 3 s");
        advance(&mut world, 6_000);
        assert!(!world.claims_to_lead(old, CELL), "seed {seed}: the old leader steps down");
        assert_eq!((world.summary().sessions_ended, world.live_sessions(CELL)), (0, sessions), "seed {seed}");
        world.inject(&Fault::Heal(cuts));
        finish(world);
    }
}

#[test]
fn disk_overload_expires_no_session_and_recovers() {
    for seed in 1..=2 {
        let mut world = running_world(seed, many_clients);
        let sessions = world.live_sessions(CELL);
        let before = writes_within(&mut world, 1_000);
        for node in 0..3 {
            world.inject(&Fault::SlowDisk(node, 5_000 * MS, 250 * MS));
        }
        let during = writes_within(&mut world, 5_000) / 5;
        assert!(during < before, "seed {seed}: {during} writes/s on slow disks, {before} on healthy ones");
        advance(&mut world, 1_000);
        // Keep-alives bypass the disk, so no session expires despite slow calls and possible leader changes.
        assert_eq!((world.summary().sessions_ended, world.live_sessions(CELL)), (0, sessions), "seed {seed}");
        let after = writes_within(&mut world, 1_000);
        assert!(after * 2 > before, "seed {seed}: {after} writes/s after recovery, {before} before");
        finish(world);
    }
}

#[test]
fn slow_follower_causes_no_election() {
    for seed in 1..=2 {
        let mut world = running_world(seed, many_clients);
        let first = leader(&mut world);
        let term = world.term(first, CELL);
        let slow = (first + 1) % 3;
        world.inject(&Fault::SlowDisk(slow, 5_000 * MS, 400 * MS));
        let elections = world.elections();
        advance(&mut world, 5_000);
        assert_eq!(world.elections(), elections, "seed {seed}");
        assert_eq!((world.leader(CELL), world.term(first, CELL)), (Some(first), term), "seed {seed}");
        assert_eq!(world.summary().sessions_ended, 0, "seed {seed}");
        finish(world);
    }
}

/// Reads and keep-alives continue during the transfer, so only its timeout can end it.
#[test]
fn transfer_to_partitioned_member_aborts_and_writes_resume() {
    for seed in 1..=10 {
        let mut world = running_world(seed, |plan| plan.workload.read_percent = 30);
        let old = leader(&mut world);
        let to = (old + 1) % 3;
        let term = world.term(old, CELL);
        let inbound = vec![(Site::Node(old), Site::Node(to))];
        world.inject(&Fault::Cut(inbound.clone()));
        let aborted = world.summary().marks.count(Mark::TransferAborted);
        assert!(world.inject(&Fault::Transfer(old, Some(to))), "seed {seed}: the transfer starts");
        advance(&mut world, 1_050);
        assert_eq!(world.summary().marks.count(Mark::TransferAborted), aborted + 1, "seed {seed}");
        assert_eq!((world.leader(CELL), world.term(old, CELL)), (Some(old), term), "seed {seed}");
        let written = world.summary().entries;
        advance(&mut world, 500);
        assert!(world.summary().entries > written, "seed {seed}: writes resume");
        assert_eq!(world.summary().sessions_ended, 0, "seed {seed}: no session expires");
        world.inject(&Fault::Heal(inbound));
        advance(&mut world, 2_000);
        let from = leader(&mut world);
        let to = (from + 1) % 3;
        assert!(world.inject(&Fault::Transfer(from, Some(to))), "seed {seed}: the transfer starts");
        advance(&mut world, 500);
        assert_eq!(world.leader(CELL), Some(to), "seed {seed}: a later transfer succeeds");
        assert!(world.summary().marks.count(Mark::TransferSucceeded) > 0);
        finish(world);
    }
}
