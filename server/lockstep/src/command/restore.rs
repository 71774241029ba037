//! `lockstep restore`: formats an empty data directory and fills it from a backup, under a new epoch.
//!
//! The operator chooses one epoch for all cells. It cannot be derived from the backup, which does not record
//! later grants. Each node is restored separately from the same files.

mod epoch;
mod grace;
mod location;
mod source;
mod survivors;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use clap::Args;
use lockstep_cli::{CredentialArgs, exit, print, print_stderr};
use lockstep_client::Credentials;
use lockstep_core::table::{Durations, Limits, RestoredRoutes, Table};
use lockstep_inspect::text::pluralize;
use lockstep_inspect::timestamp::rfc3339;
use lockstep_node::format::{FormatOptions, Sizing};
use lockstep_node::restore::{InitialState, check_target, restore};
use lockstep_wire::{CellId, CellSet, Epoch, LogIndex, NodeId, SnapshotId, Term};
use serde_json::json;
use sha2::{Digest, Sha256};

use self::epoch::{EpochArgs, choose_epoch, claim_epoch, epoch_option};
use self::grace::{
    Choices, Grace, PolicyVersions, SavedDelays, SavedLeases, describe_age, describe_periods, parse_grace,
    periods_json, warn_if_too_short,
};
use self::source::{Source, Sources};
use self::survivors::Survivors;
use super::snapshot::{load, open_backup};
use crate::backup::format::BackupHeader;
use crate::backup::schedule::BackupConfig;
use crate::command::failure::Failure;
use crate::config::{self, LocalNode, NodeArgs, ServeConfig};

/// Restore a backup into a node's empty data directory.
///
/// Stop all groups of the old cluster first. Then run this on every node, with the same backup, epoch and
/// grace period. If the epoch or the grace period is missing, the command suggests one and changes nothing.
/// The directory is formatted with the backup's cluster id, and the configured nodes become one group with
/// all cells.
///
/// The command refuses while it can reach a node that still serves a cell. It connects with the node's
/// certificate, unless TLS options are given.
///
/// All sessions, leases and locks are discarded. With several backups, the newest snapshot of each cell is
/// used.
///
/// Exit codes: 0 restored; 2 invalid arguments; 65 corrupt backup; 70 refused; 77 the store denied access; 78
/// invalid configuration.
#[derive(Args, Debug)]
pub(crate) struct RestoreArgs {
    /// Files or s3:// URLs written by `lockstep snapshot save`, or - for standard input. A directory or
    /// s3://BUCKET/PREFIX/ means the backups in it with the newest state, whatever their names.
    #[arg(value_name = "BACKUP", required = true)]
    backups: Vec<PathBuf>,
    /// The node's configuration file, as for `lockstep serve`.
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// The node's name (default: `name` in the configuration, or else the host name).
    #[arg(long, env = "LOCKSTEP_NODE_NAME", value_name = "NAME")]
    name: Option<String>,
    #[command(flatten)]
    epoch_args: EpochArgs,
    /// How long to grant no locks, so that old holders can finish: `safe`, `observed`, or a duration such as
    /// 2m.
    ///
    /// With `safe`, each namespace waits for the longest lease that the policy permits it. With `observed`,
    /// it waits for the longest that it had used before the backup. Resources that check fences are safe from
    /// old holders with any value, but a job can run twice if its min-hold is longer.
    #[arg(long, value_name = "DURATION", value_parser = parse_grace)]
    grace: Option<Grace>,
    /// Start these cells empty, such as `3` or `0,4-7`. They must be exactly the cells that are in no backup.
    #[arg(long, value_name = "CELLS")]
    empty_cells: Option<CellSet>,
    /// Rehearse the restore, as a separate cluster that cannot halt the original and saves no scheduled
    /// backup.
    #[arg(long)]
    drill: bool,
    /// Restore although nodes of the cluster are running. They halt if they reach the restored cluster after
    /// it has started, and grant the same locks until then.
    #[arg(long, conflicts_with = "drill")]
    ignore_running_nodes: bool,
    /// Number of shards. May differ between nodes (default: `cluster.shards`).
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=64))]
    shards: Option<u16>,
    /// WAL segment size in MiB (default: `cluster.segment_mib`).
    #[arg(long, value_name = "MIB", value_parser = clap::value_parser!(u64).range(1..=1024))]
    segment_mib: Option<u64>,
    /// Print JSON (64-bit integers as strings).
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    credentials: CredentialArgs,
}

/// A cell's state as recorded in the backup.
struct SavedCell {
    epoch: Epoch,
    sessions: usize,
    holds: usize,
}

/// Each cell's snapshot id, and its statistics if it was in a backup.
type RestoredCells = BTreeMap<CellId, (SnapshotId, Option<SavedCell>)>;

struct Summary {
    format: FormatOptions,
    data: PathBuf,
    /// The backups, with each prefix resolved.
    backups: Vec<PathBuf>,
    cells: RestoredCells,
    epoch: Epoch,
    grace: Durations,
    survey: Survey,
    has_policy: bool,
    was_already_restored: bool,
    /// The addresses of old nodes that did not answer, and that the restored cluster does not use.
    unreachable: Vec<String>,
}

pub(super) fn run(args: &RestoreArgs) -> u8 {
    match restore_backups(args) {
        Ok(summary) => {
            print(&if args.json { summary.json().to_string() } else { summary.describe(args) });
            0
        }
        Err(failure) => failure.report(),
    }
}

fn fail<T>(message: String) -> Result<T, Failure> {
    Err(Failure::new(message))
}

fn restore_backups(args: &RestoreArgs) -> Result<Summary, Failure> {
    let node = NodeArgs { name: args.name.clone(), ..NodeArgs::default() };
    let settings = config::load(&args.config, &node).map_err(|error| Failure {
        message: format!("{:#}", anyhow::Error::from(error)),
        code: exit::PERMANENT,
    })?;
    check_user(&settings.node.data)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.or_else(|error| fail(format!("cannot start the async runtime: {error}")))?;
    let prefix = settings.backup.as_ref().map(BackupConfig::prefix);
    let mut sources = Sources::open(&args.backups, prefix, &runtime)?;
    let format = format_options(args, &settings, sources.header())?;
    let backups: Vec<PathBuf> = sources.backups.iter().map(|source| source.path.clone()).collect();
    let mut survey = survey(&mut sources)?;
    check_empty_cells(args, sources.missing_cells())?;
    let survivors = runtime.block_on(check_survivors(args, &settings, &sources));
    // A name lookup that has timed out may still be running.
    runtime.shutdown_background();
    let survivors = survivors?;
    let epochs = survivors.add_epochs(sources.epochs.clone());
    check_omitted(args, &mut sources, &mut survey.choices)?;
    check_siblings(args, &sources, &survey.choices)?;
    if args.json && (args.grace.is_none() || args.epoch_args.epoch().is_none()) {
        print(&json!({ "backup": survey.json() }).to_string());
    }
    if let Some(Grace::Millis(ms)) = args.grace
        && !args.drill
    {
        warn_if_too_short(ms, &survey.leases, &survey.delays);
    }
    let advice = survey.describe();
    let epoch = choose_epoch(args, &epochs, &backups, &advice)?;
    let Some(grace) = args.grace.map(|grace| survey.choices.get(grace)) else {
        return Err(Failure::usage(format!("nothing was changed: restore needs --grace.\n{advice}")));
    };
    let (mut states, cells) = initial_states(&mut sources, &survey, epoch, &grace)?;
    // A claim by a refused command would make its retry look like a repeat of an earlier restore.
    check_target(&settings.node.data, &format, &mut states).or_else(|error| fail(error.to_string()))?;
    claim_epoch(args, &sources, &epochs, epoch)?;
    let outcome =
        restore(&settings.node.data, &format, &mut states).or_else(|error| fail(error.to_string()))?;
    if let Some(formatted) = outcome.formatted {
        print_stderr(&formatted.to_string());
        formatted.warning.iter().for_each(|warning| print_stderr(warning));
    }
    let is_reused = |address: &String| settings.node.nodes.iter().any(|node| node.client == *address);
    let unreachable = survivors.unreachable().filter(|address| !is_reused(address)).cloned().collect();
    Ok(Summary {
        unreachable,
        format,
        data: settings.node.data,
        backups,
        cells,
        epoch,
        grace,
        survey,
        has_policy: states.iter().any(|state| state.table.policy().is_some()),
        was_already_restored: outcome.was_already_restored,
    })
}

/// Keeps root from filling another user's directory with files that only root can read.
fn check_user(data: &Path) -> Result<(), Failure> {
    match super::owner_locked_out(data) {
        Some(owner) => fail(format!(
            "nothing was changed: {} belongs to uid {owner}, who could not read files that root writes; \
             run this command as the user of `lockstep serve`",
            data.display()
        )),
        None => Ok(()),
    }
}

/// Builds the initial state of every cell, and describes what was restored.
fn initial_states(
    sources: &mut Sources,
    survey: &Survey,
    epoch: Epoch,
    grace: &Durations,
) -> Result<(Vec<InitialState>, RestoredCells), Failure> {
    let mut states = Vec::new();
    let mut cells = BTreeMap::new();
    for cell in (0..sources.header().cells()).map(CellId) {
        let (id, table, before) = match sources.newest(cell) {
            Some((source, id)) => {
                let old = load_table(source, cell, id)?;
                let stats =
                    SavedCell { epoch: old.epoch(), sessions: old.sessions_len(), holds: old.holds_len() };
                (id, old.restored(epoch, grace), Some(stats))
            }
            None => {
                let id = SnapshotId { index: LogIndex(1), term: Term(1) };
                (id, Table::restored_without_backup(Limits::default(), epoch, grace), None)
            }
        };
        let table = table.or_else(|error| fail(format!("cell {cell}: {error}")))?;
        states.push(InitialState { cell, id, table });
        cells.insert(cell, (id, before));
    }
    // A cell with an older policy, or without a backup, must not become more permissive than the others.
    states.iter_mut().for_each(|state| state.table.inherit_policy(&survey.common));
    states.iter_mut().for_each(|state| state.table.inherit_longest_leases(survey.common.longest_leases()));
    states.iter_mut().for_each(|state| survey.routes.write(state.cell, &mut state.table));
    let term = common_term(&states);
    states.iter_mut().for_each(|state| state.id.term = term);
    Ok((states, cells))
}

/// Derives every cell's first term from the state of all cells.
///
/// Members compare that term before they bootstrap. If nodes were restored differently, no cell starts, so
/// the cells that happen to match cannot spend the epoch before a backup records it. Any term is valid in a
/// new log.
fn common_term(states: &[InitialState]) -> Term {
    let mut hasher = Sha256::new();
    for InitialState { id, table, .. } in states {
        for word in [id.index.0, id.term.0, table.digest()] {
            hasher.update(word.to_le_bytes());
        }
    }
    let hash = hasher.finalize();
    Term(1 + u64::from(u16::from_le_bytes([hash[0], hash[1]])))
}

/// Combines the node's settings with the backup's. The node must be one of the configured members.
fn format_options(
    args: &RestoreArgs,
    settings: &ServeConfig,
    header: &BackupHeader,
) -> Result<FormatOptions, Failure> {
    let LocalNode { name, own, cells, sizing: configured } = &settings.local;
    if own.node == NodeId(0) {
        return fail(format!(
            "{name:?} is not in `cluster.members` of {}; pass this node's --name, \
             list it there on all nodes, or add the node after the restore",
            args.config.display()
        ));
    }
    if *cells != header.cells() {
        print_stderr(&format!(
            "warning: the backup has {0} cells; set `cluster.cells = {0}` before you add or replace a node",
            header.cells()
        ));
    }
    let sizing = Sizing {
        shards: args.shards.or(configured.shards),
        segment_bytes: args.segment_mib.map(|mib| mib << 20).or(configured.segment_bytes),
        cpus: settings.node.shard_cpus.clone(),
    };
    Ok(FormatOptions {
        cluster: if args.drill { header.cluster.for_drill() } else { header.cluster },
        node: settings.node.node,
        cells: header.cells(),
        hosted: CellSet::all(header.cells()),
        sizing,
    })
}

/// Requires the operator to name the cells that start empty, because a forgotten backup would go unnoticed.
fn check_empty_cells(args: &RestoreArgs, missing: CellSet) -> Result<(), Failure> {
    match args.empty_cells.unwrap_or_default() {
        _ if args.grace == Some(Grace::Observed) && !missing.is_empty() => fail(format!(
            "nothing was changed: --grace observed needs a backup of every cell, \
             and none contains cells {missing}. Add one that does, or use --grace safe"
        )),
        named if named == missing => Ok(()),
        _ if missing.is_empty() => {
            fail("nothing was changed: the backups contain every cell; remove --empty-cells".to_owned())
        }
        _ => fail(format!(
            "nothing was changed: no backup contains cells {missing}. Add a backup that does, \
             even an old one, or pass --empty-cells {missing}"
        )),
    }
}

/// Looks for running nodes, starting from those in the backups and the configuration, and refuses if one may
/// be serving.
async fn check_survivors(
    args: &RestoreArgs,
    settings: &ServeConfig,
    sources: &Sources,
) -> Result<Survivors, Failure> {
    if args.drill {
        print_stderr(
            "warning: a drill grants the same locks with higher fences. \
             Use addresses that no real client lists, or other certificates. --grace 0s is then enough",
        );
        return Ok(Survivors::default());
    }
    let credentials = match &settings.tls {
        Some(tls) if args.credentials.tls.is_none() => Credentials::with_tls(tls.to_client())?,
        Some(_) | None => args.credentials.clone(),
    };
    let saved = sources.backups.iter().flat_map(|source| source.file.nodes());
    let others = settings.node.nodes.iter().filter(|node| node.node != settings.node.node);
    let addresses = saved.chain(others.map(|node| &node.client)).cloned().collect();
    let survivors = Survivors::find(addresses, sources.header(), &credentials).await?;
    match survivors.running() {
        Some(nodes) if args.ignore_running_nodes => {
            print_stderr(&format!(
                "warning: these nodes grant the same locks, and halt only if they reach the restored \
                 cluster after it has started:\n{nodes}"
            ));
        }
        Some(nodes) => {
            return fail(format!(
                "nothing was changed: these nodes may grant the same locks as the restored cluster:\n\
                 {nodes}\n\
                 If the cluster must be restored, stop them all and move their data directories elsewhere. \
                 For a rehearsal, leave them running and pass --drill"
            ));
        }
        None => {}
    }
    Ok(survivors)
}

impl RestoreArgs {
    /// Builds the command that every node must run.
    fn command_line(&self, epoch: Epoch, backups: &[PathBuf]) -> String {
        let mut line = format!("lockstep restore --config {}", quote(&self.config));
        if self.name.is_some() {
            line += " --name NAME";
        }
        let grace = self.grace.unwrap_or(Grace::Safe);
        line += &format!(" {} --grace {grace}", epoch_option(epoch.0));
        line.extend(self.empty_cells.map(|cells| format!(" --empty-cells {cells}")));
        if self.drill {
            line += " --drill";
        }
        if self.ignore_running_nodes {
            line += " --ignore-running-nodes";
        }
        line.extend(backups.iter().map(|backup| format!(" {}", quote(backup))));
        line
    }
}

/// Quotes a path for a shell, if necessary.
fn quote(path: &Path) -> String {
    let text = path.display().to_string();
    if text.chars().all(|it| it.is_ascii_alphanumeric() || "/.:_-".contains(it)) {
        text
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}

/// What the restored cells have in common.
struct Survey {
    routes: RestoredRoutes,
    /// An empty table with the highest policy version and the longest leases.
    common: Table,
    choices: Choices,
    policies: PolicyVersions,
    leases: SavedLeases,
    delays: SavedDelays,
    /// The Unix time of the oldest restored state in milliseconds, or 0 if it is unknown.
    saved_ms: u64,
    has_all_cells: bool,
    saved_in_grace_period: BTreeSet<PathBuf>,
}

/// Reads every backup of each cell's latest epoch. After a rollback, they are from different histories, and
/// the one with the highest term may lack the longest lease or the latest policy.
fn survey(sources: &mut Sources) -> Result<Survey, Failure> {
    let mut survey = Survey {
        routes: RestoredRoutes::default(),
        common: unknown_table(),
        choices: Choices::default(),
        policies: PolicyVersions::default(),
        leases: SavedLeases::default(),
        delays: SavedDelays::default(),
        saved_ms: u64::MAX,
        saved_in_grace_period: BTreeSet::new(),
        has_all_cells: sources.missing_cells().is_empty(),
    };
    for cell in (0..sources.header().cells()).map(CellId) {
        let Some((source, id)) = sources.newest(cell) else {
            survey.add(&unknown_table());
            continue;
        };
        let newest = load_table(source, cell, id)?;
        let path = source.path.clone();
        survey.routes.add(&newest);
        survey.add_from(&path, &newest);
        survey.saved_ms = survey.saved_ms.min(newest.wall_ms());
        for (source, id) in sources.snapshots_of(cell) {
            if source.path != path && source.file.header().epoch() == newest.epoch() {
                let older = load_table(source, cell, id)?;
                survey.add_from(&source.path, &older);
            }
        }
    }
    Ok(survey)
}

impl Survey {
    fn add(&mut self, table: &Table) {
        self.common.inherit_policy(table);
        self.common.inherit_longest_leases(table.longest_leases());
        self.choices.add(table);
        self.leases.add(table);
        self.delays.add(table);
    }

    fn add_from(&mut self, backup: &Path, table: &Table) {
        self.add(table);
        self.policies.add(backup, table);
        if table.in_grace_period() {
            self.saved_in_grace_period.insert(backup.to_owned());
        }
    }

    fn describe(&self) -> String {
        let choices = self.choices.describe(self.has_all_cells);
        format!(
            "\n{}{}\n{choices}{}",
            describe_age(self.saved_ms),
            self.describe_holds(),
            self.policies.describe()
        )
    }

    fn describe_holds(&self) -> String {
        let mut text = self.leases.describe() + &self.delays.describe();
        for backup in &self.saved_in_grace_period {
            text += &format!(
                "{} was saved in the grace period of a restore, which can lengthen the wait. \
                Holders from before that restore may still be running, and only an \
                earlier epoch's backup lists them.\n",
                backup.display()
            );
        }
        text
    }

    fn json(&self) -> serde_json::Value {
        json!({
            "saved_at": (self.saved_ms > 0).then(|| rfc3339(self.saved_ms)),
            "in_grace_period": !self.saved_in_grace_period.is_empty(),
            "leases": self.leases.json(),
            "delays": self.delays.json(),
            "safe_grace": periods_json(&self.choices.get(Grace::Safe)),
            "safe_grace_lengthened_by": Vec::from_iter(self.policies.lengthening_backups().into_iter().map(Path::to_string_lossy)),
            "observed_grace": self.has_all_cells.then(|| periods_json(&self.choices.get(Grace::Observed))),
        })
    }
}

/// Stands in for a missing or damaged backup. It has no policy, so it permits any lease.
fn unknown_table() -> Table {
    Table::new(Epoch(0), Limits::default())
}

/// Refuses a computed grace period if a file that a directory did not select needs longer.
fn check_siblings(args: &RestoreArgs, sources: &Sources, choices: &Choices) -> Result<(), Failure> {
    let grace = args.grace.unwrap_or(Grace::Safe);
    if matches!(grace, Grace::Millis(_)) {
        return Ok(());
    }
    for path in &sources.siblings {
        let mut needed = choices.clone();
        if add_backup(&mut needed, path.clone()).is_ok() && needed.get(grace) != choices.get(grace) {
            return Err(Failure::usage(format!(
                "nothing was changed: {} seems older, but may have holders that outlast a grace period of \
                 {}. Name the files instead of their directory. If any node was rolled back, \
                 include the file of every node",
                path.display(),
                describe_periods(&choices.get(grace))
            )));
        }
    }
    Ok(())
}

/// Names the newer backups that are left out, and extends `choices` to cover their holders.
///
/// It refuses instead of changing the chosen periods, because the other nodes may not see those backups.
fn check_omitted(args: &RestoreArgs, sources: &mut Sources, choices: &mut Choices) -> Result<(), Failure> {
    let grace = args.grace.unwrap_or(Grace::Safe);
    let restored = choices.get(grace);
    for path in sources.omitted() {
        print_stderr(&format!("warning: {} is newer, and is not being restored", path.display()));
        if add_backup(choices, path).is_err() {
            choices.add(&unknown_table());
        }
    }
    let needed = choices.get(grace);
    if needed != restored {
        let alternative = if grace == Grace::Safe {
            ", or review --grace observed by running it without --epoch"
        } else {
            ""
        };
        return Err(Failure::usage(format!(
            "nothing was changed: newer state may have holders that outlast a grace period of {}. If \
             `lockstep snapshot verify` accepts the newer backup, add it to this command. \
             Otherwise pass --grace {} on every node{alternative}",
            describe_periods(&restored),
            Grace::Millis(needed.longest_ms())
        )));
    }
    Ok(())
}

fn add_backup(choices: &mut Choices, path: PathBuf) -> Result<(), Failure> {
    let mut source = Source { file: open_backup(&path)?, path };
    for (cell, id) in Vec::from_iter(source.file.snapshots()) {
        choices.add(&load_table(&mut source, cell, id)?);
    }
    Ok(())
}

fn load_table(source: &mut Source, cell: CellId, id: SnapshotId) -> Result<Table, Failure> {
    match load(&mut source.file, cell, id.index) {
        Ok((_, table)) => Ok(table),
        Err(error) => {
            let cause = error.backup_message(&source.path);
            Err(Failure {
                message: format!("{cause}; nothing was changed; use another backup"),
                code: error.exit_code(),
            })
        }
    }
}

impl Summary {
    fn first_token(&self, id: SnapshotId) -> u64 {
        self.epoch.with_index(id.index.next())
    }

    fn describe(&self, args: &RestoreArgs) -> String {
        let Summary { format, cells, epoch, .. } = self;
        let verb = if self.was_already_restored { "was already restored to" } else { "restored to" };
        let cell = |(cell, (id, before)): (&CellId, &(SnapshotId, Option<SavedCell>))| match before {
            Some(SavedCell { epoch, sessions, holds }) => format!(
                "  cell {cell}: restored at index {} of epoch {epoch}; discarded {} and {}\n",
                id.index,
                pluralize(*sessions as u64, "session"),
                pluralize(*holds as u64, "hold"),
            ),
            None => format!("  cell {cell}: not in any backup; starts empty\n"),
        };
        let policy = if self.has_policy {
            "the backup's policy returns, with any tokens that were revoked since; apply the current policy"
        } else {
            "the backup has no policy; apply the current one if access must be restricted"
        };
        let unreachable = match self.unreachable.join(", ") {
            nodes if nodes.is_empty() => nodes,
            nodes => format!(
                "  old nodes: no answer from {nodes}; make sure that they never run with their old data\n"
            ),
        };
        format!(
            "node {} of cluster {} {verb} {} with epoch {epoch}\n\
             {}  grace period: once a cell has a leader, requests are queued for {} (safe: {})\n  \
             policy: {policy}\n{unreachable}{}{}\
             next: run this on every other node; then start all nodes that are not already waiting\n  {}",
            format.node,
            format.cluster,
            self.data.display(),
            cells.iter().map(cell).collect::<String>(),
            describe_periods(&self.grace),
            describe_periods(&self.survey.choices.get(Grace::Safe)),
            self.survey.describe_holds(),
            self.survey.policies.describe(),
            args.command_line(*epoch, &self.backups),
        )
    }

    fn json(&self) -> serde_json::Value {
        let cell = |(cell, (id, before)): (&CellId, &(SnapshotId, Option<SavedCell>))| {
            json!({
                "cell": cell.0,
                "backup": before.is_some(),
                "index": id.index.to_string(),
                "previous_epoch": before.as_ref().map(|before| before.epoch.0),
                "first_token": self.first_token(*id).to_string(),
                "discarded_sessions": before.as_ref().map_or(0, |before| before.sessions),
                "discarded_holds": before.as_ref().map_or(0, |before| before.holds),
            })
        };
        json!({
            "node": self.format.node.0,
            "cluster": self.format.cluster.to_string(),
            "backups": self.backups.iter().map(|path| path.display().to_string()).collect::<Vec<_>>(),
            "has_policy": self.has_policy,
            "epoch": self.epoch.0,
            "grace": periods_json(&self.grace),
            "backup": self.survey.json(),
            "unreachable_nodes": self.unreachable,
            "already_restored": self.was_already_restored,
            "cells": self.cells.iter().map(cell).collect::<Vec<_>>(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn printed_paths_are_safe_in_a_shell() {
        assert_eq!(quote(Path::new("s3://b/epoch-1/a.backup")), "s3://b/epoch-1/a.backup");
        assert_eq!(quote(Path::new("/b/it's $(old)")), r"'/b/it'\''s $(old)'");
    }

    #[test]
    fn grace_is_a_choice_or_a_duration() {
        assert_eq!(
            ["safe", "observed", "0s", "1h2m"].map(parse_grace),
            [Grace::Safe, Grace::Observed, Grace::Millis(0), Grace::Millis(3_720_000)].map(Ok)
        );
        assert!(["", "60", "-1s", "50d"].map(parse_grace).iter().all(Result::is_err));
    }
}
