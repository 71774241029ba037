//! Tests of batch encoding and verification.

use expect_test::expect;
use lockstep_wire::{CellId, LogIndex, RecordKind, Term};
use proptest::prelude::*;

use super::*;
use crate::layout::PAYLOAD_BYTES_MAX;

const POSITION: Position = Position { segment: SegmentSequence(5), offset: 3 * BLOCK_BYTES as u64 };

fn header(record_count: u32) -> BatchHeader {
    BatchHeader {
        segment: POSITION.segment,
        sequence: 6,
        first_lsn: Lsn(7),
        salt: 0x8899,
        previous_checksum: 0xaabb,
        record_count,
        oldest_needed: SegmentSequence(4),
        seals: None,
    }
}

/// Encodes a batch with `payloads` as entries 1, 2, ...
fn batch_of(payloads: &[Vec<u8>]) -> Vec<u8> {
    let mut records = Vec::new();
    for (index, payload) in (1..).zip(payloads) {
        let record = Record {
            cell: CellId(9),
            kind: RecordKind::Entry,
            term: Term(2),
            index: LogIndex(index),
            payload,
        };
        record.encode(&mut records);
    }
    let mut extent = vec![0xee; extent_bytes(records.len())];
    header(length_u32(payloads.len())).encode(&records, POSITION.offset, &mut extent);
    extent
}

#[test]
fn batch_encoding_is_stable() {
    let batch = batch_of(&[b"lock".to_vec(), b"".to_vec()]);
    let used = &batch[..BATCH_HEADER_BYTES + 2 * RECORD_HEADER_BYTES + 4];
    let trailer = &batch[SECTOR_DATA_BYTES..SECTOR_BYTES];
    let lines: Vec<String> = used
        .chunks(16)
        .chain([trailer])
        .map(|line| line.iter().map(|byte| format!("{byte:02x}")).collect())
        .collect();
    expect![[r#"
        4c4b535450424154fbd6bf9e00100000
        05000000000000000600000000000000
        07000000000000009988000000000000
        bbaa0000020000000400000000000000
        00000000000000003400000000000000
        04000000090001000200000000000000
        01000000000000006c6f636b00000000
        09000100020000000000000002000000
        00000000
        0600000000000000cbcda114
    "#]]
    .assert_eq(&(lines.join("\n") + "\n"));
    let mut padding = batch[used.len()..SECTOR_DATA_BYTES].iter().chain(&batch[SECTOR_BYTES..]);
    assert!(padding.all(|byte| *byte == 0), "padding is zeroed");
}

#[test]
fn any_bit_flip_fails_verification() {
    let batch = batch_of(&[vec![0x5a; 3_000], vec![1, 2, 3]]);
    assert!(Batch::verify(&batch, POSITION).is_some_and(|batch| batch.is_well_formed()));
    for at in 0..batch.len() {
        let mut broken = batch.clone();
        broken[at] ^= 1 << (at % 8);
        assert!(Batch::verify(&broken, POSITION).is_none(), "byte {at}");
    }
}

#[test]
fn batch_does_not_verify_at_another_position() {
    let batch = batch_of(&[vec![1]]);
    assert!(Batch::verify(&batch, Position { segment: SegmentSequence(6), ..POSITION }).is_none());
    assert!(Batch::verify(&batch, Position { offset: BLOCK_BYTES as u64, ..POSITION }).is_none());
}

/// Faulty memory could change a batch after its checksum is computed, and before its sectors are stamped.
#[test]
fn invalid_batch_without_an_old_sector_is_damaged() {
    for at in [0, 13, 100] {
        let mut batch = batch_of(&[vec![1; 700]]);
        batch[at] ^= 1;
        sector::stamp(&mut batch[..SECTOR_BYTES], POSITION.offset, 6);
        assert!(Batch::verify(&batch, POSITION).is_none());
        assert_eq!(Remains::examine(&batch, POSITION, 6), Remains::Damaged { sector: POSITION.offset });
    }
}

#[test]
fn fullest_batch_has_the_maximum_size() {
    assert_eq!(extent_bytes(BATCH_RECORD_BYTES_MAX), BATCH_BYTES_MAX);
    assert_eq!(extent_bytes(BATCH_RECORD_BYTES_MAX + 1), BATCH_BYTES_MAX + BLOCK_BYTES);
}

#[test]
fn largest_record_fits_in_a_batch() {
    let mut staged = Vec::new();
    for index in 1..=4 {
        let payload = vec![0; PAYLOAD_BYTES_MAX];
        let record = Record {
            cell: CellId(1),
            kind: RecordKind::Entry,
            term: Term(1),
            index: LogIndex(index),
            payload: &payload,
        };
        record.encode(&mut staged);
    }
    assert_eq!(prefix_that_fits(&staged), (1, RECORD_HEADER_BYTES + PAYLOAD_BYTES_MAX));
    assert_eq!(prefix_that_fits(&[]), (0, 0));
}

#[test]
fn truncation_shares_batch_with_next_record() {
    let truncation = |cell, staged: &mut Vec<u8>| {
        let term = Term(1);
        let index = LogIndex(1);
        Record { cell: CellId(cell), kind: RecordKind::Truncate, term, index, payload: b"" }.encode(staged);
    };
    let entry = |bytes, staged: &mut Vec<u8>| {
        let payload = &vec![0; bytes][..];
        let term = Term(1);
        let index = LogIndex(1);
        Record { cell: CellId(1), kind: RecordKind::Entry, term, index, payload }.encode(staged);
    };
    let header = RECORD_HEADER_BYTES;
    for left in 0..3 * header + 20 {
        let mut staged = Vec::new();
        let filling = BATCH_RECORD_BYTES_MAX - left - 2 * header;
        entry(PAYLOAD_BYTES_MAX, &mut staged);
        entry(filling - PAYLOAD_BYTES_MAX, &mut staged);
        let before = staged.len();
        assert_eq!(before, BATCH_RECORD_BYTES_MAX - left);
        truncation(1, &mut staged);
        truncation(2, &mut staged);
        entry(10, &mut staged);
        let all = before + 3 * header + 10;
        let expected = if left >= 3 * header + 10 { (5, all) } else { (2, before) };
        assert_eq!(prefix_that_fits(&staged), expected, "{left} bytes are left");
        // Trailing truncations have no next record to stay with.
        staged.truncate(before + 2 * header);
        let expected = if left >= 2 * header { (4, staged.len()) } else { (2, before) };
        assert_eq!(prefix_that_fits(&staged), expected, "{left} bytes are left");
    }
    let mut staged = Vec::new();
    (0..20_000).for_each(|_| truncation(1, &mut staged));
    let most = BATCH_RECORD_BYTES_MAX / header;
    assert_eq!(prefix_that_fits(&staged), (length_u32(most), most * header));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(lockstep_cases::count(256)))]

    #[test]
    fn batch_round_trips(
        payloads in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..2_000), 0..40)
    ) {
        let bytes = batch_of(&payloads);
        let batch = Batch::verify(&bytes, POSITION).expect("encoded batch verifies");
        prop_assert!(batch.is_well_formed());
        prop_assert_eq!(batch.header.record_count as usize, payloads.len());
        let decoded: Vec<_> = batch.records().map(|(lsn, record)| (lsn.0, record.payload.to_vec())).collect();
        let expected: Vec<_> = (7..).zip(payloads).collect();
        prop_assert_eq!(decoded, expected);
    }

    #[test]
    fn verifying_and_decoding_any_bytes_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..9_000)) {
        let _ = Record::decode(&bytes);
        let _ = Batch::verify(&bytes, POSITION);
        let _ = Remains::examine(&bytes, POSITION, 6);
    }
}
