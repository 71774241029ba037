//! Maintains the shard's peer links.
//!
//! There are links to exactly those nodes that are a peer of some cell or have an incoming connection, and to the
//! directory's members of a cell without a leader. Those notify a replica that was removed while it was down.
//! Dialing tries the advertised address and then those known to the cells, until one has the expected node id
//! and incarnation.

use std::collections::BTreeMap;
use std::fmt::Debug;

use lockstep_core::hello::{self, election_timeout, incarnation_conflict, timing_difference, validate_reply};
use lockstep_core::{Cell, ConnectionId, Input, Lane, Member, Span};
use lockstep_wire::frame::Frame;
use lockstep_wire::hello::{HelloReply, Role};
use lockstep_wire::request::kind;
use lockstep_wire::{CellSet, Incarnation, NodeId, Status};

use crate::connections::Stage;
use crate::host::{DialTarget, Host, LogEvent};
use crate::link::{Link, LinkId, Peer};
use crate::listener::HANDSHAKE_BACKLOG_BYTES_MAX;
use crate::shard::{Shard, ShardExit};

/// Beyond this many peers, nodes unknown to the cells get no links. This bounds the cost of arbitrary
/// connections to the peer port. Members and guests are exempt.
const PEERS_MAX: usize = 64;

const DUPLICATE_CHECK_INTERVAL: Span = Span::from_ms(2_000);

impl<S: Copy + Debug> Shard<S> {
    pub(crate) fn link(&mut self, id: LinkId) -> Option<&mut Link> {
        self.peers.get_mut(&id.node)?.link(id.cell)
    }

    /// Adds and removes links after the set of peers has changed.
    pub(crate) fn reconcile_links(&mut self, host: &mut impl Host<Socket = S>) -> Result<(), ShardExit> {
        if !std::mem::take(&mut self.are_links_stale) {
            return Ok(());
        }
        self.close_impostors(host)?;
        self.publish_locations(host);
        let mut wanted: BTreeMap<NodeId, Vec<String>> = BTreeMap::new();
        let epoch = host.directory().epoch();
        // A replica without state does not halt after a restore. It would offer its old manifest to joining nodes.
        let is_current =
            |cell: &Cell| cell.raft().bootstrap_id().is_none() || cell.epoch().unwrap_or_default() == epoch;
        let lost = self
            .cells
            .iter()
            .filter(|(id, cell)| self.exchanges.leaderless.contains(**id) && is_current(cell));
        let located: Vec<Member> = lost.flat_map(|(id, _)| host.directory().members(*id).to_vec()).collect();
        let located = located.iter().filter(|member| member.node != self.config.identity.node);
        let peers = self.cells.values().flat_map(|cell| cell.peers());
        for (node, address) in peers.chain(located.map(|member| (member.node, member.peer_address.as_str())))
        {
            let addresses = wanted.entry(node).or_default();
            if !address.is_empty() && addresses.iter().all(|other| other != address) {
                addresses.push(address.to_owned());
            }
        }
        let is_gone = |node: &NodeId| !wanted.contains_key(node) && self.peers[node].incoming == 0;
        let gone: Vec<NodeId> = self.peers.keys().copied().filter(is_gone).collect();
        for node in gone {
            self.break_links(node, host)?;
            self.peers.remove(&node);
        }
        for (node, addresses) in wanted {
            self.peers.entry(node).or_insert_with(|| Peer::new(self.cell_set, self.now)).known = addresses;
        }
        Ok(())
    }

    /// Closes all connections with the peers whose links served only cells that have since retired. Each side would
    /// otherwise keep its links for the sake of the other's.
    pub(crate) fn disconnect_unrelated_peers(
        &mut self,
        host: &mut impl Host<Socket = S>,
    ) -> Result<(), ShardExit> {
        let is_related =
            |peer: &Peer| peer.links.iter().any(|link| !link.cells.intersection(self.cell_set).is_empty());
        let unrelated: Vec<NodeId> =
            self.peers.iter().filter(|(_, peer)| !is_related(peer)).map(|(node, _)| *node).collect();
        for node in unrelated {
            self.disconnect(node, host)?;
            self.peers.remove(&node);
        }
        Ok(())
    }

    /// Closes the connections with a peer in both directions.
    fn disconnect(&mut self, node: NodeId, host: &mut impl Host<Socket = S>) -> Result<(), ShardExit> {
        let connections: Vec<_> = self.connections.peers().filter(|(_, peer, _)| *peer == node).collect();
        for (id, ..) in connections {
            self.close_connection(id, false, host)?;
        }
        self.break_links(node, host)
    }

    /// Closes connections whose incarnation conflicts with a new membership. Their messages may have been
    /// attributed to the real member, so its links are reset too.
    fn close_impostors(&mut self, host: &mut impl Host<Socket = S>) -> Result<(), ShardExit> {
        let find_conflict = |(id, node, incarnation): (ConnectionId, NodeId, Incarnation)| {
            Some((id, node, incarnation_conflict(self.cells.values(), node, incarnation)?))
        };
        let impostors: Vec<_> = self.connections.peers().filter_map(find_conflict).collect();
        for (id, node, detail) in impostors {
            host.log(LogEvent::PeerHandshakeFailed { node, detail: &detail });
            self.close_connection(id, false, host)?;
            self.break_links(node, host)?;
        }
        Ok(())
    }

    /// Records an incoming peer connection and its advertised address.
    pub(crate) fn on_peer_connected(&mut self, node: NodeId, address: &str) {
        if self.peers.contains_key(&node) || self.peers.len() < PEERS_MAX {
            let peer = self.peers.entry(node).or_insert_with(|| Peer::new(self.cell_set, self.now));
            peer.on_incoming(address, self.now);
        }
    }

    pub(crate) fn on_peer_disconnected(&mut self, node: NodeId) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.incoming = peer.incoming.saturating_sub(1);
            self.are_links_stale |= peer.incoming == 0;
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
        let mut due = Vec::new();
        for (node, peer) in &self.peers {
            let links = peer.links.iter().filter(|link| !link.is_up && link.due <= self.now);
            due.extend(links.map(|link| link.id(*node)));
        }
        for link in due {
            if self.link(link).is_some_and(|link| link.is_idle()) {
                self.dial(link, host)?;
            } else {
                self.break_link(link, false, host)?;
            }
        }
        Ok(())
    }

    fn dial(&mut self, link_id: LinkId, host: &mut impl Host<Socket = S>) -> Result<(), ShardExit> {
        let (now, LinkId { node, cell }) = (self.now, link_id);
        let Some(peer) = self.peers.get_mut(&node) else { return Ok(()) };
        let Some(link) = peer.link(cell) else { return Ok(()) };
        let (failures, last_error) = (link.failures, link.last_error.clone());
        // Only shard 0 logs outages, to avoid repeats.
        if !last_error.is_empty() && self.config.shard == 0 && peer.should_report_outage(now) {
            host.log(LogEvent::PeerUnreachable { node, last_error: &last_error });
        }
        let address = peer.address(failures).map(str::to_owned);
        let Some(link) = peer.link(cell) else { return Ok(()) };
        let Some(address) = address else {
            link.on_dial_not_started(now);
            return Ok(());
        };
        let target = DialTarget { node, address: &address, failures };
        for lane in [Lane::Control, Lane::Bulk] {
            let mut dialed = String::new();
            let connection =
                self.connections.try_insert(Stage::Link { link: link_id, lane, incarnation: None }, |id| {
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
                    return self.break_link(link_id, false, host);
                }
            }
        }
        Ok(())
    }

    /// Sends the Hello on a new outgoing connection.
    pub(crate) fn on_connected(&mut self, id: ConnectionId, host: &mut impl Host<Socket = S>) {
        let Some(connection) = self.connections.get(id) else { return };
        let Stage::Link { link, lane, .. } = connection.stage else {
            return self.on_exchange_connected(id, host);
        };
        let config = &self.config;
        let identity = config.identity.to_peer(config.shard, link.node);
        let role = match lane {
            Lane::Control => Role::PeerControl(identity),
            Lane::Bulk => Role::PeerBulk(identity),
        };
        self.scratch.clear();
        hello::encode_peer_hello(&config.identity, &config.peer_address, role, link.cell, &mut self.scratch);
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
        let Stage::Link { link: link_id, .. } = connection.stage else {
            return self.close_connection(id, false, host);
        };
        if let Some(link) = self.link(link_id) {
            link.last_error = format!("{}: {error}", link.last_error);
        }
        self.break_link(link_id, is_refused, host)
    }

    /// Handles the Hello reply, the only frame received on an outgoing link.
    pub(crate) fn on_hello_reply(
        &mut self,
        id: ConnectionId,
        (link_id, lane): (LinkId, Lane),
        frame: &Frame<'_>,
        host: &mut impl Host<Socket = S>,
    ) -> Result<(), ShardExit> {
        let reply = match frame.header.kind {
            kind if kind == (kind::HELLO | kind::REPLY) => HelloReply::decode(frame.body).ok(),
            _ => None,
        };
        let node = link_id.node;
        let validated = match reply {
            Some(reply) => validate_reply(self.cells.values(), node, &reply).map(|()| reply),
            None => Err("the remote side is not a Lockstep node".to_owned()),
        };
        let HelloReply { status, detail, incarnation, timing, placement, hosted, .. } = match validated {
            Ok(reply) => reply,
            Err(detail) => {
                host.log(LogEvent::PeerHandshakeFailed { node, detail: &detail });
                return self.break_link(link_id, false, host);
            }
        };
        // A cell would otherwise keep a guest that has retired, and the shard would redial it forever.
        for cell in self.cell_set.without(hosted).iter() {
            self.step(cell, Input::LinkDown { peer: node, is_refused: true }, host)?;
        }
        let groups = placement.partition(self.cell_set.intersection(hosted));
        if !groups.is_empty() && self.regroup_links(link_id, &groups, host)? {
            return Ok(());
        }
        if groups.is_empty() || status != Status::Ok {
            if let Some(link) = self.link(link_id) {
                detail.clone_into(&mut link.last_error);
            }
            // Without a common cell, the peer's connections can only be half open, and would keep the link wanted.
            return if groups.is_empty() {
                self.disconnect(node, host)
            } else {
                self.break_link(link_id, false, host)
            };
        }
        if let Some(connection) = self.connections.get(id) {
            connection.stage = Stage::Link { link: link_id, lane, incarnation: Some(incarnation) };
        }
        let Some(link) = self.link(link_id) else { return Ok(()) };
        if !link.on_lane_up(lane, id) {
            return Ok(());
        }
        link.on_up();
        let cells = link.cells;
        if self.peers.get_mut(&node).is_some_and(Peer::end_outage) {
            host.log(LogEvent::PeerReachable { node });
        }
        if let Some(difference) = timing_difference(&self.config.identity, node, &timing) {
            host.log(LogEvent::TimingMismatch { node, difference: &difference });
        }
        let election_timeout = election_timeout(&timing);
        cells
            .iter()
            .try_for_each(|cell| self.step(cell, Input::LinkUp { peer: node, election_timeout }, host))
    }

    /// Replaces a peer's links unless they serve `groups`, which `link` has learned. Returns whether
    /// it did.
    fn regroup_links(
        &mut self,
        link: LinkId,
        groups: &[CellSet],
        host: &mut impl Host<Socket = S>,
    ) -> Result<bool, ShardExit> {
        let Some(peer) = self.peers.get_mut(&link.node) else { return Ok(false) };
        if peer.links.len() == groups.len() && peer.links.iter().all(|link| groups.contains(&link.cells)) {
            return Ok(false);
        }
        let failures = peer.link(link.cell).map_or(0, |link| link.failures);
        self.break_links(link.node, host)?;
        if let Some(peer) = self.peers.get_mut(&link.node) {
            peer.regroup(groups, failures, self.now);
        }
        Ok(true)
    }

    fn break_links(&mut self, node: NodeId, host: &mut impl Host<Socket = S>) -> Result<(), ShardExit> {
        let links = self.peers.get(&node).into_iter().flat_map(|peer| &peer.links);
        let ids: Vec<LinkId> = links.map(|link| link.id(node)).collect();
        ids.into_iter().try_for_each(|id| self.break_link(id, false, host))
    }

    /// Closes both connections of a link and schedules a redial.
    pub(crate) fn break_link(
        &mut self,
        LinkId { node, cell }: LinkId,
        is_refused: bool,
        host: &mut impl Host<Socket = S>,
    ) -> Result<(), ShardExit> {
        let Some(peer) = self.peers.get_mut(&node) else { return Ok(()) };
        let Some(link) = peer.link(cell).filter(|link| !link.is_idle()) else { return Ok(()) };
        for id in link.connections() {
            self.connections.close(host, id, false);
        }
        let Link { is_up: was_up, cells, .. } = *link;
        link.on_down(self.now);
        peer.begin_outage(self.now);
        if was_up || is_refused {
            for cell in cells.iter() {
                self.step(cell, Input::LinkDown { peer: node, is_refused }, host)?;
            }
        }
        Ok(())
    }
}
