//! Tests of checks in which a running node has missed some of the queries.

use lockstep_client::admin::NodeInfo;
use lockstep_wire::{CellSet, ClusterId};

use super::*;
use crate::health;

/// Like [`healthy`], but the queries of `nodes` have timed out.
fn healthy_without(nodes: &[u16]) -> StatusReplies {
    let mut members = healthy();
    for status in members.values_mut().flatten() {
        status.leader_address = "n1:1".to_owned();
    }
    members.extend(nodes.iter().map(|node| (format!("n{node}:1"), no_response())));
    members
}

fn report_both(first: StatusReplies, second: StatusReplies, code: u8) -> String {
    let health = evaluate(&[(CellId(0), first), (CellId(1), second)]);
    assert_eq!(health.state().exit_code(), code, "{}", health.describe());
    describe(&health)
}

#[test]
fn cell_whose_members_answered_for_another_is_not_down() {
    for nodes in [&[1][..], &[1, 2], &[1, 2, 3]] {
        let text = report_both(healthy(), healthy_without(nodes), 3);
        assert!(
            text.starts_with("unknown: timed out\ncell 1: the check timed out waiting for n1:1"),
            "{text}"
        );
        assert!(!text.contains("start"), "{text}");
    }
}

#[test]
fn follower_that_answered_for_another_cell_gets_no_advice_to_start() {
    for is_reachable in [true, false] {
        let mut members = healthy_except(1, |leader| leader.members[2].is_reachable = is_reachable);
        members.insert("n3:1".to_owned(), no_response());
        let text = report_both(healthy(), members, 1);
        assert!(text.contains("cell 1: the check timed out waiting for n3:1"), "{text}");
        assert!(!text.contains("start") && !text.contains("not responding"), "{text}");
        assert_eq!(text.contains("node 3 is running, but the leader cannot"), !is_reachable, "{text}");
    }
}

#[test]
fn node_that_answered_at_another_address_is_not_down() {
    let mut members = healthy_without(&[1]);
    members.insert("localhost:1".to_owned(), Ok(status(1, ReplicaRole::Leader)));
    assert!(report_both(members, healthy_without(&[1]), 3).starts_with("unknown: timed out\n"));
}

#[test]
fn running_voters_get_no_advice_to_start_for_a_quorum() {
    let members =
        healthy_except(1, |leader| leader.members[1..].iter_mut().for_each(|it| it.is_reachable = false));
    let text = report(members, 2);
    assert!(text.contains("reaches only 1 of 3 voters") && !text.contains("start"), "{text}");
}

#[test]
fn timeout_hides_no_stopped_node() {
    let text = report_both(healthy_without(&[3]), healthy_without(&[1, 3]), 3);
    assert!(text.contains("cell 1: node 3 is not responding at n3:1; start it"), "{text}");
    assert_eq!(text.matches("start it").count(), 1, "{text}");
}

#[test]
fn leaderless_member_proves_an_outage_unless_a_running_majority_is_unheard() {
    let leaderless = || {
        let mut members = healthy_without(&[2, 3]);
        let candidate = StatusInfo { leader: NodeId(0), ..status(1, ReplicaRole::PreCandidate) };
        members.insert("n1:1".to_owned(), Ok(candidate));
        members
    };
    assert!(report_both(healthy(), leaderless(), 3).starts_with("unknown: timed out\n"));
    let text = report_both(healthy_without(&[3]), leaderless(), 2);
    assert!(text.contains("cell 1: no leader;") && text.contains("timed out waiting for n2:1"), "{text}");
    assert!(
        text.contains("node 3 is not responding at n3:1; start it") && !text.contains("node 2"),
        "{text}"
    );
}

#[test]
fn cell_that_the_deadline_has_cut_off_is_unknown() {
    assert!(report(StatusReplies::new(), 3).starts_with("unknown: timed out\n"));
}

#[test]
fn node_that_answered_only_the_discovery_is_not_down() {
    let mut answers = Answers::default();
    let node = NodeInfo {
        cluster: ClusterId::default(),
        node: NodeId(3),
        cells: 1,
        hosted: CellSet::default(),
        members: healthy().into_keys().collect(),
    };
    answers.on_discovery("localhost:1", node);
    let check = |members| health::evaluate(&[(CellId(0), members)], answers.clone()).as_json();
    assert_eq!(check([("localhost:1".to_owned(), no_response())].into())["summary"], "unknown: timed out");
    let mut members = healthy_except(1, |leader| leader.members[2].is_reachable = false);
    members.insert("n3:1".to_owned(), no_response());
    assert_eq!(check(members)["silent_nodes"], json!([{ "node": 3, "address": "n3:1", "down": false }]));
}

#[test]
fn cell_that_answered_a_client_is_not_down() {
    let health = evaluate(&[(CellId(0), healthy_without(&[1, 2, 3]))]);
    assert_eq!(health.with_leaders(&[]).summary(), "unavailable: 1 of 1 cell; group down");
    let mut leader = status(1, ReplicaRole::Leader);
    leader.members[2].is_reachable = false;
    let text = health.with_leaders(&[(CellId(0), leader)]).describe();
    assert!(text.starts_with("unknown: timed out, member unreachable\n"), "{text}");
    assert!(
        text.contains("n3:1 is not responding; start it") && text.matches("start").count() == 1,
        "{text}"
    );
}
