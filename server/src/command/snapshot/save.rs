//! `lockstep snapshot save`: backs up a cluster from its leaders, or from a stopped node's data directory.
//!
//! Every snapshot is loaded into a table before the final record is written, so a saved backup is complete
//! and valid. The data directory is never modified.

#[cfg(target_os = "linux")]
mod offline;

use std::collections::VecDeque;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use lockstep_cli::backup::{BackupWriter, is_stream};
use lockstep_cli::{Cluster, block_on, exit, exit_code, find_leader, print, print_stderr, wait_for_leader};
use lockstep_client::Error;
use lockstep_client::admin::{CHUNKS_IN_FLIGHT_MAX, SnapshotDownload};
use lockstep_core::table::{Limits, SnapshotError, Table, TableLoader};
use lockstep_wal::SnapshotInspection;
use lockstep_wal::layout::SNAPSHOT_STRIDE_BYTES;
use lockstep_wire::{CellId, SnapshotId, Term};
use serde_json::{Value, json};

use super::SnapshotSummary;

/// Maximum attempts per cell. A save restarts if the snapshot is replaced or the leader changes.
const ATTEMPTS_MAX: usize = 5;

const LEADER_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Save a backup of the cluster.
///
/// Fetches the committed state of each cell from its leader, or reads a stopped node's WAL with --data. The
/// file contains lock names, values and the policy; protect it like a data directory.
///
/// A backup to standard output or a pipe is streamed, and the summary goes to standard error. If the command
/// fails, the output is incomplete and cannot be restored.
#[derive(Args, Debug)]
pub(super) struct SaveArgs {
    /// Output file, or - for standard output.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Save only this cell (default: all cells).
    #[arg(long, value_name = "ID")]
    cell: Option<u16>,
    /// Read a stopped node's data directory, including uncommitted entries. Use this to recover from quorum
    /// loss.
    #[arg(long, value_name = "DIR")]
    #[cfg(target_os = "linux")]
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
        SaveError(error.to_string(), exit_code(&error))
    }
}

pub(super) fn run(args: &SaveArgs) -> u8 {
    #[cfg(target_os = "linux")]
    if let Some(data) = &args.data {
        return report(args, offline::from_directory(args, data));
    }
    block_on(async { Ok(report(args, from_cluster(args).await)) })
}

/// Prints the result and returns the exit code.
fn report(args: &SaveArgs, saved: Result<Vec<SnapshotSummary>, SaveError>) -> u8 {
    let file = args.file.display().to_string();
    let text = match saved {
        Ok(summaries) if args.json => {
            let snapshots: Vec<Value> = summaries.iter().map(SnapshotSummary::json).collect();
            json!({ "file": file, "snapshots": snapshots }).to_string()
        }
        Ok(summaries) => {
            let cells: Vec<String> = summaries.iter().map(SnapshotSummary::describe).collect();
            format!("saved {}\n{}", if file == "-" { "to standard output" } else { &file }, cells.join("\n"))
        }
        Err(SaveError(message, code)) => {
            print_stderr(&message);
            return code;
        }
    };
    if is_stream(&args.file) {
        // The backup is complete even if stderr is closed.
        let _ = writeln!(std::io::stderr(), "{text}");
    } else {
        print(&text);
    }
    0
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
        file.begin(cell);
        let (address, leader) = wait_for_leader(&cluster, cell).await?;
        let addresses = leader.members.into_iter().map(|member| member.address);
        cluster.endpoints.extend(addresses.filter(|address| !address.is_empty()));
        cluster.endpoints.sort_unstable();
        cluster.endpoints.dedup();
        let others = cluster.endpoints.iter().filter(|other| **other != address).cloned();
        let endpoints = std::iter::once(address.clone()).chain(others).collect();
        let save = SnapshotDownload::connect(endpoints, (cluster.id, cell), &cluster.credentials)?;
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
