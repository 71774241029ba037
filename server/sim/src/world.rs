//! The simulated world: servers, clients, network, time and faults.
//!
//! Events run one at a time from a single schedule, so the same plan always produces the same events. The
//! checkers are up to date after every event.

mod adversary;
mod adversary_requests;
pub mod backpressure;
mod checker;
mod client;
mod client_events;
mod clock;
pub mod defect;
mod dispatch;
pub mod failover;
pub mod fault;
mod groups;
mod handshakes;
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
mod pool;
mod probe;
mod process;
mod promises;
mod proxies;
mod renewal;
mod restore;
pub mod schedule;
mod shard_io;
mod sockets;
pub mod storm;
mod tap;
pub(crate) mod tenants;
mod timed;
pub mod trace;
mod upgrades;
mod wall_clock;
mod watch_tap;
mod watcher;
mod workload;

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};

use lockstep_core::table::Table;
use lockstep_wal::disk::SegmentSequence;
use lockstep_wire::{CellId, CellSet, Epoch, LogIndex};

use crate::mark::Marks;
use crate::oracle::leadership::Serving;
use crate::oracle::{NO_PANIC, Verdict, panic_message, violated};
use crate::random::{Purpose, SimRng};
use adversary::Adversary;
use backpressure::Flooder;
use checker::Checkers;
use client::Client;
use clock::Clock;
use fault::{Fault, Nemesis};
use groups::Groups;
use handshakes::Handshakes;
use moves::Moves;
use network::{Fabric, Network};
use node::Node;
use operator::Operator;
use plan::Plan;
use process::Process;
use proxies::Proxies;
use schedule::{Event, MS, Schedule, SimTime};
use trace::Trace;
use watcher::Watcher;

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
    flooders: Vec<Flooder>,
    proxies: Proxies,
    handshakes: Handshakes,
    nemesis: Nemesis,
    moves: Moves,
    groups: Groups,
    upgrade_rng: SimRng,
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
            SimRng::new(plan.seed, Purpose::Network, 0),
            plan.latency_mean,
            plan.late_permille,
            plan.backpressure.send_buffer_bytes,
        );
        let mut fabric = Fabric { schedule: Schedule::default(), trace, network };
        let mut drifts = SimRng::new(plan.seed, Purpose::Plan, 1);
        let mut clock = || {
            let max = plan.drift_ppm_max;
            let drift = drifts.between(0, 2 * max).cast_signed() - max.cast_signed();
            Clock::new(drifts.below(1 << 40) + 1_000_000_000, drift)
        };
        let nodes: Vec<Node> =
            (0..plan.nodes_total()).map(|index| Node::new(&plan, index, clock())).collect();
        let clients: Vec<Client> = (0..plan.workload.clients)
            .map(|index| Client::new(&plan, index, plan.cell_of(index), plan.endpoints(), 0, clock(), 0))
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
            groups: Groups::new(&plan),
            upgrade_rng: SimRng::new(plan.seed, Purpose::Upgrades, 0),
            epoch: Epoch(0),
            flooders: (0..plan.flooders).map(|number| Flooder::new(&plan, number, &mut fabric)).collect(),
            proxies: Proxies::new(&plan),
            plan,
            fabric,
            nodes,
            clients,
            adversaries,
            watchers,
            handshakes: Handshakes::default(),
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
        let (confirmed, round) = raft.rounds()?;
        Some(Serving {
            node: Plan::node_id(node.index),
            term: raft.term(),
            applied: node.cell(cell)?.applied(),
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

    /// The cells that a node is running.
    pub fn hosted(&self, node: usize) -> CellSet {
        self.nodes[node].process.as_ref().map(Process::cell_set).unwrap_or_default()
    }

    /// Number of elections won in all cells.
    pub fn elections(&self) -> usize {
        self.checkers.elections()
    }

    /// Whether the cell's leader has a namespace in its post-restore grace period.
    pub fn in_grace_period(&self, cell: CellId) -> bool {
        let leader = self.leader(cell).and_then(|leader| self.nodes[leader].cell(cell));
        leader.is_some_and(|cell| cell.table().in_grace_period())
    }

    /// The committed state of each cell.
    pub fn tables(&self) -> impl Iterator<Item = &Table> {
        self.checkers.each_cell().map(|(_, checkers)| checkers.table())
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
}
