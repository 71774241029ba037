//! A workload of idle clients, each with a session and its share of the locks. A client is ready once it
//! has them all.
//!
//! The client core batches the keep-alives of a connection, as a proxy would. The connection can drop once.
//! Its clients then either resume their sessions or restart with new ones. A restarted client gets its lock
//! once the old session expires.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use lockstep_client::core::{CallId, Condition, Event, Outcome, SessionKey, Time};

use super::group::Connection;
use super::{Outage, Sessions, Workload, exclusive};
use crate::measure::ledger::{ClientIndex, Lease, NameIndex};
use crate::measure::timeline::Operation;

/// Maximum number of clients per connection that start up concurrently.
const STARTING_MAX: usize = 64;
/// Maximum ramp-up time. A longer wait for a session would count as a stall.
const SPREAD_MS_MAX: u32 = 10_000;
/// Retry delay after a failure.
const BACKOFF_MS: u64 = 100;
/// Acquire timeout. Longer than any abandoned session can survive.
const WAIT_MS: u32 = 90_000;

/// A client that is opening its session or acquiring its lock.
#[derive(Clone, Copy, Debug)]
struct Starting {
    client: u32,
    session: SessionKey,
    is_open: bool,
    /// The next lock to acquire.
    lock: u32,
}

/// The clients of one connection.
pub(super) struct IdleClients {
    connection: Connection,
    /// Lock `n` belongs to client `n % clients`.
    locks: u32,
    /// Clients without a session.
    unopened: Vec<u32>,
    /// The earliest time for the next open.
    due: Time,
    /// Keyed by the pending call: first the open, then the acquire.
    starting: BTreeMap<CallId, Starting>,
    ready: BTreeMap<SessionKey, u32>,
    /// When the outage ended.
    returned_at: Option<Time>,
    /// Clients that have yet to recover from the outage.
    missing: u32,
    is_closing: bool,
}

impl IdleClients {
    pub(super) fn new(connection: Connection, locks: u32, now: Time) -> IdleClients {
        // Spread the opens over one keep-alive interval to even out the load.
        let spread_ns = u64::from(SPREAD_MS_MAX.min(connection.group.ttl_ms / 3)) * 1_000_000;
        let interval_ns = spread_ns / u64::from(connection.group.clients);
        IdleClients {
            locks,
            due: now.plus_ns(interval_ns * u64::from(connection.clients.start)),
            unopened: connection.clients.clone().rev().collect(),
            starting: BTreeMap::new(),
            ready: BTreeMap::new(),
            returned_at: None,
            missing: 0,
            is_closing: false,
            connection,
        }
    }

    /// Returns whether the clients lose their sessions in the outage.
    fn is_restart(&self) -> bool {
        self.connection.group.storm.is_some_and(|storm| storm.is_restart)
    }

    /// Opens sessions a few at a time, to avoid flooding the cell.
    fn open_sessions(&mut self, core: &mut impl Sessions, now: Time) {
        while self.starting.len() < STARTING_MAX
            && self.due <= now
            && let Some(client) = self.unopened.pop()
        {
            let (session, call) = self.connection.open_session(core, now);
            self.starting.insert(call, Starting { client, session, is_open: false, lock: client });
        }
    }

    fn acquire(&mut self, starting: Starting, core: &mut impl Sessions, now: Time) {
        let name = self.connection.lock_name(format_args!("held-{}", starting.lock));
        let call = core.acquire(starting.session, exclusive(name, WAIT_MS), now);
        self.starting.insert(call, Starting { is_open: true, ..starting });
    }

    fn on_finished(&mut self, call: CallId, outcome: &Outcome, core: &mut impl Sessions, now: Time) {
        let Some(mut starting) = self.starting.remove(&call) else { return };
        if let Outcome::Granted(grant) = outcome {
            // A restarted client is a different holder: the old lease must have expired.
            let is_new = self.returned_at.is_some() && self.is_restart();
            let client = ClientIndex(2 * starting.client + u32::from(is_new));
            let lease = Lease { client, token: grant.token, until: core.safe_until(call).unwrap_or(now) };
            self.connection.group.ledger.on_granted(NameIndex(starting.lock), lease, now);
            starting.lock += self.connection.group.clients;
            // Capped, so that endless retries do not look like progress.
            let count = |locks: u64| (locks < u64::from(self.locks)).then_some(locks + 1);
            let _ = self.connection.recorder.monitor.locks.fetch_update(
                Ordering::Relaxed,
                Ordering::Relaxed,
                count,
            );
        }
        match outcome {
            Outcome::Opened { .. } | Outcome::Granted(_) if starting.lock < self.locks => {
                self.acquire(starting, core, now)
            }
            Outcome::Opened { .. } | Outcome::Granted(_) => {
                self.ready.insert(starting.session, starting.client);
                self.connection.recorder.on_session_opened();
                if self.is_restart() {
                    self.on_recovered(1, now);
                }
            }
            _ => {
                if !starting.is_open {
                    self.connection.recorder.on_open_failed();
                }
                self.connection.on_failed(outcome, now);
                core.close_session(starting.session, now);
                self.unopened.push(starting.client);
                self.due = now.plus_ms(BACKOFF_MS);
            }
        }
        self.open_sessions(core, now);
    }

    /// Records that `clients` clients have recovered from the outage.
    fn on_recovered(&mut self, clients: u32, now: Time) {
        let clients = clients.min(self.missing);
        if let Some(since) = self.returned_at
            && clients > 0
        {
            self.missing -= clients;
            self.connection.recorder.on_recovered(clients, since, now);
        }
    }

    /// Counts a ready client's session as lost and queues the client to reopen.
    fn on_session_lost(&mut self, session: SessionKey) {
        if let Some(client) = self.ready.remove(&session) {
            self.connection.recorder.on_session_lost();
            self.unopened.push(client);
        }
    }
}

impl<C: Sessions> Workload<C> for IdleClients {
    fn on_moved(&mut self, core: &mut C, now: Time) {
        self.connection.recorder.on_sessions_dropped(self.ready.len());
        let starting = std::mem::take(&mut self.starting).into_values().map(|it| (it.session, it.client));
        for (session, client) in std::mem::take(&mut self.ready).into_iter().chain(starting) {
            core.close_session(session, now);
            self.unopened.push(client);
        }
    }

    fn on_event(&mut self, event: Event, core: &mut C, now: Time) {
        if self.is_closing {
            return;
        }
        match event {
            Event::Confirmed { sessions, sent_at } => {
                self.connection.recorder.on_keep_alive(sessions, sent_at, now);
                if !self.is_restart() {
                    self.on_recovered(sessions, now);
                }
            }
            Event::Finished { call, outcome } => self.on_finished(call, &outcome, core, now),
            Event::SessionChanged { session, condition: Condition::Ended(_) } => {
                self.on_session_lost(session);
                self.open_sessions(core, now);
            }
            Event::SessionChanged { condition: Condition::Jeopardy, .. } => {
                let detail = "no keep-alive was acknowledged within the TTL";
                self.connection.recorder.on_scheduled_failure(Operation::Heartbeat, "JEOPARDY", detail, now);
            }
            Event::HoldLost { .. } => {
                self.connection.recorder.on_error("HOLD_LOST", "", now);
            }
            Event::SessionChanged { .. }
            | Event::Queued { .. }
            | Event::MembersLearned { .. }
            | Event::ReleaseRequested { .. } => {}
        }
    }

    fn on_tick(&mut self, core: &mut C, now: Time) {
        if !self.is_closing {
            self.open_sessions(core, now);
        }
    }

    fn deadline(&self) -> Option<Time> {
        (!self.is_closing && !self.unopened.is_empty() && self.starting.len() < STARTING_MAX)
            .then_some(self.due)
    }

    fn outage(&self) -> Option<Outage> {
        self.connection.outage()
    }

    fn on_outage_end(&mut self, core: &mut C, now: Time) {
        self.returned_at = Some(now);
        self.missing = u32::try_from(self.ready.len()).expect("a connection has few clients");
        if self.is_restart() {
            self.connection.recorder.on_sessions_dropped(self.ready.len());
            self.unopened.extend(std::mem::take(&mut self.ready).into_values());
            self.unopened
                .extend(std::mem::take(&mut self.starting).into_values().map(|starting| starting.client));
            self.open_sessions(core, now);
        }
    }

    fn close(&mut self, core: &mut C, now: Time) {
        self.is_closing = true;
        for session in self.ready.keys().chain(self.starting.values().map(|starting| &starting.session)) {
            core.close_session(*session, now);
        }
    }
}
