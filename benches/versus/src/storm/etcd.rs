//! Runs `etcd-storm` against five capped etcd members.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use lockstep_loadgen::{CapSample, CpuCap};
use lockstep_local::process::{Process, Signal, cpu_time};
use serde::Deserialize;
use tempfile::TempDir;

use super::{DELAY, Options, Outcome, TTL, WINDOW};
use crate::library::CERTIFICATE_FLAGS;
use crate::system::etcd::{ELECTION_MS_DEFAULT, Etcd, Tls, issue_certificates};

/// As many as the load generator starts for Lockstep.
const MEMBERS: usize = 5;
/// The time allowed for the clients to start, and to exit.
const CLIENTS_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Connections {
    Dropped,
    /// The control, which shows whether the capped members can carry the keep-alives alone.
    Kept,
}

/// The last line of `etcd-storm`'s output.
#[derive(Deserialize)]
struct Report {
    returns_ms: Vec<u64>,
    locks_lost: usize,
    dials: u64,
}

struct Sample {
    /// The time since the connections dropped.
    at: Duration,
    clients_cpu: Duration,
    members: Vec<CapSample>,
}

pub(super) struct Bench<'b> {
    options: &'b Options,
    etcd: &'b Path,
    etcd_storm: PathBuf,
    /// Contains the certificates and the members' directories.
    directory: TempDir,
}

impl<'b> Bench<'b> {
    pub(super) fn new(
        options: &'b Options,
        etcd: &'b Path,
        etcd_storm: PathBuf,
        lockstep: &Path,
        data: &Path,
    ) -> anyhow::Result<Bench<'b>> {
        let directory = issue_certificates(lockstep, data)?;
        Ok(Bench { options, etcd, etcd_storm, directory })
    }

    pub(super) fn measure(&self, clients: u32, connections: Connections) -> anyhow::Result<Outcome> {
        // Declared first, because only an empty cgroup can be removed.
        let caps: Vec<CpuCap> = (0..)
            .take(MEMBERS)
            .map(|number| CpuCap::create(self.options.cgroup.as_deref(), number, self.options.cpu_percent))
            .collect::<anyhow::Result<_>>()
            .context("cannot cap the members' CPU (run as root, or pass --cgroup)")?;
        let directory = self.directory.path();
        let mut etcd = tokio::runtime::Runtime::new()?.block_on(Etcd::start_with(
            self.etcd,
            directory,
            MEMBERS,
            ELECTION_MS_DEFAULT,
            Some(Tls { certs: directory, includes_peers: false }),
        ))?;
        let members = || caps.iter().zip(etcd.members.iter().map(Process::id));
        members().try_for_each(|(cap, member)| cap.attach(member))?;
        let mut fleet = self.start_clients(&etcd, clients, connections)?;
        caps.iter().try_for_each(CpuCap::apply)?;
        fleet.signal(Signal::USR1);
        std::thread::sleep(DELAY);

        let dropped_at = Instant::now();
        let mut samples = Vec::new();
        while fleet.is_running() {
            let at = dropped_at.elapsed();
            ensure!(at < self.options.duration() + CLIENTS_TIMEOUT, "the clients did not exit");
            let members = members().map(|(cap, member)| cap.sample(member)).collect::<anyhow::Result<_>>()?;
            samples.push(Sample { at, clients_cpu: cpu_time(fleet.id())?, members });
            std::thread::sleep(POLL_INTERVAL);
        }
        caps.iter().try_for_each(CpuCap::lift)?;
        for member in &mut etcd.members {
            ensure!(
                member.is_running(),
                "a member exited: {}",
                member.stderr().lines().last().unwrap_or_default()
            );
        }
        let report = serde_json::from_str(fleet.stdout().lines().last().unwrap_or_default());
        Ok(outcome(report.with_context(|| format!("the clients failed: {}", fleet.stderr()))?, &samples))
    }

    /// Returns once every client holds its lock.
    fn start_clients(&self, etcd: &Etcd, clients: u32, connections: Connections) -> anyhow::Result<Process> {
        let endpoints = if self.options.etcd_leader {
            etcd.tls_urls[etcd.leader].clone()
        } else {
            etcd.tls_urls.join(",")
        };
        let mut command = Command::new(&self.etcd_storm);
        command.current_dir(&self.directory).args(CERTIFICATE_FLAGS).args([
            format!("-endpoints={endpoints}"),
            format!("-clients={clients}"),
            format!("-ttl={TTL:?}"),
            format!("-delay={DELAY:?}"),
            format!("-window={WINDOW:?}"),
            format!("-duration={:?}", self.options.duration()),
            format!("-control={}", connections == Connections::Kept),
        ]);
        let mut fleet = Process::spawn(command);
        let deadline = Instant::now() + CLIENTS_TIMEOUT;
        while !fleet.stdout().starts_with("ready") {
            ensure!(fleet.wait(POLL_INTERVAL).is_none(), "the clients failed: {}", fleet.stderr());
            ensure!(
                Instant::now() < deadline,
                "the clients did not get their locks within {CLIENTS_TIMEOUT:?}"
            );
        }
        Ok(fleet)
    }
}

fn outcome(Report { returns_ms, locks_lost, dials }: Report, samples: &[Sample]) -> Outcome {
    let last_return = Duration::from_millis(returns_ms.iter().copied().max().unwrap_or(u64::MAX));
    let first = &samples[0];
    let last = samples.iter().find(|sample| sample.at > last_return).unwrap_or(&samples[samples.len() - 1]);
    let usage = last.members.iter().zip(&first.members).map(|(last, first)| last.since(first).quota_used);
    Outcome {
        returns_ms,
        locks_lost,
        dials,
        quota_used: usage.fold(0.0, f64::max),
        client_cpus: (last.clients_cpu - first.clients_cpu).div_duration_f64(last.at),
    }
}
