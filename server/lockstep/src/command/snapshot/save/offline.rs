//! `lockstep snapshot save --data`: builds a backup by replaying a stopped node's WAL.
//!
//! The backup has only the cells for which this node has state. `lockstep restore` combines the backups of
//! several nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use lockstep_cli::{exit, print_stderr};
use lockstep_core::provision::delivery::InitialState;
use lockstep_core::table::Limits;
use lockstep_core::{RecordHead, Restore};
use lockstep_node::locations;
use lockstep_wal::disk::{DiskError, ShardId};
use lockstep_wal::{
    RecordKind, RecoveryError, SnapshotFileError, Superblock, inspect, load_snapshot, salvage,
};
use lockstep_wire::limit::SNAPSHOT_CHUNK_BYTES_MAX;
use lockstep_wire::{CellId, CellSet, Epoch, Lineage};

use super::{Output, SaveArgs, SnapshotSummary, summarize, write_backup};
use crate::backup::file::{BackupFile, is_stream};
use crate::backup::format::{BackupEncoder, BackupError, BackupHeader};
use crate::backup::url::ObjectUrl;
use crate::command::failure::Failure;
use crate::command::wal::{OpenDirectory, exit_code, open};

/// What to do about a backup without the WAL's last batch.
const DROPPED_BATCH_ADVICE: &str = "The damage may hide acknowledged writes, such as a long lease or a change \
    of policy, so restore with `--grace safe`, and then apply the policy again. If you had just raised \
    `max_lease`, choose a grace period that outlasts the new limit. See docs/ops/restore.md#a-damaged-last-batch";

/// What to read from a data directory.
#[derive(Clone, Copy, Default)]
pub(in crate::command) struct ReadOptions {
    only: Option<CellId>,
    drops_damaged_last_batch: bool,
}

/// The contents of a stopped node's data directory.
pub(in crate::command) struct StoppedNode {
    pub(in crate::command) header: BackupHeader,
    /// Each cell's state at the end of its log, in ascending order of the cells.
    pub(in crate::command) states: Vec<InitialState>,
    /// The epoch of a restored cluster that the node has reached, if its own state is older.
    pub(in crate::command) outlived_epoch: Option<Epoch>,
    /// The client addresses of the nodes that it knew.
    nodes: BTreeSet<String>,
}

impl StoppedNode {
    /// Replays the WALs. The caller must hold the directory's lock.
    pub(in crate::command) fn read(
        data: &Path,
        opened: &mut OpenDirectory,
        options: ReadOptions,
    ) -> Result<StoppedNode, Failure> {
        let Superblock { cluster, cells, shards, hosted, .. } = opened.superblock;
        let directory = locations::load(data, hosted);
        let mut node = StoppedNode {
            header: BackupHeader { cluster, lineages: vec![Lineage::default(); cells.into()] },
            states: Vec::new(),
            outlived_epoch: None,
            nodes: directory.all_members().map(|member| member.client_address.clone()).collect(),
        };
        for shard in (0..shards).map(ShardId) {
            let hosted = opened.superblock.placement().shard(shard.0).cells.iter();
            let selected =
                Vec::from_iter(hosted.filter(|cell| options.only.is_none_or(|only| only == *cell)));
            if !selected.is_empty() {
                last_states(options, data, opened, shard, &selected, &mut node)?;
            }
        }
        node.states.sort_unstable_by_key(|state| state.cell);
        let epoch = directory.epoch();
        if node.states.iter().any(|state| state.table.epoch() < epoch) {
            // Its leases may be in no other source, so it must remain usable.
            node.outlived_epoch = Some(epoch);
            print_stderr(&format!(
                "warning: {} is outdated: the cluster has since been restored with epoch {epoch}. A restore \
                 from it needs an epoch above {epoch}, and should also use a backup or a survivor of that \
                 restored cluster, whose leases and policy it lacks",
                data.display()
            ));
        }
        Ok(node)
    }

    /// Saves the states to an unnamed temporary file.
    pub(in crate::command) fn into_backup(self) -> Result<BackupFile, BackupError> {
        BackupFile::temporary(|file| {
            let mut encoder = BackupEncoder::new(file, &self.header)?;
            for InitialState { cell, id, mut table } in self.states {
                encoder.begin(cell);
                table.begin_snapshot();
                let mut is_last = false;
                while !is_last {
                    let mut bytes = Vec::new();
                    is_last = table.write_snapshot(&mut bytes, SNAPSHOT_CHUNK_BYTES_MAX);
                    encoder.write(id, is_last, &bytes)?;
                }
            }
            encoder.finish(&self.nodes)
        })
    }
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
    let disk = |error: DiskError| Failure::new(format!("{path}: {error}"));
    opened.directory.lock().map_err(disk)?;
    let only = args.cell.map(CellId);
    let options = ReadOptions { only, drops_damaged_last_batch: args.drop_damaged_last_batch };
    let StoppedNode { header, states, nodes, .. } = StoppedNode::read(data, &mut opened, options)?;
    if states.is_empty() {
        let what = only.map_or("any cell".to_owned(), |cell| format!("cell {cell}"));
        return Err(Failure::new(format!("{path}: no data for {what}")));
    }
    let missing = CellSet::all(header.cells()).without(states.iter().map(|state| state.cell).collect());
    if only.is_none() && !missing.is_empty() {
        print_stderr(&format!(
            "warning: {path} has no data for cells {missing}; \
             a restore also needs a backup that contains them"
        ));
    }
    let (summaries, _) =
        write_backup(args, url, &header, &nodes, async |output| write_states(states, output).await).await?;
    Ok((header, summaries))
}

async fn write_states(states: Vec<InitialState>, file: &mut Output) -> Result<Vec<SnapshotSummary>, Failure> {
    let mut summaries = Vec::new();
    for InitialState { cell, id, mut table } in states {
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

/// Replays a shard's WAL into `node`. Skips the cells that have retired, or have not received any state
/// yet.
fn last_states(
    options: ReadOptions,
    data: &Path,
    opened: &mut OpenDirectory,
    shard: ShardId,
    selected: &[CellId],
    node: &mut StoppedNode,
) -> Result<(), Failure> {
    let path = data.display();
    let directory = &mut opened.directory;
    directory.freeze(shard).map_err(|error| Failure::new(format!("{path}: {error}")))?;
    let mut restores: BTreeMap<CellId, Restore> =
        selected.iter().map(|cell| (*cell, Restore::new())).collect();
    let mut with_state = CellSet::default();
    let read_log = if options.drops_damaged_last_batch { salvage } else { inspect };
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
            message += "\nIf a majority of the nodes cannot start, `lockstep snapshot save --data` with \
                        --drop-damaged-last-batch saves this directory up to the damage. ";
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
        node.header.lineages[usize::from(cell.0)] = Lineage { epoch: table.epoch(), bootstrap_id };
        node.states.push(InitialState { cell, id, table });
    }
    Ok(())
}
