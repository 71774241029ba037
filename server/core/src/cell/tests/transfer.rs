//! Operator-requested leadership transfers.

use lockstep_wire::NodeId;
use lockstep_wire::request::{AdminRequest, Request};

use super::harness::Harness;
use super::requests::{acquire, token};

const NAME: &str = "/ls/a/b";

fn transfer(to: u16) -> Request<'static> {
    Request::Admin(AdminRequest::TransferLeader { to: NodeId(to) })
}

#[test]
fn transfer_reports_new_leader() {
    let mut harness = Harness::serving(5);
    let old = harness.leader();
    let to = if old == 4 { 5 } else { 4 };
    let a = harness.connect(old);
    let session = harness.open(a, 1, 10_000);
    let first = token(&harness.call(a, acquire(session, 1, NAME, 0))[0]);
    assert_eq!(harness.call(a, transfer(to)), [format!("OK leader {to} term 2")]);
    assert_eq!(harness.leader(), to);
    // Sessions and holds are unaffected.
    let b = harness.connect(to);
    harness.attach(b, session, 1);
    assert_eq!(harness.call(b, acquire(session, 1, NAME, 0)), [format!("OK token {first} holders 1")]);
    // Without a target, the leader picks another member.
    let replies = harness.call(b, transfer(0));
    assert!(replies[0].starts_with("OK leader ") && replies[0].ends_with(" term 3"), "{replies:?}");
    assert_ne!(harness.leader(), to);
}

#[test]
fn transfer_is_not_counted_as_an_election() {
    let mut harness = Harness::serving(3);
    let elections =
        |harness: &Harness| (1..=3).map(|node| harness.cell(node).counts().elections).sum::<u64>();
    let connection = harness.connect(harness.leader());
    assert!(harness.call(connection, transfer(0))[0].starts_with("OK"));
    assert_eq!(elections(&harness), 1);
    harness.fail_over();
    assert_eq!(elections(&harness), 2);
}

#[test]
fn impossible_transfer_is_rejected_immediately() {
    let mut harness = Harness::serving(3);
    let leader = harness.leader();
    let follower = harness.follower();
    let a = harness.connect(leader);
    assert_eq!(harness.call(a, transfer(9)), ["INVALID (node 9 is not a member of this cell)"]);
    assert_eq!(harness.call(a, transfer(leader)), [format!("INVALID (node {leader} is already the leader)")]);
    let b = harness.connect(follower);
    assert_eq!(harness.call(b, transfer(leader)), [format!("INVALID (node {leader} is already the leader)")]);
    harness.crash(follower);
    let rejected = format!("NO_QUORUM (node {follower} is unreachable from node {leader}; start it first)");
    assert_eq!(harness.call(a, transfer(follower)), [rejected]);
    assert_eq!(harness.leader(), leader);
    let mut single = Harness::serving(1);
    let c = single.connect(1);
    assert!(single.call(c, transfer(0))[0].starts_with("NO_QUORUM (no other member is reachable"));
    assert_eq!(single.pending_calls(), 0);
}

/// The link stays up but drops everything. During the transfer, reads succeed and writes are rejected as not
/// executed.
#[test]
fn transfer_to_partitioned_member_times_out() {
    let mut harness = Harness::serving(3);
    let leader = harness.leader();
    let to = harness.follower();
    let a = harness.connect(leader);
    let session = harness.open(a, 1, 10_000);
    harness.isolate(to);
    harness.submit(a, acquire(session, 1, NAME, 0));
    harness.take_replies(a);
    harness.submit(a, transfer(to));
    assert_eq!(harness.take_replies(a), Vec::<String>::new(), "the transfer is pending");
    assert_eq!(harness.call(a, transfer(0)), ["NO_QUORUM (leadership transfer in progress)"]);
    let rejected = harness.call(a, acquire(session, 2, "/ls/a/c", 0));
    assert_eq!(rejected, [format!("NO_QUORUM (leadership transfer in progress) try node{to}:4600")]);
    for _ in 0..4 {
        harness.advance(200);
        assert!(
            harness.call(a, Request::GetLock { name: NAME })[0].starts_with("OK held by"),
            "reads continue"
        );
    }
    harness.advance(200);
    assert_eq!(
        harness.take_replies(a),
        [format!("NO_QUORUM (node {to} did not catch up within an election timeout)")]
    );
    assert_eq!(harness.leader(), leader);
    assert!(harness.call(a, acquire(session, 2, "/ls/a/c", 0))[0].starts_with("OK token"), "writes resume");
    harness.heal();
    harness.advance(1_000);
    let replies = harness.call(a, transfer(to));
    assert!(
        replies[0].starts_with(&format!("OK leader {to} term")),
        "a later transfer succeeds: {replies:?}"
    );
}

/// The link stays up and the log is idle, so only missed heartbeats reveal the partition.
#[test]
fn unreachable_member_is_not_a_target() {
    let mut harness = Harness::serving(3);
    let leader = harness.leader();
    let isolated = harness.follower();
    let other = 6 - leader - isolated;
    let a = harness.connect(leader);
    harness.isolate(isolated);
    harness.advance(1_500);
    let rejected = format!("NO_QUORUM (node {isolated} is unreachable from node {leader}; start it first)");
    assert_eq!(harness.call(a, transfer(isolated)), [rejected]);
    let replies = harness.call(a, transfer(0));
    assert!(replies[0].starts_with(&format!("OK leader {other} term")), "{replies:?}");
}

/// The target may have received the message and can campaign at any time.
#[test]
fn lost_timeout_now_yields_outcome_unknown() {
    let mut harness = Harness::serving(3);
    let leader = harness.leader();
    let to = harness.follower();
    let a = harness.connect(leader);
    harness.isolate(to);
    harness.submit(a, transfer(to));
    harness.advance(1_000);
    let expected =
        format!("OUTCOME_UNKNOWN (node {to} was sent TimeoutNow but is not yet known to be the leader)");
    assert_eq!(harness.take_replies(a), [expected]);
    assert_eq!(harness.leader(), leader);
}

/// The leader is isolated, so it steps down and never learns of a successor.
#[test]
fn step_down_fails_pending_transfer() {
    let mut harness = Harness::serving(3);
    let leader = harness.leader();
    let to = harness.follower();
    let a = harness.connect(leader);
    let session = harness.open(a, 1, 10_000);
    harness.isolate(leader);
    harness.submit(a, acquire(session, 1, NAME, 0));
    harness.advance(300);
    harness.submit(a, transfer(to));
    harness.advance(2_500);
    let replies = harness.take_replies(a);
    let expected = format!("NO_QUORUM (this node lost leadership before sending TimeoutNow to node {to})");
    assert!(replies.contains(&expected), "{replies:?}");
    assert_eq!(harness.pending_calls(), 0);
}

/// The disks are paused so that the leader cannot be replaced before the request.
#[test]
fn stopping_leader_rejects_transfer() {
    let mut harness = Harness::serving(3);
    let leader = harness.leader();
    let a = harness.connect(leader);
    (1..=3).for_each(|node| harness.hold_disk(node));
    harness.step(leader, crate::Input::Stop);
    assert!(harness.call(a, transfer(0))[0].starts_with("SHUTTING_DOWN"));
}

#[test]
fn unanswered_relay_yields_outcome_unknown() {
    let mut harness = Harness::serving(3);
    let follower = harness.follower();
    let a = harness.connect(follower);
    harness.isolate(follower);
    harness.submit(a, transfer(0));
    assert_eq!(harness.call(a, transfer(0)), ["NO_QUORUM (leadership transfer in progress)"]);
    harness.advance_until(5_000, |harness| harness.pending_calls() == 0);
    assert!(harness.take_replies(a)[0].starts_with("OUTCOME_UNKNOWN"));
    assert!(harness.call(a, transfer(0))[0].starts_with("NOT_LEADER"), "the member knows no leader");
}
