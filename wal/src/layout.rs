//! The on-disk format and its limits.
//!
//! A segment is `segment_bytes` long. It holds one header block, followed by block-aligned batches, the last
//! of which is a seal. The largest batch fits in the smallest segment, and one block is always reserved for
//! the seal. All integers are little-endian.
//!
//! ```text
//! superblock (one file, two equal copies, one block each, at 0 and 4096)
//!   0 magic u64   8 version u32   12 checksum u32 (of the block, this field zero)
//!  16 cluster [16]   32 incarnation [16]   48 node u16   50 shards u16   52 cells u16   56 segment_bytes u64
//!
//! segment header (first block of a segment)
//!   0 magic u64   8 version u32   12 checksum u32 (of the block, this field zero)
//!  16 sequence u64   24 previous u64   32 incarnation [16]   48 shard u16   50 -   56 segment_bytes u64
//!
//! batch: its header and records, cut into sectors. Sectors of zeros pad it to a block boundary.
//!
//! sector of a batch
//!   0 the next 500 bytes of the batch, zero-padded   500 stamp: the batch sequence u64
//! 508 checksum u32 (of the preceding bytes, with the sector's offset as the initial value)
//!
//! batch header
//!   0 magic u64   8 checksum u32 (of header and records, this field zero)   12 extent bytes u32
//!  16 segment u64   24 batch sequence u64   32 first lsn u64   40 salt u64
//!  48 checksum of the previous batch u32   52 record count u32
//!  56 oldest segment still needed u64   64 seals: the next segment's sequence, 0 if not a seal u64
//!  72 bytes of records u32   76 -
//!
//! record
//!   0 payload bytes u32   4 cell u16   6 kind u8   7 -   8 term u64   16 index u64   24 payload
//!
//! snapshot record payload: the previous snapshot, or zeros if there is none
//!   0 index u64   8 term u64
//!
//! snapshot file (canonical: equal streams give equal files): one chunk every 128 KiB. All chunks
//! are full except the last, which is zero-padded to a block boundary and ends the file.
//!   0 magic u64   8 checksum u32 (of header, payload and padding, this field zero)   12 payload bytes u32
//!  16 cell u16   18 is_last u8   19 -   20 chunk u32   24 index u64   32 term u64   40 -   64 payload
//! ```
//!
//! # Log size bound
//!
//! Let `S` be [`SNAPSHOT_SEGMENTS`] and `T` the tail segment. A cell is due for a snapshot when segment `T -
//! S` holds an entry that its newest snapshot does not cover. Before segment `T - 2S`, all entries covered by
//! the newest snapshot are released. If each snapshot record is durable before the tail advances by another
//! `S` segments, the log therefore needs at most `2S + 1` segments.
//!
//! Up to [`RETIRED_SEGMENTS_MAX`] more are kept for recycling. Releasing a segment lags by at most
//! [`SPARE_SEGMENTS`] rotations, because each rotation consumes a spare. This gives [`LIVE_SEGMENTS_MAX`].
//! Including spares and the staging file, segments use at most `(LIVE_SEGMENTS_MAX + 1) * segment_bytes`.
//!
//! The bound requires the caller to act on [`Log::snapshots_due`](crate::Log::snapshots_due). Special cases:
//!
//! - A segment is kept while it is being read.
//! - Small entries make a snapshot due earlier ([`UNCOVERED_ENTRIES_MAX`]), which only shortens the log.
//! - While a cell's newest snapshot is damaged, all entries after the previous one are kept, without a bound.
//! - On a small disk, `S` shrinks (to at least 1) so that the log uses half the disk. The rest is for
//!   snapshots.
//! - While no segment can be allocated, a snapshot is due after every segment, and all entries covered by the
//!   newest snapshot are released.
//!
//! A cell has at most [`SNAPSHOT_FILES_MAX`] snapshot files: the newest, the previous, one being written or
//! awaiting its record, and one being removed.

use lockstep_wire::limit::SNAPSHOT_CHUNK_BYTES_MAX;

/// The O_DIRECT block size. All disk offsets and lengths are multiples of it.
pub const BLOCK_BYTES: usize = 4096;

/// The unit of atomic disk writes. A write can tear at any sector boundary.
pub const SECTOR_BYTES: usize = 512;

/// Bytes of a batch that fit in one sector. The rest of the sector holds its stamp and checksum.
pub const SECTOR_DATA_BYTES: usize = SECTOR_BYTES - 12;

/// The on-disk format version. Directories with another version are rejected.
pub const FORMAT_VERSION: u32 = 1;

/// Magic number of a superblock copy.
pub const SUPERBLOCK_MAGIC: u64 = u64::from_le_bytes(*b"LKSTPSUP");

/// Magic number of a segment header.
pub const SEGMENT_MAGIC: u64 = u64::from_le_bytes(*b"LKSTPSEG");

/// Magic number of a batch header.
pub const BATCH_MAGIC: u64 = u64::from_le_bytes(*b"LKSTPBAT");

/// Number of superblock copies.
pub const SUPERBLOCK_COPIES: usize = 2;

/// Magic number of a snapshot chunk.
pub const SNAPSHOT_MAGIC: u64 = u64::from_le_bytes(*b"LKSTPSNP");

/// Size of a batch header.
pub const BATCH_HEADER_BYTES: usize = 80;

/// Size of a record header.
pub const RECORD_HEADER_BYTES: usize = 24;

/// Maximum record payload size. Checked on append, so that every accepted record can be replayed.
pub const PAYLOAD_BYTES_MAX: usize = 128 * 1024;

/// Maximum size of a batch on disk, including its header, sector framing and padding.
pub const BATCH_BYTES_MAX: usize = 256 * 1024;

/// Maximum total size of the records in a batch, including their headers.
pub const BATCH_RECORD_BYTES_MAX: usize =
    BATCH_BYTES_MAX / SECTOR_BYTES * SECTOR_DATA_BYTES - BATCH_HEADER_BYTES;

/// Maximum size of a catch-up read. Large enough for any batch.
pub const READ_BYTES_MAX: usize = BATCH_BYTES_MAX;

/// Maximum size of a zero-fill write. Kept small to limit the delay to commits.
pub const ZERO_CHUNK_BYTES: usize = 256 * 1024;

/// Default segment size.
pub const SEGMENT_BYTES_DEFAULT: u64 = 64 * 1024 * 1024;

/// Minimum segment size. Fits a header, the largest batch and a seal.
pub const SEGMENT_BYTES_MIN: u64 = 512 * 1024;

/// Maximum segment size. Keeps offset arithmetic far from overflow.
pub const SEGMENT_BYTES_MAX: u64 = 1024 * 1024 * 1024;

/// Minimum distance between a cell's sparse index points within a segment.
pub const INDEX_POINT_BYTES: u64 = 16 * 1024;

/// Number of preallocated segments. A rotation consumes one. The other is a reserve for releases and hard
/// state when the disk is full.
pub const SPARE_SEGMENTS: usize = 2;

/// Maximum number of retired segments kept for recycling; the rest are removed. A snapshot frees about
/// [`SNAPSHOT_SEGMENTS`] at once. Reusing them avoids zero-filling new segments, which adds commit latency.
pub const RETIRED_SEGMENTS_MAX: usize = 6;

/// Maximum number of staged bytes before `append` fails. Exceeds the total that a shard can have in flight
/// during a disk stall: 64 cells, each with 4 MiB as a follower or its admission limit as a leader.
pub const STAGED_BYTES_MAX: usize = 512 * 1024 * 1024;

/// Maximum number of queued reads.
pub const READS_MAX: usize = 64;

/// Distance between consecutive chunks in a snapshot file.
pub const SNAPSHOT_STRIDE_BYTES: usize = 128 * 1024;

/// Maximum size of a snapshot write. Chunks are coalesced because commit latency depends much more on the
/// number of competing writes than on their size.
pub const SNAPSHOT_WRITE_BYTES_MAX: usize = 8 * SNAPSHOT_STRIDE_BYTES;

/// Size of a snapshot chunk header.
pub const SNAPSHOT_HEADER_BYTES: usize = 64;

/// `S`: a cell is due for a snapshot when an uncovered entry is this many segments older than the tail.
///
/// Every commit uses at least one block, so a few thousand commits per second fill six 64 MiB segments in
/// about 30 s. Writing a 100 MiB snapshot over that time has no noticeable impact.
pub const SNAPSHOT_SEGMENTS: u64 = 6;

/// Default number of uncovered entries per shard above which a snapshot is due: 98,304, the number of blocks
/// in [`SNAPSHOT_SEGMENTS`] default-size segments.
///
/// This bounds replay time at startup, because small entries take longer to apply (about 4 µs each with 1M
/// locks) than to read. If snapshots finish on time, fewer than twice this many entries are ever uncovered.
pub const UNCOVERED_ENTRIES_MAX: u64 = SNAPSHOT_SEGMENTS * SEGMENT_BYTES_DEFAULT / BLOCK_BYTES as u64;

/// Raises the limit on uncovered entries from `base` to one entry per KiB of in-memory state, which keeps the
/// cost of snapshots per entry constant. The result is at most `8 * base`, to bound replay time.
///
/// ```
/// # use lockstep_wal::layout::scale_uncovered_max;
/// let limits = [0, 4 << 20, usize::MAX].map(|state_bytes| scale_uncovered_max(1_000, state_bytes));
/// assert_eq!(limits, [1_000, 4_096, 8_000]);
/// ```
pub fn scale_uncovered_max(base: u64, state_bytes: usize) -> u64 {
    (state_bytes as u64 / 1_024).clamp(base, base.saturating_mul(8))
}

/// Maximum number of live segments, including those awaiting recycling.
pub const LIVE_SEGMENTS_MAX: u64 = 2 * SNAPSHOT_SEGMENTS + 1 + (RETIRED_SEGMENTS_MAX + SPARE_SEGMENTS) as u64;

/// Maximum number of snapshot files per cell.
pub const SNAPSHOT_FILES_MAX: usize = 4;

const _: () = assert!(RETIRED_SEGMENTS_MAX as u64 >= SNAPSHOT_SEGMENTS);
const _: () = assert!(RECORD_HEADER_BYTES + PAYLOAD_BYTES_MAX <= BATCH_RECORD_BYTES_MAX);
const _: () = assert!((2 * BLOCK_BYTES + BATCH_BYTES_MAX) as u64 <= SEGMENT_BYTES_MIN);
const _: () = assert!(SNAPSHOT_HEADER_BYTES + SNAPSHOT_CHUNK_BYTES_MAX == SNAPSHOT_STRIDE_BYTES);
const _: () =
    assert!(SNAPSHOT_STRIDE_BYTES.is_multiple_of(BLOCK_BYTES) && SNAPSHOT_STRIDE_BYTES <= READ_BYTES_MAX);
const _: () =
    assert!(BATCH_BYTES_MAX.is_multiple_of(BLOCK_BYTES) && ZERO_CHUNK_BYTES.is_multiple_of(BLOCK_BYTES));
