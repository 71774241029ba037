//! A development cluster in a single process.
//!
//! Each replica is a full node, as in `lockstep serve`, with real sockets and WAL files. A data directory
//! keeps the topology that it was created with.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use lockstep_core::provision::delivery::InitialState;
use lockstep_core::table::{Limits, Table};
use lockstep_io::IoMode;
use lockstep_io::storage::DataDirectory;
use lockstep_wire::limit::CELLS_MAX;
use lockstep_wire::{CellId, Epoch, NodeId, Placement, SnapshotId, Term};
use serde::{Deserialize, Serialize};

use crate::config::{NodeAddress, NodeConfig, Timing};
use crate::directory::LockedDirectory;
use crate::error::NodeError;
use crate::format::{FormatOptions, Sizing, choose_segment_bytes, is_ignored, random_cluster, space_error};
use crate::node::Node;
use crate::ports::Ports;
use crate::requirements::{NodeSize, check_host};
use crate::restore::restore;

/// Small segments keep the disk usage of five replicas low.
const SEGMENT_BYTES_MAX: u64 = 4 * 1024 * 1024;
const TOPOLOGY_FILE: &str = "dev.toml";
/// Starts fences near 10^17, as a restore can, so that an application that keeps them in a float or in 32
/// bits fails during development.
const EPOCH: Epoch = Epoch(356);

/// The size of a development cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Topology {
    /// Replicas per cell: 1, 3, 5 or 7.
    pub replicas: u16,
    /// Number of cells.
    pub cells: u16,
}

impl Topology {
    /// Reads a directory's topology. Returns `None` if it is not initialized.
    ///
    /// # Errors
    ///
    /// Fails if the topology file is unreadable or malformed.
    pub fn load(data: &Path) -> Result<Option<Topology>, NodeError> {
        let data_error = |reason: String| NodeError::Data { path: data.to_owned(), reason };
        match std::fs::read_to_string(data.join(TOPOLOGY_FILE)) {
            Ok(text) => toml::from_str(&text)
                .map(Some)
                .map_err(|error| data_error(format!("{TOPOLOGY_FILE}: {error}"))),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(data_error(format!("{TOPOLOGY_FILE}: {error}"))),
        }
    }
}

/// A running cluster.
#[derive(Debug)]
pub struct DevCluster {
    /// The nodes, in id order.
    pub nodes: Vec<Node>,
    /// Each node's client address.
    pub endpoints: Vec<SocketAddr>,
}

impl DevCluster {
    /// Starts all nodes under `data`, formatting it if it is new. Nodes use consecutive client ports starting
    /// at `listen`, or ephemeral ports if its port is 0.
    ///
    /// # Errors
    ///
    /// Fails if the topology is invalid or differs from the existing data, or if a node cannot be formatted
    /// or started.
    pub fn start(
        data: &Path,
        topology: Topology,
        listen: SocketAddr,
        io: IoMode,
    ) -> Result<DevCluster, NodeError> {
        let data_error = |reason: String| NodeError::Data { path: data.to_owned(), reason };
        if !(1..=7).contains(&topology.replicas) || topology.replicas.is_multiple_of(2) {
            return Err(data_error(format!("replicas must be 1, 3, 5 or 7, got {}", topology.replicas)));
        }
        if topology.cells == 0 || usize::from(topology.cells) > CELLS_MAX {
            return Err(data_error(format!(
                "cells must be between 1 and {CELLS_MAX}, got {}",
                topology.cells
            )));
        }
        prepare(data, topology)?;
        let directories: Result<Vec<LockedDirectory>, NodeError> = (1..=topology.replicas)
            .map(NodeId)
            .map(|node| LockedDirectory::open(&node_data(data, node), node))
            .collect();
        let directories = directories?;
        let ports = bind(topology, listen)?;
        // Each replica has one shard, and all run in this process.
        let placement = Placement::new(topology.cells, topology.replicas);
        let backend = check_host(data, io, NodeSize { placement, has_proxy: false })?;
        let nodes: Vec<NodeAddress> = ports
            .iter()
            .zip(1..)
            .map(|(ports, id)| NodeAddress {
                node: NodeId(id),
                client: ports.client.to_string(),
                peer: ports.peer.to_string(),
            })
            .collect();
        let endpoints = ports.iter().map(|ports| ports.client).collect();
        let config = |node: NodeId| NodeConfig {
            data: node_data(data, node),
            node,
            nodes: nodes.clone(),
            admins: Vec::new(),
            is_joining: false,
            has_proxy: false,
            leader_priority: NodeConfig::DEFAULT_LEADER_PRIORITY,
            shard_cpus: None,
            state_bytes_max: lockstep_core::STATE_BYTES_MAX,
            timing: Timing::default(),
            backup_interval: None,
        };
        // Start the nodes in parallel, since each must replay its WAL.
        let running: Result<Vec<Node>, NodeError> = std::thread::scope(|scope| {
            let starting: Vec<_> = ports
                .into_iter()
                .zip(directories)
                .zip(&nodes)
                .map(|((ports, directory), node)| (config(node.node), directory, ports))
                .map(|(config, directory, ports)| {
                    scope.spawn(move || Node::start(config, directory, ports, None, backend))
                })
                .collect();
            starting
                .into_iter()
                .map(|thread| {
                    thread.join().unwrap_or_else(|_| Err(data_error("a node panicked; see above".to_owned())))
                })
                .collect()
        });
        let running = running?;
        Ok(DevCluster { nodes: running, endpoints })
    }
}

fn bind(topology: Topology, listen: SocketAddr) -> Result<Vec<Ports>, NodeError> {
    let peer = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);
    (0..topology.replicas)
        .map(|offset| {
            let port = if listen.port() == 0 { 0 } else { listen.port().saturating_add(offset) };
            Ports::bind(SocketAddr::new(listen.ip(), port), peer)
        })
        .collect()
}

fn node_data(data: &Path, node: NodeId) -> PathBuf {
    data.join(format!("node-{node}"))
}

fn initial_state(cell: CellId) -> InitialState {
    let table = Table::starting_in(EPOCH, Limits::default());
    InitialState { cell, id: SnapshotId { index: table.applied(), term: Term(1) }, table }
}

/// Formats a new directory, or checks that an existing one has the requested topology.
fn prepare(data: &Path, topology: Topology) -> Result<(), NodeError> {
    let data_error = |reason: String| NodeError::Data { path: data.to_owned(), reason };
    let file = data.join(TOPOLOGY_FILE);
    if let Some(existing) = Topology::load(data)? {
        if existing != topology {
            return Err(data_error(format!(
                "this cluster was created with --replicas {} --cells {}; use the same values or \
                 another directory",
                existing.replicas, existing.cells
            )));
        }
        return Ok(());
    }
    DataDirectory::create(data).map_err(|error| data_error(error.to_string()))?;
    let mut entries = std::fs::read_dir(data).map_err(|error| data_error(error.to_string()))?;
    if !entries.all(|entry| entry.is_ok_and(|entry| is_ignored(&entry.file_name().to_string_lossy()))) {
        return Err(data_error(format!(
            "directory is not empty and has no {TOPOLOGY_FILE}; use an empty or new directory"
        )));
    }
    let segment_bytes = choose_segment_bytes(data, topology.replicas, SEGMENT_BYTES_MAX);
    // The replicas share one volume. Fail before any is formatted, so that the directory can be reused.
    if let Some(reason) = space_error(data, topology.replicas, segment_bytes) {
        return Err(data_error(reason));
    }
    let cluster = random_cluster()?;
    std::thread::scope(|scope| {
        let formatting: Vec<_> = (1..=topology.replicas)
            .map(|id| {
                scope.spawn(move || {
                    let plan = FormatOptions {
                        cluster,
                        node: NodeId(id),
                        cells: topology.cells,
                        hosted: lockstep_wire::CellSet::all(topology.cells),
                        sizing: Sizing { shards: Some(1), segment_bytes: Some(segment_bytes), cpus: None },
                    };
                    let mut states: Vec<InitialState> = plan.hosted.iter().map(initial_state).collect();
                    // Ignore the disk space warning, which each node logs on startup.
                    restore(&node_data(data, NodeId(id)), &plan, &mut states).map(drop)
                })
            })
            .collect();
        formatting.into_iter().try_for_each(|thread| {
            thread.join().unwrap_or_else(|_| Err(data_error("formatting panicked; see above".to_owned())))
        })
    })?;
    // Written last, so its presence means that formatting completed.
    let text = toml::to_string(&topology).map_err(|error| data_error(error.to_string()))?;
    let sync = |path: &Path| std::fs::File::open(path)?.sync_all();
    std::fs::write(&file, text)
        .and_then(|()| sync(&file))
        .and_then(|()| sync(data))
        .map_err(|error| data_error(format!("{TOPOLOGY_FILE}: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scratch_file_left_by_a_crash_is_ignored() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join(".probe-7"), "").unwrap();
        prepare(directory.path(), Topology { replicas: 1, cells: 1 }).unwrap();
    }
}
