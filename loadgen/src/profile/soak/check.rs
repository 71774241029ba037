//! `soak --check`: stops one node of a local cluster for the middle third of the writes, and checks catch-up,
//! resource bounds and convergence.

use std::ops::{ControlFlow, RangeInclusive};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use lockstep_local::cluster::Cluster;
use lockstep_local::process::{SINGLE_CELL, Signal, rss_bytes};
use lockstep_local::{WAIT_TIMEOUT, cleanup};
use lockstep_wire::CellId;

use super::usage::{DiskUsage, check_memory};
use super::{Options, run_with};
use crate::cluster::local;
use crate::console::progress;
use crate::report::{Check, Report};
use crate::workload::soak::Soak;

const NODES: usize = 3;
const CELL: CellId = CellId(0);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(30);
/// The server's log message for a snapshot install.
const INSTALLED: &str = "installed snapshot from the leader";

/// Starts a cluster with its data under `disk`, and runs the soak and its checks.
/// Fails if the run cannot start or a node exits unexpectedly. Failed checks are recorded in the report.
pub(crate) fn run(mut options: Options, disk: Option<&Path>) -> anyhow::Result<Report> {
    let segment_mib = options.check.segment_mib;
    let directory = local::directory(disk)?;
    cleanup::install_signal_handler();
    let nodes = u16::try_from(NODES)?;
    local::ensure_space(&directory, nodes, SINGLE_CELL, segment_mib)?;
    let mut cluster = local::format(directory, nodes, SINGLE_CELL, segment_mib)?;
    cluster.start_all();
    local::leaders(&mut cluster)?;
    options.fleet.endpoints = local::endpoints(&cluster);
    let data: Vec<PathBuf> = cluster.nodes.iter().map(|node| node.data.clone()).collect();
    options.data.extend_from_slice(&data);

    let (stop_sampling, stopped) = mpsc::channel();
    let sampler = thread::spawn(move || sample_disks(&data, &stopped));
    let mut nemesis =
        Nemesis { cluster, outage: Outage::Pending, memory_kib: Default::default(), steady: None };
    let mut result = Ok(());
    let outcome = run_with(&options, |soak| {
        if result.is_ok() {
            result = nemesis.on_second(&options, soak);
        }
        if result.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    drop(stop_sampling);
    let disks =
        sampler.join().expect("the sampler does not panic").context("failed to read a data directory")?;
    let mut report = result.and(outcome)?;
    if cleanup::is_interrupted() {
        return Ok(report);
    }

    report.checks.extend([nemesis.outage.check(), check_convergence(&nemesis.cluster)]);
    let steady = nemesis.steady.clone().unwrap_or(0..=0);
    for (node, disk) in disks.iter().enumerate() {
        let checks = [
            disk.check_peak(segment_mib << 20),
            check_memory(&nemesis.memory_kib[node]),
            disk.check_snapshots(steady.clone(), options.fleet.clients),
        ];
        for check in checks {
            report.check(format!("node {} {}", node + 1, check.name), check.passed, check.detail);
        }
        nemesis.terminate(node)?;
    }
    Ok(report)
}

/// Samples the directories until the channel is closed.
fn sample_disks(data: &[PathBuf], stopped: &Receiver<()>) -> std::io::Result<Vec<DiskUsage>> {
    let mut disks = vec![DiskUsage::default(); data.len()];
    while stopped.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
        disks.iter_mut().zip(data).try_for_each(|(disk, path)| disk.sample(path))?;
    }
    Ok(disks)
}

#[derive(Clone, Copy)]
enum Outage {
    Pending,
    Down { node: usize },
    CatchingUp { node: usize, since: Instant },
    CaughtUp { after: Duration, used_snapshot: bool },
}

impl Outage {
    fn check(self) -> Check {
        let detail = match self {
            Outage::CaughtUp { after, used_snapshot: true } => {
                let detail = format!("installed a snapshot and caught up in {after:.1?}");
                return Check::new("catch-up", true, detail);
            }
            Outage::CaughtUp { .. } => "no snapshot was needed; increase --writes or reduce --segment-mib",
            Outage::CatchingUp { .. } => "the node was still behind when the load ended",
            Outage::Pending | Outage::Down { .. } => "the load ended before the restart",
        };
        Check::new("catch-up", false, detail)
    }
}

struct Nemesis {
    cluster: Cluster,
    outage: Outage,
    /// RSS samples per node, taken while all long-lived locks were held.
    memory_kib: [Vec<u64>; NODES],
    /// The first and last commit indexes seen while all long-lived locks were held.
    steady: Option<RangeInclusive<u64>>,
}

impl Nemesis {
    fn on_second(&mut self, options: &Options, soak: &Soak) -> anyhow::Result<()> {
        local::ensure_running(&mut self.cluster)?;
        if soak.is_winding_down.load(Ordering::Relaxed) {
            return Ok(());
        }
        let Some(leader) = self.cluster.leader_among(&[0, 1, 2], CELL) else { return Ok(()) };
        let Some(status) = self.cluster.node_status(leader, CELL) else { return Ok(()) };
        let committed = status.committed;
        let writes = soak.writes.load(Ordering::Relaxed);
        match self.outage {
            Outage::Pending if writes >= options.writes / 3 => {
                let node = if options.check.follower { (leader + 1) % NODES } else { leader };
                progress(&format!("Stopping node {} after {writes} writes.", node + 1));
                if options.check.graceful {
                    self.terminate(node)?;
                } else {
                    self.cluster.kill(node);
                }
                self.outage = Outage::Down { node };
            }
            Outage::Down { node } if writes >= options.writes / 3 * 2 => {
                progress(&format!("Restarting node {} after {writes} writes.", node + 1));
                self.cluster.start_node(node);
                self.outage = Outage::CatchingUp { node, since: Instant::now() };
            }
            Outage::CatchingUp { node, since }
                if committed > 0
                    && self.cluster.node_status(node, CELL).is_some_and(|own| own.applied >= committed) =>
            {
                let used_snapshot = self.cluster.process(node).stderr().contains(INSTALLED);
                self.outage = Outage::CaughtUp { after: since.elapsed(), used_snapshot };
                // Compare the new process only with itself.
                self.memory_kib[node].clear();
            }
            _ => {}
        }
        if soak.held.load(Ordering::Relaxed) == u64::from(options.live) {
            self.steady = Some(self.steady.as_ref().map_or(committed, |steady| *steady.start())..=committed);
            for (samples, process) in self.memory_kib.iter_mut().zip(&self.cluster.processes) {
                samples
                    .extend(process.as_ref().and_then(|process| Some(rss_bytes(process.id()).ok()? >> 10)));
            }
        }
        Ok(())
    }

    /// Stops a node gracefully, if it is running.
    fn terminate(&mut self, node: usize) -> anyhow::Result<()> {
        let Some(process) = &self.cluster.processes[node] else { return Ok(()) };
        process.signal(Signal::TERM);
        let (status, stderr) = self.cluster.wait(node, WAIT_TIMEOUT);
        ensure!(status.success(), "node {} did not stop cleanly ({status}): {stderr}", node + 1);
        Ok(())
    }
}

/// Waits until all nodes have the same, empty state.
fn check_convergence(cluster: &Cluster) -> Check {
    let deadline = Instant::now() + CONVERGENCE_TIMEOUT;
    loop {
        let all: Option<Vec<_>> = (0..NODES).map(|node| cluster.node_status(node, CELL)).collect();
        let Some(all) = all else { return Check::new("convergence", false, "a node is unreachable") };
        let first = &all[0];
        let is_same = all.iter().all(|other| (other.applied, other.digest) == (first.applied, first.digest));
        let passed = is_same && first.locks == 0 && first.sessions == 0;
        if passed || Instant::now() > deadline {
            let states = if is_same { "match" } else { "differ" };
            let detail =
                format!("states {states}; {} locks and {} sessions remain", first.locks, first.sessions);
            return Check::new("convergence", passed, detail);
        }
        thread::sleep(POLL_INTERVAL);
    }
}
