//! `lockstep snapshot save`: backs up a cluster from its leaders, or from a stopped node's data directory.
//!
//! Every snapshot is loaded into a table before the file gets its final name, so a saved backup is complete
//! and valid. The data directory is never modified.

use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use lockstep_cli::{
    Cluster, block_on, exit, exit_code as code_of_error, find_leader, print, print_stderr, wait_for_leader,
};
use lockstep_client::Error;
use lockstep_client::admin::{CHUNKS_IN_FLIGHT_MAX, SnapshotDownload};
use lockstep_core::hello::shard_of;
use lockstep_core::table::{Limits, SnapshotError, Table, TableLoader};
use lockstep_core::{RecordHead, Restore};
use lockstep_server::backup::BackupWriter;
use lockstep_wal::disk::{DiskError, ShardId};
use lockstep_wal::layout::SNAPSHOT_STRIDE_BYTES;
use lockstep_wal::{SnapshotInspection, Superblock, inspect, load_snapshot};
use lockstep_wire::limit::SNAPSHOT_CHUNK_BYTES_MAX;
use lockstep_wire::{CellId, SnapshotId, Term};
use serde_json::{Value, json};

use super::super::wal::{OpenDirectory, exit_code, open};
use super::SnapshotSummary;

/// Maximum attempts per cell. A save restarts if the snapshot is replaced or the leader changes.
const ATTEMPTS_MAX: usize = 5;

const LEADER_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Save a backup of the cluster to a file.
///
/// Fetches the committed state of each cell from its leader, or reads a stopped node's WAL with --data. The
/// file contains session secrets; protect it like a data directory.
#[derive(Args, Debug)]
pub(super) struct SaveArgs {
    /// Output file.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Save only this cell (default: all cells).
    #[arg(long, value_name = "ID")]
    cell: Option<u16>,
    /// Read a stopped node's data directory, including uncommitted entries. Use this to recover from quorum
    /// loss.
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Overwrite the file if it exists.
    #[arg(long)]
    force: bool,
    /// Print JSON (64-bit integers as strings).
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: Cluster,
}

/// An error message and exit code.
struct SaveError(String, u8);

impl SaveError {
    fn write_error(file: &Path) -> impl Fn(std::io::Error) -> SaveError {
        move |error| match error.kind() {
            std::io::ErrorKind::AlreadyExists => {
                let file = file.display();
                SaveError(format!("{file} already exists; choose another name or pass --force"), exit::FAILED)
            }
            std::io::ErrorKind::NotFound => {
                let file = file.display();
                SaveError(format!("{file}: parent directory does not exist; nothing was saved"), exit::FAILED)
            }
            _ => SaveError(format!("{}: {error}; nothing was saved", file.display()), exit::FAILED),
        }
    }
}

impl From<Error> for SaveError {
    fn from(error: Error) -> SaveError {
        SaveError(error.to_string(), code_of_error(&error))
    }
}

pub(super) fn run(args: &SaveArgs) -> u8 {
    let saved = match &args.data {
        Some(data) => from_directory(args, data),
        None => {
            let mut saved = None;
            let code = block_on(async {
                saved = Some(from_cluster(args).await);
                Ok(0)
            });
            match saved {
                Some(saved) => saved,
                None => return code,
            }
        }
    };
    match saved {
        Ok(summaries) if args.json => {
            let snapshots: Vec<Value> = summaries.iter().map(SnapshotSummary::json).collect();
            print(&json!({ "file": args.file.display().to_string(), "snapshots": snapshots }).to_string());
            0
        }
        Ok(summaries) => {
            let cells: Vec<String> = summaries.iter().map(SnapshotSummary::describe).collect();
            print(&format!("saved {}\n{}", args.file.display(), cells.join("\n")));
            0
        }
        Err(SaveError(message, code)) => {
            print_stderr(&message);
            code
        }
    }
}

async fn from_cluster(args: &SaveArgs) -> Result<Vec<SnapshotSummary>, SaveError> {
    let mut cluster = args.cluster.clone();
    let cells = cluster.discover_unique(args.cell).await?;
    let write_error = SaveError::write_error(&args.file);
    let mut file =
        BackupWriter::create(&args.file, cluster.id, cluster.cells, args.force).map_err(&write_error)?;
    let mut summaries = Vec::new();
    for cell in cells {
        summaries.push(save_cell(args, cluster.clone(), cell, &mut file).await?);
    }
    file.finish().map_err(&write_error)?;
    Ok(summaries)
}

async fn save_cell(
    args: &SaveArgs,
    mut cluster: Cluster,
    cell: CellId,
    file: &mut BackupWriter,
) -> Result<SnapshotSummary, SaveError> {
    for _ in 0..ATTEMPTS_MAX {
        file.begin(cell).map_err(SaveError::write_error(&args.file))?;
        let (address, leader) = wait_for_leader(&cluster, cell).await?;
        let addresses = leader.members.into_iter().map(|member| member.address);
        cluster.endpoints.extend(addresses.filter(|address| !address.is_empty()));
        cluster.endpoints.sort_unstable();
        cluster.endpoints.dedup();
        let others = cluster.endpoints.iter().filter(|other| **other != address).cloned();
        let endpoints = std::iter::once(address.clone()).chain(others).collect();
        let save = SnapshotDownload::connect(endpoints, (cluster.id, cell))?;
        let saved = tokio::select! {
            biased;
            saved = save_once(args, cell, &save, file) => saved?,
            () = leader_changed(&cluster, cell, leader.term) => None,
        };
        if let Some(summary) = saved {
            return Ok(summary);
        }
    }
    let message = format!(
        "cell {cell}: download interrupted {ATTEMPTS_MAX} times by a newer snapshot or a leader \
         change; nothing was saved. Retry, if possible from a host closer to the leader"
    );
    Err(SaveError(message, exit::FAILED))
}

/// Resolves when a leader with a higher term exists. A stalled former leader might never reply.
async fn leader_changed(cluster: &Cluster, cell: CellId, term: Term) {
    loop {
        tokio::time::sleep(LEADER_POLL_INTERVAL).await;
        if let Ok((_, leader)) = find_leader(cluster, cell).await
            && leader.term > term
        {
            return;
        }
    }
}

/// Downloads one snapshot. Returns `None` if it is replaced during the download.
async fn save_once(
    args: &SaveArgs,
    cell: CellId,
    save: &SnapshotDownload,
    file: &mut BackupWriter,
) -> Result<Option<SnapshotSummary>, SaveError> {
    let mut loader = TableLoader::new(Limits::default());
    let Some(mut chunk) = save.begin().await? else { return Ok(None) };
    let (id, mut chunks) = (chunk.snapshot, 1);
    let (mut in_flight, mut next_chunk) = (VecDeque::new(), 1);
    let corrupt = |error: SnapshotError| {
        SaveError(
            format!("cell {cell}: the leader sent an invalid snapshot: {error}; nothing was saved"),
            exit::CORRUPT,
        )
    };
    loop {
        loader.push(&chunk.bytes).map_err(corrupt)?;
        file.write(id, chunk.is_last, &chunk.bytes).map_err(SaveError::write_error(&args.file))?;
        if chunk.is_last {
            break;
        }
        // Pipeline requests to avoid a round trip per chunk.
        while in_flight.len() < CHUNKS_IN_FLIGHT_MAX {
            in_flight.push_back(Box::pin(save.next(id, next_chunk)));
            next_chunk += 1;
        }
        match in_flight.pop_front().expect("a request is in flight").await? {
            Some(next) if next.snapshot == id => chunk = next,
            Some(_) | None => return Ok(None),
        }
        chunks += 1;
    }
    let table = loader.finish().map_err(corrupt)?;
    if table.applied() != id.index {
        return Err(corrupt(SnapshotError::Inconsistent("applied")));
    }
    Ok(Some(summarize(cell, id, chunks, chunk.bytes.len(), &table)))
}

fn summarize(cell: CellId, id: SnapshotId, chunks: u32, last_bytes: usize, table: &Table) -> SnapshotSummary {
    let mut last = Vec::new();
    lockstep_wal::encode_snapshot_chunk(cell, id, chunks - 1, true, &vec![0; last_bytes], &mut last);
    let bytes = u64::from(chunks - 1) * SNAPSHOT_STRIDE_BYTES as u64 + last.len() as u64;
    SnapshotSummary::new(cell, SnapshotInspection { id, bytes, chunks }, table)
}

fn from_directory(args: &SaveArgs, data: &Path) -> Result<Vec<SnapshotSummary>, SaveError> {
    let path = data.display();
    let parent_directory = args.file.parent().map(|parent| match parent.as_os_str().is_empty() {
        true => Path::new(".").canonicalize(),
        false => parent.canonicalize(),
    });
    if let (Some(Ok(parent)), Ok(data)) = (parent_directory, data.canonicalize())
        && parent.starts_with(data)
    {
        let message = format!("{path}: cannot save a backup inside the data directory; choose another path");
        return Err(SaveError(message, exit::FAILED));
    }
    let mut opened = open(data).map_err(|(message, code)| SaveError(message, code))?;
    let Superblock { cluster, cells, shards, .. } = opened.superblock;
    let disk = |error: DiskError| SaveError(format!("{path}: {error}"), exit::FAILED);
    opened.directory.lock().map_err(disk)?;
    let only = args.cell.map(CellId);
    let (mut states, mut missing) = (Vec::new(), Vec::new());
    for shard in (0..shards).map(ShardId) {
        let selected = (0..cells).map(CellId).filter(|cell| shard_of(*cell, shards) == shard.0);
        let selected: Vec<CellId> = selected.filter(|cell| only.is_none_or(|only| only == *cell)).collect();
        if !selected.is_empty() {
            last_states(data, &mut opened, shard, &selected, &mut states, &mut missing)?;
        }
    }
    if states.is_empty() {
        let what = only.map_or("any cell".to_owned(), |cell| format!("cell {cell}"));
        return Err(SaveError(format!("{path}: no data for {what}"), exit::FAILED));
    }
    for cell in missing {
        print_stderr(&format!("{path}: no data for cell {cell}; skipped"));
    }
    states.sort_unstable_by_key(|(cell, ..)| *cell);
    let write_error = SaveError::write_error(&args.file);
    let mut file = BackupWriter::create(&args.file, cluster, cells, args.force).map_err(&write_error)?;
    let mut summaries = Vec::new();
    for (cell, id, mut table) in states {
        file.begin(cell).map_err(&write_error)?;
        table.begin_snapshot();
        let (mut bytes, mut chunks) = (Vec::new(), 0);
        loop {
            bytes.clear();
            let is_last = table.write_snapshot(&mut bytes, SNAPSHOT_CHUNK_BYTES_MAX);
            file.write(id, is_last, &bytes).map_err(&write_error)?;
            chunks += 1;
            if is_last {
                break;
            }
        }
        summaries.push(summarize(cell, id, chunks, bytes.len(), &table));
    }
    file.finish().map_err(&write_error)?;
    Ok(summaries)
}

/// Replays a shard's WAL into `states`, and adds cells without records to `missing`.
fn last_states(
    data: &Path,
    opened: &mut OpenDirectory,
    shard: ShardId,
    selected: &[CellId],
    states: &mut Vec<(CellId, SnapshotId, Table)>,
    missing: &mut Vec<CellId>,
) -> Result<(), SaveError> {
    let (path, directory) = (data.display(), &mut opened.directory);
    directory.freeze(shard).map_err(|error| SaveError(format!("{path}: {error}"), exit::FAILED))?;
    let mut restores: BTreeMap<CellId, Restore> = BTreeMap::new();
    let inspected = inspect(directory, &opened.superblock, shard, &mut |_, record| {
        if selected.contains(&record.cell) {
            let head = RecordHead { kind: record.kind, term: record.term, index: record.index };
            restores.entry(record.cell).or_default().on_record(head, record.payload);
        }
    });
    let inspection = inspected.map_err(|error| SaveError(format!("{path}: {error}"), exit_code(&error)))?;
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
        let (id, table) = restore.into_last_state(Limits::default()).map_err(|message| {
            SaveError(format!("{path}: cell {cell}: {message}; nothing was saved"), exit::CORRUPT)
        })?;
        states.push((cell, id, table));
    }
    Ok(())
}
