//! Checks that a node supports the feature levels in its data directory (`docs/design/upgrades.md`).

use std::collections::BTreeMap;
use std::fmt;

use lockstep_wal::disk::{ShardId, StorageRead};
use lockstep_wal::{RecoveryError, Superblock, inspect, inspect_snapshot};
use lockstep_wire::{CellId, FeatureLevel, Levels, LogIndex, RecordKind, mutant};

/// A cell whose stored data needs another version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnsupportedLevel {
    /// The cell.
    pub cell: CellId,
    /// The level of its data.
    pub level: FeatureLevel,
    /// The levels that this node supports.
    pub levels: Levels,
}

impl fmt::Display for UnsupportedLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let UnsupportedLevel { cell, level, levels } = self;
        write!(
            f,
            "cell {cell} uses feature level {level}, but this version supports only {levels}; nothing was \
             changed. Use a newer version of lockstep"
        )
    }
}

/// Reads the logs of all shards and their recorded snapshots, without writing, and returns the first use of
/// a level above `levels`. Truncated entries do not count.
///
/// # Errors
///
/// Fails if a log is corrupt or unreadable.
pub fn find_unsupported_level(
    storage: &mut dyn StorageRead,
    superblock: &Superblock,
    levels: Levels,
) -> Result<Option<UnsupportedLevel>, RecoveryError> {
    mutant!(StartIgnoresLevel, { return Ok(None) });
    let is_unsupported = |level: &FeatureLevel| *level > levels.max;
    let mut found: BTreeMap<CellId, (LogIndex, FeatureLevel)> = BTreeMap::new();
    for shard in (0..superblock.shards).map(ShardId) {
        let log = inspect(storage, superblock, shard, &mut |_, record| {
            if record.kind == RecordKind::Truncate {
                found.retain(|cell, (index, _)| *cell != record.cell || *index < record.index);
            } else if record.kind == RecordKind::Entry
                && let Some(level) = FeatureLevel::of_entry(record.payload).filter(is_unsupported)
            {
                found.entry(record.cell).or_insert((record.index, level));
            }
        })?;
        found.retain(|cell, _| !log.retired.contains(*cell));
        for (cell, snapshots) in log.snapshots {
            for snapshot in snapshots {
                let mut level = None;
                // Recovery reports a corrupt snapshot, and does not load it.
                let _ = inspect_snapshot(storage, cell, snapshot.index, &mut |chunk| {
                    level = level.or(FeatureLevel::of_snapshot(chunk));
                });
                found.extend(level.filter(is_unsupported).map(|level| (cell, (snapshot.index, level))));
            }
        }
    }
    Ok(found.pop_first().map(|(cell, (_, level))| UnsupportedLevel { cell, level, levels }))
}
