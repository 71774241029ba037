//! The Lockstep server: threads and I/O around the sans-io core.
//!
//! This crate only moves bytes. All protocol decisions are made in crates that the simulator also runs.

#![cfg(target_os = "linux")]

pub mod backup;
pub mod config;
pub mod http;
pub mod node;
pub mod startup;
