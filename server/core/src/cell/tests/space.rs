//! Behavior when disks are low on space (`docs/design/wal.md`).

use lockstep_wire::request::{AdminRequest, Request};
use lockstep_wire::{NodeId, SessionId};

use super::harness::Harness;
use super::requests::{acquire, cancel, open, release, token};
use crate::{ConnectionId, Input};

const NAME: &str = "/ls/a/b";
const OTHER: &str = "/ls/a/c";

/// Sets the low-space flag on `nodes` and waits for a heartbeat to propagate it.
fn set_low_space(harness: &mut Harness, nodes: &[u16], is_low: bool) {
    for node in nodes {
        harness.step(*node, Input::DiskSpace { is_low });
    }
    harness.settle();
    harness.advance(60);
}

/// A session that holds a lock, with its connection to the leader and its token.
fn holder(harness: &mut Harness) -> (ConnectionId, SessionId, u64) {
    let a = harness.connect(harness.leader());
    let session = harness.open(a, 1, 10_000);
    let first = token(&harness.call(a, acquire(session, 1, NAME, 0))[0]);
    (a, session, first)
}

#[test]
fn low_space_rejects_only_requests_that_add_state() {
    let mut harness = Harness::serving(3);
    let leader = harness.leader();
    let (a, session, first) = holder(&mut harness);
    assert_eq!(harness.call(a, acquire(session, 2, OTHER, 0)).len(), 1);
    let b = harness.connect(leader);
    let waiter = harness.open(b, 2, 10_000);
    assert_eq!(harness.call(b, acquire(waiter, 1, NAME, 60_000)), ["QUEUED 1"]);
    assert_eq!(harness.call(b, acquire(waiter, 2, OTHER, 60_000)), ["QUEUED 1"]);
    set_low_space(&mut harness, &[1, 2, 3], true);

    let rejected = "NO_SPACE (this cell is out of disk space)";
    let entries = harness.log(leader).len();
    assert_eq!(harness.call(b, open(3, 10_000)), [rejected]);
    assert_eq!(harness.call(b, acquire(waiter, 3, "/ls/a/d", 0)), [rejected]);
    assert_eq!(harness.log(leader).len(), entries, "rejected requests append no entries");

    harness.keep_alive(a, session);
    harness.advance(10);
    assert_eq!(harness.take_replies(a), [format!("alive: {session} OK")]);
    let lock = harness.call(b, Request::GetLock { name: NAME });
    assert_eq!(lock, [format!("OK held by: {session}, waiting: {waiter}")]);
    let c = harness.connect(leader);
    assert_eq!(harness.attach(c, waiter, 2), [format!("attached: {waiter} OK ttl 10000 next 3")]);
    harness.take_replies(b);
    assert_eq!(harness.call(c, cancel(waiter, 4, 2)), ["OK"]);
    assert_eq!(harness.call(a, release(session, 3, 1, NAME, first)), ["OK"]);
    let lock = harness.call(c, Request::GetLock { name: NAME });
    assert_eq!(lock, [format!("OK held by: {waiter}, waiting:")], "the existing waiter is promoted");
    assert_eq!(harness.call(a, Request::CloseSession { session }), ["OK released 1"]);

    set_low_space(&mut harness, &[1, 2, 3], false);
    assert!(
        harness.call(c, acquire(waiter, 3, "/ls/a/d", 0))[0].starts_with("OK token"),
        "the id was not used"
    );
}

#[test]
fn expiry_and_promotion_continue_on_low_space() {
    let mut harness = Harness::serving(1);
    holder(&mut harness);
    let b = harness.connect(1);
    let waiter = harness.open(b, 2, 10_000);
    assert_eq!(harness.call(b, acquire(waiter, 1, NAME, 60_000)), ["QUEUED 1"]);
    set_low_space(&mut harness, &[1], true);
    harness.advance_with_keep_alives(11_000, 3_000, &[(b, waiter)]);
    let replies = harness.take_replies(b);
    assert!(replies.iter().any(|line| line.starts_with("OK token")), "{replies:?}");
    assert!(harness.count(1, "silent") > 0 && harness.count(1, "end expired") == 1, "{:?}", harness.log(1));
}

#[test]
fn retries_succeed_on_low_space() {
    let mut harness = Harness::serving(1);
    let (a, session, first) = holder(&mut harness);
    let b = harness.connect(1);
    let waiter = harness.open(b, 2, 10_000);
    assert_eq!(harness.call(b, acquire(waiter, 1, NAME, 60_000)), ["QUEUED 1"]);
    set_low_space(&mut harness, &[1], true);
    assert_eq!(harness.call(a, open(1, 10_000)), [format!("OK session {session} ttl 10000 next 2")]);
    assert_eq!(harness.call(a, acquire(session, 1, NAME, 0)), [format!("OK token {first} holders 1")]);
    let replies = harness.call(b, acquire(waiter, 1, NAME, 60_000));
    assert_eq!(replies.last().map(String::as_str), Some("QUEUED 1"), "{replies:?}");
}

#[test]
fn writes_need_a_majority_with_space() {
    let mut harness = Harness::serving(3);
    let leader = harness.leader();
    let followers: Vec<u16> = (1..=3).filter(|node| *node != leader).collect();
    let (a, session, _) = holder(&mut harness);
    set_low_space(&mut harness, &followers[..1], true);
    assert!(harness.call(a, acquire(session, 2, OTHER, 0))[0].starts_with("OK token"));
    set_low_space(&mut harness, &followers[1..], true);
    assert!(harness.call(a, acquire(session, 3, "/ls/a/d", 0))[0].starts_with("NO_SPACE"));
    set_low_space(&mut harness, &followers[..1], false);
    assert!(harness.call(a, acquire(session, 3, "/ls/a/d", 0))[0].starts_with("OK token"));
    // An unreachable member does not count, even if it has space.
    harness.crash(followers[0]);
    harness.advance(1_100);
    assert!(harness.call(a, acquire(session, 4, "/ls/a/e", 0))[0].starts_with("NO_SPACE"));
    assert_eq!(harness.leader(), leader);
}

#[test]
fn leader_with_full_disk_transfers_leadership() {
    let mut harness = Harness::serving(3);
    let full = harness.leader();
    let (a, session, _) = holder(&mut harness);
    harness.advance(1_100);
    set_low_space(&mut harness, &[full], true);
    harness.advance_until(3_000, |harness| {
        (1..=3).any(|node| node != full && harness.cell(node).raft().is_serving())
    });
    let next = harness.leader();
    assert_ne!(next, full);
    harness.take_replies(a);
    let b = harness.connect(next);
    harness.attach(b, session, 1);
    assert!(harness.call(b, acquire(session, 2, OTHER, 0))[0].starts_with("OK token"));
    // Leadership then stays put, including when all disks are full.
    harness.advance(5_000);
    assert_eq!(harness.leader(), next);
    set_low_space(&mut harness, &[1, 2, 3], true);
    let term = harness.cell(next).raft().term();
    harness.advance(10_000);
    assert_eq!((harness.leader(), harness.cell(next).raft().term()), (next, term));
}

#[test]
fn leader_with_expired_certificate_transfers_only_to_a_valid_one() {
    let mut harness = Harness::serving(3);
    let first = harness.leader();
    (1..=3).for_each(|node| harness.step(node, Input::CertificateExpired(true)));
    let term = harness.cell(first).raft().term();
    harness.advance(10_000);
    assert_eq!((harness.leader(), harness.cell(first).raft().term()), (first, term));
    let renewed = first % 3 + 1;
    harness.step(renewed, Input::CertificateExpired(false));
    harness.advance(10_000);
    assert_eq!(harness.leader(), renewed);
}

#[test]
fn new_leader_learns_from_its_followers_that_they_are_full() {
    let mut harness = Harness::serving(3);
    let (_, session, _) = holder(&mut harness);
    set_low_space(&mut harness, &[1, 2, 3], true);
    let (_, new) = harness.fail_over();
    let a = harness.connect(new);
    harness.attach(a, session, 1);
    set_low_space(&mut harness, &[new], false);
    // The old leader counts as reachable for one election timeout.
    harness.advance(1_000);
    assert!(harness.call(a, acquire(session, 2, OTHER, 0))[0].starts_with("NO_SPACE"));
    harness.heal();
    set_low_space(&mut harness, &[1, 2, 3], false);
    assert!(harness.call(a, acquire(session, 2, OTHER, 0))[0].starts_with("OK token"));
}

#[test]
fn transfer_to_full_disk_is_rejected() {
    let mut harness = Harness::serving(3);
    let leader = harness.leader();
    let full = harness.follower();
    let a = harness.connect(leader);
    set_low_space(&mut harness, &[full], true);
    let replies = harness.call(a, Request::Admin(AdminRequest::TransferLeader { to: NodeId(full) }));
    assert!(replies[0].starts_with(&format!("NO_QUORUM (the disk of node {full} is full")), "{replies:?}");
    assert_eq!(harness.leader(), leader);
    set_low_space(&mut harness, &[full], false);
    let replies = harness.call(a, Request::Admin(AdminRequest::TransferLeader { to: NodeId(full) }));
    assert!(replies[0].starts_with(&format!("OK leader {full}")), "{replies:?}");
}

#[test]
fn untargeted_transfer_picks_member_with_space() {
    let mut harness = Harness::serving(3);
    let leader = harness.leader();
    let full = (1..=3).rev().find(|node| *node != leader).unwrap();
    let other = (1..=3).find(|node| *node != leader && *node != full).unwrap();
    set_low_space(&mut harness, &[full], true);
    let a = harness.connect(leader);
    let replies = harness.call(a, Request::Admin(AdminRequest::TransferLeader { to: NodeId(0) }));
    assert!(replies.iter().all(|line| line.starts_with("OK")), "{replies:?}");
    harness.advance(100);
    assert_eq!(harness.leader(), other);
    // The transfer at shutdown does the same.
    harness.step(other, Input::Stop);
    harness.settle();
    harness.advance(100);
    assert_eq!(harness.leader(), leader);
}
