//! Operator-requested membership changes.

use lockstep_wire::request::Request;
use lockstep_wire::{Incarnation, MemberChange, NodeId};

use super::harness::Harness;

fn add(node: u16, client_address: &str) -> Request<'_> {
    let node = NodeId(node);
    let incarnation = Incarnation([44; 16]);
    Request::ChangeMembers(MemberChange::AddLearner {
        node,
        incarnation,
        peer_address: "node4:4700",
        client_address,
    })
}

fn set_address(node: u16, client_address: &str) -> Request<'_> {
    let node = NodeId(node);
    Request::ChangeMembers(MemberChange::SetAddresses { node, peer_address: "other:4700", client_address })
}

#[test]
fn clients_are_notified_of_address_changes() {
    let mut harness = Harness::serving(3);
    let leader = harness.leader();
    let [holder, reader, idle, operator] = [(); 4].map(|()| harness.connect(leader));
    harness.open(holder, 1, 60_000);
    harness.call(reader, Request::GetLock { name: "/ls/a/b" });
    assert_eq!(harness.call(operator, set_address(2, "other:4600")), ["OK"]);
    let event = ["event: members at node1:4600, other:4600, node3:4600"];
    assert_eq!(harness.take_replies(holder), event);
    assert_eq!(harness.take_replies(reader), event);
    assert!(harness.take_replies(idle).is_empty(), "a connection without requests is not notified");
}

#[test]
fn invalid_change_is_rejected_with_advice() {
    let mut harness = Harness::serving(3);
    let a = harness.connect(harness.leader());
    // The initial members use their configured addresses.
    let taken =
        "node 2 already uses one of the addresses of node 4; correct the address or move node 2 first";
    assert_eq!(harness.call(a, add(4, "node2:4600")), [format!("INVALID ({taken})")]);
    // A membership change overrides them.
    assert_eq!(harness.call(a, set_address(2, "other:4600")), ["OK"]);
    assert_eq!(harness.call(a, set_address(2, "other:4600")), ["OK"], "a retry succeeds");
    let taken =
        "node 2 already uses one of the addresses of node 3; correct the address or move node 2 first";
    assert_eq!(
        harness.call(a, set_address(3, "node2:4600")),
        [format!("INVALID ({taken})")],
        "the peer address conflicts"
    );
    let last = Request::ChangeMembers(MemberChange::Remove { node: NodeId(1) });
    let mut single = Harness::serving(1);
    let b = single.connect(1);
    let rejected = "node 1 is the last voter; promote another node first";
    assert_eq!(single.call(b, last), [format!("CONFLICT ({rejected})")]);
}
