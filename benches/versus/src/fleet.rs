//! `versus fleet`: the CPU time that a fleet of Go processes costs, if each holds one lock over its own TLS
//! connections. The program in `go/fleet` plays all of them.

use std::fmt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use lockstep_local::process::{Process, Signal, cpu_time, rss_bytes};
use lockstep_local::summary::median;
use serde::Serialize;

use crate::library::{CERTIFICATE_FLAGS, Clients};
use crate::load::{OPEN_TIMEOUT, Servers};
use crate::program::{self, Program};
use crate::report::write_table;
use crate::system::etcd::{ELECTION_MS_DEFAULT, Etcd, Tls, issue_certificates};
use crate::system::lockstep::Lockstep;

const NODES: usize = 3;
/// Lockstep's default.
const TTL: Duration = Duration::from_secs(10);
/// Both libraries aim for this many.
const KEEP_ALIVES_PER_TTL: f64 = 3.0;

#[derive(Clone, Debug, clap::Args, Serialize)]
pub(crate) struct Options {
    /// Number of clients
    #[arg(long, default_value_t = 2_000, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    clients: u32,
    /// Duration of each phase: starting the clients, holding the locks, and replacing the clients
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u32).range(5..=600))]
    seconds: u32,
    /// Number of measurements per setup
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Skip etcd
    #[arg(long)]
    lockstep_only: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Setup {
    Lockstep,
    EtcdSpread,
    /// etcd's best case, in which no member forwards a keep-alive.
    EtcdLeader,
}

impl Setup {
    const ALL: [Setup; 3] = [Setup::Lockstep, Setup::EtcdSpread, Setup::EtcdLeader];

    fn title(self) -> &'static str {
        match self {
            Setup::Lockstep => "Lockstep, with its proxy",
            Setup::EtcdSpread => "etcd, clients spread",
            Setup::EtcdLeader => "etcd, all clients on the leader, plaintext peers",
        }
    }
}

/// The total CPU time of some processes at one instant.
struct Sample {
    at: Instant,
    cpu: Duration,
}

impl Sample {
    fn now(processes: &[u32]) -> anyhow::Result<Sample> {
        let cpu = processes.iter().map(|process| cpu_time(*process)).sum::<Result<_, _>>()?;
        Ok(Sample { at: Instant::now(), cpu })
    }
}

/// CPU time per client, in microseconds.
#[derive(Debug, PartialEq, Serialize)]
struct Cost {
    /// For a third of a TTL. This includes the client's share of fixed costs, such as Raft heartbeats.
    holding_us: f64,
    /// For its start, and the exit of the client that it replaces.
    replacing_us: f64,
}

impl Cost {
    fn new(started: &Sample, held: &Sample, replaced: &Sample, clients: u32) -> Cost {
        let per_client_us = |seconds: f64| seconds * 1e6 / f64::from(clients);
        let holding_cpus = (held.cpu - started.cpu).div_duration_f64(held.at - started.at);
        // The other clients go on holding their locks meanwhile.
        let background = holding_cpus * (replaced.at - held.at).as_secs_f64();
        Cost {
            holding_us: per_client_us(holding_cpus * TTL.as_secs_f64() / KEEP_ALIVES_PER_TTL),
            replacing_us: per_client_us((replaced.cpu - held.cpu).as_secs_f64() - background),
        }
    }
}

impl fmt::Display for Cost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.0} µs per third of a TTL, {:.0} µs per new client", self.holding_us, self.replacing_us)
    }
}

/// What a client costs Lockstep's proxy, which `lockstep-loadgen capacity --proxy` predicts.
#[derive(Debug, Serialize)]
struct ProxyCost {
    #[serde(flatten)]
    cpu: Cost,
    /// The growth of the resident memory, until all of the first clients hold their locks.
    client_kib: f64,
}

#[derive(Debug, Serialize)]
struct Round {
    setup: Setup,
    /// Includes the proxy.
    servers: Cost,
    clients: Cost,
    proxy: Option<ProxyCost>,
}

#[derive(Debug, Serialize)]
pub(crate) struct Report {
    options: Options,
    etcd_version: String,
    rounds: Vec<Round>,
}

/// Measures one setup at a time, in an order that rotates each round.
pub(crate) fn run(
    options: &Options,
    etcd: &Program,
    lockstep: &Program,
    data: &Path,
) -> anyhow::Result<Report> {
    let fleet = program::build_go("fleet")?;
    let bench = Bench { options, etcd: &etcd.path, lockstep: &lockstep.path, fleet, data };
    let mut rounds = Vec::new();
    let mut order = if options.lockstep_only { vec![Setup::Lockstep] } else { Setup::ALL.to_vec() };
    for number in 1..=options.rounds {
        for &setup in &order {
            eprintln!("round {number} of {}: {}", options.rounds, setup.title());
            let round = match setup {
                Setup::Lockstep => bench.measure_lockstep(),
                Setup::EtcdSpread | Setup::EtcdLeader => bench.measure_etcd(setup),
            };
            let round = round.context(setup.title())?;
            eprintln!("  servers: {}; library: {}", round.servers, round.clients);
            rounds.push(round);
        }
        order.rotate_left(1);
    }
    Ok(Report { options: options.clone(), etcd_version: etcd.version.clone(), rounds })
}

struct Bench<'b> {
    options: &'b Options,
    etcd: &'b Path,
    lockstep: &'b Path,
    fleet: PathBuf,
    data: &'b Path,
}

impl Bench<'_> {
    fn measure_lockstep(&self) -> anyhow::Result<Round> {
        let nodes = Lockstep::start_with_tls(self.lockstep, self.data, NODES)?;
        let (proxy, address) = nodes.cluster.start_proxy(&[]).context("starting the proxy")?;
        let mut command = Command::new(&self.fleet);
        command.current_dir(nodes.cluster.tls_file(""));
        command.args(["-library=lockstep", &format!("-endpoints={address}")]);
        self.measure(
            Setup::Lockstep,
            command,
            &[nodes.processes(), vec![proxy.id()]].concat(),
            Some(proxy.id()),
        )
    }

    fn measure_etcd(&self, setup: Setup) -> anyhow::Result<Round> {
        let is_spread = setup == Setup::EtcdSpread;
        let certs = issue_certificates(self.lockstep, self.data)?;
        let tls = Tls { certs: certs.path(), includes_peers: is_spread };
        let starting = Etcd::start_with(self.etcd, self.data, NODES, ELECTION_MS_DEFAULT, Some(tls));
        let etcd = tokio::runtime::Runtime::new()?.block_on(starting)?;
        let endpoints = if is_spread { etcd.tls_urls.join(",") } else { etcd.tls_urls[etcd.leader].clone() };
        let mut command = Command::new(&self.fleet);
        command.current_dir(&certs).args(["-library=etcd", &format!("-endpoints={endpoints}")]);
        self.measure(setup, command, &etcd.processes(), None)
    }

    fn measure(
        &self,
        setup: Setup,
        mut command: Command,
        servers: &[u32],
        proxy: Option<u32>,
    ) -> anyhow::Result<Round> {
        let count = self.options.clients;
        let phase = Duration::from_secs(self.options.seconds.into());
        let timeout = phase + OPEN_TIMEOUT;
        command.args(CERTIFICATE_FLAGS).args([
            format!("-clients={count}"),
            format!("-ttl={TTL:?}"),
            format!("-rollout={phase:?}"),
            format!("-lifetime={:?}", 3 * timeout),
        ]);
        let empty_bytes = proxy.map_or(Ok(0), rss_bytes)?;
        let mut fleet = Clients::new(Process::spawn(command));
        let clients = [fleet.process.id()];
        ensure!(fleet.read_line(timeout)? == "ready", "the Go clients did not start");
        // A library may open another connection for its first keep-alive.
        std::thread::sleep(TTL / 2);
        let servers_started = Sample::now(servers)?;
        let clients_started = Sample::now(&clients)?;
        let proxy_started = Sample::now(proxy.as_slice())?;
        std::thread::sleep(phase);
        let servers_held = Sample::now(servers)?;
        let clients_held = Sample::now(&clients)?;
        let proxy_held = Sample::now(proxy.as_slice())?;
        let held_bytes = proxy.map_or(Ok(0), rss_bytes)?;
        fleet.process.signal(Signal::USR1);
        ensure!(fleet.read_line(timeout)? == "replaced", "the Go clients were not replaced");
        std::thread::sleep(TTL / 2);
        let proxy_cost = ProxyCost {
            cpu: Cost::new(&proxy_started, &proxy_held, &Sample::now(proxy.as_slice())?, count),
            client_kib: held_bytes.saturating_sub(empty_bytes) as f64 / 1_024.0 / f64::from(count),
        };
        Ok(Round {
            setup,
            servers: Cost::new(&servers_started, &servers_held, &Sample::now(servers)?, count),
            clients: Cost::new(&clients_started, &clients_held, &Sample::now(&clients)?, count),
            proxy: proxy.map(|_| proxy_cost),
        })
    }
}

impl Report {
    fn row(&self, title: &str, cost_us: fn(&Round) -> f64) -> (String, Vec<Option<String>>) {
        let cell = |setup| {
            let costs = self.rounds.iter().filter(|round| round.setup == setup).map(cost_us);
            let median = median(costs.clone())?;
            let deviation = costs.map(|cost| (cost / median - 1.0).abs()).fold(0.0, f64::max);
            Some(format!("{median:.0} µs ±{:.0}%", 100.0 * deviation))
        };
        (title.to_owned(), Setup::ALL.map(cell).into())
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Options { clients, seconds, rounds, .. } = self.options;
        writeln!(
            f,
            "{clients} Go clients with TLS and a TTL of {TTL:?}, replaced within {seconds} s. {NODES} nodes, \
             etcd {}. Medians of {rounds} round(s), with the largest deviation.\n",
            self.etcd_version
        )?;
        let header = ["CPU time"].into_iter().chain(Setup::ALL.map(Setup::title));
        let rows = [
            self.row("All servers, per client and third of a TTL", |round| round.servers.holding_us),
            self.row("All servers, per new client", |round| round.servers.replacing_us),
            self.row("The library, per third of a TTL", |round| round.clients.holding_us),
            self.row("The library, per new client", |round| round.clients.replacing_us),
        ];
        write_table(f, header.map(str::to_owned).collect(), rows.into_iter())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replacing_excludes_the_cost_of_holding() {
        let start = Instant::now();
        let sample = |at, cpu| Sample { at: start + Duration::from_secs(at), cpu: Duration::from_secs(cpu) };
        let cost = Cost::new(&sample(0, 7), &sample(20, 22), &sample(60, 56), 1_000);
        assert_eq!(cost, Cost { holding_us: 2_500.0, replacing_us: 4_000.0 });
    }
}
