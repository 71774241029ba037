//! Scenarios that bound the failover gap when a leader's machine goes silent, in an otherwise healthy
//! cluster.
//!
//! Each seed draws the cluster's size, latencies and timing, and the kinds of fault. The progress of clients
//! and proxies is read from the `tap` module, so the checks do not depend on how a link fails over.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_wire::{CellId, Term};

use super::World;
use super::fault::{Cuts, Fault, cut_both};
use super::network::{End, Site, WireId};
use super::plan::Plan;
use super::schedule::{MS, SimTime};
use super::trace::Trace;
use crate::oracle::{Verdict, Violation, violated};
use crate::random::{Purpose, SimRng};

/// Checked by [`silent_leader`].
const GAP: &str = "clients leave a silent leader soon after the minimum election timeout";
/// Checked by [`slow_leader`].
const SLOW_LEADER: &str = "a slow leader keeps its term and its connections";
/// Checked by [`one_fault`].
const KEEPS_LOCKS: &str = "a fault of one member or path costs no lock (partial-faults.md)";
const WRITES_RESUME: &str = "a cell commits again within 5 s of one member's fault (partial-faults.md)";

const CELL: CellId = CellId(0);
const ROUNDS: usize = 3;
/// The default and the fast setting: heartbeat interval, and minimum and maximum election timeout.
const TIMINGS_MS: [(u64, u64, u64); 2] = [(50, 250, 1_000), (20, 100, 1_000)];
/// Makes the silence timeout 2.5 s, so that it cannot explain a failover.
const TTL_MS: u32 = 10_000;
/// The mean delay of a slow disk, which is far below the time after which a leader considers it hung.
const SLOW_WRITE: SimTime = 100 * MS;
/// Time for a node to rejoin, and for the clients to connect.
const SETTLE: SimTime = 1_000 * MS;
/// The silence after which a watch expects input, because members report progress every 5 s.
const WATCH_SILENCE: SimTime = 6_000 * MS;
/// The part of the margin that is spent in timers: the followers' ranks, and repeated pre-votes.
const MARGIN_FIXED: SimTime = 40 * MS;
/// An election, a reconnect, a new stream and a write take about 20 messages and 4 disk writes in sequence.
/// The margin allows twice their mean.
const MARGIN_MESSAGES: u64 = 40;
const MARGIN_DISK_WRITES: u64 = 8;

/// A process with its own links to the cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Sender {
    Client(usize),
    Proxy(usize),
}

/// Freezes, isolates or powers off the leader. A write that it leaves unanswered must get a reply from
/// another node within the minimum election timeout plus a margin. By then the sender's other links, which
/// serve leases and watches, must have left too. A client that only watches must leave once a progress report
/// is overdue.
///
/// # Errors
/// Returns the first violation of any rule.
pub fn silent_leader(mut plan: Plan) -> Verdict {
    plan.preferring_clients = 1;
    let mut rng = SimRng::new(plan.seed, Purpose::Fault, 50);
    let mut world = quiet_world(busy_plan(plan, &mut rng));
    for round in 1..=ROUNDS {
        let node = world.await_leader(&mut rng)?;
        let cuts = world.links_of(node, (0..world.plan.nodes).map(Site::Node).chain(world.client_sites()));
        let (fault, recovery) = match rng.below(3) {
            0 => (Fault::Pause { node, stops_clock: rng.percent(50) }, Fault::Resume(node)),
            1 => (Fault::Cut(cuts.clone()), Fault::Heal(cuts)),
            _ => (Fault::PowerLoss(node), Fault::Start(node)),
        };
        let watches: Vec<WireId> = world.watchers.iter().filter_map(|watcher| watcher.batch_wire).collect();
        let watch_deadline = world.now() + WATCH_SILENCE + world.gap_limit();
        let term = world.term(node, CELL).map(Term);
        world.inject(&fault);
        world.check_gaps(node, term)?;
        // This takes long, so one round has to suffice.
        if round == ROUNDS && watches.iter().any(|wire| world.leads_to(*wire, node)) {
            world.run_for(watch_deadline - world.now())?;
            if watches.iter().any(|wire| world.leads_to(*wire, node)) {
                return violated(GAP, format!("a watcher still waits for node {node}"));
            }
        }
        world.inject(&recovery);
    }
    Ok(())
}

/// Pauses the leader for less than the election timeout, or slows all disks for longer than that.
/// Neither may cause an election, or close a connection that the leader serves.
///
/// # Errors
/// Returns the first violation of any rule.
pub fn slow_leader(plan: Plan) -> Verdict {
    let mut rng = SimRng::new(plan.seed, Purpose::Fault, 51);
    let mut world = quiet_world(busy_plan(plan, &mut rng));
    let (heartbeat_ms, election_ms_min, _) = world.plan.timing_ms;
    for _ in 0..ROUNDS {
        let node = world.await_leader(&mut rng)?;
        let term = world.term(node, CELL);
        let served = world.served_wires();
        let (fault, span) = if rng.percent(50) {
            // The followers may have waited for a heartbeat interval already.
            let span = (election_ms_min - heartbeat_ms) * MS - MARGIN_MESSAGES / 2 * world.plan.latency_mean;
            world.inject(&Fault::Pause { node, stops_clock: false });
            ("a pause", span - MS)
        } else {
            let span = 3 * election_ms_min * MS;
            (0..world.plan.nodes).for_each(|node| {
                world.inject(&Fault::SlowDisk(node, span, SLOW_WRITE));
            });
            ("slow disks", span)
        };
        world.run_for(span)?;
        world.inject(&Fault::Resume(node));
        world.run_for(election_ms_min * MS)?;
        if (world.leader(CELL), world.term(node, CELL)) != (Some(node), term) {
            return violated(SLOW_LEADER, format!("node {node} was replaced after {span} ns of {fault}"));
        }
        if let Some((sender, wire)) = served.difference(&world.served_wires()).next() {
            return violated(SLOW_LEADER, format!("{sender:?} closed {wire:?} after {span} ns of {fault}"));
        }
    }
    Ok(())
}

/// Breaks one member or path for longer than a TTL: in one direction or both, and for all packets or only for
/// large ones. No client may pass its deadline, and writes must resume. Any 32 consecutive seeds cover each
/// fault, on a leader and on a follower, with busy and with idle clients.
///
/// # Errors
/// Returns the first violation of any rule.
pub fn one_fault(plan: Plan) -> Verdict {
    let seed = plan.seed;
    let ttl = SimTime::from(TTL_MS) * MS;
    let mut rng = SimRng::new(seed, Purpose::Fault, 53);
    let mut plan = busy_plan(plan, &mut rng);
    // The longest name makes appends and replies large.
    plan.workload.has_edge_case_names = true;
    plan.workload.think_mean = 400 * MS;
    if seed % 2 == 1 {
        plan.workload.clients = 12;
        plan.workload.tasks = 1;
        plan.workload.think_mean = ttl;
        plan.workload.hold_mean = ttl;
    }
    let mut world = quiet_world(plan);
    world.run_for(ttl / 6 + rng.below(ttl / 3))?;
    let leader = world.await_leader(&mut rng)?;
    let follower = (leader + 1 + rng.index(world.plan.nodes - 1)) % world.plan.nodes;
    let node = if seed / 2 % 2 == 1 { follower } else { leader };
    let path = world.links_of(leader, [Site::Node(follower)].into_iter());
    let all = world.links_of(node, (0..world.plan.nodes).map(Site::Node).chain(world.client_sites()));
    let (output, input) = all.into_iter().partition(|(from, _)| *from == Site::Node(node));
    let others = (0..world.plan.nodes).filter(|other| *other != node);
    let fault = match seed / 4 % 8 {
        0 => Fault::Cut(input),
        1 => Fault::Cut(output),
        2 => Fault::Cut(path),
        3 => Fault::MtuBlackHole(input, 2 * ttl),
        4 => Fault::MtuBlackHole(output, 2 * ttl),
        5 => Fault::MtuBlackHole(path, 2 * ttl),
        6 => Fault::Cut(world.links_of(node, world.client_sites())),
        _ => Fault::Cut(others.flat_map(|other| world.links_of(other, world.client_sites())).collect()),
    };
    world.inject(&fault);
    let start = world.now();
    while world.now() < start + ttl + SETTLE {
        world.run_for(50 * MS)?;
        let mut leases = world.clients.iter().flat_map(|client| client.leases(world.now()));
        if let Some((_, lease)) = leases.find(|(_, lease)| lease.now >= lease.safe_until) {
            return violated(KEEPS_LOCKS, format!("client {} is in jeopardy", lease.client));
        }
    }
    let stalled = world.checkers.cell(CELL).leadership.leaderless_since(start);
    if stalled > ttl / 2 {
        return violated(WRITES_RESUME, format!("the cell could not commit for {stalled} ns"));
    }
    let is_stuck =
        |wire| world.checkers.tap.oldest_unanswered_write(wire).is_some_and(|at| at + ttl / 2 < world.now());
    match world.wires().find(|(_, wire)| is_stuck(*wire)) {
        Some((sender, _)) => violated(WRITES_RESUME, format!("{sender:?} still waits for a reply")),
        None => Ok(()),
    }
}

/// A healthy cluster whose clients and proxies write several times per election timeout.
fn busy_plan(mut plan: Plan, rng: &mut SimRng) -> Plan {
    plan.nodes = rng.one_of(&[3, 5]);
    plan.latency_mean = rng.one_of(&[20_000, 100_000, 500_000]);
    plan.disk_latency_mean = rng.one_of(&[100_000, 300_000, 2 * MS]);
    plan.timing_ms = rng.one_of(&TIMINGS_MS);
    plan.callers = 3;
    plan.watchers = 2;
    let workload = &mut plan.workload;
    workload.clients = 3;
    workload.names = 20;
    workload.ttl_ms = (TTL_MS, TTL_MS);
    workload.think_mean = 100 * MS;
    workload.hold_mean = 30 * MS;
    workload.lease_percent = rng.one_of(&[0, 30, 100]);
    // An abandoned write is not sent again, so it would never get a reply.
    workload.cancel_percent = 0;
    workload.close_percent = 0;
    plan
}

fn quiet_world(plan: Plan) -> World {
    let mut world = World::new(plan, Trace::silent());
    world.proxies.stop_faults();
    world
}

impl World {
    /// Runs until a random point of the heartbeat interval, and returns the leader.
    fn await_leader(&mut self, rng: &mut SimRng) -> Result<usize, Violation> {
        self.run_for(SETTLE + rng.below(self.plan.timing_ms.0 * MS))?;
        self.leader(CELL).map_or_else(|| violated(GAP, "a healthy cell has no leader".to_owned()), Ok)
    }

    fn client_sites(&self) -> impl Iterator<Item = Site> + use<> {
        (0..=self.plan.proxies_index()).map(Site::Client)
    }

    fn links_of(&self, node: usize, others: impl Iterator<Item = Site>) -> Cuts {
        let mut cuts = Cuts::new();
        for other in others.filter(|other| *other != Site::Node(node)) {
            cut_both(&mut cuts, Site::Node(node), other);
        }
        cuts
    }

    fn wires(&self) -> impl Iterator<Item = (Sender, WireId)> {
        let clients =
            self.clients.iter().flat_map(|it| it.wires().map(|wire| (Sender::Client(it.index), wire)));
        clients.chain(self.proxies.wires().map(|(proxy, wire)| (Sender::Proxy(proxy), wire)))
    }

    /// The open connections on which a write has had a reply.
    fn served_wires(&self) -> BTreeSet<(Sender, WireId)> {
        self.wires().filter(|(_, wire)| self.checkers.tap.served_term(*wire).is_some()).collect()
    }

    fn leads_to(&self, wire: WireId, node: usize) -> bool {
        let network = &self.fabric.network;
        network.is_open(wire, End::Dialer)
            && network.site(wire, End::Acceptor).is_some_and(|(site, _)| site == Site::Node(node))
    }

    fn gap_limit(&self) -> SimTime {
        self.plan.timing_ms.1 * MS
            + MARGIN_FIXED
            + MARGIN_MESSAGES * self.plan.latency_mean
            + MARGIN_DISK_WRITES * self.plan.disk_latency_mean
    }

    /// Runs for two gap limits after `silent`, the leader of `term`, stopped responding.
    fn check_gaps(&mut self, silent: usize, term: Option<Term>) -> Verdict {
        let start = self.now();
        let limit = self.gap_limit();
        let mut stale: Vec<_> = self.wires().collect();
        // Since when each sender has waited for the silent node.
        let mut waiting = BTreeMap::new();
        while self.now() < start + 2 * limit {
            self.run_for(MS)?;
            stale.retain(|(_, wire)| self.leads_to(*wire, silent));
            let tap = &self.checkers.tap;
            for (sender, wire) in self.wires().filter(|(_, wire)| tap.stream_term(*wire) == term) {
                // A reply that was in flight at the time of the fault has arrived by then.
                if let Some(sent_at) = tap.oldest_unanswered_write(wire)
                    && self.now() > start + MARGIN_FIXED
                {
                    waiting.entry(sender).or_insert(sent_at.max(start));
                }
            }
            for (sender, _) in self.wires().filter(|(_, wire)| tap.served_term(*wire) > term) {
                if stale.iter().all(|(owner, _)| *owner != sender) {
                    waiting.remove(&sender);
                }
            }
            if let Some((sender, _)) = waiting.iter().find(|(_, since)| self.now() > **since + limit) {
                return violated(GAP, format!("{sender:?} has waited {limit} ns for node {silent}"));
            }
        }
        Ok(())
    }
}
