//! Keeps the node's directory current, and carries move steps to other groups (`docs/design/groups.md`).
//!
//! Both use an *exchange*: a short-lived connection to a peer port, on which each side sends its directory. Any
//! exchange may fail, because refreshes and steps are repeated. A node that hosts every cell starts none while its
//! cells have leaders.

use std::collections::BTreeMap;
use std::fmt::Debug;

use lockstep_core::hello::encode_peer_hello;
use lockstep_core::{Cell, ConnectionId, Input, Member, Span, Time};
use lockstep_wire::cursor::Reader;
use lockstep_wire::directory::ExchangeMessage;
use lockstep_wire::frame::Frame;
use lockstep_wire::hello::{HelloReply, Role};
use lockstep_wire::limit::PEER_FRAME_BYTES_MAX;
use lockstep_wire::request::kind;
use lockstep_wire::route::MoveStep;
use lockstep_wire::{CellId, CellSet, Epoch, Field, NodeId, Status, mutant};

use crate::connections::Stage;
use crate::host::{DialTarget, Host, LogEvent};
use crate::shard::{Shard, ShardExit};

const REFRESH_INTERVAL: Span = Span::from_ms(1_000);
/// Covers connecting, the TLS handshake and both directories.
const EXCHANGE_TIMEOUT: Span = Span::from_ms(2_000);
/// Maximum number of exchanges that a shard has started and that have not ended.
const DIALED_MAX: usize = 16;
/// Send backlog limit: one directory, and far fewer bytes of steps.
const BACKLOG_BYTES_MAX: usize = 2 * PEER_FRAME_BYTES_MAX;

/// A shard's exchanges.
#[derive(Debug, Default)]
pub(crate) struct Exchanges {
    /// The open connections in both directions.
    open: BTreeMap<ConnectionId, Exchange>,
    /// This iteration's encoded steps, by recipient.
    steps: BTreeMap<CellId, Vec<u8>>,
    refresh_due: Time,
    /// Rotates through the nodes to ask.
    turn: usize,
    /// The local cells that had no leader at the last refresh.
    pub(crate) leaderless: CellSet,
    /// The directory's epoch at the last refresh or exchange.
    epoch: Epoch,
}

#[derive(Debug)]
struct Exchange {
    deadline: Time,
    /// `None` for an accepted connection.
    dialed: Option<NodeId>,
    /// The frames to send once connected.
    frames: Vec<u8>,
}

impl Exchanges {
    pub(crate) fn new(epoch: Epoch) -> Exchanges {
        Exchanges { epoch, ..Exchanges::default() }
    }

    pub(crate) fn deadline(&self) -> Time {
        self.open.values().map(|exchange| exchange.deadline).fold(self.refresh_due, Time::min)
    }

    pub(crate) fn on_accepted(&mut self, id: ConnectionId, now: Time) {
        self.open.insert(id, Exchange { deadline: now + EXCHANGE_TIMEOUT, dialed: None, frames: Vec::new() });
    }

    pub(crate) fn on_closed(&mut self, id: ConnectionId) {
        self.open.remove(&id);
    }

    /// Halts a replica that has outlived a restore, since the restored cell grants the same locks.
    pub(crate) fn check_epoch(&self, id: CellId, cell: &Cell) -> Result<(), ShardExit> {
        let Some(epoch) = cell.epoch().filter(|epoch| *epoch < self.epoch) else { return Ok(()) };
        Err(ShardExit::Halted(format!(
            "cell {id} is in epoch {epoch} on this node, but the cluster has been restored with epoch {}, so \
             this replica must not grant locks again. Keep this node stopped, and keep its data. To check \
             the evidence, or to resume if the restore was a mistake, follow \"A node has halted\" in \
             docs/ops/restore.md",
            self.epoch
        )))
    }

    /// Picks the next of `candidates` that has no exchange in progress, so that a dead node delays no other.
    fn pick(&mut self, own: NodeId, mut candidates: Vec<Member>) -> Option<Member> {
        let dialed: Vec<NodeId> = self.open.values().filter_map(|exchange| exchange.dialed).collect();
        candidates.retain(|it| it.node != own && !it.peer_address.is_empty() && !dialed.contains(&it.node));
        if candidates.is_empty() || dialed.len() >= DIALED_MAX {
            return None;
        }
        self.turn = self.turn.wrapping_add(1);
        // The offset keeps the nodes from all asking the same one.
        let position = self.turn.wrapping_add(own.0.into()) % candidates.len();
        Some(candidates.swap_remove(position))
    }
}

impl<S: Copy + Debug> Shard<S> {
    /// Passes a step of cell `from` to cell `to`, on this node or on another.
    pub(crate) fn relay_step(
        &mut self,
        from: CellId,
        to: CellId,
        step: &[u8],
        host: &mut impl Host<Socket = S>,
    ) {
        if host.directory().hosted().contains(to) {
            return host.relay(to, step);
        }
        let Some(epoch) = self.cells.get(&from).and_then(Cell::epoch) else { return };
        let step = MoveStep::read(&mut Reader::new(step), "step").expect("a cell encoded the step");
        ExchangeMessage::Step { epoch, step }.encode(to, self.exchanges.steps.entry(to).or_default());
    }

    /// Copies the locations of the local cells to the directory.
    pub(crate) fn publish_locations(&mut self, host: &mut impl Host<Socket = S>) {
        let mut has_changed = false;
        for (id, cell) in &self.cells {
            if let Some((epoch, location)) = cell.location() {
                has_changed |= host.directory().publish(*id, epoch, location);
            }
        }
        self.on_directory_updated(has_changed, host);
    }

    fn on_directory_updated(&mut self, has_changed: bool, host: &mut impl Host<Socket = S>) {
        self.exchanges.epoch = host.directory().epoch();
        if has_changed {
            host.save_directory();
        }
    }

    /// Ends the exchanges that have timed out, and starts those that are due.
    pub(crate) fn run_exchanges(&mut self, host: &mut impl Host<Socket = S>) {
        let now = self.now;
        self.exchanges.open.retain(|id, exchange| {
            if exchange.deadline <= now {
                self.connections.close(host, *id, false);
            }
            exchange.deadline > now
        });
        for (cell, frames) in std::mem::take(&mut self.exchanges.steps) {
            let members = host.directory().members(cell).to_vec();
            self.start_exchange(members, cell, &frames, host);
        }
        if now >= self.exchanges.refresh_due {
            self.exchanges.refresh_due = now + REFRESH_INTERVAL;
            self.refresh_directory(host);
        }
    }

    fn refresh_directory(&mut self, host: &mut impl Host<Socket = S>) {
        self.publish_locations(host);
        let leaderless = self.cells.iter().filter(|(_, cell)| cell.raft().is_leaderless(self.now));
        let leaderless: CellSet = leaderless.map(|(id, _)| *id).collect();
        mutant!(DirectoryRemovesReplica, {
            let (own, directory) = (self.config.identity.node, host.directory());
            let omits = |members: &[Member]| !members.is_empty() && members.iter().all(|it| it.node != own);
            self.removed = leaderless.iter().filter(|cell| omits(directory.members(*cell))).collect();
        });
        let previous = std::mem::replace(&mut self.exchanges.leaderless, leaderless);
        self.are_links_stale |= !leaderless.is_empty() || !previous.is_empty();
        let has_remote_cells = host.directory().hosted() != CellSet::all(self.config.identity.cells);
        if leaderless.is_empty() && !(has_remote_cells && self.config.shard == 0) {
            return;
        }
        let mut nodes: Vec<Member> = host.directory().all_members().cloned().collect();
        nodes.extend_from_slice(&self.contacts);
        nodes.sort_by(|a, b| (a.node, &a.peer_address).cmp(&(b.node, &b.peer_address)));
        nodes.dedup();
        self.start_exchange(nodes, CellId(0), &[], host);
    }

    /// Dials one of `candidates`, to send `steps` to its shard for `cell`.
    fn start_exchange(
        &mut self,
        candidates: Vec<Member>,
        cell: CellId,
        steps: &[u8],
        host: &mut impl Host<Socket = S>,
    ) {
        let Some(Member { node, peer_address, .. }) =
            self.exchanges.pick(self.config.identity.node, candidates)
        else {
            return;
        };
        let target = DialTarget { node, address: &peer_address, failures: self.exchanges.turn };
        let dial = |id| host.dial(id, target).map(|(socket, _)| socket);
        let Ok(id) = self.connections.try_insert(Stage::Exchange, dial) else { return };
        let config = &self.config;
        let mut frames = Vec::new();
        let role = Role::PeerExchange(config.identity.to_peer(config.shard, node));
        encode_peer_hello(&config.identity, &config.peer_address, role, cell, &mut frames);
        frames.extend_from_slice(steps);
        host.directory().encode(&mut frames);
        let deadline = self.now + EXCHANGE_TIMEOUT;
        self.exchanges.open.insert(id, Exchange { deadline, dialed: Some(node), frames });
    }

    pub(crate) fn on_exchange_connected(&mut self, id: ConnectionId, host: &mut impl Host<Socket = S>) {
        if let Some(exchange) = self.exchanges.open.get_mut(&id) {
            self.connections.write(id, &std::mem::take(&mut exchange.frames), BACKLOG_BYTES_MAX);
            self.resume_reading(id, host);
        }
    }

    /// Handles a frame of an exchange. The inner error is a protocol violation.
    pub(crate) fn on_exchange_frame(
        &mut self,
        id: ConnectionId,
        frame: &Frame<'_>,
        host: &mut impl Host<Socket = S>,
    ) -> Result<Result<(), String>, ShardExit> {
        let dialed = self.exchanges.open.get(&id).and_then(|exchange| exchange.dialed);
        if let Some(node) = dialed.filter(|_| frame.header.kind == kind::HELLO | kind::REPLY) {
            match HelloReply::decode(frame.body) {
                Ok(reply) if reply.status == Status::Ok => {}
                Ok(reply) => {
                    host.log(LogEvent::PeerHandshakeFailed { node, detail: reply.detail });
                    self.close_connection(id, false, host)?;
                }
                Err(error) => return Ok(Err(error.to_string())),
            }
            return Ok(Ok(()));
        }
        match ExchangeMessage::decode(frame) {
            Ok(ExchangeMessage::Step { epoch, step }) => self.on_remote_step(epoch, &step, host)?,
            Ok(ExchangeMessage::Directory(view)) => {
                let has_changed = host.directory().merge(&view);
                self.on_directory_updated(has_changed, host);
                if dialed.is_none() {
                    self.scratch.clear();
                    host.directory().encode(&mut self.scratch);
                    self.connections.write(id, &self.scratch, BACKLOG_BYTES_MAX);
                }
                self.close_connection(id, true, host)?;
            }
            Err(error) => return Ok(Err(error.to_string())),
        }
        Ok(Ok(()))
    }

    fn on_remote_step(
        &mut self,
        epoch: Epoch,
        step: &MoveStep<'_>,
        host: &mut impl Host<Socket = S>,
    ) -> Result<(), ShardExit> {
        let cell = step.recipient();
        // An `Adopt` from before a restore would give its namespace a second owner.
        let is_same_epoch = self.cells.get(&cell).and_then(Cell::epoch) == Some(epoch);
        mutant!(StepEpochIgnored, is_same_epoch = true);
        if !is_same_epoch || step.source.max(step.to.cell) >= CellId(self.config.identity.cells) {
            return Ok(());
        }
        let mut encoded = Vec::new();
        step.put(&mut encoded);
        self.step(cell, Input::Relayed(&encoded), host)
    }
}
