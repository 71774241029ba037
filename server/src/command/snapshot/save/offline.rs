//! `lockstep snapshot save --data`: builds a backup by replaying a stopped node's WAL.

use std::collections::BTreeMap;
use std::path::Path;

use lockstep_cli::{exit, print_stderr};
use lockstep_core::table::{Limits, Table};
use lockstep_core::{RecordHead, Restore};
use lockstep_wal::disk::{DiskError, ShardId};
use lockstep_wal::{Superblock, inspect, load_snapshot};
use lockstep_wire::limit::SNAPSHOT_CHUNK_BYTES_MAX;
use lockstep_wire::{CellId, Lineage, SnapshotId};

use super::{Output, SaveArgs, SnapshotSummary, summarize, write_backup};
use crate::backup::file::is_stream;
use crate::backup::format::BackupHeader;
use crate::backup::url::ObjectUrl;
use crate::command::failure::Failure;
use crate::command::wal::{OpenDirectory, exit_code, open};

/// A cell's state at the end of its log.
struct LastState {
    cell: CellId,
    id: SnapshotId,
    lineage: Lineage,
    table: Table,
}

pub(super) async fn from_directory(
    args: &SaveArgs,
    url: Option<ObjectUrl>,
    data: &Path,
) -> Result<(BackupHeader, Vec<SnapshotSummary>), Failure> {
    let path = data.display();
    let parent_directory = args.file.parent().map(|parent| {
        if parent.as_os_str().is_empty() { Path::new(".").canonicalize() } else { parent.canonicalize() }
    });
    if let (Some(Ok(parent)), Ok(data)) = (parent_directory, data.canonicalize())
        && parent.starts_with(data)
        && !is_stream(&args.file)
    {
        let message = format!("{path}: cannot save a backup inside the data directory; choose another path");
        return Err(Failure::new(message));
    }
    let mut opened = open(data)?;
    let Superblock { cluster, cells, shards, .. } = opened.superblock;
    let disk = |error: DiskError| Failure::new(format!("{path}: {error}"));
    opened.directory.lock().map_err(disk)?;
    let only = args.cell.map(CellId);
    let (mut states, mut missing) = (Vec::new(), Vec::new());
    for shard in (0..shards).map(ShardId) {
        let selected = opened.superblock.placement().shard(shard.0).cells.iter();
        let selected: Vec<CellId> = selected.filter(|cell| only.is_none_or(|only| only == *cell)).collect();
        if !selected.is_empty() {
            last_states(data, &mut opened, shard, &selected, &mut states, &mut missing)?;
        }
    }
    if states.is_empty() {
        let what = only.map_or("any cell".to_owned(), |cell| format!("cell {cell}"));
        return Err(Failure::new(format!("{path}: no data for {what}")));
    }
    for cell in missing {
        print_stderr(&format!("{path}: no data for cell {cell}; skipped"));
    }
    states.sort_unstable_by_key(|state| state.cell);
    let mut header = BackupHeader { cluster, lineages: vec![Lineage::default(); cells.into()] };
    for state in &states {
        header.lineages[usize::from(state.cell.0)] = state.lineage;
    }
    let output = Output::create(args, url, &header).await?;
    let (summaries, _) = write_backup(output, async |output| write_states(states, output).await).await?;
    Ok((header, summaries))
}

async fn write_states(states: Vec<LastState>, file: &mut Output) -> Result<Vec<SnapshotSummary>, Failure> {
    let mut summaries = Vec::new();
    for LastState { cell, id, mut table, .. } in states {
        file.begin(cell);
        table.begin_snapshot();
        let (mut bytes, mut chunks) = (Vec::new(), 0);
        loop {
            bytes.clear();
            let is_last = table.write_snapshot(&mut bytes, SNAPSHOT_CHUNK_BYTES_MAX);
            file.write(id, is_last, &bytes).await?;
            chunks += 1;
            if is_last {
                break;
            }
        }
        summaries.push(summarize(cell, id, chunks, bytes.len(), &table));
    }
    Ok(summaries)
}

/// Replays a shard's WAL into `states`, and adds cells without records to `missing`.
fn last_states(
    data: &Path,
    opened: &mut OpenDirectory,
    shard: ShardId,
    selected: &[CellId],
    states: &mut Vec<LastState>,
    missing: &mut Vec<CellId>,
) -> Result<(), Failure> {
    let (path, directory) = (data.display(), &mut opened.directory);
    directory.freeze(shard).map_err(|error| Failure::new(format!("{path}: {error}")))?;
    let mut restores: BTreeMap<CellId, Restore> = BTreeMap::new();
    let inspected = inspect(directory, &opened.superblock, shard, &mut |_, record| {
        if selected.contains(&record.cell) {
            let head = RecordHead { kind: record.kind, term: record.term, index: record.index };
            restores.entry(record.cell).or_default().on_record(head, record.payload);
        }
    });
    let inspection = inspected
        .map_err(|error| Failure { message: format!("{path}: {error}"), code: exit_code(&error) })?;
    if inspection.is_torn {
        print_stderr(&format!(
            "{path}: ignoring a torn batch at the end of the WAL; it was never acknowledged"
        ));
    }
    missing.extend(selected.iter().filter(|cell| !restores.contains_key(cell)));
    for (cell, mut restore) in restores {
        let candidates = inspection.snapshots.get(&cell).cloned().unwrap_or_default();
        let warnings = restore.load(Limits::default(), candidates, |id, visit| {
            load_snapshot(directory, cell, id, visit).map_err(|error| error.to_string())
        });
        for warning in warnings {
            print_stderr(&format!("{path}: cell {cell}: {warning}; skipped"));
        }
        let bootstrap_id = restore.bootstrap_id().unwrap_or_default();
        let (id, table) = restore.into_last_state(Limits::default()).map_err(|message| Failure {
            message: format!("{path}: cell {cell}: {message}; nothing was saved"),
            code: exit::CORRUPT,
        })?;
        states.push(LastState { cell, id, lineage: Lineage { epoch: table.epoch(), bootstrap_id }, table });
    }
    Ok(())
}
