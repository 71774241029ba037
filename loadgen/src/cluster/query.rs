//! Queries before and after a run.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Context;
use lockstep_client::Credentials;
use lockstep_client::admin::cluster_at;
use lockstep_client::internal::is_endpoint;
use lockstep_local::connection::Connection;
use lockstep_wire::policy::{Permission, Policy, PolicyRequest, Quotas, UNLIMITED};
use lockstep_wire::reply::Reply;
use lockstep_wire::request::Request;
use lockstep_wire::{CellId, CellSet};

use super::credentials::credentials;

/// Timeout for the first response from any node.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);

/// Parses a command-line argument that names an endpoint.
pub(crate) fn endpoint(text: &str) -> Result<String, &'static str> {
    is_endpoint(text).then(|| text.to_owned()).ok_or("expected host:port")
}

/// Queries the cluster's cell count. One reachable node of any group is enough.
pub(crate) fn cells(endpoints: &[String]) -> anyhow::Result<u16> {
    // The client does its I/O on its own thread, so any executor can await it.
    let runtime = tokio::runtime::Builder::new_current_thread().build()?;
    Ok(runtime.block_on(cluster_at(endpoints, None, CONNECT_TIMEOUT, &credentials()))?.cells)
}

/// The nodes that host a cluster's cells.
#[derive(Debug)]
pub(crate) struct Topology {
    pub(crate) cells: u16,
    /// The number of distinct member lists.
    pub(crate) groups: u32,
    /// The length of the shortest one.
    pub(crate) group_size_min: u32,
    /// The fewest shards that any reachable node has for its cells.
    pub(crate) shards_min: u16,
    /// Whether each member of any cell is reachable by its peers, by client address.
    pub(crate) members: BTreeMap<String, bool>,
}

/// Queries the members of every cell. Fails if a cell has no reachable member.
pub(crate) fn topology(endpoints: &[String]) -> anyhow::Result<Topology> {
    let cells = cells(endpoints)?;
    let mut groups = BTreeSet::new();
    let mut members = BTreeMap::new();
    let mut shards_min = cells;
    for cell in (0..cells).map(CellId) {
        let nodes = Vec::from_iter(connections(endpoints, cell));
        shards_min = nodes.iter().map(|node| node.shards.min(node.hosted.count())).fold(shards_min, u16::min);
        let group = nodes.into_iter().find_map(members_of);
        let group =
            group.with_context(|| format!("no member of cell {cell} responded; see `lockstep status`"))?;
        groups.insert(Vec::from_iter(group.keys().cloned()));
        members.extend(group);
    }
    let group_size_min = u32::try_from(groups.iter().map(Vec::len).min().unwrap_or(0))?;
    Ok(Topology { cells, groups: u32::try_from(groups.len())?, group_size_min, shards_min, members })
}

/// Returns `None` if the node does not respond, or has not joined the cell yet.
fn members_of(mut node: Connection) -> Option<BTreeMap<String, bool>> {
    let response = node.call(&Request::Members).ok()?;
    let Reply::Members(view) = response.reply() else { return None };
    let members = view.members.iter().map(|row| (row.member.client_address.to_owned(), row.is_reachable));
    Some(BTreeMap::from_iter(members)).filter(|members| !members.is_empty())
}

/// Asks the reachable nodes of every group for their I/O backends.
pub(crate) fn io_backends(endpoints: &[String]) -> BTreeSet<String> {
    let mut backends = BTreeSet::new();
    let mut pending = CellSet::ALL;
    while let Some(cell) = pending.iter().next() {
        let nodes = Vec::from_iter(connections(endpoints, cell));
        // The run itself reports a cell that does not respond.
        let Some(first) = nodes.first() else { break };
        pending =
            pending.intersection(CellSet::all(first.cells)).without(first.hosted.union(CellSet::of(cell)));
        backends.extend(nodes.into_iter().flat_map(|mut node| node.status()).map(|status| status.io_backend));
    }
    backends
}

/// Returns each cell's highest term among its reachable members.
pub(crate) fn terms(endpoints: &[String]) -> Vec<Option<u64>> {
    let statuses = |cell| connections(endpoints, CellId(cell)).flat_map(|mut node| node.status());
    (0..cells(endpoints).unwrap_or(0)).map(|cell| statuses(cell).map(|status| status.term).max()).collect()
}

/// Warns about the policy's limits on the generator, which would otherwise pass for the cluster's.
pub(crate) fn policy_warning(endpoints: &[String]) -> Option<String> {
    let request = Request::Policy(PolicyRequest::WhoAmI);
    let response = connections(endpoints, CellId(0)).find_map(|mut node| node.call(&request).ok())?;
    let Reply::Policy(reply) = response.reply() else { return None };
    let policy = Policy::decode(reply.encoded).ok()?;
    let principal = policy.principals.values().next()?;
    let is_limited = policy.quotas("load0").1 != Quotas::NONE
        || principal.sessions_max.min(principal.connections_max) != UNLIMITED
        || !(reply.is_node_admin || principal.may(Permission::Lock, "load0"));
    is_limited.then(|| {
        format!(
            "warning: the policy limits {} in the generator's namespaces (load, load0, load1, ...), \
             so this run may stall or measure a quota; see `lockstep whoami`",
            principal.name
        )
    })
}

/// Connects in turn to each reachable node that hosts the cell, following redirects.
fn connections(endpoints: &[String], cell: CellId) -> impl Iterator<Item = Connection> {
    let Credentials { tls, token, .. } = credentials();
    Connection::open_each(endpoints, cell, tls, token.map(|token| token.current()))
}
