//! Parses and validates the TOML configuration of `lockstep serve` into a [`NodeConfig`].
//!
//! Every validation error names the key and the expected value. Only an unattended node's name depends on the
//! host.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};

use lockstep_node::format::{DEFAULT_CELLS, Sizing};
use lockstep_node::{NodeAddress, NodeConfig, ShardCount, ShardCpus, Timing};
use lockstep_ring::IoMode;
use lockstep_tls::ServerOptions;
use lockstep_wire::limit::MEMBERS_MAX;
use lockstep_wire::{NodeId, Placement};
use serde::{Deserialize, Serialize};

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

/// The `[unattended]` settings of one node.
#[derive(Clone, Debug)]
pub(crate) struct Unattended {
    /// The node's name.
    pub(crate) name: String,
    /// Its addresses, and its id as an initial member or else 0.
    pub(crate) own: NodeAddress,
    /// The cell count to format with.
    pub(crate) cells: u16,
    /// The shard count and segment size to format with.
    pub(crate) sizing: Sizing,
}

impl Unattended {
    /// The placement that formatting `data` would choose now.
    pub(crate) fn placement(&self, data: &Path) -> Placement {
        Placement::new(self.cells, ShardCount::choose(data, self.cells, &self.sizing).count)
    }
}

/// A node's configuration and listen addresses.
#[derive(Clone, Debug)]
pub(crate) struct ServeConfig {
    /// The node configuration.
    pub(crate) node: NodeConfig,
    /// The requested I/O backend.
    pub(crate) io: IoMode,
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
    /// The settings for an unattended start, if enabled. `node` then describes the initial members.
    pub(crate) unattended: Option<Unattended>,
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
    node: Option<u16>,
    io: Option<String>,
    shard_cpus: Option<String>,
    #[serde(default)]
    join: bool,
    #[serde(default)]
    admins: Vec<String>,
    cell_memory_mib: Option<u32>,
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
    #[serde(default)]
    nodes: Vec<NodeTable>,
    unattended: Option<UnattendedTable>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct UnattendedTable {
    members: Vec<String>,
    client: String,
    peer: String,
    cells: Option<u16>,
    shards: Option<u16>,
    segment_mib: Option<u16>,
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

#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct NodeTable {
    pub(crate) id: u16,
    pub(crate) client: String,
    pub(crate) peer: String,
}

/// Stands for an unattended node's name in the strings of its configuration.
const NAME: &str = "{name}";

type InvalidKey = (String, String);

/// Former settings, removed because they could differ between nodes.
const REMOVED_KEYS: [(&str, &str); 2] = [
    ("routes", "no longer supported: namespaces are mapped to cells by hash; remove `routes`"),
    ("cells", "no longer supported: the cell count is fixed by `lockstep format --cells`; remove `cells`"),
];

/// Reads and validates a configuration file. `name` identifies an unattended node, and defaults to the host
/// name.
///
/// Fails if the file is unreadable or malformed, or contains an invalid value.
pub(crate) fn load(path: &Path, name: Option<&str>) -> Result<ServeConfig, ConfigError> {
    let text = std::fs::read_to_string(path)
        .map_err(|source| ConfigError::Unreadable { path: path.to_owned(), source })?;
    let host = rustix::system::uname();
    parse(path, &text, name.unwrap_or(&host.nodename().to_string_lossy()))
}

fn parse(path: &Path, text: &str, name: &str) -> Result<ServeConfig, ConfigError> {
    // Syntax errors are reported below, with their location.
    let keys: toml::Table = toml::from_str(text).unwrap_or_default();
    if let Some((key, reason)) = REMOVED_KEYS.iter().find(|(key, _)| keys.contains_key(*key)) {
        let (path, key, reason) = (path.to_owned(), (*key).to_owned(), (*reason).to_owned());
        return Err(ConfigError::Invalid { path, key, reason });
    }
    let read = |text: &str| {
        toml::from_str::<ConfigFile>(text)
            .map_err(|error| ConfigError::Malformed { path: path.to_owned(), message: error.to_string() })
    };
    let invalid = |(key, reason)| ConfigError::Invalid { path: path.to_owned(), key, reason };
    let mut file = read(text)?;
    let Some(table) = file.unattended.take() else { return check(file, None).map_err(invalid) };
    let (unattended, nodes) = check_unattended(&file, &table, name).map_err(invalid)?;
    check(ConfigFile { nodes, ..read(&text.replace(NAME, name))? }, Some(unattended)).map_err(invalid)
}

/// Returns the settings of the node `name`, and the initial members.
fn check_unattended(
    file: &ConfigFile,
    table: &UnattendedTable,
    name: &str,
) -> Result<(Unattended, Vec<NodeTable>), InvalidKey> {
    if file.node.is_some() || file.join || !file.nodes.is_empty() {
        return invalid("unattended", "cannot be combined with `node`, `join` or `nodes`; remove them");
    }
    let is_name = |name: &str| {
        !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
    };
    if let Some(name) = table.members.iter().map(String::as_str).chain([name]).find(|name| !is_name(name)) {
        return invalid(
            "unattended",
            format!("invalid node name {name:?}: use letters, digits, `.`, `_` and `-`"),
        );
    }
    for (key, template) in [("unattended.client", &table.client), ("unattended.peer", &table.peer)] {
        if !template.contains(NAME) {
            return invalid(key, format!("must contain {NAME}, as in \"{NAME}.example.com:7400\""));
        }
        split_address(key, &template.replace(NAME, name))?;
    }
    let cells = table.cells.unwrap_or(DEFAULT_CELLS);
    for (key, value, max) in [
        ("cells", table.cells, 64),
        ("shards", table.shards, cells),
        ("segment_mib", table.segment_mib, 1024),
    ] {
        if let Some(value) = value.filter(|value| !(1..=max).contains(value)) {
            let unit = if key == "segment_mib" { " MiB" } else { "" };
            return invalid(
                format!("unattended.{key}"),
                format!("must be between 1 and {max}{unit}, got {value}{unit}"),
            );
        }
    }
    let node = |(id, name): (u16, &str)| NodeTable {
        id,
        client: table.client.replace(NAME, name),
        peer: table.peer.replace(NAME, name),
    };
    let members = (1..=u16::MAX).zip(table.members.iter().map(String::as_str));
    let nodes: Vec<NodeTable> = members.clone().map(node).collect();
    check_nodes(&nodes).or_else(|(_, reason)| invalid("unattended.members", reason))?;
    let NodeTable { id, client, peer } = node(members.clone().find(|it| it.1 == name).unwrap_or((0, name)));
    let own = NodeAddress { node: NodeId(id), client, peer };
    let segment_bytes = table.segment_mib.map(|mib| u64::from(mib) << 20);
    let sizing = Sizing { shards: table.shards, segment_bytes, cpus: check_shard_cpus(file)? };
    Ok((Unattended { name: name.to_owned(), own, cells, sizing }, nodes))
}

fn check_shard_cpus(file: &ConfigFile) -> Result<Option<ShardCpus>, InvalidKey> {
    let cpus = file.shard_cpus.as_deref().map(str::parse::<ShardCpus>).transpose();
    cpus.or_else(|error| invalid("shard_cpus", error.to_string()))
}

fn invalid<T>(key: impl Into<String>, reason: impl Into<String>) -> Result<T, InvalidKey> {
    Err((key.into(), reason.into()))
}

fn check(file: ConfigFile, unattended: Option<Unattended>) -> Result<ServeConfig, InvalidKey> {
    let timing = check_timing(&file.timing)?;
    let nodes = check_nodes(&file.nodes)?;
    let shard_cpus = check_shard_cpus(&file)?;
    let own = match (&unattended, file.node) {
        (Some(unattended), _) => unattended.own.clone(),
        (None, None) => return invalid("node", "missing; set this node's id"),
        (None, Some(id)) => match nodes.iter().find(|node| node.node.0 == id) {
            Some(own) => own.clone(),
            None => {
                return invalid(
                    "node",
                    format!("node {id} is not listed in `nodes`; add it or correct the id"),
                );
            }
        },
    };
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
    let state_bytes_max = match file.cell_memory_mib {
        None => lockstep_core::STATE_BYTES_MAX,
        Some(0) => return invalid("cell_memory_mib", "must be at least 1 MiB, got 0 MiB"),
        Some(mib) => mib as usize * 1024 * 1024,
    };
    let admins: Result<_, &str> = file.admins.iter().map(|admin| admin.parse()).collect();
    let node = NodeConfig {
        data: file.data,
        node: own.node,
        nodes,
        is_joining: file.join,
        has_proxy: file.proxy.is_some(),
        shard_cpus,
        admins: admins.or_else(|reason| invalid("admins", reason))?,
        state_bytes_max,
        timing,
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
        return invalid("backup.url", "must be outside `data`, or the backups would be lost with it");
    }
    Ok(ServeConfig {
        backup,
        node,
        io,
        client,
        peer,
        http: file.listen.http,
        http_hosts,
        tls: file.tls,
        is_insecure: file.insecure,
        proxy: file.proxy,
        unattended,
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
                "must be between 1 and `timing.heartbeat_ms` ({heartbeat_ms} ms), got {read_index_interval_ms} ms"
            ),
        );
    }
    if rebalance_delay_ms != 0 && rebalance_delay_ms < election_ms_max {
        return invalid(
            "timing.rebalance_delay_ms",
            format!(
                "must be 0 (disabled) or at least `timing.election_ms_max` ({election_ms_max} ms), got {rebalance_delay_ms} ms"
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

pub(crate) fn check_nodes(tables: &[NodeTable]) -> Result<Vec<NodeAddress>, InvalidKey> {
    if tables.is_empty() || tables.len() > MEMBERS_MAX {
        return invalid(
            "nodes",
            format!("expected 1 to {MEMBERS_MAX} nodes (typically 5), found {}", tables.len()),
        );
    }
    let mut nodes: Vec<NodeAddress> = Vec::new();
    let mut addresses = BTreeSet::new();
    for (index, table) in tables.iter().enumerate() {
        let key = |field: &str| format!("nodes[{index}].{field}");
        if table.id == 0 {
            return invalid(key("id"), "must be at least 1, got 0");
        }
        if nodes.iter().any(|node| node.node.0 == table.id) {
            return invalid(key("id"), format!("duplicate node id {}", table.id));
        }
        for (field, address) in [("client", &table.client), ("peer", &table.peer)] {
            let (host, port) = split_address(&key(field), address)?;
            if port == 0 || host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified()) {
                return invalid(
                    key(field),
                    format!(
                        "cannot advertise {address}; use a reachable address here and put the bind \
                         address in `listen`"
                    ),
                );
            }
            if !addresses.insert(address) {
                return invalid(key(field), format!("duplicate address {address}"));
            }
        }
        let (client, peer) = (table.client.clone(), table.peer.clone());
        nodes.push(NodeAddress { node: NodeId(table.id), client, peer });
    }
    nodes.sort_by_key(|node| node.node);
    Ok(nodes)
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
