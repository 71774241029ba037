//! `lockstep wal inspect` and `lockstep wal verify`.
//!
//! Both are read-only and take no lock, so they work on a running node. In that case the tail is a
//! point-in-time view and may not be durable yet.

mod entry;
mod show;
mod summary;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use lockstep_cli::{exit, print, print_stderr};
use lockstep_inspect::text::pluralize;
use lockstep_io::storage::ReadOnlyDirectory;
use lockstep_wal::disk::{DiskError, FileName, ShardId};
use lockstep_wal::layout::BLOCK_BYTES;
use lockstep_wal::{
    Inspection, RecoveryError, SnapshotFileError, SnapshotId, Superblock, inspect, load_snapshot,
};
use lockstep_wire::{CellId, LogIndex};
use serde_json::{Value, json};

use self::summary::{CellSummary, Selection, ShardSummary};
use crate::command::failure::Failure;

/// A running node may rotate its WAL during a scan, or write a sector while it is being read, causing spurious
/// errors. Scans are retried until the same error occurs twice in a row.
pub(super) const READ_ATTEMPTS_MAX: usize = 10;
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Inspect or verify a node's write-ahead log (read-only).
#[derive(Debug, Args)]
pub(crate) struct WalArgs {
    #[command(subcommand)]
    command: WalCommand,
}

#[derive(Debug, Subcommand)]
enum WalCommand {
    Inspect(InspectArgs),
    Verify(VerifyArgs),
}

/// Show WAL segments and each cell's term, entries and records.
///
/// On a running node, the newest segment is a point-in-time view.
#[derive(Debug, Args)]
struct InspectArgs {
    /// Data directory.
    #[arg(value_name = "DIR")]
    data: PathBuf,
    /// Print JSON (64-bit integers as strings); one object per line with --entries.
    #[arg(long)]
    json: bool,
    /// List log entries, one per line.
    #[arg(long)]
    entries: bool,
    /// List only entries of this cell (requires --entries).
    #[arg(long, requires = "entries", value_name = "ID")]
    cell: Option<u16>,
    /// First index to list (requires --entries).
    #[arg(long, requires = "entries", value_name = "INDEX", default_value_t = 0)]
    from: u64,
}

/// Verify the WAL and the latest snapshot of each cell.
///
/// On a running node, the newest segment is a point-in-time view.
#[derive(Debug, Args)]
struct VerifyArgs {
    /// Data directory.
    #[arg(value_name = "DIR")]
    data: PathBuf,
    /// Print JSON (64-bit integers as strings).
    #[arg(long)]
    json: bool,
}

pub(super) fn run(args: &WalArgs) -> u8 {
    match &args.command {
        WalCommand::Inspect(args) => run_inspect(args),
        WalCommand::Verify(args) => run_verify(args),
    }
}

/// A read-only data directory and its superblock.
pub(super) struct OpenDirectory {
    pub(super) directory: ReadOnlyDirectory,
    pub(super) superblock: Superblock,
    /// Index of the corrupt superblock copy, if any.
    corrupt_copy: Option<usize>,
}

/// Opens a formatted directory. Warns if one superblock copy is corrupt.
pub(super) fn open(data: &Path) -> Result<OpenDirectory, Failure> {
    let path = data.display();
    if data.is_file() {
        let message =
            format!("{path} is a file, not a data directory; use `lockstep snapshot inspect` for backups");
        return Err(Failure::new(message));
    }
    let mut directory =
        ReadOnlyDirectory::open(data).map_err(|error| Failure::new(format!("{path}: {error}")))?;
    let fail =
        |error: RecoveryError| Failure { message: format!("{path}: {error}"), code: exit_code(&error) };
    let superblock = Superblock::load(&mut directory).map_err(fail)?;
    let corrupt_copy = Superblock::damaged_copy(&mut directory).map_err(fail)?;
    if let Some(copy) = corrupt_copy {
        let file = data.join(FileName::Superblock.to_string());
        print_stderr(&format!(
            "{}: superblock copy at offset {} is corrupt; using the other copy. Check the disk; the \
             node logs repair instructions on its next start",
            file.display(),
            copy * BLOCK_BYTES
        ));
    }
    Ok(OpenDirectory { directory, superblock, corrupt_copy })
}

/// A snapshot that the WAL references but that cannot be loaded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct InvalidSnapshot {
    cell: CellId,
    file: FileName,
    error: SnapshotFileError,
}

impl OpenDirectory {
    fn shards(&self) -> std::ops::Range<u16> {
        0..self.superblock.shards
    }

    /// Returns the cells that have WAL records.
    pub(super) fn cells(&mut self) -> Result<BTreeSet<CellId>, RecoveryError> {
        let mut cells = BTreeSet::new();
        for shard in self.shards() {
            cells.extend(self.scan(shard, None)?.cells.into_keys());
        }
        Ok(cells)
    }

    /// Scans a shard and verifies each cell's latest snapshot. A running node replaces snapshots, so a
    /// failure must occur twice to be reported.
    fn scan_with_snapshots(
        &mut self,
        shard: u16,
    ) -> Result<(ShardSummary, Option<InvalidSnapshot>), RecoveryError> {
        let mut previous = None;
        for _ in 0..READ_ATTEMPTS_MAX {
            let summary = self.scan(shard, None)?;
            let invalid = self.find_invalid_snapshot(&summary);
            if invalid.is_none() || invalid == previous {
                return Ok((summary, invalid));
            }
            previous = invalid;
            std::thread::sleep(RETRY_INTERVAL);
        }
        Ok((self.scan(shard, None)?, previous))
    }

    /// Finds the first cell whose latest snapshot cannot be loaded.
    fn find_invalid_snapshot(&mut self, summary: &ShardSummary) -> Option<InvalidSnapshot> {
        let snapshots =
            summary.cells.iter().filter_map(|(cell, cell_summary)| Some((*cell, cell_summary.snapshot?)));
        snapshots.into_iter().find_map(|(cell, (index, term))| {
            let id = SnapshotId { index, term };
            let file = FileName::Snapshot { cell, index };
            let pinned = self.directory.freeze_snapshot(cell, index);
            let pinned = pinned.map_err(|error| match error {
                DiskError::NotFound => SnapshotFileError::Missing { file },
                error => SnapshotFileError::Disk { file: Some(file), error },
            });
            let loaded = pinned.and_then(|()| load_snapshot(&mut self.directory, cell, id, &mut |_| {}));
            loaded.err().map(|error| InvalidSnapshot { cell, file, error })
        })
    }

    /// Scans a shard, retrying transient errors.
    fn scan(&mut self, shard: u16, selection: Option<Selection>) -> Result<ShardSummary, RecoveryError> {
        read_until_stable(|| self.scan_once(shard, selection))
    }

    fn scan_once(&mut self, shard: u16, selection: Option<Selection>) -> Result<ShardSummary, RecoveryError> {
        let mut cells = BTreeMap::new();
        let inspection = self.walk(shard, selection, &mut cells)?;
        Ok(ShardSummary { inspection, cells })
    }

    /// Summarizes the records that precede the corruption in a shard.
    fn scan_valid_prefix(
        &mut self,
        shard: u16,
        selection: Option<Selection>,
    ) -> BTreeMap<CellId, CellSummary> {
        let mut cells = BTreeMap::new();
        // The caller reports the error.
        let _ = self.walk(shard, selection, &mut cells);
        cells
    }

    fn walk(
        &mut self,
        shard: u16,
        selection: Option<Selection>,
        cells: &mut BTreeMap<CellId, CellSummary>,
    ) -> Result<Inspection, RecoveryError> {
        let shard = ShardId(shard);
        self.directory.freeze(shard).map_err(|error| RecoveryError::Disk { file: None, error })?;
        inspect(&mut self.directory, &self.superblock, shard, &mut |lsn, record| {
            summary::on_record(cells, selection, lsn, &record);
        })
    }
}

/// Calls `read` until it succeeds, or fails twice in a row with the same error.
fn read_until_stable<T>(mut read: impl FnMut() -> Result<T, RecoveryError>) -> Result<T, RecoveryError> {
    let mut previous = None;
    for _ in 0..READ_ATTEMPTS_MAX {
        match read() {
            // A listed segment was recycled. The error does not say which, so a repetition shows nothing.
            Err(RecoveryError::Disk { file: None, error: DiskError::NotFound }) => previous = None,
            Err(error) if previous != Some(error) => previous = Some(error),
            outcome => return outcome,
        }
        std::thread::sleep(RETRY_INTERVAL);
    }
    Err(RecoveryError::KeepsChanging)
}

fn run_inspect(args: &InspectArgs) -> u8 {
    let mut opened = match open(&args.data) {
        Ok(opened) => opened,
        Err(failure) => return failure.report(),
    };
    let selection =
        args.entries.then_some(Selection { cell: args.cell.map(CellId), from: LogIndex(args.from) });
    let mut code = 0;
    let mut known = BTreeSet::new();
    let mut shards: Vec<Value> = Vec::new();
    if !args.entries && !args.json {
        print(&show::superblock(&opened.superblock));
    }
    for shard in opened.shards() {
        match opened.scan(shard, selection) {
            Ok(summary) => {
                known.extend(summary.cells.keys().copied());
                match (args.entries, args.json) {
                    (true, _) => print_entries(&summary.cells, args.json),
                    (false, true) => shards.push(show::shard_json(shard, &summary)),
                    (false, false) => print(&show::shard(shard, &summary)),
                }
            }
            Err(error) => {
                let cells = opened.scan_valid_prefix(shard, selection);
                match (args.entries, args.json) {
                    (true, _) => print_entries(&cells, args.json),
                    (false, true) => shards.push(show::corrupt_shard_json(shard, &error, &cells)),
                    (false, false) => print(&show::corrupt_shard(shard, &cells)),
                }
                print_stderr(&format!("{}: shard {shard}: {error}", args.data.display()));
                code = exit_code(&error);
            }
        }
    }
    if args.json && !args.entries {
        let mut json = show::superblock_json(&opened.superblock);
        json["corrupt_superblock_copy"] = json!(opened.corrupt_copy);
        json["shards"] = json!(shards);
        print(&json.to_string());
    }
    match args.cell.map(CellId) {
        Some(cell) if code == 0 && !known.contains(&cell) => {
            print_stderr(&no_such_cell(&args.data, cell, &known));
            exit::FAILED
        }
        Some(_) | None => code,
    }
}

/// Builds the error message for a cell without WAL records.
pub(super) fn no_such_cell(data: &Path, cell: CellId, known: &BTreeSet<CellId>) -> String {
    let known: Vec<String> = known.iter().map(CellId::to_string).collect();
    let data = data.display();
    let known = known.join(", ");
    format!("{data}: cell {cell} not found; the WAL contains cells: {known}")
}

fn print_entries(cells: &BTreeMap<CellId, CellSummary>, as_json: bool) {
    let mut lines = Vec::new();
    for (cell, cell_summary) in cells {
        lines.extend(cell_summary.listed.iter().map(|listed| {
            if as_json { show::entry_json(*cell, listed).to_string() } else { show::entry(*cell, listed) }
        }));
    }
    if !lines.is_empty() {
        print(&lines.join("\n"));
    }
}

fn run_verify(args: &VerifyArgs) -> u8 {
    let fail = |message: &str, mut json: Value, code| {
        print_stderr(&format!("{}: {message}", args.data.display()));
        if args.json {
            json["ok"] = json!(false);
            print(&json.to_string());
        }
        code
    };
    let mut opened = match open(&args.data) {
        Ok(opened) => opened,
        Err(Failure { message, code }) => {
            print_stderr(&message);
            if args.json {
                print(&json!({ "ok": false, "error": message }).to_string());
            }
            return code;
        }
    };
    let mut segments = 0_u64;
    let mut records = 0;
    let mut is_torn = false;
    for shard in opened.shards() {
        let (summary, invalid) = match opened.scan_with_snapshots(shard) {
            Ok(summary) => summary,
            Err(error) => {
                let mut json = show::error_json(&error);
                json["shard"] = json!(shard);
                return fail(&format!("shard {shard}: {error}"), json, exit_code(&error));
            }
        };
        for (cell, cell_summary) in &summary.cells {
            let Some((index, message)) = &cell_summary.unreadable else { continue };
            let message = format!("shard {shard}: entry {index} of cell {cell} cannot be decoded: {message}");
            let json =
                json!({ "error": message, "shard": shard, "cell": cell.0, "index": index.to_string() });
            return fail(&message, json, exit::CORRUPT);
        }
        if let Some(InvalidSnapshot { cell, file, error }) = invalid {
            let (problem, code) = if matches!(error, SnapshotFileError::Disk { .. }) {
                ("cannot be read", exit::FAILED)
            } else {
                ("is invalid", exit::CORRUPT)
            };
            let message = format!(
                "shard {shard}: the latest snapshot of cell {cell} {problem}: {error}; on startup the \
                 node falls back to an older snapshot or the leader's"
            );
            let json = json!({ "error": message, "shard": shard, "cell": cell.0, "file": file.to_string() });
            return fail(&message, json, code);
        }
        segments += summary.inspection.segments.len() as u64;
        records += summary.inspection.segments.iter().map(|segment| segment.records).sum::<u64>();
        is_torn |= summary.inspection.is_torn;
    }
    if args.json {
        print(
            &json!({
                "ok": true,
                "shards": opened.superblock.shards,
                "segments": segments,
                "records": records.to_string(),
                "torn": is_torn,
                "corrupt_superblock_copy": opened.corrupt_copy,
            })
            .to_string(),
        );
    } else {
        let torn = if is_torn { "; the last batch is torn and will be truncated on startup" } else { "" };
        print(&format!(
            "ok: {}, {}, {}{torn}",
            pluralize(opened.superblock.shards, "shard"),
            pluralize(segments, "segment"),
            pluralize(records, "record")
        ));
    }
    0
}

/// Distinguishes corrupt data from unreadable or unsupported data.
pub(super) fn exit_code(error: &RecoveryError) -> u8 {
    match error {
        RecoveryError::SuperblockDamaged
        | RecoveryError::SuperblocksDiffer
        | RecoveryError::BadGeometry { .. }
        | RecoveryError::NoSegments { .. }
        | RecoveryError::SegmentMissing { .. }
        | RecoveryError::BadSegmentHeader { .. }
        | RecoveryError::SegmentLength { .. }
        | RecoveryError::Corrupt(_)
        | RecoveryError::LastBatchDamaged { .. }
        | RecoveryError::Foreign(_)
        | RecoveryError::Inconsistent(_) => exit::CORRUPT,
        RecoveryError::NotFormatted
        | RecoveryError::AlreadyFormatted { .. }
        | RecoveryError::UnsupportedVersion { .. }
        | RecoveryError::KeepsChanging
        | RecoveryError::Disk { .. } => exit::FAILED,
    }
}

#[cfg(test)]
mod tests {
    use lockstep_wal::Damage;
    use lockstep_wal::disk::SegmentSequence;

    use super::*;

    /// Returns the exit code if successive reads find these sectors damaged, and later reads succeed.
    fn exit_code_after(sectors: impl IntoIterator<Item = u64>) -> u8 {
        let file = FileName::Segment { shard: ShardId(0), sequence: SegmentSequence(1) };
        let damage = Damage { file, offset: 0, after: None, before: None };
        let mut errors = sectors.into_iter().map(|sector| RecoveryError::LastBatchDamaged { damage, sector });
        let outcome = read_until_stable(|| errors.next().map_or(Ok(()), Err));
        outcome.map_or_else(|error| exit_code(&error), |()| 0)
    }

    #[test]
    fn only_damage_that_is_read_twice_is_corruption() {
        assert_eq!(exit_code_after([512]), 0);
        assert_eq!(exit_code_after([512, 1024]), 0);
        assert_eq!(exit_code_after([512, 1024, 1024]), exit::CORRUPT);
        assert_eq!(exit_code_after((0..100_000).step_by(512)), exit::FAILED);
    }

    #[test]
    fn segments_that_are_recycled_during_reads_are_not_an_error() {
        let mut errors = [RecoveryError::Disk { file: None, error: DiskError::NotFound }; 3].into_iter();
        assert_eq!(read_until_stable(|| errors.next().map_or(Ok(()), Err)), Ok(()));
    }
}
