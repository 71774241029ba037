//! Tests of cancellation and release.

use lockstep_wire::Status;
use lockstep_wire::request::kind;

use super::*;

/// Cancels an acquire after `steps` network events. Returns `false` if there were fewer events.
fn cancel_after(steps: usize, is_contended: bool, disconnect_after: Option<usize>) -> bool {
    let mut harness = Harness::new();
    let occupant = is_contended.then(|| harness.cell.occupy(NAME));
    let (key, _) = harness.core.open_session(10_000, Nonce([1; 16]), harness.now);
    let call = harness.acquire(key, NAME, 60_000);
    let mut steps_taken = 0;
    let mut is_vacated = false;
    for step in 0..steps {
        if step == 8
            && let Some(occupant) = occupant
        {
            harness.cell.end_session(occupant);
            is_vacated = true;
        }
        if !harness.step() {
            break;
        }
        steps_taken += 1;
    }
    let was_delivered = harness.outcome(call).is_some();
    harness.core.cancel(call, harness.now);
    harness.take_outputs();
    assert!(!harness.is_held(call));
    if let Some(disconnect_after) = disconnect_after {
        for _ in 0..disconnect_after {
            harness.step();
        }
        harness.disconnect();
    }
    harness.advance_ms(2_000);
    if let Some(occupant) = occupant.filter(|_| !is_vacated) {
        harness.cell.end_session(occupant);
    }
    harness.advance_ms(2_000);
    assert_eq!(
        harness.cell.claims(NAME),
        0,
        "step {steps}, contended {is_contended}, cut {disconnect_after:?}"
    );
    if !was_delivered {
        assert_eq!(harness.outcome(call), None, "a cancelled call has no outcome");
    }
    assert!(harness.losses().is_empty());
    let state = harness.core.sessions.get(&key).unwrap();
    assert!(state.unfinished.is_empty() && state.holds.is_empty());
    // The next acquire is granted immediately.
    harness.hold(key, NAME);
    steps_taken == steps
}

#[test]
fn cancel_at_any_point_leaves_no_holder_or_waiter() {
    for is_contended in [false, true] {
        for disconnect_after in [None, Some(0), Some(1), Some(2), Some(3)] {
            let mut steps = 0;
            while cancel_after(steps, is_contended, disconnect_after) {
                steps += 1;
                assert!(steps < 100, "the scenario ends");
            }
            assert!(steps >= 6, "only {steps} cancellation points");
        }
    }
}

#[test]
fn late_release_reports_a_stale_token() {
    let mut harness = Harness::new();
    let key = harness.open(10_000);
    let call = harness.hold(key, NAME);
    harness.cell.faults.omits_events = true;
    harness.cell.revoke(NAME);
    let release = harness.core.release(call, harness.now);
    harness.settle();
    assert_eq!(harness.outcome(release), Some(Outcome::StaleToken));
}

#[test]
fn timed_out_release_completes_in_the_background() {
    let mut harness = Harness::new();
    let key = harness.open(60_000);
    let call = harness.hold(key, NAME);
    harness.is_refusing = true;
    harness.disconnect();
    let release = harness.core.release(call, harness.now);
    harness.advance_ms(15_000);
    let outcome = harness.outcome(release);
    assert!(matches!(outcome, Some(Outcome::Failed(Failure::OutcomeUnknown { .. }))), "{outcome:?}");
    assert!(harness.cell.claims(NAME) > 0);
    harness.is_refusing = false;
    harness.advance_ms(5_000);
    assert_eq!(harness.cell.claims(NAME), 0, "the core must retry the release");
}

#[test]
fn release_is_retried_after_a_pause_beyond_its_backoff_and_deadline() {
    let mut harness = Harness::with(|config| config.call_timeout_ms = 1_000);
    let key = harness.open(10_000);
    let held = harness.hold(key, NAME);
    harness.cell.faults.rejections.extend([(kind::RELEASE, Status::Overloaded)]);
    harness.core.release(held, harness.now);
    harness.settle();
    harness.now = harness.now.plus_ms(2_000);
    harness.advance_ms(1);
    assert!(harness.core.outstanding_total() == 0 && harness.cell.claims(NAME) == 0);
}

#[test]
fn release_that_times_out_during_backoff_is_retried() {
    for extra_rejections in 1..60 {
        let mut harness = Harness::with(|config| config.call_timeout_ms = 1_000);
        let key = harness.open(10_000);
        let held = harness.hold(key, NAME);
        let release = harness.core.release(held, harness.now);
        // Reject repeatedly, so that the call times out during a retry delay.
        harness
            .cell
            .faults
            .rejections
            .extend(std::iter::repeat_n((kind::RELEASE, Status::Overloaded), 20 + extra_rejections));
        harness.advance_ms(1_000);
        harness.advance_ms(4_000);
        assert!(harness.outcome(release).is_some());
        assert_eq!(harness.core.outstanding_total(), 0, "with {extra_rejections} extra rejections");
        assert!(harness.cell.claims(NAME) == 0, "with {extra_rejections} extra rejections");
    }
}
