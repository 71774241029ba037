//! Moves a survivor's data into the subdirectory `before-epoch-N`, because the data directory itself may be a
//! mount point.
//!
//! Until it has every file, the subdirectory's name ends with `.partial`, and no node starts. The caller must
//! hold the data directory's lock during a move.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use lockstep_wal::disk::FileName;
use lockstep_wire::Epoch;

use crate::format::is_ignored;

/// A data directory counts as empty despite entries with this prefix, which operators may use too.
pub(crate) const PREFIX: &str = "before-";
const EPOCH_PREFIX: &str = "before-epoch-";
const PARTIAL: &str = "partial";

/// Returns where the restore with `epoch` keeps the old data.
pub fn path(data: &Path, epoch: Epoch) -> PathBuf {
    data.join(format!("{EPOCH_PREFIX}{epoch}"))
}

/// Returns the epoch of the latest restore whose old data is still in its subdirectory.
///
/// # Errors
/// Fails if the directory cannot be listed.
pub fn latest(data: &Path) -> io::Result<Option<Epoch>> {
    let has_data = |epoch: &Epoch| path(data, *epoch).join(FileName::Superblock.to_string()).exists();
    Ok(epochs(data, "")?.into_iter().filter(has_data).max())
}

/// Returns the subdirectories into which an operator has moved a node's data.
pub fn moved_by_hand(data: &Path) -> Vec<PathBuf> {
    let names =
        data.read_dir().into_iter().flatten().filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    let paths =
        names.filter(|it| it.starts_with(PREFIX) && !it.starts_with(EPOCH_PREFIX)).map(|it| data.join(it));
    paths.filter(|path| path.join(FileName::Superblock.to_string()).exists()).collect()
}

/// Durably moves the directory's contents to [`path`].
///
/// # Errors
/// Fails on an I/O error. [`finish_move`] continues after it.
pub fn move_aside(data: &Path, epoch: Epoch) -> io::Result<()> {
    fs::DirBuilder::new().mode(0o700).create(path(data, epoch).with_extension(PARTIAL))?;
    finish_move(data)
}

/// Completes an interrupted move, if there is one.
///
/// # Errors
/// Fails on an I/O error.
pub fn finish_move(data: &Path) -> io::Result<()> {
    let Some(epoch) = epochs(data, PARTIAL)?.pop() else { return Ok(()) };
    let partial = path(data, epoch).with_extension(PARTIAL);
    File::open(data)?.sync_all()?;
    let mut names = data.read_dir()?.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>()?;
    names.retain(|name| !is_ignored(&name.to_string_lossy()));
    // Without the superblock, no program takes the remaining files for a complete directory.
    names.sort_by_key(|name| name.to_str().and_then(FileName::parse) != Some(FileName::Superblock));
    for name in names {
        fs::rename(data.join(&name), partial.join(&name))?;
    }
    File::open(&partial)?.sync_all()?;
    File::open(data)?.sync_all()?;
    fs::rename(&partial, path(data, epoch))?;
    File::open(data)?.sync_all()
}

pub(crate) fn is_half_moved(data: &Path) -> io::Result<bool> {
    Ok(!epochs(data, PARTIAL)?.is_empty())
}

/// Lists the subdirectories that have this extension.
fn epochs(data: &Path, extension: &str) -> io::Result<Vec<Epoch>> {
    let mut epochs = Vec::new();
    for entry in data.read_dir()? {
        let path = entry?.path();
        let epoch = path.file_stem().and_then(|name| name.to_str()?.strip_prefix(EPOCH_PREFIX)?.parse().ok());
        epochs.extend(epoch.filter(|_| path.extension().unwrap_or_default() == extension).map(Epoch));
    }
    Ok(epochs)
}
