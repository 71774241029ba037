//! Decodes received bytes into cell inputs and handles disconnects.
//!
//! A protocol error is logged and closes only the offending connection.

use std::fmt::Debug;

use lockstep_core::{ConnectionId, Input, Lane};
use lockstep_wire::frame::Frame;
use lockstep_wire::limit::{CLIENT_FRAME_BYTES_MAX, PEER_FRAME_BYTES_MAX};
use lockstep_wire::peer::{PeerMessage, decode_heartbeats, kind as peer_kind};
use lockstep_wire::request::{Request, kind};
use lockstep_wire::{CellId, NodeId};

use crate::budget::frame_cost;
use crate::connections::Stage;
use crate::host::{Host, LogEvent, ReadMode};
use crate::link::LinkId;
use crate::shard::{Shard, ShardExit};

/// The remote side of a connection, which determines the frames that it may send.
#[derive(Clone, Copy)]
enum Sender {
    Client(CellId),
    Peer(NodeId),
    Exchange,
    /// An outgoing link. Only a Hello reply is expected.
    Link {
        link: LinkId,
        lane: Lane,
        is_established: bool,
    },
}

impl Sender {
    fn frame_bytes_max(self) -> usize {
        match self {
            Sender::Client(_) => CLIENT_FRAME_BYTES_MAX,
            Sender::Peer(_) | Sender::Exchange | Sender::Link { .. } => PEER_FRAME_BYTES_MAX,
        }
    }
}

impl<S: Copy + Debug> Shard<S> {
    pub(crate) fn resume_reading(&mut self, id: ConnectionId, host: &mut impl Host<Socket = S>) {
        let Some(connection) = self.connections.get(id) else { return };
        let mode = match connection.stage {
            Stage::Client { .. } => ReadMode::Client,
            Stage::Peer { .. } | Stage::Link { .. } | Stage::Exchange => ReadMode::Peer,
            Stage::Handshake { .. } | Stage::Closing => return,
        };
        host.read(id, connection.socket, mode);
    }

    /// Takes frames from `bytes` and dispatches them until the work reaches `budget`. Returns the work done.
    pub(crate) fn decode(
        &mut self,
        id: ConnectionId,
        bytes: &mut &[u8],
        budget: usize,
        host: &mut impl Host<Socket = S>,
    ) -> Result<usize, ShardExit> {
        let Some(connection) = self.connections.get(id).filter(|connection| !connection.is_closing()) else {
            return Ok(0);
        };
        let socket = connection.socket;
        if let Some(activity) = &mut connection.activity {
            activity.last_contact = self.now;
        }
        let sender = match connection.stage {
            Stage::Client { cell, .. } => Sender::Client(cell),
            Stage::Peer { node, .. } => Sender::Peer(node),
            Stage::Exchange => Sender::Exchange,
            Stage::Link { link, lane, incarnation } => {
                Sender::Link { link, lane, is_established: incarnation.is_some() }
            }
            Stage::Handshake { .. } => return self.on_handshake_bytes(id, bytes, host).map(|()| 0),
            Stage::Closing => return Ok(0),
        };
        // Frames borrow the assembler, so take it out of the connection while dispatching.
        let mut assembler = std::mem::take(&mut connection.assembler);
        let mut work = 0;
        while work < budget {
            let outcome = match assembler.next(bytes, sender.frame_bytes_max()) {
                Ok(Some(frame)) => {
                    let outcome = self.on_frame((id, socket), sender, &frame, host)?;
                    work += frame_cost(&frame, self.fx.bytes().len());
                    outcome
                }
                Ok(None) => break,
                Err(error) => Err(error.to_string()),
            };
            if let Err(reason) = outcome {
                host.log(LogEvent::ProtocolError { from: socket, reason: &reason });
                return self.close_connection(id, false, host).map(|()| work);
            }
            // Handling the frame may have closed the connection. If so, drop the remaining input.
            if self.connections.get(id).is_none_or(|connection| connection.is_closing()) {
                return Ok(work);
            }
        }
        if let Some(connection) = self.connections.get(id)
            && connection.restore_assembler(assembler, work > 0, self.now)
        {
            self.listener.partial_frames.push_back((self.now, id));
        }
        self.connections.update_charge(id);
        Ok(work)
    }

    fn on_frame(
        &mut self,
        (id, socket): (ConnectionId, S),
        sender: Sender,
        frame: &Frame<'_>,
        host: &mut impl Host<Socket = S>,
    ) -> Result<Result<(), String>, ShardExit> {
        match sender {
            Sender::Client(cell) if frame.header.kind == kind::HELLO => {
                Ok(self.on_repeated_hello(id, cell, frame, host))
            }
            Sender::Client(cell) => {
                let input = match Request::decode(frame) {
                    _ if frame.header.cell != cell => {
                        Input::Malformed { connection: id, head: frame.header, error: None }
                    }
                    Ok(request) => {
                        if let Some(replica) = self.cells.get(&cell) {
                            host.on_request(replica, cell, socket, &request);
                        }
                        Input::Request { connection: id, correlation: frame.header.correlation, request }
                    }
                    Err(error) => Input::Malformed { connection: id, head: frame.header, error: Some(error) },
                };
                self.step(cell, input, host).map(Ok)
            }
            Sender::Peer(from) => self.on_peer_frame(from, frame, host),
            Sender::Exchange => self.on_exchange_frame(id, frame, host),
            Sender::Link { is_established: true, .. } => {
                Ok(Err("unexpected frame on a send-only link".to_owned()))
            }
            Sender::Link { link, lane, .. } => self.on_hello_reply(id, (link, lane), frame, host).map(Ok),
        }
    }

    fn on_peer_frame(
        &mut self,
        from: NodeId,
        frame: &Frame<'_>,
        host: &mut impl Host<Socket = S>,
    ) -> Result<Result<(), String>, ShardExit> {
        if frame.header.kind == peer_kind::HEARTBEATS {
            let heartbeats = match decode_heartbeats(frame) {
                Ok(heartbeats) => heartbeats,
                Err(error) => return Ok(Err(error.to_string())),
            };
            for heartbeat in heartbeats.iter() {
                self.step(heartbeat.cell, Input::Heartbeat { from, heartbeat }, host)?;
            }
            return Ok(Ok(()));
        }
        match PeerMessage::decode(frame) {
            Ok(message) => self.step(frame.header.cell, Input::Peer { from, message }, host).map(Ok),
            Err(error) => Ok(Err(error.to_string())),
        }
    }

    /// Closes a connection and notifies its cell or link.
    pub(crate) fn close_connection(
        &mut self,
        id: ConnectionId,
        after_send: bool,
        host: &mut impl Host<Socket = S>,
    ) -> Result<(), ShardExit> {
        let Some(connection) = self.connections.get(id) else { return Ok(()) };
        let (client, link, peer) = match connection.stage {
            Stage::Client { cell, .. } => (Some(cell), None, None),
            Stage::Link { link, .. } => (None, Some(link), None),
            Stage::Peer { node, .. } => (None, None, Some(node)),
            Stage::Handshake { .. } | Stage::Exchange | Stage::Closing => (None, None, None),
        };
        self.connections.close(host, id, after_send);
        self.deferred.discard(id);
        self.exchanges.on_closed(id);
        if let Some(node) = peer {
            self.on_peer_disconnected(node);
        }
        if let Some(cell) = client {
            self.tenants.on_closed(id);
            self.step(cell, Input::Disconnected { connection: id }, host)?;
        }
        if let Some(link) = link {
            self.break_link(link, false, host)?;
        }
        Ok(())
    }

    /// Closes the connections that exceeded their send backlog limit.
    pub(crate) fn close_overflowed(&mut self, host: &mut impl Host<Socket = S>) -> Result<(), ShardExit> {
        while let Some(id) = self.overflowed.pop() {
            self.close_connection(id, false, host)?;
        }
        Ok(())
    }
}
