//! Tests with impostors: processes that use a member's id with a different data directory.

use lockstep_wire::peer::{CellHello, PeerMessage};
use lockstep_wire::{Incarnation, MemberChange, NodeId};

use super::cluster::{Cluster, ELECTION_MIN};
use super::membership::{SECOND, add, commit_change};
use crate::Span;

/// A hello with the right manifest and the wrong incarnation.
fn impostor_hello(cluster: &Cluster) -> CellHello {
    let bootstrap_id = cluster.raft(1).bootstrap.id();
    CellHello { incarnation: Incarnation([77; 16]), members_hash: 0, bootstrap_id, is_bootstrapped: true }
}

#[test]
fn impostor_before_commit_does_not_exclude_member() {
    let mut cluster = Cluster::serving(3, 22);
    let node = add(&mut cluster);
    let leader = cluster.serving_leader().unwrap();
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
    cluster.step(restarted, |raft, now, fx| raft.on_message(node, &PeerMessage::CellHello(hello), now, fx));
    cluster.cut.clear();
    cluster.run_for(Span::from_ms(5_000));
    assert!(!cluster.raft(restarted.0).is_membership_changing());
    assert!(cluster.raft(restarted.0).accepts(node), "the handshake was repeated");
    commit_change(&mut cluster, &MemberChange::Promote { node, replaces: NodeId(0) });
    let leader = cluster.serving_leader().unwrap();
    cluster.step(leader, |raft, now, fx| assert!(raft.transfer(restarted, now, fx)));
    cluster
        .run_until(SECOND, "no leadership transfer", |cluster| cluster.serving_leader() == Some(restarted));
    cluster.run_for(SECOND);
    assert!(cluster.raft(restarted.0).accepts(node));
    assert_eq!(cluster.raft(node.0).committed(), cluster.raft(restarted.0).committed());
}

#[test]
fn reconnect_recovers_from_late_impostor_hello() {
    let mut cluster = Cluster::serving(3, 23);
    let leader = cluster.serving_leader().unwrap();
    let node = [1, 2, 3].map(NodeId).into_iter().find(|id| *id != leader).unwrap();
    let hello = impostor_hello(&cluster);
    cluster.step(leader, |raft, now, fx| raft.on_message(node, &PeerMessage::CellHello(hello), now, fx));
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
