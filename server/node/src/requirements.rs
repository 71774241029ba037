//! What a node needs from its host.

use std::path::Path;

use lockstep_io::probe::{self, Requirements};
use lockstep_io::{Backend, IoMode};
use lockstep_wire::Placement;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::descriptors::Descriptors;
use crate::error::NodeError;
use crate::shard::{CLIENT_BUFFERS, PEER_BUFFERS, RING};

/// The open file limit below which a node does not start.
const OPEN_FILES_MIN: u64 = 768;
/// Cap on the open file limit, which is often set to billions to mean unlimited.
const OPEN_FILES_MAX: u64 = 1_000_000;
/// Minimum number of connections that the open file limit should allow.
pub const CONNECTIONS_MIN: u32 = 512;

/// The properties of a node that determine its requirements.
#[derive(Clone, Copy, Debug)]
pub struct NodeSize {
    /// Its cells and shards.
    pub placement: Placement,
    /// Whether it runs an embedded proxy.
    pub has_proxy: bool,
}

/// The number of equal parts of the open file limit: one for the node, and one for an embedded proxy.
pub(crate) fn open_file_shares(has_proxy: bool) -> u64 {
    if has_proxy { 2 } else { 1 }
}

/// Returns the host requirements of a node with `connections` clients, or [`CONNECTIONS_MIN`] if that is more.
pub fn host_requirements(directory: &Path, io: IoMode, size: NodeSize, connections: u32) -> Requirements {
    let own_files = Descriptors::limit_for(connections.max(CONNECTIONS_MIN) as usize, size.placement);
    Requirements {
        directory: directory.to_owned(),
        io,
        rings: size.placement.shards.into(),
        ring: RING,
        buffer_groups: vec![CLIENT_BUFFERS, PEER_BUFFERS],
        open_files: own_files as u64 * open_file_shares(size.has_proxy),
    }
}

/// Checks that the host can run a node, logs any warnings, and returns the backend to use.
///
/// # Errors
///
/// Fails if the host does not meet a requirement. An open file limit of at least 768 only causes a warning.
pub fn check_host(data: &Path, io: IoMode, size: NodeSize) -> Result<Backend, NodeError> {
    let mut requirements = host_requirements(data, io, size, CONNECTIONS_MIN);
    let open_files = raise_open_files();
    if (OPEN_FILES_MIN..requirements.open_files).contains(&open_files) {
        tracing::warn!(
            "the open file limit ({open_files}) is too low for this node's files, its peer links and \
             {CONNECTIONS_MIN} clients; raise it to at least {}",
            requirements.open_files
        );
        requirements.open_files = open_files;
    }
    let (backend, warnings) = probe::require(&requirements)?;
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
