//! Unattended start: a node whose data directory is empty waits until an administrator assigns its ids.
//!
//! It formats only then, so a node that lost its volume has no identity to vote with, and a cluster that lost
//! all volumes stays down. A node that was added later keeps its id and first contacts in [`JOIN_FILE`],
//! because the shared configuration names neither.

mod advice;
mod listener;

use std::io;
use std::net::TcpListener;
use std::path::Path;
use std::sync::Arc;

use lockstep_core::hello::Port;
use lockstep_ring::storage::DataDirectory;
use lockstep_tls::ServerTls;
use lockstep_wal::RecoveryError;
use lockstep_wal::disk::{FileName, StorageRead as _};
use lockstep_wire::provision::WAITING;
use lockstep_wire::{ClusterId, NodeId};
use serde::{Deserialize, Serialize};
use tokio::sync::{oneshot, watch};

use crate::acceptor::Ingress;
use crate::config::{NodeTable, ServeConfig, check_nodes};
use crate::control;
use crate::descriptors::Descriptors;
use crate::format::{
    DEFAULT_SEGMENT_BYTES, FormatOptions, JOIN_FILE, UNATTENDED_FILE, check_foreign_files,
    choose_segment_bytes,
};
use crate::node::{LockedDirectory, NodeAddress, NodeError, Ports, raise_open_files, random};
use crate::tls::Tls;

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
/// Fails like [`LockedDirectory::open`], or if an unattended node's directory belongs to another name, or was
/// formatted by hand and not restored.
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
    let mut directory = LockedDirectory::open(&config.data, config.node)?;
    if settings.unattended.is_some() {
        check_origin(&config.data, &mut directory)?;
    }
    Ok(directory)
}

/// Rejects a directory that would bootstrap a cell without `lockstep init`, with tokens that start from zero.
fn check_origin(data: &Path, directory: &mut LockedDirectory) -> Result<(), NodeError> {
    let marker = data.join(UNATTENDED_FILE);
    if marker.exists() {
        return Ok(());
    }
    let reason = match directory.unused_cell() {
        Ok(None) => {
            // This only saves the next start from reading the WAL twice.
            let _ = std::fs::File::create(marker);
            return Ok(());
        }
        Ok(Some(cell)) => format!(
            "the directory was formatted by hand, and cell {cell} was not restored, so its fencing tokens would \
             start from zero; run `lockstep restore`, or empty the directory"
        ),
        Err(error @ RecoveryError::Disk { .. }) => {
            return Err(NodeError::Data { path: data.to_owned(), reason: error.to_string() });
        }
        Err(error) => error.to_string(),
    };
    Err(NodeError::Unusable { path: data.to_owned(), reason })
}

/// Serves the ports of an empty node until it is assigned its ids, and formats the directory.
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
    let node = Arc::new(listener::Waiting {
        ingress: Arc::clone(&ingress),
        settings: unattended.clone(),
        members: settings.node.nodes.iter().map(|node| node.client.clone()).collect(),
        admins: settings.node.admins.clone(),
        nonce: random()?,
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
            error = advice::publish(settings, unattended, advice_sender) => return Err(error),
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

fn format(data: &Path, settings: Unattended, order: Order) -> Result<(), NodeError> {
    let (Unattended { name, cells, shards, segment_bytes, .. }, Order { cluster, node, contacts }) =
        (settings, order);
    let segment_bytes =
        segment_bytes.unwrap_or_else(|| choose_segment_bytes(data, shards, DEFAULT_SEGMENT_BYTES));
    let file = (!contacts.is_empty()).then_some(JoinFile { name, node: node.0, nodes: contacts });
    let text = file.map(|file| toml::to_string(&file).expect("the file has only strings and numbers"));
    let options = FormatOptions { cluster, node, shards, cells, segment_bytes };
    let mut files = vec![(UNATTENDED_FILE, "")];
    files.extend(text.as_deref().map(|text| (JOIN_FILE, text)));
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
