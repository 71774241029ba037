//! Batch encoding. A batch is a group of records with one header and checksum, written in a single write.
//!
//! Each batch can be verified on its own. The checksum covers its whole extent, including the segment number,
//! the batch sequence, the previous batch's checksum and the per-run salt. Stale data from a recycled segment
//! or an earlier run therefore cannot be mistaken for it. A *seal* is an empty batch that ends a segment and
//! names the next one.

use lockstep_wire::RecordKind;

use crate::bytes::{array, checksum_excluding, get_u32, get_u64, length_u32, put};
use crate::disk::SegmentSequence;
use crate::layout::{BATCH_BYTES_MAX, BATCH_HEADER_BYTES, BATCH_MAGIC, BLOCK_BYTES, RECORD_HEADER_BYTES};
use crate::record::{KIND_OFFSET, Lsn, Record};

const CHECKSUM_OFFSET: usize = 8;

/// The header fields, except the magic, checksum and length, which the encoder derives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BatchHeader {
    pub(crate) segment: SegmentSequence,
    pub(crate) sequence: u64,
    pub(crate) first_lsn: Lsn,
    pub(crate) salt: u64,
    pub(crate) previous_checksum: u32,
    pub(crate) record_count: u32,
    pub(crate) record_bytes: u32,
    /// The oldest segment needed when the batch was written. Older segments may have been removed.
    pub(crate) oldest_needed: SegmentSequence,
    /// For a seal, the segment in which the log continues.
    pub(crate) seals: Option<SegmentSequence>,
}

impl BatchHeader {
    /// Writes the header and padding, and returns the checksum. The records must already be at
    /// `BATCH_HEADER_BYTES`.
    pub(crate) fn encode(&self, extent: &mut [u8]) -> u32 {
        let used = BATCH_HEADER_BYTES + self.record_bytes as usize;
        assert!(
            extent.len() <= BATCH_BYTES_MAX
                && extent.len().is_multiple_of(BLOCK_BYTES)
                && used <= extent.len()
        );
        extent[used..].fill(0);
        extent[..BATCH_HEADER_BYTES].fill(0);
        put(extent, 0, &BATCH_MAGIC.to_le_bytes());
        let extent_bytes = length_u32(extent.len());
        put(extent, 12, &extent_bytes.to_le_bytes());
        put(extent, 16, &self.segment.0.to_le_bytes());
        put(extent, 24, &self.sequence.to_le_bytes());
        put(extent, 32, &self.first_lsn.0.to_le_bytes());
        put(extent, 40, &self.salt.to_le_bytes());
        put(extent, 48, &self.previous_checksum.to_le_bytes());
        put(extent, 52, &self.record_count.to_le_bytes());
        put(extent, 56, &self.oldest_needed.0.to_le_bytes());
        put(extent, 64, &self.seals.map_or(0, |next| next.0).to_le_bytes());
        put(extent, 72, &self.record_bytes.to_le_bytes());
        let checksum = checksum_excluding(extent, CHECKSUM_OFFSET);
        put(extent, CHECKSUM_OFFSET, &checksum.to_le_bytes());
        checksum
    }
}

/// A batch with a valid checksum.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Batch<'a> {
    pub(crate) header: BatchHeader,
    pub(crate) checksum: u32,
    /// Size on disk, including header and padding.
    pub(crate) extent_bytes: usize,
    records: &'a [u8],
}

impl<'a> Batch<'a> {
    /// Parses a valid batch of `segment` from the start of `bytes`. Trailing bytes are ignored.
    pub(crate) fn verify(bytes: &'a [u8], segment: SegmentSequence) -> Option<Batch<'a>> {
        let extent_bytes = claimed_extent_bytes(bytes, segment)?;
        let extent = bytes.get(..extent_bytes)?;
        let checksum = u32::from_le_bytes(array(extent, CHECKSUM_OFFSET));
        if checksum_excluding(extent, CHECKSUM_OFFSET) != checksum {
            return None;
        }
        let seals = get_u64(extent, 64);
        let header = BatchHeader {
            segment,
            sequence: get_u64(extent, 24),
            first_lsn: Lsn(get_u64(extent, 32)),
            salt: get_u64(extent, 40),
            previous_checksum: get_u32(extent, 48),
            record_count: get_u32(extent, 52),
            record_bytes: get_u32(extent, 72),
            oldest_needed: SegmentSequence(get_u64(extent, 56)),
            seals: (seals != 0).then_some(SegmentSequence(seals)),
        };
        let records = extent.get(BATCH_HEADER_BYTES..BATCH_HEADER_BYTES + header.record_bytes as usize)?;
        Some(Batch { header, checksum, extent_bytes, records })
    }

    /// Iterates over the records and their LSNs. Stops at a malformed record; see [`Batch::is_well_formed`].
    pub(crate) fn records(&self) -> impl Iterator<Item = (Lsn, Record<'a>)> + use<'a> {
        let mut rest = self.records;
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
            && bytes == self.header.record_bytes as usize
            && (self.header.seals.is_none() || count == 0)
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
        if BATCH_HEADER_BYTES + used + record_bytes > BATCH_BYTES_MAX {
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
