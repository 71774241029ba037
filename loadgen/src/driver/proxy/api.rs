//! Single attempts at the proxy's calls, over gRPC or as JSON over HTTP.

use std::time::Duration;

use http_body_util::{BodyExt, Full};
use hyper::header::CONTENT_TYPE;
use hyper::{Request, StatusCode};
use lockstep_client_core::{Failure, LossReason};
use lockstep_proxy::v1;
use lockstep_proxy::v1::lock_service_client::LockServiceClient;
use lockstep_wire::Status;
use lockstep_wire::reply::EndReason;
use serde::Deserialize;
use tonic::Code;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic_types::StatusExt;

use super::channel::{Channel, Target};
use crate::cluster::proxy::Protocol;

pub(super) const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Why an attempt failed.
#[derive(Debug)]
pub(super) enum CallError {
    /// The call may be repeated after the delay.
    Temporary {
        detail: String,
        delay: Duration,
    },
    Final(Failure),
}

impl CallError {
    pub(super) fn temporary(detail: impl ToString) -> CallError {
        CallError::Temporary { detail: detail.to_string(), delay: RETRY_DELAY }
    }

    /// Converts an error that the proxy gave a `reason`, and that a repeat cannot cure.
    pub(super) fn rejected(reason: &str, detail: &str) -> CallError {
        CallError::Final(match Status::ALL.iter().find(|status| status.name() == reason) {
            Some(Status::SessionExpired | Status::SessionUnknown) => {
                Failure::SessionEnded(LossReason::Ended(EndReason::Expired))
            }
            Some(status) => Failure::Rejected { status: *status, detail: detail.to_owned() },
            None => Failure::Invalid { detail: format!("{reason}: {detail}") },
        })
    }
}

impl From<tonic::Status> for CallError {
    fn from(status: tonic::Status) -> CallError {
        let details = status.get_error_details();
        if let Some(delay) = details.retry_info().and_then(|info| info.retry_delay) {
            return CallError::Temporary { detail: status.message().to_owned(), delay };
        }
        // Transport errors have no details.
        match details.error_info().filter(|_| status.code() != Code::Unavailable) {
            Some(info) => CallError::rejected(&info.reason, status.message()),
            None => CallError::temporary(status.message()),
        }
    }
}

/// The body of an HTTP error.
#[derive(Deserialize)]
struct Problem {
    reason: String,
    detail: String,
    retry_after_ms: Option<u64>,
}

impl From<Problem> for CallError {
    fn from(Problem { reason, detail, retry_after_ms }: Problem) -> CallError {
        match retry_after_ms {
            Some(ms) => CallError::Temporary { detail, delay: Duration::from_millis(ms) },
            None => CallError::rejected(&reason, &detail),
        }
    }
}

/// The connection of one client. Clones share it, and it opens with the first call.
#[derive(Clone)]
pub(super) struct Api {
    channel: Channel,
}

impl Api {
    pub(super) fn new(target: &Target) -> Api {
        Api { channel: Channel::new(target.clone()) }
    }

    pub(super) fn grpc(&self) -> LockServiceClient<Channel> {
        LockServiceClient::with_origin(self.channel.clone(), self.channel.target.origin.clone())
    }
}

macro_rules! methods {
    ($($method:ident($request:ident) -> $reply:ident, $path:literal;)*) => {
        impl Api {$(
            pub(super) async fn $method(&self, request: &v1::$request) -> Result<v1::$reply, CallError> {
                if self.channel.target.protocol == Protocol::Grpc {
                    return Ok(self.grpc().$method(request.clone()).await?.into_inner());
                }
                let json = serde_json::to_vec(request).expect("a message has a JSON form");
                let reply = post(self.channel.clone(), $path, json).await?;
                serde_json::from_slice(&reply).map_err(CallError::temporary)
            }
        )*}
    };
}

methods! {
    open_session(OpenSessionRequest) -> OpenSessionResponse, "open-session";
    keep_alive(KeepAliveRequest) -> KeepAliveResponse, "keep-alive";
    get_session(GetSessionRequest) -> GetSessionResponse, "get-session";
    close_session(CloseSessionRequest) -> CloseSessionResponse, "close-session";
    acquire(AcquireRequest) -> AcquireResponse, "acquire";
    release(ReleaseRequest) -> ReleaseResponse, "release";
    cancel(CancelRequest) -> CancelResponse, "cancel";
}

/// Returns the body of a reply. An acquire without a grant has the status 423.
async fn post(mut channel: Channel, method: &str, json: Vec<u8>) -> Result<Vec<u8>, CallError> {
    let request = Request::post(format!("{}v1/{method}", channel.target.origin))
        .header(CONTENT_TYPE, "application/json")
        .body(Body::new(Full::new(hyper::body::Bytes::from(json))))
        .expect("the endpoint was validated");
    let response = channel.call(request).await.map_err(CallError::temporary)?;
    let status = response.status();
    let body = response.into_body().collect().await.map_err(CallError::temporary)?.to_bytes();
    if matches!(status, StatusCode::OK | StatusCode::LOCKED) {
        return Ok(body.into());
    }
    // Any other body comes from a load balancer.
    Err(serde_json::from_slice::<Problem>(&body).map_or_else(|_| CallError::temporary(status), Into::into))
}
