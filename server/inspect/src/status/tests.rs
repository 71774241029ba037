//! Tests of the status output and of leader discovery.

use lockstep_client::admin::MemberInfo;
use lockstep_wire::{LogIndex, ReplicaRole, Term};

use super::*;
use crate::answers::Answers;

fn describe(cell: CellId, members: &StatusReplies, is_brief: bool) -> String {
    report::describe(cell, members, &Answers::default(), is_brief)
}

fn as_json(cell: CellId, members: &StatusReplies) -> serde_json::Value {
    report::as_json(cell, members, &Answers::default())
}

pub(crate) fn status(node: u16, role: ReplicaRole) -> StatusInfo {
    StatusInfo {
        node: NodeId(node),
        role,
        io_backend: "uring".to_owned(),
        shard: lockstep_wire::Placement::new(1, 1).shard(0),
        tls_warning: String::new(),
        backup_warning: String::new(),
        is_rolled_back: false,
        has_backup_schedule: false,
        is_backup_due: false,
        is_disk_full: false,
        lineage: lockstep_wire::Lineage::default(),
        term: Term(4),
        leader: NodeId(1),
        leader_address: String::new(),
        committed: LogIndex(90),
        applied: LogIndex(90),
        durable: LogIndex(91),
        sessions: 3,
        locks: 2,
        digest: 5,
        is_low_on_space: node == 2,
        in_grace_period: false,
        grace_left_ms: 0,
        grace_exceptions: std::collections::BTreeMap::new(),
        duplicate_node: NodeId(0),
        is_commit_stalled: false,
        is_disk_stalled: false,
        is_directory_lost: false,
        wal_write_ms: 2,
        wal_latency_us: 1_500,
        is_disk_slow: false,
        leader_priority: 1,
        version: "0.1.0".to_owned(),
        election_ms_max: 1_000,
        policy: Default::default(),
        access_checksum: 0,
        fullness: Default::default(),
        members: match role {
            ReplicaRole::Leader => ["a:1", "b:1", "bb:1", "c:1", "d:1"].map(member).to_vec(),
            _ => Vec::new(),
        },
    }
}

fn unreachable_member(node: u16) -> MemberInfo {
    MemberInfo {
        node: NodeId(node),
        is_voter: true,
        is_reachable: false,
        is_stalled: false,
        is_catching_up: false,
        is_probe_lost: false,
        matched: LogIndex(0),
        address: String::new(),
    }
}

fn member(address: &str) -> MemberInfo {
    MemberInfo { address: address.to_owned(), ..unreachable_member(0) }
}

#[test]
fn full_output_lists_every_member() {
    let no_response = Error::Unavailable { operation: String::new(), last_error: "c:1: refused".to_owned() };
    let members = StatusReplies::from([
        ("a:1".to_owned(), Ok(status(1, ReplicaRole::Leader))),
        ("bb:1".to_owned(), Ok(status(2, ReplicaRole::Follower))),
        ("c:1".to_owned(), Err(no_response.clone())),
        ("old:1".to_owned(), Err(no_response)),
    ]);
    let text = describe(CellId(1), &members, false);
    let expected = "cell 1: leader node 1, term 4; 3 sessions, 2 locks, commit index 90
  a:1    node 1  leader     term 4  applied 90  durable 91
  bb:1   node 2  follower   term 4  applied 90  durable 91  disk full
  c:1    no response: c:1: refused
  old:1  not a member
";
    assert_eq!(text, expected);
    assert_eq!(as_json(CellId(1), &members)["members"][0]["applied"], "90");
}

#[test]
fn brief_output_lists_only_unhealthy_members() {
    let members = StatusReplies::from([
        ("a:1".to_owned(), Ok(status(1, ReplicaRole::Leader))),
        ("b:1".to_owned(), Ok(status(3, ReplicaRole::Follower))),
        (
            "c:1".to_owned(),
            Ok(StatusInfo { committed: LogIndex(90_000), ..status(4, ReplicaRole::Follower) }),
        ),
    ]);
    let head = "cell 1: leader node 1, term 4; 3 sessions, 2 locks, commit index 90\n";
    assert_eq!(describe(CellId(1), &members, true), head);
    let ahead = StatusInfo { committed: LogIndex(9_000), ..status(1, ReplicaRole::Leader) };
    let unhealthy = StatusReplies::from([
        ("a:1".to_owned(), Ok(ahead)),
        ("b:1".to_owned(), Ok(status(2, ReplicaRole::Follower))),
        ("c:1".to_owned(), Ok(status(3, ReplicaRole::Follower))),
        (
            "d:1".to_owned(),
            Err(Error::Unavailable { operation: String::new(), last_error: "refused".to_owned() }),
        ),
        (
            "old:1".to_owned(),
            Err(Error::Unavailable { operation: String::new(), last_error: "refused".to_owned() }),
        ),
    ]);
    let text = describe(CellId(1), &unhealthy, true);
    assert!(!text.contains("old:1"), "{text}");
    for shown in ["b:1  node 2", "c:1  node 3", "d:1  no response: refused"] {
        assert!(text.contains(shown), "{text}");
    }
}

#[test]
fn brief_output_shows_stalls() {
    let stalled = vec![MemberInfo { is_stalled: true, ..unreachable_member(3) }];
    let leader = StatusInfo { is_commit_stalled: true, members: stalled, ..status(1, ReplicaRole::Leader) };
    let members = StatusReplies::from([
        ("a:1".to_owned(), Ok(leader)),
        ("b:1".to_owned(), Ok(status(3, ReplicaRole::Follower))),
        ("c:1".to_owned(), Ok(StatusInfo { is_disk_stalled: true, ..status(4, ReplicaRole::Follower) })),
    ]);
    let text = describe(CellId(0), &members, true);
    for expected in [COMMITS_STALLED, "replication stalled", "disk stalled"] {
        assert!(text.contains(expected), "{text}");
    }
    assert_eq!(outage_reason(&members).as_deref(), Some(COMMITS_STALLED));
}

#[test]
fn restored_cell_shows_grace_period() {
    let leader =
        StatusInfo { in_grace_period: true, grace_left_ms: 41_200, ..status(1, ReplicaRole::Leader) };
    let members = StatusReplies::from([("a:1".to_owned(), Ok(leader))]);
    let text = describe(CellId(0), &members, false);
    let expected = "cell 0: leader node 1, term 4; 3 sessions, 2 locks, commit index 90
  post-restore grace period: 42s left
  a:1  node 1  leader     term 4  applied 90  durable 91
";
    assert_eq!(text, expected);
    assert_eq!(as_json(CellId(0), &members)["members"][0]["in_grace_period"], true);
}

#[test]
fn joining_node_suggests_members_add() {
    let alone = StatusReplies::from([("a:1".to_owned(), Ok(status(4, ReplicaRole::Joining)))]);
    let text = describe(CellId(0), &alone, false);
    let expected = "cell 0: waiting to join; run `lockstep members add HOST:PORT` against the cluster\
         \n  a:1  node 4  joining    \
         term 4  applied 90  durable 91\n";
    assert_eq!(text, expected);
    let with_others = StatusReplies::from([
        ("a:1".to_owned(), Ok(status(4, ReplicaRole::Joining))),
        ("b:1".to_owned(), Ok(status(2, ReplicaRole::Follower))),
    ]);
    assert!(describe(CellId(0), &with_others, false).starts_with("cell 0: no leader;"));
}

#[test]
fn leader_is_confirmed_by_majority_without_higher_term() {
    let member = |node, is_reachable| MemberInfo { is_reachable, ..unreachable_member(node) };
    let members = (1..=3).map(|node| member(node, true)).collect();
    let leader = StatusInfo { members, ..status(1, ReplicaRole::Leader) };
    let mut members = StatusReplies::from([("a:1".to_owned(), Ok(leader.clone()))]);
    assert!(!is_leader_confirmed(&members), "the leader may be stale");
    members.insert("localhost:1".to_owned(), Ok(leader));
    assert!(!is_leader_confirmed(&members), "same node at another address");
    members.insert("b:1".to_owned(), Ok(status(2, ReplicaRole::Follower)));
    assert!(is_leader_confirmed(&members));
    members.insert("c:1".to_owned(), Ok(StatusInfo { term: Term(5), ..status(3, ReplicaRole::Candidate) }));
    assert!(!is_leader_confirmed(&members));
    assert!(!is_leader_confirmed(&StatusReplies::from([(
        "b:1".to_owned(),
        Ok(status(2, ReplicaRole::Follower))
    )])));
    // A voter and a learner are down.
    let members = (1..=4).map(|node| member(node, node <= 2)).collect();
    let leader = StatusInfo { members, ..status(1, ReplicaRole::Leader) };
    let mut members = StatusReplies::from([("a:1".to_owned(), Ok(leader))]);
    assert!(!is_leader_confirmed(&members));
    members.insert("b:1".to_owned(), Ok(status(2, ReplicaRole::Follower)));
    assert!(is_leader_confirmed(&members));
    // The leader has resumed from a pause.
    let members = (1..=4).map(|node| member(node, node <= 1)).collect();
    let leader = StatusInfo { members, ..status(1, ReplicaRole::Leader) };
    assert!(!is_leader_confirmed(&StatusReplies::from([("a:1".to_owned(), Ok(leader))])));
}

#[test]
fn no_leader_error_lists_each_reply() {
    let refused = |reason: &str| {
        Err(Error::Unavailable { operation: "querying".to_owned(), last_error: reason.to_owned() })
    };
    let members = StatusReplies::from([
        ("a:1".to_owned(), Ok(status(1, ReplicaRole::Candidate))),
        ("b:1".to_owned(), refused("b:1: refused")),
        ("c:1".to_owned(), refused("does not lead")),
    ]);
    let expected = "no leader found; a:1: node 1 is candidate; b:1: refused; c:1: does not lead";
    assert_eq!(describe_replies(&members), expected);
}

#[test]
fn unreachable_leader_is_reported_with_its_cause() {
    let follower = StatusInfo {
        leader: NodeId(2),
        leader_address: "b:1".to_owned(),
        ..status(1, ReplicaRole::Follower)
    };
    let error = Error::Unavailable { operation: String::new(), last_error: "b:1: unknown host".to_owned() };
    let members = StatusReplies::from([("a:1".to_owned(), Ok(follower)), ("b:1".to_owned(), Err(error))]);
    for text in
        [outage_reason(&members).unwrap(), describe_replies(&members), describe(CellId(0), &members, false)]
    {
        assert!(text.contains("cannot reach the leader, node 2: b:1: unknown host"), "{text}");
    }
}

#[test]
fn outage_reason_counts_responding_members() {
    let voter = |node| MemberInfo { is_voter: true, ..unreachable_member(node) };
    let members = (1..=3).map(voter).collect();
    let candidate = || Ok(StatusInfo { members, ..status(1, ReplicaRole::Candidate) });
    let mut members = StatusReplies::from([("a:1".to_owned(), candidate())]);
    let expected = "no leader: only 1 of 3 members responded";
    assert_eq!(outage_reason(&members).as_deref(), Some(expected));
    members.insert("b:1".to_owned(), Ok(status(2, ReplicaRole::Follower)));
    assert_eq!(outage_reason(&members).as_deref(), Some("no leader elected yet"));
    members.insert(
        "b:1".to_owned(),
        Ok(StatusInfo { is_disk_stalled: true, ..status(2, ReplicaRole::Follower) }),
    );
    assert_eq!(outage_reason(&members).as_deref(), Some("no leader elected yet; disk stalled on node 2"));
    members.insert("c:1".to_owned(), Ok(status(3, ReplicaRole::Leader)));
    assert_eq!(outage_reason(&members), None);
}

#[test]
fn leaderless_cell_shows_reason() {
    let members = StatusReplies::from([("a:1".to_owned(), Ok(status(1, ReplicaRole::Candidate)))]);
    assert!(describe(CellId(2), &members, false).starts_with("cell 2: no leader;"));
    let not_bootstrapped =
        StatusReplies::from([("a:1".to_owned(), Ok(status(1, ReplicaRole::Bootstrapping)))]);
    assert!(describe(CellId(2), &not_bootstrapped, false).starts_with("cell 2: not bootstrapped:"));
}

#[test]
fn not_bootstrapped_requires_all_replies() {
    let no_response = || Err(Error::Unavailable { operation: String::new(), last_error: String::new() });
    let members = StatusReplies::from([
        ("a:1".to_owned(), Ok(status(1, ReplicaRole::Bootstrapping))),
        ("b:1".to_owned(), no_response()),
        ("c:1".to_owned(), no_response()),
    ]);
    let text = describe(CellId(0), &members, false);
    assert!(text.starts_with("cell 0: no responding node has state for this cell;"), "{text}");
}

#[test]
fn joining_node_does_not_imply_bootstrap() {
    let members = StatusReplies::from([
        ("a:1".to_owned(), Ok(status(1, ReplicaRole::Bootstrapping))),
        ("b:1".to_owned(), Ok(status(2, ReplicaRole::Joining))),
    ]);
    let text = describe(CellId(0), &members, false);
    assert!(text.starts_with("cell 0: not bootstrapped:"), "{text}");
    assert!(text.contains("a:1  node 1  bootstrapping "), "{text}");
    let contacted = StatusInfo { members: vec![unreachable_member(3)], ..status(4, ReplicaRole::Joining) };
    let members = StatusReplies::from([
        ("a:1".to_owned(), Ok(status(1, ReplicaRole::Bootstrapping))),
        ("b:1".to_owned(), Ok(contacted)),
    ]);
    let text = describe(CellId(0), &members, false);
    assert!(text.contains("a:1  node 1  has no state for this cell"), "{text}");
}

#[test]
fn reformatted_member_does_not_hide_bootstrap() {
    let members = StatusReplies::from([
        ("a:1".to_owned(), Ok(status(1, ReplicaRole::Candidate))),
        ("b:1".to_owned(), Ok(status(2, ReplicaRole::Bootstrapping))),
    ]);
    let text = describe(CellId(0), &members, false);
    assert!(text.starts_with("cell 0: no leader;"), "{text}");
    assert!(text.contains("b:1  node 2  has no state for this cell"), "{text}");
}

/// A busy node completes TLS handshakes late, because they have a low priority.
#[tokio::test]
async fn waiting_for_a_leader_outlasts_a_query_that_nobody_answers() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoints = vec![silent.local_addr().unwrap().to_string()];
    let cluster = Cluster { endpoints, timeout: 2 * MEMBER_TIMEOUT, ..Cluster::default() };
    let started = Instant::now();
    let outcome = wait_for_leader(&cluster, CellId(0)).await;
    assert!(matches!(outcome, Err(Error::Unavailable { .. })), "{outcome:?}");
    assert!(started.elapsed() >= cluster.timeout, "gave up after {:?}", started.elapsed());
}
