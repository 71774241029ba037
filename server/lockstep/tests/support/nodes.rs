//! Starts, stops and reconfigures the nodes of a cluster.

use lockstep_local::latency::checks_latency;
use lockstep_wire::CellId;

use super::cluster::{Cluster, SEGMENT_MIB, config};
use super::connection::{Connection, leader};
use super::process::{Layout, Process, SINGLE_CELL, Signal, format};
use super::{WAIT_TIMEOUT, wait_until};

/// Settings under which a leader changes only if the test causes it, even on a busy machine.
pub(crate) const STEADY: &str =
    "timing.election_ms_min = 2000\ntiming.election_ms_max = 2500\ntiming.rebalance_delay_ms = 0";

/// Starts a cluster, and waits until every cell has a leader.
#[track_caller]
pub(crate) fn start_cluster(nodes: u16, layout: Layout) -> Cluster {
    start_configured(nodes, layout, "")
}

/// Like [`start_cluster`], with extra settings.
#[track_caller]
pub(crate) fn start_configured(nodes: u16, layout: Layout, extra_config: &str) -> Cluster {
    let mut cluster = Cluster::format(nodes, layout, extra_config);
    cluster.start_all();
    for cell in 0..layout.cells {
        cluster.leader(CellId(cell));
    }
    cluster
}

/// Starts three nodes whose leader changes only if the test causes it, even on a busy machine.
#[track_caller]
pub(crate) fn start_steady_cluster() -> Cluster {
    start_configured(3, SINGLE_CELL, STEADY)
}

/// Like [`start_steady_cluster`], for a test that times a failover. If latency is checked, the nodes have the
/// default timeouts.
#[track_caller]
pub(crate) fn start_timed_cluster() -> Cluster {
    if checks_latency() { Cluster::start(3) } else { start_steady_cluster() }
}

/// Connects to the leader of a cell, once it serves.
#[track_caller]
pub(crate) fn connect(cluster: &Cluster, cell: CellId) -> Connection {
    leader(&cluster.endpoints(), cell, WAIT_TIMEOUT)
}

/// Rewrites a node's configuration from `cluster.nodes`.
pub(crate) fn configure(cluster: &Cluster, index: usize, extra_config: &str) {
    let node = &cluster.nodes[index];
    std::fs::write(&node.config, config(node, &cluster.nodes, extra_config)).expect("write file");
}

/// Replaces a node's data directory with an empty one of the same cluster.
pub(crate) fn reformat(cluster: &Cluster, index: usize, layout: Layout) {
    let node = &cluster.nodes[index];
    std::fs::remove_dir_all(&node.data).expect("remove directory");
    format(&node.data, node.id, Some(&cluster.id), layout, SEGMENT_MIB);
}

/// Stops a node gracefully and returns its log.
#[track_caller]
pub(crate) fn stop(cluster: &mut Cluster, index: usize) -> String {
    cluster.process(index).signal(Signal::TERM);
    let (status, log) = cluster.wait(index, WAIT_TIMEOUT);
    assert!(status.success(), "{status}: {log}");
    log
}

/// Waits until a removed node has retired `cells` replicas, and stops it.
#[track_caller]
pub(crate) fn stop_removed(cluster: &mut Cluster, index: usize, cells: usize) {
    await_retired(cluster.process(index), cells);
    stop(cluster, index);
}

/// Waits until a process has retired `cells` replicas.
#[track_caller]
pub(crate) fn await_retired(node: &Process, cells: usize) {
    wait_until("the node retires its replicas", WAIT_TIMEOUT, || {
        (node.stderr().matches("was permanently removed from the cell").count() >= cells).then_some(())
    });
}

/// Kills every running node.
pub(crate) fn kill_all(cluster: &mut Cluster) {
    cluster.processes.fill_with(|| None);
}
