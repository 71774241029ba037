//! End-to-end durability tests of the WAL on real files.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use lockstep_io::storage::{DataDirectory, LogDisk};
use lockstep_io::{Backend, Driver, Token};
use lockstep_wal::disk::{Action, DiskOp, FileName, Lane, OpId, ShardId};
use lockstep_wal::layout::{
    LIVE_SEGMENTS_MAX, SEGMENT_BYTES_MIN, SNAPSHOT_FILES_MAX, SNAPSHOT_WRITE_BYTES_MAX, UNCOVERED_ENTRIES_MAX,
};
use lockstep_wal::{
    Log, Lsn, ReadOutcome, RecordKind, SnapshotDone, SnapshotId, SnapshotOutcome, Superblock, format,
    load_snapshot, lock_directory,
};
use lockstep_wire::limit::SNAPSHOT_CHUNK_BYTES_MAX;
use lockstep_wire::{CellId, ClusterId, Incarnation, LogIndex, NodeId, Term};

use crate::{TIMEOUT, directory, small_driver};

conformance!(
    durable_entries_survive_rotations_and_restarts,
    drop_during_write_keeps_durable_entries,
    reads_old_segments_while_appending,
    removed_file_is_unlinked_and_reclaimed
);

const CELL: CellId = CellId(3);
const SHARD: ShardId = ShardId(0);

fn format_directory(path: &Path) {
    let superblock = Superblock {
        cluster: ClusterId([1; 16]),
        node: NodeId(1),
        incarnation: Incarnation([2; 16]),
        shards: 1,
        cells: 2,
        hosted: lockstep_wire::CellSet::all(2),
        segment_bytes: SEGMENT_BYTES_MIN,
    };
    format(&mut DataDirectory::create(path).expect("a directory"), &superblock).expect("formatted");
}

/// Opens the log and returns the recovered entries.
fn recover(path: &Path, salt: u64) -> (DataDirectory, Log, Vec<(LogIndex, Vec<u8>)>) {
    let mut storage = DataDirectory::open(path).expect("opens");
    let superblock = lock_directory(&mut storage).expect("lock directory");
    let mut entries = Vec::new();
    let (log, _) = Log::open(&mut storage, &superblock, SHARD, salt, &mut |_, record| {
        if record.kind == RecordKind::Entry {
            entries.push((record.index, record.payload.to_vec()));
        }
    })
    .expect("recovers");
    (storage, log, entries)
}

fn payload(index: u64) -> Vec<u8> {
    let len = usize::try_from(index * 37 % 3000).expect("fits in usize");
    let byte = u8::try_from(index % 251).expect("a byte");
    vec![byte; len]
}

fn append(log: &mut Log, index: u64) -> Lsn {
    log.append(CELL, RecordKind::Entry, Term(1), LogIndex(index), &payload(index)).expect("appended")
}

/// Starts the log's pending operations, waits, and delivers the completions.
fn run_iteration(driver: &dyn Driver, disk: &mut LogDisk, log: &mut Log) {
    disk.start_all(driver, log);
    driver.submit_and_wait(Some(Duration::from_millis(50))).expect("submit and wait");
    for completion in driver.completions() {
        disk.on_completion(driver, completion, |done| log.on_disk_done(done));
    }
    assert_eq!(log.failure(), None);
}

fn run_until_log(
    driver: &dyn Driver,
    disk: &mut LogDisk,
    log: &mut Log,
    mut is_done: impl FnMut(&mut Log) -> bool,
) {
    let deadline = Instant::now() + TIMEOUT;
    while !is_done(log) {
        assert!(Instant::now() < deadline, "test timed out");
        run_iteration(driver, disk, log);
    }
}

/// Snapshot contents for `index`, large enough to need two writes.
fn snapshot(index: LogIndex) -> Vec<u8> {
    payload(index.0 | 1).into_iter().cycle().take(SNAPSHOT_WRITE_BYTES_MAX * 3 / 2).collect()
}

/// Writes a snapshot and waits until its snapshot record is durable.
fn take_snapshot(driver: &dyn Driver, disk: &mut LogDisk, log: &mut Log, index: LogIndex) {
    let id = SnapshotId { index, term: Term(1) };
    let stream = snapshot(index);
    let count = u32::try_from(stream.len().div_ceil(SNAPSHOT_CHUNK_BYTES_MAX)).expect("fits in u32");
    let mut await_outcome = |log: &mut Log, outcome| {
        run_until_log(driver, disk, log, |log| {
            let done = log.poll_snapshot();
            assert!(done.is_none_or(|done| done == SnapshotDone { cell: CELL, id, outcome }), "{done:?}");
            done.is_some()
        });
    };
    log.begin_snapshot(CELL, id);
    for (chunk, bytes) in (0..).zip(stream.chunks(SNAPSHOT_CHUNK_BYTES_MAX)) {
        let is_last = chunk + 1 == count;
        log.write_snapshot(CELL, chunk, is_last, bytes);
        await_outcome(
            log,
            if is_last { SnapshotOutcome::Complete } else { SnapshotOutcome::Staged { chunk } },
        );
    }
    let record_lsn = log.append(CELL, RecordKind::Snapshot, id.term, id.index, &[]).expect("appended");
    run_until_log(driver, disk, log, |log| log.durable() >= record_lsn);
}

fn durable_entries_survive_rotations_and_restarts(backend: Backend) {
    let directory = directory();
    format_directory(directory.path());
    let mut next = 1;
    let mut snapshots = 0;
    for start in 0..4_u64 {
        let (mut storage, mut log, entries) = recover(directory.path(), start);
        let first = entries.first().map_or(next, |(index, _)| index.0);
        for (entry, index) in entries.iter().zip(first..) {
            assert_eq!(*entry, (LogIndex(index), payload(index)));
        }
        assert_eq!(first + entries.len() as u64, next, "exactly the durable entries are recovered");
        assert!(
            first <= log.snapshots(CELL).next().map_or(1, |id| id.index.0 + 1),
            "a snapshot covers the rest"
        );
        let driver = small_driver(backend);
        let mut disk = LogDisk::new(&*driver, &storage, Token(40)).expect("a driver");
        for round in 0..300 {
            let mut last = Lsn(0);
            for _ in 0..=round % 9 {
                last = append(&mut log, next);
                next += 1;
            }
            run_until_log(&*driver, &mut disk, &mut log, |log| log.durable() >= last);
            // Snapshots let old segments be recycled.
            let due = log.snapshots_due(UNCOVERED_ENTRIES_MAX).next();
            if let Some(due) = due {
                assert_eq!(due, CELL);
                take_snapshot(&*driver, &mut disk, &mut log, LogIndex(next - 1));
            }
        }
        for id in log.snapshots(CELL).collect::<Vec<_>>() {
            let mut stream = Vec::new();
            load_snapshot(&mut storage, CELL, id, &mut |chunk| stream.extend_from_slice(chunk))
                .expect("load snapshot");
            assert_eq!(stream, snapshot(id.index));
            snapshots += 1;
        }
        // Dropping the driver interrupts any background operation.
    }
    assert!(next > 4500 && snapshots > 2, "{next} entries, {snapshots} snapshots");
    let segments = std::fs::read_dir(directory.path()).expect("lists").count();
    let files_max = usize::try_from(LIVE_SEGMENTS_MAX).expect("fits in usize") + 1 + SNAPSHOT_FILES_MAX + 3;
    assert!(segments <= files_max, "segments are recycled: {segments} files");
}

fn drop_during_write_keeps_durable_entries(backend: Backend) {
    let directory = directory();
    format_directory(directory.path());
    let mut next = 1;
    let mut durable = 0;
    for start in 0..15_u64 {
        let (storage, mut log, entries) = recover(directory.path(), start);
        let last = entries.last().map_or(0, |(index, _)| index.0);
        assert!(last >= durable, "entry {durable} was durable, and the log ends at {last}");
        assert!(last < next, "the log holds only what was appended");
        for (index, (found, bytes)) in (1..).zip(&entries) {
            assert_eq!((found.0, bytes), (index, &payload(index)));
        }
        next = last + 1;
        let driver = small_driver(backend);
        let mut disk = LogDisk::new(&*driver, &storage, Token(40)).expect("a driver");
        for _ in 0..start + 3 {
            let lsn = append(&mut log, next);
            next += 1;
            run_until_log(&*driver, &mut disk, &mut log, |log| log.durable() >= lsn);
        }
        durable = next - 1;
        for _ in 0..5 {
            append(&mut log, next);
            next += 1;
        }
        disk.start_all(&*driver, &mut log);
        // The queued write may or may not reach the disk.
        drop((driver, disk, log));
    }
}

fn reads_old_segments_while_appending(backend: Backend) {
    let directory = directory();
    format_directory(directory.path());
    let (storage, mut log, _) = recover(directory.path(), 7);
    let driver = small_driver(backend);
    let mut disk = LogDisk::new(&*driver, &storage, Token(40)).expect("a driver");
    let mut last = Lsn(0);
    for index in 1..=1000 {
        last = append(&mut log, index);
    }
    run_until_log(&*driver, &mut disk, &mut log, |log| log.durable() >= last);
    let mut from = 1;
    while from <= 1000 {
        let read = log.read(CELL, LogIndex(from), LogIndex(1000), 100_000).expect("queue read");
        let (_, newest) = log.entries(CELL).expect("entries");
        let more = append(&mut log, newest.0 + 1);
        let mut done = None;
        run_until_log(&*driver, &mut disk, &mut log, |log| {
            done = done.take().or_else(|| log.poll_read());
            done.is_some() && log.durable() >= more
        });
        let done = done.expect("read");
        assert_eq!(done.id, read);
        let ReadOutcome::Entries(entries) = done.outcome else { panic!("entry {from} is in the log") };
        assert!(!entries.is_empty());
        for entry in entries {
            assert_eq!((entry.index, entry.payload), (LogIndex(from), payload(from)));
            from += 1;
        }
    }
}

fn removed_file_is_unlinked_and_reclaimed(backend: Backend) {
    let directory = directory();
    let storage = DataDirectory::open(directory.path()).expect("opens");
    let driver = small_driver(backend);
    let mut disk = LogDisk::new(&*driver, &storage, Token(40)).expect("a driver");
    let file = FileName::Snapshot { cell: CELL, index: LogIndex(7) };
    let path = directory.path().join(file.to_string());
    std::fs::write(&path, vec![7; 3 * 1024 * 1024 + 4096]).expect("written");
    let watched = std::fs::File::open(&path).expect("opens");
    watched.sync_all().expect("synced");
    let allocated = || watched.metadata().expect("stat file").blocks() * 512;
    disk.start(
        &*driver,
        DiskOp { id: OpId(1), lane: Lane::Snapshot, action: Action::Remove { file } },
        |_| {},
    );
    let mut is_removed = false;
    let deadline = Instant::now() + TIMEOUT;
    while !is_removed || allocated() > 0 {
        assert!(Instant::now() < deadline, "test timed out");
        driver.submit_and_wait(Some(Duration::from_millis(50))).expect("submit and wait");
        for completion in driver.completions() {
            disk.on_completion(&*driver, completion, |done| is_removed = done.result == Ok(&[][..]));
        }
    }
    assert!(!path.exists());
}
