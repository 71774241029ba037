//! Tracks the cells that have been removed or have stopped, and the phases of a graceful shutdown.

use lockstep_core::{Span, Time};
use lockstep_wire::{CellId, CellSet};

/// How long a graceful shutdown waits for leadership transfers.
const STOP_TIMEOUT: Span = Span::from_ms(3_000);
/// How long it then waits for its clients to move to other members.
const DISMISSAL_TIMEOUT: Span = Span::from_ms(20_000);
/// If none has moved for this long, the rest can probably reach only this node, and need it to restart soon.
const DEPARTURE_TIMEOUT: Span = Span::from_ms(3_000);
/// Time allowed for flushing final replies at shutdown.
const LINGER: Span = Span::from_ms(100);

/// The phases of a shard, in order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Phase {
    #[default]
    Running,
    /// The cells transfer their leadership.
    Transferring { until: Time },
    /// The clients move to other members. The shard still votes and forwards.
    Dismissing { since: Time, until: Time },
    /// It keeps doing so until the node's other shards get here too, because they share its ports and probes.
    Dismissed,
    /// Final replies are flushed.
    Lingering { until: Time },
}

#[derive(Debug, Default)]
pub(crate) struct Lifecycle {
    /// The cells that have removed this node in this iteration.
    removed: CellSet,
    stopped: CellSet,
    phase: Phase,
    /// The shutdown does not wait for clients.
    is_hurried: bool,
}

impl Lifecycle {
    pub(crate) fn on_removed(&mut self, cell: CellId) {
        self.removed = self.removed.union(CellSet::of(cell));
    }

    pub(crate) fn take_removed(&mut self) -> CellSet {
        std::mem::take(&mut self.removed)
    }

    pub(crate) fn phase(&self) -> Phase {
        self.phase
    }

    pub(crate) fn begin_stop(&mut self, now: Time) {
        self.phase = Phase::Transferring { until: now + STOP_TIMEOUT };
    }

    pub(crate) fn hurry(&mut self) {
        self.is_hurried = true;
    }

    pub(crate) fn is_hurried(&self) -> bool {
        self.is_hurried
    }

    pub(crate) fn on_stopped(&mut self, cell: CellId) {
        self.stopped = self.stopped.union(CellSet::of(cell));
    }

    /// Returns `true` once, when a shutdown no longer waits for any of `cells`.
    pub(crate) fn poll_dismissal(&mut self, cells: CellSet, now: Time) -> bool {
        let Phase::Transferring { until } = self.phase else { return false };
        let is_due = cells.without(self.stopped).is_empty() || now >= until;
        if is_due {
            self.phase = Phase::Dismissing { since: now, until: now + DEPARTURE_TIMEOUT };
        }
        is_due
    }

    /// Prolongs a dismissal, because it is making progress.
    pub(crate) fn on_client_left(&mut self, now: Time) {
        if let Phase::Dismissing { since, until } = &mut self.phase {
            *until = (now + DEPARTURE_TIMEOUT).min(*since + DISMISSAL_TIMEOUT);
        }
    }

    pub(crate) fn on_dismissed(&mut self) {
        self.phase = Phase::Dismissed;
    }

    pub(crate) fn begin_linger(&mut self, now: Time) {
        self.phase = Phase::Lingering { until: now + LINGER };
    }

    pub(crate) fn linger_until(&self) -> Option<Time> {
        if let Phase::Lingering { until } = self.phase { Some(until) } else { None }
    }
}
