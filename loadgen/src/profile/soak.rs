//! The `soak` profile: long-lived locks plus millions of uncontended writes. The first failed call ends the
//! run.
//!
//! Only [`check`] injects faults.

pub(crate) mod check;
mod gauges;
mod usage;

use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use anyhow::ensure;
use serde_json::json;

use self::gauges::Gauges;
use crate::console::status;
use crate::engine::Run;
use crate::engine::fleet::{Fleet, NAMESPACE};
use crate::engine::options::FleetOptions;
use crate::measure::{GrantChecker, Phase, format_count, rate};
use crate::report::Report;
use crate::workload::load::Load;
use crate::workload::pairs::Mix;
use crate::workload::soak::Soak;

/// Stays below the server's limit of 1,024 locks per session.
const LONG_LIVED_PER_CLIENT_MAX: u32 = 1_000;
/// Extra time for releasing the long-lived locks after the time limit.
const WIND_DOWN_TIMEOUT_S: u32 = 60;

/// Options of the `soak` profile.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub(crate) struct Options {
    #[command(flatten)]
    pub(crate) fleet: FleetOptions,
    /// Total number of locks held for the whole run.
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u32).range(0..=1_000_000))]
    pub(crate) live: u32,
    /// Stop after this many acquires and releases, or after --seconds if that comes first.
    #[arg(long, default_value_t = 20_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) writes: u64,
    /// Number of reused lock names. Every second acquire uses a fresh name.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub(crate) names: u32,
    /// PIDs of local nodes whose memory usage to report.
    #[arg(long, value_delimiter = ',', value_name = "PID,...")]
    pub(crate) pids: Vec<u32>,
    /// Data directories of local nodes whose disk usage to report.
    #[arg(long, value_delimiter = ',', value_name = "DIR,...")]
    pub(crate) data: Vec<PathBuf>,
    /// Seconds between progress lines.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=3_600))]
    pub(crate) every: u32,
    /// Fault injection and resource checks.
    #[command(flatten)]
    pub(crate) check: CheckOptions,
}

/// Options of `soak --check`.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub(crate) struct CheckOptions {
    /// Run three local nodes with one cell, and kill the leader for the middle third of the writes. Fail
    /// unless it catches up and disk, memory and snapshot sizes stay bounded.
    #[arg(long = "check", conflicts_with = "endpoints")]
    pub(crate) is_enabled: bool,
    /// With --check: WAL segment size in MiB.
    #[arg(long, requires = "is_enabled", default_value_t = 64)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=1_024))]
    pub(crate) segment_mib: u64,
    /// With --check: stop a follower instead of the leader.
    #[arg(long, requires = "is_enabled")]
    pub(crate) follower: bool,
    /// With --check: stop the node with SIGTERM instead of SIGKILL.
    #[arg(long, requires = "is_enabled")]
    pub(crate) graceful: bool,
}

pub(crate) fn run(options: &Options) -> anyhow::Result<Report> {
    run_with(options, |_| ControlFlow::Continue(()))
}

/// Like [`run`], but calls `on_second` every second. The callback can stop the run.
fn run_with(
    options: &Options,
    mut on_second: impl FnMut(&Soak) -> ControlFlow<()>,
) -> anyhow::Result<Report> {
    let FleetOptions { clients, seconds, .. } = options.fleet;
    ensure!(
        options.live.div_ceil(clients) <= LONG_LIVED_PER_CLIENT_MAX,
        "{} long-lived locks over {clients} clients exceeds {LONG_LIVED_PER_CLIENT_MAX} per client; \
         increase --clients",
        options.live
    );
    let mut gauges = Gauges::new(&options.pids, &options.data)?;
    let names_per_client = (options.names / clients).max(1);
    let soak = Arc::new(Soak {
        live: options.live,
        writes_target: options.writes,
        names_per_client,
        ..Soak::default()
    });
    let mix = Mix { soak: Some(Arc::clone(&soak)), ..Mix::default() };
    let mut fleet = Fleet::new(&options.fleet)?;
    let group = fleet.add(Load::Pairs(mix), NAMESPACE, options.fleet.placements(fleet.cells));
    // Both phases can end early: the writes at their target, and the wind-down once no lock is held.
    let run = Run::start(fleet, &[Phase::unpaced(seconds), Phase::unpaced(WIND_DOWN_TIMEOUT_S)])?;
    let monitor = Arc::clone(&run.monitor);
    let mut printed_s = 0;
    let mut printed_writes = 0;
    run.watch_with(|second| {
        let is_over = monitor.failures.load(Ordering::Relaxed) > 0
            || group.checker.has_violation()
            || soak.has_wound_down(clients);
        if second >= seconds.into() {
            soak.is_winding_down.store(true, Ordering::Relaxed);
        }
        let writes = soak.writes.load(Ordering::Relaxed);
        let held = soak.held.load(Ordering::Relaxed);
        gauges.sample(held == u64::from(options.live));
        if is_over || second.is_multiple_of(options.every.into()) {
            let per_second = rate(writes - printed_writes, (second - printed_s) as f64);
            let target = options.writes;
            let line = format!(
                "{second:>5} s: {per_second:.0} writes/s, {writes} of {target}, {held} long-lived locks"
            );
            status(writes, target, &(line + &gauges.current()));
            printed_s = second;
            printed_writes = writes;
        }
        if on_second(&soak).is_break() || is_over {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    });
    let mut report = run.finish()?;
    assess(&mut report, options, &soak, &group.checker, &gauges, monitor.failures.load(Ordering::Relaxed));
    Ok(report)
}

fn assess(
    report: &mut Report,
    options: &Options,
    soak: &Soak,
    checker: &GrantChecker,
    gauges: &Gauges,
    failures: u64,
) {
    let writes = soak.writes.load(Ordering::Relaxed);
    let per_second = rate(writes, report.seconds);
    let is_complete = report.seconds >= 1.0 && soak.has_wound_down(report.clients);
    let names_new = soak.fresh.load(Ordering::Relaxed) + checker.names_granted();
    let names_reused = report.safety.grants - checker.names_granted();
    report.results = json!({
        "writes": writes,
        "writes_per_second": per_second,
        "names_new": names_new,
        "names_reused": names_reused,
        "is_complete": is_complete,
        "failures": failures,
        "memory": gauges.memory,
        "disk": gauges.disk,
    });
    report.highlight(format_count(per_second), "writes/s");
    report.notes.push(format!("names      {names_new} new, {names_reused} reacquired with a greater token"));
    report.notes.extend(gauges.history());
    let end = if is_complete { "all long-lived locks released" } else { "incomplete" };
    report.check("completion", is_complete && writes > 0, format!("{writes} writes, {end}"));
    report.check("failures", failures == 0, format!("{failures} failed calls, lost holds and lost sessions"));
    if options.check.is_enabled {
        report.check("load", writes >= options.writes, format!("{writes} of {} writes", options.writes));
        report.check(
            "tokens",
            names_new > 0 && names_reused > 0,
            format!("{names_reused} increases verified"),
        );
    }
}
