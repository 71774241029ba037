//! `versus storm`: every client of a cluster reconnects at once, with TLS.
//!
//! This is a model. One machine cannot play a large fleet, so the nodes' CPU is capped instead. The load
//! generator's `storm` profile measures Lockstep, and the Go program in `go/etcd-storm` does the same with
//! etcd's official client.

mod etcd;
mod lockstep;
mod report;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use serde::Serialize;

pub(crate) use self::report::Report;
use self::report::Row;
use crate::program::{self, Program};

const TTL: Duration = Duration::from_secs(12);
/// Reconnects are spread evenly over this time.
const WINDOW: Duration = Duration::from_secs(1);
/// The time from capping the nodes to the storm, which is fixed in the load generator.
const DELAY: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, clap::Args, Serialize)]
pub(crate) struct Options {
    /// Comma-separated numbers of clients
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "400,1000",
        value_parser = clap::value_parser!(u32).range(1..=10_000)
    )]
    clients: Vec<u32>,
    /// Cap each node at this percentage of one core, once the clients have their locks
    #[arg(
        long,
        value_name = "PERCENT",
        default_value_t = 5,
        value_parser = clap::value_parser!(u32).range(1..=100)
    )]
    cpu_percent: u32,
    /// The cgroup in which to create the caps [default: the root of the CPU hierarchy]
    #[arg(long, value_name = "DIR")]
    cgroup: Option<PathBuf>,
    /// How long to follow each storm. It must exceed the TTL of 12 s
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u32).range(13..=600))]
    seconds: u32,
    /// Connect etcd's clients to its leader, instead of spreading them over the members
    #[arg(long)]
    etcd_leader: bool,
    /// Write a chart of the returned clients over time to this file
    #[arg(long, value_name = "FILE")]
    pub(crate) svg: Option<PathBuf>,
}

impl Options {
    /// Returns how long the nodes are capped.
    fn duration(&self) -> Duration {
        DELAY + Duration::from_secs(self.seconds.into())
    }
}

/// The result of one storm.
#[derive(Debug, Serialize)]
struct Outcome {
    /// When each client that returned with its lock did so, since the connections dropped.
    returns_ms: Vec<u64>,
    /// Locks that expired or passed their local deadline, before or after their client's return.
    locks_lost: usize,
    dials: u64,
    /// The busiest node's CPU time as a fraction of its quota, while clients were returning.
    quota_used: f64,
    /// The number of CPUs that the clients used meanwhile.
    client_cpus: f64,
}

/// Measures both systems with each number of clients, one at a time.
pub(crate) fn run(
    options: &Options,
    etcd: &Program,
    lockstep: &Program,
    data: &Path,
) -> anyhow::Result<Report> {
    let loadgen = lockstep.path.with_file_name("lockstep-loadgen");
    ensure!(loadgen.is_file(), "{} not found; build it next to `lockstep`", loadgen.display());
    let bench =
        etcd::Bench::new(options, &etcd.path, program::build_go("etcd-storm")?, &lockstep.path, data)?;
    let mut rows = Vec::new();
    for &clients in &options.clients {
        eprintln!("Lockstep, {clients} clients");
        let lockstep = lockstep::measure(&loadgen, options, clients, data).context("Lockstep")?;
        eprintln!("etcd, {clients} clients");
        let etcd = bench.measure(clients, etcd::Connections::Dropped).context("etcd")?;
        let mut etcd_locks_lost_without_storm = None;
        if etcd.locks_lost > 0 {
            eprintln!("etcd, {clients} clients, without a storm");
            let control = bench.measure(clients, etcd::Connections::Kept).context("etcd")?;
            etcd_locks_lost_without_storm = Some(control.locks_lost);
        }
        rows.push(Row { clients, etcd, lockstep, etcd_locks_lost_without_storm });
    }
    Ok(Report { options: options.clone(), etcd_version: etcd.version.clone(), rows })
}
