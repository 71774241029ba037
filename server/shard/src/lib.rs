//! A sans-io shard: its cells, their shared log, and client and peer connections (`docs/design/shard.md`).
//!
//! The shard consumes events and performs I/O through a [`Host`], which is io_uring or epoll in the server and a
//! simulated machine in the simulator. The simulator therefore tests the production code.

mod budget;
mod caches;
mod connections;
mod delayed_hello;
mod drain;
mod effects;
mod exchange;
mod host;
mod level;
mod link;
mod listener;
mod log;
mod metrics;
mod peers;
mod receive;
mod recovery;
mod retirement;
mod schedule;
mod shard;
mod tenants;
#[cfg(test)]
mod tests;

pub use budget::ClientBudget;
pub use host::{DialTarget, Disk, Host, LogEvent, Network, Observer, ReadMode};
pub use level::{UnsupportedLevel, find_unsupported_level};
pub use listener::peer_connections_max;
pub use metrics::{
    CallMetrics, CellMetrics, CellStatus, MemberStatus, RequestMetrics, ShardMetrics, ShardStatus,
};
pub use recovery::{Recovery, ShardRecoveryError, SnapshotCandidate, UnusableSnapshot, load_candidate};
pub use shard::{Event, Shard, ShardConfig, ShardExit};
