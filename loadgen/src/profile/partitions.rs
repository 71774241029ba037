//! The `partitions` profile: worker processes join, leave, restart and crash, and then their leader fails.
//!
//! Each worker runs the Rust library, and prints when its work starts and stops. All results come from those
//! times.

mod ledger;
pub(crate) mod worker;

use std::collections::BTreeMap;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use lockstep_client_core::Time;
use lockstep_client_core::partition::PARTITIONS_MAX;
use lockstep_local::WAIT_TIMEOUT;
use lockstep_local::cleanup::is_interrupted;
use lockstep_local::cluster::Cluster;
use lockstep_local::process::{Process, Signal, error_message};
use lockstep_local::summary::table;
use lockstep_wire::limit::{TTL_MS_MAX, TTL_MS_MIN};
use lockstep_wire::{CellId, Name};
use serde::Serialize;
use serde_json::json;

use self::ledger::{Change, Event, Ledger, Summary};
use crate::clock;
use crate::cluster::metrics::Metrics;
use crate::cluster::{caps, local};
use crate::console::progress;
use crate::report::Report;

const NAME: &str = "/ls/load/pool";
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a pool may take to become balanced, beyond one TTL.
const BALANCE_TIMEOUT_MS: u64 = 30_000;
const BALANCED_MS_MAX: u64 = 1_000;
const UNOWNED_MS_MAX: u64 = 100;

/// Options of the `partitions` profile.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub(crate) struct Options {
    /// Number of partitions.
    #[arg(
        long,
        default_value_t = 1_000,
        value_parser = clap::value_parser!(u32).range(3..=i64::from(PARTITIONS_MAX))
    )]
    pub(crate) partitions: u32,
    /// Number of worker processes; fewer than the partitions.
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(2..=400))]
    pub(crate) workers: u32,
    /// Session TTL in milliseconds.
    #[arg(
        long,
        default_value_t = 10_000,
        value_parser = clap::value_parser!(u64).range(u64::from(TTL_MS_MIN)..=u64::from(TTL_MS_MAX))
    )]
    ttl_ms: u64,
}

/// One disturbance, and the time until the next.
#[derive(Clone, Copy, Debug, Serialize)]
struct Stage {
    name: &'static str,
    #[serde(skip)]
    from: Time,
    #[serde(flatten)]
    summary: Summary,
}

pub(crate) fn run(options: &Options, cluster: &mut Cluster) -> anyhow::Result<Report> {
    let cell = Name::parse(NAME)?.cell(cluster.layout.cells);
    let mut pool =
        Pool { options, cluster, cell, workers: BTreeMap::new(), events: Vec::new(), stages: Vec::new() };
    progress(&format!("Starting {} workers.", options.workers));
    (0..options.workers).try_for_each(|_| pool.join())?;
    pool.await_balance()?;
    pool.pause(options.ttl_ms / 10)?;
    caps::apply()?;
    let mut report = Report::default();
    let started = clock::now();
    if let Err(error) = measure(&mut pool, &mut report) {
        report.flaws.push(format!("{error:#}"));
    }
    caps::lift()?;

    let ledger = pool.ledger();
    let mut rows = table(["event", "partitions moved", "balanced after", "longest unowned"]);
    for Stage { name, summary, .. } in &pool.stages {
        let Summary { moved, balanced_ms, unowned_ms_max } = summary;
        rows.add_row([
            (*name).to_owned(),
            moved.to_string(),
            format!("{balanced_ms} ms"),
            format!("{unowned_ms_max} ms"),
        ]);
    }
    report.highlight(
        options.partitions.to_string(),
        format!("partitions on {} worker processes", options.workers),
    );
    report.notes.push(rows.trim_fmt());
    report.results =
        json!({ "partitions": options.partitions, "workers": options.workers, "stages": pool.stages });
    report.seconds = clock::now().ms_since(started) as f64 / 1e3;
    report.figure = Some(ledger.draw(started, clock::now(), &pool.stages));
    report.sessions_lost = ledger.sessions_lost;
    report.safety = ledger.safety;
    Ok(report)
}

fn measure(pool: &mut Pool<'_>, report: &mut Report) -> anyhow::Result<()> {
    let Options { workers, ttl_ms, .. } = *pool.options;
    let before = pool.requests()?;
    pool.pause(ttl_ms)?;
    let requests = pool.requests()? - before;
    let sessions = pool.sessions()?;
    report.check(
        "settled: only keep-alives, and one session per worker",
        before > 0.0 && requests == 0.0 && sessions == u64::from(workers),
        format!("{requests} other requests in one TTL, {sessions} sessions"),
    );

    let mut limit = |stage: Stage, quantity: &str, ms: u64, ms_max: u64| {
        report.check(format!("{}: {quantity} {ms_max} ms", stage.name), ms <= ms_max, format!("{ms} ms"));
    };
    for stage in [pool.stage("join", Pool::join)?, pool.stage("leave", Pool::leave)?] {
        limit(stage, "balanced within", stage.summary.balanced_ms, BALANCED_MS_MAX);
        limit(stage, "unowned for at most", stage.summary.unowned_ms_max, UNOWNED_MS_MAX);
    }
    let restart = pool.stage("restart all", |pool| {
        (0..workers).try_for_each(|_| {
            pool.leave()?;
            pool.join()?;
            pool.await_balance()
        })
    })?;
    // A session expires at least two thirds of a TTL after its process stops.
    limit(restart, "unowned for at most", restart.summary.unowned_ms_max, ttl_ms / 2);
    let kill = pool.stage("worker killed", Pool::kill)?;
    let expiry_ms = ttl_ms + (ttl_ms / 10).min(1_000);
    limit(kill, "working again within", kill.summary.balanced_ms, expiry_ms + BALANCED_MS_MAX);

    for (name, signal) in [("leader killed", Signal::KILL), ("leader frozen", Signal::STOP)] {
        let moved = pool.stage(name, |pool| pool.fail_leader(signal))?.summary.moved;
        report.check(format!("{name}: no partition moves"), moved == 0, format!("{moved} moved"));
    }
    Ok(())
}

struct Worker {
    process: Process,
    /// The length of the output that has been parsed.
    parsed: usize,
}

impl Worker {
    fn read(&mut self, number: usize, events: &mut Vec<Event>) -> anyhow::Result<()> {
        let output = self.process.stdout();
        for line in output[self.parsed..].split_inclusive('\n').filter(|line| line.ends_with('\n')) {
            let (ns, change) = serde_json::from_str(line).context("a worker printed an invalid line")?;
            events.push(Event { at: Time(ns), worker: number, change });
            self.parsed += line.len();
        }
        Ok(())
    }
}

struct Pool<'a> {
    options: &'a Options,
    cluster: &'a mut Cluster,
    cell: CellId,
    /// The running workers, numbered in the order of their starts.
    workers: BTreeMap<usize, Worker>,
    events: Vec<Event>,
    stages: Vec<Stage>,
}

impl Pool<'_> {
    fn stage(
        &mut self,
        name: &'static str,
        disturb: impl FnOnce(&mut Self) -> anyhow::Result<()>,
    ) -> anyhow::Result<Stage> {
        progress(&format!("Measuring: {name}."));
        let from = clock::now();
        disturb(self).and_then(|()| self.await_balance()).context(name)?;
        // Any further moves also count.
        self.pause(self.options.ttl_ms / 2)?;
        let stage = Stage { name, from, summary: self.ledger().summarize(from) };
        self.stages.push(stage);
        Ok(stage)
    }

    fn join(&mut self) -> anyhow::Result<()> {
        let mut command =
            Command::new(std::env::current_exe().context("failed to locate the current executable")?);
        command.args(["partition-worker", &local::endpoints(self.cluster).join(",")]);
        command.args([self.options.partitions.to_string(), self.options.ttl_ms.to_string()]);
        command.args(self.cluster.tls_flags("admin"));
        let number = self.workers.last_key_value().map_or(0, |(last, _)| last + 1);
        self.events.push(Event { at: clock::now(), worker: number, change: Change::Spawned });
        self.workers.insert(number, Worker { process: Process::spawn(command), parsed: 0 });
        Ok(())
    }

    fn leave(&mut self) -> anyhow::Result<()> {
        self.stop_oldest(Signal::TERM)
    }

    fn kill(&mut self) -> anyhow::Result<()> {
        self.stop_oldest(Signal::KILL)
    }

    fn stop_oldest(&mut self, signal: Signal) -> anyhow::Result<()> {
        let (number, mut worker) = self.workers.pop_first().expect("the pool has at least two workers");
        worker.process.signal(signal);
        let signalled = clock::now();
        let status = worker.process.wait(WAIT_TIMEOUT).context("a worker did not exit")?;
        ensure!(status.success() || signal == Signal::KILL, "a worker failed to leave ({status})");
        let at = if signal == Signal::KILL { signalled } else { clock::now() };
        self.events.push(Event { at, worker: number, change: Change::Exited });
        worker.read(number, &mut self.events)
    }

    /// Keeps the leader's node down for longer than a session could survive without a failover.
    fn fail_leader(&mut self, signal: Signal) -> anyhow::Result<()> {
        let leader = self.leader()?;
        self.cluster.process(leader).signal(signal);
        self.pause(self.options.ttl_ms * 3 / 2)?;
        self.cluster.kill(leader);
        self.cluster.start_node(leader);
        caps::attach_nodes(self.cluster)
    }

    fn leader(&mut self) -> anyhow::Result<usize> {
        Ok(local::leaders(self.cluster)?[usize::from(self.cell.0)])
    }

    fn sessions(&mut self) -> anyhow::Result<u64> {
        let leader = self.leader()?;
        Ok(self.cluster.node_status(leader, self.cell).context("the leader did not respond")?.sessions)
    }

    /// Returns how many requests the nodes have served, other than keep-alives.
    fn requests(&self) -> anyhow::Result<f64> {
        const METRIC: &str = "lockstep_requests_total";
        let nodes = Metrics::scrape(&local::http_endpoints(self.cluster))?;
        Ok(nodes.iter().map(|node| node.sum(METRIC, &[]) - node.sum(METRIC, &[("call", "keep_alive")])).sum())
    }

    fn await_balance(&mut self) -> anyhow::Result<()> {
        let timeout_ms = self.options.ttl_ms + BALANCE_TIMEOUT_MS;
        let deadline = clock::now().plus_ms(timeout_ms);
        while !self.ledger().is_balanced() {
            ensure!(clock::now() < deadline, "the group is not balanced after {timeout_ms} ms");
            self.poll()?;
        }
        Ok(())
    }

    fn pause(&mut self, ms: u64) -> anyhow::Result<()> {
        let until = clock::now().plus_ms(ms);
        while clock::now() < until {
            self.poll()?;
        }
        Ok(())
    }

    fn poll(&mut self) -> anyhow::Result<()> {
        std::thread::sleep(POLL_INTERVAL);
        ensure!(!is_interrupted(), "interrupted");
        for (number, worker) in &mut self.workers {
            ensure!(
                worker.process.is_running(),
                "a worker exited: {}",
                error_message(&worker.process.stderr())
            );
            worker.read(*number, &mut self.events)?;
        }
        Ok(())
    }

    /// Replays all events, because the workers' output arrives in any order.
    fn ledger(&mut self) -> Ledger {
        self.events.sort_by_key(|event| event.at);
        Ledger::replay(self.options.partitions as usize, &self.events)
    }
}
