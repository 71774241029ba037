//! Revocation of holds and sessions by an operator.

use lockstep_wire::RequestId;
use lockstep_wire::request::Request;

use super::harness::Harness;
use super::requests::{acquire, token};

const NAME: &str = "/ls/a/b";

#[test]
fn revoke_needs_no_session_and_notifies_holder() {
    let mut harness = Harness::serving(3);
    let holder = harness.connect(harness.leader());
    let waiter = harness.connect(harness.leader());
    let operator = harness.connect(harness.leader());
    let one = harness.open(holder, 1, 60_000);
    let two = harness.open(waiter, 2, 60_000);
    let first = token(&harness.call(holder, acquire(one, 1, NAME, 0))[0]);
    harness.call(waiter, acquire(two, 1, NAME, 60_000));
    let revoke = |name| Request::Revoke { name, session: one, acquire_id: RequestId(1) };
    assert_eq!(harness.call(operator, revoke("/ls/a/other")), ["STALE_TOKEN"]);
    assert_eq!(harness.call(operator, revoke(NAME)), ["OK"]);
    assert_eq!(harness.take_replies(holder), [format!("event: hold {one}/1 revoked")]);
    assert!(token(&harness.take_replies(waiter)[0]) > first);
    assert_eq!(harness.call(operator, revoke(NAME)), ["STALE_TOKEN"], "the next holder keeps the lock");
    assert_eq!(harness.call(holder, acquire(one, 1, NAME, 0)), [format!("LOST token {first} revoked")]);
    assert_eq!(harness.pending_calls(), 0);
}

#[test]
fn end_session_needs_no_attachment_and_notifies_client() {
    let mut harness = Harness::serving(3);
    let holder = harness.connect(harness.leader());
    let operator = harness.connect(harness.leader());
    let session = harness.open(holder, 1, 60_000);
    harness.call(holder, acquire(session, 1, NAME, 0));
    assert_eq!(
        harness.call(operator, Request::CloseSession { session }),
        ["NOT_ATTACHED (the session is not attached to this connection)"]
    );
    assert_eq!(harness.call(operator, Request::EndSession { session }), ["OK released 1"]);
    assert_eq!(harness.take_replies(holder), [format!("event: session {session} revoked")]);
    assert_eq!(harness.call(operator, Request::EndSession { session }), ["SESSION_EXPIRED"]);
    assert_eq!(harness.pending_calls(), 0);
}
