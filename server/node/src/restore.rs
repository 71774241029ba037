//! Writes restored cell states into an empty data directory.
//!
//! A directory that contains any other cell data is left untouched. An interrupted restore can be repeated.

use std::path::Path;

use lockstep_core::table::{Limits, Table, TableLoader};
use lockstep_io::storage::DataDirectory;
use lockstep_shard::UnsupportedLevel;
use lockstep_wal::disk::{DiskError, ShardId};
use lockstep_wal::{Failure, Log, RecordKind, Superblock, inspect, load_snapshot, lock_directory};
use lockstep_wire::limit::SNAPSHOT_CHUNK_BYTES_MAX;
use lockstep_wire::{CellId, CellSet, SnapshotId};

use crate::error::NodeError;
use crate::format::{FormatOptions, Formatted, JOIN_FILE, format, is_empty};
use crate::locations::DIRECTORY_FILE;
use crate::random::random;
use crate::{level, marker};

/// The state that a restored cell starts from.
#[derive(Debug)]
pub struct InitialState {
    /// The cell to restore.
    pub cell: CellId,
    /// Index and term of the last entry included in `table`.
    pub id: SnapshotId,
    /// The restored lock table.
    pub table: Table,
}

/// The result of a restore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoreOutcome {
    /// Every cell already had exactly this state, so nothing was written.
    pub was_already_restored: bool,
    /// `None` if the directory was already formatted.
    pub formatted: Option<Formatted>,
}

/// Formats the directory if it is empty, and writes the initial state of every cell.
///
/// # Errors
/// Fails if the directory is in use, was formatted with other options or contains records from anything but
/// the same restore, if this version lacks a state's feature level, or on an I/O error.
pub fn restore(
    data: &Path,
    options: &FormatOptions,
    states: &mut [InitialState],
) -> Result<RestoreOutcome, NodeError> {
    let data_error = |reason: String| NodeError::Data { path: data.to_owned(), reason };
    for InitialState { cell, table, .. } in &*states {
        let level = table.level();
        let levels = level::supported();
        if !levels.contains(level) {
            return Err(data_error(UnsupportedLevel { cell: *cell, level, levels }.to_string()));
        }
    }
    let mut formatted = None;
    if is_empty(data)? {
        formatted = Some(format(data, options, &[(marker::RESTORING_FILE, "")])?);
    }
    let Target { mut directory, superblock, missing } = open_target(data, options, states)?;
    let was_already_restored = missing.is_empty();
    marker::mark_restoring(data)
        .and_then(|()| level::mark_used(data))
        .map_err(|error| data_error(error.to_string()))?;
    for InitialState { cell, id, table } in states.iter_mut().filter(|it| missing.contains(&it.cell)) {
        let salt = random()?;
        let opened =
            Log::open(&mut directory, &superblock, shard_of(&superblock, *cell), salt, &mut |_, _| {});
        let (mut log, _) = opened.map_err(|error| data_error(error.to_string()))?;
        table.begin_snapshot();
        let written = log.restore(&mut directory, *cell, *id, &mut |out| {
            table.write_snapshot(out, SNAPSHOT_CHUNK_BYTES_MAX)
        });
        written.map_err(|failure| match failure {
            Failure::Disk { error: DiskError::NoSpace, .. } => data_error(format!(
                "not enough disk space for the snapshot of cell {cell}; free some space and rerun the \
                 command, or restore to a larger volume"
            )),
            _ => data_error(failure.to_string()),
        })?;
    }
    // A waiting node opens the directory as soon as the marker is gone.
    drop(directory);
    marker::unmark(data).map_err(|error| data_error(error.to_string()))?;
    Ok(RestoreOutcome { was_already_restored, formatted })
}

/// Checks, without changing it, that [`restore`] would not refuse the directory for its contents.
///
/// # Errors
/// Fails if the directory is in use, or has other data than that of the same restore.
pub fn check_target(
    data: &Path,
    options: &FormatOptions,
    states: &mut [InitialState],
) -> Result<(), NodeError> {
    if is_empty(data)? { Ok(()) } else { open_target(data, options, states).map(drop) }
}

/// A locked directory that holds nothing but a part of the restore.
struct Target {
    directory: DataDirectory,
    superblock: Superblock,
    /// The cells that remain to be written.
    missing: Vec<CellId>,
}

fn open_target(
    data: &Path,
    options: &FormatOptions,
    states: &mut [InitialState],
) -> Result<Target, NodeError> {
    let data_error = |reason: String| NodeError::Data { path: data.to_owned(), reason };
    let mut directory = DataDirectory::open(data).map_err(|error| data_error(error.to_string()))?;
    let superblock = lock_directory(&mut directory).map_err(|error| data_error(error.to_string()))?;
    let Superblock { cluster, node, cells, shards, .. } = superblock;
    let requested_shards = options.sizing.shards.unwrap_or(shards);
    if (cluster, node, cells, shards) != (options.cluster, options.node, options.cells, requested_shards) {
        return Err(data_error(format!(
            "directory is formatted for node {node} of cluster {cluster} with {cells} cells on {shards} \
             shards, which does not match the configuration and the backup; {MOVE_ASIDE}"
        )));
    }
    if superblock.hosted != CellSet::all(cells) {
        let hosted = superblock.hosted;
        return Err(data_error(format!("directory is formatted for cells {hosted} only; {MOVE_ASIDE}")));
    }
    // These would make the node join the old cluster, or dial its members.
    if [JOIN_FILE, DIRECTORY_FILE].iter().any(|name| data.join(name).exists()) {
        return Err(data_error(format!("directory already contains cluster data; {MOVE_ASIDE}")));
    }
    let mut missing = Vec::new();
    for InitialState { cell, id, table } in states {
        match inspect_cell(&mut directory, &superblock, shard_of(&superblock, *cell), *cell)
            .map_err(data_error)?
        {
            CellContents::Empty => missing.push(*cell),
            CellContents::Restored(existing)
                if existing == *id && snapshot_matches(&mut directory, *cell, *id, table) => {}
            CellContents::Restored(existing) => {
                return Err(data_error(format!(
                    "cell {cell} was already restored from a different backup or with a different \
                     epoch or grace period (snapshot {existing}); to restore again, empty the directory"
                )));
            }
            CellContents::Records => {
                return Err(data_error(format!("directory already contains cluster data; {MOVE_ASIDE}")));
            }
        }
    }
    Ok(Target { directory, superblock, missing })
}

fn shard_of(superblock: &Superblock, cell: CellId) -> ShardId {
    ShardId(superblock.placement().shard_of(cell).expect("a restored node has every cell"))
}

const MOVE_ASIDE: &str = "move its contents elsewhere, and keep them until the restored cluster works";

/// A cell's existing data in a directory.
enum CellContents {
    Empty,
    /// Only the records that a restore writes.
    Restored(SnapshotId),
    Records,
}

/// Classifies a cell's records without modifying the directory.
fn inspect_cell(
    directory: &mut DataDirectory,
    superblock: &Superblock,
    shard: ShardId,
    cell: CellId,
) -> Result<CellContents, String> {
    let mut snapshot = None;
    let mut has_more = false;
    let result = inspect(directory, superblock, shard, &mut |_, record| {
        if record.cell != cell {
            return;
        }
        match record.kind {
            RecordKind::Truncate => {}
            RecordKind::Snapshot if snapshot.is_none() => {
                snapshot = Some(SnapshotId { index: record.index, term: record.term });
            }
            RecordKind::Snapshot
            | RecordKind::Entry
            | RecordKind::HardState
            | RecordKind::Manifest
            | RecordKind::Bootstrapped
            | RecordKind::Retired => has_more = true,
        }
    });
    result.map_err(|error| error.to_string())?;
    Ok(match snapshot {
        _ if has_more => CellContents::Records,
        Some(snapshot) => CellContents::Restored(snapshot),
        None => CellContents::Empty,
    })
}

/// Returns whether the stored snapshot has the same epoch and digest as `table`.
fn snapshot_matches(directory: &mut DataDirectory, cell: CellId, id: SnapshotId, table: &Table) -> bool {
    let mut loader = TableLoader::new(Limits::default());
    let read = load_snapshot(directory, cell, id, &mut |bytes| {
        // `finish` reports the error again.
        let _ = loader.push(bytes);
    });
    let loaded = read.ok().and_then(|()| loader.finish().ok());
    loaded.is_some_and(|loaded| (loaded.epoch(), loaded.digest()) == (table.epoch(), table.digest()))
}
