//! Tracks which cells have work, so that an iteration does not visit the others (`docs/design/shard.md`).
//!
//! A cell changes only when it is stepped. It is *active* from then until an iteration ends without any work
//! for it. An idle cell is represented only by its deadline.

use std::fmt::Debug;

use lockstep_core::{Cell, Input, Span, Time};
use lockstep_wire::CellId;
use lockstep_wire::limit::CELLS_MAX;

use crate::host::Host;
use crate::shard::{Shard, ShardExit};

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

    fn deactivate(&mut self, cell: CellId, deadline: Time) {
        self.active &= !(1 << cell.0);
        self.deadlines[usize::from(cell.0)] = deadline;
        self.earliest = self.earliest.min(deadline);
    }

    /// The cells that are active now, in ascending order.
    fn active(&self) -> impl Iterator<Item = CellId> + use<> {
        let mut left = self.active;
        std::iter::from_fn(move || {
            let cell = u16::try_from(left.trailing_zeros()).expect("at most 64");
            left &= left.checked_sub(1)?;
            Some(CellId(cell))
        })
    }
}

impl<S: Copy + Debug> Shard<S> {
    /// The active cells, which include all that have watch work or are writing a snapshot.
    pub(crate) fn active_cells(&self) -> impl Iterator<Item = (CellId, &Cell)> {
        self.schedule.active().map(|id| (id, &self.cells[&id]))
    }

    /// The earliest deadline of any cell.
    pub(crate) fn cells_deadline(&self) -> Time {
        let active = self.active_cells().map(|(_, cell)| cell.deadline().min(cell.slice_deadline()));
        active.fold(self.schedule.earliest, Time::min)
    }

    /// Ticks the cells whose deadline has passed.
    pub(crate) fn tick_cells(&mut self, host: &mut impl Host<Socket = S>) -> Result<(), ShardExit> {
        let now = self.now;
        let is_sweep = self.schedule.sweep_due <= now;
        if is_sweep {
            self.schedule.sweep_due = now + SWEEP_INTERVAL;
            self.share_caches();
            for cell in self.cells.values_mut() {
                cell.on_wal_progress(self.log.written_at, self.log.write_duration);
            }
            self.log.scale_snapshot_interval(self.cells.values().map(|it| it.table().memory_bytes()).sum());
        }
        if is_sweep || self.schedule.earliest <= now {
            for id in self.cells.keys() {
                if is_sweep || self.schedule.deadlines[usize::from(id.0)] <= now {
                    self.schedule.activate(*id);
                }
            }
        }
        for id in self.schedule.active() {
            if self.cells[&id].deadline() <= now {
                self.step(id, Input::Tick, host)?;
            }
        }
        Ok(())
    }

    /// Ends the iteration for the active cells.
    pub(crate) fn flush_cells(&mut self, host: &mut impl Host<Socket = S>) -> Result<(), ShardExit> {
        let watching = self.active_cells().filter(|(_, cell)| cell.has_watch_work(self.now)).count();
        for id in self.schedule.active() {
            self.cells.entry(id).and_modify(|cell| cell.share_watch_budget(watching));
            self.step(id, Input::EndOfIteration, host)?;
            let cell = &self.cells[&id];
            // A step with effects may have left more work, such as an entry to replicate.
            let has_work = !self.fx.list().is_empty()
                || cell.has_watch_work(self.now)
                || cell.slice_deadline() != Time::NEVER;
            if !has_work {
                self.schedule.deactivate(id, cell.deadline());
            }
        }
        Ok(())
    }
}
