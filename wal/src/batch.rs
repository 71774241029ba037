//! Batch encoding. A batch is a group of records with one header and checksum, written in a single write.
//!
//! Each batch can be verified on its own. The checksum covers its records and its header, including the
//! segment number, the batch sequence, the previous batch's checksum and the per-run salt. Stale data from a
//! recycled segment or an earlier run therefore cannot be mistaken for it. On disk, a batch is cut into
//! sectors with their own checksums; see `sector`. A *seal* is an empty batch that ends a segment and names the
//! next one.

use lockstep_wire::RecordKind;

use crate::bytes::{checksum_excluding, get_u32, get_u64, length_u32, put, round_up_to_block};
use crate::catalog::Position;
use crate::disk::SegmentSequence;
use crate::layout::{
    BATCH_BYTES_MAX, BATCH_HEADER_BYTES, BATCH_MAGIC, BATCH_RECORD_BYTES_MAX, BLOCK_BYTES,
    RECORD_HEADER_BYTES, SECTOR_BYTES, SECTOR_DATA_BYTES,
};
use crate::record::{KIND_OFFSET, Lsn, Record};
use crate::sector::{self, Sector};

const CHECKSUM_OFFSET: usize = 8;

/// The header fields, except the magic, checksum and lengths, which the encoder derives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BatchHeader {
    pub(crate) segment: SegmentSequence,
    pub(crate) sequence: u64,
    pub(crate) first_lsn: Lsn,
    pub(crate) salt: u64,
    pub(crate) previous_checksum: u32,
    pub(crate) record_count: u32,
    /// The oldest segment needed when the batch was written. Older segments may have been removed.
    pub(crate) oldest_needed: SegmentSequence,
    /// For a seal, the segment in which the log continues.
    pub(crate) seals: Option<SegmentSequence>,
}

impl BatchHeader {
    /// Writes the batch into `extent`, which belongs at `offset` in the segment, and returns its checksum.
    pub(crate) fn encode(&self, records: &[u8], offset: u64, extent: &mut [u8]) -> u32 {
        assert!(records.len() <= BATCH_RECORD_BYTES_MAX && extent.len() == extent_bytes(records.len()));
        let mut header = [0; BATCH_HEADER_BYTES];
        put(&mut header, 0, &BATCH_MAGIC.to_le_bytes());
        put(&mut header, 12, &length_u32(extent.len()).to_le_bytes());
        put(&mut header, 16, &self.segment.0.to_le_bytes());
        put(&mut header, 24, &self.sequence.to_le_bytes());
        put(&mut header, 32, &self.first_lsn.0.to_le_bytes());
        put(&mut header, 40, &self.salt.to_le_bytes());
        put(&mut header, 48, &self.previous_checksum.to_le_bytes());
        put(&mut header, 52, &self.record_count.to_le_bytes());
        put(&mut header, 56, &self.oldest_needed.0.to_le_bytes());
        put(&mut header, 64, &self.seals.map_or(0, |next| next.0).to_le_bytes());
        put(&mut header, 72, &length_u32(records.len()).to_le_bytes());
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(&header);
        hasher.update(records);
        let checksum = hasher.finalize();
        put(&mut header, CHECKSUM_OFFSET, &checksum.to_le_bytes());

        extent.fill(0);
        let (first, rest) = records.split_at(records.len().min(SECTOR_DATA_BYTES - BATCH_HEADER_BYTES));
        put(extent, BATCH_HEADER_BYTES, first);
        let parts = std::iter::once(&header[..]).chain(rest.chunks(SECTOR_DATA_BYTES));
        let sectors = extent.chunks_exact_mut(SECTOR_BYTES).zip(sector::offsets(offset));
        for (part, (sector, offset)) in parts.zip(sectors) {
            put(sector, 0, part);
            sector::stamp(sector, offset, self.sequence);
        }
        checksum
    }
}

/// The size on disk of a batch with `record_bytes` of records.
pub(crate) fn extent_bytes(record_bytes: usize) -> usize {
    round_up_to_block((BATCH_HEADER_BYTES + record_bytes).div_ceil(SECTOR_DATA_BYTES) * SECTOR_BYTES)
}

/// Returns the header and records of the batch at `position`, if all of its sectors are intact and its own.
/// Does not verify the batch's checksum.
fn join_sectors(bytes: &[u8], position: Position) -> Option<Vec<u8>> {
    let extent = bytes.get(..claimed_extent_bytes(bytes, position.segment)?)?;
    let record_bytes = get_u32(extent, 72) as usize;
    if extent.len() != extent_bytes(record_bytes) {
        return None;
    }
    let stamped = Sector::Stamped(get_u64(extent, 24));
    let total = BATCH_HEADER_BYTES + record_bytes;
    let mut joined = Vec::with_capacity(total);
    for (sector, found) in extent.chunks_exact(SECTOR_BYTES).zip(sector::classify(extent, position.offset)) {
        let left = total - joined.len();
        let expected = if left > 0 { stamped } else { Sector::Blank };
        if found != expected {
            return None;
        }
        joined.extend_from_slice(&sector[..left.min(SECTOR_DATA_BYTES)]);
    }
    Some(joined)
}

/// A batch with a valid checksum.
#[derive(Clone, Debug)]
pub(crate) struct Batch {
    pub(crate) header: BatchHeader,
    pub(crate) checksum: u32,
    /// Size on disk, including header, sector framing and padding.
    pub(crate) extent_bytes: usize,
    /// The encoded header and records.
    joined: Vec<u8>,
}

impl Batch {
    /// Parses a valid batch from the start of `bytes`, which were read at `position`. Trailing bytes are
    /// ignored.
    pub(crate) fn verify(bytes: &[u8], position: Position) -> Option<Batch> {
        let joined = join_sectors(bytes, position)?;
        let checksum = get_u32(&joined, CHECKSUM_OFFSET);
        if checksum_excluding(&joined, CHECKSUM_OFFSET) != checksum {
            return None;
        }
        let seals = get_u64(&joined, 64);
        let header = BatchHeader {
            segment: position.segment,
            sequence: get_u64(&joined, 24),
            first_lsn: Lsn(get_u64(&joined, 32)),
            salt: get_u64(&joined, 40),
            previous_checksum: get_u32(&joined, 48),
            record_count: get_u32(&joined, 52),
            oldest_needed: SegmentSequence(get_u64(&joined, 56)),
            seals: (seals != 0).then_some(SegmentSequence(seals)),
        };
        Some(Batch { header, checksum, extent_bytes: get_u32(&joined, 12) as usize, joined })
    }

    /// Iterates over the records and their LSNs. Stops at a malformed record; see [`Batch::is_well_formed`].
    pub(crate) fn records(&self) -> impl Iterator<Item = (Lsn, Record<'_>)> {
        let mut rest = &self.joined[BATCH_HEADER_BYTES..];
        let mut lsn = self.header.first_lsn.0;
        std::iter::from_fn(move || {
            let (record, remainder) = Record::decode(rest)?;
            rest = remainder;
            let record_lsn = Lsn(lsn);
            // Must not panic on overflow, because this runs before the scan rejects such a batch.
            lsn = lsn.saturating_add(1);
            Some((record_lsn, record))
        })
    }

    /// Whether the records match the count and length in the header. A malformed batch with a valid checksum
    /// indicates a bug or another format version.
    pub(crate) fn is_well_formed(&self) -> bool {
        let (count, bytes) = self
            .records()
            .fold((0, 0), |(count, bytes), (_, record)| (count + 1, bytes + record.encoded_bytes()));
        count == self.header.record_count
            && BATCH_HEADER_BYTES + bytes == self.joined.len()
            && (self.header.seals.is_none() || count == 0)
    }
}

/// What a segment holds where the next batch belongs, if that batch does not verify.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Remains {
    /// Only old contents: zeros, or sectors from before the segment was recycled.
    Nothing,
    /// Each sector has its old or its new contents, and some have each.
    Torn,
    /// The sector at this offset has neither, which a power loss does not explain.
    Damaged { sector: u64 },
    /// A sector of a later batch, which proves that this one was written completely.
    LaterBatch,
}

impl Remains {
    /// Examines `bytes`, which were read at `position` and do not verify as the batch `sequence`.
    ///
    /// A stamp below `sequence` is old. An earlier attempt to write this batch cannot have left its stamp,
    /// because recovery zeroes the remains of a torn write before the log writes again.
    pub(crate) fn examine(bytes: &[u8], position: Position, sequence: u64) -> Remains {
        let reach = &bytes[..bytes.len().min(BATCH_BYTES_MAX)];
        let sectors: Vec<Sector> = sector::classify(reach, position.offset).collect();
        if sectors.iter().any(|sector| matches!(sector, Sector::Stamped(stamp) if *stamp > sequence)) {
            return Remains::LaterBatch;
        }
        let new = Sector::Stamped(sequence);
        let last_new = sectors.iter().rposition(|sector| *sector == new);
        let has_header = sectors.first() == Some(&new);
        // Damage in unused space loses nothing, so look only as far as the write is known to have reached.
        // Without a header, that is one block, or up to the last block with a new sector.
        let claimed = claimed_extent_bytes(bytes, position.segment).filter(|_| has_header);
        let written = round_up_to_block((last_new.unwrap_or(0) + 1) * SECTOR_BYTES);
        let mut extent = sectors.iter().take(claimed.unwrap_or(written) / SECTOR_BYTES);
        if let Some(at) = extent.position(|sector| *sector == Sector::Damaged) {
            return Remains::Damaged { sector: position.offset + (at * SECTOR_BYTES) as u64 };
        }
        // No sector is old, so the batch was damaged before its sectors were stamped.
        if has_header && (claimed.is_none() || join_sectors(bytes, position).is_some()) {
            return Remains::Damaged { sector: position.offset };
        }
        if last_new.is_some() { Remains::Torn } else { Remains::Nothing }
    }
}

/// Returns the length from a plausible batch header of `segment`, without verifying the checksum.
pub(crate) fn claimed_extent_bytes(bytes: &[u8], segment: SegmentSequence) -> Option<usize> {
    if bytes.len() < BLOCK_BYTES || get_u64(bytes, 0) != BATCH_MAGIC || get_u64(bytes, 16) != segment.0 {
        return None;
    }
    let extent_bytes = get_u32(bytes, 12) as usize;
    let plausible =
        (BLOCK_BYTES..=BATCH_BYTES_MAX).contains(&extent_bytes) && extent_bytes.is_multiple_of(BLOCK_BYTES);
    plausible.then_some(extent_bytes)
}

/// Returns the unverified `(sequence, salt)` from a batch header of `segment`. A client can forge such a
/// header in a payload, but cannot know the salt.
pub(crate) fn claimed_batch(bytes: &[u8], segment: SegmentSequence) -> Option<(u64, u64)> {
    claimed_extent_bytes(bytes, segment)?;
    Some((get_u64(bytes, 24), get_u64(bytes, 40)))
}

/// Returns `(records, bytes)` of the longest prefix of `staged` that fits in a batch.
///
/// A truncation stays in the same batch as the next record. Otherwise, a power loss between them could remove
/// entries without writing their replacement.
pub(crate) fn prefix_that_fits(staged: &[u8]) -> (u32, usize) {
    let mut count = 0;
    let mut used = 0;
    // The prefix without its trailing truncations.
    let mut before_truncations = (0, 0);
    while let Some(header) = staged.get(used..used + RECORD_HEADER_BYTES) {
        let record_bytes = RECORD_HEADER_BYTES + get_u32(header, 0) as usize;
        if used + record_bytes > BATCH_RECORD_BYTES_MAX {
            // Make progress even if the batch holds only truncations, which does not occur in practice.
            return if before_truncations.0 > 0 { before_truncations } else { (count, used) };
        }
        count += 1;
        used += record_bytes;
        if header[KIND_OFFSET] != RecordKind::Truncate.code() {
            before_truncations = (count, used);
        }
    }
    (count, used)
}

#[cfg(test)]
mod tests;
