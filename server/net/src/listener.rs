//! The accept loop, which runs each connection in its own task until it ends or is evicted.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use lockstep_flow::Flow;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use crate::{Admission, Entry, Permits};

/// Delay after a failed accept, such as `ENFILE`.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// How long and how much to read from a rejected connection.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);
const LINGER_BYTES_MAX: u64 = 32 * 1024;

/// The protocol of one port.
pub trait Service: Send + Sync + 'static {
    /// Serves one connection. The future is dropped if the connection is evicted.
    fn serve(
        self: Arc<Self>,
        connection: Connection,
    ) -> impl Future<Output = Result<(), Failure>> + Send + 'static;

    /// Counts or logs an event.
    fn on_event(&self, event: Event<'_>);

    /// The runtime for the connections. By default, it is the one that accepts them.
    fn runtime(&self) -> Handle {
        Handle::current()
    }

    /// Runs before each connection is admitted, so that the service can enforce a limit of its own.
    fn make_room(&self) -> impl Future<Output = ()> + Send {
        async {}
    }
}

/// An admitted connection.
#[derive(Debug)]
pub struct Connection<S = TcpStream> {
    /// The socket, or a TLS stream over it.
    pub stream: S,
    /// The address of the other end.
    pub remote: SocketAddr,
    /// The connection can be evicted until this is dropped.
    pub entry: Entry,
    /// Declared after the stream, so that they are released once it is closed.
    pub permits: Permits,
}

/// Why a connection ended before it was established.
#[derive(Debug)]
pub enum Failure {
    /// The other end disconnected, as TCP health checks do.
    Closed,
    /// The handshake took too long.
    TimedOut,
    /// The handshake stalled, and another needed its memory.
    Evicted,
    /// The handshake failed, and the other end has been sent the reason.
    Rejected {
        /// Kept open until the other end has had time to read the reason.
        connection: Box<Connection>,
        /// The cause, for the log.
        reason: String,
    },
}

/// Something that an operator may need to know about a port.
#[derive(Clone, Copy, Debug)]
pub enum Event<'a> {
    /// Accepting failed, and will be retried.
    AcceptFailed(&'a io::Error),
    /// A new connection was closed, because established ones use all descriptors.
    Refused,
    /// The connection from this address was closed to make room for another.
    Evicted(SocketAddr),
    /// The handshake with this address took too long.
    TimedOut(SocketAddr),
    /// The handshake with this address failed for the given reason.
    Rejected(SocketAddr, &'a str),
}

/// Accepts connections until the listener is shut down. Dropping the future leaves the accepted ones running.
pub async fn accept<S: Service>(listener: &TcpListener, admission: &Admission, service: Arc<S>) {
    let runtime = service.runtime();
    loop {
        let next = poll_fn(|context| {
            // Registers the socket with that runtime, so that its input does not wake this thread.
            let _entered = runtime.enter();
            listener.poll_accept(context)
        });
        let (stream, mut remote) = match next.await {
            Ok(accepted) => accepted,
            // The listener was shut down.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => return,
            Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => continue,
            Err(error) => {
                service.on_event(Event::AcceptFailed(&error));
                sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };
        // A listener on `[::]` reports an IPv4 client as `::ffff:a.b.c.d`.
        remote.set_ip(remote.ip().to_canonical());
        service.make_room().await;
        let Some(permits) = admission.reserve().await else {
            service.on_event(Event::Refused);
            continue;
        };
        let (entry, eviction) = admission.register(Flow::host(remote.ip()));
        let serving = Box::pin(Arc::clone(&service).serve(Connection { stream, remote, entry, permits }));
        runtime.spawn(supervise(serving, eviction, remote, Arc::clone(&service)));
    }
}

async fn supervise(
    serving: impl Future<Output = Result<(), Failure>>,
    mut eviction: oneshot::Receiver<()>,
    remote: SocketAddr,
    service: Arc<impl Service>,
) {
    let result = tokio::select! {
        biased;
        result = serving => result,
        Ok(()) = &mut eviction => Err(Failure::Evicted),
    };
    match result {
        Ok(()) | Err(Failure::Closed) => {}
        Err(Failure::Evicted) => service.on_event(Event::Evicted(remote)),
        Err(Failure::TimedOut) => service.on_event(Event::TimedOut(remote)),
        Err(Failure::Rejected { mut connection, reason }) => {
            service.on_event(Event::Rejected(remote, &reason));
            tokio::select! {
                () = connection.linger() => {}
                _ = eviction => {}
            }
        }
    }
}

impl Connection {
    /// Discards input after a last reply. Closing with unread input sends a reset, which can hide that reply.
    pub async fn linger(&mut self) {
        let _ = self.stream.shutdown().await;
        let mut input = (&mut self.stream).take(LINGER_BYTES_MAX);
        let _ = timeout(LINGER_TIMEOUT, tokio::io::copy(&mut input, &mut tokio::io::sink())).await;
    }

    pub(crate) fn reject(self, reason: String) -> Failure {
        Failure::Rejected { connection: Box::new(self), reason }
    }
}
