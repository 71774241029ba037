//! The API's methods, shared by gRPC and HTTP. The upstream validates names, sizes and durations.

use std::sync::Arc;
use std::time::Duration;

use axum::response::Response as HttpResponse;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use lockstep_client::{EndReason, FencingToken, Mode, RequestId, SessionName, Status};
use lockstep_relay::{Caller, LeaseKey, LeaseRelease, LeaseRenewal, WatchUpdate};
use prost_reflect::MethodDescriptor;
use tokio::time::timeout;
use tonic::{Request, Response, Streaming};

use crate::budget::Permit;
use crate::connection::Connection;
use crate::keep_alives::KeepAlives;
use crate::problem::Problem;
use crate::upstream::Upstream;
use crate::v1::lock_service_server::LockService;
use crate::{convert, json, v1};

const DEFAULT_TTL_MS: u32 = 10_000;
/// The label of a session or lease that has none. It must be the same on every proxy.
const DEFAULT_LABEL: &str = "unnamed";
/// A quiet watch sends an empty batch this often. HTTP/2 pings do not reset HAProxy's stream timeout.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);

type Result<T, E = Problem> = std::result::Result<T, E>;
type WatchParts = BoxStream<'static, Result<v1::WatchResponse>>;

/// The service, on behalf of one request's caller.
#[derive(Clone)]
pub(crate) struct Api {
    pub(crate) connection: Arc<Connection>,
    pub(crate) caller: Caller,
    pub(crate) permit: Arc<Permit>,
}

fn label(text: &str) -> &str {
    if text.is_empty() { DEFAULT_LABEL } else { text }
}

fn lease_key(text: &str) -> Result<LeaseKey> {
    let expected = "`key` must be 16 to 128 bytes of random text, such as a new UUID";
    text.parse().map_err(|_| Problem::invalid(format!("{expected}; got {} bytes", text.len())))
}

impl Api {
    pub(crate) fn upstream(&self) -> &Upstream {
        &self.connection.shared.upstream
    }

    /// Counts an error, and returns it.
    pub(crate) fn failed(&self, problem: impl Into<Problem>) -> Problem {
        self.connection.failed(problem)
    }

    async fn open_session(&self, request: v1::OpenSessionRequest) -> Result<v1::OpenSessionResponse> {
        let ttl_ms = if request.ttl_ms == 0 { DEFAULT_TTL_MS } else { request.ttl_ms };
        let client_id = label(&request.client_id);
        let opened =
            self.upstream().open_session(&self.caller, &request.namespace, client_id, ttl_ms).await?;
        Ok(v1::OpenSessionResponse {
            session: opened.session.expose(),
            session_id: opened.name.to_string(),
            ttl_ms: opened.ttl_ms,
            valid_ms: opened.validity.valid_ms,
            waited_ms: opened.validity.waited_ms,
        })
    }

    async fn keep_alive(&self, request: v1::KeepAliveRequest) -> Result<v1::KeepAliveResponse> {
        let renewed = self.upstream().keep_alive(&self.caller, &request.session.parse()?).await?;
        Ok(v1::KeepAliveResponse {
            valid_ms: renewed.validity.valid_ms,
            waited_ms: renewed.validity.waited_ms,
            change_counter: renewed.changes.into(),
        })
    }

    async fn get_session(&self, request: v1::GetSessionRequest) -> Result<v1::GetSessionResponse> {
        let session = self.upstream().get_session(&self.caller, &request.session.parse()?).await?;
        let claims = session.claims.into_iter().map(Into::into).collect();
        Ok(v1::GetSessionResponse { client_id: session.client_id, ttl_ms: session.ttl_ms, claims })
    }

    async fn close_session(&self, request: v1::CloseSessionRequest) -> Result<v1::CloseSessionResponse> {
        let closed = self.upstream().close_session(&self.caller, &request.session.parse()?).await?;
        Ok(v1::CloseSessionResponse { released: closed.released, released_total: closed.released_total })
    }

    async fn expire_session(&self, request: v1::ExpireSessionRequest) -> Result<v1::ExpireSessionResponse> {
        self.upstream().expire_session(&self.caller, &request.session.parse()?).await?;
        Ok(v1::ExpireSessionResponse {})
    }

    async fn acquire(&self, request: v1::AcquireRequest) -> Result<v1::AcquireResponse> {
        self.call(request).await
    }

    async fn release(&self, request: v1::ReleaseRequest) -> Result<v1::ReleaseResponse> {
        self.call(request).await
    }

    async fn acquire_batch(&self, request: v1::AcquireBatchRequest) -> Result<v1::AcquireBatchResponse> {
        let results = self.call_batch(request.calls, |reply, error| v1::AcquireResult { reply, error });
        Ok(v1::AcquireBatchResponse { results: results.await? })
    }

    async fn release_batch(&self, request: v1::ReleaseBatchRequest) -> Result<v1::ReleaseBatchResponse> {
        let results = self.call_batch(request.calls, |reply, error| v1::ReleaseResult { reply, error });
        Ok(v1::ReleaseBatchResponse { results: results.await? })
    }

    async fn cancel(&self, request: v1::CancelRequest) -> Result<v1::CancelResponse> {
        self.upstream()
            .cancel(&self.caller, &request.session.parse()?, RequestId(request.request_id))
            .await?;
        Ok(v1::CancelResponse {})
    }

    async fn set_value(&self, request: v1::SetValueRequest) -> Result<v1::SetValueResponse> {
        let v1::SetValueRequest { session, request_id, version, value } = request;
        let found =
            self.upstream().set_value(&self.caller, &session.parse()?, RequestId(request_id), version, value);
        Ok(v1::SetValueResponse { found: found.await? })
    }

    async fn acquire_lease(&self, request: v1::AcquireLeaseRequest) -> Result<v1::AcquireLeaseResponse> {
        let v1::AcquireLeaseRequest { name, key, ttl_ms, owner, mode, permits, wait_ms, value, options } =
            request;
        let lock = convert::lock_request(name, convert::mode(mode, permits)?, wait_ms, options, value);
        let acquired =
            self.upstream().acquire_lease(&self.caller, &lease_key(&key)?, label(&owner), ttl_ms, lock);
        let v1::AcquireResponse { outcome, grant, position, detail, grace_left_ms } =
            convert::acquired(acquired.await?)?;
        Ok(v1::AcquireLeaseResponse { outcome, grant, position, detail, grace_left_ms })
    }

    async fn renew_lease(&self, request: v1::RenewLeaseRequest) -> Result<v1::RenewLeaseResponse> {
        let key = lease_key(&request.key)?;
        match self.upstream().renew_lease(&self.caller, &request.name, &key, request.ttl_ms).await? {
            LeaseRenewal::Renewed { grant, validity } => {
                Ok(v1::RenewLeaseResponse { grant: Some(convert::grant(grant, Some(validity))) })
            }
            LeaseRenewal::Lost { token, reason } => Err(Problem::lost(token, reason)),
            LeaseRenewal::Unknown => Err(Problem::new(
                Status::StaleToken,
                "the key is wrong, or its lease ended some time ago; stop any work that depends on it",
            )),
        }
    }

    async fn release_lease(&self, request: v1::ReleaseLeaseRequest) -> Result<v1::ReleaseLeaseResponse> {
        let outcome =
            self.upstream().release_lease(&self.caller, &request.name, &lease_key(&request.key)?).await?;
        // A repeat finds the key that an earlier attempt released.
        let released = matches!(
            outcome,
            LeaseRelease::Released | LeaseRelease::Lost { reason: EndReason::Released, .. }
        );
        Ok(v1::ReleaseLeaseResponse { released })
    }

    async fn check_token(&self, request: v1::CheckTokenRequest) -> Result<v1::CheckTokenResponse> {
        let name = &request.name;
        let token = FencingToken(request.token);
        let holder = match request.session_id.parse::<SessionName>() {
            _ if request.session_id.is_empty() => None,
            Ok(holder) if holder.id.0 != 0 => Some(holder),
            _ => return Err(Problem::invalid("`session_id` must be a holder's public id, such as 3:42")),
        };
        let check = || self.upstream().check_token(&self.caller, name, token, holder);
        let mut checked = check().await?;
        // Only an exclusive hold's token is unique. If that hold is gone, the second check fails.
        if checked.is_current && holder.is_none() {
            let lock = self.upstream().get_lock(&self.caller, name).await?;
            if lock.mode != Mode::Exclusive || lock.holders.first().is_none_or(|it| it.token != token) {
                checked = check().await?;
                if checked.is_current {
                    return Err(Problem::invalid(
                        "the token is ambiguous: shared and semaphore holders can have the same one; \
                         set `session_id`",
                    ));
                }
            }
        }
        Ok(v1::CheckTokenResponse {
            current: checked.is_current,
            latest_token: checked.latest_token.0,
            fence_floor: checked.fence_floor.0,
        })
    }

    async fn get_lock(&self, request: v1::GetLockRequest) -> Result<v1::GetLockResponse> {
        Ok(self.upstream().get_lock(&self.caller, &request.name).await?.into())
    }

    async fn list_locks(&self, request: v1::ListLocksRequest) -> Result<v1::ListLocksResponse> {
        let page = self.upstream().list_locks(&self.caller, &request.path, &request.page_token).await?;
        let locks = page.locks.into_iter().map(Into::into).collect();
        Ok(v1::ListLocksResponse { locks, next_page_token: page.next_page_token })
    }

    /// Waits for the first batch, so that a rejection becomes the status of the response.
    async fn watch(&self, request: v1::WatchRequest) -> Result<WatchParts> {
        let cursor = (!request.cursor.is_empty()).then(|| request.cursor.parse()).transpose()?;
        let mut updates = self.upstream().watch(&self.caller, &request.name, request.prefix, cursor);
        let first = updates.next().await.transpose()?;
        let first = first.map(|update| self.watch_parts(update)).transpose()?;
        let api = self.clone();
        let rest = updates.map(move |update| {
            update
                .map_err(Problem::from)
                .and_then(|update| api.watch_parts(update))
                .map_err(|error| api.failed(error))
        });
        Ok(with_heartbeats(stream::iter(first.map(Ok)).chain(rest).try_flatten().boxed()))
    }

    /// Splits a batch into messages. It is charged to the caller until the last one has been taken.
    fn watch_parts(&self, update: WatchUpdate) -> Result<WatchParts> {
        let permit = self.permit.admit(update.batch.size_bytes())?;
        let parts = convert::watch_parts(update).map(move |part| {
            let _held = &permit;
            Ok(part)
        });
        Ok(stream::iter(parts).boxed())
    }
}

/// Repeats the last cursor while a watch is quiet. The parts of a batch are ready together, so none is
/// interrupted.
///
/// The stream ends at its first error, because skipping a batch would leave a gap.
fn with_heartbeats(parts: WatchParts) -> WatchParts {
    let messages = stream::try_unfold((parts, String::new()), async |(mut parts, cursor)| {
        let heartbeat = v1::WatchResponse { cursor, ..Default::default() };
        let next = timeout(HEARTBEAT_INTERVAL, parts.try_next()).await.unwrap_or(Ok(Some(heartbeat)))?;
        Ok(next.map(|part| {
            let cursor = part.cursor.clone();
            (part, (parts, cursor))
        }))
    });
    messages.boxed()
}

/// Exposes the methods over gRPC and JSON. The field after `by` decides the HTTP status.
macro_rules! expose {
    ($($name:ident $method:ident($request:ident) -> $response:ident $(by $outcome:ident)?;)*) => {
        #[tonic::async_trait]
        impl LockService for Api {
            $(async fn $method(
                &self,
                request: Request<v1::$request>,
            ) -> tonic::Result<Response<v1::$response>> {
                let request = request.into_inner();
                let result = Api::$method(self, request).await;
                result.map(Response::new).map_err(|error| self.failed(error).into())
            })*

            type KeepAliveStreamStream = KeepAlives;
            type WatchStream = BoxStream<'static, tonic::Result<v1::WatchResponse>>;

            async fn keep_alive_stream(
                &self,
                request: Request<Streaming<v1::KeepAliveStreamRequest>>,
            ) -> tonic::Result<Response<KeepAlives>> {
                Ok(Response::new(KeepAlives::new(self.clone(), request.into_inner())))
            }

            async fn watch(
                &self,
                request: Request<v1::WatchRequest>,
            ) -> tonic::Result<Response<Self::WatchStream>> {
                let parts = Api::watch(self, request.into_inner()).await.map_err(|error| self.failed(error))?;
                Ok(Response::new(parts.err_into().boxed()))
            }
        }

        impl Api {
            pub(crate) async fn call_json(
                &self,
                method: &MethodDescriptor,
                body: &[u8],
            ) -> Result<HttpResponse> {
                Ok(match method.name() {
                    $(stringify!($name) => {
                        let response = self.$method(json::read(method, body)?).await?;
                        json::reply(&response, None$(.or(Some(response.$outcome)))?)
                    })*
                    "Watch" => json::events(self.watch(json::read(method, body)?).await?),
                    name => unreachable!("{name} has no JSON route"),
                })
            }
        }
    };
}

expose! {
    OpenSession open_session(OpenSessionRequest) -> OpenSessionResponse;
    KeepAlive keep_alive(KeepAliveRequest) -> KeepAliveResponse;
    GetSession get_session(GetSessionRequest) -> GetSessionResponse;
    CloseSession close_session(CloseSessionRequest) -> CloseSessionResponse;
    ExpireSession expire_session(ExpireSessionRequest) -> ExpireSessionResponse;
    Acquire acquire(AcquireRequest) -> AcquireResponse by outcome;
    Release release(ReleaseRequest) -> ReleaseResponse;
    AcquireBatch acquire_batch(AcquireBatchRequest) -> AcquireBatchResponse;
    ReleaseBatch release_batch(ReleaseBatchRequest) -> ReleaseBatchResponse;
    Cancel cancel(CancelRequest) -> CancelResponse;
    SetValue set_value(SetValueRequest) -> SetValueResponse;
    AcquireLease acquire_lease(AcquireLeaseRequest) -> AcquireLeaseResponse by outcome;
    RenewLease renew_lease(RenewLeaseRequest) -> RenewLeaseResponse;
    ReleaseLease release_lease(ReleaseLeaseRequest) -> ReleaseLeaseResponse;
    CheckToken check_token(CheckTokenRequest) -> CheckTokenResponse;
    GetLock get_lock(GetLockRequest) -> GetLockResponse;
    ListLocks list_locks(ListLocksRequest) -> ListLocksResponse;
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn quiet_watch_repeats_its_cursor_between_batches_until_an_error() {
        let part =
            |resync, cursor: &str| v1::WatchResponse { resync, changes: vec![], cursor: cursor.into() };
        let state = stream::iter([Ok(part(true, "")), Ok(part(true, "a"))]);
        let rest =
            stream::iter([Ok(part(false, "b")), Err(Problem::invalid("failed")), Ok(part(false, "c"))]);
        let rest = rest.then(async |item| {
            sleep(HEARTBEAT_INTERVAL * 3 / 2).await;
            item
        });
        let mut messages = with_heartbeats(state.chain(rest).boxed());
        // A slow reader gets no heartbeat within a batch.
        assert_eq!(messages.try_next().await.unwrap(), Some(part(true, "")));
        sleep(HEARTBEAT_INTERVAL * 2).await;
        let started = Instant::now();
        let received: Vec<_> = messages.map(|it| (started.elapsed().as_secs(), it.ok())).collect().await;
        let expected = [
            (0, Some(part(true, "a"))),
            (10, Some(part(false, "a"))),
            (15, Some(part(false, "b"))),
            (25, Some(part(false, "b"))),
            (30, None),
        ];
        assert_eq!(received, expected);
    }
}
