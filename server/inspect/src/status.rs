//! Queries each member of a cell directly, to find its leader or to explain why it has none.

pub(crate) mod election;
pub mod nodes;
pub mod report;
pub(crate) mod restore;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use lockstep_client::Error;
use lockstep_client::admin::{StatusInfo, cluster_at, status_of};
use lockstep_wire::{CellId, Name, NodeId, ReplicaRole, Status};
use tokio::task::JoinSet;
use tokio::time::sleep;

use self::restore::{MixedRestore, describe_initial_states};
use crate::cluster::{Cluster, SHORT_TIMEOUT, TIMEOUT_MIN};
use crate::text::pluralize;

/// Upper bound on one member's status query, unless the cluster [is patient](Cluster::is_patient).
pub(crate) const MEMBER_TIMEOUT: Duration = Duration::from_secs(2);

/// Lag in entries that still counts as healthy. Members reply at different times while a busy cell keeps
/// committing.
pub const LAG_MAX: u64 = 4_096;

/// Delay between attempts to find a leader.
pub const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// How long to retry transient rejections: enough for a leader to contact its members or commit a pending
/// membership change.
pub const SETTLE_TIME: Duration = Duration::from_secs(1);

const NOT_BOOTSTRAPPED: &str =
    "not bootstrapped: all initial members must be online at the same time. If they are, check their logs";
/// Used when some members are down, since a reformatted node also reports that it is not bootstrapped.
const BOOTSTRAP_UNKNOWN: &str = "no responding node has state for this cell; start the other members (a new \
    or restored cell bootstraps once all of them are online)";
pub(crate) const COMMITS_STALLED: &str =
    "commits are stalled; locks cannot be granted until a majority can receive and store entries";
const LEADERLESS: &str =
    "no leader; locks cannot be granted until a majority of members is online and elects one";

/// Status replies by address.
pub type StatusReplies = BTreeMap<String, Result<StatusInfo, Error>>;

/// Queries the endpoints and every member they list, and waits for all results.
pub async fn query(cluster: &Cluster, cell: CellId) -> StatusReplies {
    query_until(cluster, cell, |_| false).await
}

/// Like [`query`], but retries once if there is no leader, since an election may have finished while waiting
/// for unreachable members.
pub async fn query_with_retry(cluster: &Cluster, cell: CellId) -> StatusReplies {
    let mut members = query(cluster, cell).await;
    retry_if_leaderless(cluster, cell, &mut members).await;
    members
}

/// The second half of [`query_with_retry`]. Cancelling it leaves `members` unchanged.
pub(crate) async fn retry_if_leaderless(cluster: &Cluster, cell: CellId, members: &mut StatusReplies) {
    if leader(members).is_none() && members.values().flatten().any(has_seen_bootstrap) {
        let quick = cluster.with_timeout(cluster.timeout.min(SHORT_TIMEOUT));
        for (address, reply) in query_until(&quick, cell, is_leader_confirmed).await {
            if reply.is_ok() {
                members.insert(address, reply);
            }
        }
    }
}

/// Returns the leader's address and status as soon as it is confirmed, without waiting for unresponsive
/// members.
///
/// # Errors
///
/// Fails if the cell has no reachable leader.
pub async fn find_leader(cluster: &Cluster, cell: CellId) -> Result<(String, StatusInfo), Error> {
    leader_of(cell, &query_until_leader(cluster, cell).await)
}

/// Like [`query`], but returns as soon as a leader is confirmed.
pub async fn query_until_leader(cluster: &Cluster, cell: CellId) -> StatusReplies {
    query_until(cluster, cell, is_leader_confirmed).await
}

/// Like [`query`], but does not wait for learners, or for the voters that the leader cannot reach.
pub async fn query_voters(cluster: &Cluster, cell: CellId) -> StatusReplies {
    let is_complete = |members: &StatusReplies| {
        let listed = leader(members).into_iter().flat_map(|leader| &leader.members);
        let mut expected = listed.filter(|member| member.is_voter && member.is_reachable);
        is_leader_confirmed(members)
            && expected.all(|member| members.values().flatten().any(|status| status.node == member.node))
    };
    query_until(cluster, cell, is_complete).await
}

/// Like [`find_leader`], but retries until the timeout while an election is possible or no node answers.
///
/// # Errors
///
/// Fails if the cell has no reachable leader within the timeout.
pub async fn wait_for_leader(cluster: &Cluster, cell: CellId) -> Result<(String, StatusInfo), Error> {
    let deadline = Instant::now() + cluster.timeout;
    loop {
        let timeout = deadline.saturating_duration_since(Instant::now()).max(TIMEOUT_MIN);
        let members = query_until(&cluster.with_timeout(timeout), cell, is_leader_confirmed).await;
        let may_elect =
            members.values().any(Result::is_ok) && !is_none_bootstrapped(&members) && !is_joining(&members);
        let is_silent = members.values().all(|reply| matches!(reply, Err(Error::Unavailable { .. })));
        match leader_of(cell, &members) {
            Err(Error::Unavailable { .. }) if (may_elect || is_silent) && Instant::now() < deadline => {
                sleep(RETRY_INTERVAL).await
            }
            outcome => return outcome,
        }
    }
}

/// Like [`wait_for_leader`], but returns a follower if only the other members can reach the leader.
///
/// # Errors
///
/// Fails like [`wait_for_leader`].
pub async fn wait_for_leader_or_follower(
    cluster: &Cluster,
    cell: CellId,
) -> Result<(String, StatusInfo), Error> {
    let deadline = Instant::now() + cluster.timeout;
    let members = query_until_leader(cluster, cell).await;
    if leader(&members).is_some() {
        return leader_of(cell, &members);
    }
    let is_linked =
        |status: &StatusInfo| status.members.iter().any(|it| it.node == status.leader && it.is_reachable);
    for (address, _) in members.iter().filter(|(_, reply)| reply.as_ref().is_ok_and(is_linked)) {
        // An election may have finished while the query waited for the leader.
        let timeout = cluster.member_timeout();
        if let Ok(status) = status_of(address, cluster.id, cell, timeout, &cluster.credentials).await
            && is_linked(&status)
        {
            return Ok((address.clone(), status));
        }
    }
    let timeout = deadline.saturating_duration_since(Instant::now());
    if timeout < TIMEOUT_MIN {
        return leader_of(cell, &members);
    }
    wait_for_leader(&cluster.with_timeout(timeout), cell).await
}

/// Returns whether a member of the cell lists `node`. It needs no route to the leader.
pub async fn has_member(cluster: &Cluster, cell: CellId, node: NodeId) -> bool {
    let is_listed = |members: &StatusReplies| {
        members.values().flatten().flat_map(|status| &status.members).any(|member| member.node == node)
    };
    is_listed(&query_until(cluster, cell, |members| is_listed(members) || is_leader_confirmed(members)).await)
}

/// Returns the address and status of the leader among the replies.
///
/// # Errors
///
/// Fails with each member's reply if there is none.
pub fn leader_of(cell: CellId, members: &StatusReplies) -> Result<(String, StatusInfo), Error> {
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
            if reason.starts_with(address.as_str()) { reason } else { format!("{address}: {reason}") }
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

/// Concurrently queries the endpoints and every member they list, until all queries finish or `is_enough`
/// returns true. An endpoint that does not host the cell lists its last known members.
async fn query_until(
    cluster: &Cluster,
    cell: CellId,
    is_enough: impl Fn(&StatusReplies) -> bool,
) -> StatusReplies {
    let mut replies = StatusReplies::new();
    let mut queried = BTreeSet::new();
    let mut in_flight = JoinSet::new();
    let id = cluster.id;
    let timeout = cluster.member_timeout();
    let mut query = |address: &str, in_flight: &mut JoinSet<_>| {
        if !address.is_empty() && queried.insert(address.to_owned()) {
            let address = address.to_owned();
            let credentials = cluster.credentials.clone();
            in_flight.spawn(async move {
                let reply = status_of(&address, id, cell, timeout, &credentials).await;
                (address, reply)
            });
        }
    };
    cluster.endpoints.iter().for_each(|endpoint| query(endpoint, &mut in_flight));
    while let Some(reply) = in_flight.join_next().await {
        let (address, reply) = reply.expect("query task panicked or was cancelled");
        listed_members(&reply).into_iter().for_each(|member| query(member, &mut in_flight));
        cluster.answers().on_status(&address, &reply);
        replies.insert(address, reply);
        if is_enough(&replies) {
            break;
        }
    }
    without_other_groups(without_removed_replicas(replies))
}

/// Drops the replies of replicas that have missed their own removal, whose members would pass for the cell's.
/// Such a replica lists a member that has since retired, and whose directory no longer names the replica.
fn without_removed_replicas(mut replies: StatusReplies) -> StatusReplies {
    let is_removed = |status: &StatusInfo| {
        let Some(own) = status.members.iter().find(|member| member.node == status.node) else { return false };
        status.leader == NodeId(0)
            && status.members.iter().any(|member| match replies.get(&member.address) {
                Some(Err(Error::NotHosted { node, .. })) => {
                    node.node == member.node
                        && !node.members.is_empty()
                        && !node.members.contains(&own.address)
                }
                Some(_) | None => false,
            })
    };
    let removed = replies.iter().filter(|(_, reply)| reply.as_ref().is_ok_and(is_removed));
    let removed: Vec<String> = removed.map(|(address, _)| address.clone()).collect();
    replies.retain(|address, _| !removed.contains(address));
    replies
}

/// Returns the client addresses of the members that a reply names, also if it is a redirect.
pub fn listed_members(reply: &Result<StatusInfo, Error>) -> Vec<&String> {
    match reply {
        Ok(status) => status.members.iter().map(|member| &member.address).collect(),
        Err(Error::NotHosted { node, .. }) => node.members.iter().collect(),
        Err(_) => Vec::new(),
    }
}

/// If the endpoints span several groups, removes those that redirected, and the failed ones that no node
/// lists.
fn without_other_groups(mut replies: StatusReplies) -> StatusReplies {
    let is_redirect = |reply: &Result<StatusInfo, Error>| matches!(reply, Err(Error::NotHosted { .. }));
    let listed: BTreeSet<String> = replies.values().flat_map(listed_members).cloned().collect();
    if !listed.is_empty() && replies.values().any(is_redirect) {
        replies.retain(|address, reply| reply.is_ok() || (listed.contains(address) && !is_redirect(reply)));
    }
    replies
}

/// Returns the status of the leader with the highest epoch and term.
pub fn leader(members: &StatusReplies) -> Option<&StatusInfo> {
    leader_at(members).map(|(_, status)| status)
}

/// Returns the address and status of the leader with the highest term.
fn leader_at(members: &StatusReplies) -> Option<(&str, &StatusInfo)> {
    let replies =
        members.iter().filter_map(|(address, reply)| Some((address.as_str(), reply.as_ref().ok()?)));
    let leaders = replies.filter(|(_, status)| status.role == ReplicaRole::Leader);
    leaders.max_by_key(|(_, status)| (status.lineage.epoch, status.term))
}

/// Returns whether only nodes waiting to join have replied.
pub(crate) fn is_joining(members: &StatusReplies) -> bool {
    let mut replies = members.values().flatten().peekable();
    replies.peek().is_some() && replies.all(|status| status.role == ReplicaRole::Joining)
}

/// A joining node learns the membership only from a bootstrapped cell.
pub(crate) fn has_seen_bootstrap(status: &StatusInfo) -> bool {
    match status.role {
        ReplicaRole::Bootstrapping => false,
        ReplicaRole::Joining => !status.members.is_empty(),
        _ => true,
    }
}

/// Returns whether no responding node has seen a bootstrap, and not all of them are joining. A reformatted
/// node has not seen one either, so a single bootstrapped member overrides the rest.
pub(crate) fn is_none_bootstrapped(members: &StatusReplies) -> bool {
    let mut replies = members.values().flatten();
    replies.clone().any(|status| status.role == ReplicaRole::Bootstrapping)
        && !replies.any(has_seen_bootstrap)
}

pub(crate) fn leaderless_reason(members: &StatusReplies) -> String {
    if let Some(mixed) = MixedRestore::find(members) {
        return mixed.describe();
    }
    if let Some(reason) = describe_initial_states(members) {
        return reason;
    }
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

/// Adds the likely cause to an `Unavailable` error by querying the members of the cell that owns `name`.
pub async fn diagnose(cluster: &Cluster, name: &str, error: Error) -> Error {
    let Error::Unavailable { operation, last_error } = error else { return error };
    let info = cluster_at(&cluster.endpoints, cluster.expected_id, SHORT_TIMEOUT, &cluster.credentials).await;
    let owning_cell = info.ok().and_then(|info| Some(Name::parse(name).ok()?.cell(info.cells)));
    let error = Error::Unavailable { operation, last_error };
    match owning_cell {
        Some(cell) => diagnose_cell(cluster, cell, error).await,
        None => error,
    }
}

/// Like [`diagnose`], for a known cell.
pub async fn diagnose_cell(cluster: &Cluster, cell: CellId, error: Error) -> Error {
    let Error::Unavailable { operation, last_error } = error else { return error };
    let reason = diagnose_outage(cluster, cell).await.map(|reason| format!("cell {cell}: {reason}"));
    Error::Unavailable { operation, last_error: reason.unwrap_or(last_error) }
}

/// Briefly queries a cell's members and, if it has no leader or is stalled, explains why.
async fn diagnose_outage(cluster: &Cluster, cell: CellId) -> Option<String> {
    outage_reason(&query_briefly(cluster, cell).await)
}

/// Like [`query`], with a short timeout, and only until a node claims to lead.
pub(crate) async fn query_briefly(cluster: &Cluster, cell: CellId) -> StatusReplies {
    let quick = cluster.with_timeout(cluster.timeout.min(SHORT_TIMEOUT));
    query_until(&quick, cell, |members| leader(members).is_some()).await
}

fn outage_reason(members: &StatusReplies) -> Option<String> {
    if let Some(leader) = leader(members) {
        return leader.is_commit_stalled.then(|| COMMITS_STALLED.to_owned());
    }
    if is_joining(members) {
        return None;
    }
    if is_none_bootstrapped(members)
        || unreachable_leader(members).is_some()
        || MixedRestore::find(members).is_some()
    {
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

/// Returns whether a node has refused the caller's credentials or quota. That says nothing of its health.
pub(crate) fn is_refusal(error: &Error) -> bool {
    matches!(error, Error::Rejected { status: Status::Unauthenticated | Status::QuotaExceeded, .. })
}

/// Briefly queries a cell's members, and returns a refusal of the caller unless the leader accepts it. A
/// client retries through refusals, so they look like an outage.
pub async fn find_refusal(cluster: &Cluster, cell: CellId) -> Option<Error> {
    refusal_in(&query_briefly(cluster, cell).await).cloned()
}

/// Returns a member's refusal of the caller, unless the leader has accepted the caller.
pub(crate) fn refusal_in(members: &StatusReplies) -> Option<&Error> {
    if leader(members).is_some() {
        return None;
    }
    members.values().filter_map(|reply| reply.as_ref().err()).find(|error| is_refusal(error))
}

/// Returns the cause of a failed query without its context.
pub fn error_cause(error: &Error) -> String {
    match error {
        Error::Unavailable { last_error, .. }
        | Error::NoData { last_error, .. }
        | Error::Undecodable { last_error, .. } => last_error.clone(),
        other => other.to_string(),
    }
}

#[cfg(test)]
pub(crate) mod tests;
