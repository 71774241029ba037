//! What a node needs from its host.

use std::path::Path;

use lockstep_io::probe::{self, Requirements};
use lockstep_io::{Backend, IoMode};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::error::NodeError;
use crate::shard::{CLIENT_BUFFERS, PEER_BUFFERS, RING};

/// File descriptors that a small node needs besides its clients. See [`crate::Descriptors`].
const RESERVED_FILES: u64 = 256;
/// Cap on the open file limit, which is often set to billions to mean unlimited.
const OPEN_FILES_MAX: u64 = 1_000_000;
/// Minimum number of connections that the open file limit must allow.
pub const CONNECTIONS_MIN: u64 = 512;

/// Returns the host requirements for the given number of rings (one per shard) and connections.
pub fn host_requirements(directory: &Path, io: IoMode, rings: u32, connections: u64) -> Requirements {
    Requirements {
        directory: directory.to_owned(),
        io,
        rings,
        ring: RING,
        buffer_groups: vec![CLIENT_BUFFERS, PEER_BUFFERS],
        open_files: RESERVED_FILES + connections,
    }
}

/// Checks that the host can run this many shards, logs any warnings, and returns the backend to use.
///
/// # Errors
///
/// Fails if the host does not meet a requirement.
pub fn check_host(data: &Path, io: IoMode, shards: u16) -> Result<Backend, NodeError> {
    let (backend, warnings) = probe::require(&host_requirements(data, io, shards.into(), CONNECTIONS_MIN))?;
    for warning in warnings {
        tracing::warn!("{warning}");
    }
    Ok(backend)
}

/// Raises the open file limit to the hard limit and returns it.
pub fn raise_open_files() -> u64 {
    let limit = getrlimit(Resource::Nofile);
    // The soft limit only exists to protect programs that use `select`. A failure is harmless, because the
    // limit is read back.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
    getrlimit(Resource::Nofile).current.unwrap_or(OPEN_FILES_MAX).min(OPEN_FILES_MAX)
}
