//! The configuration of a shard.

use lockstep_core::hello::Identity;

use crate::budget::ClientBudget;

/// The configuration of a shard.
#[derive(Clone, Debug)]
pub struct ShardConfig {
    /// The shard number.
    pub shard: u16,
    /// The local node's identity.
    pub identity: Identity,
    /// The advertised peer address, as `host:port`.
    pub peer_address: String,
    /// The node's connection limit, which its shards share.
    pub connections_max: usize,
    /// Limits on the work and memory that clients can cause.
    pub budget: ClientBudget,
    /// A snapshot is due once this many entries, across all cells, are not covered by one. A large state
    /// raises the limit: see [`lockstep_wal::layout::scale_uncovered_max`].
    pub uncovered_entries_max: u64,
}
