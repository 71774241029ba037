//! The `peak` profile: an open-loop, fixed write rate. `day` is the same with fewer writes, more sessions,
//! and reads.
//!
//! The saturation point (the closed-loop throughput of `pairs`) is measured first.

use anyhow::ensure;
use lockstep_local::cleanup::is_interrupted;
use serde_json::json;

use super::pairs;
use crate::console::progress;
use crate::engine;
use crate::engine::fleet::Fleet;
use crate::engine::options::FleetOptions;
use crate::measure::{Operation, Phase, format_count, format_us, grouped, rounded};
use crate::report::Report;
use crate::workload::load::Load;
use crate::workload::paced::Pacing;
use crate::workload::pairs::Mix;

/// Parameters of the saturation measurement.
const SATURATION_CLIENTS: u32 = 1_024;
const SATURATION_SESSIONS_PER_CONNECTION: u32 = 16;
const SATURATION_S_MAX: u32 = 5;
/// The highest fraction of the saturation point at which latency is useful for planning.
const REDUCED_LOAD: f64 = 0.7;

/// Options of the `peak` and `day` profiles.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub(crate) struct Options {
    #[command(flatten)]
    pub(crate) fleet: FleetOptions,
    /// Writes per second. An acquire and its release count as two.
    #[arg(long, default_value_t = 33_000, value_parser = clap::value_parser!(u32).range(2..=10_000_000))]
    pub(crate) rate: u32,
    /// Lock reads per second.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u32).range(0..=10_000_000))]
    pub(crate) reads: u32,
    /// The cluster's maximum throughput in writes/s. Measured first if omitted; 0 skips the measurement.
    #[arg(long)]
    pub(crate) saturation: Option<u32>,
}

pub(crate) fn run(options: &Options) -> anyhow::Result<Report> {
    let saturation = Saturation::find(options.saturation, &options.fleet)?;
    let max = saturation.per_second;
    let mut report = run_at(options, options.rate)?;
    saturation.add_to(&mut report);
    if (1..options.rate).contains(&max) && !is_interrupted() {
        progress("The target exceeds max throughput; repeating at 70% of the maximum.");
        match run_at(options, rounded(f64::from(max) * REDUCED_LOAD).max(2)) {
            Err(_) if is_interrupted() => {}
            reduced => report.add_run("70% of max throughput", reduced?),
        }
    }
    Ok(report)
}

fn run_at(options: &Options, rate: u32) -> anyhow::Result<Report> {
    let pacing = Pacing { reads: options.reads, ..Pacing::default() };
    let fleet = Fleet::new(&options.fleet)?.with_clients(Load::Paced(pacing));
    let mut report =
        engine::run(fleet, &[Phase::paced("steady", u64::from(options.fleet.seconds) * 1_000, rate)])?;

    let phase = report.phases[0].clone();
    report.highlight(format_count(phase.writes_per_second), format!("writes/s (target {})", grouped(rate)));
    report.highlight(format_us(phase.acquire.p99_us), "acquire p99");
    report.check("progress", phase.acquire.count > 0, format!("{} acquires", grouped(phase.acquire.count)));
    report.forbid_errors(|_| true);
    Ok(report)
}

/// The cluster's maximum throughput.
pub(super) struct Saturation {
    /// Writes per second, or 0 if unknown.
    pub(super) per_second: u32,
    measurement: Option<Report>,
}

impl Saturation {
    /// Measures the closed-loop throughput, unless it is `given`.
    pub(super) fn find(given: Option<u32>, fleet: &FleetOptions) -> anyhow::Result<Saturation> {
        if let Some(per_second) = given {
            return Ok(Saturation { per_second, measurement: None });
        }
        progress("Measuring max throughput.");
        let fleet = FleetOptions {
            clients: SATURATION_CLIENTS,
            sessions_per_connection: SATURATION_SESSIONS_PER_CONNECTION,
            seconds: fleet.seconds.min(SATURATION_S_MAX),
            ..fleet.clone()
        };
        let report = pairs::measure(&fleet, Load::Pairs(Mix::default()))?;
        ensure!(!is_interrupted(), "interrupted");
        let per_second = rounded(2.0 * report.operation(Operation::Release).per_second);
        Ok(Saturation { per_second, measurement: Some(report) })
    }

    pub(super) fn add_to(self, report: &mut Report) {
        if self.per_second > 0 {
            report.results = json!({ "saturation_per_second": self.per_second });
            report.notes.push(format!("max throughput: {} writes/s", grouped(self.per_second)));
        }
        if let Some(measurement) = self.measurement {
            report.add_run("max throughput", measurement);
        }
    }
}
