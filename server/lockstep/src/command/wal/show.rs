//! Text and JSON output for `lockstep wal`. Both formats carry the same information.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use lockstep_inspect::text::pluralize;
use lockstep_wal::{RecoveryError, SegmentState, Superblock};
use lockstep_wire::CellId;
use serde_json::{Value, json};

use super::entry;
use super::summary::{CellSummary, EntryRange, ListedEntry, ShardSummary};

pub(super) fn superblock(superblock: &Superblock) -> String {
    format!(
        "cluster {}  node {}  incarnation {}\n{}, {}, segments of {} bytes\nformatted for cells {}\n",
        superblock.cluster,
        superblock.node,
        superblock.incarnation,
        pluralize(superblock.cells, "cell"),
        pluralize(superblock.shards, "shard"),
        superblock.segment_bytes,
        superblock.hosted
    )
}

/// Formats a shard's segments and cells.
pub(super) fn shard(number: u16, summary: &ShardSummary) -> String {
    let inspection = &summary.inspection;
    let mut text = format!("shard {number}: last lsn {}\n", inspection.last_lsn);
    for segment in &inspection.segments {
        let sequence = segment.sequence.0;
        let state = state_name(segment.state);
        text += &match segment.state {
            SegmentState::Spare => format!("  segment {sequence}  {state}\n"),
            SegmentState::Retired | SegmentState::Sealed | SegmentState::Tail => format!(
                "  segment {sequence}  {state}  {} bytes, {}, {}\n",
                segment.end_offset,
                if segment.batches == 1 {
                    "1 batch".to_owned()
                } else {
                    format!("{} batches", segment.batches)
                },
                pluralize(segment.records, "record")
            ),
        };
    }
    if inspection.is_torn {
        text +=
            "  incomplete batch after the tail (torn or still being written); it is truncated on startup\n";
    }
    for (id, cell) in &summary.cells {
        text += &describe_cell(*id, cell);
    }
    text
}

/// Formats a shard's cells up to the point of corruption.
pub(super) fn corrupt_shard(number: u16, cells: &BTreeMap<CellId, CellSummary>) -> String {
    let cells: String = cells.iter().map(|(id, cell)| describe_cell(*id, cell)).collect();
    let heading = if cells.is_empty() { "no readable records" } else { "records before the corruption" };
    format!("shard {number}: {heading}\n{cells}")
}

fn describe_cell(id: CellId, cell: &CellSummary) -> String {
    if cell.is_retired {
        return format!(
            "  cell {id}: retired; its other records are void\n    records   {}\n",
            counts(&cell.records)
        );
    }
    let mut text = format!("  cell {id}: ");
    text += &match cell.hard_state {
        Some((term, Some(vote))) => format!("term {term}, voted for node {vote}"),
        Some((term, None)) => format!("term {term}, no vote"),
        None => "no term yet".to_owned(),
    };
    text += &match cell.range() {
        Some(EntryRange { first, last, last_term: term }) => {
            format!("; entries {first} to {last} (term {term})\n")
        }
        None => "; no entries\n".to_owned(),
    };
    text += &format!("    records   {}\n", counts(&cell.records));
    if cell.range().is_some() {
        text += &format!("    commands  {}\n", counts(&cell.commands()));
    }
    if let Some((index, reason)) = &cell.unreadable {
        text += &format!("    entry {index} cannot be decoded: {reason}\n");
    }
    if let Some((index, term)) = cell.snapshot {
        text += &format!("    snapshot  at index {index} (term {term})\n");
    }
    match &cell.manifest {
        Some(manifest) => {
            let state = if cell.is_bootstrapped { "complete" } else { "unconfirmed" };
            let _ = writeln!(text, "    bootstrap {}, {state}", manifest.bootstrap_id);
            for (node, incarnation) in &manifest.members {
                let _ = writeln!(text, "    member    node {node}  incarnation {incarnation}");
            }
        }
        None => text += "    no manifest: not bootstrapped\n",
    }
    text
}

fn counts(by_name: &BTreeMap<impl AsRef<str>, u64>) -> String {
    let all: Vec<String> = by_name.iter().map(|(name, count)| format!("{} {count}", name.as_ref())).collect();
    all.join(", ")
}

fn state_name(state: SegmentState) -> &'static str {
    match state {
        SegmentState::Retired => "retired",
        SegmentState::Sealed => "sealed",
        SegmentState::Tail => "tail",
        SegmentState::Spare => "spare",
    }
}

/// Formats an entry as one line.
pub(super) fn entry(cell: CellId, listed: &ListedEntry) -> String {
    let ListedEntry { index, term, lsn: _, command, fields } = listed;
    format!("cell {cell}  {index}  term {term}  {command}{}", entry::line(fields))
}

pub(super) fn entry_json(cell: CellId, listed: &ListedEntry) -> Value {
    json!({
        "cell": cell.0,
        "index": listed.index.to_string(),
        "term": listed.term.to_string(),
        "lsn": listed.lsn.to_string(),
        "command": listed.command,
        "fields": listed.fields,
    })
}

pub(super) fn superblock_json(superblock: &Superblock) -> Value {
    json!({
        "cluster": superblock.cluster.to_string(),
        "node": superblock.node.0,
        "incarnation": superblock.incarnation.to_string(),
        "cells": superblock.cells,
        "formatted_cells": superblock.hosted.iter().map(|cell| cell.0).collect::<Vec<_>>(),
        "shards": superblock.shards,
        "segment_bytes": superblock.segment_bytes.to_string(),
    })
}

pub(super) fn shard_json(number: u16, summary: &ShardSummary) -> Value {
    let inspection = &summary.inspection;
    let segments: Vec<Value> = inspection
        .segments
        .iter()
        .map(|segment| {
            json!({
                "sequence": segment.sequence.to_string(),
                "state": state_name(segment.state),
                "used_bytes": segment.end_offset.to_string(),
                "batches": segment.batches.to_string(),
                "records": segment.records.to_string(),
            })
        })
        .collect();
    json!({
        "shard": number,
        "last_lsn": inspection.last_lsn.to_string(),
        "torn": inspection.is_torn,
        "segments": segments,
        "cells": cells_json(&summary.cells),
    })
}

/// Returns the error together with the cells up to the point of corruption.
pub(super) fn corrupt_shard_json(
    number: u16,
    error: &RecoveryError,
    cells: &BTreeMap<CellId, CellSummary>,
) -> Value {
    let mut json = error_json(error);
    json["shard"] = json!(number);
    json["cells"] = cells_json(cells);
    json
}

fn cells_json(cells: &BTreeMap<CellId, CellSummary>) -> Value {
    cells.iter().map(|(id, cell)| cell_json(*id, cell)).collect()
}

fn cell_json(id: CellId, cell: &CellSummary) -> Value {
    let range = cell.range();
    json!({
        "cell": id.0,
        "term": cell.hard_state.map(|(term, _)| term.to_string()),
        "vote": cell.hard_state.and_then(|(_, vote)| vote).map(|node| node.0),
        "first_index": range.map(|range| range.first.to_string()),
        "last_index": range.map(|range| range.last.to_string()),
        "last_term": range.map(|range| range.last_term.to_string()),
        "records": cell.records,
        "commands": cell.commands(),
        "unreadable": cell.unreadable.as_ref().map(|(index, reason)| json!({
            "index": index.to_string(),
            "error": reason,
        })),
        "snapshot": cell.snapshot.map(|(index, term)| json!({
            "index": index.to_string(),
            "term": term.to_string(),
        })),
        "bootstrapped": cell.is_bootstrapped,
        "retired": cell.is_retired,
        "bootstrap_id": cell.manifest.as_ref().map(|manifest| manifest.bootstrap_id.clone()),
        "members": cell.manifest.as_ref().map(|manifest| {
            let members = manifest.members.iter();
            members
                .map(|(node, incarnation)| json!({ "node": node.0, "incarnation": incarnation }))
                .collect::<Vec<_>>()
        }),
    })
}

/// Returns the error message and, if known, its location.
pub(super) fn error_json(error: &RecoveryError) -> Value {
    let mut json = json!({ "error": error.to_string() });
    match error {
        RecoveryError::Corrupt(corruption)
        | RecoveryError::LastBatchDamaged { damage: corruption, .. }
        | RecoveryError::Foreign(corruption)
        | RecoveryError::Inconsistent(corruption) => {
            json["file"] = json!(corruption.file.to_string());
            json["offset"] = json!(corruption.offset.to_string());
            for (side, position) in [("after", corruption.after), ("before", corruption.before)] {
                json[side] = position.map_or(Value::Null, |position| {
                    json!({
                        "cell": position.cell.0,
                        "index": position.index.to_string(),
                        "lsn": position.lsn.to_string(),
                    })
                });
            }
        }
        RecoveryError::SegmentMissing { file }
        | RecoveryError::BadSegmentHeader { file }
        | RecoveryError::SegmentLength { file, .. }
        | RecoveryError::AlreadyFormatted { file }
        | RecoveryError::UnsupportedVersion { file, .. }
        | RecoveryError::Disk { file: Some(file), .. } => json["file"] = json!(file.to_string()),
        RecoveryError::NotFormatted
        | RecoveryError::SuperblockDamaged
        | RecoveryError::SuperblocksDiffer
        | RecoveryError::BadGeometry { .. }
        | RecoveryError::NoSegments { .. }
        | RecoveryError::KeepsChanging
        | RecoveryError::Disk { file: None, .. } => {}
    }
    json
}
