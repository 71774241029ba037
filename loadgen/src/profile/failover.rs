//! The `failover` profile: measures downtime and checks safety while leaders fail or step down under load. It
//! needs a local cluster.
//!
//! Gaps are measured per cell, because the other cells keep serving. A fault is injected only while all
//! members are running. As a cross-check, one client per cell uses the client library instead of the
//! generator's driver.

use std::fmt;
use std::ops::ControlFlow;
use std::sync::{Arc, Weak};
use std::thread;
use std::time::Duration;

use anyhow::ensure;
use lockstep_client::Config;
use lockstep_client::blocking::Client;
use lockstep_client::core::Time;
use lockstep_local::cleanup::is_interrupted;
use lockstep_local::cluster::Cluster;
use lockstep_local::process::Signal;
use lockstep_local::summary::median;
use lockstep_wire::{CellId, namespace_in_cell};
use serde::Serialize;

use super::pairs;
use crate::clock;
use crate::cluster::credentials;
use crate::cluster::local;
use crate::console::progress;
use crate::engine::fleet::{self, Progress};
use crate::measure::tally::{Gap, Monitor};
use crate::measure::timeline::{Operation, Timeline};
use crate::report::{ProfileReport, Report as PairsReport};

/// Time budget per fault. The next fault starts as soon as the cluster has recovered.
const ROUND_S_MAX: u32 = 30;
/// A reply this soon after a fault may still be from the old leader.
const IN_FLIGHT_MS: u64 = 500;
/// Contended locks per cell, and the fraction of acquires that use them.
const NAMES: u32 = 4;
const CONTENDED: f64 = 0.25;

/// Options of the `failover` profile.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub struct Options {
    /// Number of simulated clients, each with its own session. Rounded up to a multiple of the cell count.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=4_096))]
    pub clients: u32,
    /// Faults to inject into leaders, in order.
    #[arg(long, value_delimiter = ',', default_value = "kill,freeze,stop,transfer")]
    pub faults: Vec<Fault>,
    /// Number of times to inject each fault.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=500))]
    pub rounds: u32,
}

/// A fault injected into a leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Fault {
    /// SIGKILL: the node's connections break.
    Kill,
    /// SIGSTOP: the node's connections stay open and silent.
    Freeze,
    /// SIGTERM: the node transfers leadership and exits.
    Stop,
    /// `lockstep transfer-leader`, for one cell.
    Transfer,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Fault::Kill => "killed",
            Fault::Freeze => "frozen",
            Fault::Stop => "stopped",
            Fault::Transfer => "transferred",
        })
    }
}

/// The downtime caused by one kind of fault.
#[derive(Clone, Debug, Serialize)]
pub struct Downtime {
    /// The injected fault.
    pub fault: Fault,
    /// For each round, the longest time in which some cell completed no pair.
    pub gaps_ms: Vec<u64>,
    /// The same, as seen through the client library.
    pub library_gaps_ms: Vec<u64>,
}

/// Results of a `failover` run.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// In the order of `--faults`.
    pub faults: Vec<Downtime>,
    /// Why the run ended early, if it did.
    pub abort_reason: Option<String>,
    /// Results of the workload over the whole run.
    pub load: PairsReport,
}

impl ProfileReport for Report {
    fn highlights(&self) -> Vec<(String, &'static str)> {
        let highlight = |downtime: &Downtime| {
            let label = match downtime.fault {
                Fault::Kill => "median gap after a kill",
                Fault::Freeze => "median gap after a freeze",
                Fault::Stop => "median gap after a stop",
                Fault::Transfer => "median gap after a transfer",
            };
            Some((format!("{:.0} ms", median(downtime.gaps_ms.iter().map(|ms| *ms as f64))?), label))
        };
        self.faults.iter().filter_map(highlight).collect()
    }

    fn timeline(&self) -> &Timeline {
        &self.load.timeline
    }

    fn sessions_lost(&self) -> u64 {
        self.load.sessions_lost
    }

    /// Passes if every cell recovered from every fault and no session was lost.
    fn is_success(&self) -> bool {
        self.load.is_success() && self.abort_reason.is_none()
    }

    fn has_violation(&self) -> bool {
        self.load.has_violation()
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Downtime { fault, gaps_ms, library_gaps_ms } in
            self.faults.iter().filter(|downtime| !downtime.gaps_ms.is_empty())
        {
            let [gaps, library] = [gaps_ms, library_gaps_ms]
                .map(|gaps| gaps.iter().map(u64::to_string).collect::<Vec<_>>().join(", "));
            writeln!(
                f,
                "leader {fault:<11}  max downtime per cell: {gaps} ms (client library: {library} ms)"
            )?;
        }
        self.abort_reason.iter().try_for_each(|abort_reason| writeln!(f, "FAILED: {abort_reason}"))?;
        self.load.fmt(f)
    }
}

/// Runs the profile to completion.
///
/// # Errors
/// Fails if the run cannot start or not all sessions open.
pub fn run(options: &Options, cluster: &mut Cluster) -> anyhow::Result<Report> {
    let total = options.faults.len() * options.rounds as usize;
    let cells = u32::from(cluster.layout.cells);
    // One connection per cell: a second one that recovers sooner would hide the gap of the first.
    let sessions_per_connection = options.clients.div_ceil(cells);
    let fleet = fleet::Options {
        endpoints: local::endpoints(cluster),
        clients: sessions_per_connection * cells,
        sessions_per_connection,
        seconds: u32::try_from(total)? * ROUND_S_MAX,
        cores: 1,
        ttl_ms: 10_000,
    };
    let pairs = pairs::Options { fleet, names: NAMES, contended: CONTENDED, hold_ms: None };
    let downtimes = options
        .faults
        .iter()
        .map(|fault| Downtime { fault: *fault, gaps_ms: Vec::new(), library_gaps_ms: Vec::new() })
        .collect();
    let client = Client::connect(Config {
        credentials: credentials::credentials(),
        ..pairs.fleet.endpoints.join(",").into()
    })?;
    let library_gaps: Vec<Arc<Gap>> = (0..cells).map(|_| Arc::default()).collect();
    for (cell, gap) in (0..).zip(&library_gaps) {
        let name = format!("/ls/{}/probe", namespace_in_cell("load", CellId(cell), cluster.layout.cells));
        let (client, gap) = (client.clone(), Arc::downgrade(gap));
        thread::spawn(move || probe(&client, &name, &gap));
    }
    let mut nemesis = Nemesis { cluster, library_gaps, downtimes, done: 0, active_fault: None };
    let mut line = Progress::new(Operation::Release);
    let mut abort_reason = Some("timed out before all cells recovered".to_owned());
    let load = pairs::run_with_callback(&pairs, |second, monitor, _| {
        line.print_with(second, monitor, (nemesis.done as u64, (total - nemesis.done) as u64), "faults");
        abort_reason = match nemesis.on_second(monitor) {
            Ok(()) if nemesis.done < total => return ControlFlow::Continue(()),
            Ok(()) => None,
            Err(error) => Some(format!("{error:#}")),
        };
        ControlFlow::Break(())
    })?;
    abort_reason.take_if(|_| is_interrupted());
    Ok(Report { faults: nemesis.downtimes, abort_reason, load })
}

/// Acquires and releases a lock until `gap` is dropped.
fn probe(client: &Client, name: &str, gap: &Weak<Gap>) {
    while let Some(gap) = gap.upgrade() {
        if let Ok(Some(guard)) = client.lock(name).try_acquire()
            && guard.release().is_ok()
        {
            gap.on_success(clock::now());
        } else {
            thread::sleep(Duration::from_millis(1));
        }
    }
}

/// Injects faults one at a time and records their downtime.
struct Nemesis<'c> {
    cluster: &'c mut Cluster,
    /// By cell.
    library_gaps: Vec<Arc<Gap>>,
    downtimes: Vec<Downtime>,
    /// Number of completed faults.
    done: usize,
    /// The affected node's index and the injection time.
    active_fault: Option<(usize, Time)>,
}

impl Nemesis<'_> {
    fn on_second(&mut self, monitor: &Monitor) -> anyhow::Result<()> {
        let kind = self.done % self.downtimes.len();
        let (fault, now) = (self.downtimes[kind].fault, clock::now());
        let Some((node, since)) = self.active_fault else { return self.inject(fault, monitor) };
        let is_served = monitor
            .cell_gaps
            .iter()
            .chain(self.library_gaps.iter().map(Arc::as_ref))
            .all(|gap| gap.last_success() > since.plus_ms(IN_FLIGHT_MS));
        if !is_served || (fault == Fault::Stop && self.cluster.process(node).is_running()) {
            ensure!(
                now.ms_since(since) < u64::from(ROUND_S_MAX) * 1_000,
                "the cluster has not recovered {ROUND_S_MAX} s after a leader was {fault}"
            );
            return Ok(());
        }
        let gap_ms = monitor.cell_gaps.iter().map(|gap| gap.ms_max(now)).max().unwrap_or(0);
        progress(&format!("Leader {fault}; a cell was unavailable for {gap_ms} ms."));
        self.downtimes[kind].gaps_ms.push(gap_ms);
        self.downtimes[kind]
            .library_gaps_ms
            .extend(self.library_gaps.iter().map(|gap| gap.ms_max(now)).max());
        (self.done, self.active_fault) = (self.done + 1, None);
        match fault {
            Fault::Kill | Fault::Stop => self.cluster.start_node(node),
            Fault::Freeze => self.cluster.process(node).signal(Signal::CONT),
            Fault::Transfer => {}
        }
        Ok(())
    }

    /// Injects the next fault, unless a node is still rejoining. Cells are targeted round-robin.
    fn inject(&mut self, fault: Fault, monitor: &Monitor) -> anyhow::Result<()> {
        let leaders = local::leaders(self.cluster)?;
        let (cell, nodes) = (self.done % leaders.len(), self.cluster.nodes.len());
        let (id, node) = (CellId(u16::try_from(cell)?), leaders[cell]);
        if (0..nodes).any(|node| self.cluster.node_status(node, id).is_none_or(|status| status.leader == 0)) {
            return Ok(());
        }
        if self.library_gaps.iter().any(|gap| gap.last_success() == Time(0)) {
            return Ok(());
        }
        monitor.cell_gaps.iter().chain(self.library_gaps.iter().map(Arc::as_ref)).for_each(Gap::reset_max);
        match fault {
            Fault::Kill => drop(self.cluster.kill(node)),
            Fault::Freeze => self.cluster.process(node).freeze(),
            Fault::Stop => self.cluster.process(node).signal(Signal::TERM),
            Fault::Transfer => local::transfer_leader(self.cluster, cell, (node + 1) % nodes)?,
        }
        self.active_fault = Some((node, clock::now()));
        Ok(())
    }
}
