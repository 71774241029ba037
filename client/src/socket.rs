//! One connection on behalf of the core.
//!
//! Invariant: what is to be sent leaves as soon as the kernel takes it, in order; at most one connection exists. Deliberately absent:
//! what the bytes mean.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::core::ConnectionId;
use crate::host::{Connecting, Stream};

/// What happened to a connection.
#[derive(Debug)]
pub(crate) enum News {
    Connected,
    /// So many bytes were read.
    Bytes(usize),
    /// Not connected (any more), and why.
    Gone(String),
}

enum State {
    None,
    Connecting(ConnectionId, Connecting),
    Open(ConnectionId, Box<dyn Stream>),
}

/// A connection that exists or is being made, or none.
pub(crate) struct Socket {
    state: State,
    /// What the kernel has not taken yet, from `sent` on. What the core lets out is bounded by its windows, so that this need not be.
    outgoing: Vec<u8>,
    sent: usize,
}

impl Socket {
    pub(crate) fn new() -> Socket {
        Socket { state: State::None, outgoing: Vec::new(), sent: 0 }
    }

    pub(crate) fn connect(&mut self, connection: ConnectionId, connecting: Connecting) {
        self.forget();
        self.state = State::Connecting(connection, connecting);
    }

    pub(crate) fn disconnect(&mut self, connection: ConnectionId) {
        if self.connection() == Some(connection) {
            self.forget();
        }
    }

    fn forget(&mut self) {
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
        let has_sent = self.has_sent();
        let State::Open(open, stream) = &mut self.state else { return };
        if *open != connection {
            return;
        }
        // Mostly the kernel takes all at once, and nothing is kept. The rest, and any error, is for `poll`.
        let write = || Pin::new(stream).poll_write(&mut Context::from_waker(Waker::noop()), bytes);
        let taken = if let Some(Poll::Ready(Ok(taken))) = has_sent.then(write) { taken } else { 0 };
        self.outgoing.extend_from_slice(&bytes[taken..]);
    }

    /// Whether the kernel has all that was to be sent.
    pub(crate) fn has_sent(&self) -> bool {
        self.sent == self.outgoing.len()
    }

    /// What happens next. Nothing is lost when this is dropped before it is ready.
    pub(crate) async fn next(&mut self, buffer: &mut [u8]) -> (ConnectionId, News) {
        poll_fn(|cx| self.poll(cx, buffer)).await
    }

    fn poll(&mut self, cx: &mut Context<'_>, buffer: &mut [u8]) -> Poll<(ConnectionId, News)> {
        match &mut self.state {
            State::None => Poll::Pending,
            State::Connecting(connection, connecting) => {
                let connection = *connection;
                match std::task::ready!(connecting.as_mut().poll(cx)) {
                    Ok(stream) => {
                        self.state = State::Open(connection, stream);
                        Poll::Ready((connection, News::Connected))
                    }
                    Err(error) => self.end(connection, &error.to_string()),
                }
            }
            State::Open(connection, stream) => {
                let connection = *connection;
                while self.sent < self.outgoing.len() {
                    match Pin::new(&mut *stream).poll_write(cx, &self.outgoing[self.sent..]) {
                        Poll::Ready(Ok(count)) => self.sent += count,
                        Poll::Ready(Err(error)) => return self.end(connection, &error.to_string()),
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
                        self.end(connection, "the member closed the connection")
                    }
                    Ok(()) => Poll::Ready((connection, News::Bytes(buffer.filled().len()))),
                    Err(error) => self.end(connection, &error.to_string()),
                }
            }
        }
    }

    fn end(&mut self, connection: ConnectionId, trouble: &str) -> Poll<(ConnectionId, News)> {
        self.forget();
        Poll::Ready((connection, News::Gone(trouble.to_owned())))
    }
}
