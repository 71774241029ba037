//! A client that fills the WAL without growing the state.
//!
//! It pipelines large acquires of a lock that is already held, so segments are recycled quickly even on a
//! disk with high latency.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};

use lockstep_wire::limit::{NAME_BYTES_MAX, REQUEST_WINDOW_MAX, VALUE_BYTES_MAX};
use lockstep_wire::reply::Reply;
use lockstep_wire::request::{Acquire, Mutation, Request};
use lockstep_wire::{CellId, Nonce, RequestId, Retry, Rows, SessionId, namespace_in_cell};

use super::connection::Connection;

#[derive(Debug)]
pub(crate) struct Filler {
    connection: Connection,
    session: SessionId,
    /// The last request id used.
    last: u64,
    /// Requests whose replies have not yet been acknowledged to the cell.
    seen: Vec<RequestId>,
    /// A held lock with a maximum-length name.
    name: String,
}

impl Filler {
    /// Opens a session over this connection, and takes a lock.
    pub(crate) fn new(mut connection: Connection, cell: CellId) -> io::Result<Filler> {
        static NUMBER: AtomicU64 = AtomicU64::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let mut nonce = [0xf1; 16];
        nonce[..8].copy_from_slice(&number.to_le_bytes());
        let open = Request::OpenSession { client_id: "filler", ttl_ms: 60_000, nonce: Nonce(nonce) };
        let response = connection.call(&open)?;
        let Reply::Opened { session, .. } = response.reply() else {
            return Err(retryable_error(&response.reply()));
        };
        let namespace = namespace_in_cell("filler", cell, connection.cells);
        let mut name = format!("/ls/{namespace}/{number}/");
        name.extend(std::iter::repeat_n('x', NAME_BYTES_MAX - name.len()));
        let mut filler = Filler { connection, session, last: 0, seen: Vec::new(), name };
        filler.send()?;
        match filler.connection.receive()?.reply() {
            Reply::Granted(_) => Ok(filler),
            other => Err(retryable_error(&other)),
        }
    }

    fn send(&mut self) -> io::Result<()> {
        self.last += 1;
        let session = self.session;
        let request_id = RequestId(self.last);
        self.connection.send(&Request::Acquire(Acquire {
            value: &[7; VALUE_BYTES_MAX],
            ..Acquire::exclusive(Mutation { session, request_id, seen: Rows::Slice(&self.seen) }, &self.name)
        }))?;
        self.seen.clear();
        Ok(())
    }

    /// Adds about 100 KiB to the log.
    pub(crate) fn fill(&mut self) -> io::Result<()> {
        // The acquire that holds the lock permanently occupies one slot of the request window.
        let count = REQUEST_WINDOW_MAX - 1;
        for _ in 0..count {
            self.send()?;
        }
        let first = self.last + 1 - count as u64;
        for _ in 0..count {
            let response = self.connection.receive()?;
            if response.reply() != (Reply::TimedOut { grace_left_ms: 0 }) {
                return Err(retryable_error(&response.reply()));
            }
        }
        self.seen = (first..=self.last).map(RequestId).collect();
        Ok(())
    }

    /// Closes the session.
    pub(crate) fn finish(mut self) -> io::Result<()> {
        self.connection.call(&Request::CloseSession { session: self.session }).map(drop)
    }
}

fn retryable_error(reply: &Reply<'_>) -> io::Error {
    match reply {
        Reply::Rejected(rejection) if rejection.status.retry() != Retry::Never => {
            io::Error::other(rejection.status.name())
        }
        other => panic!("unexpected reply while filling the log: {other:?}"),
    }
}
