//! A WAL visitor that builds per-cell summaries. Truncated entries, and the void records of a retired cell,
//! appear only in the record counts.

use std::collections::BTreeMap;

use lockstep_wal::{Inspection, Lsn, Record, RecordKind};
use lockstep_wire::entry::Command;
use lockstep_wire::peer::Manifest;
use lockstep_wire::{CellId, HardStatePayload, LogIndex, NodeId, Term};
use serde_json::{Map, Value, json};

use super::entry;

#[derive(Debug)]
pub(super) struct ShardSummary {
    pub(super) inspection: Inspection,
    pub(super) cells: BTreeMap<CellId, CellSummary>,
}

#[derive(Debug, Default)]
pub(super) struct CellSummary {
    /// The latest term and vote.
    pub(super) hard_state: Option<(Term, Option<NodeId>)>,
    /// The latest snapshot record.
    pub(super) snapshot: Option<(LogIndex, Term)>,
    pub(super) manifest: Option<ManifestSummary>,
    pub(super) is_bootstrapped: bool,
    pub(super) is_retired: bool,
    /// Record counts by kind.
    pub(super) records: BTreeMap<&'static str, u64>,
    first: LogIndex,
    /// Term and command kind of each live entry.
    entries: Vec<(Term, u16)>,
    /// The first entry that failed to decode, with the error.
    pub(super) unreadable: Option<(LogIndex, String)>,
    /// Live entries that match the selection.
    pub(super) listed: Vec<ListedEntry>,
}

/// A cell's bootstrap manifest.
#[derive(Debug)]
pub(super) struct ManifestSummary {
    pub(super) bootstrap_id: String,
    /// Node ids and incarnations.
    pub(super) members: Vec<(NodeId, String)>,
}

#[derive(Debug)]
pub(super) struct ListedEntry {
    pub(super) index: LogIndex,
    pub(super) term: Term,
    pub(super) lsn: Lsn,
    pub(super) command: String,
    pub(super) fields: Map<String, Value>,
}

/// Filter for `--entries`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Selection {
    /// `None` selects all cells.
    pub(super) cell: Option<CellId>,
    /// First index to include.
    pub(super) from: LogIndex,
}

/// The live entries of a cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EntryRange {
    pub(super) first: LogIndex,
    pub(super) last: LogIndex,
    pub(super) last_term: Term,
}

impl CellSummary {
    pub(super) fn range(&self) -> Option<EntryRange> {
        let (last_term, _) = *self.entries.last()?;
        let last = LogIndex(self.first.0 + self.entries.len() as u64 - 1);
        Some(EntryRange { first: self.first, last, last_term })
    }

    /// Counts live entries by command kind.
    pub(super) fn commands(&self) -> BTreeMap<String, u64> {
        let mut counts = BTreeMap::new();
        for (_, kind) in &self.entries {
            *counts.entry(*kind).or_default() += 1;
        }
        counts.into_iter().map(|(kind, count)| (entry::name(kind), count)).collect()
    }

    fn truncate(&mut self, from: LogIndex) {
        let kept = usize::try_from(from.0.saturating_sub(self.first.0)).unwrap_or(usize::MAX);
        self.entries.truncate(kept);
        let listed = self.listed.partition_point(|listed| listed.index < from);
        self.listed.truncate(listed);
        self.unreadable.take_if(|(index, _)| *index >= from);
    }
}

/// Adds a record to its cell's summary.
pub(super) fn on_record(
    cells: &mut BTreeMap<CellId, CellSummary>,
    selection: Option<Selection>,
    lsn: Lsn,
    record: &Record<'_>,
) {
    let cell = cells.entry(record.cell).or_default();
    *cell.records.entry(kind_name(record.kind)).or_default() += 1;
    if cell.is_retired {
        return;
    }
    match record.kind {
        RecordKind::Entry => {
            let command = Command::decode(record.payload);
            let kind = command.as_ref().map_or(entry::UNREADABLE, Command::kind);
            if cell.entries.is_empty() {
                cell.first = record.index;
            }
            cell.entries.push((record.term, kind));
            if let Err(error) = &command
                && cell.unreadable.is_none()
            {
                cell.unreadable = Some((record.index, error.to_string()));
            }
            let is_selected = selection.is_some_and(|selection| {
                selection.cell.is_none_or(|cell| cell == record.cell) && record.index >= selection.from
            });
            if is_selected {
                let fields = match &command {
                    Ok(command) => entry::fields(record.cell, command),
                    Err(error) => Map::from_iter([("error".to_owned(), json!(error.to_string()))]),
                };
                let index = record.index;
                let term = record.term;
                let command = entry::name(kind);
                cell.listed.push(ListedEntry { index, term, lsn, command, fields });
            }
        }
        RecordKind::Truncate => cell.truncate(record.index),
        RecordKind::HardState => {
            let vote = HardStatePayload::decode(record.payload).ok().and_then(|stored| stored.vote);
            cell.hard_state = Some((record.term, vote));
        }
        RecordKind::Snapshot => cell.snapshot = Some((record.index, record.term)),
        RecordKind::Manifest => {
            cell.manifest = Manifest::decode(record.payload).ok().map(|manifest| ManifestSummary {
                bootstrap_id: manifest.bootstrap_id.to_string(),
                members: manifest
                    .members
                    .iter()
                    .map(|member| (member.node, member.incarnation.to_string()))
                    .collect(),
            });
        }
        RecordKind::Bootstrapped => cell.is_bootstrapped = true,
        RecordKind::Retired => {
            let records = std::mem::take(&mut cell.records);
            *cell = CellSummary { is_retired: true, records, ..CellSummary::default() };
        }
    }
}

fn kind_name(kind: RecordKind) -> &'static str {
    match kind {
        RecordKind::Entry => "entry",
        RecordKind::HardState => "hard-state",
        RecordKind::Truncate => "truncate",
        RecordKind::Snapshot => "snapshot",
        RecordKind::Manifest => "manifest",
        RecordKind::Bootstrapped => "bootstrapped",
        RecordKind::Retired => "retired",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summarize(records: &[(RecordKind, u64, u64, &[u8])], from: u64) -> CellSummary {
        let mut cells = BTreeMap::new();
        let selection = Some(Selection { cell: None, from: LogIndex(from) });
        for (lsn, (kind, term, index, payload)) in (1..).zip(records) {
            let term = Term(*term);
            let index = LogIndex(*index);
            let record = Record { cell: CellId(4), kind: *kind, term, index, payload };
            on_record(&mut cells, selection, Lsn(lsn), &record);
        }
        cells.remove(&CellId(4)).expect("the cell has records")
    }

    #[test]
    fn truncated_entries_count_only_as_records() {
        let mut noop = Vec::new();
        Command::Noop.encode(&mut noop);
        let cell = summarize(
            &[
                (RecordKind::HardState, 1, 0, &2_u16.to_le_bytes()),
                (RecordKind::Entry, 1, 1, &noop),
                (RecordKind::Entry, 1, 2, b"rubbish"),
                (RecordKind::Entry, 1, 3, &noop),
                (RecordKind::Truncate, 2, 2, b""),
                (RecordKind::HardState, 2, 0, &0_u16.to_le_bytes()),
                (RecordKind::Entry, 2, 2, &noop),
            ],
            2,
        );
        assert_eq!(
            cell.range(),
            Some(EntryRange { first: LogIndex(1), last: LogIndex(2), last_term: Term(2) })
        );
        assert_eq!(cell.hard_state, Some((Term(2), None)));
        assert_eq!(cell.commands(), BTreeMap::from([("noop".to_owned(), 2)]));
        assert_eq!(cell.records, BTreeMap::from([("entry", 4), ("hard-state", 2), ("truncate", 1)]));
        assert_eq!(cell.unreadable, None, "the bad entry was truncated");
        assert_eq!(
            cell.listed.iter().map(|listed| (listed.index.0, listed.lsn.0)).collect::<Vec<_>>(),
            [(2, 7)]
        );
    }

    #[test]
    fn records_of_a_retired_cell_are_void() {
        let snapshot = (RecordKind::Snapshot, 1, 8, &b""[..]);
        let cell = summarize(
            &[snapshot, (RecordKind::Entry, 1, 9, b"rubbish"), (RecordKind::Retired, 0, 0, b""), snapshot],
            0,
        );
        assert!(cell.is_retired && cell.listed.is_empty());
        assert_eq!((cell.snapshot, cell.range(), cell.unreadable), (None, None, None));
    }

    #[test]
    fn first_undecodable_entry_is_reported() {
        let cell =
            summarize(&[(RecordKind::Entry, 1, 9, b"rubbish"), (RecordKind::Entry, 1, 10, b"too")], 10);
        assert_eq!(cell.unreadable.as_ref().map(|(index, _)| *index), Some(LogIndex(9)));
        assert_eq!(cell.commands(), BTreeMap::from([("unreadable".to_owned(), 2)]));
        assert_eq!(cell.listed.len(), 1);
    }
}
