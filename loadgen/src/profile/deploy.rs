//! The `deploy` profile: keep-alives, a reconnect storm and a write surge in one run.
//!
//! After a third of the run, every connection drops. Clients return over a window and write at the surge rate.
//! In the last third, the rate falls back.

use std::collections::BTreeMap;
use std::fmt;

use anyhow::ensure;
use lockstep_local::cleanup::is_interrupted;
use serde::Serialize;

use super::Storm;
use super::population::{self, Population};
use crate::measure::step::{self, Phase, TIMEOUT_MS, phase_table};
use crate::measure::timeline::{Operation, Timeline};
use crate::report::chart::{FIGURE_WIDTH, document};
use crate::report::page::{format_count, format_us, grouped, latency_chart, rate_chart};
use crate::report::{Latency, ProfileReport, SafetyCheck};

const PHASES: [&str; 4] = ["steady", "reconnect", "surge", "recovery"];

/// Options of the `deploy` profile.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub struct Options {
    /// Target cluster, sessions and locks.
    #[command(flatten)]
    pub population: population::Options,
    /// Writes per second before and after the deploy.
    #[arg(long, default_value_t = 6_700, value_parser = clap::value_parser!(u32).range(2..=10_000_000))]
    pub rate: u32,
    /// Writes per second during the deploy.
    #[arg(long, default_value_t = 33_000, value_parser = clap::value_parser!(u32).range(2..=10_000_000))]
    pub surge: u32,
    /// Spread reconnects over this many milliseconds.
    #[arg(long, default_value_t = 4_000, value_parser = clap::value_parser!(u32).range(1..=60_000))]
    pub window_ms: u32,
}

#[derive(Debug, Serialize)]
struct DeployPhase {
    name: &'static str,
    #[serde(flatten)]
    writes: Phase,
    heartbeats_per_second: f64,
    heartbeat: Latency,
}

/// Results of a `deploy` run.
#[derive(Debug, Serialize)]
pub struct Report {
    sessions: u32,
    connections: u32,
    writers: u64,
    drop_at_ms: u64,
    window_ms: u32,
    phases: Vec<DeployPhase>,
    /// Time from a client's return until its session was confirmed.
    reconnect: Latency,
    /// Time from the drop until the last session was confirmed.
    all_recovered_ms: Option<u64>,
    /// Time from the end of the surge to the end of the first interval with a normal median latency.
    latency_recovered_ms: Option<u64>,
    sessions_lost: u64,
    errors: BTreeMap<&'static str, u64>,
    check: SafetyCheck,
    #[serde(skip)]
    timeline: Timeline,
}

/// Runs the profile to completion.
///
/// # Errors
/// Fails if the run cannot start or not all sessions open.
pub fn run(options: &Options) -> anyhow::Result<Report> {
    let Options { ref population, rate, surge, window_ms } = *options;
    let fleet = &population.fleet;
    let [total, third, window] = [fleet.seconds, fleet.seconds / 3, window_ms.div_ceil(1_000)]
        .map(|seconds| u64::from(seconds) * 1_000);
    ensure!(
        window < third,
        "--seconds must be at least {} to fit the reconnect window",
        3 * (window / 1_000 + 1)
    );
    let steps = [(third, rate), (window, surge), (third - window, surge), (total - 2 * third, rate)];
    let storm = Storm { after_ms: third, window_ms, is_restart: false };
    let (population, run) = Population::start(population, Some(storm), TIMEOUT_MS)?;
    let phases = population.writers.run_steps(&run, &steps);
    let result = step::finish(run, &phases)?;

    let reconnect = Latency::new(result.tally.histogram(Operation::Return));
    let missing = u64::from(fleet.clients).saturating_sub(reconnect.count);
    let mut timeline = result.tally.timeline;
    if missing > 0 && !is_interrupted() {
        timeline.flaws.push(format!("{missing} sessions did not reconnect"));
    }
    // Latency is expected to rise while the load ramps up.
    let constant = phases.iter().zip(PHASES).filter(|(_, name)| *name != "reconnect");
    timeline.flaws.extend(constant.filter_map(|(phase, _)| phase.backlog_flaw()));

    let bounds = [0, third, third + window, 2 * third, total]
        .map(|ms| usize::try_from(ms / timeline.interval_ms).unwrap_or(usize::MAX));
    let first_normal = (bounds[3]..bounds[4])
        .map(|at| timeline.sum(Operation::Acquire, at, at + 1))
        .position(|us| !us.is_empty() && phases[0].is_recovered(us.value_at_quantile(0.5)))
        .filter(|_| phases.get(3).is_some_and(|last| phases[0].is_recovered(last.final_p50_us)));
    let phases = phases.into_iter().enumerate().map(|(at, writes)| DeployPhase {
        name: PHASES[at],
        writes,
        heartbeats_per_second: timeline.rate(Operation::Heartbeat, bounds[at], bounds[at + 1]),
        heartbeat: Latency::new(&timeline.sum(Operation::Heartbeat, bounds[at], bounds[at + 1])),
    });
    Ok(Report {
        sessions: fleet.clients,
        connections: fleet.connections(),
        writers: result.sessions - u64::from(fleet.clients),
        drop_at_ms: third,
        window_ms,
        phases: phases.collect(),
        reconnect,
        all_recovered_ms: (missing == 0).then(|| result.last_return_ms.saturating_sub(third)),
        latency_recovered_ms: first_normal.map(|at| (at as u64 + 1) * timeline.interval_ms),
        sessions_lost: result.tally.sessions_lost,
        errors: result.tally.errors,
        check: population.check(),
        timeline,
    })
}

impl ProfileReport for Report {
    fn timeline(&self) -> &Timeline {
        &self.timeline
    }

    fn sessions_lost(&self) -> u64 {
        self.sessions_lost
    }

    /// Passes if latency recovered and every request succeeded, possibly after a retry.
    fn is_success(&self) -> bool {
        self.latency_recovered_ms.is_some() && self.errors.keys().all(|kind| *kind == "REFUSED")
    }

    fn has_violation(&self) -> bool {
        self.check.violations_total > 0
    }

    fn highlights(&self) -> Vec<(String, &'static str)> {
        let Some(surge) = self.phases.get(2) else { return Vec::new() };
        vec![
            (format_count(surge.writes.writes_per_second), "writes/s in the surge"),
            (format_count(surge.heartbeats_per_second), "keep-alives/s in the surge"),
            (format_us(surge.writes.acquire.p99_us), "acquire p99 in the surge"),
            (
                format_us(self.all_recovered_ms.map_or(u64::MAX, |ms| ms * 1_000)),
                "until all sessions were back",
            ),
        ]
    }

    fn figure(&self) -> Option<String> {
        let title = format!(
            "Operations per second: {} sessions, {} lost",
            grouped(self.sessions),
            grouped(self.sessions_lost)
        );
        let lines: [(_, &[_]); 2] =
            [("writes", &[Operation::Acquire, Operation::Release]), ("keep-alives", &[Operation::Heartbeat])];
        let rates = rate_chart(&self.timeline, &title, &lines);
        let title =
            if self.timeline.has_high_lag() { "Acquire latency (upper bound)" } else { "Acquire latency" };
        let mut charts =
            [rates, latency_chart(&self.timeline, title, Operation::Acquire, &[("p50", 0.5), ("p99", 0.99)])];
        let drop_s = self.drop_at_ms as f64 / 1e3;
        for (chart, labels) in charts.iter_mut().zip([["all connections drop", "surge ends"], ["", ""]]) {
            chart.markers = vec![(drop_s, labels[0]), (2.0 * drop_s, labels[1])];
            chart.band = Some((drop_s, drop_s + f64::from(self.window_ms) / 1e3));
        }
        Some(document(FIGURE_WIDTH, &charts))
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Report { connections, window_ms, .. } = self;
        let (sessions, writers) = (grouped(self.sessions), grouped(self.writers));
        writeln!(f, "{sessions} sessions on {connections} connections, plus {writers} writers\n")?;
        writeln!(
            f,
            "{}\n In the reconnect phase, the offered rate rises from 0 to the target.\n",
            phase_table("phase", self.phases.iter().map(|phase| (phase.name, &phase.writes)))
        )?;
        for DeployPhase { name, heartbeats_per_second, heartbeat, .. } in &self.phases {
            writeln!(f, " {name:<9} {:>7} keep-alives/s  {heartbeat}", format_count(*heartbeats_per_second))?;
        }
        writeln!(f, "\nreattach   {}", self.reconnect)?;
        write!(f, "sessions   {} lost; ", grouped(self.sessions_lost))?;
        match self.all_recovered_ms {
            Some(ms) => {
                writeln!(f, "all back {ms} ms after the drop (clients returned over {window_ms} ms)")?
            }
            None => writeln!(f, "{} reconnected", grouped(self.reconnect.count))?,
        }
        match self.latency_recovered_ms {
            Some(ms) => {
                writeln!(f, "latency    back to normal within {} s of the end of the surge", ms / 1_000)?
            }
            None => writeln!(f, "latency    no recovery observed")?,
        }
        write!(f, "{}", self.check)?;
        self.errors.iter().try_for_each(|(status, count)| writeln!(f, "{status} {count}"))
    }
}
