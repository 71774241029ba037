//! Decides what a restore will do. [`super::report`] prints the result, and [`super::prompt`] asks about it.

use std::path::PathBuf;

use lockstep_core::provision::restore::unfinished_epoch;
use lockstep_wire::{CellId, CellSet, Epoch};

use super::epoch::choose_epoch;
use super::grace::Grace;
use super::members::Members;
use super::source::{EpochRecord, Sources};
use super::state::Survey;
use super::survivors::Survivors;
use super::{Restore, RestoreArgs, fail};
use crate::command::failure::Failure;

/// Everything about a restore except its grace period.
pub(super) struct Plan {
    pub(super) survey: Survey,
    pub(super) members: Members,
    pub(super) epoch: Epoch,
    pub(super) epochs: EpochRecord,
    pub(super) sources: Vec<PlannedSource>,
    /// The cells that are in no source.
    pub(super) empty_cells: CellSet,
    /// Directories on this host that are no source, but may have a survivor's data.
    pub(super) unused_directories: Vec<PathBuf>,
    /// An address of a drill that the real cluster has used.
    pub(super) reused_address: Option<String>,
    /// The addresses of old nodes that did not answer, and that the restored cluster does not use.
    pub(super) unreachable: Vec<String>,
}

/// What a restore takes from one backup or directory.
pub(super) struct PlannedSource {
    pub(super) path: PathBuf,
    /// The cells that are restored from it.
    pub(super) cells: Vec<CellId>,
    /// Whether its epoch is the one whose policy is restored.
    pub(super) counts_for_policy: bool,
    /// False for the state of an abandoned restore.
    pub(super) has_started: bool,
    /// The Unix time of its newest state in milliseconds.
    pub(super) time_ms: u64,
}

impl Plan {
    /// Fails if the arguments do not fit the sources, or name an epoch that may have been used.
    pub(super) fn new(
        restore: &mut Restore<'_>,
        survey: Survey,
        members: Members,
        survivors: &Survivors,
    ) -> Result<Plan, Failure> {
        let Restore { args, cluster, local, sources, .. } = restore;
        let empty_cells = sources.missing_cells();
        check_empty_cells(args, args.grace, empty_cells)?;
        let mut epochs = survivors.add_epochs(sources.epochs.clone());
        if let Some(epoch) = unfinished_epoch(&members.states).max(local.moved_for) {
            epochs.add_claimed(epoch, "in a member's data directory".to_owned());
        }
        let epoch = choose_epoch(&args.epoch_args, &epochs, &members.states)?;
        let is_member = |address: &&String| cluster.endpoints.contains(address);
        let reused_address = sources.nodes().find(is_member).filter(|_| args.drill).cloned();
        Ok(Plan {
            sources: plan_sources(&survey, sources),
            survey,
            members,
            epoch,
            epochs,
            empty_cells,
            unused_directories: local.unused_directories.clone(),
            reused_address,
            unreachable: survivors.unreachable().filter(|address| !is_member(address)).cloned().collect(),
        })
    }

    /// Checks a grace period that the operator has chosen since the plan was made.
    pub(super) fn check_grace(&self, args: &RestoreArgs, grace: Grace) -> Result<(), Failure> {
        check_empty_cells(args, Some(grace), self.empty_cells)
    }
}

fn plan_sources(survey: &Survey, sources: &mut Sources) -> Vec<PlannedSource> {
    let mut planned = Vec::new();
    for (path, surveyed) in &survey.sources {
        let mut cells = Vec::from_iter((0..sources.header().cells()).map(CellId));
        cells.retain(|cell| sources.newest(*cell).is_some_and(|(source, _)| source.path == *path));
        planned.push(PlannedSource {
            path: path.clone(),
            cells,
            counts_for_policy: surveyed.rank == survey.policy_rank,
            has_started: surveyed.rank.has_started,
            time_ms: surveyed.time_ms,
        });
    }
    planned
}

/// Requires the operator to name the cells that start empty, because a forgotten backup would go unnoticed.
fn check_empty_cells(args: &RestoreArgs, grace: Option<Grace>, missing: CellSet) -> Result<(), Failure> {
    match args.empty_cells.unwrap_or_default() {
        _ if grace == Some(Grace::Observed) && !missing.is_empty() => fail(format!(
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
