//! Log replication, heartbeats and commit (Raft, sections 5.3 and 5.4.2; `docs/design/raft.md`).
//!
//! - A follower acknowledges only entries that are durable and known to match the leader's.
//! - A leader counts replicas only for entries of its own term, and counts itself only once they are durable.
//! - Committed entries are never truncated.
//! - Heartbeats and their responses never wait for the disk.

use std::ops::Range;

use lockstep_wire::limit::{APPEND_BYTES_MAX, MEMBERS_MAX};
use lockstep_wire::mutant;
use lockstep_wire::peer::{
    Append, AppendOutcome, Candidacy, EntryRow, Heartbeat, HeartbeatKind, PeerMessage,
};
use lockstep_wire::{DecodeError, FeatureLevel, LogIndex, Members, NodeId, RoundId, Rows, Term};

use super::{Raft, RaftEvent, Role};
use crate::{Effect, Effects, Halt, Lane, LogRead, RecordHead, RecordKind, Span, Time};

/// Per-entry overhead in an append message, rounded up.
const ENTRY_HEAD_BYTES: usize = 16;
/// Lower bound on the adaptive heartbeat interval.
const HEARTBEAT_MIN: Span = Span::from_ms(1);

/// An encoded append message, reused for followers with the same next index.
struct EncodedAppend {
    next: LogIndex,
    through: LogIndex,
    bytes: usize,
    frame: Range<usize>,
}

impl Raft {
    /// Probes the followers, and appends a new leader's no-op entry.
    pub(super) fn start_leading(&mut self, now: Time, fx: &mut Effects) {
        let last = self.log.last_index();
        for peer in &mut self.peers {
            peer.progress.reset(last, now);
        }
        let noop = std::mem::take(&mut self.config.noop_payload);
        self.append_as_leader(now, fx, |out| out.extend_from_slice(&noop));
        self.config.noop_payload = noop;
        self.send_heartbeats(now, fx);
    }

    pub(super) fn tick_leader(&mut self, now: Time, fx: &mut Effects) {
        self.step_down_if_unhealthy(now, fx);
        let Role::Leader(leadership) = &mut self.role else { return };
        leadership.abort_overdue_transfer(now);
        self.transfer_if_low_on_space(now, fx);
        self.maybe_rebalance(now, fx);
        self.begin_round_if_due(now, fx);
        if self.role.leadership().is_some_and(|leadership| now >= leadership.heartbeat_at) {
            self.send_heartbeats(now, fx);
        }
    }

    /// The configured interval, shortened if a linked node's election timeout requires it. This allows timing
    /// changes in a rolling restart.
    pub(super) fn heartbeat_interval(&self) -> Span {
        let configured = self.config.heartbeat;
        match self.linked.values().min() {
            Some(timeout) if timeout.0 < configured.0 * 2 => Span((timeout.0 / 10).max(HEARTBEAT_MIN.0)),
            _ => configured,
        }
    }

    /// The leader's commit index as last known here, and when it was learned.
    pub fn leader_commit(&self, now: Time) -> Option<(LogIndex, Time)> {
        if self.is_leader() && self.has_quorum_contact(now) {
            self.commit_in_term().map(|index| (index, now))
        } else {
            self.leader_commit
        }
    }

    /// A leader's commit index, once it covers everything that earlier leaders committed.
    fn commit_in_term(&self) -> Option<LogIndex> {
        (self.committed >= self.role.leadership()?.noop_index).then_some(self.committed)
    }

    fn send_heartbeats(&mut self, now: Time, fx: &mut Effects) {
        let interval = self.heartbeat_interval();
        let Role::Leader(leadership) = &mut self.role else { return };
        leadership.heartbeat_at = now + interval;
        let cell = self.config.cell;
        let term = self.term;
        let round = leadership.rounds.started();
        for peer_index in (0..self.peers.len()).filter(|peer_index| self.replicates_to(*peer_index)) {
            let peer = &self.peers[peer_index];
            let committed = self.committed.min(peer.progress.matched);
            let heartbeat = Heartbeat {
                cell,
                kind: HeartbeatKind::Request,
                term,
                round,
                committed,
                leader_commit: self.commit_in_term().unwrap_or_default(),
                is_low_on_space: false,
                is_receiving: false,
                declines_leadership: false,
                candidacy: Candidacy::NONE,
            };
            fx.push(Effect::Heartbeat { to: peer.node, heartbeat });
        }
    }

    pub(super) fn begin_round_if_due(&mut self, now: Time, fx: &mut Effects) {
        if let Role::Leader(leadership) = &mut self.role
            && leadership.rounds.due_at() <= now
        {
            leadership.rounds.begin(now);
            self.send_heartbeats(now, fx);
            self.confirm_rounds();
        }
    }

    pub(super) fn confirm_rounds(&mut self) {
        let Role::Leader(leadership) = &self.role else { return };
        let own = leadership.rounds.started();
        let acked = self.quorum_value(own, |peer| peer.progress.acked_round);
        self.leadership_mut().rounds.on_quorum_ack(acked);
        self.announce_rounds();
    }

    /// Emits confirmed rounds, but only once all entries of earlier terms are applied.
    pub(super) fn announce_rounds(&mut self) {
        let Role::Leader(leadership) = &mut self.role else { return };
        let is_serving = leadership.is_serving;
        mutant!(ServeBeforeNoop, is_serving = true);
        if is_serving && let Some(round) = leadership.rounds.announce() {
            self.events.push_back(RaftEvent::RoundConfirmed(round));
        }
    }

    /// The greatest value reached by a majority of voters. `own` is this node's value.
    fn quorum_value<T: Ord + Copy>(&self, own: T, value_of: impl Fn(&super::Peer) -> T) -> T {
        let mut values = [own; MEMBERS_MAX];
        let mut count = 1;
        for (value, peer) in values[1..].iter_mut().zip(self.voters()) {
            *value = value_of(peer);
            count += 1;
        }
        values[..count].sort_unstable();
        values[count - self.majority()]
    }

    pub(super) fn on_heartbeat_request(
        &mut self,
        from: NodeId,
        heartbeat: Heartbeat,
        now: Time,
        fx: &mut Effects,
    ) {
        if heartbeat.term >= self.term {
            self.check_heartbeat(&heartbeat, now, fx);
        }
        if let Some(reason) = self.quarantine {
            return self.announce_quarantine(from, reason, fx);
        }
        if heartbeat.term < self.term {
            return self.send_higher_term(from, fx);
        }
        if self.on_leader_contact(from, heartbeat.term, now, fx) {
            self.request_missing_snapshot(now, fx);
            // After a rollback, the log may hold other entries than those that were acknowledged.
            self.commit_to(heartbeat.committed.min(self.verified), now);
            if heartbeat.leader_commit > LogIndex(0) {
                self.leader_commit = Some((heartbeat.leader_commit, now));
            }
            let is_low_on_space = self.is_low_on_space;
            let response = Heartbeat {
                kind: HeartbeatKind::Response,
                committed: LogIndex(0),
                leader_commit: LogIndex(0),
                is_low_on_space,
                is_receiving: self.is_receiving(now),
                declines_leadership: self.declines_leadership || self.stop.is_some(),
                candidacy: self.candidacy(now),
                ..heartbeat
            };
            fx.push(Effect::Heartbeat { to: from, heartbeat: response });
        }
    }

    pub(super) fn send_higher_term(&self, to: NodeId, fx: &mut Effects) {
        let heartbeat = Heartbeat {
            cell: self.config.cell,
            kind: HeartbeatKind::HigherTerm,
            term: self.term,
            round: RoundId(0),
            committed: LogIndex(0),
            leader_commit: LogIndex(0),
            is_low_on_space: false,
            is_receiving: false,
            declines_leadership: false,
            candidacy: Candidacy::NONE,
        };
        fx.push(Effect::Heartbeat { to, heartbeat });
    }

    pub(super) fn on_heartbeat_response(&mut self, from: NodeId, heartbeat: Heartbeat, now: Time) {
        let Some(peer_index) = self.find_peer(from) else { return };
        let Role::Leader(leadership) = &self.role else { return };
        if heartbeat.term != self.term || heartbeat.round > leadership.rounds.started() {
            return;
        }
        // The node may have been restarted with the correct directory.
        self.peers[peer_index].quarantine = None;
        let progress = &mut self.peers[peer_index].progress;
        progress.on_contact(now);
        progress.is_low_on_space = heartbeat.is_low_on_space;
        progress.is_receiving = heartbeat.is_receiving;
        progress.declines_leadership = heartbeat.declines_leadership;
        progress.candidacy = heartbeat.candidacy;
        progress.acked_round = progress.acked_round.max(heartbeat.round);
        self.confirm_rounds();
    }

    pub(super) fn append_as_leader(
        &mut self,
        now: Time,
        fx: &mut Effects,
        payload: impl FnOnce(&mut Vec<u8>),
    ) -> LogIndex {
        if self.committed == self.log.last_index() {
            self.leadership_mut().commit_progress_at = now;
        }
        let index = self.log.append(self.term, payload);
        self.record_entry(index, self.term, now, fx);
        index
    }

    fn record_entry(&mut self, index: LogIndex, term: Term, now: Time, fx: &mut Effects) {
        let append = self.durability.append_entry(index, now);
        let payload = self.log.payload(index).expect("a new entry is cached");
        let head = RecordHead { kind: RecordKind::Entry, term, index };
        fx.append(append, head, |out| out.extend_from_slice(payload));
        self.track_membership_entry(index, now);
    }

    /// Sends entries to each follower, up to its in-flight limit.
    pub(super) fn replicate(&mut self, now: Time, fx: &mut Effects) {
        let mut encoded: Option<EncodedAppend> = None;
        for peer_index in 0..self.peers.len() {
            if !self.replicates_to(peer_index) {
                continue;
            }
            if self.log.term_at(self.peers[peer_index].progress.next.prev()).is_none() {
                self.peers[peer_index].progress.require_snapshot();
            }
            if self.peers[peer_index].progress.poll_timeout(now, self.config.election_min) {
                self.send_empty_append(peer_index, fx);
            }
            while self.peers[peer_index].progress.can_send(self.config.inflight_bytes_max) {
                let next = self.peers[peer_index].progress.next;
                let is_probing = self.peers[peer_index].progress.is_probing();
                let is_in_memory = next >= self.log.cache_first();
                if !is_probing && (next > self.log.last_index() || !is_in_memory) {
                    break;
                }
                let sent = match encoded.take() {
                    Some(same) if same.next == next => same,
                    Some(_) | None => self.encode_append(next, is_in_memory, fx),
                };
                let to = self.peers[peer_index].node;
                let frame = sent.frame.clone();
                fx.push(Effect::Send { to, lane: Lane::Bulk, frame });
                self.peers[peer_index].progress.on_sent(sent.through, sent.bytes, now);
                encoded = Some(sent);
            }
        }
        self.read_uncached_entries(fx);
        self.send_snapshots(now, fx);
    }

    /// Asks an overdue follower whether it has the entry before `next`. The message queues behind the entries
    /// in flight, so the follower reports a conflict only if some were lost.
    fn send_empty_append(&self, peer_index: usize, fx: &mut Effects) {
        let peer = &self.peers[peer_index];
        let frame = self.encode_rows(peer.progress.next.prev(), &[], fx);
        fx.push(Effect::Send { to: peer.node, lane: Lane::Bulk, frame });
    }

    /// Encodes the entries from `next` on, or an empty probe if they are not cached.
    fn encode_append(&self, next: LogIndex, is_in_memory: bool, fx: &mut Effects) -> EncodedAppend {
        let mut rows = Vec::new();
        let mut bytes = 0;
        let mut index = next;
        while is_in_memory && index <= self.log.last_index() {
            let payload = self.log.payload(index).expect("the cache has no gap");
            if !rows.is_empty() && bytes + payload.len() + ENTRY_HEAD_BYTES > APPEND_BYTES_MAX {
                break;
            }
            bytes += payload.len() + ENTRY_HEAD_BYTES;
            rows.push(EntryRow { term: self.log.term_at(index).expect("the entry is in the log"), payload });
            index = index.next();
        }
        let frame = self.encode_rows(next.prev(), &rows, fx);
        EncodedAppend { next, through: index.prev(), bytes, frame }
    }

    fn encode_rows(&self, prev_index: LogIndex, rows: &[EntryRow<'_>], fx: &mut Effects) -> Range<usize> {
        let message = PeerMessage::Append(Append {
            term: self.term,
            prev_index,
            prev_term: self.log.term_at(prev_index).expect("the previous entry is in the log"),
            committed: self.committed,
            entries: Rows::Slice(rows),
        });
        fx.encode(|out| message.encode(self.config.cell, out))
    }

    /// Starts a disk read for a lagging follower, chosen round-robin.
    fn read_uncached_entries(&mut self, fx: &mut Effects) {
        if self.pending_read.is_some() {
            return;
        }
        let count = self.peers.len();
        let cache_first = self.log.cache_first();
        for peer_index in (0..count).map(|offset| (self.read_cursor + offset) % count) {
            let progress = &self.peers[peer_index].progress;
            let is_waiting = !progress.is_probing()
                && progress.next < cache_first
                && progress.can_send(self.config.inflight_bytes_max);
            if is_waiting && self.replicates_to(peer_index) {
                let first = progress.next;
                let last = cache_first.prev();
                self.pending_read = Some(first);
                self.read_cursor = peer_index + 1;
                return fx.push(Effect::ReadLog { first, last, bytes_max: APPEND_BYTES_MAX });
            }
        }
    }

    pub(super) fn send_read_entries(&mut self, read: &LogRead<'_>, now: Time, fx: &mut Effects) {
        self.pending_read = None;
        let mut rows = Vec::with_capacity(read.entries.map_or(0, <[_]>::len));
        let mut bytes = 0;
        let mut index = read.first;
        for (term, payload) in read.entries.unwrap_or_default() {
            // Another leader may have overwritten these entries during the read.
            if self.log.term_at(index) != Some(*term) {
                break;
            }
            if !rows.is_empty() && bytes + payload.len() + ENTRY_HEAD_BYTES > APPEND_BYTES_MAX {
                break;
            }
            bytes += payload.len() + ENTRY_HEAD_BYTES;
            rows.push(EntryRow { term: *term, payload });
            index = index.next();
        }
        let prev_index = read.first.prev();
        if !self.is_leader() || self.log.term_at(prev_index).is_none() {
            return;
        }
        let is_compacted = read.entries.is_none();
        if rows.is_empty() && !is_compacted {
            return;
        }
        let frame = (!is_compacted).then(|| self.encode_rows(prev_index, &rows, fx));
        for peer_index in 0..self.peers.len() {
            let progress = &self.peers[peer_index].progress;
            let is_waiting = !progress.is_probing()
                && progress.next == read.first
                && progress.can_send(self.config.inflight_bytes_max);
            let Some(frame) = &frame else {
                if is_waiting {
                    self.peers[peer_index].progress.require_snapshot();
                }
                continue;
            };
            if is_waiting && self.replicates_to(peer_index) {
                let to = self.peers[peer_index].node;
                fx.push(Effect::Send { to, lane: Lane::Bulk, frame: frame.clone() });
                self.peers[peer_index].progress.on_sent(index.prev(), bytes, now);
            }
        }
    }

    pub(super) fn on_append(&mut self, from: NodeId, append: &Append<'_>, now: Time, fx: &mut Effects) {
        if append.term < self.term {
            return self.send_higher_term(from, fx);
        }
        if !is_well_formed(append) {
            return;
        }
        self.check_append(append, now, fx);
        if !self.on_leader_contact(from, append.term, now, fx) {
            return;
        }
        let level = append.entries.iter().filter_map(|entry| FeatureLevel::of_entry(entry.payload)).max();
        if level.is_some_and(|level| !self.check_level(from, level, fx)) {
            return;
        }
        if let Some(error) = membership_decode_error(append) {
            // A membership takes effect on append, so it cannot be skipped.
            let cell = self.config.cell;
            let reason = format!(
                "cell {cell}: leader {from} sent a membership that this version cannot decode \
                 ({error}); run the same version as the other nodes"
            );
            return fx.push(Effect::Halt(Halt { reason }));
        }
        self.request_missing_snapshot(now, fx);
        // Committed entries that were compacted here cannot be compared, and are assumed to match.
        let is_committed = append.prev_index < self.committed;
        if !is_committed && self.log.term_at(append.prev_index) != Some(append.prev_term) {
            return self.send_conflict(from, append, fx);
        }
        let mut index = append.prev_index;
        for entry in append.entries.iter() {
            index = index.next();
            match self.log.term_at(index) {
                _ if index <= self.committed => continue,
                Some(term) if term == entry.term => continue,
                Some(_) => self.truncate_from(index, now, fx),
                None => {}
            }
            self.log.append(entry.term, |out| out.extend_from_slice(entry.payload));
            self.record_entry(index, entry.term, now, fx);
        }
        self.verified = self.verified.max(index);
        self.commit_to(append.committed.min(index), now);
        // Acknowledge retransmitted entries now, and new ones once they are durable.
        self.is_ack_due |= index <= self.durability.durable_index();
    }

    fn send_conflict(&self, to: NodeId, append: &Append<'_>, fx: &mut Effects) {
        let prev_index = append.prev_index;
        let hint = self.log.last_at_most(prev_index, append.prev_term).min(prev_index.prev());
        let hint_term = self.log.term_at(hint).unwrap_or_default();
        let outcome = AppendOutcome::Conflict { prev_index, hint, hint_term };
        self.send_append_reply(to, outcome, fx);
    }

    fn truncate_from(&mut self, first: LogIndex, now: Time, fx: &mut Effects) {
        assert!(first > self.committed, "entry {first} is committed and would be truncated");
        self.append_truncation(first, now, fx);
        self.log.truncate_from(first);
        self.durability.on_truncated(first);
        self.truncate_members(first, now);
    }

    pub(super) fn append_truncation(&mut self, first: LogIndex, now: Time, fx: &mut Effects) {
        let append = self.durability.append(now);
        let head = RecordHead { kind: RecordKind::Truncate, term: self.term, index: first };
        fx.append(append, head, |_| {});
    }

    /// Advances a follower's commit index. The log must match the leader's through `index`.
    fn commit_to(&mut self, index: LogIndex, now: Time) {
        self.committed = self.committed.max(index.min(self.log.last_index()));
        self.commit_members(now);
    }

    /// Acknowledges the entries that are durable and match the leader's log.
    pub(super) fn acknowledge(&mut self, fx: &mut Effects) {
        let Some(leader) = self.leader else { return };
        if self.is_ack_due && self.durability.is_hard_state_durable() {
            self.is_ack_due = false;
            let through = self.durability.durable_index().min(self.verified);
            self.send_append_reply(leader, AppendOutcome::Durable { through }, fx);
        }
    }

    fn send_append_reply(&self, to: NodeId, outcome: AppendOutcome, fx: &mut Effects) {
        let message = PeerMessage::AppendReply { term: self.term, outcome };
        fx.send(to, Lane::Control, self.config.cell, &message);
    }

    pub(super) fn on_append_reply(
        &mut self,
        from: NodeId,
        term: Term,
        outcome: AppendOutcome,
        now: Time,
        fx: &mut Effects,
    ) {
        self.on_newer_term(term, now, fx);
        let Some(peer_index) = self.find_peer(from) else { return };
        if !self.is_leader() || term != self.term {
            return;
        }
        self.peers[peer_index].progress.on_contact(now);
        match outcome {
            AppendOutcome::Durable { through } => {
                if through > self.log.last_index() {
                    return;
                }
                if self.peers[peer_index].progress.on_durable(through, now) {
                    self.advance_commit(now);
                    self.maybe_send_timeout_now(fx);
                }
            }
            AppendOutcome::Conflict { prev_index, hint, hint_term } => {
                let next = self.log.last_at_most(hint, hint_term).next();
                if !self.peers[peer_index].progress.on_conflict(prev_index, next) {
                    self.send_match_check(peer_index, fx);
                }
            }
        }
    }

    /// Commits the highest index that is durable on a majority, if it is from the current term.
    pub(super) fn advance_commit(&mut self, now: Time) {
        let durable = self.durability.durable_index();
        let index = self.quorum_value(durable, |peer| peer.progress.counted_match());
        let is_current_term = self.log.term_at(index) == Some(self.term);
        mutant!(CommitOlderTerm, is_current_term = true);
        if index > self.committed && is_current_term {
            self.committed = index;
            self.leadership_mut().commit_progress_at = now;
            self.commit_members(now);
        }
    }
}

fn membership_decode_error(append: &Append<'_>) -> Option<DecodeError> {
    append.entries.iter().find_map(|entry| Members::in_entry(entry.payload)?.err())
}

/// Whether entry terms are non-decreasing and do not exceed the message's term.
fn is_well_formed(append: &Append<'_>) -> bool {
    let mut last = append.prev_term;
    append.entries.iter().all(|entry| {
        let is_valid = entry.term >= last && entry.term <= append.term;
        last = entry.term;
        is_valid
    })
}
