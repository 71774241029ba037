//! Raising the feature level, with members of two versions.

use lockstep_wire::peer::PeerMessage;
use lockstep_wire::request::{AdminRequest, Request};
use lockstep_wire::{Epoch, FeatureLevel, Levels, MemberChange, NodeId, SnapshotChunk};

use super::harness::Harness;
use crate::Input;
use crate::table::Durations;

const OLD: Levels = Levels::RELEASED;
const NEW: Levels = Levels::WITH_TEST;
const RAISE: Request<'static> = Request::Admin(AdminRequest::RaiseLevel(FeatureLevel::TEST));

impl Harness {
    fn restart_as(&mut self, node: u16, levels: Levels) {
        self.crash(node);
        self.levels = levels;
        self.start(node);
        self.advance(2_000);
    }

    fn upgraded() -> Harness {
        let mut harness = Harness::serving(3);
        (1..=3).for_each(|node| harness.restart_as(node, NEW));
        harness
    }

    fn call_leader(&mut self, request: Request<'_>) -> String {
        let operator = self.connect(self.leader());
        self.call(operator, request).concat()
    }

    /// Snapshots every member at the same index, and returns the bytes.
    fn common_snapshot(&mut self) -> Vec<u8> {
        self.advance(100);
        let all = [1, 2, 3].map(|node| {
            self.take_snapshot(node);
            let newest = self.cell(node).raft().newest_snapshot().unwrap();
            self.snapshot_bytes(node, newest)
        });
        assert!(all.iter().all(|bytes| *bytes == all[0]), "the snapshots differ");
        all[0].clone()
    }
}

#[test]
fn formats_change_only_after_every_member_is_upgraded_and_the_level_is_raised() {
    let mut harness = Harness::serving(3);
    let last = harness.follower();
    (1..=3).filter(|node| *node != last).for_each(|node| harness.restart_as(node, NEW));
    assert!(harness.call_leader(RAISE).contains(&format!("node {last} supports only feature level 1;")));
    let before = harness.common_snapshot();
    assert_eq!(FeatureLevel::of_snapshot(&before), Some(FeatureLevel::FIRST));

    harness.crash(last);
    harness.advance(2_000);
    assert!(harness.call_leader(RAISE).contains(&format!("node {last} is unreachable")));
    harness.start(last);
    harness.advance(6_000);
    assert!(
        harness
            .call_leader(Request::Admin(AdminRequest::RaiseLevel(FeatureLevel(999))))
            .starts_with("INVALID")
    );
    assert_eq!(harness.count(last, "marker"), 0);

    assert_eq!([(); 2].map(|()| harness.call_leader(RAISE)), ["OK"; 2]);
    harness.advance(6_000);
    assert_eq!((harness.count(last, "raise"), harness.count(last, "marker")), (1, 1));
    let after = harness.common_snapshot();
    assert_eq!(
        (FeatureLevel::of_snapshot(&after), after.len()),
        (Some(FeatureLevel::TEST), before.len() + 8)
    );

    // The counter is part of the digest, which loading verifies.
    harness.restart_as(last, NEW);
    assert_eq!(harness.load_errors(last), [] as [String; 0]);
    let restored = harness.cell(last).table().restored(Epoch(1), &Durations::uniform(0)).unwrap();
    assert_eq!(restored.level(), FeatureLevel::TEST);
}

#[test]
fn members_downgraded_during_a_raise_do_not_acknowledge_it() {
    let mut harness = Harness::upgraded();
    let leader = harness.leader();
    let followers = || (1..=3).filter(move |node| *node != leader);
    harness.is_bulk_cut = true;
    assert_eq!(harness.call_leader(RAISE), "");
    harness.levels = OLD;
    for node in followers() {
        harness.crash(node);
        harness.start(node);
    }
    harness.is_bulk_cut = false;
    harness.advance(900);
    assert_eq!([1, 2, 3].map(|node| harness.cell(node).table().level()), [FeatureLevel::FIRST; 3]);
    assert!(followers().all(|node| harness.count(node, "raise") == 0));
    assert!(
        harness.rejections().concat().contains("uses feature level 1000, but this version supports only")
    );

    // They can continue without the leader, which then drops its entry.
    harness.crash(leader);
    harness.advance_until(5_000, Harness::has_leader);
    harness.levels = NEW;
    harness.start(leader);
    harness.advance_until(5_000, |harness| harness.count(leader, "raise") == 0);
}

#[test]
fn old_member_is_rejected_after_a_raise_until_it_is_upgraded() {
    let mut harness = Harness::upgraded();
    let leader = harness.leader();
    let old = harness.follower();
    harness.bulk_cut_to = Some(old);
    assert_eq!(harness.call_leader(RAISE), "OK");
    harness.restart_as(old, OLD);
    harness.bulk_cut_to = None;
    harness.advance(2_000);
    assert!(!harness.cell(leader).raft().accepts(NodeId(old)));
    assert!(harness.rejections().concat().contains("does not support the cell's feature level"));
    assert_eq!(harness.count(old, "raise"), 0);

    harness.restart_as(old, NEW);
    assert_eq!(harness.cell(old).table().level(), FeatureLevel::TEST);
}

#[test]
fn old_member_does_not_install_a_newer_snapshot() {
    let mut harness = Harness::upgraded();
    assert_eq!(harness.call_leader(RAISE), "OK");
    harness.advance(20_000);
    let bytes = harness.common_snapshot();
    let snapshot = harness.cell(1).raft().newest_snapshot().unwrap();

    let mut old = Harness::serving(3);
    let leader = old.leader();
    let follower = old.follower();
    let term = old.cell(leader).raft().term().max(snapshot.term);
    let chunk = SnapshotChunk { term, snapshot, chunk: 0, is_last: true, bytes: &bytes };
    old.step(follower, Input::Peer { from: NodeId(leader), message: PeerMessage::SnapshotChunk(chunk) });
    old.settle();
    assert!(old.rejections().concat().contains("uses feature level 1000"));
    assert_eq!((old.snapshots(follower), old.cell(follower).table().level()), (vec![], FeatureLevel::FIRST));
}

#[test]
fn old_node_cannot_be_added() {
    let mut harness = Harness::upgraded();
    assert_eq!(harness.call_leader(RAISE), "OK");
    let node = NodeId(4);
    let incarnation = lockstep_wire::Incarnation([4; 16]);
    let hello = lockstep_wire::peer::CellHello {
        incarnation,
        members_hash: 0,
        bootstrap_id: None,
        is_bootstrapped: false,
        levels: OLD,
    };
    // The harness has no such node, so the replies are discarded.
    let input = Input::Peer { from: node, message: PeerMessage::CellHello(hello) };
    harness.step_without_effects(harness.leader(), input);
    let add = MemberChange::AddLearner { node, incarnation, peer_address: "a:1", client_address: "a:2" };
    assert_eq!(
        harness.call_leader(Request::ChangeMembers(add)),
        "CONFLICT (the cell is at feature level 1000, but node 4 supports only level 1; upgrade it first)"
    );
}
