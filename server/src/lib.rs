//! The Lockstep server: threads and I/O around the sans-io core.
//!
//! This crate only moves bytes. All protocol decisions are made in crates that the simulator also runs.

#![cfg(target_os = "linux")]

mod acceptor;
pub mod backup;
pub mod config;
pub mod control;
mod descriptors;
pub mod dev;
pub mod format;
mod level;
pub mod node;
pub mod origin;
pub mod proxy;
mod report;
mod resolver;
pub mod restore;
mod shard;
mod tls;
pub mod unattended;

pub use config::ConfigError;
pub use lockstep_ring::{Backend, IoMode};
pub use node::{
    LockedDirectory, Node, NodeAddress, NodeConfig, NodeError, Ports, StopHandle, Timing,
    resolve_listen_address,
};
pub use shard::ShardError;
