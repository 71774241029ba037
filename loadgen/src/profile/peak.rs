//! The `peak` profile: an open-loop, fixed write rate. `day` is the same with fewer writes, more sessions,
//! and reads.
//!
//! The saturation point (the closed-loop throughput of `pairs`) is measured first.

use std::collections::BTreeMap;
use std::fmt;

use lockstep_local::cleanup::is_interrupted;
use serde::Serialize;

use super::pairs;
use crate::console::progress;
use crate::engine::fleet;
use crate::measure::step::{Phase, TIMEOUT_MS};
use crate::measure::timeline::{Operation, Timeline};
use crate::report::page::{format_count, format_us};
use crate::report::{CellRates, Latency, ProfileReport, SafetyCheck, rounded};
use crate::workload::paced;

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
    /// Write throughput and latency.
    #[serde(flatten)]
    pub(super) phase: Phase,
    /// Completed reads per second.
    pub reads_per_second: f64,
    /// Session renewals per second.
    pub heartbeats_per_second: f64,
    /// Pairs per second by cell.
    pub cells: CellRates,
    /// Maximum throughput in writes per second, if known.
    pub saturation_per_second: Option<u32>,
    /// Read latency, from the scheduled time.
    pub read: Latency,
    /// Keep-alive latency.
    pub heartbeat: Latency,
    /// The longest time without any success, in ms.
    pub gap_ms_max: u64,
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

impl ProfileReport for Report {
    fn highlights(&self) -> Vec<(String, &'static str)> {
        vec![
            (format_count(self.phase.writes_per_second), "writes/s"),
            (format_us(self.phase.acquire.p99_us), "acquire p99"),
        ]
    }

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
        self.phase.acquire.count > 0 && self.timeline.flaws.is_empty() && self.errors.is_empty()
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (clients, seconds) = (self.clients, self.measured_s);
        let (done, target) = (self.phase.writes_per_second, self.phase.target_per_second);
        writeln!(f, "{done:.0} writes/s (target {target}), {clients} clients, {seconds} s")?;
        writeln!(f, "pairs/s    {:.0}", done / 2.0)?;
        write!(f, "{}", self.cells)?;
        for (name, latency) in [
            ("acquire", &self.phase.acquire),
            ("release", &self.phase.release),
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
        writeln!(f, "max gap {} ms; sessions lost {}", self.gap_ms_max, self.sessions_lost)?;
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
    if (1..options.rate).contains(&saturation) && !is_interrupted() {
        progress("The target exceeds max throughput; repeating at 70% of the maximum.");
        let reduced = Options { rate: rounded(f64::from(saturation) * REDUCED_LOAD).max(2), ..options };
        let reduced = match run_at(&reduced) {
            Err(_) if is_interrupted() => return Ok(report),
            result => result?,
        };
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
    anyhow::ensure!(!is_interrupted(), "interrupted");
    Ok((rounded(2.0 * report.pairs_per_second), report.check))
}

fn run_at(options: &Options) -> anyhow::Result<Report> {
    let steps = [(u64::from(options.fleet.seconds) * 1_000, options.rate)];
    let paced::Results { mut phases, mut result, cells, check } =
        paced::run(&options.fleet, &steps, options.reads, TIMEOUT_MS)?;
    let phase = phases.remove(0);
    result.tally.timeline.flaws.extend(phase.backlog_flaw());
    let tally = result.tally;
    Ok(Report {
        clients: result.sessions,
        measured_s: result.measured_s,
        phase,
        reads_per_second: tally.timeline.rate(Operation::Read, 0, usize::MAX),
        heartbeats_per_second: tally.timeline.rate(Operation::Heartbeat, 0, usize::MAX),
        cells,
        saturation_per_second: options.saturation.filter(|saturation| *saturation > 0),
        read: Latency::new(tally.histogram(Operation::Read)),
        heartbeat: Latency::new(tally.histogram(Operation::Heartbeat)),
        gap_ms_max: result.gap_ms_max,
        sessions_lost: tally.sessions_lost,
        errors: tally.errors,
        at_reduced_load: None,
        check,
        timeline: tally.timeline,
    })
}
