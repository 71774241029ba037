//! The recent changes to holds, shared by all watchers of a replica.

use std::collections::VecDeque;
use std::num::NonZeroU64;
use std::sync::Arc;

use lockstep_wire::diagnosis::HistoryRow;
use lockstep_wire::limit::VIEW_ROWS_MAX;
use lockstep_wire::reply::EndReason;
use lockstep_wire::request::Mode;
use lockstep_wire::watch::Change;
use lockstep_wire::{FencingToken, RequestId, Revision, SessionId};

use crate::table::{HoldRef, Outcome, Response, Table};

/// Fixed overhead of a change, rounded up, excluding variable-length fields.
pub(super) const CHANGE_BYTES: usize = 160;

/// The sequence number of a record. Unlike a revision, it is local to this process.
pub(super) type Position = u64;

#[derive(Debug)]
enum Kind {
    Held { mode: Mode, slot: u16, fence: FencingToken, since_ms: u64, client_id: Box<str>, value: Box<[u8]> },
    Ended { reason: EndReason, delay_ms: u32, since_ms: u64 },
}

/// One change.
#[derive(Debug)]
pub(super) struct Record {
    pub(super) revision: Revision,
    pub(super) name: Arc<str>,
    pub(super) token: FencingToken,
    /// Position of the next change to the same lock. Only recorded while the lock is watched by name.
    pub(super) next_of_lock: Option<NonZeroU64>,
    /// When the change was applied, from [`Table::wall_ms`].
    at_ms: u64,
    session: SessionId,
    acquire_id: RequestId,
    kind: Kind,
}

impl Record {
    /// Returns the change, if any, for an outcome of the entry that `table` has just applied.
    pub(super) fn from_outcome(outcome: &Outcome, table: &Table) -> Option<Record> {
        let revision = table.revision();
        let record = |session, acquire_id, name: &Arc<str>, token, kind| Record {
            revision,
            name: Arc::clone(name),
            token,
            next_of_lock: None,
            at_ms: table.wall_ms(),
            session,
            acquire_id,
            kind,
        };
        let hold = match outcome {
            // A replayed grant carries an older token.
            Outcome::Reply { session, request_id, response: Response::Granted(grant) }
                if grant.token.0 == revision.0 =>
            {
                table.held(*session, *request_id)
            }
            Outcome::LeaseReply { key, response: Response::Granted(grant) }
            | Outcome::QueuedLeaseReply { key, response: Response::Granted(grant) }
                if grant.token.0 == revision.0 =>
            {
                table.leased(*key)
            }
            Outcome::ValueChanged { session, acquire_id } => table.held(*session, *acquire_id),
            Outcome::HoldEnded { session, acquire_id, name, token, reason, delay_ms, since_ms } => {
                return Some(record(
                    *session,
                    *acquire_id,
                    name,
                    *token,
                    Kind::Ended { reason: *reason, delay_ms: *delay_ms, since_ms: *since_ms },
                ));
            }
            _ => return None,
        };
        let HoldRef { name, session, acquire_id, token, mode, slot, fence, since_ms, client_id, value } =
            hold.expect("a new or updated hold exists");
        let kind =
            Kind::Held { mode, slot, fence, since_ms, client_id: client_id.into(), value: value.into() };
        Some(record(session, acquire_id, name, token, kind))
    }

    pub(super) fn is_end(&self) -> bool {
        matches!(self.kind, Kind::Ended { .. })
    }

    pub(super) fn change(&self) -> Change<'_> {
        let Record { ref name, session, acquire_id, token, .. } = *self;
        match self.kind {
            Kind::Held { mode, slot, fence, since_ms, ref client_id, ref value } => Change::Held {
                name,
                session,
                acquire_id,
                mode,
                slot,
                token,
                fence,
                since_ms,
                client_id,
                value,
            },
            Kind::Ended { reason, delay_ms, .. } => {
                Change::Ended { name, session, acquire_id, token, reason, delay_ms }
            }
        }
    }

    /// Returns `None` for a change of value.
    fn history_row(&self) -> Option<HistoryRow<'_>> {
        let Record { session, acquire_id, token, .. } = *self;
        let (since_ms, client_id, end) = match self.kind {
            Kind::Held { .. } if token.0 != self.revision.0 => return None,
            Kind::Held { since_ms, ref client_id, .. } => (since_ms, &**client_id, None),
            Kind::Ended { reason, since_ms, .. } => (since_ms, "", Some((reason, self.at_ms))),
        };
        Some(HistoryRow { session, acquire_id, token, since_ms, client_id, end })
    }

    fn bytes(&self) -> usize {
        CHANGE_BYTES + self.change().variable_len()
    }
}

/// Identifies a change on any replica: its revision, and the number of earlier changes in that revision.
type ChangeId = (Revision, u64);

/// A part of one lock's history, newest first.
#[derive(Default)]
pub(crate) struct HistoryPage<'a> {
    pub(crate) rows: Vec<HistoryRow<'a>>,
    /// The last change examined, if older ones remain.
    pub(crate) next: Option<ChangeId>,
    /// Number of changes examined.
    pub(crate) scanned: usize,
}

/// A bounded queue of changes, oldest first.
#[derive(Debug, Default)]
pub(crate) struct History {
    records: VecDeque<Record>,
    /// Position of the oldest record.
    first: Position,
    /// The first position since the table was last replaced.
    origin: Position,
    bytes: usize,
    bytes_max: usize,
    /// Changes through this revision may be missing.
    compacted_through: Revision,
}

impl History {
    /// Continues at `revision` after a gap, which invalidates all earlier positions.
    pub(super) fn restart(&mut self, revision: Revision) {
        let first = self.end() + 1;
        let bytes_max = self.bytes_max;
        *self =
            History { first, origin: first, bytes_max, compacted_through: revision, ..History::default() };
    }

    /// Appends a record. `previous` is the position of its lock's previous change, if known.
    pub(super) fn push(&mut self, record: Record, previous: Option<Position>) {
        if let Some(index) = previous.and_then(|position| self.index(position)) {
            self.records[index].next_of_lock = NonZeroU64::new(self.end());
        }
        self.bytes += record.bytes();
        self.records.push_back(record);
        self.evict();
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Sets the maximum size, and frees the memory beyond it.
    pub(super) fn limit(&mut self, bytes_max: usize) {
        self.bytes_max = bytes_max;
        self.evict();
        // A ring buffer keeps its whole capacity resident.
        if self.records.capacity() > 2 * (bytes_max / CHANGE_BYTES + 1) {
            self.records.shrink_to(bytes_max / CHANGE_BYTES + 1);
        }
    }

    fn evict(&mut self) {
        while self.bytes > self.bytes_max
            && let Some(oldest) = self.records.pop_front()
        {
            self.first += 1;
            self.bytes -= oldest.bytes();
            self.compacted_through = oldest.revision;
        }
    }

    pub(super) fn origin(&self) -> Position {
        self.origin
    }

    /// Position of the next record.
    pub(super) fn end(&self) -> Position {
        self.first + self.records.len() as u64
    }

    pub(super) fn get(&self, position: Position) -> Option<&Record> {
        self.records.get(self.index(position)?)
    }

    /// Position of the first change after `revision`, or `None` if it was compacted.
    pub(super) fn position_after(&self, revision: Revision) -> Option<Position> {
        (revision >= self.compacted_through)
            .then(|| self.first + self.records.partition_point(|record| record.revision <= revision) as u64)
    }

    /// The time of the oldest change.
    pub(crate) fn start_ms(&self) -> Option<u64> {
        self.records.front().map(|record| record.at_ms)
    }

    /// Finds a lock's grants and ends among the `changes_max` changes that precede `before`.
    pub(crate) fn page_of(
        &self,
        name: &str,
        before: Option<ChangeId>,
        changes_max: usize,
    ) -> HistoryPage<'_> {
        let first_of = |revision| self.records.partition_point(|record| record.revision < revision);
        let end = before.map_or(self.records.len(), |(revision, offset)| {
            let limit = self.records.partition_point(|record| record.revision <= revision);
            first_of(revision).saturating_add(usize::try_from(offset).unwrap_or(usize::MAX)).min(limit)
        });
        let mut page = HistoryPage::default();
        for record in self.records.range(..end).rev().take(changes_max) {
            page.scanned += 1;
            if *record.name == *name {
                page.rows.extend(record.history_row());
                if page.rows.len() == VIEW_ROWS_MAX {
                    break;
                }
            }
        }
        let last = end - page.scanned;
        let revision = self.records.get(last).filter(|_| last > 0).map(|record| record.revision);
        page.next = revision.map(|revision| (revision, (last - first_of(revision)) as u64));
        page
    }

    fn index(&self, position: Position) -> Option<usize> {
        usize::try_from(position.checked_sub(self.first)?).ok()
    }
}
