//! A node: a data directory, two listeners and one thread per shard.
//!
//! A node binds both ports or neither. It runs only on a directory that was formatted for it and that it has
//! locked exclusively.

pub(crate) mod acceptor;
pub(crate) mod descriptors;
pub mod dev;
pub mod format;
mod level;
pub(crate) mod marker;
pub(crate) mod report;
mod resolver;
pub mod restore;
pub(crate) mod shard;
pub(crate) mod status;
pub(crate) mod tls;

use std::net::{SocketAddr, ToSocketAddrs};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use lockstep_core::hello::{Identity, shard_of};
use lockstep_core::table::Limits;
use lockstep_core::{APPLY_PER_ITERATION, CACHE_BYTES_MAX, CellConfig, Member, SNAPSHOT_SLICE_BYTES, Span};
use lockstep_ring::Backend;
pub use lockstep_ring::IoMode;
use lockstep_ring::net::{self, SocketOptions};
use lockstep_ring::probe::{self, Requirements};
use lockstep_ring::storage::DataDirectory;
use lockstep_shard::find_unsupported_level;
use lockstep_tls::ServerTls;
use lockstep_wal::disk::{DiskError, FileName, Storage as _, StorageRead as _};
use lockstep_wal::layout::BLOCK_BYTES;
use lockstep_wal::{RECOMMENDED_SEGMENTS, RecoveryError, Superblock};
use lockstep_wire::{BootstrapId, CellId, ClusterId, Epoch, NodeId, hello};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use self::acceptor::Ingress;
use self::descriptors::Descriptors;
use self::resolver::Resolver;
use self::shard::handoff::{Mailbox, Mailboxes};
use self::shard::{CLIENT_BUFFERS, Listeners, PEER_BUFFERS, RING, ShardError, ShardPlan};
use self::status::StatusHandle;
use self::tls::Tls;

/// Listen backlog.
const BACKLOG: u32 = 4_096;
/// How long a client may leave pending data unread before the kernel closes its connection.
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(60);
/// Receive and send buffer sizes of client sockets. Autotuning would let each client pin several MiB of kernel
/// memory, and queue that much input ahead of a session expiry.
const CLIENT_SOCKET_BUFFER_BYTES: (usize, usize) = (64 * 1024, 128 * 1024);
/// File descriptors that a small node needs besides its clients. See [`Descriptors`].
const RESERVED_FILES: u64 = 256;
/// Cap on the open file limit, which is often set to billions to mean unlimited.
const OPEN_FILES_MAX: u64 = 1_000_000;
/// Minimum number of connections that the open file limit must allow.
pub const CONNECTIONS_MIN: u64 = 512;

/// Raft timing parameters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// Leader heartbeat interval.
    pub heartbeat_ms: u64,
    /// Minimum election timeout.
    pub election_ms_min: u64,
    /// Maximum election timeout.
    pub election_ms_max: u64,
    /// Interval between ReadIndex rounds that carry only keep-alives.
    pub read_index_interval_ms: u64,
    /// How long a cell's preferred leader must be healthy before leadership is transferred to it. 0 disables
    /// rebalancing.
    pub rebalance_delay_ms: u64,
}

impl Timing {
    /// Returns the parameters that are sent to peers in Hello.
    fn to_wire(self) -> hello::Timing {
        let ms = |ms: u64| u32::try_from(ms).unwrap_or(u32::MAX);
        hello::Timing {
            heartbeat_ms: ms(self.heartbeat_ms),
            election_ms_min: ms(self.election_ms_min),
            election_ms_max: ms(self.election_ms_max),
        }
    }
}

impl Default for Timing {
    fn default() -> Timing {
        Timing {
            heartbeat_ms: 50,
            election_ms_min: 500,
            election_ms_max: 1_000,
            read_index_interval_ms: 3,
            rebalance_delay_ms: 30_000,
        }
    }
}

/// A node's advertised addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeAddress {
    /// Node id.
    pub node: NodeId,
    /// Client address, as `host:port`.
    pub client: String,
    /// Peer address, as `host:port`. Host names are re-resolved periodically.
    pub peer: String,
}

/// A node's startup configuration.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// Path of the formatted data directory.
    pub data: PathBuf,
    /// Node id. Must match the data directory.
    pub node: NodeId,
    /// The initial members, or the peers to contact when joining. Sorted by id, and includes this node.
    pub nodes: Vec<NodeAddress>,
    /// Whether the node waits to be added to an existing cluster instead of bootstrapping.
    pub is_joining: bool,
    /// Whether to leave half of the open file limit to an embedded proxy.
    pub has_proxy: bool,
    /// Principals that administer the cluster regardless of its policy.
    pub admins: Vec<lockstep_core::NodeAdmin>,
    /// Memory quota of each cell's replicated state.
    pub state_bytes_max: usize,
    /// Raft timing parameters.
    pub timing: Timing,
}

/// An error starting or running a node.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The binary contains the simulator's deliberate bugs.
    #[error("this build contains deliberate bugs for testing; rebuild it without the `mutants` feature")]
    MutantBuild,
    /// The host does not meet a requirement.
    #[error(transparent)]
    Host(#[from] probe::ProbeError),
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
        std::io::ErrorKind::AddrNotAvailable => "not a local address: set one of this host's addresses, or 0.0.0.0, in `listen`",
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
    /// Returns whether a restart would fail the same way until an operator intervenes.
    pub fn is_permanent(&self) -> bool {
        match self {
            NodeError::MutantBuild
            | NodeError::Tls(_)
            | NodeError::Insecure(_)
            | NodeError::Host(_)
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

/// Resolves a `host:port` listen address.
///
/// # Errors
///
/// Fails if the name does not resolve to any address.
pub fn resolve_listen_address(address: &str) -> Result<SocketAddr, NodeError> {
    let found = address.to_socket_addrs().and_then(|mut found| {
        found.next().ok_or_else(|| std::io::Error::new(std::io::ErrorKind::NotFound, "no addresses found"))
    });
    found.map_err(|source| NodeError::Unresolved { address: address.to_owned(), source })
}

/// A node's client and peer listeners, bound before it starts.
#[derive(Debug)]
pub struct Ports {
    pub(crate) listeners: Listeners,
    /// The bound client address.
    pub client: SocketAddr,
    /// The bound peer address.
    pub peer: SocketAddr,
}

impl Ports {
    /// Binds both listeners.
    ///
    /// # Errors
    ///
    /// Fails if either address cannot be bound, in which case neither stays bound.
    pub fn bind(client: SocketAddr, peer: SocketAddr) -> Result<Ports, NodeError> {
        let listen = |address, buffer_bytes| {
            let options = SocketOptions {
                user_timeout: Some(TCP_USER_TIMEOUT),
                buffer_bytes,
                ..SocketOptions::default()
            };
            let listener = net::listen(address, BACKLOG, &options);
            let bound = listener.and_then(|fd| net::local_address(&fd).map(|address| (fd, address)));
            bound.map_err(|source| NodeError::Listen { address, source })
        };
        let (client_fd, client) = listen(client, Some(CLIENT_SOCKET_BUFFER_BYTES))?;
        let (peer_fd, peer) = listen(peer, None)?;
        Ok(Ports { listeners: Listeners { client: client_fd, peer: peer_fd }, client, peer })
    }
}

/// A handle for stopping a node from any thread.
#[derive(Clone, Debug)]
pub struct StopHandle {
    mailboxes: Mailboxes,
    stop: Arc<AtomicBool>,
}

impl StopHandle {
    /// Requests a graceful shutdown: each shard transfers its leaderships, then exits.
    pub fn stop(&self) {
        self.stop.store(true, Ordering::Release);
        for mailbox in self.mailboxes.iter() {
            mailbox.wake();
        }
    }
}

/// A running node.
#[derive(Debug)]
pub struct Node {
    backend: Backend,
    cluster: ClusterId,
    node: NodeId,
    pub(crate) ingress: Arc<Ingress>,
    stop_handle: StopHandle,
    shards: Vec<JoinHandle<()>>,
    exits: mpsc::Receiver<Result<(), ShardError>>,
    /// Holds the directory lock for the node's lifetime.
    _directory: DataDirectory,
}

impl Node {
    /// Starts all shards, and returns once each has recovered its WAL and is serving. [`check_host`] selects
    /// the `backend`.
    ///
    /// # Errors
    ///
    /// Fails if a thread cannot be spawned or a shard fails to recover.
    /// Always fails in a build with the `mutants` feature.
    pub fn start(
        config: NodeConfig,
        locked: LockedDirectory,
        ports: Ports,
        tls: Option<ServerTls>,
        backend: Backend,
    ) -> Result<Node, NodeError> {
        if lockstep_wire::mutant::ENABLED {
            return Err(NodeError::MutantBuild);
        }
        let open_files = raise_open_files() / if config.has_proxy { 2 } else { 1 };
        let LockedDirectory { directory, superblock } = locked;
        level::mark_used(&config.data)
            .and_then(|()| marker::unmark(&config.data))
            .map_err(|error| NodeError::Data { path: config.data.clone(), reason: error.to_string() })?;
        let mailboxes: Mailboxes = Arc::new((0..superblock.shards).map(|_| Mailbox::default()).collect());
        let stop = Arc::new(AtomicBool::new(false));
        let removed = Arc::new(AtomicU16::new(0));
        let own = config.nodes.iter().find(|other| other.node == config.node);
        let peer_address = own.map_or_else(String::new, |own| own.peer.clone());
        let resolver = Resolver::start()?;
        let (exit_sender, exits) = mpsc::channel();
        let (ready, is_ready) = mpsc::channel();
        let mut listeners = Some(ports.listeners);
        let mut shards = Vec::new();
        let tls =
            tls.map(|files| Tls::start(files, Arc::clone(&mailboxes))).transpose().map_err(|error| {
                NodeError::Kernel { what: "cannot spawn the TLS threads", reason: error.to_string() }
            })?;
        let open_files = usize::try_from(open_files).expect("the limit is capped");
        let descriptors = Descriptors::divide(open_files, superblock.shards, superblock.cells);
        let ingress = Ingress::new(config.node, Arc::clone(&mailboxes), tls, descriptors);
        for shard in 0..superblock.shards {
            let plan = ShardPlan {
                backend,
                shard,
                identity: Identity {
                    cluster: superblock.cluster,
                    node: superblock.node,
                    incarnation: superblock.incarnation,
                    cells: superblock.cells,
                    shards: superblock.shards,
                    timing: config.timing.to_wire(),
                },
                data: config.data.clone(),
                superblock,
                salt: random()?,
                cells: cell_configs(&config, &superblock, shard, backend)?,
                peer_address: peer_address.clone(),
                resolver: resolver.clone(),
                listeners: listeners.take(),
                ingress: Arc::clone(&ingress),
                stop: Arc::clone(&stop),
                removed: Arc::clone(&removed),
                connections_max: descriptors.clients / usize::from(superblock.shards),
                origin: Instant::now(),
            };
            let (exit_sender, ready) = (exit_sender.clone(), ready.clone());
            let thread = std::thread::Builder::new()
                .name(format!("shard-{}.{shard}", config.node))
                .spawn(move || {
                    // The receivers may be gone if another shard has failed.
                    let outcome = catch_shard_panic(shard, || {
                        shard::run(plan, move || ready.send(()).unwrap_or_default())
                    });
                    exit_sender.send(outcome).unwrap_or_default();
                })
                .map_err(|error| NodeError::Kernel {
                    what: "cannot spawn a shard thread",
                    reason: error.to_string(),
                })?;
            shards.push(thread);
        }
        drop((exit_sender, ready));
        let stop_handle = StopHandle { mailboxes, stop };
        let node = Node {
            backend,
            cluster: superblock.cluster,
            node: config.node,
            ingress,
            stop_handle,
            shards,
            exits,
            _directory: directory,
        };
        for _ in 0..superblock.shards {
            // A shard that fails to start drops its `ready` sender and reports an error.
            if is_ready.recv().is_err() {
                return Err(node.wait().err().unwrap_or(NodeError::Kernel {
                    what: "a shard exited during startup",
                    reason: "shutdown was requested".to_owned(),
                }));
            }
        }
        Ok(node)
    }

    /// Returns a handle for stopping this node.
    pub fn stop_handle(&self) -> StopHandle {
        self.stop_handle.clone()
    }

    /// Returns a handle for querying shard status.
    pub fn status_handle(&self) -> StatusHandle {
        StatusHandle::new(self.cluster, self.node, self.backend, Arc::clone(&self.ingress))
    }

    /// Waits for all shards to exit. If one fails, the others are stopped.
    ///
    /// # Errors
    ///
    /// Returns the first shard failure.
    pub fn wait(self) -> Result<(), NodeError> {
        let mut outcome = Ok(());
        for _ in 0..self.shards.len() {
            match self.exits.recv() {
                Ok(Ok(())) => {}
                Ok(Err(error)) => {
                    outcome = outcome.and(Err(error.into()));
                    self.stop_handle.stop();
                }
                Err(mpsc::RecvError) => unreachable!("every shard reports its result"),
            }
        }
        for shard in self.shards {
            drop(shard.join());
        }
        outcome
    }
}

/// Converts a shard panic into an error, so that the whole node stops instead of serving only some cells.
fn catch_shard_panic(shard: u16, run: impl FnOnce() -> Result<(), ShardError>) -> Result<(), ShardError> {
    // Unwind safety: the shard's state is never used after a panic.
    catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|_| {
        Err(ShardError::Failed(format!("shard {shard} panicked; this is a bug, see the message above")))
    })
}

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
pub(crate) fn raise_open_files() -> u64 {
    let limit = getrlimit(Resource::Nofile);
    // The soft limit only exists to protect programs that use `select`. A failure is harmless, because the
    // limit is read back.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
    getrlimit(Resource::Nofile).current.unwrap_or(OPEN_FILES_MAX).min(OPEN_FILES_MAX)
}

/// A data directory that this process has locked exclusively.
#[derive(Debug)]
pub struct LockedDirectory {
    directory: DataDirectory,
    superblock: Superblock,
}

impl LockedDirectory {
    /// The shard count that the directory was formatted with.
    pub fn shards(&self) -> u16 {
        self.superblock.shards
    }

    /// The cluster that the directory belongs to.
    pub fn cluster(&self) -> lockstep_wire::ClusterId {
        self.superblock.cluster
    }

    /// Opens and locks the data directory of `node`.
    ///
    /// # Errors
    ///
    /// Fails if the directory is missing, unformatted, corrupt or in use, belongs to another node, or needs
    /// a newer version.
    pub fn open(data: &Path, node: NodeId) -> Result<LockedDirectory, NodeError> {
        let data_error = |reason: String| NodeError::Data { path: data.to_owned(), reason };
        let mut directory = DataDirectory::open(data).map_err(|error| match error.kind() {
            std::io::ErrorKind::NotFound => {
                data_error("directory does not exist; mount its disk or run `lockstep format`".to_owned())
            }
            _ => data_error(error.to_string()),
        })?;
        let unusable = |reason: String| NodeError::Unusable { path: data.to_owned(), reason };
        let classify = |error: RecoveryError| match error {
            RecoveryError::Disk { error: DiskError::Locked, .. } => NodeError::Locked(data.to_owned()),
            // Possibly transient: the disk may be mounted or recover.
            RecoveryError::NotFormatted | RecoveryError::Disk { .. } => data_error(error.to_string()),
            _ => unusable(error.to_string()),
        };
        let superblock = lockstep_wal::lock_directory(&mut directory).map_err(classify)?;
        check_owner(data, &superblock, node)?;
        if level::was_used_by_newer(data).map_err(|error| data_error(error.to_string()))?
            && let Some(unsupported) =
                find_unsupported_level(&mut directory, &superblock, level::supported()).map_err(classify)?
        {
            return Err(unusable(unsupported.to_string()));
        }
        let corrupt = Superblock::damaged_copy(&mut directory).map_err(classify)?;
        if let Some(copy) = corrupt {
            let file = data.join(FileName::Superblock.to_string());
            tracing::warn!("{}", corrupt_superblock_warning(&file, copy));
        }
        if let Some(warning) = low_space_warning(&mut directory, &superblock) {
            tracing::warn!("{warning}");
        }
        Ok(LockedDirectory { directory, superblock })
    }
}

/// Checks that a directory was formatted for `node`.
///
/// # Errors
///
/// Fails if it belongs to another node.
pub fn check_owner(data: &Path, superblock: &Superblock, node: NodeId) -> Result<(), NodeError> {
    if superblock.node == node {
        return Ok(());
    }
    let reason = format!(
        "directory belongs to node {}, but the configuration specifies node {node}; correct `data` or `node`",
        superblock.node
    );
    Err(NodeError::Unusable { path: data.to_owned(), reason })
}

/// Returns a warning if the file system is smaller than recommended for the WAL.
pub fn low_space_warning(directory: &mut DataDirectory, superblock: &Superblock) -> Option<String> {
    let used: u64 = directory.list().ok()?.iter().map(|(_, bytes)| bytes).sum();
    let capacity = used + directory.free_bytes().ok()?;
    let recommended = u64::from(superblock.shards) * superblock.segment_bytes * RECOMMENDED_SEGMENTS;
    (capacity < recommended).then(|| {
        format!(
            "{}: low disk space: {} MiB available, {} MiB recommended. Frequent snapshots will reduce \
             performance, and a large lock table may not fit",
            directory.path().display(),
            capacity >> 20,
            recommended >> 20
        )
    })
}

/// Builds the warning and repair instructions for a superblock with one corrupt copy.
fn corrupt_superblock_warning(file: &Path, copy: usize) -> String {
    let (file, good) = (file.display(), 1 - copy);
    format!(
        "{file}: superblock copy at offset {} is corrupt; using the other copy. Check the disk, stop \
         this node, then repair it with: dd if={file} of={file} bs={BLOCK_BYTES} count=1 skip={good} \
         seek={copy} conv=notrunc,fsync",
        copy * BLOCK_BYTES
    )
}

fn cell_configs(
    config: &NodeConfig,
    superblock: &Superblock,
    shard: u16,
    backend: Backend,
) -> Result<Vec<CellConfig>, NodeError> {
    let members: Vec<Member> = config
        .nodes
        .iter()
        .map(|node| Member {
            node: node.node,
            client_address: node.client.clone(),
            peer_address: node.peer.clone(),
        })
        .collect();
    let cells: Vec<CellId> = (0..superblock.cells)
        .map(CellId)
        .filter(|cell| shard_of(*cell, superblock.shards) == shard)
        .collect();
    // The shard's cells share one apply budget per iteration.
    let apply_per_iteration = (APPLY_PER_ITERATION / cells.len().max(1)).max(1);
    cells
        .into_iter()
        .map(|cell| {
            let mut bootstrap_id = [0; 16];
            fill_random(&mut bootstrap_id)?;
            Ok(CellConfig {
                cell,
                cells: superblock.cells,
                shards: superblock.shards,
                node: config.node,
                members: members.clone(),
                is_joining: config.is_joining,
                admins: config.admins.clone(),
                io_backend: backend.name(),
                incarnation: superblock.incarnation,
                bootstrap_id: BootstrapId(bootstrap_id),
                epoch: Epoch(0),
                levels: level::supported(),
                limits: Limits::default(),
                watch_limits: lockstep_core::WatchLimits::default(),
                heartbeat: Span::from_ms(config.timing.heartbeat_ms),
                election_min: Span::from_ms(config.timing.election_ms_min),
                election_max: Span::from_ms(config.timing.election_ms_max),
                round_interval: Span::from_ms(config.timing.read_index_interval_ms),
                rebalance_delay: Span::from_ms(config.timing.rebalance_delay_ms),
                cache_bytes_max: CACHE_BYTES_MAX,
                apply_per_iteration,
                state_bytes_max: config.state_bytes_max,
                snapshot_slice_bytes: SNAPSHOT_SLICE_BYTES,
                seed: random()?,
            })
        })
        .collect()
}

pub(crate) fn fill_random(bytes: &mut [u8]) -> Result<(), NodeError> {
    getrandom::fill(bytes)
        .map_err(|error| NodeError::Kernel { what: "cannot read random bytes", reason: error.to_string() })
}

pub(crate) fn random() -> Result<u64, NodeError> {
    let mut bytes = [0; 8];
    fill_random(&mut bytes)?;
    Ok(u64::from_le_bytes(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepted_clients_have_fixed_socket_buffers() {
        let address = SocketAddr::from(([127, 0, 0, 1], 0));
        let ports = Ports::bind(address, address).unwrap();
        let _client = std::net::TcpStream::connect(ports.client).unwrap();
        let (accepted, _) = socket2::SockRef::from(&ports.listeners.client).accept().unwrap();
        let sizes = (accepted.recv_buffer_size().unwrap(), accepted.send_buffer_size().unwrap());
        assert_eq!(sizes, (128 * 1024, 256 * 1024));
    }

    #[test]
    fn shard_panic_becomes_an_error() {
        let result = catch_shard_panic(1, || panic!("an assertion"));
        assert!(result.is_err_and(|error| error.to_string().starts_with("shard 1 panicked")));
        assert!(catch_shard_panic(1, || Ok(())).is_ok());
    }
}
