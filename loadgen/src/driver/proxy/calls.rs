//! Calls that retry as the proto file prescribes.

use std::time::Duration;

use lockstep_client_core::{Failure, Outcome};
use lockstep_proxy::v1::{self, AcquireRequest, CancelRequest, ReleaseRequest};
use lockstep_wire::FencingToken;
use lockstep_wire::reply::Grant;
use tokio::time::{sleep, timeout};

use super::api::{Api, CallError};

/// Time allowed for a call and its retries, besides waiting for a lock.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Repeats `attempt` until it has a final result, for at most [`CALL_TIMEOUT`] plus `wait_ms`. An attempt
/// returns `None` to be repeated at once.
async fn repeat<T>(
    wait_ms: u32,
    mut attempt: impl AsyncFnMut() -> Result<Option<T>, CallError>,
) -> Result<T, Failure> {
    let mut last_error = "the proxy did not reply".to_owned();
    let attempts = async {
        loop {
            match attempt().await {
                Ok(Some(reply)) => return Ok(reply),
                Ok(None) => {}
                Err(CallError::Final(failure)) => return Err(failure),
                Err(CallError::Temporary { detail, delay }) => {
                    last_error = detail;
                    sleep(delay).await;
                }
            }
        }
    };
    let result = timeout(CALL_TIMEOUT + Duration::from_millis(wait_ms.into()), attempts).await;
    result.unwrap_or(Err(Failure::OutcomeUnknown { last_error }))
}

/// Performs a call that does not wait for a lock.
pub(super) async fn unary<T>(mut attempt: impl AsyncFnMut() -> Result<T, CallError>) -> Result<T, Failure> {
    repeat(0, async || attempt().await.map(Some)).await
}

pub(super) async fn acquire(api: Api, request: &AcquireRequest) -> Outcome {
    let result = repeat(request.wait_ms, async || {
        let reply = api.acquire(request).await?;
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
                let _ = unary(async || api.cancel(&cancel).await).await;
            }
            Outcome::Failed(failure)
        }
    }
}

pub(super) async fn release(api: Api, request: ReleaseRequest) -> Outcome {
    let mut attempts = 0;
    let result = unary(async || {
        attempts += 1;
        api.release(&request).await
    });
    match result.await {
        // An earlier attempt may have released it.
        Ok(reply) if reply.released || attempts > 1 => Outcome::Released,
        Ok(_) => Outcome::StaleToken,
        Err(failure) => Outcome::Failed(failure),
    }
}
