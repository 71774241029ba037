//! Tests of the WAL drivers on a real file system.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use lockstep_io::storage::{DataDirectory, LogDisk, ReadOnlyDirectory, Shortage};
use lockstep_io::{Backend, Completion, Driver, Token};
use lockstep_local::latency::latency_limit;
use lockstep_wal::disk::{
    Action, DiskError, DiskOp, FileName, Lane, OpId, SegmentSequence, ShardId, Storage, StorageRead,
};
use lockstep_wal::layout::{BATCH_MAGIC, BLOCK_BYTES};
use lockstep_wal::{RecoveryError, Superblock};
use lockstep_wire::{CellId, LogIndex};

use crate::{directory, run_until, small_driver};

conformance!(
    segment_is_prepared_written_read_and_removed_through_the_driver,
    snapshot_is_appended_and_replaces_existing_file,
    driver_holds_the_lock_until_it_is_dropped,
    operation_that_never_ran_is_retried_later
);

const SHARD: ShardId = ShardId(0);
const STAGING: FileName = FileName::Staging { shard: SHARD };
const SEGMENT: FileName = FileName::Segment { shard: SHARD, sequence: SegmentSequence(1) };

#[test]
fn write_list_read_rename_and_remove() {
    let directory = directory();
    let mut storage = DataDirectory::open(directory.path()).expect("opens");
    std::fs::write(directory.path().join("foreign"), b"not ours").expect("writes");
    storage.create(STAGING).expect("created");
    assert_eq!(storage.create(STAGING), Err(DiskError::AlreadyExists));
    let bytes: Vec<u8> = (0..600_u32 * 1024).map(|n| u8::try_from(n % 251).expect("a byte")).collect();
    // The length is block-aligned, but the memory is not.
    storage.write_durable(STAGING, 4096, &bytes[1024 + 3..1024 + 3 + 143 * 4096]).expect("written");
    storage.sync_directory().expect("synced");
    storage.rename(STAGING, SEGMENT).expect("renamed");
    assert_eq!(storage.list(), Ok(vec![(SEGMENT, 144 * 4096)]));

    let mut reopened = DataDirectory::open(directory.path()).expect("opens");
    let mut read = vec![0; 144 * 4096];
    reopened.read(SEGMENT, 0, &mut read).expect("read");
    assert!(read[..4096].iter().all(|byte| *byte == 0));
    assert!(read[4096..] == bytes[1024 + 3..1024 + 3 + 143 * 4096]);
    assert_eq!(reopened.read(SEGMENT, 143 * 4096, &mut read[..8192]), Err(DiskError::EndOfFile));
    assert_eq!(reopened.read(STAGING, 0, &mut read[..4096]), Err(DiskError::NotFound));
    reopened.remove(SEGMENT).expect("removed");
    assert_eq!(reopened.read(SEGMENT, 0, &mut read[..4096]), Err(DiskError::NotFound));
    assert_eq!(reopened.list(), Ok(vec![]));
    assert!(reopened.free_bytes().expect("known") > 0);
}

#[test]
fn lock_fails_until_owner_is_dropped() {
    let directory = directory();
    let mut owner = DataDirectory::open(directory.path()).expect("opens");
    owner.lock().expect("locked");
    owner.lock().expect("held by this handle already");
    let mut second = DataDirectory::open(directory.path()).expect("opens");
    let started = Instant::now();
    assert_eq!(second.lock(), Err(DiskError::Locked));
    assert!(started.elapsed() < latency_limit(Duration::from_secs(2)));
    drop(owner);
    second.lock().expect("the lock was released");
}

#[test]
fn read_only_lock_excludes_nodes() {
    let directory = directory();
    let mut view = ReadOnlyDirectory::open(directory.path()).expect("opens");
    let mut node = DataDirectory::open(directory.path()).expect("opens");
    node.lock().expect("lock unused directory");
    assert_eq!(view.lock(), Err(DiskError::Locked));
    drop(node);
    view.lock().expect("the lock was released");
    let mut next = DataDirectory::open(directory.path()).expect("opens");
    assert_eq!(next.lock(), Err(DiskError::Locked));
    assert_eq!(view.list(), Ok(vec![]));
    drop(view);
    next.lock().expect("the lock was released");
}

#[test]
fn lock_waits_briefly_for_release() {
    let directory = directory();
    let mut owner = DataDirectory::open(directory.path()).expect("opens");
    owner.lock().expect("locked");
    let mut second = DataDirectory::open(directory.path()).expect("opens");
    let releaser = std::thread::spawn(move || {
        std::thread::sleep(Duration::from_millis(150));
        drop(owner);
    });
    second.lock().expect("lock after release");
    releaser.join().expect("join thread");
}

fn driver_holds_the_lock_until_it_is_dropped(backend: Backend) {
    let directory = directory();
    let mut owner = DataDirectory::open(directory.path()).expect("opens");
    owner.lock().expect("locked");
    let driver = small_driver(backend);
    LogDisk::new(&*driver, &owner, Token(500)).expect("a driver");
    drop(owner);
    let mut next = DataDirectory::open(directory.path()).expect("opens");
    assert_eq!(next.lock(), Err(DiskError::Locked));
    drop(driver);
    next.lock().expect("the lock was released");
}

#[test]
fn ring_that_cannot_hold_the_lock_gets_no_log() {
    lockstep_local::skip_unless!(crate::has_io_uring());
    let directory = directory();
    let storage = DataDirectory::open(directory.path()).expect("opens");
    let driver = small_driver(Backend::Uring);
    LogDisk::new(&*driver, &storage, Token(400)).expect("a ring holds one lock");
    assert!(LogDisk::new(&*driver, &storage, Token(500)).is_err());
}

/// Delivers the next completion with `errno` as its result, if given. Returns the operation's result, if that
/// ends it.
fn complete_with(
    driver: &dyn Driver,
    disk: &mut LogDisk,
    errno: Option<i32>,
) -> Option<Result<(), DiskError>> {
    run_until(driver, |driver, mut completion| {
        if let Some(error) = errno.map(std::io::Error::from_raw_os_error) {
            match &mut completion {
                Completion::Opened { result, .. } => *result = Err(error),
                Completion::Written { result, .. } | Completion::Read { result, .. } => *result = Err(error),
                Completion::Synced { result, .. } => *result = Err(error),
                other => panic!("{other:?}"),
            }
        }
        let mut outcome = None;
        disk.on_completion(driver, completion, |done| outcome = Some(done.result.map(drop)));
        Some(outcome)
    })
}

fn operation_that_never_ran_is_retried_later(backend: Backend) {
    let directory = directory();
    let storage = DataDirectory::open(directory.path()).expect("opens");
    let driver = small_driver(backend);
    let mut disk = LogDisk::new(&*driver, &storage, Token(500)).expect("a driver");
    let both = &[libc::ECANCELED, libc::EAGAIN][..];
    let sync = Action::Sync { file: STAGING };
    for (action, errnos) in [
        (Action::Create { file: STAGING }, both),
        (Action::WriteZeros { file: STAGING, offset: 0, len: 4096 }, both),
        (Action::Write { file: STAGING, offset: 0, len: 4096 }, both),
        (Action::Read { file: STAGING, offset: 0, len: 4096 }, both),
        (sync, &[libc::ECANCELED]),
    ] {
        disk.start(&*driver, DiskOp { id: OpId(1), lane: Lane::Background, action }, |_| {});
        for errno in errnos {
            assert_eq!(complete_with(&*driver, &mut disk, Some(*errno)), None, "{action:?}");
            assert_eq!(disk.retry_postponed(&*driver), Some(Shortage::Threads));
        }
        assert_eq!(complete_with(&*driver, &mut disk, None), Some(Ok(())), "{action:?}");
    }
    for errno in [libc::EAGAIN, libc::ENOMEM, libc::EIO] {
        disk.start(&*driver, DiskOp { id: OpId(2), lane: Lane::Background, action: sync }, |_| {});
        assert_eq!(complete_with(&*driver, &mut disk, Some(errno)), Some(Err(DiskError::Io(errno))));
    }
}

/// Executes one operation and returns the bytes read.
fn execute(
    driver: &dyn Driver,
    disk: &mut LogDisk,
    lane: Lane,
    action: Action,
    fill: u8,
) -> Result<Vec<u8>, DiskError> {
    let id = OpId(u64::from(fill) + 77);
    disk.start(driver, DiskOp { id, lane, action }, |bytes| bytes.fill(fill));
    assert!(disk.is_busy(lane));
    let result = run_until(driver, |driver, completion| {
        let mut outcome = None;
        disk.on_completion(driver, completion, |done| {
            assert_eq!(done.op, id);
            outcome = Some(done.result.map(<[u8]>::to_vec));
        });
        outcome
    });
    assert!(!disk.is_busy(lane));
    result
}

fn segment_is_prepared_written_read_and_removed_through_the_driver(backend: Backend) {
    let driver = small_driver(backend);
    let directory = directory();
    let storage = DataDirectory::open(directory.path()).expect("opens");
    let mut disk = LogDisk::new(&*driver, &storage, Token(500)).expect("a driver");
    let empty = Ok(Vec::new());
    let chunk = 256 * 1024;
    let background = [
        Action::Create { file: STAGING },
        Action::WriteZeros { file: STAGING, offset: 0, len: chunk },
        Action::WriteZeros { file: STAGING, offset: chunk as u64, len: chunk },
        Action::Sync { file: STAGING },
        Action::Rename { from: STAGING, to: SEGMENT },
        Action::SyncDirectory,
        Action::Write { file: SEGMENT, offset: 0, len: 4096 },
    ];
    for action in background {
        assert_eq!(execute(&*driver, &mut disk, Lane::Background, action, 1), empty, "{action:?}");
    }
    assert_eq!(
        std::fs::metadata(directory.path().join(SEGMENT.to_string())).expect("exists").len(),
        2 * chunk as u64
    );
    let batch = Action::Write { file: SEGMENT, offset: 4096, len: 12_288 };
    assert_eq!(execute(&*driver, &mut disk, Lane::Commit, batch, 9), empty);
    let read = Action::Read { file: SEGMENT, offset: 0, len: 20_480 };
    let bytes = execute(&*driver, &mut disk, Lane::Read, read, 0).expect("read");
    assert!(bytes[..4096].iter().all(|byte| *byte == 1));
    assert!(bytes[4096..16_384].iter().all(|byte| *byte == 9));
    assert!(bytes[16_384..].iter().all(|byte| *byte == 0));
    let past_end = Action::Read { file: SEGMENT, offset: 2 * chunk as u64 - 4096, len: 8192 };
    assert_eq!(execute(&*driver, &mut disk, Lane::Read, past_end, 0), Err(DiskError::EndOfFile));
    let remove = Action::Remove { file: SEGMENT };
    assert_eq!(execute(&*driver, &mut disk, Lane::Background, remove, 1), empty);
    let absent = Action::Write { file: SEGMENT, offset: 0, len: 4096 };
    assert_eq!(execute(&*driver, &mut disk, Lane::Commit, absent, 9), Err(DiskError::NotFound));
    // A new driver opens existing files on demand.
    std::fs::write(directory.path().join(SEGMENT.to_string()), vec![5; 8192]).expect("writes");
    let driver = small_driver(backend);
    let mut later = LogDisk::new(&*driver, &storage, Token(600)).expect("a driver");
    let read = Action::Read { file: SEGMENT, offset: 4096, len: 4096 };
    assert_eq!(execute(&*driver, &mut later, Lane::Read, read, 0), Ok(vec![5; 4096]));
}

fn snapshot_is_appended_and_replaces_existing_file(backend: Backend) {
    let driver = small_driver(backend);
    let directory = directory();
    let storage = DataDirectory::open(directory.path()).expect("opens");
    let mut disk = LogDisk::new(&*driver, &storage, Token(500)).expect("a driver");
    let staging = FileName::SnapshotStaging { cell: CellId(3) };
    let snapshot = FileName::Snapshot { cell: CellId(3), index: LogIndex(9) };
    let stride = 128 * 1024;
    for fill in [1, 2] {
        let actions = [
            Action::Create { file: staging },
            Action::Extend { file: staging, offset: 0, len: stride },
            Action::Extend { file: staging, offset: stride as u64, len: 4096 },
            Action::Sync { file: staging },
            Action::Rename { from: staging, to: snapshot },
            Action::SyncDirectory,
        ];
        for action in actions {
            let done = execute(&*driver, &mut disk, Lane::Snapshot, action, fill);
            assert_eq!(done, Ok(Vec::new()), "{action:?}");
        }
        let read = Action::Read { file: snapshot, offset: 0, len: stride + 4096 };
        let bytes = execute(&*driver, &mut disk, Lane::Read, read, 0).expect("read");
        assert!(bytes.iter().all(|byte| *byte == fill));
    }
    let mut storage = DataDirectory::open(directory.path()).expect("opens");
    assert_eq!(storage.list(), Ok(vec![(snapshot, stride as u64 + 4096)]));
}

#[test]
fn list_tolerates_concurrent_rename_and_remove() {
    let directory = directory();
    let mut storage = DataDirectory::open(directory.path()).expect("opens");
    storage.create(SEGMENT).expect("created");
    let path = directory.path().to_owned();
    let stop = Arc::new(AtomicBool::new(false));
    let other = std::thread::spawn({
        let stop = Arc::clone(&stop);
        move || {
            let shard = ShardId(1);
            let mut storage = DataDirectory::open(&path).expect("opens");
            let staging = FileName::Staging { shard };
            let segment = FileName::Segment { shard, sequence: SegmentSequence(1) };
            while !stop.load(Ordering::Relaxed) {
                storage.create(staging).expect("created");
                storage.rename(staging, segment).expect("renamed");
                storage.remove(segment).expect("removed");
            }
        }
    });
    let lists: Vec<_> = (0..20_000).map(|_| storage.list()).collect();
    stop.store(true, Ordering::Relaxed);
    other.join().expect("join the other shard");
    for list in lists {
        assert!(list.expect("a listing").contains(&(SEGMENT, 0)), "this shard's segment is always listed");
    }
}

/// Creates a sealed, a tail and a spare segment, each filled with its sequence number.
fn create_segments(path: &std::path::Path) -> [FileName; 3] {
    let files = [1, 2, 3].map(|n| FileName::Segment { shard: SHARD, sequence: SegmentSequence(n) });
    let mut storage = DataDirectory::open(path).expect("opens");
    for (n, file) in (1_u8..).zip(files) {
        storage.create(file).expect("created");
        let mut bytes = vec![n; 4 * BLOCK_BYTES];
        if n < 3 {
            let head = &mut bytes[BLOCK_BYTES..];
            head[..8].copy_from_slice(&BATCH_MAGIC.to_le_bytes());
            head[12..16].copy_from_slice(&4096_u32.to_le_bytes());
            head[16..24].copy_from_slice(&u64::from(n).to_le_bytes());
        }
        storage.write_durable(file, 0, &bytes).expect("written");
    }
    files
}

#[test]
fn frozen_shard_ignores_later_writes() {
    let directory = directory();
    let [sealed, tail, spare] = create_segments(directory.path());
    let mut writer = DataDirectory::open(directory.path()).expect("opens");
    writer.lock().expect("locked");
    let mut view = ReadOnlyDirectory::open(directory.path()).expect("opens in spite of the lock");
    view.freeze(SHARD).expect("frozen");
    // Modify the tail and the spare, and remove the sealed segment.
    writer.write_durable(tail, 3 * BLOCK_BYTES as u64, &[9; BLOCK_BYTES]).expect("written");
    writer.write_durable(spare, 0, &[9; BLOCK_BYTES]).expect("written");
    writer.remove(sealed).expect("removed");
    let mut read = vec![0; 2 * BLOCK_BYTES];
    for (file, n) in [(sealed, 1), (tail, 2), (spare, 3)] {
        view.read(file, 2 * BLOCK_BYTES as u64, &mut read).expect("read");
        assert!(read.iter().all(|byte| *byte == n), "{file} changed after the freeze");
        assert_eq!(
            view.read(file, 3 * BLOCK_BYTES as u64, &mut read),
            Err(match file {
                // The range is outside the mapping, and the file has been removed.
                file if file == sealed => DiskError::NotFound,
                _ => DiskError::EndOfFile,
            })
        );
    }
    assert_eq!(view.list().expect("a listing").len(), 3, "the segments");
    view.freeze(SHARD).expect("frozen again");
    view.read(tail, 2 * BLOCK_BYTES as u64, &mut read).expect("read");
    assert!(
        read[..BLOCK_BYTES].iter().all(|byte| *byte == 2)
            && read[BLOCK_BYTES..].iter().all(|byte| *byte == 9)
    );
}

#[test]
fn frozen_snapshot_survives_removal() {
    let directory = directory();
    let cell = CellId(2);
    let index = LogIndex(9);
    let file = FileName::Snapshot { cell, index };
    let mut writer = DataDirectory::open(directory.path()).expect("opens");
    let mut view = ReadOnlyDirectory::open(directory.path()).expect("opens");
    assert_eq!(view.freeze_snapshot(cell, index), Err(DiskError::NotFound));
    writer.create(file).expect("created");
    writer.write_durable(file, 0, &[7; 2 * BLOCK_BYTES]).expect("written");
    view.freeze_snapshot(cell, index).expect("frozen");
    writer.remove(file).expect("removed");
    let mut read = vec![0; BLOCK_BYTES];
    view.read(file, BLOCK_BYTES as u64, &mut read).expect("read");
    assert_eq!(read, [7; BLOCK_BYTES]);
    assert_eq!(view.list(), Ok(vec![(file, 2 * BLOCK_BYTES as u64)]));
    view.unfreeze();
    assert_eq!(view.list(), Ok(vec![]));
    assert_eq!(view.read(file, 0, &mut read), Err(DiskError::NotFound));
}

#[test]
fn truncated_mapping_fails_without_sigbus() {
    let directory = directory();
    let [sealed, ..] = create_segments(directory.path());
    let mut view = ReadOnlyDirectory::open(directory.path()).expect("opens");
    view.freeze(SHARD).expect("frozen");
    let file = std::fs::OpenOptions::new().write(true).open(directory.path().join(sealed.to_string()));
    file.expect("opens").set_len(2 * BLOCK_BYTES as u64).expect("truncate");
    let mut read = vec![0; BLOCK_BYTES];
    view.read(sealed, BLOCK_BYTES as u64, &mut read).expect("read the remaining block");
    assert_eq!(view.read(sealed, 2 * BLOCK_BYTES as u64, &mut read), Err(DiskError::EndOfFile));
}

#[test]
fn read_only_view_modifies_nothing() {
    let directory = directory();
    create_segments(directory.path());
    let contents = |path| {
        let mut files: Vec<_> = std::fs::read_dir(path)
            .expect("a directory")
            .map(|entry| entry.expect("an entry"))
            .map(|entry| (entry.file_name(), std::fs::read(entry.path()).expect("a file")))
            .collect();
        files.sort();
        files
    };
    let before = contents(directory.path());
    let mut view = ReadOnlyDirectory::open(directory.path()).expect("opens");
    view.freeze(SHARD).expect("frozen");
    assert_eq!(Superblock::load(&mut view), Err(RecoveryError::NotFormatted));
    assert!(contents(directory.path()) == before);
}
