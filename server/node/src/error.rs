//! Why a node cannot start or has stopped.

use std::fmt::Display;
use std::net::SocketAddr;
use std::path::PathBuf;

use lockstep_io::probe;
use lockstep_wal::disk::DiskError;

use crate::cpus::CpuError;
use crate::shard::ShardError;

/// An error starting or running a node.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The binary contains the simulator's deliberate bugs.
    #[error("this build contains deliberate bugs for testing; rebuild it without the `mutants` feature")]
    MutantBuild,
    /// The host does not meet a requirement.
    #[error(transparent)]
    Host(#[from] probe::ProbeError),
    /// The shards cannot be pinned as configured.
    #[error("`shard_cpus`")]
    Cpus(#[from] CpuError),
    /// A TLS file is unusable.
    #[error("cannot load the TLS files")]
    Tls(#[from] lockstep_tls::Error),
    /// A plaintext listener would be reachable from the network.
    #[error(
        "refusing to listen on {0} without TLS; configure `[tls]` (see docs/ops/tls.md), or set \
         `insecure = true` if every host on the network is trusted"
    )]
    Insecure(SocketAddr),
    /// A listen address cannot be resolved.
    #[error(
        "cannot resolve listen address {address}; fix name resolution or set an IP address such as \
         0.0.0.0:7400 in `listen`"
    )]
    Unresolved {
        /// The configured address.
        address: String,
        /// The resolver's error.
        source: std::io::Error,
    },
    /// A listen address cannot be bound.
    #[error("cannot listen on {address}; {}", match source.kind() {
        std::io::ErrorKind::AddrNotAvailable => "not a local address: set one of this host's addresses, \
            or 0.0.0.0, in `listen`",
        _ => "choose another address or stop the process that is using it",
    })]
    Listen {
        /// The listen address.
        address: SocketAddr,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// The data directory is unusable until an operator intervenes.
    #[error("{path}: {reason}", path = path.display())]
    Unusable {
        /// Path of the data directory.
        path: PathBuf,
        /// The cause and suggested fix.
        reason: String,
    },
    /// The data directory is unavailable, possibly temporarily.
    #[error("{path}: {reason}", path = path.display())]
    Data {
        /// Path of the data directory.
        path: PathBuf,
        /// The cause and suggested fix.
        reason: String,
    },
    /// Another process, usually the running node, has locked the data directory.
    #[error("{}: {}", .0.display(), DiskError::Locked)]
    Locked(PathBuf),
    /// Spawning a thread or reading random bytes failed.
    #[error("{what}: {reason}")]
    Kernel {
        /// The operation that failed.
        what: &'static str,
        /// The system's error message.
        reason: String,
    },
    /// A shard failed.
    #[error(transparent)]
    Shard(#[from] ShardError),
}

impl NodeError {
    /// Returns a function that describes a failure of the operation `what`.
    pub fn kernel<E: Display>(what: &'static str) -> impl Fn(E) -> NodeError + Copy {
        move |error| NodeError::Kernel { what, reason: error.to_string() }
    }

    /// Returns whether a restart would fail the same way until an operator intervenes.
    pub fn is_permanent(&self) -> bool {
        match self {
            NodeError::MutantBuild
            | NodeError::Tls(_)
            | NodeError::Insecure(_)
            | NodeError::Host(_)
            | NodeError::Cpus(_)
            | NodeError::Unusable { .. } => true,
            NodeError::Shard(error) => error.is_permanent(),
            NodeError::Unresolved { .. }
            | NodeError::Listen { .. }
            | NodeError::Data { .. }
            | NodeError::Locked(_)
            | NodeError::Kernel { .. } => false,
        }
    }
}
