//! Discovers a cluster from its endpoints, and queries its cells.

use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use lockstep_client::admin::{first_to_answer, members_of};
use lockstep_client::{Client, Config, Credentials, Error};
use lockstep_wire::{CellId, ClusterId};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::answers::Answers;
use crate::status::MEMBER_TIMEOUT;
use crate::text::pluralize;

/// The shortest useful timeout.
pub const TIMEOUT_MIN: Duration = Duration::from_millis(100);
/// Timeout for follow-up queries, when the user has already waited.
pub const SHORT_TIMEOUT: Duration = Duration::from_millis(500);
/// How long the first contact may take before [`Cluster::on_silence`] is called.
const SILENCE_MAX: Duration = Duration::from_secs(2);

/// How to reach a cluster, and what discovery has learned about it.
#[derive(Clone, Debug, Default)]
pub struct Cluster {
    /// Client addresses, as `host:port`. One reachable member is enough.
    pub endpoints: Vec<String>,
    /// Timeout for reaching the cluster.
    pub timeout: Duration,
    /// Encryption and authentication.
    pub credentials: Credentials,
    /// The cluster that the user has asked for. Discovery and clients skip the nodes of any other.
    pub expected_id: Option<ClusterId>,
    /// Cluster id, set by discovery. Later queries are restricted to this cluster.
    pub id: ClusterId,
    /// Number of cells, set by discovery.
    pub cells: u16,
    /// Called if discovery or a connection has had no response for 2 s. The attempt continues.
    pub on_silence: Option<fn(&Cluster)>,
    /// A status query waits for the whole of `timeout`, which a busy node may need for its TLS handshake.
    pub is_patient: bool,
    /// The nodes that have answered so far. All copies share it.
    pub answers: Arc<Mutex<Answers>>,
}

impl Cluster {
    /// Returns a cluster that has not been discovered yet.
    pub fn new(endpoints: Vec<String>, timeout: Duration, credentials: Credentials) -> Cluster {
        Cluster { endpoints, timeout, credentials, ..Cluster::default() }
    }

    /// Returns a copy with another timeout, for a part of an operation. The copy reports no silence.
    pub fn with_timeout(&self, timeout: Duration) -> Cluster {
        Cluster { timeout, on_silence: None, ..self.clone() }
    }

    /// Returns how long to wait for one member's status.
    pub(crate) fn member_timeout(&self) -> Duration {
        if self.is_patient { self.timeout } else { self.timeout.min(MEMBER_TIMEOUT) }
    }

    /// Locks the record of the nodes that have answered so far.
    pub fn answers(&self) -> MutexGuard<'_, Answers> {
        self.answers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Discovers the cluster id and cell count, and returns the selected cells.
    ///
    /// # Errors
    ///
    /// Fails if no endpoint responds, or cell `only` does not exist.
    pub async fn discover(&mut self, only: Option<u16>) -> Result<Vec<CellId>, Error> {
        let request = first_to_answer(&self.endpoints, self.expected_id, self.timeout, &self.credentials);
        let (endpoint, info) = self.contact(request).await?;
        self.id = info.cluster;
        self.cells = info.cells;
        self.answers().on_discovery(&endpoint, info);
        select_cells(self.cells, only)
    }

    /// Discovers the cluster and returns the selected cells. Unless a cluster is expected, queries every
    /// endpoint, because a stale one may now belong to another cluster. Used before changes and backups.
    ///
    /// # Errors
    ///
    /// Fails if no endpoint responds, the endpoints span several clusters, or cell `only` does not exist.
    pub async fn discover_unique(&mut self, only: Option<u16>) -> Result<Vec<CellId>, Error> {
        let cells = self.discover(only).await?;
        if self.expected_id.is_some() {
            return Ok(cells);
        }
        match self.describe_stranger(SHORT_TIMEOUT).await {
            None => Ok(cells),
            Some(stranger) => Err(Error::Invalid {
                operation: "the endpoints belong to more than one cluster".to_owned(),
                detail: format!("{stranger}; pass endpoints of a single cluster"),
            }),
        }
    }

    /// Names an endpoint that answers for another cluster than the discovered one, if there is any.
    pub(crate) async fn describe_stranger(&self, timeout: Duration) -> Option<String> {
        let mut queries = JoinSet::new();
        for endpoint in self.endpoints.clone() {
            let credentials = self.credentials.clone();
            queries.spawn(async move {
                match members_of(&endpoint, ClusterId::default(), CellId(0), timeout, &credentials).await {
                    Ok(members) => Some((members.cluster, endpoint)),
                    Err(Error::NotHosted { node, .. }) => Some((node.cluster, endpoint)),
                    Err(_) => None,
                }
            });
        }
        while let Some(reply) = queries.join_next().await {
            let Ok(Some((other, endpoint))) = reply else { continue };
            if other != self.id {
                return Some(format!("{endpoint} is in cluster {other}, others are in {}", self.id));
            }
            self.answers().on_answer(&endpoint);
        }
        None
    }

    /// Connects a client.
    ///
    /// # Errors
    ///
    /// Fails if no endpoint responds.
    pub async fn connect(&self) -> Result<Client, Error> {
        self.contact(Client::connect(self.config())).await
    }

    /// Like [`Cluster::connect`], but the connection also serves the first call on the lock `name`.
    ///
    /// # Errors
    ///
    /// Also fails if the name is invalid.
    pub async fn connect_for(&self, name: &str) -> Result<Client, Error> {
        let client = Client::connect_lazy(self.config())?;
        self.contact(client.cell(name)).await?;
        Ok(client)
    }

    /// Awaits the first request to the cluster, and reports if it is slow.
    async fn contact<T>(&self, request: impl Future<Output = T>) -> T {
        let mut request = pin!(request);
        if let Some(on_silence) = self.on_silence.filter(|_| self.timeout > SILENCE_MAX) {
            match timeout(SILENCE_MAX, &mut request).await {
                Ok(response) => return response,
                Err(_) => on_silence(self),
            }
        }
        request.await
    }

    fn config(&self) -> Config {
        let mut config = Config::new(self.endpoints.iter());
        config.cluster_id = self.expected_id;
        config.call_timeout = self.timeout;
        config.credentials = self.credentials.clone();
        config
    }
}

/// Maximum number of cells queried at once. Each member query uses a thread and a few file descriptors.
pub(crate) const CONCURRENT_CELLS_MAX: usize = 8;

/// Queries cells concurrently, so that a leaderless cell does not delay the others. Returns the replies in
/// cell order.
pub async fn query_cells<T, F>(cells: &[CellId], query: impl Fn(CellId) -> F) -> Vec<T>
where
    T: Send + 'static,
    F: Future<Output = T> + Send + 'static,
{
    let mut replies = Vec::new();
    let mut in_flight = JoinSet::new();
    for cell in cells.iter().copied() {
        if in_flight.len() == CONCURRENT_CELLS_MAX {
            replies.extend(in_flight.join_next().await);
        }
        let future = query(cell);
        in_flight.spawn(async move { (cell, future.await) });
    }
    while let Some(reply) = in_flight.join_next().await {
        replies.push(reply);
    }
    let replies = replies.into_iter().map(|it| it.expect("query task panicked or was cancelled"));
    let mut replies: Vec<(CellId, T)> = replies.collect();
    replies.sort_unstable_by_key(|(cell, _)| *cell);
    replies.into_iter().map(|(_, reply)| reply).collect()
}

/// Returns the first of `cells` to answer a query that any cell can, such as a read of the policy. The first
/// cell has a head start of [`SHORT_TIMEOUT`], so the others are asked only if it is slow or down.
///
/// # Errors
///
/// Fails if a cell rejects the query, or all are unavailable.
///
/// # Panics
///
/// Panics if `cells` is empty.
pub async fn query_any_cell<T, F>(cells: &[CellId], query: impl Fn(CellId) -> F) -> Result<(CellId, T), Error>
where
    T: Send + 'static,
    F: Future<Output = Result<T, Error>> + Send + 'static,
{
    let mut in_flight = JoinSet::new();
    for cell in cells.iter().copied() {
        let future = query(cell);
        let is_first = in_flight.is_empty();
        in_flight.spawn(async move {
            if !is_first {
                sleep(SHORT_TIMEOUT).await;
            }
            future.await.map(|reply| (cell, reply))
        });
    }
    loop {
        let reply = in_flight.join_next().await.expect("there is at least one cell");
        match reply.expect("query task panicked or was cancelled") {
            Err(Error::Unavailable { .. }) if !in_flight.is_empty() => {}
            result => return result,
        }
    }
}

/// Returns the cell `only` if set, or else all cells.
///
/// # Errors
///
/// Fails if cell `only` does not exist.
pub fn select_cells(cells: u16, only: Option<u16>) -> Result<Vec<CellId>, Error> {
    match only {
        Some(only) if only >= cells => Err(Error::Invalid {
            operation: format!("cell {only} does not exist"),
            detail: format!("the cluster has {}, numbered from 0", pluralize(cells, "cell")),
        }),
        Some(only) => Ok(vec![CellId(only)]),
        None => Ok((0..cells).map(CellId).collect()),
    }
}
