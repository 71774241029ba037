//! `lockstep members wait`: waits for a member to catch up in each of its cells, or for all voters.
//!
//! The leader reports membership and the match index, and the member reports its applied index. The target is
//! the leader's last index at the first query, because a busy cell always has newer entries.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use clap::Args;
use lockstep_client::Error;
use lockstep_client::admin::{MembersInfo, cluster_at, status_of};
use lockstep_core::planner::home_cell;
use lockstep_inspect::cluster::{Cluster, SHORT_TIMEOUT, query_cells};
use lockstep_inspect::status::{self, StatusReplies};
use lockstep_inspect::text::{format_cells, group_by_message};
use lockstep_wire::{CellId, CellSet, LogIndex, NodeId};
use serde_json::json;

use super::name::Listed;
use super::survey::Survey;
use super::view::{CellView, query_leader};
use super::voters::Voter;
use super::{Failure, MembersArgs, NodeArg};
use crate::output::{print, print_stderr};

/// Wait up to --timeout for all voters to be up and to catch up.
///
/// Run this before you stop a node. It also waits while a voter has a full or stalled disk, has lost its data
/// directory, or cannot reach another voter. A cell with fewer than three voters passes, but cannot spare one.
#[derive(Args, Debug)]
pub(super) struct WaitArgs {
    /// Id or name of a node. Wait only until this node is a voter and has caught up, which does not show that
    /// another node can be stopped.
    node: Option<NodeArg>,
}

/// Minimum interval between progress messages.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

const NO_LEADER: &str = "no response from a leader";

/// The state to wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Goal {
    /// The node has persisted the log. It may still be a learner.
    Member,
    /// The node is a voter and has applied the log, so it could become leader.
    Voter,
}

/// A node's progress in one cell.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Progress {
    CaughtUp,
    /// The node lags by this many entries.
    Behind(u64),
    /// Another condition must be met first.
    Blocked(String),
    /// The goal can never be reached.
    Impossible(String),
}

pub(super) async fn run(mut args: MembersArgs, options: &WaitArgs, start: Instant) -> Result<u8, Error> {
    let deadline = start + args.cluster.timeout;
    let selected = args.cluster.discover_unique(args.cell).await?;
    let Some(node) = &options.node else {
        if let Err(reason) = until_voters_are_ready(&args.cluster, &selected, deadline).await {
            return Ok(Failure::Refused(reason).report());
        }
        let message = format!("{}: all voters are up and have caught up", format_cells(&selected));
        let json = json!({ "cells": selected.iter().map(|cell| cell.0).collect::<Vec<_>>() });
        print(&if args.json { json.to_string() } else { message });
        return Ok(0);
    };
    let only = args.cell.map(|cell| CellSet::of(CellId(cell)));
    let Listed { node, cells } = match until_listed(&args.cluster, node, only, deadline).await {
        Ok(listed) => listed,
        Err(failure) => return Ok(failure.report()),
    };
    let cells: Vec<CellId> = cells.iter().collect();
    if let Err(reason) = until_caught_up(&args.cluster, &cells, node, Goal::Voter, deadline).await {
        return Ok(Failure::Refused(reason).report());
    }
    let message = format!("{}: node {node} is a voter and has caught up", format_cells(&cells));
    let json = json!({ "node": node.0, "cells": cells.iter().map(|cell| cell.0).collect::<Vec<_>>() });
    print(&if args.json { json.to_string() } else { message });
    Ok(0)
}

/// Waits until a cell lists the node. Returns the node with all the cells that it has joined or will join.
async fn until_listed(
    cluster: &Cluster,
    node: &NodeArg,
    only: Option<CellSet>,
    deadline: Instant,
) -> Result<Listed, Failure> {
    let mut is_reported = false;
    loop {
        let survey = Survey::take(cluster).await;
        let Listed { node, cells } = node.find(&survey, only.unwrap_or(CellSet::ALL))?;
        if let Some(cells) = only {
            return Ok(Listed { node, cells });
        }
        if let Some(member) =
            survey.views().filter(|it| cells.contains(it.cell)).find_map(|it| it.member(node))
        {
            let address = std::slice::from_ref(&member.client_address);
            let info = cluster_at(address, Some(cluster.id), status::SETTLE_TIME, &cluster.credentials).await;
            let hosted = info.ok().filter(|info| info.node == node).map(|info| info.hosted);
            return Ok(Listed { node, cells: cells.union(hosted.unwrap_or_default()) });
        }
        let is_known = survey.views().filter(|view| view.is_settled()).count() == survey.cells.len();
        let home = home_cell(node, cluster.cells);
        if is_known && survey.views().any(|view| view.cell == home && node <= view.members.node_max) {
            return Err(format!("node {node} is not a member and its id is retired").into());
        }
        let state =
            if is_known { "is not a member yet" } else { "is not a member of any cell that responded" };
        if Instant::now() >= deadline {
            return Err(format!("timed out waiting for node {node} to catch up; node {node} {state}").into());
        }
        if !std::mem::replace(&mut is_reported, true) {
            print_stderr(&format!("waiting for node {node}; node {node} {state}"));
        }
        tokio::time::sleep(status::RETRY_INTERVAL).await;
    }
}

/// Waits for the node to catch up in all `cells`, printing progress. Returns the reason on failure.
pub(crate) async fn until_caught_up(
    cluster: &Cluster,
    cells: &[CellId],
    node: NodeId,
    goal: Goal,
    deadline: Instant,
) -> Result<(), String> {
    let mut pending = cells.to_vec();
    let mut targets = BTreeMap::new();
    let poll = async || {
        let query = |cell| {
            let timeout = deadline.saturating_duration_since(Instant::now()).max(status::RETRY_INTERVAL);
            let cluster = cluster.with_timeout(timeout);
            async move {
                let reply = query_leader(&cluster, cell, false).await.ok();
                let applied = match &reply {
                    Some(view) => applied_by(&cluster, view, node).await,
                    None => None,
                };
                (cell, reply, applied)
            }
        };
        let replies = query_cells(&pending, query).await;
        let progress = replies.into_iter().map(|(cell, reply, applied)| match reply {
            Some(view) if view.stalled.contains(&node) && applied.is_some() => (
                cell,
                Progress::Blocked(format!("node {node} is stalled; check its disk and the peer network")),
            ),
            Some(CellView { members, .. }) => {
                let target = targets.entry(cell).or_insert(members.last);
                (cell, progress(&members, node, goal, target, applied))
            }
            None => (cell, Progress::Blocked(NO_LEADER.to_owned())),
        });
        let progress: Vec<_> = progress.collect();
        pending.retain(|cell| !progress.contains(&(*cell, Progress::CaughtUp)));
        progress
    };
    poll_until_caught_up(&format!("node {node}"), deadline, poll).await
}

/// Waits until the voters of all `cells` are healthy and have caught up. A cell that has passed is queried
/// again, because one of its voters may crash while another cell catches up.
async fn until_voters_are_ready(
    cluster: &Cluster,
    cells: &[CellId],
    deadline: Instant,
) -> Result<(), String> {
    let mut targets = BTreeMap::new();
    let poll = async || {
        let query = |cell| {
            let cluster = cluster.clone();
            async move { (cell, status::query_voters(&cluster, cell).await) }
        };
        let replies = query_cells(cells, query).await.into_iter();
        replies
            .map(|(cell, replies)| (cell, voters_progress(&replies, targets.entry(cell).or_default())))
            .collect()
    };
    poll_until_caught_up("all voters", deadline, poll).await
}

/// Computes the progress of a cell's slowest voter. The `target` is set only once all voters are healthy, so
/// that it includes the entries that a voter has missed while it was down.
fn voters_progress(replies: &StatusReplies, target: &mut Option<LogIndex>) -> Progress {
    let earlier_target = target.take();
    let Some(leader) = status::leader(replies) else { return Progress::Blocked(NO_LEADER.to_owned()) };
    let voters = Voter::all(leader, replies);
    let faults: Vec<String> = voters.iter().filter_map(Voter::fault).collect();
    if !faults.is_empty() {
        return Progress::Blocked(faults.join(", "));
    }
    let statuses = voters.iter().filter_map(|voter| voter.status);
    // Two followers that are not connected may be unable to elect a successor of the leader.
    for status in statuses.clone() {
        if let Some(other) = status.members.iter().find(|other| other.is_voter && !other.is_reachable) {
            return Progress::Blocked(format!("node {} cannot reach node {}", status.node, other.node));
        }
    }
    let last = leader.durable.max(leader.committed);
    let index = target.insert(earlier_target.unwrap_or(last).min(last));
    match statuses.map(|status| index.0.saturating_sub(status.applied.0)).max() {
        Some(lag @ 1..) => Progress::Behind(lag),
        _ => Progress::CaughtUp,
    }
}

/// Repeats `poll` until `subject` has caught up in every cell that it returns, printing progress.
async fn poll_until_caught_up(
    subject: &str,
    deadline: Instant,
    mut poll: impl AsyncFnMut() -> Vec<(CellId, Progress)>,
) -> Result<(), String> {
    let mut summary = NO_LEADER.to_owned();
    let mut last_report: Option<(String, Instant)> = None;
    loop {
        // An unresponsive member must not extend the wait past the deadline.
        if let Ok(mut progress) = tokio::time::timeout_at(deadline.into(), poll()).await {
            progress.retain(|(_, progress)| *progress != Progress::CaughtUp);
            if let Some((cell, Progress::Impossible(reason))) =
                progress.iter().find(|(_, progress)| matches!(progress, Progress::Impossible(_)))
            {
                return Err(format!("cell {cell}: {reason}"));
            }
            if progress.is_empty() {
                return Ok(());
            }
            summary = describe(&progress);
        }
        let now = Instant::now();
        if now >= deadline {
            return Err(format!("timed out waiting for {subject} to catch up; {summary}"));
        }
        if last_report.as_ref().is_none_or(|(last, at)| *last != summary && now >= *at + PROGRESS_INTERVAL) {
            print_stderr(&format!("waiting for {subject}; {summary}"));
            last_report = Some((summary.clone(), now));
        }
        tokio::time::sleep(status::RETRY_INTERVAL.min(deadline - now)).await;
    }
}

/// Queries a member's applied index with a short timeout.
async fn applied_by(cluster: &Cluster, view: &CellView, node: NodeId) -> Option<LogIndex> {
    let member = view.members.members.iter().find(|member| member.node == node && member.is_reachable)?;
    let status =
        status_of(&member.client_address, cluster.id, view.cell, SHORT_TIMEOUT, &cluster.credentials)
            .await
            .ok()?;
    (status.node == node).then_some(status.applied)
}

/// Computes a node's progress toward `target` from the leader's view and the node's applied index.
fn progress(
    members: &MembersInfo,
    node: NodeId,
    goal: Goal,
    target: &mut LogIndex,
    applied: Option<LogIndex>,
) -> Progress {
    let Some(member) = members.members.iter().find(|member| member.node == node) else {
        return if node <= members.node_max && !members.is_changing {
            Progress::Impossible(format!("node {node} is not a member and its id is retired"))
        } else {
            Progress::Blocked(format!("node {node} is not a member yet"))
        };
    };
    // A new leader may lack uncommitted entries of the previous one.
    *target = members.last.min(*target);
    let lag = |index: LogIndex| target.0.saturating_sub(index.0);
    match (lag(member.matched), applied.map(lag)) {
        _ if !member.is_reachable => Progress::Blocked(format!("node {node} is unreachable")),
        (lag @ 1.., _) => Progress::Behind(lag),
        (0, _) if goal == Goal::Member => Progress::CaughtUp,
        (0, _) if !member.is_voter => {
            Progress::Blocked(format!("node {node} is a learner; run `lockstep members promote {node}`"))
        }
        (0, _) if members.is_changing => Progress::Blocked("membership change in progress".to_owned()),
        (0, None) => Progress::Blocked(format!("node {node} is not responding at {}", member.client_address)),
        (0, Some(0)) => Progress::CaughtUp,
        (0, Some(lag)) => Progress::Behind(lag),
    }
}

/// Summarizes progress in one line, summing the lag across cells.
fn describe(progress: &[(CellId, Progress)]) -> String {
    let lag = |progress: &Progress| if let Progress::Behind(lag) = progress { *lag } else { 0 };
    let behind = match progress.iter().map(|(_, progress)| lag(progress)).sum() {
        1_u64 => "1 entry behind".to_owned(),
        total => format!("{total} entries behind"),
    };
    let messages = progress.iter().map(|(cell, progress)| match progress {
        Progress::Blocked(reason) | Progress::Impossible(reason) => (*cell, reason.clone()),
        Progress::Behind(_) | Progress::CaughtUp => (*cell, behind.clone()),
    });
    group_by_message(messages).join("; ")
}

#[cfg(test)]
mod tests {
    use lockstep_client::admin::MemberDetailInfo;

    use super::super::tests::{cell, member};
    use super::*;

    const FOUR: NodeId = NodeId(4);

    /// Returns node 4's progress when the leader has 90 entries and reports `state`.
    fn progress_with(state: MemberDetailInfo, goal: Goal, target: u64) -> Progress {
        let members = MembersInfo { node_max: FOUR, members: vec![state], ..cell() };
        progress(&members, FOUR, goal, &mut LogIndex(target), Some(LogIndex(90)))
    }

    #[test]
    fn voter_catches_up_to_initial_target() {
        assert_eq!(progress_with(member(4, true, true, 80), Goal::Voter, 80), Progress::CaughtUp);
        assert_eq!(progress_with(member(4, true, true, 79), Goal::Voter, 80), Progress::Behind(1));
        assert_eq!(
            progress_with(member(4, true, true, 90), Goal::Voter, 95),
            Progress::CaughtUp,
            "target is capped at the leader's log"
        );
        assert!(matches!(progress_with(member(4, true, false, 90), Goal::Voter, 80), Progress::Blocked(_)));
    }

    #[test]
    fn voter_must_apply_its_log() {
        let members = MembersInfo { node_max: FOUR, members: vec![member(4, true, true, 90)], ..cell() };
        let progress_of = |goal, applied| progress(&members, FOUR, goal, &mut LogIndex(90), applied);
        assert_eq!(progress_of(Goal::Voter, Some(LogIndex(88))), Progress::Behind(2));
        assert!(matches!(progress_of(Goal::Voter, None), Progress::Blocked(_)), "applied index is unknown");
        assert_eq!(progress_of(Goal::Member, None), Progress::CaughtUp, "only the match index counts");
    }

    #[test]
    fn voter_goal_requires_committed_promotion() {
        let learner = member(4, false, true, 90);
        assert_eq!(progress_with(learner.clone(), Goal::Member, 90), Progress::CaughtUp);
        let Progress::Blocked(reason) = progress_with(learner, Goal::Voter, 90) else {
            panic!("a learner should be blocked")
        };
        assert!(reason.contains("`lockstep members promote 4`"), "{reason}");
        let members = MembersInfo { is_changing: true, members: vec![member(4, true, true, 90)], ..cell() };
        let promoted = progress(&members, FOUR, Goal::Voter, &mut LogIndex(90), Some(LogIndex(90)));
        assert!(matches!(promoted, Progress::Blocked(_)), "the promotion may be rolled back");
    }

    #[test]
    fn removed_node_fails_immediately() {
        let progress_of =
            |node| progress(&cell(), NodeId(node), Goal::Voter, &mut LogIndex(90), Some(LogIndex(90)));
        assert!(matches!(progress_of(4), Progress::Blocked(_)), "the node may still be added");
        let removed = MembersInfo { node_max: FOUR, ..cell() };
        assert!(matches!(
            progress(&removed, FOUR, Goal::Voter, &mut LogIndex(90), Some(LogIndex(90))),
            Progress::Impossible(_)
        ));
    }

    #[test]
    fn progress_is_one_line() {
        let behind = |cell, lag| (CellId(cell), Progress::Behind(lag));
        assert_eq!(describe(&[behind(0, 5), behind(1, 6)]), "cells 0 and 1: 11 entries behind");
        let blocked = (CellId(2), Progress::Blocked("node 4 is unreachable".to_owned()));
        assert_eq!(
            describe(&[behind(0, 1), blocked]),
            "cell 0: 1 entry behind; cell 2: node 4 is unreachable"
        );
    }
}
