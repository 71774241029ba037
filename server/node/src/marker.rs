//! Marks a data directory until every cell is restored. The other cells would otherwise bootstrap with lower
//! fences.
//!
//! The marker is an empty file, which `restore` writes before the superblock.

use std::fs::File;
use std::io;
use std::path::Path;

pub(crate) const RESTORING_FILE: &str = "restoring";

/// Returns whether a restore is running or was interrupted.
pub fn is_marked(data: &Path) -> bool {
    data.join(RESTORING_FILE).exists()
}

/// Durably removes the marker.
pub(crate) fn unmark(data: &Path) -> io::Result<()> {
    std::fs::remove_file(data.join(RESTORING_FILE))?;
    File::open(data)?.sync_all()
}
