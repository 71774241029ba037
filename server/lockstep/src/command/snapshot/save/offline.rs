//! `lockstep snapshot save --data`: builds a backup by replaying a stopped node's WAL.
//!
//! The backup has only the cells for which this node has state. `lockstep restore` combines the backups of
//! several nodes.

use std::collections::BTreeMap;
use std::path::Path;

use lockstep_cli::{exit, print_stderr};
use lockstep_core::table::{Limits, Table};
use lockstep_core::{RecordHead, Restore};
use lockstep_node::locations;
use lockstep_wal::disk::{DiskError, ShardId};
use lockstep_wal::{
    RecordKind, RecoveryError, SnapshotFileError, Superblock, inspect, load_snapshot, salvage,
};
use lockstep_wire::limit::SNAPSHOT_CHUNK_BYTES_MAX;
use lockstep_wire::{CellId, CellSet, Lineage, SnapshotId};

use super::{Output, SaveArgs, SnapshotSummary, summarize, write_backup};
use crate::backup::file::is_stream;
use crate::backup::format::BackupHeader;
use crate::backup::url::ObjectUrl;
use crate::command::failure::Failure;
use crate::command::wal::{OpenDirectory, exit_code, open};

/// What to do about a backup without the WAL's last batch.
const DROPPED_BATCH_ADVICE: &str = "The damage may hide acknowledged writes, such as a long lease or a change \
    of policy, so restore with `--grace safe`, and then apply the policy again. If you had just raised \
    `max_lease`, choose a grace period that outlasts the new limit. See docs/ops/restore.md#a-damaged-last-batch";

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
    let Superblock { cluster, cells, shards, hosted, .. } = opened.superblock;
    let disk = |error: DiskError| Failure::new(format!("{path}: {error}"));
    opened.directory.lock().map_err(disk)?;
    let only = args.cell.map(CellId);
    let mut states = Vec::new();
    for shard in (0..shards).map(ShardId) {
        let selected = opened.superblock.placement().shard(shard.0).cells.iter();
        let selected: Vec<CellId> = selected.filter(|cell| only.is_none_or(|only| only == *cell)).collect();
        if !selected.is_empty() {
            last_states(args, data, &mut opened, shard, &selected, &mut states)?;
        }
    }
    if states.is_empty() {
        let what = only.map_or("any cell".to_owned(), |cell| format!("cell {cell}"));
        return Err(Failure::new(format!("{path}: no data for {what}")));
    }
    let directory = locations::load(data, hosted);
    // The backup would suggest an epoch that the cluster has already used.
    if let Some(state) = states.iter().find(|state| state.lineage.epoch < directory.epoch()) {
        return Err(Failure::new(format!(
            "{path}: cell {} is in epoch {}, but the cluster has since been restored with epoch {}; \
             use a backup of the restored cluster",
            state.cell,
            state.lineage.epoch,
            directory.epoch()
        )));
    }
    let missing = CellSet::all(cells).without(states.iter().map(|state| state.cell).collect());
    if only.is_none() && !missing.is_empty() {
        print_stderr(&format!(
            "warning: {path} has no data for cells {missing}; \
             a restore also needs a backup that contains them"
        ));
    }
    states.sort_unstable_by_key(|state| state.cell);
    let mut header = BackupHeader { cluster, lineages: vec![Lineage::default(); cells.into()] };
    for state in &states {
        header.lineages[usize::from(state.cell.0)] = state.lineage;
    }
    let nodes = directory.all_members().map(|member| member.client_address.clone()).collect();
    let (summaries, _) =
        write_backup(args, url, &header, &nodes, async |output| write_states(states, output).await).await?;
    Ok((header, summaries))
}

async fn write_states(states: Vec<LastState>, file: &mut Output) -> Result<Vec<SnapshotSummary>, Failure> {
    let mut summaries = Vec::new();
    for LastState { cell, id, mut table, .. } in states {
        file.begin(cell);
        table.begin_snapshot();
        let mut bytes = Vec::new();
        let mut chunks = 0;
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

/// Replays a shard's WAL into `states`. Skips the cells that have retired, or have not received any state
/// yet.
fn last_states(
    args: &SaveArgs,
    data: &Path,
    opened: &mut OpenDirectory,
    shard: ShardId,
    selected: &[CellId],
    states: &mut Vec<LastState>,
) -> Result<(), Failure> {
    let path = data.display();
    let directory = &mut opened.directory;
    directory.freeze(shard).map_err(|error| Failure::new(format!("{path}: {error}")))?;
    let mut restores: BTreeMap<CellId, Restore> =
        selected.iter().map(|cell| (*cell, Restore::new())).collect();
    let mut with_state = CellSet::default();
    let read_log = if args.drop_damaged_last_batch { salvage } else { inspect };
    let inspected = read_log(directory, &opened.superblock, shard, &mut |_, record| {
        if record.kind == RecordKind::Retired {
            restores.remove(&record.cell);
        }
        let Some(restore) = restores.get_mut(&record.cell) else { return };
        restore.on_record(
            RecordHead { kind: record.kind, term: record.term, index: record.index },
            record.payload,
        );
        if matches!(record.kind, RecordKind::Entry | RecordKind::Snapshot) {
            with_state = with_state.union(CellSet::of(record.cell));
        }
    });
    let inspection = inspected.map_err(|error| {
        let mut message = format!("{path}: {error}");
        if matches!(error, RecoveryError::LastBatchDamaged { .. }) {
            message += "\nIf a majority of the nodes cannot start, --drop-damaged-last-batch saves this \
                        directory up to the damage. ";
            message += DROPPED_BATCH_ADVICE;
        }
        Failure { message, code: exit_code(&error) }
    })?;
    let end = format!("{} at offset {}", inspection.tail_file(shard), inspection.end_offset);
    if inspection.is_torn {
        print_stderr(&format!("{path}: ignoring a torn batch at the end of the WAL, in {end}"));
    }
    if inspection.has_damaged_last_batch {
        print_stderr(&format!(
            "warning: {path}: omitting the damaged end of the WAL, from {end}. {DROPPED_BATCH_ADVICE}"
        ));
    }
    restores.retain(|cell, _| with_state.contains(*cell));
    for (cell, mut restore) in restores {
        let candidates = inspection.snapshots.get(&cell).cloned().unwrap_or_default();
        let mut unreadable = None;
        let warnings = restore.load(Limits::default(), candidates, |id, visit| {
            let loaded = load_snapshot(directory, cell, id, visit);
            if let Err(error @ SnapshotFileError::Disk { .. }) = loaded {
                unreadable = Some(error);
            }
            loaded.map_err(|error| error.to_string())
        });
        for warning in warnings {
            print_stderr(&format!("{path}: cell {cell}: {warning}; skipped"));
        }
        let bootstrap_id = restore.bootstrap_id().unwrap_or_default();
        let (id, table) = restore.into_last_state(Limits::default()).map_err(|message| match unreadable {
            Some(error) => Failure::new(format!(
                "{path}: cannot read {error}; nothing was saved. Check the disk, and retry"
            )),
            None => Failure {
                message: format!("{path}: cell {cell}: {message}; nothing was saved"),
                code: exit::CORRUPT,
            },
        })?;
        states.push(LastState { cell, id, lineage: Lineage { epoch: table.epoch(), bootstrap_id }, table });
    }
    Ok(())
}
