//! The parts of the connection table that concern streams.
//!
//! A client on a local socket has a [`StreamEnd`] while another node leads. It holds requests. On that
//! leader, the same client is a [`Forwarded`] connection without a socket, whose end holds replies.

use core::net::SocketAddr;

use lockstep_core::ConnectionId;
use lockstep_wire::CellId;
use lockstep_wire::transport::KeyPrefix;

use super::{Connections, SPARE_BYTES_MAX, Stage};
use crate::host::{Host, ReadMode};
use crate::stream::StreamEnd;

/// A client whose socket is on another member.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Forwarded {
    pub(crate) address: SocketAddr,
    pub(crate) key: KeyPrefix,
}

impl<S: Copy> Connections<S> {
    /// Adds a forwarded client, with the id that [`Connections::next_id`] has returned.
    pub(crate) fn insert_forwarded(&mut self, stage: Stage, forwarded: Forwarded) {
        let id = self.fill_slot(None, stage);
        self.get(id).expect("it was just inserted").forwarded = Some(Box::new(forwarded));
        self.forwarded_len += 1;
    }

    pub(crate) fn forwarded_len(&self) -> usize {
        self.forwarded_len
    }

    pub(crate) fn forwarded(&mut self, id: ConnectionId) -> Option<(CellId, Forwarded)> {
        let connection = self.get(id)?;
        let Stage::Client { cell, .. } = connection.stage else { return None };
        Some((cell, *connection.forwarded.as_deref()?))
    }

    pub(crate) fn stream(&mut self, id: ConnectionId) -> Option<(CellId, &mut StreamEnd)> {
        let connection = self.get(id)?;
        let Stage::Client { cell, .. } = connection.stage else { return None };
        Some((cell, connection.stream.as_deref_mut()?))
    }

    /// Queues whole frames on a client's stream. A local socket is not read while its stream is full.
    pub(crate) fn forward(&mut self, id: ConnectionId, encode: impl FnOnce(&mut Vec<u8>)) {
        let now = self.now;
        let Some(connection) = self.get(id) else { return };
        let Some(end) = &mut connection.stream else { return };
        end.push(now, encode);
        if end.is_full() && connection.forwarded.is_none() {
            self.blocked.entry(id).or_default();
        }
        self.schedule_stream(id);
        self.update_charge(id);
    }

    pub(crate) fn schedule_stream(&mut self, id: ConnectionId) {
        if self.stream(id).is_some_and(|(_, end)| end.poll_schedule()) {
            self.sendable.push_back(id);
        }
    }

    /// Takes a client whose stream needs a turn.
    pub(crate) fn poll_sendable(&mut self) -> Option<ConnectionId> {
        self.sendable.pop_front()
    }

    pub(crate) fn is_blocked(&self, id: ConnectionId) -> bool {
        self.blocked.contains_key(&id)
    }

    /// The clients that are not read until their leader returns credit.
    pub(crate) fn blocked(&self) -> Vec<ConnectionId> {
        self.blocked.keys().copied().collect()
    }

    /// Starts a read, or postpones it while the connection is blocked.
    pub(crate) fn read(&mut self, id: ConnectionId, mode: ReadMode, host: &mut impl Host<Socket = S>) {
        if let Some(postponed) = self.blocked.get_mut(&id) {
            *postponed = Some(mode);
        } else if let Some(socket) = self.socket(id) {
            host.read(id, socket, mode);
        }
    }

    /// Postpones the close of a client that has disconnected, until its last requests are forwarded. Returns
    /// `false` if there are none.
    pub(crate) fn close_after_forwarding(&mut self, id: ConnectionId) -> bool {
        let Some(connection) = self.get(id).filter(|it| it.forwarded.is_none()) else { return false };
        connection.closes_after_forwarding =
            connection.stream.as_ref().is_some_and(|it| it.unsent_bytes() > 0);
        connection.closes_after_forwarding
    }

    /// Resumes what waited for a client's stream, after that has sent frames or has ended.
    pub(crate) fn on_stream_output_taken(&mut self, id: ConnectionId, host: &mut impl Host<Socket = S>) {
        let Some(connection) = self.get(id) else { return };
        if let Some(end) = &mut connection.stream {
            if end.is_full() {
                return;
            }
            end.free_idle_buffer(SPARE_BYTES_MAX);
        }
        let has_ended = connection.closes_after_forwarding;
        if let Some(cell) = connection.take_writable() {
            self.queue_writable_check(cell, id);
        }
        if has_ended && !self.close_after_forwarding(id) {
            self.to_close.push(id);
        }
        if let Some(Some(mode)) = self.blocked.remove(&id) {
            self.read(id, mode, host);
        }
        self.update_charge(id);
    }
}
