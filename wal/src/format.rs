//! Formats a data directory.
//!
//! The superblock is written last, after each shard's first segment, so a formatted directory always has its
//! segments. An interrupted format can be retried. A directory that contains a log is never formatted.

use crate::disk::{DiskError, FileName, SegmentSequence, ShardId, Storage};
use crate::error::RecoveryError;
use crate::layout::{BLOCK_BYTES, SPARE_SEGMENTS, ZERO_CHUNK_BYTES};
use crate::superblock::{SegmentHeader, Superblock};

/// Formats an empty directory, or one left by an interrupted format.
///
/// # Errors
///
/// Fails if `superblock` is invalid, if the directory is locked or already contains Lockstep files, or if the
/// disk is full or fails.
pub fn format(storage: &mut dyn Storage, superblock: &Superblock) -> Result<(), RecoveryError> {
    if let Some(reason) = superblock.validation_error() {
        return Err(RecoveryError::BadGeometry { reason });
    }
    storage.lock().map_err(RecoveryError::disk(None))?;
    clear(storage)?;
    // Require space for the spare segments too, or the node would be low on space from its first start.
    let needed = u64::from(superblock.shards) * superblock.segment_bytes * (1 + SPARE_SEGMENTS as u64);
    if storage.free_bytes().map_err(RecoveryError::disk(None))? < needed {
        return Err(RecoveryError::Disk { file: None, error: DiskError::NoSpace });
    }
    for shard in 0..superblock.shards {
        create_first_segment(storage, superblock, ShardId(shard))?;
    }
    storage.sync_directory().map_err(RecoveryError::disk(None))?;
    let staging = FileName::SuperblockStaging;
    storage.create(staging).map_err(RecoveryError::disk(Some(staging)))?;
    storage.write_durable(staging, 0, &superblock.encode()).map_err(RecoveryError::disk(Some(staging)))?;
    storage.rename(staging, FileName::Superblock).map_err(RecoveryError::disk(Some(FileName::Superblock)))?;
    storage.sync_directory().map_err(RecoveryError::disk(None))?;
    storage.remove(FileName::FormatMarker).map_err(RecoveryError::disk(Some(FileName::FormatMarker)))?;
    storage.sync_directory().map_err(RecoveryError::disk(None))
}

/// Creates the format marker and removes files left by an interrupted format.
fn clear(storage: &mut dyn Storage) -> Result<(), RecoveryError> {
    let files = storage.list().map_err(RecoveryError::disk(None))?;
    let is_interrupted = files.iter().any(|(file, _)| *file == FileName::FormatMarker);
    for &(file, _) in &files {
        match file {
            FileName::FormatMarker => {}
            FileName::Superblock => return Err(RecoveryError::AlreadyFormatted { file }),
            FileName::Segment { .. }
            | FileName::Staging { .. }
            | FileName::Snapshot { .. }
            | FileName::SnapshotStaging { .. }
            | FileName::SuperblockStaging
                if !is_interrupted =>
            {
                return Err(RecoveryError::AlreadyFormatted { file });
            }
            FileName::Segment { .. }
            | FileName::Staging { .. }
            | FileName::Snapshot { .. }
            | FileName::SnapshotStaging { .. }
            | FileName::SuperblockStaging => {}
        }
    }
    if !is_interrupted {
        storage.create(FileName::FormatMarker).map_err(RecoveryError::disk(Some(FileName::FormatMarker)))?;
    }
    for (file, _) in files {
        if file != FileName::FormatMarker {
            storage.remove(file).map_err(RecoveryError::disk(Some(file)))?;
        }
    }
    storage.sync_directory().map_err(RecoveryError::disk(None))
}

fn create_first_segment(
    storage: &mut dyn Storage,
    superblock: &Superblock,
    shard: ShardId,
) -> Result<(), RecoveryError> {
    let sequence = SegmentSequence(1);
    let file = FileName::Segment { shard, sequence };
    storage.create(file).map_err(RecoveryError::disk(Some(file)))?;
    let zeros = vec![0; ZERO_CHUNK_BYTES];
    let mut offset = 0;
    while offset < superblock.segment_bytes {
        let left = superblock.segment_bytes - offset;
        let len = usize::try_from(left).map_or(zeros.len(), |left| left.min(zeros.len()));
        storage.write_durable(file, offset, &zeros[..len]).map_err(RecoveryError::disk(Some(file)))?;
        offset += len as u64;
    }
    let mut block = [0; BLOCK_BYTES];
    SegmentHeader::new(superblock, shard, sequence).encode(&mut block);
    storage.write_durable(file, 0, &block).map_err(RecoveryError::disk(Some(file)))
}
