//! Tests of keep-alives, and of the validity of sessions and holds.

use lockstep_wire::Status;
use lockstep_wire::limit::VIEW_ROWS_MAX;
use lockstep_wire::reply::EndReason;
use lockstep_wire::request::kind;

use super::*;

/// 10 s minus 1,000 ppm and 5 ms.
const LEASE_MS: u64 = 10_000 - 10 - 5;

#[test]
fn keep_alives_keep_a_session_safe() {
    let mut harness = Harness::new();
    let key = harness.open(10_000);
    let call = harness.hold(key, NAME);
    harness.advance_ms(300_000);
    assert!(harness.is_held(call));
    assert_eq!(harness.conditions(key), [Condition::Safe]);
    let keep_alives = harness.cell.count("KeepAlive");
    assert!((90..=100).contains(&keep_alives), "{keep_alives} keep-alives in 300 s with a 10 s TTL");
}

#[test]
fn sessions_are_renewed_in_batches() {
    let mut harness = Harness::new();
    let keys: Vec<SessionKey> = (0..100).map(|_| harness.open(10_000)).collect();
    harness.disconnect();
    harness.settle();
    assert!(harness.cell.received.contains(&"Attach 100".to_owned()));
    harness.advance_ms(60_000);
    for key in keys {
        assert_eq!(harness.conditions(key), [Condition::Safe]);
    }
}

#[test]
fn lease_starts_at_send_time() {
    let mut harness = Harness::new();
    let (key, _) = harness.core.open_session(10_000, Nonce([1; 16]), harness.now);
    while harness.to_cell.is_empty() || harness.cell.received.is_empty() {
        assert!(harness.step());
    }
    let sent_at = harness.now;
    harness.now = harness.now.plus_ms(400);
    harness.settle();
    assert_eq!(harness.core.session_safe_until(key), Some(sent_at.plus_ms(LEASE_MS)));
}

#[test]
fn keep_alives_continue_after_server_errors() {
    let mut harness = Harness::new();
    let key = harness.open(10_000);
    let call = harness.hold(key, NAME);
    for status in [Status::Overloaded, Status::OutcomeUnknown, Status::NoQuorum, Status::Invalid] {
        harness.cell.faults.rejections.push_back((kind::KEEP_ALIVE, status));
        harness.advance_ms(10_000);
    }
    let other = harness.open(10_000);
    harness.advance_ms(60_000);
    assert!(harness.is_held(call));
    assert_eq!(harness.conditions(key), [Condition::Safe]);
    assert_eq!(harness.conditions(other), [Condition::Safe]);
}

#[test]
fn unconfirmed_session_enters_jeopardy_then_ends() {
    let mut harness = Harness::new();
    let key = harness.open(10_000);
    let call = harness.hold(key, NAME);
    harness.is_refusing = true;
    harness.disconnect();
    harness.advance_ms(LEASE_MS - 1);
    assert!(harness.is_held(call));
    harness.advance_ms(1);
    assert!(!harness.is_held(call));
    assert_eq!(harness.conditions(key), [Condition::Safe, Condition::Jeopardy]);
    assert_eq!(harness.losses(), []);
    harness.advance_ms(44_999);
    assert_eq!(harness.losses(), []);
    harness.advance_ms(1);
    assert_eq!(harness.losses(), [(call, LossReason::Unconfirmed)]);
    assert_eq!(harness.conditions(key).last(), Some(&Condition::Ended(LossReason::Unconfirmed)));
}

#[test]
fn session_recovers_from_jeopardy_with_its_holds() {
    let mut harness = Harness::new();
    let key = harness.open(10_000);
    let call = harness.hold(key, NAME);
    harness.is_refusing = true;
    harness.disconnect();
    harness.advance_ms(20_000);
    assert!(!harness.is_held(call));
    harness.is_refusing = false;
    harness.advance_ms(2_000);
    assert!(harness.is_held(call));
    assert_eq!(harness.conditions(key), [Condition::Safe, Condition::Jeopardy, Condition::Safe]);
    assert_eq!(harness.losses(), []);
}

#[test]
fn late_acknowledgement_does_not_restore_the_lease() {
    let mut harness = Harness::new();
    let key = harness.open(10_000);
    let call = harness.hold(key, NAME);
    while harness.to_cell.is_empty() {
        let deadline = harness.core.deadline().unwrap();
        harness.now = deadline;
        harness.core.on_tick(deadline);
        harness.take_outputs();
    }
    harness.now = harness.now.plus_ms(10_000);
    while harness.cell.sent.is_empty() {
        assert!(harness.step());
    }
    assert!(harness.step(), "the acknowledgement arrives");
    assert!(!harness.is_held(call));
    assert_eq!(harness.conditions(key), [Condition::Safe, Condition::Jeopardy]);
    harness.settle();
    assert!(harness.is_held(call), "the next keep-alive is sent immediately and renews the lease");
}

#[test]
fn client_resumed_after_its_deadline_holds_nothing() {
    let mut harness = Harness::new();
    let key = harness.open(10_000);
    let call = harness.hold(key, NAME);
    harness.cell.faults.omits_events = true;
    harness.cell.end_session(harness.core.session_id(key).unwrap());
    harness.now = harness.now.plus_ms(11_000);
    assert!(!harness.is_held(call), "the lease expires without a tick");
    harness.advance_ms(100);
    assert!(!harness.is_held(call));
    assert_eq!(harness.losses(), [(call, LossReason::Ended(EndReason::Expired))]);
    assert_eq!(
        harness.conditions(key),
        [Condition::Safe, Condition::Jeopardy, Condition::Ended(LossReason::Ended(EndReason::Expired))]
    );
}

#[test]
fn grant_is_withheld_during_jeopardy() {
    let mut harness = Harness::new();
    let occupant = harness.cell.occupy(NAME);
    let key = harness.open(2_000);
    let call = harness.acquire(key, NAME, 60_000);
    harness.settle();
    harness.cell.faults.ignores_keep_alives = true;
    harness.advance_ms(2_500);
    assert_eq!(harness.conditions(key).last(), Some(&Condition::Jeopardy));
    harness.cell.end_session(occupant);
    harness.settle();
    assert_eq!(harness.outcome(call), None);
    harness.cell.faults.ignores_keep_alives = false;
    harness.disconnect();
    harness.advance_ms(1_000);
    assert!(matches!(harness.outcome(call), Some(Outcome::Granted(_))));
    assert!(harness.is_held(call));
}

#[test]
fn session_end_is_reported_once_per_hold() {
    let mut harness = Harness::new();
    let key = harness.open(10_000);
    let first = harness.hold(key, NAME);
    let second = harness.hold(key, "/ls/demo/other");
    harness.cell.end_session(harness.core.session_id(key).unwrap());
    harness.advance_ms(60_000);
    let reason = LossReason::Ended(EndReason::Revoked);
    assert_eq!(harness.losses(), [(first, reason), (second, reason)]);
    assert_eq!(harness.conditions(key), [Condition::Safe, Condition::Ended(reason)]);
}

#[test]
fn reconnect_detects_a_lost_hold() {
    let mut harness = Harness::new();
    let key = harness.open(10_000);
    let revoked = harness.hold(key, NAME);
    let kept = harness.hold(key, "/ls/demo/other");
    harness.disconnect();
    harness.cell.revoke(NAME);
    harness.settle();
    assert_eq!(harness.losses(), [(revoked, LossReason::Unknown)]);
    assert!(harness.is_held(kept));
}

#[test]
fn holds_beyond_a_truncated_view_are_verified_individually() {
    let mut harness = Harness::new();
    let key = harness.open(10_000);
    let calls: Vec<CallId> =
        (0..VIEW_ROWS_MAX + 3).map(|number| harness.hold(key, &format!("{NAME}{number}"))).collect();
    harness.disconnect();
    let revoked = VIEW_ROWS_MAX + 1;
    harness.cell.revoke(&format!("{NAME}{revoked}"));
    harness.settle();
    assert_eq!(harness.losses(), [(calls[revoked], LossReason::Unknown)]);
    assert_eq!(calls.iter().filter(|call| harness.is_held(**call)).count(), calls.len() - 1);
    assert_eq!(harness.cell.count("CheckToken"), 3);
}

#[test]
fn revoke_loses_only_the_revoked_hold() {
    let mut harness = Harness::new();
    let key = harness.open(10_000);
    let ended = harness.hold(key, NAME);
    let kept = harness.hold(key, "/ls/demo/other");
    harness.cell.revoke(NAME);
    // A repeated event changes nothing.
    harness.cell.sent.extend_from_within(..);
    harness.settle();
    assert_eq!(harness.losses(), [(ended, LossReason::Ended(EndReason::Revoked))]);
    assert!(!harness.is_held(ended));
    assert!(harness.is_held(kept));
}

#[test]
fn detached_session_is_reattached() {
    let mut harness = Harness::new();
    let key = harness.open(10_000);
    let call = harness.hold(key, NAME);
    harness.cell.disconnect(harness.connection.unwrap().0);
    harness.advance_ms(20_000);
    assert!(harness.cell.received.contains(&"Attach 1".to_owned()));
    assert!(harness.is_held(call));
    assert_eq!(harness.conditions(key), [Condition::Safe]);
}
