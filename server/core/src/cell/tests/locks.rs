//! Lock operations as seen by clients: replies, retries and grant order.

use expect_test::expect;
use lockstep_wire::FencingToken;
use lockstep_wire::request::Request;

use super::harness::Harness;
use super::requests::{acquire, cancel, release, token};

const NAME: &str = "/ls/a/b";

#[test]
fn lock_is_granted_tried_queued_cancelled_released_and_timed_out() {
    let mut harness = Harness::serving(3);
    let a = harness.connect(harness.leader());
    let b = harness.connect(harness.leader());
    let one = harness.open(a, 1, 60_000);
    let two = harness.open(b, 2, 60_000);
    let granted = harness.call(a, acquire(one, 1, NAME, 0));
    let first = token(&granted[0]);
    harness.submit(b, acquire(two, 1, NAME, 0));
    harness.submit(b, acquire(two, 2, NAME, 60_000));
    harness.submit(b, acquire(two, 3, NAME, 300));
    harness.submit(b, cancel(two, 4, 2));
    harness.advance(299);
    harness.submit(b, Request::GetLock { name: NAME });
    harness.advance(101);
    harness.submit(b, acquire(two, 5, NAME, 60_000));
    harness.submit(a, release(one, 2, 1, NAME, first + 1));
    harness.submit(a, release(one, 3, 1, NAME, first));
    harness.submit(a, Request::CheckToken { name: NAME, token: FencingToken(first), session: one });
    expect![[r#"
        TIMED_OUT
        QUEUED 1
        QUEUED 2
        CANCELLED
        OK
        OK held by: 2, waiting: 3
        TIMED_OUT
        QUEUED 1
        OK token 12 holders 1"#]]
    .assert_eq(&harness.take_replies(b).join("\n"));
    expect![[r#"
        STALE_TOKEN
        OK
        OK current false latest 12 floor 0"#]]
    .assert_eq(&harness.take_replies(a).join("\n"));
    assert_eq!(harness.pending_calls(), 0);
}

#[test]
fn duplicate_request_executes_once_and_gets_two_replies() {
    let mut harness = Harness::serving(3);
    let a = harness.connect(harness.leader());
    let session = harness.open(a, 1, 60_000);
    harness.send(a, acquire(session, 1, NAME, 0));
    harness.send(a, acquire(session, 1, NAME, 0));
    harness.settle();
    let replies = harness.take_replies(a);
    assert_eq!(replies[0], "OUTCOME_UNKNOWN (superseded by a retry with another correlation id)");
    let first = token(&replies[1]);
    assert_eq!(harness.call(a, acquire(session, 1, NAME, 0)), [format!("OK token {first} holders 1")]);
    assert_eq!(harness.pending_calls(), 0);
}

#[test]
fn reused_request_id_is_rejected() {
    let mut harness = Harness::serving(3);
    let a = harness.connect(harness.leader());
    let session = harness.open(a, 1, 60_000);
    harness.send(a, acquire(session, 1, NAME, 0));
    harness.send(a, acquire(session, 1, "/ls/a/other", 0));
    harness.settle();
    assert_eq!(harness.take_replies(a)[1..], ["INVALID (request_id)"]);
}

#[test]
fn grant_while_disconnected_is_returned_on_retry() {
    let mut harness = Harness::serving(1);
    let a = harness.connect(1);
    let b = harness.connect(1);
    let holder = harness.open(a, 1, 60_000);
    let waiter = harness.open(b, 2, 60_000);
    let first = token(&harness.call(a, acquire(holder, 1, NAME, 0))[0]);
    harness.submit(b, acquire(waiter, 1, NAME, 60_000));
    harness.disconnect(b);
    harness.submit(a, release(holder, 2, 1, NAME, first));
    let c = harness.connect(1);
    assert_eq!(harness.attach(c, waiter, 2), [format!("attached: {waiter} OK ttl 60000 next 2")]);
    let replies = harness.call(c, acquire(waiter, 1, NAME, 60_000));
    assert!(token(&replies[0]) > first);
}

#[test]
fn retried_wait_keeps_earlier_deadline() {
    let mut harness = Harness::serving(1);
    let a = harness.connect(1);
    let b = harness.connect(1);
    let holder = harness.open(a, 1, 60_000);
    let waiter = harness.open(b, 2, 60_000);
    harness.submit(a, acquire(holder, 1, NAME, 0));
    harness.submit(b, acquire(waiter, 1, NAME, 1_000));
    harness.advance(500);
    harness.submit(b, acquire(waiter, 1, NAME, 5_000));
    harness.advance(400);
    assert_eq!(harness.take_replies(b).last().unwrap(), "QUEUED 1");
    harness.advance(200);
    assert_eq!(harness.take_replies(b), ["TIMED_OUT"]);
}

#[test]
fn simultaneous_wait_timeouts_complete_promptly() {
    let mut harness = Harness::serving(1);
    let a = harness.connect(1);
    let holder = harness.open(a, 1, 60_000);
    harness.submit(a, acquire(holder, 1, NAME, 0));
    for client in 0..20 {
        let session = harness.open(a, 100 + client, 60_000);
        for request in 1..=60 {
            harness.send(a, acquire(session, request, NAME, 500));
        }
        harness.settle();
    }
    harness.advance(499);
    harness.take_replies(a);
    harness.advance(101);
    let replies = harness.take_replies(a);
    assert_eq!(replies.iter().filter(|line| *line == "TIMED_OUT").count(), 1_200);
    assert_eq!(harness.pending_calls(), 0);
}

#[test]
fn handoff_takes_one_entry_and_wakes_one_waiter() {
    let mut harness = Harness::serving(3);
    let leader = harness.leader();
    let mut queue = Vec::new();
    for client in 0..=2_000 {
        let connection = harness.connect(leader);
        queue.push((connection, harness.open(connection, client, 60_000)));
    }
    // Make arrival order differ from session id order.
    queue.reverse();
    let mut request =
        |(connection, session): &(_, _)| harness.call(*connection, acquire(*session, 1, NAME, 60_000));
    let mut held = token(&request(&queue[0])[0]);
    for (position, waiter) in queue.iter().enumerate().skip(1) {
        assert_eq!(request(waiter), [format!("QUEUED {position}")]);
    }
    for ((connection, session), (next, _)) in queue.iter().zip(&queue[1..]) {
        let before = harness.cell(leader).applied();
        assert_eq!(harness.call(*connection, release(*session, 2, 1, NAME, held)), ["OK"]);
        assert_eq!(harness.cell(leader).applied().0, before.0 + 1);
        let replies = harness.take_replies(*next);
        assert_eq!(replies.len(), 1, "a waiter receives nothing before its grant: {replies:?}");
        held = token(&replies[0]);
    }
    assert!(queue.iter().all(|(connection, _)| harness.take_replies(*connection).is_empty()));
}
