//! Tests with impostors: processes that use a member's id with a different data directory.

use lockstep_wire::peer::{CellHello, PeerMessage, PeerRejection, kind};
use lockstep_wire::{BootstrapId, Incarnation, Levels, LogIndex, MemberChange, NodeId};

use super::cluster::{Cluster, ELECTION_MIN, SECOND};
use super::membership::{add, addition, change, commit_change, learner, promote, voters};
use crate::Span;

/// A hello with the right manifest and the wrong incarnation.
fn impostor_hello(cluster: &Cluster) -> CellHello {
    let bootstrap_id = cluster.raft(1).bootstrap.id();
    CellHello {
        incarnation: Incarnation([77; 16]),
        members_hash: 0,
        bootstrap_id,
        is_bootstrapped: true,
        levels: Levels::RELEASED,
    }
}

#[test]
fn impostor_before_commit_does_not_exclude_member() {
    let mut cluster = Cluster::serving(3, 22);
    let node = add(&mut cluster);
    let leader = cluster.leader();
    let restarted = [1, 2, 3].map(NodeId).into_iter().find(|id| *id != leader).unwrap();
    cluster.crash(restarted);
    cluster.run_for(Span::from_ms(10));
    cluster.isolate(restarted);
    cluster.start(restarted);
    cluster.cut.remove(&(restarted, node));
    cluster.cut.remove(&(node, restarted));
    cluster.run_for(Span::from_ms(20));
    assert!(cluster.raft(restarted.0).accepts(node), "the member's hello was accepted");
    let hello = impostor_hello(&cluster);
    assert_eq!(
        cluster.raft(restarted.0).incarnation_conflict(node, hello.incarnation),
        None,
        "the addition is not known to be committed"
    );
    cluster.deliver(node, restarted, &PeerMessage::CellHello(hello));
    cluster.cut.clear();
    cluster.run_for(Span::from_ms(5_000));
    assert!(!cluster.raft(restarted.0).is_membership_changing());
    assert!(cluster.raft(restarted.0).accepts(node), "the handshake was repeated");
    promote(&mut cluster, node);
    let leader = cluster.leader();
    assert!(cluster.transfer(leader, restarted));
    cluster
        .run_until(SECOND, "no leadership transfer", |cluster| cluster.serving_leader() == Some(restarted));
    cluster.run_for(SECOND);
    assert!(cluster.raft(restarted.0).accepts(node));
    assert_eq!(cluster.raft(node.0).committed(), cluster.raft(restarted.0).committed());
}

#[test]
fn reconnect_recovers_from_late_impostor_hello() {
    let mut cluster = Cluster::serving(3, 23);
    let leader = cluster.leader();
    let node = [1, 2, 3].map(NodeId).into_iter().find(|id| *id != leader).unwrap();
    let hello = impostor_hello(&cluster);
    cluster.deliver(node, leader, &PeerMessage::CellHello(hello));
    cluster.run_for(SECOND);
    assert!(
        !cluster.raft(leader.0).accepts(node),
        "frames carry only the node id, so the sender is now ambiguous"
    );
    cluster.step(leader, |raft, now, _| raft.on_link_down(node, false, now));
    cluster.step(leader, |raft, now, fx| raft.on_link_up(node, ELECTION_MIN, now, fx));
    cluster.run_for(SECOND);
    assert!(cluster.raft(leader.0).accepts(node));
}

/// A change that adds `node` with a nonexistent incarnation.
fn add_other_incarnation(node: NodeId) -> MemberChange<'static> {
    addition(node, Incarnation([99; 16]))
}

#[test]
fn uncommitted_incarnation_does_not_exclude_another() {
    let mut cluster = Cluster::serving(3, 19);
    let node = cluster.add_node();
    cluster.run_for(Span::from_ms(200));
    let incarnation = cluster.member(node.0).incarnation;
    let old = cluster.leader();
    cluster.isolate(old);
    assert!(change(&mut cluster, &add_other_incarnation(node)).is_ok());
    cluster.run_until_replaced(old, Span::from_ms(10_000));
    let request = learner(&mut cluster, node);
    commit_change(&mut cluster, &request);
    promote(&mut cluster, node);
    let leader = cluster.leader();
    assert!(cluster.transfer(leader, node));
    cluster.run_until(SECOND, "no leadership transfer", |cluster| cluster.serving_leader() == Some(node));
    // The old leader's uncommitted membership rejects the very node that must truncate it, but only until the
    // old leader steps down.
    assert_eq!(
        cluster.raft(old.0).incarnation_conflict(node, incarnation),
        cluster.raft(old.0).is_leader().then_some(PeerRejection::IncarnationMismatch)
    );
    cluster.disconnect(old, node, false);
    cluster.run_for(Span::from_ms(10));
    cluster.cut.clear();
    cluster.connect(old, node);
    cluster.run_for(Span::from_ms(3_000));
    assert_eq!(cluster.raft(old.0).leader(), Some(node));
    assert_eq!(voters(&cluster, old), [1, 2, 3, 4]);
    let conflict = cluster.raft(old.0).incarnation_conflict(node, Incarnation([99; 16]));
    assert_eq!(conflict, Some(PeerRejection::IncarnationMismatch));
}

#[test]
fn incarnation_is_enforced_once_committed_or_promoted() {
    let mut cluster = Cluster::serving(3, 20);
    let other = Incarnation([77; 16]);
    let conflict_after_restart = |cluster: &mut Cluster, node| {
        let offline =
            cluster.nodes().into_iter().find(|node| Some(*node) != cluster.serving_leader()).unwrap();
        cluster.crash(offline);
        cluster.run_for(Span::from_ms(10));
        cluster.isolate(offline);
        cluster.start(offline);
        let raft = cluster.raft(offline.0);
        assert!(raft.is_membership_changing(), "the commit index is unknown after a restart");
        let conflict = raft.incarnation_conflict(node, other);
        cluster.cut.clear();
        cluster.run_for(Span::from_ms(2_000));
        assert_eq!(
            cluster.raft(offline.0).incarnation_conflict(node, other),
            Some(PeerRejection::IncarnationMismatch)
        );
        conflict
    };
    let node = add(&mut cluster);
    assert_eq!(conflict_after_restart(&mut cluster, node), None);
    promote(&mut cluster, node);
    assert_eq!(conflict_after_restart(&mut cluster, node), Some(PeerRejection::IncarnationMismatch));
}

#[test]
fn progress_of_other_incarnation_is_not_counted() {
    let mut cluster = Cluster::serving(3, 21);
    let node = cluster.add_node();
    cluster.run_for(Span::from_ms(200));
    let leader = cluster.leader();
    cluster.isolate(leader);
    cluster.cut.remove(&(leader, node));
    cluster.cut.remove(&(node, leader));
    assert!(change(&mut cluster, &add_other_incarnation(node)).is_ok());
    cluster.run_for(Span::from_ms(100));
    assert!(!cluster.raft(leader.0).accepts(node), "the membership names another incarnation");
    assert_eq!(cluster.raft(leader.0).progress(node), Some(LogIndex(0)));
    cluster.wipe(node);
    cluster.run_for(Span::from_ms(10));
    cluster.cut.clear();
    cluster.run_for(Span::from_ms(1_000));
    assert!(!cluster.raft(leader.0).is_membership_changing(), "committed by the voters");
    cluster.member(node.0).incarnation = Incarnation([99; 16]);
    cluster.muted.insert((node, kind::APPEND_REPLY));
    cluster.start(node);
    cluster.run_for(Span::from_ms(200));
    assert!(cluster.raft(leader.0).accepts(node));
    assert_eq!(cluster.raft(leader.0).progress(node), Some(LogIndex(0)));
}

#[test]
fn a_new_node_under_a_wiped_members_id_does_not_join() {
    let mut cluster = Cluster::serving(3, 10);
    let new = add(&mut cluster);
    cluster.wipe(new);
    cluster.run_for(Span::from_ms(10));
    cluster.start(new);
    cluster.run_for(Span::from_ms(2_000));
    let leader = cluster.leader();
    assert!(!cluster.raft(leader.0).accepts(new));
    let reports = &cluster.member(leader.0).reports;
    assert!(
        reports.iter().any(|report| report.contains("running with a different data directory")),
        "{reports:?}"
    );
}

#[test]
fn only_removed_incarnation_gets_removal_notice() {
    let mut cluster = Cluster::serving(3, 13);
    let (leader, [removed, _]) = cluster.roles();
    commit_change(&mut cluster, &MemberChange::Remove { node: removed });
    cluster.crash(removed);
    cluster.run_for(Span::from_ms(10));
    let incarnation = Incarnation([77; 16]);
    for (bootstrap_id, expected) in [(Some(BootstrapId([78; 16])), "BootstrapMismatch"), (None, "NotMember")]
    {
        let hello = CellHello {
            incarnation,
            members_hash: 0,
            bootstrap_id,
            is_bootstrapped: bootstrap_id.is_some(),
            levels: Levels::RELEASED,
        };
        cluster.begin_trace();
        cluster.deliver(removed, leader, &PeerMessage::CellHello(hello));
        let trace = cluster.end_trace();
        assert!(trace.contains(&format!("{leader}>{removed}  rejected {expected}")), "{trace}");
    }
}
