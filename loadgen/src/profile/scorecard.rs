//! The `scorecard` profile: a series of short benchmarks.
//!
//! Each result can be reproduced by running its profile alone with the same options.

use anyhow::{Context, ensure};
use lockstep_local::cleanup::is_interrupted;

use super::{contend, heartbeats, pairs, peak, storm};
use crate::console::progress;
use crate::engine::options::FleetOptions;
use crate::report::Report;
use crate::workload::load::Load;
use crate::workload::pairs::Mix;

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
pub(crate) struct Options {
    #[command(flatten)]
    pub(crate) fleet: FleetOptions,
    /// Writes per second in the fixed-rate run.
    #[arg(long, default_value_t = 33_000, value_parser = clap::value_parser!(u32).range(2..=10_000_000))]
    pub(crate) rate: u32,
}

/// The report has no timeline, because each benchmark has its own.
pub(crate) fn run(options: &Options) -> anyhow::Result<Report> {
    let mut report = Report::default();
    let result = run_all(options, &mut report);
    let is_excused = |run: &Report| run.is_success() || run.is_inconclusive();
    report.inconclusive_override = Some(report.has_high_lag() && report.runs.iter().all(is_excused));
    if is_interrupted() { Ok(report) } else { result.map(|()| report) }
}

fn run_all(options: &Options, report: &mut Report) -> anyhow::Result<()> {
    let fleet = |clients, sessions_per_connection| FleetOptions {
        clients,
        sessions_per_connection,
        cores: options.fleet.cores.min(u32::div_ceil(clients, sessions_per_connection)),
        ..options.fleet.clone()
    };
    for (clients, per_connection) in PAIRS {
        let connections = clients.div_ceil(per_connection);
        let name = match clients {
            1 => "acquire and release, 1 client".to_owned(),
            _ => format!("acquire and release, {clients} clients on {connections} connections"),
        };
        add(report, name, || pairs::measure(&fleet(clients, per_connection), Load::Pairs(Mix::default())))?;
    }
    let (clients, per_connection) = PEAK;
    let peak = peak::Options {
        fleet: fleet(clients, per_connection),
        rate: options.rate,
        reads: 0,
        saturation: Some(0),
    };
    add(report, format!("{} writes/s, open loop", options.rate), || peak::run(&peak))?;

    let contend = contend::Options { fleet: fleet(WAITERS, 10), hold_ms: 0 };
    add(report, format!("{WAITERS} clients contending for one lock"), || contend::run(&contend))?;

    let sessions = options.fleet.clients;
    for per_connection in [options.fleet.sessions_per_connection, SESSIONS_PER_PROCESS] {
        let mut fleet = fleet(sessions, per_connection);
        let limit = fleet.fit_to_open_files().map_or_else(String::new, |limit| format!(" ({limit})"));
        let name = format!("{sessions} sessions kept alive on {} connections{limit}", fleet.connections());
        add(report, name, || heartbeats::run(&fleet))?;
    }

    let clients = sessions.div_ceil(10);
    let fleet =
        FleetOptions { seconds: STORM_S + options.fleet.ttl_ms.div_ceil(1_000), ..fleet(clients, 100) };
    let storm = storm::Options { fleet, window_ms: 1_000, restart: false, fault: None, overload: false };
    add(report, format!("{clients} clients reconnecting within 1 s"), || storm::run(&storm, None))
}

fn add(
    report: &mut Report,
    name: String,
    run: impl FnOnce() -> anyhow::Result<Report>,
) -> anyhow::Result<()> {
    ensure!(!is_interrupted(), "interrupted");
    progress(&format!("{}: {name}", report.runs.len() + 1));
    let run = run().with_context(|| name.clone())?;
    report.add_required_run(name, run);
    Ok(())
}
