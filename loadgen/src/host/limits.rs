//! Checks the host's resource limits and io_uring support before a run starts.

use anyhow::{Context, bail};
use glommio::{LocalExecutorBuilder, Placement};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// File I/O buffer memory per executor. This is glommio's minimum, since no files are read.
pub(crate) const IO_MEMORY_BYTES: usize = 64 * 1024;
/// io_uring queue depth per executor.
pub(crate) const RING_DEPTH: usize = 512;
/// File descriptors for an executor's rings and eventfds, with headroom.
const FILES_PER_EXECUTOR: u64 = 32;
/// File descriptors that the process always needs, with headroom.
const PROCESS_FILES: u64 = 32;
/// File descriptors that a node needs besides client connections, with headroom. Local nodes inherit this
/// process's limit.
const NODE_FILES: u64 = 320;

/// Checks for io_uring up front, because glommio panics without it.
///
/// # Errors
///
/// Fails with the reason why io_uring is unusable.
pub fn require_io_uring() -> anyhow::Result<()> {
    lockstep_io::probe::io_uring(512 * 1024).context(
        "the load generator needs io_uring (the server does not); run it on a host that allows io_uring",
    )
}

/// Raises the open-file limit if needed, and checks that an executor can start.
pub(crate) fn prepare(executors: u64, connections: u64) -> anyhow::Result<()> {
    require_io_uring()?;
    let limit = getrlimit(Resource::Nofile);
    if let Some(required) = required_file_limit(executors, connections, limit.current) {
        if limit.maximum.is_some_and(|maximum| maximum < required) {
            bail!(
                "{connections} connections need {required} open files, but the limit is {}; raise it \
                 (`ulimit -Hn {required}`) or use fewer, with a lower --clients or, without HTTP, \
                 a higher --sessions-per-connection",
                limit.maximum.unwrap_or(u64::MAX)
            );
        }
        let raised = Rlimit { current: Some(required), maximum: limit.maximum };
        setrlimit(Resource::Nofile, raised)
            .with_context(|| format!("failed to raise the open-file limit to {required}"))?;
    }
    // Probe with a throwaway executor: a failure in a pool thread would surface only after the others have
    // started.
    let probe = LocalExecutorBuilder::new(Placement::Unbound);
    if let Err(error) = probe.io_memory(IO_MEMORY_BYTES).ring_depth(RING_DEPTH).make() {
        bail!(executor_error(&error.to_string(), getrlimit(Resource::Memlock).current));
    }
    Ok(())
}

/// Returns the number of connections that fit within an open-file limit.
pub(crate) fn connections_max(executors: u64, files: u64) -> u64 {
    let reserved = PROCESS_FILES + executors * FILES_PER_EXECUTOR;
    // If the limit is too low for any node, the nodes must be running elsewhere.
    files.saturating_sub(if files > NODE_FILES { NODE_FILES.max(reserved) } else { reserved })
}

/// Returns the required open-file limit if `limit` is too low.
fn required_file_limit(executors: u64, connections: u64, limit: Option<u64>) -> Option<u64> {
    let required = PROCESS_FILES + executors * FILES_PER_EXECUTOR + connections;
    limit.filter(|limit| *limit < required).map(|_| required)
}

pub(crate) fn executor_error(error: &str, memlock_bytes: Option<u64>) -> String {
    let memlock = memlock_bytes.map_or("unlimited".to_owned(), |bytes| format!("{} KiB", bytes / 1024));
    format!(
        "failed to start an executor: {error}. Each executor needs io_uring (Linux 5.8 or later, not \
         blocked by kernel.io_uring_disabled or seccomp) and at least 512 KiB of locked memory \
         (`ulimit -l`, now {memlock})"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn low_open_file_limit_is_detected() {
        assert_eq!(required_file_limit(2, 1_000, Some(1_096)), None);
        assert_eq!(required_file_limit(2, 1_001, Some(1_096)), Some(1_097));
        assert_eq!(required_file_limit(2, 1_000_000, None), None, "no limit");
    }

    #[test]
    fn executor_error_names_current_and_required_limit() {
        let message = executor_error("too low", Some(64 * 1024));
        assert!(message.contains("512 KiB") && message.contains("now 64 KiB"), "{message}");
    }
}
