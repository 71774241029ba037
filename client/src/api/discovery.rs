//! Finds a cluster by asking all configured endpoints at once.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use lockstep_wire::{CellId, ClusterId, Status};

use crate::api::client::{call_timeout_ms, random_seed};
use crate::api::driver::{Handle, start};
use crate::api::session::unexpected_outcome;
use crate::core::{ClientConfig, NodeInfo, Outcome, Query};
use crate::error::Error;
use crate::runtime::credentials::Credentials;
use crate::runtime::host::Host;
use crate::runtime::tls;

/// Exists in every cluster.
const FIRST_CELL: CellId = CellId(0);

/// Starts one driver per endpoint, for [`discover`].
pub(crate) fn start_probes(
    host: &Arc<dyn Host>,
    endpoints: &[String],
    timeout: Duration,
    credentials: &Credentials,
) -> Result<Vec<Handle>, Error> {
    let configs =
        endpoints.iter().map(|endpoint| pinned_config(endpoint, (ClusterId::default(), FIRST_CELL), timeout));
    Ok(start(host, configs.collect::<Result<_, _>>()?, None, credentials))
}

/// Returns the index of the first endpoint to respond, and what it knows of cell 0, which it need not host.
pub(crate) async fn discover(endpoints: &[String], probes: &[Handle]) -> Result<(usize, NodeInfo), Error> {
    let operation = format!("connecting to the cluster at {}", endpoints.join(", "));
    if endpoints.is_empty() {
        return Err(Error::Invalid { operation, detail: "at least one endpoint is required".to_owned() });
    }
    let requests = probes.iter().map(|probe| Box::pin(describe(probe, &operation)));
    first_success(requests.collect()).await.map_err(|errors| all_unavailable(&operation, endpoints, errors))
}

async fn describe(probe: &Handle, operation: &str) -> Result<NodeInfo, Error> {
    match probe.query(Query::Members, operation).await {
        Ok(Outcome::Members(members)) => Ok(members.into()),
        Ok(other) => Err(unexpected_outcome(operation, &other)),
        Err(Error::NotHosted { node, .. }) => Ok(*node),
        Err(error) => Err(error),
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
                Poll::Ready(Err(error)) => {
                    errors[index] = Some(error);
                    if !errors.contains(&None) {
                        return Poll::Ready(Err(errors.drain(..).flatten().collect()));
                    }
                }
            }
        }
        Poll::Pending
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
