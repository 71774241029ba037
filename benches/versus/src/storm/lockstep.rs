//! Runs the load generator's `storm` profile, and reads its report.

use std::collections::HashMap;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};
use serde::Deserialize;

use super::{Options, Outcome, TTL, WINDOW};

/// etcd's default. A throttled node stalls for too long for Lockstep's own.
const ELECTION_MS: u32 = 1_000;

#[derive(Deserialize)]
struct Report {
    verdict: String,
    flaws: Vec<String>,
    connections: u32,
    results: Results,
    handshakes: Handshakes,
    caps: Caps,
}

#[derive(Deserialize)]
struct Results {
    locks_lost: usize,
    locks_lost_while_connected: usize,
    timeline: Vec<Point>,
}

#[derive(Deserialize)]
struct Point {
    at_ms: u64,
    returned: usize,
}

#[derive(Deserialize)]
struct Handshakes {
    dials: u64,
}

#[derive(Deserialize)]
struct Caps {
    generator_idle: f64,
    servers: HashMap<String, Server>,
}

#[derive(Deserialize)]
struct Server {
    quota_used: f64,
}

pub(super) fn measure(
    loadgen: &Path,
    options: &Options,
    clients: u32,
    data: &Path,
) -> anyhow::Result<Outcome> {
    let mut command = Command::new(loadgen);
    command.args(["storm", "--json", "--tls", "--sessions-per-connection=1", "--disk"]).arg(data).args([
        format!("--clients={clients}"),
        format!("--cpu-percent={}", options.cpu_percent),
        format!("--seconds={}", options.duration().as_secs()),
        format!("--ttl-ms={}", TTL.as_millis()),
        format!("--window-ms={}", WINDOW.as_millis()),
        format!("--election-ms-min={ELECTION_MS}"),
    ]);
    if let Some(cgroup) = &options.cgroup {
        command.arg("--cgroup").arg(cgroup);
    }
    // Not a `Process`, whose SIGKILL would orphan the nodes. The generator bounds its own run, and handles
    // Ctrl-C.
    let output =
        command.env_remove("LOCKSTEP_ENDPOINTS").output().context("cannot run the load generator")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(!output.stdout.is_empty(), "{}", stderr.lines().last().unwrap_or("the load generator failed"));
    let report: Report = serde_json::from_slice(&output.stdout).context("invalid load generator report")?;
    // A failed check, such as a lost lock, is a result.
    let is_valid = report.flaws.is_empty() && !matches!(&*report.verdict, "violation" | "interrupted");
    ensure!(is_valid, "the verdict is `{}`: {}", report.verdict, report.flaws.join("; "));
    ensure!(
        report.connections == clients,
        "too few open files for {clients} connections; raise `ulimit -Hn`"
    );

    let Results { locks_lost, locks_lost_while_connected, timeline } = report.results;
    let mut returns_ms = Vec::new();
    for point in timeline {
        returns_ms.resize(point.returned, point.at_ms);
    }
    // The generator also counts the late clients, which acquire their locks again.
    returns_ms.truncate(clients as usize + locks_lost_while_connected - locks_lost);
    Ok(Outcome {
        returns_ms,
        locks_lost,
        dials: report.handshakes.dials,
        quota_used: report.caps.servers.values().map(|server| server.quota_used).fold(0.0, f64::max),
        client_cpus: 1.0 - report.caps.generator_idle,
    })
}
