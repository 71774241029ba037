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

use crate::library::{Language, Library};
use crate::load::WARM_UP;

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
    /// etcd with aetcd
    EtcdPython,
    /// Lockstep with its Python library, on asyncio
    Python,
    /// etcd with the lock of npm's etcd3
    EtcdNode,
    /// etcd with npm's etcd3 and a shared lease
    EtcdNodeLease,
    /// Lockstep with its Node.js library, which uses the proxy
    Node,
    /// etcd with jetcd
    EtcdJava,
    /// Lockstep with its Java library, which uses the proxy
    Java,
}

/// The executable that a system runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Server {
    Etcd,
    Redis,
    Lockstep,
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
            System::EtcdPython => "etcd Python",
            System::Python => "Lockstep Python",
            System::EtcdNode => "etcd Node.js",
            System::EtcdNodeLease => "etcd Node.js with a shared lease",
            System::Node => "Lockstep Node.js",
            System::EtcdJava => "etcd Java",
            System::Java => "Lockstep Java",
        }
    }

    pub(crate) fn server(self) -> Server {
        match self {
            System::Etcd | System::EtcdGo | System::EtcdPython | System::EtcdJava => Server::Etcd,
            System::EtcdNode | System::EtcdNodeLease => Server::Etcd,
            System::Redis => Server::Redis,
            System::Lockstep | System::Direct | System::Grpc => Server::Lockstep,
            System::Go | System::Python | System::Node | System::Java => Server::Lockstep,
        }
    }

    /// Returns `None` if the clients are in Rust, and run in this process.
    pub(crate) fn library(self) -> Option<Library> {
        let (language, name) = match self {
            System::Etcd | System::Redis | System::Lockstep | System::Direct | System::Grpc => return None,
            System::EtcdGo => (Language::Go, "etcd"),
            System::Go => (Language::Go, "lockstep"),
            System::EtcdPython => (Language::Python, "etcd"),
            System::Python => (Language::Python, "lockstep"),
            System::EtcdNode => (Language::Node, "etcd"),
            System::EtcdNodeLease => (Language::Node, "etcd-lease"),
            System::Node => (Language::Node, "lockstep"),
            System::EtcdJava => (Language::Java, "etcd"),
            System::Java => (Language::Java, "lockstep"),
        };
        Some(Library { language, name })
    }

    pub(crate) fn language(self) -> Option<Language> {
        self.library().map(|library| library.language)
    }

    pub(crate) fn warm_up(self, measured: Duration) -> Duration {
        self.language().map_or(WARM_UP, |language| language.warm_up(measured))
    }

    /// Redis is not replicated, and the `pairs` programs measure only throughput.
    pub(crate) fn measures_failover(self) -> bool {
        self != System::Redis && self.library().is_none()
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
            System::EtcdPython => {
                "the lock of aetcd, connected to the leader, with an asyncio task per client. It creates a \
                 lease for each attempt. It has no queue, so every waiter tries again after a release"
            }
            System::Python => {
                "`AsyncClient.lock`, with an asyncio task per client. The instances connect to the members \
                 in turn, starting with a follower"
            }
            System::EtcdNode => {
                "the lock of npm's etcd3, connected to the leader. Each pair creates and revokes a lease"
            }
            System::EtcdNodeLease => {
                "npm's etcd3, connected to the leader, with one lease per instance. A pair is a transaction \
                 and a delete"
            }
            System::Node => "`Client.withLock`, through one proxy, which counts as a server",
            System::EtcdJava => {
                "jetcd, connected to the leader. Each thread has a lease, and calls the lock service"
            }
            System::Java => {
                "`LockstepClient.lock`, with a thread per client, through one proxy, which counts as a server"
            }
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
