//! The non-blocking sockets of one client core: its connection, and those that may replace it.
//!
//! Unsent bytes are buffered up to a limit, beyond which the connection is dropped. The core handles all
//! timeouts.

use std::future::Future;
use std::io::{self, Read};
use std::net::{SocketAddr, ToSocketAddrs};
use std::pin::Pin;
use std::task::{Context, Poll};

use futures_io::{AsyncRead, AsyncWrite};
use futures_util::FutureExt;
use glommio::net::TcpStream;
use glommio_socket2::{Domain, Type};
use lockstep_client_core::ConnectionId;
use lockstep_tls::Channel;
use rustix::io::Errno;

use super::source_address;
use crate::cluster::credentials;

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

type Connecting = Pin<Box<dyn Future<Output = io::Result<(TcpStream, Option<Channel>)>>>>;

enum Link {
    Disconnected,
    Connecting(ConnectionId, Connecting),
    Open(ConnectionId, TcpStream),
}

#[derive(Default)]
pub(crate) struct Sockets(Vec<Socket>);

impl Sockets {
    /// Starts connecting from the source address of `number`. The attempt makes no progress until it is
    /// polled.
    pub(crate) fn connect(&mut self, connection: ConnectionId, endpoint: String, number: usize) {
        self.0.retain(|socket| socket.connection().is_some());
        self.0.push(Socket::connect(connection, endpoint, number));
    }

    /// Buffers bytes for [`Sockets::poll_send`].
    pub(crate) fn send(&mut self, connection: ConnectionId, bytes: &[u8]) {
        self.0.iter_mut().for_each(|socket| socket.send(connection, bytes));
    }

    pub(crate) fn disconnect(&mut self, connection: ConnectionId) {
        self.0.retain(|socket| socket.connection() != Some(connection));
    }

    /// Closes all connections, and returns them.
    pub(crate) fn disconnect_all(&mut self) -> Vec<ConnectionId> {
        self.0.drain(..).filter_map(|socket| socket.connection()).collect()
    }

    /// Polls for the next event, reading received bytes into `buffer`.
    pub(crate) fn poll_event(&mut self, cx: &mut Context<'_>, buffer: &mut [u8]) -> Poll<SocketEvent> {
        let mut polls = self.0.iter_mut().map(|socket| socket.poll_event(cx, buffer));
        polls.find(Poll::is_ready).unwrap_or(Poll::Pending)
    }

    /// Returns whether input has arrived. This asks the kernel, because [`Sockets::poll_event`] only knows
    /// what the executor has seen.
    pub(crate) fn has_input(&self) -> bool {
        self.0.iter().any(|socket| match &socket.link {
            Link::Open(_, stream) => {
                !socket.plaintext.is_empty() || stream.peek(&mut [0]).now_or_never().is_some()
            }
            Link::Disconnected | Link::Connecting(..) => false,
        })
    }

    /// Writes as much as the sockets accept. Returns an event only if a connection fails.
    pub(crate) fn poll_send(&mut self, cx: &mut Context<'_>) -> Option<SocketEvent> {
        self.0.iter_mut().find_map(|socket| socket.poll_send(cx))
    }
}

struct Socket {
    link: Link,
    /// The TLS state of the open connection.
    channel: Option<Channel>,
    /// Decrypted input that has not been returned yet.
    plaintext: Vec<u8>,
    out: Vec<u8>,
    /// How much of `out` has been sent.
    sent: usize,
}

impl Socket {
    fn connect(connection: ConnectionId, endpoint: String, number: usize) -> Socket {
        let link = Link::Connecting(connection, Box::pin(connect(endpoint, number)));
        Socket { link, channel: None, plaintext: Vec::new(), out: Vec::new(), sent: 0 }
    }

    fn send(&mut self, connection: ConnectionId, bytes: &[u8]) {
        if matches!(self.link, Link::Open(open, _) if open == connection) {
            match &mut self.channel {
                Some(channel) => channel.write(bytes),
                None => self.out.extend_from_slice(bytes),
            }
        }
    }

    /// Returns the open or pending connection.
    fn connection(&self) -> Option<ConnectionId> {
        match self.link {
            Link::Disconnected => None,
            Link::Connecting(connection, _) | Link::Open(connection, _) => Some(connection),
        }
    }

    fn poll_event(&mut self, cx: &mut Context<'_>, buffer: &mut [u8]) -> Poll<SocketEvent> {
        if self.plaintext.is_empty() {
            let event = std::task::ready!(self.poll_stream(cx, buffer));
            let (&SocketEvent::Bytes(connection, count), Some(channel)) = (&event, &mut self.channel) else {
                return Poll::Ready(event);
            };
            if let Err(error) = channel.decrypt(&buffer[..count], &mut self.plaintext) {
                self.clear();
                // The files may have been rotated. If they are broken, the TLS error is the one to report.
                drop(credentials::credentials().tls.map(|tls| tls.reload()));
                return Poll::Ready(SocketEvent::Closed(connection, error.to_string()));
            }
        }
        let count = self.plaintext.as_slice().read(buffer).expect("reading a slice cannot fail");
        self.plaintext.drain(..count);
        Poll::Ready(SocketEvent::Bytes(self.connection().expect("the connection is open"), count))
    }

    fn poll_stream(&mut self, cx: &mut Context<'_>, buffer: &mut [u8]) -> Poll<SocketEvent> {
        match &mut self.link {
            Link::Disconnected => Poll::Pending,
            Link::Connecting(connection, connecting) => {
                let connection = *connection;
                match std::task::ready!(connecting.as_mut().poll(cx)) {
                    Ok((stream, channel)) => {
                        self.channel = channel;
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

    fn poll_send(&mut self, cx: &mut Context<'_>) -> Option<SocketEvent> {
        let Link::Open(connection, stream) = &mut self.link else { return None };
        let connection = *connection;
        if let Some(channel) = &mut self.channel {
            channel.flush(&mut self.out);
        }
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
        self.channel = None;
        self.plaintext.clear();
        self.out.clear();
        self.sent = 0;
    }
}

async fn connect(endpoint: String, number: usize) -> io::Result<(TcpStream, Option<Channel>)> {
    credentials::credentials().token.inspect(|token| token.reload());
    let tls = credentials::credentials().tls.map(|tls| tls.connect(&endpoint));
    let channel = tls.transpose().map_err(io::Error::other)?.map(Channel::new);
    let address = match endpoint.parse::<SocketAddr>() {
        Ok(address) => address,
        // DNS resolution blocks, so run it on the executor's blocking thread.
        Err(_) => glommio::executor().spawn_blocking(move || resolve(&endpoint)).await?,
    };
    credentials::credentials().check_destination(address)?;
    // glommio's own `connect` cannot bind a source address.
    let socket = glommio_socket2::Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    socket.set_nonblocking(true)?;
    socket.set_nodelay(true)?;
    if let Some(source) = source_address(number, address) {
        socket.bind(&SocketAddr::new(source, 0).into())?;
    }
    if let Err(error) = socket.connect(&address.into())
        && Errno::from_io_error(&error) != Some(Errno::INPROGRESS)
    {
        return Err(error);
    }
    let mut stream = TcpStream::from(socket);
    // An empty write completes with the result of the connect.
    std::future::poll_fn(|cx| Pin::new(&mut stream).poll_write(cx, &[])).await?;
    Ok((stream, channel))
}

fn resolve(endpoint: &str) -> io::Result<SocketAddr> {
    let unknown = || io::Error::new(io::ErrorKind::NotFound, "host name resolved to no address");
    endpoint.to_socket_addrs()?.next().ok_or_else(unknown)
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::io::Write;
    use std::net::TcpListener;

    use lockstep_local::{WAIT_TIMEOUT, skip_unless, wait_until};

    use super::*;

    #[test]
    fn input_is_noticed_while_the_executor_is_blocked() {
        skip_unless!(crate::host::limits::require_io_uring());
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        crate::driver::test_executor().run(async {
            let mut sockets = Sockets::default();
            sockets.connect(ConnectionId(1), listener.local_addr().unwrap().to_string(), 258);
            assert!(matches!(
                poll_fn(|cx| sockets.poll_event(cx, &mut [0; 8])).await,
                SocketEvent::Connected(_)
            ));
            let (mut server, source) = listener.accept().unwrap();
            assert_eq!(source.ip().to_string(), "127.1.1.2");
            assert!(!sockets.has_input());
            server.write_all(b"reply").unwrap();
            wait_until("the input is noticed", WAIT_TIMEOUT, || sockets.has_input().then_some(()));
            assert!(matches!(
                poll_fn(|cx| sockets.poll_event(cx, &mut [0; 8])).await,
                SocketEvent::Bytes(_, 5)
            ));
        });
    }
}
