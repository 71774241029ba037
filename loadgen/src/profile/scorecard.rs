//! The scorecard: the figures that people compare, one short run after the other.
//!
//! Invariant: each figure is that of the profile which anybody can run alone, with the same options. Deliberately absent: other systems.

use std::fmt;

use anyhow::Context;
use serde::Serialize;

use super::{contend, heartbeats, pairs, peak, storm};
use crate::fleet;
use crate::output::progress;
use crate::report::{Findings, Latency};
use crate::timeline::Timeline;

/// Lock pairs: clients, and how many of them share a connection.
const PAIRS: [(u32, u32); 3] = [(1, 1), (64, 8), (1_024, 64)];
/// Clients that want one lock.
const WAITERS: u32 = 100;
/// Clients that write at a given rate, and how many of them share a connection.
const PEAK: (u32, u32) = (1_024, 16);
/// Sessions on a connection when there are no proxies: 200,000 sessions have 4,000 connections.
const SESSIONS_PER_PROCESS: u32 = 50;
/// A storm is over after so many seconds. The run lasts one TTL longer, so that a lost session shows.
const STORM_S: u32 = 2;

/// The options of the profile.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub struct Options {
    /// Whom to load, and how many sessions are kept alive.
    #[command(flatten)]
    pub fleet: fleet::Options,
    /// Writes a second of the run with a given rate.
    #[arg(long, default_value_t = 33_000, value_parser = clap::value_parser!(u32).range(2..=10_000_000))]
    pub rate: u32,
}

/// One figure.
#[derive(Clone, Debug, Serialize)]
pub struct Line {
    /// What was done.
    pub work: String,
    /// What came of it, with its unit.
    pub result: String,
    /// How long one took, where that was measured.
    pub latency: Option<Latency>,
}

/// The end of a run.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Report {
    /// In the order of their runs.
    pub lines: Vec<Line>,
    /// What was not as it should be.
    pub faults: Vec<String>,
    /// Sessions that were lost in all runs together.
    pub sessions_lost: u64,
    /// Whether any run saw a broken promise.
    pub has_violation: bool,
    #[serde(skip)]
    timeline: Timeline,
}

impl Findings for Report {
    /// Each figure has had one of its own.
    fn timeline(&self) -> &Timeline {
        &self.timeline
    }

    fn sessions_lost(&self) -> u64 {
        self.sessions_lost
    }

    fn has_violation(&self) -> bool {
        self.has_violation
    }

    fn is_success(&self) -> bool {
        self.faults.is_empty() && self.timeline.flaws.is_empty()
    }
}

impl fmt::Display for Report {
    /// A table in Markdown.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "| work | result | p50 | p99 |\n|---|---|---|---|")?;
        for Line { work, result, latency } in &self.lines {
            let ms = |us: Option<u64>| {
                us.map_or_else(|| "-".to_owned(), |us| format!("{}.{} ms", us / 1_000, us % 1_000 / 100))
            };
            let (p50, p99) = (latency.as_ref().map(|of| of.p50_us), latency.as_ref().map(|of| of.p99_us));
            writeln!(f, "| {work} | {result} | {} | {} |", ms(p50), ms(p99))?;
        }
        let promises = if self.has_violation {
            "A PROMISE WAS BROKEN"
        } else {
            "Tokens grew, and no name was held twice"
        };
        writeln!(f, "\n{promises}; {} sessions were lost.", self.sessions_lost)?;
        self.faults.iter().try_for_each(|fault| writeln!(f, "\nNOT GOOD: {fault}"))
    }
}

/// Runs the profile, to its end.
///
/// # Errors
/// When one of its parts could not be run.
pub fn run(options: &Options) -> anyhow::Result<Report> {
    let mut report = Report::default();
    let fleet = |clients, sessions_per_connection| fleet::Options {
        clients,
        sessions_per_connection,
        cores: options.fleet.cores.min(u32::div_ceil(clients, sessions_per_connection)),
        ..options.fleet.clone()
    };
    for (clients, each) in PAIRS {
        let connections = clients.div_ceil(each);
        let work = match clients {
            1 => "locks taken and released by 1 client".to_owned(),
            _ => format!("locks taken and released by {clients} clients on {connections} connections"),
        };
        let fleet = fleet(clients, each);
        let pairs = pairs::Options { fleet, names: 1, contended: 0.0, hold_ms: Some(0) };
        let run = report.begin(&work, || pairs::run(&pairs))?;
        report.end(work, format!("{:.0} pairs/s", run.pairs_per_second), Some(run.acquire.clone()), &run);
    }
    let work = format!("{} writes/s, timed from when they are due", options.rate);
    let peak = peak::Options { fleet: fleet(PEAK.0, PEAK.1), rate: options.rate, reads: 0, knee: Some(0) };
    let run = report.begin(&work, || peak::run(&peak))?;
    let void = if run.is_void() { " (sent late: does not count)" } else { "" };
    report.end(work, format!("{:.0} writes/s{void}", run.writes_per_second), Some(run.acquire.clone()), &run);

    let work = format!("one lock that {WAITERS} clients want");
    let contend = contend::Options { fleet: fleet(WAITERS, 10), hold_ms: 0 };
    let run = report.begin(&work, || contend::run(&contend))?;
    report.end(work, format!("{:.0} handovers/s", run.handovers_per_second), None, &run);

    let sessions = options.fleet.clients;
    for each in [options.fleet.sessions_per_connection, SESSIONS_PER_PROCESS] {
        let mut fleet = fleet(sessions, each);
        let limit = fleet.fit_to_open_files().map_or_else(String::new, |limit| format!(" ({limit})"));
        let work = format!("{sessions} sessions kept alive on {} connections{limit}", fleet.connections());
        let run = report.begin(&work, || heartbeats::run(&heartbeats::Options { fleet }))?;
        let result =
            format!("{:.0} heartbeats/s in {:.0} frames/s", run.heartbeats_per_second, run.frames_per_second);
        report.end(work, result, Some(run.latency.clone()), &run);
    }

    let clients = sessions.div_ceil(10);
    let work = format!("{clients} clients lose their connections and return within 1 s");
    let fleet =
        fleet::Options { seconds: STORM_S + options.fleet.ttl_ms.div_ceil(1_000), ..fleet(clients, 100) };
    let storm = storm::Options { fleet, window_ms: 1_000, restart: false };
    let run = report.begin(&work, || storm::run(&storm))?;
    let back = run
        .all_back_ms
        .map_or_else(|| "not all were back".to_owned(), |ms| format!("all back after {ms} ms"));
    report.end(work, back, None, &run);
    Ok(report)
}

impl Report {
    fn begin<T>(&self, work: &str, run: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<T> {
        progress(&format!("{}: {work}", self.lines.len() + 1));
        run().with_context(|| work.to_owned())
    }

    fn end(&mut self, work: String, result: String, latency: Option<Latency>, findings: &impl Findings) {
        if !findings.is_success() || findings.has_violation() {
            self.faults.push(format!("{work}: {findings}"));
        }
        self.timeline.flaws.extend_from_slice(&findings.timeline().flaws);
        self.sessions_lost += findings.sessions_lost();
        self.has_violation |= findings.has_violation();
        self.lines.push(Line { work, result, latency });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_good_run_does_not_hide_what_an_earlier_run_saw() {
        let mut report = Report::default();
        for run in [Report { sessions_lost: 2, has_violation: true, ..Report::default() }, Report::default()]
        {
            report.end(String::new(), String::new(), None, &run);
        }
        assert_eq!((report.sessions_lost(), report.has_violation(), report.is_success()), (2, true, false));
    }
}
