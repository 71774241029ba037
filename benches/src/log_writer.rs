//! Writes one cell's log to real files, with the shard's WAL and disk driver.

use std::time::Duration;

use anyhow::{Context, ensure};
use lockstep_io::storage::{DataDirectory, LogDisk};
use lockstep_io::{Driver, Ring, RingConfig, Token};
use lockstep_wal::{Log, RecordKind, SnapshotId, SnapshotOutcome};
use lockstep_wire::{LogIndex, Term};

use crate::setup::CELL;

const POLL_TIMEOUT: Duration = Duration::from_millis(100);

/// A WAL with blocking writes.
pub struct LogWriter {
    ring: Ring,
    disk: LogDisk,
    log: Log,
    term: Term,
    last: LogIndex,
}

impl LogWriter {
    /// Continues `log`, which was recovered from the directory `data`, after the entry `last`.
    ///
    /// # Errors
    ///
    /// Fails without io_uring, or if the directory cannot be opened.
    pub fn new(data: &DataDirectory, log: Log, term: Term, last: LogIndex) -> anyhow::Result<LogWriter> {
        let config = RingConfig { submission_entries: 64, completion_entries: 256 };
        let ring = Ring::new(config).context("failed to set up io_uring")?;
        let disk = LogDisk::new(&ring, data, Token(0))?;
        Ok(LogWriter { ring, disk, log, term, last })
    }

    /// Appends entries, and waits until they are durable.
    ///
    /// # Errors
    ///
    /// Fails if a write fails.
    pub fn commit(&mut self, entries: &[Box<[u8]>]) -> anyhow::Result<()> {
        for entry in entries {
            self.last = self.last.next();
            self.append(RecordKind::Entry, entry)?;
        }
        self.write_all()
    }

    /// Returns whether the WAL requests a snapshot; see [`Log::snapshots_due`].
    pub fn is_snapshot_due(&self, uncovered_max: u64) -> bool {
        self.log.snapshots_due(uncovered_max).next().is_some()
    }

    /// Writes a snapshot at the last entry, and its record. `fill` supplies a chunk, and returns whether it
    /// is the last.
    ///
    /// # Errors
    ///
    /// Fails if a write fails or the disk is full.
    pub fn write_snapshot(
        &mut self,
        mut fill: impl FnMut(&mut Vec<u8>) -> bool,
    ) -> anyhow::Result<SnapshotId> {
        let id = SnapshotId { index: self.last, term: self.term };
        self.log.begin_snapshot(CELL, id);
        let mut bytes = Vec::new();
        for chunk in 0.. {
            bytes.clear();
            let is_last = fill(&mut bytes);
            self.log.write_snapshot(CELL, chunk, is_last, &bytes);
            let outcome = loop {
                match self.log.poll_snapshot() {
                    Some(done) => break done.outcome,
                    None => self.poll()?,
                }
            };
            ensure!(outcome != SnapshotOutcome::NotStored, "not enough disk space for a snapshot");
            if is_last {
                break;
            }
        }
        self.append(RecordKind::Snapshot, &[])?;
        self.write_all()?;
        Ok(id)
    }

    fn append(&mut self, kind: RecordKind, payload: &[u8]) -> anyhow::Result<()> {
        self.log.append(CELL, kind, self.term, self.last, payload).context("WAL append failed")?;
        Ok(())
    }

    /// Waits until all appended records are durable.
    fn write_all(&mut self) -> anyhow::Result<()> {
        while self.log.durable() < self.log.appended() {
            self.poll()?;
        }
        Ok(())
    }

    fn poll(&mut self) -> anyhow::Result<()> {
        self.disk.start_all(&self.ring, &mut self.log);
        self.ring.submit_and_wait(Some(POLL_TIMEOUT))?;
        for completion in self.ring.completions() {
            self.disk.on_completion(&self.ring, completion, |done| self.log.on_disk_done(done));
        }
        match self.log.failure() {
            Some(failure) => anyhow::bail!("{failure}"),
            None => Ok(()),
        }
    }
}
