//! The `lockstep-loadgen` command: sets up the cluster, runs a profile and publishes its report.

mod arguments;
mod publish;

use std::process::ExitCode;

use anyhow::ensure;
use clap::{CommandFactory, FromArgMatches};
use lockstep_local::cleanup::is_interrupted;
use lockstep_local::cluster::Cluster;
use lockstep_local::process::Process;

use self::arguments::{Arguments, Profile};
use self::publish::{Protocol, Setting};
use crate::cluster::caps::{self, Caps};
use crate::cluster::metrics::Totals;
use crate::cluster::proxy::Proxies;
use crate::cluster::{credentials, handshakes, local, proxy, query};
use crate::console::progress;
use crate::host::environment::{CpuTimes, Environment};
use crate::host::limits::require_io_uring;
use crate::profile::{
    capacity, contend, deploy, failover, heartbeats, leases, noisy_neighbor, overload, pairs, partitions,
    peak, scale, scorecard, soak, storm,
};
use crate::report::{Report, Verdict, log};

/// Runs the command with the process's arguments.
pub fn main() -> ExitCode {
    let matches = Arguments::command().try_get_matches().unwrap_or_else(|error| {
        lockstep_tls::secrets::print_usage(&error);
        std::process::exit(error.exit_code())
    });
    let mut arguments = Arguments::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    if let Err(error) = arguments.validate() {
        progress(&format!("lockstep-loadgen: {error:#}"));
        return ExitCode::from(2);
    }
    let verdict = run(arguments, matches.subcommand_name().unwrap_or_default()).unwrap_or_else(|error| {
        if is_interrupted() {
            progress("lockstep-loadgen: interrupted before the measurement started");
            Verdict::Interrupted
        } else {
            progress(&format!("lockstep-loadgen: {error:#}"));
            Verdict::Failed
        }
    });
    ExitCode::from(verdict as u8)
}

fn run(mut arguments: Arguments, name: &str) -> anyhow::Result<Verdict> {
    let cpu_at_start = CpuTimes::now();
    credentials::configure(arguments.tls.clone(), arguments.token_file.as_deref(), arguments.local.tls)?;
    if let Profile::PartitionWorker(options) = &arguments.profile {
        return partitions::worker::run(options).map(|()| Verdict::Passed);
    }
    arguments.reporting.prepare()?;
    let mut setting = Setting::default();
    let report = if let Profile::Merge { logs } = &arguments.profile {
        log::read(logs)?
    } else {
        require_io_uring()?;
        let report = measure(&mut arguments, &mut setting)?;
        setting.environment = Some(Environment::new(cpu_at_start));
        report
    };
    arguments.reporting.publish(Report { name: name.to_owned(), ..report }, &setting)
}

/// Runs a profile, starting a local cluster if no endpoints were given.
fn measure(arguments: &mut Arguments, setting: &mut Setting) -> anyhow::Result<Report> {
    let Arguments { profile, reporting, local, proxy, .. } = arguments;
    // `capacity` measures the nodes directly, and the proxies with a sample of the fleet.
    let is_all_proxied = proxy.proxy.is_some() && !matches!(profile, Profile::Capacity(_));
    if is_all_proxied {
        setting.protocol = if proxy.http { Protocol::Http } else { Protocol::Grpc };
    }
    if let Some(fleet) = profile.fleet() {
        if setting.protocol == Protocol::Http {
            fleet.sessions_per_connection = 1;
        } else {
            setting.warnings.extend(fleet.fit_to_open_files());
        }
        if setting.protocol == Protocol::Grpc && fleet.endpoints.is_empty() {
            setting.warnings.extend(fleet.fit_to_local_proxy());
        }
    }
    if let Profile::Soak(options) = &profile
        && options.check.is_enabled
    {
        ensure!(
            local.cells.or(local.shards).or(local.groups).or(local.group_size).is_none()
                && local.heartbeat_ms.or(local.election_ms_min).or(local.cpu_percent).is_none()
                && reporting.slo.is_none(),
            "--check has a fixed cluster and its own pass criteria; remove --cells, --shards, --groups, \
             --group-size, --heartbeat-ms, --election-ms-min, --cpu-percent and --slo"
        );
        return soak::check::run(options.clone(), local.disk.as_deref());
    }
    if let Profile::Scale(options) = &profile {
        return scale::run(options, local, &mut setting.io_backends);
    }

    let create_caps = |percent| Caps::create(local.cgroup.as_deref(), local.nodes(), percent);
    let _caps = local.cpu_percent.map(create_caps).transpose()?;
    // These profiles stop and query nodes on purpose, so the nodes' counters cannot confirm their results.
    let restarts_nodes =
        matches!(profile, Profile::Failover(_) | Profile::Capacity(_) | Profile::Partitions(_));
    // Dropping the cluster stops it, so keep it until the run ends.
    let mut cluster = None;
    let mut endpoints = profile.fleet().map(|fleet| fleet.endpoints.clone()).unwrap_or_default();
    if endpoints.is_empty() {
        let cluster = cluster.insert(local::start(local)?);
        caps::attach_nodes(cluster)?;
        if !restarts_nodes && proxy.proxy.is_none() {
            handshakes::observe(local::http_endpoints(cluster));
        }
        endpoints = local::endpoints(cluster);
    } else {
        setting.warnings.extend(query::policy_warning(&endpoints).inspect(|warning| progress(warning)));
    }
    let (proxies, _local_proxy) = proxy::configure(proxy, cluster.as_ref())?;
    if let Some(proxies) = proxies.filter(|_| is_all_proxied) {
        proxy::select(proxies);
    }
    // `contend` uses a single cell, and `scorecard` chooses its own layouts.
    let needs_spread = !matches!(profile, Profile::Contend(_) | Profile::Scorecard(_));
    if let Some(fleet) = profile.fleet() {
        fleet.endpoints.clone_from(&endpoints);
        if needs_spread {
            setting.warnings.extend(fleet.spread_over_cells()?);
        }
    }
    setting.io_backends = query::io_backends(&endpoints);

    let result = dispatch(profile, cluster.as_mut(), proxies);
    // Ctrl-C also stops the nodes of a local cluster.
    let Some(mut cluster) = cluster.filter(|_| !is_interrupted()) else { return result };
    let running = local::ensure_running(&mut cluster);
    // If the run failed and a node has exited, report the exit as the cause.
    let Ok(mut report) = result else { return running.and(result) };
    if !restarts_nodes {
        report.flaws.extend(running.err().map(|error| format!("{error:#}")));
        setting.node_totals = Totals::scrape(&local::http_endpoints(&cluster)).ok();
    }
    Ok(report)
}

fn dispatch(
    profile: &mut Profile,
    cluster: Option<&mut Cluster>,
    proxies: Option<&'static Proxies>,
) -> anyhow::Result<Report> {
    const LOCAL: &str = "a profile without --endpoints has a local cluster";
    match profile {
        Profile::Capacity(options) => capacity::run(options, cluster, proxies),
        Profile::Deploy(options) => deploy::run(options),
        Profile::Pairs(options) => pairs::run(options),
        Profile::Peak(options) | Profile::Day(options) => peak::run(options),
        Profile::Overload(options) => overload::run(options),
        Profile::Contend(options) => contend::run(options),
        Profile::Heartbeats(options) => heartbeats::run(options),
        Profile::Storm(options) => storm::run(options, cluster),
        Profile::Failover(options) => failover::run(options, cluster.expect(LOCAL)),
        Profile::NoisyNeighbor(options) => noisy_neighbor::run(options, cluster.expect(LOCAL)),
        Profile::Partitions(options) => partitions::run(options, cluster.expect(LOCAL)),
        Profile::Leases(options) => leases::run(options),
        Profile::Soak(options) => {
            if let Some(cluster) = cluster {
                options.pids.extend(cluster.processes.iter().flatten().map(Process::id));
                options.data.extend(cluster.nodes.iter().map(|node| node.data.clone()));
            }
            soak::run(options)
        }
        Profile::Scorecard(options) => scorecard::run(options),
        Profile::Scale(_) => unreachable!("`scale` starts its own clusters"),
        Profile::Merge { .. } | Profile::PartitionWorker(_) => unreachable!("these measure nothing"),
    }
}
