//! Formats a node that waits with an empty data directory, so that it can be added like any joining node.

use std::collections::BTreeMap;
use std::time::Instant;

use lockstep_client::Error;
use lockstep_client::admin::{EmptyNodeInfo, provision};
use lockstep_client::core::MembershipChange;
use lockstep_core::MembershipError;
use lockstep_inspect::cluster::Cluster;
use lockstep_inspect::status;
use lockstep_wire::limit::MEMBERS_MAX;
use lockstep_wire::provision::{Assignment, Contact};
use lockstep_wire::{Incarnation, NodeId, Rows, Status};

use super::validate::{id_gap_error, validate_change};
use super::view::CellView;
use crate::cluster::init::ATTEMPT_TIMEOUT;
use crate::output::print_stderr;

/// If the node at `address` is empty, gives it the next node id and waits until it has started.
///
/// `validation_error` explains why the addition would fail. That is the inner error, and nothing is formatted
/// then.
pub(super) async fn format(
    cluster: &Cluster,
    address: &str,
    cells: &[CellView],
    validation_error: impl Fn(&MembershipChange) -> Option<String>,
) -> Result<Result<(), String>, Error> {
    let (deadline, mut has_formatted) = (Instant::now() + cluster.timeout, false);
    let timeout = ATTEMPT_TIMEOUT.min(cluster.timeout);
    loop {
        let result = match provision(address, None, timeout, &cluster.credentials).await {
            Ok(None) => return Ok(Ok(())),
            Ok(Some(empty)) => {
                let (request, node) = match plan(&empty, cells) {
                    Ok(plan) => plan,
                    Err(reason) => return Ok(Err(reason)),
                };
                if let Some(reason) = validation_error(&request) {
                    return Ok(Err(reason));
                }
                let contacts = contacts(&empty, cells);
                let assignment = Assignment {
                    ignores_backups: false,
                    nonce: empty.nonce,
                    cluster: cluster.id,
                    node,
                    hosted: lockstep_wire::CellSet::all(cluster.cells),
                    contacts: Rows::Slice(&contacts),
                };
                let result = provision(address, Some(assignment), timeout, &cluster.credentials).await;
                if matches!(result, Ok(Some(_))) && !std::mem::replace(&mut has_formatted, true) {
                    print_stderr(&format!("formatting {address} as node {node}"));
                }
                result.map(drop)
            }
            Err(error) => Err(error),
        };
        match result {
            // The node is formatting or starting.
            Ok(()) | Err(Error::Unavailable { .. } | Error::Rejected { status: Status::Conflict, .. })
                if Instant::now() < deadline => {}
            Ok(()) => return Ok(Err(format!("timed out waiting for {address} to start; check its log"))),
            Err(error) => return Err(error),
        }
        tokio::time::sleep(status::RETRY_INTERVAL).await;
    }
}

/// Returns why an empty node cannot become an additional member.
pub(super) fn add_error(cells: &[CellView], add: &MembershipChange) -> Option<String> {
    id_gap_error(cells, |_| true, add).or_else(|| {
        Some(match cells.iter().find_map(|view| validate_change(view, add).err())? {
            MembershipError::AddressTaken { by, .. } => {
                format!(
                    "node {by} has that address; if its data is lost, use `lockstep members replace {by}`"
                )
            }
            error => error.to_string(),
        })
    })
}

/// Returns the addition that would follow and the node's id, or why the node does not fit the cluster.
fn plan(empty: &EmptyNodeInfo, cells: &[CellView]) -> Result<(MembershipChange, NodeId), String> {
    let first = &cells.first().ok_or("the cluster has no cells")?.members;
    if empty.cells != first.cells {
        return Err(format!(
            "the node is configured for another cell count; set `cells = {}` in its `[unattended]` table and \
             restart it",
            first.cells
        ));
    }
    let highest = cells.iter().map(|view| view.members.node_max.0).max().unwrap_or(0);
    let node = NodeId(highest.checked_add(1).ok_or("the cluster has run out of node ids")?);
    let (peer_address, client_address) = (empty.peer_address.clone(), empty.client_address.clone());
    let incarnation = Incarnation([0; 16]);
    Ok((MembershipChange::AddLearner { node, incarnation, peer_address, client_address }, node))
}

/// Returns the members, except one whose address the node has taken over.
fn contacts<'a>(empty: &EmptyNodeInfo, cells: &'a [CellView]) -> Vec<Contact<'a>> {
    let unusable = ["", &empty.peer_address, &empty.client_address];
    let mut contacts = BTreeMap::new();
    for member in cells.iter().flat_map(|view| &view.members.members) {
        let (node, peer_address, client_address) =
            (member.node, &*member.peer_address, &*member.client_address);
        if !unusable.contains(&peer_address) && !unusable.contains(&client_address) {
            contacts.insert(node, Contact { node, peer_address, client_address });
        }
    }
    contacts.into_values().take(MEMBERS_MAX - 1).collect()
}
