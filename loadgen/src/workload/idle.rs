//! A workload of idle clients, each with a session and its share of the locks. A client is ready once it
//! has them all.
//!
//! The client core batches the keep-alives of a connection, as a proxy would. The connection can drop once.
//! Its clients then either resume their sessions or restart with new ones. A restarted client gets its lock
//! once the old session expires.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use lockstep_client::core::{CallId, Condition, Event, Outcome, SessionKey, Time};
use lockstep_wire::Nonce;
use lockstep_wire::rng::Rng;

use crate::clock;
use crate::engine::fleet::{Fleet, Routes};
use crate::measure::ledger::{ClientIndex, Lease, Ledger, NameIndex};
use crate::measure::tally::{Monitor, Tally};
use crate::measure::timeline::Operation;
use crate::profile::{Outage, Sessions, Storm, Workload, exclusive};
use crate::workload::failure;

/// Maximum number of clients per connection that start up concurrently.
const STARTING_MAX: usize = 64;
/// Maximum ramp-up time. A longer wait for a session would count as a stall.
const SPREAD_MS_MAX: u32 = 10_000;
/// Retry delay after a failure.
const BACKOFF_MS: u64 = 100;
/// Acquire timeout. Longer than any abandoned session can survive.
const WAIT_MS: u32 = 90_000;

/// Parameters shared by all clients of a run.
#[derive(Debug)]
pub(crate) struct Plan {
    /// Makes lock names unique to this run.
    run_id: u64,
    routes: Routes,
    ttl_ms: u32,
    clients: u32,
    /// Lock `n` belongs to client `n % clients`.
    locks: u32,
    /// One entry per lock.
    pub(crate) ledger: Ledger,
    /// The first client's start time, and the interval between clients in nanoseconds.
    arrivals: (Time, u64),
    storm: Option<Storm>,
}

impl Plan {
    pub(crate) fn new(fleet: &Fleet, locks: u32, storm: Option<Storm>) -> Arc<Plan> {
        let (clients, ttl_ms) = (fleet.options.clients, fleet.options.ttl_ms);
        // Spread the opens over one keep-alive interval to even out the load.
        let spread_ns = u64::from(SPREAD_MS_MAX.min(ttl_ms / 3)) * 1_000_000;
        let arrivals = (clock::now(), spread_ns / u64::from(clients));
        let (routes, ledger) = (fleet.routes.clone(), Ledger::new(locks));
        Arc::new(Plan { run_id: fleet.seed, routes, ttl_ms, clients, locks, ledger, arrivals, storm })
    }
}

/// A client that is opening its session or acquiring its lock.
#[derive(Clone, Copy, Debug)]
struct Starting {
    client: u32,
    session: SessionKey,
    /// The next lock to acquire.
    lock: u32,
}

/// The clients of one connection.
pub(crate) struct IdleClients {
    plan: Arc<Plan>,
    rng: Rng,
    cell: u32,
    /// Clients without a session.
    unopened: Vec<u32>,
    /// The earliest time for the next open.
    due: Time,
    /// Keyed by the pending call: first the open, then the acquire.
    starting: BTreeMap<CallId, Starting>,
    ready: BTreeMap<SessionKey, u32>,
    clients_end: u32,
    /// The end of the outage, and the number of clients yet to recover.
    recovery: Option<(Time, u32)>,
    is_closing: bool,
    tally: Rc<RefCell<Tally>>,
    monitor: Arc<Monitor>,
}

impl IdleClients {
    pub(crate) fn new(
        plan: &Arc<Plan>,
        clients: Range<u32>,
        tally: Rc<RefCell<Tally>>,
        monitor: Arc<Monitor>,
    ) -> IdleClients {
        let rng = Rng::new(plan.run_id ^ (u64::from(clients.start) << 32));
        IdleClients {
            plan: Arc::clone(plan),
            clients_end: clients.end,
            rng,
            cell: plan.routes.cell_of(clients.start),
            due: plan.arrivals.0.plus_ns(plan.arrivals.1 * u64::from(clients.start)),
            unopened: clients.rev().collect(),
            starting: BTreeMap::new(),
            ready: BTreeMap::new(),
            recovery: None,
            is_closing: false,
            tally,
            monitor,
        }
    }

    /// Opens sessions a few at a time, to avoid flooding the cell.
    fn open_sessions(&mut self, core: &mut impl Sessions, now: Time) {
        while self.starting.len() < STARTING_MAX
            && self.due <= now
            && let Some(client) = self.unopened.pop()
        {
            let (session, call) = core.open_session(self.plan.ttl_ms, Nonce(self.rng.bytes_16()), now);
            self.starting.insert(call, Starting { client, session, lock: client });
        }
    }

    fn acquire(&mut self, starting: Starting, core: &mut impl Sessions, now: Time) {
        let namespace = self.plan.routes.namespace(self.cell);
        let name = format!("/ls/{namespace}/{:016x}/held-{}", self.plan.run_id, starting.lock);
        let call = core.acquire(starting.session, exclusive(name, WAIT_MS), now);
        self.starting.insert(call, starting);
    }

    fn on_finished(&mut self, call: CallId, outcome: &Outcome, core: &mut impl Sessions, now: Time) {
        let Some(mut starting) = self.starting.remove(&call) else { return };
        if let Outcome::Granted(grant) = outcome {
            // A restarted client is a different holder: the old lease must have expired.
            let is_new = self.recovery.is_some() && self.plan.storm.is_some_and(|storm| storm.is_restart);
            let client = ClientIndex(2 * starting.client + u32::from(is_new));
            let lease = Lease { client, token: grant.token, until: core.safe_until(call).unwrap_or(now) };
            self.plan.ledger.on_granted(NameIndex(starting.lock), lease, now);
            starting.lock += self.plan.clients;
            // Capped, so that endless retries do not look like progress.
            let count = |locks: u64| (locks < u64::from(self.plan.locks)).then_some(locks + 1);
            let _ = self.monitor.locks.fetch_update(Ordering::Relaxed, Ordering::Relaxed, count);
        }
        match outcome {
            Outcome::Opened { .. } | Outcome::Granted(_) if starting.lock < self.plan.locks => {
                self.acquire(starting, core, now)
            }
            Outcome::Opened { .. } | Outcome::Granted(_) => {
                self.ready.insert(starting.session, starting.client);
                self.monitor.sessions.fetch_add(1, Ordering::Relaxed);
                if self.plan.storm.is_some_and(|storm| storm.is_restart) {
                    self.on_recovered(1, now);
                }
            }
            _ => {
                let (status, detail) = failure::describe(outcome);
                self.tally.borrow_mut().on_error(status, &detail, now, &self.monitor);
                core.close_session(starting.session, now);
                self.unopened.push(starting.client);
                self.due = now.plus_ms(BACKOFF_MS);
            }
        }
        self.open_sessions(core, now);
    }

    /// Records that `clients` clients have recovered from the outage.
    fn on_recovered(&mut self, clients: u32, now: Time) {
        if let Some((since, missing)) = &mut self.recovery {
            let clients = clients.min(*missing);
            *missing -= clients;
            if clients > 0 {
                self.tally.borrow_mut().on_recovered(clients, *since, now, &self.monitor);
            }
        }
    }

    /// Counts a ready client's session as lost and queues the client to reopen.
    fn on_session_lost(&mut self, session: SessionKey) {
        if let Some(client) = self.ready.remove(&session) {
            self.monitor.sessions.fetch_sub(1, Ordering::Relaxed);
            self.tally.borrow_mut().sessions_lost += 1;
            self.unopened.push(client);
        }
    }
}

impl<C: Sessions> Workload<C> for IdleClients {
    fn on_moved(&mut self, core: &mut C, now: Time) {
        self.monitor.sessions.fetch_sub(self.ready.len() as u64, Ordering::Relaxed);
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
                self.tally.borrow_mut().on_keep_alive(sessions, sent_at, now, &self.monitor);
                self.tally.borrow_mut().on_done(self.cell, sessions, now, &self.monitor);
                if self.plan.storm.is_some_and(|storm| !storm.is_restart) {
                    self.on_recovered(sessions, now);
                }
            }
            Event::Finished { call, outcome } => self.on_finished(call, &outcome, core, now),
            Event::SessionChanged { session, condition: Condition::Ended(_) } => {
                self.on_session_lost(session);
                self.open_sessions(core, now);
            }
            Event::SessionChanged { condition: Condition::Jeopardy, .. } => {
                let error = ("JEOPARDY", "no keep-alive was acknowledged within the TTL");
                self.tally.borrow_mut().on_scheduled_failure(Operation::Heartbeat, error, now, &self.monitor);
            }
            Event::HoldLost { .. } => {
                self.tally.borrow_mut().on_error("HOLD_LOST", "", now, &self.monitor);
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
        Some(self.plan.storm?.outage(self.monitor.started_at(), self.clients_end, self.plan.clients))
    }

    fn on_outage_end(&mut self, core: &mut C, now: Time) {
        self.recovery = Some((now, u32::try_from(self.ready.len()).expect("a connection has few clients")));
        if self.plan.storm.is_some_and(|storm| storm.is_restart) {
            self.monitor.sessions.fetch_sub(self.ready.len() as u64, Ordering::Relaxed);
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
