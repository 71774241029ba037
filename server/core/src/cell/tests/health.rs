//! Stall detection (`docs/design/raft.md`).

use lockstep_wire::NodeId;

use super::harness::Harness;
use super::requests::open;
use crate::raft::Stall;
use crate::{Input, Report};

/// Covers the idle probe interval, the stall timeout and a follower's tick interval.
const DETECTION_MS: u64 = 9_000;

/// An idle cell with a wall clock, which probes need.
fn idle(count: u16) -> Harness {
    let mut harness = Harness::serving(count);
    (1..=count).for_each(|node| harness.step(node, Input::WallClock { ms: 1_000_000 }));
    harness.advance(100);
    harness
}

fn stall_reports(harness: &Harness, node: u16) -> Vec<Report> {
    let reports = harness.reports(node).iter();
    reports.filter(|report| matches!(report, Report::Stalled(_) | Report::Recovered(_))).cloned().collect()
}

fn episode(stall: Stall) -> [Report; 2] {
    [Report::Stalled(stall), Report::Recovered(stall)]
}

#[test]
fn frozen_majority_stalls_an_idle_cell_until_thawed() {
    // Offsets from the leader.
    for (count, offsets) in [(3, &[1, 2][..]), (3, &[0, 1]), (3, &[0, 1, 2]), (1, &[0])] {
        let mut harness = idle(count);
        let frozen: Vec<u16> =
            offsets.iter().map(|offset| (harness.leader() - 1 + offset) % count + 1).collect();
        frozen.iter().for_each(|node| harness.hold_disk(*node));
        harness.advance(DETECTION_MS);
        for node in 1..=count {
            let raft = harness.cell(node).raft();
            assert!(raft.is_stalled(Stall::Commit), "node {node}, frozen {frozen:?}");
            assert_eq!(raft.is_stalled(Stall::Disk), frozen.contains(&node));
            assert_eq!(raft.is_member_overdue(NodeId(node)), frozen.contains(&node));
        }
        harness.advance(20_000);
        frozen.iter().for_each(|node| harness.release_disk(*node));
        harness.advance(3_000);
        for node in 1..=count {
            let mut reports = stall_reports(&harness, node);
            reports.retain(|report| episode(Stall::Commit).contains(report));
            assert_eq!(reports, episode(Stall::Commit));
            assert!(!harness.cell(node).raft().is_stalled(Stall::Disk));
        }
    }
}

#[test]
fn frozen_follower_does_not_stall_the_cell() {
    let mut harness = idle(3);
    let leader = harness.leader();
    let follower = harness.follower();
    harness.hold_disk(follower);
    harness.advance(DETECTION_MS);
    harness.release_disk(follower);
    assert_eq!(stall_reports(&harness, leader), episode(Stall::Member(NodeId(follower))));
    assert_eq!(stall_reports(&harness, follower), episode(Stall::Disk));
}

#[test]
fn follower_with_heartbeats_but_no_entries_is_stalled() {
    let mut harness = idle(3);
    let leader = harness.leader();
    let follower = harness.follower();
    harness.bulk_cut_to = Some(follower);
    harness.advance(DETECTION_MS);
    harness.bulk_cut_to = None;
    harness.advance(1_000);
    assert_eq!(stall_reports(&harness, follower), episode(Stall::Commit));
    assert_eq!(stall_reports(&harness, leader), episode(Stall::Member(NodeId(follower))));
}

/// Advances time while the leader's bulk lane delivers bytes to `follower`.
fn receive_for(harness: &mut Harness, follower: u16, ms: u64) {
    for _ in 0..ms / 100 {
        let now = harness.now;
        harness.cell_mut(follower).on_bulk_progress(now);
        harness.advance(100);
    }
}

#[test]
fn follower_that_receives_bytes_stalls_only_when_they_stop() {
    let mut harness = idle(3);
    let leader = harness.leader();
    let follower = harness.follower();
    // This cell's entries are queued behind those of other cells.
    harness.bulk_cut_to = Some(follower);
    receive_for(&mut harness, follower, DETECTION_MS);
    for node in [leader, follower] {
        assert_eq!(stall_reports(&harness, node), []);
        assert!(harness.cell(node).raft().is_catching_up(NodeId(follower)));
    }
    assert!(harness.cell(leader).raft().is_member_overdue(NodeId(follower)), "it is unfit for a quorum");
    harness.advance(3_000);
    assert_eq!(stall_reports(&harness, follower), [Report::Stalled(Stall::Commit)]);
    assert_eq!(stall_reports(&harness, leader), [Report::Stalled(Stall::Member(NodeId(follower)))]);
}

#[test]
fn late_heartbeats_do_not_turn_a_catch_up_into_a_stall() {
    let mut harness = idle(3);
    let leader = harness.leader();
    let follower = harness.follower();
    harness.bulk_cut_to = Some(follower);
    receive_for(&mut harness, follower, DETECTION_MS);
    // A full link delays heartbeats too, so the follower starts a pre-vote and forgets its leader.
    harness.isolate(follower);
    harness.advance(700);
    assert_eq!(harness.cell(follower).raft().leader(), None);
    harness.heal();
    harness.bulk_cut_to = Some(follower);
    receive_for(&mut harness, follower, 3_000);
    for node in [leader, follower] {
        assert_eq!(stall_reports(&harness, node), [], "node {node}");
    }
}

#[test]
fn received_bytes_do_not_hide_frozen_disks() {
    let mut harness = idle(3);
    let leader = harness.leader();
    let follower = harness.follower();
    (1..=3).filter(|node| *node != leader).for_each(|node| harness.hold_disk(node));
    receive_for(&mut harness, follower, DETECTION_MS);
    assert!(harness.cell(leader).raft().is_stalled(Stall::Member(NodeId(follower))));
    assert!(harness.cell(follower).raft().is_stalled(Stall::Commit));
}

#[test]
fn elections_without_commits_do_not_clear_a_stall() {
    let mut harness = idle(3);
    harness.is_bulk_cut = true;
    let leader = |harness: &Harness| (1..=3).find(|node| harness.cell(*node).raft().is_leader());
    for _ in 0..4 {
        let old = leader(&harness).unwrap();
        harness.isolate(old);
        harness.advance_until(2_000, |harness| !harness.cell(old).raft().is_leader());
        harness.heal();
        harness.advance_until(5_000, |harness| leader(harness).is_some());
        harness.advance(100);
    }
    for node in 1..=3 {
        assert_eq!(stall_reports(&harness, node), [Report::Stalled(Stall::Commit)]);
    }
}

#[test]
fn permanent_backlog_is_not_a_stall() {
    let mut harness = idle(3);
    let client = harness.connect(harness.leader());
    (1..=3).for_each(|node| harness.hold_disk(node));
    for round in 1..100 {
        harness.submit(client, open(round, 60_000));
        harness.advance(100);
        if round > 3 {
            (1..=3).for_each(|node| harness.confirm_all_but(node, 3));
        }
        assert!(harness.pending_calls() > 0);
    }
    (1..=3).for_each(|node| assert_eq!(stall_reports(&harness, node), []));
}

#[test]
fn idleness_and_failover_are_not_stalls() {
    let mut harness = idle(3);
    harness.advance(30_000);
    let (old, _) = harness.fail_over();
    harness.advance(30_000);
    (1..=3).filter(|node| *node != old).for_each(|node| assert_eq!(stall_reports(&harness, node), []));
}

#[test]
fn probes_are_paced_and_spare_the_disk_reserve() {
    let mut harness = idle(1);
    let before = harness.log(1).len();
    harness.advance(21_000);
    assert_eq!(harness.log(1).len(), before + 4);
    harness.step(1, Input::DiskSpace { is_low: true });
    harness.advance(21_000);
    assert_eq!(harness.log(1).len(), before + 4);
}
