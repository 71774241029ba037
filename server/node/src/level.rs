//! This binary's feature levels, and the check that it may use a data directory (`docs/design/upgrades.md`).
//!
//! The check reads the whole WAL, which would double the time of every restart. So a version first leaves an
//! empty file `supports-level-N` with its newest level, and the check runs only if such a file names a level
//! that this binary lacks: that is, after a downgrade.

use std::fs::File;
use std::io;
use std::path::Path;

use lockstep_wire::{FeatureLevel, Levels};

const MARKER_PREFIX: &str = "supports-level-";

/// Returns the levels that this process supports. Only a build with debug assertions reads
/// `LOCKSTEP_TEST_LEVEL`.
pub(crate) fn supported() -> Levels {
    let is_test =
        cfg!(debug_assertions) && std::env::var_os("LOCKSTEP_TEST_LEVEL").is_some_and(|it| it == "1");
    if is_test { Levels::WITH_TEST } else { Levels::RELEASED }
}

/// Returns whether a newer version has used the directory.
pub(crate) fn was_used_by_newer(data: &Path) -> io::Result<bool> {
    let max = supported().max;
    for entry in data.read_dir()? {
        let name = entry?.file_name();
        let level = name.to_str().and_then(|name| name.strip_prefix(MARKER_PREFIX)?.parse().ok());
        if level.is_some_and(|level| FeatureLevel(level) > max) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Durably records that this version uses the directory. Call it before writing any entry or snapshot.
pub(crate) fn mark_used(data: &Path) -> io::Result<()> {
    let max = supported().max;
    // No version is older.
    if max == FeatureLevel::FIRST {
        return Ok(());
    }
    File::create(data.join(format!("{MARKER_PREFIX}{max}")))?.sync_all()?;
    File::open(data)?.sync_all()
}

/// Durably removes the records of all versions, from a directory that no longer has data.
pub(crate) fn unmark(data: &Path) -> io::Result<()> {
    for entry in data.read_dir()? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(MARKER_PREFIX) {
            std::fs::remove_file(entry.path())?;
        }
    }
    File::open(data)?.sync_all()
}
