//! Per-connection backpressure for views (lock, session and list replies), which can be 1,000x larger than
//! their requests.
//!
//! Invariant: a connection buffers little more than [`UNSENT_BYTES_MAX`] of views. Further views are not
//! built until the host reports [`crate::Input::Writable`]. Other connections are unaffected.

use std::collections::{BTreeMap, VecDeque};

use lockstep_wire::Status;

use super::calls::Call;
use super::query::Query;
use super::{Cell, view};
use crate::effect::{ConnectionId, Effect, Effects};

/// Bytes of views after which a connection must flush before it gets more.
const UNSENT_BYTES_MAX: usize = 256 * 1024;
/// Minimum charge for a list page. Even an empty page can be expensive to build.
const PAGE_BYTES_MIN: usize = 8 * 1024;
/// Maximum number of queries deferred per connection.
const WAITING_MAX: usize = 4_096;

/// Flow-control state of one connection.
#[derive(Debug, Default)]
struct SendWindow {
    /// Bytes queued since the connection was last reported writable.
    used: usize,
    /// Whether an `AwaitWritable` effect is outstanding.
    is_blocked: bool,
    /// Confirmed queries, deferred until the connection is writable.
    waiting: VecDeque<(Call, Query)>,
}

/// Send windows of the connections that have requested views.
#[derive(Debug, Default)]
pub(crate) struct Backpressure {
    connections: BTreeMap<ConnectionId, SendWindow>,
}

impl Backpressure {
    pub(crate) fn on_disconnected(&mut self, connection: ConnectionId) {
        self.connections.remove(&connection);
    }

    pub(crate) fn is_writable(&self, connection: ConnectionId) -> bool {
        self.connections.get(&connection).is_none_or(|window| !window.is_blocked)
    }

    /// Removes and returns all deferred calls.
    pub(crate) fn take_all(&mut self) -> Vec<Call> {
        let windows = self.connections.values_mut();
        windows.flat_map(|window| window.waiting.drain(..).map(|(call, _)| call)).collect()
    }
}

impl Cell {
    /// Replies to a query with a potentially large result, or defers it if the connection is blocked.
    pub(super) fn send_view(&mut self, call: Call, query: Query, fx: &mut Effects) {
        let window = self.backpressure.connections.entry(call.connection).or_default();
        if !window.is_blocked {
            return self.send_view_now(call, &query, fx);
        }
        if window.waiting.len() < WAITING_MAX {
            window.waiting.push_back((call, query));
        } else {
            self.reject(call, Status::Overloaded, "too many unread replies on this connection", fx);
        }
    }

    fn send_view_now(&mut self, call: Call, query: &Query, fx: &mut Effects) {
        let before = fx.bytes().len();
        match query {
            Query::Lock(name) => view::lock(self, call, name, fx),
            Query::Session(session) => view::session(self, call, *session, fx),
            Query::List(encoded) => self.reply_list(call, encoded, fx),
            other => unreachable!("{other:?} does not return a view"),
        }
        let used = fx.bytes().len() - before;
        let charge_min = if matches!(query, Query::List(_)) { PAGE_BYTES_MIN } else { 0 };
        self.charge_window(call.connection, (used.max(charge_min), UNSENT_BYTES_MAX), fx);
    }

    /// Charges `bytes` to a connection's window, and blocks the connection once it reaches `bytes_max`.
    pub(super) fn charge_window(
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
    pub(super) fn on_writable(&mut self, connection: ConnectionId, fx: &mut Effects) {
        let Some(window) = self.backpressure.connections.get_mut(&connection) else { return };
        (window.used, window.is_blocked) = (0, false);
        self.watches.on_writable(connection);
        while let Some(window) = self.backpressure.connections.get_mut(&connection)
            && !window.is_blocked
        {
            match window.waiting.pop_front() {
                Some((call, query)) => self.send_view_now(call, &query, fx),
                None => break,
            }
        }
    }
}
