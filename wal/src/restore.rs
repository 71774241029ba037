//! Offline restore of a cell from a snapshot.
//!
//! The restore is atomic: the cell ends up with either the complete snapshot or no records. An interrupted
//! restore can be retried with any snapshot. Segment preallocation is left to the node's first start, unless
//! the records need a new segment.

use lockstep_wire::{CellId, LogIndex, RecordKind, SnapshotId};

use crate::disk::{Action, DiskDone, DiskError, DiskOp, FileName, Lane, Storage};
use crate::log::{AppendError, Failure, Log};
use crate::snapshot::SnapshotOutcome;

/// Executes a log's operations synchronously.
struct BlockingDisk<'a> {
    storage: &'a mut dyn Storage,
    /// A background operation, deferred until a commit depends on it.
    deferred: Option<DiskOp>,
}

impl Log {
    /// Durably initializes an empty cell from a snapshot.
    ///
    /// `next_chunk` appends the next chunk to its argument, sized as [`Log::write_snapshot`] requires, and
    /// returns whether it is the last.
    ///
    /// # Errors
    ///
    /// Fails if the disk is full or on an I/O error. Reopen the log before retrying.
    ///
    /// # Panics
    ///
    /// If the cell already has entries or a snapshot.
    pub fn restore(
        &mut self,
        storage: &mut dyn Storage,
        cell: CellId,
        id: SnapshotId,
        next_chunk: &mut dyn FnMut(&mut Vec<u8>) -> bool,
    ) -> Result<(), Failure> {
        let has_state = self.entries(cell).is_some() || self.snapshots(cell).next().is_some();
        assert!(!has_state, "cell {cell} is not empty");
        let no_space = |file| Failure::Disk { file, error: DiskError::NoSpace };
        let mut disk = BlockingDisk { storage, deferred: None };
        self.begin_snapshot(cell, id);
        let mut bytes = Vec::new();
        for chunk in 0.. {
            bytes.clear();
            let is_last = next_chunk(&mut bytes);
            self.write_snapshot(cell, chunk, is_last, &bytes);
            disk.run(self)?;
            match self.poll_snapshot().expect("a written chunk has an outcome").outcome {
                SnapshotOutcome::Staged { .. } => {}
                SnapshotOutcome::Complete => break,
                SnapshotOutcome::NotStored => return Err(no_space(Some(FileName::SnapshotStaging { cell }))),
            }
        }
        let on_append_error = |error: AppendError| unreachable!("failed to append restore records: {error}");
        self.append(cell, RecordKind::Truncate, id.term, LogIndex(1), b"").unwrap_or_else(on_append_error);
        self.append(cell, RecordKind::Snapshot, id.term, id.index, b"").unwrap_or_else(on_append_error);
        disk.run(self)?;
        if self.durable() < self.appended() { Err(no_space(None)) } else { Ok(()) }
    }
}

impl BlockingDisk<'_> {
    /// Executes the log's operations until all appended records are durable or no progress is possible.
    fn run(&mut self, log: &mut Log) -> Result<(), Failure> {
        loop {
            let op = match log.poll_op() {
                Some(op) if op.lane == Lane::Background => {
                    self.deferred = Some(op);
                    continue;
                }
                Some(op) => op,
                None => match self.deferred.take_if(|_| log.durable() < log.appended()) {
                    Some(op) => op,
                    None => break,
                },
            };
            let result = self.execute(log, op);
            log.on_disk_done(DiskDone { op: op.id, result: result.as_deref().map_err(|error| *error) });
        }
        log.failure().map_or(Ok(()), Err)
    }

    fn execute(&mut self, log: &mut Log, op: DiskOp) -> Result<Vec<u8>, DiskError> {
        let storage = &mut *self.storage;
        match op.action {
            Action::Write { file, offset, len } | Action::Extend { file, offset, len } => {
                let mut bytes = vec![0; len];
                log.fill(op.id, &mut bytes);
                storage.write_durable(file, offset, &bytes)?;
            }
            Action::WriteZeros { file, offset, len } => storage.write_zeros(file, offset, len)?,
            Action::Create { file } => match storage.create(file) {
                Err(DiskError::AlreadyExists) => {
                    storage.remove(file)?;
                    storage.create(file)?;
                }
                created => created?,
            },
            Action::Sync { file } => storage.sync(file)?,
            Action::Rename { from, to } => storage.rename(from, to)?,
            Action::Remove { file } => storage.remove(file)?,
            Action::SyncDirectory => storage.sync_directory()?,
            Action::Read { file, offset, len } => {
                let mut bytes = vec![0; len];
                storage.read(file, offset, &mut bytes)?;
                return Ok(bytes);
            }
        }
        Ok(Vec::new())
    }
}
