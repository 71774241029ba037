//! InstallSnapshot: catching up a follower whose entries were compacted (Raft, section 7;
//! `docs/design/snapshots.md`).
//!
//! The leader serves one follower at a time, with a bounded window of chunks. A transfer of the same snapshot
//! resumes after a link failure or leader change. The follower truncates a conflicting log together with
//! writing the snapshot record.

use lockstep_wire::mutant;
use lockstep_wire::peer::PeerMessage;
use lockstep_wire::{
    LogIndex, NodeId, Quarantine, SnapshotChunk, SnapshotId, SnapshotOutcome, SnapshotReply, Term,
};

use super::durability::Deferred;
use super::{Raft, RaftEvent, Role};
use crate::members::Membership;
use crate::{Effect, Effects, Lane, RecordHead, RecordKind, Report, SnapshotRead, Span, Time};

/// Maximum number of unacknowledged chunks.
const WINDOW: u32 = 8;
/// The longest timeout of a transfer, in maximum election timeouts. It bounds how long a silent follower
/// delays another one.
const TIMEOUT_FACTOR_MAX: u32 = 16;
/// Exclusive bound on log indexes: a fencing token has 48 bits for the index.
const INDEX_LIMIT: u64 = 1 << 48;

/// The leader's current outgoing snapshot.
#[derive(Clone, Copy, Debug)]
pub(super) struct SnapshotTransfer {
    to: NodeId,
    snapshot: SnapshotId,
    /// The next chunk to read and send.
    next: u32,
    /// The follower has all chunks before this one.
    acknowledged: u32,
    /// Whether the follower has reported where to resume. Until then the window is one chunk.
    has_response: bool,
    is_reading: bool,
    is_last_sent: bool,
    last_contact: Time,
}

impl SnapshotTransfer {
    pub(super) fn to(&self) -> NodeId {
        self.to
    }

    fn window(&self) -> u32 {
        if self.has_response { WINDOW } else { 1 }
    }

    fn can_send(&self) -> bool {
        !self.is_reading && !self.is_last_sent && self.next < self.acknowledged.saturating_add(self.window())
    }
}

impl Raft {
    fn snapshot_transfer(&self) -> Option<SnapshotTransfer> {
        self.role.leadership()?.snapshot_transfer
    }

    /// Starts or advances a snapshot transfer to a follower that needs one.
    pub(super) fn send_snapshots(&mut self, now: Time, fx: &mut Effects) {
        self.end_overdue_snapshot_transfer(now);
        if self.snapshot_transfer().is_none() {
            self.start_snapshot_transfer(now);
        }
        if let Some(transfer) =
            self.leadership_mut().snapshot_transfer.as_mut().filter(|transfer| transfer.can_send())
        {
            transfer.is_reading = true;
            let snapshot = transfer.snapshot;
            let chunk = transfer.next;
            fx.push(Effect::ReadSnapshot { snapshot, chunk });
        }
    }

    /// Ends a transfer whose follower is silent, so that other followers are served first. It can resume
    /// later, but then resends its window. The timeout therefore grows with the window, and doubles each time.
    fn end_overdue_snapshot_transfer(&mut self, now: Time) {
        let Some(transfer) = self.snapshot_transfer() else { return };
        let Some(peer_index) = self.find_peer(transfer.to) else {
            return self.cancel_snapshot_transfer(transfer.to);
        };
        let timeouts = &mut self.peers[peer_index].progress.snapshot_timeouts;
        let backoff = 2_u32.saturating_pow(*timeouts);
        let factor = backoff.saturating_mul(transfer.window()).min(TIMEOUT_FACTOR_MAX);
        if now.since(transfer.last_contact) > Span(self.config.election_max.0 * u64::from(factor)) {
            *timeouts = timeouts.saturating_add(1);
            self.leadership_mut().snapshot_transfer = None;
        }
    }

    fn start_snapshot_transfer(&mut self, now: Time) {
        let count = self.peers.len();
        let cursor = self.snapshot_cursor;
        let needs_snapshot = |peer_index: &usize| {
            let progress = &self.peers[*peer_index].progress;
            progress.waits_for_snapshot()
                && now >= progress.snapshot_retry_at
                && self.peers[*peer_index].quarantine.is_none()
                && self.replicates_to(*peer_index)
        };
        let Some(peer_index) = (0..count).map(|offset| (cursor + offset) % count).find(needs_snapshot) else {
            return;
        };
        let progress = &self.peers[peer_index].progress;
        let is_usable = |snapshot: &SnapshotId| {
            self.snapshots.contains(*snapshot) && snapshot.index >= progress.snapshot_index_min
        };
        // Prefer the snapshot sent last, which the follower may have in part.
        let tried = progress.last_snapshot_sent.filter(is_usable);
        match tried.or(self.snapshots.newest().filter(is_usable)) {
            Some(snapshot) => {
                self.snapshot_cursor = peer_index + 1;
                self.peers[peer_index].progress.last_snapshot_sent = Some(snapshot);
                self.leadership_mut().snapshot_transfer = Some(SnapshotTransfer {
                    to: self.peers[peer_index].node,
                    snapshot,
                    next: 0,
                    acknowledged: 0,
                    has_response: false,
                    is_reading: false,
                    is_last_sent: false,
                    last_contact: now,
                });
            }
            // Taking a snapshot is slow, so back off before requesting another.
            None => {
                self.peers[peer_index].progress.snapshot_retry_at = now + self.config.election_min;
                self.events.push_back(RaftEvent::SnapshotNeeded);
            }
        }
    }

    pub(super) fn cancel_snapshot_transfer(&mut self, to: NodeId) {
        if let Role::Leader(leadership) = &mut self.role {
            leadership.snapshot_transfer.take_if(|transfer| transfer.to == to);
        }
    }

    /// Sends a chunk that was read from disk.
    pub(super) fn send_chunk(&mut self, read: &SnapshotRead<'_>, now: Time, fx: &mut Effects) {
        let Role::Leader(leadership) = &mut self.role else { return };
        let Some(transfer) = &mut leadership.snapshot_transfer else { return };
        if !transfer.is_reading || transfer.snapshot != read.snapshot {
            return;
        }
        transfer.is_reading = false;
        if transfer.next != read.chunk {
            // The follower requested a different chunk during the read.
            return self.send_snapshots(now, fx);
        }
        let Some((bytes, is_last)) = read.found else {
            leadership.snapshot_transfer = None;
            return;
        };
        transfer.next += 1;
        transfer.is_last_sent = is_last;
        let to = transfer.to;
        let term = self.term;
        let snapshot = read.snapshot;
        let chunk = read.chunk;
        let message = PeerMessage::SnapshotChunk(SnapshotChunk { term, snapshot, chunk, is_last, bytes });
        fx.send(to, Lane::Bulk, self.config.cell, &message);
        self.send_snapshots(now, fx);
    }

    /// The newest recorded snapshot that is not known to be corrupt.
    pub fn newest_snapshot(&self) -> Option<SnapshotId> {
        self.snapshots.newest()
    }

    /// The previous snapshot, which the next one will replace, and whether it is being sent to a follower.
    pub fn older_snapshot(&self) -> Option<(SnapshotId, bool)> {
        let transfer = self.snapshot_transfer().map(|transfer| transfer.snapshot);
        self.snapshots.older().map(|older| (older, transfer == Some(older)))
    }

    /// Stops using a snapshot that was replaced or is corrupt.
    pub fn forget_snapshot(&mut self, snapshot: SnapshotId) {
        self.snapshots.forget(snapshot);
    }

    pub(super) fn on_snapshot_reply(
        &mut self,
        from: NodeId,
        reply: &SnapshotReply,
        now: Time,
        fx: &mut Effects,
    ) {
        self.on_newer_term(reply.term, now, fx);
        let Some(peer_index) = self.find_peer(from) else { return };
        let Role::Leader(leadership) = &mut self.role else { return };
        if reply.term != self.term || reply.snapshot.index > self.log.last_index() {
            return;
        }
        let progress = &mut self.peers[peer_index].progress;
        progress.on_contact(now);
        let transfer = leadership
            .snapshot_transfer
            .as_mut()
            .filter(|transfer| transfer.to == from && transfer.snapshot == reply.snapshot);
        match reply.outcome {
            SnapshotOutcome::Missing => progress.on_state_lost(reply.snapshot.index),
            SnapshotOutcome::Installed => {
                progress.on_installed(reply.snapshot.index);
                self.cancel_snapshot_transfer(from);
            }
            SnapshotOutcome::Rejected => {
                progress.snapshot_retry_at = now + self.config.election_max;
                self.cancel_snapshot_transfer(from);
            }
            SnapshotOutcome::NeedChunk { chunk } => {
                let Some(transfer) = transfer else { return };
                transfer.last_contact = now;
                if transfer.has_response && chunk > transfer.next {
                    return;
                }
                // The follower restarted the transfer, or is resuming an earlier one.
                if chunk < transfer.acknowledged || !transfer.has_response {
                    transfer.is_last_sent &= chunk >= transfer.next;
                    transfer.next = chunk;
                }
                transfer.has_response = true;
                transfer.acknowledged = chunk;
            }
        }
        self.send_snapshots(now, fx);
    }

    /// Returns whether the chunk is from the current leader and belongs to a snapshot that this node needs.
    pub fn accept_chunk(
        &mut self,
        from: NodeId,
        chunk: &SnapshotChunk<'_>,
        now: Time,
        fx: &mut Effects,
    ) -> bool {
        if !self.accepts(from) || !self.check_term_jump(chunk.term, now, fx) {
            return false;
        }
        if chunk.term < self.term {
            self.send_higher_term(from, fx);
            return false;
        }
        let snapshot = chunk.snapshot;
        let is_well_formed = snapshot.index > LogIndex(0)
            && snapshot.index.0 < INDEX_LIMIT
            && snapshot.term > Term(0)
            && snapshot.term <= chunk.term;
        if is_well_formed && self.contradicts_commit(snapshot.index, snapshot.term) {
            self.enter_quarantine(Quarantine::LogConflict, now, fx);
        }
        if !is_well_formed || !self.on_leader_contact(from, chunk.term, now, fx) {
            return false;
        }
        let is_obsolete = match self.snapshots.missing() {
            Some(missing) => snapshot.index < missing.index,
            None => snapshot.index <= self.committed,
        };
        if is_obsolete && !self.lacks_state() {
            self.send_snapshot_reply(snapshot, SnapshotOutcome::Installed, fx);
        }
        !is_obsolete
    }

    /// Sends a snapshot reply to the leader, if there is one.
    pub fn send_snapshot_reply(&self, snapshot: SnapshotId, outcome: SnapshotOutcome, fx: &mut Effects) {
        if let Some(leader) = self.leader.filter(|leader| *leader != self.config.node) {
            let reply = SnapshotReply { term: self.term, snapshot, outcome };
            fx.send(leader, Lane::Control, self.config.cell, &PeerMessage::SnapshotReply(reply));
        }
    }

    /// Updates the log and membership after the leader's snapshot has replaced the state machine. A
    /// conflicting log is truncated together with writing the snapshot record.
    pub fn install(
        &mut self,
        snapshot: SnapshotId,
        members: Option<Membership>,
        now: Time,
        fx: &mut Effects,
    ) {
        assert!(!self.is_leader(), "a leader never installs a snapshot");
        assert!(snapshot.index > self.applied, "the snapshot must be newer than the applied state");
        let SnapshotId { index, term } = snapshot;
        let matches = self.log.term_at(index) == Some(term);
        if !matches {
            self.discard_log(snapshot, now, fx);
        }
        self.install_members(index, members, matches, now);
        self.committed = self.committed.max(index);
        self.commit_members(now);
        self.applied = index;
        self.verified = self.verified.max(index);
        self.snapshots.on_state_installed();
        let append = if matches {
            self.durability.append(now)
        } else {
            // Once the record is durable, so is everything through `index`.
            self.durability.append_entry(index, now)
        };
        self.append_snapshot_record(append, snapshot, fx);
        self.durability.defer(append, Deferred::SnapshotInstalled(snapshot));
    }

    /// Appends the record that activates a durable local snapshot.
    pub fn record_snapshot(&mut self, snapshot: SnapshotId, now: Time, fx: &mut Effects) {
        let append = self.durability.append(now);
        self.append_snapshot_record(append, snapshot, fx);
        self.durability.defer(append, Deferred::SnapshotTaken(snapshot));
    }

    /// Discards all entries and restarts the log at `snapshot`.
    fn discard_log(&mut self, snapshot: SnapshotId, now: Time, fx: &mut Effects) {
        let first = self.log.base().next();
        mutant!(InstallWithoutTruncation, {
            self.durability.on_truncated(first);
            return self.log.restart_at(snapshot.index, snapshot.term);
        });
        // Truncate even an empty log: a snapshot record may be ahead of the entries only after a truncation
        // record.
        self.append_truncation(first, now, fx);
        self.durability.on_truncated(first);
        self.log.restart_at(snapshot.index, snapshot.term);
    }

    fn append_snapshot_record(&mut self, append: crate::AppendId, snapshot: SnapshotId, fx: &mut Effects) {
        self.snapshots.on_record_appended(snapshot);
        let head = RecordHead { kind: RecordKind::Snapshot, term: snapshot.term, index: snapshot.index };
        fx.append(append, head, |_| {});
    }

    pub(super) fn on_snapshot_recorded(&mut self, snapshot: SnapshotId) {
        self.snapshots.on_record_durable(snapshot);
        self.events.push_back(RaftEvent::SnapshotTaken(snapshot));
    }

    pub(super) fn on_installed(&mut self, snapshot: SnapshotId, fx: &mut Effects) {
        self.snapshots.on_record_durable(snapshot);
        self.events.push_back(RaftEvent::SnapshotInstalled(snapshot));
        self.is_ack_due = true;
        self.send_snapshot_reply(snapshot, SnapshotOutcome::Installed, fx);
    }

    /// The id for a snapshot at the applied index, or `None` if it would not be newer than the latest.
    pub fn next_snapshot(&self) -> Option<SnapshotId> {
        let index = self.applied;
        let term = self.log.term_at(index)?;
        self.snapshots.may_record(index).then_some(SnapshotId { index, term })
    }

    /// If the local snapshot is corrupt, periodically requests one from the leader.
    pub(super) fn request_missing_snapshot(&mut self, now: Time, fx: &mut Effects) {
        if let Some(missing) = self.snapshots.poll_request(self.config.election_max, now) {
            self.send_snapshot_reply(missing, SnapshotOutcome::Missing, fx);
        }
    }

    /// Warns that the state is lost and there is no leader to resend it.
    pub(super) fn report_missing_snapshot(&self, fx: &mut Effects) {
        let Some(missing) = self.snapshots.missing() else { return };
        let cell = self.config.cell;
        let node = self.config.node;
        let reason = format!(
            "cell {cell}: snapshot {missing} of node {node} cannot be loaded, and no leader is reachable to \
             replace it; check that the other members are running. If none of them has the state, \
             the whole cluster needs a restore from a backup; see docs/ops/runbook.md"
        );
        fx.push(Effect::Report(Report::Rejected { peer: node, reason }));
    }

    /// Whether the state machine was lost. Such a node must not become leader.
    pub(super) fn lacks_state(&self) -> bool {
        self.snapshots.missing().is_some()
    }
}
