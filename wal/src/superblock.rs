//! The superblock and segment headers.
//!
//! The superblock is immutable after formatting and is stored twice. One valid copy is enough. Two valid
//! copies that differ is an error.

use lockstep_wire::limit::CELLS_MAX;
use lockstep_wire::{CellSet, ClusterId, Incarnation, NodeId, Placement};

use crate::bytes::{array, checksum_excluding, get_u16, get_u32, get_u64, put};
use crate::disk::{DiskError, FileName, SegmentSequence, ShardId, StorageRead};
use crate::error::RecoveryError;
use crate::layout::{
    BLOCK_BYTES, FORMAT_VERSION, SEGMENT_BYTES_MAX, SEGMENT_BYTES_MIN, SEGMENT_MAGIC, SUPERBLOCK_COPIES,
    SUPERBLOCK_MAGIC,
};

/// Offset of the checksum in both block types.
const CHECKSUM_OFFSET: usize = 12;

/// The identity of a data directory, fixed when it is formatted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Superblock {
    /// The owning cluster.
    pub cluster: ClusterId,
    /// The owning node.
    pub node: NodeId,
    /// Distinguishes this directory from other incarnations of the same node. See
    /// `docs/design/membership.md`.
    pub incarnation: Incarnation,
    /// Number of shards, each with its own log. May differ between the nodes of a cluster.
    pub shards: u16,
    /// Number of cells in the cluster. Permanently determines which cell owns each namespace.
    pub cells: u16,
    /// The cells that the directory was formatted to host, including any that it has since retired.
    pub hosted: CellSet,
    /// The size of every segment: a multiple of `BLOCK_BYTES` within the limits of `layout`.
    pub segment_bytes: u64,
}

impl Superblock {
    /// Which shard runs which cell.
    pub fn placement(&self) -> Placement {
        Placement { cells: self.hosted, shards: self.shards }
    }

    /// Returns the first violated constraint, or `None` if the values are valid.
    pub fn validation_error(&self) -> Option<&'static str> {
        if self.shards == 0 {
            Some("a node needs at least one shard")
        } else if self.cells == 0 || usize::from(self.cells) > CELLS_MAX {
            Some("the cell count must be between 1 and 64")
        } else if self.hosted.is_empty() || !self.hosted.without(CellSet::all(self.cells)).is_empty() {
            Some("a node must host at least one cell, and only cells of its cluster")
        } else if !(SEGMENT_BYTES_MIN..=SEGMENT_BYTES_MAX).contains(&self.segment_bytes) {
            Some("the segment size must be between 512 KiB and 1 GiB")
        } else if !self.segment_bytes.is_multiple_of(BLOCK_BYTES as u64) {
            Some("the segment size must be a multiple of 4096 bytes")
        } else {
            None
        }
    }

    /// Reads the superblock, tolerating one damaged copy. Does not write.
    ///
    /// # Errors
    ///
    /// Fails if the directory is unreadable or not formatted, both copies are damaged, the copies differ, or
    /// a copy has an unsupported version or invalid values.
    pub fn load(storage: &mut dyn StorageRead) -> Result<Superblock, RecoveryError> {
        match Superblock::read_copies(storage)? {
            [Some(first), Some(second)] if first != second => Err(RecoveryError::SuperblocksDiffer),
            [Some(superblock), _] | [None, Some(superblock)] => Ok(superblock),
            [None, None] => Err(RecoveryError::SuperblockDamaged),
        }
    }

    /// Returns the zero-based index of the first damaged copy, if any.
    ///
    /// # Errors
    ///
    /// Fails if the directory is unreadable or not formatted, or a copy has an unsupported version or invalid
    /// values.
    pub fn damaged_copy(storage: &mut dyn StorageRead) -> Result<Option<usize>, RecoveryError> {
        Ok(Superblock::read_copies(storage)?.iter().position(Option::is_none))
    }

    fn read_copies(
        storage: &mut dyn StorageRead,
    ) -> Result<[Option<Superblock>; SUPERBLOCK_COPIES], RecoveryError> {
        let files = storage.list().map_err(RecoveryError::disk(None))?;
        let Some(&(file, len)) = files.iter().find(|(file, _)| *file == FileName::Superblock) else {
            return Err(RecoveryError::NotFormatted);
        };
        let mut copies: [Option<Superblock>; SUPERBLOCK_COPIES] = [None; SUPERBLOCK_COPIES];
        let mut block = [0; BLOCK_BYTES];
        for (at, copy) in copies.iter_mut().enumerate() {
            let offset = (at * BLOCK_BYTES) as u64;
            if offset + BLOCK_BYTES as u64 > len {
                continue;
            }
            match storage.read(file, offset, &mut block) {
                Ok(()) => *copy = Superblock::decode(&block)?,
                Err(error @ (DiskError::CannotOpen(_) | DiskError::NotFound)) => {
                    return Err(RecoveryError::Disk { file: Some(file), error });
                }
                // A copy on a bad sector is damaged.
                Err(_) => {}
            }
        }
        Ok(copies)
    }

    /// Encodes the whole file, with both copies.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut block = [0; BLOCK_BYTES];
        put(&mut block, 0, &SUPERBLOCK_MAGIC.to_le_bytes());
        put(&mut block, 8, &FORMAT_VERSION.to_le_bytes());
        put(&mut block, 16, &self.cluster.0);
        put(&mut block, 32, &self.incarnation.0);
        put(&mut block, 48, &self.node.0.to_le_bytes());
        put(&mut block, 50, &self.shards.to_le_bytes());
        put(&mut block, 52, &self.cells.to_le_bytes());
        put(&mut block, 56, &self.segment_bytes.to_le_bytes());
        put(&mut block, 64, &self.hosted.0.to_le_bytes());
        let checksum = checksum_excluding(&block, CHECKSUM_OFFSET);
        put(&mut block, CHECKSUM_OFFSET, &checksum.to_le_bytes());
        block.repeat(SUPERBLOCK_COPIES)
    }

    /// Returns `None` for a damaged copy, and an error for an intact copy with another version or invalid
    /// values.
    fn decode(block: &[u8; BLOCK_BYTES]) -> Result<Option<Superblock>, RecoveryError> {
        let intact = get_u64(block, 0) == SUPERBLOCK_MAGIC
            && get_u32(block, CHECKSUM_OFFSET) == checksum_excluding(block, CHECKSUM_OFFSET);
        if !intact {
            return Ok(None);
        }
        let version = get_u32(block, 8);
        if version != FORMAT_VERSION {
            return Err(RecoveryError::UnsupportedVersion { file: FileName::Superblock, version });
        }
        let superblock = Superblock {
            cluster: ClusterId(array(block, 16)),
            incarnation: Incarnation(array(block, 32)),
            node: NodeId(get_u16(block, 48)),
            shards: get_u16(block, 50),
            cells: get_u16(block, 52),
            hosted: CellSet(get_u64(block, 64)),
            segment_bytes: get_u64(block, 56),
        };
        match superblock.validation_error() {
            Some(reason) => Err(RecoveryError::BadGeometry { reason }),
            None => Ok(Some(superblock)),
        }
    }
}

/// The first block of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SegmentHeader {
    pub(crate) sequence: SegmentSequence,
    pub(crate) shard: ShardId,
    pub(crate) incarnation: Incarnation,
    pub(crate) segment_bytes: u64,
}

impl SegmentHeader {
    pub(crate) fn new(superblock: &Superblock, shard: ShardId, sequence: SegmentSequence) -> SegmentHeader {
        SegmentHeader {
            sequence,
            shard,
            incarnation: superblock.incarnation,
            segment_bytes: superblock.segment_bytes,
        }
    }

    pub(crate) fn encode(&self, block: &mut [u8]) {
        assert_eq!(block.len(), BLOCK_BYTES);
        block.fill(0);
        put(block, 0, &SEGMENT_MAGIC.to_le_bytes());
        put(block, 8, &FORMAT_VERSION.to_le_bytes());
        put(block, 16, &self.sequence.0.to_le_bytes());
        put(block, 24, &self.sequence.0.wrapping_sub(1).to_le_bytes());
        put(block, 32, &self.incarnation.0);
        put(block, 48, &self.shard.0.to_le_bytes());
        put(block, 56, &self.segment_bytes.to_le_bytes());
        let checksum = checksum_excluding(block, CHECKSUM_OFFSET);
        put(block, CHECKSUM_OFFSET, &checksum.to_le_bytes());
    }

    /// Whether `block` is exactly this header. The stale header of a recycled segment does not match.
    pub(crate) fn matches(&self, block: &[u8]) -> bool {
        let mut expected = [0; BLOCK_BYTES];
        self.encode(&mut expected);
        block == expected
    }
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;

    fn superblock() -> Superblock {
        Superblock {
            cluster: ClusterId([0x11; 16]),
            node: NodeId(0x2233),
            incarnation: Incarnation([0x44; 16]),
            shards: 0x55,
            cells: 0x18,
            hosted: CellSet(0xf0),
            segment_bytes: SEGMENT_BYTES_MIN,
        }
    }

    fn lines(bytes: &[u8]) -> String {
        bytes
            .chunks(16)
            .map(|line| line.iter().map(|byte| format!("{byte:02x}")).collect::<String>() + "\n")
            .collect()
    }

    #[test]
    fn superblock_encoding_is_stable() {
        let bytes = superblock().encode();
        expect![[r#"
            4c4b535450535550010000008d526e93
            11111111111111111111111111111111
            44444444444444444444444444444444
            33225500180000000000080000000000
            f0000000000000000000000000000000
        "#]]
        .assert_eq(&lines(&bytes[..80]));
        assert!(bytes[80..BLOCK_BYTES].iter().all(|byte| *byte == 0), "padding is zeroed");
        assert_eq!(bytes[..BLOCK_BYTES], bytes[BLOCK_BYTES..], "there are two equal copies");
    }

    #[test]
    fn segment_header_encoding_is_stable() {
        let header = SegmentHeader::new(&superblock(), ShardId(6), SegmentSequence(7));
        let mut block = [0xee; BLOCK_BYTES];
        header.encode(&mut block);
        expect![[r#"
            4c4b53545053454701000000a56a1b38
            07000000000000000600000000000000
            44444444444444444444444444444444
            06000000000000000000080000000000
        "#]]
        .assert_eq(&lines(&block[..64]));
        assert!(block[64..].iter().all(|byte| *byte == 0), "padding is zeroed");
        assert!(header.matches(&block));
    }

    #[test]
    fn header_must_match_sequence_shard_and_incarnation() {
        let header = SegmentHeader::new(&superblock(), ShardId(6), SegmentSequence(7));
        let mut block = [0; BLOCK_BYTES];
        header.encode(&mut block);
        let others = [
            SegmentHeader { sequence: SegmentSequence(8), ..header },
            SegmentHeader { shard: ShardId(7), ..header },
            SegmentHeader { incarnation: Incarnation([0x45; 16]), ..header },
        ];
        assert!(others.iter().all(|other| !other.matches(&block)));
    }
}
