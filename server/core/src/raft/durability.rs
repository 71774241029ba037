//! Tracks which appends are durable and the actions, such as votes, that wait for them.
//!
//! An index becomes durable only through the append that carries its *current* entry. Truncation invalidates
//! pending completions for the removed entries (`docs/design/raft.md`).

use std::collections::VecDeque;

use lockstep_wire::mutant;
use lockstep_wire::peer::VoteKind;
use lockstep_wire::{LogIndex, NodeId, SnapshotId, Term};

use crate::{AppendId, Span, Time};

/// An action to run once an append is durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Deferred {
    /// Acknowledge the manifest.
    Manifest,
    /// Announce that bootstrap is complete (coordinator only).
    Bootstrapped,
    /// Activate a local snapshot, whose snapshot record is now durable.
    SnapshotTaken(SnapshotId),
    /// Acknowledge a snapshot from the leader, whose record and truncation are now durable.
    SnapshotInstalled(SnapshotId),
    /// Request votes, now that this node's own vote is durable.
    Campaign { term: Term },
    /// Send a granted vote.
    VoteReply { to: NodeId, vote_kind: VoteKind, term: Term },
}

/// Consecutive appends that carry consecutive entries.
#[derive(Clone, Copy, Debug)]
struct EntryRun {
    append: u64,
    index: u64,
    count: u64,
}

/// A cell's in-flight appends.
#[derive(Debug)]
pub(super) struct Durability {
    last_append: AppendId,
    durable_append: AppendId,
    durable_index: LogIndex,
    hard_state: AppendId,
    entries: VecDeque<EntryRun>,
    deferred: VecDeque<(AppendId, Deferred)>,
    /// Outstanding appends, grouped by time: each group's last id and first issue time.
    issued: VecDeque<(AppendId, Time)>,
    /// When a write last completed.
    progress_at: Time,
    issued_granularity: Span,
}

impl Durability {
    /// `durable_index` is the last entry recovered from disk.
    pub(super) fn new(durable_index: LogIndex, issued_granularity: Span) -> Durability {
        Durability {
            last_append: AppendId(0),
            durable_append: AppendId(0),
            durable_index,
            hard_state: AppendId(0),
            entries: VecDeque::new(),
            deferred: VecDeque::new(),
            issued: VecDeque::new(),
            progress_at: Time(0),
            issued_granularity,
        }
    }

    pub(super) fn durable_index(&self) -> LogIndex {
        self.durable_index
    }

    #[cfg(test)]
    pub(super) fn last_append(&self) -> AppendId {
        self.last_append
    }

    /// Registers an append and returns its id.
    pub(super) fn append(&mut self, now: Time) -> AppendId {
        self.last_append = AppendId(self.last_append.0 + 1);
        match self.issued.back_mut() {
            Some((last, since)) if now.since(*since) < self.issued_granularity => *last = self.last_append,
            Some(_) | None => self.issued.push_back((self.last_append, now)),
        }
        self.last_append
    }

    pub(super) fn append_entry(&mut self, index: LogIndex, now: Time) -> AppendId {
        let append = self.append(now);
        mutant!(AcknowledgeBeforeDurable, { self.durable_index = index });
        match self.entries.back_mut() {
            Some(run) if run.append + run.count == append.0 && run.index + run.count == index.0 => {
                run.count += 1;
            }
            Some(_) | None => {
                self.entries.push_back(EntryRun { append: append.0, index: index.0, count: 1 });
            }
        }
        append
    }

    pub(super) fn append_hard_state(&mut self, now: Time) -> AppendId {
        self.hard_state = self.append(now);
        self.hard_state
    }

    /// The append that carries the current hard state.
    pub(super) fn hard_state(&self) -> AppendId {
        self.hard_state
    }

    /// Whether the current term and vote are durable.
    pub(super) fn is_hard_state_durable(&self) -> bool {
        self.hard_state <= self.durable_append
    }

    /// Schedules an action for when `append` is durable. Calls must be in append order.
    pub(super) fn defer(&mut self, append: AppendId, deferred: Deferred) {
        assert!(append > self.durable_append, "cannot defer on an append that is already durable");
        debug_assert!(self.deferred.back().is_none_or(|(last, _)| *last <= append));
        self.deferred.push_back((append, deferred));
    }

    pub(super) fn has_deferred(&self) -> bool {
        !self.deferred.is_empty()
    }

    /// Invalidates pending completions for entries at `first` and later.
    pub(super) fn on_truncated(&mut self, first: LogIndex) {
        mutant!(AcknowledgementSurvivesTruncation, { return });
        while let Some(run) = self.entries.back_mut() {
            if run.index >= first.0 {
                self.entries.pop_back();
                continue;
            }
            run.count = run.count.min(first.0 - run.index);
            break;
        }
        self.durable_index = self.durable_index.min(first.prev());
    }

    /// Marks all appends up to and including `append` as durable.
    pub(super) fn on_durable(&mut self, append: AppendId) {
        assert!(append <= self.last_append, "completion for an unknown append");
        self.durable_append = self.durable_append.max(append);
        while let Some(run) = self.entries.front_mut() {
            if run.append > append.0 {
                break;
            }
            let confirmed = run.count.min(append.0 - run.append + 1);
            self.durable_index = LogIndex(run.index + confirmed - 1);
            if confirmed < run.count {
                run.append += confirmed;
                run.index += confirmed;
                run.count -= confirmed;
                break;
            }
            self.entries.pop_front();
        }
        while self.issued.front().is_some_and(|(last, _)| *last <= append) {
            self.issued.pop_front();
        }
    }

    /// Returns the next action whose append is durable.
    pub(super) fn poll_deferred(&mut self) -> Option<Deferred> {
        let (append, deferred) = *self.deferred.front()?;
        if append > self.durable_append {
            return None;
        }
        self.deferred.pop_front();
        Some(deferred)
    }

    /// Records that a write completed. A backlog can take many writes, which is no sign of a hung disk.
    pub(super) fn on_progress(&mut self, now: Time) {
        self.progress_at = self.progress_at.max(now);
    }

    /// Whether an append is outstanding and no write has completed for longer than `limit`.
    pub(super) fn is_hung(&self, now: Time, limit: Span) -> bool {
        self.issued.front().is_some_and(|(_, since)| now.since(self.progress_at.max(*since)) > limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Time = Time(0);

    #[test]
    fn completions_of_truncated_entries_are_ignored() {
        let mut disk = Durability::new(LogIndex(0), Span(1));
        let appends: Vec<AppendId> = (1..=5).map(|index| disk.append_entry(LogIndex(index), NOW)).collect();
        disk.on_durable(appends[1]);
        assert_eq!(disk.durable_index(), LogIndex(2));
        disk.append(NOW);
        disk.on_truncated(LogIndex(4));
        let replaced = disk.append_entry(LogIndex(4), NOW);
        disk.on_durable(appends[4]);
        assert_eq!(disk.durable_index(), LogIndex(3), "the old entries 4 and 5 do not count");
        disk.on_durable(replaced);
        assert_eq!(disk.durable_index(), LogIndex(4));
    }

    #[test]
    fn truncation_lowers_durable_index() {
        let mut disk = Durability::new(LogIndex(9), Span(1));
        disk.append(NOW);
        disk.on_truncated(LogIndex(4));
        assert_eq!(disk.durable_index(), LogIndex(3));
    }

    #[test]
    fn old_outstanding_append_signals_hung_disk() {
        let mut disk = Durability::new(LogIndex(0), Span(10));
        let first = disk.append(Time(100));
        disk.append(Time(150));
        assert!(!disk.is_hung(Time(200), Span(100)));
        assert!(disk.is_hung(Time(201), Span(100)));
        disk.on_durable(first);
        assert!(!disk.is_hung(Time(201), Span(100)));
        assert!(disk.is_hung(Time(251), Span(100)));
        disk.on_progress(Time(240));
        assert!(!disk.is_hung(Time(340), Span(100)));
        assert!(disk.is_hung(Time(341), Span(100)));
    }
}
