//! The Lockstep server: threads and I/O around the sans-io core.
//!
//! This crate only moves bytes. All protocol decisions are made in crates that the simulator also runs.

// `println!` and `eprintln!` panic on write errors. Use `print` and `print_stderr` instead.
#![warn(clippy::print_stdout, clippy::print_stderr)]

pub mod backup;
pub mod command;
#[cfg(target_os = "linux")]
pub mod config;
#[cfg(target_os = "linux")]
pub mod http;
#[cfg(target_os = "linux")]
pub mod node;
#[cfg(target_os = "linux")]
pub mod startup;
