//! The conformance suite of the I/O backends, with loopback sockets and files under the target directory.

#![allow(clippy::unit_arg, reason = "`Some(result.expect(..))` is clear and concise")]

/// Runs each function as a test on both backends.
macro_rules! conformance {
    ($($test:ident),+) => {$(
        mod $test {
            #[test]
            fn uring() {
                lockstep_local::skip_unless!(crate::has_io_uring());
                super::$test(lockstep_io::Backend::Uring);
            }

            #[test]
            fn epoll() {
                super::$test(lockstep_io::Backend::Epoll);
            }
        }
    )+};
}

mod barrier;
mod disk;
mod host;
mod kill;
mod log;
mod sockets;
mod storage;
mod threads;

use std::time::{Duration, Instant};

use lockstep_io::{Backend, Completion, Driver, RingConfig, probe};

/// Generous enough for a heavily loaded machine.
const TIMEOUT: Duration = Duration::from_secs(20);

fn has_io_uring() -> Result<(), probe::ProbeError> {
    probe::io_uring(1 << 20)
}

fn small_driver(backend: Backend) -> Box<dyn Driver> {
    backend.open(RingConfig { submission_entries: 8, completion_entries: 16 }).expect("create driver")
}

/// Runs the event loop until `handle` returns `Some`.
fn run_until<T>(driver: &dyn Driver, mut handle: impl FnMut(&dyn Driver, Completion<'_>) -> Option<T>) -> T {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        assert!(Instant::now() < deadline, "test timed out");
        driver.submit_and_wait(Some(Duration::from_millis(100))).expect("submit");
        for completion in driver.completions() {
            if let Some(value) = handle(driver, completion) {
                return value;
            }
        }
    }
}

/// Creates a temporary directory on a real disk.
fn directory() -> tempfile::TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory")
}
