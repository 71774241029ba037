//! Cluster health, for `lockstep health` and the dashboard.
//!
//! The findings are a pure function of the members' status replies. The most severe one determines the state.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_client::Error;
use lockstep_client::admin::{MemberInfo, StatusInfo};
use lockstep_client::internal::format_left;
use lockstep_wire::diagnosis::Fullness;
use lockstep_wire::stream::describe_lost_probe;
use lockstep_wire::{CellId, LOG_CONFLICT_ADVICE, NodeId, Quarantine, ReplicaRole};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout_at};

use crate::activity::CellActivity;
use crate::cluster::{CONCURRENT_CELLS_MAX, Cluster, query_cells};
use crate::status::nodes::Node;
use crate::status::restore::{MixedRestore, describe_initial_states};
use crate::status::{self, StatusReplies};
use crate::text::{format_cells, pluralize};

const WAITING_FOR_INIT: &str = "waiting for init";
const PARTLY_RESTORED: &str = "partly restored";
const NEARLY_FULL: &str = "cell nearly full";
const BACKUP_OVERDUE: &str = "backup overdue";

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
        }
    }

    fn name(self) -> &'static str {
        match self {
            HealthState::Healthy => "healthy",
            HealthState::Degraded => "degraded",
            HealthState::Unavailable => "unavailable",
        }
    }
}

/// A problem that affects one or more cells.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Finding {
    /// Severity.
    state: HealthState,
    /// A short, stable identifier that scripts can match on.
    kind: &'static str,
    /// The affected node, if any.
    node: Option<NodeId>,
    /// The affected cells in ascending order. Empty if the finding concerns the whole cluster.
    cells: Vec<CellId>,
    /// Description and suggested fix.
    text: String,
}

impl Finding {
    fn of_cluster(kind: &'static str, text: String) -> Finding {
        Finding { state: HealthState::Unavailable, kind, node: None, cells: Vec::new(), text }
    }
}

/// The result of a health check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Health {
    /// Number of cells checked.
    cells: usize,
    /// Whether the cluster was created by `restore --drill`.
    is_drill: bool,
    /// Most severe first.
    findings: Vec<Finding>,
    nodes: Vec<Node>,
}

impl Health {
    /// Builds the result for a cluster in which no endpoint responded.
    pub fn unreachable(endpoints: &[String], error: &Error) -> Health {
        let last_error = status::error_cause(error);
        let (kind, text) = if matches!(error, Error::NoData { .. }) {
            (
                WAITING_FOR_INIT,
                format!(
                    "the nodes that answered have no data. If the cluster has granted locks before, do not \
                     initialize it. Add any nodes that still have data to --endpoints, and check that they \
                     run. {LOST_GROUP_ADVICE}. Replies: {last_error}"
                ),
            )
        } else {
            ("no response", format!("no response from {} ({last_error})", endpoints.join(", ")))
        };
        Health {
            cells: 0,
            is_drill: false,
            findings: vec![Finding::of_cluster(kind, text)],
            nodes: Vec::new(),
        }
    }

    /// Adds the largest user of each nearly full cell, if its leader replies and the caller may read that
    /// user. Unlike the result of [`check`], the findings then depend on the caller's permissions.
    pub async fn name_largest_users(&mut self, cluster: &Cluster) {
        for finding in self.findings.iter_mut().filter(|finding| finding.kind == NEARLY_FULL) {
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

    /// Returns a one-line summary suitable for an alert.
    fn summary(&self) -> String {
        let mut kinds: Vec<&str> = Vec::new();
        let mut unavailable: Vec<CellId> = Vec::new();
        for finding in &self.findings {
            if !kinds.contains(&finding.kind) {
                kinds.push(finding.kind);
            }
            if finding.state == HealthState::Unavailable {
                unavailable.extend(&finding.cells);
            }
        }
        unavailable.sort_unstable();
        unavailable.dedup();
        let state = self.state().name();
        let kinds = kinds.join(", ");
        let all = if self.cells == 1 {
            "1 cell available".to_owned()
        } else {
            format!("all {} cells available", self.cells)
        };
        let summary = match self.state() {
            HealthState::Healthy => format!("{state}: {all}"),
            HealthState::Degraded => format!("{state}: {all}; {kinds}"),
            HealthState::Unavailable if unavailable.is_empty() => format!("{state}: {kinds}"),
            HealthState::Unavailable => {
                format!("{state}: {} of {}; {kinds}", unavailable.len(), pluralize(self.cells as u64, "cell"))
            }
        };
        if self.is_drill { summary + " (this cluster is a restore drill)" } else { summary }
    }

    /// Returns the summary, then one line per finding.
    pub fn describe(&self) -> String {
        let mut text = self.summary();
        for Finding { cells, text: message, .. } in &self.findings {
            text += "\n";
            if !cells.is_empty() {
                text += &format!("{}: ", format_cells(cells));
            }
            text += message;
        }
        text
    }

    /// Returns the output of `lockstep health --json`.
    pub fn as_json(&self) -> Value {
        let findings = self.findings.iter().map(|finding| {
            json!({
                "state": finding.state.name(),
                "kind": finding.kind,
                "node": finding.node.map(|node| node.0),
                "cells": finding.cells.iter().map(|cell| cell.0).collect::<Vec<_>>(),
                "message": finding.text,
            })
        });
        json!({
            "state": self.state().name(),
            "summary": self.summary(),
            "drill": self.is_drill,
            "findings": findings.collect::<Vec<_>>(),
            "nodes": self.nodes.iter().map(Node::as_json).collect::<Value>(),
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
    let mut cluster = cluster.with_timeout(cluster.timeout / 2);
    let cells = cluster.discover(only).await?;
    let batches = u32::try_from(cells.len().div_ceil(CONCURRENT_CELLS_MAX)).unwrap_or(u32::MAX);
    // Allow three rounds per batch: the endpoints, the members they list, and a retry if there is no leader.
    cluster.timeout = (end - Instant::now()) / (3 * batches);
    let query = |cell| {
        let cluster = cluster.clone();
        async move {
            let replies = timeout_at(end, status::query_with_retry(&cluster, cell)).await;
            let replies = replies.unwrap_or_default();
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
    let (replies, stranger) = tokio::join!(
        query_cells(&cells, query),
        cluster.describe_stranger(cluster.timeout.min(status::MEMBER_TIMEOUT))
    );
    let mut health = Health { is_drill: cluster.id.is_drill(), ..evaluate(&replies) };
    if only.is_some() {
        // The leader of another cell may save the backups.
        health.findings.retain(|finding| finding.kind != BACKUP_OVERDUE);
    }
    if let Some(stranger) = stranger {
        let text = format!(
            "{stranger}. Clients with these endpoints can hold the same lock at once. Correct the endpoints, \
             or stop the cluster that was created by mistake"
        );
        health.findings.insert(0, Finding::of_cluster("several clusters", text));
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
             can grant the same locks. Stop the nodes of one epoch, and keep their data; \
             see docs/ops/restore.md",
            Vec::from_iter(older).join(", ")
        );
        Finding::of_cluster("several epochs", text)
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
        Finding { state: HealthState::Unavailable, kind: "log conflict", node: Some(node), cells, text }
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
            finding.get_or_insert(Finding { state, kind: BACKUP_OVERDUE, node: Some(node), cells, text });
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
fn evaluate(cells: &[(CellId, StatusReplies)]) -> Health {
    let leaders = cells.iter().filter_map(|(_, members)| status::leader(members));
    let newest_policy = leaders.clone().map(|leader| leader.policy).max().unwrap_or_default();
    // Use the same value for all cells so that their findings merge.
    let grace_left_ms = leaders.clone().map(|leader| leader.grace_left_ms).max().unwrap_or(0);
    let listed = leaders.flat_map(|leader| &leader.members);
    let learners: BTreeSet<String> = listed.filter(|it| !it.is_voter).map(|it| it.address.clone()).collect();
    let nodes = Node::all(cells);
    let mut findings = Vec::from_iter(check_epochs(cells));
    let conflicts = check_conflicts(cells);
    if !conflicts.is_empty() {
        // The advice of other findings, such as to replace a node, could delete the newest data.
        findings.extend(conflicts);
        return Health { cells: cells.len(), is_drill: false, findings, nodes };
    }
    let has_all_leaders = cells.iter().all(|(_, members)| status::leader(members).is_some());
    for (cell, members) in cells {
        let mut cell_findings = CellFindings { findings: Vec::new(), learners: learners.clone() };
        match status::leader(members) {
            Some(leader) => cell_findings.check_with_leader(leader, members, grace_left_ms),
            None => cell_findings.check_leaderless(members),
        }
        cell_findings.check_lost_entries(members, has_all_leaders);
        cell_findings.check_certificates(members);
        cell_findings.check_backups(members);
        cell_findings.check_disks(members, &nodes);
        cell_findings.check_duplicates(members);
        cell_findings.check_links(members);
        cell_findings.check_access_settings(cells);
        cell_findings.check_node_ids(members, cells);
        if let Some(own) = status::leader(members).map(|it| it.policy).filter(|own| *own != newest_policy) {
            let text = format!("{own}, but other cells have {newest_policy}; rerun `lockstep policy apply`");
            cell_findings.degraded("policy differs", None, text);
        }
        for mut finding in cell_findings.findings {
            let is_same = |other: &&mut Finding| other.kind == finding.kind && other.text == finding.text;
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
    Health { cells: cells.len(), is_drill: false, findings, nodes }
}

struct CellFindings {
    findings: Vec<Finding>,
    /// The client addresses of the nodes that are learners in any cell.
    learners: BTreeSet<String>,
}

impl CellFindings {
    fn unavailable(&mut self, kind: &'static str, text: impl Into<String>) {
        self.findings.push(Finding {
            state: HealthState::Unavailable,
            kind,
            node: None,
            cells: Vec::new(),
            text: text.into(),
        });
    }

    fn degraded(&mut self, kind: &'static str, node: Option<NodeId>, text: String) {
        self.findings.push(Finding { state: HealthState::Degraded, kind, node, cells: Vec::new(), text });
    }

    /// Reports why the cell has no leader and which members are unreachable.
    fn check_leaderless(&mut self, members: &StatusReplies) {
        if !members.is_empty()
            && members
                .values()
                .all(|reply| matches!(reply, Err(Error::Unavailable { .. } | Error::NoData { .. })))
        {
            let empty = members.iter().filter(|(_, reply)| is_empty_node(reply));
            let empty: Vec<&str> = empty.map(|(address, _)| address.as_str()).collect();
            if empty.len() > members.len() / 2 {
                let text = format!(
                    "the data directory is empty at {}; check the mounts. {LOST_GROUP_ADVICE}",
                    empty.join(", ")
                );
                return self.unavailable("group state lost", text);
            }
            let addresses = Vec::from_iter(members.keys().map(String::as_str)).join(", ");
            return self.unavailable("group down", format!("no member responded at {addresses}"));
        }
        if !members.values().any(Result::is_ok) {
            return self.unavailable("no response", "no member responded in time");
        }
        if status::is_joining(members) {
            return self.unavailable(
                "waiting to join",
                "only nodes waiting to join responded; include a member in --endpoints, or add the \
                 node with `lockstep members add HOST:PORT`",
            );
        }
        if let Some(mixed) = MixedRestore::find(members) {
            return self.unavailable(PARTLY_RESTORED, mixed.describe());
        }
        if let Some(text) = describe_initial_states(members) {
            return self.unavailable("initial states differ", text);
        }
        if status::is_none_bootstrapped(members) && members.values().any(is_empty_node) {
            if members.values().flatten().any(|status| status.lineage.epoch.0 > 0) {
                let advice = "some nodes have no data; if `lockstep restore` is no longer running, \
                    run it again on the same host";
                return self.unavailable("waiting for restore", advice);
            }
            return self.unavailable(WAITING_FOR_INIT, "some nodes have no data; rerun `lockstep init`");
        }
        let kind = if status::is_none_bootstrapped(members) {
            "not bootstrapped"
        } else if status::unreachable_leader(members).is_some() {
            "leader unreachable"
        } else {
            "no leader"
        };
        let mut reason = status::leaderless_reason(members);
        if members.values().any(is_empty_node) {
            reason += &format!(". {LOST_GROUP_ADVICE}");
        }
        self.unavailable(kind, reason);
        let slow =
            members.values().flatten().filter(|it| status::election::is_disk_slow(it) && !it.is_disk_slow);
        for (node, ms) in slow.map(|it| (it.node, it.wal_write_ms)).collect::<BTreeMap<_, _>>() {
            let text = format!("node {node} took {:.1} s for its last WAL write", f64::from(ms) / 1e3);
            self.degraded("disk slow", Some(node), text);
        }
        // Use the membership of the most up-to-date node.
        let replies = members.values().flatten().filter(|status| status.role != ReplicaRole::Joining);
        let newest =
            replies.max_by_key(|status| (status::has_seen_bootstrap(status), status.term, status.committed));
        for member in newest.iter().flat_map(|status| &status.members) {
            if members.get(&member.address).is_some_and(is_empty_node) {
                let text = format!("node {} has an empty data directory", member.node);
                self.degraded("member state lost", Some(member.node), text);
            } else if !member.address.is_empty() && reply_from(members, member.node).is_none() {
                let text = format!("node {} is not responding at {}", member.node, member.address);
                self.degraded("member unreachable", Some(member.node), text);
            }
        }
        self.check_joining(members);
    }

    /// Checks the quorum, the grace period and each member.
    fn check_with_leader(&mut self, leader: &StatusInfo, members: &StatusReplies, grace_left_ms: u32) {
        let voters = leader.members.iter().filter(|member| member.is_voter);
        let reachable: Vec<&MemberInfo> = voters.clone().filter(|member| member.is_reachable).collect();
        let has_space = |node| reply_from(members, node).is_none_or(|status| !status.is_low_on_space);
        let voters = voters.count();
        let usable = reachable.iter().filter(|member| has_space(member.node)).count();
        let is_healthy = |member: &MemberInfo| {
            let is_disk_stalled =
                reply_from(members, member.node).is_some_and(|status| status.is_disk_stalled);
            has_space(member.node) && !member.is_stalled && !member.is_catching_up && !is_disk_stalled
        };
        let healthy = reachable.iter().filter(|member| is_healthy(member)).count();
        let reachable = reachable.len();
        let majority = voters / 2 + 1;
        if reachable < majority {
            let text = format!(
                "the leader (node {}) reaches only {reachable} of {voters} voters, including itself; \
                 start the other members to restore quorum",
                leader.node
            );
            self.unavailable("no quorum", text);
        } else if usable < majority {
            let text = format!(
                "only {usable} of {voters} voters are reachable and can extend their WAL; new sessions \
                 and acquires are rejected until the others can"
            );
            self.unavailable("no quorum with disk space", text);
        } else if leader.is_commit_stalled {
            self.unavailable("commits stalled", status::COMMITS_STALLED);
        } else if healthy <= majority && healthy < voters {
            let text = format!("{healthy} of {voters} voters are healthy; one more failure loses quorum");
            self.degraded("quorum at risk", None, text);
        }
        // The dashboard's viewers share these findings, so they must not name a namespace.
        let grace =
            |state| format!("post-restore grace period: {state}; `lockstep status` shows each namespace");
        if leader.grace_left_ms > 0 {
            self.unavailable("grace period", grace(format!("{} by default", format_left(grace_left_ms))));
        } else if leader.in_grace_period {
            self.degraded("grace period", None, grace("some namespaces get no locks yet".to_owned()));
        }
        if leader.fullness >= Fullness::HIGH {
            let text = format!(
                "{} is in use. From 80%, the largest user can be refused; \
                 see \"A cell is nearly full\" in docs/ops/runbook.md",
                leader.fullness
            );
            self.degraded(NEARLY_FULL, None, text);
        }
        for member in &leader.members {
            self.check_entry(member, members);
            self.check_member(leader, member, members);
        }
        self.check_joining(members);
    }

    /// Checks a member's entry in the leader's list.
    fn check_entry(&mut self, member: &MemberInfo, members: &StatusReplies) {
        let node = member.node;
        // An empty learner cannot be promoted, and gets its advice from `check_silent_member`.
        if !member.is_voter && !members.get(&member.address).is_some_and(is_empty_node) {
            let text = format!(
                "node {node} is a learner, so it adds no fault tolerance. If a `cells move` or `members \
                 replace` has stopped, rerun it. After `members add`, run `lockstep members promote {node}`"
            );
            self.degraded("change unfinished", Some(node), text);
        }
        if member.address.is_empty() {
            let text = format!(
                "the leader does not know the address of node {node}; record its current addresses with \
                 `lockstep members move {node} --client HOST:PORT --peer HOST:PORT`"
            );
            self.degraded("address unknown", Some(node), text);
        }
    }

    /// Checks one member against the leader's view and its own reply.
    fn check_member(&mut self, leader: &StatusInfo, member: &MemberInfo, members: &StatusReplies) {
        let MemberInfo { node, is_reachable, is_stalled, .. } = member;
        let subject = Some(*node);
        let reply = reply_from(members, *node);
        if reply.is_some_and(|reply| reply.role == ReplicaRole::Quarantined(Quarantine::LostEntries)) {
            // Reported by `check_lost_entries`.
            return;
        }
        if *is_reachable && *is_stalled && !reply.is_some_and(|reply| reply.is_disk_stalled) {
            let text = format!(
                "node {node} responds to heartbeats but acknowledges no entries; check its disk and the \
                 peer network"
            );
            self.degraded("member stalled", subject, text);
        }
        if let Some(mixed) = MixedRestore::find(members)
            && (mixed.restored.contains(node) || mixed.restored_addresses.contains(&member.address))
        {
            return self.degraded(PARTLY_RESTORED, subject, mixed.describe());
        }
        let Some(reply) = reply else { return self.check_silent_member(member, members) };
        if reply.role == ReplicaRole::Bootstrapping {
            let text = format!(
                "node {node} has no state for this cell; its data directory may have been reformatted, \
                 check its logs"
            );
            return self.degraded("member state lost", subject, text);
        }
        if !is_reachable {
            let text = format!(
                "node {node} is responding, but the leader (node {}) cannot reach it; \
                 check peer connectivity and its logs",
                leader.node
            );
            self.degraded("member partitioned", subject, text);
        }
        if (reply.is_low_on_space || reply.is_disk_full) && !reply.is_directory_lost {
            self.degraded("disk full", subject, format!("node {node} is out of disk space; free up space"));
        }
        if member.is_catching_up {
            let text =
                format!("node {node} is still receiving a snapshot or a backlog; see `lockstep members`");
            self.degraded("member lagging", subject, text);
        } else if reply.applied.0 + status::LAG_MAX < leader.committed.0 {
            let text = format!(
                "node {node} is more than {} entries behind; see `lockstep members`",
                status::LAG_MAX
            );
            self.degraded("member lagging", subject, text);
        }
    }

    /// Explains why a member sent no status.
    fn check_silent_member(&mut self, member: &MemberInfo, members: &StatusReplies) {
        let MemberInfo { node, address, is_reachable, .. } = member;
        let text = match members.get(address) {
            Some(reply) if is_empty_node(reply) => {
                // The commands affect all cells of the node, so each cell must give the same advice.
                let member = MemberInfo { is_voter: !self.learners.contains(address), ..member.clone() };
                let text =
                    format!("node {node} has an empty data directory; {}", advise_empty_member(&member, ""));
                return self.degraded("member state lost", Some(*node), text);
            }
            _ if !is_reachable => {
                format!("node {node} is not responding at {address} and is unreachable from the leader")
            }
            // There is no known address to query.
            _ if address.is_empty() => return,
            Some(Err(Error::Rejected { detail, .. })) => {
                format!("node {node} is running, but connecting to {address} fails: {detail}")
            }
            _ => format!(
                "node {node} is not responding at {address}, but the leader can reach it; check client \
                 connectivity to that address"
            ),
        };
        self.degraded("member unreachable", Some(*node), text);
    }

    /// Reports the members that lost acknowledged entries. A replacement affects all cells of a node, so it
    /// is advised only if each has a leader.
    fn check_lost_entries(&mut self, members: &StatusReplies, has_all_leaders: bool) {
        for node in quarantined(members, Quarantine::LostEntries) {
            let advice = if has_all_leaders {
                format!("Start a new, empty node, and run `lockstep members replace {node} HOST:PORT`")
            } else {
                "Keep every data directory, and start any stopped members, which may have the only copy. If \
                 a majority has lost entries or is gone for good, \
                 follow \"Recover from quorum loss\" in docs/ops/restore.md"
                    .to_owned()
            };
            let text =
                format!("node {node} lost entries that it had acknowledged, and no longer votes. {advice}");
            self.degraded("member lost entries", Some(node), text);
        }
    }

    /// Reports expiring certificates and TLS files that cannot be reloaded.
    fn check_certificates(&mut self, members: &StatusReplies) {
        let affected = members.values().flatten().filter(|status| !status.tls_warning.is_empty());
        for (node, warning) in affected.map(|it| (it.node, &it.tls_warning)).collect::<BTreeSet<_>>() {
            self.degraded("certificate", Some(node), format!("node {node}: {warning}"));
        }
    }

    /// Reports a scheduled backup that failed.
    fn check_backups(&mut self, members: &StatusReplies) {
        let affected = members.values().flatten().filter(|status| !status.backup_warning.is_empty());
        for (node, status) in affected.map(|it| (it.node, it)).collect::<BTreeMap<_, _>>() {
            let kind = if status.is_rolled_back { "rolled back" } else { "backup failed" };
            let text = format!("node {node} cannot save a backup: {}", status.backup_warning);
            self.degraded(kind, Some(node), text);
        }
    }

    /// Reports nodes whose WAL writes are slow, do not complete, or go to deleted files.
    fn check_disks(&mut self, members: &StatusReplies, nodes: &[Node]) {
        let emptied = members.values().flatten().filter(|status| status.is_directory_lost);
        for node in emptied.map(|status| status.node).collect::<BTreeSet<_>>() {
            let text = format!(
                "the data directory of node {node} was emptied or moved, or has lost a file, so the node \
                 loses its state when it stops. Restart no node, and follow \"A data directory was emptied\" \
                 in docs/ops/runbook.md"
            );
            self.degraded("data directory lost", Some(node), text);
        }
        let stalled = members.values().flatten().filter(|status| status.is_disk_stalled);
        for node in stalled.map(|status| status.node).collect::<BTreeSet<_>>() {
            let text = format!("node {node} is not completing WAL writes; check its disk");
            self.degraded("disk stalled", Some(node), text);
        }
        for node in nodes.iter().filter(|node| node.is_disk_slow && reply_from(members, node.id).is_some()) {
            let text = format!("node {} takes {} per WAL write; check its disk", node.id, node.latency());
            self.degraded("disk slow", Some(node.id), text);
        }
    }

    /// Reports nodes of any group that disagree about `admins` or the deny-list.
    fn check_access_settings(&mut self, cells: &[(CellId, StatusReplies)]) {
        let mut groups: BTreeMap<u64, BTreeSet<u16>> = BTreeMap::new();
        for status in cells.iter().flat_map(|(_, members)| members.values().flatten()) {
            groups.entry(status.access_checksum).or_default().insert(status.node.0);
        }
        if groups.len() > 1 {
            let groups: Vec<_> = groups.values().map(|nodes| format!("{nodes:?}")).collect();
            let text = format!(
                "`admins` or the deny-list differs between nodes {}; make them the same everywhere",
                groups.join(" and ")
            );
            self.degraded("access settings differ", None, text);
        }
    }

    /// Reports the pairs of nodes between which only small frames pass, and the followers that have no link.
    fn check_links(&mut self, members: &StatusReplies) {
        let mut pairs = BTreeSet::new();
        for status in members.values().flatten() {
            let others = status.members.iter().filter(|member| member.is_probe_lost);
            pairs.extend(others.map(|other| [status.node.min(other.node), status.node.max(other.node)]));
        }
        for [one, other] in partitioned_followers(members).difference(&pairs) {
            let text = format!(
                "nodes {one} and {other} follow the leader but cannot reach each other, so they may be \
                 unable to elect another; check peer connectivity between them before you stop any node"
            );
            self.degraded("followers partitioned", None, text);
        }
        for [one, other] in pairs {
            self.degraded("large frames lost", None, describe_lost_probe(one, other));
        }
    }

    /// Reports duplicate nodes detected by any member.
    fn check_duplicates(&mut self, members: &StatusReplies) {
        let duplicates: BTreeSet<NodeId> =
            members.values().flatten().map(|status| status.duplicate_node).collect();
        for node in duplicates.into_iter().filter(|node| *node != NodeId(0)) {
            let text = format!(
                "two processes are running as node {node}, one from a copied data directory, so locks \
                 may be granted twice; stop the copy immediately (the other members log both addresses)"
            );
            self.degraded("duplicate node", Some(node), text);
        }
    }

    /// Reports the members whose id belongs to another node in another cell.
    fn check_node_ids(&mut self, members: &StatusReplies, cells: &[(CellId, StatusReplies)]) {
        for MemberInfo { node, .. } in status::leader(members).iter().flat_map(|leader| &leader.members) {
            let own = addresses_of(members, *node);
            let mut all = cells.iter().map(|(_, members)| addresses_of(members, *node));
            if let Some(other) = all.find(|other| !other.is_empty() && other.is_disjoint(&own))
                && let (Some(own), Some(other)) = (own.first(), other.first())
            {
                let text = format!(
                    "the nodes at {} and {} both have the id {node}, so their groups cannot merge; \
                     replace one of them",
                    own.min(other),
                    own.max(other)
                );
                self.degraded("node id reused", Some(*node), text);
            }
        }
    }

    /// Reports running nodes that have not been added yet.
    fn check_joining(&mut self, members: &StatusReplies) {
        let joining = members.iter().filter_map(|(address, reply)| Some((address, reply.as_ref().ok()?)));
        // A learner that was just added has yet to hear of it.
        let is_listed = |address: &String, node| {
            let mut listed = status::leader(members).into_iter().flat_map(|leader| &leader.members);
            listed.any(|member| member.node == node && member.address == *address)
        };
        for (address, status) in
            joining.filter(|(address, it)| it.role == ReplicaRole::Joining && !is_listed(address, it.node))
        {
            let text = format!(
                "node {} is waiting to join; run `lockstep members add {address}` or stop it",
                status.node
            );
            self.degraded("waiting to join", Some(status.node), text);
        }
    }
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

fn is_empty_node(reply: &Result<StatusInfo, Error>) -> bool {
    matches!(reply, Err(Error::NoData { .. }))
}

/// Returns a member's addresses. The other members' configurations may spell it differently.
fn addresses_of(members: &StatusReplies, node: NodeId) -> BTreeSet<&str> {
    let listed = members.values().flatten().flat_map(|status| &status.members);
    listed.filter(|it| it.node == node && !it.address.is_empty()).map(|it| &*it.address).collect()
}

/// Finds a node's reply by id, regardless of the address queried.
fn reply_from(members: &StatusReplies, node: NodeId) -> Option<&StatusInfo> {
    members.values().flatten().find(|status| status.node == node)
}

#[cfg(test)]
mod tests;
