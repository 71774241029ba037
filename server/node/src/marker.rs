//! Marks a data directory whose cells must not bootstrap unchecked.
//!
//! `format` and `restore` leave an empty marker file before they write the superblock. A directory without a
//! marker has been in use, was provisioned by an administrator, or is completely restored.

use std::fs::File;
use std::io;
use std::path::Path;

/// Marks a directory that was formatted by hand, until its first start.
pub const UNUSED_FILE: &str = "unused";
/// Marks a directory until every cell is restored.
pub const RESTORING_FILE: &str = "restoring";

/// Returns whether the directory has a marker.
pub fn is_marked(data: &Path) -> bool {
    [UNUSED_FILE, RESTORING_FILE].iter().any(|name| data.join(name).exists())
}

/// Durably marks the directory as being restored.
pub(crate) fn mark_restoring(data: &Path) -> io::Result<()> {
    File::create(data.join(RESTORING_FILE))?;
    File::open(data)?.sync_all()
}

/// Durably removes the markers.
pub(crate) fn unmark(data: &Path) -> io::Result<()> {
    for path in [UNUSED_FILE, RESTORING_FILE].map(|name| data.join(name)) {
        if path.exists() {
            std::fs::remove_file(path)?;
            File::open(data)?.sync_all()?;
        }
    }
    Ok(())
}
