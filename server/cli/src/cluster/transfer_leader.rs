//! `lockstep transfer-leader`: transfers cell leadership.
//!
//! Leadership moves at most once per cell, and rejections are retried only briefly. Exit code 0 means that
//! the requested member is the leader.

use std::time::Instant;

use clap::Args;
use lockstep_client::Error;
use lockstep_client::admin::transfer_leader;
use lockstep_inspect::cluster::{Cluster, query_cells};
use lockstep_inspect::status;
use lockstep_inspect::text::group_by_message;
use lockstep_wire::{CellId, NodeId, Status, Term};
use serde_json::json;

use super::members::NodeArg;
use crate::connection::ClusterArgs;
use crate::exit::{self, exit_code};
use crate::output::{print, print_stderr};

/// Transfer cell leadership to another member.
///
/// If the leader is unreachable from here, another member relays the request. A node transfers its leadership
/// automatically during graceful shutdown.
///
/// Rebalancing undoes a transfer, by default after 30 s. To move leaders permanently, set `leader_priority`.
#[derive(Args, Debug)]
pub struct TransferLeaderArgs {
    /// Id or name of the target node (default: the most up-to-date member).
    #[arg(long, value_name = "NODE")]
    to: Option<NodeArg>,
    /// Transfer only this cell (default: all cells, or those of the target's group).
    #[arg(long, value_name = "ID")]
    cell: Option<u16>,
    /// Print JSON (64-bit integers as strings).
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: ClusterArgs,
}

/// The result for one cell.
struct Transfer {
    cell: CellId,
    from: NodeId,
    leader: NodeId,
    term: Term,
}

pub(crate) async fn run(mut args: TransferLeaderArgs) -> Result<u8, Error> {
    let mut transfers = Vec::new();
    let mut code = 0;
    let deadline = Instant::now() + args.cluster.timeout;
    let cells = args.cluster.discover_unique(args.cell).await?;
    let to = match &args.to {
        Some(node) => Some(node.query_any_member(&args.cluster).await?),
        None => None,
    };
    let cells = match to {
        Some(to) if cells.len() > 1 => cells_with_member(&args.cluster, cells, to).await,
        _ => cells,
    };
    for cell in cells {
        // All cells share one timeout.
        args.cluster.timeout = deadline.saturating_duration_since(Instant::now()).max(status::SETTLE_TIME);
        match transfer_cell(&args, cell, to).await {
            Ok(transfer) => transfers.push(transfer),
            // Continue with the other cells, to drain the node as far as possible.
            Err(error) => {
                print_stderr(&format!("cell {cell}: {error}"));
                code = if code == 0 { exit_code(&error) } else { code };
            }
        }
    }
    if args.json {
        let json = |it: &Transfer| {
            let term = it.term.to_string();
            json!({ "cell": it.cell.0, "from": it.from.0, "leader": it.leader.0, "term": term })
        };
        print(&json!({ "cells": transfers.iter().map(json).collect::<Vec<_>>() }).to_string());
    } else if !transfers.is_empty() {
        print(&group_by_message(transfers.iter().map(|it| (it.cell, describe(it)))).join("\n"));
        print_stderr(
            "rebalancing may move leaders again, by default after 30 s; to place them permanently, \
             set `leader_priority`",
        );
    }
    let is_other = |it: &&Transfer| to.is_some_and(|to| to != it.leader);
    if let Some(Transfer { cell, .. }) = transfers.iter().find(is_other) {
        print_stderr(&format!("cell {cell}: a member other than the target won the election"));
        code = if code == 0 { exit::FAILED } else { code };
    }
    Ok(code)
}

/// Returns the cells that list `node`. If none does, returns all, so that their leaders give the reason.
async fn cells_with_member(cluster: &Cluster, cells: Vec<CellId>, node: NodeId) -> Vec<CellId> {
    let query = |cell| {
        let cluster = cluster.clone();
        async move { status::has_member(&cluster, cell, node).await.then_some(cell) }
    };
    let listing: Vec<CellId> = query_cells(&cells, query).await.into_iter().flatten().collect();
    if listing.is_empty() { cells } else { listing }
}

async fn transfer_cell(
    args: &TransferLeaderArgs,
    cell: CellId,
    to: Option<NodeId>,
) -> Result<Transfer, Error> {
    let mut first = None;
    let mut retry_deadline = None;
    let (from, (leader, term)) = loop {
        let (address, current) = status::wait_for_leader_or_follower(&args.cluster, cell).await?;
        let from = *first.get_or_insert(current.leader);
        // Leadership may have moved in the meantime. Do not move it twice.
        if to.map_or(current.leader != from, |to| current.leader == to) {
            break (from, (current.leader, current.term));
        }
        let retry_deadline = *retry_deadline.get_or_insert_with(|| Instant::now() + status::SETTLE_TIME);
        match transfer_leader(
            &address,
            args.cluster.id,
            cell,
            to,
            args.cluster.timeout,
            &args.cluster.credentials,
        )
        .await
        {
            Err(Error::Rejected { status: Status::NoQuorum, .. }) if Instant::now() < retry_deadline => {
                tokio::time::sleep(status::RETRY_INTERVAL).await;
            }
            result => break (from, result?),
        }
    };
    Ok(Transfer { cell, from, leader, term })
}

fn describe(transfer: &Transfer) -> String {
    let Transfer { cell: _, from, leader, term } = transfer;
    if leader == from {
        format!("node {leader} is already the leader (term {term})")
    } else {
        format!("leadership transferred from node {from} to node {leader} (term {term})")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_names_old_and_new_leader() {
        let transfer =
            |from| Transfer { cell: CellId(0), from: NodeId(from), leader: NodeId(3), term: Term(7) };
        assert_eq!(describe(&transfer(1)), "leadership transferred from node 1 to node 3 (term 7)");
        assert_eq!(describe(&transfer(3)), "node 3 is already the leader (term 7)");
    }
}
