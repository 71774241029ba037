//! Works out which command an empty node is waiting for. The result is only advice: it changes no state.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use lockstep_client::admin::{StatusInfo, provision, status_of};
use lockstep_client::{Credentials, Error};
use lockstep_core::provision::Backups;
use lockstep_node::{NodeAddress, NodeError};
use lockstep_wire::{CellId, ClusterId, Epoch, NodeId};
use tokio::sync::watch;

use crate::config::{ServeConfig, Unattended};

const QUERY_INTERVAL: Duration = Duration::from_secs(2);
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);

/// Keeps querying the initial members, and logs and publishes the advice. Returns only on failure.
pub(super) async fn publish(
    settings: &ServeConfig,
    unattended: &Unattended,
    mut backups: watch::Receiver<Backups>,
    advice: watch::Sender<String>,
) -> NodeError {
    let credentials = match settings.tls.as_ref().map(|options| options.to_client().load()).transpose() {
        Ok(tls) => Credentials { tls: tls.flatten(), token: None },
        Err(error) => return error.into(),
    };
    let others =
        settings.node.nodes.iter().map(|node| &*node.client).filter(|it| *it != unattended.own.client);
    let mut logged_at = Instant::now();
    loop {
        let replies = join_all(others.clone().map(|address| query(address, &credentials))).await;
        let replies: Vec<_> = replies.into_iter().flatten().collect();
        let text = advise(&unattended.own, &replies, &backups.borrow_and_update());
        if advice.send_replace(text.clone()) != text || logged_at.elapsed() >= REPEAT_INTERVAL {
            tracing::warn!("{text}");
            logged_at = Instant::now();
        }
        let _ = tokio::time::timeout(QUERY_INTERVAL, backups.changed()).await;
    }
}

/// Returns `None` unless a node with data is at `address`. It may refuse to report its status.
async fn query<'a>(
    address: &'a str,
    credentials: &Credentials,
) -> Option<(&'a str, Result<StatusInfo, Error>)> {
    let None = provision(address, None, QUERY_TIMEOUT, credentials).await.ok()? else { return None };
    let status = |cell| status_of(address, (ClusterId::default(), cell), QUERY_TIMEOUT, credentials);
    let mut reply = status(CellId(0)).await;
    if let Err(Error::NotHosted { node, .. }) = &reply
        && let Some(cell) = node.hosted.iter().next()
    {
        reply = status(cell).await;
    }
    Some((address, reply))
}

fn advise(own: &NodeAddress, replies: &[(&str, Result<StatusInfo, Error>)], backups: &Backups) -> String {
    let address = &own.client;
    let endpoints = replies.iter().map(|(address, _)| *address).collect::<Vec<_>>().join(",");
    let statuses = replies.iter().filter_map(|(_, status)| status.as_ref().ok());
    let restored = statuses.clone().find(|it| it.role == "bootstrapping" && it.lineage.epoch > Epoch(0));
    let newest = statuses.filter(|it| it.role != "bootstrapping").max_by_key(|it| it.committed);
    let caveat = match newest {
        Some(status) if status.leader == NodeId(0) => {
            ". That needs a leader, and there is none now. If a majority has lost its data, follow \"Recover \
             from quorum loss\" in the operations guide instead"
        }
        _ => "",
    };
    match newest.map(|status| status.members.iter().find(|member| member.address == *address)) {
        Some(Some(member)) => format!(
            "the data directory is empty, but node {0} had this address. If its data is lost, run `lockstep \
             members replace {0} {address} --endpoints {endpoints}`{caveat}",
            member.node
        ),
        Some(None) => format!(
            "the data directory is empty and this node is not a member; run `lockstep members add {address} \
             --endpoints {endpoints}`. For a new group, list it in `lockstep cells move` instead"
        ),
        None if restored.is_some() => {
            "the data directory is empty, and another member was restored from a backup; \
             run the same `lockstep restore` on this node"
                .to_owned()
        }
        None if replies.iter().any(|(_, status)| status.is_err()) => format!(
            "the data directory is empty, but other nodes have data. If `lockstep health --endpoints \
             {endpoints}` names no command for this node, run `lockstep members add {address} --endpoints \
             {endpoints}`"
        ),
        None if own.node == NodeId(0) => {
            "the data directory is empty, and this node is not in `unattended.members`; \
             waiting for a running cluster to add it"
                .to_owned()
        }
        None => match backups {
            Backups::Unchecked => "the data directory is empty; listing the backup prefix".to_owned(),
            Backups::Possible(reason) => {
                format!("the data directory is empty, no running cluster was found, and {reason}")
            }
            Backups::Absent => format!(
                "waiting for `lockstep init`: the data directory is empty, and no running cluster was found. If \
                 this cluster has granted locks before, start its other members or restore a backup. If it is \
                 new, run `lockstep init --endpoints {address}`"
            ),
        },
    }
}
