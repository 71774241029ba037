//! Tests the workload with injected events, using a real client core but no server.

use std::sync::atomic::Ordering;

use lockstep_client::core::{ClientCore, Failure, LossReason};
use lockstep_wire::reply::EndReason;

use super::*;
use crate::measure::tally::Recorder;
use crate::workload::group::testing::{START, connection, core, granted};

struct Harness {
    pairs: Pairs,
    core: ClientCore,
    now: Time,
}

impl Harness {
    /// Creates clients that are opening their sessions and contend for one lock.
    fn new(clients: u32, hold_ms: u32) -> Harness {
        let mix = Mix { names: 1, contended_ppm: 1_000_000, hold_ms, fifo_checker: None };
        let mut harness = Harness { pairs: Pairs::new(connection(clients), mix), core: core(), now: START };
        harness.tick();
        harness
    }

    fn opened(clients: u32, hold_ms: u32) -> Harness {
        let mut harness = Harness::new(clients, hold_ms);
        for at in 0..clients as usize {
            harness.finish(at, Outcome::Opened { ttl_ms: 10_000 });
        }
        harness
    }

    fn tick(&mut self) {
        self.pairs.on_tick(&mut self.core, self.now);
    }

    fn finish(&mut self, at: usize, outcome: Outcome) {
        let call = self.state(at).call().expect("a call is pending");
        self.pairs.on_event(Event::Finished { call, outcome }, &mut self.core, self.now);
    }

    fn grant(&mut self, at: usize, token: u64) {
        self.finish(at, granted(token));
    }

    fn end_session(&mut self, at: usize) {
        let session = self.pairs.clients[at].session.expect("session is open");
        let condition = Condition::Ended(LossReason::Ended(EndReason::Expired));
        self.pairs.on_event(Event::SessionChanged { session, condition }, &mut self.core, self.now);
    }

    fn state(&self, at: usize) -> State {
        self.pairs.clients[at].state
    }

    fn recorder(&self) -> &Recorder {
        &self.pairs.connection.recorder
    }

    fn violations(&self) -> u64 {
        self.pairs.connection.group.ledger.safety().violations_total
    }
}

#[test]
fn client_has_one_request_in_flight() {
    let mut harness = Harness::opened(3, 0);
    assert!((0..3).all(|at| matches!(harness.state(at), State::Acquiring { .. })));
    harness.now = harness.now.plus_ms(2);
    harness.grant(0, 5);
    assert!(matches!(harness.state(0), State::Releasing { .. }));
    harness.finish(0, Outcome::Released);
    assert!(matches!(harness.state(0), State::Acquiring { .. }));
    assert_eq!(harness.pairs.by_call.len(), 3);
    let tally = harness.recorder().tally.borrow();
    assert_eq!(
        (tally.histogram(Operation::Acquire).len(), tally.histogram(Operation::Release).len()),
        (1, 1)
    );
    assert!(tally.histogram(Operation::Acquire).max().abs_diff(2_000) < 5);
}

#[test]
fn lock_is_held_for_hold_ms() {
    let mut harness = Harness::opened(1, 50);
    harness.grant(0, 5);
    harness.now = harness.now.plus_ms(49);
    harness.tick();
    assert!(matches!(harness.state(0), State::Holding { .. }));
    harness.now = harness.now.plus_ms(1);
    harness.tick();
    assert!(matches!(harness.state(0), State::Releasing { .. }));
}

#[test]
fn client_backs_off_after_failure() {
    let mut harness = Harness::opened(1, 0);
    harness.finish(0, Outcome::TimedOut);
    assert_eq!(harness.recorder().errors("TIMED_OUT"), 1);
    harness.tick();
    assert!(matches!(harness.state(0), State::Ready), "still backing off");
    let due = <Pairs as Workload>::deadline(&harness.pairs).expect("a retry is scheduled");
    assert!(due >= harness.now.plus_ms(BACKOFF_MS) && due < harness.now.plus_ms(2 * BACKOFF_MS));
    harness.now = due;
    harness.tick();
    assert!(matches!(harness.state(0), State::Acquiring { .. }));
}

#[test]
fn lost_session_is_counted_and_reopened() {
    let mut harness = Harness::opened(2, 50);
    harness.grant(0, 5);
    let lost = harness.pairs.clients[0].session;
    harness.end_session(0);
    assert_eq!(harness.recorder().tally.borrow().sessions_lost, 1);
    assert_eq!(harness.recorder().monitor.sessions.load(Ordering::Relaxed), 1);
    harness.grant(1, 6);
    assert_eq!(harness.violations(), 0, "a lost session's lease has ended");
    harness.now = <Pairs as Workload>::deadline(&harness.pairs).expect("a reopen is scheduled");
    harness.tick();
    assert!(matches!(harness.state(0), State::Opening { .. }));
    assert_ne!(harness.pairs.clients[0].session, lost);
}

#[test]
fn failed_open_is_retried_and_not_counted_as_lost() {
    let mut harness = Harness::new(1, 0);
    harness.finish(0, Outcome::Failed(Failure::NotExecuted { last_error: "no leader".to_owned() }));
    assert_eq!(harness.recorder().monitor.opens_failed.load(Ordering::Relaxed), 1);
    assert_eq!(harness.recorder().tally.borrow().sessions_lost, 0);
    assert_eq!(harness.recorder().tally.borrow().last_error, "no leader");
    harness.now = harness.now.plus_ms(2 * BACKOFF_MS);
    harness.tick();
    assert!(matches!(harness.state(0), State::Opening { .. }));
}

#[test]
fn repeated_token_is_detected() {
    let mut harness = Harness::opened(2, 0);
    harness.grant(0, 5);
    harness.grant(1, 5);
    assert_eq!(harness.violations(), 1);
}

#[test]
fn lost_hold_is_an_error() {
    let mut harness = Harness::opened(2, 50);
    harness.grant(0, 5);
    let State::Holding { acquire, .. } = harness.state(0) else { panic!("expected Holding") };
    let session = harness.pairs.clients[0].session.expect("session is open");
    let reason = LossReason::Ended(EndReason::Revoked);
    harness.pairs.on_event(Event::HoldLost { session, acquire, reason }, &mut harness.core, harness.now);
    assert_eq!(harness.recorder().errors("HOLD_LOST"), 1);
    assert!(matches!(harness.state(0), State::Ready));
}

#[test]
fn close_stops_requests_and_records_oldest_pending() {
    let mut harness = Harness::opened(2, 0);
    harness.now = harness.now.plus_ms(300);
    harness.grant(0, 5);
    harness.pairs.close(&mut harness.core, harness.now);
    assert_eq!(<Pairs as Workload>::deadline(&harness.pairs), None);
    assert_eq!(harness.recorder().tally.borrow().pending_ms_max, 300);
    while let Some(event) = harness.core.poll_event() {
        harness.pairs.on_event(event, &mut harness.core, harness.now);
    }
    assert!(harness.core.is_idle(), "sessions that were never sent leave nothing behind");
}

#[test]
fn private_and_shared_names_are_distinct() {
    let mix = Mix { names: 2, contended_ppm: 500_000, ..Mix::default() };
    let mut pairs = Pairs::new(connection(3), mix);
    let chosen: BTreeSet<_> = (0..300).map(|at| pairs.choose(ClientIndex(at % 3))).collect();
    let (indexes, names): (BTreeSet<_>, BTreeSet<_>) = chosen.iter().cloned().unzip();
    assert_eq!([chosen.len(), indexes.len(), names.len()], [3 + 2; 3], "{chosen:?}");
}
