//! `lockstep snapshot save`: backs up a cluster from its leaders, or from a stopped node's data directory.
//!
//! Every snapshot is loaded into a table before the final record is written, so a saved backup is complete
//! and valid. The data directory is never modified.

mod due;
#[cfg(target_os = "linux")]
pub(super) mod offline;
mod output;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::Write;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use clap::Args;
use lockstep_cli::{ClusterArgs, block_on, exit, print};
use lockstep_client::Error;
use lockstep_client::admin::{CHUNKS_IN_FLIGHT_MAX, SnapshotDownload, StatusInfo, status_of};
use lockstep_core::table::{Limits, SnapshotError, Table, TableLoader};
use lockstep_inspect::cluster::Cluster;
use lockstep_inspect::status::{find_leader, listed_members, wait_for_leader};
use lockstep_wal::SnapshotInspection;
use lockstep_wal::layout::SNAPSHOT_STRIDE_BYTES;
use lockstep_wire::{CellId, Lineage, LogIndex, SnapshotId, Term};
use serde_json::{Value, json};
use tokio::signal::unix::{SignalKind, signal};

use self::output::{Output, check_contents, check_lineage, find_replaced};
use super::{SnapshotSummary, describe_header, header_json};
use crate::backup::contents::Contents;
use crate::backup::file::is_stream;
use crate::backup::format::BackupHeader;
use crate::backup::listing::Entry;
use crate::backup::open_patient_store;
use crate::backup::series::Series;
use crate::backup::store::StoreError;
use crate::backup::url::ObjectUrl;
use crate::command::failure::Failure;

/// Maximum attempts per cell. A save restarts if the snapshot is replaced or the leader changes.
const ATTEMPTS_MAX: usize = 5;

const LEADER_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Save a backup of the cluster.
///
/// Fetches the committed state of each cell from its leader, in any group, or reads a stopped node's WAL with
/// --data. The file contains lock names, values and the policy; protect it like a data directory.
///
/// A backup to standard output or a pipe is streamed, and the summary goes to standard error. If the command
/// fails, the output is incomplete and cannot be restored.
///
/// A backup to S3 is streamed and then read back. The AWS_* environment variables select the endpoint, region
/// and credentials.
///
/// Below a directory, or a URL that ends with a slash, the backup is named CLUSTER/epoch-N/TIME.backup.
/// The command then refuses if the prefix shows that the cluster was reformatted or restored with an old
/// epoch. It exits with 73 if the prefix shows that the cluster was rolled back.
#[derive(Args, Debug)]
pub(super) struct SaveArgs {
    /// Output file, existing directory, s3://BUCKET/KEY, s3://BUCKET/PREFIX/, or - for standard output.
    #[arg(value_name = "FILE|DIR|URL")]
    file: PathBuf,
    /// After saving to a directory or prefix, delete all but the newest N backups of this cluster and epoch.
    #[arg(long, value_name = "N")]
    keep: Option<NonZeroUsize>,
    /// Run as a node's background job, and save nothing if the newest backup is younger than this.
    #[arg(long, hide = true, requires = "json", value_parser = humantime::parse_duration)]
    scheduled: Option<Duration>,
    /// With --scheduled, save early if the newest backup lacks this version of the policy in cell 0.
    #[arg(long, hide = true, requires = "scheduled")]
    policy_version: Option<u64>,
    /// Save only this cell (default: all cells).
    #[arg(long, value_name = "ID")]
    cell: Option<u16>,
    /// Read the cells in a stopped node's data directory, including uncommitted entries. Use this to recover
    /// from quorum loss.
    #[arg(long, value_name = "DIR")]
    #[cfg(target_os = "linux")]
    data: Option<PathBuf>,
    /// With --data, omit the WAL's last batch if it is damaged. That write may have been acknowledged, so
    /// restore with `--grace safe`, and apply the policy again.
    #[arg(long, requires = "data")]
    #[cfg(target_os = "linux")]
    drop_damaged_last_batch: bool,
    /// Overwrite a backup of this cluster, unless it has other cells or newer state.
    #[arg(long)]
    force: bool,
    /// Print JSON (64-bit integers as strings).
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: ClusterArgs,
}

/// A completed command.
struct Saved {
    header: BackupHeader,
    /// The path or URL.
    file: String,
    /// Empty if a scheduled backup was not due.
    summaries: Vec<SnapshotSummary>,
    /// The backup's place in its series.
    entry: Option<Entry>,
    deleted: Vec<String>,
    /// See [`due::NotDue::policy_delay`].
    policy_delay: Duration,
}

pub(super) fn run(args: &SaveArgs) -> u8 {
    #[cfg(target_os = "linux")]
    if args.scheduled.is_some() {
        yield_to_node();
    }
    let code = block_on(async {
        let saved = save(args).await.inspect(|saved| report(args, saved));
        Ok(saved.map_or_else(Failure::report, |_| 0))
    });
    if code == exit::INTERRUPTED {
        #[cfg(target_os = "linux")]
        lockstep_cli::exit_with_sigint();
    }
    code
}

/// Exits with the parent node, and instead of it if memory runs out. Neither is essential.
#[cfg(target_os = "linux")]
fn yield_to_node() {
    let _ = rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::TERM));
    let _ = std::fs::write("/proc/self/oom_score_adj", "1000");
}

fn report(args: &SaveArgs, Saved { header, file, summaries, entry, deleted, policy_delay }: &Saved) {
    let text = if args.json {
        let snapshots: Vec<Value> = summaries.iter().map(SnapshotSummary::json).collect();
        let mut json = header_json(header);
        json["file"] = json!(file);
        json["snapshots"] = json!(snapshots);
        if let Some(Entry { started_ms, bytes, .. }) = entry {
            json["started_ms"] = json!(started_ms.to_string());
            json["bytes"] = json!(bytes.to_string());
            json["deleted"] = json!(deleted);
        }
        if !policy_delay.is_zero() {
            json["policy_delay_ms"] = json!(policy_delay.as_nanos().div_ceil(1_000_000).to_string());
        }
        json.to_string()
    } else {
        let cells =
            [describe_header(header)].into_iter().chain(summaries.iter().map(SnapshotSummary::describe));
        let lines: Vec<String> = cells.chain(deleted.iter().map(|url| format!("deleted {url}"))).collect();
        format!("saved {}\n{}", if file == "-" { "to standard output" } else { file }, lines.join("\n"))
    };
    if is_stream(&args.file) {
        // The backup is complete even if stderr is closed.
        let _ = writeln!(std::io::stderr(), "{text}");
    } else {
        print(&text);
    }
}

async fn save(args: &SaveArgs) -> Result<Saved, Failure> {
    let url = ObjectUrl::from_path(&args.file).map_err(Failure::usage)?;
    if let Some(prefix) = url.as_ref().filter(|url| url.is_prefix()) {
        #[cfg(target_os = "linux")]
        let is_partial = args.cell.is_some() || args.data.is_some();
        #[cfg(not(target_os = "linux"))]
        let is_partial = args.cell.is_some();
        if is_partial {
            return Err(Failure::usage(
                "--cell and --data need a full object name, such as DIR/FILE or s3://BUCKET/KEY",
            ));
        }
        return save_to_series(args, prefix).await;
    }
    if args.keep.is_some() {
        return Err(Failure::usage(
            "--keep needs a directory, or a URL that ends with a slash, such as s3://BUCKET/PREFIX/",
        ));
    }
    let file = args.file.display().to_string();
    let saved = |(header, summaries)| Saved {
        header,
        file,
        summaries,
        entry: None,
        deleted: Vec::new(),
        policy_delay: Duration::ZERO,
    };
    #[cfg(target_os = "linux")]
    if let Some(data) = &args.data {
        return offline::from_directory(args, url, data).await.map(saved);
    }
    let mut cluster = args.cluster.clone();
    let cells = cluster.discover_unique(args.cell).await?;
    let Description { header, nodes, .. } = describe_cluster(&mut cluster, &cells).await?;
    let (summaries, _) = write_backup(args, url, &header, &nodes, async |output| {
        save_cells(&cluster, &header, &cells, output).await
    })
    .await?;
    Ok(saved((header, summaries)))
}

/// A cluster, as the leaders of the saved cells report it.
struct Description {
    header: BackupHeader,
    /// The client addresses of the nodes of all groups.
    nodes: BTreeSet<String>,
    /// How far each leader's log reaches.
    indexes: BTreeMap<CellId, LogIndex>,
}

async fn describe_cluster(cluster: &mut Cluster, cells: &[CellId]) -> Result<Description, Failure> {
    let mut lineages = vec![Lineage::default(); cluster.cells.into()];
    let mut nodes = BTreeSet::new();
    let mut indexes = BTreeMap::new();
    for cell in cells {
        let (address, leader) = locate_leader(cluster, *cell).await?;
        lineages[usize::from(cell.0)] = leader.lineage;
        // A new leader's commit index lags behind its log.
        indexes.insert(*cell, leader.committed.max(leader.durable));
        nodes.extend(leader.members.into_iter().map(|member| member.address));
        // The cells that are not saved may be down, so their last known members must do.
        for other in (0..cluster.cells).map(CellId).filter(|other| !cells.contains(other)) {
            let reply = status_of(&address, cluster.id, other, cluster.timeout, &cluster.credentials).await;
            nodes.extend(listed_members(&reply).into_iter().cloned());
        }
    }
    Ok(Description { header: BackupHeader { cluster: cluster.id, lineages }, nodes, indexes })
}

/// Returns the leader's address and status. Adds the members to the endpoints, in case the leader fails.
async fn locate_leader(cluster: &mut Cluster, cell: CellId) -> Result<(String, StatusInfo), Error> {
    let (address, leader) = wait_for_leader(cluster, cell).await?;
    let addresses = leader.members.iter().map(|member| member.address.clone());
    cluster.endpoints.extend(addresses.filter(|address| !address.is_empty()));
    cluster.endpoints.sort_unstable();
    cluster.endpoints.dedup();
    Ok((address, leader))
}

/// Adds a backup to the cluster's series, and then applies the retention.
async fn save_to_series(args: &SaveArgs, prefix: &ObjectUrl) -> Result<Saved, Failure> {
    let store = open_patient_store(prefix)?;
    let mut cluster = args.cluster.clone();
    if args.scheduled.is_some() {
        // The node reports everything on stderr as the backup's error.
        cluster.on_silence = None;
    }
    let cells = cluster.discover_unique(None).await?;
    if cluster.id.is_drill() {
        return Err(Failure::new(
            "this cluster is a restore drill, whose backups must not join a series; name a file instead",
        ));
    }
    let Description { header, nodes, indexes } = describe_cluster(&mut cluster, &cells).await?;
    if header.lineages.iter().any(|lineage| lineage.epoch != header.epoch()) {
        let message = "the cells are in different epochs; save to a full object name instead";
        return Err(Failure::new(message));
    }
    let series = Series::new(store, prefix.clone(), header.clone());
    // A snapshot covers all that was committed before its request, and therefore every backup that is listed
    // first.
    let listing = series.list().await?;
    let next = Entry::starting_at(SystemTime::now());
    // A status may be stale, so it only makes a backup due. The snapshots decide.
    let seems_behind = indexes.iter().any(|(cell, index)| listing.is_ahead_of(*cell, *index));
    let not_due =
        if seems_behind { None } else { due::check(args, &series, &listing.entries, next.started_ms).await };
    let (entry, summaries) = match not_due {
        Some(not_due) => (not_due.newest, Vec::new()),
        None => {
            let write = async |output: &mut Output| {
                let summaries = save_cells(&cluster, &header, &cells, output).await?;
                if summaries.iter().any(|it| listing.is_ahead_of(it.cell, it.inspection.id.index)) {
                    return Err(series.mark_rolled_back().await.into());
                }
                Ok(summaries)
            };
            let (summaries, bytes) =
                write_backup(args, Some(series.url(next)), &header, &nodes, write).await?;
            unless_interrupted(series.mark_verified(next), "the new backup may be listed as unverified")
                .await??;
            let progress = contents(&header, &summaries).progress();
            (Entry { progress, bytes, ..next }, summaries)
        }
    };
    let file = series.url(entry).to_string();
    let deleted = match args.keep {
        Some(keep) => {
            let pruned = unless_interrupted(series.prune(entry, keep), "old backups may remain").await?;
            pruned.map_err(|error| {
                let message = format!("cannot delete old backups: {}; the newest is {file}", error.message);
                StoreError { message, ..error }
            })?
        }
        None => Vec::new(),
    };
    let policy_delay = not_due.map_or(Duration::ZERO, |not_due| not_due.policy_delay);
    Ok(Saved { header, file, summaries, entry: Some(entry), deleted, policy_delay })
}

fn contents(header: &BackupHeader, summaries: &[SnapshotSummary]) -> Contents {
    Contents::new(header, summaries.iter().map(|summary| (summary.cell, summary.inspection.id)))
}

/// Runs `write` on a new output and completes that, or discards it after an error or a signal. Also returns
/// the size of an uploaded object.
async fn write_backup(
    args: &SaveArgs,
    url: Option<ObjectUrl>,
    header: &BackupHeader,
    nodes: &BTreeSet<String>,
    write: impl AsyncFnOnce(&mut Output) -> Result<Vec<SnapshotSummary>, Failure>,
) -> Result<(Vec<SnapshotSummary>, u64), Failure> {
    let replaced = find_replaced(args, url.clone()).await?;
    if let Some(old) = &replaced {
        check_lineage(old, header)?;
    }
    let mut output = Output::create(args, url, header).await?;
    // A write to a pipe blocks this thread, so only an upload can handle signals.
    let is_upload = output.is_upload();
    let saving = async {
        let summaries = write(&mut output).await?;
        if let Some(old) = &replaced {
            check_contents(old, &contents(header, &summaries))?;
        }
        Ok((summaries, output.finish(nodes).await?))
    };
    let saved = tokio::select! {
        saved = saving => saved,
        Ok(code) = interrupted(), if is_upload => {
            Err(Failure { message: "interrupted; nothing was saved".to_owned(), code })
        }
    };
    if saved.is_err() {
        output.discard().await;
    }
    saved
}

/// Runs a step that follows an upload, whose signal handlers stay installed and would swallow the signals.
async fn unless_interrupted<T>(step: impl Future<Output = T>, outcome: &str) -> Result<T, Failure> {
    tokio::select! {
        biased;
        Ok(code) = interrupted() => Err(Failure { message: format!("interrupted; {outcome}"), code }),
        result = step => Ok(result),
    }
}

/// Waits for SIGINT or SIGTERM, and returns the exit code for it.
async fn interrupted() -> std::io::Result<u8> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        _ = interrupt.recv() => Ok(exit::INTERRUPTED),
        _ = terminate.recv() => Ok(exit::FAILED),
    }
}

async fn save_cells(
    cluster: &Cluster,
    header: &BackupHeader,
    cells: &[CellId],
    output: &mut Output,
) -> Result<Vec<SnapshotSummary>, Failure> {
    let mut summaries = Vec::new();
    for cell in cells {
        let lineage = header.lineages[usize::from(cell.0)];
        summaries.push(save_cell(cluster.clone(), *cell, lineage, output).await?);
    }
    Ok(summaries)
}

async fn save_cell(
    mut cluster: Cluster,
    cell: CellId,
    lineage: Lineage,
    file: &mut Output,
) -> Result<SnapshotSummary, Failure> {
    for _ in 0..ATTEMPTS_MAX {
        file.begin(cell);
        let (address, leader) = locate_leader(&mut cluster, cell).await?;
        if leader.lineage != lineage {
            let message =
                format!("cell {cell} was restored or reformatted during the backup; nothing was saved");
            return Err(Failure::new(message));
        }
        let others = cluster.endpoints.iter().filter(|other| **other != address).cloned();
        let endpoints = std::iter::once(address.clone()).chain(others).collect();
        let save = SnapshotDownload::connect(endpoints, cluster.id, cell, &cluster.credentials)?;
        let saved = tokio::select! {
            biased;
            saved = save_once(cell, &save, file) => saved?,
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
    Err(Failure::new(message))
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
    cell: CellId,
    save: &SnapshotDownload,
    file: &mut Output,
) -> Result<Option<SnapshotSummary>, Failure> {
    let mut loader = TableLoader::new(Limits::default());
    let Some(mut chunk) = save.begin().await? else { return Ok(None) };
    let id = chunk.snapshot;
    let mut chunks = 1;
    let mut in_flight = VecDeque::new();
    let mut next_chunk = 1;
    let corrupt = |error: SnapshotError| Failure {
        message: format!("cell {cell}: the leader sent an invalid snapshot: {error}; nothing was saved"),
        code: exit::CORRUPT,
    };
    loop {
        loader.push(&chunk.bytes).map_err(corrupt)?;
        file.write(id, chunk.is_last, &chunk.bytes).await?;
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
