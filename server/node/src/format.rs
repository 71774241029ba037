//! Formats a node's data directory.
//!
//! A directory that is already formatted or contains unrelated files is never modified.

use std::fmt;
use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

use lockstep_io::probe;
use lockstep_io::storage::DataDirectory;
use lockstep_wal::disk::{DiskError, FileName, Storage as _, StorageRead as _};
use lockstep_wal::layout::SPARE_SEGMENTS;
use lockstep_wal::{RECOMMENDED_SEGMENTS, RecoveryError, Superblock};
use lockstep_wire::{CellSet, ClusterId, Incarnation, NodeId};

use crate::cpus::ShardCpus;
use crate::directory::{LockedDirectory, low_space_warning};
use crate::error::NodeError;
use crate::marker::RESTORING_FILE;
use crate::old_data;
use crate::random::fill_random;
use crate::shard_count::ShardCount;

/// Default number of cells. The count cannot change later and idle cells are cheap. Eight is enough to spread
/// leaders across the nodes.
pub const DEFAULT_CELLS: u16 = 8;

/// Default WAL segment size, unless the volume is small.
pub(crate) const DEFAULT_SEGMENT_BYTES: u64 = 64 * MIB;
/// The file in which a node records that it joined an existing cluster.
pub const JOIN_FILE: &str = "join.toml";
/// The files that may precede the superblock.
const EXTRA_FILES: [&str; 2] = [JOIN_FILE, RESTORING_FILE];

const MIB: u64 = 1 << 20;

/// Parameters that are fixed at format time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FormatOptions {
    /// Cluster id, generated when the first node is formatted.
    pub cluster: ClusterId,
    /// Node id.
    pub node: NodeId,
    /// Number of cells. Must match on all nodes and cannot change.
    pub cells: u16,
    /// The cells that the node will host. Only a node with all of them can be an initial member.
    pub hosted: CellSet,
    /// The parameters that may differ between nodes.
    pub sizing: Sizing,
}

/// How to size a data directory. Missing values are chosen to fit the host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sizing {
    /// Number of shards, each with its own WAL and thread. At most one per cell.
    pub shards: Option<u16>,
    /// WAL segment size in bytes.
    pub segment_bytes: Option<u64>,
    /// The CPUs that the shards will be pinned to, if known.
    pub cpus: Option<ShardCpus>,
}

/// The choices made while formatting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Formatted {
    /// The shard count.
    pub shards: ShardCount,
    /// WAL segment size in bytes.
    pub segment_bytes: u64,
    /// A warning if disk space is low.
    pub warning: Option<String>,
}

impl fmt::Display for Formatted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "using {} MiB WAL segments and {}", self.segment_bytes / MIB, self.shards)
    }
}

/// Generates a random cluster id.
pub(crate) fn random_cluster() -> Result<ClusterId, NodeError> {
    let mut bytes = [0; 16];
    fill_random(&mut bytes)?;
    Ok(ClusterId(bytes))
}

/// Formats the directory with a new incarnation, creating it if needed. First stores `files`, given as names
/// and texts.
///
/// # Errors
///
/// Fails if the options are invalid, the directory is already formatted or contains other files, or a
/// system call fails.
pub fn format(path: &Path, format: &FormatOptions, files: &[(&str, &str)]) -> Result<Formatted, NodeError> {
    format_and_lock(path, format, files).map(|(_, formatted)| formatted)
}

/// Like [`format`], but keeps the directory locked.
pub(crate) fn format_and_lock(
    path: &Path,
    format: &FormatOptions,
    files: &[(&str, &str)],
) -> Result<(LockedDirectory, Formatted), NodeError> {
    let data_error = |reason: String| NodeError::Data { path: path.to_owned(), reason };
    let hosted = format.hosted.count();
    let shards = ShardCount::choose(path, hosted, &format.sizing);
    if shards.count > hosted {
        return Err(data_error(format!(
            "cannot format {} shards, because each needs a cell; lower the shard count to {} or omit it",
            shards.count, hosted
        )));
    }
    let fitting = || choose_segment_bytes(path, shards.count, DEFAULT_SEGMENT_BYTES);
    let segment_bytes = format.sizing.segment_bytes.unwrap_or_else(fitting);
    let mut incarnation = [0; 16];
    fill_random(&mut incarnation)?;
    let superblock = Superblock {
        cluster: format.cluster,
        node: format.node,
        incarnation: Incarnation(incarnation),
        shards: shards.count,
        cells: format.cells,
        hosted: format.hosted,
        segment_bytes,
    };
    if let Some(reason) = superblock.validation_error() {
        return Err(data_error(reason.to_owned()));
    }
    check_foreign_files(path)?;
    let mut directory = DataDirectory::create(path).map_err(|error| data_error(error.to_string()))?;
    match probe::direct_io(path) {
        Ok(_) | Err(probe::ProbeError::NoDirectIo { .. }) => {}
        Err(error) => return Err(error.into()),
    }
    directory.lock().map_err(|error| data_error(error.to_string()))?;
    // If the directory is formatted, the next step reports that.
    if is_empty(path)? {
        for name in EXTRA_FILES {
            let text = files.iter().find(|(other, _)| *other == name).map(|(_, text)| *text);
            store_file(&path.join(name), text)
                .map_err(|error| data_error(format!("cannot write {name}: {error}")))?;
        }
    }
    lockstep_wal::format(&mut directory, &superblock).map_err(|error| {
        let shortage = match error {
            RecoveryError::Disk { error: DiskError::NoSpace, .. } => {
                space_error(path, shards.count, segment_bytes)
            }
            _ => None,
        };
        data_error(shortage.unwrap_or_else(|| error.to_string()))
    })?;
    let warning = low_space_warning(&mut directory, &superblock);
    Ok((LockedDirectory { directory, superblock }, Formatted { shards, segment_bytes, warning }))
}

/// Returns whether the data directory is missing or empty, or was only partly formatted.
///
/// # Errors
///
/// Fails if the directory is inaccessible or half moved, or is unformatted and contains unrelated files.
pub fn is_empty(data: &Path) -> Result<bool, NodeError> {
    let data_error = |reason: String| NodeError::Data { path: data.to_owned(), reason };
    let mut directory = match DataDirectory::open(data) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(true),
        result => result.map_err(|error| data_error(error.to_string()))?,
    };
    if old_data::is_half_moved(data).map_err(|error| data_error(error.to_string()))? {
        let reason = "a restore was interrupted while it moved the old data; \
            run `lockstep restore` again on this host";
        return Err(NodeError::Unusable { path: data.to_owned(), reason: reason.to_owned() });
    }
    let files = directory.list().map_err(|error| data_error(error.to_string()))?;
    let has = |name| files.iter().any(|(file, _)| *file == name);
    let is_empty = files.is_empty() || (has(FileName::FormatMarker) && !has(FileName::Superblock));
    if is_empty {
        check_foreign_files(data)?;
    }
    Ok(is_empty)
}

/// Writes the file, or removes one that an interrupted format left. Formatting then syncs the directory.
fn store_file(path: &Path, text: Option<&str>) -> io::Result<()> {
    match text {
        Some(text) => {
            File::create(path).and_then(|mut file| file.write_all(text.as_bytes()).and(file.sync_all()))
        }
        None if path.exists() => std::fs::remove_file(path),
        None => Ok(()),
    }
}

fn check_foreign_files(path: &Path) -> Result<(), NodeError> {
    let reason = match foreign_file(path) {
        Ok(None) => return Ok(()),
        Ok(Some(name)) => {
            format!("directory contains unrelated files, such as {name}; use an empty or new directory")
        }
        Err(error) => error.to_string(),
    };
    Err(NodeError::Data { path: path.to_owned(), reason })
}

/// Chooses a segment size in bytes for `logs` WALs on the volume of `path`, which need not exist yet. Halves
/// `bytes_max` until the recommended number of segments fits, down to 1 MiB.
pub(crate) fn choose_segment_bytes(path: &Path, logs: u16, bytes_max: u64) -> u64 {
    free_bytes(path).map_or(bytes_max, |free| fitting_segment_bytes(free, logs).min(bytes_max))
}

fn fitting_segment_bytes(free_bytes: u64, logs: u16) -> u64 {
    1 << (free_bytes / u64::from(logs.max(1)) / RECOMMENDED_SEGMENTS).max(MIB).ilog2()
}

/// Describes the shortage if the initial segments of `logs` WALs do not fit on the volume of `path`.
pub(crate) fn space_error(path: &Path, logs: u16, segment_bytes: u64) -> Option<String> {
    let free = free_bytes(path)?;
    let segments = u64::from(logs) * (1 + SPARE_SEGMENTS as u64);
    let needed = segments * segment_bytes;
    let remedy =
        if free >= segments * MIB { "lower or omit the segment size" } else { "use a larger volume" };
    (free < needed).then(|| {
        format!(
            "not enough disk space: {} MiB free, at least {} MiB required; free some space, or {remedy}",
            free / MIB,
            needed.div_ceil(MIB)
        )
    })
}

/// Returns the free space at the nearest existing ancestor of `path`.
pub(crate) fn free_bytes(path: &Path) -> Option<u64> {
    let volume =
        std::path::absolute(path).ok()?.ancestors().find_map(|path| rustix::fs::statvfs(path).ok())?;
    Some(volume.f_bavail.saturating_mul(volume.f_frsize))
}

/// Whether a directory counts as empty despite this entry.
pub(crate) fn is_ignored(name: &str) -> bool {
    name == "lost+found" || name.starts_with(probe::SCRATCH_PREFIX) || name.starts_with(old_data::PREFIX)
}

/// Returns the name of a file that Lockstep did not create and does not ignore.
fn foreign_file(path: &Path) -> io::Result<Option<String>> {
    let entries = match std::fs::read_dir(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        entries => entries?,
    };
    for entry in entries {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if !is_ignored(&name) && !EXTRA_FILES.contains(&&*name) && FileName::parse(&name).is_none() {
            return Ok(Some(name));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn foreign_files_are_detected() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        assert_eq!(foreign_file(&path.join("absent")).unwrap(), None);
        std::fs::create_dir(path.join("lost+found")).unwrap();
        std::fs::write(path.join(FileName::FormatMarker.to_string()), "").unwrap();
        assert_eq!(foreign_file(path).unwrap(), None, "formatting may have been interrupted");
        std::fs::write(path.join("photo.jpeg"), "").unwrap();
        assert_eq!(foreign_file(path).unwrap().as_deref(), Some("photo.jpeg"));
    }

    #[test]
    fn segment_size_is_the_largest_that_fits() {
        for (free, logs) in [(200 * MIB, 1), (200 * MIB, 2), (5_000 * MIB, 7)] {
            let recommended = fitting_segment_bytes(free, logs) * u64::from(logs) * RECOMMENDED_SEGMENTS;
            assert!(recommended <= free && free < 2 * recommended, "{recommended} of {free}");
        }
        assert_eq!(fitting_segment_bytes(0, 1), MIB);
        assert!(free_bytes(Path::new("not/created/yet")).is_some());
    }

    #[test]
    fn only_a_directory_that_never_held_data_is_empty() {
        let check = |files: &[String]| {
            let directory = tempfile::tempdir().unwrap();
            files.iter().for_each(|file| std::fs::write(directory.path().join(file), "").unwrap());
            is_empty(directory.path()).ok()
        };
        let [marker, staging, superblock] =
            [FileName::FormatMarker, FileName::SuperblockStaging, FileName::Superblock]
                .map(|it| it.to_string());
        assert_eq!(check(&[]), Some(true));
        assert_eq!(check(&[".probe-7".to_owned(), ".probe-latency-7-0".to_owned()]), Some(true));
        assert_eq!(check(&[JOIN_FILE.to_owned(), marker.clone(), staging.clone()]), Some(true));
        assert_eq!(check(&[marker, superblock]), Some(false));
        assert_eq!(check(&[staging]), Some(false));
        assert_eq!(check(&["photo.jpeg".to_owned()]), None);
    }
}
