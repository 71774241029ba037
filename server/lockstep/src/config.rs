//! Parses and validates the TOML configuration of `lockstep serve` into a [`NodeConfig`].
//!
//! Every validation error names the key and the expected value. All nodes can share one file.

mod cluster;
mod mistakes;

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};

use lockstep_client::internal::read_text;
use lockstep_io::IoMode;
use lockstep_node::{NodeAddress, NodeConfig, ShardCpus, Timing};
use lockstep_tls::ServerOptions;
use lockstep_tls::secrets::{has_secret, redact};
use serde::Deserialize;

use self::cluster::ClusterTable;
pub(crate) use self::cluster::{LocalNode, NodeArgs, NodeTable, check_nodes};
use crate::backup::schedule::BackupConfig;

/// An error loading the configuration.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConfigError {
    /// The file cannot be read.
    #[error("cannot read {path}", path = path.display())]
    Unreadable {
        /// Path of the configuration file.
        path: PathBuf,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// The file is not valid TOML or does not match the schema.
    #[error("{path}: {message}", path = path.display())]
    Malformed {
        /// Path of the configuration file.
        path: PathBuf,
        /// The parser's message, including the line and key.
        message: String,
    },
    /// A value is out of range or conflicts with another.
    #[error("{path}: `{key}`: {reason}", path = path.display())]
    Invalid {
        /// Path of the configuration file.
        path: PathBuf,
        /// The offending key.
        key: String,
        /// The problem and how to fix it.
        reason: String,
    },
}

/// A node's configuration and listen addresses.
#[derive(Clone, Debug)]
pub(crate) struct ServeConfig {
    /// The node configuration.
    pub(crate) node: NodeConfig,
    /// The names in `leader_priority` that are misspelled, or else belong to other nodes that joined later.
    pub(crate) unknown_names: Vec<String>,
    /// The keys and problems of the settings that are probably [mistakes].
    pub(crate) mistakes: Vec<InvalidKey>,
    /// The configured memory quota. `serve` sets that of `node` once it knows the node's cells.
    pub(crate) cell_memory_mib: Option<u32>,
    /// The requested I/O backend.
    pub(crate) io: IoMode,
    /// The node's own addresses on which it listens because `[listen]` names no other.
    pub(crate) default_listeners: Vec<String>,
    /// Client listen address, as `host:port`.
    pub(crate) client: String,
    /// Peer listen address, as `host:port`.
    pub(crate) peer: String,
    /// HTTP listen address, as `host:port`. If `None`, the default address is used when it is free.
    pub(crate) http: Option<String>,
    /// The host names that plaintext HTTP requests may use.
    pub(crate) http_hosts: Vec<String>,
    /// TLS settings, or `None` for plaintext.
    pub(crate) tls: Option<ServerOptions>,
    /// Whether plaintext is allowed on addresses other than loopback.
    pub(crate) is_insecure: bool,
    /// The backup schedule, if any.
    pub(crate) backup: Option<BackupConfig>,
    /// The embedded proxy, if any.
    pub(crate) proxy: Option<ProxyTable>,
    /// This node's name and addresses. Until its directory is open, `node` describes the initial members.
    pub(crate) local: LocalNode,
}

/// The `[proxy]` table.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ProxyTable {
    /// Listen address, as `host:port`.
    pub(crate) listen: String,
    /// The number of threads. Defaults to 1.
    pub(crate) threads: Option<NonZeroUsize>,
    /// The memory budget. Defaults to 512, and values below 32 count as 32.
    pub(crate) memory_mib: Option<u32>,
    /// How long to keep serving after SIGTERM, with failing probes.
    #[serde(default)]
    pub(crate) drain_delay_ms: u16,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ConfigFile {
    data: PathBuf,
    name: Option<String>,
    io: Option<String>,
    shard_cpus: Option<String>,
    #[serde(default)]
    admins: Vec<String>,
    cell_memory_mib: Option<u32>,
    leader_priority: Option<LeaderPriority>,
    #[serde(default)]
    listen: Listen,
    #[serde(default)]
    timing: TimingTable,
    #[serde(default)]
    insecure: bool,
    tls: Option<ServerOptions>,
    /// Parsed separately, because a parser error quotes its line, which may be a misplaced secret.
    backup: Option<toml::Table>,
    proxy: Option<ProxyTable>,
    cluster: ClusterTable,
}

#[derive(Debug, Deserialize)]
#[serde(
    untagged,
    expecting = "`leader_priority` must be an integer from 0 to 255, or a table of them by node name; \
        quote names with dots"
)]
enum LeaderPriority {
    Own(u8),
    /// For a shared file. It may name nodes that joined later, which `cluster.members` does not list.
    ByName(BTreeMap<String, u8>),
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct Listen {
    client: Option<String>,
    peer: Option<String>,
    http: Option<String>,
    #[serde(default)]
    http_hosts: Vec<String>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct TimingTable {
    heartbeat_ms: u64,
    election_ms_min: u64,
    election_ms_max: u64,
    read_index_interval_ms: u64,
    rebalance_delay_ms: u64,
}

impl Default for TimingTable {
    fn default() -> TimingTable {
        let Timing {
            heartbeat_ms,
            election_ms_min,
            election_ms_max,
            read_index_interval_ms,
            rebalance_delay_ms,
        } = Timing::default();
        TimingTable {
            heartbeat_ms,
            election_ms_min,
            election_ms_max,
            read_index_interval_ms,
            rebalance_delay_ms,
        }
    }
}

/// Stands for the node's name in the strings of its configuration.
const NAME: &str = "{name}";

const BACKUPS_INSIDE_DATA: &str = "must be outside `data`, or the backups would be lost with it";

type InvalidKey = (String, String);

/// Reads and validates a configuration file.
///
/// Fails if the file is unreadable or malformed, or contains an invalid value.
pub(crate) fn load(path: &Path, arguments: &NodeArgs) -> Result<ServeConfig, ConfigError> {
    let text = read_text(path).map_err(|source| ConfigError::Unreadable { path: path.to_owned(), source })?;
    parse(path, &text, arguments, &rustix::system::uname().nodename().to_string_lossy())
}

fn parse(path: &Path, text: &str, arguments: &NodeArgs, host: &str) -> Result<ServeConfig, ConfigError> {
    let read = |text: &str| {
        toml::from_str::<ConfigFile>(text).map_err(|error| ConfigError::Malformed {
            path: path.to_owned(),
            message: describe(&error, text),
        })
    };
    let invalid = |(key, reason)| ConfigError::Invalid { path: path.to_owned(), key, reason };
    let file = read(text)?;
    let name = arguments.name.as_deref().or(file.name.as_deref()).unwrap_or(host);
    let cpus = file.shard_cpus.as_deref().map(str::parse::<ShardCpus>).transpose();
    let cpus = cpus.map_err(|error| invalid(("shard_cpus".to_owned(), error.to_string())))?;
    let (local, nodes) = file.cluster.check(name, arguments, cpus).map_err(invalid)?;
    check(read(&text.replace(NAME, name))?, local, nodes).map_err(invalid)
}

/// The parser quotes the offending line and value, which may be a misplaced secret.
fn describe(error: &toml::de::Error, text: &str) -> String {
    if !has_secret(text) {
        return error.to_string();
    }
    // One line of a key cannot be recognized, so none is quoted.
    let before = &text.as_bytes()[..error.span().map_or(0, |span| span.start.min(text.len()))];
    let line = 1 + before.iter().filter(|byte| **byte == b'\n').count();
    format!(
        "line {line}: {}\nthe file has a token or private key, but no setting takes one: `admins` lists hashes \
         from `lockstep token hash`, and `tls.key` takes the path of a file",
        redact(error.message())
    )
}

fn invalid<T>(key: impl Into<String>, reason: impl Into<String>) -> Result<T, InvalidKey> {
    Err((key.into(), reason.into()))
}

fn check(file: ConfigFile, local: LocalNode, nodes: Vec<NodeAddress>) -> Result<ServeConfig, InvalidKey> {
    let timing = check_timing(&file.timing)?;
    // There is no node to keep running, and the directory would be dangerous to delete.
    if mistakes::is_unexpanded(&file.data) && !file.data.exists() {
        return invalid("data", format!("{}; give the full path", mistakes::UNEXPANDED));
    }
    if file.data.as_os_str().is_empty() {
        return invalid("data", "must be the path of a directory");
    }
    let mistakes = mistakes::find(&file);
    let own = &local.own;
    let defaults = [(&file.listen.client, &own.client), (&file.listen.peer, &own.peer)];
    let default_listeners = defaults.iter().filter(|it| it.0.is_none()).map(|it| it.1.clone()).collect();
    let client = file.listen.client.unwrap_or_else(|| own.client.clone());
    let peer = file.listen.peer.unwrap_or_else(|| own.peer.clone());
    let (_, port) = split_address("listen.client", &client)?;
    split_address("listen.peer", &peer)?;
    if client == peer && port != 0 {
        return invalid(
            "listen",
            format!("client and peer listeners cannot share {client}; use different ports"),
        );
    }
    if file.cell_memory_mib == Some(0) {
        return invalid("cell_memory_mib", "must be at least 1 MiB, got 0 MiB");
    }
    let admins: Result<_, &str> = file.admins.iter().map(|admin| admin.parse()).collect();
    let (leader_priority, mut unknown_names) = match file.leader_priority {
        None => (None, Vec::new()),
        Some(LeaderPriority::Own(priority)) => (Some(priority), Vec::new()),
        Some(LeaderPriority::ByName(mut table)) => (table.remove(&local.name), table.into_keys().collect()),
    };
    unknown_names.retain(|name| !file.cluster.has_member(name));
    let node = NodeConfig {
        data: file.data,
        node: own.node,
        nodes,
        is_joining: false,
        has_proxy: file.proxy.is_some(),
        shard_cpus: local.sizing.cpus.clone(),
        admins: admins.or_else(|reason| invalid("admins", reason))?,
        state_bytes_max: lockstep_core::STATE_BYTES_MAX,
        timing,
        leader_priority: leader_priority.unwrap_or(NodeConfig::DEFAULT_LEADER_PRIORITY),
        backup_interval: None,
    };
    if let Some(http) = &file.listen.http {
        split_address("listen.http", http)?;
        if (*http == client || *http == peer) && !http.ends_with(":0") {
            return invalid(
                "listen.http",
                format!("{http} is already the client or peer address; choose another port"),
            );
        }
    }
    let io = file.io.map_or(Ok(IoMode::Auto), |io| io.parse()).or_else(|reason| invalid("io", reason))?;
    let mut http_hosts = file.listen.http_hosts;
    if let Some(host) = http_hosts.iter().find(|host| host.contains([':', '/', '*'])) {
        return invalid("listen.http_hosts", format!("`{host}` is not a plain host name"));
    }
    for address in [&own.client, &own.peer].into_iter().chain(&file.listen.http) {
        http_hosts.push(split_address("listen", address)?.0.to_owned());
    }
    if let Some(proxy) = &file.proxy {
        http_hosts.push(split_address("proxy.listen", &proxy.listen)?.0.to_owned());
    }
    let backup = file.backup.map(|table| BackupConfig::parse(table, &own.client, file.tls.as_ref()));
    let backup = backup.transpose().or_else(|reason| invalid("backup", reason))?;
    let directory = backup.as_ref().map(BackupConfig::prefix).filter(|prefix| prefix.is_local());
    if directory.is_some_and(|directory| Path::new(&directory.key).starts_with(&node.data)) {
        return invalid("backup.url", BACKUPS_INSIDE_DATA);
    }
    Ok(ServeConfig {
        backup,
        node,
        unknown_names,
        mistakes,
        default_listeners,
        cell_memory_mib: file.cell_memory_mib,
        io,
        client,
        peer,
        http: file.listen.http,
        http_hosts,
        tls: file.tls,
        is_insecure: file.insecure,
        proxy: file.proxy,
        local,
    })
}

fn check_timing(table: &TimingTable) -> Result<Timing, InvalidKey> {
    let TimingTable {
        heartbeat_ms,
        election_ms_min,
        election_ms_max,
        read_index_interval_ms,
        rebalance_delay_ms,
    } = *table;
    if heartbeat_ms == 0 {
        return invalid("timing.heartbeat_ms", "must be at least 1 ms, got 0 ms");
    }
    if heartbeat_ms * 2 > election_ms_min {
        return invalid(
            "timing.heartbeat_ms",
            format!(
                "{heartbeat_ms} ms is more than half of `timing.election_ms_min` ({election_ms_min} \
                 ms), so one late heartbeat would trigger an election; use a fifth of the election \
                 timeout"
            ),
        );
    }
    if election_ms_max < election_ms_min {
        return invalid(
            "timing.election_ms_max",
            format!("{election_ms_max} ms is below `timing.election_ms_min` ({election_ms_min} ms)"),
        );
    }
    if election_ms_max > 60_000 {
        return invalid(
            "timing.election_ms_max",
            format!("must be at most 60000 ms, got {election_ms_max} ms"),
        );
    }
    if read_index_interval_ms == 0 || read_index_interval_ms > heartbeat_ms {
        return invalid(
            "timing.read_index_interval_ms",
            format!(
                "must be between 1 and `timing.heartbeat_ms` ({heartbeat_ms} ms), \
                 got {read_index_interval_ms} ms"
            ),
        );
    }
    if rebalance_delay_ms != 0 && rebalance_delay_ms < election_ms_max {
        return invalid(
            "timing.rebalance_delay_ms",
            format!(
                "must be 0 (disabled) or at least `timing.election_ms_max` ({election_ms_max} ms), \
                 got {rebalance_delay_ms} ms"
            ),
        );
    }
    if rebalance_delay_ms > 86_400_000 {
        return invalid(
            "timing.rebalance_delay_ms",
            format!(
                "must be at most 86400000 ms (24 hours), got {rebalance_delay_ms} ms; 0 disables rebalancing"
            ),
        );
    }
    Ok(Timing { heartbeat_ms, election_ms_min, election_ms_max, read_index_interval_ms, rebalance_delay_ms })
}

/// Splits `host:port`, stripping the brackets from an IPv6 host.
fn split_address<'a>(key: &str, address: &'a str) -> Result<(&'a str, u16), InvalidKey> {
    let parts = address.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?)));
    match parts {
        Some((host, port)) if host.starts_with('[') && host.ends_with(']') => {
            Ok((&host[1..host.len() - 1], port))
        }
        Some((host, port)) if !host.is_empty() && !host.contains([':', '/', ' ']) => Ok((host, port)),
        _ => invalid(key, format!("invalid address `{address}`: expected host:port")),
    }
}

#[cfg(test)]
mod tests;
