//! Tests for health evaluation and output.

use lockstep_wire::{LogIndex, ReplicaRole, Status};

use super::*;

mod timeouts;

/// Evaluates a check that has made no other queries.
fn evaluate(cells: &[(CellId, StatusReplies)]) -> Health {
    let mut answers = Answers::default();
    for (address, reply) in cells.iter().flat_map(|(_, members)| members) {
        answers.on_status(address, reply);
    }
    super::evaluate(cells, answers)
}

fn member(node: u16) -> MemberInfo {
    MemberInfo {
        node: NodeId(node),
        is_voter: true,
        is_reachable: true,
        is_stalled: false,
        is_catching_up: false,
        is_probe_lost: false,
        matched: LogIndex(9_000),
        address: format!("n{node}:1"),
    }
}

fn status(node: u16, role: ReplicaRole) -> StatusInfo {
    StatusInfo {
        committed: LogIndex(9_000),
        applied: LogIndex(9_000),
        durable: LogIndex(9_000),
        is_low_on_space: false,
        members: (1..=3).map(member).collect(),
        ..status::tests::status(node, role)
    }
}

fn no_response() -> Result<StatusInfo, Error> {
    Err(Error::Unavailable { operation: "querying".to_owned(), last_error: "refused".to_owned() })
}

/// Three healthy members, with node 1 as leader.
fn healthy() -> StatusReplies {
    let role = |node| if node == 1 { ReplicaRole::Leader } else { ReplicaRole::Follower };
    (1..=3).map(|node| (format!("n{node}:1"), Ok(status(node, role(node))))).collect()
}

/// Like [`healthy`], with one node's reply modified.
fn healthy_except(node: u16, change: impl Fn(&mut StatusInfo)) -> StatusReplies {
    let mut members = healthy();
    let reply = members.get_mut(&format!("n{node}:1")).expect("member exists");
    change(reply.as_mut().expect("member responded"));
    members
}

/// Returns the output, after checking and removing the section of the manual that ends each finding.
#[track_caller]
fn describe(health: &Health) -> String {
    let text = health.describe();
    let (summary, findings) = text.split_once('\n').unwrap_or((&text, ""));
    let findings = findings.lines().zip(&health.findings).map(|(line, finding)| {
        line.strip_suffix(&format!(". See {}", finding.kind.section())).expect("the line names a section")
    });
    Vec::from_iter([summary].into_iter().chain(findings)).join("\n")
}

/// Evaluates one cell, checks the exit code and returns the output.
#[track_caller]
fn report(members: StatusReplies, code: u8) -> String {
    let health = evaluate(&[(CellId(0), members)]);
    assert_eq!(health.state().exit_code(), code, "{}", health.describe());
    describe(&health)
}

#[test]
fn cluster_without_findings_is_healthy() {
    assert_eq!(report(healthy(), 0), "healthy: 1 cell available");
    let all: Vec<_> = (0..8).map(|cell| (CellId(cell), healthy())).collect();
    assert_eq!(evaluate(&all).describe(), "healthy: all 8 cells available");
}

#[test]
fn unreachable_member_puts_quorum_at_risk() {
    let mut members = healthy_except(1, |leader| leader.members[2].is_reachable = false);
    members.insert("n3:1".to_owned(), no_response());
    let expected = "degraded: 1 cell available; quorum at risk, member unreachable\n\
     cell 0: 2 of 3 voters are healthy; one more failure loses quorum, so stop no other node\n\
     cell 0: node 3 is not responding at n3:1 and is unreachable from the leader; start it, or repair its network";
    assert_eq!(report(members.clone(), 1), expected);
    let both = evaluate(&[(CellId(0), members.clone()), (CellId(1), members)]).describe();
    assert!(both.contains("\ncells 0 and 1: node 3 is not responding"), "findings should be merged: {both}");
}

#[test]
fn stopped_node_is_listed_as_down_but_a_blocked_one_is_not() {
    for is_reachable in [false, true] {
        let mut members = healthy_except(1, |leader| leader.members[2].is_reachable = is_reachable);
        members.insert("n3:1".to_owned(), no_response());
        let json = evaluate(&[(CellId(0), members)]).as_json();
        assert_eq!(json["silent_nodes"], json!([{ "node": 3, "address": "n3:1", "down": !is_reachable }]));
        let last = json["findings"].as_array().unwrap().last().unwrap();
        assert_eq!(last["see"], "\"A node is unreachable or rejected\" in docs/ops/runbook.md");
    }
}

#[test]
fn running_nodes_that_cannot_be_read_are_not_an_outage() {
    let operation = String::new;
    let refusal = |status| Error::Rejected { operation: operation(), status, detail: "cause".to_owned() };
    for (error, kind) in [
        (refusal(Status::Unauthenticated), "caller refused"),
        (refusal(Status::QuotaExceeded), "caller refused"),
        (
            Error::Undecodable { operation: operation(), last_error: "cause".to_owned() },
            "reply not understood",
        ),
    ] {
        for nodes in [&[1][..], &[3], &[1, 2], &[1, 2, 3]] {
            let mut members = healthy();
            members.extend(nodes.iter().map(|node| (format!("n{node}:1"), Err(error.clone()))));
            let text = report(members, 3);
            assert!(text.starts_with(&format!("unknown: {kind}\n")) && text.contains("cause"), "{text}");
        }
    }
}

#[test]
fn unreadable_node_does_not_hide_silent_endpoints() {
    let unreadable = || Err(Error::Undecodable { operation: String::new(), last_error: "cause".to_owned() });
    for (second, code) in [(unreadable(), 3), (no_response(), 2)] {
        let replies = [("n1:1", unreadable()), ("n2:1", second), ("n3:1", no_response())];
        let text = report(replies.map(|(address, reply)| (address.to_owned(), reply)).into(), code);
        assert!(text.contains("reply not understood") && text.contains("n3:1 is not responding"), "{text}");
    }
}

#[test]
fn refusal_does_not_hide_a_stopped_majority() {
    let detail = "cause".to_owned();
    let refusal = Error::Rejected { operation: String::new(), status: Status::QuotaExceeded, detail };
    let follower = StatusInfo { members: (1..=5).map(member).collect(), ..status(2, ReplicaRole::Follower) };
    let mut members: StatusReplies = (1..=5).map(|node| (format!("n{node}:1"), no_response())).collect();
    members.extend([("n2:1".to_owned(), Ok(follower)), ("n3:1".to_owned(), Err(refusal))]);
    let text = report(members, 2);
    assert!(text.contains("caller refused") && !text.contains("node 3 is not responding"), "{text}");
}

#[test]
fn failed_backup_degrades_the_cluster() {
    let members = healthy_except(2, |node| node.backup_warning = "s3://b/: timed out".to_owned());
    let expected = "degraded: 1 cell available; backup failed\n\
     cell 0: node 2 cannot save a backup: s3://b/: timed out";
    assert_eq!(report(members, 1), expected);
}

#[test]
fn backup_is_overdue_only_if_no_responsible_leader_has_a_schedule() {
    let waiting = |term: u64| {
        healthy_except(2, |node| {
            node.has_backup_schedule = true;
            node.is_backup_due = true;
            node.term.0 += term;
        })
    };
    let is_overdue =
        |first, second| check_backup_schedule(&[(CellId(0), first), (CellId(1), second)]).is_some();
    let led_by = |node| {
        let members = vec![member(node)];
        let leader = StatusInfo { has_backup_schedule: true, members, ..status(node, ReplicaRole::Leader) };
        StatusReplies::from([(format!("n{node}:1"), Ok(leader))])
    };
    assert!(is_overdue(waiting(0), led_by(2)), "node 2 does not lead its lowest cell");
    assert!(!is_overdue(waiting(0), led_by(4)), "another group takes over");
    assert!(!is_overdue(waiting(1), healthy()), "node 2 has followed another leader");
    assert!(!is_overdue(healthy(), healthy()), "no node has a schedule");
}

#[test]
fn followers_are_partitioned_only_if_both_respond_and_reach_the_leader() {
    let cut = || healthy_except(2, |node| node.members[2].is_reachable = false);
    assert!(report(cut(), 1).contains("; followers partitioned\ncell 0: nodes 2 and 3 "));
    let mut stopped = cut();
    stopped.insert("n3:1".to_owned(), no_response());
    let mut starting = cut();
    starting.get_mut("n1:1").unwrap().as_mut().unwrap().members[2].is_reachable = false;
    for members in [stopped, starting] {
        assert!(!report(members, 1).contains("followers partitioned"));
    }
}

#[test]
fn four_of_five_voters_is_not_at_risk() {
    let mut members = healthy_except(1, |leader| {
        leader.members.extend([member(4), member(5)]);
        leader.members[2].is_reachable = false;
    });
    members.extend([4, 5].map(|node| (format!("n{node}:1"), Ok(status(node, ReplicaRole::Follower)))));
    members.insert("n3:1".to_owned(), no_response());
    let text = report(members, 1);
    assert!(text.contains("node 3 is not responding") && !text.contains("one more failure"), "{text}");
}

#[test]
fn learners_do_not_count_toward_quorum() {
    let mut members = healthy_except(1, |leader| {
        leader.members[2].is_reachable = false;
        leader.members.push(MemberInfo { is_voter: false, ..member(4) });
    });
    members.insert("n3:1".to_owned(), no_response());
    members.insert("n4:1".to_owned(), Ok(status(4, ReplicaRole::Learner)));
    assert!(report(members, 1).contains("2 of 3 voters are healthy"));
    let members = healthy_except(1, |leader| {
        leader.members.push(MemberInfo { is_voter: false, is_reachable: false, ..member(4) });
    });
    let text = report(members, 1);
    assert!(text.contains("node 4 is not responding") && !text.contains("voters"), "{text}");
}

#[test]
fn one_and_two_node_cells_are_healthy() {
    for nodes in 1..=2 {
        let alone = |role| StatusInfo { members: (1..=nodes).map(member).collect(), ..status(1, role) };
        let mut members = StatusReplies::from([("n1:1".to_owned(), Ok(alone(ReplicaRole::Leader)))]);
        if nodes == 2 {
            members.insert("n2:1".to_owned(), Ok(status(2, ReplicaRole::Follower)));
        }
        assert_eq!(report(members, 0), "healthy: 1 cell available");
    }
}

#[test]
fn leader_without_quorum_is_unavailable() {
    let mut members = healthy_except(1, |leader| {
        leader.members[1].is_reachable = false;
        leader.members[2].is_reachable = false;
    });
    members.insert("n2:1".to_owned(), no_response());
    members.insert("n3:1".to_owned(), no_response());
    let text = report(members, 2);
    assert!(text.starts_with("unavailable: 1 of 1 cell; no quorum, member unreachable\n"), "{text}");
    assert!(text.contains("the leader (node 1) reaches only 1 of 3 voters"), "{text}");
}

#[test]
fn client_and_peer_reachability_are_distinguished() {
    let text = report(healthy_except(1, |leader| leader.members[1].is_reachable = false), 1);
    assert!(text.contains("node 2 is responding, but the leader (node 1) cannot reach it"), "{text}");
    let mut members = healthy();
    members.insert("n2:1".to_owned(), no_response());
    let text = report(members, 1);
    assert!(text.contains("node 2 is not responding at n2:1, but the leader can reach it"), "{text}");
    assert!(!text.contains("voters are healthy"), "the cell has all its members: {text}");
}

#[test]
fn members_are_matched_by_id() {
    let mut members = healthy();
    let reply = members.remove("n2:1").expect("member exists");
    members.insert("localhost:1".to_owned(), reply);
    members.insert("old:1".to_owned(), no_response());
    assert_eq!(report(members, 0), "healthy: 1 cell available", "a stale endpoint is not a member");
}

#[test]
fn full_disk_is_named_without_a_leader() {
    let members = healthy_except(1, |status| {
        status.role = ReplicaRole::Follower;
        status.is_low_on_space = true;
        status.is_disk_stalled = true;
    });
    let text = report(members, 2);
    assert!(text.contains("node 1 is out of disk space") && !text.contains("disk stalled"), "{text}");
}

#[test]
fn full_disks_of_a_majority_are_why_there_is_no_leader() {
    let mut members = healthy_except(1, |status| status.role = ReplicaRole::Follower);
    for (full, advice) in
        [(1, "check their peer connectivity"), (2, "store votes (node 1, node 2); free up space")]
    {
        let status = members.values_mut().flatten().find(|status| status.node.0 == full).unwrap();
        (status.is_low_on_space, status.is_disk_stalled) = (true, true);
        let text = report(members.clone(), 2);
        assert!(text.lines().nth(1).unwrap().contains(advice), "{text}");
    }
}

#[test]
fn one_full_disk_is_degraded_and_a_majority_unavailable() {
    let mut members = healthy_except(2, |status| status.is_low_on_space = true);
    let text = report(members.clone(), 1);
    assert!(text.contains("node 2 is out of disk space"), "{text}");
    assert!(text.contains("2 of 3 voters are healthy"), "{text}");
    members.insert(
        "n3:1".to_owned(),
        Ok(StatusInfo { is_low_on_space: true, ..status(3, ReplicaRole::Follower) }),
    );
    let text = report(members, 2);
    assert!(text.contains("only 1 of 3 voters are reachable and can extend their WAL"), "{text}");
}

#[test]
fn lagging_member_is_degraded() {
    let lagging = |entries: u64| healthy_except(3, |status| status.applied = LogIndex(9_000 - entries));
    assert_eq!(report(lagging(4_096), 0), "healthy: 1 cell available");
    let text = report(lagging(4_097), 1);
    assert!(text.contains("node 3 is more than 4096 entries behind"), "{text}");
}

#[test]
fn restored_cell_reports_remaining_grace_period() {
    let restored = |left| {
        healthy_except(1, |leader| {
            leader.in_grace_period = true;
            leader.grace_left_ms = left;
        })
    };
    let health =
        evaluate(&[(CellId(0), restored(41_200)), (CellId(1), restored(39_000)), (CellId(2), healthy())]);
    let expected = "unavailable: 2 of 3 cells; grace period\n\
     cells 0 and 1: post-restore grace period: 42s left by default; `lockstep status` shows each namespace";
    assert_eq!(describe(&health), expected);
    assert_eq!(health.state(), HealthState::Unavailable);
}

#[test]
fn grace_period_of_one_namespace_degrades_its_cell_without_naming_it() {
    let members = healthy_except(1, |leader| {
        leader.in_grace_period = true;
        leader.grace_exceptions.insert("billing".to_owned(), 90_000);
    });
    let text = report(members, 1);
    assert!(text.contains("some namespaces get no locks yet") && !text.contains("billing"), "{text}");
}

#[test]
fn leaderless_cell_lists_unreachable_members() {
    let members = StatusReplies::from([
        ("n1:1".to_owned(), Ok(status(1, ReplicaRole::PreCandidate))),
        ("n2:1".to_owned(), no_response()),
        ("n3:1".to_owned(), no_response()),
    ]);
    let text = report(members, 2);
    assert!(
        text.starts_with("unavailable: 1 of 1 cell; no leader, member unreachable\ncell 0: no leader;"),
        "{text}"
    );
    for node in 2..=3 {
        assert!(text.contains(&format!("node {node} is not responding at n{node}:1")), "{text}");
    }
}

#[test]
fn not_bootstrapped_is_distinct_from_leaderless() {
    let not_bootstrapped = |node| (format!("n{node}:1"), Ok(status(node, ReplicaRole::Bootstrapping)));
    let text = report((1..=3).map(not_bootstrapped).collect(), 2);
    assert!(
        text.starts_with("unavailable: 1 of 1 cell; not bootstrapped\ncell 0: not bootstrapped:"),
        "{text}"
    );
    let mut members = healthy();
    members.extend([not_bootstrapped(3)]);
    assert!(report(members, 1).contains("node 3 has no state for this cell"));
}

#[test]
fn joining_node_suggests_members_add() {
    let joining =
        ("n4:1".to_owned(), Ok(StatusInfo { members: Vec::new(), ..status(4, ReplicaRole::Joining) }));
    let mut members = healthy();
    members.extend([joining.clone()]);
    let text = report(members, 1);
    assert!(text.contains("node 4 is waiting to join; run `lockstep members add n4:1`"), "{text}");
    let text = report(StatusReplies::from([joining]), 2);
    assert!(text.contains("only nodes waiting to join responded"), "{text}");
}

#[test]
fn unreachable_cluster_is_unavailable() {
    let health = Health::unreachable(&["n1:1".to_owned(), "n2:1".to_owned()], &no_response().unwrap_err());
    let expected = "unavailable: no response\nno response from n1:1, n2:1 (refused); check the endpoints, and start or reconnect the nodes";
    assert_eq!(describe(&health), expected);
    assert_eq!(health.state().exit_code(), 2);
}

#[test]
fn json_contains_findings() {
    let all =
        [(CellId(0), healthy()), (CellId(3), healthy_except(2, |status| status.is_low_on_space = true))];
    let json = evaluate(&all).as_json();
    assert_eq!(json["state"], "degraded");
    let full = json["findings"].as_array().unwrap().iter().find(|finding| finding["kind"] == "disk full");
    let full = full.expect("finding exists");
    assert_eq!((&full["node"], &full["cells"]), (&json!(2), &json!([3])));
}

#[test]
fn lost_probe_names_both_nodes_and_the_mtu() {
    let text = report(healthy_except(1, |leader| leader.members[2].is_probe_lost = true), 1);
    assert!(text.contains("between node 1 and node 3") && text.contains("MTU"), "{text}");
}

#[test]
fn duplicate_node_detected_by_follower_is_reported() {
    let text = report(healthy_except(3, |follower| follower.duplicate_node = NodeId(2)), 1);
    assert!(text.contains("two processes are running as node 2"), "{text}");
}

#[test]
fn stalled_commits_are_unavailable_despite_heartbeats() {
    let text = report(healthy_except(1, |leader| leader.is_commit_stalled = true), 2);
    assert!(text.starts_with("unavailable: 1 of 1 cell; commits stalled\n"), "{text}");
}

#[test]
fn stalled_follower_puts_quorum_at_risk() {
    let text = report(healthy_except(1, |leader| leader.members[2].is_stalled = true), 1);
    assert!(text.contains("quorum at risk, member stalled\n"), "{text}");
    let text = report(healthy_except(3, |follower| follower.is_disk_stalled = true), 1);
    assert!(text.contains("quorum at risk, disk stalled\n"), "{text}");
}

#[test]
fn differing_access_settings_are_reported() {
    let text = report(healthy_except(3, |follower| follower.access_checksum = 7), 1);
    assert!(text.contains("differs between nodes {1, 2} and {3}"), "{text}");
}

#[test]
fn rejected_connection_is_reported_with_its_cause() {
    let mut members = healthy();
    let detail = "TLS: wrong host".to_owned();
    let rejected =
        Error::Rejected { operation: String::new(), status: lockstep_wire::Status::Denied, detail };
    members.insert("n3:1".to_owned(), Err(rejected));
    assert!(report(members, 1).contains("connecting to n3:1 fails: TLS: wrong host"));
}

#[test]
fn slow_disk_degrades_a_cell_that_has_a_leader() {
    let slow = StatusInfo { wal_latency_us: 301_000, is_disk_slow: true, ..status(3, ReplicaRole::Follower) };
    let replies = [status(1, ReplicaRole::Leader), status(2, ReplicaRole::Follower), slow];
    let members = replies.into_iter().map(|it| (format!("n{}:1", it.node), Ok(it))).collect();
    let expected =
        "degraded: 1 cell available; disk slow\ncell 0: node 3 takes 301 ms per WAL write; check its disk";
    assert_eq!(report(members, 1), expected);
}

#[test]
fn slow_disks_are_named_when_they_prevent_an_election() {
    let leaderless = |write_ms: [u32; 3]| -> StatusReplies {
        let reply =
            |node, wal_write_ms| Ok(StatusInfo { wal_write_ms, ..status(node, ReplicaRole::Candidate) });
        (1..).zip(write_ms).map(|(node, ms)| (format!("n{node}:1"), reply(node, ms))).collect()
    };
    let expected = "unavailable: 1 of 1 cell; no leader, disk slow\n\
     cell 0: no leader, because the disks are too slow for an election (node 1, node 3); repair them, or \
     raise `timing.election_ms_max` to 12000 and `timing.election_ms_min` to 6000 on every node\n\
     cell 0: node 1 took 1.1 s for its last WAL write\n\
     cell 0: node 3 took 0.6 s for its last WAL write";
    assert_eq!(report(leaderless([1_100, 2, 600]), 2), expected);
    assert!(report(leaderless([1_100, 2, 2]), 2).contains("although a majority of members is online"));
    let mut minority = leaderless([1_100; 3]);
    minority.extend([2, 3].map(|node| (format!("n{node}:1"), no_response())));
    assert!(report(minority, 2).contains("until a majority of members is online"));
}

#[test]
fn group_that_is_down_is_named() {
    let down = || (4..=6).map(|node| (format!("n{node}:1"), no_response())).collect();
    let health = evaluate(&[(CellId(0), down()), (CellId(1), down()), (CellId(2), healthy())]);
    let expected = "unavailable: 2 of 3 cells; group down\ncells 0 and 1: no member responded at n4:1, n5:1, n6:1; start or reconnect these nodes";
    assert_eq!(describe(&health), expected);
}

#[test]
fn restore_is_advised_only_if_most_of_a_silent_group_is_empty() {
    let empty = || Err(Error::NoData { operation: String::new(), last_error: String::new() });
    for wiped in 0..=3 {
        let reply = |node| if node <= wiped { empty() } else { no_response() };
        let text = report((1..=3).map(|node| (format!("n{node}:1"), reply(node))).collect(), 2);
        assert_eq!(text.contains("`lockstep restore`"), wiped >= 2, "{text}");
    }
}

#[test]
fn groups_are_compared_with_each_other() {
    let alone = |node: u16, address: &str, access_checksum| {
        let members = vec![MemberInfo { address: address.to_owned(), ..member(node) }];
        let reply = StatusInfo { members, access_checksum, ..status(node, ReplicaRole::Leader) };
        let other = StatusReplies::from([(address.to_owned(), Ok(reply))]);
        evaluate(&[(CellId(0), healthy()), (CellId(1), other)]).describe()
    };
    assert_eq!(alone(4, "other:1", 0), "healthy: all 2 cells available");
    assert_eq!(alone(3, "n3:1", 0), "healthy: all 2 cells available");
    let expected = "node id reused\ncells 0 and 1: the nodes at n3:1 and other:1 both have the id 3";
    assert!(alone(3, "other:1", 0).contains(expected));
    assert!(alone(4, "other:1", 7).contains("differs between nodes {1, 2, 3} and {4}"));
}

#[test]
fn member_without_an_address_degrades_the_cluster() {
    let text = report(healthy_except(1, |leader| leader.members[2].address.clear()), 1);
    assert!(text.contains("does not know the address of node 3"), "{text}");
}

#[test]
fn only_the_typed_result_is_a_rollback() {
    let warn = |is_rolled_back| {
        let members = healthy_except(2, |node| {
            node.backup_warning = "/mnt/was rolled back: no such directory".to_owned();
            node.is_rolled_back = is_rolled_back;
        });
        report(members, 1)
    };
    assert!(warn(true).starts_with("degraded: 1 cell available; rolled back\n"));
    assert!(warn(false).starts_with("degraded: 1 cell available; backup failed\n"));
}

#[test]
fn member_that_catches_up_is_neither_stalled_nor_healthy() {
    let text = report(healthy_except(1, |leader| leader.members[2].is_catching_up = true), 1);
    assert!(text.starts_with("degraded: 1 cell available; quorum at risk, member lagging\n"), "{text}");
    assert!(text.contains("node 3 is still receiving") && !text.contains("stall"), "{text}");
}

#[test]
fn lost_directory_is_not_a_full_disk() {
    let members = healthy_except(2, |node| {
        node.is_directory_lost = true;
        node.is_low_on_space = true;
    });
    let text = report(members, 1);
    assert!(text.contains("data directory lost") && !text.contains("disk"), "{text}");
}
