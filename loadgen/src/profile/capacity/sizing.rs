//! Extrapolates the groups, shards and cells that a target rate needs, assuming linear scaling.

use std::fmt;

use serde::Serialize;

use super::HEADROOM;
use crate::measure::{grouped, rounded};

/// The cluster that was measured. Rates are in writes per second.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct Measured {
    pub(super) groups: u32,
    /// Per node.
    pub(super) shards: u32,
    /// The recommended rate, which already has headroom.
    pub(super) rate: u32,
    /// The limit of one cell.
    pub(super) hot_cell_rate: u32,
}

/// The smallest layout for a target rate in which every shard has the same number of cells.
#[derive(Debug, Serialize)]
pub(super) struct Sizing {
    measured: Measured,
    target_per_second: u32,
    /// The shards that must divide the writes among them: `groups * shards`, before rounding.
    shards_needed: u32,
    shards_max: u32,
    groups: u32,
    /// Per node.
    shards: u32,
    pub(super) cells: u32,
}

impl Sizing {
    /// Adds groups once a node would need more than `shards_max` shards, or more than it had when measured.
    pub(super) fn new(measured: Measured, target_per_second: u32, shards_max: Option<u32>) -> Sizing {
        let shards_max = shards_max.unwrap_or(measured.shards);
        let needed = f64::from(target_per_second) * f64::from(measured.groups * measured.shards);
        let shards_needed = rounded((needed / f64::from(measured.rate)).ceil());
        let groups = shards_needed.div_ceil(shards_max);
        let shards = shards_needed.div_ceil(groups);
        let cells = target_per_second.div_ceil(rounded(f64::from(measured.hot_cell_rate) * HEADROOM));
        let cells = cells.next_multiple_of(groups * shards);
        Sizing { measured, target_per_second, shards_needed, shards_max, groups, shards, cells }
    }
}

impl fmt::Display for Sizing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Sizing { measured, shards_needed: needed, shards_max, groups, shards, cells, .. } = self;
        let [target, rate, hot] =
            [self.target_per_second, measured.rate, measured.hot_cell_rate].map(grouped);
        writeln!(
            f,
            "Layout (extrapolated): groups {groups}, shards per node {shards}, cells {cells} or a multiple"
        )?;
        writeln!(
            f,
            " shards needed: ceil({} x {} x {target} / {rate}) = {needed}",
            measured.groups, measured.shards
        )?;
        writeln!(f, " groups: ceil({needed} / {shards_max}) = {groups}; --max-shards sets the divisor")?;
        writeln!(f, " shards per node: ceil({needed} / {groups}) = {shards}")?;
        write!(
            f,
            " cells: {target} / ({hot} x {HEADROOM}), rounded up to a multiple of {groups} x {shards} = {cells}"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_are_added_once_the_nodes_have_no_more_shards() {
        let layout = |groups, hot_cell_rate, target, shards_max| {
            let measured = Measured { groups, shards: 2, rate: 40_000, hot_cell_rate };
            let sizing = Sizing::new(measured, target, shards_max);
            [sizing.groups, sizing.shards, sizing.cells]
        };
        assert_eq!(layout(1, 30_000, 10_000, None), [1, 1, 1]);
        assert_eq!(layout(1, 30_000, 40_000, None), [1, 2, 2]);
        assert_eq!(layout(1, 30_000, 100_000, None), [3, 2, 6]);
        assert_eq!(layout(1, 30_000, 100_000, Some(8)), [1, 5, 5]);
        assert_eq!(layout(2, 30_000, 100_000, None), [5, 2, 10], "each measured group did half of the work");
        assert_eq!(layout(1, 10_000, 100_000, None), [3, 2, 18], "slow cells must be more numerous");
    }
}
