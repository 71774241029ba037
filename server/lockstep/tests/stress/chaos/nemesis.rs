//! Injects seeded process and network faults.
//!
//! Every fault is healed by the end of the run. Most of the time a majority is healthy.

use std::time::{Duration, Instant};

use lockstep_sim::random::{Purpose, SimRng};
use lockstep_wire::CellId;
use rustix::process::Signal;

use crate::cluster::{Cluster, free_port};
use crate::directory;
use crate::network::Network;
use crate::process::SINGLE_CELL;

const CELL: CellId = CellId(0);
/// Large enough that no segment is recycled before the checker reads it.
const SEGMENT_MIB: u64 = 16;

/// An active fault.
#[derive(Debug)]
struct Fault {
    node: Option<usize>,
    kind: FaultKind,
    until: Instant,
}

#[derive(Debug)]
enum FaultKind {
    /// The process was killed or shut down.
    Down,
    /// The process received SIGSTOP.
    Frozen,
    /// Links that drop packets, as `(from, to)`.
    Cut(Vec<(usize, usize)>),
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct FaultCounts {
    pub(super) kills: u32,
    pub(super) graceful_stops: u32,
    pub(super) freezes: u32,
    pub(super) cuts: u32,
}

pub(super) struct Nemesis<'a> {
    pub(super) cluster: Cluster,
    network: Option<&'a Network>,
    /// Number of client sites. They are numbered after the node sites.
    client_sites: usize,
    rng: SimRng,
    faults: Vec<Fault>,
    pub(super) counts: FaultCounts,
}

impl Nemesis<'_> {
    /// Formats the nodes and starts them, each at its site.
    pub(super) fn new(
        network: Option<&Network>,
        nodes: usize,
        client_sites: usize,
        seed: u64,
    ) -> Nemesis<'_> {
        let addresses: Vec<_> = match network {
            Some(network) => network.node_addresses(nodes),
            None => (0..nodes).map(|_| (free_port(), free_port())).collect(),
        };
        let cluster =
            Cluster::format_at(directory(), &addresses, SINGLE_CELL, SEGMENT_MIB, "insecure = true");
        let rng = SimRng::new(seed, Purpose::Fault, 0);
        let faults = Vec::new();
        let mut nemesis =
            Nemesis { cluster, network, client_sites, rng, faults, counts: FaultCounts::default() };
        (0..nodes).for_each(|at| nemesis.start(at));
        nemesis
    }

    fn nodes(&self) -> usize {
        self.cluster.nodes.len()
    }

    fn start(&mut self, at: usize) {
        match self.network {
            Some(network) => network.run_at(at, || self.cluster.start_node(at)),
            None => self.cluster.start_node(at),
        }
    }

    /// Injects and heals faults for `duration`, then heals everything.
    pub(super) fn run(&mut self, duration: Duration) {
        let end = Instant::now() + duration;
        if self.network.is_some() {
            // Always partition one client group for longer than its sessions' TTL.
            let first = self.nodes();
            let last = self.nodes() + self.client_sites;
            let from = self.rng.index(last - first) + first;
            let cuts = (0..self.nodes()).map(|node| (from, node)).collect();
            self.cut_links(None, cuts, 5_000);
        }
        while Instant::now() < end {
            self.heal_expired(Instant::now());
            self.assert_no_crashes();
            let faulty_max = if self.rng.percent(10) { 3 } else { 2 };
            if self.faults.iter().filter(|fault| fault.node.is_some()).count() < faulty_max {
                self.inject_fault();
            }
            let pause_ms = self.rng.exponential(250).min(1_000);
            std::thread::sleep(Duration::from_millis(pause_ms));
        }
        self.heal_expired(end + Duration::from_secs(3_600));
        self.assert_no_crashes();
    }

    /// Asserts that no node has exited on its own.
    fn assert_no_crashes(&mut self) {
        for at in 0..self.nodes() {
            if let Some(process) = &mut self.cluster.processes[at] {
                assert!(process.is_running(), "node {} has ended: {}", at + 1, process.stderr());
            }
        }
    }

    fn inject_fault(&mut self) {
        let kinds = if self.network.is_some() { 100 } else { 50 };
        let kind = self.rng.below(kinds);
        let Some(node) = self.victim() else { return };
        match kind {
            0..20 => {
                self.counts.kills += 1;
                self.cluster.kill(node);
                self.record_fault(node, FaultKind::Down, 700);
            }
            20..30 => {
                self.counts.graceful_stops += 1;
                let process = self.cluster.process(node);
                // A node that has just started may not have installed its signal handler yet.
                let was_serving = process.stderr().contains("INFO serving");
                process.signal(Signal::TERM);
                let (status, stderr) = self.cluster.wait(node, crate::WAIT_TIMEOUT);
                assert!(status.success() || !was_serving, "graceful shutdown exited with {status}: {stderr}");
                self.record_fault(node, FaultKind::Down, 400);
            }
            30..50 => {
                self.counts.freezes += 1;
                self.cluster.process(node).freeze();
                self.record_fault(node, FaultKind::Frozen, 1_000);
            }
            _ => self.inject_partition(node, kind),
        }
    }

    /// Picks a node without an active fault, with a bias towards the leader.
    fn victim(&mut self) -> Option<usize> {
        let is_free = |at: &usize| !self.faults.iter().any(|fault| fault.node == Some(*at));
        let free: Vec<usize> = (0..self.nodes()).filter(is_free).collect();
        let leader = if self.rng.percent(40) { self.cluster.leader_among(&free, CELL) } else { None };
        if leader.is_some() || free.is_empty() {
            return leader;
        }
        Some(self.rng.one_of(&free))
    }

    fn inject_partition(&mut self, node: usize, kind: u64) {
        let nodes = self.nodes();
        let others: Vec<usize> = (0..nodes).filter(|other| *other != node).collect();
        let clients = nodes..nodes + self.client_sites;
        let from = |sites: &[usize]| sites.iter().map(|site| (*site, node)).collect::<Vec<_>>();
        let to = |sites: &[usize]| sites.iter().map(|site| (node, *site)).collect::<Vec<_>>();
        match kind {
            // Isolated from its peers, but not from clients.
            50..60 => self.cut_links(Some(node), [from(&others), to(&others)].concat(), 1_200),
            // One-way partitions.
            60..68 => self.cut_links(Some(node), from(&others), 1_200),
            68..76 => self.cut_links(Some(node), to(&others), 1_200),
            // Partial partition: two nodes lose contact, but both reach the others.
            76..84 => {
                let other = self.rng.one_of(&others);
                self.cut_links(Some(node), vec![(node, other), (other, node)], 2_000);
            }
            // One-way partition between the node and a client group.
            84..92 => {
                let site = self.rng.index(self.client_sites) + clients.start;
                let cut = if self.rng.percent(50) { (site, node) } else { (node, site) };
                self.cut_links(Some(node), vec![cut], 1_500);
            }
            // A client group is isolated from all nodes.
            _ => {
                let site = self.rng.index(self.client_sites) + clients.start;
                let cuts = (0..nodes).flat_map(|node| [(site, node), (node, site)]).collect();
                self.cut_links(None, cuts, 2_500);
            }
        }
    }

    fn cut_links(&mut self, node: Option<usize>, mut cuts: Vec<(usize, usize)>, mean_ms: u64) {
        let Some(network) = self.network else { return };
        let is_cut = |cut: &(usize, usize)| {
            self.faults.iter().any(|fault| matches!(&fault.kind, FaultKind::Cut(cuts) if cuts.contains(cut)))
        };
        cuts.retain(|cut| !is_cut(cut));
        cuts.iter().for_each(|(from, to)| network.cut(*from, *to));
        self.counts.cuts += u32::from(!cuts.is_empty());
        let until = Instant::now() + Duration::from_millis(self.rng.exponential(mean_ms).max(mean_ms / 4));
        // Client isolation should last long enough for sessions to expire.
        let until =
            if node.is_none() { until.max(Instant::now() + Duration::from_millis(mean_ms)) } else { until };
        self.faults.push(Fault { node, kind: FaultKind::Cut(cuts), until });
    }

    fn record_fault(&mut self, node: usize, kind: FaultKind, mean_ms: u64) {
        let until = Instant::now() + Duration::from_millis(self.rng.exponential(mean_ms));
        self.faults.push(Fault { node: Some(node), kind, until });
    }

    fn heal_expired(&mut self, now: Instant) {
        let (expired, active): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.faults).into_iter().partition(|fault| fault.until <= now);
        self.faults = active;
        for fault in expired {
            match (fault.kind, fault.node) {
                (FaultKind::Down, Some(node)) => self.start(node),
                (FaultKind::Frozen, Some(node)) => self.cluster.process(node).signal(Signal::CONT),
                (FaultKind::Cut(cuts), _) => {
                    let network = self.network.expect("links were cut");
                    cuts.iter().for_each(|(from, to)| network.heal(*from, *to));
                }
                (FaultKind::Down | FaultKind::Frozen, None) => {
                    unreachable!("a process fault always has a node")
                }
            }
        }
    }

    /// Shuts down the nodes gracefully, one at a time.
    pub(super) fn stop_all(&mut self) {
        for at in 0..self.nodes() {
            self.cluster.process(at).signal(Signal::TERM);
            let (status, stderr) = self.cluster.wait(at, crate::WAIT_TIMEOUT);
            assert!(status.success(), "graceful shutdown exited with {status}: {stderr}");
        }
    }
}
