//! Tracks which cells have work, so that an iteration does not visit the others (`docs/design/shard.md`).
//!
//! A cell changes only when it is stepped. It is *active* from then until an iteration ends without any work
//! for it. An idle cell is represented only by its deadline.

use lockstep_core::{Span, Time};
use lockstep_wire::CellId;
use lockstep_wire::limit::CELLS_MAX;

/// How often all cells are visited, for upkeep that has no deadline: stall detection and cache eviction.
const SWEEP_INTERVAL: Span = Span::from_ms(50);

const _: () = assert!(CELLS_MAX <= u64::BITS as usize);

#[derive(Debug)]
pub(crate) struct Schedule {
    /// One bit per cell id.
    active: u64,
    /// By cell id. `NEVER` unless the cell is idle.
    deadlines: [Time; CELLS_MAX],
    /// The minimum of `deadlines`.
    earliest: Time,
    sweep_due: Time,
}

impl Schedule {
    /// Starts with all `cells` active.
    pub(crate) fn new(cells: impl Iterator<Item = CellId>) -> Schedule {
        Schedule {
            active: cells.fold(0, |active, cell| active | 1 << cell.0),
            deadlines: [Time::NEVER; CELLS_MAX],
            earliest: Time::NEVER,
            sweep_due: Time(0),
        }
    }

    pub(crate) fn activate(&mut self, cell: CellId) {
        self.active |= 1 << cell.0;
        let deadline = std::mem::replace(&mut self.deadlines[usize::from(cell.0)], Time::NEVER);
        if deadline != Time::NEVER && deadline == self.earliest {
            self.earliest = self.deadlines.into_iter().fold(Time::NEVER, Time::min);
        }
    }

    pub(crate) fn remove(&mut self, cell: CellId) {
        self.activate(cell);
        self.deactivate(cell, Time::NEVER);
    }

    pub(crate) fn deactivate(&mut self, cell: CellId, deadline: Time) {
        self.active &= !(1 << cell.0);
        self.deadlines[usize::from(cell.0)] = deadline;
        self.earliest = self.earliest.min(deadline);
    }

    /// The cells that are active now, in ascending order.
    pub(crate) fn active(&self) -> impl Iterator<Item = CellId> + use<> {
        let mut left = self.active;
        std::iter::from_fn(move || {
            let cell = u16::try_from(left.trailing_zeros()).expect("at most 64");
            left &= left.checked_sub(1)?;
            Some(CellId(cell))
        })
    }

    /// The earliest deadline of an idle cell.
    pub(crate) fn deadline(&self) -> Time {
        self.earliest
    }

    /// Activates the `cells` whose deadline has passed, or all of them for a sweep. Returns whether it is a
    /// sweep.
    pub(crate) fn activate_due(&mut self, cells: impl Iterator<Item = CellId>, now: Time) -> bool {
        let is_sweep = self.sweep_due <= now;
        if is_sweep {
            self.sweep_due = now + SWEEP_INTERVAL;
        }
        if is_sweep || self.earliest <= now {
            for id in cells {
                if is_sweep || self.deadlines[usize::from(id.0)] <= now {
                    self.activate(id);
                }
            }
        }
        is_sweep
    }
}
