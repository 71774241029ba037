//! What `lockstep restore` tells the operator before and after it acts.

use lockstep_core::table::Durations;
use lockstep_inspect::text::{format_cells, pluralize};
use lockstep_node::old_data;
use lockstep_wire::{CellId, Epoch, SnapshotId};
use serde_json::{Value, json};

use super::epoch::describe_epoch;
use super::grace::{describe_age, describe_periods, periods_json};
use super::plan::{Plan, PlannedSource};
use super::state::{RestoredCells, SavedCell};
use super::{Restore, RestoreArgs};

const APPLY_POLICY: &str = "If you use a policy, apply the current one with `lockstep policy apply FILE`";
const SAVE_BACKUP: &str =
    "Then save a new backup with `lockstep snapshot save`, because earlier ones may have an outdated policy";
const CHECK: &str =
    "`lockstep status` shows the wait that is left, and `lockstep health` passes when it is over";

pub(super) fn describe_plan(restore: &Restore<'_>, plan: &Plan) -> String {
    let mut text = format!(
        "plan for restoring cluster {}\n\nSources:\n{}Members:\n  {}\n",
        restore.cluster.id,
        describe_sources(plan),
        plan.members.descriptions.join("\n  ")
    );
    if let Some(path) = restore.local.destination(plan.epoch) {
        text += &format!("  This host's old data moves to {}.\n", path.display());
    }
    for path in &plan.unused_directories {
        text += &format!(
            "Not used: {}. If it has a survivor's data, save it with `lockstep snapshot save --data`, \
             and add that file.\n",
            path.display()
        );
    }
    if let Some(address) = &plan.reused_address {
        text += &format!(
            "Warning: the real cluster has used {address}, so its clients may accept this drill's locks. \
             To recover from a real loss, omit --drill.\n"
        );
    }
    if !plan.unreachable.is_empty() {
        text += &format!(
            "Old nodes: no answer from {}; before you go on, make sure that they never run with their old \
             data.\n",
            plan.unreachable.join(", ")
        );
    }
    text += &describe_epoch(plan.epoch, &plan.epochs, &plan.members.states);
    text += if restore.args.drill {
        "Clients: a drill grants the same locks with higher fences. Use addresses that no real client \
         lists, or other certificates. Any grace period is then enough, even 0s.\n"
    } else {
        "Clients: the policy of the sources returns. If you have revoked access since they were saved, \
         keep clients out until you have applied the current policy.\n"
    };
    text + "\n" + &plan.survey.describe()
}

fn describe_sources(plan: &Plan) -> String {
    let mut text = String::new();
    for PlannedSource { path, cells, counts_for_policy, has_started, time_ms } in &plan.sources {
        let role = if !cells.is_empty() {
            &format_cells(cells)
        } else if *counts_for_policy {
            "the grace period and the policy"
        } else {
            "the grace period"
        };
        let origin = if *has_started { &describe_age(*time_ms) } else { "from a restore that never started" };
        text += &format!("  {}: used for {role}, {origin}\n", path.display());
    }
    if !plan.empty_cells.is_empty() {
        text += &format!("  Cells {} are in no source, and start empty.\n", plan.empty_cells);
    }
    text
}

pub(super) fn plan_json(restore: &Restore<'_>, plan: &Plan) -> Value {
    json!({
        "cluster": restore.cluster.id.to_string(),
        "members": restore.cluster.endpoints,
        "backups": Vec::from_iter(restore.sources.backups.iter().map(|it| it.path.to_string_lossy())),
        "epoch": plan.epoch.0,
        "backup": plan.survey.json(),
        "unreachable_nodes": plan.unreachable,
    })
}

/// Reports a restore whose cluster has started, so that its initial state can no longer be compared.
pub(super) fn describe_finished(args: &RestoreArgs, epoch: Epoch) -> String {
    if args.json {
        return json!({ "epoch": epoch.0, "already_restored": true, "started": true }).to_string();
    }
    let save = if args.drill { String::new() } else { format!("{SAVE_BACKUP}.\n") };
    format!(
        "nothing was changed: a restore with epoch {epoch} has finished, and all its members are running. It \
         may have had other sources or another grace period than this command.\n{APPLY_POLICY}.\n{save}\
         {CHECK}.\nIf you need a new restore, follow \"Several survivors\" in docs/ops/restore.md."
    )
}

/// A restore that every member holds.
pub(super) struct Outcome {
    pub(super) cells: RestoredCells,
    pub(super) periods: Durations,
    pub(super) has_policy: bool,
    pub(super) was_already_restored: bool,
    /// Whether every cell was seen with a leader.
    pub(super) has_started: bool,
}

impl Outcome {
    pub(super) fn describe(&self, restore: &Restore<'_>, plan: &Plan) -> String {
        let Restore { cluster, local, settings, .. } = restore;
        let saved = self.cells.values().flat_map(|(_, saved)| saved);
        let mut text = format!(
            "{} {} {} with epoch {}; discarded {} and {}\n\
             Counting from {}, locks are granted again after {}.\nNext:\n",
            if cluster.id.is_drill() { "drill cluster" } else { "cluster" },
            cluster.id,
            if self.was_already_restored { "was already restored" } else { "restored" },
            plan.epoch,
            pluralize(saved.clone().map(|cell| cell.sessions as u64).sum::<u64>(), "session"),
            pluralize(saved.map(|cell| cell.holds as u64).sum::<u64>(), "hold"),
            if self.has_started { "now" } else { "the start of the cluster" },
            describe_periods(&self.periods),
        );
        if local.member.is_some() {
            text += "  * Start the node on this host. The cluster starts when all members are running.\n";
        }
        let policy = if self.has_policy { "the sources' policy, which may be outdated" } else { "no policy" };
        text += &format!("  * {APPLY_POLICY}. The cluster has {policy}.\n");
        if !restore.args.drill {
            text += &format!("  * {SAVE_BACKUP}.\n");
        }
        text += &format!("  * {CHECK}.\n");
        if settings.local.cells != cluster.cells {
            text +=
                &format!("  * Set `cluster.cells = {}` before you add or replace a node.\n", cluster.cells);
        }
        if let Some(epoch) = local.moved_for {
            let path = old_data::path(&settings.node.data, epoch);
            text +=
                &format!("  * Once the restored cluster has saved a backup, delete {}.\n", path.display());
        }
        text
    }

    pub(super) fn json(&self, restore: &Restore<'_>, plan: &Plan) -> Value {
        let cell = |(cell, (id, before)): (&CellId, &(SnapshotId, Option<SavedCell>))| {
            json!({
                "cell": cell.0,
                "backup": before.is_some(),
                "index": id.index.to_string(),
                "previous_epoch": before.as_ref().map(|before| before.epoch.0),
                "first_token": plan.epoch.with_index(id.index.next()).to_string(),
                "discarded_sessions": before.as_ref().map_or(0, |before| before.sessions),
                "discarded_holds": before.as_ref().map_or(0, |before| before.holds),
            })
        };
        let mut json = plan_json(restore, plan);
        json["has_policy"] = json!(self.has_policy);
        json["grace"] = periods_json(&self.periods);
        json["already_restored"] = json!(self.was_already_restored);
        json["started"] = json!(self.has_started);
        json["cells"] = self.cells.iter().map(cell).collect();
        json
    }
}
