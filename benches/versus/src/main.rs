//! `versus` compares Lockstep with typical etcd and Redis deployments on one machine.
//!
//! ```text
//! cargo run --release --manifest-path benches/versus/Cargo.toml
//! ```
//!
//! Building requires `protoc`. Running requires `etcd`, `redis-server`, Go, Python, Node.js, a JDK and Maven.
//! `.ci/setup versus` installs them, and `docs/reference/performance.md` explains the results.
//!
//! One system runs at a time, and all servers are stopped on exit. Except in the [`storm`] and for a
//! [`library`] in another language, all clients use the same runtime configuration in this process.

mod chart;
mod cpu;
mod failover;
mod fleet;
mod library;
mod load;
mod program;
mod report;
mod storm;
mod system;
mod workload;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt::Display;
use std::io::{ErrorKind, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::{Parser, ValueEnum};
use lockstep_local::cleanup;
use serde::Serialize;
use tempfile::TempDir;

use crate::failover::Fault;
use crate::library::Language;
use crate::load::{Measurement, drive};
use crate::program::Program;
use crate::report::{FailoverRow, Machine, Report, Row, SystemInfo, skip_reason};
use crate::system::etcd::{ELECTION_MS_DEFAULT, Etcd, Tls, issue_certificates};
use crate::system::grpc::Grpc;
use crate::system::lockstep::Lockstep;
use crate::system::redis::Redis;
use crate::system::{Server, System};
use crate::workload::{Work, Workload};

/// Approximate time to start and stop a system.
const SETUP_ESTIMATE: Duration = Duration::from_secs(2);
/// Approximate time of a failover round, after its warm-up.
const FAILOVER_ESTIMATE: Duration = Duration::from_secs(1);

/// Compare Lockstep with etcd and Redis on this machine, one system at a time, and print Markdown tables.
#[derive(Debug, Parser)]
#[command(name = "versus", version, args_conflicts_with_subcommands = true)]
#[command(after_help = "Exit status: 0 on success, 1 on any failure, 2 for invalid arguments.")]
struct Arguments {
    #[command(subcommand)]
    scenario: Option<Scenario>,
    /// Path to etcd [default: `etcd` on the PATH]
    #[arg(long, value_name = "PATH", global = true)]
    etcd: Option<PathBuf>,
    /// Path to Redis [default: `redis-server` on the PATH]
    #[arg(long, value_name = "PATH")]
    redis: Option<PathBuf>,
    /// Path to Lockstep [default: build from this source tree]
    #[arg(long, value_name = "PATH", global = true)]
    lockstep: Option<PathBuf>,
    /// Comma-separated systems to skip
    #[arg(long, value_name = "SYSTEM", value_delimiter = ',')]
    without: Vec<System>,
    /// Comma-separated workloads to run
    #[arg(long, value_name = "WORKLOAD", value_delimiter = ',', default_value = "one,shared,many,handoffs")]
    only: Vec<Workload>,
    /// Number of Lockstep nodes, and of etcd members
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u8).range(3..=7))]
    nodes: u8,
    /// Duration of each measurement, after a warm-up of 1 s, or of up to 30 s for a JIT compiler
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=3_600))]
    seconds: u32,
    /// Number of measurements per system and workload; 0 skips the workloads
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(0..=100))]
    rounds: u32,
    /// Number of times to kill, and to freeze, the leader of each replicated system; 0 skips failover
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(0..=100))]
    failovers: u32,
    /// etcd's election timeout; 250 equals Lockstep's default. Its heartbeat interval is a tenth of this
    #[arg(long, value_name = "MS", default_value_t = ELECTION_MS_DEFAULT)]
    #[arg(value_parser = clap::value_parser!(u64).range(100..=5_000))]
    etcd_election_ms: u64,
    /// Save a chart of the throughput
    #[arg(long, value_name = "FILE")]
    svg: Option<PathBuf>,
    /// Existing directory on the disk to test [default: next to this executable]
    #[arg(long, value_name = "DIR", global = true)]
    data: Option<PathBuf>,
    /// Print the report as JSON, including every round
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Debug, clap::Subcommand)]
enum Scenario {
    /// Compare Lockstep with etcd in a reconnect storm, on nodes with capped CPU (needs Go, and root or
    /// --cgroup)
    Storm(storm::Options),
    /// Compare the CPU time that Lockstep and etcd need for many Go clients, each with one lock and its own
    /// TLS connections (needs Go)
    Fleet(fleet::Options),
}

impl Arguments {
    fn data(&self) -> anyhow::Result<PathBuf> {
        let data = match &self.data {
            Some(data) => data.clone(),
            None => {
                std::env::current_exe()?.parent().context("executable has no parent directory")?.to_owned()
            }
        };
        data.canonicalize().with_context(|| format!("cannot access directory {}", data.display()))
    }

    fn print(&self, report: &(impl Display + Serialize)) -> anyhow::Result<()> {
        let text =
            if self.json { serde_json::to_string_pretty(report)? + "\n" } else { format!("\n{report}") };
        match std::io::stdout().lock().write_all(text.as_bytes()) {
            Err(error) if error.kind() != ErrorKind::BrokenPipe => Err(error).context("standard output"),
            Ok(()) | Err(_) => Ok(()),
        }
    }
}

fn main() -> ExitCode {
    match run(&Arguments::parse()) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("versus: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Runs all measurements. Returns `false` if any failed.
fn run(arguments: &Arguments) -> anyhow::Result<bool> {
    cleanup::install_signal_handler();
    match &arguments.scenario {
        Some(Scenario::Storm(options)) => return run_storm(arguments, options).map(|()| true),
        Some(Scenario::Fleet(options)) => return run_fleet(arguments, options).map(|()| true),
        None => {}
    }
    let is_included = |system: &System| !arguments.without.contains(system);
    let systems: Vec<System> = System::value_variants().iter().copied().filter(is_included).collect();
    ensure!(!systems.is_empty(), "--without leaves no system to measure");
    let replicated: Vec<System> =
        systems.iter().copied().filter(|system| system.measures_failover()).collect();
    let is_selected = |workload: &Workload| arguments.only.contains(workload);
    let workloads: Vec<Workload> = Workload::value_variants().iter().copied().filter(is_selected).collect();
    let mut loads = schedule(&systems, &workloads, arguments.rounds);
    loads.retain(|(workload, system)| skip_reason(*workload, *system).is_none());
    let faults = schedule(&replicated, &Fault::ALL, arguments.failovers);
    ensure!(loads.len() + faults.len() > 0, "these options leave nothing to measure");

    let data = arguments.data()?;
    let programs = find_programs(arguments, &systems)?;
    let pairs = build_pairs(&loads)?;
    let etcd_certs = if loads.iter().any(|(workload, _)| workload.uses_tls()) {
        let lockstep = program::find(System::Lockstep, arguments.lockstep.as_deref())?;
        Some(issue_certificates(&lockstep.path, &data)?)
    } else {
        None
    };
    let bench = Bench {
        programs,
        pairs,
        etcd_certs,
        data,
        nodes: arguments.nodes.into(),
        etcd_election_ms: arguments.etcd_election_ms,
    };

    let measured = Duration::from_secs(arguments.seconds.into());
    let load_estimates = loads.iter().map(|(_, system)| SETUP_ESTIMATE + system.warm_up(measured) + measured);
    let estimate = load_estimates.sum::<Duration>()
        + (SETUP_ESTIMATE + load::WARM_UP + FAILOVER_ESTIMATE) * u32::try_from(faults.len())?;
    let minutes = estimate.as_secs().div_ceil(60);
    eprintln!("{} measurements and {} failovers, about {minutes} min.", loads.len(), faults.len());

    let info = |system: &System| SystemInfo {
        system: *system,
        version: bench.programs[system].version.clone(),
        usage: system.usage(),
        warm_up_seconds: system.warm_up(measured).as_secs(),
    };
    let report = Report {
        machine: machine(&bench.data),
        systems: systems.iter().map(info).collect(),
        nodes: arguments.nodes,
        seconds: arguments.seconds,
        etcd_election_ms: arguments.etcd_election_ms,
        workloads: bench.run_workloads(&loads, &systems, measured),
        failovers: bench.run_failovers(&faults, &replicated),
    };
    arguments.print(&report)?;
    if let Some(path) = &arguments.svg {
        let figure = chart::figure(&report.workloads);
        std::fs::write(path, figure).with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(!report.has_failures())
}

fn run_storm(arguments: &Arguments, options: &storm::Options) -> anyhow::Result<()> {
    let data = arguments.data()?;
    let programs = find_programs(arguments, &[System::Etcd, System::Lockstep])?;
    let report = storm::run(options, &programs[&System::Etcd], &programs[&System::Lockstep], &data)?;
    arguments.print(&report)?;
    if let Some(path) = &options.svg {
        std::fs::write(path, report.figure()).with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(())
}

fn run_fleet(arguments: &Arguments, options: &fleet::Options) -> anyhow::Result<()> {
    let data = arguments.data()?;
    let programs = find_programs(arguments, &[System::Etcd, System::Lockstep])?;
    arguments.print(&fleet::run(options, &programs[&System::Etcd], &programs[&System::Lockstep], &data)?)
}

fn find_programs(arguments: &Arguments, systems: &[System]) -> anyhow::Result<HashMap<System, Program>> {
    let find = |system: &System| {
        let given = match system.server() {
            Server::Etcd => &arguments.etcd,
            Server::Redis => &arguments.redis,
            Server::Lockstep => &arguments.lockstep,
        };
        Ok((*system, program::find(*system, given.as_deref())?))
    };
    systems.iter().map(find).collect()
}

/// Builds the `pairs` program of each language that has a measurement.
fn build_pairs(loads: &[(Workload, System)]) -> anyhow::Result<HashMap<Language, PathBuf>> {
    let languages: HashSet<Language> = loads.iter().filter_map(|(_, system)| system.language()).collect();
    let build = |language: Language| {
        let name = language.name();
        let path = program::build_pairs(language).with_context(|| {
            format!("cannot measure the {name} libraries (run `.ci/setup versus`, or use --without)")
        })?;
        Ok((language, path))
    };
    languages.into_iter().map(build).collect()
}

/// Returns the measurements in execution order. The order of systems rotates each round.
fn schedule<T: Copy>(systems: &[System], cases: &[T], rounds: u32) -> Vec<(T, System)> {
    let mut schedule = Vec::new();
    for round in 0..rounds as usize {
        for case in cases {
            let order = systems.iter().cycle().skip(round).take(systems.len());
            schedule.extend(order.map(|system| (*case, *system)));
        }
    }
    schedule
}

/// Starts, measures and stops one system at a time.
struct Bench {
    programs: HashMap<System, Program>,
    /// Built only if a measurement needs them.
    pairs: HashMap<Language, PathBuf>,
    /// Issued only if a workload uses TLS.
    etcd_certs: Option<TempDir>,
    data: PathBuf,
    nodes: usize,
    etcd_election_ms: u64,
}

impl Bench {
    fn run_workloads(
        &self,
        schedule: &[(Workload, System)],
        systems: &[System],
        measured: Duration,
    ) -> Vec<Row> {
        let mut rows = BTreeMap::new();
        for (number, &(workload, system)) in (1..).zip(schedule) {
            let mut progress =
                Progress::new(format!("{number}/{}", schedule.len()), system, workload, measured);
            progress.show("starting");
            let mut update = |done: u64, elapsed: Duration| progress.update(done, elapsed);
            let outcome = self.run(system, async |program, data| match system {
                System::Etcd => {
                    let etcd = Etcd::start(program, data, self.nodes, self.etcd_election_ms).await?;
                    drive(&etcd, workload, measured, &mut update).await
                }
                System::Redis => {
                    drive(&Redis::start(program, data).await?, workload, measured, &mut update).await
                }
                System::Lockstep | System::Direct => {
                    drive(
                        &Lockstep::start(system, program, data, self.nodes)?,
                        workload,
                        measured,
                        &mut update,
                    )
                    .await
                }
                System::Grpc => {
                    drive(&Grpc::start(program, data, self.nodes)?, workload, measured, &mut update).await
                }
                _ => self.drive_library(system, program, workload, measured).await,
            });
            progress.end(&outcome);
            let row = rows.entry(workload).or_insert_with(|| Row::new(workload, systems.iter().copied()));
            row.add(system, outcome);
        }
        rows.into_values().collect()
    }

    /// Starts the servers of a system whose clients are in a `pairs` program, and runs that program.
    async fn drive_library(
        &self,
        system: System,
        program: &Path,
        workload: Workload,
        measured: Duration,
    ) -> anyhow::Result<Measurement> {
        let library = system.library().expect("the clients are not in Rust");
        let pairs = &self.pairs[&library.language];
        if system.server() == Server::Etcd {
            let certs = self.etcd_certs.as_ref().filter(|_| workload.uses_tls());
            // Lockstep's nodes use TLS between them too.
            let tls = certs.map(|certs| Tls { certs: certs.path(), includes_peers: true });
            let etcd = Etcd::start_with(program, &self.data, self.nodes, self.etcd_election_ms, tls).await?;
            return library::drive(pairs, library, &etcd, workload, measured);
        }
        let nodes = if workload.uses_tls() {
            Lockstep::start_with_tls(program, &self.data, self.nodes)?
        } else {
            Lockstep::start(system, program, &self.data, self.nodes)?
        };
        match library.language {
            Language::Python => library::drive(pairs, library, &nodes, workload, measured),
            Language::Go | Language::Node | Language::Java => {
                library::drive(pairs, library, &Grpc::in_front_of(nodes)?, workload, measured)
            }
        }
    }

    fn run_failovers(&self, schedule: &[(Fault, System)], systems: &[System]) -> Vec<FailoverRow> {
        let mut rows = BTreeMap::new();
        for (number, &(fault, system)) in (1..).zip(schedule) {
            let outcome = self.run(system, async |program, data| match system {
                System::Etcd => {
                    failover::measure(
                        &Etcd::start(program, data, self.nodes, self.etcd_election_ms).await?,
                        fault,
                    )
                    .await
                }
                System::Lockstep | System::Direct => {
                    failover::measure(&Lockstep::start(system, program, data, self.nodes)?, fault).await
                }
                System::Grpc => failover::measure(&Grpc::start(program, data, self.nodes)?, fault).await,
                _ => unreachable!("failover is not scheduled"),
            });
            let message = match &outcome {
                Ok(gap) => format!("{} ms", gap.as_millis()),
                Err(error) => format!("FAILED: {error:#}"),
            };
            eprintln!("{number}/{} {}, {}: {message}", schedule.len(), system.title(), fault.title());
            rows.entry(fault).or_insert_with(|| FailoverRow::new(fault, systems)).add(system, outcome);
        }
        rows.into_values().collect()
    }

    /// Calls `measure` with the system's executable and the data directory, on a new runtime.
    fn run<T>(
        &self,
        system: System,
        measure: impl AsyncFnOnce(&Path, &Path) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        // Flush dirty pages left by the previous system.
        rustix::fs::sync();
        let runtime = tokio::runtime::Runtime::new().context("starting the clients' runtime")?;
        runtime.block_on(measure(&self.programs[&system].path, &self.data))
    }
}

fn machine(data: &Path) -> Machine {
    let autogroup = std::fs::read_to_string("/proc/sys/kernel/sched_autogroup_enabled").ok();
    Machine {
        kernel: rustix::system::uname().release().to_string_lossy().into_owned(),
        cpus: std::thread::available_parallelism().map_or(1, usize::from),
        sched_autogroup_enabled: autogroup.map(|text| text.trim() != "0"),
        data: data.display().to_string(),
    }
}

/// A progress line that updates in place on a terminal. Otherwise only the result is printed.
struct Progress {
    title: String,
    unit: &'static str,
    measured: Duration,
    is_terminal: bool,
}

impl Progress {
    fn new(number: String, system: System, workload: Workload, measured: Duration) -> Progress {
        let name = workload.to_possible_value().expect("every workload has a name");
        let unit = match workload.work() {
            Work::Pairs => "pairs/s",
            Work::Handoffs => "handoffs/s",
            Work::KeepAlives => "keep-alives/s",
        };
        let title = format!("{number} {}, {}", system.title(), name.get_name());
        Progress { title, unit, measured, is_terminal: std::io::stderr().is_terminal() }
    }

    fn show(&self, message: &str) {
        if self.is_terminal {
            eprint!("\r\x1b[K{}: {message}", self.title);
        }
    }

    #[allow(clippy::cast_precision_loss, reason = "rates are approximate")]
    fn update(&mut self, done: u64, elapsed: Duration) {
        let left = self.measured.saturating_sub(elapsed).as_secs_f64().ceil();
        self.show(&format!("{:.0} {}, {left:.0} s left", done as f64 / elapsed.as_secs_f64(), self.unit));
    }

    #[allow(clippy::cast_precision_loss, reason = "rates are approximate")]
    fn end(&self, outcome: &anyhow::Result<Measurement>) {
        let message = match outcome {
            Ok(measurement) => format!("{:.0} {}", measurement.count as f64 / measurement.seconds, self.unit),
            Err(error) => format!("FAILED: {error:#}"),
        };
        self.show("");
        eprintln!("{}{}: {message}", if self.is_terminal { "\r\x1b[K" } else { "" }, self.title);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn system_order_rotates_each_round() {
        use System::{Etcd, Lockstep, Redis};
        let order =
            |schedule: Vec<(Workload, System)>| schedule.into_iter().map(|entry| entry.1).collect::<Vec<_>>();
        let all = [Etcd, Redis, Lockstep];
        let three = [Etcd, Redis, Lockstep, Redis, Lockstep, Etcd, Lockstep, Etcd, Redis];
        assert_eq!(order(schedule(&all, &[Workload::One], 3)), three);
    }
}
