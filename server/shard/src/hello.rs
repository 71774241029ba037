//! Replies to Hellos. A node answers them itself and at once, so a repeated Hello serves as a ping.

use std::collections::BTreeMap;

use lockstep_core::hello::{Accepted, Hosting, Identity, Port, accept, encode_reply};
use lockstep_core::{Cell, ConnectionId, Time};
use lockstep_wire::frame::{Frame, Header};
use lockstep_wire::hello::Hello;
use lockstep_wire::{CellId, Status};

use crate::connections::{Connections, HANDSHAKE_BACKLOG_BYTES_MAX};
use crate::host::Host;

/// Borrows the state that a Hello reply needs.
pub(crate) struct HelloResponder<'a, S> {
    pub(crate) connections: &'a mut Connections<S>,
    pub(crate) identity: &'a Identity,
    pub(crate) cells: &'a BTreeMap<CellId, Cell>,
    pub(crate) now: Time,
}

impl<S: Copy> HelloResponder<'_, S> {
    /// Tells a connected client again who leads. The connection keeps its cell, role and credentials.
    pub(crate) fn on_repeated_hello(
        &mut self,
        id: ConnectionId,
        cell: CellId,
        frame: &Frame<'_>,
        host: &mut impl Host<Socket = S>,
    ) -> Result<(), String> {
        let hello = Hello::decode(frame.body).map_err(|error| error.to_string())?;
        let head = Header { cell: hello.cell(frame.header.cell, self.identity.cells), ..frame.header };
        let accepted = accept(self.identity, self.cells.values(), Port::Client, head.cell, &hello);
        if accepted.map_err(|rejection| rejection.detail)? != Accepted::Client(cell) {
            return Err("a repeated Hello names another cell".to_owned());
        }
        self.reply(id, head, Status::Ok, "", host);
        Ok(())
    }

    pub(crate) fn reply(
        &mut self,
        id: ConnectionId,
        head: Header,
        status: Status,
        detail: &str,
        host: &mut impl Host<Socket = S>,
    ) {
        // A rejected connection learns nothing about the members.
        let replica = self.cells.get(&head.cell).filter(|_| status == Status::Ok);
        let expects_election = replica.is_some_and(|cell| cell.raft().awaits_leader(self.now));
        let hosting = Hosting { hosted: host.directory().hosted(), replica, expects_election, members: &[] };
        self.write(id, hosting, head, status, detail);
    }

    /// Points the connection to the last known members of its cell. That needs no credentials, because only
    /// the cell could check them.
    pub(crate) fn redirect(&mut self, id: ConnectionId, head: Header, host: &mut impl Host<Socket = S>) {
        let node = self.identity.node;
        let mut members = host.directory().members(head.cell).to_vec();
        members.retain(|member| member.node != node);
        let hosting = Hosting { hosted: host.directory().hosted(), members: &members, ..Hosting::default() };
        let detail = format!("node {node} does not host cell {}", head.cell);
        self.write(id, hosting, head, Status::NotHosted, &detail);
    }

    fn write(&mut self, id: ConnectionId, hosting: Hosting<'_>, head: Header, status: Status, detail: &str) {
        self.connections.write_with(id, HANDSHAKE_BACKLOG_BYTES_MAX, |out| {
            encode_reply(self.identity, hosting, head, status, detail, out);
        });
    }
}
