//! Tests for the membership oracle.

use lockstep_wire::entry::Command;
use lockstep_wire::peer::MemberIncarnation;
use lockstep_wire::{BootstrapId, MemberRow, Rows};

use super::*;

fn incarnation(node: u16) -> Incarnation {
    Incarnation([node.to_le_bytes()[0]; 16])
}

/// Encodes a membership entry.
fn config(voters: &[u16], learners: &[u16]) -> Vec<u8> {
    let row = |(node, is_voter): (u16, bool)| MemberRow {
        node: NodeId(node),
        incarnation: incarnation(node),
        is_voter,
        replaces: NodeId(0),
        peer_address: "",
        client_address: "",
    };
    let all = voters.iter().map(|node| (*node, true)).chain(learners.iter().map(|node| (*node, false)));
    let mut rows: Vec<MemberRow<'_>> = all.map(row).collect();
    rows.sort_by_key(|row| row.node);
    let mut payload = Vec::new();
    Command::Members(Members { node_max: NodeId(9), members: Rows::Slice(&rows) }).encode(&mut payload);
    payload
}

fn bootstrapped() -> Memberships {
    let ids = || (1..=3).map(NodeId);
    let members: Vec<MemberIncarnation> =
        ids().map(|node| MemberIncarnation { node, incarnation: incarnation(node.0) }).collect();
    let mut memberships = Memberships::new(ids());
    memberships
        .on_bootstrapped(&Manifest { bootstrap_id: BootstrapId([1; 16]), members: Rows::Slice(&members) });
    memberships
}

fn rule(verdict: Verdict) -> Option<&'static str> {
    verdict.err().map(|violation| violation.rule)
}

fn commit(memberships: &mut Memberships, index: u64, payload: &[u8]) -> Verdict {
    memberships.on_committed(LogIndex(index), payload, Term(1)).map(|_| ())
}

#[test]
fn late_bootstrap_report_keeps_later_configs() {
    let mut oracle = Memberships::new([NodeId(1)].into_iter());
    assert_eq!(commit(&mut oracle, 1, &config(&[1], &[3])), Ok(()));
    assert!(oracle.has_removed(NodeId(2)), "its id was skipped");
    let members = [MemberIncarnation { node: NodeId(1), incarnation: incarnation(1) }];
    oracle.on_bootstrapped(&Manifest { bootstrap_id: BootstrapId([1; 16]), members: Rows::Slice(&members) });
    assert!(
        oracle.has_removed(NodeId(2)) && !oracle.has_removed(NodeId(3)) && !oracle.has_removed(NodeId(1))
    );
    assert_eq!(oracle.on_removed(NodeId(2)), Ok(()));
    assert_eq!(commit(&mut oracle, 2, &config(&[1, 3], &[])), Ok(()));
}

#[test]
fn detects_multi_voter_and_concurrent_changes() {
    let node = NodeId(1);
    let term = Term(1);
    let mut oracle = bootstrapped();
    let two = oracle.on_appended(node, &[], term, &config(&[1, 2, 3, 4, 5], &[]), LogIndex(0));
    assert_eq!(rule(two), Some(ONE_AT_A_TIME));
    let mut oracle = bootstrapped();
    let first = config(&[1, 2, 3], &[4]);
    assert_eq!(oracle.on_appended(node, &[], term, &first, LogIndex(0)), Ok(()));
    let log = [(term, first)];
    let mut again = |committed| oracle.on_appended(node, &log, term, &config(&[1, 2, 3, 4], &[]), committed);
    assert_eq!(rule(again(LogIndex(0))), Some(ONE_AT_A_TIME));
    assert_eq!(again(LogIndex(0)), Ok(()), "only the first append is checked");
    let mut oracle = bootstrapped();
    assert_eq!(rule(commit(&mut oracle, 1, &config(&[1, 4], &[]))), Some(ONE_AT_A_TIME));
}

#[test]
fn detects_reused_id_and_changed_incarnation() {
    let mut oracle = bootstrapped();
    assert_eq!(commit(&mut oracle, 1, &config(&[1, 2], &[])), Ok(()));
    assert!(oracle.has_removed(NodeId(3)) && !oracle.has_removed(NodeId(4)));
    assert_eq!(rule(commit(&mut oracle, 2, &config(&[1, 2], &[3]))), Some(ONE_INCARNATION));
    let mut oracle = bootstrapped();
    oracle.incarnations.insert(NodeId(2), incarnation(7));
    assert_eq!(rule(commit(&mut oracle, 1, &config(&[1, 2, 3], &[4]))), Some(ONE_INCARNATION));
    let mut oracle = bootstrapped();
    assert_eq!(commit(&mut oracle, 1, &config(&[1, 2, 3], &[6])), Ok(()));
    assert_eq!(
        rule(commit(&mut oracle, 2, &config(&[1, 2, 3], &[5, 6]))),
        Some(ONE_INCARNATION),
        "it is too low"
    );
}

fn check_leader(oracle: &Memberships, node: u16, term: u64, log: &[(Term, Vec<u8>)]) -> Option<&'static str> {
    let voters = oracle.newest_in(log).voters.clone();
    let leader = NewLeader { node: NodeId(node), term: Term(term), log, voters: &voters };
    rule(oracle.on_leading(&leader))
}

#[test]
fn detects_leader_without_voter_majority() {
    let mut oracle = bootstrapped();
    oracle.on_vote(NodeId(1), Term(2), 1);
    assert_eq!(check_leader(&oracle, 1, 2, &[]), Some(ELECTED));
    oracle.on_vote(NodeId(4), Term(2), 1);
    assert_eq!(check_leader(&oracle, 1, 2, &[]), Some(ELECTED), "4 has no vote");
    oracle.on_vote(NodeId(2), Term(2), 1);
    assert_eq!(check_leader(&oracle, 1, 2, &[]), None);
    // The configuration in its log applies even if uncommitted.
    let payload = config(&[1, 2, 3, 4], &[]);
    oracle.on_appended(NodeId(1), &[], Term(1), &payload, LogIndex(0)).unwrap();
    let log = [(Term(1), payload)];
    assert_eq!(check_leader(&oracle, 1, 2, &log), None, "1, 2 and 4");
    oracle.on_vote(NodeId(1), Term(3), 1);
    oracle.on_vote(NodeId(2), Term(3), 1);
    assert_eq!(check_leader(&oracle, 1, 3, &log), Some(ELECTED));
    let voters = BTreeSet::from([NodeId(1), NodeId(2)]);
    let leader = NewLeader { node: NodeId(1), term: Term(3), log: &[], voters: &voters };
    assert_eq!(rule(oracle.on_leading(&leader)), Some(KNOWN));
}

#[test]
fn only_removed_nodes_exit_and_they_never_lead_again() {
    let mut oracle = bootstrapped();
    for term in [1, 2] {
        oracle.on_vote(NodeId(1), Term(term), 3);
        oracle.on_vote(NodeId(2), Term(term), 3);
    }
    assert_eq!(rule(oracle.on_removed(NodeId(3))), Some(REMOVED));
    let log = [(Term(2), config(&[1, 2], &[]))];
    oracle.on_appended(NodeId(1), &[], Term(2), &log[0].1, LogIndex(0)).unwrap();
    assert_eq!(rule(oracle.on_removed(NodeId(3))), Some(REMOVED), "may still be truncated");
    let on_disks = |_: Term, _: &Config| true;
    let on_none = |_: Term, _: &Config| false;
    oracle.on_commit_index(&log, LogIndex(0), on_disks);
    oracle.on_commit_index(&[(Term(3), Vec::new())], LogIndex(1), on_disks);
    assert_eq!(rule(oracle.on_removed(NodeId(3))), Some(REMOVED), "something else is committed");
    oracle.on_commit_index(&log, LogIndex(1), on_none);
    assert_eq!(rule(oracle.on_removed(NodeId(3))), Some(REMOVED), "not on a majority of disks");
    oracle.on_commit_index(&log, LogIndex(1), on_disks);
    oracle.on_commit_index(&[], LogIndex(0), on_none);
    assert_eq!(oracle.on_removed(NodeId(3)), Ok(()), "committed but not applied");
    commit(&mut oracle, 1, &config(&[1, 2], &[])).unwrap();
    assert_eq!(check_leader(&oracle, 3, 1, &[]), None, "elected before its removal");
    assert_eq!(check_leader(&oracle, 3, 2, &[]), Some(REMOVED_NEVER_LEADS));
    assert_eq!(oracle.on_removed(NodeId(3)), Ok(()));
    assert_eq!(rule(oracle.on_removed(NodeId(4))), Some(REMOVED));
}

#[test]
fn skipped_node_may_exit_once_config_commits() {
    let mut oracle = bootstrapped();
    let log = [(Term(1), config(&[1, 2, 3], &[5])), (Term(1), config(&[1, 2, 3], &[5, 7]))];
    oracle.on_appended(NodeId(1), &[], Term(1), &log[0].1, LogIndex(0)).unwrap();
    assert_eq!(rule(oracle.on_removed(NodeId(4))), Some(REMOVED));
    oracle.on_commit_index(&log[..1], LogIndex(1), |_, _| true);
    assert_eq!(oracle.on_removed(NodeId(4)), Ok(()), "committed but not applied");
    oracle.on_appended(NodeId(1), &log[..1], Term(1), &log[1].1, LogIndex(1)).unwrap();
    assert_eq!(rule(oracle.on_removed(NodeId(6))), Some(REMOVED), "not committed yet");
    oracle.on_commit_index(&log, LogIndex(2), |_, _| true);
    assert_eq!(oracle.on_removed(NodeId(6)), Ok(()));
    for member in [5, 7] {
        assert_eq!(rule(oracle.on_removed(NodeId(member))), Some(REMOVED));
    }
    for (index, config) in [(1, &log[0].1), (2, &log[1].1)] {
        commit(&mut oracle, index, config).unwrap();
        assert_eq!(oracle.on_removed(NodeId(4)), Ok(()));
    }
    assert_eq!(rule(oracle.on_removed(NodeId(8))), Some(REMOVED), "the node may still be added");
    assert_eq!(oracle.marks().count(Mark::IdSkipped), 2, "4 and 6");
    assert_eq!(oracle.marks().count(Mark::SkippedReplicaRetired), 4, "4 three times, and 6");
}

#[test]
fn acknowledged_change_must_commit_and_reach_later_leaders() {
    let mut oracle = bootstrapped();
    let promote = MemberChange::Promote { node: NodeId(4), replaces: NodeId(0) };
    assert_eq!(rule(oracle.on_change_acknowledged(&promote, 1, Term(1))), Some(KEPT));
    commit(&mut oracle, 1, &config(&[1, 2, 3], &[4])).unwrap();
    commit(&mut oracle, 2, &config(&[1, 2, 3, 4], &[])).unwrap();
    commit(&mut oracle, 3, &config(&[1, 2, 3], &[])).unwrap();
    assert_eq!(
        rule(oracle.on_change_acknowledged(&promote, 4, Term(1))),
        Some(KEPT),
        "undone before the request"
    );
    assert_eq!(oracle.on_change_acknowledged(&promote, 1, Term(1)), Ok(()), "in effect after the request");
    for voter in [1, 2] {
        oracle.on_vote(NodeId(voter), Term(1), 1);
        oracle.on_vote(NodeId(voter), Term(2), 1);
    }
    assert_eq!(check_leader(&oracle, 1, 1, &[]), None, "elected before, late");
    assert_eq!(check_leader(&oracle, 1, 2, &[]), Some(KEPT));
}
