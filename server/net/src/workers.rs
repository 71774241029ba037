//! The threads that compute a port's TLS handshakes.

use std::io;

use tokio::runtime::{Builder, Runtime};

/// Leaves a handshake thread about a tenth of a contended core, so that a saturated server still admits
/// clients.
const NICE_INCREMENT: i32 = 10;

/// One thread for each CPU that the process may use, limited by its cgroup's quota.
pub fn count() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// Starts [`count`] threads, at a lower priority than the calling thread.
///
/// # Errors
///
/// Fails if the runtime cannot be created.
pub fn start() -> io::Result<Runtime> {
    Builder::new_multi_thread()
        .worker_threads(count())
        .thread_name("handshakes")
        .on_thread_start(lower_priority)
        .enable_all()
        .build()
}

fn lower_priority() {
    // Elsewhere, the nice value belongs to the whole process.
    if cfg!(target_os = "linux")
        && let Err(error) = rustix::process::nice(NICE_INCREMENT)
    {
        tracing::warn!(%error, "cannot lower the priority of TLS handshakes; \
            allow getpriority and setpriority");
    }
}
