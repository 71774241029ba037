//! Queries before and after a run.

use std::collections::BTreeSet;
use std::time::Duration;

use glommio::LocalExecutor;
use lockstep_client::admin::{MembersInfo, cluster_at, members_of};
use lockstep_client::{Credentials, is_endpoint};
use lockstep_local::connection::Connection;
use lockstep_wire::CellId;
use lockstep_wire::policy::{Permission, Policy, PolicyRequest, Quotas, UNLIMITED};
use lockstep_wire::reply::Reply;
use lockstep_wire::request::Request;

use super::credentials::credentials;

/// Timeout for the first response from any node.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);

/// Parses a command-line argument that names an endpoint.
pub(crate) fn endpoint(text: &str) -> Result<String, &'static str> {
    is_endpoint(text).then(|| text.to_owned()).ok_or("expected host:port")
}

/// Queries the cluster's layout, and the members of cell 0.
pub(crate) fn members(endpoints: &[String]) -> anyhow::Result<MembersInfo> {
    let credentials = credentials();
    // The client does its I/O on its own thread, so any executor can await it.
    LocalExecutor::default().run(async {
        let node = cluster_at(endpoints, CONNECT_TIMEOUT, &credentials).await?;
        let mut result = Err(anyhow::anyhow!("no endpoint knows the members of cell 0"));
        // The advertised addresses may not be reachable from here, so try the endpoints first.
        for address in endpoints.iter().chain(&node.members) {
            let reply = members_of(address, (node.cluster, CellId(0)), CONNECT_TIMEOUT, &credentials).await;
            result = reply.map_err(anyhow::Error::from);
            if result.is_ok() {
                break;
            }
        }
        result
    })
}

/// Asks each reachable endpoint for its I/O backend.
pub(crate) fn io_backends(endpoints: &[String]) -> BTreeSet<String> {
    connections(endpoints, CellId(0))
        .flat_map(|mut node| node.status())
        .map(|status| status.io_backend)
        .collect()
}

/// Returns each cell's highest term among the reachable endpoints.
pub(crate) fn terms(endpoints: &[String]) -> Vec<Option<u64>> {
    let cells = connections(endpoints, CellId(0)).next().map_or(0, |node| node.cells);
    let statuses = |cell| connections(endpoints, CellId(cell)).flat_map(|mut node| node.status());
    (0..cells).map(|cell| statuses(cell).map(|status| status.term).max()).collect()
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
            "warning: the policy limits {} in the generator's namespaces (load, load0, load1, ...), so this run may stall \
             or measure a quota; see `lockstep whoami`",
            principal.name
        )
    })
}

/// Connects to each reachable endpoint in turn.
fn connections(endpoints: &[String], cell: CellId) -> impl Iterator<Item = Connection> {
    let Credentials { tls, token } = credentials();
    let token = token.map(|token| token.current());
    endpoints
        .iter()
        .flat_map(move |endpoint| Connection::open_as(endpoint, cell, tls.as_ref(), token.as_ref()))
}
