//! Test harness: one shard's log on a formatted in-memory disk.

use std::rc::Rc;

use lockstep_wal::disk::{FileName, SegmentSequence, ShardId};
use lockstep_wal::layout::SEGMENT_BYTES_MIN;
use lockstep_wal::memory::MemoryDisk;
use lockstep_wal::{
    Inspection, Log, Lsn, ReadOutcome, Record, RecordKind, RecoveryError, SnapshotDone, SnapshotId,
    SnapshotOutcome, Superblock, format, inspect, lock_directory,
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
        segment_bytes: SEGMENT_BYTES_MIN,
    }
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
        let mut disk = MemoryDisk::new();
        format(&mut disk, &superblock()).expect("an empty disk can be formatted");
        let superblock = lock_directory(&mut disk).expect("lock directory");
        let (log, _) = Log::open(&mut disk, &superblock, SHARD, 1, &mut |_, _| {}).expect("a new log opens");
        Harness { disk, rng: Rng::new(seed), log, starts: 1 }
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
    pub(crate) fn write_snapshot(&mut self, cell: CellId, id: SnapshotId, stream: &[u8]) {
        self.log.begin_snapshot(cell, id);
        let chunks: Vec<&[u8]> = chunks(stream);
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
pub(crate) fn chunks(stream: &[u8]) -> Vec<&[u8]> {
    let chunks: Vec<&[u8]> = stream.chunks(SNAPSHOT_CHUNK_BYTES_MAX).collect();
    if chunks.is_empty() { vec![&[]] } else { chunks }
}

/// Generates a distinct payload for each `(term, index)`.
pub(crate) fn payload(term: u64, index: u64, bytes: usize) -> Vec<u8> {
    let mut rng = Rng::new(term.wrapping_mul(1_000_003) ^ index);
    std::iter::repeat_with(|| rng.next_u64().to_le_bytes()).flatten().take(bytes).collect()
}

/// The indexes of a cell's entries, in order of appearance.
pub(crate) fn indexes(recovered: &[(Lsn, OwnedRecord)], cell: CellId) -> Vec<u64> {
    let entries =
        recovered.iter().filter(|(_, record)| record.cell == cell && record.kind == RecordKind::Entry);
    entries.map(|(_, record)| record.index.0).collect()
}
