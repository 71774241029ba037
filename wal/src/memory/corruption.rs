//! Bit rot injection.
//!
//! [`MemoryDisk::corrupt_log`] targets any batch or header of a log, and [`MemoryDisk::corrupt_snapshot`]
//! targets snapshot files.

use lockstep_wire::rng::Rng;

use super::MemoryDisk;
use crate::batch::Batch;
use crate::catalog::Position;
use crate::disk::{FileName, SegmentSequence, ShardId};
use crate::layout::{BATCH_BYTES_MAX, BLOCK_BYTES, SNAPSHOT_STRIDE_BYTES, SUPERBLOCK_COPIES};

/// Number of recent batches to favour, because followers are likely to need them.
const RECENT_BATCHES: usize = 16;

/// The location of a flipped bit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Corruption {
    /// The corrupted file.
    pub file: FileName,
    /// Offset of the corrupted byte.
    pub offset: u64,
    /// Start offset of the affected batch or snapshot chunk. `None` for a segment header or superblock copy.
    pub extent: Option<u64>,
}

/// A written byte range of a file.
#[derive(Clone, Copy, Debug)]
struct Extent {
    file: FileName,
    offset: u64,
    bytes: u64,
}

impl MemoryDisk {
    /// Flips one bit in a shard's log: 80% of the time in a batch, and otherwise in a segment header or
    /// superblock copy. The batch is equally often the last one, a recent one, or any. Returns `None` if
    /// there is no candidate.
    pub fn corrupt_log(&mut self, shard: ShardId, rng: &mut Rng) -> Option<Corruption> {
        let batches = self.batches(shard);
        let candidates = match rng.below(3) {
            0 => 1,
            1 => RECENT_BATCHES,
            _ => batches.len(),
        };
        let is_batch = rng.below(5) > 0;
        let blocks;
        let extents = if is_batch {
            &batches[batches.len().saturating_sub(candidates)..]
        } else {
            blocks = self.header_blocks(shard);
            blocks.as_slice()
        };
        let at = usize::try_from(rng.below((extents.len() as u64).max(1))).ok()?;
        let extent = extents.get(at)?;
        if is_batch {
            // After a kill, the last batch may not be durable yet, and a power loss would undo the flip.
            let bytes = usize::try_from(extent.bytes).ok()?;
            self.inode(extent.file).ok()?.make_durable(extent.offset, bytes);
        }
        let offset = extent.offset + rng.below(extent.bytes);
        self.corrupt(extent.file, offset, 1 << rng.below(8));
        Some(Corruption { file: extent.file, offset, extent: is_batch.then_some(extent.offset) })
    }

    /// Flips one bit in a complete snapshot file, whether or not it is retained. Returns `None` if there is
    /// none.
    pub fn corrupt_snapshot(&mut self, rng: &mut Rng) -> Option<Corruption> {
        let chunks = self.chunks();
        let at = usize::try_from(rng.below((chunks.len() as u64).max(1))).ok()?;
        let chunk = chunks.get(at)?;
        let offset = chunk.offset + rng.below(chunk.bytes);
        self.corrupt(chunk.file, offset, 1 << rng.below(8));
        Some(Corruption { file: chunk.file, offset, extent: Some(chunk.offset) })
    }

    /// The chunks of all complete snapshot files.
    fn chunks(&mut self) -> Vec<Extent> {
        let is_snapshot = |file: &FileName| matches!(file, FileName::Snapshot { .. });
        let files: Vec<FileName> = self.names.keys().copied().filter(is_snapshot).collect();
        let mut extents = Vec::new();
        for file in files {
            let Ok(inode) = self.inode(file) else { continue };
            let chunks = (0..inode.bytes).step_by(SNAPSHOT_STRIDE_BYTES);
            extents.extend(chunks.map(|offset| {
                let bytes = (inode.bytes - offset).min(SNAPSHOT_STRIDE_BYTES as u64);
                Extent { file, offset, bytes }
            }));
        }
        extents
    }

    fn segments(&self, shard: ShardId) -> Vec<SegmentSequence> {
        let mut sequences: Vec<SegmentSequence> = self
            .names
            .keys()
            .filter_map(|file| match file {
                FileName::Segment { shard: owner, sequence } if *owner == shard => Some(*sequence),
                FileName::Segment { .. }
                | FileName::Staging { .. }
                | FileName::Snapshot { .. }
                | FileName::SnapshotStaging { .. }
                | FileName::Superblock
                | FileName::SuperblockStaging
                | FileName::FormatMarker => None,
            })
            .collect();
        sequences.sort_unstable();
        sequences
    }

    /// The log's batches in order, up to the first invalid one in each segment.
    fn batches(&mut self, shard: ShardId) -> Vec<Extent> {
        let mut extents = Vec::new();
        let mut window = vec![0; BATCH_BYTES_MAX];
        for sequence in self.segments(shard) {
            let file = FileName::Segment { shard, sequence };
            let Ok(inode) = self.inode(file) else { continue };
            let mut offset = BLOCK_BYTES as u64;
            while offset < inode.bytes {
                let left = usize::try_from(inode.bytes - offset).unwrap_or(usize::MAX).min(BATCH_BYTES_MAX);
                inode.read(offset, &mut window[..left]);
                let position = Position { segment: sequence, offset };
                let Some(batch) = Batch::verify(&window[..left], position) else { break };
                let bytes = batch.extent_bytes as u64;
                extents.push(Extent { file, offset, bytes });
                offset += bytes;
            }
        }
        extents
    }

    fn header_blocks(&self, shard: ShardId) -> Vec<Extent> {
        let bytes = BLOCK_BYTES as u64;
        let headers = self.segments(shard).into_iter().map(|sequence| Extent {
            file: FileName::Segment { shard, sequence },
            offset: 0,
            bytes,
        });
        let copies = (0..SUPERBLOCK_COPIES as u64).map(|copy| Extent {
            file: FileName::Superblock,
            offset: copy * bytes,
            bytes,
        });
        headers.chain(copies).collect()
    }
}
