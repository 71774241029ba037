//! Reads entries from disk for lagging followers.
//!
//! A read returns durable, verified, contiguous entries from the requested index. Truncated entries are never
//! returned, even if the truncation is appended during the read. Snapshot chunk reads share the same queue
//! (see `snapshot_read`). Nothing is cached, because the caller keeps recent entries in memory.

use std::collections::VecDeque;

use lockstep_wire::{CellId, LogIndex, RecordKind};

use crate::batch::Batch;
use crate::catalog::Position;
use crate::chunk::{ChunkLocation, SnapshotFileError};
use crate::disk::{Action, DiskDone, DiskOp, FileName, Lane, OpId, SegmentSequence};
use crate::error::Damage;
use crate::layout::{BLOCK_BYTES, READ_BYTES_MAX, READS_MAX};
use crate::log::{Failure, Log};
use crate::record::LoggedRecord;
use crate::snapshot_read::ChunkRead;

/// Identifies a read within one log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReadId(pub u64);

/// `READS_MAX` reads are already queued. Retry later.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadsFull;

/// The result of a read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReadOutcome {
    /// Contiguous entries from the requested index, up to the byte limit or the durable end of the log. Empty
    /// if the first entry is not durable yet or has been truncated.
    Entries(Vec<LoggedRecord>),
    /// The first requested entry has been compacted, so the follower needs a snapshot.
    NotInLog,
    /// A verified snapshot chunk.
    Chunk {
        /// The chunk's data.
        payload: Vec<u8>,
        /// Whether this is the snapshot's last chunk.
        is_last: bool,
    },
    /// The requested snapshot is not retained, or its file is missing.
    SnapshotUnavailable,
    /// The chunk is corrupt or unreadable. This does not fail the log.
    BadChunk(SnapshotFileError),
}

impl ReadOutcome {
    /// Returns the entries, or `None` for any other outcome.
    pub fn into_entries(self) -> Option<Vec<LoggedRecord>> {
        match self {
            ReadOutcome::Entries(entries) => Some(entries),
            ReadOutcome::NotInLog
            | ReadOutcome::Chunk { .. }
            | ReadOutcome::SnapshotUnavailable
            | ReadOutcome::BadChunk(_) => None,
        }
    }

    /// Returns the chunk as `(payload, is_last)`, or `None` for any other outcome.
    pub fn into_chunk(self) -> Option<(Vec<u8>, bool)> {
        match self {
            ReadOutcome::Chunk { payload, is_last } => Some((payload, is_last)),
            ReadOutcome::Entries(_)
            | ReadOutcome::NotInLog
            | ReadOutcome::SnapshotUnavailable
            | ReadOutcome::BadChunk(_) => None,
        }
    }
}

/// A finished read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadDone {
    /// The id returned when the read was queued.
    pub id: ReadId,
    /// The cell whose entries or snapshot were read.
    pub cell: CellId,
    /// The result.
    pub outcome: ReadOutcome,
}

#[derive(Clone, Copy, Debug)]
enum QueuedRead {
    Entries(Request),
    Chunk { id: ReadId, location: ChunkLocation },
}

#[derive(Clone, Copy, Debug)]
struct Request {
    id: ReadId,
    cell: CellId,
    from: LogIndex,
    to: LogIndex,
    bytes_max: usize,
}

#[derive(Debug)]
struct ActiveRead {
    request: Request,
    position: Position,
    entries: Vec<LoggedRecord>,
    bytes: usize,
    in_flight: Option<OpId>,
}

impl ActiveRead {
    fn next_index(&self) -> LogIndex {
        LogIndex(self.request.from.0 + self.entries.len() as u64)
    }

    fn is_satisfied(&self) -> bool {
        self.next_index() > self.request.to
            || (!self.entries.is_empty() && self.bytes >= self.request.bytes_max)
    }
}

/// The read queue. One read runs at a time.
#[derive(Debug, Default)]
pub(crate) struct CatchUp {
    last_id: u64,
    waiting: VecDeque<QueuedRead>,
    active: Option<ActiveRead>,
    pub(crate) chunk: Option<ChunkRead>,
    pub(crate) finished: VecDeque<ReadDone>,
}

impl CatchUp {
    /// The segment being read, which must not be recycled.
    pub(crate) fn reading_segment(&self) -> Option<SegmentSequence> {
        self.active.as_ref().map(|active| active.position.segment)
    }

    /// The snapshot file being read, which must not be removed.
    pub(crate) fn snapshot_being_read(&self) -> Option<FileName> {
        self.chunk.as_ref().map(|active| active.location.file())
    }

    fn enqueue(&mut self, waiting: impl FnOnce(ReadId) -> QueuedRead) -> Result<ReadId, ReadsFull> {
        if self.waiting.len() + self.finished.len() >= READS_MAX {
            return Err(ReadsFull);
        }
        self.last_id += 1;
        let id = ReadId(self.last_id);
        self.waiting.push_back(waiting(id));
        Ok(id)
    }

    pub(crate) fn enqueue_chunk(&mut self, location: ChunkLocation) -> Result<ReadId, ReadsFull> {
        self.enqueue(|id| QueuedRead::Chunk { id, location })
    }
}

impl Log {
    /// Queues a read of the cell's entries `from..=to`. It stops once it has at least one entry and
    /// `bytes_max` bytes of payload. [`Log::poll_read`] returns the result.
    ///
    /// # Errors
    ///
    /// Returns [`ReadsFull`] if the read queue is full.
    pub fn read(
        &mut self,
        cell: CellId,
        from: LogIndex,
        to: LogIndex,
        bytes_max: usize,
    ) -> Result<ReadId, ReadsFull> {
        self.catch_up.enqueue(|id| QueuedRead::Entries(Request { id, cell, from, to, bytes_max }))
    }

    /// Returns the next finished read. Reads that need no I/O finish during the next [`Log::poll_op`].
    pub fn poll_read(&mut self) -> Option<ReadDone> {
        self.catch_up.finished.pop_front()
    }

    pub(crate) fn poll_catch_up(&mut self) -> Option<DiskOp> {
        loop {
            if self.catch_up.chunk.is_some() {
                return None;
            }
            if self.catch_up.active.is_none() {
                match self.catch_up.waiting.pop_front()? {
                    QueuedRead::Entries(request) => self.start_read(request),
                    QueuedRead::Chunk { id, location } => {
                        if let Some(op) = self.start_chunk_read(id, location) {
                            return Some(op);
                        }
                    }
                }
                continue;
            }
            let active = self.catch_up.active.as_mut()?;
            if active.in_flight.is_some() {
                return None;
            }
            let Position { segment, offset } = active.position;
            let end = self.catalog.end_of(segment).expect("a segment stays live while it is read");
            if active.is_satisfied() || (offset >= end && self.catalog.end_of(segment.next()).is_none()) {
                self.finish_read();
                continue;
            }
            if offset >= end {
                active.position = Position { segment: segment.next(), offset: BLOCK_BYTES as u64 };
                continue;
            }
            let len = usize::try_from(end - offset).map_or(READ_BYTES_MAX, |left| left.min(READ_BYTES_MAX));
            let op = self.next_op(Lane::Read, Action::Read { file: self.segment_file(segment), offset, len });
            self.catch_up.active.as_mut()?.in_flight = Some(op.id);
            return Some(op);
        }
    }

    fn start_read(&mut self, request: Request) {
        let position = self.catalog.locate(request.cell, request.from);
        let outcome = match (self.catalog.entries(request.cell), position) {
            (Some((first, last)), _) if request.from < first || request.from > last => {
                if request.from < first { ReadOutcome::NotInLog } else { ReadOutcome::Entries(Vec::new()) }
            }
            (Some(_), Some(position)) => {
                let entries = Vec::new();
                self.catch_up.active =
                    Some(ActiveRead { request, position, entries, bytes: 0, in_flight: None });
                return;
            }
            // The entry is staged but not written yet.
            (Some(_), None) => ReadOutcome::Entries(Vec::new()),
            (None, _) => ReadOutcome::NotInLog,
        };
        self.catch_up.finished.push_back(ReadDone { id: request.id, cell: request.cell, outcome });
    }

    fn finish_read(&mut self) {
        let Some(ActiveRead { request: Request { id, cell, .. }, mut entries, .. }) =
            self.catch_up.active.take()
        else {
            return;
        };
        // Drop everything from the first entry that was truncated during the read.
        let stale = entries.iter().position(|entry| !self.catalog.is_current(cell, entry.index, entry.lsn));
        entries.truncate(stale.unwrap_or(entries.len()));
        self.catch_up.finished.push_back(ReadDone { id, cell, outcome: ReadOutcome::Entries(entries) });
    }

    pub(crate) fn on_catch_up_done(&mut self, done: DiskDone<'_>) {
        if let Some(chunk) = self.catch_up.chunk.take_if(|chunk| chunk.op == done.op) {
            self.on_chunk_read(chunk, done.result);
            return;
        }
        let active = self.catch_up.active.as_mut().filter(|active| active.in_flight == Some(done.op));
        let active = active.expect("completion for an operation that is not in flight");
        active.in_flight = None;
        let Position { segment, offset } = active.position;
        let bytes = match done.result {
            Ok(bytes) => bytes,
            Err(error) => {
                self.fail(Failure::Disk { file: Some(self.segment_file(segment)), error });
                return;
            }
        };
        let mut used = 0;
        while !active.is_satisfied() {
            let position = Position { segment, offset: offset + used as u64 };
            let Some(batch) = Batch::verify(&bytes[used..], position).filter(Batch::is_well_formed) else {
                break;
            };
            used += batch.extent_bytes;
            for (lsn, record) in batch.records() {
                let is_next = record.cell == active.request.cell
                    && record.kind == RecordKind::Entry
                    && record.index == active.next_index()
                    && self.catalog.is_current(record.cell, record.index, lsn);
                if is_next && !active.is_satisfied() {
                    active.bytes += record.payload.len();
                    active.entries.push(LoggedRecord::new(lsn, &record));
                }
            }
        }
        active.position.offset += used as u64;
        // The last batch in the buffer may be incomplete, but the first always fits. If it does not verify,
        // it is corrupt.
        if used == 0 {
            let file = self.segment_file(segment);
            self.fail(Failure::Damaged(Damage { file, offset, after: None, before: None }));
        }
    }
}
