//! The command line, and the defaults of each profile.

use std::path::PathBuf;

use anyhow::ensure;
use clap::builder::ArgPredicate::IsPresent;
use clap::{Parser, Subcommand};

use super::publish::ReportOptions;
use crate::cluster::{local, proxy};
use crate::engine::options::FleetOptions;
use crate::profile::{
    capacity, contend, deploy, failover, leases, noisy_neighbor, overload, pairs, partitions, peak, scale,
    scorecard, soak, storm,
};

#[derive(Debug, Parser)]
#[command(version, about = "Load-test a Lockstep cluster with simulated clients")]
#[command(
    after_help = "Exit codes: 0 if the run passed or met --slo; 1 if it failed or could not run; 2 for \
        invalid arguments; 3 for a safety violation, such as two holders of one lock; 4 if inconclusive, \
        as when a lagging generator missed --slo; 130 after Ctrl-C, which prints a partial summary."
)]
pub(super) struct Arguments {
    #[command(subcommand)]
    pub(super) profile: Profile,
    #[command(flatten)]
    pub(super) reporting: ReportOptions,
    #[command(flatten)]
    pub(super) local: local::Options,
    #[command(flatten)]
    pub(super) proxy: proxy::Options,
    #[command(flatten)]
    pub(super) tls: lockstep_client::TlsOptions,
    /// File with a bearer token (default: `LOCKSTEP_TOKEN_FILE`)
    #[arg(long, global = true, value_name = "FILE")]
    pub(super) token_file: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
pub(super) enum Profile {
    /// Find and confirm the highest write rate that meets a latency objective (about 10 minutes).
    #[command(
        mut_arg("locks", |arg| arg.default_value("500000")),
        mut_arg("seconds", |arg| arg.default_value("60").help("Minimum duration of the confirmation run")),
    )]
    Capacity(capacity::Options),
    /// A rolling deploy behind proxies: 200,000 sessions hand their locks to new ones, at 33,000 writes/s.
    ///
    /// With --proxy, each process has its own connection to a real proxy. The defaults are then 1,000
    /// sessions, 8 writers per cell, `--rate 500` and `--surge 650`.
    #[command(
        mut_arg("clients", |arg| arg.default_value_if("proxy", IsPresent, "1000")),
        mut_arg("writers", |arg| arg.default_value_if("proxy", IsPresent, "8")),
        mut_arg("rate", |arg| arg.default_value_if("proxy", IsPresent, "500")),
        mut_arg("surge", |arg| arg.default_value_if("proxy", IsPresent, "650")),
        mut_arg("locks", |arg| arg.help("Number of locks that those sessions hold [default: one each]")),
        mut_arg("seconds", |arg| arg.default_value("60")),
    )]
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
    Heartbeats(FleetOptions),
    /// Reconnect storm: 2,000 lock holders with a connection each lose their connections, or a node.
    #[command(
        mut_arg("clients", |arg| arg.default_value("2000")),
        mut_arg("sessions_per_connection", |arg| arg.default_value("1")),
        mut_arg("ttl_ms", |arg| arg.default_value("12000")),
        mut_arg("seconds", |arg| arg.default_value("120").help("Maximum duration. The run ends one TTL after \
            the last client has returned")),
    )]
    Storm(storm::Options),
    /// Kill, freeze, stop and transfer leaders under load (local cluster only).
    Failover(failover::Options),
    /// Compare a tenant's latency alone and beside one at 10x its quota (local cluster only).
    NoisyNeighbor(noisy_neighbor::Options),
    /// 50 worker processes share 1,000 partitions through joins, restarts and failures (local cluster only).
    Partitions(partitions::Options),
    #[command(hide = true)]
    PartitionWorker(partitions::worker::Options),
    /// Compare lease pairs with session pairs.
    #[command(
        mut_arg("sessions_per_connection", |arg| arg.default_value("8")),
        mut_arg("seconds", |arg| arg.default_value("5").help("Duration of each half of a round, in seconds")),
    )]
    Leases(leases::Options),
    /// Compare clusters of 3 to 40 nodes, as a model of separate machines (local only, about 4 minutes).
    Scale(scale::Options),
    /// Soak test: long-lived locks plus millions of short acquires and releases.
    #[command(
        mut_arg("clients", |arg| arg.default_value("200")),
        mut_arg("sessions_per_connection", |arg| arg.default_value("25")),
        mut_arg("seconds", |arg| arg.default_value("3600")),
    )]
    Soak(soak::Options),
    /// Run a series of short benchmarks and print a summary table.
    #[command(
        mut_arg("clients", |arg| arg.default_value("200000").help("Number of sessions to keep alive; the \
            storm uses a tenth")),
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
    /// Returns the fleet options, or `None` if the profile cannot target an external cluster.
    pub(super) fn fleet(&mut self) -> Option<&mut FleetOptions> {
        Some(match self {
            Profile::Failover(_)
            | Profile::NoisyNeighbor(_)
            | Profile::Partitions(_)
            | Profile::PartitionWorker(_)
            | Profile::Scale(_)
            | Profile::Merge { .. } => {
                return None;
            }
            Profile::Capacity(options) => &mut options.population.fleet,
            Profile::Deploy(options) => &mut options.population.fleet,
            Profile::Pairs(options) => &mut options.fleet,
            Profile::Peak(options) | Profile::Day(options) => &mut options.fleet,
            Profile::Overload(options) => &mut options.fleet,
            Profile::Contend(options) => &mut options.fleet,
            Profile::Heartbeats(fleet) => fleet,
            Profile::Storm(options) => &mut options.fleet,
            Profile::Leases(options) => &mut options.fleet,
            Profile::Soak(options) => &mut options.fleet,
            Profile::Scorecard(options) => &mut options.fleet,
        })
    }
}

impl Arguments {
    /// Checks the combinations of arguments that the parser cannot.
    pub(super) fn validate(&mut self) -> anyhow::Result<()> {
        let Arguments { profile, reporting, local, proxy, .. } = self;
        let is_always_http = matches!(profile, Profile::Capacity(_) | Profile::Deploy(_));
        proxy.http |= is_always_http;
        ensure!(
            proxy.proxy.is_none()
                || is_always_http
                || matches!(
                    profile,
                    Profile::Pairs(_) | Profile::Heartbeats(_) | Profile::Storm(_) | Profile::Failover(_)
                ),
            "only `capacity`, `deploy`, `pairs`, `heartbeats`, `storm` and `failover` support --proxy"
        );
        if let Profile::Capacity(options) = &*profile {
            ensure!(
                reporting.log.is_none() && reporting.slo.is_none(),
                "`capacity` does not support --log or --slo; use --p99 for a latency objective"
            );
            options.validate()?;
        }
        if let Profile::Deploy(options) = &*profile {
            options.phases()?;
        }
        if let Profile::Partitions(options) = &*profile {
            ensure!(
                reporting.log.is_none() && reporting.slo.is_none(),
                "`partitions` does not support --log or --slo"
            );
            ensure!(options.workers < options.partitions, "--workers must be less than --partitions");
        }
        if let Profile::Scale(options) = &*profile {
            ensure!(
                reporting.log.is_none() && reporting.slo.is_none(),
                "`scale` does not support --log or --slo"
            );
            options.validate(local)?;
        }
        ensure!(
            reporting.svg.is_none()
                || matches!(
                    profile,
                    Profile::Capacity(_)
                        | Profile::Deploy(_)
                        | Profile::Partitions(_)
                        | Profile::Scale(_)
                        | Profile::Storm(_)
                ),
            "only `deploy`, `storm`, `capacity`, `partitions` and `scale` support --svg; use --html"
        );
        ensure!(
            profile.fleet().is_none_or(|fleet| fleet.endpoints.is_empty())
                || *local == local::Options::default(),
            "--cells, --shards, --groups, --group-size, --disk, --tls, --heartbeat-ms, --election-ms-min and \
             --cpu-percent configure the local cluster and cannot be used with --endpoints or \
             LOCKSTEP_ENDPOINTS"
        );
        ensure!(
            local.cgroup.is_none() || local.cpu_percent.is_some() || matches!(profile, Profile::Scale(_)),
            "--cgroup needs --cpu-percent"
        );
        proxy.validate(profile.fleet().is_none_or(|fleet| fleet.endpoints.is_empty()))?;
        local.validate()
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
        let line = "--endpoints a:1 --clients 1000000 --sessions-per-connection 4096 --seconds 86400 --names \
            1000000 --cores 256 --ttl-ms 60000 --hold-ms 10000 --contended 1";
        let options = parse(line).expect("valid arguments");
        assert_eq!(options.fleet.connections(), 245);
    }
}
