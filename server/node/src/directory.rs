//! Opens and locks a data directory. A node runs only on one that was formatted for it.

use std::path::Path;

use lockstep_io::storage::DataDirectory;
use lockstep_shard::find_unsupported_level;
use lockstep_wal::disk::{DiskError, FileName, Storage as _, StorageRead as _};
use lockstep_wal::layout::BLOCK_BYTES;
use lockstep_wal::{RECOMMENDED_SEGMENTS, RecoveryError, Superblock};
use lockstep_wire::{NodeId, Placement};

use crate::error::NodeError;
use crate::level;

/// A data directory that this process has locked exclusively.
#[derive(Debug)]
pub struct LockedDirectory {
    pub(crate) directory: DataDirectory,
    pub(crate) superblock: Superblock,
}

impl LockedDirectory {
    /// The cells and shards that the directory was formatted with.
    pub fn placement(&self) -> Placement {
        self.superblock.placement()
    }

    /// The number of cells in the cluster.
    pub fn cells(&self) -> u16 {
        self.superblock.cells
    }

    /// The cluster that the directory belongs to.
    pub fn cluster(&self) -> lockstep_wire::ClusterId {
        self.superblock.cluster
    }

    /// Opens and locks the data directory of `node`.
    ///
    /// # Errors
    ///
    /// Fails if the directory is missing, unformatted, corrupt or in use, belongs to another node, or needs
    /// a newer version.
    pub fn open(data: &Path, node: NodeId) -> Result<LockedDirectory, NodeError> {
        let data_error = |reason: String| NodeError::Data { path: data.to_owned(), reason };
        let mut directory = DataDirectory::open(data).map_err(|error| data_error(error.to_string()))?;
        let unusable = |reason: String| NodeError::Unusable { path: data.to_owned(), reason };
        let classify = |error: RecoveryError| match error {
            RecoveryError::Disk { error: DiskError::Locked, .. } => NodeError::Locked(data.to_owned()),
            // Possibly transient: the disk may be mounted or recover.
            RecoveryError::NotFormatted | RecoveryError::Disk { .. } => data_error(error.to_string()),
            _ => unusable(error.to_string()),
        };
        let superblock = lockstep_wal::lock_directory(&mut directory).map_err(classify)?;
        check_owner(data, &superblock, node)?;
        if level::was_used_by_newer(data).map_err(|error| data_error(error.to_string()))?
            && let Some(unsupported) =
                find_unsupported_level(&mut directory, &superblock, level::supported()).map_err(classify)?
        {
            return Err(unusable(unsupported.to_string()));
        }
        let corrupt = Superblock::damaged_copy(&mut directory).map_err(classify)?;
        if let Some(copy) = corrupt {
            let file = data.join(FileName::Superblock.to_string());
            tracing::warn!("{}", corrupt_superblock_warning(&file, copy));
        }
        if let Some(warning) = low_space_warning(&mut directory, &superblock) {
            tracing::warn!("{warning}");
        }
        Ok(LockedDirectory { directory, superblock })
    }
}

/// Checks that a directory was formatted for `node`.
///
/// # Errors
///
/// Fails if it belongs to another node.
pub fn check_owner(data: &Path, superblock: &Superblock, node: NodeId) -> Result<(), NodeError> {
    if superblock.node == node {
        return Ok(());
    }
    let reason = format!(
        "directory belongs to node {}, but the configuration specifies node {node}; check `data`, the \
         name, and the order of `cluster.members`",
        superblock.node
    );
    Err(NodeError::Unusable { path: data.to_owned(), reason })
}

/// Returns a warning if the file system is smaller than recommended for the WAL.
pub(crate) fn low_space_warning(directory: &mut DataDirectory, superblock: &Superblock) -> Option<String> {
    let used: u64 = directory.list().ok()?.iter().map(|(_, bytes)| bytes).sum();
    let capacity = used + directory.free_bytes().ok()?;
    let recommended = u64::from(superblock.shards) * superblock.segment_bytes * RECOMMENDED_SEGMENTS;
    (capacity < recommended).then(|| {
        format!(
            "{}: low disk space: {} MiB available, {} MiB recommended. Frequent snapshots will reduce \
             performance, and a large lock table may not fit",
            directory.path().display(),
            capacity >> 20,
            recommended >> 20
        )
    })
}

/// Builds the warning and repair instructions for a superblock with one corrupt copy.
fn corrupt_superblock_warning(file: &Path, copy: usize) -> String {
    let file = file.display();
    let good = 1 - copy;
    format!(
        "{file}: superblock copy at offset {} is corrupt; using the other copy. Check the disk, stop \
         this node, then repair it with: dd if={file} of={file} bs={BLOCK_BYTES} count=1 skip={good} \
         seek={copy} conv=notrunc,fsync",
        copy * BLOCK_BYTES
    )
}
