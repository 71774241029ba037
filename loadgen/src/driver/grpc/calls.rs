//! gRPC calls that retry as the proto file prescribes.

use std::time::Duration;

use lockstep_client_core::{Failure, LossReason, Outcome};
use lockstep_proxy::v1::lock_service_client::LockServiceClient;
use lockstep_proxy::v1::{self, AcquireRequest, CancelRequest, ReleaseRequest};
use lockstep_wire::FencingToken;
use lockstep_wire::reply::{EndReason, Grant};
use tokio::time::{sleep, timeout};
use tonic::metadata::AsciiMetadataValue;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::{Code, Request, Response, Status};
use tonic_types::StatusExt;

use super::channel::{Channel, Target};
use crate::cluster::credentials;

/// Time allowed for a call and its retries, besides waiting for a lock.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
pub(super) const RETRY_DELAY_MS: u64 = 100;

pub(super) type Api = LockServiceClient<InterceptedService<Channel, Bearer>>;

/// Adds the token, if any, to each call.
#[derive(Clone)]
pub(super) struct Bearer(Option<AsciiMetadataValue>);

impl Interceptor for Bearer {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(value) = &self.0 {
            request.metadata_mut().insert("authorization", value.clone());
        }
        Ok(request)
    }
}

impl Target {
    /// Returns a client with its own HTTP/2 connection, which it opens and reopens on demand.
    pub(super) fn connect(&self) -> Api {
        let credentials = credentials::credentials();
        let bearer = credentials.token.map(|token| format!("Bearer {}", token.current().expose()).parse());
        let bearer = Bearer(bearer.transpose().expect("a token is ASCII"));
        LockServiceClient::with_origin(
            InterceptedService::new(Channel::new(self.clone()), bearer),
            self.origin(),
        )
    }
}

/// Converts an error that the proxy gave a `reason`.
fn failure(reason: &str, message: &str) -> Failure {
    match lockstep_wire::Status::ALL.iter().find(|status| status.name() == reason) {
        Some(lockstep_wire::Status::SessionExpired | lockstep_wire::Status::SessionUnknown) => {
            Failure::SessionEnded(LossReason::Ended(EndReason::Expired))
        }
        Some(status) => Failure::Rejected { status: *status, detail: message.to_owned() },
        None => Failure::Invalid { detail: format!("{reason}: {message}") },
    }
}

/// Repeats `attempt` until it has a final result, for at most [`CALL_TIMEOUT`] plus `wait_ms`. An attempt
/// returns `None` to be repeated at once.
async fn repeat<T>(
    wait_ms: u32,
    mut attempt: impl AsyncFnMut() -> Result<Option<T>, Status>,
) -> Result<T, Failure> {
    let mut last_error = "the proxy did not reply".to_owned();
    let attempts = async {
        loop {
            let status = match attempt().await {
                Ok(Some(reply)) => return Ok(reply),
                Ok(None) => continue,
                Err(status) => status,
            };
            let details = status.get_error_details();
            let delay = details.retry_info().and_then(|info| info.retry_delay);
            // Transport errors have no details.
            if let Some(info) = details.error_info()
                && delay.is_none()
                && status.code() != Code::Unavailable
            {
                return Err(failure(&info.reason, status.message()));
            }
            status.message().clone_into(&mut last_error);
            sleep(delay.unwrap_or(Duration::from_millis(RETRY_DELAY_MS))).await;
        }
    };
    let result = timeout(CALL_TIMEOUT + Duration::from_millis(wait_ms.into()), attempts).await;
    result.unwrap_or(Err(Failure::OutcomeUnknown { last_error }))
}

/// Performs a call that does not wait for a lock.
pub(super) async fn unary<T>(
    mut attempt: impl AsyncFnMut() -> Result<Response<T>, Status>,
) -> Result<T, Failure> {
    repeat(0, async || Ok(Some(attempt().await?.into_inner()))).await
}

pub(super) async fn acquire(mut api: Api, request: &AcquireRequest) -> Outcome {
    let result = repeat(request.wait_ms, async || {
        let reply = api.acquire(request.clone()).await?.into_inner();
        Ok((reply.outcome() != v1::Outcome::Queued).then_some(reply.grant))
    });
    match result.await {
        Ok(Some(grant)) => Outcome::Granted(Grant {
            token: FencingToken(grant.token),
            fence: FencingToken(grant.fence),
            slot: 0,
            hold_left_ms: 0,
            holders: grant.holders,
            is_release_requested: grant.release_requested,
        }),
        Ok(None) => Outcome::TimedOut { grace_left_ms: 0 },
        Err(failure) => {
            if matches!(failure, Failure::OutcomeUnknown { .. }) {
                let cancel =
                    CancelRequest { session: request.session.clone(), request_id: request.request_id };
                let _ = unary(async || api.cancel(cancel.clone()).await).await;
            }
            Outcome::Failed(failure)
        }
    }
}

pub(super) async fn release(mut api: Api, request: ReleaseRequest) -> Outcome {
    let mut attempts = 0;
    let result = unary(async || {
        attempts += 1;
        api.release(request.clone()).await
    });
    match result.await {
        // An earlier attempt may have released it.
        Ok(reply) if reply.released || attempts > 1 => Outcome::Released,
        Ok(_) => Outcome::StaleToken,
        Err(failure) => Outcome::Failed(failure),
    }
}
