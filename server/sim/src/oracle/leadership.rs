//! Tracks leaderless time, leader changes and commit latency for the oracles that check time bounds.
//!
//! Time counts as *leaderless*, at most once, while any of these holds:
//!
//! - No replica is serving.
//! - The latest leader is paused, stopping or transferring leadership.
//! - Its oldest entry or ReadIndex round is pending, and that wait reaches `STUCK_MIN` or outlasts its
//!   leadership.
//!
//! A partitioned leader with nothing pending still counts as a leader. A *leader change* occurs when a
//! replica starts serving in a new term.

use std::collections::VecDeque;

use lockstep_wire::{LogIndex, NodeId, RoundId, Term};

const MS: u64 = 1_000_000;
/// A wait this long (ns) counts as leaderless. Equals the minimum election timeout of generated plans.
const STUCK_MIN: u64 = 500 * MS;
/// Shorter waits (ns) are not recorded.
const WAIT_MIN: u64 = 5 * MS;

/// The serving leader with the highest term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Serving {
    /// The leader.
    pub node: NodeId,
    /// Its term.
    pub term: Term,
    /// Its applied index. A leader neither replies nor ticks again before it has applied an entry.
    pub applied: LogIndex,
    /// Its last log index.
    pub last: LogIndex,
    /// Its latest confirmed ReadIndex round.
    pub confirmed: RoundId,
    /// Its latest started ReadIndex round.
    pub round: RoundId,
    /// False while it is paused, stopping or transferring leadership.
    pub can_act: bool,
}

/// Entries or rounds first observed at the same time.
#[derive(Clone, Copy, Debug)]
struct Batch {
    last: u64,
    at: u64,
}

/// Pending entries or rounds, in ascending order.
#[derive(Debug, Default)]
struct Waiting(VecDeque<Batch>);

impl Waiting {
    /// Records that items up to `last` have started and those up to `done` have finished. Returns the
    /// finished waits.
    fn observe(&mut self, now: u64, done: u64, last: u64) -> Vec<u64> {
        if last > self.0.back().map_or(done, |seen| seen.last) {
            self.0.push_back(Batch { last, at: now });
        }
        let mut finished = Vec::new();
        while let Some(oldest) = self.0.front().copied()
            && oldest.last <= done
        {
            self.0.pop_front();
            finished.push(now - oldest.at);
        }
        finished
    }

    /// The start of the oldest wait.
    fn since(&self) -> Option<u64> {
        self.0.front().map(|oldest| oldest.at)
    }
}

/// The leadership history of one cell.
#[derive(Debug, Default)]
pub struct Leadership {
    now: u64,
    /// A leader was serving and able to act at the last observation.
    has_leader: bool,
    /// The highest term with a serving leader.
    newest: Term,
    /// Times of leader changes.
    changes: Vec<u64>,
    /// Sorted, disjoint intervals.
    leaderless: Vec<(u64, u64)>,
    /// The leader that `entries` and `rounds` belong to.
    leader: Option<(NodeId, Term)>,
    entries: Waiting,
    rounds: Waiting,
    /// End time and duration of each finished wait.
    waits: Vec<(u64, u64)>,
}

impl Leadership {
    /// Records the state at time `at`. The previous state is assumed to have held until then.
    pub fn observe(&mut self, at: u64, serving: Option<Serving>) {
        // Ignore a stale leader that has not learned of the new term.
        let serving = serving.filter(|serving| serving.term >= self.newest);
        if !self.has_leader {
            self.add_leaderless(self.now, at);
        }
        self.now = at;
        self.update_leader(serving);
        let acting = serving.filter(|serving| serving.can_act);
        if let Some(serving) = acting {
            let entries = self.entries.observe(at, serving.applied.0, serving.last.0);
            let rounds = self.rounds.observe(at, serving.confirmed.0, serving.round.0);
            let waits = entries.into_iter().chain(rounds).filter(|wait| *wait >= WAIT_MIN);
            self.waits.extend(waits.map(|wait| (at, wait)));
            if let Some(since) = self.waiting_since().filter(|since| at - since >= STUCK_MIN) {
                self.add_leaderless(since, at);
            }
        }
        self.has_leader = acting.is_some();
    }

    fn update_leader(&mut self, serving: Option<Serving>) {
        let leader = serving.map(|serving| (serving.node, serving.term));
        if self.leader == leader {
            return;
        }
        // The previous leader's unfinished waits count as leaderless.
        if let Some(since) = self.waiting_since() {
            self.add_leaderless(since, self.now);
        }
        self.leader = leader;
        self.entries = Waiting::default();
        self.rounds = Waiting::default();
        if let Some(serving) = serving.filter(|serving| serving.term > self.newest) {
            self.newest = serving.term;
            self.changes.push(self.now);
        }
    }

    /// The start of the oldest pending entry or round.
    fn waiting_since(&self) -> Option<u64> {
        self.entries.since().into_iter().chain(self.rounds.since()).min()
    }

    fn add_leaderless(&mut self, from: u64, to: u64) {
        let mut from = from;
        while let Some((begin, end)) = self.leaderless.last().copied()
            && end >= from
        {
            self.leaderless.pop();
            from = from.min(begin);
        }
        if to > from {
            self.leaderless.push((from, to));
        }
    }

    /// Forgets the leader, because a restore resets the term to the backup's.
    pub fn on_restored(&mut self) {
        self.update_leader(None);
        self.newest = Term(0);
        self.has_leader = false;
    }

    /// The time of the last observation.
    pub fn now(&self) -> u64 {
        self.now
    }

    /// The total leaderless time after `since`.
    pub fn leaderless_since(&self, since: u64) -> u64 {
        let spans = self.leaderless.iter().rev().take_while(|(_, end)| *end > since);
        spans.map(|(begin, end)| end - since.max(*begin)).sum()
    }

    /// The number of leader changes after `since`.
    pub fn changes_since(&self, since: u64) -> u64 {
        self.changes.iter().rev().take_while(|change| **change > since).count() as u64
    }

    /// The longest wait for an entry or round that had not finished by `since`.
    pub fn wait_max_since(&self, since: u64) -> u64 {
        let finished = self.waits.iter().rev().take_while(|(end, _)| *end >= since).map(|(_, wait)| *wait);
        let oldest = self.waiting_since().map(|since| self.now - since);
        finished.chain(oldest).max().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn serving(term: u64, applied: u64, last: u64) -> Option<Serving> {
        Some(Serving {
            node: NodeId(1),
            term: Term(term),
            applied: LogIndex(applied),
            last: LogIndex(last),
            confirmed: RoundId(0),
            round: RoundId(0),
            can_act: true,
        })
    }

    fn with_rounds(term: u64, confirmed: u64, round: u64) -> Option<Serving> {
        let rounds = (RoundId(confirmed), RoundId(round));
        serving(term, 5, 5).map(|serving| Serving { confirmed: rounds.0, round: rounds.1, ..serving })
    }

    #[test]
    fn leaderless_time_is_counted_from_given_start() {
        let mut leadership = Leadership::default();
        leadership.observe(1_000, None);
        leadership.observe(2_000, serving(1, 5, 5));
        leadership.observe(5_000, None);
        leadership.observe(6_000, serving(1, 5, 5));
        assert_eq!(leadership.leaderless_since(0), 3_000);
        assert_eq!(leadership.leaderless_since(1_500), 1_500);
        assert_eq!(leadership.leaderless_since(5_500), 500);
        assert_eq!(leadership.leaderless_since(6_000), 0);
    }

    #[test]
    fn only_newer_term_counts_as_change() {
        let mut leadership = Leadership::default();
        leadership.observe(1, serving(2, 5, 5));
        leadership.observe(2, None);
        leadership.observe(3, serving(2, 5, 5));
        leadership.observe(4, serving(1, 5, 5));
        assert_eq!(leadership.changes_since(0), 1);
        leadership.observe(5, serving(3, 5, 5));
        assert_eq!((leadership.changes_since(0), leadership.changes_since(1)), (2, 1));
    }

    #[test]
    fn stuck_entry_counts_as_leaderless() {
        let mut leadership = Leadership::default();
        leadership.observe(0, serving(1, 5, 5));
        leadership.observe(1_000 * MS, serving(1, 5, 6));
        leadership.observe(1_400 * MS, serving(1, 5, 9));
        assert_eq!(leadership.leaderless_since(0), 0);
        leadership.observe(1_500 * MS, serving(1, 5, 9));
        leadership.observe(1_600 * MS, serving(1, 5, 9));
        leadership.observe(1_700 * MS, serving(1, 6, 9));
        assert_eq!(leadership.leaderless_since(0), 600 * MS, "counted from the append");
        leadership.observe(1_800 * MS, serving(1, 8, 9));
        assert_eq!(leadership.leaderless_since(0), 600 * MS, "the next entry is pending since 1,400 ms");
        leadership.observe(1_900 * MS, serving(1, 8, 9));
        assert_eq!(leadership.leaderless_since(0), 900 * MS);
    }

    #[test]
    fn slow_commits_do_not_count_as_leaderless() {
        let mut leadership = Leadership::default();
        for step in 0..100 {
            leadership.observe(40 * step * MS, serving(1, 7 + step, 9 + step));
        }
        assert_eq!(leadership.leaderless_since(0), 0);
        assert_eq!(leadership.wait_max_since(0), 80 * MS);
    }

    #[test]
    fn stuck_round_counts_as_leaderless() {
        let mut leadership = Leadership::default();
        leadership.observe(0, with_rounds(1, 7, 7));
        leadership.observe(1_000 * MS, with_rounds(1, 7, 8));
        leadership.observe(1_400 * MS, with_rounds(1, 7, 8));
        assert_eq!(leadership.leaderless_since(0), 0);
        leadership.observe(1_600 * MS, with_rounds(1, 7, 8));
        assert_eq!(leadership.leaderless_since(0), 600 * MS);
        leadership.observe(1_700 * MS, with_rounds(1, 8, 8));
        leadership.observe(3_000 * MS, with_rounds(1, 8, 8));
        assert_eq!(leadership.leaderless_since(0), 600 * MS, "no round is pending");
        assert_eq!(leadership.wait_max_since(0), 700 * MS);
    }

    #[test]
    fn paused_leader_counts_as_leaderless() {
        let mut leadership = Leadership::default();
        leadership.observe(0, serving(1, 5, 5));
        leadership.observe(100 * MS, serving(1, 5, 6));
        let paused = serving(1, 5, 6).map(|serving| Serving { can_act: false, ..serving });
        leadership.observe(200 * MS, paused);
        leadership.observe(300 * MS, serving(1, 6, 6));
        assert_eq!(leadership.leaderless_since(0), 100 * MS);
        assert_eq!(leadership.wait_max_since(0), 200 * MS);
        leadership.observe(400 * MS, serving(1, 6, 7));
        leadership.observe(600 * MS, None);
        assert_eq!(leadership.leaderless_since(0), 300 * MS, "the unfinished wait counts");
    }

    #[test]
    fn wait_ended_by_leader_change_counts_as_leaderless() {
        let mut leadership = Leadership::default();
        leadership.observe(0, serving(1, 5, 5));
        leadership.observe(100 * MS, serving(1, 5, 6));
        leadership.observe(300 * MS, serving(2, 6, 6));
        assert_eq!(leadership.leaderless_since(0), 200 * MS);
    }
}
