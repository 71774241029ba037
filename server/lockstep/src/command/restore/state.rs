//! Computes the restored state from the backups. The same backups and choices always give the same state.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use lockstep_cli::print_stderr;
use lockstep_core::provision::delivery::InitialState;
use lockstep_core::table::{Durations, Limits, RestoredRoutes, Table};
use lockstep_inspect::timestamp::rfc3339;
use lockstep_wire::{CellId, Epoch, LogIndex, SnapshotId, Term};
use serde_json::json;
use sha2::{Digest, Sha256};

use super::fail;
use super::grace::{Choices, Grace, PolicyVersions, SavedDelays, SavedLeases, periods_json};
use super::source::{Source, Sources};
use crate::backup::contents::EpochRank;
use crate::command::failure::Failure;
use crate::command::snapshot::{load, open_backup};

/// A cell's state as recorded in the backup.
pub(super) struct SavedCell {
    pub(super) epoch: Epoch,
    pub(super) sessions: usize,
    pub(super) holds: usize,
}

/// Each cell's snapshot id, and its statistics if it was in a backup.
pub(super) type RestoredCells = BTreeMap<CellId, (SnapshotId, Option<SavedCell>)>;

/// Builds the initial state of every cell, and describes what was restored.
pub(super) fn initial_states(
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
    states.iter_mut().for_each(|state| state.table.replace_policy(&survey.common));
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

/// What the restored cells have in common.
pub(super) struct Survey {
    routes: RestoredRoutes,
    /// An empty table with the longest leases of all sources, and the latest policy of `policy_rank`.
    common: Table,
    /// The highest rank of any source. A policy of a lower rank is outdated, even if its version is higher.
    pub(super) policy_rank: EpochRank,
    pub(super) choices: Choices,
    policies: PolicyVersions,
    pub(super) leases: SavedLeases,
    pub(super) delays: SavedDelays,
    /// The Unix time of the oldest restored state in milliseconds, or 0 if it is unknown.
    saved_ms: u64,
    pub(super) sources: BTreeMap<PathBuf, SurveyedSource>,
    has_all_cells: bool,
    saved_in_grace_period: BTreeSet<PathBuf>,
}

/// The newest state in one source.
#[derive(Clone, Copy, Default)]
pub(super) struct SurveyedSource {
    /// Unix time in milliseconds.
    pub(super) time_ms: u64,
    pub(super) rank: EpochRank,
}

/// Reads every source. After a rollback, or a restore that omitted a survivor, they are from different
/// histories, and the newest may lack the longest lease. The cluster has also run in `outlived_epoch`.
pub(super) fn survey(sources: &mut Sources, outlived_epoch: Option<Epoch>) -> Result<Survey, Failure> {
    let mut survey = Survey {
        routes: RestoredRoutes::default(),
        common: unknown_table(),
        policy_rank: EpochRank::default(),
        choices: Choices::default(),
        policies: PolicyVersions::default(),
        leases: SavedLeases::default(),
        delays: SavedDelays::default(),
        saved_ms: u64::MAX,
        sources: BTreeMap::new(),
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
        survey.add_from(&path, EpochRank::of_cell(source.file.header(), cell), &newest);
        survey.saved_ms = survey.saved_ms.min(newest.wall_ms());
        for (source, id) in sources.snapshots_of(cell) {
            if source.path != path {
                let older = load_table(source, cell, id)?;
                survey.add_from(&source.path, EpochRank::of_cell(source.file.header(), cell), &older);
            }
        }
    }
    for path in &sources.siblings {
        if read_backup(path, |rank, table| survey.add_from(path, rank, table)).is_err() {
            print_stderr(&format!("warning: skipped {}: it is damaged or unreadable", path.display()));
        }
    }
    // The computed grace periods also cover the holders of state that is left out.
    for path in sources.omitted() {
        print_stderr(&format!(
            "warning: {} is newer, and is not being restored, which can lengthen the wait. \
             If `lockstep snapshot verify` accepts it, add it to this command",
            path.display()
        ));
        if read_backup(&path, |_, table| survey.choices.add(table)).is_err() {
            survey.choices.add(&unknown_table());
        }
    }
    if let Some(epoch) = outlived_epoch.filter(|epoch| *epoch > survey.policy_rank.epoch) {
        print_stderr(&format!(
            "warning: no source is from epoch {epoch}, whose policy may have permitted any lease, so --grace safe \
             covers the longest. If you have a backup or a survivor of that epoch, add it to this command"
        ));
        survey.choices.add(&unknown_table());
    }
    Ok(survey)
}

impl Survey {
    fn add(&mut self, table: &Table) {
        self.common.inherit_longest_leases(table.longest_leases());
        self.choices.add(table);
        self.leases.add(table);
        self.delays.add(table);
    }

    fn add_from(&mut self, backup: &Path, rank: EpochRank, table: &Table) {
        self.add(table);
        if rank > self.policy_rank {
            self.policy_rank = rank;
            self.common.replace_policy(table);
        } else if rank == self.policy_rank {
            self.common.inherit_policy(table);
        }
        self.policies.add(backup, rank, table);
        let source = self.sources.entry(backup.to_owned()).or_default();
        source.time_ms = source.time_ms.max(table.wall_ms());
        source.rank = source.rank.max(rank);
        if table.in_grace_period() {
            self.saved_in_grace_period.insert(backup.to_owned());
        }
    }

    pub(super) fn describe(&self) -> String {
        let choices = self.choices.describe(self.has_all_cells);
        format!("{}\n{choices}{}", self.describe_holds(), self.policies.describe())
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

    pub(super) fn json(&self) -> serde_json::Value {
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

/// Passes each table of a backup that is not being restored to `visit`.
fn read_backup(path: &Path, mut visit: impl FnMut(EpochRank, &Table)) -> Result<(), Failure> {
    let mut source = Source { file: open_backup(path)?, path: path.to_owned() };
    for (cell, id) in Vec::from_iter(source.file.snapshots()) {
        visit(EpochRank::of_cell(source.file.header(), cell), &load_table(&mut source, cell, id)?);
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
