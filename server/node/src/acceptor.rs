//! Accepts connections and takes them through the TLS handshake to their first frame, off the shard threads.
//!
//! Each port has its own threads and limits, so peers never queue behind clients. A connection then moves to
//! the shard of the cell that its Hello names, which validates it.

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use lockstep_core::hello::{Port, route};
use lockstep_net::{Admission, Connection, Event, Failure, Permits, Service, handshake, workers};
use lockstep_tls::{Established, ServerState, ServerTls};
use lockstep_wire::{NodeId, Placement};
use tokio::net::TcpListener;
use tokio::runtime::{Handle, Runtime};
use tokio::sync::{Semaphore, watch};

use crate::descriptors::Descriptors;
use crate::report::{BackupStats, Reporter};
use crate::requirements::raise_open_files;
use crate::shard::handoff::{Handoff, Mailboxes};
use crate::shard::tls_layer::SocketState;
use crate::tls::Tls;

/// How a connection left the acceptor.
#[derive(Clone, Copy, Debug)]
enum Outcome {
    Completed,
    Failed,
    TimedOut,
    Shed,
}

/// The number of connections with each outcome, on the client and on the peer port.
#[derive(Debug, Default)]
pub struct HandshakeCounts([[AtomicU64; 4]; 2]);

impl HandshakeCounts {
    /// Returns the counts of a port with their metric labels.
    pub fn of(&self, port: Port) -> impl Iterator<Item = (&'static str, u64)> {
        let counts = self.0[port as usize].iter().map(|count| count.load(Ordering::Relaxed));
        ["completed", "failed", "timed_out", "shed"].into_iter().zip(counts)
    }
}

/// The state that a node's acceptors and its HTTP server share.
#[derive(Debug)]
pub struct Ingress {
    pub(crate) mailboxes: Mailboxes,
    pub(crate) placement: Placement,
    /// The cluster's cell count.
    cells: u16,
    pub(crate) tls: Option<Tls>,
    /// The division of the open file limit.
    pub descriptors: Descriptors,
    client_admission: Admission,
    peer_admission: Admission,
    /// How handshakes have ended.
    pub counts: HandshakeCounts,
    /// `None` if the node schedules no backups.
    pub backups: watch::Sender<Option<BackupStats>>,
    is_directory_lost: AtomicBool,
    reporter: Mutex<Reporter>,
}

impl Ingress {
    pub(crate) fn new(
        node: NodeId,
        mailboxes: Mailboxes,
        placement: Placement,
        cells: u16,
        tls: Option<Tls>,
        open_files: u64,
    ) -> Arc<Ingress> {
        let descriptors =
            Descriptors::divide(usize::try_from(open_files).expect("the limit is capped"), placement);
        let counts = HandshakeCounts::default();
        let reporter = Mutex::new(Reporter::new(node));
        Arc::new(Ingress {
            mailboxes,
            placement,
            cells,
            tls,
            descriptors,
            client_admission: Admission::new(descriptors.clients, descriptors.clients, workers::count()),
            // The shards limit established peer connections.
            peer_admission: Admission::new(descriptors.peer_handshakes, Semaphore::MAX_PERMITS, 1),
            counts,
            backups: watch::Sender::default(),
            is_directory_lost: AtomicBool::new(false),
            reporter,
        })
    }

    /// Returns the state of a node that has no shards yet, and will have this placement.
    ///
    /// # Errors
    ///
    /// Fails if the TLS threads cannot be created.
    pub fn without_shards(
        node: NodeId,
        tls: Option<ServerTls>,
        placement: Placement,
    ) -> io::Result<Arc<Ingress>> {
        let tls = tls.map(|files| Tls::start(files, Mailboxes::default())).transpose()?;
        Ok(Ingress::new(
            node,
            Mailboxes::default(),
            placement,
            placement.cells.count(),
            tls,
            raise_open_files(),
        ))
    }

    /// The limits of a port before Hello.
    pub fn admission(&self, port: Port) -> &Admission {
        match port {
            Port::Client => &self.client_admission,
            Port::Peer => &self.peer_admission,
        }
    }

    /// Returns the latest TLS settings, or `None` for plaintext.
    pub fn tls_state(&self) -> Option<Arc<ServerState>> {
        self.tls.as_ref().map(Tls::state)
    }

    /// Follows the TLS settings as they are reloaded.
    pub fn watch_tls(&self) -> Option<watch::Receiver<Arc<ServerState>>> {
        self.tls.as_ref().map(|tls| tls.state.clone())
    }

    /// Logs a failed inbound TLS handshake, with a rate limit.
    pub fn report_tls_failure(&self, port: &str, from: SocketAddr, reason: &str) {
        self.reporter().tls_failed(port, from, reason);
    }

    /// Logs a connection that the full HTTP port has closed, with a rate limit.
    pub fn report_eviction(&self, from: SocketAddr) {
        self.reporter().evicted(from);
    }

    /// Adds a refused request of the HTTP port to the audit log, with a rate limit for each `action`.
    pub fn report_http_refusal(&self, action: &'static str, from: SocketAddr, detail: &str) {
        self.reporter().http_refused(action, from, detail);
    }

    /// Sets the warning that the cells report in their status. An empty one clears it.
    pub fn set_backup_warning(&self, text: &str, is_rolled_back: bool) {
        for mailbox in self.mailboxes.iter() {
            mailbox.push(Handoff::BackupWarning { text: text.to_owned(), is_rolled_back });
        }
    }

    /// Whether the data directory has been emptied or moved since the node started.
    pub fn is_directory_lost(&self) -> bool {
        self.is_directory_lost.load(Ordering::Relaxed)
    }

    pub(crate) fn on_directory_lost(&self) {
        self.is_directory_lost.store(true, Ordering::Relaxed);
        for mailbox in self.mailboxes.iter() {
            mailbox.push(Handoff::DirectoryLost);
        }
    }

    pub(crate) fn reporter(&self) -> MutexGuard<'_, Reporter> {
        self.reporter.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn count(&self, port: Port, outcome: Outcome) {
        self.counts.0[port as usize][outcome as usize].fetch_add(1, Ordering::Relaxed);
    }
}

/// One port's listener and threads. Dropping it closes the pending connections.
#[derive(Debug)]
pub(crate) struct Acceptor {
    pub(crate) port: Port,
    listener: Arc<TcpListener>,
    ingress: Arc<Ingress>,
    runtime: Runtime,
    /// Only for clients with TLS. Peers are few, so the thread that accepts them suffices.
    workers: Option<Runtime>,
}

impl Acceptor {
    pub(crate) fn new(port: Port, listener: OwnedFd, ingress: Arc<Ingress>) -> io::Result<Acceptor> {
        let workers = (port == Port::Client && ingress.tls.is_some()).then(workers::start).transpose()?;
        let name = match port {
            Port::Client => "accept-clients",
            Port::Peer => "accept-peers",
        };
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name(name)
            .enable_all()
            .build()?;
        let listener = std::net::TcpListener::from(listener);
        listener.set_nonblocking(true)?;
        let listener = {
            let _entered = runtime.enter();
            Arc::new(TcpListener::from_std(listener)?)
        };
        Ok(Acceptor { port, listener, ingress, runtime, workers })
    }

    /// Starts accepting. Call this once.
    pub(crate) fn start(&self) {
        let listener = Arc::clone(&self.listener);
        let admission = self.ingress.admission(self.port).clone();
        let runtime = self.workers.as_ref().unwrap_or(&self.runtime).handle().clone();
        let service = Arc::new(Handshakes { port: self.port, ingress: Arc::clone(&self.ingress), runtime });
        self.runtime.spawn(async move { lockstep_net::accept(&listener, &admission, service).await });
    }

    /// Refuses new connections from now on.
    pub(crate) fn stop(&self) {
        // Fails only if it is already stopped.
        let _ = rustix::net::shutdown(&*self.listener, rustix::net::Shutdown::Both);
    }
}

/// Takes the connections of one port to their first frame, and hands them to the shards.
#[derive(Debug)]
pub struct Handshakes {
    /// The port that is served.
    pub port: Port,
    /// The node's shared state.
    pub ingress: Arc<Ingress>,
    /// Runs the handshakes.
    pub runtime: Handle,
}

impl Handshakes {
    /// Completes the TLS handshake, if any, and reads the first frame.
    ///
    /// # Errors
    ///
    /// Fails if the handshake fails or times out.
    pub async fn establish(&self, connection: Connection) -> Result<(Connection, Established), Failure> {
        handshake::binary(connection, self.ingress.tls_state(), self.port == Port::Peer).await
    }

    fn hand_off(&self, connection: Connection, established: Established) {
        let Connection { stream, permits: Permits { slot, descriptor }, .. } = connection;
        let Handshakes { port, ref ingress, .. } = *self;
        let fd = match stream.into_std().and_then(|socket| socket.set_nonblocking(false).map(|()| socket)) {
            Ok(socket) => socket.into(),
            Err(error) => return ingress.reporter().accept_failed(&error),
        };
        ingress.count(port, Outcome::Completed);
        let Established { transport, channel, certificate, plaintext: bytes } = established;
        let mailbox = &ingress.mailboxes[usize::from(route(ingress.placement, ingress.cells, &bytes))];
        let state = SocketState::inbound(port, channel, certificate.as_ref(), descriptor);
        mailbox.push(Handoff::Accepted { fd, port, transport, bytes, state, _slot: slot });
    }
}

impl Service for Handshakes {
    async fn serve(self: Arc<Self>, connection: Connection) -> Result<(), Failure> {
        let (connection, established) = self.establish(connection).await?;
        self.hand_off(connection, established);
        Ok(())
    }

    fn runtime(&self) -> Handle {
        self.runtime.clone()
    }

    fn on_event(&self, event: Event<'_>) {
        let Handshakes { port, ref ingress, .. } = *self;
        match event {
            Event::AcceptFailed(error) => ingress.reporter().accept_failed(error),
            Event::Refused => {
                ingress.count(port, Outcome::Shed);
                ingress.reporter().connection_limit(ingress.descriptors.clients);
            }
            Event::Evicted(remote) => {
                ingress.count(port, Outcome::Shed);
                ingress.reporter().evicted(remote);
            }
            Event::TimedOut(remote) => {
                ingress.count(port, Outcome::TimedOut);
                ingress.reporter().handshake_timed_out(remote);
            }
            Event::Rejected(remote, reason) => {
                ingress.count(port, Outcome::Failed);
                let name = if port == Port::Peer { "peer" } else { "client" };
                ingress.reporter().tls_failed(name, remote, reason);
            }
        }
    }
}
