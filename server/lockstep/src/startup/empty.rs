//! A node whose data directory is empty waits until an administrator assigns its ids, or restores it.
//!
//! It formats only then, so a node that lost its volume has no identity to vote with, and a cluster that lost
//! all volumes stays down. A node that was added later keeps its id and first contacts in [`JOIN_FILE`],
//! because the shared configuration names neither.

mod advice;
mod backups;
mod listener;

use std::io;
use std::net::TcpListener;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lockstep_core::hello::Port;
use lockstep_core::provision::Peers;
use lockstep_node::acceptor::Ingress;
use lockstep_node::format::{FormatOptions, JOIN_FILE};
use lockstep_node::{LockedDirectory, NodeError, Ports, marker, random};
use lockstep_tls::ServerTls;
use lockstep_wal::disk::FileName;
use lockstep_wire::{CellSet, ClusterId, NodeId};
use serde::{Deserialize, Serialize};
use tokio::sync::{oneshot, watch};

use self::backups::BackupCheck;
use crate::config::{LocalNode, NodeTable, ServeConfig, check_nodes};
use crate::http::serve_empty;

/// The detail of an empty node's Hello replies, and its advice until it has queried the other nodes. Peers and
/// clients repeat it for each address and cell, so it leaves the advice to `lockstep health`.
const WAITING: &str = "the node has no data and is waiting for `lockstep init`, a restore, or to be added";
/// Time between checks for a finished restore.
const RESTORE_POLL_INTERVAL: Duration = Duration::from_millis(250);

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
    hosted: CellSet,
    /// Empty for an initial member.
    contacts: Vec<NodeTable>,
}

/// Opens a formatted directory. For a node that was added later, this also replaces the
/// configured id and members with those in the directory.
///
/// Fails like [`LockedDirectory::open`], or if the directory belongs to another name or is partly restored.
pub(crate) fn open(settings: &mut ServeConfig) -> Result<LockedDirectory, NodeError> {
    let config = &mut settings.node;
    let LocalNode { name, own, .. } = &settings.local;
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
            file.nodes.push(NodeTable { id: file.node, client: own.client.clone(), peer: own.peer.clone() });
            config.nodes = check_nodes(&file.nodes).map_err(|reason| unusable(&path, reason))?;
            config.node = NodeId(file.node);
            config.is_joining = true;
        }
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            return Err(NodeError::Data { path, reason: error.to_string() });
        }
        Err(_) if own.node == NodeId(0) => {
            let reason =
                format!("the directory has data, but {name:?} is not in `cluster.members`; check --name");
            return Err(unusable(&config.data, reason));
        }
        Err(_) => {}
    }
    let directory = LockedDirectory::open(&config.data, config.node)?;
    if marker::is_marked(&config.data) {
        let reason = "a restore was interrupted; start the node again".to_owned();
        return Err(NodeError::Data { path: config.data.clone(), reason });
    }
    Ok(directory)
}

/// Serves the ports of an empty node until it is assigned its ids and has formatted the directory, or until
/// `lockstep restore` has filled the directory.
///
/// Fails if the TLS files or the listeners are unusable, or the directory cannot be formatted.
pub(crate) async fn wait(
    settings: &ServeConfig,
    ports: &Ports,
    http: Option<&TcpListener>,
) -> Result<(), NodeError> {
    let local = &settings.local;
    let kernel = NodeError::kernel("cannot serve the ports");
    let files = settings.tls.clone().map(ServerTls::load).transpose()?;
    let ingress = Ingress::without_shards(local.own.node, files, local.placement(&settings.node.data))
        .map_err(kernel)?;
    let (order_sender, order) = oneshot::channel();
    let describe = |(key, reason): &(String, String)| {
        format!("in the node's configuration, `{key}`: {reason}. Correct that, and restart the node")
    };
    let node = Arc::new(listener::Waiting {
        ingress: Arc::clone(&ingress),
        settings: local.clone(),
        members: settings.node.nodes.iter().map(|node| node.client.clone()).collect(),
        admins: settings.node.admins.clone(),
        mistake: settings.mistakes.first().map(describe),
        mistake_in_admins: settings.mistakes.iter().find(|(key, _)| key == "admins").map(describe),
        nonce: random()?,
        backups: BackupCheck::new(settings.backup.clone()),
        peers: watch::Sender::new(Peers::default()),
        started_at: Instant::now(),
        data: settings.node.data.clone(),
        order: Arc::new(Some(order_sender).into()),
    });
    let (advice_sender, advice) = watch::channel(WAITING.to_owned());
    let probes = async {
        let Some(listener) = http else { return std::future::pending().await };
        serve_empty(listener.try_clone()?, ingress, settings.http_hosts.clone(), advice).await
    };
    let backups = node.backups.latest.subscribe();
    let format = async {
        let order = tokio::select! {
            Ok(order) = order => order,
            error = advice::publish(settings, backups, node.peers.subscribe(), advice_sender) => {
                return Err(error);
            }
            never = node.backups.refresh() => match never {},
            () = restored(&settings.node.data) => {
                // Waits for a delivery's last reply. Open connections must not find the node empty later.
                node.order.lock().await.take();
                return Ok(());
            }
        };
        let data = settings.node.data.clone();
        let local = local.clone();
        tokio::task::spawn_blocking(move || format(&data, local, order)).await.expect("formatting panicked")
    };
    tokio::select! {
        result = format => result,
        result = probes => result.map_err(kernel),
        result = listener::accept(&node, Port::Client, &ports.listeners.client) => result.map_err(kernel),
        result = listener::accept(&node, Port::Peer, &ports.listeners.peer) => result.map_err(kernel),
    }
}

/// Resolves once the directory is completely restored.
async fn restored(data: &Path) {
    let superblock = data.join(FileName::Superblock.to_string());
    // The marker is created before the superblock, and a failed restore removes it after the superblock.
    while !superblock.exists() || marker::is_marked(data) || !superblock.exists() {
        tokio::time::sleep(RESTORE_POLL_INTERVAL).await;
    }
    tracing::info!("the data directory was restored");
}

fn format(data: &Path, settings: LocalNode, order: Order) -> Result<(), NodeError> {
    let LocalNode { name, cells, mut sizing, .. } = settings;
    let Order { cluster, node, hosted, contacts } = order;
    let file = (!contacts.is_empty()).then_some(JoinFile { name, node: node.0, nodes: contacts });
    let text = file.map(|file| toml::to_string(&file).expect("the file has only strings and numbers"));
    // The configuration is shared with nodes that may have more cells.
    sizing.shards = sizing.shards.map(|shards| shards.min(hosted.count()));
    let options = FormatOptions { cluster, node, cells, hosted, sizing };
    let files = Vec::from_iter(text.as_deref().map(|text| (JOIN_FILE, text)));
    // Opening the directory repeats any warning.
    let formatted = lockstep_node::format::format(data, &options, &files)?;
    tracing::info!(%node, %cluster, "formatted the data directory, {formatted}");
    Ok(())
}
