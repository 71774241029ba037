//! Works out which command an empty node is waiting for. The result is only advice: it changes no state.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use lockstep_client::admin::{NodeInfo, StatusInfo, members_of, provision, status_of};
use lockstep_client::{Credentials, Error};
use lockstep_core::provision::{Backups, Peers};
use lockstep_inspect::health::{LOST_GROUP_ADVICE, advise_empty_member};
use lockstep_node::{NodeAddress, NodeError};
use lockstep_wire::{CellId, CellSet, ClusterId, Epoch, NodeId, ReplicaRole};
use tokio::sync::watch;

use crate::config::ServeConfig;

const QUERY_INTERVAL: Duration = Duration::from_secs(2);
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);

/// The address of a node with data, and its status in one of its cells.
type Reply<'a> = (&'a str, Result<StatusInfo, Error>);

/// Keeps querying the initial members, and logs and publishes the advice. Returns only on failure.
pub(super) async fn publish(
    settings: &ServeConfig,
    mut backups: watch::Receiver<Backups>,
    peers: watch::Receiver<Peers>,
    advice: watch::Sender<String>,
) -> NodeError {
    let mut credentials = Credentials::default();
    credentials.tls = match settings.tls.as_ref().map(|options| options.to_client().load()).transpose() {
        Ok(tls) => tls.flatten(),
        Err(error) => return error.into(),
    };
    let own = &settings.local.own;
    let initial: Vec<String> = settings.node.nodes.iter().map(|node| node.client.clone()).collect();
    let mut logged_at = Instant::now();
    loop {
        // A peer that first dials during the query would look like one of another cluster.
        let seen_peers = peers.borrow().clone();
        let replies = query_others(&initial, own, &credentials).await;
        let seen_backups = backups.borrow_and_update().clone();
        let text = investigate(own, &replies, &seen_backups, &seen_peers, &credentials).await;
        if advice.send_replace(text.clone()) != text || logged_at.elapsed() >= REPEAT_INTERVAL {
            tracing::warn!("{text}");
            logged_at = Instant::now();
        }
        let _ = tokio::time::timeout(QUERY_INTERVAL, backups.changed()).await;
    }
}

async fn query_others<'a>(
    addresses: &'a [String],
    own: &NodeAddress,
    credentials: &Credentials,
) -> Vec<Reply<'a>> {
    let others = addresses.iter().filter(|address| **address != own.client);
    join_all(others.map(|address| query(address, credentials))).await.into_iter().flatten().collect()
}

/// Chooses the advice. The initial members' machines may have been reused, so their `replies` can be another
/// cluster's.
async fn investigate(
    own: &NodeAddress,
    replies: &[Reply<'_>],
    backups: &Backups,
    peers: &Peers,
    credentials: &Credentials,
) -> String {
    let mut cluster = ClusterId::default();
    let mut group = None;
    if let Some((address, _)) = replies.first() {
        let Some(info) = describe(address, CellId(0), credentials).await else {
            return advise(own, replies, backups);
        };
        cluster = info.cluster;
        group = find_group(address, &info, own, credentials).await;
    }
    if cluster.is_drill() {
        return format!(
            "the data directory is empty, and {} run a restore drill. If this node is part of the drill, \
             it waits for `lockstep restore --drill`. Otherwise run `lockstep health` against the real cluster",
            endpoints(replies)
        );
    }
    if let Some(stranger) = peers.describe_stranger(cluster) {
        return format!("the data directory is empty, but {stranger}. {LOST_GROUP_ADVICE}");
    }
    let Some(group) = group else { return advise(own, replies, backups) };
    advise_member(own, &query_others(&group, own, credentials).await).unwrap_or_else(|| {
        format!(
            "the data directory is empty, but a member had this address, and no other node of its group \
             confirms that; run `lockstep health --endpoints {}`. {LOST_GROUP_ADVICE}",
            endpoints(replies)
        )
    })
}

async fn describe(address: &str, cell: CellId, credentials: &Credentials) -> Option<NodeInfo> {
    match members_of(address, ClusterId::default(), cell, QUERY_TIMEOUT, credentials).await {
        Ok(members) => Some(members.into()),
        Err(Error::NotHosted { node, .. }) => Some(*node),
        Err(_) => None,
    }
}

/// Asks a node for the cells that it does not host, and returns the members of one that lists this node's
/// address.
async fn find_group(
    address: &str,
    info: &NodeInfo,
    own: &NodeAddress,
    credentials: &Credentials,
) -> Option<Vec<String>> {
    for cell in CellSet::all(info.cells).without(info.hosted).iter() {
        let members = describe(address, cell, credentials).await?.members;
        if members.contains(&own.client) {
            return Some(members);
        }
    }
    None
}

/// Returns `None` unless a node with data is at `address`. It may refuse to report its status.
async fn query<'a>(address: &'a str, credentials: &Credentials) -> Option<Reply<'a>> {
    let None = provision(address, None, QUERY_TIMEOUT, credentials).await.ok()? else { return None };
    let status = |cell| status_of(address, ClusterId::default(), cell, QUERY_TIMEOUT, credentials);
    let mut reply = status(CellId(0)).await;
    if let Err(Error::NotHosted { node, .. }) = &reply
        && let Some(cell) = node.hosted.iter().next()
    {
        reply = status(cell).await;
    }
    Some((address, reply))
}

fn endpoints(replies: &[Reply<'_>]) -> String {
    replies.iter().map(|(address, _)| *address).collect::<Vec<_>>().join(",")
}

fn newest<'a>(replies: &'a [Reply<'_>]) -> Option<&'a StatusInfo> {
    let statuses = replies.iter().flat_map(|(_, status)| status);
    statuses.filter(|status| status.role != ReplicaRole::Bootstrapping).max_by_key(|status| status.committed)
}

/// Returns `None` unless the replies list a member at this node's address.
fn advise_member(own: &NodeAddress, replies: &[Reply<'_>]) -> Option<String> {
    let status = newest(replies)?;
    let member = status.members.iter().find(|member| member.address == own.client)?;
    // Always state the condition: a survivor names its leader for a moment after the majority is gone.
    let leader = if status.leader == NodeId(0) { ", and there is no leader now" } else { "" };
    let step = advise_empty_member(member, &format!(" --endpoints {}", endpoints(replies)));
    Some(format!(
        "the data directory is empty, but node {} had this address{leader}. If a majority has lost its data, \
         follow \"Recover from quorum loss\" in docs/ops/restore.md. Otherwise, {step}",
        member.node
    ))
}

fn advise(own: &NodeAddress, replies: &[Reply<'_>], backups: &Backups) -> String {
    let address = &own.client;
    let endpoints = endpoints(replies);
    let mut statuses = replies.iter().flat_map(|(_, status)| status);
    let restored = statuses.find(|it| it.role == ReplicaRole::Bootstrapping && it.lineage.epoch > Epoch(0));
    match advise_member(own, replies) {
        Some(text) => text,
        None if newest(replies).is_some() => format!(
            "the data directory is empty and this node is not a member; run `lockstep members add {address} \
             --endpoints {endpoints}`, with --group if there are several. For a new group, \
             list it in `lockstep cells move` instead"
        ),
        None if restored.is_some() => {
            "the data directory is empty, and another member was restored from a backup; \
             if `lockstep restore` is no longer running, run it again on the same host"
                .to_owned()
        }
        None if replies.iter().any(|(_, status)| status.is_err()) => format!(
            "the data directory is empty, but other nodes have data. If `lockstep health --endpoints \
             {endpoints}` names no command for this node, run `lockstep members add {address} --endpoints \
             {endpoints}`"
        ),
        None if own.node == NodeId(0) => {
            "the data directory is empty, and this node is not in `cluster.members`; waiting for a running \
             cluster to add it. If it is an initial member, pass its --name. If it has lost its data, \
             see `lockstep members replace --help`"
                .to_owned()
        }
        None => match backups {
            Backups::Unchecked => "the data directory is empty; listing the backup prefix".to_owned(),
            Backups::Possible(reason) => {
                format!("the data directory is empty, no running cluster was found, and {reason}")
            }
            Backups::Absent => format!(
                "waiting for `lockstep init`: the data directory is empty, and no running cluster was found. \
                 If this cluster has granted locks before, start its other members or restore a backup. \
                 If it is new, run `lockstep init --endpoints {address}`"
            ),
        },
    }
}
