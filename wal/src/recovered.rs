//! A visitor for [`Log::open`](crate::Log::open) that collects each cell's records and applies truncations.
//!
//! After the scan, each cell has its newest carried records and its current, contiguous entries. The entries
//! may overlap the snapshot: the first index is at most `snapshot_index + 1`.

use std::collections::BTreeMap;

use lockstep_wire::{CellId, RecordKind};

use crate::record::{LoggedRecord, Lsn, Record};

/// The recovered records of one cell.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveredRecords {
    /// The newest term and vote.
    pub hard_state: Option<LoggedRecord>,
    /// The newest snapshot record.
    pub snapshot_record: Option<LoggedRecord>,
    /// The manifest.
    pub manifest: Option<LoggedRecord>,
    /// The record confirming that the cell was bootstrapped.
    pub bootstrapped: Option<LoggedRecord>,
    /// The record that retired the replica. If it is set, no other field is.
    pub retired: Option<LoggedRecord>,
    /// The current, contiguous entries. May include entries that a snapshot had already released.
    pub entries: Vec<LoggedRecord>,
}

/// The recovered records of all cells of a shard.
///
/// Usage: `Log::open(.., &mut |lsn, record| recovered.on_record(lsn, &record))`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveredCells {
    cells: BTreeMap<CellId, RecoveredRecords>,
}

impl RecoveredCells {
    /// Applies the next record.
    pub fn on_record(&mut self, lsn: Lsn, record: &Record<'_>) {
        let cell = self.cells.entry(record.cell).or_default();
        if cell.retired.is_some() && record.kind != RecordKind::Retired {
            return;
        }
        let logged = LoggedRecord::new(lsn, record);
        match record.kind {
            RecordKind::Entry => cell.entries.push(logged),
            RecordKind::Truncate => {
                let kept = cell.entries.partition_point(|entry| entry.index < record.index);
                cell.entries.truncate(kept);
            }
            RecordKind::HardState => cell.hard_state = Some(logged),
            RecordKind::Snapshot => cell.snapshot_record = Some(logged),
            RecordKind::Manifest => cell.manifest = Some(logged),
            RecordKind::Bootstrapped => cell.bootstrapped = Some(logged),
            RecordKind::Retired => *cell = RecoveredRecords { retired: Some(logged), ..Default::default() },
        }
    }

    /// Returns the records by cell id.
    pub fn into_cells(self) -> BTreeMap<CellId, RecoveredRecords> {
        self.cells
    }
}

#[cfg(test)]
mod tests {
    use lockstep_wire::{LogIndex, Term};

    use super::*;

    #[test]
    fn truncated_entries_and_older_carried_records_do_not_survive() {
        let mut recovered = RecoveredCells::default();
        let records = [
            (RecordKind::HardState, 1, 0),
            (RecordKind::Entry, 1, 5),
            (RecordKind::Entry, 1, 6),
            (RecordKind::Entry, 1, 7),
            (RecordKind::Truncate, 2, 6),
            (RecordKind::HardState, 2, 0),
            (RecordKind::Entry, 2, 6),
            (RecordKind::Manifest, 0, 0),
        ];
        for (lsn, (kind, term, index)) in (1..).zip(records) {
            let record = Record {
                cell: CellId(1),
                kind,
                term: Term(term),
                index: LogIndex(index),
                payload: b"payload",
            };
            recovered.on_record(Lsn(lsn), &record);
        }
        let cells = recovered.into_cells();
        let cell = &cells[&CellId(1)];
        let entries: Vec<_> =
            cell.entries.iter().map(|entry| (entry.lsn.0, entry.term.0, entry.index.0)).collect();
        assert_eq!(entries, [(2, 1, 5), (7, 2, 6)]);
        assert_eq!(cell.hard_state.as_ref().map(|record| record.term), Some(Term(2)));
        assert_eq!(cell.manifest.as_ref().map(|record| record.lsn), Some(Lsn(8)));
        assert_eq!((&cell.bootstrapped, &cell.snapshot_record), (&None, &None));
    }
}
