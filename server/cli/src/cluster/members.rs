//! `lockstep members`: lists and changes cell membership.
//!
//! A change is applied cell by cell, through each leader, and is idempotent. Decisions rely only on the
//! leader's view. The core's membership rules are checked for every affected cell before any cell is changed.

mod apply;
pub(crate) mod disposal;
pub(crate) mod name;
pub(crate) mod plan;
mod replace;
mod show;
pub(crate) mod survey;
pub(crate) mod target;
pub(crate) mod validate;
pub(crate) mod view;
mod voters;
pub(crate) mod wait;

use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use lockstep_client::Error;
use lockstep_client::admin::MembershipChange;
use lockstep_inspect::cluster::Cluster;
use lockstep_inspect::text::{format_cells, group_by_message};
use lockstep_wire::{CellId, CellSet, NodeId};
use serde_json::json;

use self::apply::apply_to_cell;
use self::disposal::{Disposal, Subject};
use self::name::Listed;
pub(crate) use self::name::NodeArg;
use self::plan::Plan;
use self::survey::Survey;
use self::target::{AddressCheck, Target, assign_ids, format_empty};
use self::validate::{check_skipped_ids, validate_change};
use self::view::{CellView, await_contact};
use self::voters::check_removal;
use crate::connection::{ClusterArgs, parse_address, parse_endpoint};
use crate::exit::{self, exit_code};
use crate::output::{print, print_stderr};

/// List or change cluster members.
#[derive(Args, Debug)]
pub struct MembersArgs {
    /// Operate only on this cell (default: all cells of the node).
    #[arg(long, value_name = "ID", global = true)]
    cell: Option<u16>,
    /// Print JSON (64-bit integers as strings).
    #[arg(long, global = true)]
    json: bool,
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(Debug, Subcommand)]
enum Action {
    #[command(flatten)]
    Change(Change),
    Replace(replace::ReplaceArgs),
    Wait(wait::WaitArgs),
}

#[derive(Debug, Subcommand)]
enum Change {
    /// Add a running node as a learner (non-voting member).
    Add {
        /// Client address of the new node, which must be running with an empty data directory.
        #[arg(value_name = "HOST:PORT", value_parser = parse_endpoint)]
        node: String,
        /// Id or name of a node in the group to join. Needed for an empty node if there are several groups.
        #[arg(long, value_name = "NODE")]
        group: Option<NodeArg>,
        #[command(flatten)]
        address_check: AddressCheck,
    },
    /// Promote a learner to a voter.
    Promote {
        /// Node id or name.
        node: NodeArg,
        /// Maximum time to wait for the learner to catch up.
        #[arg(long, default_value = "60s", value_parser = humantime::parse_duration, value_name = "DURATION")]
        wait: Duration,
    },
    /// Remove a member permanently, transferring its leadership first.
    ///
    /// A voter is removed only if a majority of the remaining voters is healthy.
    Remove {
        /// Node id or name.
        node: NodeArg,
        /// Do not ask the remaining voters whether their disks are full or their data directories are lost.
        /// If they are, the removal can stop the cells or delete the only copy of their data.
        #[arg(long)]
        skip_disk_check: bool,
    },
    /// Update a member's addresses.
    ///
    /// Run this before restarting the member at the new addresses. Its leadership is transferred first.
    Move {
        /// Node id or name.
        node: NodeArg,
        /// New peer address.
        #[arg(long, value_name = "HOST:PORT", value_parser = parse_address)]
        peer: String,
        /// New client address.
        #[arg(long, value_name = "HOST:PORT", value_parser = parse_address)]
        client: String,
    },
}

/// Why a command stopped.
#[derive(Debug)]
pub(crate) enum Failure {
    /// A check failed, for this reason.
    Refused(String),
    Error(Error),
}

impl From<String> for Failure {
    fn from(reason: String) -> Failure {
        Failure::Refused(reason)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure::Error(error)
    }
}

impl Failure {
    /// Prints the failure and returns the exit code.
    pub(crate) fn report(self) -> u8 {
        self.report_with("")
    }

    /// Like [`Failure::report`], for a failure before the first change.
    pub(crate) fn report_unchanged(self) -> u8 {
        self.report_with("; nothing was changed")
    }

    fn report_with(self, suffix: &str) -> u8 {
        let (text, code) = match self {
            Failure::Refused(reason) => (reason, exit::FAILED),
            Failure::Error(error) => (error.to_string(), exit_code(&error)),
        };
        print_stderr(&format!("{text}{suffix}"));
        code
    }
}

/// Formats a set like [`format_cells`].
pub(crate) fn describe_cells(cells: CellSet) -> String {
    format_cells(&cells.iter().collect::<Vec<_>>())
}

pub(crate) async fn run(mut args: MembersArgs) -> Result<u8, Error> {
    let start = Instant::now();
    let change = match args.action.take() {
        None => {
            let cells = args.cluster.discover(args.cell).await?;
            return Ok(show::show(&args, &cells).await);
        }
        Some(Action::Wait(options)) => return wait::run(args, &options, start).await,
        Some(Action::Replace(options)) => return replace::run(args, &options).await,
        Some(Action::Change(change)) => change,
    };
    args.cluster.discover_unique(args.cell).await?;
    let only = args.cell.map(|cell| CellSet::of(CellId(cell)));
    let cluster = &args.cluster;
    let Prepared { request, cells } = match prepare(cluster, &change, only).await {
        Ok(prepared) => prepared,
        Err(failure) => return Ok(failure.report_unchanged()),
    };
    if let Err(failure) = request.execute(cluster, &cells).await {
        let code = failure.report();
        if cells.len() > 1 {
            print_stderr(
                "some cells may have changed; once the cause is fixed, \
                 rerun the command for the remaining cells",
            );
        }
        return Ok(code);
    }
    if args.json {
        let ids = |is_skipped| -> Vec<u16> {
            cells.iter().filter(|view| request.skips(view) == is_skipped).map(|view| view.cell.0).collect()
        };
        print(&json!({ "cells": ids(false), "skipped": ids(true) }).to_string());
    } else {
        print(
            &group_by_message(cells.iter().map(|view| (view.cell, request.describe_result(view)))).join("\n"),
        );
        if let Request::Remove(node) = request
            && let Some(member) = cells.iter().find_map(|view| view.member(node))
        {
            print(&Disposal::check(cluster, [Subject::from(member)]).await.describe());
        }
    }
    Ok(0)
}

/// A request that has passed all checks, and its cells as they were before.
struct Prepared {
    request: Request,
    cells: Vec<CellView>,
}

enum Request {
    Add([Target; 1]),
    Remove(NodeId),
    /// A change to a member's role or addresses. Conflicts are retried for `wait`, across all cells.
    Update {
        change: MembershipChange,
        wait: Duration,
        result: String,
    },
}

impl Request {
    fn check(&self, cells: &[CellView]) -> Result<(), String> {
        let change = match self {
            Request::Add(_) => return Ok(()),
            Request::Remove(node) => &MembershipChange::Remove { node: *node },
            Request::Update { change, .. } => change,
        };
        let is_unknown = cells.iter().all(|view| self.skips(view));
        for view in cells.iter().filter(|view| is_unknown || !self.skips(view)) {
            validate_change(view, change).map_err(|error| format!("cell {}: {error}", view.cell))?;
        }
        Ok(())
    }

    /// Whether the cell never had the node to remove, as after a partial addition.
    fn skips(&self, view: &CellView) -> bool {
        matches!(self, Request::Remove(node) if view.members.node_max < *node)
    }

    async fn execute(&self, cluster: &Cluster, cells: &[CellView]) -> Result<(), Failure> {
        let now = Instant::now();
        match self {
            Request::Add(targets) => Plan::addition(targets).execute(cluster, cells, now).await,
            Request::Remove(node) => Plan::removal(vec![*node]).execute(cluster, cells, now).await,
            Request::Update { change, wait, .. } => {
                for view in cells {
                    apply_to_cell(cluster, view, change, now + *wait).await?;
                }
                Ok(())
            }
        }
    }

    fn describe_result(&self, before: &CellView) -> String {
        match self {
            Request::Add([Target { node, .. }]) if before.is_voter(*node) => {
                format!("node {node} is already a voter")
            }
            Request::Add([Target { node, .. }]) => {
                format!(
                    "node {node} added as a learner; run `lockstep members promote {node}` to make it a voter"
                )
            }
            Request::Remove(node) if self.skips(before) => format!("node {node} was never a member; skipped"),
            Request::Remove(node) if before.member(*node).is_none() => {
                format!("node {node} is not a member and its id is retired; nothing to do")
            }
            Request::Remove(node) => format!("node {node} permanently removed"),
            Request::Update { result, .. } => result.clone(),
        }
    }
}

async fn prepare(cluster: &Cluster, change: &Change, only: Option<CellSet>) -> Result<Prepared, Failure> {
    let mut survey = Survey::take(cluster).await;
    let find = |node: &NodeArg| node.find(&survey, only.unwrap_or(CellSet::ALL));
    let (request, affected) = match change {
        Change::Add { node, group, address_check } => {
            let target = Target::query(cluster, node, Instant::now() + cluster.timeout).await?;
            address_check.run(cluster, &survey, &target).await?;
            return prepare_addition(cluster, survey, target, group.as_ref(), only).await;
        }
        Change::Promote { node, wait } => {
            let Listed { node, cells } = find(node)?;
            let change = MembershipChange::Promote { node, replaces: NodeId(0) };
            (Request::Update { change, wait: *wait, result: format!("node {node} is a voter") }, cells)
        }
        Change::Remove { node, .. } => {
            let Listed { node, cells } = find(node)?;
            // The group's other cells may have an uncommitted addition or removal of the node.
            (Request::Remove(node), survey.group_of(cells))
        }
        Change::Move { node, peer, client } => {
            let Listed { node, cells } = find(node)?;
            if peer == client {
                return Err(format!("node {node} needs different peer and client addresses").into());
            }
            let peer_address = peer.clone();
            let client_address = client.clone();
            let change = MembershipChange::SetAddresses { node, peer_address, client_address };
            let result = format!("node {node} updated: client address {client}, peer address {peer}");
            (Request::Update { change, wait: Duration::ZERO, result }, cells)
        }
    };
    // Only all leaders together can tell that a node is not a member.
    let selected = only.unwrap_or(if affected.is_empty() { CellSet::ALL } else { affected });
    let mut cells = survey.committed(cluster, selected).await?;
    if let Request::Remove(node) = request {
        let removal = MembershipChange::Remove { node };
        await_contact(cluster, &mut cells, |view| validate_change(view, &removal)).await;
    }
    request.check(&cells)?;
    if let Request::Remove(node) = request
        && matches!(change, Change::Remove { skip_disk_check: false, .. })
    {
        check_removal(cluster, &cells, node).await?;
    }
    Ok(Prepared { request, cells })
}

/// Selects the group that a node joins, and formats the node if it is empty.
async fn prepare_addition(
    cluster: &Cluster,
    mut survey: Survey,
    target: Target,
    group: Option<&NodeArg>,
    only: Option<CellSet>,
) -> Result<Prepared, Failure> {
    let mut targets = [target];
    targets[0].check_lineage(cluster, &survey).await?;
    let hosted = match group {
        Some(node) => node.find(&survey, CellSet::ALL)?.cells,
        None => survey.default_group(only.or(targets[0].hosted()))?,
    };
    if hosted.is_empty() {
        return Err("the node in --group is not a member; see `lockstep cells`".to_owned().into());
    }
    let selected = only.unwrap_or(hosted);
    if targets[0].hosted().is_none() && !selected.without(hosted).is_empty() {
        return Err(format!("the node in --group does not host {}", describe_cells(selected)).into());
    }
    let own = targets[0].hosted().unwrap_or(hosted);
    if !selected.without(own).is_empty() || (only.is_none() && own != hosted) {
        return Err(wrong_cells(&survey, &targets[0], selected).into());
    }
    let cells = survey.committed(cluster, own).await?;
    assign_ids(cluster, &mut targets, &cells, selected)?;
    targets[0].check_unused(&survey, own)?;
    if targets[0].hosted().is_none() {
        Plan::addition(&targets).check(&survey, &cells)?;
    }
    let changed: Vec<CellView> = cells.iter().filter(|view| selected.contains(view.cell)).cloned().collect();
    targets[0].check(cluster, &changed).await?;
    check_skipped_ids(cluster, &survey, survey.views(), &changed, targets[0].node).await?;
    Plan::addition(&targets).check(&survey, &changed)?;
    format_empty(cluster, &mut targets, &cells, Instant::now() + cluster.timeout).await?;
    Ok(Prepared { request: Request::Add(targets), cells: changed })
}

/// Explains that a node was formatted for other cells than those it should join.
fn wrong_cells(survey: &Survey, target: &Target, needed: CellSet) -> String {
    format!(
        "{} hosts {}, but should join {}; {}",
        target.endpoint,
        describe_cells(target.hosted().unwrap_or_default()),
        describe_cells(needed),
        target.reuse_advice(survey)
    )
}

#[cfg(test)]
pub(crate) mod tests;
