//! Tests of the core against the in-memory cell, with a manually driven network and clock.

mod abandoned;
mod cancel;
mod keep_alive;
mod link;
mod lock_delay;
mod retry;
mod succession;

use std::collections::VecDeque;

use lockstep_wire::Nonce;
use lockstep_wire::lease::HoldOptions;
use lockstep_wire::request::Mode;

use super::*;
use crate::testing::faulty::{CELL, FaultyCell};
use crate::*;

const NAME: &str = "/ls/demo/job";

/// A core, a cell, and the network between them.
struct Harness {
    core: ClientCore,
    cell: FaultyCell,
    now: Time,
    /// Pending connection attempts.
    connecting: VecDeque<(ConnectionId, String)>,
    /// Every endpoint that the core tried, in order.
    tried: Vec<String>,
    connection: Option<ConnectionId>,
    to_cell: VecDeque<Vec<u8>>,
    events: Vec<Event>,
    /// Refuse connection attempts.
    is_refusing: bool,
}

impl Harness {
    fn new() -> Harness {
        Harness::with(|_| {})
    }

    fn with(change: impl FnOnce(&mut ClientConfig)) -> Harness {
        let endpoints = ["a:1", "b:1", "c:1"].map(str::to_owned).to_vec();
        let mut config = ClientConfig::new(CELL, endpoints, "test", 0);
        change(&mut config);
        let now = Time(1_000_000_000);
        Harness {
            core: ClientCore::new(config, now),
            cell: FaultyCell::serving(),
            now,
            connecting: VecDeque::new(),
            tried: Vec::new(),
            connection: None,
            to_cell: VecDeque::new(),
            events: Vec::new(),
            is_refusing: false,
        }
    }

    fn take_outputs(&mut self) {
        while let Some(action) = self.core.poll_action() {
            match action {
                // Further attempts get no answer here. `link::tests` covers them.
                Action::Connect { .. } if self.core.is_connected() => {}
                Action::Connect { connection, endpoint } => {
                    self.tried.push(endpoint.clone());
                    self.connecting.push_back((connection, endpoint));
                }
                Action::Send { connection, bytes } => {
                    assert_eq!(self.connection, Some(connection), "send on a closed connection");
                    self.to_cell.push_back(bytes);
                }
                Action::Disconnect { connection } => {
                    self.connecting.retain(|(connecting, _)| *connecting != connection);
                    if self.connection == Some(connection) {
                        self.drop_link();
                    }
                }
            }
        }
        while let Some(event) = self.core.poll_event() {
            self.events.push(event);
        }
    }

    fn drop_link(&mut self) {
        if let Some(connection) = self.connection.take() {
            self.cell.disconnect(connection.0);
        }
        self.to_cell.clear();
        self.cell.sent.clear();
    }

    /// Resets the connection, dropping all in-flight data.
    fn disconnect(&mut self) {
        if let Some(connection) = self.connection {
            self.drop_link();
            self.core.on_disconnected(connection, "connection reset", self.now);
            self.take_outputs();
        }
    }

    /// Delivers one network event. Returns `false` if there is none.
    fn step(&mut self) -> bool {
        self.take_outputs();
        if let Some((connection, _)) = self.connecting.pop_front() {
            if self.is_refusing {
                self.core.on_connect_failed(connection, "connection refused", self.now);
            } else {
                // The cell plays one member at a time.
                if let Some(follower) = self.connection.replace(connection) {
                    self.cell.disconnect(follower.0);
                    self.to_cell.clear();
                    self.core.on_disconnected(follower, "replaced", self.now);
                }
                self.core.on_connected(connection, self.now);
            }
        } else if let (Some(connection), Some(bytes)) = (self.connection, self.to_cell.pop_front()) {
            self.cell.receive(connection.0, &bytes);
        } else if !self.cell.sent.is_empty() {
            let (port, bytes) = self.cell.sent.remove(0);
            self.core.on_bytes(ConnectionId(port), &bytes, self.now);
        } else {
            return false;
        }
        self.take_outputs();
        true
    }

    /// Delivers all network events without advancing time.
    fn settle(&mut self) {
        let mut steps = 0;
        while self.step() {
            steps += 1;
            assert!(steps < 10_000, "network did not settle");
        }
    }

    /// Advances time, firing timers and delivering network events.
    fn advance_ms(&mut self, ms: u64) {
        let until = self.now.plus_ms(ms);
        let mut ticks = 0;
        self.settle();
        while let Some(deadline) = self.core.deadline().filter(|at| *at <= until) {
            self.now = self.now.max(deadline);
            self.core.on_tick(self.now);
            self.settle();
            ticks += 1;
            assert!(ticks < 100_000, "deadline does not advance");
        }
        self.now = until;
        self.core.on_tick(self.now);
        self.settle();
    }

    fn open(&mut self, ttl_ms: u32) -> SessionKey {
        let nonce = Nonce(u128::from(self.core.next_key + 1).to_be_bytes());
        let (key, call) = self.core.open_session(ttl_ms, nonce, self.now);
        self.settle();
        assert_eq!(self.outcome(call), Some(Outcome::Opened { ttl_ms }));
        key
    }

    fn acquire(&mut self, key: SessionKey, name: &str, wait_ms: u32) -> CallId {
        let options = AcquireOptions {
            name: name.to_owned(),
            mode: Mode::Exclusive,
            wait_ms,
            value: Vec::new(),
            timing: HoldOptions::NONE,
        };
        self.core.acquire(key, options, self.now)
    }

    fn hold(&mut self, key: SessionKey, name: &str) -> CallId {
        let call = self.acquire(key, name, 0);
        self.settle();
        assert!(matches!(self.outcome(call), Some(Outcome::Granted(_))), "{:?}", self.outcome(call));
        call
    }

    fn outcome(&self, target: CallId) -> Option<Outcome> {
        let mut all = self.events.iter().filter_map(|event| match event {
            Event::Finished { call, outcome } if *call == target => Some(outcome.clone()),
            _ => None,
        });
        let first = all.next();
        assert_eq!(all.next(), None, "a call has one outcome");
        first
    }

    fn conditions(&self, target: SessionKey) -> Vec<Condition> {
        let condition_of = |event: &Event| match event {
            Event::SessionChanged { session, condition } if *session == target => Some(*condition),
            _ => None,
        };
        self.events.iter().filter_map(condition_of).collect()
    }

    fn losses(&self) -> Vec<(CallId, LossReason)> {
        let loss = |event: &Event| match event {
            Event::HoldLost { acquire, reason, .. } => Some((*acquire, *reason)),
            _ => None,
        };
        self.events.iter().filter_map(loss).collect()
    }

    fn is_held(&self, call: CallId) -> bool {
        self.core.is_held(call, self.now)
    }
}

#[test]
fn acquire_before_session_opens_is_granted() {
    let mut harness = Harness::new();
    let (key, _) = harness.core.open_session(10_000, Nonce([1; 16]), harness.now);
    let call = harness.acquire(key, NAME, 0);
    harness.settle();
    assert!(matches!(harness.outcome(call), Some(Outcome::Granted(_))));
    assert!(harness.is_held(call));
    let release = harness.core.release(call, harness.now);
    assert!(!harness.is_held(call), "release invalidates the hold immediately");
    harness.settle();
    assert_eq!(harness.outcome(release), Some(Outcome::Released));
    assert_eq!(harness.cell.claims(NAME), 0);
    assert_eq!(harness.cell.received, ["Hello", "Open 10000", "Acquire 1", "Release 2 of 1"]);
}

#[test]
fn acquires_beyond_the_window_queue_locally() {
    let mut harness = Harness::new();
    let key = harness.open(10_000);
    let calls: Vec<CallId> =
        (0..300).map(|number| harness.acquire(key, &format!("{NAME}{number}"), 1_000)).collect();
    let in_flight = harness.core.sessions.get(&key).unwrap().unfinished.len();
    assert!(in_flight < lockstep_wire::limit::REQUEST_WINDOW_MAX, "{in_flight} in flight");
    harness.settle();
    for call in &calls {
        assert!(harness.is_held(*call));
    }
    for call in calls {
        harness.core.release(call, harness.now);
    }
    harness.settle();
    assert!((0..300).all(|number| harness.cell.claims(&format!("{NAME}{number}")) == 0));
    assert_eq!(harness.cell.count("Acquire"), 300);
}

#[test]
fn waiters_do_not_block_releases_and_cancels() {
    let mut harness = Harness::new();
    harness.cell.occupy(NAME);
    let key = harness.open(10_000);
    let held = harness.hold(key, "/ls/demo/other");
    let waiting: Vec<CallId> = (0..200).map(|_| harness.acquire(key, NAME, 60_000)).collect();
    harness.settle();
    let release = harness.core.release(held, harness.now);
    harness.settle();
    assert_eq!(harness.outcome(release), Some(Outcome::Released));
    for call in waiting {
        harness.core.cancel(call, harness.now);
    }
    harness.settle();
    assert_eq!(harness.cell.claims(NAME), 1, "only the occupant remains");
}

#[test]
fn closing_a_session_ends_its_holds_and_fails_its_waits() {
    let mut harness = Harness::new();
    harness.cell.occupy(NAME);
    let key = harness.open(10_000);
    let held = harness.hold(key, "/ls/demo/other");
    let waiting = harness.acquire(key, NAME, 60_000);
    harness.settle();
    let closed = harness.core.close_session(key, harness.now);
    assert!(!harness.is_held(held));
    harness.settle();
    let reason = LossReason::Ended(lockstep_wire::reply::EndReason::Closed);
    let released = vec!["/ls/demo/other".to_owned()];
    assert_eq!(harness.outcome(closed), Some(Outcome::Closed { released_total: 1, released }));
    assert_eq!(harness.outcome(waiting), Some(Outcome::Failed(Failure::SessionEnded(reason))));
    assert_eq!(harness.losses(), [(held, reason)]);
    assert_eq!(harness.cell.claims(NAME), 1, "only the occupant remains");
    assert!(harness.core.is_idle());
}

#[test]
fn invalid_acquire_is_rejected_locally() {
    let mut harness = Harness::new();
    let key = harness.open(10_000);
    let call = harness.acquire(key, "job", 0);
    harness.settle();
    assert!(matches!(harness.outcome(call), Some(Outcome::Failed(Failure::Invalid { .. }))));
    assert_eq!(harness.cell.received, ["Hello", "Open 10000"]);
}

#[test]
fn value_updates_stay_ordered_across_reconnects() {
    let mut harness = Harness::new();
    let key = harness.open(10_000);
    let call = harness.hold(key, NAME);
    let set = |harness: &mut Harness, value: &str| {
        harness.core.set_value(call, value.as_bytes().to_vec(), harness.now)
    };
    let first = set(&mut harness, "one");
    let second = set(&mut harness, "two");
    harness.take_outputs();
    harness.disconnect();
    harness.settle();
    assert_eq!(
        (harness.outcome(first), harness.outcome(second)),
        (Some(Outcome::ValueSet), Some(Outcome::ValueSet))
    );
    let received: Vec<&String> =
        harness.cell.received.iter().filter(|it| it.starts_with("SetValue")).collect();
    assert_eq!(received, ["SetValue 2: one", "SetValue 3: two"]);
    harness.core.release(call, harness.now);
    let late = set(&mut harness, "late");
    harness.settle();
    assert_eq!(harness.outcome(late), Some(Outcome::StaleToken));
}
