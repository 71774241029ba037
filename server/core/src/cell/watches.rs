//! Serves watches on any replica (`docs/reference/semantics.md`, section 11; `docs/design/watches.md`).
//!
//! Invariants:
//! - A watcher receives every matching change exactly once and in order, or `Compacted`.
//! - Work per iteration is bounded, and flows take turns, so a slow or greedy watcher blocks no other
//!   client.
//! - A stale replica sends nothing, which makes its watchers fail over.

mod cursor;
mod freshness;
pub(crate) mod history;
mod registry;
pub(crate) mod state;

use lockstep_wire::mutant;
use lockstep_wire::policy::Permission;
use lockstep_wire::reply::Reply;
use lockstep_wire::request::{Need, kind};
use lockstep_wire::watch::{Changes, Watch};
use lockstep_wire::{Correlation, Name, Rows, routing_name};

use super::Cell;
use super::admission::quota::Excess;
use super::calls::Call;
use crate::effect::{ConnectionId, Effects, RequestTime};
use crate::limits::{WATCH_QUANTUM, WATCH_WINDOW_BYTES};
use crate::quota::Quota;
use crate::time::{Span, Time};

use cursor::Cursor;
use registry::{Key, Owner};
use state::{SentSlice, UPKEEP_COST, Watches, send};

// Costs are in the units of `WatchLimits::work_per_iteration`.

/// Cost of a connection's turn, which includes the kernel's send.
const TURN_COST: usize = 224;
/// Cost of visiting a watcher and sending it a frame, excluding the rows.
const FRAME_COST: usize = 32;
/// Bytes of output that cost one unit.
const BYTES_PER_UNIT: usize = 128;
/// Time from the start of an iteration that spent the budget to the next batch. It leaves CPU time to other
/// requests, unless that iteration took longer.
const PAUSE: Span = Span::from_ms(1);

impl Cell {
    /// Whether this cell needs a share of its shard's watch budget.
    pub fn has_watch_work(&self, now: Time) -> bool {
        let registry = &self.watches.registry;
        registry.has_turns() || registry.upkeep_deadline(self.table.revision()) <= now
    }

    /// Divides [`crate::WatchLimits::work_per_iteration`] by the number of cells in the shard that have watch
    /// work.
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
        if !self.check_watch_quota(call, 1, fx) {
            return;
        }
        let key = (call.connection, call.correlation);
        let owner = Owner { subject: call.subject, flows: self.flows(call) };
        let Watches { registry, history, .. } = &mut self.watches;
        if let Err(rejection) = registry.insert(key, owner, watch, self.table.revision(), history.end(), now)
        {
            self.reply(call, &Reply::Rejected(rejection), fx);
        }
    }

    /// Returns whether the caller's registered watches and `new` more fit its quota, and rejects the call if
    /// not.
    fn check_watch_quota(&mut self, call: Call, new: u32, fx: &mut Effects) -> bool {
        if let Some(limit) = self.authorizer().principal(call.subject).map(|it| it.watches_max)
            && self.watches.registry.owners.get(call.subject.id.0) + new > limit
        {
            self.counts.quota_rejections[Quota::Watches as usize] += 1;
            self.reject_excess(call, &Excess { quota: Quota::Watches, limit, namespace: None }, fx);
            return false;
        }
        true
    }

    pub(crate) fn on_unwatch(&mut self, call: Call, watch: Correlation, fx: &mut Effects) {
        self.watches.registry.remove((call.connection, watch));
        self.reply(call, &Reply::Done, fx);
    }

    /// Does one iteration's watch work.
    pub(crate) fn notify_watchers(&mut self, now: Time, fx: &mut Effects) {
        let watches = &mut self.watches;
        watches.update_freshness(&self.raft, self.table.applied(), self.config.election_max, now);
        let revision = self.table.revision();
        if now < watches.deadline(revision) {
            return;
        }
        let budget = self.config.watch_limits.work_per_iteration.div_ceil(watches.busy_cells.max(1));
        // Upkeep has a budget of its own, so that it and sending cannot starve each other.
        watches.registry.run_upkeep(budget.div_ceil(UPKEEP_COST), revision, now);
        let mut work = 0;
        let mut sent = None;
        while self.watches.is_fresh()
            && work < budget
            && let Some(connection) = self.watches.registry.next_turn()
        {
            // A blocked connection is scheduled again when it becomes writable.
            work += if self.backpressure.is_writable(connection) {
                self.run_turn(connection, WATCH_QUANTUM.min(budget), &mut sent, fx)
            } else {
                UPKEEP_COST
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
                    work += self.watches.send_slice(key, &self.table, self.config.cell, work_max, sent, fx);
                }
            }
            if let Some(key) = self.watches.registry.next_for_progress(connection) {
                work += FRAME_COST;
                if self.check_watch(key, fx) && self.watches.registry.is_caught_up(key) {
                    let revision = self.table.revision();
                    let rows = Rows::Slice(&[]);
                    let progress = Changes { revision, is_initial_state: false, is_complete: true, rows };
                    send(self.config.cell, key, &Reply::Changes(progress), fx);
                }
            }
            let bytes = fx.bytes().len() - before;
            work += bytes / BYTES_PER_UNIT;
            self.backpressure.on_sent(connection, bytes, WATCH_WINDOW_BYTES, fx);
        }
        self.watches.registry.end_turn(connection, TURN_COST + work);
        TURN_COST + work
    }

    /// Returns whether the policy and the route still permit a watch, and ends the watch if not.
    fn check_watch(&mut self, key @ (connection, correlation): Key, fx: &mut Effects) -> bool {
        mutant!(DeniedWatchesRemain, { return true });
        let Some(served) = self.watches.registry.note_served(key, self.table.revision()) else { return true };
        let subject = self.authorizer().reidentify(connection, self.watches.registry.owner(key));
        // The replica may have been behind when it registered the watch, so the policy at the first reply
        // decides.
        let has_started = !matches!(self.watches.registry.get(key).1, Cursor::Start { .. });
        if !has_started {
            self.watches.registry.set_owner(key, subject);
        }
        let path = &self.watches.registry.get(key).0.path;
        let need = Need::On(Permission::Read, path);
        let call = Call {
            connection,
            correlation,
            subject,
            kind: kind::WATCH,
            class: lockstep_flow::Class::Read,
            namespace: None,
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
        } else if has_started || self.check_watch_quota(call, 0, fx) {
            return true;
        }
        self.watches.registry.remove(key);
        false
    }
}
