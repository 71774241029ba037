//! The `scorecard` profile: a series of short benchmarks.
//!
//! Each result can be reproduced by running its profile alone with the same options.

use std::fmt;

use anyhow::{Context, ensure};
use lockstep_local::cleanup::is_interrupted;
use serde::Serialize;

use super::{contend, heartbeats, pairs, peak, storm};
use crate::console::progress;
use crate::engine::fleet;
use crate::measure::timeline::Timeline;
use crate::report::page::format_us;
use crate::report::{Latency, ProfileReport};

/// `(clients, sessions per connection)` of the `pairs` runs.
const PAIRS: [(u32, u32); 3] = [(1, 1), (64, 8), (1_024, 64)];
/// Clients in the `contend` run.
const WAITERS: u32 = 100;
/// `(clients, sessions per connection)` of the `peak` run.
const PEAK: (u32, u32) = (1_024, 16);
/// Sessions per connection without proxies: 200,000 sessions use 4,000 connections.
const SESSIONS_PER_PROCESS: u32 = 50;
/// Duration of the storm. The run lasts one TTL longer to detect lost sessions.
const STORM_S: u32 = 2;

/// Options of the `scorecard` profile.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub struct Options {
    /// Target cluster and the number of sessions to keep alive.
    #[command(flatten)]
    pub fleet: fleet::Options,
    /// Writes per second in the fixed-rate run.
    #[arg(long, default_value_t = 33_000, value_parser = clap::value_parser!(u32).range(2..=10_000_000))]
    pub rate: u32,
}

/// The result of one benchmark.
#[derive(Clone, Debug, Serialize)]
pub struct Row {
    /// Description of the benchmark.
    pub workload: String,
    /// The result, with its unit.
    pub result: String,
    /// Latency, if measured.
    pub latency: Option<Latency>,
}

/// Results of a `scorecard` run.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Report {
    /// One row per benchmark, in order.
    pub lines: Vec<Row>,
    /// Summaries of the benchmarks that failed.
    pub failures: Vec<String>,
    /// Sessions lost across all benchmarks.
    pub sessions_lost: u64,
    /// Whether any benchmark detected a safety violation.
    pub has_violation: bool,
    #[serde(skip)]
    has_conclusive_failure: bool,
    #[serde(skip)]
    timeline: Timeline,
}

impl ProfileReport for Report {
    /// Contains only flaws and lag, because each benchmark has its own timeline.
    fn timeline(&self) -> &Timeline {
        &self.timeline
    }

    fn sessions_lost(&self) -> u64 {
        self.sessions_lost
    }

    fn has_violation(&self) -> bool {
        self.has_violation
    }

    fn is_inconclusive(&self) -> bool {
        !self.has_conclusive_failure && self.timeline.has_high_lag()
    }

    fn is_success(&self) -> bool {
        self.failures.is_empty() && self.timeline.flaws.is_empty()
    }
}

impl fmt::Display for Report {
    /// Formats a Markdown table.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "| workload | result | p50 | p99 |\n|---|---|---|---|")?;
        for Row { workload, result, latency } in &self.lines {
            let ms = |us: Option<u64>| us.map_or_else(|| "-".to_owned(), format_us);
            let (p50, p99) = (
                latency.as_ref().map(|summary| summary.p50_us),
                latency.as_ref().map(|summary| summary.p99_us),
            );
            writeln!(f, "| {workload} | {result} | {} | {} |", ms(p50), ms(p99))?;
        }
        let safety =
            if self.has_violation { "SAFETY VIOLATION" } else { "Tokens increased and no holds overlapped" };
        writeln!(f, "\n{safety}; {} sessions were lost.", self.sessions_lost)?;
        self.failures.iter().try_for_each(|failure| writeln!(f, "\nFAILED: {failure}"))
    }
}

/// Runs all benchmarks.
///
/// # Errors
/// Fails if any of them cannot run.
pub fn run(options: &Options) -> anyhow::Result<Report> {
    let mut report = Report::default();
    match run_all(options, &mut report) {
        Err(error) if !is_interrupted() => Err(error),
        _ => Ok(report),
    }
}

fn run_all(options: &Options, report: &mut Report) -> anyhow::Result<()> {
    let fleet = |clients, sessions_per_connection| fleet::Options {
        clients,
        sessions_per_connection,
        cores: options.fleet.cores.min(u32::div_ceil(clients, sessions_per_connection)),
        ..options.fleet.clone()
    };
    for (clients, per_connection) in PAIRS {
        let connections = clients.div_ceil(per_connection);
        let workload = match clients {
            1 => "acquire and release, 1 client".to_owned(),
            _ => format!("acquire and release, {clients} clients on {connections} connections"),
        };
        let fleet = fleet(clients, per_connection);
        let pairs = pairs::Options { fleet, names: 1, contended: 0.0, hold_ms: Some(0) };
        let run = report.begin(&workload, || pairs::run(&pairs))?;
        report.end(workload, format!("{:.0} pairs/s", run.pairs_per_second), Some(run.acquire.clone()), &run);
    }
    let workload = format!("{} writes/s, open loop", options.rate);
    let peak =
        peak::Options { fleet: fleet(PEAK.0, PEAK.1), rate: options.rate, reads: 0, saturation: Some(0) };
    let run = report.begin(&workload, || peak::run(&peak))?;
    let caveat = if run.timeline.has_high_lag() { " (latencies are upper bounds)" } else { "" };
    report.end(
        workload,
        format!("{:.0} writes/s{caveat}", run.phase.writes_per_second),
        Some(run.phase.acquire.clone()),
        &run,
    );

    let workload = format!("{WAITERS} clients contending for one lock");
    let contend = contend::Options { fleet: fleet(WAITERS, 10), hold_ms: 0 };
    let run = report.begin(&workload, || contend::run(&contend))?;
    report.end(workload, format!("{:.0} handoffs/s", run.handoffs_per_second), None, &run);

    let sessions = options.fleet.clients;
    for per_connection in [options.fleet.sessions_per_connection, SESSIONS_PER_PROCESS] {
        let mut fleet = fleet(sessions, per_connection);
        let limit = fleet.fit_to_open_files().map_or_else(String::new, |limit| format!(" ({limit})"));
        let workload =
            format!("{sessions} sessions kept alive on {} connections{limit}", fleet.connections());
        let run = report.begin(&workload, || heartbeats::run(&heartbeats::Options { fleet }))?;
        let result =
            format!("{:.0} heartbeats/s in {:.0} frames/s", run.heartbeats_per_second, run.frames_per_second);
        report.end(workload, result, Some(run.latency.clone()), &run);
    }

    let clients = sessions.div_ceil(10);
    let workload = format!("{clients} clients reconnecting within 1 s");
    let fleet =
        fleet::Options { seconds: STORM_S + options.fleet.ttl_ms.div_ceil(1_000), ..fleet(clients, 100) };
    let storm = storm::Options { fleet, window_ms: 1_000, restart: false };
    let run = report.begin(&workload, || storm::run(&storm))?;
    let back = run
        .all_recovered_ms
        .map_or_else(|| "not all recovered".to_owned(), |ms| format!("all recovered after {ms} ms"));
    report.end(workload, back, None, &run);
    Ok(())
}

impl Report {
    fn begin<T>(&self, workload: &str, run: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<T> {
        ensure!(!is_interrupted(), "interrupted");
        progress(&format!("{}: {workload}", self.lines.len() + 1));
        run().with_context(|| workload.to_owned())
    }

    fn end(&mut self, workload: String, result: String, latency: Option<Latency>, run: &impl ProfileReport) {
        if !run.is_success() || run.has_violation() {
            self.failures.push(format!("{workload}: {run}"));
            self.has_conclusive_failure |= !run.is_inconclusive();
        }
        self.timeline.flaws.extend_from_slice(&run.timeline().flaws);
        self.timeline.lag_us = self.timeline.lag_us.max(run.timeline().lag_us);
        self.sessions_lost += run.sessions_lost();
        self.has_violation |= run.has_violation();
        self.lines.push(Row { workload, result, latency });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_success_does_not_hide_earlier_failure() {
        let mut report = Report::default();
        for run in [Report { sessions_lost: 2, has_violation: true, ..Report::default() }, Report::default()]
        {
            report.end(String::new(), String::new(), None, &run);
        }
        assert_eq!((report.sessions_lost(), report.has_violation(), report.is_success()), (2, true, false));
    }
}
