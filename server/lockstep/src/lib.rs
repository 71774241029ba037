//! The `lockstep` binary. Each module imports only those before it: `http`, `backup`, `config`, `startup`,
//! `command`.
//!
//! The binary is built from a library, because Cargo starts to compile a library before its dependencies are
//! finished.

// `println!` and `eprintln!` panic on write errors. Use `print` and `print_stderr` instead.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod backup;
pub mod command;
#[cfg(target_os = "linux")]
mod config;
#[cfg(target_os = "linux")]
mod http;
#[cfg(target_os = "linux")]
mod startup;
