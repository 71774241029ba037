//! The driver's single connection. Output is written in order, as soon as the socket accepts it.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::core::ConnectionId;
use crate::host::{Connecting, Stream};

#[derive(Debug)]
pub(crate) enum SocketEvent {
    Connected,
    /// Number of bytes read.
    Received(usize),
    /// The connection failed or closed, with the reason.
    Closed(String),
}

enum State {
    None,
    Connecting(ConnectionId, Connecting),
    Open(ConnectionId, Box<dyn Stream>),
}

pub(crate) struct Socket {
    state: State,
    /// Bytes from `sent` onwards are not yet written. Bounded by the core's request windows.
    outgoing: Vec<u8>,
    sent: usize,
}

impl Socket {
    pub(crate) fn new() -> Socket {
        Socket { state: State::None, outgoing: Vec::new(), sent: 0 }
    }

    pub(crate) fn connect(&mut self, connection: ConnectionId, connecting: Connecting) {
        self.reset();
        self.state = State::Connecting(connection, connecting);
    }

    pub(crate) fn disconnect(&mut self, connection: ConnectionId) {
        if self.connection() == Some(connection) {
            self.reset();
        }
    }

    fn reset(&mut self) {
        self.state = State::None;
        self.outgoing.clear();
        self.sent = 0;
    }

    fn connection(&self) -> Option<ConnectionId> {
        match &self.state {
            State::None => None,
            State::Connecting(connection, _) | State::Open(connection, _) => Some(*connection),
        }
    }

    pub(crate) fn send(&mut self, connection: ConnectionId, bytes: &[u8]) {
        let is_flushed = self.is_flushed();
        let State::Open(open, stream) = &mut self.state else { return };
        if *open != connection {
            return;
        }
        // Fast path: the write usually completes immediately. `poll` handles any remainder or error.
        let write = || Pin::new(stream).poll_write(&mut Context::from_waker(Waker::noop()), bytes);
        let written = if let Some(Poll::Ready(Ok(written))) = is_flushed.then(write) { written } else { 0 };
        self.outgoing.extend_from_slice(&bytes[written..]);
    }

    /// Whether all output has been written to the socket.
    pub(crate) fn is_flushed(&self) -> bool {
        self.sent == self.outgoing.len()
    }

    /// Waits for the next event. Cancel-safe.
    pub(crate) async fn next(&mut self, buffer: &mut [u8]) -> (ConnectionId, SocketEvent) {
        poll_fn(|cx| self.poll(cx, buffer)).await
    }

    fn poll(&mut self, cx: &mut Context<'_>, buffer: &mut [u8]) -> Poll<(ConnectionId, SocketEvent)> {
        match &mut self.state {
            State::None => Poll::Pending,
            State::Connecting(connection, connecting) => {
                let connection = *connection;
                match std::task::ready!(connecting.as_mut().poll(cx)) {
                    Ok(stream) => {
                        self.state = State::Open(connection, stream);
                        Poll::Ready((connection, SocketEvent::Connected))
                    }
                    Err(error) => self.close(connection, &error.to_string()),
                }
            }
            State::Open(connection, stream) => {
                let connection = *connection;
                while self.sent < self.outgoing.len() {
                    match Pin::new(&mut *stream).poll_write(cx, &self.outgoing[self.sent..]) {
                        Poll::Ready(Ok(count)) => self.sent += count,
                        Poll::Ready(Err(error)) => return self.close(connection, &error.to_string()),
                        Poll::Pending => break,
                    }
                }
                if self.sent == self.outgoing.len() {
                    self.outgoing.clear();
                    self.sent = 0;
                }
                let mut buffer = ReadBuf::new(buffer);
                match std::task::ready!(Pin::new(stream).poll_read(cx, &mut buffer)) {
                    Ok(()) if buffer.filled().is_empty() => {
                        self.close(connection, "the member closed the connection")
                    }
                    Ok(()) => Poll::Ready((connection, SocketEvent::Received(buffer.filled().len()))),
                    Err(error) => self.close(connection, &error.to_string()),
                }
            }
        }
    }

    fn close(&mut self, connection: ConnectionId, reason: &str) -> Poll<(ConnectionId, SocketEvent)> {
        self.reset();
        Poll::Ready((connection, SocketEvent::Closed(reason.to_owned())))
    }
}
