//! Compares backups by their state. Names and modification times come from clocks, which may have been wrong.

use std::collections::BTreeMap;

use lockstep_wire::{CellId, CellSet, Epoch, Lineage, LogIndex, SnapshotId, Term};

use super::format::BackupHeader;

/// Orders the epochs of saved states.
///
/// The state of a restore that never started ranks last. Its epoch is high, but it knows only what its own
/// sources knew, and has none of their holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct EpochRank {
    pub(crate) has_started: bool,
    pub(crate) epoch: Epoch,
}

impl EpochRank {
    pub(crate) fn of_cell(header: &BackupHeader, cell: CellId) -> EpochRank {
        EpochRank::of(&header.lineages[usize::from(cell.0)])
    }

    /// Returns the highest rank of a backup's cells.
    #[cfg(target_os = "linux")]
    pub(crate) fn of_backup(header: &BackupHeader) -> EpochRank {
        header.lineages.iter().map(EpochRank::of).max().unwrap_or_default()
    }

    fn of(lineage: &Lineage) -> EpochRank {
        EpochRank { has_started: lineage.is_bootstrapped(), epoch: lineage.epoch }
    }
}

/// A snapshot's place in its cell's history. Within an epoch, as in a Raft election, the highest term and
/// index include every entry that the others have committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Position {
    rank: EpochRank,
    term: Term,
    index: LogIndex,
}

impl Position {
    pub(crate) fn new(header: &BackupHeader, cell: CellId, id: SnapshotId) -> Position {
        Position { rank: EpochRank::of_cell(header, cell), term: id.term, index: id.index }
    }
}

/// The position of each cell in a backup.
#[derive(Debug)]
pub(crate) struct Contents(BTreeMap<CellId, Position>);

impl Contents {
    pub(crate) fn new(
        header: &BackupHeader,
        snapshots: impl IntoIterator<Item = (CellId, SnapshotId)>,
    ) -> Contents {
        Contents(snapshots.into_iter().map(|(cell, id)| (cell, Position::new(header, cell, id))).collect())
    }

    pub(crate) fn cells(&self) -> CellSet {
        self.0.keys().copied().collect()
    }

    pub(crate) fn position(&self, cell: CellId) -> Option<Position> {
        self.0.get(&cell).copied()
    }

    pub(crate) fn index(&self, cell: CellId) -> Option<LogIndex> {
        self.position(cell).map(|position| position.index)
    }

    /// Returns the cells that `other` lacks, or has in an older state.
    pub(crate) fn newer_than(&self, other: &Contents) -> CellSet {
        self.cells().iter().filter(|cell| self.position(*cell) > other.position(*cell)).collect()
    }

    /// Returns the sum of the log indexes, which orders the full backups of one lineage.
    pub(crate) fn progress(&self) -> u64 {
        self.0.values().map(|position| position.index.0).fold(0, u64::saturating_add)
    }
}
