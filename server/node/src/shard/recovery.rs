//! Parallel recovery of a shard's WAL and snapshots at startup.
//!
//! [`Recovery`] defines the steps, and this module provides the threads. While the WAL is read, a three-stage
//! pipeline reads the latest snapshot, loads its sessions and loads its locks.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::panic::resume_unwind;
use std::path::Path;
use std::sync::mpsc::{channel, sync_channel};
use std::thread::{Builder, scope};

use lockstep_core::table::{LockLoader, SessionLoader, SessionSlot, TableLoader};
use lockstep_core::{LoadedSnapshot, Restore};
use lockstep_io::storage::DataDirectory;
use lockstep_shard::{Recovery, ShardRecoveryError, SnapshotCandidate, UnusableSnapshot};
use lockstep_wal::disk::{ShardId, StorageRead};
use lockstep_wal::{Log, RecoveryError, inspect_snapshot};
use lockstep_wire::CellId;

use super::{ShardError, ShardPlan};

/// Number of chunks buffered between pipeline stages.
const PIPELINE_DEPTH: usize = 16;

/// A snapshot chunk in the pipeline.
#[derive(Debug, Default)]
struct Chunk {
    bytes: Vec<u8>,
    /// The owning session of each hold and wait in the chunk.
    claimants: Vec<SessionSlot>,
}

/// Reads the shard's WAL and its cells' snapshots.
pub(super) fn recover(plan: &ShardPlan) -> Result<(Log, BTreeMap<CellId, Restore>), ShardError> {
    let data = plan.directory.path();
    let mut directory = open(data)?;
    let mut recovery = Recovery::new(&plan.cells, &mut directory)
        .map_err(|error| ShardError::Failed(format!("{}: {error}", data.display())))?;
    let guesses = recovery.candidates().to_vec();
    let mut snapshot_directory = open(data)?;
    let shard = ShardId(plan.shard);
    let to_shard_error = |error| to_shard_error(data, &error);
    let (mut log, loaded) = scope(|scope| {
        let name = format!("shard-{}-load", plan.shard);
        let loading = Builder::new()
            .name(name)
            .spawn_scoped(scope, || {
                guesses.iter().filter_map(|guess| load(&mut snapshot_directory, guess)).collect()
            })
            .map_err(|source| ShardError::Kernel {
                what: "cannot spawn the snapshot loader thread",
                source,
            })?;
        let opened = recovery
            .read_log(&mut directory, &plan.superblock, shard, plan.salt, &mut |_| {})
            .map_err(to_shard_error);
        let loaded: BTreeMap<_, _> = loading.join().unwrap_or_else(|panic| resume_unwind(panic));
        let (log, found) = opened?;
        tracing::debug!(shard = plan.shard, records = %found.last_lsn, "WAL recovered");
        if found.is_torn {
            tracing::warn!(
                shard = plan.shard,
                file = %found.tail_file(shard),
                offset = found.end_offset,
                last_lsn = %found.last_lsn,
                "truncated a torn batch at the end of the WAL, which is normal after a power failure or a crash"
            );
        }
        Ok::<_, ShardError>((log, loaded))
    })?;
    let (restores, warnings) =
        recovery.finish(&mut directory, &plan.superblock, shard, &mut log, loaded).map_err(to_shard_error)?;
    for UnusableSnapshot { cell, message, .. } in warnings {
        tracing::warn!(%cell, "{message}; falling back to an older snapshot or the leader's");
    }
    Ok((log, restores))
}

fn open(data: &Path) -> Result<DataDirectory, ShardError> {
    DataDirectory::open(data).map_err(|error| ShardError::Failed(error.to_string()))
}

fn to_shard_error(data: &Path, error: &ShardRecoveryError) -> ShardError {
    let message = format!("{}: {}", data.display(), error as &dyn Display);
    match error {
        ShardRecoveryError::Wal(RecoveryError::Disk { .. }) => ShardError::Failed(message),
        ShardRecoveryError::Wal(_) | ShardRecoveryError::UnknownCell { .. } => ShardError::Corrupt(message),
    }
}

/// Speculatively loads a snapshot through the pipeline. Returns `None` on any error. If the snapshot turns
/// out to be needed, recovery loads it again sequentially and reports the error.
fn load(
    storage: &mut (impl StorageRead + Send),
    guess: &SnapshotCandidate,
) -> Option<(CellId, LoadedSnapshot)> {
    let SnapshotCandidate { cell, through, limits } = *guess;
    scope(|threads| {
        let (chunks, read) = sync_channel(PIPELINE_DEPTH);
        let (claimed, to_lock) = sync_channel(PIPELINE_DEPTH);
        let (spent, reusable) = channel::<Chunk>();
        let thread = |what| Builder::new().name(format!("cell-{cell}-{what}"));
        let reading = thread("read").spawn_scoped(threads, move || {
            inspect_snapshot(storage, cell, through, &mut |bytes| {
                let mut chunk = reusable.try_recv().unwrap_or_default();
                chunk.bytes.clear();
                chunk.bytes.extend_from_slice(bytes);
                // The send fails only if a later stage has rejected the snapshot.
                let _ = chunks.send(chunk);
            })
        });
        let sessions = thread("sessions").spawn_scoped(threads, move || {
            let mut sessions = SessionLoader::new(limits);
            for mut chunk in read {
                chunk.claimants.clear();
                sessions.push(&chunk.bytes, &mut chunk.claimants).ok()?;
                claimed.send(chunk).ok()?;
            }
            Some(sessions)
        });
        let mut locks = LockLoader::new(limits);
        for chunk in to_lock {
            locks.push(&chunk.bytes, &chunk.claimants).ok()?;
            // The reader may already have finished.
            let _ = spent.send(chunk);
        }
        let sessions = sessions.ok()?.join().unwrap_or_else(|panic| resume_unwind(panic))?;
        let inspected = reading.ok()?.join().unwrap_or_else(|panic| resume_unwind(panic)).ok()?;
        let loaded = LoadedSnapshot::finish(TableLoader::from_stages(sessions, locks), inspected.id);
        loaded.ok().map(|loaded| (cell, loaded))
    })
}

#[cfg(test)]
mod tests {
    use lockstep_core::table::{Limits, Table};
    use lockstep_wal::disk::FileName;
    use lockstep_wal::layout::SEGMENT_BYTES_MIN;
    use lockstep_wal::memory::MemoryDisk;
    use lockstep_wal::{SnapshotId, Superblock, format};
    use lockstep_wire::entry::{Command, SessionCommand};
    use lockstep_wire::limit::SNAPSHOT_CHUNK_BYTES_MAX;
    use lockstep_wire::request::{Acquire, Mutation};
    use lockstep_wire::{ClusterId, Epoch, Incarnation, NodeId, Nonce, RequestId, Rows, SessionId, Term};

    use super::*;

    const CELL: CellId = CellId(0);

    /// Builds a table in which each session holds one lock and waits for the first session's lock.
    fn table(sessions: u64) -> Table {
        let mut table = Table::new(Epoch(0), Limits::default());
        let mut apply = |command: &Command<'_>| table.apply(table.applied().next(), command, &mut Vec::new());
        for number in 1..=sessions {
            let nonce = Nonce(u128::from(number).to_le_bytes());
            apply(&Command::Session(SessionCommand::OpenSession {
                client_id: "loaded",
                ttl_ms: 9_000,
                nonce,
                principal: Default::default(),
                is_proxied: false,
            }));
            let session = SessionId(3 * number - 2);
            for (request_id, name) in [(1, format!("/ls/own/{number}")), (2, "/ls/own/1".to_owned())] {
                let mutation =
                    Mutation { session, request_id: RequestId(request_id), seen: Rows::Slice(&[]) };
                let acquire = Acquire { wait_ms: 60_000, ..Acquire::exclusive(mutation, &name) };
                apply(&Command::Acquire(acquire));
            }
        }
        table
    }

    /// Writes a snapshot to a new disk, applying `change` to each chunk first.
    fn disk_with(table: &mut Table, change: impl Fn(&mut Vec<u8>)) -> (MemoryDisk, SnapshotId) {
        let mut disk = MemoryDisk::new();
        let superblock = Superblock {
            cluster: ClusterId([1; 16]),
            node: NodeId(1),
            incarnation: Incarnation([2; 16]),
            shards: 1,
            cells: 2,
            hosted: lockstep_wire::CellSet::all(2),
            segment_bytes: SEGMENT_BYTES_MIN,
        };
        format(&mut disk, &superblock).unwrap();
        let (mut log, _) = Log::open(&mut disk, &superblock, ShardId(0), 7, &mut |_, _| {}).unwrap();
        let id = SnapshotId { index: table.applied(), term: Term(1) };
        let mut chunks = 0;
        table.begin_snapshot();
        log.restore(&mut disk, CELL, id, &mut |chunk| {
            let is_last = table.write_snapshot(chunk, SNAPSHOT_CHUNK_BYTES_MAX);
            change(chunk);
            chunks += 1;
            is_last
        })
        .unwrap();
        assert!(chunks > 2 * PIPELINE_DEPTH, "{chunks} chunks do not fill the pipeline");
        (disk, id)
    }

    #[test]
    fn pipeline_loads_only_valid_snapshots() {
        let mut table = table(30_000);
        let (mut disk, id) = disk_with(&mut table, |_| {});
        let guess = SnapshotCandidate { cell: CELL, through: id.index, limits: Limits::default() };
        let (cell, loaded) = load(&mut disk, &guess).expect("snapshot is valid");
        assert_eq!(cell, CELL);
        assert!(Restore::after_snapshot(id.index).resume_from(loaded, Some(id)));

        let other = Limits { sessions_max: 40_000, ..guess.limits };
        assert!(
            load(&mut disk, &SnapshotCandidate { limits: other, ..guess }).is_none(),
            "the session stage rejects different limits"
        );

        let file = FileName::Snapshot { cell: CELL, index: id.index };
        let bytes = disk
            .list()
            .unwrap()
            .into_iter()
            .find(|(found, _)| *found == file)
            .expect("snapshot file exists")
            .1;
        disk.corrupt(file, bytes / 2, 1);
        assert!(load(&mut disk, &guess).is_none(), "a chunk is corrupt");

        let name = b"/ls/own/10000";
        let other = b"/ls/aaa/10000";
        let (mut disk, _) = disk_with(&mut table, |chunk| {
            if let Some(at) = chunk.windows(name.len()).position(|bytes| bytes == name) {
                chunk[at..at + name.len()].copy_from_slice(other);
            }
        });
        assert!(load(&mut disk, &guess).is_none(), "the lock stage rejects an out-of-order name");
    }
}
