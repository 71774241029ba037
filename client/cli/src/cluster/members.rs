//! `lockstep members`: lists and changes cell membership.
//!
//! A change is applied cell by cell, through each leader, and is idempotent. Decisions rely only on the
//! leader's view. The core's membership rules are checked for every affected cell before any cell is changed.

pub(crate) mod apply;
pub(crate) mod disposal;
pub(crate) mod name;
mod replace;
mod show;
pub(crate) mod survey;
pub(crate) mod target;
pub(crate) mod validate;
pub(crate) mod view;
pub(crate) mod wait;

use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use lockstep_client::Error;
use lockstep_client::core::MembershipChange;
use lockstep_core::MembershipError;
use lockstep_inspect::cluster::Cluster;
use lockstep_inspect::text::{format_cells, group_by_message};
use lockstep_wire::{CellId, CellSet, NodeId, Status};
use serde_json::json;

use self::apply::apply_to_cell;
use self::disposal::{Disposal, Subject};
use self::name::Listed;
use self::survey::Survey;
use self::target::{Target, assign_ids, format_empty};
use self::validate::{check_skipped_ids, validate_change};
use self::view::CellView;
use crate::connection::{ClusterArgs, parse_address, parse_endpoint};
use crate::exit::{self, exit_code};
use crate::output::{print, print_stderr};

pub(crate) use self::name::NodeArg;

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
        /// Client address of the new node, which must be running with `join = true` or an empty directory.
        #[arg(value_name = "HOST:PORT", value_parser = parse_endpoint)]
        node: String,
        /// Id or name of a node in the group to join. Needed for an empty node if there are several groups.
        #[arg(long, value_name = "NODE")]
        group: Option<NodeArg>,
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
    Remove {
        /// Node id or name.
        node: NodeArg,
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

impl Change {
    /// Returns how long to retry on conflicts, across all cells.
    fn wait(&self) -> Duration {
        match self {
            Change::Promote { wait, .. } => *wait,
            Change::Add { .. } | Change::Remove { .. } | Change::Move { .. } => Duration::ZERO,
        }
    }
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
    let Prepared { request, cells } = match prepare(&args.cluster, &change, only).await {
        Ok(prepared) => prepared,
        Err(failure) => return Ok(failure.report_unchanged()),
    };
    let AppliedChange { done, skipped } =
        match apply_change(&args.cluster, cells, &request, change.wait()).await {
            Ok(applied) => applied,
            Err(failure @ Failure::Refused(_)) => return Ok(failure.report_unchanged()),
            Err(Failure::Error(error)) => return Err(error),
        };
    if args.json {
        let done: Vec<u16> = done.iter().map(|view| view.cell.0).collect();
        let skipped: Vec<u16> = skipped.iter().map(|cell| cell.0).collect();
        print(&json!({ "cells": done, "skipped": skipped }).to_string());
    } else {
        print(&describe_results(&request, &done, &skipped));
        if let MembershipChange::Remove { node } = request
            && let Some(member) = done.iter().find_map(|view| view.member(node))
        {
            print(&Disposal::check(&args.cluster, [Subject::from(member)]).await.describe());
        }
    }
    Ok(0)
}

/// A request and the cells to send it to.
struct Prepared {
    request: MembershipChange,
    cells: Vec<CellView>,
}

async fn prepare(cluster: &Cluster, change: &Change, only: Option<CellSet>) -> Result<Prepared, Failure> {
    let mut survey = Survey::take(cluster).await;
    let find = |node: &NodeArg| node.find(&survey, only.unwrap_or(CellSet::ALL));
    let (request, affected) = match change {
        Change::Add { node, group } => {
            return prepare_addition(cluster, survey, node, group.as_ref(), only).await;
        }
        Change::Promote { node, .. } => {
            let Listed { node, cells } = find(node)?;
            (MembershipChange::Promote { node, replaces: NodeId(0) }, cells)
        }
        Change::Remove { node } => {
            let Listed { node, cells } = find(node)?;
            // The group's other cells may have an uncommitted addition or removal of the node.
            (MembershipChange::Remove { node }, survey.group_of(cells))
        }
        Change::Move { node, peer, client } => {
            let Listed { node, cells } = find(node)?;
            if peer == client {
                return Err(format!("node {node} needs different peer and client addresses").into());
            }
            let (peer_address, client_address) = (peer.clone(), client.clone());
            (MembershipChange::SetAddresses { node, peer_address, client_address }, cells)
        }
    };
    // Only all leaders together can tell that a node is not a member.
    let selected = only.unwrap_or(if affected.is_empty() { CellSet::ALL } else { affected });
    let cells = survey.leaders(cluster, selected).await?;
    Ok(Prepared { request, cells })
}

/// Selects the group that a node joins, and formats the node if it is empty.
async fn prepare_addition(
    cluster: &Cluster,
    mut survey: Survey,
    endpoint: &str,
    group: Option<&NodeArg>,
    only: Option<CellSet>,
) -> Result<Prepared, Failure> {
    let mut targets = [Target::query(cluster, endpoint, Instant::now() + cluster.timeout).await?];
    targets[0].check_lineage(cluster, &survey).await?;
    let hosted = match group {
        Some(node) => node.find(&survey, CellSet::ALL)?.cells,
        None => survey.default_group(only.or(targets[0].hosted()))?,
    };
    if hosted.is_empty() {
        return Err("the node in --group is not a member; see `lockstep cells`".to_owned().into());
    }
    let selected = only.unwrap_or(hosted);
    let own = targets[0].hosted().unwrap_or(hosted);
    if !selected.without(own).is_empty() || (only.is_none() && own != hosted) {
        return Err(wrong_cells(endpoint, own, selected).into());
    }
    let cells = survey.leaders(cluster, own).await?;
    assign_ids(&mut targets, &survey)?;
    targets[0].check_unused(&survey, own)?;
    if targets[0].hosted().is_none() {
        validate_addition(&cells, &targets[0].addition())?;
    }
    let changed: Vec<CellView> = cells.iter().filter(|view| selected.contains(view.cell)).cloned().collect();
    targets[0].check(cluster, &changed).await?;
    check_skipped_ids(cluster, &survey, survey.views(), &changed, targets[0].node).await?;
    format_empty(cluster, &mut targets, &cells, Instant::now() + cluster.timeout).await?;
    Ok(Prepared { request: targets[0].addition(), cells: changed })
}

/// Explains that a node was formatted for other cells than those it should join.
fn wrong_cells(endpoint: &str, hosted: CellSet, needed: CellSet) -> String {
    format!(
        "{endpoint} hosts {}, but should join {}; format a new node with --host-cells {needed}",
        describe_cells(hosted),
        describe_cells(needed)
    )
}

/// Checks that an empty node can become an additional member.
fn validate_addition(cells: &[CellView], add: &MembershipChange) -> Result<(), String> {
    cells.iter().try_for_each(|view| validate_change(view, add)).map_err(|error| match error {
        MembershipError::AddressTaken { by, .. } => {
            format!("node {by} has that address; if its data is lost, use `lockstep members replace {by}`")
        }
        error => error.to_string(),
    })
}

struct AppliedChange {
    /// The changed cells, as they were before the change.
    done: Vec<CellView>,
    /// Cells in which the node to remove was never a member.
    skipped: Vec<CellId>,
}

/// Applies a change to each cell in turn, retrying conflicts for up to `wait`. If it is refused, nothing has changed.
async fn apply_change(
    cluster: &Cluster,
    mut cells: Vec<CellView>,
    request: &MembershipChange,
    wait: Duration,
) -> Result<AppliedChange, Failure> {
    let mut skipped = skip_unaffected_cells(&mut cells, request);
    // If a cell has a change in progress, let its leader validate a removal: the cell may be unaffected.
    let is_removal = matches!(request, MembershipChange::Remove { .. });
    for view in cells.iter().filter(|view| !(is_removal && view.members.is_changing)) {
        validate_change(view, request).map_err(|error| format!("cell {}: {error}", view.cell))?;
    }
    let wait_deadline = Instant::now() + wait;
    let (mut done, mut not_member_error) = (Vec::new(), None);
    for view in cells {
        match apply_to_cell(cluster, &view, request, wait_deadline).await {
            Ok(()) => done.push(view),
            Err(error) if is_not_member_error(&error, request) => {
                skipped.push(view.cell);
                not_member_error = Some(error);
            }
            Err(error) => {
                for view in done {
                    print_stderr(&format!(
                        "change applied to cell {}; rerun the command for the remaining cells",
                        view.cell
                    ));
                }
                return Err(error.into());
            }
        }
    }
    if let Some(error) = not_member_error.filter(|_| done.is_empty()) {
        return Err(error.into());
    }
    skipped.sort_unstable();
    Ok(AppliedChange { done, skipped })
}

/// For a removal after a partial addition, drops the cells that never had the node from `cells` and returns
/// their ids.
fn skip_unaffected_cells(cells: &mut Vec<CellView>, request: &MembershipChange) -> Vec<CellId> {
    let MembershipChange::Remove { node } = request else { return Vec::new() };
    let was_never_member = |view: &CellView| {
        let is_listed = view.members.members.iter().any(|member| member.node == *node);
        // An uncommitted change may be the node's addition, or may be rolled back.
        !view.members.is_changing && !is_listed && view.members.node_max < *node
    };
    if cells.iter().all(was_never_member) {
        return Vec::new();
    }
    let skipped = cells.iter().filter(|view| was_never_member(view)).map(|view| view.cell).collect();
    cells.retain(|view| !was_never_member(view));
    skipped
}

/// Returns whether a removal failed because the node was never a member, the only reason for it to be
/// `Invalid`.
fn is_not_member_error(error: &Error, request: &MembershipChange) -> bool {
    matches!(request, MembershipChange::Remove { .. })
        && matches!(error, Error::Rejected { status: Status::Invalid, .. })
}

fn describe_results(request: &MembershipChange, done: &[CellView], skipped: &[CellId]) -> String {
    let mut messages: Vec<(CellId, String)> =
        done.iter().map(|view| (view.cell, describe_result(request, view))).collect();
    if let MembershipChange::Remove { node } = request {
        let never = format!("node {node} was never a member; skipped");
        messages.extend(skipped.iter().map(|cell| (*cell, never.clone())));
    }
    messages.sort_unstable();
    group_by_message(messages).join("\n")
}

/// Describes a confirmed change to one cell, given its previous membership.
fn describe_result(request: &MembershipChange, before: &CellView) -> String {
    let members = &before.members;
    match request {
        MembershipChange::AddLearner { node, .. } => {
            // Voters are never demoted, so a committed voter is still one. An uncommitted promotion may be
            // rolled back.
            match (before.is_voter(*node), members.is_changing) {
                (true, false) => format!("node {node} is already a voter"),
                (true, true) => {
                    format!("node {node} is already a member; run `lockstep members` to see its role")
                }
                (false, _) => format!(
                    "node {node} added as a learner; run `lockstep members promote {node}` to make it \
                     a voter"
                ),
            }
        }
        MembershipChange::Promote { node, .. } => format!("node {node} is a voter"),
        MembershipChange::Remove { node } if before.member(*node).is_none() && !members.is_changing => {
            format!("node {node} is not a member and its id is retired; nothing to do")
        }
        MembershipChange::Remove { node } => format!("node {node} permanently removed"),
        MembershipChange::SetAddresses { node, peer_address, client_address } => {
            format!("node {node} updated: client address {client_address}, peer address {peer_address}")
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
