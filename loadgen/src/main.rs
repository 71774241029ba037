//! `lockstep-loadgen`: load-tests a Lockstep cluster with simulated clients.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::SystemTime;

use anyhow::{Context, ensure};
use clap::{Args, Parser, Subcommand};
use lockstep_loadgen::cluster::credentials;
use lockstep_loadgen::cluster::local;
use lockstep_loadgen::cluster::metrics::Totals;
use lockstep_loadgen::console::{self, progress};
use lockstep_loadgen::driver::grpc;
use lockstep_loadgen::engine::fleet;
use lockstep_loadgen::host::environment::{CpuTimes, Environment};
use lockstep_loadgen::profile::{
    capacity, contend, deploy, failover, heartbeats, leases, noisy_neighbor, overload, pairs, peak,
    scorecard, soak, storm,
};
use lockstep_loadgen::report::log;
use lockstep_loadgen::report::log::Log;
use lockstep_loadgen::report::page::{Page, format_us};
use lockstep_loadgen::report::slo::Slo;
use lockstep_loadgen::report::{Merged, ProfileReport, Verdict};
use lockstep_local::cleanup::is_interrupted;
use lockstep_local::cluster::Cluster;
use lockstep_local::connection::Connection;
use lockstep_local::process::Process;
use lockstep_wire::CellId;
use lockstep_wire::policy::{Permission, Policy, PolicyRequest, Quotas, UNLIMITED};
use lockstep_wire::reply::Reply;
use lockstep_wire::request::Request;

#[derive(Debug, Parser)]
#[command(version, about = "Load-test a Lockstep cluster with simulated clients")]
#[command(
    after_help = "Exit codes: 0 if the run passed or met --slo; 1 if it failed or could not run; 2 for invalid \
     arguments; 3 for a safety violation, such as two holders of one lock; 4 if inconclusive, as when a \
     lagging generator missed --slo; 130 after Ctrl-C, which prints a partial summary."
)]
struct Arguments {
    #[command(subcommand)]
    profile: Profile,
    #[command(flatten)]
    reporting: ReportOptions,
    #[command(flatten)]
    local: local::Options,
    #[command(flatten)]
    proxy: grpc::Options,
    #[command(flatten)]
    tls: lockstep_client::TlsOptions,
    /// File with a bearer token (default: `LOCKSTEP_TOKEN_FILE`)
    #[arg(long, global = true, value_name = "FILE")]
    token_file: Option<std::path::PathBuf>,
}

/// Reporting options common to all profiles.
#[derive(Clone, Debug, Args)]
struct ReportOptions {
    /// Print the report as JSON.
    #[arg(long, global = true)]
    json: bool,
    /// Write an HTML report with charts to this file.
    #[arg(long, global = true, value_name = "FILE")]
    html: Option<PathBuf>,
    /// Write the chart of `deploy` or `capacity` to this file.
    #[arg(long, global = true, value_name = "FILE")]
    svg: Option<PathBuf>,
    /// Write latencies to this file as an HdrHistogram interval log. Use `merge` to combine logs from several
    /// machines.
    #[arg(long, global = true, value_name = "FILE")]
    log: Option<PathBuf>,
    /// Objectives that replace the profile's pass criteria, such as `p99=5ms,lost=0`. `rate` applies
    /// per operation, so it counts pairs, not writes.
    #[arg(long, global = true, value_name = "SLO")]
    slo: Option<Slo>,
    /// Warnings about the open-file limit or uneven load, appended to the summary.
    #[arg(skip)]
    warnings: Vec<String>,
    /// The I/O backends of the nodes under test.
    #[arg(skip)]
    io_backends: BTreeSet<String>,
    #[arg(skip)]
    is_proxied: bool,
    #[arg(skip = CpuTimes::now())]
    cpu_at_start: CpuTimes,
}

#[derive(Debug, Subcommand)]
enum Profile {
    /// Find and confirm the highest write rate that meets a latency objective (about 10 minutes).
    #[command(
        mut_arg("locks", |arg| arg.default_value("500000")),
        mut_arg("seconds", |arg| arg.default_value("60").help("Minimum duration of the confirmation run")),
    )]
    Capacity(capacity::Options),
    /// A fleet-wide deploy: 200,000 sessions reconnect while writes surge to 33,000/s.
    #[command(mut_arg("seconds", |arg| arg.default_value("60")))]
    Deploy(deploy::Options),
    /// Closed loop: each client repeatedly acquires and releases a lock.
    #[command(mut_arg("sessions_per_connection", |arg| arg.default_value("8")))]
    Pairs(pairs::Options),
    /// Open loop: a fixed write rate, 33,000/s by default.
    #[command(
        mut_arg("clients", |arg| arg.default_value("1024")),
        mut_arg("seconds", |arg| arg.default_value("60")),
    )]
    Peak(peak::Options),
    /// Typical load: 200,000 sessions, 6,700 writes/s and 2,000 reads/s.
    #[command(
        mut_arg("clients", |arg| arg.default_value("200000")),
        mut_arg("sessions_per_connection", |arg| arg.default_value("3125")),
        mut_arg("ttl_ms", |arg| arg.default_value("12000")),
        mut_arg("seconds", |arg| arg.default_value("60")),
        mut_arg("rate", |arg| arg.default_value("6700")),
        mut_arg("reads", |arg| arg.default_value("2000")),
        mut_arg("saturation", |arg| arg.default_value("0")),
    )]
    Day(peak::Options),
    /// Offer up to 3x the maximum throughput, then check recovery.
    #[command(
        mut_arg("clients", |arg| arg.default_value("10000")),
        mut_arg("sessions_per_connection", |arg| arg.default_value("125")),
        mut_arg("seconds", |arg| arg.default_value("100")),
    )]
    Overload(overload::Options),
    /// 100 clients contend for one lock.
    #[command(mut_arg("clients", |arg| arg.default_value("100")))]
    Contend(contend::Options),
    /// Keep-alives only: 200,000 sessions on 64 connections, 50,000 keep-alives/s.
    #[command(
        mut_arg("clients", |arg| arg.default_value("200000")),
        mut_arg("sessions_per_connection", |arg| arg.default_value("3125")),
        mut_arg("ttl_ms", |arg| arg.default_value("12000")),
        mut_arg("seconds", |arg| arg.default_value("20")),
    )]
    Heartbeats(heartbeats::Options),
    /// Reconnect storm: all connections drop at once and reconnect within a window.
    #[command(
        mut_arg("clients", |arg| arg.default_value("20000")),
        mut_arg("sessions_per_connection", |arg| arg.default_value("100")),
        mut_arg("ttl_ms", |arg| arg.default_value("12000")),
        mut_arg("seconds", |arg| arg.default_value("30")),
    )]
    Storm(storm::Options),
    /// Kill, freeze, stop and transfer leaders under load (local cluster only).
    Failover(failover::Options),
    /// Compare a tenant's latency alone and beside one at 10x its quota (local cluster only).
    NoisyNeighbor(noisy_neighbor::Options),
    /// Compare lease pairs with session pairs.
    #[command(
        mut_arg("sessions_per_connection", |arg| arg.default_value("8")),
        mut_arg("seconds", |arg| arg.default_value("5").help("Duration of each half of a round, in seconds")),
    )]
    Leases(leases::Options),
    /// Soak test: long-lived locks plus millions of short acquires and releases.
    #[command(
        mut_arg("clients", |arg| arg.default_value("200")),
        mut_arg("sessions_per_connection", |arg| arg.default_value("25")),
        mut_arg("seconds", |arg| arg.default_value("3600")),
    )]
    Soak(soak::Options),
    /// Run a series of short benchmarks and print a summary table.
    #[command(
        mut_arg("clients", |arg| arg.default_value("200000").help("Number of sessions to keep alive; the storm uses a tenth")),
        mut_arg("sessions_per_connection", |arg| arg.default_value("3125")),
        mut_arg("ttl_ms", |arg| arg.default_value("12000")),
    )]
    Scorecard(scorecard::Options),
    /// Merge the logs of load generators that ran concurrently.
    Merge {
        /// Files written by `--log`.
        #[arg(required = true, value_name = "LOG")]
        logs: Vec<PathBuf>,
    },
}

impl Profile {
    fn name(&self) -> &'static str {
        match self {
            Profile::Capacity(_) => "capacity",
            Profile::Deploy(_) => "deploy",
            Profile::Pairs(_) => "pairs",
            Profile::Peak(_) => "peak",
            Profile::Day(_) => "day",
            Profile::Overload(_) => "overload",
            Profile::Contend(_) => "contend",
            Profile::Heartbeats(_) => "heartbeats",
            Profile::Storm(_) => "storm",
            Profile::Failover(_) => "failover",
            Profile::NoisyNeighbor(_) => "noisy-neighbor",
            Profile::Leases(_) => "leases",
            Profile::Soak(_) => "soak",
            Profile::Scorecard(_) => "scorecard",
            Profile::Merge { .. } => "merge",
        }
    }

    /// Returns the fleet options, or `None` if the profile cannot target an external cluster.
    fn fleet(&mut self) -> Option<&mut fleet::Options> {
        Some(match self {
            Profile::Failover(_) | Profile::NoisyNeighbor(_) | Profile::Merge { .. } => return None,
            Profile::Capacity(options) => &mut options.population.fleet,
            Profile::Deploy(options) => &mut options.population.fleet,
            Profile::Pairs(options) => &mut options.fleet,
            Profile::Peak(options) | Profile::Day(options) => &mut options.fleet,
            Profile::Overload(options) => &mut options.fleet,
            Profile::Contend(options) => &mut options.fleet,
            Profile::Heartbeats(options) => &mut options.fleet,
            Profile::Storm(options) => &mut options.fleet,
            Profile::Leases(options) => &mut options.fleet,
            Profile::Soak(options) => &mut options.fleet,
            Profile::Scorecard(options) => &mut options.fleet,
        })
    }
}

fn main() -> ExitCode {
    let Arguments { mut profile, reporting, local, proxy, tls, token_file } = Arguments::parse();
    if let Err(error) = validate(&mut profile, &reporting, &local, &proxy) {
        progress(&format!("lockstep-loadgen: {error:#}"));
        return ExitCode::from(2);
    }
    match credentials::configure(tls, token_file.as_deref(), local.tls)
        .and_then(|()| run(profile, reporting, &local, &proxy))
    {
        Ok(code) => code,
        Err(_) if is_interrupted() => {
            progress("lockstep-loadgen: interrupted before the measurement started");
            ExitCode::from(Verdict::Interrupted as u8)
        }
        Err(error) => {
            progress(&format!("lockstep-loadgen: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

/// Checks the combinations of arguments that the parser cannot.
fn validate(
    profile: &mut Profile,
    reporting: &ReportOptions,
    local: &local::Options,
    proxy: &grpc::Options,
) -> anyhow::Result<()> {
    ensure!(
        proxy.proxy.is_none()
            || matches!(profile, Profile::Pairs(_) | Profile::Heartbeats(_) | Profile::Storm(_)),
        "only `pairs`, `heartbeats` and `storm` support --proxy"
    );
    if let Profile::Capacity(options) = &*profile {
        ensure!(
            reporting.log.is_none() && reporting.slo.is_none(),
            "`capacity` does not support --log or --slo; use --p99 for a latency objective"
        );
        options.validate()?;
    }
    ensure!(
        reporting.svg.is_none() || matches!(profile, Profile::Capacity(_) | Profile::Deploy(_)),
        "only `deploy` and `capacity` support --svg; use --html"
    );
    ensure!(
        profile.fleet().is_none_or(|fleet| fleet.endpoints.is_empty()) || *local == local::Options::default(),
        "--cells, --shards, --disk and --tls configure the local cluster and cannot be used with --endpoints or \
         LOCKSTEP_ENDPOINTS"
    );
    Ok(())
}

/// Warns about the policy's limits on the generator, which would otherwise pass for the cluster's.
fn policy_warning(endpoints: &[String]) -> Option<String> {
    let lockstep_client::Credentials { tls, token } = credentials::credentials();
    let token = token.map(|token| token.current());
    let response = endpoints.iter().find_map(|endpoint| {
        Connection::open_as(endpoint, CellId(0), tls.as_ref(), token.as_ref())
            .ok()?
            .call(&Request::Policy(PolicyRequest::WhoAmI))
            .ok()
    })?;
    let Reply::Policy(reply) = response.reply() else { return None };
    let policy = Policy::decode(reply.encoded).ok()?;
    let principal = policy.principals.values().next()?;
    let is_limited = policy.quotas("load0").1 != Quotas::NONE
        || principal.sessions_max.min(principal.connections_max) != UNLIMITED
        || !(reply.is_node_admin || principal.may(Permission::Lock, "load0"));
    is_limited.then(|| {
        format!(
            "warning: the policy limits {} in the generator's namespaces (load, load0, load1, ...), so this run may stall \
             or measure a quota; see `lockstep whoami`",
            principal.name
        )
    })
}

/// Runs a profile, starting a local cluster if no endpoints were given.
fn run(
    mut profile: Profile,
    mut reporting: ReportOptions,
    local: &local::Options,
    proxy: &grpc::Options,
) -> anyhow::Result<ExitCode> {
    reporting.is_proxied = proxy.proxy.is_some();
    if !matches!(profile, Profile::Merge { .. }) {
        lockstep_loadgen::require_io_uring()?;
    }
    reporting.prepare()?;
    reporting.warnings.extend(profile.fleet().and_then(fleet::Options::fit_to_open_files));
    if proxy.proxy.as_ref().is_some_and(Vec::is_empty) {
        reporting.warnings.extend(profile.fleet().and_then(fleet::Options::fit_to_local_proxy));
    }
    if let Profile::Soak(options) = &profile
        && options.check.is_enabled
    {
        ensure!(
            local.cells.or(local.shards).is_none() && reporting.slo.is_none(),
            "--check has a fixed layout and its own pass criteria; remove --cells, --shards and --slo"
        );
        return reporting.publish("soak", None, &soak::check::run(options.clone(), local.disk.as_deref())?);
    }
    // Dropping the cluster stops it, so keep it until the run ends.
    let mut cluster = None;
    match profile.fleet() {
        Some(fleet) if fleet.endpoints.is_empty() => {
            fleet.endpoints = local::endpoints(cluster.insert(local::start(local)?));
        }
        Some(fleet) => {
            let warning = policy_warning(&fleet.endpoints);
            reporting.warnings.extend(warning.inspect(|warning| progress(warning)));
        }
        None => {}
    }
    let _proxy = grpc::configure(proxy, cluster.as_ref())?;
    if let (Profile::Soak(options), Some(cluster)) = (&mut profile, &cluster) {
        options.pids.extend(cluster.processes.iter().flatten().map(Process::id));
        options.data.extend(cluster.nodes.iter().map(|place| place.data.clone()));
    }
    // `contend` uses a single cell, and `scorecard` chooses its own layouts.
    if !matches!(profile, Profile::Contend(_) | Profile::Scorecard(_))
        && let Some(fleet) = profile.fleet()
    {
        reporting.warnings.extend(fleet.spread_over_cells()?);
    }
    if let Some(fleet) = profile.fleet() {
        reporting.io_backends = io_backends(&fleet.endpoints);
    }
    // If the run failed and a node has exited, report the exit as the cause.
    load(profile, &mut reporting, local, cluster.as_mut())
        .or_else(|error| cluster.as_mut().map_or(Ok(()), local::ensure_running).and(Err(error)))
}

/// Asks each reachable endpoint for its I/O backend.
fn io_backends(endpoints: &[impl std::fmt::Display]) -> BTreeSet<String> {
    let lockstep_client::Credentials { tls, token } = credentials::credentials();
    let token = token.map(|token| token.current());
    let statuses = endpoints.iter().flat_map(|endpoint| {
        Connection::open_as(endpoint, CellId(0), tls.as_ref(), token.as_ref())?.status()
    });
    statuses.map(|status| status.io_backend).collect()
}

fn load(
    profile: Profile,
    reporting: &mut ReportOptions,
    local: &local::Options,
    cluster: Option<&mut Cluster>,
) -> anyhow::Result<ExitCode> {
    let name = profile.name();
    match profile {
        Profile::Capacity(options) => reporting.publish(name, None, &capacity::run(&options, cluster)?),
        Profile::Deploy(options) => reporting.publish(name, cluster, &deploy::run(&options)?),
        Profile::Pairs(options) => reporting.publish(name, cluster, &pairs::run(&options)?),
        Profile::Peak(options) | Profile::Day(options) => {
            reporting.publish(name, cluster, &peak::run(&options)?)
        }
        Profile::Overload(options) => reporting.publish(name, cluster, &overload::run(&options)?),
        Profile::Contend(options) => reporting.publish(name, cluster, &contend::run(&options)?),
        Profile::Heartbeats(options) => reporting.publish(name, cluster, &heartbeats::run(&options)?),
        Profile::Storm(options) => reporting.publish(name, cluster, &storm::run(&options)?),
        Profile::Failover(options) => {
            let mut nodes = local::start(local)?;
            reporting.io_backends = io_backends(&nodes.endpoints());
            reporting.publish(name, cluster, &failover::run(&options, &mut nodes)?)
        }
        Profile::NoisyNeighbor(options) => {
            let mut nodes = local::start(local)?;
            reporting.io_backends = io_backends(&nodes.endpoints());
            let report = noisy_neighbor::run(&options, &nodes)?;
            reporting.publish(name, Some(&mut nodes), &report)
        }
        Profile::Leases(options) => reporting.publish(name, cluster, &leases::run(&options)?),
        Profile::Soak(options) => reporting.publish(name, cluster, &soak::run(&options)?),
        Profile::Scorecard(options) => reporting.publish(name, cluster, &scorecard::run(&options)?),
        Profile::Merge { logs } => reporting.publish(name, cluster, &Merged::new(log::read(&logs)?)),
    }
}

impl ReportOptions {
    /// Checks that the output files are writable before a long run, without modifying existing files.
    fn prepare(&self) -> anyhow::Result<()> {
        let mut paths = BTreeSet::new();
        for path in [&self.html, &self.svg, &self.log].into_iter().flatten() {
            ensure!(paths.insert(path), "--html, --svg and --log must be different files");
            // Remove the probe, so that an interrupted run leaves no empty file.
            let probe = match File::create_new(path) {
                Ok(_) => std::fs::remove_file(path),
                Err(_) => File::options().create(true).truncate(false).write(true).open(path).map(drop),
            };
            probe.with_context(|| format!("failed to write {}", path.display()))?;
        }
        Ok(())
    }

    /// Prints the report, writes the requested files and returns the exit code.
    fn publish(
        &self,
        profile: &str,
        cluster: Option<&mut Cluster>,
        report: &impl ProfileReport,
    ) -> anyhow::Result<ExitCode> {
        let mut timeline = report.timeline().clone();
        if timeline.started_at == SystemTime::UNIX_EPOCH {
            timeline.started_at = SystemTime::now();
        }
        let mut totals = None;
        // Ctrl-C also stops the nodes of a local cluster.
        if let Some(cluster) = cluster.filter(|_| !is_interrupted()) {
            timeline.flaws.extend(local::ensure_running(cluster).err().map(|error| format!("{error:#}")));
            totals = Totals::scrape(&local::http_endpoints(cluster)).ok();
        }
        let (sessions_lost, has_violation) = (report.sessions_lost(), report.has_violation());
        let missed = self.slo.as_ref().map(|slo| slo.missed(&timeline, sessions_lost));
        let is_met = missed.as_ref().map_or_else(|| report.is_success(), Vec::is_empty);
        let verdict = Verdict::new(report, is_met, &timeline.flaws);
        // The host that merges logs is not the one that measured.
        let environment = (profile != "merge").then(|| Environment::new(self.cpu_at_start));
        let io_backends = Vec::from_iter(self.io_backends.clone());

        let mut notes = Vec::from_iter(totals.as_ref().map(Totals::to_string));
        notes.extend(
            (!io_backends.is_empty()).then(|| format!("server I/O backend: {}", io_backends.join(", "))),
        );
        notes.extend(self.is_proxied.then(|| "protocol: gRPC, through `lockstep proxy`".to_owned()));
        notes.extend(environment.as_ref().map(Environment::to_string));
        let caveat = if timeline.has_high_lag() { "; open-loop latencies are upper bounds" } else { "" };
        notes.extend(timeline.lag_us.map(|us| format!("generator lag: p99 {}{caveat}", format_us(us))));
        let mut warnings: Vec<String> = timeline.flaws.iter().map(|flaw| format!("FAILED: {flaw}")).collect();
        warnings.extend(self.warnings.iter().chain(missed.iter().flatten()).cloned());
        let lines: String = notes.iter().chain(&warnings).map(|line| format!("{line}\n")).collect();
        let summary = format!("{report}\n{lines}result: {}\n", verdict.name());

        // Attempt every output even if an earlier one fails.
        let printed = if self.json {
            warnings.iter().for_each(|warning| progress(warning));
            let mut json = serde_json::to_value(report).context("failed to serialize the report")?;
            json["io_backends"] = io_backends.into();
            json["protocol"] = if self.is_proxied { "grpc" } else { "native" }.into();
            json["flaws"] = timeline.flaws.clone().into();
            json["verdict"] = verdict.name().into();
            json["generator_lag_p99_us"] = timeline.lag_us.into();
            json["latencies_are_upper_bounds"] = timeline.has_high_lag().into();
            json["environment"] = serde_json::to_value(environment)?;
            json["node_totals"] = serde_json::to_value(totals)?;
            console::print(&format!("{json:#}\n"))
        } else {
            console::print(&summary)
        };
        let write = |path: &PathBuf, text: &str| {
            std::fs::write(path, text).with_context(|| format!("failed to write {}", path.display()))
        };
        let (figure, mut highlights) = (report.figure(), report.highlights());
        highlights.push((sessions_lost.to_string(), "sessions lost"));
        let figure = figure.as_deref();
        let page = Page {
            profile,
            summary: &summary,
            verdict,
            highlights: &highlights,
            figure,
            timeline: &timeline,
        };
        let written = [
            self.html.as_ref().map(|path| write(path, &page.draw())),
            self.svg.as_ref().zip(figure).map(|(path, svg)| write(path, svg)),
            self.log.as_ref().map(|path| log::write(path, &Log { timeline, sessions_lost, has_violation })),
        ];
        written.into_iter().flatten().collect::<anyhow::Result<()>>()?;
        printed.context("failed to write to stdout")?;
        Ok(ExitCode::from(verdict as u8))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<pairs::Options, String> {
        let words = ["lockstep-loadgen", "pairs"].into_iter().chain(line.split_whitespace());
        match Arguments::try_parse_from(words) {
            Ok(Arguments { profile: Profile::Pairs(options), .. }) => Ok(options),
            Ok(other) => panic!("{other:?} from {line:?}"),
            Err(error) => Err(error.to_string()),
        }
    }

    #[test]
    fn endpoints_are_separated_by_commas() {
        let options = parse("--endpoints a:1,b:2,c:3").expect("valid arguments");
        assert_eq!(options.fleet.endpoints, ["a:1", "b:2", "c:3"]);
        assert_eq!((options.fleet.clients, options.fleet.connections(), options.fleet.cores), (64, 8, 1));
    }

    #[test]
    fn out_of_range_error_names_the_option() {
        for (option, value) in [
            ("--clients", "0"),
            ("--clients", "1000001"),
            ("--sessions-per-connection", "0"),
            ("--sessions-per-connection", "4097"),
            ("--seconds", "0"),
            ("--seconds", "86401"),
            ("--names", "0"),
            ("--cores", "0"),
            ("--ttl-ms", "999"),
            ("--ttl-ms", "60001"),
            ("--hold-ms", "10001"),
            ("--contended", "1.01"),
            ("--contended=-0.1", ""),
            ("--contended", "NaN"),
            ("--contended", "half"),
            ("--endpoints", "a:1,,b:2"),
        ] {
            let endpoints = if option == "--endpoints" { "" } else { "--endpoints a:1" };
            let error = parse(&format!("{endpoints} {option} {value}")).expect_err(option);
            let name = option.split('=').next().unwrap_or(option);
            assert!(error.contains(name), "{option} {value}: {error}");
        }
    }

    #[test]
    fn soak_has_its_own_defaults() {
        let soak = |line: &str| {
            let words = ["lockstep-loadgen", "soak", "--endpoints", "a:1"].into_iter();
            match Arguments::try_parse_from(words.chain(line.split_whitespace())).map(|all| all.profile) {
                Ok(Profile::Soak(options)) => options,
                other => panic!("{other:?}"),
            }
        };
        let options = soak("");
        assert_eq!((options.live, options.writes), (100_000, 20_000_000));
        assert_eq!((options.fleet.clients, options.fleet.seconds), (200, 3_600));
        let options = soak("--clients 7 --seconds 8 --live 0 --writes 9 --pids 1,2 --data /a,/b");
        assert_eq!((options.fleet.clients, options.fleet.seconds, options.writes), (7, 8, 9));
        assert_eq!((options.pids.len(), options.data.len()), (2, 2));
    }

    #[test]
    fn boundary_values_are_accepted() {
        let line = "--endpoints a:1 --clients 1000000 --sessions-per-connection 4096 --seconds 86400 --names 1000000 \
                    --cores 256 --ttl-ms 60000 --hold-ms 10000 --contended 1";
        let options = parse(line).expect("valid arguments");
        assert_eq!(options.fleet.connections(), 245);
    }
}
