//! Which shard of a node runs which cell (`docs/design/shard.md`).
//!
//! Each data directory has its own placement. A node learns that of a peer from the handshake.

use std::fmt;
use std::str::FromStr;

use crate::CellId;
use crate::field::Flagged;
use crate::limit::CELLS_MAX;

const _: () = assert!(CELLS_MAX <= u64::BITS as usize);

/// A set of cells. Bit `n` stands for cell `n`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct CellSet(pub u64);

newtypes!(CellSet);

impl CellSet {
    /// Every possible cell.
    pub const ALL: CellSet = CellSet(u64::MAX);

    /// The set of one cell, whose id must be below [`CELLS_MAX`].
    pub const fn of(cell: CellId) -> CellSet {
        CellSet(1 << cell.0)
    }

    /// All cells of a cluster that has `count` of them.
    pub const fn all(count: u16) -> CellSet {
        CellSet(!u64::MAX.unbounded_shl(count as u32))
    }

    /// Whether `cell` is in the set. Any id may be passed.
    pub fn contains(self, cell: CellId) -> bool {
        self.0.unbounded_shr(cell.0.into()) & 1 == 1
    }

    /// Whether the set has no cell.
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// The cells that are in either set.
    pub fn union(self, other: CellSet) -> CellSet {
        CellSet(self.0 | other.0)
    }

    /// The cells that are in both sets.
    pub fn intersection(self, other: CellSet) -> CellSet {
        CellSet(self.0 & other.0)
    }

    /// The cells that are not in `other`.
    pub fn without(self, other: CellSet) -> CellSet {
        CellSet(self.0 & !other.0)
    }

    /// The number of cells.
    pub fn count(self) -> u16 {
        u16::try_from(self.0.count_ones()).expect("a set has at most 64 cells")
    }

    /// The cells, in ascending order.
    pub fn iter(self) -> impl Iterator<Item = CellId> {
        (0..).map(CellId).take(CELLS_MAX).filter(move |cell| self.contains(*cell))
    }
}

impl FromIterator<CellId> for CellSet {
    fn from_iter<I: IntoIterator<Item = CellId>>(cells: I) -> CellSet {
        CellSet(cells.into_iter().fold(0, |bits, cell| bits | 1 << cell.0))
    }
}

/// Lists the cells as `0,4`, or as `0-7` if they are consecutive.
impl fmt::Display for CellSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cells: Vec<u16> = self.iter().map(|cell| cell.0).collect();
        match cells[..] {
            [first, _, .., last] if last - first + 1 == self.count() => write!(f, "{first}-{last}"),
            _ => f.write_str(&cells.iter().map(u16::to_string).collect::<Vec<_>>().join(",")),
        }
    }
}

/// Parses a list of cells and ranges, such as `0,4-7`. The error is a message for the user.
impl FromStr for CellSet {
    type Err = String;

    fn from_str(text: &str) -> Result<CellSet, String> {
        let id = |text: &str| text.trim().parse().ok().filter(|id| usize::from(*id) < CELLS_MAX);
        text.split(',').try_fold(CellSet::default(), |cells, item| {
            let (first, last) = item.split_once('-').unwrap_or((item, item));
            match id(first).zip(id(last)) {
                Some((first, last)) if first <= last => Ok(cells.union((first..=last).map(CellId).collect())),
                _ => Err(format!("expected cells from 0 to {}, such as `3` or `0,4-7`", CELLS_MAX - 1)),
            }
        })
    }
}

structs! {
    /// The cells and shards that a data directory was formatted with. The cell at position `n` of the set
    /// runs on shard `n % shards`.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct Placement {
        /// The node's cells.
        pub cells: CellSet,
        /// Number of shards.
        pub shards: u16,
    }

    /// One shard of a node.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
    pub struct ShardView {
        /// The shard's number on its node, from 0.
        pub number: u16,
        /// The cells that it runs.
        pub cells: CellSet,
        /// The CPU that its thread is pinned to, if any.
        pub cpu: Option<u16> as Flagged,
    }
}

impl Placement {
    /// The placement of a node that has all `cells` of its cluster.
    pub const fn new(cells: u16, shards: u16) -> Placement {
        Placement { cells: CellSet::all(cells), shards }
    }

    /// The shard that runs `cell`, or `None` if the node does not have it.
    pub fn shard_of(self, cell: CellId) -> Option<u16> {
        let position = CellSet(self.cells.0 & CellSet::all(cell.0).0).count();
        position.checked_rem(self.shards).filter(|_| self.cells.contains(cell))
    }

    /// Describes a shard, as unpinned.
    pub fn shard(self, number: u16) -> ShardView {
        let cells = self.cells.iter().filter(|cell| self.shard_of(*cell) == Some(number)).collect();
        ShardView { number, cells, cpu: None }
    }

    /// Groups `cells` by the shard that runs them here, and omits those that the node does not have.
    pub fn partition(self, cells: CellSet) -> Vec<CellSet> {
        let shards = 0..self.shards.min(self.cells.count());
        let groups = shards.map(|number| self.shard(number).cells.intersection(cells));
        groups.filter(|group| !group.is_empty()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(cells: &[u16]) -> CellSet {
        cells.iter().copied().map(CellId).collect()
    }

    #[test]
    fn cells_go_to_shards_by_position() {
        let placement = Placement { cells: set(&[2, 4, 6, 63]), shards: 2 };
        let shards = [2, 4, 6, 63, 3, 64, u16::MAX].map(|cell| placement.shard_of(CellId(cell)));
        assert_eq!(shards, [Some(0), Some(1), Some(0), Some(1), None, None, None]);
        assert_eq!(placement.partition(CellSet::all(7)), [set(&[2, 6]), set(&[4])]);
        assert_eq!(placement.partition(set(&[4, 5])), [set(&[4])]);
        assert_eq!(Placement::new(64, 0).shard_of(CellId(0)), None);
    }

    #[test]
    fn sets_are_printed_and_parsed_as_lists_or_ranges() {
        let sets = [set(&[3]), set(&[0, 1]), set(&[0, 4, 8]), CellSet::all(64)];
        assert_eq!(sets.map(|cells| cells.to_string()), ["3", "0,1", "0,4,8", "0-63"]);
        assert!(sets.iter().all(|cells| cells.to_string().parse() == Ok(*cells)));
        assert_eq!("5,0-1".parse(), Ok(set(&[0, 1, 5])));
        for invalid in ["", "64", "3-2", "1,", "-1", "1-2-3", "a"] {
            assert!(invalid.parse::<CellSet>().is_err(), "{invalid}");
        }
    }
}
