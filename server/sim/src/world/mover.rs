//! A client that locks, leases, reads and watches a few shared namespaces, and moves them between cells.
//!
//! It runs one production client core per cell, and the production route cache, which it sometimes forgets.

use std::collections::BTreeMap;

use lockstep_client_core::{
    AcquireOptions, Action, CallId, ClientConfig, ClientCore, Condition, ConnectionId, Event, Failure,
    LeaseCall, LeaseOperation, LeaseOptions, Outcome, Query, Routes, SessionKey, Time, WatchEvent, WatchId,
};
use lockstep_wire::lease::HoldOptions;
use lockstep_wire::request::Mode;
use lockstep_wire::route::NamespaceRequest;
use lockstep_wire::{CellId, FencingToken, Nonce, Revision, SessionId};

use super::checker::Checkers;
use super::client::{ClientArrival, ClientEnv};
use super::network::{End, Listener, Site, WireId};
use super::plan::Plan;
use super::schedule::{MS, SimTime};
use crate::random::{Purpose, SimRng};

pub(super) const NAMESPACES: [&str; 3] = ["roam", "roam-b", "visit"];
const STEP_INTERVAL_MEAN: SimTime = 30 * MS;
const CALLS_MAX: usize = 8;

/// A pending call, with what is needed to repeat it in another cell.
#[derive(Clone, Debug)]
enum Call {
    Acquire(AcquireOptions),
    Lease(LeaseCall),
    Query(String, Query),
}

impl Call {
    fn name(&self) -> &str {
        match self {
            Call::Acquire(AcquireOptions { name, .. })
            | Call::Lease(LeaseCall { name, .. })
            | Call::Query(name, _) => name,
        }
    }
}

/// Work that is scheduled for later.
#[derive(Debug)]
enum Task {
    Start(Call),
    Release(CellId, CallId),
    Watch(String),
}

#[derive(Debug)]
struct Consumer {
    cell: CellId,
    path: String,
    since: Revision,
    unconsumed_bytes: usize,
}

#[derive(Debug)]
pub(super) struct Mover {
    pub(super) index: usize,
    cells: u16,
    rng: SimRng,
    routes: Routes,
    cores: BTreeMap<CellId, ClientCore>,
    sessions: BTreeMap<CellId, SessionKey>,
    wires: BTreeMap<(CellId, ConnectionId), WireId>,
    calls: BTreeMap<(CellId, CallId), Call>,
    /// By due time and serial number.
    tasks: BTreeMap<(SimTime, u64), Task>,
    watches: BTreeMap<WatchId, Consumer>,
    serial: u64,
    next_step: SimTime,
    is_winding_down: bool,
    is_done: bool,
    pub(super) next_wake: Option<SimTime>,
}

impl Mover {
    pub(super) fn new(plan: &Plan, number: usize) -> Mover {
        let mut rng = SimRng::new(plan.seed, Purpose::Moves, 1 + number as u64);
        let new_core = |cell| {
            let endpoints = plan.endpoints();
            let mut config = ClientConfig::new(CellId(cell), endpoints, "mover", rng.next_u64());
            // Without a buffer, a watch pauses often, and resumes from an old cursor.
            config.watch_buffer_bytes = rng.one_of(&[0, config.watch_buffer_bytes]);
            (CellId(cell), ClientCore::new(config, Time(0)))
        };
        let cores = (0..plan.cells).map(new_core).collect();
        let watch = |(serial, namespace)| ((0, serial), Task::Watch(format!("/ls/{namespace}")));
        Mover {
            index: plan.mover_index(number),
            cells: plan.cells,
            rng,
            routes: Routes::new(plan.cells),
            cores,
            sessions: BTreeMap::new(),
            wires: BTreeMap::new(),
            calls: BTreeMap::new(),
            tasks: (0..).zip(NAMESPACES).map(watch).collect(),
            watches: BTreeMap::new(),
            serial: NAMESPACES.len() as u64,
            next_step: 0,
            is_winding_down: false,
            is_done: false,
            next_wake: None,
        }
    }

    /// Starts nothing new. Pending calls and watches keep following their namespaces.
    pub(super) fn wind_down(&mut self) {
        self.is_winding_down = true;
    }

    pub(super) fn pending_work(&self, checkers: &Checkers) -> Option<String> {
        let is_astray = |watch: &&Consumer| checkers.ownership.owner(&watch.path) != Some(watch.cell);
        let astray = self.watches.values().find(is_astray);
        let is_idle = self.calls.is_empty() && self.tasks.is_empty() && self.sessions.is_empty();
        let describe = || format!("client {} has {:?}, {:?}, {astray:?}", self.index, self.calls, self.tasks);
        (!self.is_done && (!is_idle || astray.is_some())).then(describe)
    }

    pub(super) fn stop(&mut self, env: &mut ClientEnv<'_>) {
        self.is_done = true;
        std::mem::take(&mut self.wires).into_values().for_each(|wire| env.fabric.close(wire, End::Dialer));
    }

    pub(super) fn next_deadline(&self, now: SimTime) -> Option<SimTime> {
        let cores = self.cores.values().filter_map(ClientCore::deadline).map(|at| at.0);
        let task = self.tasks.first_key_value().map(|((at, _), _)| *at);
        (!self.is_done).then(|| cores.chain(task).fold(self.next_step, u64::min).max(now + MS / 10))
    }

    pub(super) fn poll(&mut self, env: &mut ClientEnv<'_>) {
        if self.is_done {
            return;
        }
        let now = Time(env.fabric.now());
        if self.next_step <= now.0 {
            self.next_step = now.0 + self.rng.exponential(STEP_INTERVAL_MEAN);
            self.step(now);
        }
        while let Some(task) = self.tasks.first_entry().filter(|task| task.key().0 <= now.0) {
            match task.remove() {
                Task::Start(call) => self.start(call, now),
                Task::Release(cell, hold) => drop(self.core(cell).release(hold, now)),
                Task::Watch(path) => {
                    self.serial += 1;
                    let id = WatchId(self.serial);
                    let cell = self.routes.cell(&path);
                    self.core(cell).watch(id, &path, true, now);
                    self.watches.insert(id, Consumer { cell, path, since: Revision(0), unconsumed_bytes: 0 });
                }
            }
        }
        for cell in (0..self.cells).map(CellId) {
            self.core(cell).on_tick(now);
            self.poll_core(cell, env);
        }
    }

    pub(super) fn on_arrival(&mut self, arrival: ClientArrival, env: &mut ClientEnv<'_>) {
        use ClientArrival::{Bytes, Closed, Connected, Refused};
        let (Connected(wire) | Refused(wire) | Closed(wire) | Bytes(wire, _)) = &arrival;
        let Some((&(cell, connection), _)) = self.wires.iter().find(|(_, open)| *open == wire) else {
            return;
        };
        let now = Time(env.fabric.now());
        match arrival {
            Connected(_) => self.core(cell).on_connected(connection, now),
            Bytes(wire, bytes) => {
                env.checkers.on_received(wire, &bytes);
                self.core(cell).on_bytes(connection, &bytes, now);
            }
            Refused(wire) | Closed(wire) => {
                env.checkers.on_disconnected(wire);
                self.wires.remove(&(cell, connection));
                self.core(cell).on_disconnected(connection, "closed by the member", now);
            }
        }
        self.poll_core(cell, env);
    }

    fn core(&mut self, cell: CellId) -> &mut ClientCore {
        self.cores.get_mut(&cell).expect("there is a core for every cell")
    }

    fn later(&mut self, now: Time, mean: SimTime, task: Task) {
        self.serial += 1;
        self.tasks.insert((now.0 + self.rng.exponential(mean), self.serial), task);
    }

    fn step(&mut self, now: Time) {
        for (id, watch) in &mut self.watches {
            if self.is_winding_down || self.rng.percent(2) {
                let core = self.cores.get_mut(&watch.cell).expect("there is a core for every cell");
                core.on_consumed(*id, std::mem::take(&mut watch.unconsumed_bytes), now);
            }
        }
        if self.is_winding_down && self.calls.is_empty() && self.tasks.is_empty() {
            for (cell, session) in std::mem::take(&mut self.sessions) {
                self.core(cell).close_session(session, now);
            }
        }
        if self.is_winding_down || self.calls.len() >= CALLS_MAX {
            return;
        }
        let rng = &mut self.rng;
        let namespace = rng.one_of(&NAMESPACES).to_owned();
        let name = format!("/ls/{namespace}/{}", rng.below(3));
        let mode = rng.one_of(&[Mode::Exclusive, Mode::Exclusive, Mode::Shared, Mode::Permits(2)]);
        let wait_ms = rng.one_of(&[0, 100, 3_000, 3_000]);
        let timing = HoldOptions { min_hold_ms: if rng.percent(10) { 150 } else { 0 }, ..HoldOptions::NONE };
        let call = match rng.below(100) {
            0..2 => return self.routes = Routes::new(self.cells),
            2..14 => {
                let target = CellId(u16::try_from(rng.below(self.cells.into())).expect("a cell id fits"));
                let timeout_ms = rng.one_of(&[1, 100, 1_500, 1_500]);
                let is_dry_run = rng.percent(5);
                Call::Query(
                    name,
                    Query::Namespace(NamespaceRequest::Move { namespace, target, timeout_ms, is_dry_run }),
                )
            }
            14..18 => Call::Query(name, Query::Namespace(NamespaceRequest::Abort { namespace })),
            18..28 => Call::Query(name.clone(), Query::Lock { name }),
            28..34 => Call::Query(
                name.clone(),
                Query::Token { name, token: FencingToken(1), session: SessionId(0) },
            ),
            34..48 => {
                let options = LeaseOptions {
                    owner: "mover".to_owned(),
                    mode,
                    ttl_ms: 1_000,
                    wait_ms,
                    value: Vec::new(),
                    timing,
                };
                Call::Lease(LeaseCall {
                    name,
                    key: rng.bytes_16().to_vec(),
                    operation: LeaseOperation::Resume(options),
                })
            }
            _ => Call::Acquire(AcquireOptions { name, mode, wait_ms, value: Vec::new(), timing }),
        };
        self.start(call, now);
    }

    fn start(&mut self, call: Call, now: Time) {
        let cell = self.routes.cell(call.name());
        let nonce = Nonce(self.rng.bytes_16());
        let core = self.cores.get_mut(&cell).expect("there is a core for every cell");
        let id = match call.clone() {
            Call::Acquire(options) => {
                let session =
                    *self.sessions.entry(cell).or_insert_with(|| core.open_session(2_000, nonce, now).0);
                core.acquire(session, options, now)
            }
            Call::Lease(lease) => core.lease(lease, now),
            Call::Query(_, query) => core.query(query, now),
        };
        self.calls.insert((cell, id), call);
    }

    fn on_finished(&mut self, cell: CellId, id: CallId, outcome: Outcome, now: Time) {
        let hold_mean = self.rng.one_of(&[MS, 5 * MS, 5 * MS, 100 * MS]);
        match (self.calls.remove(&(cell, id)), outcome) {
            (Some(call), Outcome::Failed(Failure::Moved(route))) => {
                self.routes.learn(call.name(), route);
                self.later(now, 10 * MS, Task::Start(call));
            }
            (Some(Call::Acquire(_)), Outcome::Granted(_)) => {
                self.later(now, hold_mean, Task::Release(cell, id))
            }
            (Some(Call::Lease(lease)), Outcome::Leased(_)) if self.rng.percent(95) => {
                let operation = self.rng.percent(20).then_some(LeaseOperation::Renew { ttl_ms: 1_000 });
                let next = LeaseCall { operation: operation.unwrap_or(LeaseOperation::Release), ..lease };
                self.later(now, hold_mean, Task::Start(Call::Lease(next)));
            }
            (_, _) => {}
        }
    }

    fn poll_core(&mut self, cell: CellId, env: &mut ClientEnv<'_>) {
        let now = Time(env.fabric.now());
        while let Some(action) = self.core(cell).poll_action() {
            match action {
                Action::Connect { connection, endpoint } => {
                    let node = Plan::node_index(&endpoint).expect("every endpoint is a node's address");
                    let wire = env.fabric.dial(Site::Client(self.index), node, Listener::Client);
                    self.wires.insert((cell, connection), wire);
                }
                Action::Send { connection, bytes } => {
                    if let Some(wire) = self.wires.get(&(cell, connection)) {
                        env.checkers.on_sent(*wire, &bytes);
                        env.fabric.write(*wire, End::Dialer, bytes);
                    }
                }
                Action::Disconnect { connection } => {
                    if let Some(wire) = self.wires.remove(&(cell, connection)) {
                        env.checkers.on_disconnected(wire);
                        env.fabric.close(wire, End::Dialer);
                    }
                }
            }
        }
        while let Some(event) = self.core(cell).poll_event() {
            match event {
                Event::Finished { call, outcome } => self.on_finished(cell, call, outcome, now),
                Event::SessionChanged { session, condition: Condition::Ended(_) } => {
                    self.sessions.retain(|other, key| (*other, *key) != (cell, session));
                }
                _ => {}
            }
        }
        while let Some(event) = self.core(cell).poll_watch_event() {
            match event {
                WatchEvent::Batch(id, batch) => {
                    let watch = self.watches.get_mut(&id).expect("the watch has not ended");
                    let since = std::mem::replace(&mut watch.since, batch.revision);
                    watch.unconsumed_bytes += batch.size_bytes();
                    let resumed = (!batch.is_initial_state).then_some(since);
                    let verdict = env.checkers.ownership.on_read(cell, &watch.path, resumed, batch.revision);
                    env.checkers.record(verdict);
                    let verdict = env.checkers.cell(cell).changes.on_batch(&watch.path, true, since, &batch);
                    env.checkers.record(verdict);
                }
                WatchEvent::Failed(id, Failure::Moved(route)) => {
                    let path = self.watches.remove(&id).expect("a watch ends once").path;
                    self.routes.learn(&path, route);
                    self.later(now, 10 * MS, Task::Watch(path));
                }
                WatchEvent::Failed(_, failure) => panic!("a valid watch failed: {failure:?}"),
                WatchEvent::Progress(_) | WatchEvent::Stalled(_) => {}
            }
        }
    }
}
