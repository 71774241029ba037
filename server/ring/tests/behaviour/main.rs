//! Integration tests against the real kernel, with loopback sockets and files under the target directory.

#![allow(clippy::unit_arg, reason = "`Some(result.expect(..))` is clear and concise")]

mod disk;
mod host;
mod kill;
mod log;
mod sockets;
mod storage;
mod threads;

use std::time::{Duration, Instant};

use lockstep_ring::{Completion, Ring, RingConfig};

/// Generous enough for a heavily loaded machine.
const TIMEOUT: Duration = Duration::from_secs(20);

fn small_ring() -> Ring {
    Ring::new(RingConfig { submission_entries: 8, completion_entries: 16, registered_files: 4 })
        .expect("create ring")
}

/// Runs the event loop until `handle` returns `Some`.
fn run_until<T>(ring: &Ring, mut handle: impl FnMut(&Ring, Completion<'_>) -> Option<T>) -> T {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        assert!(Instant::now() < deadline, "test timed out");
        ring.submit_and_wait(Some(Duration::from_millis(100))).expect("submit");
        for completion in ring.completions() {
            if let Some(value) = handle(ring, completion) {
                return value;
            }
        }
    }
}

/// Creates a temporary directory on a real disk.
fn directory() -> tempfile::TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory")
}
