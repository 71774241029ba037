//! Sector framing, which lets recovery tell a torn write from damage.
//!
//! A power loss leaves each sector of a write with either its old or its new contents. Every sector that the
//! log writes after a segment's header is either zero or ends with a *stamp*, the sequence number of its
//! batch, and a checksum. Old and new contents therefore both verify on their own, and damage does not.
//!
//! The checksum also covers the sector's offset, so a sector that lands in the wrong place counts as damage.

use crate::bytes::{get_u32, get_u64, put};
use crate::layout::{SECTOR_BYTES, SECTOR_DATA_BYTES};

const STAMP_OFFSET: usize = SECTOR_DATA_BYTES;
const CHECKSUM_OFFSET: usize = SECTOR_BYTES - 4;

/// The contents of one sector.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sector {
    /// All zeros: padding, or space that is unused.
    Blank,
    /// An intact part of the batch with this sequence number.
    Stamped(u64),
    /// Contents that the log never writes.
    Damaged,
}

/// Completes a sector whose data is in place. `offset` is the sector's position in its segment.
pub(crate) fn stamp(sector: &mut [u8], offset: u64, sequence: u64) {
    put(sector, STAMP_OFFSET, &sequence.to_le_bytes());
    let checksum = checksum(sector, offset);
    put(sector, CHECKSUM_OFFSET, &checksum.to_le_bytes());
}

/// Classifies each sector of `bytes`, which starts at `offset` in its segment.
pub(crate) fn classify(bytes: &[u8], offset: u64) -> impl Iterator<Item = Sector> {
    bytes.chunks_exact(SECTOR_BYTES).zip(offsets(offset)).map(|(sector, offset)| {
        if *sector == [0; SECTOR_BYTES] {
            Sector::Blank
        } else if get_u32(sector, CHECKSUM_OFFSET) == checksum(sector, offset) {
            Sector::Stamped(get_u64(sector, STAMP_OFFSET))
        } else {
            Sector::Damaged
        }
    })
}

/// The offsets of consecutive sectors.
pub(crate) fn offsets(first: u64) -> impl Iterator<Item = u64> {
    (first..).step_by(SECTOR_BYTES)
}

fn checksum(sector: &[u8], offset: u64) -> u32 {
    let initial = u32::try_from(offset).expect("a segment is smaller than 4 GiB");
    let mut hasher = crc32fast::Hasher::new_with_initial(initial);
    hasher.update(&sector[..CHECKSUM_OFFSET]);
    hasher.finalize()
}
