//! Keeps the node's directory current, and carries move steps to other groups (`docs/design/groups.md`).
//!
//! Both use an *exchange*: a short-lived connection to a peer port, on which each side sends its directory.
//! Any exchange may fail, because refreshes and steps are repeated. A node that hosts every cell starts none
//! while its cells have leaders, and its peers accept its links.

use std::collections::BTreeMap;

use lockstep_core::hello::encode_peer_hello;
use lockstep_core::{Cell, ConnectionId, Member, Span, Time};
use lockstep_wire::cursor::Reader;
use lockstep_wire::directory::ExchangeMessage;
use lockstep_wire::frame::Frame;
use lockstep_wire::hello::{HelloReply, Role};
use lockstep_wire::limit::PEER_FRAME_BYTES_MAX;
use lockstep_wire::request::kind;
use lockstep_wire::route::MoveStep;
use lockstep_wire::{CellId, CellSet, Epoch, Field, NodeId, Status};

use crate::config::ShardConfig;
use crate::connections::{Connections, Stage};
use crate::host::{DialTarget, Host, LogEvent, ShardExit};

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
    /// The nodes in the configuration.
    contacts: Vec<Member>,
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

/// What the shard must do after a frame of an exchange.
pub(crate) enum ExchangeAction<'a> {
    Continue,
    Close { after_send: bool },
    Deliver { epoch: Epoch, step: MoveStep<'a> },
}

impl Exchanges {
    pub(crate) fn new(epoch: Epoch, contacts: Vec<Member>) -> Exchanges {
        Exchanges { epoch, contacts, ..Exchanges::default() }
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
             docs/ops/runbook.md",
            self.epoch
        )))
    }

    /// Whether there is room for an exchange with `node`. Each node gets one at a time, so that a dead one
    /// delays no other.
    fn may_dial(&self, node: NodeId) -> bool {
        let dialed = || self.open.values().filter_map(|exchange| exchange.dialed);
        dialed().count() < DIALED_MAX && dialed().all(|other| other != node)
    }

    /// Picks the next of `candidates` that may be dialed.
    fn pick(&mut self, own: NodeId, mut candidates: Vec<Member>) -> Option<Member> {
        candidates.retain(|it| it.node != own && !it.peer_address.is_empty() && self.may_dial(it.node));
        if candidates.is_empty() {
            return None;
        }
        self.turn = self.turn.wrapping_add(1);
        // The offset keeps the nodes from all asking the same one.
        let position = self.turn.wrapping_add(own.0.into()) % candidates.len();
        Some(candidates.swap_remove(position))
    }

    /// Passes a step of cell `from` to cell `to`, on this node or on another.
    pub(crate) fn relay_step(&mut self, from: &Cell, to: CellId, step: &[u8], host: &mut impl Host) {
        if host.directory().hosted().contains(to) {
            return host.relay(to, step);
        }
        let Some(epoch) = from.epoch() else { return };
        let step = MoveStep::read(&mut Reader::new(step), "step").expect("a cell encoded the step");
        ExchangeMessage::Step { epoch, step }.encode(to, self.steps.entry(to).or_default());
    }

    /// Copies the locations of the local cells to the directory.
    pub(crate) fn publish_locations(&mut self, cells: &BTreeMap<CellId, Cell>, host: &mut impl Host) {
        let mut has_changed = false;
        for (id, cell) in cells {
            if let Some((epoch, location)) = cell.location() {
                has_changed |= host.directory().publish(*id, epoch, location);
            }
        }
        self.on_directory_updated(has_changed, host);
    }

    fn on_directory_updated(&mut self, has_changed: bool, host: &mut impl Host) {
        self.epoch = host.directory().epoch();
        if has_changed {
            host.save_directory();
        }
    }

    /// Returns `true` once per [`REFRESH_INTERVAL`].
    pub(crate) fn poll_refresh(&mut self, now: Time) -> bool {
        let is_due = now >= self.refresh_due;
        if is_due {
            self.refresh_due = now + REFRESH_INTERVAL;
        }
        is_due
    }
}

/// Borrows the state that the I/O of exchanges needs.
pub(crate) struct Exchanger<'a, S> {
    pub(crate) exchanges: &'a mut Exchanges,
    pub(crate) connections: &'a mut Connections<S>,
    pub(crate) config: &'a ShardConfig,
    pub(crate) now: Time,
}

impl<S: Copy> Exchanger<'_, S> {
    /// Ends the exchanges that have timed out, and starts those for this iteration's steps.
    pub(crate) fn run(&mut self, host: &mut impl Host<Socket = S>) {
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
    }

    /// Asks another node for its directory, if a local cell is `leaderless`, the cluster has remote cells, or
    /// the cells have left all of this node's contacts. An `init` or a restore on those machines then meets
    /// this group.
    pub(crate) fn refresh(&mut self, leaderless: CellSet, host: &mut impl Host<Socket = S>) {
        let has_remote_cells = host.directory().hosted() != CellSet::all(self.config.identity.cells);
        let own = self.config.identity.node;
        let mut contacts = self.exchanges.contacts.iter().filter(|contact| contact.node != own).peekable();
        let has_left_contacts = contacts.peek().is_some()
            && host.directory().all_members().next().is_some()
            && contacts
                .all(|contact| host.directory().all_members().all(|member| member.node != contact.node));
        if leaderless.is_empty() && !((has_remote_cells || has_left_contacts) && self.config.shard == 0) {
            return;
        }
        let mut nodes: Vec<Member> = host.directory().all_members().cloned().collect();
        nodes.extend_from_slice(&self.exchanges.contacts);
        nodes.sort_by(|a, b| (a.node, &a.peer_address).cmp(&(b.node, &b.peer_address)));
        nodes.dedup();
        self.start_exchange(nodes, CellId(0), &[], host);
    }

    /// Asks the node at `target` for its directory, unless an exchange with it is in progress.
    pub(crate) fn refresh_from(&mut self, target: DialTarget<'_>, host: &mut impl Host<Socket = S>) {
        if self.exchanges.may_dial(target.node) {
            self.dial(target, CellId(0), &[], host);
        }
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
        self.dial(target, cell, steps, host);
    }

    fn dial(&mut self, target: DialTarget<'_>, cell: CellId, steps: &[u8], host: &mut impl Host<Socket = S>) {
        let node = target.node;
        let dial = |id| host.dial(id, target).map(|(socket, _)| socket);
        let Ok(id) = self.connections.try_insert(Stage::Exchange, dial) else { return };
        let config = self.config;
        let mut frames = Vec::new();
        let role = Role::PeerExchange(config.identity.to_peer(config.shard, node, Epoch(0)));
        encode_peer_hello(&config.identity, &config.peer_address, role, cell, &mut frames);
        frames.extend_from_slice(steps);
        host.directory().encode(&mut frames);
        let deadline = self.now + EXCHANGE_TIMEOUT;
        self.exchanges.open.insert(id, Exchange { deadline, dialed: Some(node), frames });
    }

    pub(crate) fn on_connected(&mut self, id: ConnectionId, host: &mut impl Host<Socket = S>) {
        if let Some(exchange) = self.exchanges.open.get_mut(&id) {
            self.connections.write(id, &std::mem::take(&mut exchange.frames), BACKLOG_BYTES_MAX);
            self.connections.resume_reading(id, host);
        }
    }

    /// Handles a frame of an exchange. An error is a protocol violation.
    pub(crate) fn on_frame<'f>(
        &mut self,
        id: ConnectionId,
        frame: &Frame<'f>,
        host: &mut impl Host<Socket = S>,
    ) -> Result<ExchangeAction<'f>, String> {
        let dialed = self.exchanges.open.get(&id).and_then(|exchange| exchange.dialed);
        if let Some(node) = dialed.filter(|_| frame.header.kind == kind::HELLO | kind::REPLY) {
            let reply = HelloReply::decode(frame.body).map_err(|error| error.to_string())?;
            if reply.status == Status::Ok {
                return Ok(ExchangeAction::Continue);
            }
            host.log(LogEvent::PeerHandshakeFailed { node, detail: reply.detail });
            return Ok(ExchangeAction::Close { after_send: false });
        }
        match ExchangeMessage::decode(frame).map_err(|error| error.to_string())? {
            ExchangeMessage::Step { epoch, step } => Ok(ExchangeAction::Deliver { epoch, step }),
            ExchangeMessage::Directory(view) => {
                let has_changed = host.directory().merge(&view);
                self.exchanges.on_directory_updated(has_changed, host);
                if dialed.is_none() {
                    self.connections.write_with(id, BACKLOG_BYTES_MAX, |out| host.directory().encode(out));
                }
                Ok(ExchangeAction::Close { after_send: true })
            }
        }
    }
}
