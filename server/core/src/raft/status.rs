//! Read-only queries of a node's role and progress.

use lockstep_wire::{LogIndex, NodeId, ReplicaRole, RoundId, Term};

use super::{Raft, Role};
use crate::{Span, Time};

impl Raft {
    /// The latest confirmed and the latest started ReadIndex round, or `None` if this node is not the leader.
    pub fn rounds(&self) -> Option<(RoundId, RoundId)> {
        let rounds = &self.role.leadership()?.rounds;
        Some((rounds.confirmed(), rounds.started()))
    }

    /// Whether this node is the leader.
    pub fn is_leader(&self) -> bool {
        matches!(self.role, Role::Leader(_))
    }

    /// Whether this node is the leader and has applied its no-op entry.
    pub fn is_serving(&self) -> bool {
        self.role.leadership().is_some_and(|leadership| leadership.is_serving)
    }

    /// Whether a leadership transfer is in progress, which blocks proposals.
    pub fn is_transferring(&self) -> bool {
        self.role.leadership().is_some_and(|leadership| leadership.transfer.is_some())
    }

    /// Whether `TimeoutNow` was sent to the transfer target.
    pub fn has_sent_timeout_now(&self) -> bool {
        let transfer = self.role.leadership().and_then(|leadership| leadership.transfer);
        transfer.is_some_and(|transfer| transfer.is_timeout_now_sent())
    }

    /// The current leader, if known.
    pub fn leader(&self) -> Option<NodeId> {
        self.leader
    }

    /// The current term.
    pub fn term(&self) -> Term {
        self.term
    }

    /// The last index known to be committed.
    pub fn committed(&self) -> LogIndex {
        self.committed
    }

    /// The last index that is durable locally.
    pub fn durable(&self) -> LogIndex {
        self.durability.durable_index()
    }

    /// Whether the log has an entry with index 1.
    pub(crate) fn has_first_entry(&self) -> bool {
        self.log.base() == LogIndex(0) && self.log.last_index() > LogIndex(0)
    }

    /// The last index of the log.
    pub fn last_index(&self) -> LogIndex {
        self.log.last_index()
    }

    /// The role that this node reports in its status.
    pub fn replica_role(&self) -> ReplicaRole {
        if let Some(reason) = self.quarantine.filter(|_| !self.is_removed) {
            return ReplicaRole::Quarantined(reason);
        }
        match self.role {
            Role::Follower if self.is_removed => ReplicaRole::Removed,
            Role::Follower if self.is_bootstrapped() && self.membership().get(self.config.node).is_none() => {
                ReplicaRole::Joining
            }
            Role::Follower if !self.is_bootstrapped() && self.config.is_joining => ReplicaRole::Joining,
            Role::Follower if !self.is_bootstrapped() => ReplicaRole::Bootstrapping,
            Role::Follower if !self.is_voter(self.config.node) => ReplicaRole::Learner,
            Role::Follower => ReplicaRole::Follower,
            Role::PreCandidate => ReplicaRole::PreCandidate,
            Role::Candidate { .. } => ReplicaRole::Candidate,
            Role::Leader(_) => ReplicaRole::Leader,
        }
    }

    /// A follower's match index, or `None` if this node is not the leader.
    pub fn progress(&self, peer: NodeId) -> Option<LogIndex> {
        let peer_index = self.find_peer(peer)?;
        self.is_leader().then(|| self.peers[peer_index].progress.matched)
    }

    /// Whether Raft messages from this peer are processed: the cell is bootstrapped and the peer's hello was
    /// accepted.
    pub fn accepts(&self, from: NodeId) -> bool {
        self.is_bootstrapped()
            && self.find_peer(from).is_some_and(|peer_index| self.peers[peer_index].hello.is_some())
    }

    /// Whether a leader had contact with a majority, or a follower with its leader, within an election
    /// timeout.
    pub fn has_quorum_contact(&self, now: Time) -> bool {
        if !self.is_leader() {
            return self.leader.is_some()
                && self.election_timer.leader_silence(now) <= self.config.election_max;
        }
        self.voters().filter(|peer| !self.is_unresponsive(peer, now)).count() + 1 >= self.majority()
    }

    /// The longest time between two messages from one leader, in the last five to ten minutes.
    pub fn longest_heartbeat_gap(&self, now: Time) -> Span {
        self.heartbeat_gap.longest(now)
    }

    /// Whether this leader has pending entries and has committed none for an election timeout.
    pub fn is_commit_stalled(&self, now: Time) -> bool {
        let Role::Leader(leadership) = &self.role else { return false };
        self.log.last_index() > self.committed
            && now.since(leadership.commit_progress_at) > self.config.election_max
    }
}
