//! Tests of how sessions act on the decisions of the retry policy.

use lockstep_wire::Status;
use lockstep_wire::request::kind;

use super::*;

#[test]
fn unknown_outcome_is_retried_with_the_same_request_id() {
    let mut harness = Harness::new();
    let key = harness.open(10_000);
    for status in [Status::OutcomeUnknown, Status::Overloaded, Status::NotLeader, Status::NotAttached] {
        harness.cell.faults.rejections.push_back((kind::ACQUIRE, status));
    }
    let call = harness.acquire(key, NAME, 1_000);
    harness.advance_ms(2_000);
    assert!(matches!(harness.outcome(call), Some(Outcome::Granted(_))));
    assert_eq!(harness.cell.count("Acquire 1"), 1);
}

#[test]
fn unsent_call_fails_as_not_executed() {
    let mut harness = Harness::new();
    harness.is_refusing = true;
    let call = harness.core.query(Query::Lock { name: NAME.to_owned() }, harness.now);
    harness.advance_ms(10_000);
    let Some(Outcome::Failed(Failure::NotExecuted { last_error })) = harness.outcome(call) else {
        panic!("{:?}", harness.outcome(call))
    };
    assert!(last_error.ends_with(":1: connection refused"), "{last_error}");
    assert!(harness.core.is_idle());
}

#[test]
fn refused_open_or_acquire_is_reported_at_once() {
    let mut harness = Harness::new();
    let key = harness.open(60_000);
    let status = Status::QuotaExceeded;
    harness.cell.faults.rejections.extend([(kind::ACQUIRE, status), (kind::OPEN_SESSION, status)]);
    let acquire = harness.acquire(key, NAME, 60_000);
    let (_, open) = harness.core.open_session(10_000, Nonce([251; 16]), harness.now);
    harness.settle();
    for call in [acquire, open] {
        let failure = Failure::Rejected { status, detail: "injected".to_owned() };
        assert_eq!(harness.outcome(call), Some(Outcome::Failed(failure)));
    }
    assert_eq!(harness.core.outstanding_total(), 0);
}

#[test]
fn delayed_release_survives_the_gaps_of_rejected_acquires() {
    for status in [Status::Denied, Status::QuotaExceeded] {
        let mut harness = Harness::new();
        let key = harness.open(60_000);
        let hold = harness.hold(key, NAME);
        harness.cell.faults.rejections.extend([(kind::RELEASE, Status::Overloaded); 20]);
        harness.cell.faults.rejections.extend([(kind::ACQUIRE, status); 100]);
        let release = harness.core.release(hold, harness.now);
        for _ in 0..=100 {
            harness.acquire(key, "/ls/a/c", 0);
        }
        harness.advance_ms(2_000);
        assert_eq!(harness.outcome(release), Some(Outcome::Released));
        assert_eq!(harness.cell.claims(NAME), 0);
    }
}

#[test]
fn no_space_is_retried_then_reported() {
    let mut harness = Harness::new();
    let key = harness.open(60_000);
    let full = |harness: &mut Harness, kind, times| {
        harness.cell.faults.rejections.extend(std::iter::repeat_n((kind, Status::NoSpace), times));
    };
    full(&mut harness, kind::ACQUIRE, 2);
    let call = harness.acquire(key, NAME, 60_000);
    harness.advance_ms(2_000);
    assert!(matches!(harness.outcome(call), Some(Outcome::Granted(_))));

    full(&mut harness, kind::ACQUIRE, 1_000);
    let call = harness.acquire(key, "/ls/a/c", 60_000);
    harness.advance_ms(2_900);
    assert_eq!(harness.outcome(call), None);
    assert!(harness.core.last_error().ends_with("NO_SPACE: injected"));
    harness.advance_ms(500);
    assert_eq!(
        harness.outcome(call),
        Some(Outcome::Failed(Failure::NoSpace)),
        "reported regardless of the wait time"
    );
    harness.cell.faults.rejections.clear();
    harness.advance_ms(1_000);
    assert_eq!(harness.cell.claims("/ls/a/c"), 0);
    assert_eq!(harness.core.outstanding_total(), 0, "the request id is consumed");
    let call = harness.acquire(key, "/ls/a/c", 0);
    harness.advance_ms(1_000);
    assert!(matches!(harness.outcome(call), Some(Outcome::Granted(_))));

    full(&mut harness, kind::OPEN_SESSION, 1_000);
    let (_, opening) = harness.core.open_session(10_000, Nonce([251; 16]), harness.now);
    harness.advance_ms(3_500);
    assert_eq!(harness.outcome(opening), Some(Outcome::Failed(Failure::NoSpace)));
}

#[test]
fn acquire_without_reply_fails_as_unknown_and_is_cancelled() {
    let mut harness = Harness::new();
    let key = harness.open(60_000);
    let call = harness.acquire(key, NAME, 0);
    while harness.cell.claims(NAME) == 0 {
        assert!(harness.step());
    }
    harness.is_refusing = true;
    harness.disconnect();
    harness.advance_ms(10_000);
    let outcome = harness.outcome(call);
    assert!(matches!(outcome, Some(Outcome::Failed(Failure::OutcomeUnknown { .. }))), "{outcome:?}");
    harness.is_refusing = false;
    harness.advance_ms(5_000);
    assert_eq!(harness.cell.claims(NAME), 0);
}

#[test]
fn admin_request_without_a_reply_has_an_unknown_outcome() {
    let session = SessionId(1);
    let node = lockstep_wire::NodeId(2);
    let revoke = Query::Revoke { name: NAME.to_owned(), session, acquire_id: lockstep_wire::RequestId(1) };
    for (query, is_retried) in [
        (revoke, true),
        (Query::EndSession { session }, true),
        (Query::TransferLeader { to: node }, false),
        (Query::ChangeMembers(MembershipChange::Remove { node }), false),
    ] {
        let mut harness = Harness::new();
        harness.open(60_000);
        let call = harness.core.query(query, harness.now);
        harness.take_outputs();
        harness.is_refusing = true;
        harness.disconnect();
        assert_eq!(harness.outcome(call).is_none(), is_retried);
        harness.advance_ms(10_000);
        let outcome = harness.outcome(call);
        assert!(matches!(outcome, Some(Outcome::Failed(Failure::OutcomeUnknown { .. }))), "{outcome:?}");
    }
}

#[test]
fn timeout_reports_the_retried_rejection() {
    for status in [Status::Overloaded, Status::OutcomeUnknown] {
        let mut harness = Harness::new();
        harness.cell.faults.rejections.extend(std::iter::repeat_n((kind::STATUS, status), 1_000));
        let call = harness.core.query(Query::Status, harness.now);
        harness.advance_ms(10_000);
        let last_error = format!("{}: injected", status.name());
        assert_eq!(harness.outcome(call), Some(Outcome::Failed(Failure::NotExecuted { last_error })));
    }
}

#[test]
fn denial_of_a_repeat_does_not_conceal_an_executed_write() {
    let mut harness = Harness::new();
    let key = harness.open(60_000);
    harness.hold(key, NAME);
    let session = harness.core.session_id(key).unwrap();
    let revoke = Query::Revoke { name: NAME.to_owned(), session, acquire_id: lockstep_wire::RequestId(1) };
    let call = harness.core.query(revoke, harness.now);
    while harness.cell.claims(NAME) > 0 {
        assert!(harness.step());
    }
    harness.cell.faults.rejections.push_back((kind::REVOKE, Status::Denied));
    harness.disconnect();
    harness.settle();
    let outcome = harness.outcome(call);
    assert!(matches!(outcome, Some(Outcome::Failed(Failure::OutcomeUnknown { .. }))), "{outcome:?}");
}
