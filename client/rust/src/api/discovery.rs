//! Finds a cluster by asking the configured endpoints, with staggered starts (RFC 8305).
//!
//! Discovery needs no particular cell. It succeeds only once a replica has accepted the credentials, because
//! a node that redirects does not check them.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::Poll;
use std::time::Duration;

use lockstep_client_core::{ClientConfig, NodeInfo, Outcome, Query, Time};
use lockstep_wire::limit::CELLS_MAX;
use lockstep_wire::{CellId, ClusterId, NamespaceHash, Status};

use crate::api::config::call_timeout_ms;
use crate::driver::handle::{Command, Handle};
use crate::driver::start;
use crate::error::{Error, unexpected_outcome};
use crate::runtime::credentials::Credentials;
use crate::runtime::host::Host;
use crate::runtime::random::random_seed;

/// Exists in every cluster.
const FIRST_CELL: CellId = CellId(0);

/// How long the members of the first cell have to answer for a node without cells, before the others are
/// asked.
const HEAD_START: Duration = Duration::from_millis(250);

/// How long a node has to answer before the next is asked too. It is the connection attempt delay of
/// RFC 8305.
const STAGGER: Duration = Duration::from_millis(250);

/// How often an endpoint that led to a node without cells is asked again.
const REPEAT_INTERVAL: Duration = Duration::from_secs(1);

/// Sends the queries of a discovery.
pub(crate) struct Finder<'a> {
    pub(crate) host: &'a Arc<dyn Host>,
    /// The timeout of the whole discovery.
    pub(crate) timeout: Duration,
    /// The cluster to find, or `None` for any.
    pub(crate) cluster: Option<ClusterId>,
    pub(crate) credentials: &'a Credentials,
}

impl Finder<'_> {
    /// Starts one driver per endpoint, for [`Finder::discover`]. They connect to the cell of `namespace`, or
    /// to cell 0.
    pub(crate) fn start(
        &self,
        endpoints: &[String],
        namespace: Option<NamespaceHash>,
    ) -> Result<Vec<Handle>, Error> {
        self.start_for(endpoints, self.cluster.unwrap_or_default(), FIRST_CELL, namespace)
    }

    fn start_for(
        &self,
        endpoints: &[String],
        cluster: ClusterId,
        cell: CellId,
        namespace: Option<NamespaceHash>,
    ) -> Result<Vec<Handle>, Error> {
        let configs = endpoints.iter().map(|endpoint| {
            pinned_config(endpoint, cluster, cell, self.timeout)
                .map(|config| ClientConfig { namespace, ..config })
        });
        Ok(start(self.host, configs.collect::<Result<_, _>>()?, None, self.credentials, None))
    }

    /// Returns the index and description of the first endpoint to respond, with the members of a cell that is
    /// up.
    pub(crate) async fn discover(
        &self,
        endpoints: &[String],
        drivers: &[Handle],
    ) -> Result<(usize, NodeInfo), Error> {
        let operation = format!("connecting to the cluster at {}", endpoints.join(", "));
        if endpoints.is_empty() {
            return Err(Error::Invalid { operation, detail: "at least one endpoint is required".to_owned() });
        }
        let deadline = self.host.after(self.timeout);
        let asked = Mutex::default();
        let search = Search { finder: self, operation: &operation, deadline, asked, seed: random_seed()? };
        let first = search.race(drivers, |index| search.describe(&endpoints[index], &drivers[index])).await;
        first.map_err(|errors| all_unavailable(&operation, endpoints, errors))
    }
}

/// One discovery.
struct Search<'a> {
    finder: &'a Finder<'a>,
    operation: &'a str,
    deadline: Time,
    /// The members that nodes without cells have named. Each is asked once.
    asked: Mutex<BTreeSet<String>>,
    /// Selects the node to ask first, so that the clients of one configuration spread over its endpoints.
    seed: u64,
}

impl Search<'_> {
    /// Like [`first_success`], for one request per driver. Each starts when the previous one has failed or is
    /// slow.
    async fn race<T, F>(
        &self,
        drivers: &[Handle],
        request: impl Fn(usize) -> F,
    ) -> Result<(usize, T), Vec<Error>>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let host = self.finder.host;
        let count = u32::try_from(drivers.len()).unwrap_or(u32::MAX).max(1);
        let first = usize::try_from(self.seed % u64::from(count)).expect("it is below a length");
        // The last one still gets three quarters of the time.
        let stagger = STAGGER.min(host.until(self.deadline) / 4 / count);
        let turns = &tokio::sync::Mutex::new(());
        let requests = (first..drivers.len()).chain(0..first).map(|index| {
            let mut request = Box::pin(request(index));
            Box::pin(async move {
                let turn = turns.lock().await;
                tokio::select! {
                    biased;
                    _ = drivers[index].request(self.operation, |reply| {
                        Command::AwaitDisconnect { reply }
                    }) => {}
                    result = &mut request => return result,
                    () = host.sleep(stagger) => {}
                }
                drop(turn);
                request.await
            })
        });
        match first_success(requests.collect()).await {
            Ok((position, output)) => Ok(((first + position) % drivers.len(), output)),
            Err(mut errors) => {
                errors.rotate_right(first);
                Err(errors)
            }
        }
    }

    async fn describe(&self, endpoint: &str, driver: &Handle) -> Result<NodeInfo, Error> {
        let node = match self.ask_replica(endpoint, self.query(driver).await).await {
            Err(Error::NotHosted { node, .. }) => *node,
            result => return result,
        };
        let cells =
            (0..node.cells).map(|cell| Box::pin(self.ask_members(endpoint, node.cluster, CellId(cell))));
        let named = tokio::select! {
            biased;
            named = first_success(cells.collect()) => named,
            member = Box::pin(self.ask_until_hosted(endpoint, node.cluster)) => return Ok(member),
        };
        match named {
            Ok((_, verdict)) => Ok(NodeInfo { members: verdict?.members, ..node }),
            Err(_) => Err(self
                .unavailable(format!("{endpoint}: hosts no cells, and no member that it names responded"))),
        }
    }

    /// If `endpoint` is a load balancer, the members may be reachable only through it.
    async fn ask_until_hosted(&self, endpoint: &str, cluster: ClusterId) -> NodeInfo {
        loop {
            self.finder.host.sleep(REPEAT_INTERVAL).await;
            if let Ok(member) = self.ask(endpoint, cluster, FIRST_CELL).await {
                return member;
            }
        }
    }

    /// Asks the members that `endpoint` names for a cell. The inner result is the first verdict on the
    /// credentials.
    async fn ask_members(
        &self,
        endpoint: &str,
        cluster: ClusterId,
        cell: CellId,
    ) -> Result<Result<NodeInfo, Error>, Error> {
        if cell != FIRST_CELL {
            self.finder.host.sleep(HEAD_START).await;
        }
        let mut members = match self.ask(endpoint, cluster, cell).await {
            Err(Error::NotHosted { node, .. }) => node.members,
            result => return result.map(Ok),
        };
        members.retain(|it| self.asked.lock().unwrap_or_else(PoisonError::into_inner).insert(it.clone()));
        let drivers = self.finder.start_for(&members, cluster, cell, None)?;
        let verdict = |index: usize| self.verdict_of(&members[index], &drivers[index]);
        let first = self.race(&drivers, verdict).await;
        first.map(|(_, verdict)| verdict).map_err(|_| self.unavailable(String::new()))
    }

    async fn verdict_of(&self, member: &str, driver: &Handle) -> Result<Result<NodeInfo, Error>, Error> {
        match self.ask_replica(member, self.query(driver).await).await {
            Err(error @ Error::Rejected { status: Status::Unauthenticated, .. }) => Ok(Err(error)),
            result => result.map(Ok),
        }
    }

    /// If `reply` is a redirect, asks the same node about a cell that it hosts.
    async fn ask_replica(
        &self,
        endpoint: &str,
        mut reply: Result<NodeInfo, Error>,
    ) -> Result<NodeInfo, Error> {
        // The node may retire each cell just before it is asked.
        for _ in 0..CELLS_MAX {
            let Err(Error::NotHosted { node, .. }) = &reply else { break };
            let Some(cell) = node.hosted.iter().next() else { break };
            reply = self.ask(endpoint, node.cluster, cell).await;
        }
        reply
    }

    async fn ask(&self, endpoint: &str, cluster: ClusterId, cell: CellId) -> Result<NodeInfo, Error> {
        self.query(&self.finder.start_for(&[endpoint.to_owned()], cluster, cell, None)?[0]).await
    }

    async fn query(&self, driver: &Handle) -> Result<NodeInfo, Error> {
        let host = self.finder.host;
        let outcome = tokio::select! {
            biased;
            outcome = driver.query(Query::Members, self.operation) => outcome?,
            () = host.sleep(host.until(self.deadline)) => {
                let last_error = driver.request(self.operation, |reply| Command::LastError { reply }).await?;
                return Err(self.unavailable(last_error));
            }
        };
        match outcome {
            Outcome::Members(members) => Ok(members.into()),
            other => Err(unexpected_outcome(self.operation, &other)),
        }
    }

    fn unavailable(&self, last_error: String) -> Error {
        Error::Unavailable { operation: self.operation.to_owned(), last_error }
    }
}

/// Combines the errors of all endpoints.
fn all_unavailable(operation: &str, endpoints: &[String], errors: Vec<Error>) -> Error {
    let causes = endpoints.iter().zip(errors).map(|(endpoint, error)| match error {
        error @ Error::Rejected { status: Status::Unauthenticated, .. } => Err(error),
        Error::Rejected { detail, .. } => Ok(format!("{endpoint}: {detail}")),
        Error::Unavailable { last_error, .. } => Ok(last_error),
        other => Err(other),
    });
    match causes.collect::<Result<Vec<_>, _>>() {
        Ok(causes) => Error::Unavailable { operation: operation.to_owned(), last_error: causes.join("; ") },
        Err(error) => error,
    }
}

/// Returns the index and output of the first future to succeed, or all errors in order.
async fn first_success<T, F>(mut requests: Vec<Pin<Box<F>>>) -> Result<(usize, T), Vec<Error>>
where
    F: Future<Output = Result<T, Error>>,
{
    let mut errors = vec![None; requests.len()];
    poll_fn(|cx| {
        for index in 0..requests.len() {
            if errors[index].is_some() {
                continue;
            }
            match requests[index].as_mut().poll(cx) {
                Poll::Pending => {}
                Poll::Ready(Ok(reply)) => return Poll::Ready(Ok((index, reply))),
                Poll::Ready(Err(error)) => errors[index] = Some(error),
            }
        }
        if errors.contains(&None) {
            Poll::Pending
        } else {
            Poll::Ready(Err(errors.drain(..).flatten().collect()))
        }
    })
    .await
}

/// Configures a core that talks only to `endpoint`.
pub(crate) fn pinned_config(
    endpoint: &str,
    cluster: ClusterId,
    cell: CellId,
    timeout: Duration,
) -> Result<ClientConfig, Error> {
    Ok(ClientConfig {
        cluster,
        is_pinned: true,
        call_timeout_ms: call_timeout_ms(timeout),
        ..ClientConfig::new(cell, vec![endpoint.to_owned()], "query", random_seed()?)
    })
}
