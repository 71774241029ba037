//! Predicts leadership changes, so that clients reach the next leader without polling. These are only hints:
//! safety never depends on them.

use lockstep_wire::NodeId;

use super::{Raft, Role};
use crate::Time;

/// Missed heartbeats after which a follower expects an election.
const HEARTBEATS_MISSED_MAX: u64 = 3;

impl Raft {
    /// Whether this node expects to learn of a new leader soon. Not if it is cut off or about to exit, since
    /// a client is then better served by another member.
    pub fn awaits_leader(&self, now: Time) -> bool {
        if self.is_leader() {
            return self.is_transferring();
        }
        let is_leader_lost = self.leader.is_none()
            || self.election_timer.is_leader_link_broken()
            || self.election_timer.leader_silence(now).0 > HEARTBEATS_MISSED_MAX * self.config.heartbeat.0;
        let is_running =
            self.is_bootstrapped() && !self.is_removed && self.quarantine.is_none() && self.stop.is_none();
        let is_connected = |node: &NodeId| {
            *node == self.config.node || self.find_peer(*node).is_some_and(|index| self.is_active(index))
        };
        is_leader_lost
            && is_running
            && self.membership().voters().filter(is_connected).count() >= self.majority()
    }

    /// Whether this leader has not heard from a majority for so long that an election is about to start.
    pub fn may_be_deposed(&self, now: Time) -> bool {
        let silence_max = self.config.election_min.0 / 4 * 3;
        let in_contact = self.voters().filter(|peer| now.since(peer.progress.last_contact).0 <= silence_max);
        in_contact.count() + 1 < self.majority()
    }

    /// Whether this node leads, and has not heard from `node` for the maximum election timeout.
    pub fn is_follower_silent(&self, node: NodeId, now: Time) -> bool {
        self.is_leader()
            && self.find_peer(node).is_none_or(|index| self.is_unresponsive(&self.peers[index], now))
    }

    /// Whether this node has been without a leader for longer than an election should take. Its cell may then
    /// have moved to nodes that it does not know.
    pub fn is_leaderless(&self, now: Time) -> bool {
        !self.is_leader()
            && (self.is_bootstrapped() || self.config.is_joining)
            && self.election_timer.leader_silence(now) > self.config.election_max
    }

    /// The other node that is about to lead: the transfer target, or the candidate that this node voted for.
    pub fn expected_leader(&self) -> Option<NodeId> {
        match &self.role {
            Role::Leader(leadership) => leadership.transfer.map(|transfer| transfer.to),
            Role::Follower
                if self.leader.is_none() && !self.election_timer.is_fresh() && self.quarantine.is_none() =>
            {
                self.vote.filter(|node| *node != self.config.node)
            }
            Role::Follower | Role::PreCandidate | Role::Candidate { .. } => None,
        }
    }
}
