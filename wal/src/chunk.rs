//! Snapshot file encoding, and blocking reads of whole snapshots.
//!
//! Each chunk can be verified on its own. The checksum covers its whole extent, including the cell, snapshot
//! id and chunk number, so a misplaced chunk is detected. The last chunk is flagged, so truncation is
//! detected too. Payloads are opaque.

use std::fmt;

use lockstep_wire::{CellId, LogIndex, SnapshotId, Term};

use crate::bytes::{checksum_excluding, get_u16, get_u32, get_u64, length_u32, put, round_up_to_block};
use crate::disk::{DiskError, FileName, StorageRead};
use crate::layout::{BLOCK_BYTES, SNAPSHOT_HEADER_BYTES, SNAPSHOT_MAGIC, SNAPSHOT_STRIDE_BYTES};
use lockstep_wire::limit::SNAPSHOT_CHUNK_BYTES_MAX;

const CHECKSUM_OFFSET: usize = 8;

const TERM_OFFSET: usize = 32;

pub(crate) fn snapshot_file(cell: CellId, id: SnapshotId) -> FileName {
    FileName::Snapshot { cell, index: id.index }
}

/// An error reading a snapshot file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotFileError {
    /// The file does not exist.
    Missing {
        /// The missing file.
        file: FileName,
    },
    /// A chunk is corrupt.
    Damaged {
        /// The file.
        file: FileName,
        /// Byte offset of the chunk.
        offset: u64,
    },
    /// The file ends before the end of its last chunk.
    Truncated {
        /// The file.
        file: FileName,
        /// The file size.
        bytes: u64,
    },
    /// The file is intact, but holds a snapshot with another cell, index or term.
    Foreign {
        /// The file.
        file: FileName,
        /// The cell recorded in the file.
        cell: CellId,
        /// The snapshot id recorded in the file.
        id: SnapshotId,
    },
    /// The disk failed.
    Disk {
        /// The affected file, or `None` for the directory.
        file: Option<FileName>,
        /// The cause.
        error: DiskError,
    },
}

impl fmt::Display for SnapshotFileError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SnapshotFileError::Missing { file } => write!(f, "{file} is missing"),
            SnapshotFileError::Damaged { file, offset } => write!(f, "{file} is damaged at offset {offset}"),
            SnapshotFileError::Truncated { file, bytes } => {
                write!(f, "{file} is truncated: it ends at {bytes} bytes, before the end of its last chunk")
            }
            SnapshotFileError::Foreign { file, cell, id } => write!(
                f,
                "{file} holds the wrong snapshot: cell {cell}, index {}, term {}",
                id.index, id.term
            ),
            SnapshotFileError::Disk { file: Some(file), error } => write!(f, "{file}: {error}"),
            SnapshotFileError::Disk { file: None, error } => write!(f, "data directory: {error}"),
        }
    }
}

impl std::error::Error for SnapshotFileError {}

/// Identifies a chunk of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ChunkLocation {
    pub(crate) cell: CellId,
    pub(crate) id: SnapshotId,
    pub(crate) chunk: u32,
}

impl ChunkLocation {
    pub(crate) fn file(self) -> FileName {
        snapshot_file(self.cell, self.id)
    }

    /// Byte offset of the chunk in its file.
    pub(crate) fn offset(self) -> u64 {
        u64::from(self.chunk) * SNAPSHOT_STRIDE_BYTES as u64
    }

    /// The block-aligned length to read for this chunk, or `None` if the file ends before it.
    pub(crate) fn extent_in(self, file_bytes: u64) -> Option<usize> {
        let left = file_bytes.checked_sub(self.offset())?;
        let left =
            usize::try_from(left).map_or(SNAPSHOT_STRIDE_BYTES, |left| left.min(SNAPSHOT_STRIDE_BYTES));
        let aligned = left - left % BLOCK_BYTES;
        (aligned > 0).then_some(aligned)
    }

    /// Verifies that `bytes` hold this chunk and returns `(payload, is_last)`. `bytes` must have the length
    /// given by `extent_in(file_bytes)`.
    pub(crate) fn verify(self, bytes: &[u8], file_bytes: u64) -> Result<(&[u8], bool), SnapshotFileError> {
        let file = self.file();
        let damaged = SnapshotFileError::Damaged { file, offset: self.offset() };
        let payload_bytes = get_u32(bytes, 12) as usize;
        let is_last = bytes[18] == 1;
        let is_plausible = get_u64(bytes, 0) == SNAPSHOT_MAGIC
            && bytes[18] <= 1
            && payload_bytes <= SNAPSHOT_CHUNK_BYTES_MAX
            && (is_last || payload_bytes == SNAPSHOT_CHUNK_BYTES_MAX);
        if !is_plausible {
            return Err(damaged);
        }
        let Some(extent) = bytes.get(..extent_bytes(payload_bytes)) else {
            return Err(SnapshotFileError::Truncated { file, bytes: file_bytes });
        };
        if checksum_excluding(extent, CHECKSUM_OFFSET) != get_u32(extent, CHECKSUM_OFFSET) {
            return Err(damaged);
        }
        let cell = CellId(get_u16(extent, 16));
        let id = SnapshotId { index: LogIndex(get_u64(extent, 24)), term: recorded_term(extent) };
        if (cell, id) != (self.cell, self.id) {
            return Err(SnapshotFileError::Foreign { file, cell, id });
        }
        // Reject a valid chunk at the wrong position, and a last chunk with trailing data.
        let end = self.offset() + extent.len() as u64;
        if get_u32(extent, 20) != self.chunk || (is_last && end != file_bytes) {
            return Err(damaged);
        }
        Ok((&extent[SNAPSHOT_HEADER_BYTES..SNAPSHOT_HEADER_BYTES + payload_bytes], is_last))
    }
}

/// Reads the term from a chunk header without verifying it.
fn recorded_term(extent: &[u8]) -> Term {
    Term(get_u64(extent, TERM_OFFSET))
}

/// On-disk size of a chunk with the given payload length.
pub(crate) fn extent_bytes(payload_bytes: usize) -> usize {
    round_up_to_block(SNAPSHOT_HEADER_BYTES + payload_bytes)
}

/// Appends an encoded chunk to `out`. Every payload but the last must be `SNAPSHOT_CHUNK_BYTES_MAX` long.
pub fn encode_snapshot_chunk(
    cell: CellId,
    id: SnapshotId,
    chunk: u32,
    is_last: bool,
    payload: &[u8],
    out: &mut Vec<u8>,
) {
    let start = out.len();
    out.resize(start + SNAPSHOT_HEADER_BYTES, 0);
    out.extend_from_slice(payload);
    out.resize(start + extent_bytes(payload.len()), 0);
    let extent = &mut out[start..];
    put(extent, 0, &SNAPSHOT_MAGIC.to_le_bytes());
    put(extent, 12, &length_u32(payload.len()).to_le_bytes());
    put(extent, 16, &cell.0.to_le_bytes());
    put(extent, 18, &[u8::from(is_last)]);
    put(extent, 20, &chunk.to_le_bytes());
    put(extent, 24, &id.index.0.to_le_bytes());
    put(extent, TERM_OFFSET, &id.term.0.to_le_bytes());
    let checksum = checksum_excluding(extent, CHECKSUM_OFFSET);
    put(extent, CHECKSUM_OFFSET, &checksum.to_le_bytes());
}

/// Reads the cell and snapshot id from the start of a snapshot file, without verifying the checksum.
pub fn peek_snapshot_header(bytes: &[u8]) -> Option<(CellId, SnapshotId)> {
    let header = bytes.get(..SNAPSHOT_HEADER_BYTES).filter(|header| get_u64(header, 0) == SNAPSHOT_MAGIC)?;
    let id = SnapshotId { index: LogIndex(get_u64(header, 24)), term: recorded_term(header) };
    Some((CellId(get_u16(header, 16)), id))
}

/// Summary of a fully verified snapshot file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotInspection {
    /// The snapshot's index and term.
    pub id: SnapshotId,
    /// The file size.
    pub bytes: u64,
    /// Number of chunks.
    pub chunks: u32,
}

/// Reads a snapshot and passes each verified chunk to `visit`. [`Log::snapshots`](crate::Log::snapshots)
/// lists the snapshots that should exist.
///
/// # Errors
///
/// Fails if the file is missing, unreadable, corrupt or holds another snapshot. The caller must then discard
/// the chunks already visited.
pub fn load_snapshot(
    storage: &mut dyn StorageRead,
    cell: CellId,
    id: SnapshotId,
    visit: &mut dyn FnMut(&[u8]),
) -> Result<(), SnapshotFileError> {
    read_chunks(storage, cell, id.index, Some(id.term), visit).map(|_| ())
}

/// Like [`load_snapshot`], but takes the term from the first chunk, for callers that only know the file name.
///
/// # Errors
///
/// Same as [`load_snapshot`].
pub fn inspect_snapshot(
    storage: &mut dyn StorageRead,
    cell: CellId,
    index: LogIndex,
    visit: &mut dyn FnMut(&[u8]),
) -> Result<SnapshotInspection, SnapshotFileError> {
    read_chunks(storage, cell, index, None, visit)
}

fn read_chunks(
    storage: &mut dyn StorageRead,
    cell: CellId,
    index: LogIndex,
    mut term: Option<Term>,
    visit: &mut dyn FnMut(&[u8]),
) -> Result<SnapshotInspection, SnapshotFileError> {
    let file = FileName::Snapshot { cell, index };
    let files = storage.list().map_err(|error| SnapshotFileError::Disk { file: None, error })?;
    let Some(&(_, bytes)) = files.iter().find(|(found, _)| *found == file) else {
        return Err(SnapshotFileError::Missing { file });
    };
    let mut extent = vec![0; SNAPSHOT_STRIDE_BYTES];
    for chunk in 0.. {
        let id = SnapshotId { index, term: term.unwrap_or_default() };
        let mut location = ChunkLocation { cell, id, chunk };
        let Some(len) = location.extent_in(bytes) else {
            break;
        };
        let read = storage.read(file, location.offset(), &mut extent[..len]);
        read.map_err(|error| SnapshotFileError::Disk { file: Some(file), error })?;
        location.id.term = *term.get_or_insert(recorded_term(&extent));
        let (payload, is_last) = location.verify(&extent[..len], bytes)?;
        visit(payload);
        if is_last {
            return Ok(SnapshotInspection { id: location.id, bytes, chunks: chunk + 1 });
        }
    }
    Err(SnapshotFileError::Truncated { file, bytes })
}
