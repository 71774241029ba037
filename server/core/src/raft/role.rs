//! The roles of a node, each with the state that exists only in that role.

use lockstep_wire::LogIndex;

use super::RaftConfig;
use super::install::SnapshotTransfer;
use super::round::Rounds;
use super::transfer::Transfer;
use crate::Time;

#[derive(Debug)]
pub(super) enum Role {
    Follower,
    PreCandidate,
    Candidate {
        /// The campaign was triggered by `TimeoutNow`.
        is_transfer: bool,
    },
    Leader(Leadership),
}

impl Role {
    pub(super) fn leadership(&self) -> Option<&Leadership> {
        if let Role::Leader(leadership) = self { Some(leadership) } else { None }
    }
}

/// The state of one leader in one term. It is created by the election, and dropped when the leader steps down.
#[derive(Debug)]
pub(super) struct Leadership {
    pub(super) rounds: Rounds,
    pub(super) heartbeat_at: Time,
    /// The first entry of this term.
    pub(super) noop_index: LogIndex,
    /// Whether the no-op entry has been applied.
    pub(super) is_serving: bool,
    pub(super) transfer: Option<Transfer>,
    pub(super) snapshot_transfer: Option<SnapshotTransfer>,
    /// When the commit index last advanced, or an entry was appended to a fully committed log.
    pub(super) commit_progress_at: Time,
    /// Earliest time to transfer leadership because of low disk space.
    pub(super) low_space_transfer_at: Time,
    /// Earliest time to look for a more preferred leader.
    pub(super) rebalance_at: Time,
}

impl Leadership {
    pub(super) fn new(config: &RaftConfig, noop_index: LogIndex, now: Time) -> Leadership {
        Leadership {
            rounds: Rounds::new(config.round_interval),
            heartbeat_at: now,
            noop_index,
            is_serving: false,
            transfer: None,
            snapshot_transfer: None,
            commit_progress_at: now,
            // Followers need time to report their disk space to a new leader.
            low_space_transfer_at: now + config.election_max,
            rebalance_at: now + config.rebalance_delay,
        }
    }

    /// When the next heartbeat or round is due, or the leadership transfer times out.
    pub(super) fn deadline(&self) -> Time {
        let transfer_deadline = self.transfer.map_or(Time::NEVER, |transfer| transfer.deadline);
        self.heartbeat_at.min(self.rounds.due_at()).min(transfer_deadline)
    }

    /// Aborts a leadership transfer that has timed out, so that proposals resume.
    pub(super) fn abort_overdue_transfer(&mut self, now: Time) {
        self.transfer.take_if(|transfer| now >= transfer.deadline);
    }
}
