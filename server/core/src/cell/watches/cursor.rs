//! Reads a watcher's next slice from the history and the live table.
//!
//! An initial state is a scan in `(name, token)` order. Before each step, the changes to the part already
//! scanned are sent. That part is then current, so the whole state is current when the scan ends.

use std::sync::Arc;

use lockstep_wire::limit::WATCH_ROWS_MAX;
use lockstep_wire::mutant;
use lockstep_wire::watch::{Change, Changes};
use lockstep_wire::{FencingToken, Revision, Rows};

use super::history::{CHANGE_BYTES, History, Position, Record};
use crate::table::{HoldRef, Table};

/// Target size of one frame.
const FRAME_BYTES: usize = 64 * 1024;
const _: () = assert!(FRAME_BYTES / CHANGE_BYTES + 2 <= WATCH_ROWS_MAX);
/// Cost of encoding a row.
const ROW_COST: usize = 4;
/// Cost of visiting a lock, which usually misses the CPU cache.
const LOCK_COST: usize = 4;

/// The locks that a watch covers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Selector {
    pub(super) path: Arc<str>,
    pub(super) is_prefix: bool,
}

impl Selector {
    fn matches(&self, name: &str) -> bool {
        mutant!(WatchSkipsPrefixRoot, {
            if self.is_prefix && name == &*self.path {
                return false;
            }
        });
        let rest = name.strip_prefix(&*self.path);
        rest.is_some_and(|rest| rest.is_empty() || (self.is_prefix && rest.starts_with('/')))
    }
}

/// How far a watcher has been served. `position` is the next history record to examine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Cursor {
    /// Nothing has been sent. `since` is that of the request.
    Start { since: Revision },
    /// Within the initial state.
    State { position: Position, scan: Box<Scan> },
    /// Within a batch, because the changes of `revision` did not fit in one slice.
    Partial { position: Position, revision: Revision },
    /// After a complete batch.
    Complete { position: Position },
}

/// Where a scan of the table continues.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Scan {
    name: Arc<str>,
    token: FencingToken,
    /// A lower bound on the remaining holds with this name and token that were sent. One entry can grant
    /// hundreds.
    sent: usize,
}

/// The contents of one frame, and the work of collecting them.
#[derive(Default)]
pub(super) struct Slice<'a> {
    pub(super) work: usize,
    rows: Vec<Change<'a>>,
    bytes: usize,
    revision: Revision,
    is_initial_state: bool,
    is_complete: bool,
}

impl<'a> Slice<'a> {
    /// Returns the frame to send, if any.
    pub(super) fn frame(&self) -> Option<Changes<'_>> {
        let Slice { revision, is_initial_state, is_complete, ref rows, .. } = *self;
        let changes = Changes { revision, is_initial_state, is_complete, rows: Rows::Slice(rows) };
        (is_complete || !rows.is_empty()).then_some(changes)
    }

    fn push(&mut self, row: Change<'a>) {
        self.work += ROW_COST;
        self.bytes += CHANGE_BYTES + row.variable_len();
        self.rows.push(row);
    }
}

/// The inputs of a slice.
pub(super) struct Source<'a> {
    pub(super) table: &'a Table,
    pub(super) history: &'a History,
    pub(super) selector: &'a Selector,
    /// No record from this position on matches the selector.
    pub(super) unchanged_from: Position,
    pub(super) work_max: usize,
}

impl<'a> Source<'a> {
    /// Returns the slice at `cursor` and the cursor after it, or `None` if a change it needs was compacted.
    pub(super) fn read(&self, cursor: &Cursor) -> Option<(Slice<'a>, Cursor)> {
        match *cursor {
            Cursor::Start { since: Revision(0) } => {
                let scan = Scan { name: Arc::clone(&self.selector.path), token: FencingToken(0), sent: 0 };
                self.read_state(self.history.end(), scan)
            }
            Cursor::Start { since } => self.read_changes(self.history.position_after(since)?, None),
            Cursor::State { position, ref scan } => self.read_state(position, Scan::clone(scan)),
            Cursor::Partial { position, revision } => self.read_changes(position, Some(revision)),
            Cursor::Complete { position } => self.read_changes(position, None),
        }
    }

    fn is_full(&self, slice: &Slice<'_>) -> bool {
        slice.work >= self.work_max || slice.bytes >= FRAME_BYTES
    }

    /// Adds the matching changes that `filter` accepts, up to revision `through`. Returns the next position,
    /// or `None` if `position` was compacted.
    fn replay(
        &self,
        mut position: Position,
        through: Revision,
        slice: &mut Slice<'a>,
        mut filter: impl FnMut(&Record) -> bool,
    ) -> Option<Position> {
        // Changes that a snapshot skipped are not reflected in `unchanged_from`.
        if position < self.history.origin() {
            return None;
        }
        while position < self.unchanged_from {
            let record = self.history.get(position)?;
            if self.is_full(slice) || record.revision > through {
                return Some(position);
            }
            slice.work += 1;
            position += 1;
            if self.selector.matches(&record.name) {
                if filter(record) {
                    slice.push(record.change());
                }
                if let Some(next) = record.next_of_lock.filter(|_| !self.selector.is_prefix) {
                    position = next.get();
                }
            }
        }
        Some(self.history.end())
    }

    /// Reads changes. A `partial` batch ends with its revision, so that batches stay small.
    fn read_changes(&self, position: Position, partial: Option<Revision>) -> Option<(Slice<'a>, Cursor)> {
        let mut slice = Slice::default();
        let mut last_sent = partial;
        let latest = self.table.revision();
        let position = self.replay(position, partial.unwrap_or(latest), &mut slice, |record| {
            last_sent = Some(record.revision);
            true
        })?;
        slice.revision = self.history.get(position).map_or(latest, |next| Revision(next.revision.0 - 1));
        if let Some(revision) = last_sent.filter(|revision| *revision > slice.revision) {
            return Some((slice, Cursor::Partial { position, revision }));
        }
        slice.is_complete = last_sent.is_some();
        Some((slice, Cursor::Complete { position }))
    }

    fn read_state(&self, position: Position, mut scan: Scan) -> Option<(Slice<'a>, Cursor)> {
        let revision = self.table.revision();
        let mut slice = Slice { revision, is_initial_state: true, ..Slice::default() };
        let position = self.replay(position, revision, &mut slice, |record| {
            mutant!(WatchStateMissesChanges, {
                return false;
            });
            let order = (&record.name, record.token).cmp(&(&scan.name, scan.token));
            if order.is_eq() && record.is_end() {
                // If the ended hold had not been sent, another one is sent twice.
                scan.sent = scan.sent.saturating_sub(1);
            }
            order.is_le()
        })?;
        let rest = if position == self.history.end() { self.scan(&scan, &mut slice) } else { Some(scan) };
        slice.is_complete = rest.is_none();
        let cursor = match rest {
            Some(scan) => Cursor::State { position, scan: Box::new(scan) },
            None => Cursor::Complete { position },
        };
        Some((slice, cursor))
    }

    /// Adds holds, advancing by at least one hold or lock. Returns where to continue, or `None` at the end.
    fn scan(&self, from: &Scan, slice: &mut Slice<'a>) -> Option<Scan> {
        let path = &*self.selector.path;
        let start = &*from.name;
        let root = (start == path).then(|| (path, self.table.lock(path)));
        // Descendants need not sort directly after their parent: `/a-b` comes before `/a/b`.
        let prefix = format!("{path}/");
        let below = self.selector.is_prefix.then(|| self.table.locks_from(start.max(&prefix)));
        let below = below.into_iter().flatten().take_while(|(name, _)| name.starts_with(&prefix));
        let mut has_advanced = false;
        for (name, lock) in root.into_iter().chain(below) {
            let (mut token, mut sent) =
                if name == start { (from.token, from.sent) } else { (FencingToken(0), 0) };
            if has_advanced && self.is_full(slice) {
                return Some(Scan { name: name.into(), token, sent });
            }
            slice.work += LOCK_COST;
            let mut to_skip = sent;
            for hold in lock.unreaped_holds() {
                slice.work += 1;
                if hold.token < token {
                    continue;
                }
                if to_skip > 0 {
                    to_skip -= 1;
                    continue;
                }
                if has_advanced && self.is_full(slice) {
                    return Some(Scan { name: Arc::clone(hold.name), token, sent });
                }
                sent = if hold.token == token { sent + 1 } else { 1 };
                token = hold.token;
                has_advanced = true;
                mutant!(WatchStateHidesDeadHolds, {
                    if self.table.session(hold.session).is_err() {
                        continue;
                    }
                });
                mutant!(
                    WatchStateUsesLockMode,
                    hold = HoldRef { mode: lock.mode().unwrap_or(hold.mode), ..hold }
                );
                slice.push(held(&hold));
            }
            has_advanced = true;
        }
        None
    }
}

fn held<'a>(hold: &HoldRef<'a>) -> Change<'a> {
    let HoldRef { name, session, acquire_id, mode, slot, token, fence, since_ms, client_id, value } = *hold;
    Change::Held { name, session, acquire_id, mode, slot, token, fence, since_ms, client_id, value }
}
