//! Shared helpers for the process tests. Process management is in `lockstep-local`.
//!
//! Every wait must have a timeout.

pub(crate) mod dev;
pub(crate) mod filler;
pub(crate) mod http;
pub(crate) mod load;
pub(crate) mod log;
pub(crate) mod worker;

pub(crate) use lockstep_local::{WAIT_TIMEOUT, cluster, connection, directory, process, wait_until};

/// The program under test.
pub(crate) const PROGRAM: &str = env!("CARGO_BIN_EXE_lockstep");

/// Reads a numeric test parameter from the environment.
pub(crate) fn env_number(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{variable} must be a number, not {text:?}")))
}
