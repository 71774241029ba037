//! Stall detection (`docs/design/raft.md`), for monitoring and for vetting membership changes and transfers.
//!
//! Heartbeats bypass the disk and the entry stream, so they do not prove that a cell can commit. Commits and
//! members are stalled only if they make no progress at all, however large the backlog.
//!
//! On a slow link, a follower's indexes may not advance while it receives a snapshot, a large append, or the
//! appends of other cells that share the link. It is then *catching up*. That is not reported as a stall, but
//! the follower is equally unfit to count towards a quorum or to lead.

use lockstep_wire::{LogIndex, NodeId};

use super::{Raft, Role};
use crate::{Effect, Effects, Report, Span, Time};

/// Election timeouts without progress that count as a stall. Long enough for a normal failover.
const STALL_TIMEOUTS: u64 = 2;

/// An activity that can stop making progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stall {
    /// This replica has pending entries or no leader, and its commit index is not advancing.
    Commit,
    /// A local WAL write is not completing.
    Disk,
    /// A follower responds to this leader's heartbeats but acknowledges no entries.
    Member(NodeId),
}

/// Detects an index that should advance but does not.
#[derive(Debug, Default)]
pub(super) struct Watchdog {
    /// The index, and when it was first seen waiting at that value.
    waiting: Option<(LogIndex, Time)>,
    /// The index is overdue, and nothing is arriving that could advance it.
    is_stalled: bool,
    /// The index is overdue, but the follower is receiving.
    is_catching_up: bool,
}

impl Watchdog {
    /// Returns how long the index has been waiting at its current value. `None` means that it is not waiting.
    fn observe(&mut self, index: Option<LogIndex>, now: Time) -> Span {
        if self.waiting.map(|(index, _)| index) != index {
            self.waiting = index.map(|index| (index, now));
        }
        self.waiting.map_or(Span(0), |(_, since)| now.since(since))
    }
}

/// The stalls of this replica itself. A leader tracks those of its followers in their progress.
#[derive(Debug, Default)]
pub(super) struct LocalStalls {
    commit: Watchdog,
    is_disk_stalled: bool,
    /// When the leader's bulk lane last delivered bytes to this shard, for any cell.
    bulk_received_at: Option<Time>,
}

impl Raft {
    /// Whether `stall` was detected in the last iteration.
    pub fn is_stalled(&self, stall: Stall) -> bool {
        match stall {
            Stall::Commit => self.stalls.commit.is_stalled,
            Stall::Disk => self.stalls.is_disk_stalled,
            Stall::Member(node) => self.member_watchdog(node).is_some_and(|watchdog| watchdog.is_stalled),
        }
    }

    /// Whether `node` is catching up over a slow link. A follower knows this only of itself.
    pub fn is_catching_up(&self, node: NodeId) -> bool {
        if node == self.config.node {
            return self.stalls.commit.is_catching_up;
        }
        self.member_watchdog(node).is_some_and(|watchdog| watchdog.is_catching_up)
    }

    fn member_watchdog(&self, node: NodeId) -> Option<&Watchdog> {
        let peer_index = self.find_peer(node).filter(|_| self.is_leader())?;
        Some(&self.peers[peer_index].progress.watchdog)
    }

    pub(crate) fn on_bulk_progress(&mut self, at: Time) {
        self.stalls.bulk_received_at = Some(at);
    }

    /// Whether the leader's entries or snapshots are arriving, and this follower can store them.
    pub(super) fn is_receiving(&self, now: Time) -> bool {
        self.stalls.bulk_received_at.is_some_and(|at| now.since(at) <= self.stall_timeout())
            && !self.stalls.is_disk_stalled
            && !self.is_low_on_space
    }

    fn stall_timeout(&self) -> Span {
        Span(self.config.election_max.0.saturating_mul(STALL_TIMEOUTS))
    }

    pub(crate) fn on_wal_progress(&mut self, at: Time) {
        self.durability.on_progress(at);
    }

    /// Whether `node`, which may be this leader, has stored no entries for too long, even if it is catching
    /// up.
    pub(crate) fn is_member_overdue(&self, node: NodeId) -> bool {
        let stall = if node == self.config.node { Stall::Disk } else { Stall::Member(node) };
        self.is_stalled(stall) || self.is_catching_up(node)
    }

    /// Reports stalls that began or ended. Call this after an iteration's inputs, so that progress made
    /// during a slow iteration is counted.
    pub(crate) fn detect_stalls(&mut self, now: Time, fx: &mut Effects) {
        let timeout = self.stall_timeout();
        let mut update =
            |stall, flag: &mut bool, is_stalled| match (std::mem::replace(flag, is_stalled), is_stalled) {
                (false, true) => fx.push(Effect::Report(Report::Stalled(stall))),
                (true, false) => fx.push(Effect::Report(Report::Recovered(stall))),
                (false, false) | (true, true) => {}
            };
        update(Stall::Disk, &mut self.stalls.is_disk_stalled, self.durability.is_hung(now, timeout));
        let waited = self.stalls.commit.observe(self.expects_commit(now).then_some(self.committed), now);
        // A full link delays heartbeats too, so a follower may have forgotten its leader for a pre-vote.
        let lags_leader = !self.is_leader()
            && self.election_timer.leader_silence(now) <= timeout
            && self.leader_commit.is_some_and(|(index, _)| index > self.committed);
        let is_receiving = lags_leader && self.is_receiving(now);
        self.stalls.commit.is_catching_up = waited > timeout && is_receiving;
        update(Stall::Commit, &mut self.stalls.commit.is_stalled, waited > timeout && !is_receiving);
        let Role::Leader(leadership) = &self.role else { return };
        for peer_index in 0..self.peers.len() {
            let is_reachable = self.is_reachable(self.peers[peer_index].node, now);
            let peer = &mut self.peers[peer_index];
            let matched = peer.progress.matched;
            let has_sent = peer.progress.awaits_acknowledgement()
                || leadership.snapshot_transfer.is_some_and(|transfer| transfer.to() == peer.node);
            let is_receiving = is_reachable && has_sent && peer.progress.is_receiving;
            let watchdog = &mut peer.progress.watchdog;
            // Unreachable members are reported separately, but becoming unreachable is not a recovery.
            let is_watched = (peer.is_member && is_reachable) || watchdog.is_stalled;
            let waited =
                watchdog.observe((is_watched && matched < self.log.last_index()).then_some(matched), now);
            watchdog.is_catching_up = waited > timeout && is_receiving;
            update(Stall::Member(peer.node), &mut watchdog.is_stalled, waited > timeout && !is_receiving);
        }
    }

    /// Whether the commit index should advance soon. Stays true through any number of elections, until a
    /// leader commits an entry.
    fn expects_commit(&self, now: Time) -> bool {
        let is_member =
            self.is_bootstrapped() && !self.is_removed && self.membership().get(self.config.node).is_some();
        let is_current = self.has_quorum_contact(now)
            && self.committed >= self.last_index()
            && self.leader_commit.is_none_or(|(index, _)| index <= self.committed)
            && self.log.last_term() == self.term;
        is_member && !is_current
    }
}
