//! Shared helpers for the process tests. Process management is in `lockstep-local`.
//!
//! Every wait must have a timeout.

pub(crate) mod backups;
pub(crate) mod cli;
pub(crate) mod dev;
#[allow(dead_code, reason = "each test target uses a part")]
pub(crate) mod disaster;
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
use std::time::{Duration, Instant};

use lockstep_local::latency::checks_latency;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

pub(crate) use lockstep_local::{WAIT_TIMEOUT, cluster, connection, directory, process};

/// The program under test.
pub(crate) const PROGRAM: &str = env!("CARGO_BIN_EXE_lockstep");

pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime").block_on(future)
}

/// Like [`lockstep_local::wait_until`], but pauses in proportion to the duration of a failed poll. Many polls
/// start a process, and would otherwise take the CPU from the nodes that they wait for.
#[track_caller]
pub(crate) fn wait_until<T>(condition: &str, timeout: Duration, mut poll: impl FnMut() -> Option<T>) -> T {
    const PAUSE_MAX: Duration = Duration::from_millis(300);
    lockstep_local::wait_until(condition, timeout, || {
        let start = Instant::now();
        let found = poll();
        if found.is_none() {
            std::thread::sleep(PAUSE_MAX.min(4 * start.elapsed()));
        }
        found
    })
}

/// Returns a TTL in seconds that a holder must survive, and whose expiry the test then waits for. It is
/// `tight` if latency is checked, and otherwise long enough for a busy machine.
pub(crate) fn short_ttl_s(tight: u32) -> u32 {
    if checks_latency() { tight } else { tight.max(5) }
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
