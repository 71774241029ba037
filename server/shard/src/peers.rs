//! Maintains the shard's peer links.
//!
//! There is a link to exactly those nodes that are a peer of some cell or have an incoming connection.
//! Dialing tries the advertised address and then those known to the cells, until one has the expected node id
//! and incarnation.

use std::collections::BTreeMap;
use std::fmt::Debug;

use lockstep_core::hello::{self, election_timeout, incarnation_conflict, timing_difference, validate_reply};
use lockstep_core::{ConnectionId, Input, Lane, Span};
use lockstep_wire::frame::Frame;
use lockstep_wire::hello::HelloReply;
use lockstep_wire::request::kind;
use lockstep_wire::{Incarnation, NodeId};

use crate::connections::Stage;
use crate::host::{DialTarget, Host, LogEvent};
use crate::link::Link;
use crate::listener::HANDSHAKE_BACKLOG_BYTES_MAX;
use crate::shard::{Shard, ShardExit};

/// Beyond this many links, nodes unknown to the cells get none. This bounds the cost of arbitrary connections
/// to the peer port. Members and guests are exempt.
const LINKS_MAX: usize = 64;

const DUPLICATE_CHECK_INTERVAL: Span = Span::from_ms(2_000);

impl<S: Copy + Debug> Shard<S> {
    /// Adds and removes links after the set of peers has changed.
    pub(crate) fn reconcile_links(&mut self, host: &mut impl Host<Socket = S>) -> Result<(), ShardExit> {
        if !std::mem::take(&mut self.are_links_stale) {
            return Ok(());
        }
        self.close_impostors(host)?;
        let mut wanted: BTreeMap<NodeId, Vec<String>> = BTreeMap::new();
        for (node, address) in self.cells.values().flat_map(|cell| cell.peers()) {
            let addresses = wanted.entry(node).or_default();
            if !address.is_empty() && addresses.iter().all(|other| other != address) {
                addresses.push(address.to_owned());
            }
        }
        let is_gone = |link: &&Link| !wanted.contains_key(&link.node) && link.incoming == 0;
        let gone: Vec<NodeId> = self.links.values().filter(is_gone).map(|link| link.node).collect();
        for node in gone {
            self.break_link(node, false, host)?;
            self.links.remove(&node);
        }
        for (node, addresses) in wanted {
            if let Some(link) = self.links.get_mut(&node) {
                link.set_known(addresses);
            } else {
                self.links.insert(node, Link::new(node, addresses, self.now));
            }
        }
        Ok(())
    }

    /// Closes connections whose incarnation conflicts with a new membership. Their messages may have been
    /// attributed to the real member, so its link is reset too.
    fn close_impostors(&mut self, host: &mut impl Host<Socket = S>) -> Result<(), ShardExit> {
        let find_conflict = |(id, node, incarnation): (ConnectionId, NodeId, Incarnation)| {
            Some((id, node, incarnation_conflict(self.cells.values(), node, incarnation)?))
        };
        let impostors: Vec<_> = self.connections.peers().filter_map(find_conflict).collect();
        for (id, node, detail) in impostors {
            host.log(LogEvent::PeerHandshakeFailed { node, detail: &detail });
            self.close_connection(id, false, host)?;
            self.break_link(node, false, host)?;
        }
        Ok(())
    }

    /// Records an incoming peer connection and its advertised address.
    pub(crate) fn on_peer_connected(&mut self, node: NodeId, address: &str) {
        if !self.links.contains_key(&node) {
            if self.links.len() >= LINKS_MAX {
                return;
            }
            self.links.insert(node, Link::new(node, Vec::new(), self.now));
        }
        if let Some(link) = self.links.get_mut(&node) {
            link.incoming += 1;
            link.set_advertised(address);
            link.on_incoming(self.now);
        }
    }

    pub(crate) fn on_peer_disconnected(&mut self, node: NodeId) {
        if let Some(link) = self.links.get_mut(&node) {
            link.incoming = link.incoming.saturating_sub(1);
            self.are_links_stale |= link.incoming == 0;
        }
    }

    /// Reports two processes running on copies of one data directory, which can break safety at any time.
    /// Neither is stopped, because an attacker could use that to stop a member.
    pub(crate) fn check_duplicates(&mut self, host: &mut impl Host<Socket = S>) -> Result<(), ShardExit> {
        if self.now < self.duplicate_check_due {
            return Ok(());
        }
        self.duplicate_check_due = self.now + DUPLICATE_CHECK_INTERVAL;
        let mut duplicate = NodeId(0);
        for (node, connections) in self.connections.duplicates(self.now) {
            host.log(LogEvent::DuplicateNode { node, connections });
            duplicate = node;
        }
        if std::mem::replace(&mut self.duplicate_node, duplicate) == duplicate {
            Ok(())
        } else {
            self.step_all(|_| Input::DuplicateNode { node: duplicate }, host)
        }
    }

    /// Dials the links that are due and aborts attempts that have timed out.
    pub(crate) fn dial_due(&mut self, host: &mut impl Host<Socket = S>) -> Result<(), ShardExit> {
        let now = self.now;
        let due = self.links.values().filter(|link| !link.is_up && link.due <= now);
        for node in due.map(|link| link.node).collect::<Vec<NodeId>>() {
            if self.links.get(&node).is_some_and(Link::is_idle) {
                self.dial(node, host)?;
            } else {
                self.break_link(node, false, host)?;
            }
        }
        Ok(())
    }

    fn dial(&mut self, node: NodeId, host: &mut impl Host<Socket = S>) -> Result<(), ShardExit> {
        let now = self.now;
        let Some(link) = self.links.get_mut(&node) else { return Ok(()) };
        // Only shard 0 logs outages, to avoid repeats.
        if !link.last_error.is_empty() && self.config.shard == 0 && link.should_report_outage(now) {
            host.log(LogEvent::PeerUnreachable { node, last_error: &link.last_error });
        }
        let Some(address) = link.address().map(str::to_owned) else {
            link.on_dial_not_started(now);
            return Ok(());
        };
        let target = DialTarget { node, address: &address, failures: link.failures };
        for lane in [Lane::Control, Lane::Bulk] {
            let Some(link) = self.links.get_mut(&node) else { return Ok(()) };
            let mut dialed = String::new();
            let connection =
                self.connections.try_insert(Stage::Link { node, lane, incarnation: None }, |id| {
                    let (socket, to) = host.dial(id, target)?;
                    dialed = to;
                    Ok::<S, String>(socket)
                });
            match connection {
                Ok(id) => {
                    link.last_error = format!("no response from {dialed}");
                    link.on_dialed(lane, id, now);
                }
                Err(error) => {
                    link.last_error = error;
                    link.on_dial_not_started(now);
                    return self.break_link(node, false, host);
                }
            }
        }
        Ok(())
    }

    /// Sends the Hello on a new outgoing connection.
    pub(crate) fn on_connected(&mut self, id: ConnectionId, host: &mut impl Host<Socket = S>) {
        let Some(connection) = self.connections.get(id) else { return };
        let Stage::Link { node, lane, .. } = connection.stage else { return };
        let config = &self.config;
        self.scratch.clear();
        hello::encode_peer_hello(
            &config.identity,
            &config.peer_address,
            node,
            config.shard,
            lane,
            &mut self.scratch,
        );
        self.connections.write(id, &self.scratch, HANDSHAKE_BACKLOG_BYTES_MAX);
        self.resume_reading(id, host);
    }

    pub(crate) fn on_dial_failed(
        &mut self,
        id: ConnectionId,
        error: &str,
        is_refused: bool,
        host: &mut impl Host<Socket = S>,
    ) -> Result<(), ShardExit> {
        let Some(connection) = self.connections.get(id) else { return Ok(()) };
        let Stage::Link { node, .. } = connection.stage else { return Ok(()) };
        if let Some(link) = self.links.get_mut(&node) {
            link.last_error = format!("{}: {error}", link.last_error);
        }
        self.break_link(node, is_refused, host)
    }

    /// Handles the Hello reply, the only frame received on an outgoing link.
    pub(crate) fn on_hello_reply(
        &mut self,
        id: ConnectionId,
        (node, lane): (NodeId, Lane),
        frame: &Frame<'_>,
        host: &mut impl Host<Socket = S>,
    ) -> Result<(), ShardExit> {
        let reply = match frame.header.kind {
            kind if kind == (kind::HELLO | kind::REPLY) => HelloReply::decode(frame.body).ok(),
            _ => None,
        };
        let validated = match reply {
            Some(reply) => {
                validate_reply(self.cells.values(), node, &reply).map(|()| (reply.incarnation, reply.timing))
            }
            None => Err("the remote side is not a Lockstep node".to_owned()),
        };
        let (incarnation, timing) = match validated {
            Ok(validated) => validated,
            Err(detail) => {
                host.log(LogEvent::PeerHandshakeFailed { node, detail: &detail });
                return self.break_link(node, false, host);
            }
        };
        if let Some(connection) = self.connections.get(id) {
            connection.stage = Stage::Link { node, lane, incarnation: Some(incarnation) };
        }
        let Some(link) = self.links.get_mut(&node) else { return Ok(()) };
        if !link.on_lane_up(lane, id) {
            return Ok(());
        }
        if link.on_up() {
            host.log(LogEvent::PeerReachable { node });
        }
        if let Some(difference) = timing_difference(&self.config.identity, node, &timing) {
            host.log(LogEvent::TimingMismatch { node, difference: &difference });
        }
        self.step_all(|_| Input::LinkUp { peer: node, election_timeout: election_timeout(&timing) }, host)
    }

    /// Closes both connections of a link and schedules a redial.
    pub(crate) fn break_link(
        &mut self,
        node: NodeId,
        is_refused: bool,
        host: &mut impl Host<Socket = S>,
    ) -> Result<(), ShardExit> {
        let Some(link) = self.links.get_mut(&node) else { return Ok(()) };
        if link.is_idle() {
            return Ok(());
        }
        let connections: Vec<ConnectionId> = link.connections().collect();
        let was_up = link.is_up;
        link.on_down(self.now);
        for id in connections {
            self.connections.close(host, id, false);
        }
        if was_up || is_refused {
            self.step_all(|_| Input::LinkDown { peer: node, is_refused }, host)?;
        }
        Ok(())
    }
}
