//! Loads a snapshot into a table, as recovery does.
//!
//! Every chunk is verified, and the table's applied index must match the file name.

use std::fmt;
use std::path::Path;

use lockstep_cli::exit;
use lockstep_core::table::{Limits, SnapshotError, Table, TableLoader};
use lockstep_inspect::text::shell_word;
use lockstep_wal::disk::{FileName, StorageRead};
use lockstep_wal::layout::SNAPSHOT_STRIDE_BYTES;
use lockstep_wal::{SnapshotFileError, SnapshotInspection, inspect_snapshot};
use lockstep_wire::{CellId, DecodeError, LogIndex};
use serde_json::{Value, json};

use crate::backup::file::BackupFile;
use crate::backup::format::BackupError;
use crate::backup::open_patient_store;
use crate::backup::transfer::Download;
use crate::backup::url::ObjectUrl;
use crate::command::failure::Failure;

/// An error loading a snapshot.
#[derive(Clone, Copy, Debug)]
pub(crate) enum LoadError {
    /// The file is missing, unreadable or corrupt.
    File(SnapshotFileError),
    /// The file is intact but does not decode to a valid table. `offset` is the start of the offending chunk.
    State { file: FileName, offset: u64, error: SnapshotError },
}

impl fmt::Display for LoadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            LoadError::File(error) => error.fmt(f),
            LoadError::State { file, offset, error } => {
                write!(f, "{file}, chunk at offset {offset}: {error}")
            }
        }
    }
}

impl LoadError {
    /// Distinguishes corrupt data from unreadable or unsupported data.
    pub(crate) fn exit_code(&self) -> u8 {
        match self {
            LoadError::File(
                SnapshotFileError::Damaged { .. }
                | SnapshotFileError::Truncated { .. }
                | SnapshotFileError::Foreign { .. },
            ) => exit::CORRUPT,
            LoadError::File(SnapshotFileError::Missing { .. } | SnapshotFileError::Disk { .. }) => {
                exit::FAILED
            }
            LoadError::State { error, .. } => match error {
                SnapshotError::Decode(DecodeError::UnknownLevel(_)) | SnapshotError::LimitsMismatch => {
                    exit::FAILED
                }
                SnapshotError::Decode(_)
                | SnapshotError::Inconsistent(_)
                | SnapshotError::Trailing
                | SnapshotError::Incomplete
                | SnapshotError::DigestMismatch { .. } => exit::CORRUPT,
            },
        }
    }

    fn file_and_offset(&self) -> (Option<FileName>, Option<u64>) {
        match *self {
            LoadError::File(SnapshotFileError::Damaged { file, offset }) => (Some(file), Some(offset)),
            LoadError::File(SnapshotFileError::Truncated { file, bytes }) => (Some(file), Some(bytes)),
            LoadError::File(
                SnapshotFileError::Foreign { file, .. } | SnapshotFileError::Missing { file },
            ) => (Some(file), None),
            LoadError::File(SnapshotFileError::Disk { file, .. }) => (file, None),
            LoadError::State { file, offset, .. } => (Some(file), Some(offset)),
        }
    }

    /// Formats the error for the backup at `path`. Offsets are relative to the cell's section.
    pub(crate) fn backup_message(&self, path: &Path) -> String {
        let text = self.to_string();
        let path = path.display().to_string();
        match self.file_and_offset().0 {
            Some(file) => text.replacen(&file.to_string(), &format!("{path}{}", cell_suffix(file)), 1),
            None => format!("{path}: {text}"),
        }
    }

    /// The JSON form of [`LoadError::backup_message`].
    pub(super) fn backup_json(&self, path: &Path) -> Value {
        let mut json = self.json();
        json["error"] = json!(self.backup_message(path));
        json["file"] = json!(path.display().to_string());
        json
    }

    pub(super) fn json(&self) -> Value {
        let (file, offset) = self.file_and_offset();
        json!({
            "error": self.to_string(),
            "file": file.map(|file| file.to_string()),
            "offset": offset.map(|offset| offset.to_string()),
        })
    }
}

/// Reads a snapshot into a table.
pub(crate) fn load(
    storage: &mut dyn StorageRead,
    cell: CellId,
    index: LogIndex,
) -> Result<(SnapshotInspection, Table), LoadError> {
    let file = FileName::Snapshot { cell, index };
    // All nodes use the default limits.
    let mut loader = TableLoader::new(Limits::default());
    let mut chunks = 0_u64;
    let mut failed = None;
    let visited = inspect_snapshot(storage, cell, index, &mut |bytes| {
        if let Err(error) = loader.push(bytes) {
            failed.get_or_insert((chunks, error));
        }
        chunks += 1;
    });
    let inspection = visited.map_err(LoadError::File)?;
    let state =
        |(chunk, error)| LoadError::State { file, offset: chunk * SNAPSHOT_STRIDE_BYTES as u64, error };
    if let Some(failed) = failed {
        return Err(state(failed));
    }
    let table = loader.finish().map_err(|error| state((chunks - 1, error)))?;
    if table.applied() != index {
        return Err(state((0, SnapshotError::Inconsistent("applied"))));
    }
    Ok((inspection, table))
}

/// Names the backup section that corresponds to a snapshot file.
fn cell_suffix(file: FileName) -> String {
    match file {
        FileName::Snapshot { cell, .. } => format!(" (cell {cell})"),
        FileName::Superblock
        | FileName::SuperblockStaging
        | FileName::FormatMarker
        | FileName::Segment { .. }
        | FileName::Staging { .. }
        | FileName::SnapshotStaging { .. } => String::new(),
    }
}

/// Opens a backup (a file, `-` for stdin, or an `s3://` URL).
pub(in crate::command) fn open_backup(path: &Path) -> Result<BackupFile, Failure> {
    let opened = match ObjectUrl::from_path(path).map_err(Failure::usage)? {
        Some(url) if url.is_prefix() => {
            let advice =
                format!("choose a backup from `lockstep snapshot list {}`", shell_word(&url.to_string()));
            return Err(Failure::usage(format!("{url} is a prefix; {advice}")));
        }
        Some(url) => BackupFile::from_reader(&mut Download::open(open_patient_store(&url)?, &url)?),
        None => BackupFile::open(path),
    };
    opened.map_err(|error| {
        let exit_code = match error {
            BackupError::NotABackup
            | BackupError::CorruptHeader
            | BackupError::CorruptRecord { .. }
            | BackupError::Truncated
            | BackupError::TrailingData { .. } => exit::CORRUPT,
            BackupError::Unreadable(_)
            | BackupError::NotARegularFile
            | BackupError::UnsupportedVersion(_) => exit::FAILED,
        };
        Failure { message: format!("{}: {error}", path.display()), code: exit_code }
    })
}

#[cfg(test)]
mod tests {
    use lockstep_wal::disk::DiskError;

    use super::*;

    #[test]
    fn backup_errors_name_the_file_once() {
        let file = FileName::Snapshot { cell: CellId(0), index: LogIndex(80) };
        let corrupt = LoadError::File(SnapshotFileError::Damaged { file, offset: 0 });
        assert_eq!(corrupt.backup_message(Path::new("/b/x")), "/b/x (cell 0) is damaged at offset 0");
        let state = LoadError::State { file, offset: 9, error: SnapshotError::Trailing }
            .backup_message(Path::new("/b/x"));
        assert!(state.starts_with("/b/x (cell 0), chunk at offset 9: "), "{state}");
        let json = corrupt.backup_json(Path::new("/b/x"));
        let expected =
            json!({ "error": "/b/x (cell 0) is damaged at offset 0", "file": "/b/x", "offset": "0" });
        assert_eq!(json, expected);
        let disk = LoadError::File(SnapshotFileError::Disk { file: None, error: DiskError::NotFound });
        assert!(disk.backup_message(Path::new("/b/x")).starts_with("/b/x: "), "{disk}");
    }
}
