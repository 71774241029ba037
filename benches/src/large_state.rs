//! Builds the data directory of a long-running node with a large state.
//!
//! The real server bootstraps the node. This module then appends entries in the same term and writes
//! snapshots, using the shard's WAL, disk driver and table but no requests. The in-memory table always
//! matches the log.

use std::path::Path;

use anyhow::ensure;
use lockstep_io::storage::DataDirectory;
use lockstep_wal::disk::ShardId;
use lockstep_wal::layout::{UNCOVERED_ENTRIES_MAX, scale_uncovered_max};
use lockstep_wal::{Log, RecordKind, SnapshotId, lock_directory};
use lockstep_wire::entry::Command;
use lockstep_wire::limit::SNAPSHOT_CHUNK_BYTES_MAX;
use lockstep_wire::{LogIndex, Term};

use crate::log_writer::LogWriter;
use crate::table::{Bench, Client, Hold, lock_name};

const SHARD: ShardId = ShardId(0);
/// Number of operations between WAL flushes.
const BATCH_SIZE: usize = 4_096;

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
        let round = self.cursor / self.clients.len();
        let at = self.cursor % self.clients.len();
        self.cursor += 1;
        let (client, holds) = &mut self.clients[at];
        let number = round % holds.len();
        let name = lock_name(client.session, number as u64);
        (client, name, &mut holds[number])
    }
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
        let mut term = Term(0);
        let mut decode_error = None;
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
        let log = LogWriter::new(&directory, log, term, bench.index)?;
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
        while !self.log.is_snapshot_due(uncovered_max) {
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
        let table = &mut self.bench.table;
        table.begin_snapshot();
        self.log.write_snapshot(|bytes| table.write_snapshot(bytes, SNAPSHOT_CHUNK_BYTES_MAX))
    }

    fn write_entries(&mut self) -> anyhow::Result<()> {
        self.bench.take_entries().chunks(BATCH_SIZE).try_for_each(|batch| self.log.commit(batch))
    }
}
