//! The text and JSON of `lockstep status`.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use lockstep_client::Error;
use lockstep_client::admin::StatusInfo;
use lockstep_client::internal::{format_label, format_left};
use lockstep_wire::{CellId, LogIndex, NodeId, ReplicaRole, ShardView};
use serde_json::{Value, json};

use super::restore::MixedRestore;
use super::{
    COMMITS_STALLED, LAG_MAX, StatusReplies, error_cause, has_seen_bootstrap, is_joining, leader,
    leaderless_reason,
};
use crate::answers::Answers;
use crate::table;
use crate::text::pluralize;

/// Describes a query that a running node has not answered.
const TIMED_OUT: &str = "the node is running, but the check timed out";

/// Formats a cell's status. With `is_brief`, omits healthy members.
pub fn describe(cell: CellId, members: &StatusReplies, answers: &Answers, is_brief: bool) -> String {
    let timed_out = answers.timed_out(members);
    let mut text = match leader(members) {
        Some(leader) => {
            format!(
                "cell {cell}: leader node {}, term {}; {}, {}, commit index {}\n",
                leader.node,
                leader.term,
                pluralize(leader.sessions, "session"),
                pluralize(leader.locks, "lock"),
                leader.committed
            ) + &grace_period_line(leader)
        }
        None if answers.is_inconclusive(cell, members) => {
            format!("cell {cell}: the check timed out, so the leader is unknown; repeat it\n")
        }
        None if is_joining(members) => {
            format!(
                "cell {cell}: waiting to join; run `lockstep members add HOST:PORT` against the \
                 cluster\n"
            )
        }
        None => format!("cell {cell}: {}\n", leaderless_reason(members)),
    };
    if leader(members).is_some_and(|leader| leader.is_commit_stalled) {
        text += &format!("  {COMMITS_STALLED}\n");
    }
    let is_bootstrapped = members.values().flatten().any(has_seen_bootstrap);
    let committed = leader(members).map_or(LogIndex(0), |leader| leader.committed);
    let is_member = |address: &str| {
        leader(members).is_none_or(|leader| leader.members.iter().any(|member| member.address == address))
    };
    let is_shown = |(address, reply): &(&String, &Result<StatusInfo, Error>)| {
        let is_healthy = reply
            .as_ref()
            .is_ok_and(|status| is_caught_up(status, committed) && fault(status, members).is_none());
        !is_brief || leader(members).is_none() || !is_healthy && (reply.is_ok() || is_member(address))
    };
    let shown: Vec<_> = members.iter().filter(is_shown).collect();
    let has_no_state = |status: &StatusInfo| status.role == ReplicaRole::Bootstrapping && is_bootstrapped;
    let mixed = MixedRestore::find(members);
    // A message spans all columns after the address, so those columns are aligned separately.
    let replies = shown.iter().filter_map(|(_, reply)| reply.as_ref().ok());
    let details =
        replies.filter(|status| !has_no_state(status)).map(|status| member_columns(status, members));
    let mut details = table::align(details, &[0, ROLE_WIDTH]).into_iter();
    text += &table::indented(shown.iter().map(|(address, reply)| {
        let detail = match reply {
            Ok(status) if mixed.as_ref().is_some_and(|mixed| mixed.restored.contains(&status.node)) => {
                format!(
                    "node {}  restored with epoch {}; run `lockstep health`",
                    status.node, status.lineage.epoch
                )
            }
            Ok(status) if has_no_state(status) => {
                format!("node {}  has no state for this cell (reformatted?); check its logs", status.node)
            }
            Ok(_) => details.next().unwrap_or_default(),
            Err(_) if !is_member(address) => "not a member".to_owned(),
            Err(error) if timed_out.contains(address.as_str()) => {
                format!("{TIMED_OUT}: {}", error_cause(error))
            }
            Err(error) => format!("no response: {}", error_cause(error)),
        };
        [address.to_string(), detail]
    }));
    text
}

/// Fits "candidate", so that columns do not shift during an election.
const ROLE_WIDTH: u16 = 9;

fn member_columns(status: &StatusInfo, members: &StatusReplies) -> [String; 6] {
    [
        format!("node {}", status.node),
        status.role.to_string(),
        format!("term {}", status.term),
        format!("applied {}", status.applied),
        format!("durable {}", status.durable),
        fault(status, members).unwrap_or_default().to_owned(),
    ]
}

/// Returns why a member cannot store entries, if it cannot.
fn fault(status: &StatusInfo, members: &StatusReplies) -> Option<&'static str> {
    if status.is_directory_lost {
        Some("data directory lost")
    } else if status.is_low_on_space || status.is_disk_full {
        Some("disk full")
    } else if status.is_disk_stalled {
        Some("disk stalled")
    } else {
        is_replication_stalled(status.node, members).then_some("replication stalled")
    }
}

fn is_replication_stalled(node: NodeId, members: &StatusReplies) -> bool {
    leader(members).is_some_and(|leader| leader.members.iter().any(|it| it.node == node && it.is_stalled))
}

/// Returns whether a member is a leader or follower and is not lagging.
fn is_caught_up(status: &StatusInfo, committed: LogIndex) -> bool {
    matches!(status.role, ReplicaRole::Leader | ReplicaRole::Follower)
        && status.applied.0 + LAG_MAX >= committed.0
}

/// Names the I/O backend of the responding nodes, per node if they differ.
pub fn describe_backends<'a>(statuses: impl Iterator<Item = &'a StatusInfo>) -> Option<String> {
    let nodes: BTreeMap<NodeId, &str> = statuses.map(|status| (status.node, &*status.io_backend)).collect();
    let first = nodes.values().next()?;
    if nodes.values().all(|backend| backend == first) {
        return Some(format!("I/O backend: {first}\n"));
    }
    let each: Vec<String> = nodes.iter().map(|(node, backend)| format!("node {node} {backend}")).collect();
    Some(format!("I/O backend: {}\n", each.join(", ")))
}

/// Lists the shards of the responding nodes. Nodes with the same shards share a table.
pub fn describe_shards<'a>(statuses: impl Iterator<Item = &'a StatusInfo>) -> String {
    let mut by_node: BTreeMap<NodeId, BTreeSet<ShardView>> = BTreeMap::new();
    for status in statuses {
        by_node.entry(status.node).or_default().insert(status.shard);
    }
    let mut by_shards: BTreeMap<BTreeSet<ShardView>, Vec<NodeId>> = BTreeMap::new();
    for (node, shards) in by_node {
        by_shards.entry(shards).or_default().push(node);
    }
    let mut groups = Vec::from_iter(by_shards);
    groups.sort_by_key(|(_, nodes)| nodes[0]);
    let describe = |(shards, nodes): (BTreeSet<ShardView>, Vec<NodeId>)| {
        let noun = if nodes.len() == 1 { "node" } else { "nodes" };
        let ids: Vec<String> = nodes.iter().map(NodeId::to_string).collect();
        format!("Shards of {noun} {}:\n{}", ids.join(", "), table::indented(shards.iter().map(shard_columns)))
    };
    groups.into_iter().map(describe).collect()
}

/// Describes a shard's number, cells and CPU.
pub fn shard_columns(shard: &ShardView) -> [String; 3] {
    let noun = if shard.cells.count() == 1 { "cell" } else { "cells" };
    let cpu = shard.cpu.map_or("any CPU".to_owned(), |cpu| format!("CPU {cpu}"));
    [format!("shard {}", shard.number), format!("{noun} {}", shard.cells), cpu]
}

/// Returns a shard's number, cells and CPU. The CPU is `null` unless the shard is pinned.
pub fn shard_json(shard: &ShardView) -> Value {
    let cells: Vec<u16> = shard.cells.iter().map(|cell| cell.0).collect();
    json!({ "number": shard.number, "cells": cells, "cpu": shard.cpu })
}

fn grace_period_line(leader: &StatusInfo) -> String {
    if !leader.in_grace_period {
        return String::new();
    }
    let left = |ms| if ms == 0 { "ended".to_owned() } else { format_left(ms) };
    let mut exceptions = Vec::from_iter(&leader.grace_exceptions);
    exceptions.sort_by_key(|(_, ms)| Reverse(**ms));
    let mut text = "  post-restore grace period: ".to_owned();
    for (namespace, ms) in &exceptions {
        text += &format!("{} in {}, ", left(**ms), format_label(namespace));
    }
    if !exceptions.is_empty() {
        text + &left(leader.grace_left_ms) + " elsewhere\n"
    } else if leader.grace_left_ms > 0 {
        text + &left(leader.grace_left_ms) + "\n"
    } else {
        text + "only in namespaces that you may not read\n"
    }
}

/// Returns one cell of `lockstep status --json`.
pub fn as_json(cell: CellId, members: &StatusReplies, answers: &Answers) -> Value {
    let timed_out = answers.timed_out(members);
    let rows: Vec<Value> = members
        .iter()
        .map(|(address, reply)| match reply {
            Ok(status) => json!({
                "address": address,
                "node": status.node.0,
                "role": status.role.name(),
                "version": status.version,
                "io_backend": status.io_backend,
                "shard": shard_json(&status.shard),
                "tls_warning": (!status.tls_warning.is_empty()).then_some(&status.tls_warning),
                "epoch": status.lineage.epoch.0,
                "bootstrap_id":
                    status.lineage.is_bootstrapped().then(|| status.lineage.bootstrap_id.to_string()),
                "backup_warning": (!status.backup_warning.is_empty()).then_some(&status.backup_warning),
                "rolled_back": status.is_rolled_back,
                "term": status.term.to_string(),
                "leader": status.leader.0,
                "committed": status.committed.to_string(),
                "applied": status.applied.to_string(),
                "durable": status.durable.to_string(),
                "sessions": status.sessions.to_string(),
                "locks": status.locks.to_string(),
                "low_on_space": status.is_low_on_space,
                "commit_stalled": status.is_commit_stalled,
                "disk_stalled": status.is_disk_stalled,
                "data_directory_lost": status.is_directory_lost,
                "wal_write_ms": status.wal_write_ms,
                "fullness": status.fullness.ratio(),
                "wal_latency_us": status.wal_latency_us,
                "disk_slow": status.is_disk_slow,
                "replication_stalled": is_replication_stalled(status.node, members),
                "in_grace_period": status.in_grace_period,
                "grace_left_ms": status.grace_left_ms,
                "grace_left_ms_by_namespace": status.grace_exceptions,
                "duplicate_node": (status.duplicate_node != NodeId(0)).then_some(status.duplicate_node.0),
                "digest": format!("{:016x}", status.digest),
            }),
            Err(error) if timed_out.contains(address.as_str()) => {
                json!({ "address": address, "error": format!("{TIMED_OUT}: {}", error_cause(error)) })
            }
            Err(error) => json!({ "address": address, "error": error.to_string() }),
        })
        .collect();
    json!({
        "cell": cell.0,
        "leader": leader(members).map(|status| status.node.0),
        "members": rows,
    })
}
