//! Leaders that fail or leave under load: how long their clients stand still, and whether the promises hold meanwhile.
//!
//! Gaps are measured for each cell, because the clients of the other cells go on. Invariant: a fault begins only when all
//! members run. Deliberately absent: clusters that were not started here.

use std::fmt;
use std::ops::ControlFlow;

use anyhow::ensure;
use lockstep_client::core::Time;
use lockstep_local::cluster::Cluster;
use lockstep_local::process::Signal;
use lockstep_wire::CellId;
use serde::Serialize;

use super::pairs;
use crate::fleet::{self, Progress};
use crate::output::progress;
use crate::report::{Findings, Report as PairsReport};
use crate::tally::{Gap, Pulse};
use crate::timeline::{Operation, Timeline};
use crate::{clock, own};

/// The time that a run has for each fault, in seconds. The next fault comes as soon as the cluster is well.
const ROUND_S_MAX: u32 = 30;
/// An answer that comes so soon after a fault may be one of the old leader, in ms.
const IN_FLIGHT_MS: u64 = 500;
/// Locks that the clients of a cell share, and the part of the acquires that go to one of these.
const NAMES: u32 = 4;
const CONTENDED: f64 = 0.25;

/// The options of the profile.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub struct Options {
    /// Simulated clients, each with a session of its own; rounded up so that each cell has as many.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=4_096))]
    pub clients: u32,
    /// What happens to leaders, in this order.
    #[arg(long, value_delimiter = ',', default_value = "kill,freeze,stop,hand-over")]
    pub faults: Vec<Fault>,
    /// How often each fault happens.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=500))]
    pub rounds: u32,
}

/// What happens to a node that leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Fault {
    /// SIGKILL: the node's connections break.
    Kill,
    /// SIGSTOP: the node's connections stay open and silent.
    Freeze,
    /// SIGTERM: the node hands its cells over and ends.
    Stop,
    /// `lockstep transfer-leader`, for one cell.
    HandOver,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Fault::Kill => "killed",
            Fault::Freeze => "frozen",
            Fault::Stop => "stopped",
            Fault::HandOver => "handed over",
        })
    }
}

/// What one kind of fault cost the clients.
#[derive(Clone, Debug, Serialize)]
pub struct Cost {
    /// The kind.
    pub fault: Fault,
    /// For each round the longest time in which some cell completed no pair, in ms.
    pub gaps_ms: Vec<u64>,
}

/// The end of a run.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// In the order of `--faults`.
    pub faults: Vec<Cost>,
    /// Why the run ended before its last fault was over.
    pub trouble: Option<String>,
    /// What the clients saw over the whole run.
    pub load: PairsReport,
}

impl Findings for Report {
    fn timeline(&self) -> &Timeline {
        &self.load.timeline
    }

    fn sessions_lost(&self) -> u64 {
        self.load.sessions_lost
    }

    /// Whether every cell came back after every fault, and no session was lost.
    fn is_success(&self) -> bool {
        self.load.is_success() && self.trouble.is_none()
    }

    fn has_violation(&self) -> bool {
        self.load.has_violation()
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Cost { fault, gaps_ms } in self.faults.iter().filter(|cost| !cost.gaps_ms.is_empty()) {
            let gaps: Vec<String> = gaps_ms.iter().map(ToString::to_string).collect();
            writeln!(f, "leader {fault:<11}  longest gap of a cell: {} ms", gaps.join(", "))?;
        }
        self.trouble.iter().try_for_each(|trouble| writeln!(f, "NOT GOOD: {trouble}"))?;
        self.load.fmt(f)
    }
}

/// Runs the profile, to its end.
///
/// # Errors
/// When it could not be run.
pub fn run(options: &Options, cluster: &mut Cluster) -> anyhow::Result<Report> {
    let total = options.faults.len() * options.rounds as usize;
    let cells = u32::from(cluster.layout.cells);
    // One connection for each cell: a second one that is back early would hide the gap of the first.
    let sessions_per_connection = options.clients.div_ceil(cells);
    let fleet = fleet::Options {
        endpoints: own::endpoints(cluster),
        clients: sessions_per_connection * cells,
        sessions_per_connection,
        seconds: u32::try_from(total)? * ROUND_S_MAX,
        cores: 1,
        ttl_ms: 10_000,
    };
    let pairs = pairs::Options { fleet, names: NAMES, contended: CONTENDED, hold_ms: None };
    let costs = options.faults.iter().map(|fault| Cost { fault: *fault, gaps_ms: Vec::new() }).collect();
    let mut course = Course { cluster, costs, done: 0, struck: None };
    let mut line = Progress::new(Operation::Release);
    let mut trouble = Some("the time was over before every cell served again".to_owned());
    let load = pairs::run_watched(&pairs, |second, pulse, _| {
        line.print_with(second, pulse, &format!("{} faults", total - course.done));
        trouble = match course.on_second(pulse) {
            Ok(()) if course.done < total => return ControlFlow::Continue(()),
            Ok(()) => None,
            Err(error) => Some(format!("{error:#}")),
        };
        ControlFlow::Break(())
    })?;
    Ok(Report { faults: course.costs, trouble, load })
}

/// How far the faults have come.
struct Course<'c> {
    cluster: &'c mut Cluster,
    costs: Vec<Cost>,
    /// Faults that are over.
    done: usize,
    /// The place of the node with the present fault, and when the fault began.
    struck: Option<(usize, Time)>,
}

impl Course<'_> {
    fn on_second(&mut self, pulse: &Pulse) -> anyhow::Result<()> {
        let kind = self.done % self.costs.len();
        let (fault, now) = (self.costs[kind].fault, clock::now());
        let Some((node, since)) = self.struck else { return self.strike(fault, pulse) };
        let is_served = pulse.cell_gaps.iter().all(|gap| gap.last_success() > since.plus_ms(IN_FLIGHT_MS));
        if !is_served || (fault == Fault::Stop && self.cluster.process(node).is_running()) {
            ensure!(
                now.ms_since(since) < u64::from(ROUND_S_MAX) * 1_000,
                "the cluster has not recovered {ROUND_S_MAX} s after a leader was {fault}"
            );
            return Ok(());
        }
        let gap_ms = pulse.cell_gaps.iter().map(|gap| gap.ms_max(now)).max().unwrap_or(0);
        progress(&format!("A leader was {fault}; a cell stood still for {gap_ms} ms."));
        self.costs[kind].gaps_ms.push(gap_ms);
        (self.done, self.struck) = (self.done + 1, None);
        match fault {
            Fault::Kill | Fault::Stop => self.cluster.start_node(node),
            Fault::Freeze => self.cluster.process(node).signal(Signal::CONT),
            Fault::HandOver => {}
        }
        Ok(())
    }

    /// Begins the next fault, unless a node is still on its way back. The cells take turns in losing their leader.
    fn strike(&mut self, fault: Fault, pulse: &Pulse) -> anyhow::Result<()> {
        let leaders = own::leaders(self.cluster)?;
        let (cell, nodes) = (self.done % leaders.len(), self.cluster.places.len());
        let (id, node) = (CellId(u16::try_from(cell)?), leaders[cell]);
        if (0..nodes).any(|node| self.cluster.known(node, id).is_none_or(|known| known.leader == 0)) {
            return Ok(());
        }
        pulse.cell_gaps.iter().for_each(Gap::forget);
        match fault {
            Fault::Kill => drop(self.cluster.kill(node)),
            Fault::Freeze => self.cluster.process(node).stand_still(),
            Fault::Stop => self.cluster.process(node).signal(Signal::TERM),
            Fault::HandOver => own::hand_over(self.cluster, cell, (node + 1) % nodes)?,
        }
        self.struck = Some((node, clock::now()));
        Ok(())
    }
}
