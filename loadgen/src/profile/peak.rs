//! The `peak` profile: an open-loop, fixed write rate. `day` is the same with fewer writes, more sessions,
//! and reads.
//!
//! The saturation point (the closed-loop throughput of `pairs`) is measured first. A run is invalid if the
//! load generator itself falls behind schedule.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use serde::Serialize;

use super::paced::{Paced, Phase, Plan};
use super::pairs;
use crate::fleet::{self, Fleet, RunResult};
use crate::ledger::Ledger;
use crate::output::progress;
use crate::report::{CellRates, Latency, ProfileReport, SafetyCheck, rounded};
use crate::tally::lag_warning;
use crate::timeline::{Operation, Timeline};

/// The fraction of the target rate that is needed to pass.
const TARGET_RATIO_MIN: f64 = 0.98;
/// Parameters of the saturation measurement.
const SATURATION_CLIENTS: u32 = 1_024;
const SATURATION_SESSIONS_PER_CONNECTION: u32 = 16;
const SATURATION_S_MAX: u32 = 5;
/// The highest fraction of the saturation point at which latency is useful for planning.
const REDUCED_LOAD: f64 = 0.7;

/// Options of the `peak` and `day` profiles.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub struct Options {
    /// Target cluster and clients.
    #[command(flatten)]
    pub fleet: fleet::Options,
    /// Writes per second. An acquire and its release count as two.
    #[arg(long, default_value_t = 33_000, value_parser = clap::value_parser!(u32).range(2..=10_000_000))]
    pub rate: u32,
    /// Lock reads per second.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u32).range(0..=10_000_000))]
    pub reads: u32,
    /// The cluster's maximum throughput in writes/s. Measured first if omitted; 0 skips the measurement.
    #[arg(long)]
    pub saturation: Option<u32>,
}

/// Results of a `peak` or `day` run.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// Simulated clients, each with a session.
    pub clients: u64,
    /// Measurement duration in seconds.
    pub measured_s: u32,
    /// Offered writes per second.
    pub target_per_second: u32,
    /// Completed writes per second.
    pub writes_per_second: f64,
    /// Completed reads per second.
    pub reads_per_second: f64,
    /// Session renewals per second.
    pub heartbeats_per_second: f64,
    /// Pairs per second by cell.
    pub cells: CellRates,
    /// Maximum throughput in writes per second, if known.
    pub saturation_per_second: Option<u32>,
    /// Acquire latency, from the scheduled time.
    pub acquire: Latency,
    /// Release latency.
    pub release: Latency,
    /// Read latency, from the scheduled time.
    pub read: Latency,
    /// Keep-alive latency.
    pub heartbeat: Latency,
    /// How far the load generator itself fell behind schedule.
    pub send_lag: Latency,
    /// The longest time without any success, in ms.
    pub gap_ms_max: u64,
    /// Age of the oldest pair in the backlog at the end.
    pub waiting_ms_max: u64,
    /// Sessions that were lost.
    pub sessions_lost: u64,
    /// Error counts by status.
    pub errors: BTreeMap<&'static str, u64>,
    /// A second run at 70% of the saturation point, if the target exceeded that point.
    pub at_reduced_load: Option<Box<Report>>,
    /// Results of the safety check.
    pub check: SafetyCheck,
    /// Per-interval results.
    #[serde(skip)]
    pub timeline: Timeline,
}

impl Report {
    #[allow(clippy::cast_precision_loss, reason = "rates are approximate")]
    fn new(options: &Options, result: RunResult, cells: u32, check: SafetyCheck) -> Report {
        let per_second = |count: u64| count as f64 / f64::from(result.measured_s.max(1));
        let latency = |operation| Latency::new(result.tally.histogram(operation));
        let [acquire, release, read, heartbeat] =
            [Operation::Acquire, Operation::Release, Operation::Read, Operation::Heartbeat].map(latency);
        Report {
            clients: result.sessions,
            measured_s: result.measured_s,
            target_per_second: options.rate,
            writes_per_second: per_second(2 * release.count),
            reads_per_second: per_second(read.count),
            heartbeats_per_second: per_second(heartbeat.count),
            cells: CellRates::new(&result, cells),
            saturation_per_second: options.saturation.filter(|saturation| *saturation > 0),
            acquire,
            release,
            read,
            heartbeat,
            send_lag: Latency::new(&result.tally.send_lag_us),
            gap_ms_max: result.gap_ms_max,
            waiting_ms_max: result.tally.pending_ms_max,
            sessions_lost: result.tally.sessions_lost,
            check,
            errors: result.tally.errors,
            at_reduced_load: None,
            timeline: result.tally.timeline,
        }
    }

    /// Returns whether the load generator fell too far behind schedule for the results to be meaningful.
    pub fn is_invalid(&self) -> bool {
        lag_warning(self.send_lag.p99_us).is_some()
    }

    fn is_above_saturation(&self) -> bool {
        self.saturation_per_second.is_some_and(|saturation| self.target_per_second > saturation)
    }
}

impl ProfileReport for Report {
    fn timeline(&self) -> &Timeline {
        &self.timeline
    }

    fn has_violation(&self) -> bool {
        self.check.violations_total > 0
    }

    fn sessions_lost(&self) -> u64 {
        self.sessions_lost
    }

    /// Passes if the cluster sustained the target rate without errors.
    fn is_success(&self) -> bool {
        let is_reached = self.writes_per_second >= TARGET_RATIO_MIN * f64::from(self.target_per_second);
        is_reached && !self.is_invalid() && self.sessions_lost == 0 && self.errors.is_empty()
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (clients, seconds) = (self.clients, self.measured_s);
        let (done, target) = (self.writes_per_second, self.target_per_second);
        writeln!(f, "{done:.0} writes/s (target {target}), {clients} clients, {seconds} s")?;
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
        writeln!(f, "max gap {gap} ms; final backlog {waiting} ms; sessions lost {lost}")?;
        if let Some(lateness) = lag_warning(self.send_lag.p99_us) {
            writeln!(f, "INVALID RUN: {lateness}")?;
        }
        write!(f, "{}", self.check)?;
        self.errors.iter().try_for_each(|(status, count)| writeln!(f, "{status} {count}"))?;
        match (self.saturation_per_second, &self.at_reduced_load) {
            (Some(saturation), Some(reduced)) => {
                write!(
                    f,
                    "the target of {target} writes/s exceeds the max throughput of {saturation}. At \
                     70% of the maximum:\n\
                     {reduced}"
                )
            }
            (Some(saturation), None) => writeln!(f, "max throughput: {saturation} writes/s"),
            (None, _) => Ok(()),
        }
    }
}

/// Runs the profile to completion.
///
/// # Errors
/// Fails if the run cannot start or not all sessions open.
pub fn run(options: &Options) -> anyhow::Result<Report> {
    let (saturation, check) = find_saturation(options.saturation, &options.fleet)?;
    let options = Options { saturation: Some(saturation), ..options.clone() };
    let mut report = run_at(&options)?;
    report.check.add(&check);
    if report.is_above_saturation() {
        progress("The target exceeds max throughput; repeating at 70% of the maximum.");
        let reduced = Options { rate: rounded(f64::from(saturation) * REDUCED_LOAD).max(2), ..options };
        let reduced = run_at(&reduced)?;
        report.check.add(&reduced.check);
        report.sessions_lost += reduced.sessions_lost;
        report.at_reduced_load = Some(Box::new(reduced));
    }
    Ok(report)
}

/// Returns the saturation point in writes per second: `given`, or else the measured closed-loop throughput.
pub(super) fn find_saturation(
    given: Option<u32>,
    fleet: &fleet::Options,
) -> anyhow::Result<(u32, SafetyCheck)> {
    if let Some(saturation) = given {
        return Ok((saturation, SafetyCheck::default()));
    }
    progress("Measuring max throughput.");
    let fleet = fleet::Options {
        clients: SATURATION_CLIENTS,
        sessions_per_connection: SATURATION_SESSIONS_PER_CONNECTION,
        seconds: fleet.seconds.min(SATURATION_S_MAX),
        ..fleet.clone()
    };
    let pairs = pairs::Options { fleet, names: 1, contended: 0.0, hold_ms: None };
    let report = pairs::run(&pairs)?;
    Ok((rounded(2.0 * report.pairs_per_second), report.check))
}

fn run_at(options: &Options) -> anyhow::Result<Report> {
    let fleet = Fleet::new(&options.fleet)?;
    let cells = fleet.routes.cells();
    let connections = f64::from(options.fleet.connections());
    let ledger = Arc::new(Ledger::new(options.fleet.clients));
    let plan = Arc::new(Plan {
        run_id: fleet.seed,
        ledger: Arc::clone(&ledger),
        routes: fleet.routes.clone(),
        ttl_ms: options.fleet.ttl_ms,
        phases: vec![Phase { until_ms: u64::MAX, pairs: f64::from(options.rate) / 2.0 / connections }],
        reads: f64::from(options.reads) / connections,
        backlog_timeout_ms: u64::MAX,
    });
    let result = fleet.run(move |clients, tally, monitor| Paced::new(&plan, clients, tally, monitor))?;
    Ok(Report::new(options, result, cells, SafetyCheck::new(&ledger)))
}
