//! A sans-io shard: its cells, their shared log, and client and peer connections (`docs/design/shard.md`).
//!
//! The shard consumes events and performs I/O through a [`Host`], which is io_uring or epoll in the server
//! and a simulated machine in the simulator. The simulator therefore tests the production code.

mod barrier;
mod budget;
mod caches;
mod cells;
mod config;
mod connections;
mod disk_latency;
mod effects;
mod exchange;
mod forwarding;
mod hello;
mod host;
mod level;
mod lifecycle;
mod link;
mod listener;
mod log;
mod metrics;
mod peers;
mod recovery;
mod schedule;
mod shard;
mod stream;
mod tenants;
#[cfg(test)]
mod tests;
mod trunks;

pub use budget::ClientBudget;
pub use config::ShardConfig;
pub use host::{DialTarget, Disk, Event, Host, LogEvent, Network, Observer, ReadMode, Remote, ShardExit};
pub use level::{UnsupportedLevel, find_unsupported_level};
pub use listener::peer_connections_max;
pub use metrics::{
    CallMetrics, CellMetrics, CellStatus, MemberStatus, RequestMetrics, ShardMetrics, ShardStatus,
};
pub use recovery::{Recovery, ShardRecoveryError, SnapshotCandidate, UnusableSnapshot, load_candidate};
pub use shard::Shard;
