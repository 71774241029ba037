//! A reference model of the log's contents.

use std::collections::BTreeMap;

use lockstep_wal::{CARRIED_KINDS, Lsn, RecordKind, SnapshotId};
use lockstep_wire::{CellId, LogIndex};

use crate::harness::OwnedRecord;

/// A cell's state after applying its records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct CellState {
    pub(crate) entries: BTreeMap<LogIndex, OwnedRecord>,
    pub(crate) carried: BTreeMap<RecordKind, OwnedRecord>,
}

/// Applies the records in order.
pub(crate) fn fold<'a>(records: impl Iterator<Item = &'a OwnedRecord>) -> BTreeMap<CellId, CellState> {
    let mut cells = BTreeMap::<CellId, CellState>::new();
    for record in records {
        let cell = cells.entry(record.cell).or_default();
        match record.kind {
            RecordKind::Entry => {
                cell.entries.insert(record.index, record.clone());
            }
            RecordKind::Truncate => {
                cell.entries.split_off(&record.index);
            }
            RecordKind::HardState
            | RecordKind::Snapshot
            | RecordKind::Manifest
            | RecordKind::Bootstrapped
            | RecordKind::Retired => {
                cell.carried.insert(record.kind, record.clone());
            }
        }
    }
    cells
}

#[derive(Debug, Default)]
pub(crate) struct Model {
    pub(crate) records: BTreeMap<Lsn, OwnedRecord>,
}

impl Model {
    /// The id in the cell's newest snapshot record.
    pub(crate) fn newest_snapshot(&self, cell: CellId) -> Option<SnapshotId> {
        let mut records = self.records.values().rev();
        let snapshot = records.find(|record| record.cell == cell && record.kind == RecordKind::Snapshot);
        snapshot.map(|snapshot| SnapshotId { index: snapshot.index, term: snapshot.term })
    }

    pub(crate) fn cells(&self) -> BTreeMap<CellId, CellState> {
        fold(self.records.values())
    }

    /// Checks the recovered records against the model, and drops the records lost in the crash.
    pub(crate) fn check_recovered(&mut self, replayed: &[(Lsn, OwnedRecord)], last: Lsn, durable: Lsn) {
        assert!(last >= durable, "recovery lost durable records: {last} < {durable}");
        for pair in replayed.windows(2) {
            assert_eq!(pair[0].0.0 + 1, pair[1].0.0, "recovered LSNs must be consecutive");
        }
        for (lsn, record) in replayed {
            match self.records.get(lsn) {
                Some(appended) => assert_eq!(record, appended, "recovered record differs at {lsn}"),
                // The log rewrote a carried record, which must match the newest of its kind.
                None => {
                    assert!(CARRIED_KINDS.contains(&record.kind), "{record:?} was never appended");
                    let before = fold(self.records.range(..lsn).map(|(_, record)| record));
                    assert_eq!(before[&record.cell].carried[&record.kind], *record);
                    self.records.insert(*lsn, record.clone());
                }
            }
        }
        self.records.retain(|lsn, _| *lsn <= last);
        let first = replayed.first().map_or(Lsn(last.0 + 1), |(lsn, _)| *lsn);
        if self.records.keys().any(|lsn| *lsn >= first) {
            assert_eq!(replayed.len(), self.records.range(first..).count());
        }
        let recovered = fold(replayed.iter().map(|(_, record)| record));
        for (cell, expected) in self.cells() {
            let found = recovered.get(&cell).cloned().unwrap_or_default();
            assert_eq!(found.carried, expected.carried, "cell {cell} has the wrong carried records");
            let snapshot_index = self.newest_snapshot(cell).map_or(LogIndex(0), |id| id.index);
            for (index, entry) in &expected.entries {
                match found.entries.get(index) {
                    Some(actual) => assert_eq!(actual, entry),
                    None => assert!(*index <= snapshot_index, "cell {cell} lost its entry {index}"),
                }
            }
            for index in found.entries.keys() {
                assert!(expected.entries.contains_key(index), "cell {cell} has unexpected entry {index}");
            }
        }
    }
}
