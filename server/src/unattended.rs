//! Unattended start: a node whose data directory is empty waits until an administrator assigns its ids.
//!
//! It formats only then, so a node that lost its volume has no identity to vote with, and a cluster that lost
//! all volumes stays down. A node that was added later keeps its id and first contacts in [`JOIN_FILE`],
//! because the shared configuration names neither.

mod advice;
mod listener;

use std::convert::Infallible;
use std::io;
use std::net::TcpListener;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use lockstep_core::hello::Port;
use lockstep_core::provision::Backups;
use lockstep_ring::storage::DataDirectory;
use lockstep_tls::ServerTls;
use lockstep_wal::disk::{FileName, StorageRead as _};
use lockstep_wire::provision::WAITING;
use lockstep_wire::{ClusterId, NodeId};
use serde::{Deserialize, Serialize};
use tokio::sync::{oneshot, watch};

use crate::acceptor::Ingress;
use crate::backup::BackupConfig;
use crate::config::{NodeTable, ServeConfig, check_nodes};
use crate::descriptors::Descriptors;
use crate::format::{
    DEFAULT_SEGMENT_BYTES, FormatOptions, JOIN_FILE, check_foreign_files, choose_segment_bytes,
};
use crate::node::{LockedDirectory, NodeAddress, NodeError, Ports, raise_open_files, random};
use crate::tls::Tls;
use crate::{control, origin};

/// Time between listings of the backup prefix.
const LIST_INTERVAL: Duration = Duration::from_secs(10);
/// Time between checks for a finished restore.
const RESTORE_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The `[unattended]` settings of one node.
#[derive(Clone, Debug)]
pub struct Unattended {
    /// The node's name.
    pub name: String,
    /// Its addresses, and its id as an initial member or else 0.
    pub own: NodeAddress,
    /// The cell count to format with.
    pub cells: u16,
    /// The shard count to format with.
    pub shards: u16,
    /// The segment size to format with. By default it depends on the volume.
    pub segment_bytes: Option<u64>,
}

/// The contents of [`JOIN_FILE`].
#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct JoinFile {
    name: String,
    node: u16,
    /// The other members at the time of joining.
    nodes: Vec<NodeTable>,
}

/// An accepted assignment.
#[derive(Debug)]
struct Order {
    cluster: ClusterId,
    node: NodeId,
    /// Empty for an initial member.
    contacts: Vec<NodeTable>,
}

/// Creates the data directory if needed, and returns whether it is empty or was only partly formatted.
///
/// # Errors
///
/// Fails if the directory is inaccessible, or is unformatted and contains unrelated files.
pub fn is_empty(data: &Path) -> Result<bool, NodeError> {
    let data_error = |reason: String| NodeError::Data { path: data.to_owned(), reason };
    let directory = if data.exists() { DataDirectory::open(data) } else { DataDirectory::create(data) };
    let mut directory = directory.map_err(|error| data_error(error.to_string()))?;
    let files = directory.list().map_err(|error| data_error(error.to_string()))?;
    let has = |name| files.iter().any(|(file, _)| *file == name);
    let is_empty = files.is_empty() || (has(FileName::FormatMarker) && !has(FileName::Superblock));
    if is_empty {
        check_foreign_files(data)?;
    }
    Ok(is_empty)
}

/// Opens a formatted directory. For an unattended node that was added later, this also replaces the
/// configured id and members with those in the directory.
///
/// # Errors
///
/// Fails like [`LockedDirectory::open`], or if an unattended node's directory belongs to another name.
pub fn open(settings: &mut ServeConfig) -> Result<LockedDirectory, NodeError> {
    let config = &mut settings.node;
    if let Some(Unattended { name, own, .. }) = &settings.unattended {
        let path = config.data.join(JOIN_FILE);
        let unusable = |path: &Path, reason: String| NodeError::Unusable { path: path.to_owned(), reason };
        match std::fs::read_to_string(&path) {
            Ok(text) => {
                let mut file: JoinFile =
                    toml::from_str(&text).map_err(|error| unusable(&path, error.to_string()))?;
                if file.name != *name {
                    let reason = format!("directory belongs to node {:?}, not {name:?}", file.name);
                    return Err(unusable(&config.data, reason));
                }
                // A former member may have had the address that this node has moved to.
                file.nodes.retain(|other| other.client != own.client && other.peer != own.peer);
                file.nodes.push(NodeTable {
                    id: file.node,
                    client: own.client.clone(),
                    peer: own.peer.clone(),
                });
                config.nodes = check_nodes(&file.nodes)
                    .map_err(|(key, reason)| unusable(&path, format!("`{key}`: {reason}")))?;
                (config.node, config.is_joining) = (NodeId(file.node), true);
            }
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(NodeError::Data { path, reason: error.to_string() });
            }
            Err(_) if own.node == NodeId(0) => {
                let reason = format!("the directory has data, but {name:?} is not in `unattended.members`");
                return Err(unusable(&config.data, reason));
            }
            Err(_) => {}
        }
    }
    LockedDirectory::open(&config.data, config.node)
}

/// Serves the ports of an empty node until it is assigned its ids and has formatted the directory, or until
/// `lockstep restore` has filled the directory.
///
/// # Errors
///
/// Fails if the TLS files or the listeners are unusable, or the directory cannot be formatted.
pub async fn wait(
    settings: &ServeConfig,
    unattended: &Unattended,
    ports: &Ports,
    http: Option<&TcpListener>,
) -> Result<(), NodeError> {
    let kernel =
        |error: io::Error| NodeError::Kernel { what: "cannot serve the ports", reason: error.to_string() };
    let files = settings.tls.clone().map(ServerTls::load).transpose()?;
    let tls = files.map(|files| Tls::start(files, Vec::new().into())).transpose().map_err(kernel)?;
    let open_files = usize::try_from(raise_open_files()).expect("the limit is capped");
    let descriptors = Descriptors::divide(open_files, unattended.shards, unattended.cells);
    let ingress = Ingress::new(unattended.own.node, Vec::new().into(), tls, descriptors);
    let (order_sender, order) = oneshot::channel();
    let (backups_sender, backups) = watch::channel(Backups::Unchecked);
    let node = Arc::new(listener::Waiting {
        ingress: Arc::clone(&ingress),
        settings: unattended.clone(),
        members: settings.node.nodes.iter().map(|node| node.client.clone()).collect(),
        admins: settings.node.admins.clone(),
        nonce: random()?,
        backups: backups.clone(),
        order: Some(order_sender).into(),
    });
    let (advice_sender, advice) = watch::channel(WAITING.to_owned());
    let probes = async {
        let Some(listener) = http else { return std::future::pending().await };
        control::serve_empty(listener.try_clone()?, ingress, settings.http_hosts.clone(), advice).await
    };
    let format = async {
        let order = tokio::select! {
            order = order => order.expect("the listeners keep the sender"),
            error = advice::publish(settings, unattended, backups, advice_sender) => return Err(error),
            never = list_backups(settings.backup.as_ref(), backups_sender) => match never {},
            () = restored(&settings.node.data) => return Ok(()),
        };
        let (data, unattended) = (settings.node.data.clone(), unattended.clone());
        tokio::task::spawn_blocking(move || format(&data, unattended, order))
            .await
            .expect("formatting panicked")
    };
    tokio::select! {
        result = format => result,
        result = probes => result.map_err(kernel),
        result = listener::accept(&node, Port::Client, &ports.listeners.client) => result.map_err(kernel),
        result = listener::accept(&node, Port::Peer, &ports.listeners.peer) => result.map_err(kernel),
    }
}

/// Keeps publishing whether the backup prefix shows an earlier cluster.
async fn list_backups(config: Option<&BackupConfig>, backups: watch::Sender<Backups>) -> Infallible {
    let Some(config) = config else {
        backups.send_replace(Backups::Absent);
        return std::future::pending().await;
    };
    let start_over = "If fencing tokens may start from zero, run `lockstep init --ignore-backups`";
    loop {
        backups.send_replace(match config.clusters().await {
            Ok(clusters) if clusters.is_empty() => Backups::Absent,
            Ok(_) => Backups::Possible(format!(
                "{0} has backups. If their cluster is lost, run `lockstep restore --config FILE {0}` on every \
                 member. {start_over}",
                config.prefix()
            )),
            Err(error) => Backups::Possible(format!(
                "the backup prefix cannot be listed, so it may have backups: {error}. {start_over}"
            )),
        });
        tokio::time::sleep(LIST_INTERVAL).await;
    }
}

/// Resolves once the directory is completely restored.
async fn restored(data: &Path) {
    // The marker precedes the superblock, so it must be checked second.
    while !data.join(FileName::Superblock.to_string()).exists() || origin::is_marked(data) {
        tokio::time::sleep(RESTORE_POLL_INTERVAL).await;
    }
    tracing::info!("the data directory was restored");
}

fn format(data: &Path, settings: Unattended, order: Order) -> Result<(), NodeError> {
    let (Unattended { name, cells, shards, segment_bytes, .. }, Order { cluster, node, contacts }) =
        (settings, order);
    let segment_bytes =
        segment_bytes.unwrap_or_else(|| choose_segment_bytes(data, shards, DEFAULT_SEGMENT_BYTES));
    let file = (!contacts.is_empty()).then_some(JoinFile { name, node: node.0, nodes: contacts });
    let text = file.map(|file| toml::to_string(&file).expect("the file has only strings and numbers"));
    let options = FormatOptions { cluster, node, shards, cells, segment_bytes };
    let files = Vec::from_iter(text.as_deref().map(|text| (JOIN_FILE, text)));
    // Opening the directory repeats any warning.
    crate::format::format_with(data, &options, &files)?;
    tracing::info!(%node, %cluster, "formatted the data directory");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_directory_that_never_held_data_is_empty() {
        let check = |files: &[String]| {
            let directory = tempfile::tempdir().unwrap();
            files.iter().for_each(|file| std::fs::write(directory.path().join(file), "").unwrap());
            is_empty(directory.path()).ok()
        };
        let [marker, staging, superblock] =
            [FileName::FormatMarker, FileName::SuperblockStaging, FileName::Superblock]
                .map(|it| it.to_string());
        assert_eq!(check(&[]), Some(true));
        assert_eq!(check(&[JOIN_FILE.to_owned(), marker.clone(), staging.clone()]), Some(true));
        assert_eq!(check(&[marker, superblock]), Some(false));
        assert_eq!(check(&[staging]), Some(false));
        assert_eq!(check(&["photo.jpeg".to_owned()]), None);
    }
}
