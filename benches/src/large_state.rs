//! Builds the data directory of a long-running node with a large state.
//!
//! The real server bootstraps the node. This module then appends entries in the same term and writes
//! snapshots, using the shard's WAL, disk driver and table but no requests. The in-memory table always
//! matches the log.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use lockstep_ring::storage::{DataDirectory, LogDisk};
use lockstep_ring::{Driver, Ring, RingConfig, Token};
use lockstep_wal::disk::ShardId;
use lockstep_wal::layout::{UNCOVERED_ENTRIES_MAX, scale_uncovered_max};
use lockstep_wal::{Log, RecordKind, SnapshotId, SnapshotOutcome, lock_directory};
use lockstep_wire::entry::Command;
use lockstep_wire::limit::SNAPSHOT_CHUNK_BYTES_MAX;
use lockstep_wire::{LogIndex, Term};

use crate::setup::CELL;
use crate::table::{Bench, Client, Hold, lock_name};

const SHARD: ShardId = ShardId(0);
/// Number of operations between WAL flushes.
const BATCH_SIZE: usize = 4_096;
const POLL_TIMEOUT: Duration = Duration::from_millis(100);

/// A large table with exclusive access to the WAL that produces it.
pub struct LargeState {
    /// The lock table.
    pub bench: Bench,
    /// The clients and their holds.
    pub clients: Clients,
    log: LogWriter,
}

/// A round-robin cursor over the clients of a filled table.
#[derive(Debug)]
pub struct Clients {
    clients: Vec<(Client, Vec<Hold>)>,
    cursor: usize,
}

impl Clients {
    /// Returns the next client, with the name and hold of one of its locks.
    pub fn next_hold(&mut self) -> (&mut Client, String, &mut Hold) {
        let (round, at) = (self.cursor / self.clients.len(), self.cursor % self.clients.len());
        self.cursor += 1;
        let (client, holds) = &mut self.clients[at];
        let number = round % holds.len();
        let name = lock_name(client.session, number as u64);
        (client, name, &mut holds[number])
    }
}

struct LogWriter {
    ring: Ring,
    disk: LogDisk,
    log: Log,
    term: Term,
    last: LogIndex,
}

impl LargeState {
    /// Fills the data directory of a stopped, bootstrapped single node.
    ///
    /// # Errors
    ///
    /// Fails if the WAL cannot be recovered or written.
    pub fn fill(data: &Path, sessions: u64, locks_each: u64) -> anyhow::Result<LargeState> {
        let mut directory = DataDirectory::open(data)?;
        let superblock = lock_directory(&mut directory)?;
        let mut bench = Bench::new();
        let (mut term, mut decode_error) = (Term(0), None);
        let (log, _) = Log::open(&mut directory, &superblock, SHARD, 1, &mut |_, record| {
            if record.kind != RecordKind::Entry {
                return;
            }
            term = record.term;
            match Command::decode(record.payload) {
                Ok(command) => bench.apply(&command),
                Err(error) => decode_error = Some(error),
            }
        })?;
        ensure!(decode_error.is_none(), "failed to decode an existing entry: {decode_error:?}");
        let config = RingConfig { submission_entries: 64, completion_entries: 256, registered_files: 64 };
        let ring = Ring::new(config).context("failed to set up io_uring")?;
        let disk = LogDisk::new(&ring, data, Token(0))?;
        let log = LogWriter { ring, disk, log, term, last: bench.index };
        bench.record_entries(true);
        let clients = Clients { clients: bench.fill(sessions, locks_each), cursor: 0 };
        let mut large = LargeState { bench, clients, log };
        large.write_entries()?;
        Ok(large)
    }

    /// Releases and reacquires locks until the WAL requests a snapshot.
    ///
    /// # Errors
    ///
    /// Fails if a WAL write fails.
    pub fn churn_until_snapshot_due(&mut self) -> anyhow::Result<()> {
        let uncovered_max = scale_uncovered_max(UNCOVERED_ENTRIES_MAX, self.bench.table.memory_bytes());
        while self.log.log.snapshots_due(uncovered_max).next().is_none() {
            self.churn()?;
        }
        Ok(())
    }

    /// Grows the log after `newest` by another 7/8: the entries that arrive before a due snapshot completes.
    ///
    /// # Errors
    ///
    /// Fails if a WAL write fails.
    pub fn churn_until_snapshot_done(&mut self, newest: LogIndex) -> anyhow::Result<()> {
        let behind = self.bench.index.0 - newest.0;
        while self.bench.index.0 - newest.0 < behind + behind * 7 / 8 {
            self.churn()?;
        }
        Ok(())
    }

    fn churn(&mut self) -> anyhow::Result<()> {
        for _ in 0..BATCH_SIZE {
            let (client, name, hold) = self.clients.next_hold();
            self.bench.reacquire(client, &name, hold);
        }
        self.write_entries()
    }

    /// Writes a snapshot of the current state, and its snapshot record.
    ///
    /// # Errors
    ///
    /// Fails if a write fails or the disk is full.
    pub fn take_snapshot(&mut self) -> anyhow::Result<SnapshotId> {
        let LogWriter { term, last, .. } = self.log;
        let id = SnapshotId { index: last, term };
        let (table, log) = (&mut self.bench.table, &mut self.log);
        table.begin_snapshot();
        log.log.begin_snapshot(CELL, id);
        let mut bytes = Vec::new();
        for chunk in 0.. {
            bytes.clear();
            let is_last = table.write_snapshot(&mut bytes, SNAPSHOT_CHUNK_BYTES_MAX);
            log.log.write_snapshot(CELL, chunk, is_last, &bytes);
            let outcome = loop {
                match log.log.poll_snapshot() {
                    Some(done) => break done.outcome,
                    None => log.poll()?,
                }
            };
            ensure!(outcome != SnapshotOutcome::NoSpace, "not enough disk space for a snapshot");
            if is_last {
                break;
            }
        }
        log.append(RecordKind::Snapshot, term, last, &[])?;
        log.write_all()?;
        Ok(id)
    }

    fn write_entries(&mut self) -> anyhow::Result<()> {
        for (entry, at) in self.bench.take_entries().iter().zip(1_usize..) {
            self.log.last = self.log.last.next();
            let (term, index) = (self.log.term, self.log.last);
            self.log.append(RecordKind::Entry, term, index, entry)?;
            if at.is_multiple_of(BATCH_SIZE) {
                self.log.write_all()?;
            }
        }
        self.log.write_all()
    }
}

impl LogWriter {
    fn append(
        &mut self,
        kind: RecordKind,
        term: Term,
        index: LogIndex,
        payload: &[u8],
    ) -> anyhow::Result<()> {
        self.log.append(CELL, kind, term, index, payload).context("WAL append failed")?;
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
