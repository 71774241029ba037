//! Tracks the cells that have been removed or have stopped, and the phases of a graceful shutdown.

use lockstep_core::{Span, Time};
use lockstep_wire::{CellId, CellSet};

/// How long a graceful shutdown waits for leadership transfers.
const STOP_TIMEOUT: Span = Span::from_ms(3_000);
/// Time allowed for flushing final replies at shutdown.
const LINGER: Span = Span::from_ms(100);

#[derive(Debug, Default)]
pub(crate) struct Lifecycle {
    /// The cells that have removed this node in this iteration.
    removed: CellSet,
    stopped: CellSet,
    stop_deadline: Option<Time>,
    linger_until: Option<Time>,
}

impl Lifecycle {
    pub(crate) fn on_removed(&mut self, cell: CellId) {
        self.removed = self.removed.union(CellSet::of(cell));
    }

    pub(crate) fn take_removed(&mut self) -> CellSet {
        std::mem::take(&mut self.removed)
    }

    pub(crate) fn begin_stop(&mut self, now: Time) {
        self.stop_deadline = Some(now + STOP_TIMEOUT);
    }

    /// Set once a graceful shutdown has started.
    pub(crate) fn stop_deadline(&self) -> Option<Time> {
        self.stop_deadline
    }

    pub(crate) fn on_stopped(&mut self, cell: CellId) {
        self.stopped = self.stopped.union(CellSet::of(cell));
    }

    /// Whether a shutdown no longer waits for any of `cells`.
    pub(crate) fn has_stopped(&self, cells: CellSet, now: Time) -> bool {
        self.stop_deadline.is_some_and(|deadline| cells.without(self.stopped).is_empty() || now >= deadline)
    }

    pub(crate) fn begin_linger(&mut self, now: Time) {
        self.linger_until = Some(now + LINGER);
    }

    /// Set once the cells have stopped. Final replies are flushed until this time.
    pub(crate) fn linger_until(&self) -> Option<Time> {
        self.linger_until
    }
}
