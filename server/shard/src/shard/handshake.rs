//! Runs the Hello handshake of accepted connections.
//!
//! The host limits the connections that await their Hello, and passes each to the right shard.
//! `lockstep_core::hello` validates the Hello.

use std::fmt::Debug;

use lockstep_core::hello::{Accepted, HelloRejection, Port, accept};
use lockstep_core::{ConnectionId, Credentials, Input};
use lockstep_flow::Flow;
use lockstep_wire::frame::{Assembler, Header};
use lockstep_wire::hello::{Hello, Role};
use lockstep_wire::limit::FIRST_FRAME_BYTES_MAX;
use lockstep_wire::request::kind;
use lockstep_wire::transport::Transport;
use lockstep_wire::{CellId, Status};

use super::Shard;
use crate::connections::{PeerActivity, Stage};
use crate::forwarding::Presented;
use crate::hello::HelloResponder;
use crate::host::{Host, LogEvent, ReadMode, Remote, ShardExit};
use crate::lifecycle::Phase;
use crate::listener::free_slots;
use crate::tenants::Slot;
use crate::trunks::Dialer;

/// An accepted connection that has not been admitted yet.
struct Incoming<S> {
    id: ConnectionId,
    socket: S,
    port: Port,
    transport: Transport,
}

impl<S: Copy + Debug> Shard<S> {
    /// Starts the handshake, or closes the connection if the node is full.
    pub(super) fn on_accepted(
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
        if free_slots(port, &self.config, &self.connections, host) > 0 {
            self.listener.on_accepted(id, self.now);
            return self.on_handshake_bytes(id, bytes, host);
        }
        host.log(LogEvent::ConnectionLimit { connections_max: self.config.connections_max });
        self.connections.close(host, id, false);
        Ok(())
    }

    /// Buffers input until the Hello is complete.
    pub(super) fn on_handshake_bytes(
        &mut self,
        id: ConnectionId,
        more: &[u8],
        host: &mut impl Host<Socket = S>,
    ) -> Result<(), ShardExit> {
        let Some(connection) = self.connections.get(id) else { return Ok(()) };
        let Some(socket) = connection.socket else { return Ok(()) };
        let Stage::Handshake { port, transport, bytes } = &mut connection.stage else { return Ok(()) };
        bytes.extend_from_slice(more);
        let incoming = Incoming { id, socket, port: *port, transport: Transport::clone(transport) };
        let bytes = std::mem::take(bytes);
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
            Ok((head, hello)) => self.on_hello(incoming, head, &hello, rest, host),
            Err(reason) => {
                host.log(LogEvent::ProtocolError { from: Remote::Socket(socket), reason: &reason });
                self.close_connection(id, false, host)
            }
        }
    }

    /// Handles a decoded Hello. `rest` is the input after it.
    fn on_hello(
        &mut self,
        incoming: Incoming<S>,
        head: Header,
        hello: &Hello<'_>,
        rest: &[u8],
        host: &mut impl Host<Socket = S>,
    ) -> Result<(), ShardExit> {
        let Incoming { id, socket, port, .. } = incoming;
        let identity = &self.config.identity;
        let head = Header { cell: hello.cell(head.cell, identity.cells), ..head };
        let accepted = match accept(identity, self.cells().values(), port, head.cell, hello) {
            Ok(accepted) => accepted,
            Err(HelloRejection { status, detail }) => {
                host.log(LogEvent::HelloRejected { from: socket, detail: &detail });
                self.hello_responder().reply(id, head, status, &detail, host);
                return self.close_connection(id, true, host);
            }
        };
        if accepted != Accepted::Exchange && !self.cells.ids().contains(head.cell) {
            return self.on_hello_for_other_cell(id, socket, head, host);
        }
        let mut flow = Flow::Unknown;
        if let Accepted::Client(cell) = accepted {
            match self.admit_client(&incoming, cell, hello, host) {
                Ok(caller) => {
                    flow = caller.flow();
                    self.step(cell, Input::Connected { connection: id, caller: &caller }, host)?;
                }
                Err(rejection) => {
                    self.hello_responder().reply(id, head, rejection.status, &rejection.detail, host);
                    return self.close_connection(id, true, host);
                }
            }
        }
        self.hello_responder().reply(id, head, Status::Ok, "", host);
        let Some(connection) = self.connections.get(id) else { return Ok(()) };
        connection.stage = match accepted {
            Accepted::Client(cell) => {
                host.on_client(cell, socket);
                Stage::Client { cell, flow }
            }
            Accepted::Peer { node, incarnation } => Stage::Peer { node, incarnation },
            Accepted::Exchange => {
                // A restored cell may have bootstrapped since the last refresh.
                self.exchanges.publish_locations(self.cells.replicas(), host);
                self.exchanges.on_accepted(id, self.now);
                Stage::Exchange
            }
        };
        if let Role::PeerControl(peer) = hello.role {
            connection.activity = Some(PeerActivity {
                shard: peer.shard,
                address: hello.peer_address.to_owned(),
                connected_at: self.now,
                last_contact: self.now,
            });
        }
        if let Accepted::Peer { node, .. } = accepted {
            self.peers.on_incoming(node, hello.peer_address, self.cells.ids(), self.now);
        }
        if let Role::PeerStreams(peer) = hello.role {
            let dialer = Dialer { node: peer.node, shard: peer.shard, transport: incoming.transport };
            self.on_trunk_accepted(id, dialer, host)?;
        }
        self.connections.resume_reading(id, host);
        self.on_bytes(id, rest, host)
    }

    /// Authenticates and registers a client.
    fn admit_client(
        &mut self,
        incoming: &Incoming<S>,
        cell: CellId,
        hello: &Hello<'_>,
        host: &mut impl Host<Socket = S>,
    ) -> Result<Credentials, HelloRejection> {
        let Incoming { id, socket, ref transport, .. } = *incoming;
        if matches!(self.lifecycle.phase(), Phase::Dismissing { .. } | Phase::Dismissed) {
            let detail = "this node is shutting down; try another member".to_owned();
            return Err(HelloRejection { status: Status::ShuttingDown, detail });
        }
        let replica = &self.cells.replicas()[&cell];
        let is_proxy = hello.role == Role::Proxy;
        let slot = Slot::Socket { free: free_slots(Port::Client, &self.config, &self.connections, host) };
        let admitted = replica
            .authenticate_as(is_proxy, transport, hello.credentials)
            .and_then(|caller| self.tenants.admit(id, cell, replica, &caller, slot).map(|()| caller));
        let caller = admitted.inspect_err(|rejection| {
            self.metrics.authentication_failures += 1;
            host.log(LogEvent::Unauthenticated { from: Remote::Socket(socket), detail: &rejection.detail });
        })?;
        let presented =
            Presented { transport: transport.clone(), is_proxy, credentials: hello.credentials.into() };
        self.forwarding.on_connected(id, cell, presented);
        Ok(caller)
    }

    fn on_hello_for_other_cell(
        &mut self,
        id: ConnectionId,
        socket: S,
        head: Header,
        host: &mut impl Host<Socket = S>,
    ) -> Result<(), ShardExit> {
        let placement = self.config.identity.placement;
        if placement.shard_of(head.cell).is_some_and(|shard| shard != self.config.shard) {
            host.log(LogEvent::ProtocolError {
                from: Remote::Socket(socket),
                reason: "the Hello is for another shard",
            });
            return self.close_connection(id, false, host);
        }
        self.hello_responder().redirect(id, head, host);
        self.close_connection(id, true, host)
    }

    pub(super) fn hello_responder(&mut self) -> HelloResponder<'_, S> {
        HelloResponder {
            connections: &mut self.connections,
            identity: &self.config.identity,
            cells: self.cells.replicas(),
            now: self.now,
        }
    }
}
