//! Maintains the shard's peer links.
//!
//! There are links to exactly those nodes that are a peer of some cell or have an incoming connection, and to
//! the directory's members of a cell without a leader. Those notify a replica that was removed while it was
//! down. Dialing tries the advertised address and then those known to the cells, until one has the expected
//! node id and incarnation.

use core::net::SocketAddr;
use std::collections::BTreeMap;

use lockstep_core::{Cell, Lane, Member, Span, Time};
use lockstep_wire::peer::encode_heartbeats;
use lockstep_wire::{CellId, CellSet, NodeId};

use crate::connections::{Connections, PEER_BACKLOG_BYTES_MAX, Stage};
use crate::host::{DialTarget, Host, LogEvent};
use crate::link::{LANES, Link, LinkId, Peer};

/// Beyond this many peers, nodes unknown to the cells get no links. This bounds the cost of arbitrary
/// connections to the peer port. Members and guests are exempt.
const PEERS_MAX: usize = 64;

const DUPLICATE_CHECK_INTERVAL: Span = Span::from_ms(2_000);

/// The known peer addresses of each node.
type Addresses = BTreeMap<NodeId, Vec<String>>;

#[derive(Debug)]
pub(crate) struct Peers {
    nodes: BTreeMap<NodeId, Peer>,
    /// `nodes` may no longer match the cells' peers.
    is_stale: bool,
    /// The local cells that had no leader at the last directory refresh.
    leaderless: CellSet,
    duplicate_check_due: Time,
    /// A node that is running twice, or 0 if there is none.
    pub(crate) duplicate_node: NodeId,
}

impl Peers {
    pub(crate) fn new(now: Time) -> Peers {
        Peers {
            nodes: BTreeMap::new(),
            is_stale: true,
            leaderless: CellSet::default(),
            duplicate_check_due: now,
            duplicate_node: NodeId(0),
        }
    }

    #[inline]
    pub(crate) fn link(&mut self, id: LinkId) -> Option<&mut Link> {
        self.nodes.get_mut(&id.node)?.link(id.cell)
    }

    pub(crate) fn nodes(&self) -> &BTreeMap<NodeId, Peer> {
        &self.nodes
    }

    pub(crate) fn get_mut(&mut self, node: NodeId) -> Option<&mut Peer> {
        self.nodes.get_mut(&node)
    }

    /// Forgets a peer. Break its links first.
    pub(crate) fn remove(&mut self, node: NodeId) {
        self.nodes.remove(&node);
    }

    pub(crate) fn links_to(&self, node: NodeId) -> Vec<LinkId> {
        let links = self.nodes.get(&node).into_iter().flat_map(|peer| &peer.links);
        links.map(|link| link.id(node)).collect()
    }

    /// When the next link is due.
    pub(crate) fn deadline(&self) -> Time {
        let links = self.nodes.values().flat_map(|peer| &peer.links);
        links.map(|link| link.due).fold(Time::NEVER, Time::min)
    }

    /// The links to dial or probe, and those whose attempt has timed out.
    pub(crate) fn due_links(&self, now: Time) -> Vec<LinkId> {
        let mut due = Vec::new();
        for (node, peer) in &self.nodes {
            let links = peer.links.iter().filter(|link| link.due <= now);
            due.extend(links.map(|link| link.id(*node)));
        }
        due
    }

    pub(crate) fn mark_stale(&mut self) {
        self.is_stale = true;
    }

    /// Returns `true` once after the wanted peers may have changed.
    pub(crate) fn poll_stale(&mut self) -> bool {
        std::mem::take(&mut self.is_stale)
    }

    pub(crate) fn set_leaderless(&mut self, cells: CellSet) {
        self.is_stale |= !cells.is_empty() || !self.leaderless.is_empty();
        self.leaderless = cells;
    }

    /// The peers that the `cells` of node `own` need.
    pub(crate) fn wanted(
        &self,
        own: NodeId,
        cells: &BTreeMap<CellId, Cell>,
        host: &mut impl Host,
    ) -> Addresses {
        let mut wanted = Addresses::new();
        let epoch = host.directory().epoch();
        // A replica without state does not halt after a restore. It would offer its old manifest to joining
        // nodes.
        let is_current =
            |cell: &Cell| cell.raft().bootstrap_id().is_none() || cell.epoch().unwrap_or_default() == epoch;
        let lost = cells.iter().filter(|(id, cell)| self.leaderless.contains(**id) && is_current(cell));
        let located: Vec<Member> = lost.flat_map(|(id, _)| host.directory().members(*id).to_vec()).collect();
        let located = located.iter().filter(|member| member.node != own);
        let peers = cells.values().flat_map(|cell| cell.peers());
        for (node, address) in peers.chain(located.map(|member| (member.node, member.peer_address.as_str())))
        {
            let addresses = wanted.entry(node).or_default();
            if !address.is_empty() && addresses.iter().all(|other| other != address) {
                addresses.push(address.to_owned());
            }
        }
        wanted
    }

    /// The peers that are not `wanted` and have no incoming connection.
    pub(crate) fn unwanted(&self, wanted: &Addresses) -> Vec<NodeId> {
        let is_gone = |node: &NodeId| !wanted.contains_key(node) && self.nodes[node].incoming == 0;
        self.nodes.keys().copied().filter(is_gone).collect()
    }

    /// Updates the addresses of the `wanted` peers. A new peer gets one link for `cells`.
    pub(crate) fn add_wanted(&mut self, wanted: Addresses, cells: CellSet, now: Time) {
        for (node, addresses) in wanted {
            self.nodes.entry(node).or_insert_with(|| Peer::new(cells, now)).known = addresses;
        }
    }

    /// The peers whose links serve none of `cells`.
    pub(crate) fn unrelated(&self, cells: CellSet) -> Vec<NodeId> {
        let is_related =
            |peer: &Peer| peer.links.iter().any(|link| !link.cells.intersection(cells).is_empty());

        self.nodes.iter().filter(|(_, peer)| !is_related(peer)).map(|(node, _)| *node).collect()
    }

    /// Records an incoming peer connection and its advertised address.
    pub(crate) fn on_incoming(&mut self, node: NodeId, address: &str, cells: CellSet, now: Time) {
        if self.nodes.contains_key(&node) || self.nodes.len() < PEERS_MAX {
            let peer = self.nodes.entry(node).or_insert_with(|| Peer::new(cells, now));
            peer.on_incoming(address, now);
        }
    }

    pub(crate) fn on_incoming_closed(&mut self, node: NodeId) {
        if let Some(peer) = self.nodes.get_mut(&node) {
            peer.incoming = peer.incoming.saturating_sub(1);
            self.is_stale |= peer.incoming == 0;
        }
    }

    /// Reports two processes running on copies of one data directory, which can break safety at any time.
    /// Neither is stopped, because an attacker could use that to stop a member.
    ///
    /// Returns the duplicate node, or 0 for none, if it differs from the previous result.
    pub(crate) fn check_duplicates<S: Copy>(
        &mut self,
        connections: &Connections<S>,
        now: Time,
        host: &mut impl Host<Socket = S>,
    ) -> Option<NodeId> {
        if now < self.duplicate_check_due {
            return None;
        }
        self.duplicate_check_due = now + DUPLICATE_CHECK_INTERVAL;
        let mut duplicate = NodeId(0);
        for (node, connections) in connections.duplicates(now) {
            host.log(LogEvent::DuplicateNode { node, connections });
            duplicate = node;
        }
        (std::mem::replace(&mut self.duplicate_node, duplicate) != duplicate).then_some(duplicate)
    }

    /// Dials all lanes of an idle link. Returns `false` if the host failed to, so that the link must be
    /// broken.
    #[must_use]
    pub(crate) fn dial<S: Copy>(
        &mut self,
        link_id: LinkId,
        shard: u16,
        connections: &mut Connections<S>,
        now: Time,
        host: &mut impl Host<Socket = S>,
    ) -> bool {
        let LinkId { node, cell } = link_id;
        let Some(peer) = self.nodes.get_mut(&node) else { return true };
        let Some(link) = peer.link(cell) else { return true };
        let failures = link.failures;
        let last_error = link.last_error.clone();
        // Only shard 0 logs outages, to avoid repeats.
        if !last_error.is_empty() && shard == 0 && peer.should_report_outage(now) {
            host.log(LogEvent::PeerUnreachable { node, last_error: &last_error });
        }
        let address = peer.address(failures).map(str::to_owned);
        let Some(link) = peer.link(cell) else { return true };
        let Some(address) = address else {
            link.on_dial_not_started(now);
            return true;
        };
        let target = DialTarget { node, address: &address, failures };
        for lane in LANES {
            let mut dialed = String::new();
            let connection =
                connections.try_insert(Stage::Link { link: link_id, lane, incarnation: None }, |id| {
                    let (socket, to) = host.dial(id, target)?;
                    dialed = to;
                    Ok::<S, String>(socket)
                });
            match connection {
                Ok(id) => {
                    link.last_error = format!("no response from {dialed}");
                    if lane == Lane::Streams {
                        link.is_loopback =
                            dialed.parse().is_ok_and(|to: SocketAddr| to.ip().to_canonical().is_loopback());
                    }
                    link.on_dialed(lane, id, now);
                }
                Err(error) => {
                    link.last_error = error;
                    link.on_dial_not_started(now);
                    return false;
                }
            }
        }
        true
    }

    /// Closes the connections of a link and schedules a redial. Returns the cells to notify, if any.
    #[must_use]
    pub(crate) fn break_link<S: Copy>(
        &mut self,
        LinkId { node, cell }: LinkId,
        is_refused: bool,
        connections: &mut Connections<S>,
        now: Time,
        host: &mut impl Host<Socket = S>,
    ) -> Option<CellSet> {
        let peer = self.nodes.get_mut(&node)?;
        let link = peer.link(cell).filter(|link| !link.is_idle())?;
        for id in link.connections() {
            connections.close(host, id, false);
        }
        let Link { is_up: was_up, cells, .. } = *link;
        link.on_down(now);
        peer.begin_outage(now);
        (was_up || is_refused).then_some(cells)
    }

    /// Sends the heartbeats of all cells as one frame per link.
    pub(crate) fn flush_heartbeats<S: Copy>(&mut self, connections: &mut Connections<S>) {
        let links = self.nodes.values_mut().flat_map(|peer| &mut peer.links);
        for link in links.filter(|link| !link.heartbeats.is_empty()) {
            if let Some(id) = link.connection(Lane::Control) {
                let encode = |out: &mut Vec<u8>| encode_heartbeats(&link.heartbeats, out);
                if !connections.write_with(id, PEER_BACKLOG_BYTES_MAX, encode) {
                    connections.mark_overflowed(id);
                }
            }
            link.heartbeats.clear();
        }
    }
}
