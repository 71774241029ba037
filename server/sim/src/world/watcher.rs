//! A client that multiplexes several watches over the production client core. It replaces watches, consumes
//! batches late and loses its connections. Every batch is checked against the committed log.

use std::collections::BTreeMap;

use lockstep_client_core::{Action, ClientConfig, ClientCore, ConnectionId, Time, WatchEvent, WatchId};
use lockstep_wire::{CellId, Revision};

use super::client::{ClientArrival, ClientEnv};
use super::network::{End, Listener, Site, WireId};
use super::plan::{Names, Plan};
use super::schedule::{MS, SimTime};
use crate::mark::Mark;
use crate::random::{Purpose, SimRng};

const WATCHES: usize = 3;
const STEP_INTERVAL_MEAN: SimTime = 400 * MS;

#[derive(Debug)]
struct Consumer {
    id: WatchId,
    path: String,
    is_prefix: bool,
    /// Revision of the last batch. Tracked apart from the core, to detect a resume at the wrong revision.
    since: Revision,
    unconsumed_bytes: usize,
}

#[derive(Debug)]
pub(super) struct Watcher {
    index: usize,
    cell: CellId,
    names: Names,
    rng: SimRng,
    core: ClientCore,
    consumers: Vec<Consumer>,
    watches_started: u64,
    wires: BTreeMap<ConnectionId, WireId>,
    /// The connection that delivered the last batch.
    pub(super) batch_wire: Option<WireId>,
    next_step: SimTime,
    is_done: bool,
    pub(super) next_wake: Option<SimTime>,
}

impl Watcher {
    /// `index` is the client index on the network.
    pub(super) fn new(plan: &Plan, number: usize, index: usize) -> Watcher {
        let cell = plan.cell_of(number);
        let mut rng = SimRng::new(plan.seed, Purpose::Watching, number as u64);
        let endpoints = plan.endpoints();
        let mut config = ClientConfig::new(cell, endpoints, "watcher", rng.next_u64());
        config.watch_buffer_bytes = rng.one_of(&[0, 4_096, config.watch_buffer_bytes]);
        Watcher {
            index,
            cell,
            names: plan.names(cell),
            rng,
            core: ClientCore::new(config, Time(0)),
            consumers: Vec::new(),
            watches_started: 0,
            wires: BTreeMap::new(),
            batch_wire: None,
            next_step: 0,
            is_done: false,
            next_wake: None,
        }
    }

    pub(super) fn stop(&mut self, env: &mut ClientEnv<'_>) {
        self.is_done = true;
        self.disconnect(env);
    }

    pub(super) fn next_deadline(&self, now: SimTime) -> Option<SimTime> {
        let core = self.core.deadline().unwrap_or(Time::NEVER);
        (!self.is_done).then(|| self.next_step.min(core.0).max(now + MS))
    }

    pub(super) fn poll(&mut self, env: &mut ClientEnv<'_>) {
        if self.is_done {
            return;
        }
        let now = env.fabric.now();
        if self.next_step <= now {
            self.next_step = now + self.rng.exponential(STEP_INTERVAL_MEAN);
            self.step(env);
        }
        self.core.on_tick(Time(now));
        self.poll_core(None, env);
    }

    pub(super) fn on_arrival(&mut self, arrival: ClientArrival, env: &mut ClientEnv<'_>) {
        use ClientArrival::{Bytes, Closed, Connected, Refused};
        let (Connected(wire) | Refused(wire) | Closed(wire) | Bytes(wire, _)) = &arrival;
        let Some((&connection, &wire)) = self.wires.iter().find(|(_, open)| *open == wire) else { return };
        let now = Time(env.fabric.now());
        match arrival {
            Connected(_) => self.core.on_connected(connection, now),
            Bytes(_, bytes) => self.core.on_bytes(connection, &bytes, now),
            Refused(_) | Closed(_) => {
                self.wires.remove(&connection);
                self.core.on_disconnected(connection, "closed by the member", now);
            }
        }
        self.poll_core(Some(wire), env);
    }

    fn step(&mut self, env: &mut ClientEnv<'_>) {
        let now = Time(env.fabric.now());
        if self.rng.percent(10) {
            self.disconnect(env);
        }
        if !self.consumers.is_empty() && self.rng.percent(15) {
            let dropped = self.consumers.swap_remove(self.rng.index(WATCHES));
            self.core.unwatch(dropped.id, now);
        }
        while self.consumers.len() < WATCHES {
            self.watches_started += 1;
            let id = WatchId(self.watches_started);
            // A prefix without locks detects batches that reach the wrong watch.
            let (path, is_prefix) = match self.rng.below(6) {
                0 => (format!("/ls/{}/unused", self.names.namespace), true),
                1 | 2 => (self.names.name(self.rng.index(2)), self.rng.percent(50)),
                _ => (format!("/ls/{}", self.names.namespace), true),
            };
            self.core.watch(id, &path, is_prefix, now);
            self.consumers.push(Consumer { id, path, is_prefix, since: Revision(0), unconsumed_bytes: 0 });
        }
        for consumer in self.consumers.iter_mut().filter(|_| self.rng.percent(60)) {
            self.core.on_consumed(consumer.id, std::mem::take(&mut consumer.unconsumed_bytes), now);
        }
    }

    fn disconnect(&mut self, env: &mut ClientEnv<'_>) {
        for (connection, wire) in std::mem::take(&mut self.wires) {
            env.fabric.close(wire, End::Dialer);
            self.core.on_disconnected(connection, "connection reset", Time(env.fabric.now()));
        }
    }

    /// `source` is the connection whose input the core has just handled.
    fn poll_core(&mut self, source: Option<WireId>, env: &mut ClientEnv<'_>) {
        while let Some(action) = self.core.poll_action() {
            match action {
                Action::Connect { connection, endpoint } => {
                    let node = Plan::node_index(&endpoint).expect("every endpoint is a node's address");
                    self.wires.insert(
                        connection,
                        env.fabric.dial(Site::Client(self.index), node, Listener::Client),
                    );
                }
                Action::Send { connection, bytes } => {
                    env.fabric.write(self.wires[&connection], End::Dialer, bytes)
                }
                Action::Disconnect { connection } => {
                    if let Some(wire) = self.wires.remove(&connection) {
                        env.fabric.close(wire, End::Dialer);
                    }
                }
            }
        }
        while self.core.poll_event().is_some() {}
        while let Some(event) = self.core.poll_watch_event() {
            let (id, batch) = match event {
                WatchEvent::Batch(id, batch) => (id, batch),
                WatchEvent::Failed(_, failure) => panic!("a valid watch failed: {failure:?}"),
                WatchEvent::Progress(_) | WatchEvent::Stalled(_) => continue,
            };
            self.batch_wire = source.or(self.batch_wire);
            let consumer =
                self.consumers.iter_mut().find(|it| it.id == id).expect("the watch was not dropped");
            let since = std::mem::replace(&mut consumer.since, batch.revision);
            consumer.unconsumed_bytes += batch.size_bytes();
            env.checkers.hit(if batch.is_initial_state { Mark::StateWatched } else { Mark::ChangesWatched });
            let verdict = env.checkers.cell(self.cell).changes.on_batch(
                &consumer.path,
                consumer.is_prefix,
                since,
                &batch,
            );
            env.checkers.record(verdict);
        }
    }
}
