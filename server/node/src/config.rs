//! A node's settings, and the cell settings that derive from them.

use std::path::PathBuf;

use lockstep_core::table::Limits;
use lockstep_core::{APPLY_PER_ITERATION, CACHE_BYTES_MAX, CellConfig, Member, SNAPSHOT_SLICE_BYTES, Span};
use lockstep_io::Backend;
use lockstep_wal::Superblock;
use lockstep_wire::{BootstrapId, Epoch, NodeId, ShardView, hello};

use crate::cpus::ShardCpus;
use crate::error::NodeError;
use crate::level;
use crate::random::{fill_random, random};

/// Raft timing parameters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// Leader heartbeat interval.
    pub heartbeat_ms: u64,
    /// Minimum election timeout.
    pub election_ms_min: u64,
    /// Maximum election timeout.
    pub election_ms_max: u64,
    /// Interval between ReadIndex rounds that carry only keep-alives.
    pub read_index_interval_ms: u64,
    /// How long a cell's preferred leader must be healthy before leadership is transferred to it. 0 disables
    /// rebalancing.
    pub rebalance_delay_ms: u64,
}

impl Timing {
    /// Returns the parameters that are sent to peers in Hello.
    pub(crate) fn to_wire(self) -> hello::Timing {
        let ms = |ms: u64| u32::try_from(ms).unwrap_or(u32::MAX);
        hello::Timing {
            heartbeat_ms: ms(self.heartbeat_ms),
            election_ms_min: ms(self.election_ms_min),
            election_ms_max: ms(self.election_ms_max),
        }
    }
}

impl Default for Timing {
    fn default() -> Timing {
        Timing {
            heartbeat_ms: 50,
            election_ms_min: 250,
            election_ms_max: 1_000,
            read_index_interval_ms: 3,
            rebalance_delay_ms: 30_000,
        }
    }
}

/// A node's advertised addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeAddress {
    /// Node id.
    pub node: NodeId,
    /// Client address, as `host:port`.
    pub client: String,
    /// Peer address, as `host:port`. Host names are re-resolved periodically.
    pub peer: String,
}

/// A node's startup configuration.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// Path of the formatted data directory.
    pub data: PathBuf,
    /// Node id. Must match the data directory.
    pub node: NodeId,
    /// The initial members, or the peers to contact when joining. Sorted by id, and includes this node.
    pub nodes: Vec<NodeAddress>,
    /// Whether the node waits to be added to an existing cluster instead of bootstrapping.
    pub is_joining: bool,
    /// Whether to leave half of the open file limit to an embedded proxy.
    pub has_proxy: bool,
    /// The CPUs to pin the shards to, if any.
    pub shard_cpus: Option<ShardCpus>,
    /// Principals that administer the cluster regardless of its policy.
    pub admins: Vec<lockstep_core::NodeAdmin>,
    /// Memory quota of each cell's replicated state.
    pub state_bytes_max: usize,
    /// Raft timing parameters.
    pub timing: Timing,
    /// Leaders move to the healthy voters with the highest priority.
    pub leader_priority: u8,
    /// The interval of the node's scheduled backups, if it has any. Used for status reports.
    pub backup_interval: Option<Span>,
}

impl NodeConfig {
    /// Above 0, so that one node can be ranked below the others without restarting them.
    pub const DEFAULT_LEADER_PRIORITY: u8 = 1;
}

pub(crate) fn cell_configs(
    config: &NodeConfig,
    superblock: &Superblock,
    shard: ShardView,
    backend: Backend,
    has_tls: bool,
) -> Result<Vec<CellConfig>, NodeError> {
    let members: Vec<Member> = config
        .nodes
        .iter()
        .map(|node| Member {
            node: node.node,
            client_address: node.client.clone(),
            peer_address: node.peer.clone(),
        })
        .collect();
    // The shard's cells share one apply budget per iteration.
    let apply_per_iteration = (APPLY_PER_ITERATION / usize::from(shard.cells.count().max(1))).max(1);
    shard
        .cells
        .iter()
        .map(|cell| {
            let mut bootstrap_id = [0; 16];
            fill_random(&mut bootstrap_id)?;
            Ok(CellConfig {
                cell,
                cells: superblock.cells,
                shard,
                node: config.node,
                members: members.clone(),
                is_joining: config.is_joining,
                admins: config.admins.clone(),
                has_tls,
                backup_interval: config.backup_interval,
                io_backend: backend.name(),
                incarnation: superblock.incarnation,
                bootstrap_id: BootstrapId(bootstrap_id),
                epoch: Epoch(0),
                levels: level::supported(),
                limits: Limits::default(),
                watch_limits: lockstep_core::WatchLimits::default(),
                heartbeat: Span::from_ms(config.timing.heartbeat_ms),
                election_min: Span::from_ms(config.timing.election_ms_min),
                election_max: Span::from_ms(config.timing.election_ms_max),
                round_interval: Span::from_ms(config.timing.read_index_interval_ms),
                rebalance_delay: Span::from_ms(config.timing.rebalance_delay_ms),
                leader_priority: config.leader_priority,
                cache_bytes_max: CACHE_BYTES_MAX,
                apply_per_iteration,
                state_bytes_max: config.state_bytes_max,
                snapshot_slice_bytes: SNAPSHOT_SLICE_BYTES,
                seed: random()?,
            })
        })
        .collect()
}
