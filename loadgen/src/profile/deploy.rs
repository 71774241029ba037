//! The `deploy` profile: a rolling deploy of a fleet that holds locks, beside steady writes.
//!
//! In the middle of the run, new sessions replace all old ones and take their locks over. The shared
//! connections model a fleet behind proxies, and stay open. With `--proxy`, each process connects to a
//! real one. `storm` measures clients that connect directly.

use std::ops::Range;

use anyhow::ensure;
use lockstep_local::cleanup::is_interrupted;
use serde_json::json;

use super::population;
use super::stability::Baseline;
use crate::cluster::proxy;
use crate::engine;
use crate::engine::fleet::Fleet;
use crate::measure::{LATENCY_US_MAX, Latency, Operation, Phase, format_count, format_us, grouped};
use crate::report::chart::{FIGURE_WIDTH, document};
use crate::report::page::{latency_chart, rate_chart};
use crate::report::{Report, Throughput};
use crate::workload::load::Load;
use crate::workload::paced::Pacing;
use crate::workload::rollout::Rollout;

/// Indexes of phases.
const STEADY: usize = 0;
const ROLLOUT: usize = 1;
const RECOVERY: usize = 2;

/// The writes of the rollout. Each takeover is one acquire.
const ROLLOUT_WRITES: [Operation; 3] = [Operation::Open, Operation::Takeover, Operation::Close];
/// The fraction of those that must complete within the rollout phase.
const ON_TIME_RATIO_MIN: f64 = 0.95;

/// Options of the `deploy` profile.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub(crate) struct Options {
    #[command(flatten)]
    pub(crate) population: population::Options,
    /// Writes per second of the writers, which continue during the rollout.
    #[arg(long, default_value_t = 6_700, value_parser = clap::value_parser!(u32).range(2..=10_000_000))]
    pub(crate) rate: u32,
    /// Total writes per second during the rollout, including its opens, acquires and closes. Sets its
    /// duration.
    #[arg(long, default_value_t = 33_000, value_parser = clap::value_parser!(u32).range(2..=10_000_000))]
    pub(crate) surge: u32,
}

impl Options {
    /// Returns the number of opens, acquires and closes in the rollout.
    fn rollout_writes(&self) -> u32 {
        2 * self.population.fleet.clients + self.population.locks()
    }

    /// Returns the phases of the writers. Fails if the options leave no time for them.
    pub(crate) fn phases(&self) -> anyhow::Result<[Phase; 3]> {
        let Options { rate, surge, .. } = *self;
        ensure!(surge > rate, "--surge includes --rate, so it must be greater than {rate}");
        let total_s = self.population.fleet.seconds;
        let rollout_s = self.rollout_writes().div_ceil(surge - rate);
        let steady_s = total_s.saturating_sub(rollout_s) / 2;
        ensure!(
            steady_s > 0,
            "the rollout takes {rollout_s} s; raise --surge, or --seconds to at least {}",
            rollout_s + 2
        );
        let phase = |name, seconds, rate| Phase::paced(name, u64::from(seconds) * 1_000, rate);
        Ok([
            phase("steady", steady_s, rate),
            // The writers make up for rounding the duration up.
            phase("rollout", rollout_s, surge - self.rollout_writes() / rollout_s),
            phase("recovery", total_s - steady_s - rollout_s, rate),
        ])
    }
}

pub(crate) fn run(options: &Options) -> anyhow::Result<Report> {
    let population = &options.population;
    let fleet = &population.fleet;
    let phases = options.phases()?;
    let after_ms = phases[STEADY].duration_ms;
    let duration_ms = phases[ROLLOUT].duration_ms;
    let rollout = Rollout { locks: population.locks(), after_ms, duration_ms };
    let clients = population.populate(Fleet::new(fleet)?, Load::Rollout(rollout), Pacing::default())?;
    let baseline = Baseline::query(&fleet.endpoints);
    let mut report = engine::run(clients, &phases)?;
    baseline.check(&mut report);

    let bounds = [0, after_ms, after_ms + duration_ms, u64::from(fleet.seconds) * 1_000]
        .map(|ms| usize::try_from(ms.div_ceil(report.timeline.interval_ms)).unwrap_or(usize::MAX));
    let keep_alives = keep_alives_by_phase(&mut report, &bounds);
    let recovered_ms = latency_recovered_ms(&report, bounds[RECOVERY]..bounds[RECOVERY + 1]);
    report.results = json!({
        "sessions": fleet.clients,
        "writers": report.clients - fleet.clients,
        "locks": rollout.locks,
        "keep_alives": keep_alives,
        "latency_recovered_ms": recovered_ms,
    });
    report.notes.push(
        "The rollout's rate includes its opens, acquires and closes. Acquire latencies are the writers'."
            .to_owned(),
    );
    let connections = match proxy::selected() {
        Some(_) => {
            "Each new process connected to a proxy. The old one exited 100 ms after its first acquire."
        }
        None => "The shared connections model a fleet behind proxies, and stay open.",
    };
    report.notes.push(connections.to_owned());

    let on_time: u64 = ROLLOUT_WRITES.iter().map(|write| successes(&report, *write, bounds[RECOVERY])).sum();
    if let Some(phase) = report.phases.get_mut(ROLLOUT) {
        phase.target_per_second = options.surge;
        phase.writes_per_second += on_time as f64 / phase.seconds;
        let phase = phase.clone();
        report.highlight(format_count(phase.writes_per_second), "writes/s in the rollout");
        report.highlight(format_count(keep_alives[ROLLOUT].per_second), "keep-alives/s in the rollout");
        report.highlight(format_us(phase.acquire.p99_us), "acquire p99 in the rollout");
        report.highlight(format_us(report.operation(Operation::Takeover).latency.p99_us), "takeover p99");
    }
    check_takeovers(&mut report, population);
    let ratio = on_time as f64 / f64::from(options.rollout_writes());
    let detail = format!("{:.1}% of the rollout completed in its {} s", 100.0 * ratio, duration_ms / 1_000);
    report.check("pace", ratio >= ON_TIME_RATIO_MIN, detail);
    let detail = match recovered_ms {
        Some(ms) => format!("back to normal within {} s of the end of the rollout", ms / 1_000),
        None => "no recovery observed".to_owned(),
    };
    report.check("latency", recovered_ms.is_some(), detail);
    // The client retries a refused request.
    report.forbid_errors(|kind| kind != "REFUSED");
    report.figure = Some(figure(&report, rollout));
    Ok(report)
}

/// Counts an operation's successes before the timeline interval `until`.
fn successes(report: &Report, operation: Operation, until: usize) -> u64 {
    let latencies = report.timeline.sum(operation, 0, until);
    latencies.len() - latencies.count_at(LATENCY_US_MAX)
}

fn locks_lost(report: &Report) -> u64 {
    report.errors.get("HOLD_LOST").copied().unwrap_or(0)
}

/// Checks that every old process exited and handed its locks over. No `--slo` excuses a failure.
fn check_takeovers(report: &mut Report, population: &population::Options) {
    let sessions = u64::from(population.fleet.clients);
    let locks = u64::from(population.locks());
    let closed = successes(report, Operation::Close, usize::MAX);
    let taken = successes(report, Operation::Takeover, usize::MAX);
    let lost = locks_lost(report);
    let is_complete = closed == sessions && taken == locks && lost == 0;
    let [sessions, locks, closed, taken, lost] = [sessions, locks, closed, taken, lost].map(grouped);
    let detail = format!(
        "{taken} of {locks} locks taken over, {lost} lost; {closed} of {sessions} old sessions closed"
    );
    if !is_complete && !is_interrupted() {
        report.flaws.push(detail.clone());
    }
    report.check("takeovers", is_complete, detail);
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

/// Returns the time from the end of the rollout to the end of the first interval with a normal median
/// latency.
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

fn figure(report: &Report, rollout: Rollout) -> String {
    let timeline = &report.timeline;
    let title = format!(
        "Operations per second: {} locks taken over, {} lost",
        grouped(successes(report, Operation::Takeover, usize::MAX)),
        grouped(locks_lost(report))
    );
    let writes = [&[Operation::Acquire, Operation::Release], &ROLLOUT_WRITES[..]].concat();
    let lines: [(_, &[_]); 3] = [
        ("writes", &writes),
        ("keep-alives", &[Operation::Heartbeat]),
        ("takeovers", &[Operation::Takeover]),
    ];
    let mut rates = rate_chart(timeline, &title, &lines);

    let title = if report.has_high_lag() { "Latency (upper bound)" } else { "Latency" };
    let mut latencies =
        latency_chart(timeline, title, Operation::Acquire, &[("acquire p50", 0.5), ("acquire p99", 0.99)]);
    latencies
        .series
        .extend(latency_chart(timeline, title, Operation::Takeover, &[("takeover p99", 0.99)]).series);

    let [from, until] = [rollout.after_ms, rollout.after_ms + rollout.duration_ms].map(|ms| ms as f64 / 1e3);
    rates.markers.extend([(from, "rollout starts"), (until, "rollout ends")]);
    rates.band = Some((from, until));
    latencies.band = rates.band;
    document(FIGURE_WIDTH, &[rates, latencies])
}
