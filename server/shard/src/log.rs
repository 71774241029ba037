//! Connects the shared WAL to the cells and schedules its disk operations (`docs/design/shard.md`).
//!
//! Each cell is notified of durable appends in order. Background I/O is paced to protect commit latency.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem;

use lockstep_core::{AppendId, RecordHead, Span, Time};
use lockstep_wal::disk::{Action, DiskDone, DiskOp, Lane, OpId};
use lockstep_wal::layout::{SNAPSHOT_STRIDE_BYTES, scale_uncovered_max};
use lockstep_wal::{
    AllocationError, AppendError, Log, LoggedRecord, Lsn, ReadDone, ReadId, ReadOutcome, ReadsFull,
    SnapshotDone,
};
use lockstep_wire::mutant;
use lockstep_wire::{CellId, LogIndex, SnapshotId};

use crate::disk_latency::DiskLatency;
use crate::host::{Host, LogEvent, ShardExit};
use crate::metrics::ShardMetrics;

/// Delay before each background operation and snapshot chunk.
const BACKGROUND_PAUSE: Span = Span::from_ms(2);
/// Delay between zero-fill writes while a spare segment is ready: 16 MiB/s, which barely affects commits.
/// There is no delay once the spare is in use.
const ZERO_FILL_PAUSE: Span = Span::from_ms(16);

/// The result changes only over thousands of entries, so checking every iteration would waste CPU.
const SNAPSHOT_CHECK_INTERVAL: Span = Span::from_ms(1);

/// How often to check free disk space and retry after running out.
const SPACE_CHECK_INTERVAL: Span = Span::from_ms(1_000);

/// A read requested by a cell.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ReadRequest {
    Entries { cell: CellId, first: LogIndex, last: LogIndex, bytes_max: usize },
    Chunk { cell: CellId, snapshot: SnapshotId, chunk: u32 },
}

#[derive(Debug)]
pub(crate) enum ReadResult {
    /// `entries` is `None` if they were compacted.
    Entries { cell: CellId, first: LogIndex, entries: Option<Vec<LoggedRecord>> },
    /// `found` is the chunk and whether it is the last, or `None` if it is unavailable.
    Chunk { cell: CellId, snapshot: SnapshotId, chunk: u32, found: Option<(Vec<u8>, bool)> },
}

/// The WAL and its pending operations.
#[derive(Debug)]
pub(crate) struct ShardLog {
    log: Log,
    /// A snapshot is due once this many entries, across all cells, are not covered by one.
    uncovered_entries_max: u64,
    /// That limit for a small state.
    uncovered_entries_base: u64,
    /// Appends that are not durable yet, in LSN order.
    appended: VecDeque<(Lsn, CellId, AppendId)>,
    /// The commit write in flight, its start time, the durable LSN before it and its size.
    writing: Option<(OpId, Time, Lsn, usize)>,
    /// When the last commit write completed.
    pub(crate) written_at: Time,
    pub(crate) latency: DiskLatency,
    /// Paced operations and their start times.
    deferred: Vec<(Time, DiskOp)>,
    /// Earliest time for the next snapshot write of any cell.
    chunks_due: Time,
    snapshot_check_due: Time,
    space_check_due: Time,
    /// The last measurement of free disk space, or `None` before the first iteration.
    free_bytes: Option<u64>,
    /// The value last reported to the cells.
    allocation_error: Option<AllocationError>,
    /// Whether the last measurement was less than one segment.
    is_disk_full: bool,
    /// The value last reported to the cells.
    was_disk_full: bool,
    /// Reads in flight. Those that exceed the WAL's limit wait in `queued_reads`.
    reads: BTreeMap<ReadId, ReadRequest>,
    queued_reads: VecDeque<ReadRequest>,
}

impl ShardLog {
    pub(crate) fn new(log: Log, uncovered_entries_max: u64, now: Time) -> ShardLog {
        ShardLog {
            log,
            uncovered_entries_max,
            uncovered_entries_base: uncovered_entries_max,
            appended: VecDeque::new(),
            writing: None,
            written_at: Time(0),
            latency: DiskLatency::default(),
            deferred: Vec::new(),
            chunks_due: now,
            snapshot_check_due: now,
            space_check_due: now + SPACE_CHECK_INTERVAL,
            free_bytes: None,
            allocation_error: None,
            is_disk_full: false,
            was_disk_full: false,
            reads: BTreeMap::new(),
            queued_reads: VecDeque::new(),
        }
    }

    pub(crate) fn log(&self) -> &Log {
        &self.log
    }

    pub(crate) fn free_bytes(&self) -> u64 {
        self.free_bytes.unwrap_or(0)
    }

    pub(crate) fn on_disk_done(&mut self, done: DiskDone<'_>, now: Time, metrics: &mut ShardMetrics) {
        let written = self.writing.take_if(|(op, ..)| *op == done.op);
        self.log.on_disk_done(done);
        if let Some((_, since, before, bytes)) = written {
            self.written_at = now;
            self.latency.on_write(now.since(since), now);
            metrics.log_writes.observe(now.since(since));
            metrics.log_bytes += bytes as u64;
            metrics.log_records += self.log.durable().0 - before.0;
        }
    }

    /// Returns an error if the WAL has failed.
    pub(crate) fn check(&self) -> Result<(), ShardExit> {
        self.log.failure().map_or(Ok(()), |failure| {
            Err(ShardExit::Failed(format!(
                "the log has stopped: {failure}; no further writes are acknowledged. Repair the disk, \
                 then restart the node"
            )))
        })
    }

    pub(crate) fn append(
        &mut self,
        cell: CellId,
        append: AppendId,
        head: RecordHead,
        payload: &[u8],
    ) -> Result<Lsn, ShardExit> {
        let appended = self.log.append(cell, head.kind, head.term, head.index, payload);
        let lsn = appended.map_err(rejected)?;
        self.appended.push_back((lsn, cell, append));
        Ok(lsn)
    }

    /// See [`Log::retire`].
    pub(crate) fn retire(&mut self, cell: CellId) -> Result<(), ShardExit> {
        self.log.retire(cell).map(drop).map_err(rejected)
    }

    /// Returns the next cell with newly durable appends, and the last of those appends.
    pub(crate) fn poll_durable(&mut self) -> Option<(CellId, AppendId)> {
        let durable = self.log.durable();
        mutant!(ReportBeforeWritten, durable = self.log.appended());
        let mut done: Option<(CellId, AppendId)> = None;
        while let Some((lsn, cell, append)) = self.appended.front().copied() {
            if lsn > durable || done.is_some_and(|(owner, _)| owner != cell) {
                break;
            }
            self.appended.pop_front();
            done = Some((cell, append));
        }
        done
    }

    /// Returns `true` once after [`Log::allocation_error`] has changed.
    pub(crate) fn poll_allocation_change(&mut self) -> bool {
        let error = self.log.allocation_error();
        mem::replace(&mut self.allocation_error, error) != error
    }

    /// Returns whether the disk is full, once after that has changed.
    pub(crate) fn poll_fullness_change(&mut self) -> Option<bool> {
        let was_full = mem::replace(&mut self.was_disk_full, self.is_disk_full);
        (was_full != self.is_disk_full).then_some(self.is_disk_full)
    }

    /// Starts a read, or queues it if the WAL is busy.
    pub(crate) fn read(&mut self, request: ReadRequest) {
        let result = match request {
            ReadRequest::Entries { cell, first, last, bytes_max } => {
                self.log.read(cell, first, last, bytes_max)
            }
            ReadRequest::Chunk { cell, snapshot, chunk } => self.log.read_snapshot(cell, snapshot, chunk),
        };
        match result {
            Ok(id) => {
                self.reads.insert(id, request);
            }
            Err(ReadsFull) => self.queued_reads.push_back(request),
        }
    }

    /// Returns the next completed read.
    pub(crate) fn poll_read(&mut self, host: &mut impl Host) -> Option<ReadResult> {
        let ReadDone { id, outcome, .. } = self.log.poll_read()?;
        let request = self.reads.remove(&id).expect("every completion has a request");
        if let Some(request) = self.queued_reads.pop_front() {
            self.read(request);
        }
        Some(match request {
            ReadRequest::Entries { cell, first, .. } => {
                ReadResult::Entries { cell, first, entries: outcome.into_entries() }
            }
            ReadRequest::Chunk { cell, snapshot, chunk } => {
                if let ReadOutcome::BadChunk(error) = &outcome {
                    let error = error.to_string();
                    host.log(LogEvent::SnapshotCorrupt { cell, snapshot, error: &error });
                }
                ReadResult::Chunk { cell, snapshot, chunk, found: outcome.into_chunk() }
            }
        })
    }

    /// Stages a snapshot chunk. Chunk 0 starts a new snapshot.
    pub(crate) fn stage(
        &mut self,
        cell: CellId,
        snapshot: SnapshotId,
        chunk: u32,
        is_last: bool,
        bytes: &[u8],
    ) {
        if chunk == 0 {
            self.log.begin_snapshot(cell, snapshot);
        }
        self.log.write_snapshot(cell, chunk, is_last, bytes);
    }

    /// Discards the cell's partially written snapshot.
    pub(crate) fn drop_snapshot(&mut self, cell: CellId) {
        self.log.abandon_snapshot(cell);
    }

    /// Returns the next result of staging a chunk.
    pub(crate) fn poll_snapshot(&mut self) -> Option<SnapshotDone> {
        self.log.poll_snapshot()
    }

    /// Adapts the snapshot interval to the total size of the cells' state.
    pub(crate) fn scale_snapshot_interval(&mut self, state_bytes: usize) {
        self.uncovered_entries_max = scale_uncovered_max(self.uncovered_entries_base, state_bytes);
    }

    /// Returns `true` at most once per [`SNAPSHOT_CHECK_INTERVAL`] and 8 cells, because a check scans them
    /// all.
    pub(crate) fn poll_snapshot_check(&mut self, now: Time, cells: usize) -> bool {
        let is_due = self.snapshot_check_due <= now;
        if is_due {
            self.snapshot_check_due = now + Span(SNAPSHOT_CHECK_INTERVAL.0 * cells.div_ceil(8) as u64);
        }
        is_due
    }

    /// The cells that need a snapshot.
    pub(crate) fn snapshots_due(&self) -> BTreeSet<CellId> {
        self.log.snapshots_due(self.uncovered_entries_max).collect()
    }

    /// The cells that are writing a snapshot, each with its used log budget in millionths.
    pub(crate) fn snapshots_in_progress(&self) -> Vec<(CellId, u64)> {
        self.log.snapshot_budgets_used(self.uncovered_entries_max).collect()
    }

    /// Starts all disk operations that are due.
    pub(crate) fn submit(&mut self, now: Time, host: &mut impl Host) -> Result<(), ShardExit> {
        for (_, op) in self.deferred.extract_if(.., |(due, _)| *due <= now).collect::<Vec<_>>() {
            host.start_disk_op(op, &mut self.log);
        }
        self.check_space(now, host);
        while let Some(op) = self.log.poll_op() {
            let due = match op.lane {
                Lane::Background if !self.log.is_preallocation_urgent() => match op.action {
                    Action::WriteZeros { .. } => now + ZERO_FILL_PAUSE,
                    _ => now + BACKGROUND_PAUSE,
                },
                Lane::Snapshot => self.schedule_snapshot_op(op.action, now),
                Lane::Background | Lane::Commit | Lane::Read => now,
            };
            if op.lane == Lane::Commit {
                let bytes = if let Action::Write { len, .. } = op.action { len } else { 0 };
                self.writing = Some((op.id, now, self.log.durable(), bytes));
            }
            if due > now {
                self.deferred.push((due, op));
            } else {
                host.start_disk_op(op, &mut self.log);
            }
        }
        self.check()
    }

    /// Returns the start time of a snapshot operation. Local and received snapshots of all cells share a rate
    /// of one chunk per [`BACKGROUND_PAUSE`].
    fn schedule_snapshot_op(&mut self, action: Action, now: Time) -> Time {
        let due = now + BACKGROUND_PAUSE;
        let Action::Extend { len, .. } = action else { return due };
        let due = due.max(self.chunks_due);
        self.chunks_due = due + Span(BACKGROUND_PAUSE.0 * len.div_ceil(SNAPSHOT_STRIDE_BYTES) as u64);
        due
    }

    /// Periodically reports free disk space to the WAL, which has no clock.
    fn check_space(&mut self, now: Time, host: &mut impl Host) {
        self.free_bytes.get_or_insert_with(|| host.free_bytes().unwrap_or(0));
        if self.space_check_due <= now {
            self.space_check_due = now + SPACE_CHECK_INTERVAL;
            if let Some(free) = host.free_bytes() {
                self.free_bytes = Some(free);
                self.is_disk_full = free < self.log.segment_bytes();
                self.log.update_free_space(free);
            }
        }
    }

    /// The earliest timer.
    pub(crate) fn deadline(&self) -> Time {
        self.deferred.iter().map(|(due, _)| *due).fold(self.space_check_due, Time::min)
    }
}

fn rejected(error: AppendError) -> ShardExit {
    ShardExit::Failed(format!("the log rejected a record: {error}"))
}

#[cfg(test)]
mod tests {
    use lockstep_wal::disk::{DiskError, FileName, ShardId};
    use lockstep_wal::format;
    use lockstep_wal::layout::{SEGMENT_BYTES_MIN, SNAPSHOT_WRITE_BYTES_MAX};

    use super::*;
    use crate::tests::{MockHost, superblock};

    const NOW: Time = Time(5_000_000_000);

    /// A fresh log that failed to create its next segment with `NoSpace`.
    fn log_on_full_disk(host: &mut MockHost) -> ShardLog {
        format(&mut host.disk, &superblock()).unwrap();
        let (mut log, _) = Log::open(&mut host.disk, &superblock(), ShardId(0), 7, &mut |_, _| {}).unwrap();
        for (action, result) in [("Create", Err(DiskError::NoSpace)), ("Remove", Ok([].as_slice()))] {
            let op = log.poll_op().unwrap();
            assert!(format!("{:?}", op.action).starts_with(action), "{op:?}");
            log.on_disk_done(DiskDone { op: op.id, result });
        }
        assert!(log.is_low_on_space());
        ShardLog::new(log, 1_000, NOW)
    }

    #[test]
    fn full_disk_is_retried_every_second() {
        let mut host = MockHost::default();
        host.free_bytes = Some(9 * SEGMENT_BYTES_MIN);
        let mut log = log_on_full_disk(&mut host);
        log.check_space(NOW, &mut host);
        assert_eq!((log.log.poll_op(), log.free_bytes()), (None, 9 * SEGMENT_BYTES_MIN));
        host.free_bytes = Some(10 * SEGMENT_BYTES_MIN);
        log.check_space(NOW + SPACE_CHECK_INTERVAL, &mut host);
        assert_eq!(log.free_bytes(), 10 * SEGMENT_BYTES_MIN);
        let op = log.log.poll_op().unwrap();
        assert!(matches!(op.action, Action::Create { .. }), "{op:?}");
        assert_eq!(
            [log.poll_allocation_change(), log.poll_allocation_change()],
            [true, false],
            "reported once"
        );
    }

    #[test]
    fn snapshot_writes_are_paced_across_cells() {
        let mut log = log_on_full_disk(&mut MockHost::default());
        let mut due = |cell, len| {
            let file = FileName::SnapshotStaging { cell: CellId(cell) };
            log.schedule_snapshot_op(Action::Extend { file, offset: 0, len }, NOW).since(NOW)
        };
        let pauses = |count| Span(BACKGROUND_PAUSE.0 * count);
        assert_eq!(due(1, SNAPSHOT_WRITE_BYTES_MAX), pauses(1));
        assert_eq!(due(2, SNAPSHOT_STRIDE_BYTES), pauses(9));
        assert_eq!(due(1, SNAPSHOT_WRITE_BYTES_MAX), pauses(10));
        let file = FileName::SnapshotStaging { cell: CellId(1) };
        assert_eq!(
            log.schedule_snapshot_op(Action::Sync { file }, NOW).since(NOW),
            pauses(1),
            "a sync does not wait for the chunk rate"
        );
    }

    #[test]
    fn snapshots_are_checked_every_millisecond() {
        let mut log = log_on_full_disk(&mut MockHost::default());
        let result = [0, 999_999, 1_000_000, 1_500_000].map(|ns| log.poll_snapshot_check(NOW + Span(ns), 8));
        assert_eq!(result, [true, false, true, false]);
    }
}
