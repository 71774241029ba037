//! The systems under comparison, each using the locking recipe from its own documentation.
//!
//! Dropping a system stops its processes and removes its files.

pub(crate) mod etcd;
pub(crate) mod grpc;
pub(crate) mod lockstep;
pub(crate) mod redis;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use clap::ValueEnum;
use lockstep_local::cleanup;
use lockstep_local::process::Process;
use serde::Serialize;
use tempfile::TempDir;

const START_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval between readiness probes.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Lines of output to show when a server exits during startup.
const LAST_LINES: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum System {
    Etcd,
    Redis,
    Lockstep,
    /// Lockstep with `prefer_leader`
    Direct,
    /// Lockstep through its proxy
    Grpc,
    /// etcd with its Go library
    EtcdGo,
    /// Lockstep with its Go library, which uses the proxy
    Go,
}

impl System {
    pub(crate) fn title(self) -> &'static str {
        match self {
            System::Etcd => "etcd",
            System::Redis => "Redis",
            System::Lockstep => "Lockstep",
            System::Direct => "Lockstep direct",
            System::Grpc => "Lockstep gRPC",
            System::EtcdGo => "etcd Go",
            System::Go => "Lockstep Go",
        }
    }

    pub(crate) fn uses_go(self) -> bool {
        matches!(self, System::EtcdGo | System::Go)
    }

    /// Redis is not replicated, and the Go program measures only throughput.
    pub(crate) fn measures_failover(self) -> bool {
        self != System::Redis && !self.uses_go()
    }

    /// Describes the deployment and locking recipe.
    pub(crate) fn usage(self) -> &'static str {
        match self {
            System::Etcd => {
                "one lease per client. Uncontended locks use the \
                 `concurrency` package's recipe, and contended locks the lock service. Clients connect to \
                 the leader. The failover client is connected to every member, and repeats a request on \
                 the next one after an error or a tenth of the election timeout, so its gap reflects the \
                 cluster rather than a client timeout"
            }
            System::Redis => {
                "one node without replication, with `appendfsync always`. Locks use `SET NX PX` with a \
                 random value, and a compare-and-delete script. This is a weaker guarantee: losing the \
                 node or its disk loses the locks"
            }
            System::Lockstep => {
                "nodes with eight cells, one shard, 16 MiB WAL segments and default timeouts. All locks \
                 are in one cell, so one leader serves them, as in etcd. Each client has a session and \
                 default settings. The connections go to the members in turn, starting with a follower"
            }
            System::Direct => {
                "the same nodes, and clients with `prefer_leader`, which connect to the leader as etcd's do"
            }
            System::Grpc => {
                "the same nodes behind one proxy, which counts as a server and can be the busiest process. \
                 Each connection has one keep-alive stream. The proxy does not fail"
            }
            System::EtcdGo => {
                "etcd's official client, connected to the leader. Each goroutine has a session and a \
                 `concurrency.Mutex`"
            }
            System::Go => "`Client.Do` of the Go library, through one proxy, which counts as a server",
        }
    }
}

/// Creates an empty data directory that is removed on drop or interrupt.
pub(crate) fn directory(parent_dir: &Path, system: System) -> anyhow::Result<TempDir> {
    let prefix = format!("versus-{}-", system.title().to_lowercase());
    let directory = tempfile::Builder::new().prefix(&prefix).tempdir_in(parent_dir);
    let directory =
        directory.with_context(|| format!("cannot create a directory in {}", parent_dir.display()))?;
    cleanup::register_directory(directory.path().to_owned());
    Ok(directory)
}

/// Polls `probe` until it succeeds. Fails if a server exits or startup times out.
async fn wait_until_ready<T>(
    system: System,
    servers: &mut [Process],
    mut probe: impl AsyncFnMut() -> Option<T>,
) -> anyhow::Result<T> {
    let deadline = Instant::now() + START_TIMEOUT;
    loop {
        // Retry a probe that hangs.
        if let Ok(Some(found)) = tokio::time::timeout(Duration::from_secs(1), probe()).await {
            return Ok(found);
        }
        if let Some(ended) = servers.iter_mut().find_map(|server| (!server.is_running()).then_some(server)) {
            let all = ended.stdout() + &ended.stderr();
            let lines: Vec<&str> = all.lines().filter(|line| !line.trim().is_empty()).collect();
            let last = lines[lines.len().saturating_sub(LAST_LINES)..].join("\n  ");
            bail!("{} exited during startup; last output:\n  {last}", system.title());
        }
        if Instant::now() > deadline {
            bail!("{} was not ready within {START_TIMEOUT:?}", system.title());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
