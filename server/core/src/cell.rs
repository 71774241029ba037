//! One replica of a cell: Raft, the lock table, and the leader's in-memory state. The host provides all I/O
//! and time.
//!
//! Invariants:
//! - Only committed entries change the table.
//! - Replies about sessions and locks come from the leader, after a ReadIndex round or the commit of an entry
//!   of its own term.
//! - A leader that steps down replies to every pending request.

mod access;
mod admin;
mod admission;
mod apply;
mod calls;
mod config;
mod digest;
mod leader;
mod lease_requests;
mod metrics;
mod proxy;
mod reads;
mod request;
mod sessions;
mod snapshots;
mod status;
mod ticks;
mod watches;

#[cfg(test)]
mod tests;

use std::cell::RefCell;

use lockstep_wire::entry::{Command, SessionCommand};
use lockstep_wire::peer::PeerMessage;
use lockstep_wire::reply::KeptAlive;
use lockstep_wire::{CellSet, Epoch, Lineage, LogIndex, NodeId};

use crate::activity::Activity;
use crate::effect::{ConnectionId, Effect, Effects};
use crate::input::Input;
use crate::limits;
use crate::raft::{Raft, RaftConfig};
use crate::stats::LeaderStats;
use crate::table::Table;
use crate::time::Time;

use access::state::Access;
use admin::transfer::Transfers;
use admission::backlog::Admission;
use apply::ApplyState;
use calls::Calls;
use digest::DigestTracker;
use leader::LeaderState;
use reads::backpressure::Backpressure;
use reads::query::Queries;
use sessions::attachments::Attachments;
use sessions::timers::SessionTimers;
use snapshots::backup::Saves;
use snapshots::progress::Snapshots;
use status::NodeHealth;
use ticks::{LastTick, WallClock};
use watches::state::Watches;

pub use access::authentication::{Credentials, HelloRejection, NodeAdmin};
pub use admission::backlog::WriteBacklog;
pub use config::{CACHE_BYTES_MAX, CellConfig, STATE_BYTES_MAX, WatchLimits};
pub use metrics::{NamespaceReport, Registration};
pub use snapshots::loading::{LoadedSnapshot, Restore};
pub use snapshots::progress::SNAPSHOT_SLICE_BYTES;
pub use status::{CacheBytes, MemoryUse, WalLatency};

/// Maximum bytes of entries in flight to one follower.
const INFLIGHT_BYTES_MAX: usize = 4 * 1024 * 1024;

/// The arguments of [`Cell::step`] that the handlers of writes need.
pub(crate) struct StepContext<'a> {
    backlog: &'a mut WriteBacklog,
    now: Time,
    fx: &'a mut Effects,
}

/// One cell's replica.
#[derive(Debug)]
pub struct Cell {
    config: CellConfig,
    raft: Raft,
    table: Table,
    leader_state: LeaderState,
    timers: SessionTimers,
    last_tick: LastTick,
    calls: Calls,
    attachments: Attachments,
    access: Access,
    admission: Admission,
    queries: Queries,
    digests: DigestTracker,
    transfers: Transfers,
    apply: ApplyState,
    snapshots: Snapshots,
    saves: Saves,
    backpressure: Backpressure,
    watches: Watches,
    wall_clock: Option<WallClock>,
    health: NodeHealth,
    /// Reusable buffer for the rows of a keep-alive reply.
    kept_alive: Vec<KeptAlive>,
    /// Number of requests received.
    arrivals: u64,
    counts: LeaderStats,
    /// Replies are counted while they borrow from the cell.
    activity: RefCell<Activity>,
    is_stopping: bool,
    is_halted: bool,
}

impl Cell {
    /// Creates a replica from its recovered state.
    ///
    /// # Panics
    /// Panics if `config` is inconsistent. The caller must validate it.
    pub fn new(config: CellConfig, restore: Restore, now: Time) -> Cell {
        let mut noop = Vec::new();
        Command::Noop.encode(&mut noop);
        let raft = Raft::new(
            RaftConfig {
                cell: config.cell,
                node: config.node,
                members: config.members.iter().map(|member| member.node).collect(),
                is_joining: config.is_joining,
                incarnation: config.incarnation,
                bootstrap_id: config.bootstrap_id,
                heartbeat: config.heartbeat,
                election_min: config.election_min,
                election_max: config.election_max,
                seed: config.seed,
                noop_payload: noop,
                cache_bytes_max: config.cache_bytes_max,
                inflight_bytes_max: INFLIGHT_BYTES_MAX,
                round_interval: config.round_interval,
                rebalance_delay: config.rebalance_delay,
                leader_priority: config.leader_priority,
                levels: config.levels,
            },
            restore.restored,
            now,
        );
        let table = restore.table.unwrap_or_else(|| Table::new(config.epoch, config.limits));
        let mut access = restore.access;
        access.set_admins(&config.admins);
        let mut watches = Watches::new(config.watch_limits.node_bytes_max / usize::from(config.cells));
        watches.limit_history(config.watch_limits.history_bytes_max);
        watches.on_state_replaced(table.revision());
        Cell {
            apply: ApplyState::new(config.apply_per_iteration, raft.last_index()),
            snapshots: Snapshots::new(&config),
            digests: DigestTracker::new(config.cell, config.node),
            saves: Saves::new(config.cell),
            transfers: Transfers::new(&config),
            activity: RefCell::new(Activity::new(config.cells, now)),
            config,
            raft,
            table,
            leader_state: LeaderState::default(),
            timers: SessionTimers::default(),
            last_tick: LastTick::default(),
            calls: Calls::default(),
            attachments: Attachments::default(),
            access,
            admission: Admission::default(),
            queries: Queries::new(),
            backpressure: Backpressure::new(),
            watches,
            wall_clock: None,
            health: NodeHealth::default(),
            kept_alive: Vec::new(),
            arrivals: 0,
            counts: LeaderStats::default(),
            is_stopping: false,
            is_halted: false,
        }
    }

    /// Processes one input and appends the resulting effects to `fx`. Does nothing after a halt.
    ///
    /// `now` must be monotonic and no earlier than the input's arrival. Every step must get the same
    /// `backlog`, which the cells of a shard share.
    pub fn step(&mut self, backlog: &mut WriteBacklog, now: Time, input: Input<'_>, fx: &mut Effects) {
        if self.is_halted {
            return;
        }
        self.timers.on_step(now);
        let is_end_of_iteration = matches!(input, Input::EndOfIteration);
        let before = fx.list().len();
        match input {
            Input::Tick => self.on_tick(now, fx),
            Input::SliceDue => self.snapshots.write_slice(&mut self.table, now, fx),
            Input::EndOfIteration => {
                self.run_leader_duties(now, fx);
                self.raft.on_end_of_iteration(now, fx);
                self.raft.detect_stalls(now, fx);
                self.activity.get_mut().on_time(&self.table, now);
            }
            Input::BarrierReached { barrier, skipped } => self.on_barrier_reached(barrier, skipped, now, fx),
            Input::CaughtUp { connection } => self.timers.on_caught_up(connection),
            Input::Durable(append) => self.raft.on_durable(append, now, fx),
            Input::LogRead(read) => self.raft.on_log_read(&read, now, fx),
            Input::SnapshotDue => self.take_snapshot(now, fx),
            Input::LogBudgetUsed { millionths } => self.snapshots.on_log_budget_used(millionths),
            Input::SnapshotStaged { snapshot, chunk } => {
                self.snapshots.on_staged(snapshot, chunk, &mut self.raft, fx)
            }
            Input::SnapshotStored { snapshot } => self.on_snapshot_stored(snapshot, now, fx),
            Input::SnapshotDropped { snapshot } => self.on_snapshot_dropped(snapshot, now, fx),
            Input::SnapshotRead(read) => self.saves.on_read(&read, &mut self.raft, now, fx),
            Input::LinkUp { peer, election_timeout } => {
                self.health.lost_probes.remove(&peer);
                self.raft.on_link_up(peer, election_timeout, now, fx);
            }
            Input::DialFailed { peer, is_probe_lost } => {
                self.health.lost_probes.remove(&peer);
                if is_probe_lost {
                    self.health.lost_probes.insert(peer);
                }
            }
            Input::LinkDown { peer, is_refused } => self.raft.on_link_down(peer, is_refused, now),
            Input::Peer { from, message } => self.on_peer(from, &message, now, fx),
            Input::Relayed(step) => self.on_relayed_step(step, now, fx),
            Input::Heartbeat { from, heartbeat } => self.raft.on_heartbeat(from, heartbeat, now, fx),
            Input::Request { connection, correlation, request } => {
                self.on_request(connection, correlation, &request, &mut StepContext { backlog, now, fx });
            }
            Input::Malformed { connection, head, error } => self.on_malformed(connection, head, error, fx),
            Input::Connected { connection, caller } => self.access.on_connected(connection, caller),
            Input::Disconnected { connection } => self.on_disconnected(connection),
            Input::CertificateExpired(is_expired) => self.raft.decline_leadership(is_expired),
            Input::DenyList(keys) => self.access.set_deny_list(keys),
            Input::Writable { connection } => {
                self.backpressure.on_writable(connection);
                self.watches.on_writable(connection);
            }
            Input::TlsWarning(text) => text.clone_into(&mut self.health.tls_warning),
            Input::BackupWarning { text, is_rolled_back } => {
                text.clone_into(&mut self.health.backup_warning);
                self.health.is_rolled_back = is_rolled_back;
            }
            Input::DiskFull(is_full) => self.health.is_disk_full = is_full,
            Input::DirectoryLost => self.health.is_directory_lost = true,
            Input::DuplicateNode { node } => self.health.duplicate_node = node,
            Input::WallClock { ms } => self.wall_clock = Some(WallClock { read_at: now, unix_ms: ms }),
            Input::DiskSpace { is_low } => self.raft.set_low_on_space(is_low),
            Input::Stop => self.on_stop(now, fx),
        }
        for effect in &fx.list()[before..] {
            if let Effect::Append { head, payload, .. } = effect {
                self.access.on_record(*head, &fx.bytes()[payload.clone()]);
            }
        }
        self.notice_halt(&fx.list()[before..]);
        self.settle(backlog, now, fx);
        // Followers can commit without the leader, so its own WAL may be the slowest stage.
        self.admission.on_finished(self.table.applied().min(self.raft.durable()), backlog);
        if is_end_of_iteration {
            self.send_deferred_views(fx);
            self.queries.reset_budgets();
            self.notify_watchers(now, fx);
            self.apply.budget = self.apply_budget();
        }
        self.transfers.check(&self.raft, now, fx);
    }

    /// The cell's equal share of the shard's apply budget, plus a share as large as its part of the write
    /// backlog. One cell may have the whole backlog, and its reads and keep-alives wait until that is
    /// applied.
    fn apply_budget(&self) -> usize {
        let cells = usize::from(self.config.shard.cells.count());
        let shares = 1 + cells * self.admission.len() / limits::WRITE_BACKLOG;
        self.config.apply_per_iteration.saturating_mul(shares)
    }

    /// Deadline for the next tick. It is in the past while committed entries remain to be applied.
    pub fn deadline(&self) -> Time {
        if self.is_halted {
            return Time::NEVER;
        }
        if self.raft.has_more_to_apply()
            || self.backpressure.has_ready()
            || self.queries.has_ready(self.table.applied())
        {
            return Time(0);
        }
        let core = self.raft.deadline().min(self.leader_deadline()).min(self.transfers.deadline(&self.raft));
        core.min(self.snapshots.garbage.deadline(&self.table))
            .min(self.watches.deadline(self.table.revision()))
    }

    /// Whether entries recovered at startup are still being applied.
    fn is_replaying(&self) -> bool {
        self.table.applied() < self.apply.replay_through && self.raft.has_more_to_apply()
    }

    /// The known leader (0 if none) and its client address.
    pub fn leader(&self) -> (NodeId, &str) {
        let leader = self.raft.leader().unwrap_or_default();
        (leader, self.members().client_address(leader))
    }

    /// Where to redirect a client: another node that leads, or 0 and the address of the expected leader. The
    /// address is empty if there is neither.
    pub fn redirect(&self) -> (NodeId, &str) {
        let leader = self.raft.leader().filter(|leader| *leader != self.config.node);
        let target = leader.or(self.raft.expected_leader());
        (leader.unwrap_or_default(), self.members().client_address(target.unwrap_or_default()))
    }

    /// The replicated state.
    pub fn table(&self) -> &Table {
        &self.table
    }

    /// The cell's epoch and bootstrap id, as far as this replica knows them.
    pub fn lineage(&self) -> Lineage {
        Lineage { epoch: self.table.epoch(), bootstrap_id: self.raft.bootstrap_id().unwrap_or_default() }
    }

    /// The epoch of the replica's state, or `None` while it has none or the cell is not bootstrapped.
    pub fn epoch(&self) -> Option<Epoch> {
        (self.table.applied() > LogIndex(0) && self.raft.is_bootstrapped()).then(|| self.table.epoch())
    }

    /// Reduces the cells of this replica's shard to `cells`, which then share the budgets of the others.
    pub fn set_shard_cells(&mut self, cells: CellSet) {
        let config = &mut self.config;
        let budget = config.apply_per_iteration.saturating_mul(config.shard.cells.count().into());
        config.apply_per_iteration = budget / usize::from(cells.count());
        config.shard.cells = cells;
    }

    /// The Raft state, for inspection.
    pub fn raft(&self) -> &Raft {
        &self.raft
    }

    /// Counters accumulated while this replica was the leader.
    pub fn counts(&self) -> &LeaderStats {
        &self.counts
    }

    /// Index of the last applied entry.
    pub fn applied(&self) -> LogIndex {
        self.table.applied()
    }

    fn on_disconnected(&mut self, connection: ConnectionId) {
        self.access.on_disconnected(connection);
        self.attachments.on_disconnected(connection);
        self.timers.on_disconnected(connection);
        self.saves.on_disconnected(connection);
        self.backpressure.on_disconnected(connection);
        self.watches.on_disconnected(connection);
    }

    fn on_tick(&mut self, now: Time, fx: &mut Effects) {
        self.raft.on_tick(now, fx);
        self.run_leader_duties(now, fx);
        self.snapshots.garbage.free_slice(&mut self.table, now);
    }

    fn on_peer(&mut self, from: NodeId, message: &PeerMessage<'_>, now: Time, fx: &mut Effects) {
        match message {
            PeerMessage::Digest { index, digest } => {
                if self.raft.accepts(from) && self.raft.is_leader() {
                    self.digests.on_digest(from, *index, *digest, &self.raft, &mut self.counts, fx);
                }
            }
            PeerMessage::DigestMismatch { index, digest } => {
                if self.raft.accepts(from) {
                    self.digests.on_mismatch(*index, *digest, fx);
                }
            }
            PeerMessage::CellHello(_)
            | PeerMessage::Rejected { .. }
            | PeerMessage::Manifest(_)
            | PeerMessage::ManifestStored { .. }
            | PeerMessage::Bootstrapped { .. }
            | PeerMessage::Removed { .. }
            | PeerMessage::Quarantined { .. }
            | PeerMessage::CheckMatch { .. }
            | PeerMessage::Vote { .. }
            | PeerMessage::VoteReply { .. }
            | PeerMessage::TimeoutNow { .. }
            | PeerMessage::Append(_)
            | PeerMessage::AppendReply { .. }
            | PeerMessage::SnapshotReply(_) => self.raft.on_message(from, message, now, fx),
            PeerMessage::Move(step) => self.on_peer_step(from, step, now, fx),
            PeerMessage::Transfer(request) => self.on_relayed_transfer(from, request, now, fx),
            PeerMessage::TransferReply(reply) => self.transfers.on_reply(from, reply, fx),
            PeerMessage::SnapshotChunk(chunk) => {
                self.snapshots.on_chunk(from, chunk, &mut self.table, &mut self.raft, now, fx)
            }
        }
    }

    /// Appends an entry. Returns `None` if this replica is not the leader or is transferring leadership.
    pub(crate) fn propose(&mut self, command: &Command<'_>, now: Time, fx: &mut Effects) -> Option<LogIndex> {
        self.propose_sized(command, now, fx).map(|(index, _)| index)
    }

    /// Like [`Cell::propose`], but also returns the entry's size in bytes.
    fn propose_sized(
        &mut self,
        command: &Command<'_>,
        now: Time,
        fx: &mut Effects,
    ) -> Option<(LogIndex, usize)> {
        self.tick_if_stale(now, fx)?;
        let mut bytes = 0;
        let index = self.raft.propose(now, fx, |out| {
            let start = out.len();
            command.encode(out);
            bytes = out.len() - start;
        })?;
        if matches!(command, Command::Session(SessionCommand::EndSessions { .. })) {
            self.leader_state.last_end = index;
        }
        Some((index, bytes))
    }

    /// Stops processing inputs if one of the new `effects` is a halt.
    fn notice_halt(&mut self, effects: &[Effect]) {
        self.is_halted |= effects.iter().any(|effect| matches!(effect, Effect::Halt(_)));
    }
}
