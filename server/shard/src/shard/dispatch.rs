//! Dispatches network events: decodes received bytes into cell inputs, and closes connections.
//!
//! A protocol error is logged and closes only the offending connection.

use std::fmt::Debug;

use lockstep_core::limits::INPUT_QUANTUM;
use lockstep_core::{ConnectionId, Input, Lane};
use lockstep_wire::frame::Frame;
use lockstep_wire::limit::{CLIENT_FRAME_BYTES_MAX, PEER_FRAME_BYTES_MAX, STREAM_FRAME_BYTES_MAX};
use lockstep_wire::peer::{PeerMessage, decode_heartbeats, kind as peer_kind};
use lockstep_wire::request::{Request, kind};
use lockstep_wire::stream::StreamMessage;
use lockstep_wire::{CellId, NodeId};

use super::Shard;
use crate::budget::frame_cost;
use crate::connections::{Connection, Stage};
use crate::forwarding::Dispatch;
use crate::host::{Event, Host, LogEvent, ShardExit};
use crate::link::LinkId;
use crate::trunks;

/// The remote side of a connection, which determines the frames that it may send.
#[derive(Clone, Copy)]
enum Sender {
    Client(CellId),
    /// A client of another member.
    Forwarded(CellId),
    /// Either side of a streams lane.
    Trunk,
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
            Sender::Client(_) | Sender::Forwarded(_) => CLIENT_FRAME_BYTES_MAX,
            Sender::Trunk => STREAM_FRAME_BYTES_MAX,
            Sender::Peer(_) | Sender::Exchange | Sender::Link { .. } => PEER_FRAME_BYTES_MAX,
        }
    }
}

impl<S: Copy + Debug> Shard<S> {
    /// Handles a network event.
    ///
    /// # Errors
    ///
    /// See [`Shard::step`].
    pub fn on_event(
        &mut self,
        event: Event<'_, S>,
        host: &mut impl Host<Socket = S>,
    ) -> Result<(), ShardExit> {
        if self.lifecycle.linger_until().is_some() {
            if let Event::Sent { id, buffer, .. } = event {
                self.connections.on_sent(host, id, buffer);
            }
            return Ok(());
        }
        match event {
            Event::Accepted { port, socket, transport, bytes } => {
                return self.on_accepted(port, socket, transport, bytes, host);
            }
            Event::Connected { id } => self.on_connected(id, host),
            Event::DialFailed { id, error, is_refused } => {
                return self.on_dial_failed(id, &error, is_refused, host);
            }
            Event::Received { id, bytes, is_still_reading } => {
                // The handshake code issues its own next read.
                let is_in_handshake = self.connections.is_in_handshake(id);
                self.on_bytes(id, bytes, host)?;
                if !is_in_handshake {
                    let budget = self.input_budget();
                    self.deferred.schedule_read(
                        id,
                        bytes,
                        is_still_reading,
                        budget,
                        &mut self.connections,
                        host,
                    );
                }
            }
            Event::Sent { id, buffer, is_complete } => {
                let unsent = self.connections.get(id).map_or(0, |connection| connection.buffered_bytes());
                trunks::return_credit(id, unsent, &mut self.connections);
                let should_close = self.connections.on_sent(host, id, buffer);
                if should_close || !is_complete {
                    return self.close_connection(id, false, host);
                }
                if let Some(cell) = self.connections.get(id).and_then(Connection::take_writable) {
                    self.connections.queue_writable_check(cell, id);
                }
            }
            Event::Disconnected { id } => {
                if !self.deferred.defer_disconnect(id) && !self.connections.close_after_forwarding(id) {
                    return self.close_connection(id, false, host);
                }
            }
            Event::Closed { id } => {
                self.connections.remove(id);
                self.trunks.remove(id);
            }
        }
        Ok(())
    }

    /// Decodes received bytes, and defers the part of a client's that exceeds the budget.
    pub(super) fn on_bytes(
        &mut self,
        id: ConnectionId,
        mut bytes: &[u8],
        host: &mut impl Host<Socket = S>,
    ) -> Result<(), ShardExit> {
        let Some(flow) = self.connections.client_flow(id) else {
            return self.decode(id, &mut bytes, usize::MAX, host).map(drop);
        };
        if !self.deferred.is_queued(id) {
            if let Some(budget) = self.deferred.admit(id, bytes, self.input_budget()) {
                let work = self.decode(id, &mut bytes, budget, host)?;
                self.deferred.charge(work);
            }
            if bytes.is_empty() || self.connections.client_flow(id).is_none() {
                return Ok(());
            }
        }
        self.deferred.defer(id, flow, bytes, &mut self.connections);
        Ok(())
    }

    /// Decodes one iteration's share of the deferred input.
    pub(super) fn decode_deferred(&mut self, host: &mut impl Host<Socket = S>) -> Result<(), ShardExit> {
        let mut budget = self.input_budget();
        while budget > 0
            && let Some(turn) = self.deferred.poll_turn()
        {
            let id = turn.id;
            let mut rest = turn.input();
            let work = self.decode(id, &mut rest, budget.min(INPUT_QUANTUM), host)?;
            // Charging a full turn also bounds the buffers that restarted reads take in one iteration.
            let work = work.max(INPUT_QUANTUM.min(self.input_budget()));
            budget = budget.saturating_sub(work);
            self.barriers.on_deferred_work(work);
            let decoded = turn.input().len() - rest.len();
            let should_close = self.deferred.end_turn(turn, decoded, work, &mut self.connections, host);
            if should_close {
                self.deferred.discard(id);
                self.on_event(Event::Disconnected { id }, host)?;
            }
            self.on_input_decoded(id);
        }
        self.deferred.end_iteration(budget);
        Ok(())
    }

    fn input_budget(&self) -> usize {
        self.config.budget.input(self.log.log().staged_bytes())
    }

    /// Takes frames from `bytes` and dispatches them until the work reaches `budget`. Returns the work done.
    fn decode(
        &mut self,
        id: ConnectionId,
        bytes: &mut &[u8],
        budget: usize,
        host: &mut impl Host<Socket = S>,
    ) -> Result<usize, ShardExit> {
        let Some(connection) = self.connections.get(id).filter(|connection| !connection.is_closing()) else {
            return Ok(0);
        };
        let from = connection.remote();
        if let Some(activity) = &mut connection.activity {
            activity.last_contact = self.now;
        }
        let sender = match connection.stage {
            Stage::Client { cell, .. } if connection.forwarded.is_some() => Sender::Forwarded(cell),
            Stage::Client { cell, .. } => Sender::Client(cell),
            Stage::Peer { .. } if self.trunks.dialer(id).is_some() => Sender::Trunk,
            Stage::Link { lane: Lane::Streams, incarnation: Some(_), .. } => Sender::Trunk,
            Stage::Peer { node, .. } => Sender::Peer(node),
            Stage::Exchange => Sender::Exchange,
            Stage::Link { link, lane, incarnation } => {
                Sender::Link { link, lane, is_established: incarnation.is_some() }
            }
            Stage::Handshake { .. } => return self.on_handshake_bytes(id, bytes, host).map(|()| 0),
            Stage::Closing => return Ok(0),
        };
        // Of a peer's lanes, only the control lane has an `activity`.
        if let Sender::Peer(node) = sender
            && connection.activity.is_none()
            && !bytes.is_empty()
            && let Some(peer) = self.peers.get_mut(node)
        {
            peer.bulk_received_at = Some(self.now);
        }
        // Frames borrow the assembler, so take it out of the connection while dispatching.
        let mut assembler = std::mem::take(&mut connection.assembler);
        let mut work = 0;
        while work < budget {
            let outcome = match assembler.next(bytes, sender.frame_bytes_max()) {
                Ok(Some(frame)) => {
                    let outcome = self.on_frame(id, sender, &frame, host)?;
                    work += frame_cost(&frame, self.cells.take_output_bytes());
                    outcome
                }
                Ok(None) => break,
                Err(error) => Err(error.to_string()),
            };
            if let Err(reason) = outcome {
                host.log(LogEvent::ProtocolError { from, reason: &reason });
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
            self.listener.on_partial_frame(id, self.now);
        }
        self.connections.update_charge(id);
        Ok(work)
    }

    fn on_frame(
        &mut self,
        id: ConnectionId,
        sender: Sender,
        frame: &Frame<'_>,
        host: &mut impl Host<Socket = S>,
    ) -> Result<Result<(), String>, ShardExit> {
        match sender {
            Sender::Client(cell) if frame.header.kind == kind::HELLO => {
                Ok(self.hello_responder().on_repeated_hello(id, cell, frame, host))
            }
            Sender::Client(cell) => match self.forwarder().on_frame(id, frame, host) {
                Ok(Dispatch::Local) => self.on_request_frame(id, cell, frame, host).map(Ok),
                Ok(Dispatch::NewStream) => {
                    self.update_path(cell, host)?;
                    self.advance_client(id, host).map(Ok)
                }
                Ok(Dispatch::Done) => Ok(Ok(())),
                Err(reason) => Ok(Err(reason.to_owned())),
            },
            Sender::Forwarded(cell) => self.on_request_frame(id, cell, frame, host).map(Ok),
            Sender::Trunk => self.on_trunk_frame(id, frame, host),
            Sender::Peer(from) => self.on_peer_frame(from, frame, host),
            Sender::Exchange => self.on_exchange_frame(id, frame, host),
            Sender::Link { is_established: true, .. } => {
                Ok(Err("unexpected frame on a send-only link".to_owned()))
            }
            Sender::Link { link, lane, .. } => self.on_hello_reply(id, link, lane, frame, host).map(Ok),
        }
    }

    fn on_request_frame(
        &mut self,
        id: ConnectionId,
        cell: CellId,
        frame: &Frame<'_>,
        host: &mut impl Host<Socket = S>,
    ) -> Result<(), ShardExit> {
        let input = match Request::decode(frame) {
            _ if frame.header.cell != cell => {
                Input::Malformed { connection: id, head: frame.header, error: None }
            }
            Ok(request) => {
                if let Some(replica) = self.cells.get(cell) {
                    host.on_request(replica, cell, id, &request);
                }
                Input::Request { connection: id, correlation: frame.header.correlation, request }
            }
            Err(error) => Input::Malformed { connection: id, head: frame.header, error: Some(error) },
        };
        self.step(cell, input, host)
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
                if let Some(link) = self.peers.link(LinkId { node: from, cell: heartbeat.cell }) {
                    link.is_peer_heard = true;
                }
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
    pub(super) fn close_connection(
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
        self.trunks.unbind(id, Some(StreamMessage::Close), &mut self.connections);
        self.connections.close(host, id, after_send);
        self.deferred.discard(id);
        self.exchanges.on_closed(id);
        if let Some(node) = peer {
            self.peers.on_incoming_closed(node);
            for client in self.trunks.forwarded(|trunk, _| trunk == id) {
                self.reset_forwarded(client, host)?;
            }
        }
        if let Some(cell) = client {
            self.tenants.on_closed(id);
            self.forwarding.on_closed(id);
            self.lifecycle.on_client_left(self.now);
            self.step(cell, Input::Disconnected { connection: id }, host)?;
        }
        if let Some(link) = link {
            self.break_link(link, false, host)?;
        }
        Ok(())
    }

    /// Closes the connections that exceeded their send backlog limit, or have forwarded their last request.
    pub(super) fn close_marked(&mut self, host: &mut impl Host<Socket = S>) -> Result<(), ShardExit> {
        while let Some(id) = self.connections.poll_to_close() {
            self.close_connection(id, false, host)?;
        }
        Ok(())
    }

    /// If client buffers exceed the budget, frees idle ones and then closes the worst offenders.
    pub(super) fn enforce_buffer_budget(
        &mut self,
        host: &mut impl Host<Socket = S>,
    ) -> Result<(), ShardExit> {
        let bytes_max = self.config.budget.buffer_bytes;
        if self.connections.charged_bytes() <= bytes_max {
            return Ok(());
        }
        // Both steps scan all connections. Freeing a quarter of the budget makes that rare.
        self.connections.free_idle_buffers();
        for (id, from) in self.connections.eviction_order() {
            if self.connections.charged_bytes() <= bytes_max / 4 * 3 {
                break;
            }
            host.log(LogEvent::SlowClient { from });
            self.close_connection(id, false, host)?;
        }
        Ok(())
    }
}
