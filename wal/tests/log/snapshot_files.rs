//! Tests of snapshot file encoding, verification and reads.

use lockstep_wal::disk::{FileName, Storage};
use lockstep_wal::layout::{BLOCK_BYTES, SNAPSHOT_HEADER_BYTES, SNAPSHOT_STRIDE_BYTES};
use lockstep_wal::memory::Fault;
use lockstep_wal::{
    ReadOutcome, RecordKind, SnapshotFileError, SnapshotId, SnapshotInspection, inspect_snapshot,
};
use lockstep_wire::limit::SNAPSHOT_CHUNK_BYTES_MAX;
use lockstep_wire::{CellId, LogIndex, Term};

use crate::harness::{CELL, Harness, OTHER, payload, snapshot_id};

const FILE: FileName = FileName::Snapshot { cell: CELL, index: LogIndex(3) };

fn id() -> SnapshotId {
    snapshot_id(1, 3)
}

/// A cell with a recorded snapshot of the given size.
fn with_snapshot(bytes: usize) -> Harness {
    let mut harness = Harness::new(1);
    harness.entries(CELL, 1, 1..=5, 100);
    harness.write_snapshot(CELL, id(), &payload(1, 3, bytes));
    harness.record(CELL, RecordKind::Snapshot, 1, 3, b"");
    harness.run_until_idle();
    harness
}

/// Creates or replaces `file`.
fn write_file(harness: &mut Harness, file: FileName, content: &[u8]) {
    let _ = harness.disk.remove(file);
    harness.disk.create(file).unwrap();
    harness.disk.write_durable(file, 0, content).unwrap();
}

#[test]
fn snapshot_encoding_is_stable() {
    let mut harness = with_snapshot(SNAPSHOT_CHUNK_BYTES_MAX + 5);
    let content = harness.content(FILE);
    assert_eq!(content.len(), SNAPSHOT_STRIDE_BYTES + BLOCK_BYTES);
    let state = payload(1, 3, SNAPSHOT_CHUNK_BYTES_MAX + 5);
    let header = |chunk: usize| &content[chunk * SNAPSHOT_STRIDE_BYTES..][..SNAPSHOT_HEADER_BYTES];
    let expected = |bytes: u32, is_last: u8, chunk: u8| {
        let mut header = b"LKSTPSNP----".to_vec();
        header.extend_from_slice(&bytes.to_le_bytes());
        header.extend_from_slice(&[3, 0, is_last, 0, chunk, 0, 0, 0]);
        header.extend_from_slice(&[3, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0]);
        header.resize(SNAPSHOT_HEADER_BYTES, 0);
        header
    };
    let full = u32::try_from(SNAPSHOT_CHUNK_BYTES_MAX).unwrap();
    for (chunk, expected) in [(0, expected(full, 0, 0)), (1, expected(5, 1, 1))] {
        assert_eq!((&header(chunk)[..8], &header(chunk)[12..]), (&expected[..8], &expected[12..]));
    }
    assert!(content[SNAPSHOT_HEADER_BYTES..SNAPSHOT_STRIDE_BYTES] == state[..SNAPSHOT_CHUNK_BYTES_MAX]);
    let last = &content[SNAPSHOT_STRIDE_BYTES + SNAPSHOT_HEADER_BYTES..];
    assert_eq!(last[..5], state[SNAPSHOT_CHUNK_BYTES_MAX..]);
    assert!(last[5..].iter().all(|byte| *byte == 0), "padding is zeroed");
}

#[test]
fn snapshot_file_is_canonical_and_round_trips() {
    let full = SNAPSHOT_CHUNK_BYTES_MAX;
    for bytes in [0, 1, BLOCK_BYTES - SNAPSHOT_HEADER_BYTES, full - 1, full, full + 1, 2 * full, 300_000] {
        let mut harness = with_snapshot(bytes);
        let mut other = with_snapshot(bytes);
        assert_eq!(harness.load(CELL, id()), Ok(payload(1, 3, bytes)), "{bytes} bytes");
        assert!(harness.content(FILE) == other.content(FILE));
        harness.power_cycle();
        assert_eq!(harness.load(CELL, id()), Ok(payload(1, 3, bytes)), "{bytes} bytes");
    }
}

#[test]
fn bit_flip_is_reported_with_its_location() {
    let harness = with_snapshot(SNAPSHOT_CHUNK_BYTES_MAX + 3_000);
    let headers = (0..SNAPSHOT_HEADER_BYTES).chain(SNAPSHOT_STRIDE_BYTES..SNAPSHOT_STRIDE_BYTES + 64);
    let rest = (0..SNAPSHOT_STRIDE_BYTES + BLOCK_BYTES).step_by(1_237);
    for at in headers.chain(rest) {
        let mut harness = harness.fork(1);
        harness.disk.corrupt(FILE, at as u64, 1 << (at % 8));
        let offset = (at - at % SNAPSHOT_STRIDE_BYTES) as u64;
        let bytes = (SNAPSHOT_STRIDE_BYTES + BLOCK_BYTES) as u64;
        match harness.load(CELL, id()) {
            Err(SnapshotFileError::Damaged { file: FILE, offset: actual }) => {
                assert_eq!(actual, offset, "{at}")
            }
            // The corrupt length field of the last chunk points past the end of the file.
            Err(SnapshotFileError::Truncated { file: FILE, bytes: end }) => {
                assert!(offset > 0 && at % SNAPSHOT_STRIDE_BYTES / 4 == 3 && end == bytes, "byte {at}");
            }
            outcome => panic!("byte {at}: {outcome:?}"),
        }
    }
}

#[test]
fn missing_truncated_and_foreign_files_are_distinguished() {
    let mut harness = with_snapshot(300_000);
    let intact = harness.content(FILE);
    for blocks in 0..intact.len() / BLOCK_BYTES {
        let bytes = blocks * BLOCK_BYTES;
        write_file(&mut harness, FILE, &intact[..bytes]);
        let error = SnapshotFileError::Truncated { file: FILE, bytes: bytes as u64 };
        assert_eq!(harness.load(CELL, id()), Err(error));
        assert!(error.to_string().contains("cell-00003.00000000000000000003.snapshot"));
    }
    let mut longer = intact.clone();
    longer.resize(intact.len() + BLOCK_BYTES, 0);
    write_file(&mut harness, FILE, &longer);
    let offset = 2 * SNAPSHOT_STRIDE_BYTES as u64;
    assert_eq!(harness.load(CELL, id()), Err(SnapshotFileError::Damaged { file: FILE, offset }));
    // A valid chunk at the wrong position.
    let mut swapped = intact.clone();
    swapped.copy_within(0..SNAPSHOT_STRIDE_BYTES, SNAPSHOT_STRIDE_BYTES);
    write_file(&mut harness, FILE, &swapped);
    let offset = SNAPSHOT_STRIDE_BYTES as u64;
    assert_eq!(harness.load(CELL, id()), Err(SnapshotFileError::Damaged { file: FILE, offset }));
    write_file(&mut harness, FILE, &intact);
    let others = [(OTHER, id()), (CELL, snapshot_id(1, 4)), (CELL, snapshot_id(2, 3))];
    for (cell, other) in others {
        let file = FileName::Snapshot { cell, index: other.index };
        write_file(&mut harness, file, &intact);
        let error = SnapshotFileError::Foreign { file, cell: CELL, id: id() };
        assert_eq!(harness.load(cell, other), Err(error));
    }
    harness.disk.remove(FILE).unwrap();
    assert_eq!(harness.load(CELL, id()), Err(SnapshotFileError::Missing { file: FILE }));
}

fn inspect(harness: &mut Harness, index: u64) -> (Result<SnapshotInspection, SnapshotFileError>, Vec<u8>) {
    let mut state = Vec::new();
    let visit = &mut |chunk: &[u8]| state.extend_from_slice(chunk);
    (inspect_snapshot(&mut harness.disk, CELL, LogIndex(index), visit), state)
}

#[test]
fn inspect_reads_term_from_file() {
    for term in [1, 9] {
        let mut harness = Harness::new(1);
        let id = snapshot_id(term, 3);
        harness.entries(CELL, term, 1..=5, 100);
        harness.write_snapshot(CELL, id, &payload(term, 3, 300_000));
        let bytes = harness.content(FILE).len() as u64;
        let found = SnapshotInspection { id, bytes, chunks: 3 };
        assert_eq!(inspect(&mut harness, 3), (Ok(found), payload(term, 3, 300_000)));
    }
    // Test a second chunk from another term, then a file with the wrong name.
    let mut harness = with_snapshot(300_000);
    let mut other = Harness::new(1);
    other.entries(CELL, 2, 1..=5, 100);
    other.write_snapshot(CELL, snapshot_id(2, 3), &payload(1, 3, 300_000));
    let intact = harness.content(FILE);
    let foreign = other.content(FILE);
    let mixed = [&intact[..SNAPSHOT_STRIDE_BYTES], &foreign[SNAPSHOT_STRIDE_BYTES..]].concat();
    write_file(&mut harness, FILE, &mixed);
    let error = SnapshotFileError::Foreign { file: FILE, cell: CELL, id: snapshot_id(2, 3) };
    assert_eq!(inspect(&mut harness, 3).0, Err(error));
    let file = FileName::Snapshot { cell: CELL, index: LogIndex(4) };
    write_file(&mut harness, file, &intact);
    assert_eq!(inspect(&mut harness, 4).0, Err(SnapshotFileError::Foreign { file, cell: CELL, id: id() }));
    assert_eq!(
        inspect(&mut harness, 5).0,
        Err(SnapshotFileError::Missing { file: FileName::Snapshot { cell: CELL, index: LogIndex(5) } })
    );
}

#[test]
fn newest_snapshot_is_listed_even_if_file_is_missing() {
    let mut harness = with_snapshot(10);
    harness.disk.remove(FILE).unwrap();
    harness.reopen().unwrap();
    assert_eq!(harness.log.snapshots(CELL).collect::<Vec<_>>(), [id()]);
    assert_eq!(harness.load(CELL, id()), Err(SnapshotFileError::Missing { file: FILE }));
    assert_eq!(read(&mut harness, CELL, id(), 0), ReadOutcome::SnapshotUnavailable);
}

/// Runs a chunk read to completion.
fn read(harness: &mut Harness, cell: CellId, id: SnapshotId, chunk: u32) -> ReadOutcome {
    let read = harness.log.read_snapshot(cell, id, chunk).unwrap();
    harness.run_until_idle();
    let done = harness.log.poll_read().expect("read has finished");
    assert_eq!((done.id, done.cell), (read, cell));
    done.outcome
}

#[test]
fn retained_snapshot_is_readable_by_chunk() {
    let mut harness = with_snapshot(300_000);
    for _ in 0..2 {
        let mut state = Vec::new();
        for chunk in 0.. {
            let ReadOutcome::Chunk { payload, is_last } = read(&mut harness, CELL, id(), chunk) else {
                panic!("chunk {chunk}")
            };
            state.extend_from_slice(&payload);
            if is_last {
                assert_eq!(chunk, 2);
                break;
            }
        }
        assert!(state == payload(1, 3, 300_000));
        let bytes = (2 * SNAPSHOT_STRIDE_BYTES + 40_960) as u64;
        let past_end = SnapshotFileError::Truncated { file: FILE, bytes };
        assert_eq!(read(&mut harness, CELL, id(), 3), ReadOutcome::BadChunk(past_end));
        let other = SnapshotId { term: Term(9), ..id() };
        assert_eq!(read(&mut harness, CELL, other, 0), ReadOutcome::SnapshotUnavailable);
        assert_eq!(read(&mut harness, OTHER, id(), 0), ReadOutcome::SnapshotUnavailable);
        harness.power_cycle();
    }
    harness.write_snapshot(CELL, snapshot_id(1, 5), b"complete, without a mark");
    assert_eq!(read(&mut harness, CELL, snapshot_id(1, 5), 0), ReadOutcome::SnapshotUnavailable);
}

#[test]
fn corrupt_chunk_does_not_stop_the_log() {
    let mut harness = with_snapshot(300_000);
    harness.disk.corrupt(FILE, SNAPSHOT_STRIDE_BYTES as u64 + 500, 4);
    let damaged = SnapshotFileError::Damaged { file: FILE, offset: SNAPSHOT_STRIDE_BYTES as u64 };
    assert_eq!(read(&mut harness, CELL, id(), 1), ReadOutcome::BadChunk(damaged));
    assert!(matches!(read(&mut harness, CELL, id(), 0), ReadOutcome::Chunk { .. }));
    harness.disk.schedule(Fault::ReadError);
    let outcome = read(&mut harness, CELL, id(), 0);
    assert!(matches!(outcome, ReadOutcome::BadChunk(SnapshotFileError::Disk { .. })), "{outcome:?}");
    harness.entries(CELL, 1, 6..=6, 10);
}

#[test]
fn snapshot_file_is_kept_during_read() {
    let mut harness = with_snapshot(10);
    harness.snapshot(CELL, 1, 4);
    harness.write_snapshot(CELL, snapshot_id(1, 5), b"the third");
    let read_id = harness.log.read_snapshot(CELL, id(), 0).unwrap();
    let op = harness.log.poll_op().unwrap();
    let reading = harness.disk.submit(&mut harness.log, op);
    let record_lsn = harness.record(CELL, RecordKind::Snapshot, 1, 5, b"");
    harness.run_new_operations();
    assert!(harness.log.durable() >= record_lsn);
    assert!(harness.files().contains(&FILE));
    // The snapshot is no longer available to new reads.
    harness.log.read_snapshot(CELL, id(), 0).unwrap();
    harness.complete(reading);
    let done = harness.log.poll_read().unwrap();
    assert_eq!(done.id, read_id);
    assert_eq!(done.outcome, ReadOutcome::Chunk { payload: payload(1, 3, 10), is_last: true });
    harness.run_until_idle();
    assert_eq!(harness.log.poll_read().unwrap().outcome, ReadOutcome::SnapshotUnavailable);
    assert!(!harness.files().contains(&FILE));
}
