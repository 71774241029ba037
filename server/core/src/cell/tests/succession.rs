//! What nodes tell clients while leadership changes.

use lockstep_wire::NodeId;
use lockstep_wire::request::{AdminRequest, Request};

use super::harness::Harness;
use crate::Input;

fn expects_leader(harness: &Harness, node: u16) -> bool {
    harness.cell(node).raft().awaits_leader(harness.now)
}

#[test]
fn follower_expects_a_leader_only_while_an_election_can_succeed() {
    let mut harness = Harness::serving(3);
    assert!((1..=3).all(|node| !expects_leader(&harness, node)));
    let old = harness.leader();
    let follower = harness.follower();
    harness.crash(old);
    assert!(expects_leader(&harness, follower));
    harness.advance_until(100, Harness::has_leader);
    assert!(!expects_leader(&harness, follower));
    let last = (1..=3).find(|node| ![old, harness.leader()].contains(node)).unwrap();
    harness.crash(harness.leader());
    assert!(!expects_leader(&harness, last), "it has no majority");
}

#[test]
fn follower_of_a_silent_leader_expects_another() {
    let mut harness = Harness::serving(3);
    harness.isolate(harness.leader());
    harness.advance(200);
    assert!(expects_leader(&harness, harness.follower()));
}

#[test]
fn isolated_leader_doubts_itself_before_it_can_be_replaced() {
    let mut harness = Harness::serving(3);
    let leader = harness.leader();
    let may_be_deposed = |harness: &Harness| harness.cell(leader).raft().may_be_deposed(harness.now);
    harness.isolate(leader);
    assert!(!may_be_deposed(&harness));
    harness.advance_until(1_000, may_be_deposed);
    assert!((1..=3).all(|node| harness.cell(node).raft().leader() == Some(NodeId(leader))));
}

#[test]
fn transfer_redirects_to_its_target() {
    let mut harness = Harness::serving(3);
    let old = harness.leader();
    let new = harness.follower();
    let connection = harness.connect(old);
    harness.hold_disk(new);
    harness.call(connection, Request::Admin(AdminRequest::TransferLeader { to: NodeId(new) }));
    let address = format!("node{new}:4600");
    assert_eq!(harness.cell(old).redirect(), (NodeId(0), address.as_str()));
    assert!(expects_leader(&harness, old) && expects_leader(&harness, new));
    harness.release_disk(new);
    assert_eq!(harness.cell(old).redirect(), (NodeId(new), address.as_str()));
    assert!((1..=3).all(|node| !expects_leader(&harness, node)));
}

#[test]
fn stopping_leader_names_its_successor_before_the_election_ends() {
    let mut harness = Harness::serving(3);
    let old = harness.leader();
    harness.step(old, Input::Stop);
    let new = harness.cell(old).raft().expected_leader().unwrap().0;
    (1..=3).filter(|node| *node != new).for_each(|voter| harness.hold_disk(voter));
    harness.settle();
    let address = format!("node{new}:4600");
    assert_eq!(harness.cell(old).redirect(), (NodeId(0), address.as_str()));
    assert!(!expects_leader(&harness, old) && expects_leader(&harness, new));
}

#[test]
fn stopping_follower_is_not_chosen_as_the_successor() {
    let mut harness = Harness::serving(3);
    let successor = |harness: &Harness| harness.cell(harness.leader()).raft().successor(harness.now).unwrap();
    let stopping = successor(&harness);
    harness.step(stopping.0, Input::Stop);
    harness.advance(100);
    assert_ne!(successor(&harness), stopping);
}
