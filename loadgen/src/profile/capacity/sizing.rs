//! Extrapolates the groups, shards and cells that a target rate needs, assuming linear scaling.

use std::fmt;

use lockstep_core::table::Limits;
use serde::Serialize;

use super::HEADROOM;
use crate::cluster::local::CELLS;
use crate::measure::{grouped, rounded, rounded_up};

/// The fraction of each limit of a cell that one namespace can use.
const NAMESPACE_SHARE: f64 = 0.8;
/// The fraction of a limit at which the fullness alert fires.
const FULLNESS_ALERT: f64 = lockstep_wire::diagnosis::Fullness::HIGH.ratio();
/// The fraction of a limit to plan for. A namespace can then grow by a quarter before the alert, which
/// precedes any refusal.
pub(super) const FULLNESS_MAX: f64 = NAMESPACE_SHARE * FULLNESS_ALERT;

/// The cluster that was measured. Rates are in writes per second.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct Measured {
    pub(super) groups: u32,
    /// Per node.
    pub(super) shards: u32,
    pub(super) cells: u32,
    /// In the whole cluster.
    pub(super) sessions: u32,
    /// In the whole cluster.
    pub(super) locks: u32,
    /// The recommended rate, which already has headroom.
    pub(super) rate: u32,
    /// The limit of one cell.
    pub(super) hot_cell_rate: u32,
}

/// The smallest layout for a target rate. Unless it is the measured one, all shards have equally many cells.
#[derive(Debug, Serialize)]
pub(super) struct Sizing {
    pub(super) measured: Measured,
    target_per_second: u32,
    /// The shards that must divide the writes among them: `groups * shards`, before rounding.
    shards_needed: u32,
    shards_max: u32,
    pub(super) groups: u32,
    /// Per node.
    pub(super) shards: u32,
    /// The cells that keep each one below the hot-cell rate.
    cells_for_rate: u32,
    /// The cells that keep each one within its limits on sessions and locks.
    cells_for_state: u32,
    pub(super) cells: u32,
}

impl Sizing {
    /// Adds groups once a node would need more than `shards_max` shards, or more than it had when measured.
    pub(super) fn new(measured: Measured, target_per_second: u32, shards_max: Option<u32>) -> Sizing {
        let shards_max = shards_max.unwrap_or(measured.shards);
        let needed = f64::from(target_per_second) * f64::from(measured.groups * measured.shards);
        let shards_needed = rounded_up(needed / f64::from(measured.rate));
        let groups = shards_needed.div_ceil(shards_max);
        let shards = shards_needed.div_ceil(groups);
        let cells_for_rate =
            target_per_second.div_ceil(rounded(f64::from(measured.hot_cell_rate) * HEADROOM));
        let limits = Limits::default();
        let cells_of_sessions = f64::from(measured.sessions) / f64::from(limits.sessions_max);
        let cells_of_locks = f64::from(measured.locks) / f64::from(limits.locks_max);
        let cells_for_state = rounded_up(cells_of_sessions.max(cells_of_locks) / FULLNESS_MAX);
        // The cell count can never grow, so even a small target gets the default.
        let cells_min = cells_for_rate.max(cells_for_state).max(CELLS.into());
        let cells = if groups == measured.groups && shards == measured.shards && cells_min <= measured.cells {
            measured.cells
        } else {
            cells_min.next_multiple_of(groups * shards)
        };
        Sizing {
            measured,
            target_per_second,
            shards_needed,
            shards_max,
            groups,
            shards,
            cells_for_rate,
            cells_for_state,
            cells,
        }
    }

    /// Returns the writes per second that this layout sustains, with headroom.
    pub(super) fn rate(&self) -> f64 {
        let Measured { groups, shards, rate, .. } = self.measured;
        f64::from(rate) * f64::from(self.groups * self.shards) / f64::from(groups * shards)
    }

    pub(super) fn is_measured_layout(&self) -> bool {
        self.groups == self.measured.groups
            && self.shards == self.measured.shards
            && self.cells == self.measured.cells
    }
}

impl fmt::Display for Sizing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Sizing { measured, shards_needed: needed, shards_max, groups, shards, cells, .. } = self;
        let [target, rate, hot] =
            [self.target_per_second, measured.rate, measured.hot_cell_rate].map(grouped);
        writeln!(f, "Layout: groups {groups}, shards per node {shards}, cells {cells}")?;
        writeln!(
            f,
            " shards needed: ceil({} x {} x {target} / {rate}) = {needed}",
            measured.groups, measured.shards
        )?;
        writeln!(f, " groups: ceil({needed} / {shards_max}) = {groups}; --max-shards sets the divisor")?;
        writeln!(f, " shards per node: ceil({needed} / {groups}) = {shards}")?;
        writeln!(f, " cells for the rate: ceil({target} / ({hot} x {HEADROOM})) = {}", self.cells_for_rate)?;
        write!(
            f,
            " cells: max(rate {}, state {}, default {CELLS}), ",
            self.cells_for_rate, self.cells_for_state
        )?;
        if self.is_measured_layout() {
            write!(f, "so the measured {cells} are enough")
        } else {
            write!(f, "rounded up to a multiple of {groups} x {shards} = {cells}")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_are_added_once_the_nodes_have_no_more_shards() {
        let layout = |groups, hot_cell_rate, target, shards_max| {
            let measured =
                Measured { groups, shards: 2, cells: 2, sessions: 1, locks: 1, rate: 40_000, hot_cell_rate };
            let sizing = Sizing::new(measured, target, shards_max);
            [sizing.groups, sizing.shards, sizing.cells]
        };
        assert_eq!(layout(1, 30_000, 10_000, None), [1, 1, 8]);
        assert_eq!(layout(1, 30_000, 40_000, None), [1, 2, 8]);
        assert_eq!(layout(1, 30_000, 100_000, None), [3, 2, 12]);
        assert_eq!(layout(1, 30_000, 100_000, Some(8)), [1, 5, 10]);
        assert_eq!(layout(2, 30_000, 100_000, None), [5, 2, 10], "each measured group did half of the work");
        assert_eq!(layout(1, 10_000, 100_000, None), [3, 2, 18], "slow cells must be more numerous");
    }

    #[test]
    fn the_measured_layout_keeps_its_cells_if_they_are_enough() {
        let suggested = |cells| {
            let measured = Measured {
                groups: 1,
                shards: 6,
                cells,
                sessions: 1,
                locks: 1,
                rate: 40_000,
                hot_cell_rate: 30_000,
            };
            Sizing::new(measured, 40_000, None).cells
        };
        assert_eq!([6, 8, 64].map(suggested), [12, 8, 64]);
    }
}
