//! A replica's watch state: the change history, the registered watchers, and whether it is fresh enough to
//! serve them.

use lockstep_wire::reply::Reply;
use lockstep_wire::request::kind;
use lockstep_wire::{CellId, LogIndex, Revision, mutant};

use super::cursor::{Cursor, Selector, Source};
use super::freshness::Freshness;
use super::history::{History, Record};
use super::registry::{Key, Registry};
use crate::effect::{ConnectionId, Effects, RequestTime};
use crate::raft::Raft;
use crate::table::{Outcome, Table};
use crate::time::{Span, Time};

/// Cost of waking or removing a watcher, in the units of `WatchLimits::work_per_iteration`.
pub(super) const UPKEEP_COST: usize = 16;
/// How far a replica may trail the leader and still serve watches, unless the election timeout is longer.
const LAG_MAX: Span = Span::from_ms(2_000);

/// The last slice built in this iteration, reused for identical watchers.
pub(super) struct SentSlice {
    selector: Selector,
    from: Cursor,
    to: Cursor,
    /// Index of the frame in the effect list, if there was one.
    reply: Option<usize>,
}

/// The change history and the registered watchers.
#[derive(Debug)]
pub(crate) struct Watches {
    pub(super) history: History,
    pub(super) registry: Registry,
    freshness: Freshness,
    /// Whether the replica was fresh at the end of the last iteration.
    is_fresh: bool,
    /// Number of cells that share the work budget.
    pub(super) busy_cells: usize,
    pub(super) paused_until: Time,
}

impl Watches {
    /// `bytes_max` is the memory for registered watchers.
    pub(crate) fn new(bytes_max: usize) -> Watches {
        Watches {
            history: History::default(),
            registry: Registry::new(bytes_max),
            freshness: Freshness::default(),
            is_fresh: false,
            busy_cells: 0,
            paused_until: Time(0),
        }
    }

    /// Whether the replica had recently applied everything that the leader committed.
    pub(crate) fn is_fresh(&self) -> bool {
        self.is_fresh
    }

    /// Discards the history after a snapshot has replaced the table. Watches in progress get `Compacted`.
    pub(crate) fn on_state_replaced(&mut self, revision: Revision) {
        self.history.restart(revision);
        self.registry.wake_all();
    }

    /// Invalidates all cursors after a step in the wall clock, because they may come from a lost history.
    pub(crate) fn on_floor_raised(&mut self, revision: Revision) {
        mutant!(FloorKeepsWatchCursors, { return });
        self.on_state_replaced(revision);
    }

    /// Wakes the watchers of a namespace that was handed off, so that they are redirected.
    pub(crate) fn wake_namespace(&mut self, namespace: &str) {
        self.registry.wake_below(&format!("/ls/{namespace}"), self.history.end());
    }

    pub(crate) fn on_disconnected(&mut self, connection: ConnectionId) {
        self.registry.close(connection);
    }

    pub(crate) fn on_writable(&mut self, connection: ConnectionId) {
        self.registry.schedule(connection);
    }

    pub(crate) fn registered_bytes(&self) -> usize {
        self.registry.bytes()
    }

    pub(crate) fn history(&self) -> &History {
        &self.history
    }

    pub(crate) fn history_bytes(&self) -> usize {
        self.history.bytes()
    }

    pub(crate) fn limit_history(&mut self, bytes_max: usize) {
        self.history.limit(bytes_max);
    }

    /// When work is next due, given the table's revision.
    pub(crate) fn deadline(&self, revision: Revision) -> Time {
        let can_send = self.is_fresh && self.registry.has_turns();
        self.paused_until.max(if can_send { Time(0) } else { self.registry.upkeep_deadline(revision) })
    }

    pub(super) fn update_freshness(&mut self, raft: &Raft, applied: LogIndex, election_max: Span, now: Time) {
        let fresh_at = self.freshness.update(raft.leader_commit(now), applied);
        self.is_fresh = fresh_at.is_some_and(|at| now.since(at) <= LAG_MAX.max(election_max));
        mutant!(WatchIgnoresLag, {
            self.is_fresh = raft.leader().is_some();
        });
    }

    /// Adds an entry's changes to the history. The cost does not depend on the number of watchers.
    pub(crate) fn record_changes(&mut self, outcomes: &[Outcome], table: &Table) {
        let Watches { registry, history, .. } = self;
        for outcome in outcomes {
            mutant!(WatchForgetsEnds, {
                if matches!(outcome, Outcome::HoldEnded { .. }) {
                    continue;
                }
            });
            if let Some(record) = Record::from_outcome(outcome, table) {
                let previous = registry.on_change(&record.name, history.end());
                history.push(record, previous);
            }
        }
    }

    /// Advances a watcher by at most one frame. Returns the work of building it.
    pub(super) fn send_slice(
        &mut self,
        key: Key,
        table: &Table,
        cell: CellId,
        work_max: usize,
        sent: &mut Option<SentSlice>,
        fx: &mut Effects,
    ) -> usize {
        let Watches { registry, history, .. } = self;
        let (selector, from) = registry.get(key);
        if let Some(same) = sent.as_ref().filter(|sent| sent.from == *from && sent.selector == *selector) {
            if let Some(reply) = same.reply {
                fx.repeat_reply(reply, key.0, key.1);
            }
            registry.advance(key, same.to.clone(), history.end());
            return 0;
        }
        let unchanged_from = registry.unchanged_from(selector);
        let source = Source { table, history, selector, unchanged_from, work_max };
        let Some((slice, to)) = source.read(from) else {
            send(cell, key, &Reply::Compacted, fx);
            registry.remove(key);
            return UPKEEP_COST;
        };
        let reply = slice.frame().map(|changes| {
            send(cell, key, &Reply::Changes(changes), fx);
            fx.list().len() - 1
        });
        let work = slice.work;
        *sent = Some(SentSlice { selector: selector.clone(), from: from.clone(), to: to.clone(), reply });
        registry.advance(key, to, history.end());
        work
    }
}

/// Sends a watch reply. These are event-driven, so request latency metrics exclude them.
pub(super) fn send(cell: CellId, (connection, correlation): Key, reply: &Reply<'_>, fx: &mut Effects) {
    fx.reply(connection, RequestTime::Unsolicited, cell, kind::WATCH, correlation, reply);
}
