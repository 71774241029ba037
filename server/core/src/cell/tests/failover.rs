//! Leader changes and halted replicas.

use lockstep_wire::peer::{Candidacy, Heartbeat, HeartbeatKind, PeerMessage};
use lockstep_wire::request::Request;
use lockstep_wire::{FencingToken, LogIndex, NodeId, RoundId};

use super::harness::{CELL, Harness};
use super::requests::{acquire, open, release, token};
use crate::{Input, Span, Time};

const NAME: &str = "/ls/a/b";

#[test]
fn retry_after_failover_returns_original_result() {
    let mut harness = Harness::serving(3);
    let a = harness.connect(harness.leader());
    let session = harness.open(a, 1, 10_000);
    let first = token(&harness.call(a, acquire(session, 1, NAME, 0))[0]);
    let (old, new) = harness.fail_over();
    let b = harness.connect(new);
    harness.send(b, acquire(session, 1, NAME, 0));
    harness.send_attach(b, session, 1);
    harness.settle();
    harness.submit(b, acquire(session, 1, NAME, 0));
    let replies = harness.take_replies(b);
    assert!(replies[0].starts_with("NOT_ATTACHED"), "{replies:?}");
    assert_eq!(
        replies[1..],
        [format!("attached: {session} OK ttl 10000 next 2"), format!("OK token {first} holders 1")]
    );
    harness.submit(b, release(session, 2, 1, NAME, first));
    harness.submit(b, acquire(session, 1, NAME, 0));
    assert_eq!(harness.take_replies(b), ["OK".to_owned(), format!("LOST token {first} released")]);
    // The result also survives a restart of every node.
    harness.heal();
    harness.advance(500);
    for node in [old, new, 6 - old - new] {
        harness.crash(node);
        harness.start(node);
        harness.advance_until(5_000, |harness| (1..=3).any(|node| harness.cell(node).raft().is_serving()));
        harness.advance(100);
    }
    let c = harness.connect(harness.leader());
    harness.attach(c, session, 1);
    harness.submit(c, acquire(session, 1, NAME, 0));
    assert_eq!(harness.take_replies(c), [format!("LOST token {first} released")]);
}

#[test]
fn step_down_replies_outcome_unknown_or_not_leader() {
    let mut harness = Harness::serving(3);
    let a = harness.connect(harness.leader());
    let session = harness.open(a, 1, 10_000);
    let old = harness.leader();
    harness.isolate(old);
    harness.submit(a, acquire(session, 1, NAME, 0));
    harness.submit(a, open(2, 5_000));
    harness.submit(a, Request::CloseSession { session });
    harness.submit(a, Request::GetLock { name: NAME });
    harness.keep_alive(a, session);
    harness.send_attach(a, session, 1);
    harness.advance_until(5_000, |harness| harness.pending_calls() == 0);
    let replies = harness.take_replies(a);
    assert_eq!(replies.iter().filter(|line| line.starts_with("OUTCOME_UNKNOWN")).count(), 3, "{replies:?}");
    assert_eq!(replies.iter().filter(|line| line.starts_with("NOT_LEADER")).count(), 3, "{replies:?}");
    harness.heal();
    harness.advance(2_000);
    let new = harness.leader();
    let b = harness.connect(6 - old - new);
    let hint = format!("NOT_LEADER ask node {new} at node{new}:4600");
    assert_eq!(harness.call(b, Request::GetLock { name: NAME }), [hint]);
}

#[test]
fn uncommitted_expiry_has_no_effect() {
    let mut harness = Harness::serving(3);
    let a = harness.connect(harness.leader());
    let session = harness.open(a, 1, 1_000);
    let first = token(&harness.call(a, acquire(session, 1, NAME, 0))[0]);
    harness.advance(100);
    // Isolate the leader just before the deadline, so that its expiry entry cannot commit.
    harness.advance(930);
    let old = harness.leader();
    harness.isolate(old);
    harness.advance(250);
    assert_eq!(harness.count(old, "end expired 1"), 1);
    harness
        .advance_until(3_000, |harness| (1..=3).any(|at| at != old && harness.cell(at).raft().is_serving()));
    let new = harness.leader();
    let b = harness.connect(new);
    harness.attach(b, session, 1);
    harness.heal();
    harness.advance_with_keep_alives(3_000, 300, &[(b, session)]);
    harness.advance(10);
    assert_eq!(harness.count(old, "end"), 0, "the entry was never committed");
    assert_eq!(
        harness.call(b, acquire(session, 1, NAME, 0)).last().unwrap(),
        &format!("OK token {first} holders 1")
    );
}

#[test]
fn expiring_flag_does_not_survive_failover() {
    let mut harness = Harness::serving(3);
    let leader = harness.leader();
    let a = harness.connect(leader);
    let session = harness.open(a, 1, 1_000);
    harness.advance(1_030);
    harness.is_bulk_cut = true;
    harness.advance(250);
    assert_eq!(harness.count(leader, "end expired 1"), 1);
    harness.take_replies(a);
    harness.keep_alive(a, session);
    harness.advance(10);
    assert_eq!(harness.take_replies(a), ["alive:"]);
    // The entry may or may not commit under the next leader. Both are safe, since nothing was acknowledged.
    harness.isolate(leader);
    harness.is_bulk_cut = false;
    harness.advance_until(3_000, |harness| {
        (1..=3).any(|at| at != leader && harness.cell(at).raft().is_serving())
    });
    let b = harness.connect(harness.leader());
    assert_eq!(harness.attach(b, session, 1), [format!("attached: {session} OK ttl 1000 next 1")]);
}

#[test]
fn reads_wait_for_noop_entry() {
    let mut harness = Harness::serving(3);
    let a = harness.connect(harness.leader());
    let session = harness.open(a, 1, 10_000);
    let old = harness.leader();
    // The grant is acknowledged, but the followers do not know that it committed.
    let granted = harness.call(a, acquire(session, 1, NAME, 0));
    let first = token(&granted[0]);
    harness.crash(old);
    harness.is_bulk_cut = true;
    let is_leader = |harness: &Harness, node: u16| node != old && harness.cell(node).raft().is_leader();
    harness.advance_until(5_000, |harness| (1..=3).any(|node| node != old && is_leader(harness, node)));
    let new = (1..=3).find(|node| *node != old && is_leader(&harness, *node)).unwrap();
    let b = harness.connect(new);
    harness.submit(b, Request::GetLock { name: NAME });
    harness.submit(b, Request::CheckToken { name: NAME, token: FencingToken(first), session });
    harness.advance(200);
    assert!(harness.take_replies(b).is_empty(), "no reply before the no-op entry is applied");
    harness.is_bulk_cut = false;
    harness.advance(700);
    assert_eq!(
        harness.take_replies(b),
        [format!("OK held by: {session}, waiting:"), format!("OK current true latest {first} floor 0")]
    );
}

#[test]
fn new_leader_arms_full_ttls_in_slices() {
    let mut harness = Harness::serving(3);
    let a = harness.connect(harness.leader());
    for client in 0..10_000 {
        harness.send(a, open(client, 3_000));
        if client % 1_000 == 999 {
            harness.settle();
        }
    }
    harness.advance(100);
    let live = harness.cell(harness.leader()).table().sessions_len();
    assert_eq!(live, 10_000);
    harness.advance(1_000);
    let old = harness.leader();
    harness.isolate(old);
    harness
        .advance_until(1_900, |harness| (1..=3).any(|at| at != old && harness.cell(at).raft().is_serving()));
    let new = harness.leader();
    // Arming is bounded per iteration and continues promptly.
    let soon = harness.cell(new).deadline().since(harness.now);
    assert!(soon <= Span::from_ms(1), "{soon:?}");
    harness.advance(3_290);
    assert_eq!(harness.count(new, "end"), 0);
    harness.advance(260);
    assert_eq!(harness.cell(new).table().sessions_len(), 0);
    assert!(harness.count(new, "end expired") >= 10_000 / 256);
}

#[test]
fn wait_timer_continues_after_failover() {
    let mut harness = Harness::serving(3);
    let a = harness.connect(harness.leader());
    let one = harness.open(a, 1, 30_000);
    let two = harness.open(a, 2, 30_000);
    harness.submit(a, acquire(one, 1, NAME, 0));
    harness.submit(a, acquire(two, 1, NAME, 3_000));
    harness.advance(2_000);
    let (_, new) = harness.fail_over();
    let b = harness.connect(new);
    harness.attach(b, two, 2);
    // The retry carries the remaining wait time.
    assert_eq!(harness.call(b, acquire(two, 1, NAME, 500)), ["QUEUED 1"]);
    harness.advance(600);
    assert_eq!(harness.take_replies(b), ["TIMED_OUT"]);
    // Without a retry, the timer keeps the time that it has already run.
    harness.submit(b, acquire(two, 2, NAME, 3_000));
    harness.heal();
    harness.advance(2_000);
    let (_, newer) = harness.fail_over();
    harness.advance(990);
    assert_eq!(harness.cell(newer).table().waits_len(), 1);
    harness.advance(1_110);
    assert_eq!(harness.cell(newer).table().waits_len(), 0, "a failover loses at most 1 s");
}

#[test]
fn new_leader_finishes_reaping() {
    let limits = crate::table::Limits { transitions_per_entry_max: 4, ..Default::default() };
    let mut harness = Harness::with_limits(3, limits);
    let a = harness.connect(harness.leader());
    let session = harness.open(a, 1, 30_000);
    for request in 1..=40 {
        let name = format!("/ls/reap/{request}");
        harness.submit(a, acquire(session, request, &name, 0));
    }
    let old = harness.leader();
    harness.submit(a, Request::CloseSession { session });
    assert_eq!(harness.cell(old).table().locks_len(), 0, "the leader reaps everything");
    assert!(harness.count(old, "reap") >= 19);
    let next = harness.open(a, 2, 30_000);
    for request in 1..=40 {
        let name = format!("/ls/reap/{request}");
        harness.submit(a, acquire(next, request, &name, 0));
    }
    let third = harness.follower();
    harness.hold_disk(third);
    let other = 6 - old - third;
    harness.hold_disk(other);
    harness.submit(a, Request::CloseSession { session: next });
    let reaps = harness.count(old, "reap");
    harness.crash(old);
    for node in [third, other] {
        harness.release_disk(node);
    }
    harness.advance_until(5_000, |harness| {
        harness.cell(third).raft().is_serving() || harness.cell(other).raft().is_serving()
    });
    harness.advance(100);
    let new = harness.leader();
    assert!(harness.count(new, "reap") > reaps);
    assert_eq!((harness.cell(new).table().locks_len(), harness.cell(new).table().sessions_len()), (0, 0));
}

#[test]
fn graceful_stop_rejects_writes_and_transfers_leadership() {
    let mut harness = Harness::serving(3);
    let old = harness.leader();
    let a = harness.connect(old);
    let session = harness.open(a, 1, 10_000);
    harness.advance(100);
    harness.step(old, Input::Stop);
    harness.send(a, acquire(session, 1, NAME, 0));
    harness.settle();
    harness.advance(50);
    assert!(harness.has_stopped(old));
    assert_ne!(harness.leader(), old, "the successor does not wait for an election timeout");
    let new = harness.leader();
    let replies = harness.take_replies(a);
    assert_eq!(
        replies,
        [format!("SHUTTING_DOWN (this node is shutting down; try another member) try node{new}:4600")]
    );
    let hint = format!("SHUTTING_DOWN ask node {new} at node{new}:4600");
    assert_eq!(harness.call(a, Request::GetLock { name: NAME }), [hint]);
    assert_eq!(harness.pending_calls(), 0);
}

#[test]
fn diverged_follower_halts() {
    let mut harness = Harness::serving(3);
    let leader = harness.leader();
    let diverged = harness.follower();
    let a = harness.connect(leader);
    while harness.cell(diverged).applied() < LogIndex(4_096) {
        for client in 0..512 {
            harness.send(a, open(client, 60_000));
        }
        harness.settle();
        harness.advance(50);
    }
    assert!((1..=3).all(|node| harness.halted(node).is_none()), "equal digests raise no alarm");
    let from = NodeId(leader);
    let message = PeerMessage::DigestMismatch { index: LogIndex(4_096), digest: 1 };
    harness.step(diverged, Input::Peer { from, message });
    harness.settle();
    assert!(harness.halted(diverged).unwrap().contains("entry 4096"), "{:?}", harness.halted(diverged));
    assert_eq!(harness.cell(diverged).deadline(), Time::NEVER);
    let b = harness.connect(diverged);
    assert!(harness.call(b, Request::Status).is_empty());
    harness.advance(3_000);
    assert_eq!(harness.leader(), leader, "the other replicas keep running");
}

#[test]
fn leader_that_diverged_as_follower_halts() {
    let mut harness = Harness::serving(3);
    let a = harness.connect(harness.leader());
    for client in 0..4_608 {
        harness.send(a, open(client % 512, 60_000));
        if client % 512 == 511 {
            harness.settle();
        }
    }
    harness.advance(100);
    let (old, leader) = harness.fail_over();
    assert!(harness.cell(leader).applied() >= LogIndex(4_096));
    for peer in [old, 6 - old - leader] {
        assert!(harness.halted(leader).is_none());
        assert_eq!(harness.cell(leader).counts().digest_mismatches, 0);
        let message = PeerMessage::Digest { index: LogIndex(4_096), digest: 1 };
        harness.step(leader, Input::Peer { from: NodeId(peer), message });
    }
    assert!(harness.halted(leader).unwrap().contains("entry 4096"));
    assert_eq!(harness.cell(leader).counts().digest_mismatches, 1);
}

#[test]
fn replica_halted_by_raft_stops_replying() {
    let mut harness = Harness::serving(3);
    let leader = harness.leader();
    let other = harness.follower();
    let a = harness.connect(leader);
    let session = harness.open(a, 1, 10_000);
    harness.send_keep_alive(a, session);
    // A second node claims leadership in the same term.
    let term = harness.cell(leader).raft().term();
    let round = RoundId(0);
    let committed = LogIndex(0);
    let heartbeat = Heartbeat {
        is_receiving: false,
        declines_leadership: false,
        candidacy: Candidacy::NONE,
        cell: CELL,
        kind: HeartbeatKind::Request,
        term,
        round,
        committed,
        leader_commit: LogIndex(0),
        is_low_on_space: false,
    };
    harness.take_replies(a);
    harness.step(leader, Input::Heartbeat { from: NodeId(other), heartbeat });
    harness.settle();
    harness.submit(a, Request::Status);
    assert!(harness.halted(leader).unwrap().contains("two leaders"));
    assert_eq!((harness.take_replies(a).len(), harness.cell(leader).deadline()), (0, Time::NEVER));
}

#[test]
fn slot_reused_before_serving_expires_on_time() {
    let mut harness = Harness::serving(3);
    let old = harness.leader();
    let a = harness.connect(old);
    let previous = harness.open(a, 1, 10_000);
    harness.advance(100);
    // Both entries are durable everywhere, but only the leader knows that they committed.
    harness.send(a, Request::CloseSession { session: previous });
    harness.send(a, open(2, 1_000));
    harness.settle();
    assert_eq!(harness.take_replies(a)[0], "OK released 0");
    harness.crash(old);
    harness.is_bulk_cut = true;
    let is_leader = |harness: &Harness, node: u16| node != old && harness.cell(node).raft().is_leader();
    harness.advance_until(5_000, |harness| (1..=3).any(|node| node != old && is_leader(harness, node)));
    let new = (1..=3).find(|node| *node != old && is_leader(&harness, *node)).unwrap();
    let b = harness.connect(new);
    harness.send_attach(b, previous, 1);
    harness.submit(b, Request::CloseSession { session: previous });
    assert!(harness.take_replies(b).is_empty());
    harness.is_bulk_cut = false;
    harness.advance_until(2_000, |harness| harness.cell(new).raft().is_serving());
    harness.advance(100);
    assert_eq!(harness.pending_calls(), 0, "closing an ended session gets a reply");
    assert_eq!(harness.cell(new).table().sessions_len(), 1);
    harness.advance(1_150);
    assert_eq!(harness.cell(new).table().sessions_len(), 0);
}
