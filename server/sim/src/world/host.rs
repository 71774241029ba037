//! The simulated [`Host`] of a shard.
//!
//! It executes the shard's I/O and reports appends, syncs and replies to the checkers. `machine` models disk
//! failures.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_core::hello::Port;
use lockstep_core::{Cell, ConnectionId, Credentials, Directory, Effect, RecordHead, Report, Time};
use lockstep_flow::Flow;
use lockstep_shard::{DialTarget, Disk, Event, Host, LogEvent, Network, Observer, ReadMode};
use lockstep_wal::disk::{Action, DiskOp, FileName, Storage as _};
use lockstep_wal::{Log, Lsn, Record};
use lockstep_wire::frame::Assembler;
use lockstep_wire::limit::REPLY_FRAME_BYTES_MAX;
use lockstep_wire::reply::Reply;
use lockstep_wire::request::Request;
use lockstep_wire::stream::{Origin, StreamId};
use lockstep_wire::{CellId, LogIndex, NodeId, RecordKind, Retry, Term};

use super::backpressure::Backpressure;
use super::checker::{Checkers, Mirror};
use super::groups::Notice;
use super::membership::decode_manifest;
use super::network::{End, Listener, Site, WireId};
use super::operator::{MEMBERSHIP_CONNECTION, PendingChanges};
use super::plan::Plan;
use super::process::{NodeEnv, TRANSFER_CONNECTION};
use super::schedule::Event as Scheduled;
use super::shard_io::{Channel, PendingRecord, ShardIo};
use super::tenants::POLICY_CONNECTION;
use super::trace::hash_debug;
use super::upgrades::UPGRADE_CONNECTION;
use super::wall_clock::WallClock;
use crate::mark::Mark;
use crate::oracle::majority::HardState;
use crate::oracle::{hosting, stream, violated};

/// The state of a process outside its shards.
#[derive(Debug)]
pub(super) struct HostState {
    /// Frames for the connections of `tenants`.
    pub(super) tenant_replies: Vec<(ConnectionId, Vec<u8>)>,
    pub(super) directory: Directory,
    pub(super) index: usize,
    pub(super) incarnation: u64,
    pub(super) node: NodeId,
    pub(super) election_ms_max: u32,
    wall_clock: WallClock,
    /// Recovery found a term and vote.
    pub(super) has_hard_state: bool,
    /// The terms and votes found by recovery.
    pub(super) hard_states: BTreeMap<CellId, HardState>,
    pub(super) mirrors: BTreeMap<CellId, Mirror>,
    /// The index in each cell's latest snapshot record.
    snapshots: BTreeMap<CellId, LogIndex>,
    /// The stored bootstrap manifest of each cell.
    pub(super) manifests: BTreeMap<CellId, Vec<u8>>,
    /// Cells whose state was wiped. The node must not vote or append in them.
    pub(super) lost_cells: BTreeSet<CellId>,
    /// The node is not an initial member.
    pub(super) is_joining: bool,
    /// The node's data predates a restore, so the checkers must not observe it.
    pub(super) is_outdated: bool,
    /// The shards that have no space for their next segment.
    low_on_space: BTreeSet<u16>,
    /// A disk operation has failed.
    pub(super) has_met_error: bool,
    /// A write or sync has failed.
    pub(super) has_lost_write: bool,
    /// The latest term in which this process led each cell.
    led_terms: BTreeMap<CellId, Term>,
    pub(super) changes: PendingChanges,
    /// Cells with an operator-requested leadership transfer in progress.
    pub(super) transferring: BTreeSet<CellId>,
    pub(super) is_stopping: bool,
    /// The node led a cell when shutdown began.
    pub(super) led_when_stopped: bool,
    pub(super) closed_ports: Vec<Port>,
    pub(super) backpressure: Backpressure,
    /// The CPU time of the current iteration, in ns.
    pub(super) cpu_time: u64,
}

impl HostState {
    pub(super) fn new(plan: &Plan, index: usize, incarnation: u64, directory: Directory) -> HostState {
        let cells = directory.hosted();
        HostState {
            tenant_replies: Vec::new(),
            directory,
            index,
            incarnation,
            node: Plan::node_id(index),
            election_ms_max: plan.timing(index).election_ms_max,
            wall_clock: WallClock::new(plan, index),
            has_hard_state: false,
            hard_states: BTreeMap::new(),
            mirrors: cells.iter().map(|cell| (cell, Mirror::new())).collect(),
            snapshots: BTreeMap::new(),
            manifests: BTreeMap::new(),
            lost_cells: BTreeSet::new(),
            is_joining: index >= plan.nodes,
            is_outdated: false,
            low_on_space: BTreeSet::new(),
            has_met_error: false,
            has_lost_write: false,
            led_terms: BTreeMap::new(),
            changes: PendingChanges::default(),
            transferring: BTreeSet::new(),
            is_stopping: false,
            led_when_stopped: false,
            closed_ports: Vec::new(),
            backpressure: plan.backpressure,
            cpu_time: 0,
        }
    }

    pub(super) fn on_recovered_record(&mut self, record: &Record<'_>, checkers: &Checkers) {
        let head = RecordHead { kind: record.kind, term: record.term, index: record.index };
        update_mirror(
            self.mirrors.entry(record.cell).or_default(),
            record.cell,
            head,
            record.payload,
            checkers,
        );
        match head.kind {
            RecordKind::Manifest => {
                self.manifests.insert(record.cell, record.payload.to_vec());
            }
            RecordKind::HardState => {
                self.has_hard_state = true;
                self.hard_states.insert(record.cell, decode_hard_state(head, record.payload));
            }
            RecordKind::Snapshot => {
                self.snapshots.insert(record.cell, record.index);
            }
            RecordKind::Entry | RecordKind::Truncate | RecordKind::Bootstrapped | RecordKind::Retired => {}
        }
    }
}

pub(super) struct SimulatedHost<'h, 'w> {
    pub(super) host_state: &'h mut HostState,
    pub(super) io: &'h mut ShardIo,
    pub(super) env: &'h mut NodeEnv<'w>,
    /// The local time of the current iteration.
    pub(super) now: Time,
}

impl Network for SimulatedHost<'_, '_> {
    type Socket = WireId;

    fn dial(&mut self, id: ConnectionId, target: DialTarget<'_>) -> Result<(WireId, String), String> {
        let index =
            Plan::node_index(target.address).ok_or_else(|| format!("unknown address {}", target.address))?;
        let wire = self.env.fabric.dial(Site::Node(self.host_state.index), index, Listener::Peer);
        self.io.sockets.open(wire, End::Dialer);
        self.io.connect(id, wire);
        Ok((wire, target.address.to_owned()))
    }

    fn read(&mut self, id: ConnectionId, wire: WireId, mode: ReadMode) {
        self.io.sockets.read(wire, mode);
        // The first read tells the host the id of an accepted connection.
        self.io.connect(id, wire);
    }

    fn stop_reading(&mut self, wire: WireId) {
        self.env.checkers.hit(Mark::ReadStopped);
        self.io.sockets.stop_reading(wire);
    }

    fn send(&mut self, id: ConnectionId, wire: WireId, bytes: Vec<u8>) {
        self.io.sockets.start_send(id, wire, bytes);
        match self.io.sockets.poll_send(wire, self.env.fabric) {
            Some(completion) => self.io.completions.push(completion),
            None => self.env.checkers.hit(Mark::SendWaited),
        }
    }

    fn shutdown_write(&mut self, wire: WireId) {
        self.env.fabric.close(wire, self.io.sockets.end(wire));
    }

    fn close(&mut self, id: ConnectionId, wire: WireId) {
        self.io.completions.extend(self.io.sockets.close(wire, self.env.fabric));
        self.io.wires.remove(&id);
        self.io.connections.remove(&wire);
        self.io.client_cells.remove(&wire);
        self.io.completions.push(Event::Closed { id });
    }

    fn accept(&mut self, _: Port) {}

    fn stop_accepting(&mut self, port: Port) {
        // Shard 0 owns the listeners.
        if self.io.number == 0 {
            self.host_state.closed_ports.push(port);
        }
    }

    fn set_receive_barrier(&mut self) -> bool {
        self.io.receive_barrier = Some(self.io.arrived());
        let queued = self.io.inbox.iter().filter_map(|(arrival, _)| arrival.bytes());
        self.io.sockets.set_barrier(queued.map(|(wire, bytes)| (wire, bytes.len())));
        true
    }

    fn exempt_from_barrier(&mut self, wire: WireId) -> Option<u64> {
        self.io.sockets.exempt_from_barrier(wire).inspect(|_| self.env.checkers.hit(Mark::SocketSkipped))
    }

    fn received_bytes(&mut self, wire: WireId) -> u64 {
        self.io.sockets.received_bytes(wire)
    }

    fn is_receive_barrier_reached(&mut self) -> bool {
        let has_arrived = self.io.receive_barrier.is_none_or(|barrier| self.io.delivered >= barrier);
        let is_reached = has_arrived && self.io.sockets.is_barrier_reached();
        if is_reached {
            self.io.receive_barrier = None;
        }
        is_reached
    }
}

impl Disk for SimulatedHost<'_, '_> {
    fn start_disk_op(&mut self, op: DiskOp, log: &mut Log) {
        self.check_release(&op, log.durable());
        let host_state = &mut *self.host_state;
        let machine = &mut *self.env.machine;
        self.io.disk_ops.insert(op.id, matches!(op.action, Action::Read { .. }));
        let delay = machine.disk_delay(self.env.fabric.now());
        let ticket = machine.disk.submit(log, op);
        let event = Scheduled::DiskDone {
            node: host_state.index,
            incarnation: host_state.incarnation,
            shard: self.io.number,
            ticket,
        };
        self.env.fabric.schedule.after(delay, event);
    }

    fn free_bytes(&mut self) -> Option<u64> {
        if self.host_state.low_on_space.contains(&self.io.number) {
            let durable = self.io.durable;
            if durable < self.io.appended
                && std::mem::replace(&mut self.io.durable_at_last_check, durable) == durable
            {
                self.env.checkers.hit(Mark::SpaceWaitedFor);
            }
        }
        self.env.machine.disk.free_bytes().ok()
    }
}

impl Host for SimulatedHost<'_, '_> {
    fn relay(&mut self, cell: CellId, step: &[u8]) {
        self.env.checkers.relays.push((self.host_state.index, cell, step.to_vec()));
    }

    fn wall_clock_ms(&mut self) -> u64 {
        self.host_state.wall_clock.read_ms(self.env.fabric.now())
    }

    /// No run approaches the connection limit.
    fn other_connections(&self) -> usize {
        0
    }

    fn directory(&mut self) -> impl std::ops::DerefMut<Target = Directory> {
        &mut self.host_state.directory
    }

    fn save_directory(&mut self) {
        self.env.machine.directory_file.save(&self.host_state.directory);
    }
}

impl Observer<WireId> for SimulatedHost<'_, '_> {
    fn log(&mut self, news: LogEvent<'_, WireId>) {
        if self.host_state.is_outdated {
            return;
        }
        let node = self.host_state.node;
        match news {
            LogEvent::HelloRejected { detail, .. } | LogEvent::PeerHandshakeFailed { detail, .. } => {
                if detail.contains("running with a different data directory") {
                    self.env.checkers.hit(Mark::MemberReplaced);
                }
                self.trace(&[26], || format!("node {node}: no connection: {detail}"));
            }
            LogEvent::NoDirectory => unreachable!("no fault deletes a data directory"),
            LogEvent::NoSpace { .. } | LogEvent::SpaceAvailable => {
                let low_on_space = &mut self.host_state.low_on_space;
                let was_low = !low_on_space.is_empty();
                if matches!(news, LogEvent::NoSpace { .. }) {
                    low_on_space.insert(self.io.number);
                } else {
                    low_on_space.remove(&self.io.number);
                }
                if was_low == low_on_space.is_empty() {
                    self.env.checkers.on_space(node, !was_low);
                }
            }
            LogEvent::SnapshotNotStored { .. } => self.env.checkers.hit(Mark::SnapshotNotStored),
            LogEvent::Removed { cell } => self.on_retiring(cell),
            LogEvent::Report { cell, report, .. } => self.on_report(cell, report),
            LogEvent::SlowClient { from } => {
                self.env.checkers.hit(Mark::ClientEvicted);
                self.trace(&[28], || format!("node {node} evicts {from:?}"));
            }
            // A cut or a pause can interrupt a frame.
            LogEvent::ProtocolError { reason, .. } if !reason.starts_with("timed out") => {
                panic!("failed to decode bytes sent by the simulator: {reason}")
            }
            LogEvent::HandshakeTimeout { .. }
            | LogEvent::Unauthenticated { .. }
            | LogEvent::ConnectionLimit { .. }
            | LogEvent::ProtocolError { .. }
            | LogEvent::LinkOverflow { .. }
            | LogEvent::PeerUnreachable { .. }
            | LogEvent::DiskLatency(_)
            | LogEvent::PeerReachable { .. }
            | LogEvent::TimingMismatch { .. }
            | LogEvent::DuplicateNode { .. }
            | LogEvent::SnapshotCorrupt { .. } => {
                let words = hash_debug(&news);
                self.trace(&[27, words], || format!("node {node}: {news:?}"));
            }
        }
    }

    fn on_client(&mut self, cell: CellId, wire: WireId) {
        self.io.client_cells.insert(wire, cell);
    }

    /// Simulated clients present no credentials, so each has the flow of its host.
    fn on_forwarded(
        &mut self,
        connection: ConnectionId,
        wire: WireId,
        stream: StreamId,
        origin: &Origin<'_>,
        caller: &Credentials,
    ) {
        self.io.forwarded.insert(connection, Channel { wire, stream: Some(stream) });
        self.env.checkers.hit(Mark::ClientForwarded);
        self.env.checkers.record(stream::on_admitted(caller.flow(), Flow::host(origin.ip.into())));
    }

    fn on_request(&mut self, cell: &Cell, id: CellId, connection: ConnectionId, request: &Request<'_>) {
        if matches!(request, Request::Status) {
            self.host_state.cpu_time += self.host_state.backpressure.status_cost;
        }
        if cell.raft().is_leader()
            && !self.host_state.is_outdated
            && let Some(channel) = self.io.channel(connection)
        {
            self.env.checkers.on_leader_request(id, channel, request);
        }
    }

    fn on_effect(&mut self, cell: &Cell, id: CellId, effect: &Effect, bytes: &[u8]) {
        if self.host_state.is_outdated {
            return;
        }
        match effect {
            Effect::Reply { connection: TRANSFER_CONNECTION, frame, .. } => {
                self.on_transfer_reply(cell, id, &bytes[frame.clone()]);
            }
            Effect::Reply { connection: UPGRADE_CONNECTION, .. } => {}
            Effect::Reply { connection: MEMBERSHIP_CONNECTION, frame, .. } => {
                self.on_change_reply(&bytes[frame.clone()])
            }
            Effect::Reply { connection, frame, .. } if *connection >= POLICY_CONNECTION => {
                self.host_state.tenant_replies.push((*connection, bytes[frame.clone()].to_vec()));
            }
            Effect::Reply { connection, frame, .. } => {
                if let Some(channel) = self.io.channel(*connection) {
                    let frame = &bytes[frame.clone()];
                    self.env.checkers.on_reply_sent(id, channel, frame);
                    self.record_renewals(cell, id, *connection, frame);
                    self.observe_watch_reply(cell, id, frame);
                }
            }
            Effect::Heartbeat { heartbeat, .. } => self.observe_heartbeat(cell, heartbeat),
            Effect::ReadLog { .. } => self.env.checkers.hit(Mark::EntriesReadBack),
            Effect::StageSnapshot { snapshot, chunk: 0, .. } if cell.applied() > snapshot.index => {
                self.env.checkers.hit(Mark::AppliedDuringSnapshot);
            }
            Effect::Barrier(_) => {
                self.io.arrived_at_barrier.insert(id, self.io.arrived());
            }
            Effect::AwaitSkipped { connection } if self.io.forwarded.contains_key(connection) => {
                self.env.checkers.hit(Mark::StreamAwaited);
            }
            Effect::Halt(halt) => {
                let node = self.host_state.node;
                self.trace(&[23], || format!("node {node} halts: {}", halt.reason));
                if !self.env.machine.explains_halt(&halt.reason) {
                    self.env.checkers.on_halted(node, &halt.reason);
                }
            }
            Effect::Append { .. }
            | Effect::Send { .. }
            | Effect::Relay { .. }
            | Effect::AwaitWritable { .. }
            | Effect::AwaitSkipped { .. }
            | Effect::StageSnapshot { .. }
            | Effect::DropSnapshot
            | Effect::ReadSnapshot { .. }
            | Effect::PeersChanged
            | Effect::Removed
            | Effect::Report(_)
            | Effect::Stopped => {}
        }
    }

    fn on_appended(&mut self, cell: &Cell, id: CellId, lsn: Lsn, head: RecordHead, payload: &[u8]) {
        if self.host_state.is_outdated {
            return;
        }
        if head.kind == RecordKind::Entry {
            self.check_expiry(cell, id, payload);
        }
        let host_state = &mut *self.host_state;
        let checkers = &mut *self.env.checkers;
        self.io.appended = lsn;
        let node = host_state.node;
        // Bootstrap records carry no Raft promise. A joining node may get them from a member that never knew
        // its previous incarnation.
        let is_bootstrap_record = matches!(head.kind, RecordKind::Manifest | RecordKind::Bootstrapped);
        if host_state.lost_cells.contains(&id) && !(host_state.is_joining && is_bootstrap_record) {
            checkers.on_append_after_wipe(id, node, head);
        }
        let mirror = host_state.mirrors.entry(id).or_default();
        let index = head.index;
        let term = head.term;
        let mut push_pending = |is_snapshot| {
            self.io.pending_records.push_back(PendingRecord { lsn, cell: id, index, term, is_snapshot })
        };
        match head.kind {
            RecordKind::Entry => {
                push_pending(false);
                checkers.on_appended(id, node, mirror, term, payload);
                checkers.check_entry_level(node, cell, payload);
            }
            RecordKind::Truncate => {
                checkers.hit(Mark::SuffixTruncated);
                checkers.cell(id).memberships.on_truncated(mirror, index);
                self.io.pending_records.retain(|record| record.cell != id || record.index < index);
                checkers.cell(id).disks.on_truncated(node, index);
            }
            RecordKind::HardState => {
                let hard_state = decode_hard_state(head, payload);
                self.io.pending_hard_states.push_back((lsn, id, hard_state));
                checkers.cell(id).memberships.on_vote(node, hard_state.term, hard_state.vote);
            }
            RecordKind::Snapshot => {
                push_pending(true);
                host_state.snapshots.insert(id, index);
                checkers.on_snapshot_record(id, mirror, index);
            }
            RecordKind::Manifest => {
                host_state.manifests.insert(id, payload.to_vec());
                self.io.pending_manifests.push_back((lsn, id));
            }
            RecordKind::Bootstrapped | RecordKind::Retired => {}
        }
        update_mirror(mirror, id, head, payload, checkers);
    }

    fn on_durable(&mut self, durable: Lsn) {
        if self.host_state.is_outdated {
            return;
        }
        let host_state = &mut *self.host_state;
        let checkers = &mut *self.env.checkers;
        self.io.durable = durable;
        let node = host_state.node;
        while let Some(PendingRecord { lsn, cell, index, term, is_snapshot }) =
            self.io.pending_records.front().copied()
            && lsn <= durable
        {
            self.io.pending_records.pop_front();
            let checkers = checkers.cell(cell);
            if is_snapshot {
                checkers.disks.on_snapshot(node, checkers.committed_log.terms_through(index));
            } else {
                checkers.disks.on_durable(node, index, term);
            }
        }
        while let Some((lsn, cell, hard_state)) = self.io.pending_hard_states.front().copied()
            && lsn <= durable
        {
            self.io.pending_hard_states.pop_front();
            checkers.cell(cell).disks.on_hard_state_durable(node, hard_state);
        }
        while let Some((lsn, cell)) = self.io.pending_manifests.front().copied()
            && lsn <= durable
        {
            self.io.pending_manifests.pop_front();
            checkers.on_manifest_stored(cell, node, &host_state.manifests[&cell]);
        }
    }

    fn on_stepped(&mut self, cell: &Cell, id: CellId, before: LogIndex) {
        let node = self.host_state.node;
        // A mutant must be found by its effects, or it would say nothing about the oracles.
        if !lockstep_wire::mutant::ENABLED
            && let Err(invariant) = cell.raft().check_invariants()
        {
            self.env
                .checkers
                .record(violated(invariant, format!("the Raft state of cell {id} on node {node}")));
        }
        let Some(mirror) = self.host_state.mirrors.get(&id).filter(|_| !self.host_state.is_outdated) else {
            return;
        };
        let incarnation = self.host_state.incarnation;
        self.env.checkers.on_stepped(id, node, before, cell, mirror);
        let term = cell.raft().term();
        if cell.raft().is_leader() && self.host_state.led_terms.insert(id, term) != Some(term) {
            self.env.checkers.on_leading(id, (node, incarnation), cell, mirror);
        }
    }
}

impl SimulatedHost<'_, '_> {
    /// Records a trace event for this node. The first word identifies the kind of event.
    pub(super) fn trace(&mut self, words: &[u64], line: impl FnOnce() -> String) {
        let fabric = &mut *self.env.fabric;
        let words: Vec<u64> = words.iter().copied().chain([u64::from(self.host_state.node.0)]).collect();
        fabric.trace.record(fabric.schedule.now(), &words, line);
    }

    /// Checks that a retiring replica keeps its latest snapshot while a crash could bring it back.
    fn check_release(&mut self, op: &DiskOp, durable: Lsn) {
        if let Action::Remove { file: FileName::Snapshot { cell, index } } = op.action
            && self.host_state.snapshots.get(&cell) == Some(&index)
            && self.io.retiring.get(&cell).is_some_and(|before| durable <= *before)
        {
            let detail = format!("node {} removes snapshot {index} of cell {cell}", self.host_state.node);
            self.env.checkers.record(violated(hosting::RELEASES, detail));
        }
    }

    fn on_retiring(&mut self, cell: CellId) {
        let HostState { node, index, .. } = *self.host_state;
        self.trace(&[25, u64::from(cell.0)], || format!("node {node} retires cell {cell}"));
        self.env.checkers.on_removed(cell, node);
        self.io.on_retiring(cell);
        if let Some(manifest) = self.host_state.manifests.get(&cell) {
            let bootstrap_id = decode_manifest(manifest).bootstrap_id;
            let incarnation = self.env.machine.incarnation();
            self.env.checkers.retirements.push(Notice { node: index, cell, bootstrap_id, incarnation });
        }
    }

    fn on_report(&mut self, cell: CellId, report: &Report) {
        let node = self.host_state.node;
        let checkers = &mut *self.env.checkers;
        if matches!(report, Report::SteppedDown { .. }) && !self.host_state.is_stopping {
            checkers.hit(Mark::LeaderSteppedDown);
        }
        match report {
            Report::Bootstrapped => {
                let manifest = self.host_state.manifests.get(&cell).map(Vec::as_slice).unwrap_or_default();
                checkers.on_bootstrapped(cell, node, manifest);
            }
            Report::Rejected { reason, .. } if reason.contains("running with a different data directory") => {
                checkers.hit(Mark::MemberReplaced);
            }
            Report::Rejected { reason, .. } if reason.contains("uses feature level") => {
                checkers.hit(Mark::RaiseNotAcknowledged);
            }
            Report::SnapshotTaken { .. } => checkers.hit(Mark::SnapshotTaken),
            Report::SnapshotInstalled { .. } => checkers.hit(Mark::SnapshotInstalled),
            Report::Rebalancing { .. } => checkers.hit(Mark::LeaderRebalanced),
            Report::MembershipChange { .. }
            | Report::Audit(_)
            | Report::WaitingToBeAdded { .. }
            | Report::Leading { .. }
            | Report::GracePeriod { .. }
            | Report::Move { .. }
            | Report::GracePeriodEnded
            | Report::Stalled(_)
            | Report::Recovered(_)
            | Report::SteppedDown { .. }
            | Report::Following { .. }
            | Report::Rejected { .. } => {}
            Report::IntegrityFailure { reason, .. } => {
                checkers.record(violated("no replica loses entries or diverges", reason.clone()))
            }
        }
        let words = [20, u64::from(cell.0), hash_debug(report)];
        self.trace(&words, || format!("node {node} cell {cell}: {report:?}"));
    }

    fn on_transfer_reply(&mut self, cell: &Cell, id: CellId, bytes: &[u8]) {
        if !self.host_state.transferring.remove(&id) {
            return;
        }
        let mut rest = bytes;
        let mut assembler = Assembler::default();
        let frame = assembler.next(&mut rest, REPLY_FRAME_BYTES_MAX);
        let frame = frame.expect("valid frame").expect("complete frame");
        match Reply::decode(&frame).expect("valid reply") {
            Reply::Transferred { .. } => self.env.checkers.hit(Mark::TransferSucceeded),
            reply => {
                if reply.status().retry() != Retry::Done && cell.raft().is_leader() {
                    self.env.checkers.hit(Mark::TransferAborted);
                }
            }
        }
    }
}

pub(super) fn decode_hard_state(head: RecordHead, payload: &[u8]) -> HardState {
    let vote = *payload.first_chunk().expect("a vote is two bytes");
    HardState { term: head.term, vote: u16::from_le_bytes(vote) }
}

/// Applies a record to a log mirror. Entries covered by a snapshot are filled in from the committed log.
fn update_mirror(mirror: &mut Mirror, cell: CellId, head: RecordHead, payload: &[u8], checkers: &Checkers) {
    let mut cover = |through: LogIndex| {
        let covered = checkers.committed(cell, through);
        let from = mirror.len().min(covered.len());
        mirror.extend_from_slice(&covered[from..]);
    };
    match head.kind {
        RecordKind::Entry => {
            cover(head.index.prev());
            mirror.push((head.term, payload.to_vec()));
        }
        RecordKind::Truncate => {
            mirror.truncate(usize::try_from(head.index.prev().0).expect("index fits in usize"));
        }
        RecordKind::Snapshot => cover(head.index),
        RecordKind::HardState | RecordKind::Manifest | RecordKind::Bootstrapped | RecordKind::Retired => {}
    }
}
