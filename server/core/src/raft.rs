//! The sans-io Raft node of one cell (`docs/design/raft.md`).
//!
//! Every emitted effect is safe to execute immediately. Actions that depend on the disk wait in `durability`;
//! heartbeats and ReadIndex rounds never wait for it. Snapshots and entries, except memberships and
//! feature levels, are opaque to Raft.
//!
//! This file holds the state and dispatches to:
//!
//! - `bootstrap`, `membership`: initial members and membership changes
//! - `election`: terms, votes and roles
//! - `transfer`, `rebalance`, `rank`: leadership transfer, and which voter should lead
//! - `replication`: log replication, heartbeats and commit
//! - `install`: snapshot transfer
//! - `quarantine`: lost and contradicted entries
//! - `level`: feature levels
//! - `round`: ReadIndex rounds
//! - `space`: low disk space
//! - `health`, `status`: stall detection and read-only queries
//!
//! `role` holds the state that ends with a role, and `invariants` states what holds between any two inputs.

mod bootstrap;
mod catalog;
mod durability;
mod election;
mod election_timer;
mod event;
mod health;
mod heartbeat_gap;
mod install;
mod invariants;
mod level;
mod log;
mod membership;
mod origin;
mod progress;
mod quarantine;
mod rank;
mod rebalance;
mod replication;
mod restore;
mod role;
mod round;
mod space;
mod status;
mod succession;
#[cfg(test)]
mod tests;
mod transfer;

use std::collections::{BTreeMap, VecDeque};

use lockstep_wire::limit::MEMBERS_MAX;
use lockstep_wire::peer::{CellHello, Heartbeat, HeartbeatKind, PeerMessage, PeerRejection};
use lockstep_wire::{
    BootstrapId, CellId, FeatureLevel, HardStatePayload, Incarnation, Levels, LogIndex, NodeId, Quarantine,
    RoundId, Term,
};

use self::bootstrap::Bootstrap;
use self::catalog::SnapshotCatalog;
use self::durability::Durability;
use self::election_timer::ElectionTimer;
use self::health::LocalStalls;
use self::heartbeat_gap::HeartbeatGap;
use self::log::Log;
use self::progress::Progress;
use self::quarantine::StoredCommit;
use self::rebalance::Failures;
use self::role::{Leadership, Role};
use crate::members::MembershipHistory;
use crate::{AppendId, Effect, Effects, Halt, LogRead, RecordHead, RecordKind, SnapshotRead, Span, Time};

pub(crate) use self::bootstrap::rejection_message;
pub use self::event::{Committed, RaftEvent};
pub use self::health::Stall;
pub use self::restore::Restored;
pub use self::round::Urgency;

/// The identity, timeouts and limits of a Raft node.
#[derive(Clone, Debug)]
pub struct RaftConfig {
    /// The cell.
    pub cell: CellId,
    /// This node.
    pub node: NodeId,
    /// The initial voters including this node, sorted by id. For a joining node, the members to contact.
    pub members: Vec<NodeId>,
    /// Whether this node joins an existing cell instead of bootstrapping one.
    pub is_joining: bool,
    /// The incarnation of this node's data directory.
    pub incarnation: Incarnation,
    /// A fresh random id, used if this node coordinates the bootstrap.
    pub bootstrap_id: BootstrapId,
    /// The heartbeat interval.
    pub heartbeat: Span,
    /// The minimum election timeout.
    pub election_min: Span,
    /// The maximum election timeout. Also how long a leader tolerates a lost quorum or a hung disk.
    pub election_max: Span,
    /// Seed for randomizing election timeouts.
    pub seed: u64,
    /// The payload of a new leader's no-op entry.
    pub noop_payload: Vec<u8>,
    /// Cache limit for payloads that are applied and durable.
    pub cache_bytes_max: usize,
    /// Limit on unacknowledged payload bytes per follower.
    pub inflight_bytes_max: usize,
    /// How long the preferred leader must be healthy before it receives leadership. 0 disables rebalancing.
    pub rebalance_delay: Span,
    /// Rebalancing prefers the healthy voters with the highest priority. Elections ignore it.
    pub leader_priority: u8,
    /// Minimum interval between ReadIndex rounds that serve only keep-alives.
    pub round_interval: Span,
    /// The feature levels that this node supports.
    pub levels: Levels,
}

impl RaftConfig {
    fn assert_valid(&self) {
        assert!(self.members.is_sorted_by(|a, b| a < b), "members must be sorted and unique");
        assert!(self.is_joining || self.members.contains(&self.node), "members must include this node");
        assert!(self.members.len() <= MEMBERS_MAX, "a cell has at most {MEMBERS_MAX} members");
        assert!(self.members.iter().all(|node| node.0 != 0), "node id 0 is invalid");
        assert!(self.heartbeat < self.election_min, "heartbeat must be less than election_min");
        assert!(self.election_min <= self.election_max, "election_min must not exceed election_max");
    }
}

/// Another member, or a guest.
#[derive(Debug)]
struct Peer {
    node: NodeId,
    is_linked: bool,
    /// The peer's latest hello on this link, if it was accepted.
    hello: Option<CellHello>,
    /// The levels in its latest hello on this link, accepted or not.
    levels: Option<Levels>,
    /// Why its hello was rejected. Its Raft messages are then ignored.
    rejection: Option<PeerRejection>,
    /// The incarnation in its hello on this link, if its removal has committed.
    removed: Option<Incarnation>,
    has_rejected_us: bool,
    /// Pre-bootstrap hellos received on this link since bootstrap.
    stale_hellos: u8,
    hello_sent_at: Option<Time>,
    has_stored_manifest: bool,
    /// Whether it is in the effective membership.
    is_member: bool,
    is_voter: bool,
    /// Whether it voted for this node in the current campaign.
    has_voted: bool,
    /// As announced in place of its latest heartbeat response. Outlasts links and terms.
    quarantine: Option<Quarantine>,
    progress: Progress,
}

impl Peer {
    fn new(node: NodeId) -> Peer {
        Peer {
            node,
            is_linked: false,
            hello: None,
            levels: None,
            rejection: None,
            removed: None,
            has_rejected_us: false,
            stale_hellos: 0,
            hello_sent_at: None,
            has_stored_manifest: false,
            is_member: false,
            is_voter: false,
            has_voted: false,
            quarantine: None,
            progress: Progress::default(),
        }
    }
}

/// The Raft node of one cell.
#[derive(Debug)]
pub struct Raft {
    config: RaftConfig,
    /// Sorted by id.
    peers: Vec<Peer>,
    /// The minimum election timeout of each linked node, including those not in `peers`.
    linked: BTreeMap<NodeId, Span>,
    memberships: MembershipHistory,
    /// A membership has committed, and removed peers have not been notified yet.
    are_removal_notices_due: bool,
    is_removed: bool,
    quarantine: Option<Quarantine>,
    is_quarantine_reported: bool,
    bootstrap: Bootstrap,
    /// The feature level of the applied state.
    level: FeatureLevel,

    term: Term,
    vote: Option<NodeId>,
    role: Role,
    leader: Option<NodeId>,
    election_timer: ElectionTimer,
    failures: Failures,

    log: Log,
    durability: Durability,
    committed: LogIndex,
    stored_commit: StoredCommit,
    applied: LogIndex,
    /// The log is known to match the current leader's through this index.
    verified: LogIndex,
    /// The commit index in the latest heartbeat that had one, and its arrival time.
    leader_commit: Option<(LogIndex, Time)>,
    is_ack_due: bool,
    snapshots: SnapshotCatalog,
    /// Round-robin position in `peers` for snapshot transfers.
    snapshot_cursor: usize,
    /// The first index of the log read in flight, which can complete in a later term.
    pending_read: Option<LogIndex>,
    /// Round-robin position in `peers` for log reads.
    read_cursor: usize,
    /// The local disk has no space for the next log segment.
    is_low_on_space: bool,
    /// See [`Raft::decline_leadership`].
    declines_leadership: bool,
    stalls: LocalStalls,
    heartbeat_gap: HeartbeatGap,

    stop: Option<transfer::Stop>,
    events: VecDeque<RaftEvent>,
    /// An error found at startup. The first tick halts with it.
    fatal_error: Option<String>,
}

impl Raft {
    /// Creates a node from its recovered records.
    ///
    /// # Panics
    ///
    /// Panics if `config` is invalid, or if `restored` dropped payloads that the loaded snapshot does not
    /// cover.
    pub fn new(mut config: RaftConfig, restored: Restored, now: Time) -> Raft {
        // After a cluster restore, a node that originally joined is an initial member.
        config.is_joining &= restored.loaded.is_none() || restored.manifest.is_some();
        config.assert_valid();
        assert!(
            !restored.is_bootstrapped || restored.manifest.is_some(),
            "a bootstrapped cell has a manifest"
        );
        assert!(restored.has_payloads(), "unapplied payloads must be in memory");
        let through = restored.loaded.map_or(LogIndex(0), |snapshot| snapshot.index);
        let snapshots = SnapshotCatalog::new(&restored);
        // Snapshots contain only committed entries, so the latest record gives a commit index even if an
        // older snapshot was loaded.
        let committed = restored
            .recorded_snapshot
            .filter(|_| snapshots.missing().is_none())
            .map_or(through, |snapshot| snapshot.index);
        let mut memberships = restored.memberships(&config);
        memberships.commit(committed);
        let bootstrap = Bootstrap::new(&restored, now);
        // A lost snapshot takes its membership with it. Fall back on the manifest, the log and the
        // configuration.
        let listed = memberships.current().members().iter().map(|member| member.node);
        let is_alone = listed.chain(config.members.iter().copied()).all(|node| node == config.node);
        let alone_without_state =
            snapshots.missing().filter(|_| is_alone && !config.is_joining).map(|missing| {
                format!(
                    "cell {}: snapshot {missing} cannot be loaded, and this node knows no other member to \
                     fetch it from. If the cell has other members, \
                     list them in `cluster.members` and restart. Otherwise the whole cluster may need a \
                     restore from a backup; see docs/ops/runbook.md",
                    config.cell
                )
            });
        let mut raft = Raft {
            peers: Vec::new(),
            linked: BTreeMap::new(),
            memberships,
            are_removal_notices_due: false,
            is_removed: false,
            quarantine: restored.quarantine,
            is_quarantine_reported: false,
            level: restored.level.unwrap_or(FeatureLevel::FIRST),
            term: restored.term.max(restored.log.last_term()),
            vote: restored.vote,
            role: Role::Follower,
            leader: None,
            election_timer: ElectionTimer::new(&config),
            failures: Failures::default(),
            durability: Durability::new(restored.log.last_index(), Span(config.election_min.0 / 16)),
            log: restored.log,
            committed,
            stored_commit: StoredCommit::new(restored.stored_commit, now),
            applied: through,
            verified: LogIndex(0),
            leader_commit: None,
            is_ack_due: false,
            snapshots,
            snapshot_cursor: 0,
            pending_read: None,
            read_cursor: 0,
            is_low_on_space: false,
            declines_leadership: false,
            stalls: LocalStalls::default(),
            heartbeat_gap: HeartbeatGap::default(),
            stop: None,
            events: VecDeque::new(),
            fatal_error: bootstrap.incarnation_error(&config).or(alone_without_state),
            bootstrap,
            config,
        };
        assert!(restored.term == raft.term, "an entry's term exceeds the stored term");
        raft.on_members_changed(now);
        if raft.is_bootstrapped() {
            raft.arm_election(now);
            if raft.peers.is_empty() {
                raft.election_timer.arm_at(now);
            }
        }
        raft
    }

    /// Runs expired timers.
    pub fn on_tick(&mut self, now: Time, fx: &mut Effects) {
        if let Some(reason) = self.fatal_error.take() {
            fx.push(Effect::Halt(Halt { reason }));
        }
        self.tick_bootstrap(now, fx);
        if self.is_leader() {
            self.tick_leader(now, fx);
        } else if now >= self.election_timer.deadline() {
            self.start_pre_vote(now, fx);
        }
        self.tick_stop(now, fx);
    }

    /// Sends the messages batched during this event-loop iteration.
    ///
    /// # Panics
    ///
    /// If an [invariant](Raft::check_invariants) does not hold.
    pub fn on_end_of_iteration(&mut self, now: Time, fx: &mut Effects) {
        self.assert_invariants();
        self.notify_removed_peers(fx);
        self.report_own_quarantine(fx);
        self.store_commit_if_due(now, fx);
        if self.is_leader() {
            self.begin_round_if_due(now, fx);
            self.replicate(now, fx);
        } else {
            self.acknowledge(fx);
        }
        let through = self.applied.min(self.durability.durable_index());
        self.log.evict(self.config.cache_bytes_max, through);
    }

    /// The total size of the entries in memory.
    pub(crate) fn cached_bytes(&self) -> usize {
        self.log.cached_bytes()
    }

    /// Changes [`RaftConfig::cache_bytes_max`].
    pub(crate) fn limit_cache(&mut self, bytes_max: usize) {
        self.config.cache_bytes_max = bytes_max;
    }

    /// Handles the completion of all appends up to and including `append`.
    pub fn on_durable(&mut self, append: AppendId, now: Time, fx: &mut Effects) {
        let durable_before = self.durability.durable_index();
        let was_hard_state_durable = self.durability.is_hard_state_durable();
        self.durability.on_durable(append);
        self.durability.on_progress(now);
        while let Some(deferred) = self.durability.poll_deferred() {
            self.on_deferred(deferred, now, fx);
        }
        let has_advanced = self.durability.durable_index() > durable_before || !was_hard_state_durable;
        if self.is_leader() {
            self.advance_commit(now);
        } else if has_advanced && self.verified > LogIndex(0) {
            self.is_ack_due = true;
        }
        self.tick_stop(now, fx);
    }

    /// Handles a completed log read.
    pub fn on_log_read(&mut self, read: &LogRead<'_>, now: Time, fx: &mut Effects) {
        self.send_read_entries(read, now, fx);
    }

    /// Handles a completed snapshot chunk read.
    pub fn on_snapshot_read(&mut self, read: &SnapshotRead<'_>, now: Time, fx: &mut Effects) {
        self.send_chunk(read, now, fx);
    }

    /// Handles a link that is now up in both directions. `election_timeout` is the peer's minimum.
    pub fn on_link_up(&mut self, peer: NodeId, election_timeout: Span, now: Time, fx: &mut Effects) {
        self.linked.insert(peer, election_timeout);
        let interval = self.heartbeat_interval();
        if let Role::Leader(leadership) = &mut self.role {
            leadership.heartbeat_at = leadership.heartbeat_at.min(now + interval);
        }
        let Some(peer_index) = self.find_peer(peer).or_else(|| self.add_guest(peer)) else { return };
        self.peers[peer_index].is_linked = true;
        self.peers[peer_index].has_rejected_us = false;
        self.send_hello(peer_index, now, fx);
        self.on_accepted(peer_index, now);
    }

    /// Handles a link failure. May be called again with `is_refused` after a failed reconnect.
    pub fn on_link_down(&mut self, peer: NodeId, is_refused: bool, now: Time) {
        self.linked.remove(&peer);
        let Some(peer_index) = self.find_peer(peer) else { return };
        let peer = &mut self.peers[peer_index];
        peer.is_linked = false;
        peer.hello = None;
        peer.levels = None;
        peer.rejection = None;
        peer.removed = None;
        peer.has_rejected_us = false;
        peer.stale_hellos = 0;
        peer.hello_sent_at = None;
        peer.progress.probe();
        let node = peer.node;
        self.cancel_snapshot_transfer(node);
        if self.leader == Some(node) {
            self.on_leader_link_broken(is_refused, now);
        }
        self.drop_if_guest(peer_index);
    }

    /// Handles a message from a peer.
    pub fn on_message(&mut self, from: NodeId, message: &PeerMessage<'_>, now: Time, fx: &mut Effects) {
        let is_accepted = self.accepts(from);
        if is_accepted && message.term().is_some_and(|term| !self.check_term_jump(term, now, fx)) {
            return;
        }
        match message {
            PeerMessage::CellHello(hello) => self.on_hello(from, hello, now, fx),
            PeerMessage::Rejected { reason } => self.on_rejected(from, *reason, fx),
            PeerMessage::Removed { bootstrap_id, incarnation } => {
                self.on_removed(*bootstrap_id, *incarnation, now)
            }
            PeerMessage::Manifest(manifest) => self.on_manifest(from, manifest, now, fx),
            PeerMessage::ManifestStored { bootstrap_id } => {
                self.on_manifest_stored(from, *bootstrap_id, now, fx)
            }
            PeerMessage::Bootstrapped { bootstrap_id } => self.on_bootstrapped(from, *bootstrap_id, now, fx),
            PeerMessage::Vote { vote_kind, term, last_index, last_term }
                if is_accepted && self.quarantine.is_none() =>
            {
                let request = election::VoteRequest {
                    vote_kind: *vote_kind,
                    term: *term,
                    last: (*last_term, *last_index),
                };
                self.on_vote(from, request, now, fx);
            }
            PeerMessage::VoteReply { vote_kind, term, is_granted } if is_accepted => {
                self.on_vote_reply(from, *vote_kind, *term, *is_granted, now, fx);
            }
            PeerMessage::TimeoutNow { term } if is_accepted => {
                self.on_timeout_now(from, *term, now, fx);
            }
            PeerMessage::Append(append) if is_accepted => self.on_append(from, append, now, fx),
            PeerMessage::AppendReply { term, outcome } if is_accepted => {
                self.on_append_reply(from, *term, *outcome, now, fx);
            }
            PeerMessage::SnapshotReply(reply) if is_accepted => self.on_snapshot_reply(from, reply, now, fx),
            PeerMessage::Quarantined { reason } if is_accepted => self.on_peer_quarantined(from, *reason, fx),
            PeerMessage::CheckMatch { term, index, entry_term } if is_accepted && *term == self.term => {
                self.check_match(*index, *entry_term, now, fx);
            }
            // The sender has not completed the cell handshake, the check is stale, or this replica may not
            // vote.
            PeerMessage::Vote { .. }
            | PeerMessage::Quarantined { .. }
            | PeerMessage::CheckMatch { .. }
            | PeerMessage::VoteReply { .. }
            | PeerMessage::TimeoutNow { .. }
            | PeerMessage::Append(_)
            | PeerMessage::AppendReply { .. }
            | PeerMessage::SnapshotReply(_) => {}
            // Handled by the cell.
            PeerMessage::SnapshotChunk(_)
            | PeerMessage::Digest { .. }
            | PeerMessage::Move(_)
            | PeerMessage::Transfer(_)
            | PeerMessage::TransferReply(_)
            | PeerMessage::DigestMismatch { .. } => {}
        }
        self.tick_stop(now, fx);
    }

    /// Handles a heartbeat request or response.
    pub fn on_heartbeat(&mut self, from: NodeId, heartbeat: Heartbeat, now: Time, fx: &mut Effects) {
        if !self.accepts(from) || !self.check_term_jump(heartbeat.term, now, fx) {
            return;
        }
        match heartbeat.kind {
            HeartbeatKind::Request => self.on_heartbeat_request(from, heartbeat, now, fx),
            HeartbeatKind::Response => self.on_heartbeat_response(from, heartbeat, now),
            HeartbeatKind::HigherTerm => self.on_newer_term(heartbeat.term, now, fx),
        }
        self.tick_stop(now, fx);
    }

    /// Appends an entry encoded by the `payload` closure. Returns `None` if this node is not the leader, is
    /// transferring leadership or is stopping.
    pub fn propose(
        &mut self,
        now: Time,
        fx: &mut Effects,
        payload: impl FnOnce(&mut Vec<u8>),
    ) -> Option<LogIndex> {
        let may_append = self.is_leader() && !self.is_transferring() && self.stop.is_none();
        may_append.then(|| self.append_as_leader(now, fx, payload))
    }

    /// Returns the next committed entry, which the caller must apply immediately.
    ///
    /// Reads of a confirmed round may be served only after polling all entries committed at the time of
    /// confirmation.
    pub fn poll_committed(&mut self) -> Option<Committed<'_>> {
        if !self.has_more_to_apply() {
            return None;
        }
        let index = self.applied.next();
        self.applied = index;
        if let Role::Leader(leadership) = &mut self.role
            && index == leadership.noop_index
        {
            leadership.is_serving = true;
            self.events.push_back(RaftEvent::Serving { term: self.term });
            self.announce_rounds();
        }
        let term = self.log.term_at(index).expect("a committed entry is in the log");
        let payload = self.log.payload(index).expect("unapplied entries are cached");
        Some(Committed { index, term, payload })
    }

    /// Whether committed entries are left to be polled.
    pub fn has_more_to_apply(&self) -> bool {
        self.applied < self.committed && !self.lacks_state()
    }

    /// The payloads of committed entries that have not been applied yet.
    pub fn upcoming(&self) -> impl Iterator<Item = &[u8]> {
        let entries = usize::try_from(self.committed.0 - self.applied.0).unwrap_or(usize::MAX);
        self.log.payloads_from(self.applied.next()).take(entries)
    }

    /// Requests a ReadIndex round that starts after this call. Returns `None` if this node is not the leader.
    pub fn request_round(&mut self, urgency: Urgency) -> Option<RoundId> {
        let Role::Leader(leadership) = &mut self.role else { return None };
        Some(leadership.rounds.request(urgency))
    }

    /// Returns the next pending event.
    pub fn poll_event(&mut self) -> Option<RaftEvent> {
        self.events.pop_front()
    }

    /// The latest time at which to call [`Raft::on_tick`].
    pub fn deadline(&self) -> Time {
        if self.fatal_error.is_some() {
            return Time(0);
        }
        let role = match &self.role {
            Role::Leader(leadership) => leadership.deadline(),
            Role::Follower | Role::PreCandidate | Role::Candidate { .. } => self.election_timer.deadline(),
        };
        role.min(self.bootstrap_deadline()).min(self.stop_deadline())
    }

    /// Whether this replica knows that bootstrap is complete.
    pub fn is_bootstrapped(&self) -> bool {
        self.bootstrap.is_bootstrapped()
    }

    /// For code that runs only on a leader. Panics in any other role.
    fn leadership_mut(&mut self) -> &mut Leadership {
        let Role::Leader(leadership) = &mut self.role else { panic!("this node is not the leader") };
        leadership
    }

    fn find_peer(&self, node: NodeId) -> Option<usize> {
        self.peers.iter().position(|peer| peer.node == node)
    }

    /// Whether the link is up and the peer's hello was accepted.
    fn is_connected(&self, peer_index: usize) -> bool {
        self.peers[peer_index].is_linked && self.peers[peer_index].hello.is_some()
    }

    /// Whether Raft messages can be sent to this peer.
    fn is_active(&self, peer_index: usize) -> bool {
        self.is_bootstrapped() && self.is_connected(peer_index)
    }

    /// Whether an election timeout has passed since the peer's last response, this leader's election and the
    /// peer's addition.
    fn is_unresponsive(&self, peer: &Peer, now: Time) -> bool {
        now.since(peer.progress.last_contact) > self.config.election_max
    }

    /// Whether this peer receives entries and heartbeats.
    fn replicates_to(&self, peer_index: usize) -> bool {
        self.peers[peer_index].is_member && self.is_active(peer_index)
    }

    /// Starts replication, or expedites the first election, if the peer is now active.
    fn on_accepted(&mut self, peer_index: usize, now: Time) {
        if !self.is_active(peer_index) {
            return;
        }
        if self.is_leader() {
            self.peers[peer_index].progress.probe();
        } else {
            self.expedite_first_election(now);
        }
    }

    fn append_hard_state(&mut self, now: Time, fx: &mut Effects) {
        let append = self.durability.append_hard_state(now);
        self.write_hard_state(append, fx);
    }

    fn write_hard_state(&self, append: AppendId, fx: &mut Effects) {
        let head =
            RecordHead { kind: RecordKind::HardState, term: self.term, index: self.stored_commit.index() };
        let payload = HardStatePayload { vote: self.vote, quarantine: self.quarantine };
        fx.append(append, head, |out| payload.encode(out));
    }

    fn on_deferred(&mut self, deferred: durability::Deferred, now: Time, fx: &mut Effects) {
        match deferred {
            durability::Deferred::Manifest => self.on_manifest_durable(now, fx),
            durability::Deferred::Bootstrapped => self.on_bootstrapped_durable(now, fx),
            durability::Deferred::SnapshotTaken(snapshot) => self.on_snapshot_recorded(snapshot),
            durability::Deferred::SnapshotInstalled(snapshot) => self.on_installed(snapshot, fx),
            durability::Deferred::Campaign { term } => self.request_votes(term, now, fx),
            durability::Deferred::VoteReply { to, vote_kind, term } => {
                self.grant_vote(to, vote_kind, term, fx)
            }
        }
    }
}
