//! A simulated client process that drives the production client core.
//!
//! The core receives events in order, timed by the client's own clock. Like `CLOCK_BOOTTIME`, that clock
//! keeps running while the client is paused. `workload` generates the operations.

use std::collections::{BTreeMap, VecDeque};

use lockstep_client_core::{Action, CallId, ClientConfig, ClientCore, ConnectionId, SessionKey, Time};
use lockstep_wire::{CellId, SessionId};

use super::checker::Checkers;
use super::clock::Clock;
use super::network::{End, Fabric, Listener, Site, WireId};
use super::plan::Plan;
use super::pool::Worker;
use super::schedule::SimTime;
use super::workload::{Driver, TaskHold};
use crate::oracle::exclusion::ClientHold;
use crate::oracle::expiry::{self, Lease};
use crate::oracle::once::RequestKey;
use crate::oracle::partition::Owner;
use crate::random::{Purpose, SimRng};

/// A network event for a client.
#[derive(Debug)]
pub(super) enum ClientArrival {
    Connected(WireId),
    Refused(WireId),
    Closed(WireId),
    Bytes(WireId, Vec<u8>),
}

/// The parts of the world that a client uses.
pub(super) struct ClientEnv<'a> {
    pub(super) fabric: &'a mut Fabric,
    pub(super) checkers: &'a mut Checkers,
}

#[derive(Debug)]
pub(super) struct Client {
    pub(super) index: usize,
    pub(super) incarnation: u64,
    pub(super) cell: CellId,
    pub(super) clock: Clock,
    pub(super) core: ClientCore,
    pub(super) driver: Driver,
    pub(super) worker: Option<Worker>,
    pub(super) is_paused: bool,
    pub(super) is_running: bool,
    pub(super) next_wake: Option<SimTime>,
    wires: BTreeMap<ConnectionId, WireId>,
    connections: BTreeMap<WireId, ConnectionId>,
    inbox: VecDeque<ClientArrival>,
}

impl Client {
    pub(super) fn new(
        plan: &Plan,
        index: usize,
        cell: CellId,
        endpoints: Vec<String>,
        incarnation: u64,
        clock: Clock,
        now: SimTime,
    ) -> Client {
        let number = (index as u64) << 32 | incarnation | 1 << 62;
        let mut identity = SimRng::new(plan.seed, Purpose::Identity, number);
        let mut config = ClientConfig::new(cell, endpoints, &format!("client-{index}"), identity.next_u64());
        config.silence_timeout_ms = u64::from(plan.workload.ttl_ms.0) / 4;
        config.grace_ms = 15_000;
        config.prefer_leader = plan.preferring_clients > index;
        let local = Time(clock.read(now));
        Client {
            index,
            incarnation,
            cell,
            core: ClientCore::new(config, local),
            clock,
            driver: Driver::new(plan, index, cell, incarnation, now),
            worker: (plan.partitions > 0).then(|| Worker::new(plan, cell, number, local)),
            is_paused: false,
            is_running: true,
            next_wake: None,
            wires: BTreeMap::new(),
            connections: BTreeMap::new(),
            inbox: VecDeque::new(),
        }
    }

    pub(super) fn local_time(&self, now: SimTime) -> Time {
        Time(self.clock.read(now))
    }

    pub(super) fn wires(&self) -> impl Iterator<Item = WireId> {
        self.wires.values().copied()
    }

    pub(super) fn on_arrival(&mut self, arrival: ClientArrival, env: &mut ClientEnv<'_>) {
        if !self.is_running {
            return;
        }
        match &arrival {
            ClientArrival::Bytes(wire, bytes) => env.checkers.on_received(*wire, bytes),
            ClientArrival::Closed(wire) => env.checkers.on_disconnected(*wire),
            ClientArrival::Connected(_) | ClientArrival::Refused(_) => {}
        }
        self.inbox.push_back(arrival);
        if !self.is_paused {
            self.poll(env);
        }
    }

    /// Processes queued input, timers and due tasks, then sends the output.
    pub(super) fn poll(&mut self, env: &mut ClientEnv<'_>) {
        if !self.is_running || self.is_paused {
            return;
        }
        while let Some(arrival) = self.inbox.pop_front() {
            let leases = self.leases(env.fabric.now());
            self.deliver(arrival, env.fabric.now());
            self.handle_events(&leases, env);
        }
        let leases = self.leases(env.fabric.now());
        let local = self.local_time(env.fabric.now());
        self.core.on_tick(local);
        self.handle_events(&leases, env);
        self.report_deadlines(env);
        self.run_due_tasks(env);
        if let Some(worker) = &mut self.worker {
            worker.poll(&mut self.core, local, env.checkers);
        }
        self.handle_events(&[], env);
        self.execute_actions(env);
    }

    fn deliver(&mut self, arrival: ClientArrival, now: SimTime) {
        let local = self.local_time(now);
        match arrival {
            ClientArrival::Connected(wire) => {
                if let Some(connection) = self.connections.get(&wire) {
                    self.core.on_connected(*connection, local);
                }
            }
            ClientArrival::Refused(wire) => {
                if let Some(connection) = self.forget(wire) {
                    self.core.on_connect_failed(connection, "refused", local);
                }
            }
            ClientArrival::Closed(wire) => {
                if let Some(connection) = self.forget(wire) {
                    self.core.on_disconnected(connection, "closed by the other side", local);
                }
            }
            ClientArrival::Bytes(wire, bytes) => {
                if let Some(connection) = self.connections.get(&wire) {
                    self.core.on_bytes(*connection, &bytes, local);
                }
            }
        }
    }

    fn forget(&mut self, wire: WireId) -> Option<ConnectionId> {
        let connection = self.connections.remove(&wire)?;
        self.wires.remove(&connection);
        Some(connection)
    }

    fn execute_actions(&mut self, env: &mut ClientEnv<'_>) {
        while let Some(action) = self.core.poll_action() {
            match action {
                Action::Connect { connection, endpoint } => {
                    let to = Plan::node_index(&endpoint).expect("every endpoint is a node's address");
                    let wire = env.fabric.dial(Site::Client(self.index), to, Listener::Client);
                    self.wires.insert(connection, wire);
                    self.connections.insert(wire, connection);
                }
                Action::Send { connection, bytes } => {
                    if let Some(wire) = self.wires.get(&connection) {
                        env.checkers.on_sent(*wire, &bytes);
                        env.fabric.write(*wire, End::Dialer, bytes);
                    }
                }
                Action::Disconnect { connection } => {
                    if let Some(wire) = self.wires.remove(&connection) {
                        self.connections.remove(&wire);
                        env.checkers.on_disconnected(wire);
                        env.fabric.close(wire, End::Dialer);
                    }
                }
            }
        }
    }

    /// The time of the next poll.
    pub(super) fn next_deadline(&self, now: SimTime) -> Option<SimTime> {
        let core = self.core.deadline().and_then(|deadline| self.clock.time_of(deadline.0));
        let worker = self.worker.as_ref().map(|worker| worker.deadline(self.local_time(now)));
        let worker = worker.filter(|at| *at < Time::NEVER).and_then(|at| self.clock.time_of(at.0));
        [core, worker, self.driver.next_deadline()].into_iter().flatten().min()
    }

    /// The work that relies on a partition.
    pub(super) fn owners(&self, checkers: &Checkers, now: SimTime) -> Vec<Owner> {
        let worker = self.worker.as_ref().filter(|_| self.is_running);
        worker.map(|worker| worker.owners(&self.core, self.local_time(now), checkers)).unwrap_or_default()
    }

    /// The client's view of its sessions.
    pub(super) fn leases(&self, now: SimTime) -> Vec<(SessionKey, Lease)> {
        let now = self.clock.read(now);
        let known = self.driver.sessions().filter_map(|key| {
            let session = self.core.session_id(key)?;
            let safe_until = self.core.session_safe_until(key)?.0;
            Some((key, Lease { session, client: self.index, safe_until, now }))
        });
        known.collect()
    }

    /// The holds that the client considers valid, excluding revoked ones.
    pub(super) fn valid_holds(&self, checkers: &Checkers, now: SimTime) -> Vec<ClientHold> {
        if !self.is_running {
            return Vec::new();
        }
        let local = self.local_time(now);
        let is_revoked = |hold: &TaskHold| checkers.is_revoked(self.cell, hold.session, hold.token);
        let holds =
            self.driver.holds().filter(|hold| self.core.is_held(hold.call, local) && !is_revoked(hold));
        holds
            .map(|hold| ClientHold {
                resource: self.resource(&hold.name),
                holder: (self.index, self.incarnation, hold.call.0),
                mode: hold.mode,
                token: hold.token,
                fence: hold.fence,
                slot: hold.slot,
            })
            .chain(self.valid_leases(checkers, now))
            .collect()
    }

    /// Whether the hold from this incarnation and acquire call is valid and not revoked.
    pub(super) fn has_valid_hold(
        &self,
        checkers: &Checkers,
        incarnation: u64,
        call: u64,
        now: SimTime,
    ) -> bool {
        if self.valid_leases(checkers, now).any(|lease| lease.holder == (self.index, incarnation, call)) {
            return self.is_running;
        }
        let is_match = |hold: &&TaskHold| {
            hold.call == CallId(call) && !checkers.is_revoked(self.cell, hold.session, hold.token)
        };
        let mut holds = self.driver.holds().filter(is_match);
        self.is_running
            && self.incarnation == incarnation
            && holds.any(|hold| self.core.is_held(hold.call, self.local_time(now)))
    }

    /// Whether one of the client's tasks owns this hold.
    pub(super) fn claims(&self, (session, acquire_id): RequestKey) -> bool {
        let is_match =
            |hold: &TaskHold| hold.session == session && self.core.acquire_id(hold.call) == Some(acquire_id);
        self.is_running && self.driver.holds().any(is_match)
    }

    /// Checks that the client no longer relies on a session whose end has committed.
    pub(super) fn on_ended(
        &self,
        session: SessionId,
        now: SimTime,
        margin: SimTime,
        how: &str,
        checkers: &mut Checkers,
    ) {
        if !self.is_running {
            return;
        }
        for (_, lease) in self.leases(now) {
            if lease.session == session {
                checkers.record(expiry::on_ended(lease, margin, how));
            }
        }
    }

    /// Kills the process. Returns whether it was running.
    pub(super) fn crash(&mut self, fabric: &mut Fabric) -> bool {
        let was_running = std::mem::replace(&mut self.is_running, false);
        self.inbox.clear();
        fabric.close_all(Site::Client(self.index));
        was_running
    }

    /// Whether all requests, including cancels, have completed.
    pub(super) fn is_settled(&self) -> bool {
        let is_idle = self.driver.is_idle() && self.worker.as_ref().is_none_or(Worker::is_done);
        !self.is_running || is_idle && self.core.outstanding_total() == 0
    }

    pub(super) fn close_sessions(&mut self, env: &mut ClientEnv<'_>) {
        if !self.is_running {
            return;
        }
        for key in self.driver.sessions().collect::<Vec<_>>() {
            self.close_session(key, env);
        }
        self.handle_events(&[], env);
        self.execute_actions(env);
    }
}
