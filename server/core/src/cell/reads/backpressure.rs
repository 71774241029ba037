//! Backpressure for views (lock, session and list replies), which can cost 1,000x more than their requests.
//!
//! Invariants:
//! - A connection buffers little more than [`UNSENT_BYTES_MAX`] of views. Further views are not built until
//!   the host reports [`crate::Input::Writable`]. Other connections are unaffected.
//! - Views are built on confirmation until the iteration's budget is spent. The rest are deferred, and built
//!   round-robin under a second budget of the same size. On a proxy's connection, principals take turns too.

use std::collections::BTreeMap;

use lockstep_wire::diagnosis::Topic;
use lockstep_wire::list::ListTarget;
use lockstep_wire::mutant;
use lockstep_wire::policy::{Permission, PrincipalId};
use lockstep_wire::request::Need;

use super::list;
use super::query::Query;
use crate::cell::Cell;
use crate::cell::calls::Call;
use crate::effect::{ConnectionId, Effect, Effects};
use crate::round_robin::{RoundRobin, Source};

/// Bytes of views after which a connection must flush before it gets more.
const UNSENT_BYTES_MAX: usize = 256 * 1024;
/// Scanned records that count as one unit of work.
const SCANS_PER_UNIT: usize = 16;
/// Reply bytes that count as one unit of work.
const BYTES_PER_UNIT: usize = 256;
/// Work after which a principal yields to the next one on the same connection.
const TURN_WORK: usize = 64;
/// Maximum number of queries deferred per connection.
const WAITING_MAX: usize = 8_192;
/// Number of deferred queries per cell at which each connection is limited to [`WAITING_MIN`].
pub(crate) const WAITING_TOTAL_MAX: usize = 32_768;
/// Number of queries that a connection may always defer.
const WAITING_MIN: usize = 4;

/// Flow-control state of one connection.
#[derive(Debug, Default)]
struct SendWindow {
    /// Bytes queued since the connection was last reported writable.
    used: usize,
    /// Whether an `AwaitWritable` effect is outstanding.
    is_blocked: bool,
    /// Whether the connection is in [`Backpressure::ready`].
    is_scheduled: bool,
    /// Confirmed queries, deferred until the connection is writable and the budget allows, by principal and
    /// arrival.
    waiting: BTreeMap<(PrincipalId, u64), (Call, Query)>,
    arrivals: u64,
    /// The principal whose turn it is, or else the next one that waits.
    serving: PrincipalId,
    turn_work: usize,
}

/// Send windows of the connections that have requested views.
#[derive(Debug, Default)]
pub(crate) struct Backpressure {
    connections: BTreeMap<ConnectionId, SendWindow>,
    /// Connections whose queries wait only for the budget.
    ready: RoundRobin,
    /// Deferred queries across all connections.
    waiting_len: usize,
    /// Work on views that were not deferred in this iteration.
    spent: usize,
}

impl Backpressure {
    pub(crate) fn on_disconnected(&mut self, connection: ConnectionId) {
        self.waiting_len -= self.connections.remove(&connection).map_or(0, |window| window.waiting.len());
    }

    /// Whether deferred views can be built in the next iteration.
    pub(crate) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Queues a connection with `push` if it is writable and has deferred queries.
    fn schedule(
        &mut self,
        source: Source,
        connection: ConnectionId,
        push: fn(&mut RoundRobin, Source, ConnectionId),
    ) {
        let Some(window) = self.connections.get_mut(&connection) else { return };
        if !window.is_blocked && !window.is_scheduled && !window.waiting.is_empty() {
            window.is_scheduled = true;
            push(&mut self.ready, source, connection);
        }
    }

    /// Takes a query from the next writable connection.
    fn pop_ready(&mut self) -> Option<(Call, Query)> {
        loop {
            let Some(window) = self.connections.get_mut(&self.ready.pop()?.1) else { continue };
            window.is_scheduled = false;
            if !window.is_blocked
                && let Some((&key, _)) =
                    window.waiting.range((window.serving, 0)..).chain(&window.waiting).next()
            {
                window.serving = key.0;
                self.waiting_len -= 1;
                return window.waiting.remove(&key);
            }
        }
    }

    /// Counts a deferred view towards its principal's turn.
    fn charge_turn(&mut self, connection: ConnectionId, work: usize) {
        let Some(window) = self.connections.get_mut(&connection) else { return };
        window.turn_work += work;
        if window.turn_work >= TURN_WORK {
            (window.serving.0, window.turn_work) = (window.serving.0.wrapping_add(1), 0);
        }
    }

    pub(crate) fn is_writable(&self, connection: ConnectionId) -> bool {
        self.connections.get(&connection).is_none_or(|window| !window.is_blocked)
    }

    /// Removes and returns all deferred calls.
    pub(crate) fn take_all(&mut self) -> Vec<Call> {
        self.waiting_len = 0;
        let windows = self.connections.values_mut();
        windows.flat_map(|window| std::mem::take(&mut window.waiting)).map(|(_, (call, _))| call).collect()
    }
}

impl Cell {
    /// Replies to a potentially expensive query, or defers it.
    pub(crate) fn send_view(&mut self, call: Call, query: Query, fx: &mut Effects) {
        // The window of a closed connection would never be removed.
        if !self.attachments.is_connected(call.connection) {
            return;
        }
        let state = &mut self.backpressure;
        let window = state.connections.entry(call.connection).or_default();
        let waiting_max = if state.waiting_len < WAITING_TOTAL_MAX { WAITING_MAX } else { WAITING_MIN };
        if !window.is_blocked && window.waiting.is_empty() && state.spent < self.config.apply_per_iteration {
            self.backpressure.spent += self.send_view_now(call, &query, fx);
        } else if window.waiting.len() < waiting_max {
            window.arrivals += 1;
            window.waiting.insert((call.subject.id, window.arrivals), (call, query));
            state.waiting_len += 1;
            self.backpressure.schedule(self.source(call.connection), call.connection, RoundRobin::push);
        } else {
            self.reject_overloaded(call, "too many reads are pending on this connection", fx);
        }
    }

    /// Builds one iteration's share of the deferred views.
    pub(crate) fn send_deferred_views(&mut self, fx: &mut Effects) {
        self.backpressure.spent = 0;
        let mut work = 0;
        while work < self.config.apply_per_iteration
            && !self.is_halted
            && let Some((call, query)) = self.backpressure.pop_ready()
        {
            let view_work = self.send_view_now(call, &query, fx);
            work += view_work;
            self.backpressure.charge_turn(call.connection, view_work);
            self.backpressure.schedule(self.source(call.connection), call.connection, RoundRobin::requeue);
        }
    }

    /// Returns the work done.
    fn send_view_now(&mut self, call: Call, query: &Query, fx: &mut Effects) -> usize {
        let (before, scanned) = (fx.bytes().len(), self.table.scanned());
        // The policy may have changed since the query arrived.
        let call = Call { subject: self.authorizer().reidentify(call.connection, call.subject), ..call };
        let mut is_filter = false;
        let need = match query {
            Query::Lock(name) | Query::Token { name, .. } => Need::On(Permission::Read, name),
            Query::List(encoded) => {
                let target = list::decode(encoded).target;
                // Any cell accepts the path of these lists.
                is_filter =
                    matches!(target, ListTarget::Diagnosis(Topic::Blocked { .. } | Topic::Overview { .. }));
                Need::for_list(target)
            }
            Query::Session(_) | Query::WhoAmI => Need::ValidCredentials,
            _ => Need::ClusterAdmin,
        };
        let foreign = match need {
            Need::On(_, path) if !is_filter => Some(path).filter(|path| !self.owns(path)),
            _ => None,
        };
        mutant!(ReadIgnoresMove, foreign = None);
        let mut visited = 0;
        match query {
            _ if !self.authorizer().satisfies(call.subject, need) => self.deny_or_defer(call, need, fx),
            _ if foreign.is_some() => self.reject_foreign(call, foreign.unwrap_or_default(), fx),
            Query::Namespace(namespace) => visited = self.views().reply_namespace(call, namespace, fx),
            Query::Namespaces(after) => visited = self.views().reply_namespaces(call, after, fx),
            Query::Policy | Query::WhoAmI => visited = self.reply_policy(call, *query == Query::WhoAmI, fx),
            Query::SurvivingHolds(after) => self.reply_surviving_holds(call, after, fx),
            Query::Lock(name) => self.views().reply_lock(call, name, fx),
            Query::Session(session) => self.views().reply_session(call, *session, fx),
            Query::List(encoded) => visited = self.views().reply_list(call, encoded, fx),
            Query::Token { name, token, session } => {
                self.views().reply_token(call, name, *token, *session, fx)
            }
            other => unreachable!("{other:?} does not return a view"),
        }
        let used = fx.bytes().len() - before;
        self.charge_window(call.connection, (used, UNSENT_BYTES_MAX), fx);
        1 + used / BYTES_PER_UNIT + (visited + self.table.scanned() - scanned) / SCANS_PER_UNIT
    }

    /// Charges `bytes` to a connection's window, and blocks the connection once it reaches `bytes_max`.
    pub(crate) fn charge_window(
        &mut self,
        connection: ConnectionId,
        (bytes, bytes_max): (usize, usize),
        fx: &mut Effects,
    ) {
        let window = self.backpressure.connections.entry(connection).or_default();
        window.used += bytes;
        if window.used >= bytes_max && !window.is_blocked {
            window.is_blocked = true;
            fx.push(Effect::AwaitWritable { connection });
        }
    }

    /// Resets the window of a flushed connection and resumes its deferred queries.
    pub(crate) fn on_writable(&mut self, connection: ConnectionId) {
        let Some(window) = self.backpressure.connections.get_mut(&connection) else { return };
        (window.used, window.is_blocked) = (0, false);
        self.watches.on_writable(connection);
        self.backpressure.schedule(self.source(connection), connection, RoundRobin::requeue);
    }
}
