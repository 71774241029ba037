//! Starts and stops the shard threads of a node.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;

use lockstep_core::hello::Identity;
use lockstep_io::Backend;
use lockstep_io::storage::DataDirectory;
use lockstep_tls::ServerTls;

use crate::acceptor::Ingress;
use crate::config::{NodeConfig, cell_configs};
use crate::cpus::assign_cpus;
use crate::directory::LockedDirectory;
use crate::directory_check;
use crate::error::NodeError;
use crate::level;
use crate::locations::Locations;
use crate::ports::Ports;
use crate::random::random;
use crate::requirements::{open_file_shares, raise_open_files};
use crate::resolver::Resolver;
use crate::shard::handoff::{Mailbox, Mailboxes};
use crate::shard::{self, ShardError, ShardPlan, StopRequest};
use crate::status::StatusHandle;
use crate::tls::Tls;

/// A handle for stopping a node from any thread.
#[derive(Clone, Debug)]
pub struct StopHandle {
    mailboxes: Mailboxes,
    stop: Arc<StopRequest>,
}

impl StopHandle {
    /// Requests a graceful shutdown: each shard transfers its leaderships, waits for its clients to move to
    /// other members, and exits.
    pub fn stop(&self) {
        self.stop.is_made.store(true, Ordering::Release);
        for mailbox in self.mailboxes.iter() {
            mailbox.wake();
        }
    }

    /// Makes a current or later shutdown end without waiting for the clients.
    pub fn hurry(&self) {
        self.stop.is_hurried.store(true, Ordering::Release);
    }
}

/// A running node.
#[derive(Debug)]
pub struct Node {
    status: StatusHandle,
    stop_handle: StopHandle,
    shards: Vec<JoinHandle<()>>,
    directory_writer: JoinHandle<()>,
    exits: mpsc::Receiver<Result<(), ShardError>>,
    /// Holds the directory lock for the node's lifetime.
    _directory: Arc<DataDirectory>,
}

impl Node {
    /// Starts all shards, and returns once each has recovered its WAL and is serving. [`crate::check_host`]
    /// selects the `backend`.
    ///
    /// # Errors
    ///
    /// Fails if a CPU is unavailable, a thread cannot be spawned or a shard fails to recover.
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
        let open_files = raise_open_files() / open_file_shares(config.has_proxy);
        let LockedDirectory { directory, superblock } = locked;
        let directory = Arc::new(directory);
        let placement = superblock.placement();
        let views = assign_cpus(placement, config.shard_cpus.as_ref())?;
        level::mark_used(&config.data)
            .map_err(|error| NodeError::Data { path: config.data.clone(), reason: error.to_string() })?;
        let mailboxes: Mailboxes = Arc::new((0..superblock.shards).map(|_| Mailbox::default()).collect());
        let stop = Arc::new(StopRequest::default());
        let (locations, directory_writer) = Locations::start(&config.data, placement.cells)?;
        let own = config.nodes.iter().find(|other| other.node == config.node);
        let peer_address = own.map_or_else(String::new, |own| own.peer.clone());
        let resolver = Resolver::start()?;
        let (exit_sender, exits) = mpsc::channel();
        let (ready, is_ready) = mpsc::channel();
        let mut listeners = Some(ports.listeners);
        let mut shards = Vec::new();
        let tls = tls
            .map(|files| Tls::start(files, Arc::clone(&mailboxes)))
            .transpose()
            .map_err(NodeError::kernel("cannot spawn the TLS threads"))?;
        let ingress =
            Ingress::new(config.node, Arc::clone(&mailboxes), placement, superblock.cells, tls, open_files);
        directory_check::start(&config.data, Arc::downgrade(&ingress))
            .map_err(NodeError::kernel("cannot watch the data directory"))?;
        let pinned_cpus: Vec<u16> = views.iter().filter_map(|shard| shard.cpu).collect();
        for shard in views {
            let plan = ShardPlan {
                backend,
                shard: shard.number,
                cpu: shard.cpu,
                pinned_cpus: pinned_cpus.clone(),
                identity: Identity {
                    cluster: superblock.cluster,
                    node: superblock.node,
                    incarnation: superblock.incarnation,
                    cells: superblock.cells,
                    placement,
                    timing: config.timing.to_wire(),
                },
                directory: Arc::clone(&directory),
                superblock,
                salt: random()?,
                cells: cell_configs(&config, &superblock, shard, backend, ingress.tls.is_some())?,
                peer_address: peer_address.clone(),
                resolver: resolver.clone(),
                listeners: listeners.take(),
                ingress: Arc::clone(&ingress),
                stop: Arc::clone(&stop),
                locations: locations.clone(),
            };
            shards.push(spawn_shard(plan, ready.clone(), exit_sender.clone())?);
        }
        drop((exit_sender, ready, locations));
        let stop_handle = StopHandle { mailboxes, stop };
        let node = Node {
            status: StatusHandle::new(superblock.cluster, config.node, superblock.cells, backend, ingress),
            stop_handle,
            shards,
            directory_writer,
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
        self.status.clone()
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
                    self.stop_handle.hurry();
                    self.stop_handle.stop();
                }
                Err(mpsc::RecvError) => unreachable!("every shard reports its result"),
            }
        }
        // The directory must record the epoch that has halted a shard, so that the next start halts too.
        for thread in self.shards.into_iter().chain([self.directory_writer]) {
            drop(thread.join());
        }
        outcome
    }
}

/// Starts a shard's thread, which signals `ready` once it serves, and sends its result to `exits`.
fn spawn_shard(
    plan: ShardPlan,
    ready: mpsc::Sender<()>,
    exits: mpsc::Sender<Result<(), ShardError>>,
) -> Result<JoinHandle<()>, NodeError> {
    let shard = plan.shard;
    let thread = std::thread::Builder::new().name(format!("shard-{}.{shard}", plan.identity.node));
    let run = move || {
        // The receivers may be gone if another shard has failed.
        let outcome =
            catch_shard_panic(shard, || shard::run(plan, move || ready.send(()).unwrap_or_default()));
        exits.send(outcome).unwrap_or_default();
    };
    thread.spawn(run).map_err(NodeError::kernel("cannot spawn a shard thread"))
}

/// Converts a shard panic into an error, so that the whole node stops instead of serving only some cells.
fn catch_shard_panic(shard: u16, run: impl FnOnce() -> Result<(), ShardError>) -> Result<(), ShardError> {
    // Unwind safety: the shard's state is never used after a panic.
    catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|_| {
        Err(ShardError::Failed(format!("shard {shard} panicked; this is a bug, see the message above")))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shard_panic_becomes_an_error() {
        let result = catch_shard_panic(1, || panic!("an assertion"));
        assert!(result.is_err_and(|error| error.to_string().starts_with("shard 1 panicked")));
        assert!(catch_shard_panic(1, || Ok(())).is_ok());
    }
}
