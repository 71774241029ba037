//! Sessionless admin requests: status, membership, leadership transfer and snapshot download.
//!
//! Requests go only to the given endpoints, except for snapshot downloads, which follow leader hints. A
//! member of another cluster rejects the request, unless the given cluster id is zero.

use std::time::Duration;

use lockstep_client_core::link::Obstacle;
use lockstep_client_core::{
    ChunkInfo, ClientConfig, MembersInfo, MembershipChange, NodeInfo, Outcome, Query, StatusInfo,
};
use lockstep_wire::{CellId, ClusterId, NodeId, SnapshotId, Term};

use crate::api::discovery::{Finder, pinned_config};
use crate::driver::handle::{Command, Handle};
use crate::driver::start;
use crate::error::{Error, unexpected_outcome};
use crate::runtime::credentials::Credentials;
use crate::runtime::host::system;

/// Returns one member's view of a cell's status.
///
/// # Errors
///
/// Fails if the member rejects the request or does not respond within `timeout`.
pub async fn status_of(
    endpoint: &str,
    cluster: ClusterId,
    cell: CellId,
    timeout: Duration,
    credentials: &Credentials,
) -> Result<StatusInfo, Error> {
    let operation = format!("querying {endpoint} for the status of cell {cell}");
    let config = pinned_config(endpoint, cluster, cell, timeout)?;
    let drivers = start(&system()?, vec![config], None, credentials, None);
    match drivers[0].query(Query::Status, &operation).await {
        Ok(Outcome::Status(status)) => Ok(*status),
        Ok(other) => Err(unexpected_outcome(&operation, &other)),
        Err(error) => Err(classify_timeout(error, &drivers).await),
    }
}

/// Refines [`Error::Unavailable`] if one of the drivers has found a running node that could not serve it.
async fn classify_timeout(error: Error, drivers: &[Handle]) -> Error {
    let Error::Unavailable { operation, last_error } = error else { return error };
    // A node whose reply cannot be decoded may have the data that an empty one lacks.
    for obstacle in [Obstacle::Undecodable, Obstacle::NoData] {
        for driver in drivers {
            if driver.request(&operation, |reply| Command::HasFound { obstacle, reply }).await == Ok(true) {
                return match obstacle {
                    Obstacle::Undecodable => Error::Undecodable { operation, last_error },
                    Obstacle::NoData => Error::NoData { operation, last_error },
                };
            }
        }
    }
    Error::Unavailable { operation, last_error }
}

/// Returns one member's view of a cell's membership.
///
/// # Errors
///
/// Fails if the member rejects the request or does not respond within `timeout`.
pub async fn members_of(
    endpoint: &str,
    cluster: ClusterId,
    cell: CellId,
    timeout: Duration,
    credentials: &Credentials,
) -> Result<MembersInfo, Error> {
    let operation = format!("querying {endpoint} for the members of cell {cell}");
    let config = pinned_config(endpoint, cluster, cell, timeout)?;
    match query_once(config, Query::Members, &operation, credentials).await? {
        Outcome::Members(members) => Ok(members),
        other => Err(unexpected_outcome(&operation, &other)),
    }
}

/// Sends a membership change to `endpoint`, which should be the cell's leader. It is sent at most once.
/// Repeating a completed change is safe.
///
/// # Errors
///
/// Fails if the member rejects the change or does not confirm it within `timeout`.
pub async fn change_members(
    endpoint: &str,
    cluster: ClusterId,
    cell: CellId,
    change: MembershipChange,
    timeout: Duration,
    credentials: &Credentials,
) -> Result<(), Error> {
    let operation = format!("changing the members of cell {cell}");
    let config = pinned_config(endpoint, cluster, cell, timeout)?;
    // A second connection could not repeat the request.
    let config = ClientConfig { silence_timeout_ms: config.call_timeout_ms, ..config };
    match query_once(config, Query::ChangeMembers(change), &operation, credentials).await? {
        Outcome::MembersChanged => Ok(()),
        other => Err(unexpected_outcome(&operation, &other)),
    }
}

/// Queries the endpoints, with staggered starts, and returns the first response: the cluster id, the cell
/// count, the node's own cells, and the members of a cell that has accepted the credentials. If `cluster` is
/// set, the nodes of other clusters are skipped.
///
/// # Errors
///
/// Fails if no endpoint responds within `timeout`. An endpoint that rejects the request, such as a peer port,
/// counts as unavailable, unless it rejects the credentials.
pub async fn cluster_at(
    endpoints: &[String],
    cluster: Option<ClusterId>,
    timeout: Duration,
    credentials: &Credentials,
) -> Result<NodeInfo, Error> {
    first_to_answer(endpoints, cluster, timeout, credentials).await.map(|(_, node)| node)
}

/// Like [`cluster_at`], but also returns the endpoint that has answered.
///
/// # Errors
///
/// Fails like [`cluster_at`].
pub async fn first_to_answer(
    endpoints: &[String],
    cluster: Option<ClusterId>,
    timeout: Duration,
    credentials: &Credentials,
) -> Result<(String, NodeInfo), Error> {
    let finder = Finder { host: &system()?, timeout, cluster, credentials };
    let drivers = finder.start(endpoints, None)?;
    match finder.discover(endpoints, &drivers).await {
        Ok((index, node)) => Ok((endpoints[index].clone(), node)),
        Err(error) => Err(classify_timeout(error, &drivers).await),
    }
}

/// Requests that the leader at `endpoint` transfer leadership to `to`, or to the most up-to-date member.
/// Returns the new leader and term. It is sent at most once.
///
/// # Errors
///
/// Fails if the member rejects the transfer or does not confirm it within `timeout`.
pub async fn transfer_leader(
    endpoint: &str,
    cluster: ClusterId,
    cell: CellId,
    to: Option<NodeId>,
    timeout: Duration,
    credentials: &Credentials,
) -> Result<(NodeId, Term), Error> {
    let operation = match to {
        Some(to) => format!("transferring leadership of cell {cell} to node {to}"),
        None => format!("transferring leadership of cell {cell}"),
    };
    let to = to.unwrap_or_default();
    let config = pinned_config(endpoint, cluster, cell, timeout)?;
    // A second connection could not repeat the request.
    let config = ClientConfig { silence_timeout_ms: config.call_timeout_ms, ..config };
    match query_once(config, Query::TransferLeader { to }, &operation, credentials).await? {
        Outcome::Transferred { leader, term } => Ok((leader, term)),
        other => Err(unexpected_outcome(&operation, &other)),
    }
}

/// Maximum number of concurrent snapshot chunk requests.
pub const CHUNKS_IN_FLIGHT_MAX: usize = 8;

/// Time allowed for the leader to produce a snapshot.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);

/// Downloads a cell's snapshot for a backup.
#[derive(Debug)]
pub struct SnapshotDownload {
    handle: Handle,
    operation: String,
}

impl SnapshotDownload {
    /// Prepares a download. The first request finds the leader, starting from `endpoints`.
    ///
    /// # Errors
    ///
    /// Fails if the background thread cannot start or the system RNG is unavailable.
    pub fn connect(
        endpoints: Vec<String>,
        cluster: ClusterId,
        cell: CellId,
        credentials: &Credentials,
    ) -> Result<SnapshotDownload, Error> {
        let operation = format!("saving a snapshot of cell {cell}");
        let config = ClientConfig {
            is_pinned: false,
            endpoints,
            first_endpoint: Some(0),
            ..pinned_config("", cluster, cell, SNAPSHOT_TIMEOUT)?
        };
        let mut handles = start(&system()?, vec![config], None, credentials, None);
        let handle = handles.pop().expect("one configuration has one handle");
        Ok(SnapshotDownload { handle, operation })
    }

    /// Fetches the first chunk of a snapshot that covers everything applied so far. On `None`, call this
    /// again.
    ///
    /// # Errors
    ///
    /// Fails if the leader is unavailable or rejects the request.
    pub async fn begin(&self) -> Result<Option<ChunkInfo>, Error> {
        self.chunk(SnapshotId::default(), 0).await
    }

    /// Fetches a further chunk. Chunks must be requested in order. The request is sent immediately, so up to
    /// [`CHUNKS_IN_FLIGHT_MAX`] can be pipelined.
    ///
    /// Yields `None` if the snapshot is gone, the leader changed, or the chunk does not exist.
    ///
    /// # Errors
    ///
    /// Fails if the leader is unavailable or rejects the request.
    pub fn next(
        &self,
        snapshot: SnapshotId,
        chunk: u32,
    ) -> impl Future<Output = Result<Option<ChunkInfo>, Error>> + use<> {
        self.chunk(snapshot, chunk)
    }

    fn chunk(
        &self,
        snapshot: SnapshotId,
        chunk: u32,
    ) -> impl Future<Output = Result<Option<ChunkInfo>, Error>> + use<> {
        let operation = self.operation.clone();
        let query = Query::Chunk { snapshot, chunk };
        let sent = self.handle.send(&operation, |reply| Command::Query {
            query,
            reply,
            operation: operation.clone(),
        });
        async move {
            let reply = sent?.await.map_err(|_| Error::Stopped { operation: operation.clone() })?;
            match reply? {
                Outcome::Chunk(found) if found.chunk == chunk => Ok(Some(found)),
                Outcome::Chunk(found) => {
                    let last_error = format!("received chunk {}, expected {chunk}", found.chunk);
                    Err(Error::Unavailable { operation, last_error })
                }
                Outcome::SnapshotGone => Ok(None),
                other => Err(unexpected_outcome(&operation, &other)),
            }
        }
    }
}

async fn query_once(
    config: ClientConfig,
    query: Query,
    operation: &str,
    credentials: &Credentials,
) -> Result<Outcome, Error> {
    start(&system()?, vec![config], None, credentials, None)[0].query(query, operation).await
}
