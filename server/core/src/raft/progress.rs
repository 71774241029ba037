//! The leader's replication state for one follower.
//!
//! `matched` never decreases within a term, `next > matched`, and in-flight bytes are bounded.

use std::collections::VecDeque;

use lockstep_wire::peer::Candidacy;
use lockstep_wire::{LogIndex, RoundId, SnapshotId};

use super::health::Watchdog;
use crate::{Span, Time};

#[derive(Debug, Default)]
pub(super) struct Progress {
    /// The highest index known to be durable on the follower.
    pub(super) matched: LogIndex,
    /// The next index to send.
    pub(super) next: LogIndex,
    /// The latest ReadIndex round that it acknowledged.
    pub(super) acked_round: RoundId,
    /// Time of the last response. Initially the time of the reset.
    pub(super) last_contact: Time,
    /// Whether it has responded in this term.
    pub(super) has_responded: bool,
    /// As last reported in this term.
    pub(super) is_low_on_space: bool,
    /// As last reported in this term.
    pub(super) is_receiving: bool,
    /// Whether the follower has asked not to lead.
    pub(super) declines_leadership: bool,
    /// As last reported in this term.
    pub(super) candidacy: Candidacy,
    /// The start of its current period of health. Probing or a timeout ends it, however briefly it lasts.
    pub(super) healthy_since: Option<Time>,
    /// Earliest time for the next snapshot attempt.
    pub(super) snapshot_retry_at: Time,
    /// The transfers that have timed out since it last installed a snapshot.
    pub(super) snapshot_timeouts: u32,
    /// The minimum index that the snapshot must cover.
    pub(super) snapshot_index_min: LogIndex,
    pub(super) last_snapshot_sent: Option<SnapshotId>,
    /// Watches `matched`.
    pub(super) watchdog: Watchdog,
    /// It may have lost entries through `matched`, and has not acknowledged them again.
    is_match_in_doubt: bool,
    /// The entries that it needs were compacted.
    needs_snapshot: bool,
    /// It has a log but has lost its state machine.
    lacks_state: bool,
    /// The match point is unknown, so only one message is sent at a time.
    is_probing: bool,
    /// An acknowledgement has timed out, and none has shown progress since.
    is_overdue: bool,
    /// When the wait for the next acknowledgement started.
    waiting_since: Option<Time>,
    in_flight: VecDeque<(LogIndex, usize)>,
    in_flight_bytes: usize,
}

impl Progress {
    /// Forgets all progress and probes from the leader's last index.
    pub(super) fn reset(&mut self, last: LogIndex, now: Time) {
        self.matched = LogIndex(0);
        self.is_match_in_doubt = false;
        self.next = last.next();
        self.acked_round = RoundId(0);
        self.last_contact = now;
        self.has_responded = false;
        self.watchdog = Watchdog::default();
        self.is_low_on_space = false;
        self.is_receiving = false;
        self.declines_leadership = false;
        self.candidacy = Candidacy::default();
        self.snapshot_retry_at = now;
        self.snapshot_timeouts = 0;
        self.snapshot_index_min = LogIndex(0);
        self.last_snapshot_sent = None;
        self.needs_snapshot = false;
        self.lacks_state = false;
        self.probe();
    }

    /// The match index that counts towards a commit.
    pub(super) fn counted_match(&self) -> LogIndex {
        if self.is_match_in_doubt { LogIndex(0) } else { self.matched }
    }

    pub(super) fn doubt_match(&mut self) {
        self.is_match_in_doubt = true;
    }

    /// Records a response in the current term.
    pub(super) fn on_contact(&mut self, now: Time) {
        self.last_contact = now;
        self.has_responded = true;
    }

    /// Pauses replication until the follower has installed a snapshot.
    pub(super) fn require_snapshot(&mut self) {
        self.needs_snapshot = true;
        self.probe();
    }

    /// Schedules a snapshot covering at least `index_min`. Replication continues, because the follower's log
    /// still counts towards a quorum.
    pub(super) fn on_state_lost(&mut self, index_min: LogIndex) {
        self.lacks_state = true;
        self.snapshot_index_min = self.snapshot_index_min.max(index_min);
    }

    pub(super) fn waits_for_snapshot(&self) -> bool {
        self.needs_snapshot || self.lacks_state
    }

    /// Resumes replication after the follower has installed a snapshot at `index`.
    pub(super) fn on_installed(&mut self, index: LogIndex) {
        if index < self.snapshot_index_min {
            return;
        }
        self.lacks_state = false;
        self.snapshot_timeouts = 0;
        self.snapshot_index_min = LogIndex(0);
        self.last_snapshot_sent = None;
        if std::mem::take(&mut self.needs_snapshot) {
            self.probe();
            self.next = self.next.max(index.next());
        }
    }

    /// Treats in-flight messages as lost and starts probing.
    pub(super) fn probe(&mut self) {
        self.is_probing = true;
        self.healthy_since = None;
        self.waiting_since = None;
        self.in_flight.clear();
        self.in_flight_bytes = 0;
        if self.matched > LogIndex(0) {
            self.next = self.matched.next();
        }
    }

    /// Returns whether the wait for an acknowledgement has timed out, and restarts it if so. The messages in
    /// flight do not count as lost, because a slow link may still have them queued.
    pub(super) fn poll_timeout(&mut self, now: Time, timeout: Span) -> bool {
        let has_timed_out = self.waiting_since.is_some_and(|since| now.since(since) > timeout);
        if has_timed_out {
            self.waiting_since = Some(now);
            self.is_overdue = true;
            self.healthy_since = None;
        }
        has_timed_out
    }

    /// Whether its match point is known, and it acknowledges entries in time.
    pub(super) fn is_keeping_up(&self) -> bool {
        !self.is_probing && !self.is_overdue
    }

    /// Whether an append that was sent to it is unanswered.
    pub(super) fn awaits_acknowledgement(&self) -> bool {
        self.waiting_since.is_some()
    }

    pub(super) fn is_probing(&self) -> bool {
        self.is_probing
    }

    pub(super) fn can_send(&self, bytes_max: usize) -> bool {
        match (self.needs_snapshot, self.is_probing) {
            (true, _) => false,
            (false, true) => self.waiting_since.is_none(),
            (false, false) => self.in_flight_bytes < bytes_max,
        }
    }

    /// Records a message with entries `next..=through`, which may be empty.
    pub(super) fn on_sent(&mut self, through: LogIndex, bytes: usize, now: Time) {
        self.waiting_since.get_or_insert(now);
        if self.is_probing {
            return;
        }
        self.in_flight.push_back((through, bytes));
        self.in_flight_bytes += bytes;
        self.next = through.next();
    }

    /// Records an acknowledgement. Returns whether [`Progress::counted_match`] advanced.
    pub(super) fn on_durable(&mut self, through: LogIndex, now: Time) -> bool {
        let counted = self.counted_match();
        if through >= self.matched {
            self.matched = through;
            self.is_match_in_doubt = false;
        }
        let has_advanced = self.counted_match() > counted;
        if self.is_probing {
            // A stale response or a lagging disk: the probe is not confirmed yet.
            if through < self.next.prev() {
                return has_advanced;
            }
            self.is_probing = false;
            self.waiting_since = None;
        }
        self.next = self.next.max(self.matched.next());
        while self.in_flight.front().is_some_and(|(last, _)| *last <= self.matched) {
            let (_, bytes) = self.in_flight.pop_front().expect("checked above");
            self.in_flight_bytes -= bytes;
        }
        if self.in_flight.is_empty() {
            self.waiting_since = None;
            self.is_overdue = false;
        } else if has_advanced {
            self.waiting_since = Some(now);
            self.is_overdue = false;
        }
        has_advanced
    }

    /// Handles a log mismatch at `prev_index` by probing at `next`. Stale responses are ignored. Returns
    /// `false` if the follower denies an entry that it acknowledged, which a delayed response can also do.
    pub(super) fn on_conflict(&mut self, prev_index: LogIndex, next: LogIndex) -> bool {
        if self.is_probing {
            if self.waiting_since.is_none() || prev_index != self.next.prev() {
                return true;
            }
            if prev_index <= self.matched {
                self.doubt_match();
                // Wait for the timeout. An immediate retry would loop on the same response.
                return false;
            }
        } else if prev_index <= self.matched || prev_index >= self.next {
            return true;
        }
        self.probe();
        self.next = next.min(prev_index).max(self.matched.next());
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replicating(matched: u64) -> Progress {
        let mut progress = Progress::default();
        progress.reset(LogIndex(matched), Time(0));
        progress.on_sent(LogIndex(matched), 0, Time(0));
        progress.on_durable(LogIndex(matched), Time(0));
        progress
    }

    #[test]
    fn bytes_in_flight_are_bounded_and_freed_by_acknowledgements() {
        let mut progress = replicating(5);
        progress.on_sent(LogIndex(6), 60, Time(1));
        assert!(progress.can_send(100));
        progress.on_sent(LogIndex(9), 60, Time(1));
        assert!(!progress.can_send(100));
        progress.on_durable(LogIndex(7), Time(2));
        assert!(progress.can_send(100));
        assert_eq!((progress.matched, progress.next), (LogIndex(7), LogIndex(10)));
    }

    #[test]
    fn only_a_conflict_rewinds_after_a_timeout() {
        let mut progress = replicating(5);
        progress.on_sent(LogIndex(8), 60, Time(10));
        assert!(!progress.poll_timeout(Time(20), Span(10)));
        assert!(progress.poll_timeout(Time(21), Span(10)));
        assert!(!progress.poll_timeout(Time(31), Span(10)));
        assert!(!progress.is_keeping_up() && !progress.can_send(60));
        assert_eq!(progress.next, LogIndex(9));
        progress.on_conflict(LogIndex(8), LogIndex(6));
        assert!(progress.is_probing());
        assert_eq!(progress.next, LogIndex(6));
    }

    #[test]
    fn probing_resumes_after_installed_snapshot() {
        let mut progress = replicating(5);
        progress.require_snapshot();
        assert!(progress.waits_for_snapshot() && !progress.can_send(100));
        progress.on_installed(LogIndex(9));
        assert!(!progress.waits_for_snapshot() && progress.is_probing() && progress.can_send(100));
        assert_eq!((progress.matched, progress.next), (LogIndex(5), LogIndex(10)));
    }

    #[test]
    fn follower_without_state_still_receives_entries() {
        let mut progress = replicating(5);
        progress.on_state_lost(LogIndex(7));
        assert!(progress.waits_for_snapshot() && progress.can_send(100));
        progress.on_installed(LogIndex(6));
        assert!(progress.waits_for_snapshot(), "the snapshot is too old");
        progress.on_installed(LogIndex(7));
        assert!(!progress.waits_for_snapshot());
        assert_eq!(progress.next, LogIndex(6), "entries are not resent");
    }

    #[test]
    fn stale_responses_are_ignored() {
        let mut progress = replicating(5);
        progress.on_sent(LogIndex(8), 60, Time(10));
        assert!(!progress.on_durable(LogIndex(3), Time(11)));
        assert!(progress.on_conflict(LogIndex(5), LogIndex(2)));
        assert!(!progress.is_probing());
        assert_eq!((progress.matched, progress.next), (LogIndex(5), LogIndex(9)));
    }

    #[test]
    fn lost_acknowledged_entry_is_detected_without_busy_retry() {
        let mut progress = replicating(5);
        progress.probe();
        progress.on_sent(LogIndex(5), 0, Time(10));
        assert!(!progress.on_conflict(LogIndex(5), LogIndex(2)));
        assert!(!progress.can_send(100));
        assert_eq!(progress.next, LogIndex(6));
    }
}
