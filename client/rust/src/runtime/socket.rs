//! The driver's connections. Output is written in order, as soon as the socket accepts it.

use std::any::Any;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};

use lockstep_client_core::ConnectionId;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use crate::runtime::host::{Connecting, Transport};
use crate::runtime::tls;

/// Bounds the reads that precede a timer, so that a busy connection cannot postpone it.
const READS_BEFORE_TIMER_MAX: usize = 16;

/// What happened on a connection.
#[derive(Debug)]
pub enum SocketEvent {
    /// The connection is established.
    Connected {
        /// Whether it is plaintext, and may leave this host.
        is_exposed: bool,
    },
    /// Number of bytes read.
    Received(usize),
    /// The connection failed or closed, with the reason.
    Closed(String),
    /// Like `Closed`, but caused by a TLS error.
    TlsFailed {
        /// The description of the error.
        reason: String,
        /// Whether the local credentials are at fault.
        is_local: bool,
    },
}

/// Sockets are polled in rotation, so that a busy watch connection cannot starve keep-alives.
#[derive(Default)]
pub struct Sockets(VecDeque<Socket>);

impl Sockets {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds a connection attempt.
    pub fn connect(&mut self, connection: ConnectionId, connecting: Connecting) {
        self.0.push_back(Socket {
            connection,
            state: State::Connecting(connecting),
            outgoing: VecDeque::new(),
            needs_flush: false,
        });
    }

    /// Closes a connection, and discards its unwritten output.
    pub fn disconnect(&mut self, connection: ConnectionId) {
        self.0.retain(|socket| socket.connection != connection);
    }

    /// Removes an established connection without closing it.
    pub(crate) fn take(&mut self, connection: ConnectionId) -> Option<Box<dyn Transport>> {
        let index = self.0.iter().position(|socket| socket.connection == connection)?;
        match self.0.remove(index)?.state {
            State::Open(transport) => Some(transport),
            State::Connecting(_) => None,
        }
    }

    /// Writes `bytes`, or queues them until the socket accepts them.
    pub fn send(&mut self, connection: ConnectionId, bytes: &[u8]) {
        let socket = self.0.iter_mut().find(|socket| socket.connection == connection);
        let Some(Socket { state: State::Open(transport), outgoing, needs_flush, .. }) = socket else {
            return;
        };
        // Fast path: the write usually completes immediately. `poll` handles any remainder or error.
        let cx = &mut Context::from_waker(Waker::noop());
        let write = || Pin::new(&mut *transport).poll_write(cx, bytes);
        let written =
            if let Some(Poll::Ready(Ok(count))) = outgoing.is_empty().then(write) { count } else { 0 };
        outgoing.extend(&bytes[written..]);
        *needs_flush = !matches!(Pin::new(transport).poll_flush(cx), Poll::Ready(Ok(())));
    }

    /// Whether all output has been written to the sockets.
    pub(crate) fn is_flushed(&self) -> bool {
        self.0.iter().all(|socket| socket.outgoing.is_empty() && !socket.needs_flush)
    }

    /// Handles the events that have already occurred. A driver calls this before it fires a timer: if the
    /// process was paused or busy, the awaited reply may have arrived long ago.
    pub async fn catch_up(
        &mut self,
        buffer: &mut [u8],
        mut handle: impl FnMut(ConnectionId, SocketEvent, &[u8]),
    ) {
        // Lets the runtime poll the sockets.
        tokio::task::yield_now().await;
        for _ in 0..self.0.len() + READS_BEFORE_TIMER_MAX {
            tokio::select! {
                biased;
                (connection, event) = self.next(buffer) => handle(connection, event, buffer),
                () = std::future::ready(()) => return,
            }
        }
    }

    /// Waits for the next event. Cancel-safe.
    pub async fn next(&mut self, buffer: &mut [u8]) -> (ConnectionId, SocketEvent) {
        poll_fn(|cx| {
            for _ in 0..self.0.len() {
                self.0.rotate_left(1);
                let connection = self.0[0].connection;
                if let Poll::Ready(result) = self.0[0].poll(cx, buffer) {
                    let event = result.unwrap_or_else(|error| {
                        self.disconnect(connection);
                        match tls::describe_io(&error) {
                            Some(reason) => SocketEvent::TlsFailed {
                                reason,
                                is_local: tls::blames_local_credentials(&error),
                            },
                            None if error.kind() == io::ErrorKind::UnexpectedEof => {
                                SocketEvent::Closed("the member closed the connection".to_owned())
                            }
                            None => SocketEvent::Closed(error.to_string()),
                        }
                    });
                    return Poll::Ready((connection, event));
                }
            }
            Poll::Pending
        })
        .await
    }
}

fn is_exposed(transport: &dyn Transport) -> bool {
    let plaintext = (transport as &dyn Any).downcast_ref::<TcpStream>();
    plaintext.is_some_and(|stream| !stream.peer_addr().is_ok_and(|it| it.ip().to_canonical().is_loopback()))
}

enum State {
    Connecting(Connecting),
    Open(Box<dyn Transport>),
}

struct Socket {
    connection: ConnectionId,
    state: State,
    /// Unwritten bytes. Bounded by the core's request windows and timeouts.
    outgoing: VecDeque<u8>,
    /// The TLS layer may hold bytes that the socket has not accepted.
    needs_flush: bool,
}

impl Socket {
    fn poll(&mut self, cx: &mut Context<'_>, buffer: &mut [u8]) -> Poll<io::Result<SocketEvent>> {
        let transport = match &mut self.state {
            State::Connecting(connecting) => {
                let transport = ready!(connecting.as_mut().poll(cx))?;
                let is_exposed = is_exposed(&*transport);
                self.state = State::Open(transport);
                return Poll::Ready(Ok(SocketEvent::Connected { is_exposed }));
            }
            State::Open(transport) => transport,
        };
        while !self.outgoing.is_empty()
            && let Poll::Ready(count) =
                Pin::new(&mut *transport).poll_write(cx, self.outgoing.as_slices().0)?
        {
            self.outgoing.drain(..count);
            self.needs_flush = true;
        }
        if self.needs_flush {
            self.needs_flush = Pin::new(&mut *transport).poll_flush(cx)?.is_pending();
        }
        let mut buffer = ReadBuf::new(buffer);
        ready!(Pin::new(transport).poll_read(cx, &mut buffer))?;
        Poll::Ready(match buffer.filled().len() {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            count => Ok(SocketEvent::Received(count)),
        })
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, BufWriter, duplex};

    use super::*;

    #[tokio::test]
    async fn catch_up_finds_input_that_arrived_while_the_thread_was_busy() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let transport: Box<dyn Transport> =
            Box::new(tokio::net::TcpStream::connect(listener.local_addr().unwrap()).await.unwrap());
        let mut sockets = Sockets::default();
        let mut buffer = [0; 8];
        sockets.connect(ConnectionId(1), Box::pin(async { Ok(transport) }));
        sockets.next(&mut buffer).await;
        let (mut remote, _) = listener.accept().unwrap();
        std::io::Write::write_all(&mut remote, b"reply").unwrap();
        std::thread::sleep(std::time::Duration::from_millis(50));
        let mut events = Vec::new();
        sockets.catch_up(&mut buffer, |_, event, _| events.push(event)).await;
        assert!(matches!(events[..], [SocketEvent::Received(5)]), "{events:?}");
    }

    /// Like TLS, `BufWriter` accepts bytes that the socket has no space for.
    #[tokio::test(start_paused = true)]
    async fn bytes_buffered_by_the_transport_are_flushed() {
        let (local, mut remote) = duplex(4);
        let mut sockets = Sockets::default();
        let transport: Box<dyn Transport> = Box::new(BufWriter::new(local));
        sockets.connect(ConnectionId(1), Box::pin(async { Ok(transport) }));
        let mut input = [0; 1];
        let mut received = [0; 100];
        sockets.next(&mut input).await;
        sockets.send(ConnectionId(1), &[7; 100]);
        assert!(!sockets.is_flushed());
        tokio::select! {
            event = sockets.next(&mut input) => panic!("{event:?}"),
            () = tokio::time::sleep(std::time::Duration::from_secs(1)) => panic!("the bytes are stuck"),
            _ = remote.read_exact(&mut received) => assert!(sockets.is_flushed()),
        }
    }
}
