//! A running node: a data directory, two listeners and one thread per shard.
//!
//! This crate only moves bytes. All protocol decisions are made in crates that the simulator also runs.

#![cfg(target_os = "linux")]

pub mod acceptor;
mod config;
mod cpus;
mod descriptors;
pub mod dev;
mod directory;
mod directory_check;
mod error;
pub mod format;
mod level;
pub mod locations;
pub mod marker;
mod memory;
mod node;
pub mod old_data;
mod ports;
mod random;
mod report;
mod requirements;
mod resolver;
pub mod restore;
mod shard;
mod shard_count;
pub mod status;
mod tls;

pub use lockstep_io::IoMode;

pub use self::config::{NodeAddress, NodeConfig, Timing};
pub use self::cpus::{CpuError, ShardCpus, assign_cpus};
pub use self::descriptors::Descriptors;
pub use self::directory::{LockedDirectory, check_owner};
pub use self::error::NodeError;
pub use self::memory::MemoryDemand;
pub use self::node::{Node, StopHandle};
pub use self::ports::{Listeners, Ports, resolve_listen_address};
pub use self::random::random;
pub use self::report::BackupStats;
pub use self::requirements::{CONNECTIONS_MIN, NodeSize, check_host, host_requirements, raise_open_files};
pub use self::shard::ShardError;
pub use self::shard::handoff::StatusReport;
pub use self::shard_count::ShardCount;
pub use self::tls::start_reloading;
