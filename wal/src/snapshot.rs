//! Writes snapshot files and removes obsolete ones.
//!
//! The steps are: create a staging file, write the chunks, sync, rename, sync the directory. A file therefore
//! gets its final name only when its contents are durable, and is reported complete only when the name is
//! durable too. The caller then appends the snapshot record.
//!
//! A recorded snapshot is removed only after the record that supersedes it is durable, and never during a
//! read. One operation is in flight at a time. Removals go first, and cells are served round-robin.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

use lockstep_wire::{CellId, LogIndex, SnapshotId};

use crate::chunk::{encode_snapshot_chunk, snapshot_file};
use crate::disk::{Action, DiskError, DiskOp, FileName, Lane, OpId};
use crate::layout::SNAPSHOT_WRITE_BYTES_MAX;
use crate::log::{Failure, Log};
use lockstep_wire::limit::SNAPSHOT_CHUNK_BYTES_MAX;
use lockstep_wire::mutant;

/// The progress of a snapshot write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotOutcome {
    /// The chunk was written or buffered, and the caller can send the next. Not reported for the last chunk.
    Staged {
        /// The number of the accepted chunk.
        chunk: u32,
    },
    /// The whole file is durable. The snapshot takes effect once its snapshot record is durable too.
    Complete,
    /// The disk is full, or someone has deleted the file or its directory. No partial file remains, and the
    /// caller may start over.
    NotStored,
}

/// A progress event from [`Log::poll_snapshot`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotDone {
    /// The owning cell.
    pub cell: CellId,
    /// The snapshot being written.
    pub id: SnapshotId,
    /// The progress made.
    pub outcome: SnapshotOutcome,
}

/// A complete snapshot file, with or without a snapshot record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StoredSnapshot {
    pub(crate) index: LogIndex,
    pub(crate) bytes: u64,
}

/// The next step in writing a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Create,
    /// Flush the buffered chunks when the buffer is full or holds the last chunk.
    Write,
    Sync,
    Rename,
    SyncDirectory,
    /// The disk is full, so remove the partial file.
    RemoveStaging,
}

#[derive(Debug)]
struct SnapshotWriter {
    /// Unique per writer, so that late completions for an abandoned snapshot can be recognized.
    generation: u64,
    id: SnapshotId,
    step: Step,
    /// Number of the next expected chunk.
    chunk: u32,
    /// Whether the last chunk has been received.
    is_last: bool,
    /// Encoded chunks waiting to be written.
    extents: Vec<u8>,
    /// If set, no chunk is accepted until `extents` has been written.
    needs_flush: bool,
    /// Current file size.
    bytes: u64,
}

impl SnapshotWriter {
    fn has_work(&self) -> bool {
        self.step != Step::Write || self.needs_flush
    }
}

#[derive(Clone, Copy, Debug)]
enum Job {
    Step { cell: CellId, generation: u64, step: Step, id: SnapshotId, bytes: u64 },
    Remove(FileName),
    SyncRemovals,
}

/// State of the snapshot lane.
#[derive(Debug, Default)]
pub(crate) struct Snapshots {
    writers: BTreeMap<CellId, SnapshotWriter>,
    last_generation: u64,
    /// Round-robin cursor.
    last_served: CellId,
    stored: BTreeMap<CellId, Vec<StoredSnapshot>>,
    /// Set when the retained snapshots change, so files may have become obsolete.
    needs_sweep: bool,
    removals: VecDeque<FileName>,
    has_unsynced_removals: bool,
    in_flight: Option<(OpId, Job)>,
    /// Data for the in-flight write. Kept here because its writer may be abandoned before `fill`.
    in_flight_buffer: Vec<u8>,
    /// Reused to avoid page faults on fresh memory in the event loop.
    spare_buffer: Vec<u8>,
    finished: VecDeque<SnapshotDone>,
}

impl Snapshots {
    pub(crate) fn with_stored(stored: BTreeMap<CellId, Vec<StoredSnapshot>>) -> Snapshots {
        Snapshots { stored, ..Snapshots::default() }
    }

    pub(crate) fn is_in_flight(&self, op: OpId) -> bool {
        self.in_flight.is_some_and(|(id, _)| id == op)
    }

    pub(crate) fn schedule_sweep(&mut self) {
        self.needs_sweep = true;
    }

    /// The cell's newest snapshot that is in progress, or complete and newer than `recorded`.
    pub(crate) fn newest_unrecorded(&self, cell: CellId, recorded: LogIndex) -> Option<LogIndex> {
        let stored = self.stored.get(&cell).into_iter().flatten().map(|stored| stored.index);
        let writer = self.writers.get(&cell).map(|writer| writer.id.index);
        stored.filter(|index| *index > recorded).max().max(writer)
    }

    /// The cells with a snapshot in progress.
    pub(crate) fn in_progress(&self) -> impl Iterator<Item = CellId> + '_ {
        self.writers.keys().copied()
    }

    /// Size of a complete snapshot file.
    pub(crate) fn file_size(&self, cell: CellId, index: LogIndex) -> Option<u64> {
        let stored = self.stored.get(&cell)?.iter().find(|stored| stored.index == index);
        stored.map(|stored| stored.bytes)
    }

    /// Total size of complete and in-progress snapshots.
    fn disk_bytes(&self) -> u64 {
        let stored = self.stored.values().flatten().map(|stored| stored.bytes);
        stored.chain(self.writers.values().map(|writer| writer.bytes)).sum()
    }

    fn store(&mut self, cell: CellId, stored: StoredSnapshot) {
        let cell_files = self.stored.entry(cell).or_default();
        cell_files.retain(|other| other.index != stored.index);
        cell_files.push(stored);
    }

    fn schedule_removal(&mut self, file: FileName) {
        if let FileName::Snapshot { cell, index } = file
            && let Some(stored) = self.stored.get_mut(&cell)
        {
            stored.retain(|stored| stored.index != index);
        }
        if !self.removals.contains(&file) {
            self.removals.push_back(file);
        }
    }

    fn cancel_removal(&mut self, file: FileName) {
        self.removals.retain(|other| *other != file);
    }

    /// The next cell with pending work, in round-robin order.
    fn next_ready_cell(&self) -> Option<CellId> {
        let later = self.writers.range((Bound::Excluded(self.last_served), Bound::Unbounded));
        let mut round = later.chain(self.writers.range(..=self.last_served));
        round.find(|(_, writer)| writer.has_work()).map(|(cell, _)| *cell)
    }
}

/// The disk space that a log's files use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskUsage {
    /// Size of all segments, in bytes.
    pub segment_bytes: u64,
    /// Size of all snapshots, in bytes.
    pub snapshot_bytes: u64,
}

impl Log {
    /// Returns the disk space that the log uses.
    pub fn disk_usage(&self) -> DiskUsage {
        DiskUsage {
            segment_bytes: self.segments() * self.superblock.segment_bytes,
            snapshot_bytes: self.snapshots.disk_bytes(),
        }
    }

    /// Starts writing a snapshot of the cell, abandoning any that is in progress.
    pub fn begin_snapshot(&mut self, cell: CellId, id: SnapshotId) {
        self.abandon_snapshot(cell);
        self.snapshots.last_generation += 1;
        let writer = SnapshotWriter {
            generation: self.snapshots.last_generation,
            id,
            step: Step::Create,
            chunk: 0,
            is_last: false,
            extents: std::mem::take(&mut self.snapshots.spare_buffer),
            needs_flush: false,
            bytes: 0,
        };
        self.snapshots.writers.insert(cell, writer);
    }

    /// Buffers a copy of the snapshot's next chunk.
    ///
    /// Wait for [`Log::poll_snapshot`] before sending another. It may report immediately, because chunks are
    /// coalesced up to `SNAPSHOT_WRITE_BYTES_MAX`. Does nothing if the cell has no snapshot in progress, for
    /// example after a `NoSpace` that has not been polled.
    ///
    /// # Panics
    ///
    /// If the chunk is early or out of order, is longer than `SNAPSHOT_CHUNK_BYTES_MAX`, or is shorter
    /// without being the last.
    pub fn write_snapshot(&mut self, cell: CellId, chunk: u32, is_last: bool, bytes: &[u8]) {
        let Some(writer) = self.snapshots.writers.get_mut(&cell) else {
            return;
        };
        match writer.step {
            Step::Create | Step::Write => {}
            Step::RemoveStaging => return,
            Step::Sync | Step::Rename | Step::SyncDirectory => {
                panic!("snapshot chunk after the last one for cell {cell}")
            }
        }
        let is_expected = chunk == writer.chunk && !writer.needs_flush;
        assert!(is_expected, "unexpected snapshot chunk {chunk} for cell {cell}");
        let is_full = bytes.len() == SNAPSHOT_CHUNK_BYTES_MAX;
        assert!(
            is_full || (is_last && bytes.len() < SNAPSHOT_CHUNK_BYTES_MAX),
            "invalid snapshot chunk size: {} bytes",
            bytes.len()
        );
        let id = writer.id;
        encode_snapshot_chunk(cell, id, chunk, is_last, bytes, &mut writer.extents);
        writer.is_last = is_last;
        writer.needs_flush = is_last || writer.extents.len() == SNAPSHOT_WRITE_BYTES_MAX;
        if !writer.needs_flush {
            writer.chunk += 1;
            let outcome = SnapshotOutcome::Staged { chunk };
            self.snapshots.finished.push_back(SnapshotDone { cell, id, outcome });
        }
    }

    /// Discards the cell's in-progress snapshot and any complete one without a record. No further events are
    /// reported for them.
    pub fn abandon_snapshot(&mut self, cell: CellId) {
        self.snapshots.finished.retain(|done| done.cell != cell);
        if let Some(writer) = self.snapshots.writers.remove(&cell) {
            match writer.step {
                Step::SyncDirectory => self.remove_unrecorded(cell, writer.id.index),
                Step::Create | Step::Write | Step::Sync | Step::Rename | Step::RemoveStaging => {
                    self.snapshots.schedule_removal(FileName::SnapshotStaging { cell })
                }
            }
        }
        let stored: Vec<StoredSnapshot> = self.snapshots.stored.get(&cell).cloned().unwrap_or_default();
        for StoredSnapshot { index, .. } in stored {
            self.remove_unrecorded(cell, index);
        }
    }

    /// Returns the next snapshot progress event.
    pub fn poll_snapshot(&mut self) -> Option<SnapshotDone> {
        self.snapshots.finished.pop_front()
    }

    /// Removes a complete snapshot file if it is newer than every snapshot record.
    fn remove_unrecorded(&mut self, cell: CellId, index: LogIndex) {
        if self.catalog.newest_snapshot_record(cell).is_none_or(|record| record.id.index < index) {
            self.snapshots.schedule_removal(FileName::Snapshot { cell, index });
        }
    }

    /// Schedules the removal of files that are no longer retained.
    fn sweep_snapshots(&mut self) {
        if !std::mem::take(&mut self.snapshots.needs_sweep) {
            return;
        }
        let mut obsolete = Vec::new();
        for (&cell, stored) in &self.snapshots.stored {
            let retained = self.catalog.retained(cell);
            let is_superseded =
                |index| retained.newest.is_some_and(|id| index < id.index) && !retained.contains(index);
            let older =
                stored.iter().filter(|stored| self.catalog.is_released(cell) || is_superseded(stored.index));
            obsolete.extend(older.map(|stored| FileName::Snapshot { cell, index: stored.index }));
        }
        for file in obsolete {
            self.snapshots.schedule_removal(file);
        }
    }

    pub(crate) fn poll_snapshot_op(&mut self) -> Option<DiskOp> {
        if self.snapshots.in_flight.is_some() {
            return None;
        }
        self.sweep_snapshots();
        let (job, action) = self.next_removal().or_else(|| self.next_write_step())?;
        let op = self.next_op(Lane::Snapshot, action);
        self.snapshots.in_flight = Some((op.id, job));
        Some(op)
    }

    fn next_removal(&mut self) -> Option<(Job, Action)> {
        let read = self.catch_up.snapshot_being_read();
        if let Some(at) = self.snapshots.removals.iter().position(|file| Some(*file) != read) {
            let file = self.snapshots.removals.remove(at).expect("the position was just found");
            return Some((Job::Remove(file), Action::Remove { file }));
        }
        self.snapshots.has_unsynced_removals.then_some((Job::SyncRemovals, Action::SyncDirectory))
    }

    fn next_write_step(&mut self) -> Option<(Job, Action)> {
        let cell = self.snapshots.next_ready_cell()?;
        self.snapshots.last_served = cell;
        let writer = self.snapshots.writers.get_mut(&cell).expect("a ready cell has a writer");
        let staging = FileName::SnapshotStaging { cell };
        let mut bytes = writer.bytes;
        let action = match writer.step {
            Step::Create => Action::Create { file: staging },
            Step::Write => {
                let offset = writer.bytes;
                let len = writer.extents.len();
                bytes = offset + len as u64;
                self.snapshots.in_flight_buffer = std::mem::take(&mut writer.extents);
                Action::Extend { file: staging, offset, len }
            }
            Step::Sync => Action::Sync { file: staging },
            Step::Rename => Action::Rename { from: staging, to: snapshot_file(cell, writer.id) },
            Step::SyncDirectory => Action::SyncDirectory,
            Step::RemoveStaging => Action::Remove { file: staging },
        };
        let SnapshotWriter { generation, id, step, .. } = *writer;
        Some((Job::Step { cell, generation, step, id, bytes }, action))
    }

    pub(crate) fn fill_snapshot(&mut self, bytes: &mut [u8]) {
        let mut extents = std::mem::take(&mut self.snapshots.in_flight_buffer);
        bytes.copy_from_slice(&extents);
        extents.clear();
        self.snapshots.spare_buffer = extents;
    }

    pub(crate) fn on_snapshot_done(&mut self, result: Result<(), DiskError>) {
        let (_, job) =
            self.snapshots.in_flight.take().expect("completion for an operation that is not in flight");
        match (job, result) {
            (Job::Step { cell, generation, step, id, .. }, Err(error)) => {
                self.on_snapshot_error(cell, generation, step, id, error);
            }
            (Job::Step { cell, generation, step, id, bytes }, Ok(())) => {
                self.on_step_done(cell, generation, step, id, bytes);
            }
            // An abandoned snapshot may never have created its file, or the directory was emptied.
            (Job::Remove(_), Err(DiskError::NotFound)) => {}
            (Job::Remove(file), Err(error)) => self.fail(Failure::Disk { file: Some(file), error }),
            (Job::Remove(_), Ok(())) => self.snapshots.has_unsynced_removals = true,
            (Job::SyncRemovals, Err(error)) => self.fail(Failure::Disk { file: None, error }),
            (Job::SyncRemovals, Ok(())) => self.snapshots.has_unsynced_removals = false,
        }
    }

    fn on_step_done(&mut self, cell: CellId, generation: u64, step: Step, id: SnapshotId, bytes: u64) {
        let snapshots = &mut self.snapshots;
        let Some(writer) = snapshots.writers.get_mut(&cell).filter(|writer| writer.generation == generation)
        else {
            // The snapshot was abandoned during this step. A rename leaves an untracked file, so remove it.
            if step == Step::Rename {
                self.remove_unrecorded(cell, id.index);
            }
            return;
        };
        match step {
            Step::Create => writer.step = Step::Write,
            Step::Write if writer.is_last => {
                writer.bytes = bytes;
                writer.step = Step::Sync;
                mutant!(SnapshotRecordedBeforeSync, { writer.step = Step::Rename });
            }
            Step::Write => {
                writer.bytes = bytes;
                writer.needs_flush = false;
                writer.extents = std::mem::take(&mut snapshots.spare_buffer);
                let outcome = SnapshotOutcome::Staged { chunk: writer.chunk };
                writer.chunk += 1;
                snapshots.finished.push_back(SnapshotDone { cell, id, outcome });
            }
            Step::Sync => writer.step = Step::Rename,
            Step::Rename => {
                writer.step = Step::SyncDirectory;
                snapshots.cancel_removal(snapshot_file(cell, id));
            }
            Step::SyncDirectory => {
                let stored = StoredSnapshot { index: id.index, bytes: writer.bytes };
                snapshots.writers.remove(&cell);
                snapshots.store(cell, stored);
                snapshots.finished.push_back(SnapshotDone { cell, id, outcome: SnapshotOutcome::Complete });
            }
            Step::RemoveStaging => {
                snapshots.writers.remove(&cell);
                snapshots.finished.push_back(SnapshotDone { cell, id, outcome: SnapshotOutcome::NotStored });
            }
        }
    }

    /// ENOSPC, or the deletion of the file or its directory, only aborts the snapshot. All other errors are fatal.
    fn on_snapshot_error(
        &mut self,
        cell: CellId,
        generation: u64,
        step: Step,
        id: SnapshotId,
        error: DiskError,
    ) {
        let file = match step {
            // ENOSPC can also occur at the sync (delayed allocation) or the rename (directory growth).
            Step::Create | Step::Write | Step::Sync | Step::Rename
                if matches!(error, DiskError::NoSpace | DiskError::NotFound) =>
            {
                let writer = self.snapshots.writers.get_mut(&cell);
                if let Some(writer) = writer.filter(|writer| writer.generation == generation) {
                    writer.step = Step::RemoveStaging;
                }
                return;
            }
            // The file does not exist if its creation failed with ENOSPC.
            Step::RemoveStaging if error == DiskError::NotFound => {
                self.on_step_done(cell, generation, step, id, 0);
                return;
            }
            Step::Create | Step::Write | Step::Sync | Step::Rename | Step::RemoveStaging => {
                Some(FileName::SnapshotStaging { cell })
            }
            Step::SyncDirectory => None,
        };
        self.fail(Failure::Disk { file, error });
    }
}
