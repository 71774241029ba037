//! Connects the cells to other nodes, through [`crate::peers`] and [`crate::exchange`].

use std::fmt::Debug;

use lockstep_core::hello::{self, election_timeout, incarnation_conflict, timing_difference, validate_reply};
use lockstep_core::{Cell, ConnectionId, Input, Lane, Member};
use lockstep_wire::frame::Frame;
use lockstep_wire::hello::{HelloReply, Role};
use lockstep_wire::request::kind;
use lockstep_wire::route::MoveStep;
use lockstep_wire::stream::describe_lost_probe;
use lockstep_wire::{CellId, CellSet, Epoch, Field, Incarnation, NodeId, Status, mutant};

use super::Shard;
use crate::connections::{HANDSHAKE_BACKLOG_BYTES_MAX, Stage};
use crate::exchange::{ExchangeAction, Exchanger};
use crate::host::{DialTarget, Host, LogEvent, ShardExit};
use crate::link::{Link, LinkId, Peer};
use crate::trunks;

impl<S: Copy + Debug> Shard<S> {
    /// Adds and removes links after the set of peers has changed.
    pub(super) fn reconcile_links(&mut self, host: &mut impl Host<Socket = S>) -> Result<(), ShardExit> {
        if !self.peers.poll_stale() {
            return Ok(());
        }
        self.close_impostors(host)?;
        self.exchanges.publish_locations(self.cells.replicas(), host);
        let wanted = self.peers.wanted(self.config.identity.node, self.cells(), host);
        for node in self.peers.unwanted(&wanted) {
            self.break_links(node, host)?;
            self.peers.remove(node);
        }
        self.peers.add_wanted(wanted, self.cells.ids(), self.now);
        Ok(())
    }

    /// Closes all connections with the peers whose links served only cells that have since retired. Each side
    /// would otherwise keep its links for the sake of the other's.
    pub(super) fn disconnect_unrelated_peers(
        &mut self,
        host: &mut impl Host<Socket = S>,
    ) -> Result<(), ShardExit> {
        for node in self.peers.unrelated(self.cells.ids()) {
            self.disconnect(node, host)?;
            self.peers.remove(node);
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
            Some((id, node, incarnation_conflict(self.cells().values(), node, incarnation, Epoch(0))?))
        };
        let impostors: Vec<_> = self.connections.peers().filter_map(find_conflict).collect();
        for (id, node, detail) in impostors {
            host.log(LogEvent::PeerHandshakeFailed { node, detail: &detail });
            self.close_connection(id, false, host)?;
            self.break_links(node, host)?;
        }
        Ok(())
    }

    /// Dials or probes the links that are due, and breaks those that have timed out.
    pub(super) fn maintain_links(&mut self, host: &mut impl Host<Socket = S>) -> Result<(), ShardExit> {
        for id in self.peers.due_links(self.now) {
            let Some(link) = self.peers.link(id) else { continue };
            let is_alive = if link.is_up {
                link.probe(&mut self.connections, self.now)
            } else {
                link.is_idle()
                    && self.peers.dial(id, self.config.shard, &mut self.connections, self.now, host)
            };
            if !is_alive {
                self.break_link(id, false, host)?;
            }
        }
        Ok(())
    }

    /// Sends the Hello on a new outgoing connection.
    pub(super) fn on_connected(&mut self, id: ConnectionId, host: &mut impl Host<Socket = S>) {
        let Some(connection) = self.connections.get(id) else { return };
        let Stage::Link { link, lane, .. } = connection.stage else {
            return self.exchanger().on_connected(id, host);
        };
        let config = &self.config;
        let epoch = self.cells.replicas().get(&link.cell).map_or(Epoch(0), |cell| cell.lineage().epoch);
        let identity = config.identity.to_peer(config.shard, link.node, epoch);
        let role = match lane {
            Lane::Control => Role::PeerControl(identity),
            Lane::Bulk => Role::PeerBulk(identity),
            Lane::Streams => Role::PeerStreams(identity),
        };
        self.connections.write_with(id, HANDSHAKE_BACKLOG_BYTES_MAX, |out| {
            hello::encode_peer_hello(&config.identity, &config.peer_address, role, link.cell, out);
        });
        self.connections.resume_reading(id, host);
    }

    pub(super) fn on_dial_failed(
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
        if let Some(link) = self.peers.link(link_id) {
            link.last_error = format!("{}: {error}", link.last_error);
        }
        self.break_link(link_id, is_refused, host)
    }

    /// Handles the Hello reply, the first frame received on an outgoing link.
    pub(super) fn on_hello_reply(
        &mut self,
        id: ConnectionId,
        link_id: LinkId,
        lane: Lane,
        frame: &Frame<'_>,
        host: &mut impl Host<Socket = S>,
    ) -> Result<(), ShardExit> {
        let reply = match frame.header.kind {
            kind if kind == (kind::HELLO | kind::REPLY) => HelloReply::decode(frame.body).ok(),
            _ => None,
        };
        let node = link_id.node;
        let is_own_cluster = reply.as_ref().is_some_and(|it| it.cluster == self.config.identity.cluster);
        let validated = match reply {
            Some(reply) => validate_reply(self.cells().values(), node, &reply).map(|()| reply),
            None => Err("the remote side is not a Lockstep node".to_owned()),
        };
        let HelloReply { status, detail, incarnation, timing, placement, hosted, .. } = match validated {
            Ok(reply) => reply,
            Err(detail) => {
                host.log(LogEvent::PeerHandshakeFailed { node, detail: &detail });
                if let Some(link) = self.peers.link(link_id) {
                    link.last_error = detail;
                }
                if is_own_cluster {
                    self.check_for_restore(link_id, host);
                }
                return self.break_link(link_id, false, host);
            }
        };
        // A cell would otherwise keep a guest that has retired, and the shard would redial it forever.
        for cell in self.cells.ids().without(hosted).iter() {
            self.step(cell, Input::LinkDown { peer: node, is_refused: true }, host)?;
        }
        let groups = placement.partition(self.cells.ids().intersection(hosted));
        if !groups.is_empty() && self.regroup_links(link_id, &groups, host)? {
            return Ok(());
        }
        if groups.is_empty() || status != Status::Ok {
            if let Some(link) = self.peers.link(link_id) {
                detail.clone_into(&mut link.last_error);
            }
            // Without a common cell, the peer's connections can only be half open, and would keep the link
            // wanted.
            return if groups.is_empty() {
                self.disconnect(node, host)
            } else {
                self.break_link(link_id, false, host)
            };
        }
        if let Some(connection) = self.connections.get(id) {
            connection.stage = Stage::Link { link: link_id, lane, incarnation: Some(incarnation) };
        }
        if lane == Lane::Streams {
            self.trunks.insert(id, None);
        }
        let Some(link) = self.peers.link(link_id) else { return Ok(()) };
        if !link.on_lane_up(lane, id) {
            return Ok(());
        }
        link.election_timeout = election_timeout(&timing);
        link.probe(&mut self.connections, self.now);
        if let Some(difference) = timing_difference(&self.config.identity, node, &timing) {
            host.log(LogEvent::TimingMismatch { node, difference: &difference });
        }
        Ok(())
    }

    /// Exchanges directories with the node of this cluster that a link has reached but cannot use. If a
    /// restore has replaced that member, this node learns the new epoch even while its cells have leaders.
    ///
    /// Each attempt of the link causes at most one exchange, so the link's backoff bounds the rate.
    fn check_for_restore(&mut self, link: LinkId, host: &mut impl Host<Socket = S>) {
        mutant!(RejectedLinkStartsNoExchange, { return });
        let Some(peer) = self.peers.get_mut(link.node) else { return };
        let Some(failures) = peer.link(link.cell).map(|link| link.failures) else { return };
        let Some(address) = peer.address(failures).map(str::to_owned) else { return };
        self.exchanger().refresh_from(DialTarget { node: link.node, address: &address, failures }, host);
    }

    /// Sends a peer's probe back, or handles the return of this shard's own.
    pub(super) fn on_probe(
        &mut self,
        trunk: ConnectionId,
        padding: &[u8],
        host: &mut impl Host<Socket = S>,
    ) -> Result<(), ShardExit> {
        let Some(&Stage::Link { link: link_id, .. }) = self.connections.get(trunk).map(|it| &it.stage) else {
            trunks::send_probe(trunk, padding, &mut self.connections);
            return Ok(());
        };
        let Some(link) = self.peers.link(link_id) else { return Ok(()) };
        if !link.on_probe_returned(self.now) {
            return Ok(());
        }
        let Link { cells, election_timeout, .. } = *link;
        let node = link_id.node;
        if self.peers.get_mut(node).is_some_and(Peer::end_outage) {
            host.log(LogEvent::PeerReachable { node });
        }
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
        let Some(peer) = self.peers.get_mut(link.node) else { return Ok(false) };
        if peer.links.len() == groups.len() && peer.links.iter().all(|link| groups.contains(&link.cells)) {
            return Ok(false);
        }
        let failures = peer.link(link.cell).map_or(0, |link| link.failures);
        self.break_links(link.node, host)?;
        if let Some(peer) = self.peers.get_mut(link.node) {
            peer.regroup(groups, failures, self.now);
        }
        Ok(true)
    }

    fn break_links(&mut self, node: NodeId, host: &mut impl Host<Socket = S>) -> Result<(), ShardExit> {
        self.peers.links_to(node).into_iter().try_for_each(|id| self.break_link(id, false, host))
    }

    /// Closes a link and notifies its cells.
    pub(super) fn break_link(
        &mut self,
        link: LinkId,
        is_refused: bool,
        host: &mut impl Host<Socket = S>,
    ) -> Result<(), ShardExit> {
        self.report_failed_dial(link, host)?;
        let cells = self.peers.break_link(link, is_refused, &mut self.connections, self.now, host);
        for cell in cells.unwrap_or_default().iter() {
            self.step(cell, Input::LinkDown { peer: link.node, is_refused }, host)?;
        }
        Ok(())
    }

    fn report_failed_dial(&mut self, id: LinkId, host: &mut impl Host<Socket = S>) -> Result<(), ShardExit> {
        let Some(link) = self.peers.link(id).filter(|link| !link.is_up) else { return Ok(()) };
        let is_probe_lost = link.awaits_first_probe() && link.due <= self.now;
        if is_probe_lost {
            link.last_error = describe_lost_probe(self.config.identity.node, id.node);
            host.log(LogEvent::PeerHandshakeFailed { node: id.node, detail: &link.last_error });
        }
        let cells = link.cells;
        cells
            .iter()
            .try_for_each(|cell| self.step(cell, Input::DialFailed { peer: id.node, is_probe_lost }, host))
    }

    /// Advances the exchanges, and refreshes the directory when that is due.
    pub(super) fn run_exchanges(&mut self, host: &mut impl Host<Socket = S>) {
        self.exchanger().run(host);
        if !self.exchanges.poll_refresh(self.now) {
            return;
        }
        self.exchanges.publish_locations(self.cells.replicas(), host);
        let leaderless = self.cells.leaderless(self.now);
        mutant!(DirectoryRemovesReplica, {
            let own = self.config.identity.node;
            let directory = host.directory();
            let omits = |members: &[Member]| !members.is_empty() && members.iter().all(|it| it.node != own);
            for cell in leaderless.iter().filter(|cell| omits(directory.members(*cell))) {
                self.lifecycle.on_removed(cell);
            }
        });
        self.peers.set_leaderless(leaderless);
        self.exchanger().refresh(leaderless, host);
    }

    /// Handles a frame of an exchange. The inner error is a protocol violation.
    pub(super) fn on_exchange_frame(
        &mut self,
        id: ConnectionId,
        frame: &Frame<'_>,
        host: &mut impl Host<Socket = S>,
    ) -> Result<Result<(), String>, ShardExit> {
        match self.exchanger().on_frame(id, frame, host) {
            Ok(ExchangeAction::Continue) => Ok(Ok(())),
            Ok(ExchangeAction::Close { after_send }) => self.close_connection(id, after_send, host).map(Ok),
            Ok(ExchangeAction::Deliver { epoch, step }) => self.on_remote_step(epoch, &step, host).map(Ok),
            Err(reason) => Ok(Err(reason)),
        }
    }

    fn on_remote_step(
        &mut self,
        epoch: Epoch,
        step: &MoveStep<'_>,
        host: &mut impl Host<Socket = S>,
    ) -> Result<(), ShardExit> {
        let cell = step.recipient();
        // An `Adopt` from before a restore would give its namespace a second owner.
        let is_same_epoch = self.cells.get(cell).and_then(Cell::epoch) == Some(epoch);
        mutant!(StepEpochIgnored, is_same_epoch = true);
        if !is_same_epoch || step.source.max(step.to.cell) >= CellId(self.config.identity.cells) {
            return Ok(());
        }
        let mut encoded = Vec::new();
        step.put(&mut encoded);
        self.step(cell, Input::Relayed(&encoded), host)
    }

    fn exchanger(&mut self) -> Exchanger<'_, S> {
        Exchanger {
            exchanges: &mut self.exchanges,
            connections: &mut self.connections,
            config: &self.config,
            now: self.now,
        }
    }
}
