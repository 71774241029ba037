//! Tests the workload with injected events, using a real client core but no server.

use std::collections::BTreeSet;

use lockstep_client::core::{Failure, LossReason};
use lockstep_wire::reply::EndReason;

use super::plan::Counters;
use super::*;
use crate::workload::group::testing::{START, connection, core, granted};

fn plan(clients: u32, live: u32, writes_target: u64) -> Plan {
    Plan { clients, live, writes_target, names_per_client: 2, counters: Counters::default() }
}

struct Harness {
    soak: Soak,
    core: ClientCore,
    /// The token of the last grant.
    token: FencingToken,
}

impl Harness {
    /// Creates clients with open sessions.
    fn opened(plan: Plan) -> Harness {
        let soak = Soak::new(connection(plan.clients), Arc::new(plan));
        let mut harness = Harness { soak, core: core(), token: FencingToken(0) };
        assert_eq!(harness.soak.deadline(), Some(Time(0)));
        harness.soak.on_tick(&mut harness.core, START);
        assert_eq!(harness.soak.deadline(), None);
        for at in 0..harness.soak.clients.len() {
            harness.finish(at, Outcome::Opened { ttl_ms: 10_000 });
        }
        harness
    }

    fn counters(&self) -> &Counters {
        &self.soak.plan.counters
    }

    fn state(&self, at: usize) -> State {
        self.soak.clients[at].state
    }

    fn finish(&mut self, at: usize, outcome: Outcome) {
        let call = self.soak.by_call.iter().find(|(_, client)| **client == at).map(|(call, _)| *call);
        let call = call.expect("a call is pending");
        self.soak.on_event(Event::Finished { call, outcome }, &mut self.core, START);
    }

    fn grant(&mut self, at: usize) {
        self.finish(at, granted(self.token.0));
    }

    /// Completes the client's pending call successfully. Returns `false` if there is none.
    fn succeed(&mut self, at: usize) -> bool {
        match self.state(at) {
            State::Acquiring { .. } => {
                self.token.0 += 1;
                self.grant(at);
            }
            State::Releasing { .. } => self.finish(at, Outcome::Released),
            State::NoSession | State::Opening | State::Stopped => return false,
        }
        true
    }
}

#[test]
fn long_lived_locks_are_divided_evenly() {
    for (clients, live) in [(1, 0), (3, 10), (7, 7), (200, 100_000), (64, 3)] {
        let plan = plan(clients, live, 1);
        let shares: Vec<usize> = (0..clients).map(|client| plan.share(client)).collect();
        assert_eq!(shares.iter().sum::<usize>(), live as usize);
        assert!(shares.iter().max().zip(shares.iter().min()).is_some_and(|(most, least)| most - least <= 1));
    }
}

#[test]
fn fresh_and_reused_names_alternate() {
    let plan = plan(2, 0, 1);
    let connection = connection(2);
    let names: Vec<String> = (0..40).map(|pair| plan.short_lived_name(&connection, 1, pair)).collect();
    assert_eq!(names.iter().collect::<BTreeSet<_>>().len(), 20 + 2);
    assert!(!names.contains(&plan.short_lived_name(&connection, 0, 0)));
}

#[test]
fn reused_name_needs_greater_token() {
    let mut harness = Harness::opened(plan(1, 0, 100));
    // Four pairs cover two reused and two fresh names. The fifth reuses the first name.
    (0..8).for_each(|_| assert!(harness.succeed(0)));
    harness.grant(0);
    assert_eq!(harness.counters().names_new.load(Ordering::Relaxed), 4);
    assert!(!harness.soak.plan.has_failed(), "the token increased");
    assert_eq!(harness.counters().names_reused.load(Ordering::Relaxed), 1);
    harness.finish(0, Outcome::Released);
    (0..2).for_each(|_| assert!(harness.succeed(0)));
    harness.token = FencingToken(2);
    harness.grant(0);
    assert_eq!(harness.soak.connection.recorder.errors("TOKEN_NOT_GREATER"), 1);
    let tally = harness.soak.connection.recorder.tally.borrow();
    assert!(tally.last_error.contains("again-0-1"), "{}", tally.last_error);
}

#[test]
fn long_lived_locks_are_held_until_write_target() {
    // Two long-lived locks per client, and enough writes for a few pairs.
    let mut harness = Harness::opened(plan(2, 4, 24));
    let mut held = Vec::new();
    while [0, 1].map(|at| harness.succeed(at)).contains(&true) {
        held.push(harness.counters().held.load(Ordering::Relaxed));
        assert!(held.len() < 100, "the run must terminate");
    }
    let first_full = held.iter().position(|held| *held == 4).expect("a sample has all locks held");
    let last_full = held.iter().rposition(|held| *held == 4).expect("a sample has all locks held");
    assert!(held[first_full..=last_full].iter().all(|held| *held == 4), "{held:?}");
    assert_eq!(held.last(), Some(&0));
    assert!(harness.soak.plan.is_drained() && !harness.soak.plan.has_failed());
    assert!((24..=32).contains(&harness.counters().writes.load(Ordering::Relaxed)));
    assert!((0..2).all(|at| matches!(harness.state(at), State::Stopped)));
}

#[test]
fn failed_call_stops_its_client() {
    let mut harness = Harness::opened(plan(2, 4, 24));
    harness.finish(0, Outcome::Failed(Failure::NotExecuted { last_error: "no leader".to_owned() }));
    assert!(harness.soak.plan.has_failed() && !harness.soak.plan.is_drained());
    assert!(matches!(harness.state(0), State::Stopped));
    assert_eq!(harness.soak.connection.recorder.errors("NOT_EXECUTED"), 1);
    assert_eq!(harness.soak.connection.recorder.tally.borrow().last_error, "no leader");
    assert!(harness.succeed(1), "other clients continue");
}

#[test]
fn lost_long_lived_lock_is_a_failure() {
    let mut harness = Harness::opened(plan(1, 1, 1));
    assert!(harness.succeed(0));
    assert!(matches!(harness.state(0), State::Releasing { is_long_lived: true, .. }));
    harness.finish(0, Outcome::StaleToken);
    assert_eq!(harness.soak.connection.recorder.errors("STALE_TOKEN"), 1);

    let mut harness = Harness::opened(plan(1, 1, 100));
    assert!(harness.succeed(0));
    let (session, acquire) =
        (harness.soak.clients[0].session.expect("open"), harness.soak.clients[0].long_lived[0]);
    let lost = Event::HoldLost { session, acquire, reason: LossReason::Ended(EndReason::Expired) };
    harness.soak.on_event(lost, &mut harness.core, START);
    assert!(harness.soak.plan.has_failed());
    assert_eq!(harness.soak.connection.recorder.errors("HOLD_LOST"), 1);
}

#[test]
fn session_that_never_opened_is_not_counted_as_lost() {
    let Harness { mut soak, mut core, .. } = Harness::opened(plan(1, 0, 1));
    soak.open(0, &mut core, START);
    soak.on_session_ended(soak.clients[0].session.expect("an open is pending"), "rejected", START);
    assert_eq!(soak.connection.recorder.monitor.sessions.load(Ordering::Relaxed), 1);
    assert_eq!(soak.connection.recorder.tally.borrow().sessions_lost, 0);
}
