//! The configuration of a replica.

use lockstep_wire::{BootstrapId, CellId, Epoch, Incarnation, Levels, NodeId, ShardView};

use super::access::authentication::NodeAdmin;
use crate::members::Member;
use crate::table::Limits;
use crate::time::Span;

/// Default size of the in-memory entry cache used for replication.
pub const CACHE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Default memory quota of a cell's replicated state.
pub const STATE_BYTES_MAX: usize = 2 * 1024 * 1024 * 1024;

/// Startup configuration of a replica.
#[derive(Clone, Debug)]
pub struct CellConfig {
    /// Cell id.
    pub cell: CellId,
    /// Number of cells in the cluster, which determines the initial route of each namespace.
    pub cells: u16,
    /// The shard that runs this replica. Its cells share the budgets of an iteration.
    pub shard: ShardView,
    /// This node's id.
    pub node: NodeId,
    /// The initial members including this node, sorted by id. For a joining node, the nodes to contact.
    pub members: Vec<Member>,
    /// Whether this node waits to be added to an existing cell instead of bootstrapping.
    pub is_joining: bool,
    /// Principals that administer the cluster regardless of its policy.
    pub admins: Vec<NodeAdmin>,
    /// Whether the node uses TLS.
    pub has_tls: bool,
    /// The interval of the node's scheduled backups, if it has any. Used for status reports.
    pub backup_interval: Option<Span>,
    /// The name of the node's I/O backend, for Status replies.
    pub io_backend: &'static str,
    /// Incarnation of this node's data directory.
    pub incarnation: Incarnation,
    /// Random id, used if this node coordinates the bootstrap.
    pub bootstrap_id: BootstrapId,
    /// Epoch that the cell's tokens and session ids start from.
    pub epoch: Epoch,
    /// The feature levels that this node supports. The recovered state must not contain any other.
    pub levels: Levels,
    /// Resource limits of the lock table.
    pub limits: Limits,
    /// Resource limits for watches.
    pub watch_limits: WatchLimits,
    /// Heartbeat interval.
    pub heartbeat: Span,
    /// Minimum election timeout.
    pub election_min: Span,
    /// Maximum election timeout.
    pub election_max: Span,
    /// Minimum interval between ReadIndex rounds that only confirm keep-alives.
    pub round_interval: Span,
    /// How long the preferred leader must be healthy before leadership moves to it. Zero disables
    /// rebalancing.
    pub rebalance_delay: Span,
    /// Rebalancing prefers the healthy voters with the highest priority. Elections ignore it.
    pub leader_priority: u8,
    /// Bytes of applied entries cached for followers. Older entries are read from disk.
    pub cache_bytes_max: usize,
    /// Apply budget per iteration, in the units of [`crate::APPLY_PER_ITERATION`]. Views have a separate
    /// budget of the same size.
    pub apply_per_iteration: usize,
    /// While [`crate::table::Table::memory_bytes`] is at least this, the leader rejects requests that add
    /// state.
    pub state_bytes_max: usize,
    /// Snapshot bytes serialized per slice. Must be at least 1.
    pub snapshot_slice_bytes: usize,
    /// Seed for election timeout jitter.
    pub seed: u64,
}

/// Resource limits for watches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WatchLimits {
    /// Memory for all watches of a node, in bytes. Each cell gets an equal share.
    pub node_bytes_max: usize,
    /// Maximum size of a cell's change history, in bytes.
    pub history_bytes_max: usize,
    /// Budget per iteration for all cells of a shard. Examining one change or hold costs 1.
    pub work_per_iteration: usize,
}

impl Default for WatchLimits {
    fn default() -> WatchLimits {
        WatchLimits { node_bytes_max: 256 << 20, history_bytes_max: 8 << 20, work_per_iteration: 8_192 }
    }
}
