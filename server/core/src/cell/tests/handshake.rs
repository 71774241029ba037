//! Peer identity checks at both ends of a link.

use lockstep_wire::hello::{Hello, HelloReply, PeerIdentity, Role, Timing};
use lockstep_wire::{ClusterId, Incarnation, NodeId, Placement, Rows, Status};

use super::harness::{CELL, Harness};
use crate::hello::{Accepted, HelloRejection, Identity, Port, accept, validate_reply};
use crate::table::Limits;

const CLUSTER: ClusterId = ClusterId([7; 16]);

/// Node 1's response to a Hello from `node` with this incarnation.
fn inbound(harness: &Harness, node: u16, incarnation: [u8; 16]) -> Result<Accepted, HelloRejection> {
    let timing = Timing::default();
    let local = Identity {
        cluster: CLUSTER,
        node: NodeId(1),
        incarnation: Incarnation([1; 16]),
        cells: 1,
        placement: Placement::new(1, 1),
        timing,
    };
    let identity = PeerIdentity {
        epoch: lockstep_wire::Epoch(0),
        node: NodeId(node),
        to: NodeId(1),
        shard: 0,
        incarnation: Incarnation(incarnation),
        cells: 1,
        timing,
    };
    let hello = Hello {
        protocol_min: 1,
        protocol_max: 1,
        cluster: CLUSTER,
        role: Role::PeerControl(identity),
        namespace: None,
        peer_address: "",
        credentials: b"",
    };
    accept(&local, [harness.cell(1)], Port::Peer, CELL, &hello)
}

/// Node 1's check of the Hello reply after dialing node 2.
fn outbound(harness: &Harness, node: u16, incarnation: [u8; 16], status: Status) -> Result<(), String> {
    let reply = HelloReply {
        status,
        detail: if status == Status::Ok { "" } else { "not here" },
        protocol: 1,
        node: NodeId(node),
        cluster: CLUSTER,
        incarnation: Incarnation(incarnation),
        ttl_ms_min: 0,
        ttl_ms_max: 0,
        leader: NodeId(0),
        leader_address: "",
        cells: 1,
        placement: Placement::new(1, 1),
        hosted: lockstep_wire::CellSet::all(1),
        lineage: lockstep_wire::Lineage::default(),
        term: lockstep_wire::Term(0),
        timing: Timing::default(),
        members: Rows::Slice(&[]),
    };
    validate_reply([harness.cell(1)], NodeId(2), &reply)
}

#[test]
fn wrong_incarnation_is_rejected_in_both_directions() {
    let harness = Harness::serving(3);
    let incarnation = Incarnation([2; 16]);
    assert_eq!(inbound(&harness, 2, [2; 16]), Ok(Accepted::Peer { node: NodeId(2), incarnation }));
    let rejection = inbound(&harness, 2, [77; 16]).expect_err("the incarnation differs");
    assert_eq!(rejection.status, Status::Denied);
    assert!(rejection.detail.contains("different data directory than the member"), "{}", rejection.detail);
    assert!(inbound(&harness, 9, [77; 16]).is_ok(), "an unknown node is accepted");

    assert_eq!(outbound(&harness, 2, [2; 16], Status::Ok), Ok(()));
    assert_eq!(outbound(&harness, 2, [77; 16], Status::Ok), Err(rejection.detail));
    assert_eq!(outbound(&harness, 2, [2; 16], Status::Denied), Err("not here".to_owned()));
    assert!(
        outbound(&harness, 3, [3; 16], Status::Ok)
            .is_err_and(|detail| detail.starts_with("expected node 2 at this address but found node 3"))
    );
}

#[test]
fn member_wiped_before_bootstrap_gets_recovery_instructions() {
    let mut harness = Harness::unstarted(3, Limits::default(), 1 << 20);
    harness.start(1);
    harness.start(2);
    let accepted = inbound(&harness, 3, [77; 16]);
    assert!(accepted.is_ok(), "no incarnation is recorded yet: {accepted:?}");
    harness.start(3);
    assert!(
        inbound(&harness, 3, [77; 16])
            .is_err_and(|it| it.detail.contains("node 3 is running with a different data directory"))
    );

    let mut harness = Harness::unstarted(3, Limits::default(), 1 << 20);
    harness.hold_disk(3);
    for node in 1..=3 {
        harness.start(node);
    }
    let detail = inbound(&harness, 3, [77; 16]).expect_err("the manifest records another incarnation").detail;
    assert!(detail.contains("is not bootstrapped") && detail.contains("rerun `lockstep init`"), "{detail}");
}
