//! Runs the Hello handshake of accepted connections, and times out incomplete frames.
//!
//! The host limits the connections that await their Hello, and passes each to the right shard.
//! `lockstep_core::hello` validates the Hello.

use std::collections::VecDeque;
use std::fmt::Debug;

use lockstep_core::hello::{self, Accepted, HelloRejection, Hosting, Identity, Port, accept};
use lockstep_core::{ConnectionId, Input, Span, Time};
use lockstep_flow::Flow;
use lockstep_wire::frame::{Assembler, Frame, Header};
use lockstep_wire::hello::{Hello, Role};
use lockstep_wire::limit::{FIRST_FRAME_BYTES_MAX, MEMBERS_MAX};
use lockstep_wire::request::kind;
use lockstep_wire::transport::Transport;
use lockstep_wire::{CellId, CellSet, Status};

use crate::connections::{CONNECTIONS_MAX, PeerActivity, Stage};
use crate::host::{Host, LogEvent, ReadMode};
use crate::shard::{Shard, ShardExit};

const HANDSHAKE_TIMEOUT: Span = Span::from_ms(5_000);
/// Time allowed between the first and last byte of a frame.
const FRAME_TIMEOUT: Span = Span::from_ms(10_000);
/// Send backlog limit during the handshake.
pub(crate) const HANDSHAKE_BACKLOG_BYTES_MAX: usize = 64 * 1024;

/// The connections that a node with these `cells` may need for its peers, beyond the limit for clients. Whatever
/// the shard counts, a peer needs at most one link per cell in each direction, and a link has two connections.
pub fn peer_connections_max(cells: CellSet) -> usize {
    MEMBERS_MAX * usize::from(cells.count()) * 4
}

/// Handshake and frame timers.
#[derive(Debug, Default)]
pub(crate) struct Listener {
    /// In accept order. Completed handshakes are removed lazily.
    handshakes: VecDeque<(Time, ConnectionId)>,
    /// Connections with a partial frame, and when their timer started.
    pub(crate) partial_frames: VecDeque<(Time, ConnectionId)>,
}

impl Listener {
    /// The earliest timer.
    pub(crate) fn deadline(&self) -> Time {
        let handshake = self.handshakes.front().map(|(started_at, _)| *started_at + HANDSHAKE_TIMEOUT);
        let partial_frames = self.partial_frames.front().map(|(started_at, _)| *started_at + FRAME_TIMEOUT);
        handshake.into_iter().chain(partial_frames).min().unwrap_or(Time::NEVER)
    }
}

impl<S: Copy + Debug> Shard<S> {
    /// Starts the handshake, or closes the connection if the node is full.
    pub(crate) fn on_accepted(
        &mut self,
        port: Port,
        socket: S,
        transport: Transport,
        bytes: &[u8],
        host: &mut impl Host<Socket = S>,
    ) -> Result<(), ShardExit> {
        let id = self
            .connections
            .insert(socket, Stage::Handshake { port, transport: Box::new(transport), bytes: Vec::new() });
        if self.free_slots(port, host) > 0 {
            self.listener.handshakes.push_back((self.now, id));
            return self.on_handshake_bytes(id, bytes, host);
        }
        host.log(LogEvent::ConnectionLimit { connections_max: self.config.connections_max });
        self.connections.close(host, id, false);
        Ok(())
    }

    /// The node's free connection slots for `port`. The slot of the connection being admitted counts as free.
    fn free_slots(&self, port: Port, host: &impl Host<Socket = S>) -> usize {
        let reserved = match port {
            Port::Client => 0,
            // Clients must not be able to lock out peers, which would cut this node off from its cells.
            Port::Peer => peer_connections_max(self.config.identity.placement.cells),
        };
        let left = (self.config.connections_max + reserved).saturating_sub(host.other_connections());
        (left.min(CONNECTIONS_MAX + reserved) + 1).saturating_sub(self.connections.len())
    }

    /// Buffers input until the Hello is complete.
    pub(crate) fn on_handshake_bytes(
        &mut self,
        id: ConnectionId,
        more: &[u8],
        host: &mut impl Host<Socket = S>,
    ) -> Result<(), ShardExit> {
        let Some(connection) = self.connections.get(id) else { return Ok(()) };
        let socket = connection.socket;
        let Stage::Handshake { port, transport, bytes } = &mut connection.stage else { return Ok(()) };
        bytes.extend_from_slice(more);
        let (port, transport, bytes) = (*port, Transport::clone(transport), std::mem::take(bytes));
        let mut assembler = Assembler::default();
        let mut rest = bytes.as_slice();
        let hello = match assembler.next(&mut rest, FIRST_FRAME_BYTES_MAX) {
            Ok(Some(frame)) if frame.header.kind == kind::HELLO => Hello::decode(frame.body)
                .map(|hello| (frame.header, hello))
                .map_err(|error| error.to_string()),
            Ok(Some(frame)) => {
                Err(format!("expected Hello, received a frame of kind {:#06x}", frame.header.kind))
            }
            Ok(None) => {
                if let Some(Stage::Handshake { bytes: kept, .. }) =
                    self.connections.get(id).map(|connection| &mut connection.stage)
                {
                    *kept = bytes;
                }
                host.read(id, socket, ReadMode::Once(FIRST_FRAME_BYTES_MAX));
                return Ok(());
            }
            Err(error) => Err(error.to_string()),
        };
        match hello {
            Ok((head, hello)) => self.on_hello((id, socket), (port, transport), (head, &hello), rest, host),
            Err(reason) => {
                host.log(LogEvent::ProtocolError { from: socket, reason: &reason });
                self.close_connection(id, false, host)
            }
        }
    }

    /// Handles a decoded Hello. `rest` is the input after it.
    fn on_hello(
        &mut self,
        (id, socket): (ConnectionId, S),
        (port, transport): (Port, Transport),
        (head, hello): (Header, &Hello<'_>),
        rest: &[u8],
        host: &mut impl Host<Socket = S>,
    ) -> Result<(), ShardExit> {
        let identity = &self.config.identity;
        let accepted = match accept(identity, self.cells.values(), port, head.cell, hello) {
            Ok(accepted) => accepted,
            Err(HelloRejection { status, detail }) => {
                host.log(LogEvent::HelloRejected { from: socket, detail: &detail });
                self.reply_to_hello(id, head, (status, &detail), host);
                return self.close_connection(id, true, host);
            }
        };
        if accepted != Accepted::Exchange && !self.cell_set.contains(head.cell) {
            return self.on_hello_for_other_cell((id, socket), head, host);
        }
        let mut flow = Flow::Unknown;
        if let Accepted::Client(cell) = accepted {
            let caller = if hello.role == Role::Proxy {
                self.cells[&cell].authenticate_proxy(&transport)
            } else {
                self.cells[&cell].authenticate(&transport, hello.credentials)
            };
            let free_slots = self.free_slots(port, host);
            match caller.and_then(|caller| {
                self.tenants.admit(id, cell, &self.cells[&cell], &caller, free_slots).map(|()| caller)
            }) {
                Ok(caller) => {
                    flow = caller.flow();
                    self.step(cell, Input::Connected { connection: id, caller: &caller }, host)?;
                }
                Err(rejection) => {
                    self.metrics.authentication_failures += 1;
                    host.log(LogEvent::Unauthenticated { from: socket, detail: &rejection.detail });
                    self.reply_to_hello(id, head, (rejection.status, &rejection.detail), host);
                    return self.close_connection(id, true, host);
                }
            }
        }
        self.answer_hello(id, head, hello.awaits_leader, host);
        let Some(connection) = self.connections.get(id) else { return Ok(()) };
        connection.stage = match accepted {
            Accepted::Client(cell) => {
                host.on_client(cell, socket);
                Stage::Client { cell, flow }
            }
            Accepted::Peer { node, incarnation } => Stage::Peer { node, incarnation },
            Accepted::Exchange => {
                self.exchanges.on_accepted(id, self.now);
                Stage::Exchange
            }
        };
        if let Role::PeerControl(peer) = hello.role {
            let (connected_at, last_contact) = (self.now, self.now);
            connection.activity = Some(PeerActivity {
                shard: peer.shard,
                address: hello.peer_address.to_owned(),
                connected_at,
                last_contact,
            });
        }
        if let Accepted::Peer { node, .. } = accepted {
            self.on_peer_connected(node, hello.peer_address);
        }
        self.resume_reading(id, host);
        self.on_bytes(id, rest, host)
    }

    /// Tells a connected client again who leads. The connection keeps its cell, role and credentials.
    pub(crate) fn on_repeated_hello(
        &mut self,
        id: ConnectionId,
        cell: CellId,
        frame: &Frame<'_>,
        host: &mut impl Host<Socket = S>,
    ) -> Result<(), String> {
        let hello = Hello::decode(frame.body).map_err(|error| error.to_string())?;
        let accepted =
            accept(&self.config.identity, self.cells.values(), Port::Client, frame.header.cell, &hello);
        if accepted.map_err(|rejection| rejection.detail)? != Accepted::Client(cell) {
            return Err("a repeated Hello names another cell".to_owned());
        }
        self.release_hello(id, host);
        self.answer_hello(id, frame.header, hello.awaits_leader, host);
        Ok(())
    }

    /// Points the connection to the last known members of its cell. That needs no credentials, because only the
    /// cell could check them.
    fn on_hello_for_other_cell(
        &mut self,
        (id, socket): (ConnectionId, S),
        head: Header,
        host: &mut impl Host<Socket = S>,
    ) -> Result<(), ShardExit> {
        let Identity { node, placement, .. } = self.config.identity;
        if placement.shard_of(head.cell).is_some_and(|shard| shard != self.config.shard) {
            host.log(LogEvent::ProtocolError { from: socket, reason: "the Hello is for another shard" });
            return self.close_connection(id, false, host);
        }
        let mut members = host.directory().members(head.cell).to_vec();
        members.retain(|member| member.node != node);
        let hosting = Hosting { hosted: host.directory().hosted(), members: &members, ..Hosting::default() };
        let detail = format!("node {node} does not host cell {}", head.cell);
        self.scratch.clear();
        hello::encode_reply(
            &self.config.identity,
            hosting,
            head,
            (Status::NotHosted, &detail),
            &mut self.scratch,
        );
        self.connections.write(id, &self.scratch, HANDSHAKE_BACKLOG_BYTES_MAX);
        self.close_connection(id, true, host)
    }

    pub(crate) fn reply_to_hello(
        &mut self,
        id: ConnectionId,
        head: Header,
        (status, detail): (Status, &str),
        host: &mut impl Host<Socket = S>,
    ) {
        // A rejected connection learns nothing about the members.
        let replica = self.cells.get(&head.cell).filter(|_| status == Status::Ok);
        let expects_election = self.awaits_leader(head.cell, Time(0));
        let hosting = Hosting { hosted: host.directory().hosted(), replica, expects_election, members: &[] };
        self.scratch.clear();
        hello::encode_reply(&self.config.identity, hosting, head, (status, detail), &mut self.scratch);
        self.connections.write(id, &self.scratch, HANDSHAKE_BACKLOG_BYTES_MAX);
    }

    /// Closes timed-out handshakes and stalled frames.
    pub(crate) fn close_timed_out(&mut self, host: &mut impl Host<Socket = S>) -> Result<(), ShardExit> {
        let now = self.now;
        while let Some((started_at, id)) = self.listener.handshakes.front().copied() {
            let is_in_handshake = self.connections.is_in_handshake(id);
            let is_expired = now >= started_at + HANDSHAKE_TIMEOUT;
            if is_in_handshake && !is_expired {
                break;
            }
            self.listener.handshakes.pop_front();
            if let Some(socket) = self.connections.socket(id).filter(|_| is_in_handshake) {
                host.log(LogEvent::HandshakeTimeout { from: socket });
                self.connections.close(host, id, false);
            }
        }
        while let Some((started_at, id)) = self.listener.partial_frames.front().copied()
            && now >= started_at + FRAME_TIMEOUT
        {
            self.listener.partial_frames.pop_front();
            let Some(connection) = self.connections.get(id) else { continue };
            match connection.partial_frame_since() {
                Some(frame_started_at) if now >= frame_started_at + FRAME_TIMEOUT => {
                    let reason = "timed out waiting for the rest of a frame";
                    host.log(LogEvent::ProtocolError { from: connection.socket, reason });
                    self.close_connection(id, false, host)?;
                }
                Some(_) => self.listener.partial_frames.push_back((now, id)),
                None => {}
            }
        }
        Ok(())
    }
}
