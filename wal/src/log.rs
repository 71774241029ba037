//! A shard's running log: append, group commit and segment rotation.
//!
//! Records become durable in append order, and `durable` advances only after the disk confirms the write. One
//! batch is in flight at a time; records appended meanwhile go into the next batch. Disk errors are fatal.
//! While no segment can be allocated, the caller decides which requests to admit (see
//! [`Log::allocation_error`]).
//!
//! The rest of `Log` is implemented in `catch_up`, `preallocation`, `retention`, `snapshot` and
//! `snapshot_read`.

use std::fmt;

use lockstep_wire::mutant;
use lockstep_wire::{CellId, CellSet, LogIndex, RecordKind, SnapshotId, Term};

use crate::batch::{self, BatchHeader, prefix_that_fits};
use crate::catalog::{Catalog, Position};
use crate::catch_up::CatchUp;
use crate::disk::{Action, DiskDone, DiskError, DiskOp, FileName, Lane, OpId, SegmentSequence, ShardId};
use crate::error::Damage;
use crate::holes::Holes;
use crate::layout::{BATCH_BYTES_MAX, BLOCK_BYTES, PAYLOAD_BYTES_MAX, STAGED_BYTES_MAX};
use crate::preallocation::Preallocator;
use crate::record::{Lsn, Record};
use crate::retention::SNAPSHOT_RECORD_BYTES;
use crate::snapshot::Snapshots;
use crate::superblock::Superblock;

/// An error from [`Log::append`]. The log is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppendError {
    /// The payload is longer than `PAYLOAD_BYTES_MAX`.
    PayloadTooLong {
        /// The payload length.
        bytes: usize,
    },
    /// The staging buffer would exceed `STAGED_BYTES_MAX`.
    StagingFull,
    /// The log has failed.
    Failed,
}

impl fmt::Display for AppendError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AppendError::PayloadTooLong { bytes } => {
                write!(f, "record of {bytes} bytes exceeds the limit of {PAYLOAD_BYTES_MAX}")
            }
            AppendError::StagingFull => {
                f.write_str("the log's staging buffer is full: the disk is not keeping up")
            }
            AppendError::Failed => f.write_str("the log has failed"),
        }
    }
}

impl std::error::Error for AppendError {}

/// A fatal error that stopped the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The disk reported an error.
    Disk {
        /// The affected file, or `None` for the directory.
        file: Option<FileName>,
        /// The cause.
        error: DiskError,
    },
    /// A read found corrupt data.
    Damaged(Damage),
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Failure::Disk { file: Some(file), error } => write!(f, "{file}: {error}; the log has stopped"),
            Failure::Disk { file: None, error } => write!(f, "data directory: {error}; the log has stopped"),
            Failure::Damaged(damage) => write!(f, "the log is damaged: {damage}; the log has stopped"),
        }
    }
}

/// The position and chain state for the next batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Tail {
    pub(crate) position: Position,
    pub(crate) batch_sequence: u64,
    pub(crate) previous_checksum: u32,
}

/// The in-flight write on the commit lane.
#[derive(Clone, Copy, Debug)]
struct Commit {
    op: OpId,
    extent_bytes: usize,
    records: u32,
    record_bytes: usize,
    seals: Option<SegmentSequence>,
    /// The batch's checksum and `oldest_needed`, set by `fill`.
    filled: Option<(u32, SegmentSequence)>,
}

/// The write-ahead log of one shard, created by [`Log::open`].
#[derive(Debug)]
pub struct Log {
    pub(crate) superblock: Superblock,
    pub(crate) shard: ShardId,
    salt: u64,
    pub(crate) catalog: Catalog,
    /// Encoded records. The first `consumed` bytes are already in a batch.
    staged: Vec<u8>,
    consumed: usize,
    appended: Lsn,
    pub(crate) durable: Lsn,
    pub(crate) tail: Tail,
    commit: Option<Commit>,
    /// `oldest_needed` of the newest durable batch. Earlier segments may be removed.
    pub(crate) announced_oldest: SegmentSequence,
    pub(crate) preallocator: Preallocator,
    pub(crate) catch_up: CatchUp,
    pub(crate) snapshots: Snapshots,
    last_op_id: u64,
    failure: Option<Failure>,
}

/// The recovered state from which a log resumes.
pub(crate) struct Recovered {
    pub(crate) catalog: Catalog,
    pub(crate) tail: Tail,
    pub(crate) last_lsn: Lsn,
    pub(crate) announced_oldest: SegmentSequence,
    pub(crate) spares: usize,
    pub(crate) holes: Holes,
    pub(crate) snapshots: Snapshots,
}

impl Log {
    pub(crate) fn from_recovered(
        superblock: Superblock,
        shard: ShardId,
        salt: u64,
        recovered: Recovered,
    ) -> Log {
        Log {
            superblock,
            shard,
            salt,
            catalog: recovered.catalog,
            staged: Vec::with_capacity(2 * BATCH_BYTES_MAX),
            consumed: 0,
            appended: recovered.last_lsn,
            durable: recovered.last_lsn,
            tail: recovered.tail,
            commit: None,
            announced_oldest: recovered.announced_oldest,
            preallocator: Preallocator::new(recovered.spares, recovered.holes),
            catch_up: CatchUp::default(),
            snapshots: recovered.snapshots,
            last_op_id: 0,
            failure: None,
        }
    }

    /// Appends a record and returns its LSN. The record is durable once [`Log::durable`] reaches that LSN.
    ///
    /// Append a snapshot record only after [`Complete`](crate::SnapshotOutcome::Complete), and with an empty
    /// payload, which the log fills in. If the snapshot does not match the cell's entries, as when it is
    /// installed from a leader, truncate all entries first. A truncation and the next record become durable
    /// atomically if both are appended before the next [`Log::poll_op`].
    ///
    /// # Errors
    ///
    /// Fails if the payload is too long, the staging buffer is full or the log has failed.
    ///
    /// # Panics
    ///
    /// - An entry does not follow the cell's last entry or newest snapshot.
    /// - A partial truncation removes entries that the newest snapshot covers.
    /// - A snapshot record moves backwards or has no complete snapshot file.
    pub fn append(
        &mut self,
        cell: CellId,
        kind: RecordKind,
        term: Term,
        index: LogIndex,
        payload: &[u8],
    ) -> Result<Lsn, AppendError> {
        let snapshot_payload;
        let payload = if kind == RecordKind::Snapshot {
            snapshot_payload = self.snapshot_record_payload(cell, SnapshotId { index, term }, payload);
            &snapshot_payload
        } else {
            payload
        };
        let record = Record { cell, kind, term, index, payload };
        if self.failure.is_some() {
            return Err(AppendError::Failed);
        }
        if payload.len() > PAYLOAD_BYTES_MAX {
            return Err(AppendError::PayloadTooLong { bytes: payload.len() });
        }
        if self.staged_bytes() + record.encoded_bytes() > STAGED_BYTES_MAX {
            return Err(AppendError::StagingFull);
        }
        let lsn = Lsn(self.appended.0 + 1);
        assert!(
            self.catalog.admit(lsn, &record).is_ok(),
            "{kind:?} {index} of cell {cell} does not follow {:?} and {:?}",
            self.catalog.entries(cell),
            self.catalog.newest_snapshot_record(cell)
        );
        record.encode(&mut self.staged);
        self.appended = lsn;
        Ok(lsn)
    }

    /// Appends the record that retires the cell's replica, and returns its LSN. Once it is durable, the log
    /// removes the cell's snapshots and stops retaining its other records. Append nothing for the cell
    /// afterwards.
    ///
    /// # Errors
    ///
    /// Fails like [`Log::append`].
    pub fn retire(&mut self, cell: CellId) -> Result<Lsn, AppendError> {
        self.abandon_snapshot(cell);
        let lsn = self.append(cell, RecordKind::Retired, Term(0), LogIndex(0), &[])?;
        mutant!(ReleaseBeforeRetired, {
            self.catalog.apply_durable(lsn);
            self.snapshots.schedule_sweep();
        });
        Ok(lsn)
    }

    /// The retired cells. After [`Log::open`], their records are durable.
    pub fn retired_cells(&self) -> CellSet {
        self.catalog.retired_cells()
    }

    /// The highest LSN that is guaranteed to survive a power loss.
    pub fn durable(&self) -> Lsn {
        self.durable
    }

    /// The LSN of the last appended record.
    pub fn appended(&self) -> Lsn {
        self.appended
    }

    /// Number of bytes waiting for a batch. The caller's admission control should keep this well below
    /// `STAGED_BYTES_MAX`.
    pub fn staged_bytes(&self) -> usize {
        self.staged.len() - self.consumed
    }

    /// First and last index of a cell's entries, including those not yet durable, or `None` if it has none.
    pub fn entries(&self, cell: CellId) -> Option<(LogIndex, LogIndex)> {
        self.catalog.entries(cell)
    }

    /// The error that stopped the log, if any. A failed log rejects appends, issues no I/O and makes nothing
    /// more durable.
    pub fn failure(&self) -> Option<Failure> {
        self.failure
    }

    /// Returns the next operation for the driver to start, if any.
    pub fn poll_op(&mut self) -> Option<DiskOp> {
        if self.failure.is_some() {
            return None;
        }
        self.stage_carried();
        self.poll_commit()
            .or_else(|| self.poll_preallocation())
            .or_else(|| self.poll_catch_up())
            .or_else(|| self.poll_snapshot_op())
    }

    /// Copies the data for an [`Action::Write`] or [`Action::Extend`] into `bytes`, which must have the
    /// operation's length.
    ///
    /// # Panics
    ///
    /// If `op` is not an in-flight write or was already filled.
    pub fn fill(&mut self, op: OpId, bytes: &mut [u8]) {
        match self.commit {
            Some(commit) if commit.op == op => self.fill_commit(commit, bytes),
            _ if self.snapshots.is_in_flight(op) => self.fill_snapshot(bytes),
            _ => self.fill_segment_header(op, bytes),
        }
    }

    /// Handles the completion of a disk operation.
    ///
    /// # Panics
    ///
    /// If the operation is not in flight.
    pub fn on_disk_done(&mut self, done: DiskDone<'_>) {
        if self.failure.is_some() {
            return;
        }
        match self.commit {
            Some(commit) if commit.op == done.op => match done.result {
                Ok(_) => self.on_committed(commit),
                Err(error) => {
                    mutant!(ContinueAfterFailedSync, { return self.on_committed(commit) });
                    let file = Some(self.segment_file(self.tail.position.segment));
                    self.fail(Failure::Disk { file, error });
                }
            },
            _ if self.preallocator.is_in_flight(done.op) => {
                self.on_preallocation_done(done.result.map(|_| ()))
            }
            _ if self.snapshots.is_in_flight(done.op) => self.on_snapshot_done(done.result.map(|_| ())),
            _ => self.on_catch_up_done(done),
        }
    }

    pub(crate) fn fail(&mut self, failure: Failure) {
        self.failure = Some(failure);
    }

    pub(crate) fn segment_file(&self, sequence: SegmentSequence) -> FileName {
        FileName::Segment { shard: self.shard, sequence }
    }

    fn snapshot_record_payload(
        &self,
        cell: CellId,
        id: SnapshotId,
        payload: &[u8],
    ) -> [u8; SNAPSHOT_RECORD_BYTES] {
        assert!(payload.is_empty(), "snapshot records must be appended without a payload");
        let is_complete = self.snapshots.file_size(cell, id.index).is_some();
        assert!(is_complete, "snapshot record {} of cell {cell} has no complete snapshot file", id.index);
        self.catalog.next_snapshot_record(cell, id).payload()
    }

    pub(crate) fn next_op(&mut self, lane: Lane, action: Action) -> DiskOp {
        self.last_op_id += 1;
        DiskOp { id: OpId(self.last_op_id), lane, action }
    }

    /// Restages any carried records that prevent the oldest segment from being recycled.
    fn stage_carried(&mut self) {
        if let Some(segment) = self.segment_to_vacate() {
            let before = self.staged.len();
            let count = self.catalog.encode_carried(segment, &mut self.staged);
            if self.staged.len() > before {
                self.catalog.unplace_carried(segment);
                self.appended = Lsn(self.appended.0 + u64::from(count));
            }
        }
    }

    fn poll_commit(&mut self) -> Option<DiskOp> {
        if self.commit.is_some() {
            return None;
        }
        let (records, record_bytes) = prefix_that_fits(&self.staged[self.consumed..]);
        if records == 0 && !self.needs_announcement() {
            return None;
        }
        let batch_bytes = batch::extent_bytes(record_bytes);
        let Position { segment, offset } = self.tail.position;
        // Reserve one block for the seal.
        let fits = offset + (batch_bytes + BLOCK_BYTES) as u64 <= self.superblock.segment_bytes;
        if !fits && self.preallocator.spares() == 0 {
            return None;
        }
        let extent_bytes = if fits { batch_bytes } else { BLOCK_BYTES };
        if self.preallocator.holes.overlap(self.tail.position, extent_bytes) {
            return None;
        }
        let op = self.next_op(
            Lane::Commit,
            Action::Write { file: self.segment_file(segment), offset, len: extent_bytes },
        );
        self.commit = Some(Commit {
            op: op.id,
            extent_bytes,
            records: if fits { records } else { 0 },
            record_bytes: if fits { record_bytes } else { 0 },
            seals: (!fits).then_some(segment.next()),
            filled: None,
        });
        Some(op)
    }

    fn fill_commit(&mut self, commit: Commit, bytes: &mut [u8]) {
        assert_eq!(bytes.len(), commit.extent_bytes, "buffer length must match the operation");
        assert!(commit.filled.is_none(), "write was already filled");
        let records = &self.staged[self.consumed..self.consumed + commit.record_bytes];
        let first_lsn = Lsn(self.durable.0 + 1);
        let mut lsn = first_lsn;
        let mut rest = records;
        while let Some((record, remainder)) = Record::decode(rest) {
            self.catalog.place(self.tail.position, lsn, &record);
            lsn = Lsn(lsn.0 + 1);
            rest = remainder;
        }
        let oldest_needed = self.catalog.oldest_needed();
        let header = BatchHeader {
            segment: self.tail.position.segment,
            sequence: self.tail.batch_sequence,
            first_lsn,
            salt: self.salt,
            previous_checksum: self.tail.previous_checksum,
            record_count: commit.records,
            oldest_needed,
            seals: commit.seals,
        };
        let checksum = header.encode(records, self.tail.position.offset, bytes);
        self.commit = Some(Commit { filled: Some((checksum, oldest_needed)), ..commit });
        self.consume_staged(commit.record_bytes);
    }

    /// `oldest_needed` of the in-flight batch, or the maximum if none has been filled.
    pub(crate) fn in_flight_oldest(&self) -> SegmentSequence {
        let filled = self.commit.and_then(|commit| commit.filled);
        filled.map_or(SegmentSequence(u64::MAX), |(_, oldest)| oldest)
    }

    /// Discards staged bytes that were copied into a batch, keeping the buffer's capacity.
    fn consume_staged(&mut self, record_bytes: usize) {
        self.consumed += record_bytes;
        if self.consumed == self.staged.len() {
            self.staged.clear();
            self.consumed = 0;
        } else if self.consumed > self.staged.len() / 2 {
            self.staged.drain(..self.consumed);
            self.consumed = 0;
        }
    }

    fn on_committed(&mut self, commit: Commit) {
        let (checksum, oldest_needed) = commit.filled.expect("a write is filled before it is done");
        self.commit = None;
        self.durable = Lsn(self.durable.0 + u64::from(commit.records));
        if self.catalog.apply_durable(self.durable) {
            self.snapshots.schedule_sweep();
        }
        self.announced_oldest = oldest_needed;
        self.tail.position.offset += commit.extent_bytes as u64;
        self.tail.batch_sequence += 1;
        self.tail.previous_checksum = checksum;
        self.catalog.advance(self.tail.position.offset);
        if let Some(next) = commit.seals {
            // A spare's header and directory entry are already durable.
            self.preallocator.take_spare();
            self.tail.position = Position { segment: next, offset: BLOCK_BYTES as u64 };
            self.catalog.open_segment(next, BLOCK_BYTES as u64, Lsn(self.durable.0 + 1));
        }
    }
}
