//! Cluster health, for `lockstep health` and the dashboard.
//!
//! The findings are a pure function of the members' status replies, and of which nodes have answered any query.
//! The most severe one determines the state.

mod cell;
mod kind;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use lockstep_client::Error;
use lockstep_client::admin::{MemberInfo, StatusInfo};
use lockstep_wire::{CellId, LOG_CONFLICT_ADVICE, NodeId, Quarantine, ReplicaRole};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout_at};

use self::kind::Kind;
use crate::activity::CellActivity;
use crate::answers::Answers;
use crate::cluster::{CONCURRENT_CELLS_MAX, Cluster, query_cells};
use crate::status::nodes::{Node, SilentNode};
use crate::status::{self, StatusReplies};
use crate::text::{format_cells, pluralize};

/// The next step for a group whose members are empty, for `health` and for their own logs.
pub const LOST_GROUP_ADVICE: &str = "If most nodes of a group have lost their data for good, \
    the whole cluster needs `lockstep restore`: follow \"Recover from quorum loss\" in docs/ops/restore.md";

/// Cluster health, in order of increasing severity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum HealthState {
    /// All cells grant locks and there are no findings.
    Healthy,
    /// All cells grant locks, but a problem needs attention.
    Degraded,
    /// A running node has refused the caller, sent a reply that cannot be decoded, or answered too late.
    Unknown,
    /// At least one cell cannot grant locks.
    Unavailable,
}

impl HealthState {
    /// Returns the exit code that monitoring systems expect for this state.
    pub fn exit_code(self) -> u8 {
        match self {
            HealthState::Healthy => 0,
            HealthState::Degraded => 1,
            HealthState::Unavailable => 2,
            HealthState::Unknown => 3,
        }
    }

    fn name(self) -> &'static str {
        match self {
            HealthState::Healthy => "healthy",
            HealthState::Degraded => "degraded",
            HealthState::Unknown => "unknown",
            HealthState::Unavailable => "unavailable",
        }
    }
}

/// A problem that affects one or more cells.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Finding {
    /// Severity.
    state: HealthState,
    kind: Kind,
    /// The affected node, if any.
    node: Option<NodeId>,
    /// The affected cells in ascending order. Empty if the finding concerns the whole cluster.
    cells: Vec<CellId>,
    /// Description and suggested fix.
    text: String,
}

impl Finding {
    /// Returns a finding that is worse than a degradation, and names no node.
    fn severe(kind: Kind, text: String) -> Finding {
        let is_unknown = matches!(kind, Kind::CallerRefused | Kind::ReplyNotUnderstood | Kind::TimedOut);
        let state = if is_unknown { HealthState::Unknown } else { HealthState::Unavailable };
        Finding { state, kind, node: None, cells: Vec::new(), text }
    }
}

/// The result of a health check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Health {
    /// The replies of each cell that was checked.
    cells: Arc<[(CellId, StatusReplies)]>,
    answers: Answers,
    /// Whether the cluster was created by `restore --drill`.
    is_drill: bool,
    /// Most severe first.
    findings: Vec<Finding>,
    nodes: Vec<Node>,
    silent_nodes: Vec<SilentNode>,
}

impl Health {
    /// Builds the result for a cluster in which no endpoint has accepted a query.
    pub fn unreachable(endpoints: &[String], error: &Error) -> Health {
        let last_error = status::error_cause(error);
        let (kind, text) = if let Some(unreadable) = explain_unreadable("the cluster", error) {
            unreadable
        } else if matches!(error, Error::NoData { .. }) {
            (
                Kind::WaitingForInit,
                format!(
                    "the nodes that answered have no data. If the cluster has granted locks before, do not \
                     initialize it. Add any nodes that still have data to --endpoints, and check that they \
                     run. {LOST_GROUP_ADVICE}. Replies: {last_error}"
                ),
            )
        } else {
            (
                Kind::NoResponse,
                format!(
                    "no response from {} ({last_error}); check the endpoints, and start or reconnect the nodes",
                    endpoints.join(", ")
                ),
            )
        };
        Health::without_cells(Finding::severe(kind, text))
    }

    /// Builds the result for a cluster that has answered other queries, but not the check's discovery.
    pub fn timed_out() -> Health {
        Health::without_cells(Finding::severe(Kind::TimedOut, describe_timeout("the cluster")))
    }

    fn without_cells(finding: Finding) -> Health {
        Health {
            cells: Arc::default(),
            answers: Answers::default(),
            is_drill: false,
            findings: vec![finding],
            nodes: Vec::new(),
            silent_nodes: Vec::new(),
        }
    }

    /// Returns the result of a check of all cells, given that these leaders have answered a client meanwhile.
    pub fn with_leaders(&self, leaders: &[(CellId, StatusInfo)]) -> Health {
        let mut answers = self.answers.clone();
        for (cell, leader) in leaders {
            if let Some((_, members)) = self.cells.iter().find(|(checked, _)| checked == cell) {
                answers.on_client_read(*cell, leader, members);
            }
        }
        if answers == self.answers {
            return self.clone();
        }
        let mut health = Health { is_drill: self.is_drill, ..evaluate(&self.cells, answers) };
        let strangers = self.findings.iter().filter(|finding| finding.kind == Kind::SeveralClusters);
        health.findings.splice(..0, strangers.cloned());
        health
    }

    /// Adds the largest user of each nearly full cell, if its leader replies and the caller may read that
    /// user. Unlike the result of [`check`], the findings then depend on the caller's permissions.
    pub async fn name_largest_users(&mut self, cluster: &Cluster) {
        for finding in self.findings.iter_mut().filter(|finding| finding.kind == Kind::CellNearlyFull) {
            let Ok(client) = cluster.connect().await else { return };
            for cell in finding.cells.iter().rev() {
                let reply = CellActivity::read(&client, *cell, "", 0).await;
                if let Some(user) = reply.ok().and_then(|reply| reply.describe_largest_user()) {
                    finding.text.insert_str(0, &format!("{user} of cell {cell}; "));
                }
            }
        }
    }

    /// Returns the state of the most severe finding.
    pub fn state(&self) -> HealthState {
        self.findings.iter().map(|finding| finding.state).max().unwrap_or(HealthState::Healthy)
    }

    /// Returns whether a node has refused the caller, so that another caller may get another result.
    pub fn is_caller_refused(&self) -> bool {
        self.findings.iter().any(|finding| finding.kind == Kind::CallerRefused)
    }

    /// Returns a one-line summary suitable for an alert.
    fn summary(&self) -> String {
        let mut kinds: Vec<&str> = Vec::new();
        let mut unavailable: Vec<CellId> = Vec::new();
        for finding in &self.findings {
            if !kinds.contains(&finding.kind.name()) {
                kinds.push(finding.kind.name());
            }
            if finding.state == HealthState::Unavailable {
                unavailable.extend(&finding.cells);
            }
        }
        unavailable.sort_unstable();
        unavailable.dedup();
        let state = self.state().name();
        let kinds = kinds.join(", ");
        let all = if self.cells.len() == 1 {
            "1 cell available".to_owned()
        } else {
            format!("all {} cells available", self.cells.len())
        };
        let summary = match self.state() {
            HealthState::Healthy => format!("{state}: {all}"),
            HealthState::Degraded => format!("{state}: {all}; {kinds}"),
            HealthState::Unknown => format!("{state}: {kinds}"),
            HealthState::Unavailable if unavailable.is_empty() => format!("{state}: {kinds}"),
            HealthState::Unavailable => {
                format!(
                    "{state}: {} of {}; {kinds}",
                    unavailable.len(),
                    pluralize(self.cells.len() as u64, "cell")
                )
            }
        };
        if self.is_drill { summary + " (this cluster is a restore drill)" } else { summary }
    }

    /// Returns the summary, then one line per finding.
    pub fn describe(&self) -> String {
        let mut text = self.summary();
        for Finding { kind, cells, text: message, .. } in &self.findings {
            text += "\n";
            if !cells.is_empty() {
                text += &format!("{}: ", format_cells(cells));
            }
            text += &format!("{message}. See {}", kind.section());
        }
        text
    }

    /// Returns the output of `lockstep health --json`.
    pub fn as_json(&self) -> Value {
        let findings = self.findings.iter().map(|finding| {
            json!({
                "state": finding.state.name(),
                "kind": finding.kind.name(),
                "node": finding.node.map(|node| node.0),
                "cells": finding.cells.iter().map(|cell| cell.0).collect::<Vec<_>>(),
                "message": finding.text,
                "see": finding.kind.section(),
            })
        });
        json!({
            "state": self.state().name(),
            "summary": self.summary(),
            "drill": self.is_drill,
            "findings": findings.collect::<Vec<_>>(),
            "nodes": self.nodes.iter().map(Node::as_json).collect::<Value>(),
            "silent_nodes": self.silent_nodes.iter().map(SilentNode::as_json).collect::<Value>(),
        })
    }
}

/// Checks the cell `only`, or else all cells. Discovery may use half of the timeout, and the cells share the
/// rest.
///
/// # Errors
///
/// Fails if no endpoint responds or accepts the credentials, or the cell does not exist.
pub async fn check(cluster: &Cluster, only: Option<u16>) -> Result<Health, Error> {
    // Reserve 10% for process startup and exit.
    let end = Instant::now() + cluster.timeout * 9 / 10;
    let mut cluster =
        Cluster { answers: Arc::default(), is_patient: true, ..cluster.with_timeout(cluster.timeout / 2) };
    let cells = match cluster.discover(only).await {
        Err(error @ Error::Unavailable { .. }) => {
            // A node of another cluster is no sign of life.
            cluster.id = cluster.expected_id.unwrap_or_default();
            let members =
                timeout_at(end, status::query_briefly(&cluster, CellId(0))).await.unwrap_or_default();
            return match status::refusal_in(&members) {
                Some(refusal) => Ok(Health::unreachable(&cluster.endpoints, refusal)),
                None if members.values().any(Result::is_ok) => Ok(Health::timed_out()),
                None => Err(error),
            };
        }
        result => result?,
    };
    let batches = u32::try_from(cells.len().div_ceil(CONCURRENT_CELLS_MAX)).unwrap_or(u32::MAX);
    // Allow three rounds per batch: the endpoints, the members they list, and a retry if there is no leader.
    cluster.timeout = (end - Instant::now()) / (3 * batches);
    let query = |cell| {
        let cluster = cluster.clone();
        async move {
            let mut replies = timeout_at(end, status::query(&cluster, cell)).await.unwrap_or_default();
            // The first replies still count if no time is left for the retry.
            _ = timeout_at(end, status::retry_if_leaderless(&cluster, cell, &mut replies)).await;
            if partitioned_followers(&replies).is_empty() {
                return (cell, replies);
            }
            // A node that has just started may have reached the leader before the other members.
            let again = async {
                sleep(cluster.timeout.min(status::SETTLE_TIME)).await;
                status::query_with_retry(&cluster, cell).await
            };
            (cell, timeout_at(end, again).await.unwrap_or(replies))
        }
    };
    let (replies, stranger) =
        tokio::join!(query_cells(&cells, query), cluster.describe_stranger(cluster.timeout));
    let answers = cluster.answers().clone();
    let mut health = Health { is_drill: cluster.id.is_drill(), ..evaluate(&replies, answers) };
    if only.is_some() {
        // The leader of another cell may save the backups.
        health.findings.retain(|finding| finding.kind != Kind::BackupOverdue);
    }
    if let Some(stranger) = stranger {
        let text = format!(
            "{stranger}. Clients with these endpoints can hold the same lock at once. Correct the endpoints, \
             or stop the cluster that was created by mistake"
        );
        health.findings.insert(0, Finding::severe(Kind::SeveralClusters, text));
    }
    Ok(health)
}

/// Returns whether so many voters of a cell are empty that the others are no majority.
pub fn has_lost_majority(members: &StatusReplies) -> bool {
    let statuses = members.values().flatten().filter(|status| status::has_seen_bootstrap(status));
    let voters: BTreeSet<&String> = match statuses.max_by_key(|status| status.committed) {
        Some(status) => status.members.iter().filter(|it| it.is_voter).map(|it| &it.address).collect(),
        None => members.keys().collect(),
    };
    let empty = voters.iter().filter(|address| members.get(**address).is_some_and(is_empty_node)).count();
    empty > 0 && 2 * empty >= voters.len()
}

/// Reports the nodes that have outlived a restore.
fn check_epochs(cells: &[(CellId, StatusReplies)]) -> Option<Finding> {
    let replies = cells.iter().flat_map(|(_, members)| members);
    let lineages =
        replies.filter_map(|(address, reply)| Some((address.as_str(), reply.as_ref().ok()?.lineage)));
    let lineages = lineages.filter(|(_, lineage)| lineage.is_bootstrapped());
    let highest = lineages.clone().map(|(_, lineage)| lineage.epoch).max()?;
    let older: BTreeSet<&str> =
        lineages.filter(|(_, lineage)| lineage.epoch < highest).map(|(address, _)| address).collect();
    (!older.is_empty()).then(|| {
        let text = format!(
            "the cluster was restored with epoch {highest}, but a lower epoch is still running at {}, and \
             can grant the same locks. Stop the nodes of one epoch, and keep their data",
            Vec::from_iter(older).join(", ")
        );
        Finding::severe(Kind::SeveralEpochs, text)
    })
}

/// Reports the nodes whose committed entries a leader has contradicted.
fn check_conflicts(cells: &[(CellId, StatusReplies)]) -> Vec<Finding> {
    let mut conflicts: BTreeMap<NodeId, Vec<CellId>> = BTreeMap::new();
    for (cell, members) in cells {
        for node in quarantined(members, Quarantine::LogConflict) {
            conflicts.entry(node).or_default().push(*cell);
        }
    }
    let findings = conflicts.into_iter().map(|(node, cells)| {
        let text =
            format!("a leader contradicts the committed entries of node {node}. {LOG_CONFLICT_ADVICE}");
        Finding { state: HealthState::Unavailable, kind: Kind::LogConflict, node: Some(node), cells, text }
    });
    findings.collect()
}

/// Reports that no node saves backups, although one has had a schedule for a whole interval under its leader.
/// A node that tries to save one reports its own failure.
fn check_backup_schedule(cells: &[(CellId, StatusReplies)]) -> Option<Finding> {
    let mut in_lower_cell = BTreeSet::new();
    let mut finding = None;
    for (cell, members) in cells {
        let leader = status::leader(members)?;
        let node = leader.node;
        let is_responsible = !in_lower_cell.contains(&node);
        in_lower_cell.extend(leader.members.iter().map(|member| member.node));
        if !is_responsible {
            continue;
        }
        if leader.has_backup_schedule {
            return None;
        }
        if members.values().flatten().any(|status| status.is_backup_due && status.term == leader.term) {
            let text = format!(
                "node {node} leads the cell but has no `[backup]` table, so it has saved no backup for a \
                 whole interval; give every node the table, with a rolling restart"
            );
            let state = HealthState::Degraded;
            let cells = vec![*cell];
            finding.get_or_insert(Finding {
                state,
                kind: Kind::BackupOverdue,
                node: Some(node),
                cells,
                text,
            });
        }
    }
    finding
}

/// Returns the pairs of voters that respond and follow the leader, but have no link to each other.
fn partitioned_followers(members: &StatusReplies) -> BTreeSet<[NodeId; 2]> {
    let listed = status::leader(members).into_iter().flat_map(|leader| &leader.members);
    let followers: BTreeMap<NodeId, &StatusInfo> = listed
        .filter(|member| member.is_voter && member.is_reachable)
        .filter_map(|member| Some((member.node, reply_from(members, member.node)?)))
        .filter(|(_, status)| status.role == ReplicaRole::Follower)
        .collect();
    let mut pairs = BTreeSet::new();
    for (node, status) in &followers {
        let others = status.members.iter().filter(|it| !it.is_reachable && followers.contains_key(&it.node));
        pairs.extend(others.map(|other| [other.node.min(*node), other.node.max(*node)]));
    }
    pairs
}

fn quarantined(members: &StatusReplies, reason: Quarantine) -> BTreeSet<NodeId> {
    let affected =
        members.values().flatten().filter(|status| status.role == ReplicaRole::Quarantined(reason));
    affected.map(|status| status.node).collect()
}

/// Derives findings from the members' replies.
fn evaluate(cells: &[(CellId, StatusReplies)], answers: Answers) -> Health {
    let nodes = Node::all(cells);
    let silent_nodes = SilentNode::all(cells, &answers);
    let mut findings = Vec::from_iter(check_epochs(cells));
    let conflicts = check_conflicts(cells);
    if !conflicts.is_empty() {
        // The advice of other findings, such as to replace a node, could delete the newest data.
        findings.extend(conflicts);
        return Health { cells: cells.into(), answers, is_drill: false, findings, nodes, silent_nodes };
    }
    let context = cell::Context::new(cells, &nodes, &answers);
    for (cell, members) in cells {
        for mut finding in cell::check(*cell, members, &context) {
            let is_same = |other: &&mut Finding| {
                other.state == finding.state && other.kind == finding.kind && other.text == finding.text
            };
            match findings.iter_mut().find(is_same) {
                Some(other) if other.cells.contains(cell) => {}
                Some(other) => other.cells.push(*cell),
                None => {
                    finding.cells.push(*cell);
                    findings.push(finding);
                }
            }
        }
    }
    findings.extend(check_backup_schedule(cells));
    findings.sort_by_key(|finding| std::cmp::Reverse(finding.state));
    Health { cells: cells.into(), answers, is_drill: false, findings, nodes, silent_nodes }
}

/// Returns the next step for a member whose directory is empty, for `health` and for the node's own log.
/// `options` are appended to the command.
pub fn advise_empty_member(member: &MemberInfo, options: &str) -> String {
    let MemberInfo { node, address, is_voter, .. } = member;
    if *is_voter {
        return format!("if its data is lost, run `lockstep members replace {node} {address}{options}`");
    }
    // Replacing a learner would add a voter, and remove none.
    format!(
        "if it is a target of `cells move`, rerun that move. Otherwise, if its data is lost, do not replace \
         it: run `lockstep members remove {node}{options}`, and then rerun the command that added it"
    )
}

fn describe_timeout(subject: &str) -> String {
    format!(
        "the check timed out waiting for {subject}, which is running; repeat the check, and if this lasts, \
         look at the host's load and at client connectivity"
    )
}

/// Explains the failure of a query, if a running node has answered it.
fn explain_unreadable(subject: &str, error: &Error) -> Option<(Kind, String)> {
    match error {
        Error::Undecodable { last_error, .. } => {
            let advice = "the node is running. Check its `/readyz`, and run `lockstep health` with the binary of \
                its version";
            Some((Kind::ReplyNotUnderstood, format!("{last_error}; {advice}")))
        }
        Error::Rejected { detail, .. } if status::is_refusal(error) => {
            let advice = "check its health with other credentials";
            Some((
                Kind::CallerRefused,
                format!("{subject} is running, but refuses this caller ({detail}); {advice}"),
            ))
        }
        _ => None,
    }
}

fn is_empty_node(reply: &Result<StatusInfo, Error>) -> bool {
    matches!(reply, Err(Error::NoData { .. }))
}

/// Finds a node's reply by id, regardless of the address queried.
fn reply_from(members: &StatusReplies, node: NodeId) -> Option<&StatusInfo> {
    members.values().flatten().find(|status| status.node == node)
}

#[cfg(test)]
mod tests;
