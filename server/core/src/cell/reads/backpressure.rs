//! Backpressure for views (lock, session and list replies), which can cost 1,000x more than their requests.
//!
//! Invariants:
//! - A connection buffers little more than [`VIEW_WINDOW_BYTES`](crate::limits::VIEW_WINDOW_BYTES) of views.
//!   Further views are not built until the host reports [`crate::Input::Writable`]. Other connections are
//!   unaffected.
//! - Views are built on confirmation until the iteration's budget is spent. The rest are deferred, and built
//!   under a second budget of the same size.
//! - The flows of the connections take turns. So do the flows within a connection, of which a proxy's has
//!   several.

use std::collections::BTreeMap;

use lockstep_flow::{Charge, Class, FairQueue, Flow, Ledger};

use super::query::Query;
use crate::cell::calls::Call;
use crate::effect::{ConnectionId, Effect, Effects};
use crate::limits::{PENDING_READS, VIEW_QUANTUM};

/// The flows that a view counts against. They differ if a proxy relayed the request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Flows {
    pub(crate) connection: Flow,
    pub(crate) caller: Flow,
}

/// A deferred view whose turn it is.
pub(crate) struct Turn {
    pub(crate) call: Call,
    pub(crate) query: Query,
    flows: Flows,
}

#[derive(Debug)]
struct DeferredView {
    call: Call,
    query: Query,
    charge: Charge,
}

/// Flow-control state of one connection.
#[derive(Debug)]
struct SendWindow {
    /// Bytes queued since the connection was last reported writable.
    used: usize,
    /// Whether an `AwaitWritable` effect is outstanding.
    is_blocked: bool,
    /// Whether the connection is in [`Backpressure::ready`].
    is_scheduled: bool,
    flow: Flow,
    deferred: FairQueue<DeferredView>,
}

impl Default for SendWindow {
    fn default() -> SendWindow {
        let deferred = FairQueue::new(VIEW_QUANTUM);
        SendWindow { used: 0, is_blocked: false, is_scheduled: false, flow: Flow::Unknown, deferred }
    }
}

/// The send windows of the connections that read or watch, and their deferred views.
#[derive(Debug)]
pub(crate) struct Backpressure {
    windows: BTreeMap<ConnectionId, SendWindow>,
    /// Connections whose views wait only for the budget. Closed and blocked ones are removed lazily.
    ready: FairQueue<ConnectionId>,
    deferred: Ledger,
    /// Work on views that were not deferred in this iteration.
    spent: usize,
}

impl Backpressure {
    pub(crate) fn new() -> Backpressure {
        Backpressure {
            windows: BTreeMap::new(),
            ready: FairQueue::new(VIEW_QUANTUM),
            deferred: Ledger::new(PENDING_READS),
            spent: 0,
        }
    }

    /// Whether a connection's next view can be built at once, given the iteration's budget.
    pub(crate) fn can_build(&self, connection: ConnectionId, budget: usize) -> bool {
        let is_open = |window: &SendWindow| !window.is_blocked && window.deferred.is_empty();
        self.spent < budget && self.windows.get(&connection).is_none_or(is_open)
    }

    /// Counts a view that was built at once.
    pub(crate) fn on_built(&mut self, work: usize) {
        self.spent += work;
    }

    pub(crate) fn reset_budget(&mut self) {
        self.spent = 0;
    }

    /// Defers a view. Returns `false` if its flow has too many.
    pub(crate) fn defer(&mut self, flows: Flows, call: Call, query: Query) -> bool {
        let Some(charge) = self.deferred.admit(flows.caller, call.connection, Class::Read, 1) else {
            return false;
        };
        let window = self.windows.entry(call.connection).or_default();
        window.flow = flows.connection;
        window.deferred.push(flows.caller, DeferredView { call, query, charge });
        self.schedule(call.connection);
        true
    }

    /// Queues a connection if it is writable and has deferred views.
    fn schedule(&mut self, connection: ConnectionId) {
        let Some(window) = self.windows.get_mut(&connection) else { return };
        if !window.is_blocked && !window.is_scheduled && !window.deferred.is_empty() {
            window.is_scheduled = true;
            self.ready.push(window.flow, connection);
        }
    }

    /// Whether deferred views can be built in the next iteration.
    pub(crate) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Takes the next deferred view of a writable connection. Follow it with [`Backpressure::end_turn`].
    pub(crate) fn poll_turn(&mut self) -> Option<Turn> {
        loop {
            let (flow, connection) = self.ready.pop()?;
            let Some(window) = self.windows.get_mut(&connection) else { continue };
            window.is_scheduled = false;
            if !window.is_blocked
                && let Some((caller, DeferredView { call, query, charge })) = window.deferred.pop()
            {
                self.deferred.refund(charge);
                return Some(Turn { call, query, flows: Flows { connection: flow, caller } });
            }
        }
    }

    /// Charges the work of a deferred view to its flows.
    pub(crate) fn end_turn(&mut self, turn: &Turn, work: usize) {
        self.ready.charge(turn.flows.connection, work);
        if let Some(window) = self.windows.get_mut(&turn.call.connection) {
            window.deferred.charge(turn.flows.caller, work);
        }
        self.schedule(turn.call.connection);
    }

    pub(crate) fn is_writable(&self, connection: ConnectionId) -> bool {
        self.windows.get(&connection).is_none_or(|window| !window.is_blocked)
    }

    /// Adds `bytes` to a connection's window, and blocks the connection once that reaches `window_bytes`.
    pub(crate) fn on_sent(
        &mut self,
        connection: ConnectionId,
        bytes: usize,
        window_bytes: usize,
        fx: &mut Effects,
    ) {
        let window = self.windows.entry(connection).or_default();
        window.used += bytes;
        if window.used >= window_bytes && !window.is_blocked {
            window.is_blocked = true;
            fx.push(Effect::AwaitWritable { connection });
        }
    }

    /// Resets the window of a flushed connection and resumes its deferred views.
    pub(crate) fn on_writable(&mut self, connection: ConnectionId) {
        let Some(window) = self.windows.get_mut(&connection) else { return };
        window.used = 0;
        window.is_blocked = false;
        self.schedule(connection);
    }

    pub(crate) fn on_disconnected(&mut self, connection: ConnectionId) {
        if let Some(mut window) = self.windows.remove(&connection) {
            window.deferred.take_all().for_each(|view| self.deferred.refund(view.charge));
        }
    }

    /// Removes and returns all deferred calls.
    pub(crate) fn take_all(&mut self) -> Vec<Call> {
        self.deferred = Ledger::new(PENDING_READS);
        self.windows
            .values_mut()
            .flat_map(|window| window.deferred.take_all())
            .map(|view| view.call)
            .collect()
    }
}
