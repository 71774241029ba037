//! The faults that can start a storm on a local cluster.

use std::time::Duration;

use anyhow::{Context, ensure};
use lockstep_local::cluster::Cluster;
use lockstep_local::process::{Signal, error_message};
use lockstep_wire::CellId;

use crate::clock;
use crate::cluster::{caps, local};
use crate::console::progress;
use crate::engine::Run;

/// Handshakes per connection of a node that goes away. This allows for retries, and for an uneven spread.
const HANDSHAKES_PER_MOVE_MAX: f64 = 2.5;
/// A node's time to exit, or to become healthy. Dismissing its clients takes up to about 20 s.
const WAIT_S_MAX: u64 = 60;
/// A status query costs the node a handshake.
const POLL_INTERVAL_MS: u64 = 250;

/// The leader and the follower are those of the first cell. Only a rolling restart brings a node back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Fault {
    /// SIGKILL to the leader: its connections break.
    Kill,
    /// SIGSTOP to the leader: its connections stay open and silent.
    Freeze,
    /// SIGTERM to the leader: it hands over its leadership and its clients.
    Stop,
    /// Transfer the leadership to a follower.
    Transfer,
    /// SIGKILL to a follower.
    KillFollower,
    /// Stop each node in turn with SIGTERM, start it, and wait until it is healthy.
    RollingRestart,
}

impl Fault {
    /// The limit per connection of a fleet that is spread over `nodes` nodes.
    pub(super) fn handshakes_max(self, nodes: usize) -> f64 {
        let nodes_lost = match self {
            Fault::Transfer => 0,
            Fault::Kill | Fault::Freeze | Fault::Stop | Fault::KillFollower => 1,
            Fault::RollingRestart => nodes,
        };
        HANDSHAKES_PER_MOVE_MAX * nodes_lost as f64 / nodes as f64
    }
}

/// Injects one fault. Nodes are identified by their indexes.
pub(super) struct Injector<'c> {
    cluster: &'c mut Cluster,
    fault: Fault,
    leader: usize,
    follower: usize,
    /// By cell.
    members: Vec<Vec<usize>>,
}

impl Injector<'_> {
    /// Call this before the run, in which its queries would spend the nodes' quotas.
    pub(super) fn new(cluster: &mut Cluster, fault: Fault) -> anyhow::Result<Injector<'_>> {
        let leaders = local::leaders(cluster)?;
        let members =
            Vec::from_iter((0..).zip(&leaders).map(|(cell, leader)| cluster.members(*leader, CellId(cell))));
        ensure!(!members.iter().any(Vec::is_empty), "a leader did not report its members");
        let leader = leaders[0];
        let follower =
            *members[0].iter().find(|member| **member != leader).context("cell 0 has no follower")?;
        Ok(Injector { cluster, fault, leader, follower, members })
    }

    /// Whether the node that the fault targets still has its role.
    pub(super) fn is_on_target(&self) -> bool {
        let leads = |node| self.cluster.leader_among(&[node], CellId(0)).is_some();
        match self.fault {
            Fault::Kill | Fault::Freeze | Fault::Stop | Fault::Transfer => leads(self.leader),
            Fault::KillFollower => !leads(self.follower),
            Fault::RollingRestart => true,
        }
    }

    /// Returns once the fault is complete, so that any later reply comes from the cluster that remains.
    pub(super) fn inject(&mut self, run: &Run) -> anyhow::Result<()> {
        match self.fault {
            Fault::Kill => self.cluster.process(self.leader).signal(Signal::KILL),
            Fault::Freeze => self.cluster.process(self.leader).signal(Signal::STOP),
            Fault::KillFollower => self.cluster.process(self.follower).signal(Signal::KILL),
            Fault::Stop => self.stop(self.leader, run)?,
            Fault::Transfer => local::transfer_leader(self.cluster, 0, self.follower)?,
            Fault::RollingRestart => {
                (0..self.cluster.nodes.len()).try_for_each(|node| self.restart(node, run))?
            }
        }
        Ok(())
    }

    /// Removes a failed node. The final queries would wait for a frozen one.
    pub(super) fn finish(self) {
        match self.fault {
            Fault::Kill | Fault::Freeze => drop(self.cluster.kill(self.leader)),
            Fault::KillFollower => drop(self.cluster.kill(self.follower)),
            Fault::Stop | Fault::Transfer | Fault::RollingRestart => {}
        }
    }

    fn stop(&mut self, node: usize, run: &Run) -> anyhow::Result<()> {
        let id = self.cluster.nodes[node].id;
        let process = self.cluster.process(node);
        process.signal(Signal::TERM);
        let ms =
            wait_until(run, || !process.is_running()).with_context(|| format!("node {id} did not stop"))?;
        let (status, stderr) = self.cluster.wait(node, Duration::ZERO);
        ensure!(status.success(), "node {id} exited ({status}): {}", error_message(&stderr));
        progress(&format!("Node {id} stopped after {ms} ms."));
        Ok(())
    }

    fn restart(&mut self, node: usize, run: &Run) -> anyhow::Result<()> {
        let id = self.cluster.nodes[node].id;
        self.stop(node, run)?;
        self.cluster.start_node(node);
        caps::attach_nodes(self.cluster)?;
        let mut ms = 0;
        for (cell, _) in (0..).map(CellId).zip(&self.members).filter(|(_, members)| members.contains(&node)) {
            let is_healthy = || {
                self.cluster
                    .node_status(node, cell)
                    .is_some_and(|it| it.leader != 0 && it.applied >= it.committed)
            };
            ms += wait_until(run, is_healthy)
                .with_context(|| format!("node {id} did not rejoin cell {cell}"))?;
        }
        progress(&format!("Node {id} was healthy after {ms} ms."));
        Ok(())
    }
}

/// Returns how long it waited, in milliseconds.
fn wait_until(run: &Run, mut is_done: impl FnMut() -> bool) -> anyhow::Result<u64> {
    let start = clock::now();
    while !is_done() {
        let now = clock::now();
        ensure!(now.ms_since(start) < WAIT_S_MAX * 1_000, "timed out after {WAIT_S_MAX} s");
        ensure!(now < run.monitor.end(), "the run ended; raise --seconds");
        ensure!(run.sleep_until(now.plus_ms(POLL_INTERVAL_MS)), "interrupted");
    }
    Ok(clock::now().ms_since(start))
}
