//! A non-blocking socket that carries one connection at a time for the client core.
//!
//! Unsent bytes are buffered up to a limit, beyond which the connection is dropped. The core handles all
//! timeouts.

use std::future::Future;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::pin::Pin;
use std::task::{Context, Poll};

use futures_io::{AsyncRead, AsyncWrite};
use glommio::net::TcpStream;
use lockstep_client::core::ConnectionId;

/// Send buffer limit. A closed loop has little data in flight.
const UNSENT_BYTES_MAX: usize = 4 * 1024 * 1024;

#[derive(Debug)]
pub(crate) enum SocketEvent {
    Connected(ConnectionId),
    Failed(ConnectionId, String),
    /// This many bytes were read into the buffer.
    Bytes(ConnectionId, usize),
    Closed(ConnectionId, String),
}

enum Link {
    Disconnected,
    Connecting(ConnectionId, Pin<Box<dyn Future<Output = io::Result<TcpStream>>>>),
    Open(ConnectionId, TcpStream),
}

pub(crate) struct Socket {
    link: Link,
    out: Vec<u8>,
    /// How much of `out` has been sent.
    sent: usize,
}

impl Socket {
    pub(crate) fn new() -> Socket {
        Socket { link: Link::Disconnected, out: Vec::new(), sent: 0 }
    }

    /// Starts connecting, replacing any existing connection.
    pub(crate) fn connect(&mut self, connection: ConnectionId, endpoint: String) {
        self.clear();
        self.link = Link::Connecting(connection, Box::pin(connect(endpoint)));
    }

    /// Buffers bytes for [`Socket::poll_send`].
    pub(crate) fn send(&mut self, connection: ConnectionId, bytes: &[u8]) {
        if matches!(self.link, Link::Open(open, _) if open == connection) {
            self.out.extend_from_slice(bytes);
        }
    }

    /// Returns the open or pending connection.
    pub(crate) fn connection(&self) -> Option<ConnectionId> {
        match self.link {
            Link::Disconnected => None,
            Link::Connecting(connection, _) | Link::Open(connection, _) => Some(connection),
        }
    }

    pub(crate) fn disconnect(&mut self, connection: ConnectionId) {
        let is_current = match self.link {
            Link::Disconnected => false,
            Link::Connecting(current, _) | Link::Open(current, _) => current == connection,
        };
        if is_current {
            self.clear();
        }
    }

    /// Polls for the next event, reading received bytes into `buffer`.
    pub(crate) fn poll_event(&mut self, cx: &mut Context<'_>, buffer: &mut [u8]) -> Poll<SocketEvent> {
        match &mut self.link {
            Link::Disconnected => Poll::Pending,
            Link::Connecting(connection, connecting) => {
                let connection = *connection;
                match std::task::ready!(connecting.as_mut().poll(cx)) {
                    Ok(stream) => {
                        self.link = Link::Open(connection, stream);
                        Poll::Ready(SocketEvent::Connected(connection))
                    }
                    Err(error) => {
                        self.clear();
                        Poll::Ready(SocketEvent::Failed(connection, error.to_string()))
                    }
                }
            }
            Link::Open(connection, stream) => {
                let connection = *connection;
                let reason = match std::task::ready!(Pin::new(stream).poll_read(cx, buffer)) {
                    Ok(0) => "closed the connection".to_owned(),
                    Ok(count) => return Poll::Ready(SocketEvent::Bytes(connection, count)),
                    Err(error) => error.to_string(),
                };
                self.clear();
                Poll::Ready(SocketEvent::Closed(connection, reason))
            }
        }
    }

    /// Writes as much as the socket accepts. Returns an event only if the connection fails.
    pub(crate) fn poll_send(&mut self, cx: &mut Context<'_>) -> Option<SocketEvent> {
        let Link::Open(connection, stream) = &mut self.link else { return None };
        let connection = *connection;
        while self.sent < self.out.len() {
            let reason = match Pin::new(&mut *stream).poll_write(cx, &self.out[self.sent..]) {
                Poll::Ready(Ok(count)) if count > 0 => {
                    self.sent += count;
                    continue;
                }
                Poll::Ready(Ok(_)) => "write returned zero bytes".to_owned(),
                Poll::Ready(Err(error)) => error.to_string(),
                Poll::Pending if self.out.len() - self.sent <= UNSENT_BYTES_MAX => {
                    // Compact the buffer once more than half of it has been sent.
                    if self.sent > self.out.len() / 2 {
                        self.out.drain(..self.sent);
                        self.sent = 0;
                    }
                    return None;
                }
                Poll::Pending => "send buffer full: the server is not reading".to_owned(),
            };
            self.clear();
            return Some(SocketEvent::Closed(connection, reason));
        }
        self.out.clear();
        self.sent = 0;
        None
    }

    fn clear(&mut self) {
        self.link = Link::Disconnected;
        self.out.clear();
        self.sent = 0;
    }
}

async fn connect(endpoint: String) -> io::Result<TcpStream> {
    let address = match endpoint.parse::<SocketAddr>() {
        Ok(address) => address,
        // DNS resolution blocks, so run it on the executor's blocking thread.
        Err(_) => glommio::executor().spawn_blocking(move || resolve(&endpoint)).await?,
    };
    let stream = TcpStream::connect(address).await.map_err(io::Error::from)?;
    stream.set_nodelay(true).map_err(io::Error::from)?;
    Ok(stream)
}

fn resolve(endpoint: &str) -> io::Result<SocketAddr> {
    let unknown = || io::Error::new(io::ErrorKind::NotFound, "host name resolved to no address");
    endpoint.to_socket_addrs()?.next().ok_or_else(unknown)
}
