//! Tests the workload with injected events, using a real client core but no server.

use lockstep_client_core::ClientCore;
use lockstep_wire::reply::EndReason;

use super::*;
use crate::measure::Recorder;
use crate::workload::connection::testing::{START, connection, core, expired, finish_opens, granted};

struct Harness {
    pairs: Pairs,
    core: ClientCore,
    now: Time,
}

impl Harness {
    /// Creates clients with open sessions.
    fn new(clients: u32, mix: Mix) -> Harness {
        let mut harness = Harness { pairs: Pairs::new(connection(clients), mix), core: core(), now: START };
        harness.open();
        harness
    }

    /// Creates clients that contend for one lock.
    fn contending(clients: u32, hold_ms: u32) -> Harness {
        Harness::new(clients, Mix { names: 1, contended_ppm: 1_000_000, hold_ms, ..Mix::default() })
    }

    fn soaking(clients: u32, live: u32, writes_target: u64) -> (Harness, Arc<Soak>) {
        let soak = Arc::new(Soak { live, writes_target, names_per_client: 2, ..Soak::default() });
        (Harness::new(clients, Mix { soak: Some(Arc::clone(&soak)), ..Mix::default() }), soak)
    }

    fn open(&mut self) {
        self.tick();
        for event in finish_opens(&self.pairs.connection, &Outcome::Opened { ttl_ms: 10_000 }) {
            self.deliver(event);
        }
    }

    fn deliver(&mut self, event: Event) {
        self.pairs.on_event(event, &mut self.core, self.now);
    }

    fn tick(&mut self) {
        self.pairs.on_tick(&mut self.core, self.now);
    }

    fn finish(&mut self, at: usize, outcome: Outcome) {
        let call = self.state(at).call().expect("a call is pending");
        self.deliver(Event::Finished { call, outcome });
    }

    fn grant(&mut self, at: usize, token: u64) {
        self.finish(at, granted(token));
    }

    /// Completes the client's pending call successfully. Returns `false` if there is none.
    fn succeed(&mut self, at: usize, token: u64) -> bool {
        match self.state(at) {
            State::Acquiring { .. } => self.grant(at, token),
            State::Releasing { .. } => self.finish(at, Outcome::Released),
            State::Waiting | State::Holding { .. } | State::Done => return false,
        }
        true
    }

    fn session(&self, at: usize) -> SessionKey {
        self.pairs.clients[at].session.expect("the session is open")
    }

    fn lose_hold(&mut self, at: usize, acquire: CallId) {
        let reason = LossReason::Ended(EndReason::Revoked);
        self.deliver(Event::HoldLost { session: self.session(at), acquire, reason });
    }

    fn state(&self, at: usize) -> State {
        self.pairs.clients[at].state
    }

    fn recorder(&self) -> &Recorder {
        &self.pairs.connection.recorder
    }

    fn violations(&self) -> u64 {
        self.pairs.connection.group.checker.safety().violations_total
    }
}

#[test]
fn client_has_one_request_in_flight() {
    let mut harness = Harness::contending(3, 0);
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
    let mut harness = Harness::contending(1, 50);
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
    let mut harness = Harness::contending(1, 0);
    harness.finish(0, Outcome::TimedOut { grace_left_ms: 0 });
    assert_eq!(harness.recorder().errors("TIMED_OUT"), 1);
    harness.tick();
    assert!(matches!(harness.state(0), State::Waiting), "still backing off");
    let due = <Pairs as Workload>::deadline(&harness.pairs).expect("a retry is scheduled");
    assert!(due >= harness.now.plus_ms(BACKOFF_MS) && due < harness.now.plus_ms(2 * BACKOFF_MS));
    harness.now = due;
    harness.tick();
    assert!(matches!(harness.state(0), State::Acquiring { .. }));
}

#[test]
fn lost_session_is_counted_and_reopened() {
    let mut harness = Harness::contending(2, 50);
    harness.grant(0, 5);
    let lost = harness.session(0);
    harness.deliver(expired(lost));
    assert_eq!(harness.recorder().tally.borrow().sessions_lost, 1);
    assert_eq!(harness.recorder().monitor.sessions.load(Ordering::Relaxed), 1);
    harness.grant(1, 6);
    assert_eq!(harness.violations(), 0, "a lost session's lease has ended");
    harness.open();
    assert_ne!(harness.session(0), lost);
}

#[test]
fn repeated_token_is_detected() {
    let mut harness = Harness::contending(2, 0);
    harness.grant(0, 5);
    harness.grant(1, 5);
    assert_eq!(harness.violations(), 1);
}

#[test]
fn lost_hold_is_an_error() {
    let mut harness = Harness::contending(2, 50);
    harness.grant(0, 5);
    let State::Holding { acquire, .. } = harness.state(0) else { panic!("expected Holding") };
    harness.lose_hold(0, acquire);
    assert_eq!(harness.recorder().errors("HOLD_LOST"), 1);
    assert!(matches!(harness.state(0), State::Waiting));
}

#[test]
fn close_stops_requests_and_records_oldest_pending() {
    let mut harness = Harness::contending(2, 0);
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
    let locks = (0..300).map(|at| pairs.choose(at % 3));
    let chosen: BTreeSet<_> = locks.map(|lock| (lock.usage, lock.name)).collect();
    let (indexes, names): (BTreeSet<_>, BTreeSet<_>) = chosen.iter().cloned().unzip();
    assert_eq!([chosen.len(), indexes.len(), names.len()], [3 + 2; 3], "{chosen:?}");
}

#[test]
fn soak_alternates_between_fresh_and_reused_names() {
    let soak = Soak { names_per_client: 2, ..Soak::default() };
    let connection = connection(2);
    let names = (0..80).map(|at| soak.choose(&connection, at % 2, 0, u64::from(at / 2)).name);
    assert_eq!(names.collect::<BTreeSet<_>>().len(), 2 * (20 + 2));
}

#[test]
fn reused_name_needs_greater_token() {
    let (mut harness, soak) = Harness::soaking(1, 0, 100);
    // Six pairs cover three fresh names and two reused ones, the first of them twice.
    (1..=12).for_each(|token| assert!(harness.succeed(0, token)));
    assert_eq!((soak.fresh.load(Ordering::Relaxed), harness.violations()), (3, 0));
    harness.grant(0, 2);
    assert_eq!((harness.pairs.connection.group.checker.names_granted(), harness.violations()), (2, 1));
}

#[test]
fn long_lived_locks_are_divided_and_held_until_write_target() {
    let (mut harness, soak) = Harness::soaking(2, 5, 24);
    let mut held = Vec::new();
    while [0, 1].map(|at| harness.succeed(at, held.len() as u64 + 1)).contains(&true) {
        held.push(soak.held.load(Ordering::Relaxed));
        assert!(held.len() < 100, "the run must terminate");
    }
    held.dedup();
    assert!(
        held.starts_with(&[2, 4, 5]) && held[2..].is_sorted_by(|a, b| a > b) && held.ends_with(&[0]),
        "{held:?}"
    );
    assert_eq!((soak.clients_done.load(Ordering::Relaxed), harness.violations()), (2, 0));
    assert!((24..=33).contains(&soak.writes.load(Ordering::Relaxed)));
}

#[test]
fn lost_long_lived_lock_is_a_failure() {
    let (mut harness, _) = Harness::soaking(1, 1, 1);
    harness.grant(0, 1);
    assert!(matches!(harness.state(0), State::Releasing { usage: Usage::LongLived, .. }));
    harness.finish(0, Outcome::StaleToken);
    assert_eq!(harness.recorder().errors("STALE_TOKEN"), 1);

    let (mut harness, _) = Harness::soaking(1, 1, 100);
    harness.grant(0, 1);
    harness.lose_hold(0, harness.pairs.clients[0].long_lived[0]);
    assert_eq!(harness.recorder().errors("HOLD_LOST"), 1);
    assert_eq!(harness.recorder().monitor.failures.load(Ordering::Relaxed), 1);
}
