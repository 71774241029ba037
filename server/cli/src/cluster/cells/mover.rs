//! `lockstep cells move`: moves cells to a new group of nodes.
//!
//! The command keeps no state. Before each step it reads the cell's committed members and plans again, so a
//! rerun resumes. Every target is a learner of every cell, and has caught up, before the first one is
//! promoted.

use std::time::{Duration, Instant};

use clap::Args;
use lockstep_client::Error;
use lockstep_client::admin::MemberDetailInfo;
use lockstep_core::planner::Leaving;
use lockstep_inspect::cluster::{Cluster, select_cells};
use lockstep_inspect::text::{group_by_message, pluralize};
use lockstep_wire::{CellSet, NodeId};
use serde_json::json;

use super::format_nodes;
use super::validate::{validate, validate_voter_count};
use crate::cluster::members::disposal::{Disposal, Subject};
use crate::cluster::members::plan::{self, Plan};
use crate::cluster::members::survey::Survey;
use crate::cluster::members::target::{AddressCheck, Target, assign_ids, format_empty};
use crate::cluster::members::validate::check_skipped_ids;
use crate::cluster::members::view::{CellView, query_settled};
use crate::cluster::members::{Failure, describe_cells};
use crate::connection::parse_endpoint;
use crate::output::{print, print_stderr};

/// Move cells to a new group of nodes, without interrupting their sessions.
///
/// Each target must be running with an empty data directory. The targets are added as learners. Each is then
/// promoted, and one old voter is permanently removed. The first target replaces the voter with the lowest
/// id, and so on. Moves of different cells can run at the same time.
///
/// If interrupted, rerun the command to resume. If a target has died, list an empty node in its place.
#[derive(Args, Debug)]
pub(super) struct MoveArgs {
    /// The cells to move, such as `3` or `0,4-7`.
    cells: CellSet,
    /// Comma-separated client addresses of the targets, which become the only members of these cells.
    #[arg(
        long,
        required = true,
        value_name = "HOST:PORT,...",
        value_delimiter = ',',
        value_parser = parse_endpoint
    )]
    to: Vec<String>,
    /// Allow fewer targets than a cell has voters. The cell then tolerates fewer failures.
    #[arg(long)]
    allow_fewer_voters: bool,
    /// Check the move and print its steps, without changing anything.
    #[arg(long)]
    dry_run: bool,
    /// Undo an interrupted move by removing its targets. Possible only before the first promotion.
    #[arg(long, conflicts_with = "dry_run")]
    abort: bool,
    /// Maximum time to wait for the targets to start and catch up.
    #[arg(long, default_value = "10m", value_parser = humantime::parse_duration, value_name = "DURATION")]
    wait: Duration,
    #[command(flatten)]
    address_check: AddressCheck,
}

/// A move that has passed all checks.
struct Move {
    /// The moved cells, as they were at the start.
    cells: Vec<CellView>,
    targets: Vec<Target>,
}

pub(super) async fn run(cluster: &mut Cluster, options: &MoveArgs, is_json: bool) -> Result<u8, Error> {
    let MoveArgs { cells, to, .. } = options;
    if let Some((_, twice)) = to.iter().enumerate().find(|(index, target)| to[..*index].contains(target)) {
        let detail = format!("{twice} is listed twice in --to");
        return Err(Error::Invalid { operation: "moving cells".to_owned(), detail });
    }
    cluster.discover_unique(None).await?;
    select_cells(cluster.cells, cells.iter().last().map(|cell| cell.0))?;
    if options.abort {
        return Ok(abort(cluster, options, is_json).await);
    }
    let mut checked = match Move::check(cluster, options).await {
        Ok(checked) => checked,
        Err(failure) => return Ok(failure.report_unchanged()),
    };
    if options.dry_run {
        print(&checked.describe_plan(is_json));
        return Ok(0);
    }
    if let Err(failure) = checked.execute(cluster, Instant::now() + options.wait).await {
        let code = failure.report();
        let flag = if options.allow_fewer_voters { " --allow-fewer-voters" } else { "" };
        print_stderr(&format!(
            "move incomplete; to resume, run `lockstep cells move {cells} --to {}{flag}{}`. \
             If a target is lost, list an empty node in its place",
            to.join(","),
            options.address_check.as_option()
        ));
        return Ok(code);
    }
    let disposal = Disposal::check(cluster, checked.former_members()).await;
    print(&checked.describe_result(&disposal, is_json));
    Ok(0)
}

impl Move {
    async fn check(cluster: &Cluster, options: &MoveArgs) -> Result<Move, Failure> {
        let mut targets = Vec::new();
        let deadline = Instant::now() + cluster.timeout;
        for endpoint in &options.to {
            targets.push(Target::query(cluster, endpoint, deadline).await?);
        }
        let mut survey = Survey::take(cluster).await;
        for target in &targets {
            options.address_check.run(cluster, &survey, target).await?;
        }
        let mut cells = settle(cluster, &mut survey, options.cells).await?;
        for target in &targets {
            target.check_lineage(cluster, &survey).await?;
        }
        assign_ids(cluster, &mut targets, &cells, options.cells)?;
        Plan::hand_over(&targets, Leaving::Others).await_contact(cluster, &mut cells).await;
        validate(&survey, &cells, &targets)?;
        for target in &targets {
            target.check(cluster, &cells).await?;
        }
        // A member of only the moved cells is either a target or about to be removed.
        let staying = survey.views().filter(|view| !options.cells.contains(view.cell));
        let highest = targets.iter().map(|target| target.node).max().unwrap_or_default();
        check_skipped_ids(cluster, &survey, staying, &cells, highest).await?;
        if !options.allow_fewer_voters {
            validate_voter_count(&cells, &targets)?;
        }
        Ok(Move { cells, targets })
    }

    fn plan(&self) -> Plan<'_> {
        Plan::hand_over(&self.targets, Leaving::Others)
    }

    async fn execute(&mut self, cluster: &mut Cluster, deadline: Instant) -> Result<(), Failure> {
        format_empty(cluster, &mut self.targets, &self.cells, deadline).await?;
        // The endpoints may be stopped as soon as they have left the cells.
        cluster.endpoints.extend(self.targets.iter().map(|target| target.endpoint.clone()));
        self.plan().execute(cluster, &self.cells, deadline).await
    }

    fn moved(&self) -> CellSet {
        self.cells.iter().map(|view| view.cell).collect()
    }

    fn targets_json(&self) -> Vec<serde_json::Value> {
        let as_json = |target: &Target| json!({ "node": target.node.0, "client": target.client_address });
        self.targets.iter().map(as_json).collect()
    }

    fn describe_plan(&self, is_json: bool) -> String {
        let plans = self.cells.iter().map(|view| {
            let steps = self.plan().steps(view).expect("the move was checked");
            (view.cell, steps.iter().map(plan::describe).collect::<Vec<String>>())
        });
        if is_json {
            let plans: Vec<_> =
                plans.map(|(cell, steps)| json!({ "cell": cell.0, "steps": steps })).collect();
            return json!({ "targets": self.targets_json(), "plans": plans }).to_string();
        }
        let empty = self.targets.iter().filter(|target| target.hosted().is_none());
        let mut lines: Vec<String> =
            empty.map(|it| format!("format {} as node {}", it.endpoint, it.node)).collect();
        lines.extend(group_by_message(plans.map(|(cell, steps)| {
            let list: String = steps.iter().map(|step| format!("\n  {step}")).collect();
            (cell, format!("{}{list}", pluralize(steps.len() as u64, "step")))
        })));
        lines.push("dry run; nothing was changed".to_owned());
        lines.join("\n")
    }

    /// Returns the members that have left, except those whose address a target has taken.
    fn former_members(&self) -> Vec<Subject> {
        let members = self.cells.iter().flat_map(|view| &view.members.members);
        let mut former = Vec::new();
        for member in members.clone() {
            if self.targets.iter().all(|target| target.node != member.node) {
                former.push(Subject::from(member));
            } else if member.replaces != NodeId(0) && members.clone().all(|it| it.node != member.replaces) {
                former.push(Subject { node: member.replaces, incarnation: None, address: String::new() });
            }
        }
        former.retain(|subject| !self.targets.iter().any(|target| target.has_address(&subject.address)));
        former
    }

    fn describe_result(&self, disposal: &Disposal, is_json: bool) -> String {
        let moved = self.moved();
        let is_changed = !self.plan().is_finished(&self.cells);
        if is_json {
            let cells: Vec<u16> = moved.iter().map(|cell| cell.0).collect();
            let as_json = |Subject { node, address, .. }: &Subject| {
                json!({
                    "node": node.0,
                    "client": (!address.is_empty()).then_some(address),
                })
            };
            let idle: Vec<_> = disposal.disposable().map(as_json).collect();
            return json!({
                "cells": cells,
                "targets": self.targets_json(),
                "idle": idle,
                "changed": is_changed,
            })
            .to_string();
        }
        let nodes = format_nodes(self.targets.iter().map(|target| target.node));
        let outcome = if is_changed { format!("moved to {nodes}") } else { format!("already on {nodes}") };
        let addresses: Vec<&str> = self.targets.iter().map(|target| &*target.client_address).collect();
        format!(
            "{}: {outcome}\nadd the new nodes to your clients' endpoints: {}\n\
             save a new backup, so that a restore knows of them\n{}",
            describe_cells(moved),
            addresses.join(","),
            disposal.describe()
        )
    }
}

/// Returns the committed members of `cells`, each of which must have a healthy quorum.
async fn settle(cluster: &Cluster, survey: &mut Survey, cells: CellSet) -> Result<Vec<CellView>, Error> {
    for located in survey.cells.iter_mut().filter(|located| cells.contains(located.cell)) {
        if !located.view.as_ref().is_ok_and(CellView::is_settled) {
            *located = query_settled(cluster, located.cell).await?.into();
        }
    }
    survey.committed(cluster, cells).await
}

/// Removes the targets, which need not be running, unless one of them is a voter or would remain a member.
async fn abort(cluster: &Cluster, options: &MoveArgs, is_json: bool) -> u8 {
    let (cells, removals) = match plan_abort(cluster, options).await {
        Ok(planned) => planned,
        Err(failure) => return failure.report_unchanged(),
    };
    let plan = Plan::removal(removals.iter().map(|subject| subject.node).collect());
    if let Err(failure) = plan.execute(cluster, &cells, Instant::now() + cluster.timeout).await {
        let code = failure.report();
        print_stderr("abort incomplete; rerun the command to resume");
        return code;
    }
    if is_json {
        let cells: Vec<u16> = options.cells.iter().map(|cell| cell.0).collect();
        print(&json!({ "cells": cells, "changed": !removals.is_empty() }).to_string());
    } else if removals.is_empty() {
        print(&format!("{}: no target is a member; nothing was changed", describe_cells(options.cells)));
    } else {
        let disposal = Disposal::check(cluster, removals).await;
        print(&format!("{}: move aborted\n{}", describe_cells(options.cells), disposal.describe()));
    }
    0
}

/// Returns the cells, and the learners to remove from them.
async fn plan_abort(cluster: &Cluster, options: &MoveArgs) -> Result<(Vec<CellView>, Vec<Subject>), Failure> {
    let survey = Survey::take(cluster).await;
    let mut addresses = options.to.clone();
    for endpoint in &options.to {
        if let Ok(target) = Target::query(cluster, endpoint, Instant::now()).await {
            target.check_lineage(cluster, &survey).await?;
            // A target may advertise another address than the one on the command line.
            addresses.push(target.client_address);
        }
    }
    for address in &addresses {
        let others = survey.cells_at(address).without(options.cells);
        if !others.is_empty() {
            return Err(Failure::Refused(format!(
                "{address} is in use by {}. A move can only be aborted as a whole: \
                 pass the cells that it was started with",
                describe_cells(others)
            )));
        }
    }
    let mut cells = Vec::new();
    let mut removals = Vec::new();
    for cell in options.cells.iter() {
        let view = query_settled(cluster, cell).await?;
        let is_target = |member: &&MemberDetailInfo| addresses.contains(&member.client_address);
        for member @ MemberDetailInfo { node, is_voter, .. } in view.members.members.iter().filter(is_target)
        {
            if *is_voter {
                return Err(Failure::Refused(format!(
                    "node {node} is already a voter of cell {cell}, so the move can only be finished: \
                     rerun it without --abort. If a target is lost, list an empty node in its place"
                )));
            }
            removals.push(Subject::from(member));
        }
        cells.push(view);
    }
    Ok((cells, removals))
}
