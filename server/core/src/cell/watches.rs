//! Serves watches on any replica (`docs/reference/semantics.md`, section 11; `docs/design/watches.md`).
//!
//! Invariants:
//! - A watcher receives every matching change exactly once and in order, or `Compacted`.
//! - Work per iteration is bounded, and connections take turns, so a slow or greedy watcher blocks no other
//!   client.
//! - A stale replica sends nothing, which makes its watchers fail over.

mod cursor;
mod freshness;
pub(crate) mod history;
mod registry;

use lockstep_wire::mutant;
use lockstep_wire::policy::Permission;
use lockstep_wire::reply::Reply;
use lockstep_wire::request::kind;
use lockstep_wire::watch::{Changes, Watch};
use lockstep_wire::{CellId, Correlation, Name, Revision, Rows, routing_name};

use super::Cell;
use super::access::authorization::Need;
use super::admission::quota::{Excess, Quota};
use super::calls::Call;
use crate::effect::{ConnectionId, Effects, RequestTime};
use crate::table::Outcome;
use crate::time::{Span, Time};

use cursor::{Cursor, Selector, Source};
use freshness::Freshness;
use history::{History, Record};
use registry::{Key, Registry};

/// Work after which a connection yields to the next one. Like the costs below, it is in the units of
/// [`WatchLimits::work_per_iteration`].
const TURN_WORK: usize = 2_048;
/// Cost of a connection's turn, which includes the kernel's send.
const TURN_COST: usize = 224;
/// Cost of visiting a watcher and sending it a frame, excluding the rows.
const FRAME_COST: usize = 32;
/// Cost of waking or removing a watcher.
const UPKEEP_COST: usize = 16;
/// Bytes of output that cost one unit.
const BYTES_PER_UNIT: usize = 128;
/// Pause after the budget is spent, which leaves most of the CPU to other requests.
const PAUSE: Span = Span::from_ms(1);
/// Bytes after which a connection must flush before it gets more frames. Kept small because thousands of
/// watchers may never read.
const UNSENT_BYTES_MAX: usize = 16 * 1024;
/// How far a replica may trail the leader and still serve watches, unless the election timeout is longer.
const LAG_MAX: Span = Span::from_ms(2_000);

/// Resource limits for watches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WatchLimits {
    /// Memory for all watches of a node, in bytes. Each cell gets an equal share.
    pub node_bytes_max: usize,
    /// Maximum size of a cell's change history, in bytes.
    pub history_bytes_max: usize,
    /// Budget per iteration for all cells of a shard. Examining one change or hold costs 1.
    pub work_per_iteration: usize,
}

impl Default for WatchLimits {
    fn default() -> WatchLimits {
        WatchLimits { node_bytes_max: 256 << 20, history_bytes_max: 8 << 20, work_per_iteration: 8_192 }
    }
}

/// The last slice built in this iteration, reused for identical watchers.
struct SentSlice {
    selector: Selector,
    from: Cursor,
    to: Cursor,
    /// Index of the frame in the effect list, if there was one.
    reply: Option<usize>,
}

/// The change history and the registered watchers.
#[derive(Debug, Default)]
pub(crate) struct Watches {
    history: History,
    registry: Registry,
    freshness: Freshness,
    /// Whether the replica was fresh at the end of the last iteration.
    is_fresh: bool,
    /// Number of cells that share the work budget.
    busy_cells: usize,
    paused_until: Time,
}

impl Watches {
    /// Whether the replica had recently applied everything that the leader committed.
    pub(crate) fn is_fresh(&self) -> bool {
        self.is_fresh
    }

    /// Discards the history after a snapshot has replaced the table. Watches in progress get `Compacted`.
    pub(crate) fn on_state_replaced(&mut self, revision: Revision) {
        self.history.restart(revision);
        self.registry.wake_all();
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
}

impl Cell {
    /// Whether this cell needs a share of its shard's watch budget.
    pub fn has_watch_work(&self, now: Time) -> bool {
        let registry = &self.watches.registry;
        registry.has_turns() || registry.upkeep_deadline(self.table.revision()) <= now
    }

    /// Divides [`WatchLimits::work_per_iteration`] by the number of cells in the shard that have watch work.
    pub fn share_watch_budget(&mut self, busy_cells: usize) {
        self.watches.busy_cells = busy_cells;
    }

    /// Registers a watch. The first reply is sent once the replica reaches the requested revision.
    pub(crate) fn on_watch(&mut self, call: Call, watch: &Watch<'_>, now: Time, fx: &mut Effects) {
        let name = if watch.is_prefix { routing_name(watch.path) } else { watch.path.to_owned() };
        // A lagging replica may have yet to adopt the namespace. `check_watch` decides once it has caught up.
        let is_early = watch.at_least.max(watch.since) > self.table.revision() && Name::parse(&name).is_ok();
        if !is_early && !self.check_owns_name(call, &name, fx) {
            return;
        }
        if let Some(limit) = self.authorizer().principal(call.subject).map(|it| it.watches_max)
            && self.watches.registry.owners.get(call.subject.id.0) >= limit
        {
            self.counts.quota_rejections[Quota::Watches as usize] += 1;
            return self.reject_excess(call, &Excess { quota: Quota::Watches, limit, namespace: None }, fx);
        }
        let key = (call.connection, call.correlation);
        let (bytes_max, owner) =
            (self.watch_memory().bytes_max, (call.subject, self.source(call.connection)));
        let Watches { registry, history, .. } = &mut self.watches;
        match registry.rejection(key, call.subject, watch, bytes_max) {
            Some(rejection) => self.reply(call, &Reply::Rejected(rejection), fx),
            None => registry.insert(key, owner, watch, self.table.revision(), history.end(), now),
        }
    }

    pub(crate) fn on_unwatch(&mut self, call: Call, watch: Correlation, fx: &mut Effects) {
        self.watches.registry.remove((call.connection, watch));
        self.reply(call, &Reply::Done, fx);
    }

    /// Adds an entry's changes to the history. The cost does not depend on the number of watchers.
    pub(crate) fn record_changes(&mut self, outcomes: &[Outcome]) {
        let Watches { registry, history, .. } = &mut self.watches;
        for outcome in outcomes {
            mutant!(WatchForgetsEnds, {
                if matches!(outcome, Outcome::HoldEnded { .. }) {
                    continue;
                }
            });
            if let Some(record) = Record::from_outcome(outcome, &self.table) {
                let previous = registry.on_change(&record.name, history.end());
                history.push(record, previous);
            }
        }
    }

    /// Does one iteration's watch work.
    pub(crate) fn notify_watchers(&mut self, now: Time, fx: &mut Effects) {
        let watches = &mut self.watches;
        let fresh_at = watches.freshness.update(self.raft.leader_commit(now), self.table.applied());
        watches.is_fresh = fresh_at.is_some_and(|at| now.since(at) <= LAG_MAX.max(self.config.election_max));
        mutant!(WatchIgnoresLag, {
            watches.is_fresh = self.raft.leader().is_some();
        });
        let revision = self.table.revision();
        if now < watches.deadline(revision) {
            return;
        }
        let budget = self.config.watch_limits.work_per_iteration.div_ceil(watches.busy_cells.max(1));
        // Upkeep has a budget of its own, so that it and sending cannot starve each other.
        watches.registry.run_upkeep(budget.div_ceil(UPKEEP_COST), revision, now);
        let (mut work, mut sent) = (0, None);
        while self.watches.is_fresh
            && work < budget
            && let Some(connection) = self.watches.registry.next_turn()
        {
            // A blocked connection is scheduled again when it becomes writable.
            work += match self.backpressure.is_writable(connection) {
                true => TURN_COST + self.run_turn(connection, TURN_WORK.min(budget), &mut sent, fx),
                false => UPKEEP_COST,
            };
        }
        if work >= budget || self.watches.registry.upkeep_deadline(revision) <= now {
            self.watches.paused_until = now + PAUSE;
        }
    }

    /// Serves one connection, alternating between slices and progress messages. Returns the work done.
    fn run_turn(
        &mut self,
        connection: ConnectionId,
        work_max: usize,
        sent: &mut Option<SentSlice>,
        fx: &mut Effects,
    ) -> usize {
        let mut work = 0;
        while work < work_max
            && self.backpressure.is_writable(connection)
            && self.watches.registry.has_output(connection)
        {
            let before = fx.bytes().len();
            if let Some(key) = self.watches.registry.next_ready(connection) {
                work += FRAME_COST;
                if self.check_watch(key, fx) {
                    work += self.send_slice(key, work_max, sent, fx);
                }
            }
            if let Some(key) = self.watches.registry.next_for_progress(connection) {
                work += FRAME_COST;
                if self.check_watch(key, fx) && self.watches.registry.is_caught_up(key) {
                    let (revision, rows) = (self.table.revision(), Rows::Slice(&[]));
                    let progress = Changes { revision, is_initial_state: false, is_complete: true, rows };
                    send(self.config.cell, key, &Reply::Changes(progress), fx);
                }
            }
            let bytes = fx.bytes().len() - before;
            work += bytes / BYTES_PER_UNIT;
            self.charge_window(connection, (bytes, UNSENT_BYTES_MAX), fx);
        }
        self.watches.registry.end_turn(connection);
        work
    }

    /// Returns whether the policy and the route still permit a watch, and ends the watch if not.
    fn check_watch(&mut self, key @ (connection, correlation): Key, fx: &mut Effects) -> bool {
        mutant!(DeniedWatchesRemain, { return true });
        let Some(served) = self.watches.registry.note_served(key, self.table.revision()) else { return true };
        let (subject, path) = (
            self.authorizer().reidentify(connection, self.watches.registry.owner(key)),
            &self.watches.registry.get(key).0.path,
        );
        let need = Need::On(Permission::Read, path);
        let call = Call {
            connection,
            correlation,
            subject,
            kind: kind::WATCH,
            since: RequestTime::Unsolicited,
            arrival: 0,
        };
        let is_owned = self.owns(path);
        mutant!(WatchIgnoresMove, is_owned = true);
        // This cell's history lacks the changes that other cells made before the namespace arrived.
        let has_gap = served.0 != 0 && self.table.route_of(path).is_some_and(|row| served < row.adopted);
        mutant!(WatchAcceptsOldCursor, has_gap = false);
        if !self.authorizer().satisfies(subject, need) {
            self.deny_or_defer(call, need, fx);
        } else if !is_owned {
            self.reject_foreign(call, path, fx);
        } else if has_gap {
            send(self.config.cell, key, &Reply::Compacted, fx);
        } else {
            return true;
        }
        self.watches.registry.remove(key);
        false
    }

    /// Advances a watcher by at most one frame. Returns the work of building it.
    fn send_slice(
        &mut self,
        key: Key,
        work_max: usize,
        sent: &mut Option<SentSlice>,
        fx: &mut Effects,
    ) -> usize {
        let Watches { registry, history, .. } = &mut self.watches;
        let (selector, from) = registry.get(key);
        if let Some(same) = sent.as_ref().filter(|sent| sent.from == *from && sent.selector == *selector) {
            if let Some(reply) = same.reply {
                fx.repeat_reply(reply, key.0, key.1);
            }
            registry.advance(key, same.to.clone(), history.end());
            return 0;
        }
        let unchanged_from = registry.unchanged_from(selector);
        let source = Source { table: &self.table, history, selector, unchanged_from, work_max };
        let Some((slice, to)) = source.read(from) else {
            send(self.config.cell, key, &Reply::Compacted, fx);
            registry.remove(key);
            return UPKEEP_COST;
        };
        let reply = slice.frame().map(|changes| {
            send(self.config.cell, key, &Reply::Changes(changes), fx);
            fx.list().len() - 1
        });
        let work = slice.work;
        *sent = Some(SentSlice { selector: selector.clone(), from: from.clone(), to: to.clone(), reply });
        registry.advance(key, to, history.end());
        work
    }
}

/// Sends a watch reply. These are event-driven, so request latency metrics exclude them.
fn send(cell: CellId, (connection, correlation): Key, reply: &Reply<'_>, fx: &mut Effects) {
    fx.reply((connection, RequestTime::Unsolicited), cell, kind::WATCH, correlation, reply);
}
