//! The `overload` profile: drives the cluster past saturation and checks that it recovers.
//!
//! It measures the saturation point, then offers 0.5x, 1.5x, 3x and 0.5x of that rate on the same sessions.
//! The cluster should maintain its throughput, reject the excess, keep its leaders, connections and sessions,
//! and return to its earlier latency.

use anyhow::ensure;

use super::peak::Saturation;
use super::stability::Baseline;
use crate::engine;
use crate::engine::fleet::Fleet;
use crate::engine::options::FleetOptions;
use crate::measure::{Phase, format_us, rounded};
use crate::report::Report;
use crate::workload::load::Load;
use crate::workload::paced::Pacing;

/// Each phase's load as a multiple of the saturation point, and its duration as a fraction of `--seconds`.
const PHASES: [(f64, f64); 4] = [(0.5, 0.15), (1.5, 0.3), (3.0, 0.3), (0.5, 0.25)];
/// A pair is dropped if no client becomes free within this time.
const BACKLOG_TIMEOUT_MS: u64 = 1_000;
/// The fraction of maximum throughput that must be maintained under overload.
const GOODPUT_RATIO_MIN: f64 = 0.7;
/// Gives every phase at least one full second.
const SECONDS_MIN: u32 = 8;

/// Options of the `overload` profile.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub(crate) struct Options {
    #[command(flatten)]
    pub(crate) fleet: FleetOptions,
    /// The cluster's maximum throughput in writes/s. Measured first if omitted.
    #[arg(long, value_parser = clap::value_parser!(u32).range(2..=10_000_000))]
    pub(crate) saturation: Option<u32>,
}

pub(crate) fn run(options: &Options) -> anyhow::Result<Report> {
    let seconds = options.fleet.seconds;
    ensure!(seconds >= SECONDS_MIN, "--seconds must be at least {SECONDS_MIN} to fit four phases");
    let saturation = Saturation::find(options.saturation, &options.fleet)?;
    let max = f64::from(saturation.per_second.max(2));
    let phases = PHASES.map(|(load, share)| {
        let duration_ms = rounded(share * f64::from(seconds) * 1e3).into();
        Phase {
            may_overload: load > 1.0,
            ..Phase::paced(format!("{load}x"), duration_ms, rounded(load * max))
        }
    });
    let pacing = Pacing { backlog_timeout_ms: BACKLOG_TIMEOUT_MS, ..Pacing::default() };
    let baseline = Baseline::query(&options.fleet.endpoints);
    let mut report = engine::run(Fleet::new(&options.fleet)?.with_clients(Load::Paced(pacing)), &phases)?;
    baseline.check(&mut report);
    saturation.add_to(&mut report);

    let results = report.phases.clone();
    for (result, _) in results.iter().zip(phases).filter(|(_, phase)| phase.may_overload) {
        let ratio = result.writes_per_second / max;
        let percent = format!("{:.0}%", ratio * 100.0);
        let name = format!("throughput at {} load", result.name);
        report.check(name, ratio >= GOODPUT_RATIO_MIN, format!("{percent} of the maximum"));
        report.highlight(percent, format!("of max throughput at {} load", result.name));
    }
    if let [before, _, _, after] = &results[..] {
        let [before_p50, after_p50] = [before.acquire.p50_us, after.final_p50_us].map(format_us);
        let detail = format!("median acquire latency was {before_p50} before, and {after_p50} after");
        report.check("recovery", before.is_recovered(after.final_p50_us), detail);
    }
    Ok(report)
}
