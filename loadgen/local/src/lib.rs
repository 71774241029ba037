//! A local cluster of real `lockstep serve` processes, for tests and benchmarks.
//!
//! Only processes started by this crate are killed, by pid, at the latest when their handle is dropped. Most
//! failures panic; unwinding then kills the nodes and prints their stderr.

pub mod cleanup;
pub mod cluster;
pub mod connection;
pub mod latency;
pub mod process;
mod proxy;
pub mod summary;
mod tls;

use std::fmt::Display;
use std::io::Write;
use std::path::PathBuf;
use std::process::Command;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use tempfile::TempDir;

pub use latency::WAIT_TIMEOUT;

/// Calls `poll` until it returns `Some`.
///
/// # Panics
/// Panics on timeout.
#[track_caller]
pub fn wait_until<T>(condition: &str, timeout: Duration, mut poll: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + timeout;
    loop {
        if let Some(found) = poll() {
            return found;
        }
        assert!(Instant::now() < deadline, "timed out after {timeout:?} waiting for: {condition}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Reports that the current test cannot run on this host.
///
/// # Panics
/// Panics instead if `LOCKSTEP_NO_SKIP` is set, as it is in CI.
pub fn skip(reason: impl Display) {
    assert!(std::env::var_os("LOCKSTEP_NO_SKIP").is_none(), "LOCKSTEP_NO_SKIP is set: {reason}");
    let line = format!("SKIPPED {}: {reason}\n", std::thread::current().name().unwrap_or("test"));
    // Unlike `eprintln!`, this bypasses the test harness's output capture.
    let _ = std::io::stderr().write_all(line.as_bytes());
}

/// Calls [`skip`] and returns from the test if a prerequisite, such as io_uring, is `Err`.
#[macro_export]
macro_rules! skip_unless {
    ($prerequisite:expr) => {
        if let Err(reason) = $prerequisite {
            return $crate::skip(reason);
        }
    };
}

static PROGRAM_OVERRIDE: OnceLock<PathBuf> = OnceLock::new();

/// Overrides the path that [`program`] returns. Only the first call has an effect.
pub fn use_program(path: PathBuf) {
    PROGRAM_OVERRIDE.get_or_init(|| path);
}

/// Returns the path of the `lockstep` binary. Looks next to the current executable and, for Cargo's test
/// binaries, one directory up.
///
/// # Panics
/// Panics if the binary has not been built.
pub fn program() -> PathBuf {
    if let Some(path) = PROGRAM_OVERRIDE.get() {
        return path.clone();
    }
    find_program().expect("`lockstep` not found next to this executable; run `cargo build` first")
}

/// Searches for the `lockstep` binary. Returns `None` if it has not been built.
///
/// # Panics
/// Panics if the path of the current executable is unavailable.
pub fn find_program() -> Option<PathBuf> {
    let current_exe = std::env::current_exe().expect("failed to locate the current executable");
    let mut candidates = current_exe.ancestors().skip(1).take(2).map(|directory| directory.join("lockstep"));
    candidates.find(|path| path.is_file())
}

/// Returns a command that runs Cargo, without the package variables that `cargo run` set for this process.
///
/// The build script of `ring` tracks those variables, so they would recompile it and all its dependents.
pub fn cargo() -> Command {
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            command.env_remove(&name);
        }
    }
    command
}

/// Creates a temporary directory next to the binary, so that it is on a real disk.
///
/// # Panics
/// Panics if the directory cannot be created.
pub fn directory() -> TempDir {
    let parent = program().parent().expect("the binary has a parent directory").to_owned();
    tempfile::Builder::new().prefix("cluster-").tempdir_in(parent).expect("create directory")
}
