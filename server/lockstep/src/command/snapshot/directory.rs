//! Reads the snapshots in a data directory that a running node may be changing.

use std::collections::BTreeSet;
use std::path::Path;

use lockstep_io::storage::ReadOnlyDirectory;
use lockstep_wal::SnapshotFileError;
use lockstep_wal::disk::{DiskError, FileName, StorageRead};
use lockstep_wire::CellId;

use super::{LoadError, Selection, SnapshotKey, SnapshotSummary, summarize};
use crate::command::wal::{OpenDirectory, READ_ATTEMPTS_MAX, no_such_cell};

impl SnapshotKey {
    fn file(self) -> FileName {
        FileName::Snapshot { cell: self.cell, index: self.index }
    }
}

impl LoadError {
    /// Returns whether the file no longer exists, typically because a newer snapshot replaced it.
    fn is_deleted(&self) -> bool {
        matches!(
            self,
            LoadError::File(
                SnapshotFileError::Missing { .. }
                    | SnapshotFileError::Disk { error: DiskError::NotFound, .. }
            )
        )
    }
}

impl Selection {
    /// Returns whether any snapshot was found. A running node may replace a snapshot during the scan, in
    /// which case the directory is listed again.
    pub(super) fn scan_directory(
        &self,
        directory: &mut ReadOnlyDirectory,
        visit: &mut dyn FnMut(SnapshotKey, Result<SnapshotSummary, LoadError>),
    ) -> Result<bool, LoadError> {
        let mut seen = BTreeSet::new();
        for _ in 0..READ_ATTEMPTS_MAX {
            let mut is_any_deleted = false;
            for key in self.list(directory)? {
                if seen.contains(&key) {
                    continue;
                }
                match read_pinned(directory, key, summarize) {
                    Err(error) if error.is_deleted() => is_any_deleted = true,
                    outcome => {
                        seen.insert(key);
                        visit(key, outcome);
                    }
                }
            }
            directory.unfreeze();
            if !is_any_deleted {
                break;
            }
        }
        Ok(!seen.is_empty())
    }

    fn list(&self, directory: &mut ReadOnlyDirectory) -> Result<BTreeSet<SnapshotKey>, LoadError> {
        let files = directory.list();
        let files = files.map_err(|error| LoadError::File(SnapshotFileError::Disk { file: None, error }))?;
        let keys = files.into_iter().filter_map(|(file, _)| match file {
            FileName::Snapshot { cell, index } => Some(SnapshotKey { cell, index }),
            FileName::Superblock
            | FileName::SuperblockStaging
            | FileName::FormatMarker
            | FileName::Segment { .. }
            | FileName::Staging { .. }
            | FileName::SnapshotStaging { .. } => None,
        });
        Ok(keys.filter(|key| self.matches(*key)).collect())
    }
}

/// Reads a snapshot that the node may be deleting. The node frees a deleted file's blocks even while it is
/// open, so bad data in a deleted file is not reported as corruption.
fn read_pinned(
    directory: &mut ReadOnlyDirectory,
    key: SnapshotKey,
    read: impl FnOnce(&mut dyn StorageRead, SnapshotKey) -> Result<SnapshotSummary, LoadError>,
) -> Result<SnapshotSummary, LoadError> {
    pin(directory, key)?;
    read(directory, key).map_err(|error| pin(directory, key).err().unwrap_or(error))
}

fn pin(directory: &mut ReadOnlyDirectory, key: SnapshotKey) -> Result<(), LoadError> {
    let pinned = directory.freeze_snapshot(key.cell, key.index);
    pinned.map_err(|error| LoadError::File(SnapshotFileError::Disk { file: Some(key.file()), error }))
}

pub(super) fn check_cell_exists(data: &Path, opened: &mut OpenDirectory, cell: CellId) -> Result<(), String> {
    let cells = opened.cells().map_err(|error| {
        format!("{}: cannot determine whether cell {cell} exists: {error}", data.display())
    })?;
    if cells.contains(&cell) { Ok(()) } else { Err(no_such_cell(data, cell, &cells)) }
}

#[cfg(test)]
mod tests {
    use lockstep_cli::exit;
    use lockstep_wal::layout::BLOCK_BYTES;
    use lockstep_wire::LogIndex;

    use super::*;

    #[test]
    fn snapshot_deleted_during_read_is_not_corrupt() {
        let data = tempfile::tempdir().unwrap();
        let key = SnapshotKey { cell: CellId(3), index: LogIndex(9) };
        let file = data.path().join(key.file().to_string());
        std::fs::write(&file, [0; BLOCK_BYTES]).unwrap();
        let mut directory = ReadOnlyDirectory::open(data.path()).unwrap();
        let error = read_pinned(&mut directory, key, summarize).unwrap_err();
        assert_eq!((error.is_deleted(), error.exit_code()), (false, exit::CORRUPT), "{error}");
        let error = read_pinned(&mut directory, key, |storage, key| {
            std::fs::remove_file(&file).unwrap();
            summarize(storage, key)
        });
        assert!(error.unwrap_err().is_deleted());
    }
}
