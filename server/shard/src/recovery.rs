//! Recovers a shard from its log and its cells' snapshots.
//!
//! A cell's newest snapshot file is usually the right one, so the caller may load these
//! [`Recovery::candidates`] while the log is being read. The log's snapshot records are authoritative: if
//! they name another snapshot, or the file is corrupt, the log is replayed again without the candidate.

use std::collections::BTreeMap;
use std::fmt;

use lockstep_core::table::Limits;
use lockstep_core::{CellConfig, LoadedSnapshot, RecordHead, Restore};
use lockstep_wal::disk::{DiskError, FileName, ShardId, Storage, StorageRead};
use lockstep_wal::{
    Inspection, Log, Record, RecoveryError, SnapshotFileError, Superblock, inspect, inspect_snapshot,
    load_snapshot,
};
use lockstep_wire::mutant;
use lockstep_wire::{CellId, LogIndex, RecordKind};

/// A cell's newest snapshot file, to be loaded speculatively.
#[derive(Clone, Copy, Debug)]
pub struct SnapshotCandidate {
    /// The cell.
    pub cell: CellId,
    /// The last index that the snapshot covers.
    pub through: LogIndex,
    /// The limits of the cell's lock table.
    pub limits: Limits,
}

/// A recorded snapshot that failed to load.
#[derive(Clone, Debug)]
pub struct UnusableSnapshot {
    /// The cell.
    pub cell: CellId,
    /// The file error, if the file itself was at fault.
    pub error: Option<SnapshotFileError>,
    /// Human-readable description.
    pub message: String,
}

/// Why a shard cannot start.
#[derive(Clone, Debug)]
pub enum ShardRecoveryError {
    /// The WAL or data directory could not be recovered.
    Wal(RecoveryError),
    /// The log holds records of a cell that the shard was not formatted with.
    UnknownCell {
        /// The unknown cell.
        cell: CellId,
    },
}

impl From<RecoveryError> for ShardRecoveryError {
    fn from(error: RecoveryError) -> ShardRecoveryError {
        ShardRecoveryError::Wal(error)
    }
}

impl fmt::Display for ShardRecoveryError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ShardRecoveryError::Wal(error) => error.fmt(f),
            ShardRecoveryError::UnknownCell { cell } => {
                write!(f, "the log holds records of cell {cell}, which it was not formatted for")
            }
        }
    }
}

/// A shard recovery in progress.
#[derive(Debug)]
pub struct Recovery {
    candidates: Vec<SnapshotCandidate>,
    restores: BTreeMap<CellId, Restore>,
    limits: BTreeMap<CellId, Limits>,
}

impl Recovery {
    /// Finds the newest snapshot file of each cell.
    ///
    /// # Errors
    ///
    /// Fails if the directory cannot be listed.
    pub fn new(cells: &[CellConfig], storage: &mut dyn StorageRead) -> Result<Recovery, DiskError> {
        let files = storage.list()?;
        let newest = |cell: CellId| {
            let indexes = files.iter().filter_map(|(file, _)| match *file {
                FileName::Snapshot { cell: owner, index } if owner == cell => Some(index),
                FileName::Snapshot { .. }
                | FileName::SnapshotStaging { .. }
                | FileName::Segment { .. }
                | FileName::Staging { .. }
                | FileName::Superblock
                | FileName::SuperblockStaging
                | FileName::FormatMarker => None,
            });
            indexes.max()
        };
        let candidate = |config: &CellConfig| {
            Some(SnapshotCandidate {
                cell: config.cell,
                through: newest(config.cell)?,
                limits: config.limits,
            })
        };
        let candidates: Vec<SnapshotCandidate> = cells.iter().filter_map(candidate).collect();
        let mut restores: BTreeMap<CellId, Restore> =
            cells.iter().map(|config| (config.cell, Restore::new())).collect();
        restores.extend(
            candidates.iter().map(|candidate| (candidate.cell, Restore::after_snapshot(candidate.through))),
        );
        let limits = cells.iter().map(|config| (config.cell, config.limits)).collect();
        Ok(Recovery { candidates, restores, limits })
    }

    /// Snapshots that may be loaded while the log is read.
    pub fn candidates(&self) -> &[SnapshotCandidate] {
        &self.candidates
    }

    /// Opens and replays the log, calling `visit` for every record.
    ///
    /// # Errors
    ///
    /// Fails if the log cannot be recovered or contains records of an unknown cell.
    pub fn read_log(
        &mut self,
        storage: &mut dyn Storage,
        superblock: &Superblock,
        shard: ShardId,
        salt: u64,
        visit: &mut dyn FnMut(&Record<'_>),
    ) -> Result<(Log, Inspection), ShardRecoveryError> {
        let mut unknown_cell = None;
        let opened = Log::open(storage, superblock, shard, salt, &mut |_, record| {
            visit(&record);
            if !self.limits.contains_key(&record.cell) {
                unknown_cell.get_or_insert(record.cell);
            }
            replay_record(&mut self.restores, &record);
        })?;
        match unknown_cell {
            Some(cell) => Err(ShardRecoveryError::UnknownCell { cell }),
            None => Ok(opened),
        }
    }

    /// Restores each cell from its recorded snapshot, reusing the one in `loaded` if it matches.
    ///
    /// # Errors
    ///
    /// Fails if a snapshot cannot be opened, or a second replay is needed and the log cannot be read.
    pub fn finish(
        mut self,
        storage: &mut dyn Storage,
        superblock: &Superblock,
        shard: ShardId,
        log: &mut Log,
        mut loaded: BTreeMap<CellId, LoadedSnapshot>,
    ) -> Result<(BTreeMap<CellId, Restore>, Vec<UnusableSnapshot>), ShardRecoveryError> {
        let is_wrong = |candidate: &&SnapshotCandidate| {
            let Some(restore) = self.restores.get_mut(&candidate.cell) else { return false };
            let newest = log.snapshots(candidate.cell).next();
            !loaded.remove(&candidate.cell).is_some_and(|loaded| restore.resume_from(loaded, newest))
        };
        let wrong = self.candidates.iter().filter(is_wrong);
        let mut replays: BTreeMap<CellId, Restore> =
            wrong.map(|candidate| (candidate.cell, Restore::new())).collect();
        if !replays.is_empty() {
            inspect(storage, superblock, shard, &mut |_, record| replay_record(&mut replays, &record))?;
        }
        self.restores.extend(replays);
        let mut unusable = Vec::new();
        for (cell, restore) in &mut self.restores {
            if restore.is_loaded() {
                continue;
            }
            let cell = *cell;
            let mut errors = Vec::new();
            let messages = restore.load(self.limits[&cell], log.snapshots(cell), |snapshot, visit| {
                let loaded = load_snapshot(storage, cell, snapshot, visit);
                errors.push(loaded.err());
                loaded.map_err(|error| error.to_string())
            });
            for error in &errors {
                // The snapshot may be intact, and the next start may be able to open it.
                if let Some(SnapshotFileError::Disk { file, error: error @ DiskError::CannotOpen(_) }) =
                    *error
                {
                    return Err(RecoveryError::Disk { file, error }.into());
                }
            }
            // Only the last attempt can have succeeded, so the two lists align.
            let failures = messages.into_iter().zip(errors);
            unusable.extend(failures.map(|(message, error)| UnusableSnapshot { cell, error, message }));
            for damaged in log.snapshots(cell).filter(|snapshot| restore.recovers_without(*snapshot)) {
                log.mark_snapshot_damaged(cell, damaged);
            }
        }
        Ok((self.restores, unusable))
    }
}

/// Loads a candidate, or returns `None` on error. [`Recovery::finish`] retries and reports the error if the
/// snapshot is needed.
pub fn load_candidate(
    storage: &mut dyn StorageRead,
    candidate: &SnapshotCandidate,
) -> Option<LoadedSnapshot> {
    let SnapshotCandidate { cell, through, limits } = *candidate;
    let mut read = |visit: &mut dyn FnMut(&[u8])| inspect_snapshot(storage, cell, through, visit);
    LoadedSnapshot::load(limits, |visit| read(visit).map(|found| found.id).map_err(|error| error.to_string()))
        .ok()
}

/// Replays a record if its cell is in `restores`, or removes the cell if it has retired.
fn replay_record(restores: &mut BTreeMap<CellId, Restore>, record: &Record<'_>) {
    if record.kind == RecordKind::Retired {
        restores.remove(&record.cell);
    }
    let Some(restore) = restores.get_mut(&record.cell) else { return };
    let head = RecordHead { kind: record.kind, term: record.term, index: record.index };
    mutant!(HardStateForgotten, {
        match record.kind {
            RecordKind::HardState => return,
            RecordKind::Entry => {
                restore.on_record(
                    RecordHead { kind: RecordKind::HardState, index: LogIndex(0), ..head },
                    &[0, 0],
                );
            }
            RecordKind::Truncate
            | RecordKind::Snapshot
            | RecordKind::Manifest
            | RecordKind::Bootstrapped
            | RecordKind::Retired => {}
        }
    });
    restore.on_record(head, record.payload);
}
