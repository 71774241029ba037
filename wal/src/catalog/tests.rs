//! Tests of the record ordering rules.

use lockstep_wire::Term;

use super::*;
use lockstep_wire::SnapshotId;

const CELL: CellId = CellId(4);

use RecordKind::{Entry, Snapshot, Truncate};

/// An invalid sequence and the position of the rejected record, or `None` if the final check fails.
type InvalidCase<'a> = (&'a [(RecordKind, u64)], Option<usize>);

/// Replays `records` as recovery does. On failure, returns the position as in `InvalidCase`.
fn recover(has_full_history: bool, records: &[(RecordKind, u64)]) -> Result<Catalog, Option<usize>> {
    let mut catalog = Catalog::new(has_full_history);
    catalog.open_segment(SegmentSequence(9), 0, Lsn(1));
    let position = Position { segment: SegmentSequence(9), offset: 4096 };
    for (at, (kind, index)) in records.iter().enumerate() {
        admit(&mut catalog, Lsn(at as u64 + 1), *kind, *index, position).map_err(|OutOfOrder| Some(at))?;
    }
    catalog.finish_recovery(Lsn(records.len() as u64)).map_err(|_| None)?;
    Ok(catalog)
}

fn admit(
    catalog: &mut Catalog,
    lsn: Lsn,
    kind: RecordKind,
    index: u64,
    position: Position,
) -> Result<(), OutOfOrder> {
    let id = SnapshotId { index: LogIndex(index), term: Term(1) };
    let snapshot_payload = catalog.next_snapshot_record(CELL, id).payload();
    let payload = if kind == Snapshot { snapshot_payload.as_slice() } else { &[] };
    let record = Record { cell: CELL, kind, term: Term(1), index: LogIndex(index), payload };
    catalog.admit(lsn, &record)?;
    catalog.place(position, lsn, &record);
    Ok(())
}

#[test]
fn compacted_log_may_start_anywhere_within_its_snapshot() {
    let good: [&[(RecordKind, u64)]; 9] = [
        &[(Entry, 5), (Entry, 6), (Snapshot, 6)],
        &[(Entry, 5), (Entry, 6), (Snapshot, 5)],
        // The snapshot record precedes later entries, as when it is carried forward.
        &[(Snapshot, 4), (Entry, 5), (Entry, 6)],
        // An older snapshot record remains although the entries after it were compacted.
        &[(Snapshot, 2), (Entry, 8), (Entry, 9), (Snapshot, 9)],
        &[(Entry, 8), (Snapshot, 2), (Entry, 9), (Snapshot, 8)],
        // An installed snapshot, with and without existing entries.
        &[(Entry, 5), (Truncate, 1), (Snapshot, 90), (Entry, 91)],
        &[(Truncate, 1), (Snapshot, 90), (Entry, 91)],
        // A truncation after an older snapshot whose following entries were compacted.
        &[(Entry, 16), (Truncate, 16), (Snapshot, 14), (Entry, 16), (Snapshot, 16)],
        &[(Snapshot, 90)],
    ];
    for records in good {
        assert!(recover(false, records).is_ok(), "{records:?}");
    }
    let bad: [InvalidCase<'_>; 9] = [
        (&[(Entry, 5), (Entry, 7)], Some(1)),
        (&[(Entry, 5), (Truncate, 5), (Entry, 6)], Some(2)),
        (&[(Entry, 5), (Snapshot, 5), (Entry, 5)], Some(2)),
        (&[(Entry, 5), (Snapshot, 6)], Some(1)),
        (&[(Entry, 5), (Entry, 6), (Snapshot, 6), (Truncate, 6)], Some(3)),
        (&[(Entry, 5), (Entry, 6), (Snapshot, 6), (Snapshot, 5)], Some(3)),
        // A gap before the first entry, with and without a snapshot.
        (&[(Snapshot, 3), (Entry, 5)], None),
        (&[(Entry, 5)], None),
        (&[(Entry, 1 << 48)], Some(0)),
    ];
    for (records, fails_at) in bad {
        assert_eq!(recover(false, records).err(), Some(fails_at), "{records:?}");
    }
}

#[test]
fn full_log_starts_at_index_one_or_after_installed_snapshot() {
    let good: [&[(RecordKind, u64)]; 4] = [
        &[(Entry, 1), (Entry, 2)],
        &[(Truncate, 1), (Snapshot, 90), (Entry, 91)],
        &[(Entry, 1), (Truncate, 0), (Snapshot, 90), (Entry, 91)],
        &[(Entry, 1), (Truncate, 1), (Entry, 1)],
    ];
    for records in good {
        assert!(recover(true, records).is_ok(), "{records:?}");
    }
    let bad: [(&[(RecordKind, u64)], usize); 4] = [
        (&[(Entry, 2)], 0),
        (&[(Snapshot, 90)], 0),
        (&[(Entry, 1), (Truncate, 1), (Snapshot, 90), (Entry, 92)], 3),
        (&[(Entry, 1), (Entry, 2), (Truncate, 2), (Entry, 3)], 3),
    ];
    for (records, fails_at) in bad {
        assert_eq!(recover(true, records).err(), Some(Some(fails_at)), "{records:?}");
    }
}

#[test]
fn log_continues_after_newest_snapshot() {
    let position = Position { segment: SegmentSequence(9), offset: 8192 };
    for (records, next) in [
        (&[(Snapshot, 90)][..], 91),
        (&[(Entry, 5), (Snapshot, 5), (Entry, 6)], 7),
        // The truncation was written, but the snapshot record was not.
        (&[(Snapshot, 4), (Entry, 5), (Truncate, 1)], 5),
    ] {
        for index in [next - 1, next + 1, next] {
            let mut catalog = recover(false, records).expect("recovery succeeds");
            let admitted = admit(&mut catalog, Lsn(50), Entry, index, position);
            assert_eq!(admitted.is_ok(), index == next, "{records:?}: {index}");
        }
    }
}

#[test]
fn malformed_snapshot_record_is_rejected() {
    let mut catalog = Catalog::new(false);
    catalog.open_segment(SegmentSequence(9), 0, Lsn(1));
    let mut later = [0; 16];
    later[0] = 7;
    for payload in [&b""[..], b"mark", &later, &[0; 17]] {
        let record = Record { cell: CELL, kind: Snapshot, term: Term(1), index: LogIndex(7), payload };
        assert_eq!(catalog.admit(Lsn(1), &record), Err(OutOfOrder), "{payload:?}");
    }
}
