//! Peak: so many writes a second, whatever the cluster makes of it; `day` is the same with fewer writes, many sessions, and reads.
//!
//! What the cluster can bear, the knee, is measured first: the closed-loop maximum of `pairs`. Invariant: if the load generator itself is
//! late, the run says so and does not count. Deliberately absent: the clients; those are `paced`'s.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use serde::Serialize;

use super::paced::{Paced, Phase, Plan};
use super::pairs;
use crate::fleet::{self, Fleet, Sum};
use crate::ledger::Ledger;
use crate::output::progress;
use crate::report::{Cells, Check, Findings, Latency, rounded};
use crate::tally::lateness;
use crate::timeline::{Operation, Timeline};

/// The part of the wanted rate that has to be reached.
const REACHED: f64 = 0.98;
/// The clients that measure the knee, and for how long at most, in seconds.
const KNEE_CLIENTS: u32 = 1_024;
const KNEE_SESSIONS_PER_CONNECTION: u32 = 16;
const KNEE_S_MAX: u32 = 5;
/// The part of the knee up to which latency is worth planning with.
const COMFORT: f64 = 0.7;

/// The options of the profile.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub struct Options {
    /// Whom to load, and with how many.
    #[command(flatten)]
    pub fleet: fleet::Options,
    /// Writes a second: two for each pair of an acquire and its release.
    #[arg(long, default_value_t = 33_000, value_parser = clap::value_parser!(u32).range(2..=10_000_000))]
    pub rate: u32,
    /// Questions a second about who holds a lock.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u32).range(0..=10_000_000))]
    pub reads: u32,
    /// Writes a second that the cluster bears at most; measured first unless it is given, 0 for unknown.
    #[arg(long)]
    pub knee: Option<u32>,
}

/// The end of a run.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// Simulated clients, each with a session.
    pub clients: u64,
    /// How long was measured, in seconds.
    pub measured_s: u32,
    /// Writes a second that were wanted.
    pub wanted_per_second: u32,
    /// Writes a second that were carried out.
    pub writes_per_second: f64,
    /// Questions a second that were answered.
    pub reads_per_second: f64,
    /// Sessions a second that were confirmed.
    pub heartbeats_per_second: f64,
    /// Pairs a second by cell, in their order.
    pub cells: Cells,
    /// Writes a second that the cluster bears at most, if that is known.
    pub knee_per_second: Option<u32>,
    /// From when an acquire was due to its grant.
    pub acquire: Latency,
    /// From asking for a release to its answer.
    pub release: Latency,
    /// From when a question was due to its answer.
    pub read: Latency,
    /// From sending a heartbeat to its answer.
    pub heartbeat: Latency,
    /// How late the load generator was with what it could have sent.
    pub late: Latency,
    /// The longest time without any success, in ms.
    pub gap_ms_max: u64,
    /// The age of the oldest pair that was due and not begun at the end, in ms.
    pub waiting_ms_max: u64,
    /// Sessions that were lost.
    pub sessions_lost: u64,
    /// How often what went wrong, by status.
    pub errors: BTreeMap<&'static str, u64>,
    /// The same at 70 % of the knee, if more than the knee was wanted.
    pub at_comfort: Option<Box<Report>>,
    /// What was wrong with grants.
    pub check: Check,
    /// What happened when.
    #[serde(skip)]
    pub timeline: Timeline,
}

impl Report {
    #[allow(clippy::cast_precision_loss, reason = "a rate is no count")]
    fn new(options: &Options, sum: Sum, cells: u32, check: Check) -> Report {
        let each_second = |count: u64| count as f64 / f64::from(sum.measured_s.max(1));
        let latency = |operation| Latency::new(sum.tally.of(operation));
        let [acquire, release, read, heartbeat] =
            [Operation::Acquire, Operation::Release, Operation::Read, Operation::Heartbeat].map(latency);
        Report {
            clients: sum.sessions,
            measured_s: sum.measured_s,
            wanted_per_second: options.rate,
            writes_per_second: each_second(2 * release.count),
            reads_per_second: each_second(read.count),
            heartbeats_per_second: each_second(heartbeat.count),
            cells: Cells::new(&sum, cells),
            knee_per_second: options.knee.filter(|knee| *knee > 0),
            acquire,
            release,
            read,
            heartbeat,
            late: Latency::new(&sum.tally.late_us),
            gap_ms_max: sum.gap_ms_max,
            waiting_ms_max: sum.tally.unanswered_ms_max,
            sessions_lost: sum.tally.sessions_lost,
            check,
            errors: sum.tally.errors,
            at_comfort: None,
            timeline: sum.tally.timeline,
        }
    }

    /// Whether the load generator was late itself, so that the run says nothing about the cluster.
    pub fn is_void(&self) -> bool {
        lateness(self.late.p99_us).is_some()
    }

    fn is_above_knee(&self) -> bool {
        self.knee_per_second.is_some_and(|knee| self.wanted_per_second > knee)
    }
}

impl Findings for Report {
    fn timeline(&self) -> &Timeline {
        &self.timeline
    }

    fn has_violation(&self) -> bool {
        self.check.violations_total > 0
    }

    fn sessions_lost(&self) -> u64 {
        self.sessions_lost
    }

    /// Whether the cluster bore the load.
    fn is_success(&self) -> bool {
        let is_reached = self.writes_per_second >= REACHED * f64::from(self.wanted_per_second);
        is_reached && !self.is_void() && self.sessions_lost == 0 && self.errors.is_empty()
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (clients, seconds) = (self.clients, self.measured_s);
        let (done, wanted) = (self.writes_per_second, self.wanted_per_second);
        writeln!(f, "{done:.0} writes/s of {wanted} wanted, by {clients} clients for {seconds} s")?;
        writeln!(f, "pairs/s    {:.0}", done / 2.0)?;
        write!(f, "{}", self.cells)?;
        for (name, latency) in [
            ("acquire", &self.acquire),
            ("release", &self.release),
            ("read", &self.read),
            ("heartbeat", &self.heartbeat),
        ] {
            if latency.count > 0 {
                writeln!(f, "{name:<9}  {latency}")?;
            }
        }
        if self.reads_per_second > 0.0 {
            writeln!(
                f,
                "{:.0} reads/s, {:.0} heartbeats/s",
                self.reads_per_second, self.heartbeats_per_second
            )?;
        }
        let (gap, waiting, lost) = (self.gap_ms_max, self.waiting_ms_max, self.sessions_lost);
        writeln!(
            f,
            "longest time without success {gap} ms; waiting at the end {waiting} ms; sessions lost {lost}"
        )?;
        if let Some(lateness) = lateness(self.late.p99_us) {
            writeln!(f, "THIS RUN DOES NOT COUNT: {lateness}")?;
        }
        write!(f, "{}", self.check)?;
        self.errors.iter().try_for_each(|(status, count)| writeln!(f, "{status} {count}"))?;
        match (self.knee_per_second, &self.at_comfort) {
            (Some(knee), Some(comfort)) => {
                write!(
                    f,
                    "{wanted} writes/s are more than the {knee} that this cluster bears. At 70 % of that:\n{comfort}"
                )
            }
            (Some(knee), None) => writeln!(f, "the cluster bears {knee} writes/s at most"),
            (None, _) => Ok(()),
        }
    }
}

/// Runs the profile, to its end.
///
/// # Errors
/// When it could not be run, or not all sessions could be opened.
pub fn run(options: &Options) -> anyhow::Result<Report> {
    let (knee, check) = knee(options.knee, &options.fleet)?;
    let options = Options { knee: Some(knee), ..options.clone() };
    let mut report = run_at(&options)?;
    report.check.add(&check);
    if report.is_above_knee() {
        progress("More was wanted than the cluster bears: once more, at 70 % of that.");
        let comfort = Options { rate: rounded(f64::from(knee) * COMFORT).max(2), ..options };
        let comfort = run_at(&comfort)?;
        report.check.add(&comfort.check);
        report.sessions_lost += comfort.sessions_lost;
        report.at_comfort = Some(Box::new(comfort));
    }
    Ok(report)
}

/// The knee in writes a second: the given one, or else the rate of clients that begin again as soon as they have an answer.
pub(super) fn knee(given: Option<u32>, fleet: &fleet::Options) -> anyhow::Result<(u32, Check)> {
    if let Some(knee) = given {
        return Ok((knee, Check::default()));
    }
    progress("What the cluster bears at most is measured first.");
    let fleet = fleet::Options {
        clients: KNEE_CLIENTS,
        sessions_per_connection: KNEE_SESSIONS_PER_CONNECTION,
        seconds: fleet.seconds.min(KNEE_S_MAX),
        ..fleet.clone()
    };
    let pairs = pairs::Options { fleet, names: 1, contended: 0.0, hold_ms: None };
    let report = pairs::run(&pairs)?;
    Ok((rounded(2.0 * report.pairs_per_second), report.check))
}

fn run_at(options: &Options) -> anyhow::Result<Report> {
    let fleet = Fleet::new(&options.fleet)?;
    let cells = fleet.homes.cells();
    let connections = f64::from(options.fleet.connections());
    let ledger = Arc::new(Ledger::new(options.fleet.clients));
    let plan = Arc::new(Plan {
        run: fleet.seed,
        ledger: Arc::clone(&ledger),
        homes: fleet.homes.clone(),
        ttl_ms: options.fleet.ttl_ms,
        phases: vec![Phase { until_ms: u64::MAX, pairs: f64::from(options.rate) / 2.0 / connections }],
        reads: f64::from(options.reads) / connections,
        patience_ms: u64::MAX,
    });
    let sum = fleet.run(move |clients, tally, pulse| Paced::new(&plan, clients, tally, pulse))?;
    Ok(Report::new(options, sum, cells, Check::new(&ledger)))
}
