//! `lockstep status`, and the leader discovery that other subcommands share.
//!
//! Each member is queried directly. Exit code 0 means that every cell has a leader that commits entries.

pub(crate) mod election;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use clap::Args;
use lockstep_client::Error;
use lockstep_client::admin::status_of;
use lockstep_client::core::StatusInfo;
use lockstep_wire::{CellId, LogIndex, NodeId, Status};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::{Cluster, TIMEOUT_MIN, exit, pluralize, print, query_cells, table};

/// Upper bound on one member's status query, regardless of `--timeout`.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for follow-up queries, when the user has already waited.
pub(crate) const SHORT_TIMEOUT: Duration = Duration::from_millis(500);

/// Lag in entries that still counts as healthy. Members reply at different times while a busy cell keeps
/// committing.
pub(crate) const LAG_MAX: u64 = 4_096;

/// Delay between attempts to find a leader.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// How long to retry transient rejections: enough for a leader to contact its members or commit a pending
/// membership change.
pub(crate) const SETTLE_TIME: Duration = Duration::from_secs(1);

const NOT_BOOTSTRAPPED: &str =
    "not bootstrapped: all initial members must be online at the same time. If they are, check their logs";
/// Used when some members are down, since a reformatted node also reports that it is not bootstrapped.
const BOOTSTRAP_UNKNOWN: &str = "no responding node has state for this cell; start the other members (a new cell bootstraps once all \
 of them are online)";
pub(crate) const COMMITS_STALLED: &str =
    "commits are stalled; locks cannot be granted until a majority can receive and store entries";
const LEADERLESS: &str =
    "no leader; locks cannot be granted until a majority of members is online and elects one";

/// Show cell status and unhealthy members.
#[derive(Args, Debug)]
pub struct StatusArgs {
    /// Show only this cell, with all its members (default: all cells).
    #[arg(long, value_name = "ID")]
    cell: Option<u16>,
    /// Print JSON (64-bit integers as strings).
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: Cluster,
}

/// Status replies by address.
pub(crate) type StatusReplies = BTreeMap<String, Result<StatusInfo, Error>>;

pub(crate) async fn run(mut args: StatusArgs) -> Result<u8, Error> {
    let cells = args.cluster.discover(args.cell).await?;
    let is_brief = cells.len() > 1;
    let query = |cell| {
        let cluster = args.cluster.clone();
        async move { (cell, query_with_retry(&cluster, cell).await) }
    };
    let all = query_cells(&cells, query).await;
    if args.json {
        let cells: Vec<Value> = all.iter().map(|(cell, members)| as_json(*cell, members)).collect();
        print(&json!({ "cells": cells }).to_string());
    } else {
        let texts = all.iter().map(|(cell, members)| describe(*cell, members, is_brief));
        let statuses = all.iter().flat_map(|(_, members)| members.values().flatten());
        print(&texts.chain(describe_backends(statuses)).collect::<String>());
    }
    let are_all_committing =
        all.iter().all(|(_, members)| leader(members).is_some_and(|leader| !leader.is_commit_stalled));
    Ok(if are_all_committing { 0 } else { exit::NO_CLUSTER })
}

/// Queries the endpoints and every member they list, and waits for all results.
pub(crate) async fn query(cluster: &Cluster, cell: CellId) -> StatusReplies {
    query_until(cluster, cell, |_| false).await
}

/// Like [`query`], but retries once if there is no leader, since an election may have finished while waiting
/// for unreachable members.
pub(crate) async fn query_with_retry(cluster: &Cluster, cell: CellId) -> StatusReplies {
    let mut members = query(cluster, cell).await;
    if leader(&members).is_none() && members.values().flatten().any(has_seen_bootstrap) {
        let quick = Cluster { timeout: cluster.timeout.min(SHORT_TIMEOUT), ..cluster.clone() };
        for (address, reply) in query_until(&quick, cell, is_leader_confirmed).await {
            if reply.is_ok() {
                members.insert(address, reply);
            }
        }
    }
    members
}

/// Returns the leader's address and status as soon as it is confirmed, without waiting for unresponsive
/// members.
///
/// # Errors
///
/// Fails if the cell has no reachable leader.
pub async fn find_leader(cluster: &Cluster, cell: CellId) -> Result<(String, StatusInfo), Error> {
    leader_of(cell, &query_until(cluster, cell, is_leader_confirmed).await)
}

/// Like [`find_leader`], but retries until the timeout while an election is possible.
///
/// # Errors
///
/// Fails if the cell has no reachable leader within the timeout.
pub async fn wait_for_leader(cluster: &Cluster, cell: CellId) -> Result<(String, StatusInfo), Error> {
    let deadline = Instant::now() + cluster.timeout;
    loop {
        let timeout = deadline.saturating_duration_since(Instant::now()).max(TIMEOUT_MIN);
        let members = query_until(&Cluster { timeout, ..cluster.clone() }, cell, is_leader_confirmed).await;
        let may_elect =
            members.values().any(Result::is_ok) && !is_none_bootstrapped(&members) && !is_joining(&members);
        match leader_of(cell, &members) {
            Err(Error::Unavailable { .. }) if may_elect && Instant::now() < deadline => {
                sleep(RETRY_INTERVAL).await
            }
            outcome => return outcome,
        }
    }
}

/// Like [`wait_for_leader`], but returns a follower if only the other members can reach the leader.
pub(crate) async fn wait_for_leader_or_follower(
    cluster: &Cluster,
    cell: CellId,
) -> Result<(String, StatusInfo), Error> {
    let deadline = Instant::now() + cluster.timeout;
    let members = query_until(cluster, cell, is_leader_confirmed).await;
    if leader(&members).is_some() {
        return leader_of(cell, &members);
    }
    let is_linked =
        |status: &StatusInfo| status.members.iter().any(|it| it.node == status.leader && it.is_reachable);
    for (address, _) in members.iter().filter(|(_, reply)| reply.as_ref().is_ok_and(is_linked)) {
        // An election may have finished while the query waited for the leader.
        let timeout = cluster.timeout.min(MEMBER_TIMEOUT);
        if let Ok(status) = status_of(address, (cluster.id, cell), timeout, &cluster.credentials).await
            && is_linked(&status)
        {
            return Ok((address.clone(), status));
        }
    }
    let timeout = deadline.saturating_duration_since(Instant::now());
    if timeout < TIMEOUT_MIN {
        return leader_of(cell, &members);
    }
    wait_for_leader(&Cluster { timeout, ..cluster.clone() }, cell).await
}

fn leader_of(cell: CellId, members: &StatusReplies) -> Result<(String, StatusInfo), Error> {
    if let Some((address, status)) = leader_at(members) {
        return Ok((address.to_owned(), status.clone()));
    }
    let operation = format!("looking for the leader of cell {cell}");
    let rejection = members.values().find_map(|reply| match reply {
        Err(Error::Rejected { status: Status::WrongCell, detail, .. }) => Some(detail),
        Ok(_) | Err(_) => None,
    });
    match rejection {
        Some(detail) => Err(Error::Invalid { operation, detail: detail.clone() }),
        None => Err(Error::Unavailable { operation, last_error: describe_replies(members) }),
    }
}

/// Lists each member's reply for a "no leader" error.
fn describe_replies(members: &StatusReplies) -> String {
    if let Some(reason) = unreachable_leader(members) {
        return reason;
    }
    let lines = members.iter().map(|(address, reply)| match reply {
        Ok(status) => format!("{address}: node {} is {}", status.node, status.role),
        Err(error) => {
            let reason = error_cause(error);
            match reason.starts_with(address.as_str()) {
                true => reason,
                false => format!("{address}: {reason}"),
            }
        }
    });
    format!("no leader found; {}", lines.collect::<Vec<_>>().join("; "))
}

/// Returns whether a node claims leadership, enough members have replied, and none has a higher term.
///
/// A majority of members is enough. So are all the followers that the leader can reach, because with learners
/// a quorum may be less than half of the members. A stale leader that resumes from a pause reaches no
/// followers and does not qualify.
fn is_leader_confirmed(members: &StatusReplies) -> bool {
    let Some(leader) = leader(members) else { return false };
    let replies = members.values().flatten();
    let confirming: BTreeSet<NodeId> =
        replies.clone().filter(|status| status.term <= leader.term).map(|status| status.node).collect();
    let mut followers =
        leader.members.iter().filter(|it| it.is_reachable && it.node != leader.node).peekable();
    let are_enough = confirming.len() > leader.members.len() / 2
        || (followers.peek().is_some() && followers.all(|it| confirming.contains(&it.node)));
    are_enough && replies.into_iter().all(|status| status.term <= leader.term)
}

/// Concurrently queries the endpoints and every member they list, until all queries finish or `is_draining`
/// returns true.
async fn query_until(
    cluster: &Cluster,
    cell: CellId,
    is_enough: impl Fn(&StatusReplies) -> bool,
) -> StatusReplies {
    let (mut replies, mut queried, mut in_flight) = (StatusReplies::new(), BTreeSet::new(), JoinSet::new());
    let (id, timeout) = (cluster.id, cluster.timeout.min(MEMBER_TIMEOUT));
    let mut query = |address: &str, in_flight: &mut JoinSet<_>| {
        if !address.is_empty() && queried.insert(address.to_owned()) {
            let (address, credentials) = (address.to_owned(), cluster.credentials.clone());
            in_flight.spawn(async move {
                let reply = status_of(&address, (id, cell), timeout, &credentials).await;
                (address, reply)
            });
        }
    };
    cluster.endpoints.iter().for_each(|endpoint| query(endpoint, &mut in_flight));
    while let Some(reply) = in_flight.join_next().await {
        let (address, reply) = reply.expect("query task panicked or was cancelled");
        if let Ok(status) = &reply {
            status.members.iter().for_each(|member| query(&member.address, &mut in_flight));
        }
        replies.insert(address, reply);
        if is_enough(&replies) {
            break;
        }
    }
    replies
}

pub(crate) fn leader(members: &StatusReplies) -> Option<&StatusInfo> {
    leader_at(members).map(|(_, status)| status)
}

/// Returns the address and status of the leader with the highest term.
fn leader_at(members: &StatusReplies) -> Option<(&str, &StatusInfo)> {
    let replies =
        members.iter().filter_map(|(address, reply)| Some((address.as_str(), reply.as_ref().ok()?)));
    let leaders = replies.filter(|(_, status)| status.role == "leader");
    leaders.max_by_key(|(_, status)| status.term)
}

/// Formats a cell's status. With `is_brief`, omits healthy members.
fn describe(cell: CellId, members: &StatusReplies, is_brief: bool) -> String {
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
        None if is_joining(members) => {
            format!(
                "cell {cell}: waiting to join; run `lockstep members add HOST:PORT` against the \
                 cluster (initial members of a new cluster must not set `join = true`)\n"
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
    let has_no_state = |status: &StatusInfo| status.role == "bootstrapping" && is_bootstrapped;
    // A message spans all columns after the address, so those columns are aligned separately.
    let replies = shown.iter().filter_map(|(_, reply)| reply.as_ref().ok());
    let details =
        replies.filter(|status| !has_no_state(status)).map(|status| member_columns(status, members));
    let mut details = table::align(details, &[0, ROLE_WIDTH]).into_iter();
    text += &table::indented(shown.iter().map(|(address, reply)| {
        let detail = match reply {
            Ok(status) if has_no_state(status) => {
                format!("node {}  has no state for this cell (reformatted?); check its logs", status.node)
            }
            Ok(_) => details.next().unwrap_or_default(),
            Err(_) if !is_member(address) => "not a member".to_owned(),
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
        status.role.clone(),
        format!("term {}", status.term),
        format!("applied {}", status.applied),
        format!("durable {}", status.durable),
        fault(status, members).unwrap_or_default().to_owned(),
    ]
}

/// Returns why a member cannot store entries, if it cannot.
fn fault(status: &StatusInfo, members: &StatusReplies) -> Option<&'static str> {
    if status.is_low_on_space {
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
    ["leader", "follower"].contains(&status.role.as_str()) && status.applied.0 + LAG_MAX >= committed.0
}

/// Names the I/O backend of the responding nodes, per node if they differ.
fn describe_backends<'a>(statuses: impl Iterator<Item = &'a StatusInfo>) -> Option<String> {
    let nodes: BTreeMap<NodeId, &str> = statuses.map(|status| (status.node, &*status.io_backend)).collect();
    let first = nodes.values().next()?;
    if nodes.values().all(|backend| backend == first) {
        return Some(format!("I/O backend: {first}\n"));
    }
    let each: Vec<String> = nodes.iter().map(|(node, backend)| format!("node {node} {backend}")).collect();
    Some(format!("I/O backend: {}\n", each.join(", ")))
}

fn grace_period_line(leader: &StatusInfo) -> String {
    match leader.in_grace_period {
        true => format!(
            "  post-restore grace period: requests are queued for another {} s\n",
            leader.grace_left_ms.div_ceil(1_000)
        ),
        false => String::new(),
    }
}

/// Returns whether only nodes waiting to join have replied.
pub(crate) fn is_joining(members: &StatusReplies) -> bool {
    let mut replies = members.values().flatten().peekable();
    replies.peek().is_some() && replies.all(|status| status.role == "joining")
}

/// A joining node learns the membership only from a bootstrapped cell.
pub(crate) fn has_seen_bootstrap(status: &StatusInfo) -> bool {
    match status.role.as_str() {
        "bootstrapping" => false,
        "joining" => !status.members.is_empty(),
        _ => true,
    }
}

/// Returns whether no responding node has seen a bootstrap, and not all of them are joining. A reformatted
/// node has not seen one either, so a single bootstrapped member overrides the rest.
pub(crate) fn is_none_bootstrapped(members: &StatusReplies) -> bool {
    let mut replies = members.values().flatten();
    replies.clone().any(|status| status.role == "bootstrapping") && !replies.any(has_seen_bootstrap)
}

pub(crate) fn leaderless_reason(members: &StatusReplies) -> String {
    if !is_none_bootstrapped(members) {
        let reason = unreachable_leader(members).or_else(|| election::obstacle(members));
        return reason.unwrap_or_else(|| LEADERLESS.to_owned());
    }
    let reason = if members.values().all(Result::is_ok) { NOT_BOOTSTRAPPED } else { BOOTSTRAP_UNKNOWN };
    reason.to_owned()
}

/// Explains why the leader that the other members report did not respond.
pub(crate) fn unreachable_leader(members: &StatusReplies) -> Option<String> {
    let newest = members.values().flatten().max_by_key(|status| (status.term, status.leader))?;
    let error = members.get(&newest.leader_address)?.as_ref().err()?;
    Some(format!("cannot reach the leader, node {}: {}", newest.leader, error_cause(error)))
}

/// Briefly queries a cell's members and, if it has no leader or is stalled, explains why.
pub(crate) async fn diagnose_outage(cluster: &Cluster, cell: CellId) -> Option<String> {
    let quick = Cluster { timeout: cluster.timeout.min(SHORT_TIMEOUT), ..cluster.clone() };
    outage_reason(&query_until(&quick, cell, |members| leader(members).is_some()).await)
}

fn outage_reason(members: &StatusReplies) -> Option<String> {
    if let Some(leader) = leader(members) {
        return leader.is_commit_stalled.then(|| COMMITS_STALLED.to_owned());
    }
    if is_joining(members) {
        return None;
    }
    if is_none_bootstrapped(members) || unreachable_leader(members).is_some() {
        return Some(leaderless_reason(members));
    }
    let voters = election::Voters::of(members)?;
    let mut reason = if voters.has_majority() {
        voters.slow_disk_advice().unwrap_or_else(|| "no leader elected yet".to_owned())
    } else {
        let total = pluralize(voters.total as u64, "member");
        format!("no leader: only {} of {total} responded", voters.replies.len())
    };
    let stalled = members.values().flatten().filter(|status| status.is_disk_stalled);
    for node in stalled.map(|status| status.node).collect::<BTreeSet<_>>() {
        reason += &format!("; disk stalled on node {node}");
    }
    Some(reason)
}

/// Returns the cause of a failed query without its context.
pub(crate) fn error_cause(error: &Error) -> String {
    match error {
        Error::Unavailable { last_error: reason, .. } => reason.clone(),
        other => other.to_string(),
    }
}

fn as_json(cell: CellId, members: &StatusReplies) -> Value {
    let rows: Vec<Value> = members
        .iter()
        .map(|(address, reply)| match reply {
            Ok(status) => json!({
                "address": address,
                "node": status.node.0,
                "role": status.role,
                "io_backend": status.io_backend,
                "tls_warning": (!status.tls_warning.is_empty()).then_some(&status.tls_warning),
                "epoch": status.lineage.epoch.0,
                "bootstrap_id": status.lineage.is_bootstrapped().then(|| status.lineage.bootstrap_id.to_string()),
                "backup_warning": (!status.backup_warning.is_empty()).then_some(&status.backup_warning),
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
                "wal_write_ms": status.wal_write_ms,
                "replication_stalled": is_replication_stalled(status.node, members),
                "in_grace_period": status.in_grace_period,
                "grace_left_ms": status.grace_left_ms,
                "duplicate_node": (status.duplicate_node != NodeId(0)).then_some(status.duplicate_node.0),
                "digest": format!("{:016x}", status.digest),
            }),
            Err(error) => json!({ "address": address, "error": error.to_string() }),
        })
        .collect();
    json!({
        "cell": cell.0,
        "leader": leader(members).map(|status| status.node.0),
        "members": rows,
    })
}

#[cfg(test)]
mod tests;
