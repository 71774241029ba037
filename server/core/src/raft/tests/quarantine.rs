//! Tests of members that restart from older copies of their directories.

use lockstep_wire::peer::{AppendOutcome, PeerMessage, kind};
use lockstep_wire::{
    LogIndex, MemberChange, NodeId, Quarantine, ReplicaRole, SnapshotChunk, SnapshotId, Term,
};

use super::cluster::{Cluster, SECOND};
use super::member::Disk;
use super::oracle::Oracle;
use crate::{MembershipError, Span};

const SETTLE: Span = Span::from_ms(3_000);

fn restart(cluster: &mut Cluster, node: NodeId) {
    cluster.crash(node);
    cluster.start(node);
}

fn restart_from(cluster: &mut Cluster, node: NodeId, copy: Disk) {
    cluster.crash(node);
    cluster.restore_disk(node, copy);
    cluster.start(node);
}

fn remove(cluster: &mut Cluster, node: NodeId) -> Result<Option<LogIndex>, MembershipError> {
    let change = MemberChange::Remove { node };
    cluster.step(cluster.leader(), |raft, now, fx| raft.change_members(&change, &[], now, fx)).unwrap()
}

/// Rolls back the leader and one follower, and lets them commit other entries. Returns the isolated, intact
/// node.
fn fork(cluster: &mut Cluster, new_entries: usize) -> NodeId {
    let (leader, [follower, intact]) = cluster.roles();
    let leader_copy = cluster.copy_disk(leader);
    let follower_copy = cluster.copy_disk(follower);
    for _ in 0..3 {
        cluster.propose(leader, b"old");
    }
    cluster.run_for(SETTLE);
    cluster.isolate(intact);
    cluster.oracle = Oracle::default();
    restart_from(cluster, leader, leader_copy);
    restart_from(cluster, follower, follower_copy);
    let leader = cluster.run_until_serving(SETTLE);
    for _ in 0..new_entries {
        cluster.propose(leader, b"new");
    }
    cluster.run_for(SECOND);
    intact
}

#[test]
fn intact_node_refuses_a_rolled_back_majority() {
    for new_entries in [0, 10] {
        for is_restarted in [false, true] {
            let mut cluster = Cluster::serving(3, 1);
            let intact = fork(&mut cluster, new_entries);
            let log = cluster.copy_disk(intact).log;
            cluster.cut.clear();
            if is_restarted {
                restart(&mut cluster, intact);
            }
            cluster.run_for(SETTLE);
            assert_eq!(
                cluster.raft(intact.0).replica_role(),
                ReplicaRole::Quarantined(Quarantine::LogConflict)
            );
            assert_eq!(cluster.raft(cluster.leader().0).progress(intact), Some(LogIndex(0)));
            restart(&mut cluster, intact);
            assert_eq!(
                cluster.raft(intact.0).replica_role(),
                ReplicaRole::Quarantined(Quarantine::LogConflict)
            );
            cluster.run_for(SETTLE);
            assert_eq!(cluster.copy_disk(intact).log, log);
        }
    }
}

#[test]
fn node_with_a_log_conflict_is_never_removed() {
    let mut cluster = Cluster::serving(3, 2);
    let intact = fork(&mut cluster, 0);
    cluster.cut.clear();
    cluster.run_for(SETTLE);
    assert!(remove(&mut cluster, intact).is_err_and(|error| error.to_string().contains("conflict")));
    let bootstrap_id = cluster.raft(intact.0).bootstrap_id().unwrap();
    let incarnation = cluster.member(intact.0).incarnation;
    cluster.deliver(cluster.leader(), intact, &PeerMessage::Removed { bootstrap_id, incarnation });
    assert_eq!(cluster.raft(intact.0).replica_role(), ReplicaRole::Quarantined(Quarantine::LogConflict));
}

#[test]
fn snapshot_that_contradicts_a_committed_entry_is_refused() {
    let mut cluster = Cluster::serving(3, 3);
    let (leader, [follower, _]) = cluster.roles();
    let term = Term(9);
    let snapshot = SnapshotId { index: cluster.raft(follower.0).committed(), term };
    let chunk = SnapshotChunk { term, snapshot, chunk: 0, is_last: true, bytes: b"" };
    assert_eq!(
        cluster.step(follower, |raft, now, fx| raft.accept_chunk(leader, &chunk, now, fx)),
        Some(false)
    );
    assert_eq!(cluster.raft(follower.0).replica_role(), ReplicaRole::Quarantined(Quarantine::LogConflict));
}

#[test]
fn follower_that_lost_entries_does_not_vote_even_after_a_restart() {
    let mut cluster = Cluster::serving(3, 4);
    let (leader, [victim, lagging]) = cluster.roles();
    let copy = cluster.copy_disk(victim);
    cluster.crash(lagging);
    let index = cluster.propose(leader, b"grant").unwrap();
    cluster.run_for(SECOND);
    restart_from(&mut cluster, victim, copy);
    cluster.run_for(SECOND);
    cluster.crash(leader);
    cluster.start(lagging);
    for _ in 0..2 {
        cluster.run_for(SETTLE);
        assert_eq!(cluster.serving_leader(), None);
        assert_eq!(cluster.raft(victim.0).replica_role(), ReplicaRole::Quarantined(Quarantine::LostEntries));
        restart(&mut cluster, victim);
    }
    cluster.start(leader);
    cluster.run_for(SETTLE);
    assert!(cluster.raft(lagging.0).committed() > index);
    assert!(!cluster.transfer(leader, victim));
    assert!(remove(&mut cluster, lagging).is_err());
    remove(&mut cluster, victim).unwrap();
    cluster.run_for(SECOND);
    assert_eq!(cluster.raft(victim.0).replica_role(), ReplicaRole::Removed);
}

#[test]
fn follower_rejoins_with_its_current_directory() {
    let mut cluster = Cluster::serving(3, 5);
    let (leader, [victim, other]) = cluster.roles();
    let old = cluster.copy_disk(victim);
    cluster.propose(leader, b"x");
    cluster.run_for(SECOND);
    let current = cluster.copy_disk(victim);
    restart_from(&mut cluster, victim, old);
    cluster.run_for(SECOND);
    restart_from(&mut cluster, victim, current);
    cluster.run_for(SECOND);
    cluster.crash(other);
    let index = cluster.propose(leader, b"y").unwrap();
    cluster.run_for(SECOND);
    assert_eq!(cluster.raft(victim.0).committed(), index);
}

#[test]
fn rolled_back_follower_does_not_apply_overwritten_entries() {
    let mut cluster = Cluster::serving(3, 6);
    let victim = cluster.leader();
    cluster.isolate(victim);
    for _ in 0..3 {
        cluster.propose(victim, b"overwritten");
    }
    let leader = cluster.run_until_replaced(victim, SETTLE);
    let copy = cluster.copy_disk(victim);
    cluster.cut.clear();
    cluster.run_for(SETTLE);
    cluster.muted.insert((leader, kind::APPEND));
    restart_from(&mut cluster, victim, copy);
    cluster.run_for(SECOND);
    cluster.muted.clear();
    cluster.run_for(SECOND);
    assert_eq!(cluster.raft(victim.0).replica_role(), ReplicaRole::Quarantined(Quarantine::LostEntries));
}

#[test]
fn lost_acknowledgement_does_not_count_towards_a_commit() {
    let mut cluster = Cluster::serving(3, 7);
    let (leader, [victim, other]) = cluster.roles();
    let copy = cluster.copy_disk(victim);
    cluster.crash(other);
    cluster.member(leader.0).disk_delay = Span::from_ms(300);
    let index = cluster.propose(leader, b"x").unwrap();
    cluster.run_for(Span::from_ms(10));
    restart_from(&mut cluster, victim, copy);
    cluster.run_for(SECOND);
    assert!(cluster.raft(leader.0).committed() < index);
    assert_eq!(cluster.raft(victim.0).replica_role(), ReplicaRole::Quarantined(Quarantine::LostEntries));
}

#[test]
fn delayed_conflict_reply_does_not_blame_an_intact_follower() {
    let mut cluster = Cluster::serving(3, 8);
    let (leader, [follower, other]) = cluster.roles();
    let term = cluster.raft(leader.0).term();
    let prev_index = cluster.raft(leader.0).last_index();
    cluster.crash(other);
    cluster.muted.insert((leader, kind::APPEND));
    let index = cluster.propose(leader, b"x").unwrap();
    cluster.run_for(SECOND);
    let outcome = AppendOutcome::Conflict { prev_index, hint: LogIndex(0), hint_term: Term(0) };
    cluster.deliver(follower, leader, &PeerMessage::AppendReply { term, outcome });
    cluster.muted.clear();
    cluster.run_for(SECOND);
    assert!(cluster.member(leader.0).reports.is_empty());
    assert_eq!(cluster.raft(follower.0).committed(), index);
}
