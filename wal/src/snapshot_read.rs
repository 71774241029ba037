//! Reads snapshot chunks for followers that are too far behind to catch up from the log.
//!
//! Only retained snapshots are read, and every chunk is verified. A corrupt chunk is reported to the caller
//! and does not fail the log.

use lockstep_wire::{CellId, SnapshotId};

use crate::catch_up::{ReadDone, ReadId, ReadOutcome, ReadsFull};
use crate::chunk::{ChunkLocation, SnapshotFileError};
use crate::disk::{Action, DiskError, DiskOp, Lane, OpId};
use crate::log::Log;

/// An in-flight chunk read.
#[derive(Debug)]
pub(crate) struct ChunkRead {
    pub(crate) id: ReadId,
    pub(crate) location: ChunkLocation,
    pub(crate) op: OpId,
    file_bytes: u64,
}

impl Log {
    /// Queues a read of one chunk of a retained snapshot. [`Log::poll_read`] returns the result.
    ///
    /// # Errors
    ///
    /// Returns [`ReadsFull`] if the read queue is full.
    pub fn read_snapshot(&mut self, cell: CellId, id: SnapshotId, chunk: u32) -> Result<ReadId, ReadsFull> {
        self.catch_up.enqueue_chunk(ChunkLocation { cell, id, chunk })
    }

    /// Returns the read operation, or `None` if the read finished without I/O.
    pub(crate) fn start_chunk_read(&mut self, id: ReadId, location: ChunkLocation) -> Option<DiskOp> {
        let ChunkLocation { cell, id: snapshot, .. } = location;
        let file = location.file();
        let stored = self.snapshots.file_size(cell, snapshot.index);
        let Some(bytes) = stored.filter(|_| self.snapshots(cell).any(|retained| retained == snapshot)) else {
            self.finish_chunk_read(id, cell, ReadOutcome::SnapshotUnavailable);
            return None;
        };
        let Some(len) = location.extent_in(bytes) else {
            let outcome = ReadOutcome::BadChunk(SnapshotFileError::Truncated { file, bytes });
            self.finish_chunk_read(id, cell, outcome);
            return None;
        };
        let op = self.next_op(Lane::Read, Action::Read { file, offset: location.offset(), len });
        self.catch_up.chunk = Some(ChunkRead { id, location, op: op.id, file_bytes: bytes });
        Some(op)
    }

    pub(crate) fn on_chunk_read(&mut self, chunk: ChunkRead, result: Result<&[u8], DiskError>) {
        let ChunkRead { id, location, file_bytes, .. } = chunk;
        let read = result.map_err(|error| SnapshotFileError::Disk { file: Some(location.file()), error });
        let outcome = match read.and_then(|bytes| location.verify(bytes, file_bytes)) {
            Ok((payload, is_last)) => ReadOutcome::Chunk { payload: payload.to_vec(), is_last },
            Err(error) => {
                self.mark_snapshot_damaged(location.cell, location.id);
                ReadOutcome::BadChunk(error)
            }
        };
        self.finish_chunk_read(id, location.cell, outcome);
    }

    fn finish_chunk_read(&mut self, id: ReadId, cell: CellId, outcome: ReadOutcome) {
        self.catch_up.finished.push_back(ReadDone { id, cell, outcome });
    }
}
