//! The clients of one connection, and the life cycle of their sessions, which is the same in every workload.
//!
//! A client is *starting* from its open until the workload calls [`Connection::on_ready`]. Only the session
//! of a ready client counts as open, or as lost. A client whose session is gone opens another.

use std::collections::HashMap;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use lockstep_client_core::{CallId, Condition, Event, Outcome, SessionKey, Time};
use lockstep_wire::Nonce;
use lockstep_wire::rng::Rng;

use super::group::Group;
use super::{Outage, Sessions, Storm, failure};
use crate::measure::Recorder;

/// Clients start a few at a time, to avoid flooding the cell.
pub(super) const STARTING_MAX: usize = 64;
/// Maximum ramp-up time. A longer wait for a session would count as a stall.
const SPREAD_MS_MAX: u32 = 10_000;
/// Retry delay after a failed or postponed start.
const BACKOFF_MS: u64 = 100;

/// A change in a client's session.
#[derive(Clone, Copy, Debug)]
pub(super) enum SessionChange {
    Opened {
        client: u32,
        session: SessionKey,
    },
    /// The core also fails the session's pending calls.
    Lost {
        client: u32,
    },
}

#[derive(Debug)]
pub(crate) struct Connection {
    /// Unique within the run.
    pub(crate) number: usize,
    pub(crate) rng: Rng,
    pub(crate) recorder: Recorder,
    pub(super) group: Arc<Group>,
    pub(super) clients: Range<u32>,
    /// The earliest time for the next open.
    open_at: Time,
    /// Whether the first open has started. Only that one waits its turn, so that a storm is not paced.
    has_started: bool,
    pub(super) is_closing: bool,
    name_prefix: String,
    /// Clients without a session.
    unopened: Vec<u32>,
    opens: HashMap<CallId, SessionKey>,
    starting: HashMap<SessionKey, u32>,
    ready: HashMap<SessionKey, u32>,
}

impl Connection {
    pub(crate) fn new(
        number: usize,
        group: Arc<Group>,
        clients: Range<u32>,
        recorder: Recorder,
    ) -> Connection {
        let namespace = &group.namespaces[usize::from(recorder.cell)];
        Connection {
            number,
            rng: Rng::new(group.run_id ^ ((number as u64) << 32)),
            name_prefix: format!("/ls/{namespace}/{:016x}", group.run_id),
            unopened: clients.clone().rev().collect(),
            recorder,
            group,
            clients,
            open_at: Time(0),
            has_started: false,
            is_closing: false,
            opens: HashMap::new(),
            starting: HashMap::new(),
            ready: HashMap::new(),
        }
    }

    pub(crate) fn cell(&self) -> u16 {
        self.recorder.cell
    }

    pub(crate) fn namespace(&self) -> &str {
        &self.group.namespaces[usize::from(self.cell())]
    }

    /// Returns the full name of a lock in this connection's namespace.
    pub(super) fn lock_name(&self, name: impl fmt::Display) -> String {
        format!("{}/{name}", self.name_prefix)
    }

    /// Records a failed call as an error.
    pub(super) fn on_failed(&self, outcome: &Outcome, now: Time) {
        let (kind, detail) = failure::describe(outcome);
        self.recorder.on_error(kind, &detail, now);
    }

    /// Returns this connection's part in the group's storm.
    pub(super) fn outage(&self) -> Option<Outage> {
        let Storm { after_ms, window_ms, is_restart } = self.group.storm?;
        let from = self.recorder.monitor.started_at().plus_ms(after_ms);
        let down_ms = u64::from(window_ms) * u64::from(self.clients.end) / u64::from(self.group.clients);
        Some(Outage { from, until: from.plus_ms(down_ms), is_restart })
    }

    /// Returns the client of a session, if it is ready.
    pub(super) fn client_of(&self, session: SessionKey) -> Option<u32> {
        self.ready.get(&session).copied()
    }

    pub(super) fn ready_clients(&self) -> usize {
        self.ready.len()
    }

    /// Returns when [`Connection::open_sessions`] is next due.
    pub(super) fn deadline(&self) -> Option<Time> {
        (!self.unopened.is_empty() && self.starting.len() < STARTING_MAX && !self.is_closing)
            .then_some(self.open_at)
    }

    pub(super) fn open_sessions(&mut self, core: &mut impl Sessions, now: Time) {
        if !self.has_started && self.open_at <= now {
            if !self.group.try_start_connecting(self.number) {
                self.open_at = now.plus_ms(BACKOFF_MS);
                return;
            }
            self.has_started = true;
        }
        while self.deadline().is_some_and(|at| at <= now)
            && let Some(client) = self.unopened.pop()
        {
            let (session, call) = core.open_session(self.group.ttl_ms, Nonce(self.rng.bytes_16()), now);
            self.opens.insert(call, session);
            self.starting.insert(session, client);
        }
    }

    /// Spreads the group's opens over one keep-alive interval, to even out the load.
    pub(super) fn stagger_opens(&mut self, now: Time) {
        let spread_ns = u64::from(SPREAD_MS_MAX.min(self.group.ttl_ms / 3)) * 1_000_000;
        let interval_ns = spread_ns / u64::from(self.group.clients);
        self.open_at = now.plus_ns(interval_ns * u64::from(self.clients.start));
    }

    /// Makes a ready client start again. `session` stays open, and the caller must record its end.
    pub(super) fn open_successor(&mut self, session: SessionKey) {
        self.unopened.extend(self.ready.remove(&session));
    }

    /// Handles the events that open and end sessions.
    pub(super) fn on_event(
        &mut self,
        event: &Event,
        core: &mut impl Sessions,
        now: Time,
    ) -> Option<SessionChange> {
        match event {
            Event::Finished { call, outcome } if !self.opens.is_empty() => {
                let session = self.opens.remove(call)?;
                self.group.finish_connecting(self.number);
                if let Outcome::Opened { .. } = outcome {
                    return Some(SessionChange::Opened { client: self.starting[&session], session });
                }
                self.recorder.on_open_failed();
                self.on_start_failed(session, outcome, core, now);
                None
            }
            Event::SessionChanged { session, condition: Condition::Ended(_) } => {
                let client = self.ready.remove(session)?;
                self.recorder.on_session_lost();
                self.unopened.push(client);
                Some(SessionChange::Lost { client })
            }
            _ => None,
        }
    }

    pub(super) fn on_ready(&mut self, session: SessionKey) {
        self.ready.extend(self.starting.remove_entry(&session));
        self.recorder.on_session_opened();
    }

    /// Records the error of a starting client, which starts over after a backoff.
    pub(super) fn on_start_failed(
        &mut self,
        session: SessionKey,
        outcome: &Outcome,
        core: &mut impl Sessions,
        now: Time,
    ) {
        self.on_failed(outcome, now);
        core.close_session(session, now);
        self.unopened.extend(self.starting.remove(&session));
        self.open_at = now.plus_ms(BACKOFF_MS);
    }

    /// Forgets all sessions without counting them as lost, and returns them.
    pub(super) fn forget_sessions(&mut self) -> Vec<SessionKey> {
        self.recorder.on_sessions_dropped(self.ready.len());
        self.opens.clear();
        let (sessions, clients): (_, Vec<u32>) = self.ready.drain().chain(self.starting.drain()).unzip();
        self.unopened.extend(clients);
        sessions
    }

    /// Closes all sessions. Their clients open new ones, unless the connection is closing.
    pub(super) fn close_sessions(&mut self, core: &mut impl Sessions, now: Time) {
        for session in self.forget_sessions() {
            core.close_session(session, now);
        }
    }

    pub(super) fn close(&mut self, core: &mut impl Sessions, now: Time) {
        self.is_closing = true;
        self.close_sessions(core, now);
    }
}

/// Workload tests inject events, using a real client core but no server.
#[cfg(test)]
pub(super) mod testing {
    use std::sync::atomic::Ordering;

    use lockstep_client_core::{ClientConfig, ClientCore, Failure, LossReason};
    use lockstep_wire::reply::{EndReason, Grant};
    use lockstep_wire::{CellId, FencingToken};

    use super::*;
    use crate::measure::GrantChecker;
    use crate::workload::group::{CONNECTING_MAX, Placement};

    pub(crate) const START: Time = Time(1_000_000_000);

    /// Returns the only connection of a group. It measures for a minute from [`START`].
    pub(crate) fn connection(clients: u32) -> Connection {
        let group = Group {
            run_id: 7,
            namespaces: vec!["load".to_owned()],
            placements: vec![Placement { cell: 0, clients: 0..clients }],
            clients,
            ttl_ms: 10_000,
            storm: None,
            checker: GrantChecker::new(2 * clients),
            connecting: Default::default(),
            phases: Default::default(),
        };
        Connection::new(0, Arc::new(group), 0..clients, Recorder::measuring(START, START.plus_ms(60_000)))
    }

    /// Returns the events that complete the pending opens.
    pub(crate) fn finish_opens(connection: &Connection, outcome: &Outcome) -> Vec<Event> {
        connection
            .opens
            .keys()
            .map(|call| Event::Finished { call: *call, outcome: outcome.clone() })
            .collect()
    }

    pub(crate) fn expired(session: SessionKey) -> Event {
        Event::SessionChanged { session, condition: Condition::Ended(LossReason::Ended(EndReason::Expired)) }
    }

    pub(crate) fn core() -> ClientCore {
        ClientCore::new(ClientConfig::new(CellId(0), vec!["127.0.0.1:1".to_owned()], "test", 7), START)
    }

    pub(crate) fn granted(token: u64) -> Outcome {
        let token = FencingToken(token);
        Outcome::Granted(Grant {
            token,
            fence: token,
            slot: 0,
            hold_left_ms: 0,
            holders: 1,
            is_release_requested: false,
        })
    }

    #[test]
    fn only_the_first_open_waits_for_other_connections() {
        let mut core = core();
        let mut first = connection(1);
        let recorder = Recorder::measuring(START, START);
        let mut second = Connection::new(1, Arc::clone(&first.group), 1..2, recorder);
        for other in 2..=CONNECTING_MAX {
            assert!(first.group.try_start_connecting(other));
        }
        first.open_sessions(&mut core, START);
        second.open_sessions(&mut core, START);
        assert!(second.opens.is_empty(), "the first connection reached the limit");

        for event in finish_opens(&first, &Outcome::Opened { ttl_ms: 10_000 }) {
            first.on_event(&event, &mut core, START);
        }
        let retry_at = second.deadline().expect("the open is postponed");
        second.open_sessions(&mut core, retry_at);
        assert_eq!(second.opens.len(), 1);

        first.forget_sessions();
        first.open_sessions(&mut core, retry_at);
        assert_eq!(first.opens.len(), 1, "a restarted client does not wait");
    }

    #[test]
    fn failed_open_is_retried_and_not_counted_as_lost() {
        let mut connection = connection(1);
        let mut core = core();
        connection.open_sessions(&mut core, START);
        let session = *connection.starting.keys().next().expect("an open is pending");
        let failure = Outcome::Failed(Failure::NotExecuted { last_error: "no leader".to_owned() });
        for event in [vec![expired(session)], finish_opens(&connection, &failure)].concat() {
            assert!(connection.on_event(&event, &mut core, START).is_none());
        }
        let Recorder { tally, monitor, .. } = &connection.recorder;
        assert_eq!([&monitor.opens_failed, &monitor.sessions].map(|it| it.load(Ordering::Relaxed)), [1, 0]);
        assert_eq!((tally.borrow().sessions_lost, &*tally.borrow().last_error), (0, "no leader"));
        assert_eq!(connection.deadline(), Some(START.plus_ms(BACKOFF_MS)));
    }
}
