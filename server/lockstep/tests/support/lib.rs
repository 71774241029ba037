//! Shared helpers for the process tests. Process management is in `lockstep-local`.
//!
//! Every wait must have a timeout.

pub(crate) mod backups;
pub(crate) mod cli;
pub(crate) mod dev;
pub(crate) mod filler;
#[allow(dead_code, reason = "each test target uses a part")]
pub(crate) mod groups;
pub(crate) mod http;
pub(crate) mod load;
pub(crate) mod log;
pub(crate) mod nodes;
pub(crate) mod session;
pub(crate) mod tls;
pub(crate) mod worker;

use std::sync::{Mutex, MutexGuard, PoisonError};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

pub(crate) use lockstep_local::{WAIT_TIMEOUT, cluster, connection, directory, process, wait_until};

/// The program under test.
pub(crate) const PROGRAM: &str = env!("CARGO_BIN_EXE_lockstep");

pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime").block_on(future)
}

/// Reads a numeric test parameter from the environment.
pub(crate) fn env_number(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{variable} must be a number, not {text:?}")))
}

/// Lets one test at a time open up to 1,500 connections. Reports a skip if the hard limit is too low.
pub(crate) fn reserve_files() -> Option<MutexGuard<'static, ()>> {
    static RESERVED: Mutex<()> = Mutex::new(());
    let maximum = getrlimit(Resource::Nofile).maximum;
    if maximum.is_some_and(|hard| hard < 4_096) {
        lockstep_local::skip("the open file limit is below 4,096");
        return None;
    }
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).expect("the soft limit can be raised");
    Some(RESERVED.lock().unwrap_or_else(PoisonError::into_inner))
}
