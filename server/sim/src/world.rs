//! The simulated world: servers, clients, network, time and faults.
//!
//! Events run one at a time from a single schedule, so the same plan always produces the same events. The
//! checkers are up to date after every event.

mod adversary;
mod adversary_requests;
mod checker;
mod client;
mod client_events;
mod clock;
pub mod defect;
pub mod fault;
mod host;
mod injection;
mod lease;
mod liveness;
mod machine;
mod membership;
mod mover;
mod moves;
pub mod network;
mod node;
mod observation;
pub mod operator;
pub mod plan;
mod probe;
mod process;
mod proxies;
mod renewal;
mod restore;
pub mod schedule;
mod tap;
pub(crate) mod tenants;
mod timed;
pub mod trace;
mod upgrades;
mod watch_tap;
mod watcher;
mod workload;

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};

use lockstep_core::Time;
use lockstep_wal::disk::SegmentSequence;
use lockstep_wire::reply::EndReason;
use lockstep_wire::{CellId, Epoch, LogIndex};

use crate::mark::{Mark, Marks};
use crate::oracle::exclusion::{Write, check_client_holds};
use crate::oracle::leadership::Serving;
use crate::oracle::{NO_PANIC, Verdict, panic_message, violated};
use crate::random::{Purpose, RngStream};
use adversary::Adversary;
use checker::Checkers;
use client::{Client, ClientArrival, ClientEnv};
use clock::Clock;
use fault::{Fault, Nemesis};
use moves::Moves;
use network::{End, Fabric, Network, Site, WireId};
use node::Node;
use operator::Operator;
use plan::Plan;
use process::{Arrival, NodeEnv, Process};
use proxies::Proxies;
use schedule::{Event, MS, Schedule, SimTime};
use trace::{Trace, hash_bytes, hash_debug};
use watcher::Watcher;

/// Delay from an arrival to the iteration that handles it, in ns.
const LOOP_LATENCY: u64 = 8_000;
/// More events than this in one simulated second indicate a livelock.
const EVENTS_PER_SECOND_MAX: u64 = 3_000_000;

/// Statistics of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// Simulated time, in ns.
    pub duration: SimTime,
    /// Injected faults.
    pub faults: u64,
    /// Trace events.
    pub events: u64,
    /// Committed entries.
    pub entries: u64,
    /// Elections won.
    pub elections: u64,
    /// Writes accepted by the resources.
    pub writes: u64,
    /// Writes rejected for a stale fence.
    pub stale_writes: u64,
    /// Sessions that ended.
    pub sessions_ended: u64,
    /// Coverage marks.
    pub marks: Marks,
    /// The trace's hash.
    pub hash: u64,
}

/// A simulated cluster and its clients.
#[derive(Debug)]
pub struct World {
    plan: Plan,
    fabric: Fabric,
    checkers: Checkers,
    /// Shared by all cells and incremented by each restore.
    epoch: Epoch,
    nodes: Vec<Node>,
    /// Workload clients, followed by one probe per cell for the liveness phase.
    clients: Vec<Client>,
    /// Their client indexes follow those of `clients`.
    adversaries: Vec<Adversary>,
    /// Their client indexes follow those of `adversaries`.
    watchers: Vec<Watcher>,
    proxies: Proxies,
    nemesis: Nemesis,
    moves: Moves,
    upgrade_rng: RngStream,
    operator: Operator,
    faults_stopped: bool,
    /// Nodes that stay faulty during the liveness phase.
    unhealed: BTreeSet<usize>,
    is_winding_down: bool,
    /// Cells in which two nodes currently act as leader.
    contested: BTreeSet<CellId>,
    faults: u64,
    sessions_ended: u64,
    handled: u64,
    second: SimTime,
    handled_before: u64,
}

impl World {
    /// Creates a world and schedules the first start of its nodes.
    pub fn new(plan: Plan, trace: Trace) -> World {
        let network = Network::new(
            RngStream::new(plan.seed, Purpose::Network, 0),
            plan.latency_mean,
            plan.late_permille,
        );
        let mut fabric = Fabric { schedule: Schedule::default(), trace, network };
        let mut drifts = RngStream::new(plan.seed, Purpose::Plan, 1);
        let mut clock = || {
            let max = plan.drift_ppm_max;
            let drift = drifts.between(0, 2 * max).cast_signed() - max.cast_signed();
            Clock::new(drifts.below(1 << 40) + 1_000_000_000, drift)
        };
        let nodes: Vec<Node> =
            (0..plan.nodes_total()).map(|index| Node::new(&plan, index, clock())).collect();
        let clients: Vec<Client> = (0..plan.workload.clients)
            .map(|index| Client::new(&plan, (index, plan.cell_of(index)), 0, clock(), 0))
            .chain((0..plan.cells).map(|cell| probe::inactive_client(&plan, CellId(cell))))
            .collect();
        let mut nemesis = Nemesis::new(&plan);
        let adversary =
            |number| Adversary::new(&plan, plan.workload.clients + number, plan.adversary_index(number));
        let adversaries: Vec<Adversary> = (0..plan.adversaries).map(adversary).collect();
        for node in 0..plan.started() {
            let wait = if plan.start_mean > 0 { drifts.exponential(plan.start_mean) } else { 0 };
            fabric.schedule.at(node as u64 * MS + wait, Event::Fault(Fault::Start(node)));
        }
        let watcher =
            |number| Watcher::new(&plan, plan.workload.clients + number, plan.watcher_index(number));
        let watchers: Vec<Watcher> = (0..plan.watchers).map(watcher).collect();
        for client in (0..plan.proxies_index() + usize::from(plan.callers > 0))
            .chain((0..plan.movers).map(|it| plan.mover_index(it)))
        {
            fabric.schedule.at(0, Event::Wake { client });
        }
        if let Some(gap) = nemesis.next_delay(0) {
            fabric.schedule.at(gap, Event::Nemesis);
        }
        if plan.faults.upgrades {
            fabric.schedule.at(0, Event::Upgrade);
        }
        let mut operator = Operator::new(&plan);
        if let Some(gap) = operator.next_delay() {
            fabric.schedule.at(gap, Event::Operate);
        }
        World {
            checkers: Checkers::new(&plan, Epoch(0)),
            moves: Moves::new(&plan),
            upgrade_rng: RngStream::new(plan.seed, Purpose::Upgrades, 0),
            epoch: Epoch(0),
            proxies: Proxies::new(&plan),
            plan,
            fabric,
            nodes,
            clients,
            adversaries,
            watchers,
            nemesis,
            operator,
            faults_stopped: false,
            unhealed: BTreeSet::new(),
            is_winding_down: false,
            contested: BTreeSet::new(),
            faults: 0,
            sessions_ended: 0,
            handled: 0,
            second: 0,
            handled_before: 0,
        }
    }

    /// Runs the fault phase and the liveness phase, and returns the world and the first violation.
    ///
    /// A panic counts as a violation. After one, only the world's trace and summary are meaningful.
    pub fn run(plan: Plan, trace: Trace) -> (World, Verdict) {
        let fault_duration = plan.fault_duration;
        let mut world = World::new(plan, trace);
        let result = catch_unwind(AssertUnwindSafe(|| {
            world.run_for(fault_duration).and_then(|()| world.check_liveness())
        }));
        let verdict = result.unwrap_or_else(|panic| violated(NO_PANIC, panic_message(panic.as_ref())));
        (world, verdict)
    }

    /// Advances the simulation by `span` ns.
    ///
    /// # Errors
    ///
    /// Fails if a rule is violated.
    pub fn run_for(&mut self, span: SimTime) -> Verdict {
        let until = self.fabric.now() + span;
        while let Some(event) = self.fabric.schedule.poll(until) {
            self.handle(event);
            self.after_event();
            if let Some(violation) = self.checkers.violation() {
                return Err(violation.clone());
            }
        }
        Ok(())
    }

    /// The unpaused serving leader with the highest term.
    pub fn leader(&self, cell: CellId) -> Option<usize> {
        let serving = self.nodes.iter().filter(|node| !node.is_paused).filter_map(|node| {
            let raft = node.cell(cell)?.raft();
            (raft.is_leader() && raft.is_serving()).then_some((raft.term(), node.index))
        });
        serving.max().map(|(_, index)| index)
    }

    /// The serving leader with the highest term, even if paused.
    fn serving(&self, cell: CellId) -> Option<Serving> {
        let serving = self.nodes.iter().filter_map(|node| Some((node, node.cell(cell)?.raft())));
        let serving = serving.filter(|(_, raft)| raft.is_leader() && raft.is_serving());
        let (node, raft) = serving.max_by_key(|(_, raft)| raft.term())?;
        let is_leaving = node.process.as_ref().is_some_and(Process::is_stopping) || raft.is_transferring();
        let (confirmed, round) = raft.rounds();
        Some(Serving {
            node: Plan::node_id(node.index),
            term: raft.term(),
            committed: raft.committed(),
            last: raft.last_index(),
            confirmed,
            round,
            can_act: !node.is_stalled() && !is_leaving,
        })
    }

    /// Whether a node is running and considers itself the leader of `cell`.
    pub fn claims_to_lead(&self, node: usize, cell: CellId) -> bool {
        self.nodes[node].cell(cell).is_some_and(|cell| cell.raft().is_leader())
    }

    /// Whether the node's process is running.
    pub fn is_running(&self, node: usize) -> bool {
        self.nodes[node].process.is_some()
    }

    /// Number of elections won in all cells.
    pub fn elections(&self) -> usize {
        self.checkers.elections()
    }

    /// Whether the cell's leader is in the post-restore grace period.
    pub fn in_grace_period(&self, cell: CellId) -> bool {
        let leader = self.leader(cell).and_then(|leader| self.nodes[leader].cell(cell));
        leader.is_some_and(|cell| cell.table().in_grace_period())
    }

    /// A replica's applied index, or 0 if the node is down.
    pub fn applied(&self, node: usize, cell: CellId) -> LogIndex {
        self.nodes[node].cell(cell).map_or(LogIndex(0), |cell| cell.applied())
    }

    /// Number of live sessions on the cell's leader.
    pub fn live_sessions(&self, cell: CellId) -> usize {
        let leader = self.leader(cell).and_then(|leader| self.nodes[leader].cell(cell));
        leader.map_or(0, |cell| cell.table().sessions_len())
    }

    /// Number of leases on the cell's leader.
    pub fn leases(&self, cell: CellId) -> usize {
        let leader = self.leader(cell).and_then(|leader| self.nodes[leader].cell(cell));
        leader.map_or(0, |cell| cell.table().leases_len())
    }

    /// Client index and lock name of every hold that its client considers valid.
    pub fn held(&self) -> Vec<(usize, String)> {
        let now = self.fabric.now();
        let client_holds = self.clients.iter().flat_map(|client| client.valid_holds(&self.checkers, now));
        client_holds.map(|client_hold| (client_hold.holder.0, client_hold.resource.1)).collect()
    }

    /// A replica's term, or `None` if the node is down.
    pub fn term(&self, node: usize, cell: CellId) -> Option<u64> {
        Some(self.nodes[node].cell(cell)?.raft().term().0)
    }

    /// The segments on a node's disk, including preallocated and recyclable ones.
    pub fn segments(&mut self, node: usize) -> Vec<SegmentSequence> {
        self.nodes[node].machine.segments()
    }

    /// The current simulated time.
    pub fn now(&self) -> SimTime {
        self.fabric.now()
    }

    /// The trace lines, if they are kept.
    pub fn lines(&self) -> &[String] {
        self.fabric.trace.lines()
    }

    /// Statistics of the run so far.
    pub fn summary(&self) -> Summary {
        Summary {
            duration: self.fabric.now(),
            faults: self.faults,
            events: self.fabric.trace.events(),
            entries: self.checkers.entries,
            elections: self.checkers.elections() as u64,
            writes: self.checkers.resources.accepted,
            stale_writes: self.checkers.resources.rejected,
            sessions_ended: self.sessions_ended,
            marks: self.checkers.marks(),
            hash: self.fabric.trace.hash(),
        }
    }

    fn handle(&mut self, event: Event) {
        self.handled += 1;
        self.checkers.now = self.fabric.now();
        match event {
            Event::Arrive { wire, end, bytes } => self.on_arrive(wire, end, bytes),
            Event::Dial { wire } => self.on_dial(wire),
            Event::DialResult { wire, is_refused } => self.on_dial_result(wire, is_refused),
            Event::Closed { wire, end } => self.on_closed(wire, end),
            Event::DiskDone { node, incarnation, ticket } => {
                if let Some(completion) = self.nodes[node].on_disk_done(incarnation, ticket) {
                    let words = [
                        40,
                        node as u64,
                        completion.op.0,
                        hash_debug(&completion.result.as_ref().map(Vec::len)),
                    ];
                    self.fabric.trace.record(self.fabric.schedule.now(), &words, || {
                        let outcome = completion.result.as_ref().map(Vec::len);
                        format!("disk {node} op {} done: {outcome:?}", completion.op.0)
                    });
                    self.deliver_to_node(node, Arrival::Disk(completion));
                }
            }
            Event::Iteration { node } => {
                self.on_iteration(node);
                self.observe_leaders();
            }
            Event::Wake { client } => self.on_wake(client),
            Event::ResourceWrite(write) => self.on_resource_write(&write),
            Event::Unacknowledged { wire, end, since } => {
                if self.fabric.on_unacknowledged(wire, end, since) {
                    self.checkers.hit(Mark::HalfOpen);
                }
            }
            Event::Fault(fault) => {
                if self.should_inject(&fault) {
                    self.inject(&fault);
                }
            }
            Event::Nemesis => self.on_nemesis(),
            Event::Operate => self.on_operate(),
            Event::Upgrade => self.on_upgrade(),
            Event::Relay { node, cell, step } => self.on_relay(node, cell, &step),
        }
    }

    /// Must be called after anything that can change leadership.
    fn observe_leaders(&mut self) {
        let now = self.fabric.now();
        for cell in (0..self.plan.cells).map(CellId) {
            self.detect_two_leaders(cell);
            let serving = self.serving(cell);
            self.checkers.cell(cell).leadership.observe(now, serving);
        }
    }

    /// Hits the mark once per period with two leaders.
    fn detect_two_leaders(&mut self, cell: CellId) {
        let leads = |node: &&Node| {
            node.cell(cell).is_some_and(|cell| cell.raft().is_leader() && cell.raft().is_serving())
        };
        if self.nodes.iter().filter(leads).count() < 2 {
            self.contested.remove(&cell);
        } else if self.contested.insert(cell) {
            self.checkers.hit(Mark::TwoLeaders);
        }
    }

    fn after_event(&mut self) {
        let now = self.fabric.now();
        for end in std::mem::take(&mut self.checkers.session_ends) {
            self.sessions_ended += 1;
            let is_expired = end.reason == EndReason::Expired;
            let checkers = self.checkers.cell(end.cell);
            let verdict = checkers.lateness.on_ended(end.session, is_expired, &checkers.leadership);
            self.checkers.record(verdict);
            // The client of a revoked session may not have been notified yet.
            let is_revoked = end.reason == EndReason::Revoked;
            if !is_revoked {
                self.proxies.on_session_ended(end.cell, end.session, now, &mut self.checkers);
            }
            for client in self.clients.iter().filter(|client| client.cell == end.cell && !is_revoked) {
                client.on_ended(
                    end.session,
                    now,
                    client_events::describe_end(end.reason),
                    &mut self.checkers,
                );
            }
        }
        self.check_membership_changes();
        self.schedule_relays();
        if now / (1_000 * MS) != self.second {
            self.second = now / (1_000 * MS);
            let verdict = self.checkers.each_cell().try_for_each(|(_, checkers)| {
                checkers.lateness.check_all(&checkers.leadership)?;
                checkers.timers.check_all(&checkers.leadership)
            });
            self.checkers.record(verdict);
            if self.handled - self.handled_before > EVENTS_PER_SECOND_MAX {
                let count = self.handled - self.handled_before;
                self.checkers.record(violated("no livelock", format!("{count} events in a second")));
            }
            self.handled_before = self.handled;
        }
    }

    fn on_arrive(&mut self, wire: WireId, end: End, bytes: Vec<u8>) {
        if !self.fabric.is_deliverable(wire, end) {
            let site = self.fabric.network.site(wire, end);
            let is_up = match site {
                Some((Site::Node(node), _)) => !self.nodes[node].is_powered_off,
                Some((Site::Client(_), _)) | None => true,
            };
            self.fabric.on_undeliverable(wire, end, is_up);
            return;
        }
        let now = self.fabric.now();
        self.fabric.trace.record(now, &[11, wire.0, end as u64, hash_bytes(&bytes)], || {
            format!("wire {} {end:?} gets {} bytes", wire.0, bytes.len())
        });
        match self.fabric.network.site(wire, end) {
            Some((Site::Node(node), _)) => self.deliver_to_node(node, Arrival::Bytes { wire, bytes }),
            Some((Site::Client(client), _)) => {
                self.deliver_to_client(client, ClientArrival::Bytes(wire, bytes))
            }
            None => {}
        }
    }

    fn on_dial(&mut self, wire: WireId) {
        let Some((Site::Node(node), listener)) = self.fabric.network.site(wire, End::Acceptor) else {
            return;
        };
        if !self.fabric.network.is_open(wire, End::Dialer) {
            return;
        }
        if node >= self.nodes.len() {
            // The target does not exist, so the dial times out.
            return;
        }
        let process = self.nodes[node].process.as_ref();
        let is_listening = process.is_some_and(|process| process.host_state.is_accepting);
        if is_listening {
            self.fabric.complete_dial(wire, true);
            self.deliver_to_node(node, Arrival::Accepted { wire, listener });
        } else if !self.nodes[node].is_powered_off {
            self.fabric.complete_dial(wire, false);
        }
    }

    fn on_dial_result(&mut self, wire: WireId, is_refused: bool) {
        if !self.fabric.network.is_open(wire, End::Dialer) {
            return;
        }
        let Some((site, _)) = self.fabric.network.site(wire, End::Dialer) else { return };
        self.fabric.trace.record(self.fabric.schedule.now(), &[12, wire.0, u64::from(is_refused)], || {
            format!(
                "wire {} from {site:?} {}",
                wire.0,
                if is_refused { "is refused" } else { "is connected" }
            )
        });
        if is_refused {
            self.fabric.on_closed(wire, End::Dialer);
        }
        match (site, is_refused) {
            (Site::Node(node), false) => self.deliver_to_node(node, Arrival::Connected { wire }),
            (Site::Node(node), true) => self.deliver_to_node(node, Arrival::Refused { wire }),
            (Site::Client(client), false) => self.deliver_to_client(client, ClientArrival::Connected(wire)),
            (Site::Client(client), true) => self.deliver_to_client(client, ClientArrival::Refused(wire)),
        }
    }

    fn on_closed(&mut self, wire: WireId, end: End) {
        if !self.fabric.network.is_open(wire, end) {
            return;
        }
        let Some((site, _)) = self.fabric.network.site(wire, end) else { return };
        self.fabric.trace.record(self.fabric.schedule.now(), &[13, wire.0, end as u64], || {
            format!("wire {} is closed at {site:?}", wire.0)
        });
        self.fabric.on_closed(wire, end);
        match site {
            Site::Node(node) => self.deliver_to_node(node, Arrival::Closed { wire }),
            Site::Client(client) => self.deliver_to_client(client, ClientArrival::Closed(wire)),
        }
    }

    /// Queues input for the node's next iteration.
    fn deliver_to_node(&mut self, node: usize, arrival: Arrival) {
        let now = self.fabric.now();
        let clock = Time(self.nodes[node].clock.read(now));
        if let Some(process) = &mut self.nodes[node].process {
            process.enqueue(arrival, clock);
            let at = now + LOOP_LATENCY;
            self.nodes[node].schedule_iteration(at, &mut self.fabric.schedule);
        }
    }

    fn deliver_to_client(&mut self, client: usize, arrival: ClientArrival) {
        if let Some(mover) = self.mover_number(client) {
            return self.poll_mover(mover, Some(arrival));
        }
        let mut env = ClientEnv { fabric: &mut self.fabric, checkers: &mut self.checkers };
        match client.checked_sub(self.clients.len()) {
            _ if client == self.plan.proxies_index() => {
                self.proxies.on_arrival(arrival, &mut env);
                self.poll_proxies();
            }
            Some(other) if other >= self.adversaries.len() => {
                let watcher = other - self.adversaries.len();
                self.watchers[watcher].on_arrival(arrival, &mut env);
                self.schedule_watcher(watcher);
            }
            Some(adversary) => {
                self.adversaries[adversary].on_arrival(arrival, &mut env);
                self.schedule_adversary(adversary);
            }
            None => {
                self.clients[client].on_arrival(arrival, &mut env);
                self.after_client(client);
            }
        }
    }

    fn on_wake(&mut self, client: usize) {
        if let Some(mover) = self.mover_number(client) {
            return self.poll_mover(mover, None);
        }
        let now = self.fabric.now();
        if client == self.plan.proxies_index() {
            return self.on_proxies_wake();
        }
        if let Some(adversary) = client.checked_sub(self.clients.len()) {
            return match adversary.checked_sub(self.adversaries.len()) {
                Some(watcher) => self.on_watcher_wake(watcher),
                None => self.on_adversary_wake(adversary),
            };
        }
        let state = &mut self.clients[client];
        if state.next_wake.is_some_and(|at| at > now) {
            return;
        }
        state.next_wake = None;
        let mut env = ClientEnv { fabric: &mut self.fabric, checkers: &mut self.checkers };
        state.poll(&mut env);
        self.after_client(client);
    }

    fn after_client(&mut self, client: usize) {
        let now = self.fabric.now();
        let state = &mut self.clients[client];
        if state.is_running
            && !state.is_paused
            && let Some(due) = state.next_deadline()
        {
            let at = due.max(now + 1_000);
            if state.next_wake.is_none_or(|wake| at < wake) {
                state.next_wake = Some(at);
                self.fabric.schedule.at(at, Event::Wake { client });
            }
        }
        self.check_client_holds(client);
    }

    fn on_adversary_wake(&mut self, adversary: usize) {
        let state = &mut self.adversaries[adversary];
        if state.next_wake.is_some_and(|at| at > self.fabric.now()) {
            return;
        }
        state.next_wake = None;
        let mut env = ClientEnv { fabric: &mut self.fabric, checkers: &mut self.checkers };
        state.poll(&mut env);
        self.schedule_adversary(adversary);
    }

    fn on_watcher_wake(&mut self, watcher: usize) {
        let state = &mut self.watchers[watcher];
        if state.next_wake.is_some_and(|at| at > self.fabric.now()) {
            return;
        }
        state.next_wake = None;
        let mut env = ClientEnv { fabric: &mut self.fabric, checkers: &mut self.checkers };
        state.poll(&mut env);
        self.schedule_watcher(watcher);
    }

    fn schedule_watcher(&mut self, watcher: usize) {
        let state = &mut self.watchers[watcher];
        if let Some(at) = state.next_deadline(self.fabric.now())
            && state.next_wake.is_none_or(|wake| at < wake)
        {
            state.next_wake = Some(at);
            let client = self.clients.len() + self.adversaries.len() + watcher;
            self.fabric.schedule.at(at, Event::Wake { client });
        }
    }

    fn schedule_adversary(&mut self, adversary: usize) {
        let state = &mut self.adversaries[adversary];
        if let Some(at) = state.next_deadline(self.fabric.now())
            && state.next_wake.is_none_or(|wake| at < wake)
        {
            state.next_wake = Some(at);
            self.fabric.schedule.at(at, Event::Wake { client: self.clients.len() + adversary });
        }
    }

    /// Checks mutual exclusion if this client may have gained a valid hold.
    fn check_client_holds(&mut self, client: usize) {
        if self.clients[client].driver.take_holds_changed() {
            self.check_all_holds();
        }
    }

    fn check_all_holds(&mut self) {
        let now = self.fabric.now();
        let client_holds = self.clients.iter().flat_map(|it| it.valid_holds(&self.checkers, now));
        let client_holds: Vec<_> =
            client_holds.chain(self.proxies.valid_holds(&self.checkers, now)).collect();
        self.checkers.record(check_client_holds(&client_holds));
    }

    fn on_resource_write(&mut self, write: &Write) {
        let now = self.fabric.now();
        let (client, incarnation, call) = write.holder;
        let is_valid = self.clients[client].has_valid_hold(&self.checkers, (incarnation, call), now);
        let words = [50, client as u64, call, hash_debug(write), u64::from(is_valid)];
        self.fabric.trace.record(now, &words, || format!("{write:?} valid hold: {is_valid}"));
        match self.checkers.resources.on_write(write, is_valid) {
            Ok(_) => {}
            Err(violation) => self.checkers.record(Err(violation)),
        }
    }

    fn on_iteration(&mut self, node: usize) {
        let now = self.fabric.now();
        let state = &mut self.nodes[node];
        if !state.take_due_iteration(now) {
            return;
        }
        let start = state.take_iteration_start(now);
        self.checkers.on_iteration(start.at);
        let Some(process) = &mut state.process else { return };
        let mut env =
            NodeEnv { fabric: &mut self.fabric, checkers: &mut self.checkers, machine: &mut state.machine };
        let end = process.run_iteration(start, &mut env);
        if end.has_exited {
            self.end_process(node);
            return;
        }
        let due = state.clock.time_of(end.deadline.0);
        let soonest = now + LOOP_LATENCY;
        let next = if end.is_unfinished { Some(soonest) } else { due.map(|due| due.max(soonest)) };
        if let Some(next) = next {
            state.schedule_iteration(next, &mut self.fabric.schedule);
        }
    }
}
