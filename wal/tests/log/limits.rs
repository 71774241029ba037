//! Size limits: every accepted record can be replayed.

use lockstep_wal::disk::Action;
use lockstep_wal::layout::{BATCH_BYTES_MAX, PAYLOAD_BYTES_MAX, SEGMENT_BYTES_MIN, STAGED_BYTES_MAX};
use lockstep_wal::memory::MemoryDisk;
use lockstep_wal::{AppendError, Lsn, RecordKind, RecoveryError, Superblock, format};
use lockstep_wire::{LogIndex, Term};

use crate::harness::{CELL, Harness, OTHER, payload, superblock};

#[test]
fn payloads_up_to_the_limit_replay_and_longer_ones_are_rejected() {
    let mut harness = Harness::new(1);
    let mut accepted = Vec::new();
    let lengths = [0, 1, PAYLOAD_BYTES_MAX - 1, PAYLOAD_BYTES_MAX, PAYLOAD_BYTES_MAX + 1];
    for bytes in lengths.into_iter().chain([BATCH_BYTES_MAX, usize::try_from(SEGMENT_BYTES_MIN).unwrap() + 1])
    {
        let index = accepted.len() as u64 + 1;
        let content = payload(1, index, bytes);
        match harness.log.append(CELL, RecordKind::Entry, Term(1), LogIndex(index), &content) {
            Ok(_) => accepted.push(bytes),
            Err(error) => assert_eq!(error, AppendError::PayloadTooLong { bytes }),
        }
    }
    assert_eq!(accepted, lengths[..4]);
    harness.run_until_idle();
    let recovered = harness.power_cycle();
    assert_eq!(recovered.iter().map(|(_, record)| record.payload.len()).collect::<Vec<_>>(), accepted);
    for (lsn, record) in recovered {
        assert_eq!(*record.payload, *payload(1, lsn.0, record.payload.len()));
    }
}

#[test]
fn rejected_record_changes_nothing() {
    let mut harness = Harness::new(1);
    harness.entry(CELL, 1, 1, b"one");
    let too_long = vec![0; PAYLOAD_BYTES_MAX + 1];
    assert!(harness.log.append(CELL, RecordKind::Truncate, Term(1), LogIndex(1), &too_long).is_err());
    assert_eq!(harness.entry(CELL, 1, 2, b"two"), Lsn(2));
    assert_eq!(harness.log.entries(CELL), Some((LogIndex(1), LogIndex(2))));
}

#[test]
fn staging_is_bounded_and_recovers_when_the_disk_catches_up() {
    let mut harness = Harness::new(1);
    let content = vec![7; PAYLOAD_BYTES_MAX];
    let mut index = 0;
    let error = loop {
        index += 1;
        if let Err(error) = harness.log.append(CELL, RecordKind::Entry, Term(1), LogIndex(index), &content) {
            break error;
        }
    };
    assert_eq!(error, AppendError::StagingFull);
    assert!(harness.log.staged_bytes() <= STAGED_BYTES_MAX);
    harness.run_until_idle();
    assert_eq!(harness.log.staged_bytes(), 0);
    harness.entry(CELL, 1, index, &content);
}

#[test]
fn appends_during_a_write_share_the_next_batch() {
    let mut harness = Harness::new(1);
    harness.run_until_idle();
    harness.entry(CELL, 1, 1, b"first");
    let op = harness.log.poll_op().unwrap();
    let ticket = harness.disk.submit(&mut harness.log, op);
    for index in 1..=100 {
        harness.entry(OTHER, 1, index, b"rides along");
    }
    assert_eq!(harness.log.poll_op(), None, "one write is in flight at a time");
    assert_eq!(harness.log.durable(), Lsn(0));
    harness.complete(ticket);
    assert_eq!(harness.log.durable(), Lsn(1));
    let op = harness.log.poll_op().unwrap();
    assert!(matches!(op.action, Action::Write { .. }));
    harness.execute(op);
    assert_eq!(harness.log.durable(), Lsn(101), "a hundred records share one write");
}

#[test]
#[should_panic(expected = "does not follow")]
fn index_gap_panics() {
    let mut harness = Harness::new(1);
    harness.entry(CELL, 1, 1, b"");
    harness.entry(CELL, 1, 3, b"");
}

#[test]
fn format_rejects_invalid_geometry() {
    for segment_bytes in [0, SEGMENT_BYTES_MIN - 4096, SEGMENT_BYTES_MIN + 1, u64::MAX - 4095] {
        let result = format(&mut MemoryDisk::new(), &Superblock { segment_bytes, ..superblock() });
        assert!(matches!(result, Err(RecoveryError::BadGeometry { .. })), "{segment_bytes}");
    }
    let result = format(&mut MemoryDisk::new(), &Superblock { shards: 0, ..superblock() });
    assert!(matches!(result, Err(RecoveryError::BadGeometry { .. })));
}
