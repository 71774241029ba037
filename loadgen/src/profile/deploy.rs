//! The `deploy` profile: keep-alives, a reconnect storm and a write surge in one run.
//!
//! After a third of the run, every connection drops. Clients return over a window and write at the surge rate.
//! In the last third, the rate falls back.

use std::ops::Range;

use anyhow::ensure;
use lockstep_local::cleanup::is_interrupted;
use serde_json::json;

use super::stability::Baseline;
use super::{population, storm};
use crate::engine;
use crate::engine::fleet::Fleet;
use crate::measure::{Latency, Operation, Phase, format_count, format_us, grouped};
use crate::report::chart::{FIGURE_WIDTH, document};
use crate::report::page::{latency_chart, rate_chart};
use crate::report::{Report, Throughput};
use crate::workload::Storm;
use crate::workload::paced::Pacing;

/// Indexes of phases.
const STEADY: usize = 0;
const SURGE: usize = 2;
const RECOVERY: usize = 3;

/// Options of the `deploy` profile.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub(crate) struct Options {
    #[command(flatten)]
    pub(crate) population: population::Options,
    /// Writes per second before and after the deploy.
    #[arg(long, default_value_t = 6_700, value_parser = clap::value_parser!(u32).range(2..=10_000_000))]
    pub(crate) rate: u32,
    /// Writes per second during the deploy.
    #[arg(long, default_value_t = 33_000, value_parser = clap::value_parser!(u32).range(2..=10_000_000))]
    pub(crate) surge: u32,
    /// Spread reconnects over this many milliseconds.
    #[arg(long, default_value_t = 4_000, value_parser = clap::value_parser!(u32).range(1..=60_000))]
    pub(crate) window_ms: u32,
}

pub(crate) fn run(options: &Options) -> anyhow::Result<Report> {
    let Options { ref population, rate, surge, window_ms } = *options;
    let fleet = &population.fleet;
    let [total, third, window] = [fleet.seconds, fleet.seconds / 3, window_ms.div_ceil(1_000)]
        .map(|seconds| u64::from(seconds) * 1_000);
    ensure!(
        window < third,
        "--seconds must be at least {} to fit the reconnect window",
        3 * (window / 1_000 + 1)
    );
    let phases = [
        Phase::paced("steady", third, rate),
        // Latency is expected to rise while the load ramps up.
        Phase { may_overload: true, ..Phase::paced("reconnect", window, surge) },
        Phase::paced("surge", third - window, surge),
        Phase::paced("recovery", total - 2 * third, rate),
    ];
    let storm = Storm { after_ms: third, window_ms, is_restart: false };
    let clients = population.populate(Fleet::new(fleet)?.with_storm(storm), Pacing::default())?;
    let baseline = Baseline::query(&fleet.endpoints);
    let mut report = engine::run(clients, &phases)?;
    baseline.check(&mut report);

    let missing = u64::from(fleet.clients).saturating_sub(report.operation(Operation::Return).latency.count);
    if missing > 0 && !is_interrupted() {
        report.flaws.push(format!("{missing} sessions did not reconnect"));
    }
    let bounds = [0, third, third + window, 2 * third, total]
        .map(|ms| usize::try_from(ms / report.timeline.interval_ms).unwrap_or(usize::MAX));
    let keep_alives = keep_alives_by_phase(&mut report, &bounds);
    let recovered_ms = latency_recovered_ms(&report, bounds[RECOVERY]..bounds[RECOVERY + 1]);
    report.results = json!({
        "sessions": fleet.clients,
        "writers": report.clients - fleet.clients,
        "drop_at_ms": third,
        "window_ms": window_ms,
        "keep_alives": keep_alives,
        "latency_recovered_ms": recovered_ms,
    });
    report.notes.push("In the reconnect phase, the offered rate rises from 0 to the target.".to_owned());
    if let Some(surge) = report.phases.get(SURGE).cloned() {
        report.highlight(format_count(surge.writes_per_second), "writes/s in the surge");
        report.highlight(format_count(keep_alives[SURGE].per_second), "keep-alives/s in the surge");
        report.highlight(format_us(surge.acquire.p99_us), "acquire p99 in the surge");
        storm::highlight_recovery(&mut report);
    }
    let detail = match recovered_ms {
        Some(ms) => format!("back to normal within {} s of the end of the surge", ms / 1_000),
        None => "no recovery observed".to_owned(),
    };
    report.check("latency", recovered_ms.is_some(), detail);
    // The client retries a refused request.
    report.forbid_errors(|kind| kind != "REFUSED");
    report.figure = Some(figure(&report, fleet.clients, storm));
    Ok(report)
}

/// Returns the keep-alives of each phase, and describes them. `bounds` has the phases' timeline intervals.
fn keep_alives_by_phase(report: &mut Report, bounds: &[usize]) -> Vec<Throughput> {
    let mut all = Vec::new();
    for (phase, bounds) in report.phases.iter().zip(bounds.windows(2)) {
        let per_second = report.timeline.rate(Operation::Heartbeat, bounds[0], bounds[1]);
        let latency = Latency::new(&report.timeline.sum(Operation::Heartbeat, bounds[0], bounds[1]));
        report.notes.push(format!(
            " {:<9} {:>7} keep-alives/s  {latency}",
            phase.name,
            format_count(per_second)
        ));
        all.push(Throughput { per_second, latency });
    }
    all
}

/// Returns the time from the end of the surge to the end of the first interval with a normal median latency.
fn latency_recovered_ms(report: &Report, intervals: Range<usize>) -> Option<u64> {
    let steady = &report.phases[STEADY];
    if !steady.is_recovered(report.phases.get(RECOVERY)?.final_p50_us) {
        return None;
    }
    let first_normal = intervals
        .map(|at| report.timeline.sum(Operation::Acquire, at, at + 1))
        .position(|us| !us.is_empty() && steady.is_recovered(us.value_at_quantile(0.5)))?;
    Some((first_normal as u64 + 1) * report.timeline.interval_ms)
}

fn figure(report: &Report, sessions: u32, storm: Storm) -> String {
    let title = format!(
        "Operations per second: {} sessions, {} lost",
        grouped(sessions),
        grouped(report.sessions_lost)
    );
    let lines: [(_, &[_]); 2] =
        [("writes", &[Operation::Acquire, Operation::Release]), ("keep-alives", &[Operation::Heartbeat])];
    let rates = rate_chart(&report.timeline, &title, &lines);
    let title = if report.has_high_lag() { "Acquire latency (upper bound)" } else { "Acquire latency" };
    let mut charts =
        [rates, latency_chart(&report.timeline, title, Operation::Acquire, &[("p50", 0.5), ("p99", 0.99)])];
    let drop_s = storm.after_ms as f64 / 1e3;
    for (chart, labels) in charts.iter_mut().zip([["all connections drop", "surge ends"], ["", ""]]) {
        chart.markers = vec![(drop_s, labels[0]), (2.0 * drop_s, labels[1])];
        chart.band = Some((drop_s, drop_s + f64::from(storm.window_ms) / 1e3));
    }
    document(FIGURE_WIDTH, &charts)
}
