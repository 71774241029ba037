//! Takes a replica out of its cell once there is proof that durable state was lost (`docs/design/raft.md`).
//!
//! A quarantined replica keeps its log unchanged, and does not vote, campaign or acknowledge. That is
//! permanent, so only the replica itself decides, on evidence that no delay, duplication or reordering of
//! messages can produce.

use lockstep_wire::peer::{Append, Heartbeat, PeerMessage};
use lockstep_wire::{LOG_CONFLICT_ADVICE, LogIndex, NodeId, Quarantine, Term};

use super::Raft;
use crate::{Effect, Effects, Lane, Report, Span, Time};

/// Minimum interval between the hard states that only record the commit index.
const COMMIT_STORE_INTERVAL: Span = Span::from_ms(1_000);

/// The commit index in the hard state. It only serves to detect conflicts.
#[derive(Debug)]
pub(super) struct StoredCommit {
    index: LogIndex,
    due_at: Time,
}

impl StoredCommit {
    pub(super) fn new(index: LogIndex, now: Time) -> StoredCommit {
        StoredCommit { index, due_at: now + COMMIT_STORE_INTERVAL }
    }

    pub(super) fn index(&self) -> LogIndex {
        self.index
    }

    fn is_outdated(&self, committed: LogIndex, now: Time) -> bool {
        now >= self.due_at && committed > self.index
    }
}

impl Raft {
    /// Why this replica is quarantined, if it is.
    pub fn quarantine(&self) -> Option<Quarantine> {
        self.quarantine
    }

    /// Whether a leader whose log has `term` at `index` lacks one of this replica's committed entries. The
    /// leader's term must not be stale, so that Leader Completeness applies.
    pub(super) fn contradicts_commit(&self, index: LogIndex, term: Term) -> bool {
        let committed = self.committed.max(self.stored_commit.index);
        let committed_term = self.log.term_at(committed);
        // Terms never decrease along a log, which bounds those of later and of compacted entries.
        if index > committed {
            return committed_term.is_some_and(|own| term < own);
        }
        match self.log.term_at(index) {
            Some(own) => term != own,
            None => committed_term.is_some_and(|own| term > own),
        }
    }

    /// Quarantines this replica if the append belongs to another history.
    pub(super) fn check_append(&mut self, append: &Append<'_>, now: Time, fx: &mut Effects) {
        let overlap = (append.prev_index.0..self.log.last_index().0).map(|prev| LogIndex(prev).next());
        let has_other_entry = overlap.zip(append.entries.iter()).any(|(index, entry)| {
            // A rolled-back majority can elect a second leader for a term.
            let is_term_reused = self.log.term_at(index) == Some(entry.term)
                && self.log.payload(index).is_some_and(|own| own != entry.payload);
            is_term_reused || self.contradicts_commit(index, entry.term)
        });
        if has_other_entry || self.contradicts_commit(append.prev_index, append.prev_term) {
            self.enter_quarantine(Quarantine::LogConflict, now, fx);
        }
    }

    /// Quarantines this replica if either index of a heartbeat request is impossible.
    pub(super) fn check_heartbeat(&mut self, heartbeat: &Heartbeat, now: Time, fx: &mut Effects) {
        // The entry at `leader_commit` has the leader's term, and `committed` is at most this replica's match
        // index.
        if heartbeat.leader_commit > LogIndex(0)
            && self.contradicts_commit(heartbeat.leader_commit, heartbeat.term)
        {
            self.enter_quarantine(Quarantine::LogConflict, now, fx);
        } else if heartbeat.committed > self.log.last_index() {
            self.enter_quarantine(Quarantine::LostEntries, now, fx);
        }
    }

    /// Asks a follower to check the last entry that it acknowledged.
    pub(super) fn send_match_check(&self, peer_index: usize, fx: &mut Effects) {
        let peer = &self.peers[peer_index];
        let index = peer.progress.matched;
        let Some(entry_term) = self.log.term_at(index) else { return };
        let message = PeerMessage::CheckMatch { term: self.term, index, entry_term };
        fx.send(peer.node, Lane::Control, self.config.cell, &message);
    }

    /// Quarantines this replica if it lacks an entry that it acknowledged in the current term. Only a later
    /// leader could have truncated that.
    pub(super) fn check_match(&mut self, index: LogIndex, entry_term: Term, now: Time, fx: &mut Effects) {
        if index > self.log.last_index() || self.log.term_at(index).is_some_and(|own| own != entry_term) {
            self.enter_quarantine(Quarantine::LostEntries, now, fx);
        }
    }

    pub(super) fn enter_quarantine(&mut self, reason: Quarantine, now: Time, fx: &mut Effects) {
        // A conflict takes precedence, because it protects the replica from removal.
        if self.quarantine == Some(reason) || self.quarantine == Some(Quarantine::LogConflict) {
            return;
        }
        self.quarantine = Some(reason);
        self.is_quarantine_reported = false;
        self.step_down("this replica is quarantined", now);
        self.leader = None;
        self.append_hard_state(now, fx);
    }

    /// Tells a leader of this replica's quarantine, once a restart can no longer undo it.
    pub(super) fn announce_quarantine(&self, to: NodeId, reason: Quarantine, fx: &mut Effects) {
        if self.durability.is_hard_state_durable() {
            fx.send(to, Lane::Control, self.config.cell, &PeerMessage::Quarantined { reason });
        }
    }

    pub(super) fn on_peer_quarantined(&mut self, from: NodeId, reason: Quarantine, fx: &mut Effects) {
        let Some(peer_index) = self.find_peer(from) else { return };
        let peer = &mut self.peers[peer_index];
        if peer.quarantine.replace(reason) != Some(reason) {
            peer.progress.doubt_match();
            peer.progress.probe();
            self.cancel_snapshot_transfer(from);
            self.report_quarantine(from, reason, fx);
        }
    }

    /// A member that may hold the only copy of committed entries.
    pub(super) fn conflicting_member(&self) -> Option<NodeId> {
        let mut members = self.peers.iter().filter(|peer| peer.is_member);
        members.find(|peer| peer.quarantine == Some(Quarantine::LogConflict)).map(|peer| peer.node)
    }

    /// Reports this replica's quarantine once per process.
    pub(super) fn report_own_quarantine(&mut self, fx: &mut Effects) {
        if let Some(reason) = self.quarantine
            && !std::mem::replace(&mut self.is_quarantine_reported, true)
        {
            self.report_quarantine(self.config.node, reason, fx);
        }
    }

    fn report_quarantine(&self, node: NodeId, reason: Quarantine, fx: &mut Effects) {
        let cell = self.config.cell;
        let reason = match reason {
            Quarantine::LogConflict => format!(
                "cell {cell}: log conflict: a leader contradicts the committed entries of node {node}. \
                 {LOG_CONFLICT_ADVICE}"
            ),
            Quarantine::LostEntries => format!(
                "cell {cell}: node {node} lost entries that it had acknowledged, and no longer votes: its \
                 disk lost data or its data directory was rolled back. Keep every data directory, \
                 and run `lockstep health` for the next step"
            ),
        };
        fx.push(Effect::Report(Report::IntegrityFailure { peer: node, reason }));
    }

    /// Records the commit index, so that a conflict is also detected after a restart. Nothing waits for this
    /// write.
    pub(super) fn store_commit_if_due(&mut self, now: Time, fx: &mut Effects) {
        let committed = self.committed.min(self.durability.durable_index());
        let may_write = !self.is_low_on_space && !self.is_removed && self.stop.is_none();
        if may_write && self.stored_commit.is_outdated(committed, now) {
            self.stored_commit = StoredCommit::new(committed, now);
            let append = self.durability.append(now);
            self.write_hard_state(append, fx);
        }
    }
}
