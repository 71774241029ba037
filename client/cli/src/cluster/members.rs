//! `lockstep members`: lists and changes cell membership.
//!
//! A change is applied cell by cell, through each leader, and is idempotent. Decisions rely only on the
//! leader's view. The core's membership rules are checked for every cell before any cell is changed.

mod empty;
mod name;
mod replace;
mod show;
mod validate;
pub(crate) mod view;
mod wait;

use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use lockstep_client::Error;
use lockstep_client::admin::{change_members, members_of, status_of, transfer_leader};
use lockstep_client::core::{MembersInfo, MembershipChange};
use lockstep_inspect::status;
use lockstep_inspect::text::group_by_message;
use lockstep_wire::{CellId, ClusterId, NodeId, Status};
use serde_json::json;

use self::validate::{id_gap_error, join_error, validate_change};
use self::view::{CellView, all_cells, query_leader};
use crate::connection::{ClusterArgs, parse_address, parse_endpoint};
use crate::exit;
use crate::output::{print, print_stderr};

pub(crate) use self::name::NodeArg;

/// List or change cluster members.
#[derive(Args, Debug)]
pub struct MembersArgs {
    /// Operate only on this cell (default: all cells).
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
    },
    /// Promote a learner to a voter.
    Promote {
        /// Node id or name.
        node: NodeArg,
        /// Maximum time to wait for the learner to catch up.
        #[arg(long, default_value = "60s", value_parser = humantime::parse_duration, value_name = "DURATION")]
        wait: Duration,
        /// Set by `replace`.
        #[arg(skip)]
        replaces: NodeId,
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

pub(crate) async fn run(mut args: MembersArgs) -> Result<u8, Error> {
    let start = Instant::now();
    let change = match args.action.take() {
        None => {
            let cells = args.cluster.discover(args.cell).await?;
            return show::show(&args, &cells).await;
        }
        Some(Action::Wait(options)) => return wait::run(args, &options, start).await,
        Some(Action::Replace(options)) => return replace::run(args, &options).await,
        Some(Action::Change(change)) => change,
    };
    args.cluster.discover_unique(args.cell).await?;
    match apply_change(&args, &change).await? {
        Err(reason) => Ok(abort(&reason)),
        Ok(AppliedChange { request, done, skipped }) => {
            if args.json {
                let done: Vec<u16> = done.iter().map(|view| view.cell.0).collect();
                let skipped: Vec<u16> = skipped.iter().map(|cell| cell.0).collect();
                print(&json!({ "cells": done, "skipped": skipped }).to_string());
            } else {
                print(&describe_results(&request, &done, &skipped))
            }
            Ok(0)
        }
    }
}

struct AppliedChange {
    request: MembershipChange,
    /// The changed cells, as they were before the change.
    done: Vec<CellView>,
    /// Cells in which the node to remove was never a member.
    skipped: Vec<CellId>,
}

/// Applies a change to each selected cell in turn. The inner error is a validation failure, in which case
/// nothing changed.
async fn apply_change(args: &MembersArgs, change: &Change) -> Result<Result<AppliedChange, String>, Error> {
    let mut cells = affected_cells(args, change).await?;
    if let Change::Add { node: address } = change
        && let Err(reason) =
            empty::format(&args.cluster, address, &cells, |add| empty::add_error(&cells, add)).await?
    {
        return Ok(Err(reason));
    }
    let request = match build_request(change, args, &cells).await? {
        Ok(request) => request,
        Err(reason) => return Ok(Err(reason)),
    };
    let is_selected = |cell: CellId| args.cell.is_none_or(|only| cell.0 == only);
    if let Some(reason) = id_gap_error(&cells, is_selected, &request) {
        return Ok(Err(reason));
    }
    cells.retain(|view| is_selected(view.cell));
    let mut skipped = skip_unaffected_cells(&mut cells, &request);
    // If a cell has a change in progress, let its leader validate a removal: the cell may be unaffected.
    let is_removal = matches!(request, MembershipChange::Remove { .. });
    for view in cells.iter().filter(|view| !(is_removal && view.members.is_changing)) {
        if let Err(error) = validate_change(view, &request) {
            return Ok(Err(format!("cell {}: {error}", view.cell)));
        }
    }
    let wait_deadline = Instant::now() + change.wait();
    let (mut done, mut not_member_error) = (Vec::new(), None);
    for view in cells {
        match apply_to_cell(args, &view, &request, wait_deadline).await {
            Ok(()) => done.push(view),
            Err(error) if args.cell.is_none() && is_not_member_error(&error, &request) => {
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
                return Err(error);
            }
        }
    }
    if let Some(error) = not_member_error.filter(|_| done.is_empty()) {
        return Err(error);
    }
    skipped.sort_unstable();
    Ok(Ok(AppliedChange { request, done, skipped }))
}

fn abort(reason: &str) -> u8 {
    print_stderr(&format!("{reason}; nothing was changed"));
    exit::FAILED
}

/// Builds the request for the leaders. The inner error is a validation failure.
async fn build_request(
    change: &Change,
    args: &MembersArgs,
    cells: &[CellView],
) -> Result<Result<MembershipChange, String>, Error> {
    Ok(Ok(match change {
        Change::Add { node: address } => {
            let cell = CellId(args.cell.unwrap_or(0));
            // Accept any cluster id here so that `join_error` can explain a mismatch.
            let any = ClusterId::default();
            let new =
                members_of(address, (any, cell), args.cluster.timeout, &args.cluster.credentials).await?;
            for view in cells {
                let role =
                    status_of(address, (any, view.cell), args.cluster.timeout, &args.cluster.credentials)
                        .await?
                        .role;
                if let Some(reason) = join_error(&view.members, &new, &role) {
                    return Ok(Err(reason));
                }
            }
            let own =
                status_of(address, (any, cell), args.cluster.timeout, &args.cluster.credentials).await?;
            let (_, leader) = status::wait_for_leader(&args.cluster, cell).await?;
            if own.access_checksum != leader.access_checksum {
                return Ok(Err(format!(
                    "node {} has other `admins` or another deny-list than node {}; copy `admins` and \
                     `tls.deny_list` into its configuration, and restart it",
                    new.node, leader.node
                )));
            }
            MembershipChange::AddLearner {
                node: new.node,
                incarnation: new.incarnation,
                peer_address: new.peer_address,
                client_address: new.client_address,
            }
        }
        Change::Promote { node, replaces, .. } => {
            MembershipChange::Promote { node: node.resolve(cells)?, replaces: *replaces }
        }
        Change::Remove { node } => MembershipChange::Remove { node: node.resolve(cells)? },
        Change::Move { node, peer, client } => {
            let node = node.resolve(cells)?;
            let (peer_address, client_address) = (peer.clone(), client.clone());
            if peer_address == client_address {
                return Ok(Err(format!("node {node} needs different peer and client addresses")));
            }
            MembershipChange::SetAddresses { node, peer_address, client_address }
        }
    }))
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

/// Returns the node that must not lead during the change: one being removed, or one being moved, since
/// clients would keep using its old address. A moved node may stay leader if it is the only voter or its
/// addresses are unchanged.
fn node_to_step_down(members: &MembersInfo, request: &MembershipChange) -> Option<NodeId> {
    match request {
        MembershipChange::Remove { node } => Some(*node),
        MembershipChange::SetAddresses { node, peer_address, client_address } => {
            let is_alone = members.members.iter().filter(|member| member.is_voter).count() < 2;
            let is_unchanged = members.members.iter().any(|member| {
                member.node == *node
                    && member.peer_address == *peer_address
                    && member.client_address == *client_address
            });
            (!is_alone && !is_unchanged).then_some(*node)
        }
        MembershipChange::AddLearner { .. } | MembershipChange::Promote { .. } => None,
    }
}

/// Applies the change to one cell, following leader changes and retrying conflicts until `wait_deadline`.
async fn apply_to_cell(
    args: &MembersArgs,
    view: &CellView,
    request: &MembershipChange,
    wait_deadline: Instant,
) -> Result<(), Error> {
    let cell = view.cell;
    let step_down = node_to_step_down(&view.members, request);
    let deadline = Instant::now() + args.cluster.timeout;
    let mut conflict_deadline = wait_deadline.max(Instant::now() + status::SETTLE_TIME);
    let (mut unknown, mut is_retry_reported) = (None, false);
    // A leader needs a moment to reach a node that was just added.
    let quiet_until = Instant::now() + 2 * status::SETTLE_TIME;
    loop {
        let (deadline, error) = match try_once(args, cell, step_down, request).await {
            Ok(Attempt::Done) => return Ok(()),
            Ok(Attempt::LeadershipTransferred) => {
                conflict_deadline = conflict_deadline.max(deadline);
                let operation = format!("changing the members of cell {cell}");
                let last_error = "timed out after the leadership transfer".to_owned();
                (deadline, Error::Unavailable { operation, last_error })
            }
            Err(error @ Error::Rejected { status: Status::Conflict, .. }) => {
                let left = conflict_deadline.saturating_duration_since(Instant::now());
                if Instant::now() >= quiet_until
                    && left > status::SETTLE_TIME
                    && !std::mem::replace(&mut is_retry_reported, true)
                {
                    print_stderr(&format!("{error}; retrying for {} s", left.as_secs()));
                }
                (conflict_deadline, error)
            }
            Err(
                error @ (Error::Rejected {
                    status: Status::NotLeader | Status::NoQuorum | Status::ShuttingDown,
                    ..
                }
                | Error::Unavailable { .. }),
            ) => (deadline, error),
            // The next attempt may conflict with this one.
            Err(error @ Error::OutcomeUnknown { .. }) => {
                conflict_deadline = conflict_deadline.max(deadline);
                unknown = Some(error.clone());
                (deadline, error)
            }
            Err(error) => return Err(error),
        };
        if Instant::now() >= deadline {
            // An earlier attempt may still commit.
            return Err(unknown.unwrap_or(error));
        }
        tokio::time::sleep(status::RETRY_INTERVAL).await;
    }
}

enum Attempt {
    Done,
    /// The affected node stepped down, so the next attempt can apply the change.
    LeadershipTransferred,
}

async fn try_once(
    args: &MembersArgs,
    cell: CellId,
    step_down: Option<NodeId>,
    request: &MembershipChange,
) -> Result<Attempt, Error> {
    let (address, leader) = status::find_leader(&args.cluster, cell).await?;
    if step_down == Some(leader.node) {
        transfer_leader(
            &address,
            (args.cluster.id, cell),
            None,
            args.cluster.timeout,
            &args.cluster.credentials,
        )
        .await?;
        return Ok(Attempt::LeadershipTransferred);
    }
    change_members(
        &address,
        (args.cluster.id, cell),
        request.clone(),
        args.cluster.timeout,
        &args.cluster.credentials,
    )
    .await?;
    Ok(Attempt::Done)
}

/// Queries the cells needed to validate a change. An addition needs all of them, because node ids are unique
/// across the cluster.
async fn affected_cells(args: &MembersArgs, change: &Change) -> Result<Vec<CellView>, Error> {
    match (change, args.cell.map(CellId)) {
        (Change::Add { .. }, Some(only)) => {
            query_leader(&args.cluster, only, true).await?;
            all_cells(&args.cluster).await
        }
        (Change::Promote { .. } | Change::Remove { .. } | Change::Move { .. }, Some(only)) => {
            Ok(vec![query_leader(&args.cluster, only, true).await?])
        }
        (_, None) => all_cells(&args.cluster).await,
    }
}

fn describe_results(request: &MembershipChange, done: &[CellView], skipped: &[CellId]) -> String {
    let is_partial = done.iter().any(|view| done.len() + skipped.len() < usize::from(view.members.cells));
    let mut messages: Vec<(CellId, String)> =
        done.iter().map(|view| (view.cell, describe_result(request, view, is_partial))).collect();
    if let MembershipChange::Remove { node } = request {
        let never = format!("node {node} was never a member; skipped");
        messages.extend(skipped.iter().map(|cell| (*cell, never.clone())));
    }
    messages.sort_unstable();
    let mut lines = group_by_message(messages);
    if let MembershipChange::Remove { node } = request
        && !skipped.is_empty()
    {
        lines.push(format!(
            "node {node} is still waiting to join the skipped cells and will not exit on its own; stop \
             it"
        ));
    }
    lines.join("\n")
}

/// Describes a confirmed change to one cell, given its previous membership. `is_partial` means that other
/// cells were not selected.
fn describe_result(request: &MembershipChange, before: &CellView, is_partial: bool) -> String {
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
        MembershipChange::Remove { node } if is_partial => {
            format!(
                "node {node} permanently removed from this cell; keep it running until it has left all cells"
            )
        }
        MembershipChange::Remove { node } => {
            format!("node {node} permanently removed; delete its data directory")
        }
        MembershipChange::SetAddresses { node, peer_address, client_address } => {
            format!("node {node} updated: client address {client_address}, peer address {peer_address}")
        }
    }
}

#[cfg(test)]
mod tests;
