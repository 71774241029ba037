//! `lockstep restore`: restores a backup into a freshly formatted data directory under a new epoch.
//!
//! The operator chooses one epoch for all cells. It cannot be derived from the backup, which does not record
//! later grants. Each node is restored separately from the same files.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::Args;
use lockstep_cli::backup::BackupFile;
use lockstep_cli::{exit, pluralize, print, print_stderr};
use lockstep_core::table::{Limits, RestoredRoutes, Table};
use lockstep_server::restore::{InitialState, RestoreOutcome, restore};
use lockstep_wire::{CellId, Epoch, FencingToken, LogIndex, SnapshotId, Term};
use serde_json::json;

use super::snapshot::{load, open_backup};

/// Restore a backup into a freshly formatted data directory.
///
/// Run this on every node before its first start, with the same files, epoch and grace period. If the
/// epoch or the grace period is missing, the command suggests one and changes nothing.
///
/// All sessions, leases and locks are discarded, and new tokens are greater than all previous tokens. With
/// several files, the newest snapshot of each cell is used. A cell that is in none of them starts empty.
#[derive(Args, Debug)]
pub(crate) struct RestoreArgs {
    /// Backup files or s3:// URLs written by `lockstep snapshot save`, or - for standard input.
    #[arg(value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    /// Data directory; must be formatted and unused.
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    #[command(flatten)]
    epoch_args: EpochArgs,
    /// How long to grant no locks, so that old holders can finish: `safe`, or a duration such as 2m.
    ///
    /// `safe` is the longest permitted lease plus the longest lock-delay. Resources that check fences are
    /// safe with any value.
    #[arg(long, value_name = "DURATION", value_parser = parse_grace)]
    grace: Option<Grace>,
    /// Print JSON (64-bit integers as strings).
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Grace {
    Safe,
    Millis(u32),
}

fn parse_grace(text: &str) -> Result<Grace, String> {
    if text == "safe" {
        return Ok(Grace::Safe);
    }
    let duration = humantime::parse_duration(text).map_err(|_| "expected `safe` or a duration such as 2m")?;
    u32::try_from(duration.as_millis()).map(Grace::Millis).map_err(|_| "at most 49 days".to_owned())
}

fn format_ms(ms: u32) -> String {
    humantime::format_duration(Duration::from_millis(ms.into())).to_string()
}

/// Options that select the new epoch.
#[derive(Args, Debug)]
#[group(multiple = false)]
struct EpochArgs {
    /// New epoch; must be greater than every epoch the cluster has used.
    #[arg(long, value_name = "EPOCH", value_parser = clap::value_parser!(u16).range(1..i64::from(Epoch::LIMIT)))]
    epoch: Option<u16>,
    /// Use the epoch after that of this token, which must be the highest one on record.
    #[arg(long, value_name = "TOKEN")]
    above_token: Option<u64>,
}

impl EpochArgs {
    fn epoch(&self) -> Option<Epoch> {
        let above = || FencingToken(self.above_token?).epoch().0.checked_add(1);
        self.epoch.or_else(above).filter(|epoch| *epoch < Epoch::LIMIT).map(Epoch)
    }
}

/// A cell's state as recorded in the backup.
struct BackupStats {
    epoch: Epoch,
    sessions: usize,
    holds: usize,
}

struct Summary {
    /// Each cell's snapshot id, and its statistics if it was in a backup.
    cells: BTreeMap<CellId, (SnapshotId, Option<BackupStats>)>,
    epoch: Epoch,
    grace_ms: u32,
    safe_grace_ms: u32,
    outcome: RestoreOutcome,
}

pub(super) fn run(args: &RestoreArgs) -> u8 {
    match restore_backups(args) {
        Ok(summary) => {
            print(&if args.json { summary.json().to_string() } else { summary.describe(args) });
            0
        }
        Err((message, code)) => {
            print_stderr(&message);
            code
        }
    }
}

fn fail<T>(message: String) -> Result<T, (String, u8)> {
    Err((message, exit::FAILED))
}

fn restore_backups(args: &RestoreArgs) -> Result<Summary, (String, u8)> {
    let files: Result<Vec<(&Path, BackupFile)>, _> =
        args.files.iter().map(|path| Ok((path.as_path(), open_backup(path)?))).collect();
    let mut files = files?;
    let (cluster, cells) = (files[0].1.cluster(), files[0].1.cells());
    if let Some((path, other)) = files.iter().find(|(_, it)| (it.cluster(), it.cells()) != (cluster, cells)) {
        return fail(format!(
            "{} is from cluster {} with {}, but {} is from cluster {cluster} with {}; use backups of a \
             single cluster",
            path.display(),
            other.cluster(),
            pluralize(other.cells(), "cell"),
            files[0].0.display(),
            pluralize(cells, "cell"),
        ));
    }
    let mut routes = RestoredRoutes::default();
    let (newest_epoch, safe_grace_ms) = survey(&mut files, cells, &mut routes)?;
    if args.epoch_args.epoch.is_none() && args.epoch_args.above_token.is_none() {
        return Err((suggest_command(args, newest_epoch, safe_grace_ms), 2));
    }
    let Some(epoch) = args.epoch_args.epoch() else {
        let message =
            "--above-token is out of range: no higher epoch exists; check where the token came from";
        return fail(message.to_owned());
    };
    let grace_ms = match args.grace {
        Some(Grace::Safe) => safe_grace_ms,
        Some(Grace::Millis(ms)) => ms,
        None => {
            let advice = grace_advice(safe_grace_ms);
            return Err((format!("nothing was changed: restore needs --grace.\n{advice}"), 2));
        }
    };
    let (mut initial_states, mut summaries) = (Vec::new(), BTreeMap::new());
    for cell in (0..cells).map(CellId) {
        let newest = newest_snapshot(&files, cell);
        let (id, table, before) = match newest {
            Some((file_index, id)) => {
                let (path, file) = &mut files[file_index];
                let (table, before) = restore_table(args, path, file, (cell, id), epoch, grace_ms)?;
                (id, table, Some(before))
            }
            None => {
                let table = Table::restored_without_backup(Limits::default(), epoch, grace_ms);
                let id = SnapshotId { index: LogIndex(1), term: Term(1) };
                (id, table.or_else(|error| fail(error.to_string()))?, None)
            }
        };
        initial_states.push(InitialState { cell, id, table });
        summaries.insert(cell, (id, before));
    }
    // A cell with an older policy, or without a backup, must not become more permissive than the others.
    if let Some(newest) = initial_states.iter().map(|it| &it.table).max_by_key(|it| it.policy_id()).cloned() {
        initial_states.iter_mut().for_each(|state| state.table.inherit_policy(&newest));
    }
    initial_states.iter_mut().for_each(|state| routes.write(state.cell, &mut state.table));
    let outcome = restore(&args.data, &mut initial_states).or_else(|error| fail(error.to_string()))?;
    Ok(Summary { cells: summaries, epoch, grace_ms, safe_grace_ms, outcome })
}

/// 2026-01-01 as Unix time: the day that maps to epoch 1.
const FIRST_DAY: Duration = Duration::from_secs(20_454 * 86_400);

/// Suggests a date-based epoch above `newest`, so that a restore on a later day gets a higher one.
fn suggest_epoch(today: SystemTime, newest: Epoch) -> u16 {
    let since = today.duration_since(UNIX_EPOCH + FIRST_DAY).unwrap_or_default();
    let day = u16::try_from(since.as_secs() / 86_400 + 1).unwrap_or(u16::MAX);
    day.max(newest.0.saturating_add(1)).min(Epoch::LIMIT - 1)
}

/// Returns the newest epoch in the backups, and the grace period in milliseconds that is safe for all cells.
/// Collects the routes too.
fn survey(
    files: &mut [(&Path, BackupFile)],
    cells: u16,
    routes: &mut RestoredRoutes,
) -> Result<(Epoch, u32), (String, u8)> {
    let (mut newest, mut safe_grace_ms) = (Epoch(0), 0);
    for cell in (0..cells).map(CellId) {
        let table = match newest_snapshot(files, cell) {
            Some((file_index, id)) => {
                let (path, file) = &mut files[file_index];
                load_table(path, file, (cell, id))?
            }
            None => Table::new(Epoch(0), Limits::default()),
        };
        newest = newest.max(table.epoch());
        routes.add(&table);
        safe_grace_ms = safe_grace_ms.max(table.safe_grace_ms());
    }
    Ok((newest, safe_grace_ms))
}

fn grace_advice(safe_grace_ms: u32) -> String {
    format!(
        "With --grace safe, no lock is granted for {}: the longest permitted lease plus the longest \
         lock-delay.\nIf no client uses leases or min-hold, --grace 2m is enough. If every resource checks \
         fences, so is --grace 0s",
        format_ms(safe_grace_ms)
    )
}

/// Builds a ready-to-run command for an operator who has no record of past epochs.
fn suggest_command(args: &RestoreArgs, newest: Epoch, safe_grace_ms: u32) -> String {
    let grace = match args.grace {
        Some(Grace::Millis(ms)) => format_ms(ms).replace(' ', ""),
        Some(Grace::Safe) | None => "safe".to_owned(),
    };
    let epoch = suggest_epoch(SystemTime::now(), newest);
    let files: String = args.files.iter().map(|file| format!(" {}", file.display())).collect();
    format!(
        "nothing was changed: restore needs an epoch greater than any the cluster has used.\n\
         If this is the cluster's first restore today, run this on every node:\n  lockstep restore \
         --data {} --grace {grace} --epoch {epoch}{files}\n\
         Otherwise add 1 for each earlier restore today (--epoch {} for the second). Use the same \
         epoch on all nodes.\n{}",
        args.data.display(),
        epoch + 1,
        grace_advice(safe_grace_ms)
    )
}

fn load_table(
    path: &Path,
    file: &mut BackupFile,
    (cell, id): (CellId, SnapshotId),
) -> Result<Table, (String, u8)> {
    let loaded = load(file, cell, id.index).map_err(|error| {
        (
            format!("{}; nothing was changed; use another backup", error.backup_message(path)),
            error.exit_code(),
        )
    });
    Ok(loaded?.1)
}

/// Returns the file index and id of a cell's newest snapshot. As in a Raft election, the highest `(term,
/// index)` includes every entry committed in the others.
fn newest_snapshot(files: &[(&Path, BackupFile)], cell: CellId) -> Option<(usize, SnapshotId)> {
    let of_file = |(file_index, (_, file)): (usize, &(&Path, BackupFile))| {
        file.snapshots().find(|(other, _)| *other == cell).map(|(_, id)| (file_index, id))
    };
    files.iter().enumerate().filter_map(of_file).max_by_key(|(_, id)| (id.term, id.index))
}

fn restore_table(
    args: &RestoreArgs,
    path: &Path,
    file: &mut BackupFile,
    (cell, id): (CellId, SnapshotId),
    epoch: Epoch,
    grace_ms: u32,
) -> Result<(Table, BackupStats), (String, u8)> {
    let old = load_table(path, file, (cell, id))?;
    let table = old.restored(epoch, grace_ms).or_else(|error| {
        let hint = match args.epoch_args.above_token {
            Some(_) => "the token predates the backup: pass the highest token on record, or use --epoch",
            None => "use a higher epoch",
        };
        fail(format!("{}: cell {cell}: {error}; {hint}", path.display()))
    })?;
    Ok((table, BackupStats { epoch: old.epoch(), sessions: old.sessions_len(), holds: old.holds_len() }))
}

impl Summary {
    fn first_token(&self, id: SnapshotId) -> u64 {
        self.epoch.with_index(id.index.next())
    }

    fn describe(&self, args: &RestoreArgs) -> String {
        let Summary { cells, epoch, grace_ms, safe_grace_ms, outcome } = self;
        let verb = match outcome.was_already_restored {
            true => "was already restored to",
            false => "restored to",
        };
        let cell = |(cell, (id, before)): (&CellId, &(SnapshotId, Option<BackupStats>))| match before {
            Some(BackupStats { epoch, sessions, holds }) => format!(
                "  cell {cell}: restored at index {} of epoch {epoch}; discarded {} and {}\n",
                id.index,
                pluralize(*sessions as u64, "session"),
                pluralize(*holds as u64, "hold"),
            ),
            None => format!("  cell {cell}: not in any backup; starts empty\n"),
        };
        format!(
            "node {} {verb} {} with epoch {epoch}; new tokens are greater than all previous tokens\n\
             {}  grace period: requests are queued for {} after each cell elects a leader (safe: {})\n\
             next: restore all other nodes with the same files, --grace and --epoch {epoch}, then start all \
             nodes",
            outcome.node,
            args.data.display(),
            cells.iter().map(cell).collect::<String>(),
            format_ms(*grace_ms),
            format_ms(*safe_grace_ms),
        )
    }

    fn json(&self) -> serde_json::Value {
        let cell = |(cell, (id, before)): (&CellId, &(SnapshotId, Option<BackupStats>))| {
            json!({
                "cell": cell.0,
                "backup": before.is_some(),
                "index": id.index.to_string(),
                "term": id.term.to_string(),
                "previous_epoch": before.as_ref().map(|before| before.epoch.0),
                "first_token": self.first_token(*id).to_string(),
                "discarded_sessions": before.as_ref().map_or(0, |before| before.sessions),
                "discarded_holds": before.as_ref().map_or(0, |before| before.holds),
            })
        };
        json!({
            "node": self.outcome.node.0,
            "epoch": self.epoch.0,
            "grace_period_ms": self.grace_ms,
            "safe_grace_period_ms": self.safe_grace_ms,
            "already_restored": self.outcome.was_already_restored,
            "cells": self.cells.iter().map(cell).collect::<Vec<_>>(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggested_epoch_increases_daily() {
        let day = |day: u64| UNIX_EPOCH + Duration::from_secs(day * 86_400 + 7);
        // 2026-01-01, 2026-12-23 and 2027-01-01.
        assert_eq!([20_454, 20_810, 20_819].map(|it| suggest_epoch(day(it), Epoch(0))), [1, 357, 366]);
        assert_eq!(suggest_epoch(day(20_810), Epoch(400)), 401, "always above the backup's epoch");
        assert_eq!(suggest_epoch(day(0), Epoch(3)), 4, "an unset clock is harmless");
        assert_eq!(suggest_epoch(day(99_999), Epoch(3)), Epoch::LIMIT - 1);
    }

    #[test]
    fn grace_is_safe_or_a_duration() {
        assert_eq!(
            ["safe", "0s", "1h2m"].map(parse_grace),
            [Grace::Safe, Grace::Millis(0), Grace::Millis(3_720_000)].map(Ok)
        );
        assert!(["", "60", "-1s", "50d"].map(parse_grace).iter().all(Result::is_err));
    }

    #[test]
    fn above_token_selects_next_epoch() {
        let above = |token| EpochArgs { epoch: None, above_token: Some(token) }.epoch();
        assert_eq!(above(0), Some(Epoch(1)));
        assert_eq!(above((1 << 48) - 1), Some(Epoch(1)));
        assert_eq!(above(1 << 48), Some(Epoch(2)));
        assert_eq!(above((3 << 48) + 77), Some(Epoch(4)));
        assert_eq!(above(u64::from(Epoch::LIMIT - 1) << 48), None, "the last epoch has no successor");
        assert_eq!(above(u64::MAX), None);
        assert_eq!(EpochArgs { epoch: Some(9), above_token: None }.epoch(), Some(Epoch(9)));
    }
}
