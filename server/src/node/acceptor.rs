//! Accepts connections and takes them through the TLS handshake to their first frame, off the shard threads.
//!
//! Each port has its own threads and limits, so peers never queue behind clients. A connection then moves to
//! the shard that its Hello names, which validates it.

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use lockstep_core::hello::{Port, shard_of};
use lockstep_net::admission::{Admission, Entry, Permits, Registration, linger};
use lockstep_tls::{ChannelError, Established, Inbound};
use lockstep_wire::NodeId;
use lockstep_wire::frame::Assembler;
use lockstep_wire::hello::{Hello, Role};
use lockstep_wire::limit::FIRST_FRAME_BYTES_MAX;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::{Semaphore, watch};
use tokio::time::error::Elapsed;
use tokio::time::{Instant, sleep, timeout_at};

use crate::node::descriptors::Descriptors;
use crate::node::report::{BackupStats, Reporter};
use crate::node::shard::handoff::{Handoff, Mailboxes};
use crate::node::shard::stream::Stream;
use crate::node::tls::Tls;

/// Time from accepting a connection to the end of its first frame.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time that a handshake gets even if it had to wait for its turn until near the timeout.
const HANDSHAKE_TIME_MIN: Duration = Duration::from_secs(1);
/// Limit of pending plaintext clients.
const HANDSHAKES_MAX: usize = 1_024;
/// Limit of pending TLS clients, which need longer.
const TLS_HANDSHAKES_MAX: usize = 4_096;
/// Delay after a failed accept, such as `ENFILE`.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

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
pub(crate) struct HandshakeCounts([[AtomicU64; 4]; 2]);

impl HandshakeCounts {
    /// Returns the counts of a port with their metric labels.
    pub(crate) fn of(&self, port: Port) -> impl Iterator<Item = (&'static str, u64)> {
        let counts = self.0[port as usize].iter().map(|count| count.load(Ordering::Relaxed));
        ["completed", "failed", "timed_out", "shed"].into_iter().zip(counts)
    }
}

/// The state that a node's acceptors and its HTTP server share.
#[derive(Debug)]
pub(crate) struct Ingress {
    pub(crate) mailboxes: Mailboxes,
    pub(crate) tls: Option<Tls>,
    pub(crate) descriptors: Descriptors,
    pub(crate) counts: HandshakeCounts,
    /// `None` if the node schedules no backups.
    pub(crate) backups: watch::Sender<Option<BackupStats>>,
    reporter: Mutex<Reporter>,
}

impl Ingress {
    pub(crate) fn new(
        node: NodeId,
        mailboxes: Mailboxes,
        tls: Option<Tls>,
        descriptors: Descriptors,
    ) -> Arc<Ingress> {
        let (counts, reporter) = (HandshakeCounts::default(), Mutex::new(Reporter::new(node)));
        Arc::new(Ingress { mailboxes, tls, descriptors, counts, backups: watch::Sender::default(), reporter })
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
}

impl Acceptor {
    pub(crate) fn new(port: Port, listener: OwnedFd, ingress: Arc<Ingress>) -> io::Result<Acceptor> {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let spare_cores = cores.saturating_sub(ingress.mailboxes.len());
        let (name, threads) = match port {
            Port::Client if ingress.tls.is_some() => ("accept-clients", (spare_cores / 2).clamp(1, 8)),
            Port::Client => ("accept-clients", 1),
            Port::Peer => ("accept-peers", 1),
        };
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(threads)
            .thread_name(name)
            .enable_all()
            .build()?;
        let listener = std::net::TcpListener::from(listener);
        listener.set_nonblocking(true)?;
        let listener = {
            let _entered = runtime.enter();
            Arc::new(TcpListener::from_std(listener)?)
        };
        Ok(Acceptor { port, listener, ingress, runtime })
    }

    /// Starts accepting. Call this once.
    pub(crate) fn start(&self) {
        self.runtime.spawn(accept(self.port, Arc::clone(&self.listener), Arc::clone(&self.ingress)));
    }

    /// Refuses new connections from now on.
    pub(crate) fn stop(&self) {
        // Fails only if it is already stopped.
        let _ = rustix::net::shutdown(&*self.listener, rustix::net::Shutdown::Both);
    }
}

/// The limits of a port before Hello.
pub(crate) fn admission(port: Port, ingress: &Ingress) -> Admission {
    let Descriptors { clients, peer_handshakes, .. } = ingress.descriptors;
    match port {
        Port::Client if ingress.tls.is_some() => Admission::new(TLS_HANDSHAKES_MAX, clients),
        Port::Client => Admission::new(HANDSHAKES_MAX, clients),
        // The shards limit established peer connections.
        Port::Peer => Admission::new(peer_handshakes, Semaphore::MAX_PERMITS),
    }
}

async fn accept(port: Port, listener: Arc<TcpListener>, ingress: Arc<Ingress>) {
    let admission = admission(port, &ingress);
    loop {
        let (socket, remote) = match listener.accept().await {
            Ok(accepted) => accepted,
            // The listener was stopped.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => return,
            Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => continue,
            Err(error) => {
                ingress.reporter().accept_failed(&error);
                sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };
        let Some(permits) = admission.reserve().await else {
            ingress.count(port, Outcome::Shed);
            ingress.reporter().connection_limit(ingress.descriptors.clients);
            continue;
        };
        let registration = admission.register(remote.ip());
        let connection = Pending { socket, remote, port, ingress: Arc::clone(&ingress), permits };
        tokio::spawn(connection.run(registration));
    }
}

/// A connection before its first frame.
struct Pending {
    socket: TcpStream,
    remote: SocketAddr,
    port: Port,
    ingress: Arc<Ingress>,
    /// Declared after the socket, so that they are released once it is closed.
    permits: Permits,
}

impl Pending {
    async fn run(mut self, mut registration: Registration) {
        let result = tokio::select! {
            biased;
            result = self.queue_and_handshake(&registration.entry) => result.map_err(|_| Outcome::TimedOut),
            _ = &mut registration.evicted => Err(Outcome::Shed),
        };
        match result {
            Ok(Ok(established)) => self.hand_off(established),
            // TCP health checks do this.
            Ok(Err(ChannelError::Closed)) => {}
            Ok(Err(ChannelError::Failed(reason))) => {
                self.ingress.count(self.port, Outcome::Failed);
                let port = if self.port == Port::Peer { "peer" } else { "client" };
                self.ingress.reporter().tls_failed(port, self.remote, &reason);
                tokio::select! {
                    () = linger(&mut self.socket) => {}
                    _ = &mut registration.evicted => {}
                }
            }
            Err(outcome) => {
                self.ingress.count(self.port, outcome);
                self.ingress.reporter().handshake_timed_out(self.remote);
            }
        }
    }

    /// Only the start is queued, so that under overload the handshakes in progress finish first.
    async fn queue_and_handshake(
        &mut self,
        entry: &Entry,
    ) -> Result<Result<Established, ChannelError>, Elapsed> {
        let deadline = Instant::now() + HANDSHAKE_TIMEOUT;
        if self.ingress.tls.is_some() && !timeout_at(deadline, entry.wait_for_input(&self.socket)).await? {
            return Ok(Err(ChannelError::Closed));
        }
        timeout_at(deadline.max(Instant::now() + HANDSHAKE_TIME_MIN), self.handshake()).await
    }

    async fn handshake(&mut self) -> Result<Established, ChannelError> {
        let mut inbound = Inbound::new(self.ingress.tls.as_ref().map(Tls::state), self.port == Port::Peer);
        let mut input = [0; 2_048];
        while let Ok(len @ 1..) = self.socket.read(&mut input).await {
            let mut output = Vec::new();
            let is_complete = inbound.on_bytes(&input[..len], &mut output);
            // After a failed write, the next read fails too.
            let _ = self.socket.write_all(&output).await;
            if is_complete? {
                return Ok(inbound.finish(self.remote));
            }
        }
        Err(ChannelError::Closed)
    }

    fn hand_off(self, established: Established) {
        let Pending { socket, port, ingress, permits: Permits { slot, descriptor }, .. } = self;
        let fd = match socket.into_std().and_then(|socket| socket.set_nonblocking(false).map(|()| socket)) {
            Ok(socket) => socket.into(),
            Err(error) => return ingress.reporter().accept_failed(&error),
        };
        ingress.count(port, Outcome::Completed);
        let Established { transport, channel, certificate, plaintext: bytes } = established;
        let shards = u16::try_from(ingress.mailboxes.len()).expect("there are at most 64 shards");
        // Any shard can reject an invalid frame.
        let mailbox = &ingress.mailboxes[usize::from(route(&bytes, shards).unwrap_or(0))];
        let stream = Stream::inbound(port, channel, certificate.as_ref(), descriptor);
        mailbox.push(Handoff::Accepted { fd, port, transport, bytes, stream, _slot: slot });
    }
}

/// Returns the shard that the Hello at the start of `bytes` names.
fn route(mut bytes: &[u8], shards: u16) -> Option<u16> {
    let mut assembler = Assembler::default();
    let frame = assembler.next(&mut bytes, FIRST_FRAME_BYTES_MAX).ok()??;
    match Hello::decode(frame.body).ok()?.role {
        Role::Client | Role::Proxy => Some(shard_of(frame.header.cell, shards)),
        Role::PeerControl(peer) | Role::PeerBulk(peer) => (peer.shard < shards).then_some(peer.shard),
    }
}
