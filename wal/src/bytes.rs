//! Helpers for little-endian fields at fixed offsets.
//!
//! Offsets are documented in `layout`. Callers must check the slice length; out-of-bounds access panics.

pub(crate) fn get_u16(bytes: &[u8], offset: usize) -> u16 {
    u16::from_le_bytes(array(bytes, offset))
}

pub(crate) fn get_u32(bytes: &[u8], offset: usize) -> u32 {
    u32::from_le_bytes(array(bytes, offset))
}

pub(crate) fn get_u64(bytes: &[u8], offset: usize) -> u64 {
    u64::from_le_bytes(array(bytes, offset))
}

pub(crate) fn array<const N: usize>(bytes: &[u8], offset: usize) -> [u8; N] {
    let mut field = [0; N];
    field.copy_from_slice(&bytes[offset..offset + N]);
    field
}

pub(crate) fn put(bytes: &mut [u8], offset: usize, field: &[u8]) {
    bytes[offset..offset + field.len()].copy_from_slice(field);
}

/// CRC-32 of `bytes`, treating the 4-byte checksum field at `offset` as zero.
pub(crate) fn checksum_excluding(bytes: &[u8], offset: usize) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&bytes[..offset]);
    hasher.update(&[0; 4]);
    hasher.update(&bytes[offset + 4..]);
    hasher.finalize()
}

/// Converts a length that is known to fit in a `u32`.
pub(crate) fn length_u32(len: usize) -> u32 {
    u32::try_from(len).expect("lengths on disk are bounded far below 4 GiB")
}

pub(crate) fn round_up_to_block(len: usize) -> usize {
    len.next_multiple_of(crate::layout::BLOCK_BYTES)
}
