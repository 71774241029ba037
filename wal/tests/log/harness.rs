//! Test harness: one shard's log on a formatted in-memory disk.

use std::rc::Rc;

use lockstep_wal::disk::{DiskOp, FileName, Lane, SegmentSequence, ShardId, StorageRead};
use lockstep_wal::layout::{SEGMENT_BYTES_MIN, UNCOVERED_ENTRIES_MAX};
use lockstep_wal::memory::{MemoryDisk, Ticket};
use lockstep_wal::{
    Inspection, Log, Lsn, ReadOutcome, Record, RecordKind, RecoveryError, SnapshotDone, SnapshotFileError,
    SnapshotId, SnapshotOutcome, Superblock, format, inspect, load_snapshot, lock_directory,
};
use lockstep_wire::limit::SNAPSHOT_CHUNK_BYTES_MAX;
use lockstep_wire::rng::Rng;
use lockstep_wire::{CellId, ClusterId, Incarnation, LogIndex, NodeId, Term};

pub(crate) const SHARD: ShardId = ShardId(0);
pub(crate) const CELL: CellId = CellId(3);
pub(crate) const OTHER: CellId = CellId(7);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct OwnedRecord {
    pub(crate) cell: CellId,
    pub(crate) kind: RecordKind,
    pub(crate) term: Term,
    pub(crate) index: LogIndex,
    /// Reference-counted, because the model clones records often.
    pub(crate) payload: Rc<[u8]>,
}

impl OwnedRecord {
    pub(crate) fn new(record: &Record<'_>) -> OwnedRecord {
        OwnedRecord {
            cell: record.cell,
            kind: record.kind,
            term: record.term,
            index: record.index,
            payload: record.payload.into(),
        }
    }
}

pub(crate) fn superblock() -> Superblock {
    Superblock {
        cluster: ClusterId([1; 16]),
        node: NodeId(2),
        incarnation: Incarnation([3; 16]),
        shards: 1,
        cells: 2,
        hosted: lockstep_wire::CellSet::all(2),
        segment_bytes: SEGMENT_BYTES_MIN,
    }
}

pub(crate) fn formatted() -> MemoryDisk {
    let mut disk = MemoryDisk::new();
    format(&mut disk, &superblock()).expect("an empty disk can be formatted");
    disk
}

pub(crate) fn segment(sequence: u64) -> FileName {
    FileName::Segment { shard: SHARD, sequence: SegmentSequence(sequence) }
}

pub(crate) struct Harness {
    pub(crate) disk: MemoryDisk,
    pub(crate) rng: Rng,
    pub(crate) log: Log,
    pub(crate) starts: u64,
}

impl Harness {
    pub(crate) fn new(seed: u64) -> Harness {
        let mut disk = formatted();
        let superblock = lock_directory(&mut disk).expect("lock directory");
        let (log, _) = Log::open(&mut disk, &superblock, SHARD, 1, &mut |_, _| {}).expect("a new log opens");
        Harness { disk, rng: Rng::new(seed), log, starts: 1 }
    }

    /// Copies the disk. Call [`Harness::reopen`] before using the copy's log.
    pub(crate) fn fork(&self, seed: u64) -> Harness {
        Harness { disk: self.disk.clone(), ..Harness::new(seed) }
    }

    /// Appends an entry without running any I/O.
    pub(crate) fn entry(&mut self, cell: CellId, term: u64, index: u64, payload: &[u8]) -> Lsn {
        self.record(cell, RecordKind::Entry, term, index, payload)
    }

    pub(crate) fn record(
        &mut self,
        cell: CellId,
        kind: RecordKind,
        term: u64,
        index: u64,
        payload: &[u8],
    ) -> Lsn {
        self.log
            .append(cell, kind, Term(term), LogIndex(index), payload)
            .expect("the record is within limits")
    }

    /// Appends entries and commits each in its own batch.
    pub(crate) fn entries(
        &mut self,
        cell: CellId,
        term: u64,
        indexes: std::ops::RangeInclusive<u64>,
        bytes: usize,
    ) {
        for index in indexes {
            let lsn = self.entry(cell, term, index, &payload(term, index, bytes));
            self.run_until_idle();
            assert!(self.log.durable() >= lsn);
        }
    }

    /// Writes a single-chunk snapshot and appends its record. On return, only the file is durable.
    pub(crate) fn snapshot(&mut self, cell: CellId, term: u64, index: u64) -> Lsn {
        let id = snapshot_id(term, index);
        self.write_snapshot(cell, id, &payload(term, index, 100));
        self.record(cell, RecordKind::Snapshot, term, index, b"")
    }

    /// Writes a complete snapshot file without appending its record.
    pub(crate) fn write_snapshot(&mut self, cell: CellId, id: SnapshotId, contents: &[u8]) {
        self.log.begin_snapshot(cell, id);
        let chunks: Vec<&[u8]> = chunks(contents);
        for (chunk, bytes) in (0..).zip(&chunks) {
            let is_last = chunk + 1 == chunks.len();
            let number = u32::try_from(chunk).unwrap();
            self.log.write_snapshot(cell, number, is_last, bytes);
            self.run_until_idle();
            let outcome =
                if is_last { SnapshotOutcome::Complete } else { SnapshotOutcome::Staged { chunk: number } };
            assert_eq!(self.log.poll_snapshot(), Some(SnapshotDone { cell, id, outcome }));
        }
    }

    /// Installs a snapshot as if from a leader, replacing all entries.
    pub(crate) fn install(&mut self, cell: CellId, term: u64, index: u64) {
        self.write_snapshot(cell, snapshot_id(term, index), &payload(term, index, 100));
        self.record(cell, RecordKind::Truncate, term, 1, b"");
        self.record(cell, RecordKind::Snapshot, term, index, b"");
    }

    /// Releases the entries up to `index` by taking two snapshots.
    pub(crate) fn release(&mut self, cell: CellId, term: u64, index: u64) {
        self.snapshot(cell, term, index);
        self.snapshot(cell, term, index + 1);
        self.run_until_idle();
    }

    pub(crate) fn run_until_idle(&mut self) {
        self.disk.run_until_idle(&mut self.log, &mut self.rng);
        assert_eq!(self.log.failure(), None);
    }

    /// Puts every operation that the log wants in flight.
    pub(crate) fn submit_all(&mut self) {
        while let Some(op) = self.log.poll_op() {
            self.disk.submit(&mut self.log, op);
        }
    }

    pub(crate) fn complete(&mut self, ticket: Ticket) {
        let completion = self.disk.complete(ticket, &mut self.rng);
        self.log.on_disk_done(completion.done());
    }

    pub(crate) fn execute(&mut self, op: DiskOp) {
        let ticket = self.disk.submit(&mut self.log, op);
        self.complete(ticket);
    }

    /// Runs until idle, while the operations that are already in flight stall.
    pub(crate) fn run_new_operations(&mut self) {
        while let Some(op) = self.log.poll_op() {
            self.execute(op);
        }
    }

    /// Completes the oldest operation. Returns `false` if there is none.
    pub(crate) fn step(&mut self) -> bool {
        self.submit_all();
        let oldest = self.disk.pending().next();
        oldest.map(|(ticket, _)| self.complete(ticket)).is_some()
    }

    /// Completes the operation of one lane. Returns `false` if there is none.
    pub(crate) fn step_lane(&mut self, lane: Lane) -> bool {
        self.submit_all();
        let found = self.disk.pending().find(|(_, op)| op.lane == lane);
        found.map(|(ticket, _)| self.complete(ticket)).is_some()
    }

    /// Completes a random operation, if there is one.
    pub(crate) fn step_randomly(&mut self, rng: &mut Rng) {
        self.submit_all();
        let pending: Vec<Ticket> = self.disk.pending().map(|(ticket, _)| ticket).collect();
        if !pending.is_empty() {
            self.complete(pending[usize::try_from(rng.below(pending.len() as u64)).unwrap()]);
        }
    }

    /// Runs one lane until idle while the others stall.
    pub(crate) fn run_lane(&mut self, lane: Lane) {
        while self.step_lane(lane) {}
    }

    /// Loses power, recovers, and returns the records.
    #[track_caller]
    pub(crate) fn power_cycle(&mut self) -> Vec<(Lsn, OwnedRecord)> {
        self.disk.lose_power(&mut self.rng);
        self.reopen().expect("recovery succeeds")
    }

    /// Recovers the log from disk and returns its records.
    pub(crate) fn reopen(&mut self) -> Result<Vec<(Lsn, OwnedRecord)>, RecoveryError> {
        let mut recovered = Vec::new();
        self.starts += 1;
        let superblock = lock_directory(&mut self.disk)?;
        let (log, inspection) =
            Log::open(&mut self.disk, &superblock, SHARD, self.starts, &mut |lsn, record| {
                recovered.push((lsn, OwnedRecord::new(&record)));
            })?;
        assert_eq!(inspection.last_lsn, recovered.last().map_or(inspection.last_lsn, |(lsn, _)| *lsn));
        assert_eq!(log.durable(), inspection.last_lsn);
        self.log = log;
        Ok(recovered)
    }

    pub(crate) fn inspect(&mut self) -> Result<Inspection, RecoveryError> {
        inspect(&mut self.disk, &superblock(), SHARD, &mut |_, _| {})
    }

    pub(crate) fn files(&mut self) -> Vec<FileName> {
        self.disk.list().unwrap().into_iter().map(|(file, _)| file).collect()
    }

    /// Includes the snapshots that are being written.
    pub(crate) fn snapshot_files(&mut self) -> Vec<FileName> {
        let mut files = self.files();
        files.retain(|file| matches!(file, FileName::Snapshot { .. } | FileName::SnapshotStaging { .. }));
        files
    }

    pub(crate) fn content(&mut self, file: FileName) -> Vec<u8> {
        let (_, bytes) = self.disk.list().unwrap().into_iter().find(|(found, _)| *found == file).unwrap();
        let mut content = vec![0; usize::try_from(bytes).unwrap()];
        self.disk.read(file, 0, &mut content).unwrap();
        content
    }

    pub(crate) fn load(&mut self, cell: CellId, id: SnapshotId) -> Result<Vec<u8>, SnapshotFileError> {
        let mut contents = Vec::new();
        load_snapshot(&mut self.disk, cell, id, &mut |chunk| contents.extend_from_slice(chunk))?;
        Ok(contents)
    }

    /// The cell that most needs a snapshot.
    pub(crate) fn snapshot_due(&self) -> Option<CellId> {
        self.log.snapshots_due(UNCOVERED_ENTRIES_MAX).next()
    }

    /// Runs a read to completion. Returns `(term, index)` pairs, or `None` if the entries were compacted.
    pub(crate) fn read(
        &mut self,
        cell: CellId,
        from: u64,
        to: u64,
        bytes_max: usize,
    ) -> Option<Vec<(u64, u64)>> {
        let id = self.log.read(cell, LogIndex(from), LogIndex(to), bytes_max).expect("queue read");
        self.run_until_idle();
        let done = self.log.poll_read().expect("read has finished");
        assert_eq!((done.id, done.cell), (id, cell));
        match done.outcome {
            ReadOutcome::Entries(entries) => {
                Some(entries.into_iter().map(|entry| (entry.term.0, entry.index.0)).collect())
            }
            ReadOutcome::NotInLog => None,
            ReadOutcome::Chunk { .. } | ReadOutcome::SnapshotUnavailable | ReadOutcome::BadChunk(_) => {
                panic!("expected entries")
            }
        }
    }
}

pub(crate) fn snapshot_id(term: u64, index: u64) -> SnapshotId {
    SnapshotId { index: LogIndex(index), term: Term(term) }
}

/// Splits a snapshot into chunks.
pub(crate) fn chunks(contents: &[u8]) -> Vec<&[u8]> {
    let chunks: Vec<&[u8]> = contents.chunks(SNAPSHOT_CHUNK_BYTES_MAX).collect();
    if chunks.is_empty() { vec![&[]] } else { chunks }
}

/// Generates a distinct payload for each `(term, index)`.
pub(crate) fn payload(term: u64, index: u64, bytes: usize) -> Vec<u8> {
    let mut rng = Rng::new(term.wrapping_mul(1_000_003) ^ index);
    // Copying is much faster than generating. The period is prime, so that neighbouring blocks differ.
    let pattern: Vec<u8> = (0..251).map(|_| rng.next_u64().to_le_bytes()[0]).collect();
    let mut payload = pattern.repeat(bytes.div_ceil(pattern.len()));
    payload.truncate(bytes);
    payload
}

/// The indexes of a cell's entries, in order of appearance.
pub(crate) fn indexes(recovered: &[(Lsn, OwnedRecord)], cell: CellId) -> Vec<u64> {
    let entries =
        recovered.iter().filter(|(_, record)| record.cell == cell && record.kind == RecordKind::Entry);
    entries.map(|(_, record)| record.index.0).collect()
}
