//! Writes restored cell states into an empty data directory.
//!
//! The directory is [marked](crate::marker) until it has every cell, and locked while it is being filled. The
//! files of a restore that has failed or was killed are discarded.

use std::error::Error;
use std::fs::File;
use std::path::Path;

use lockstep_core::provision::delivery::InitialState;
use lockstep_io::storage::DataDirectory;
use lockstep_shard::UnsupportedLevel;
use lockstep_wal::disk::{DiskError, FileName, ShardId, Storage as _, StorageRead as _};
use lockstep_wal::{Failure, Log, RecordKind, Superblock, inspect};
use lockstep_wire::limit::SNAPSHOT_CHUNK_BYTES_MAX;

use crate::directory::LockedDirectory;
use crate::error::NodeError;
use crate::format::{FormatOptions, Formatted, format_and_lock};
use crate::random::random;
use crate::{level, marker};

/// Checks that this version can run the states.
///
/// # Errors
/// Fails if it lacks a state's feature level.
pub fn check_levels(states: &[InitialState]) -> Result<(), UnsupportedLevel> {
    let levels = level::supported();
    match states.iter().find(|state| !levels.contains(state.table.level())) {
        Some(state) => Err(UnsupportedLevel { cell: state.cell, level: state.table.level(), levels }),
        None => Ok(()),
    }
}

/// Formats an empty directory, and writes the initial state of every cell.
///
/// # Errors
/// Fails if the directory is in use or not empty, if this version lacks a state's feature level, or on an I/O
/// error.
pub fn restore(
    data: &Path,
    options: &FormatOptions,
    states: &mut [InitialState],
) -> Result<Formatted, NodeError> {
    check_levels(states)
        .map_err(|error| NodeError::Data { path: data.to_owned(), reason: error.to_string() })?;
    discard_interrupted(data)?;
    // If the files cannot be discarded now, the next start or restore tries again.
    fill(data, options, states).inspect_err(|_| drop(discard_interrupted(data)))
}

fn fill(data: &Path, options: &FormatOptions, states: &mut [InitialState]) -> Result<Formatted, NodeError> {
    let data_error = |reason: String| NodeError::Data { path: data.to_owned(), reason };
    let (locked, formatted) = format_and_lock(data, options, &[(marker::RESTORING_FILE, "")])?;
    let LockedDirectory { mut directory, superblock } = locked;
    level::mark_used(data).map_err(|error| data_error(error.to_string()))?;
    for InitialState { cell, id, table } in states {
        let shard = ShardId(superblock.placement().shard_of(*cell).expect("a restored node has every cell"));
        let opened = Log::open(&mut directory, &superblock, shard, random()?, &mut |_, _| {});
        let (mut log, _) = opened.map_err(|error| data_error(error.to_string()))?;
        table.begin_snapshot();
        let written = log.restore(&mut directory, *cell, *id, &mut |out| {
            table.write_snapshot(out, SNAPSHOT_CHUNK_BYTES_MAX)
        });
        written.map_err(|failure| match failure {
            Failure::Disk { error: DiskError::NoSpace, .. } => data_error(format!(
                "not enough disk space for the snapshot of cell {cell}; free some space, or use a larger volume"
            )),
            _ => data_error(failure.to_string()),
        })?;
    }
    marker::unmark(data).map_err(|error| data_error(error.to_string()))?;
    Ok(formatted)
}

/// Empties a directory that a restore has filled only in part. Does nothing to any other, or while the
/// restore is still running.
///
/// # Errors
/// Fails on an I/O error, or if the marked directory has data that no restore wrote.
pub fn discard_interrupted(data: &Path) -> Result<(), NodeError> {
    if !marker::is_marked(data) {
        return Ok(());
    }
    discard(data).map_err(|error| NodeError::Data {
        path: data.to_owned(),
        reason: format!(
            "cannot discard the files of an interrupted restore: {error}. \
             See \"Empty a data directory\" in docs/ops/restore.md"
        ),
    })
}

fn discard(data: &Path) -> Result<(), Box<dyn Error>> {
    let mut directory = DataDirectory::open(data)?;
    match directory.lock() {
        Ok(()) if marker::is_marked(data) => {}
        Ok(()) | Err(DiskError::Locked) => return Ok(()),
        Err(error) => return Err(error.into()),
    }
    if has_other_data(&mut directory)? {
        return Err("the directory also has data that no restore wrote".into());
    }
    // With this marker and without the superblock, any remaining files count as an interrupted format.
    File::create(data.join(FileName::FormatMarker.to_string()))?;
    directory.sync_directory()?;
    let mut files = directory.list()?;
    files.sort_by_key(|(file, _)| (*file == FileName::FormatMarker, *file != FileName::Superblock));
    for (file, _) in files {
        directory.remove(file)?;
        directory.sync_directory()?;
    }
    level::unmark(data)?;
    Ok(marker::unmark(data)?)
}

/// An operator may have moved old files into a marked directory.
fn has_other_data(directory: &mut DataDirectory) -> Result<bool, Box<dyn Error>> {
    let files = Vec::from_iter(directory.list()?.into_iter().map(|(file, _)| file));
    if !files.contains(&FileName::Superblock) {
        return Ok(!files.is_empty() && !files.contains(&FileName::FormatMarker));
    }
    let superblock = Superblock::load(directory)?;
    let mut has_run = false;
    for shard in (0..superblock.shards).map(ShardId) {
        inspect(directory, &superblock, shard, &mut |_, record| {
            has_run |= !matches!(record.kind, RecordKind::Truncate | RecordKind::Snapshot);
        })?;
    }
    Ok(has_run)
}
