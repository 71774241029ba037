//! Output of `lockstep members`: membership and replication lag. Cells with identical membership are grouped.

use lockstep_client::admin::{MemberDetailInfo, MembersInfo};
use lockstep_inspect::cluster::query_cells;
use lockstep_inspect::text::{format_cells, group_by_message};
use lockstep_inspect::{status, table};
use lockstep_wire::{CellId, LogIndex, NodeId, ReplicaRole};
use serde_json::{Value, json};

use super::MembersArgs;
use super::name::name_of;
use super::view::{CellView, locate};
use crate::exit;
use crate::output::print;

/// Prints the selected cells. Returns `exit::NO_CLUSTER` if any has no leader.
pub(super) async fn show(args: &MembersArgs, selected: &[CellId]) -> u8 {
    let cells = query_cells(selected, |cell| locate(args.cluster.clone(), cell)).await;
    let views: Vec<CellView> = cells.iter().flat_map(|located| located.view.clone()).collect();
    let failure = |error| format!("no member responded: {}", status::error_cause(error));
    if args.json {
        let cells = cells.iter().map(|located| match &located.view {
            Ok(view) => as_json(view),
            Err(error) => {
                json!({ "cell": located.cell.0, "leader": null, "members": [], "error": failure(error) })
            }
        });
        print(&json!({ "cells": cells.collect::<Vec<Value>>() }).to_string());
    } else {
        let failures = cells.iter().filter_map(|it| Some((it.cell, failure(it.view.as_ref().err()?))));
        print(format!("{}\n{}", describe_all(&views), group_by_message(failures).join("\n")).trim_start());
    }
    let has_leaders = views.len() == cells.len() && views.iter().all(|view| view.members.leader != NodeId(0));
    if has_leaders { 0 } else { exit::NO_CLUSTER }
}

/// Returns a member's lag in entries, which is known only if the reply came from the leader.
fn lag(members: &MembersInfo, matched: LogIndex) -> Option<u64> {
    (members.leader == members.node).then(|| members.last.0.saturating_sub(matched.0))
}

/// Formats all cells, grouping those with the same members.
pub(super) fn describe_all(cells: &[CellView]) -> String {
    let list = |view: &CellView| -> Vec<(NodeId, bool, String, String)> {
        let row = |it: &MemberDetailInfo| {
            (it.node, it.is_voter, it.client_address.clone(), it.peer_address.clone())
        };
        view.members.members.iter().map(row).collect()
    };
    let mut groups: Vec<Vec<&CellView>> = Vec::new();
    for view in cells {
        let has_leader = view.members.leader != NodeId(0);
        let has_same_members = |group: &&mut Vec<&CellView>| {
            has_leader && group[0].members.leader != NodeId(0) && list(group[0]) == list(view)
        };
        match groups.iter_mut().find(has_same_members) {
            Some(group) => group.push(view),
            None => groups.push(vec![view]),
        }
    }
    let texts =
        groups.iter().map(|group| if group.len() == 1 { describe(group[0]) } else { describe_group(group) });
    texts.collect::<Vec<_>>().join("\n")
}

/// Formats cells that have the same members and each have a leader.
fn describe_group(group: &[&CellView]) -> String {
    let cells_where = |predicate: &dyn Fn(&CellView) -> bool| -> Vec<CellId> {
        group.iter().filter(|view| predicate(view)).map(|view| view.cell).collect()
    };
    let mut text = format!("{}\n", format_cells(&cells_where(&|_| true)));
    let mut rows = Vec::new();
    for (index, member) in group[0].members.members.iter().enumerate() {
        let mut states: Vec<(String, Vec<CellId>)> = Vec::new();
        for view in group {
            let state = state(view, &view.members.members[index]);
            match states.iter_mut().find(|(other, _)| *other == state) {
                Some((_, cells)) => cells.push(view.cell),
                None => states.push((state, vec![view.cell])),
            }
        }
        let is_same = states.len() == 1;
        let states = states.into_iter().map(|(state, cells)| {
            if is_same { state } else { format!("{state} in {}", format_cells(&cells)) }
        });
        let led = cells_where(&|view| view.members.leader == member.node);
        let led = (!led.is_empty()).then(|| format!("leader of {}", format_cells(&led)));
        let states: Vec<String> = led.into_iter().chain(states).collect();
        rows.push(row(member, states.join("; ")));
    }
    text += &table::indented(rows);
    let changing = cells_where(&|view| view.members.is_changing);
    if !changing.is_empty() {
        text += &format!("  membership change in progress in {}\n", format_cells(&changing));
    }
    text
}

/// Describes a member's replication state.
fn state(view: &CellView, member: &MemberDetailInfo) -> String {
    match (member.is_reachable, lag(&view.members, member.matched)) {
        (false, Some(_)) => "unreachable".to_owned(),
        (false, None) => "disconnected or rejected".to_owned(),
        (true, _) if view.stalled.contains(&member.node) => "stalled (storing no entries)".to_owned(),
        (true, None) => "connected".to_owned(),
        (true, Some(0)) => "up to date".to_owned(),
        (true, Some(1)) => "1 entry behind".to_owned(),
        (true, Some(lag)) => format!("{lag} entries behind"),
    }
}

fn row(member: &MemberDetailInfo, state: String) -> [String; 5] {
    let name = name_of(member).map_or(String::new(), |name| format!(" ({name})"));
    // Padded so that the tables of different cells line up.
    let role = if member.is_voter { "voter  " } else { "learner" };
    [
        format!("node {}{name}", member.node),
        role.to_owned(),
        member.client_address.clone(),
        format!("peer {}", member.peer_address),
        state,
    ]
}

pub(super) fn describe(view: &CellView) -> String {
    let CellView { cell, members, role, .. } = view;
    let mut text = match members.leader {
        NodeId(0) if *role == ReplicaRole::Bootstrapping => {
            // A node cannot detect that it was reformatted, so its view may be wrong.
            format!(
                "cell {cell}: not bootstrapped according to node {}; run `lockstep status` to query \
                 all members\n",
                members.node
            )
        }
        NodeId(0) => format!("cell {cell}: no leader; membership according to node {}\n", members.node),
        leader => format!("cell {cell}: leader node {leader}\n"),
    };
    if members.members.is_empty() && *role != ReplicaRole::Bootstrapping {
        text += "  no members: this node is waiting to join\n";
    }
    text += &table::indented(members.members.iter().map(|member| row(member, state(view, member))));
    if members.is_changing {
        text += "  membership change in progress\n";
    }
    text
}

pub(super) fn as_json(view: &CellView) -> Value {
    let CellView { cell, members, role, .. } = view;
    let rows: Vec<Value> = members
        .members
        .iter()
        .map(|member| {
            json!({
                "node": member.node.0,
                "name": name_of(member),
                "incarnation": member.incarnation.to_string(),
                "voter": member.is_voter,
                "client": member.client_address,
                "peer": member.peer_address,
                "reachable": member.is_reachable,
                "stalled": view.stalled.contains(&member.node),
                "lag": lag(members, member.matched).map(|lag| lag.to_string()),
            })
        })
        .collect();
    json!({
        "cell": cell.0,
        "leader": (members.leader != NodeId(0)).then_some(members.leader.0),
        "bootstrapping": *role == ReplicaRole::Bootstrapping,
        "changing": members.is_changing,
        "highest_node": members.node_max.0,
        "members": rows,
    })
}
