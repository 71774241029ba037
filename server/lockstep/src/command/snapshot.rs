//! `lockstep snapshot`: saves and lists backups, and inspects or verifies the snapshots in a backup or data
//! directory.
//!
//! Snapshots are loaded into a table one at a time, as during recovery. Inspection is read-only, takes no
//! lock and prints no secrets, so it is safe on a running node. The WAL's snapshot records determine which
//! snapshots are in use; see `lockstep wal inspect`.

#[cfg(target_os = "linux")]
mod directory;
mod list;
mod loading;
mod save;

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use lockstep_cli::{exit, print, print_stderr};
use lockstep_core::table::Table;
use lockstep_inspect::text::pluralize;
use lockstep_wal::disk::{FileName, StorageRead};
use lockstep_wal::{SnapshotFileError, SnapshotInspection};
use lockstep_wire::{CellId, LogIndex};
use serde_json::{Value, json};

use self::loading::LoadError;
use crate::backup::file::BackupFile;
use crate::backup::format::BackupHeader;
use crate::command::failure::Failure;

pub(super) use self::loading::{load, open_backup};
#[cfg(target_os = "linux")]
pub(super) use self::save::offline::{ReadOptions, StoppedNode};
#[cfg(target_os = "linux")]
use super::wal::{OpenDirectory, open};

/// Save or list backups, or inspect or verify snapshots.
#[derive(Debug, Args)]
pub(crate) struct SnapshotArgs {
    #[command(subcommand)]
    command: SnapshotCommand,
}

#[derive(Debug, Subcommand)]
enum SnapshotCommand {
    /// Show a backup's cluster id and nodes, and the cell, index, term, size and contents of each snapshot.
    Inspect(Selection),
    /// Verify snapshot integrity.
    Verify(Selection),
    Save(Box<save::SaveArgs>),
    List(list::ListArgs),
}

/// Options shared by `inspect` and `verify`.
#[derive(Debug, Args)]
struct Selection {
    /// Backup file, s3://BUCKET/KEY, - for standard input, or a data directory (the node may be running).
    #[arg(value_name = "DIR|FILE|URL")]
    data: PathBuf,
    /// Select only snapshots of this cell.
    #[arg(long, value_name = "ID")]
    cell: Option<u16>,
    /// Select only the snapshot at this index (requires --cell).
    #[arg(long, requires = "cell", value_name = "INDEX")]
    index: Option<u64>,
    /// Print JSON (64-bit integers as strings).
    #[arg(long)]
    json: bool,
}

pub(super) fn run(args: &SnapshotArgs) -> u8 {
    match &args.command {
        SnapshotCommand::Inspect(selection) => run_inspect(selection),
        SnapshotCommand::Verify(selection) => run_verify(selection),
        SnapshotCommand::Save(args) => save::run(args),
        SnapshotCommand::List(args) => list::run(args),
    }
}

fn describe_header(header: &BackupHeader) -> String {
    format!("cluster {}, {}", header.cluster, pluralize(header.cells(), "cell"))
}

fn header_json(header: &BackupHeader) -> Value {
    let bootstrap_ids =
        header.lineages.iter().map(|it| it.is_bootstrapped().then(|| it.bootstrap_id.to_string()));
    json!({
        "cluster": header.cluster.to_string(),
        "cells": header.cells(),
        "epoch": header.epoch().0,
        "bootstrap_ids": bootstrap_ids.collect::<Vec<_>>(),
    })
}

/// Identifies a snapshot file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SnapshotKey {
    cell: CellId,
    index: LogIndex,
}

/// Statistics of a valid snapshot.
#[derive(Debug)]
struct SnapshotSummary {
    cell: CellId,
    inspection: SnapshotInspection,
    epoch: u16,
    digest: u64,
    sessions: usize,
    locks: usize,
    holds: usize,
    waits: usize,
    leases: usize,
    delays: usize,
}

impl Selection {
    fn matches(&self, key: SnapshotKey) -> bool {
        self.cell.is_none_or(|cell| cell == key.cell.0) && self.index.is_none_or(|index| index == key.index.0)
    }

    fn error_message(&self, error: &LoadError, is_backup: bool) -> String {
        if is_backup { error.backup_message(&self.data) } else { format!("{}: {error}", self.data.display()) }
    }

    fn error_json(&self, error: &LoadError, is_backup: bool) -> Value {
        if is_backup { error.backup_json(&self.data) } else { error.json() }
    }

    /// Reads every selected snapshot.
    fn scan(
        &self,
        source: &mut Source,
        visit: &mut dyn FnMut(SnapshotKey, Result<SnapshotSummary, LoadError>),
    ) -> Result<(), LoadError> {
        let found_any = match source {
            #[cfg(target_os = "linux")]
            Source::Directory(opened) => self.scan_directory(&mut opened.directory, visit)?,
            Source::Backup(file) => {
                let all = file.snapshots().map(|(cell, id)| SnapshotKey { cell, index: id.index });
                let selected: Vec<SnapshotKey> = all.filter(|key| self.matches(*key)).collect();
                selected.iter().for_each(|key| visit(*key, summarize(file, *key)));
                !selected.is_empty()
            }
        };
        match (self.cell, self.index) {
            (Some(cell), Some(index)) if !found_any => {
                let file = FileName::Snapshot { cell: CellId(cell), index: LogIndex(index) };
                Err(LoadError::File(SnapshotFileError::Missing { file }))
            }
            _ => Ok(()),
        }
    }
}

fn summarize(storage: &mut dyn StorageRead, key: SnapshotKey) -> Result<SnapshotSummary, LoadError> {
    let (inspection, table) = load(storage, key.cell, key.index)?;
    Ok(SnapshotSummary::new(key.cell, inspection, &table))
}

enum Source {
    #[cfg(target_os = "linux")]
    Directory(OpenDirectory),
    Backup(BackupFile),
}

impl Source {
    fn open(path: &Path) -> Result<Source, Failure> {
        #[cfg(target_os = "linux")]
        if path != Path::new("-") && path.is_dir() {
            return open(path).map(Source::Directory);
        }
        open_backup(path).map(Source::Backup)
    }

    fn is_backup(&self) -> bool {
        matches!(self, Source::Backup(_))
    }
}

impl SnapshotSummary {
    fn new(cell: CellId, inspection: SnapshotInspection, table: &Table) -> SnapshotSummary {
        SnapshotSummary {
            cell,
            inspection,
            epoch: table.epoch().0,
            digest: table.digest(),
            sessions: table.sessions_len(),
            locks: table.locks_len(),
            holds: table.holds_len(),
            waits: table.waits_len(),
            leases: table.leases_len(),
            delays: table.delays_len(),
        }
    }

    fn describe(&self) -> String {
        let SnapshotInspection { id, bytes, chunks } = self.inspection;
        format!(
            "cell {}: snapshot at index {} (term {})  {bytes} bytes, {}\n  \
             epoch {}  digest {:016x}  sessions {}, locks {}, holds {}, waits {}, leases {}, delays {}",
            self.cell,
            id.index,
            id.term,
            pluralize(chunks, "chunk"),
            self.epoch,
            self.digest,
            self.sessions,
            self.locks,
            self.holds,
            self.waits,
            self.leases,
            self.delays
        )
    }

    fn json(&self) -> Value {
        let SnapshotInspection { id, bytes, chunks } = self.inspection;
        json!({
            "cell": self.cell.0,
            "index": id.index.to_string(),
            "term": id.term.to_string(),
            "bytes": bytes.to_string(),
            "chunks": chunks,
            "epoch": self.epoch,
            "digest": format!("{:016x}", self.digest),
            "sessions": self.sessions,
            "locks": self.locks,
            "holds": self.holds,
            "waits": self.waits,
            "leases": self.leases,
            "delays": self.delays,
        })
    }
}

/// Called when no snapshot matched. Fails if the source does not have the selected cell.
fn check_cell_exists(selection: &Selection, source: &mut Source) -> Result<(), String> {
    let Some(cell) = selection.cell.map(CellId) else { return Ok(()) };
    let data = selection.data.display();
    match source {
        #[cfg(target_os = "linux")]
        Source::Directory(opened) => directory::check_cell_exists(&selection.data, opened, cell),
        Source::Backup(file) => {
            let cells: Vec<String> = file.snapshots().map(|(cell, _)| cell.to_string()).collect();
            Err(format!("{data} does not contain cell {cell}; available cells: {}", cells.join(", ")))
        }
    }
}

fn run_inspect(selection: &Selection) -> u8 {
    let mut source = match Source::open(&selection.data) {
        Ok(source) => source,
        Err(failure) => return failure.report(),
    };
    let is_backup = source.is_backup();
    let report_error = |error: &LoadError| {
        print_stderr(&selection.error_message(error, is_backup));
        error.exit_code()
    };
    let (mut heading, mut json) = match &source {
        #[cfg(target_os = "linux")]
        Source::Directory(_) => (None, json!({})),
        Source::Backup(file) => {
            let mut json = header_json(file.header());
            json["nodes"] = json!(file.nodes());
            let nodes = Vec::from_iter(file.nodes().iter().map(String::as_str)).join(", ");
            (Some(format!("{}\nnodes: {nodes}", describe_header(file.header()))), json)
        }
    };
    let mut code = 0;
    let mut rows = Vec::new();
    let outcome = selection.scan(&mut source, &mut |key, outcome| match outcome {
        Ok(summary) => {
            if !selection.json {
                if let Some(heading) = heading.take() {
                    print(&heading);
                }
                print(&summary.describe());
            }
            rows.push(summary.json());
        }
        Err(error) => {
            code = report_error(&error);
            let mut json = selection.error_json(&error, is_backup);
            json["cell"] = json!(key.cell.0);
            json["index"] = json!(key.index.to_string());
            rows.push(json);
        }
    });
    if let Err(error) = outcome {
        return report_error(&error);
    }
    if rows.is_empty()
        && let Err(message) = check_cell_exists(selection, &mut source)
    {
        print_stderr(&message);
        return exit::FAILED;
    }
    if selection.json {
        json["snapshots"] = json!(rows);
        print(&json.to_string());
    } else if rows.is_empty() {
        print("no snapshots");
    }
    code
}

/// Prints every error. The first one determines the exit code and the JSON output.
fn run_verify(selection: &Selection) -> u8 {
    let failed = |mut json: Value, code| {
        if selection.json {
            json["ok"] = json!(false);
            print(&json.to_string());
        }
        code
    };
    let report_error = |message: String, code| {
        print_stderr(&message);
        failed(json!({ "error": message }), code)
    };
    let mut source = match Source::open(&selection.data) {
        Ok(source) => source,
        Err(Failure { message, code }) => return report_error(message, code),
    };
    let is_backup = source.is_backup();
    let mut snapshots = 0_u64;
    let mut bytes = 0;
    let mut first_error = None;
    let mut record_error = |error: LoadError| {
        print_stderr(&selection.error_message(&error, is_backup));
        first_error.get_or_insert(error);
    };
    let outcome = selection.scan(&mut source, &mut |_, outcome| match outcome {
        Ok(summary) => {
            snapshots += 1;
            bytes += summary.inspection.bytes;
        }
        Err(error) => record_error(error),
    });
    if let Err(error) = outcome {
        record_error(error);
    }
    if let Some(error) = first_error {
        return failed(selection.error_json(&error, is_backup), error.exit_code());
    }
    if snapshots == 0
        && let Err(message) = check_cell_exists(selection, &mut source)
    {
        return report_error(message, exit::FAILED);
    }
    if selection.json {
        print(&json!({ "ok": true, "snapshots": snapshots, "bytes": bytes.to_string() }).to_string());
    } else {
        print(&format!("ok: {}, {bytes} bytes", pluralize(snapshots, "snapshot")));
    }
    0
}
