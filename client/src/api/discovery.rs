//! Finds a cluster by asking all configured endpoints at once.
//!
//! Discovery needs no particular cell. It succeeds only once a replica has accepted the credentials, because a node
//! that redirects does not check them.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::Poll;
use std::time::Duration;

use lockstep_wire::limit::CELLS_MAX;
use lockstep_wire::{CellId, ClusterId, Status};

use crate::api::client::{call_timeout_ms, random_seed};
use crate::api::driver::{Handle, start};
use crate::api::session::unexpected_outcome;
use crate::core::{ClientConfig, NodeInfo, Outcome, Query, Time};
use crate::error::Error;
use crate::runtime::credentials::Credentials;
use crate::runtime::host::Host;
use crate::runtime::tls;

/// Exists in every cluster.
const FIRST_CELL: CellId = CellId(0);

/// How long the members of the first cell have to answer for a node without cells, before the others are asked.
const HEAD_START: Duration = Duration::from_millis(250);

/// Sends the queries of a discovery.
pub(crate) struct Prober<'a> {
    pub(crate) host: &'a Arc<dyn Host>,
    /// The timeout of the whole discovery.
    pub(crate) timeout: Duration,
    pub(crate) credentials: &'a Credentials,
}

impl Prober<'_> {
    /// Starts one driver per endpoint, for [`Prober::discover`].
    pub(crate) fn start(&self, endpoints: &[String]) -> Result<Vec<Handle>, Error> {
        let any = (ClusterId::default(), FIRST_CELL);
        let configs = endpoints.iter().map(|endpoint| pinned_config(endpoint, any, self.timeout));
        Ok(start(self.host, configs.collect::<Result<_, _>>()?, None, self.credentials))
    }

    /// Returns the index and description of the first endpoint to respond, with the members of a cell that is up.
    pub(crate) async fn discover(
        &self,
        endpoints: &[String],
        probes: &[Handle],
    ) -> Result<(usize, NodeInfo), Error> {
        let operation = format!("connecting to the cluster at {}", endpoints.join(", "));
        if endpoints.is_empty() {
            return Err(Error::Invalid { operation, detail: "at least one endpoint is required".to_owned() });
        }
        let (deadline, asked) = (self.host.after(self.timeout), Mutex::default());
        let search = Search { prober: self, operation: &operation, deadline, asked };
        let requests = endpoints.iter().zip(probes).map(|(at, probe)| Box::pin(search.describe(at, probe)));
        first_success(requests.collect())
            .await
            .map_err(|errors| all_unavailable(&operation, endpoints, errors))
    }
}

/// One discovery.
struct Search<'a> {
    prober: &'a Prober<'a>,
    operation: &'a str,
    deadline: Time,
    /// The members that nodes without cells have named. Each is asked once.
    asked: Mutex<BTreeSet<String>>,
}

impl Search<'_> {
    async fn describe(&self, endpoint: &str, probe: &Handle) -> Result<NodeInfo, Error> {
        let node = match self.ask_replica(endpoint, self.query(probe).await).await {
            Err(Error::NotHosted { node, .. }) => *node,
            result => return result,
        };
        let cells =
            (0..node.cells).map(|cell| Box::pin(self.ask_members(endpoint, (node.cluster, CellId(cell)))));
        match first_success(cells.collect()).await {
            Ok((_, verdict)) => Ok(NodeInfo { members: verdict?.members, ..node }),
            Err(_) => Err(self
                .unavailable(format!("{endpoint}: hosts no cells, and no member that it names responded"))),
        }
    }

    /// Asks the members that `endpoint` names for a cell. The inner result is the first verdict on the credentials.
    async fn ask_members(
        &self,
        endpoint: &str,
        cell: (ClusterId, CellId),
    ) -> Result<Result<NodeInfo, Error>, Error> {
        if cell.1 != FIRST_CELL {
            self.prober.host.sleep(HEAD_START).await;
        }
        let mut members = match self.ask(endpoint, cell).await {
            Err(Error::NotHosted { node, .. }) => node.members,
            result => return result.map(Ok),
        };
        members.retain(|it| self.asked.lock().unwrap_or_else(PoisonError::into_inner).insert(it.clone()));
        let verdicts = members.iter().map(|member| {
            Box::pin(async move {
                match self.ask_replica(member, self.ask(member, cell).await).await {
                    Err(error @ Error::Rejected { status: Status::Unauthenticated, .. }) => Ok(Err(error)),
                    result => result.map(Ok),
                }
            })
        });
        let first = first_success(verdicts.collect()).await;
        first.map(|(_, verdict)| verdict).map_err(|_| self.unavailable(String::new()))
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
            reply = self.ask(endpoint, (node.cluster, cell)).await;
        }
        reply
    }

    async fn ask(&self, endpoint: &str, cell: (ClusterId, CellId)) -> Result<NodeInfo, Error> {
        let Prober { host, credentials, .. } = self.prober;
        let config = pinned_config(endpoint, cell, host.until(self.deadline))?;
        self.query(&start(host, vec![config], None, credentials)[0]).await
    }

    async fn query(&self, probe: &Handle) -> Result<NodeInfo, Error> {
        match probe.query(Query::Members, self.operation).await? {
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
        Error::Rejected { operation, detail, .. } if tls::blames_local_credentials(&detail) => {
            Err(Error::Rejected { operation, status: Status::Unauthenticated, detail })
        }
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
    (cluster, cell): (ClusterId, CellId),
    timeout: Duration,
) -> Result<ClientConfig, Error> {
    Ok(ClientConfig {
        cluster,
        is_pinned: true,
        call_timeout_ms: call_timeout_ms(timeout),
        ..ClientConfig::new(cell, vec![endpoint.to_owned()], "probe", random_seed()?)
    })
}
