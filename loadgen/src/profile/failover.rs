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
use lockstep_client_core::Time;
use lockstep_local::cleanup::is_interrupted;
use lockstep_local::cluster::Cluster;
use lockstep_local::process::Signal;
use lockstep_local::summary::median;
use lockstep_wire::{CellId, namespace_in_cell};
use serde::Serialize;
use serde_json::json;

use super::pairs;
use crate::clock;
use crate::cluster::credentials::credentials;
use crate::cluster::{caps, local};
use crate::console::progress;
use crate::engine::Run;
use crate::engine::fleet::{Fleet, NAMESPACE};
use crate::engine::options::FleetOptions;
use crate::engine::progress::Progress;
use crate::measure::{Gap, Monitor, Phase};
use crate::report::Report;
use crate::workload::load::Load;
use crate::workload::pairs::Mix;

/// Time budget per fault. The next fault starts as soon as the cluster has recovered.
const ROUND_S_MAX: u32 = 30;
/// A reply this soon after a fault may still be from the old leader.
const IN_FLIGHT_MS: u64 = 500;
/// Contended locks per cell, and the fraction of acquires that use them.
const NAMES: u32 = 4;
const CONTENDED_PPM: u32 = 250_000;

/// Options of the `failover` profile.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub(crate) struct Options {
    /// Number of simulated clients, each with its own session. Rounded up to a multiple of the cell count.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=4_096))]
    pub(crate) clients: u32,
    /// Faults to inject into leaders, in order.
    #[arg(long, value_delimiter = ',', default_value = "kill,freeze,stop,transfer")]
    pub(crate) faults: Vec<Fault>,
    /// Number of times to inject each fault.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=500))]
    pub(crate) rounds: u32,
}

/// A fault injected into a leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Fault {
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
struct Downtime {
    fault: Fault,
    /// For each round, the longest time in which some cell completed no pair.
    gaps_ms: Vec<u64>,
    /// The same, as seen through the client library.
    library_gaps_ms: Vec<u64>,
    /// For each round, the handshakes per connection that lost its leader.
    handshakes: Vec<f64>,
}

impl Downtime {
    fn describe(&self, report: &mut Report) {
        let Some(median_ms) = median(self.gaps_ms.iter().map(|ms| *ms as f64)) else { return };
        let fault = self.fault;
        let [gaps, library] = [&self.gaps_ms, &self.library_gaps_ms]
            .map(|gaps| gaps.iter().map(u64::to_string).collect::<Vec<_>>().join(", "));
        let worst_ms = self.gaps_ms.iter().max().unwrap_or(&0);
        let label = format!("median gap after a leader is {fault} (worst: {worst_ms} ms)");
        report.highlight(format!("{median_ms:.0} ms"), label);
        let handshakes = self.handshakes.iter().sum::<f64>() / self.handshakes.len() as f64;
        report.notes.push(format!(
            "leader {fault:<11}  max downtime per cell: {gaps} ms (client library: {library} ms), \
             {handshakes:.1} handshakes per affected connection"
        ));
    }
}

pub(crate) fn run(options: &Options, cluster: &mut Cluster) -> anyhow::Result<Report> {
    let total = options.faults.len() * options.rounds as usize;
    let cells = u32::from(cluster.layout.cells);
    // One connection per cell: a second one that recovers sooner would hide the gap of the first.
    let sessions_per_connection = options.clients.div_ceil(cells);
    let clients = FleetOptions {
        prefer_leader: false,
        endpoints: local::endpoints(cluster),
        clients: sessions_per_connection * cells,
        sessions_per_connection,
        seconds: u32::try_from(total)? * ROUND_S_MAX,
        cores: 1,
        ttl_ms: 10_000,
    };
    let library_gaps = start_probes(&clients.endpoints, cluster.layout.cells)?;
    let downtime = |fault: &Fault| Downtime {
        fault: *fault,
        gaps_ms: Vec::new(),
        library_gaps_ms: Vec::new(),
        handshakes: Vec::new(),
    };
    let downtimes = options.faults.iter().map(downtime).collect();
    let mut nemesis =
        Nemesis { cluster, library_gaps, downtimes, done: 0, affected_total: 0, active_fault: None };

    let mix = Mix { names: NAMES, contended_ppm: CONTENDED_PPM, hold_ms: 1, ..Mix::default() };
    let fleet = Fleet::new(&clients)?.with_clients(Load::Pairs(mix));
    let run = Run::start(fleet, &[Phase::unpaced(clients.seconds)])?;
    let mut line = Progress::default();
    let mut result = Ok(());
    run.watch_with(|_| {
        line.print(&run.monitor, nemesis.done as u64, total as u64, "faults");
        result = nemesis.on_second(&run.monitor);
        if result.is_ok() && nemesis.done < total {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    });
    let mut report = run.finish()?;

    report.handshakes.divide_among(nemesis.affected_total);
    report.results = json!({ "faults": nemesis.downtimes });
    nemesis.downtimes.iter().for_each(|downtime| downtime.describe(&mut report));
    if !is_interrupted() {
        let detail = match &result {
            Ok(()) => format!("all cells recovered from {} of {total} faults in time", nemesis.done),
            Err(error) => format!("{error:#}"),
        };
        report.check("recovery", result.is_ok() && nemesis.done == total, detail);
    }
    pairs::check_progress(&mut report);
    report.forbid_errors(|kind| kind == "NO_SPACE");
    Ok(report)
}

/// Starts one client of the library per cell. Returns their gaps.
fn start_probes(endpoints: &[String], cells: u16) -> anyhow::Result<Vec<Arc<Gap>>> {
    let mut config = Config::from(endpoints.join(","));
    config.credentials = credentials();
    let client = Client::connect(config)?;
    let gaps: Vec<Arc<Gap>> = (0..cells).map(|_| Arc::default()).collect();
    for (cell, gap) in (0..).zip(&gaps) {
        let name = format!("/ls/{}/probe", namespace_in_cell(NAMESPACE, CellId(cell), cells));
        let client = client.clone();
        let gap = Arc::downgrade(gap);
        thread::spawn(move || probe(&client, &name, &gap));
    }
    Ok(gaps)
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
    /// The connections that those faults affected.
    affected_total: usize,
    active_fault: Option<ActiveFault>,
}

#[derive(Clone, Copy)]
struct ActiveFault {
    /// The node's index.
    node: usize,
    since: Time,
    /// The cells that lost their leader. Each has one connection.
    affected: usize,
    handshakes_before: u64,
}

impl Nemesis<'_> {
    fn on_second(&mut self, monitor: &Monitor) -> anyhow::Result<()> {
        let kind = self.done % self.downtimes.len();
        let fault = self.downtimes[kind].fault;
        let now = clock::now();
        let Some(ActiveFault { node, since, affected, handshakes_before }) = self.active_fault else {
            return self.inject(fault, monitor);
        };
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
        let handshakes = monitor.handshakes().saturating_sub(handshakes_before);
        self.downtimes[kind].handshakes.push(handshakes as f64 / affected as f64);
        self.affected_total += affected;
        self.done += 1;
        self.active_fault = None;
        match fault {
            Fault::Kill | Fault::Stop => self.cluster.start_node(node),
            Fault::Freeze => self.cluster.process(node).signal(Signal::CONT),
            Fault::Transfer => {}
        }
        caps::attach_nodes(self.cluster)
    }

    /// Injects the next fault, unless a node is still rejoining. Cells are targeted round-robin.
    fn inject(&mut self, fault: Fault, monitor: &Monitor) -> anyhow::Result<()> {
        let leaders = local::leaders(self.cluster)?;
        let cell = self.done % leaders.len();
        let id = CellId(u16::try_from(cell)?);
        let node = leaders[cell];
        let cells_led = leaders.iter().filter(|leader| **leader == node).count();
        let affected = if fault == Fault::Transfer { 1 } else { cells_led };
        let members = self.cluster.members(node, id);
        let Some(position) = members.iter().position(|member| *member == node) else { return Ok(()) };
        if !(0..).map(CellId).zip(leaders).all(|(cell, leader)| self.is_complete(cell, leader)) {
            return Ok(());
        }
        if self.library_gaps.iter().any(|gap| gap.last_success() == Time(0)) {
            return Ok(());
        }
        monitor.cell_gaps.iter().chain(self.library_gaps.iter().map(Arc::as_ref)).for_each(Gap::reset_max);
        let handshakes_before = monitor.handshakes();
        match fault {
            Fault::Kill => drop(self.cluster.kill(node)),
            Fault::Freeze => self.cluster.process(node).freeze(),
            Fault::Stop => self.cluster.process(node).signal(Signal::TERM),
            Fault::Transfer => {
                local::transfer_leader(self.cluster, cell, members[(position + 1) % members.len()])?
            }
        }
        self.active_fault = Some(ActiveFault { node, since: clock::now(), affected, handshakes_before });
        Ok(())
    }

    /// Returns whether every member of a cell is running and knows a leader.
    fn is_complete(&self, cell: CellId, leader: usize) -> bool {
        let has_leader = |node| self.cluster.node_status(node, cell).is_some_and(|status| status.leader != 0);
        self.cluster.members(leader, cell).into_iter().all(has_leader)
    }
}
