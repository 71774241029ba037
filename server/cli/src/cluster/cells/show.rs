//! Output of `lockstep cells`: each group's nodes, and the leader and load of its cells.

use std::time::{Duration, Instant};

use lockstep_client::Error;
use lockstep_client::admin::{MemberDetailInfo, status_of};
use lockstep_inspect::cluster::{Cluster, query_cells};
use lockstep_inspect::groups::{Group, group_cells};
use lockstep_inspect::table;
use lockstep_inspect::text::format_cells;
use lockstep_wire::{CellId, NodeId};
use serde_json::{Value, json};

use crate::cluster::init::ATTEMPT_TIMEOUT;
use crate::cluster::members::name::name_of;
use crate::cluster::members::survey::Survey;
use crate::cluster::members::view::CellView;
use crate::exit;
use crate::output::print;

/// The time over which the write rate is measured.
const SAMPLE_TIME: Duration = Duration::from_millis(500);

/// A cell's load, according to its leader.
#[derive(Clone, Copy)]
struct Load {
    sessions: u64,
    locks: u64,
    /// Committed log entries.
    writes_per_second: u64,
}

/// A cell of a group.
struct CellRow<'a> {
    cell: CellId,
    /// `None` if no member responded.
    view: Option<&'a CellView>,
    load: Option<Load>,
}

/// A node of a group.
struct NodeRow<'a> {
    /// Empty if the responding member does not know it.
    address: &'a str,
    /// `None` if no member of the group responded.
    member: Option<&'a MemberDetailInfo>,
    is_reachable: bool,
    /// The cells in which it is a learner.
    learning: Vec<CellId>,
}

/// Prints all groups. Returns `exit::NO_CLUSTER` if a cell has no leader.
pub(super) async fn run(cluster: &mut Cluster, is_json: bool) -> Result<u8, Error> {
    let all = cluster.discover(None).await?;
    let survey = Survey::take(cluster).await;
    let view_of = |cell: CellId| survey.cells[usize::from(cell.0)].view.as_ref().ok();
    let loads = query_cells(&all, |cell| measure(cluster.clone(), view_of(cell).cloned())).await;
    let groups = group_cells(survey.cells.iter().map(|located| (located.cell, located.addresses.clone())));
    let reports = groups.iter().map(|group| {
        let row =
            |cell: &CellId| CellRow { cell: *cell, view: view_of(*cell), load: loads[usize::from(cell.0)] };
        (group, group.cells.iter().map(row).collect::<Vec<_>>())
    });
    if is_json {
        let groups: Vec<Value> = reports.map(|(group, cells)| as_json(group, &cells)).collect();
        print(&json!({ "groups": groups }).to_string());
    } else {
        print(&reports.map(|(group, cells)| describe(group, &cells)).collect::<Vec<_>>().join("\n"));
    }
    let has_leaders = all.iter().all(|cell| view_of(*cell).is_some_and(CellView::is_from_leader));
    Ok(if has_leaders { 0 } else { exit::NO_CLUSTER })
}

async fn measure(cluster: Cluster, view: Option<CellView>) -> Option<Load> {
    let view = view.filter(CellView::is_from_leader)?;
    let timeout = ATTEMPT_TIMEOUT.min(cluster.timeout);
    let query =
        || status_of(&view.members.client_address, cluster.id, view.cell, timeout, &cluster.credentials);
    let before = query().await.ok()?;
    let start = Instant::now();
    tokio::time::sleep(SAMPLE_TIME).await;
    let after = query().await.ok()?;
    let entries = after.committed.0.saturating_sub(before.committed.0);
    let elapsed_ms = u64::try_from(start.elapsed().as_millis()).ok()?;
    Some(Load {
        sessions: after.sessions,
        locks: after.locks,
        writes_per_second: entries * 1_000 / elapsed_ms,
    })
}

impl CellRow<'_> {
    fn leader(&self) -> Option<NodeId> {
        self.view.filter(|view| view.is_from_leader()).map(|view| view.members.leader)
    }

    fn is_unfinished(&self) -> bool {
        self.view.is_some_and(CellView::is_unfinished)
    }
}

/// Returns a group's nodes in id order.
fn nodes<'a>(group: &'a Group, cells: &[CellRow<'a>]) -> Vec<NodeRow<'a>> {
    let unknown = |address| NodeRow { address, member: None, is_reachable: false, learning: Vec::new() };
    let mut nodes: Vec<NodeRow<'a>> = Vec::new();
    for view in cells.iter().filter_map(|row| row.view) {
        for member in &view.members.members {
            let is_same = |row: &NodeRow<'_>| {
                row.address == member.client_address && row.member.is_some_and(|it| it.node == member.node)
            };
            let index = nodes.iter().position(is_same).unwrap_or_else(|| {
                nodes.push(NodeRow { member: Some(member), ..unknown(&*member.client_address) });
                nodes.len() - 1
            });
            nodes[index].is_reachable |= member.is_reachable;
            if !member.is_voter {
                nodes[index].learning.push(view.cell);
            }
        }
    }
    if nodes.is_empty() {
        nodes.extend(group.addresses.iter().map(|address| unknown(address)));
    }
    nodes.sort_by_key(|row| row.member.map(|member| member.node));
    nodes
}

fn describe(group: &Group, cells: &[CellRow<'_>]) -> String {
    let node_rows = nodes(group, cells).into_iter().map(|row| {
        let name = row.member.and_then(name_of).map_or(String::new(), |name| format!(" ({name})"));
        let node = row.member.map_or("node ?".to_owned(), |member| format!("node {}{name}", member.node));
        let mut states = Vec::from_iter((!row.is_reachable).then(|| "unreachable".to_owned()));
        if !row.learning.is_empty() {
            states.push(format!("learner of {}", format_cells(&row.learning)));
        }
        let address = if row.address.is_empty() { "address unknown" } else { row.address };
        [node, address.to_owned(), states.join("; ")]
    });
    let cell_rows = cells.iter().map(|row| {
        let leader = row.leader().map_or("no leader".to_owned(), |leader| format!("node {leader}"));
        let load =
            row.load.map(|load| [load.sessions, load.locks, load.writes_per_second].map(|it| it.to_string()));
        let [sessions, locks, writes] = load.unwrap_or_else(|| ["-"; 3].map(str::to_owned));
        [row.cell.to_string(), leader, sessions, locks, writes]
    });
    let header = ["CELL", "LEADER", "SESSIONS", "LOCKS", "WRITES/S"].map(str::to_owned);
    let mut text = format!("group of {}\n", format_cells(&group.cells));
    text += &table::indented(node_rows);
    text += &table::indented([header].into_iter().chain(cell_rows));
    let unfinished: Vec<CellId> =
        cells.iter().filter(|row| row.is_unfinished()).map(|row| row.cell).collect();
    if !unfinished.is_empty() {
        text += &format!(
            "  a move or membership change of {} is in progress; if its command has stopped, rerun it\n",
            format_cells(&unfinished)
        );
    }
    text
}

fn as_json(group: &Group, cells: &[CellRow<'_>]) -> Value {
    let nodes = nodes(group, cells).into_iter().map(|row| {
        json!({
            "node": row.member.map(|member| member.node.0),
            "name": row.member.and_then(name_of),
            "client": row.address,
            "reachable": row.is_reachable,
            "learner_of": row.learning.iter().map(|cell| cell.0).collect::<Vec<_>>(),
        })
    });
    let cells = cells.iter().map(|row| {
        json!({
            "cell": row.cell.0,
            "leader": row.leader().map(|leader| leader.0),
            "moving": row.is_unfinished(),
            "sessions": row.load.map(|load| load.sessions.to_string()),
            "locks": row.load.map(|load| load.locks.to_string()),
            "writes_per_second": row.load.map(|load| load.writes_per_second.to_string()),
        })
    });
    json!({ "nodes": nodes.collect::<Vec<_>>(), "cells": cells.collect::<Vec<_>>() })
}
