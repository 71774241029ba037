//! Admits a request, reads its body, and passes it to a gRPC service, the JSON API or a probe.

use std::collections::HashMap;
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use axum::body::{Body, Bytes};
use axum::http::{self, HeaderValue, Method, StatusCode, Version, header};
use axum::response::{IntoResponse, Response};
use futures_util::future::{self, BoxFuture};
use futures_util::stream;
use http_body_util::BodyExt;
use hyper::body::{Body as HttpBody, Buf, Frame, Incoming, SizeHint};
use lockstep_client::Status;
use lockstep_net::guard;
use lockstep_relay::{Caller, Credentials};
use prometheus_client::metrics::histogram::Histogram;
use prost_reflect::{DescriptorPool, MethodDescriptor};
use tokio::sync::mpsc;
use tonic::codegen::Service;
use tonic_health::pb::health_server::HealthServer;
use tonic_health::server::{HealthReporter, HealthService};

use crate::budget::{Account, Permit, Purpose};
use crate::concurrency::Slot;
use crate::connection::Connection;
use crate::limits::{
    BODY_BYTES_MAX, BODY_TIMEOUT, DISCARD_BYTES_MAX, ENTRY_BYTES, LARGE_READ_WORK, OUTPUT_BYTES_PER_WORK,
    Pool, REFLECTION_BYTES, REQUEST_BYTES, REQUEST_WORK, STREAM_BUFFER_BYTES, STREAM_BYTES,
};
use crate::metrics::{self, Metrics};
use crate::problem::Problem;
use crate::server::Shared;
use crate::service::Api;
use crate::v1::lock_service_server::{LockServiceServer, SERVICE_NAME};
use crate::{cluster, json, openapi, v1};

type Request = http::Request<Body>;
/// Passes futures to the connection's task.
type Readers = mpsc::UnboundedSender<BoxFuture<'static, ()>>;
type GrpcService = Arc<dyn Fn(Request) -> BoxFuture<'static, Response> + Send + Sync>;

/// The routes, by path.
pub(crate) struct Router(HashMap<String, Arc<Route>>);

struct Route {
    target: Target,
    purpose: Purpose,
    shape: Shape,
    durations: Option<Histogram>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Shape {
    /// The response is small, or shared.
    Small,
    Large,
    /// Each of the request's calls is charged for its own result, which may be an error.
    Batch,
    /// The response is a stream.
    Stream,
    /// The request is a stream too, and so cannot be read in advance.
    Duplex,
}

/// A request's body.
enum Input {
    Message(Incoming),
    Stream(Body),
}

enum Target {
    Grpc,
    Json(MethodDescriptor),
    /// Health or reflection.
    Standard(GrpcService),
    OpenApi(Bytes),
    Metrics,
    Live,
    Ready,
}

impl Router {
    pub(crate) fn new(metrics: &Metrics, health: HealthReporter) -> Router {
        let pool = DescriptorPool::decode(v1::DESCRIPTORS).expect("the descriptors are valid");
        let service = pool.get_service_by_name(SERVICE_NAME).expect("the service is defined");
        let mut routes = HashMap::new();
        for method in service.methods() {
            let (purpose, shape) = classify(method.name());
            let durations = metrics.durations(method.name());
            let route =
                |target| Arc::new(Route { target, purpose, shape, durations: Some(durations.clone()) });
            routes.insert(format!("/{SERVICE_NAME}/{}", method.name()), route(Target::Grpc));
            routes.extend(json::path(&method).map(|path| (path, route(Target::Json(method.clone())))));
        }
        let health = HealthServer::new(HealthService::from_health_reporter(health));
        let health = erase(health.max_decoding_message_size(BODY_BYTES_MAX));
        let reflection = || {
            [v1::DESCRIPTORS, tonic_health::pb::FILE_DESCRIPTOR_SET, tonic_types::pb::FILE_DESCRIPTOR_SET]
                .into_iter()
                .fold(tonic_reflection::server::Builder::configure(), |builder, descriptors| {
                    builder.register_encoded_file_descriptor_set(descriptors)
                })
        };
        let [stable, alpha] = [
            reflection().build_v1().map(|it| erase(it.max_decoding_message_size(BODY_BYTES_MAX))),
            reflection().build_v1alpha().map(|it| erase(it.max_decoding_message_size(BODY_BYTES_MAX))),
        ]
        .map(|service| Target::Standard(service.expect("the descriptors are valid")));
        let document = format!("{:#}\n", openapi::document(&service));
        for (path, target, shape) in [
            ("/grpc.health.v1.Health/Check", Target::Standard(Arc::clone(&health)), Shape::Small),
            ("/grpc.health.v1.Health/Watch", Target::Standard(health), Shape::Stream),
            ("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", stable, Shape::Duplex),
            ("/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo", alpha, Shape::Duplex),
            ("/openapi.json", Target::OpenApi(document.into()), Shape::Small),
            ("/metrics", Target::Metrics, Shape::Large),
            ("/livez", Target::Live, Shape::Small),
            ("/readyz", Target::Ready, Shape::Small),
            // The default path of most load balancers' checks.
            ("/", Target::Ready, Shape::Small),
        ] {
            routes.insert(
                path.to_owned(),
                Arc::new(Route { target, purpose: Purpose::PUBLIC, shape, durations: None }),
            );
        }
        Router(routes)
    }
}

fn classify(method: &str) -> (Purpose, Shape) {
    match method {
        "OpenSession" => (Purpose::OPEN, Shape::Small),
        "Acquire" | "AcquireLease" | "SetValue" => (Purpose::ACQUIRE, Shape::Small),
        "AcquireBatch" => (Purpose::ACQUIRE, Shape::Batch),
        "ReleaseBatch" => (Purpose::KEEP_ALIVE, Shape::Batch),
        "CheckToken" => (Purpose::READ, Shape::Small),
        "GetLock" | "GetSession" | "ListLocks" => (Purpose::READ, Shape::Large),
        "Watch" => (Purpose::READ, Shape::Stream),
        "KeepAlive" | "RenewLease" | "Release" | "ReleaseLease" | "Cancel" | "ExpireSession" => {
            (Purpose::KEEP_ALIVE, Shape::Small)
        }
        "KeepAliveStream" => (Purpose::KEEP_ALIVE, Shape::Duplex),
        "CloseSession" => (Purpose::KEEP_ALIVE, Shape::Large),
        _ => unreachable!("{method} has no class"),
    }
}

impl Target {
    /// Returns a response that takes no memory of its own. It needs no permit, so a full pool cannot fail it.
    fn static_response(&self, method: &Method, query: Option<&str>, shared: &Shared) -> Option<Response> {
        // HAProxy's checks use OPTIONS by default.
        let is_check = method == Method::OPTIONS && matches!(self, Target::Live | Target::Ready);
        if !is_check && !matches!(*method, Method::GET | Method::HEAD) {
            return None;
        }
        Some(match self {
            Target::OpenApi(document) => {
                ([(header::CONTENT_TYPE, json::CONTENT_TYPE)], document.clone()).into_response()
            }
            Target::Live => "ok\n".into_response(),
            Target::Ready => match shared.check_ready(query == Some("allow-uninitialized")) {
                Ok(()) => "ok\n".into_response(),
                Err(reason) => {
                    (StatusCode::SERVICE_UNAVAILABLE, format!("not ok\n[-] {reason}\n")).into_response()
                }
            },
            Target::Grpc | Target::Json(_) | Target::Standard(_) | Target::Metrics => return None,
        })
    }
}

impl Shape {
    fn is_stream(self) -> bool {
        matches!(self, Shape::Stream | Shape::Duplex)
    }
}

impl Route {
    /// Estimates the memory of a request whose body has not been read.
    fn cost(&self, request: &http::Request<Incoming>) -> usize {
        let headers =
            request.headers().iter().map(|(name, value)| name.as_str().len() + value.len() + ENTRY_BYTES);
        let uri = request.uri();
        let uri = uri.query().map_or(0, str::len) + uri.authority().map_or(0, |it| it.as_str().len());
        let base = match (&self.target, self.shape) {
            (Target::Standard(_), Shape::Duplex) => REFLECTION_BYTES,
            (_, Shape::Stream | Shape::Duplex) => STREAM_BYTES,
            (_, Shape::Small | Shape::Large | Shape::Batch) => REQUEST_BYTES,
        };
        base + uri + headers.sum::<usize>()
    }
}

fn erase<S>(service: S) -> GrpcService
where
    S: Service<Request, Response = http::Response<tonic::body::Body>, Error = Infallible>,
    S: Clone + Send + Sync + 'static,
    S::Future: Send,
{
    Arc::new(move |request| {
        let response = service.clone().call(request);
        Box::pin(async move { response.await.into_response() })
    })
}

/// Admits a request before it gets a task, so that a burst of rejected ones takes little memory.
pub(crate) fn respond(
    connection: &Arc<Connection>,
    readers: &Readers,
    request: http::Request<Incoming>,
) -> BoxFuture<'static, Result<Response<Reply>, &'static str>> {
    let started = Instant::now();
    connection.meter.charge(REQUEST_WORK);
    let content_type = request.headers().get(header::CONTENT_TYPE).map_or(&[][..], HeaderValue::as_bytes);
    let is_grpc = request.version() == Version::HTTP_2
        && request.method() == Method::POST
        && matches!(content_type, b"application/grpc" | b"application/grpc+proto");
    if request.version() != Version::HTTP_2 {
        connection.account.set_http1();
    }
    let credentials = connection.peer.credentials(request.headers());
    let digest = connection.account.identify(credentials.as_ref().unwrap_or(&Credentials::Anonymous));
    let Some(slot) = connection.concurrency.enter(&connection.account, digest) else {
        connection.out_of_memory.notify_one();
        return Box::pin(future::err("too many concurrent requests"));
    };
    let route = connection.shared.router.0.get(request.uri().path());
    if let Some(response) = route
        .and_then(|it| it.target.static_response(request.method(), request.uri().query(), &connection.shared))
    {
        let result = check_origin(&connection.shared, request.uri(), request.headers()).map(|()| response);
        return Box::pin(future::ok(finish(connection, result, false, None, slot)));
    }
    let admitted = route
        .filter(|route| is_grpc == matches!(route.target, Target::Grpc | Target::Standard(_)))
        .ok_or_else(|| {
            let detail = "unknown method; see /openapi.json, or use gRPC reflection over HTTP/2";
            Problem::new(Status::Unsupported, detail)
        })
        .and_then(|route| {
            Ok((Arc::clone(route), connection.account.admit(route.purpose, digest, route.cost(&request))?))
        });
    let (connection, (route, permit)) = match admitted {
        Ok(admitted) => (Arc::clone(connection), admitted),
        Err(problem) => return Box::pin(future::ok(finish(connection, Err(problem), is_grpc, None, slot))),
    };
    if route.shape == Shape::Large {
        connection.meter.charge(LARGE_READ_WORK);
    }
    let permit = Arc::new(permit);
    let request = request.map(|incoming| match route.shape {
        Shape::Duplex => Input::Stream(read_ahead(incoming, Arc::clone(&permit), readers)),
        _ => Input::Message(incoming),
    });
    Box::pin(async move {
        let mut result = dispatch(&connection, &route, credentials, &permit, is_grpc, request).await;
        let is_success = result.as_ref().is_ok_and(|it| {
            !it.headers().contains_key("grpc-status") && it.status() != StatusCode::METHOD_NOT_ALLOWED
        });
        // A keep-alive stream starts without asking a cell, and a batch succeeds even if all its calls fail.
        if is_success
            && matches!(route.target, Target::Grpc | Target::Json(_))
            && !matches!(route.shape, Shape::Duplex | Shape::Batch)
        {
            connection.verify(&permit);
        }
        if is_success
            && route.shape == Shape::Large
            && let Ok(response) = result
        {
            result = Box::pin(charge(response, &connection, &permit, route.purpose.pool)).await;
        }
        if let Some(durations) = &route.durations {
            durations.observe(started.elapsed().as_secs_f64());
        }
        // An unread error must not occupy the pool, because anyone can cause one.
        let permit = (is_success && result.is_ok()).then_some(permit);
        let mut response = finish(&connection, result, is_grpc, permit, slot);
        response.body_mut().buffer_bytes = route.shape.is_stream().then_some(STREAM_BUFFER_BYTES);
        Ok(response)
    })
}

fn finish(
    connection: &Connection,
    result: Result<Response, Problem>,
    is_grpc: bool,
    permit: Option<Arc<Permit>>,
    slot: Slot,
) -> Response<Reply> {
    let mut response = match result.map_err(|problem| connection.failed(problem)) {
        Ok(response) => response,
        Err(problem) if is_grpc => tonic::Status::from(problem).into_http(),
        Err(problem) => problem.into_response(),
    };
    if !is_grpc {
        guard::protect(response.headers_mut());
        response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    }
    if connection.account.is_http1() && *connection.shared.shutting_down.borrow() {
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    let charges = Arc::new(Charges { account: Arc::clone(&connection.account), permit, _slot: slot });
    response.map(|body| Reply { body, charges, buffer_bytes: None })
}

/// Encodes a large response and charges its size, or discards it.
async fn charge(
    response: Response,
    connection: &Connection,
    permit: &Permit,
    pool: Pool,
) -> Result<Response, Problem> {
    let (head, mut body) = response.into_parts();
    // A JSON body is already encoded.
    let encoded_len = body.size_hint().exact().and_then(|len| usize::try_from(len).ok());
    let mut len = encoded_len.unwrap_or(0);
    if encoded_len.is_none() {
        let mut frames = Vec::new();
        while let Some(frame) = body.frame().await {
            len += frame.as_ref().ok().and_then(Frame::data_ref).map_or(0, Bytes::len);
            frames.push(frame);
        }
        body = Body::new(http_body_util::StreamBody::new(stream::iter(frames)));
    }
    // Encoding is work even if the response is never written.
    connection.meter.charge(len / OUTPUT_BYTES_PER_WORK);
    // The buffer grew by doubling.
    match permit.grow(2 * len) {
        Ok(()) => Ok(Response::from_parts(head, body)),
        // The session has been closed.
        Err(_) if pool == Pool::KeepAlive => Err(Problem::new(
            Status::OutcomeUnknown,
            "the proxy has no memory for the response; repeat the request",
        )),
        Err(problem) => Err(problem),
    }
}

async fn dispatch(
    connection: &Arc<Connection>,
    route: &Route,
    credentials: Result<Credentials, Problem>,
    permit: &Arc<Permit>,
    is_grpc: bool,
    request: http::Request<Input>,
) -> Result<Response, Problem> {
    let shared = &connection.shared;
    let (head, input) = request.into_parts();
    let (bytes, stream) = match input {
        Input::Stream(stream) => (Bytes::new(), Some(stream)),
        Input::Message(incoming) => {
            let late = |_| Problem::late(BODY_TIMEOUT);
            (tokio::time::timeout(BODY_TIMEOUT, read(incoming, permit)).await.map_err(late)??, None)
        }
    };
    // A browser sends `Origin` with every POST, so gRPC callers need no `Host` check.
    if !is_grpc || head.headers.contains_key(header::ORIGIN) {
        check_origin(shared, &head.uri, &head.headers)?;
    }
    let api = || {
        cluster::check(&head.headers, &shared.upstream)?;
        credentials.map(|credentials| Api {
            connection: Arc::clone(connection),
            caller: Caller { flow: permit.flow(), credentials },
            permit: Arc::clone(permit),
        })
    };
    Ok(match &route.target {
        Target::Grpc => {
            let mut server = LockServiceServer::new(api()?).max_decoding_message_size(BODY_BYTES_MAX);
            server.call(Request::from_parts(head, stream.unwrap_or(bytes.into()))).await.into_response()
        }
        Target::Standard(service) => service(Request::from_parts(head, stream.unwrap_or(bytes.into()))).await,
        Target::Json(_) if head.method != Method::POST => wrong_method(connection, "POST"),
        // Boxed, to keep the future of a gRPC call small.
        Target::Json(method) => Box::pin(json::call(api()?, method, &head.headers, &bytes)).await?,
        Target::Metrics if matches!(head.method, Method::GET | Method::HEAD) => {
            shared.scrapes.wait().await;
            ([(header::CONTENT_TYPE, metrics::CONTENT_TYPE)], shared.metrics.render()).into_response()
        }
        Target::OpenApi(_) | Target::Metrics => wrong_method(connection, "GET, HEAD"),
        Target::Live | Target::Ready => wrong_method(connection, "GET, HEAD, OPTIONS"),
    })
}

fn check_origin(shared: &Shared, uri: &http::Uri, headers: &http::HeaderMap) -> Result<(), Problem> {
    shared.guard.check(uri, headers).map_err(|reason| Problem::new(Status::Denied, reason))
}

fn wrong_method(connection: &Connection, allowed: &'static str) -> Response {
    let problem =
        Problem::malformed(StatusCode::METHOD_NOT_ALLOWED, format!("this path allows only {allowed}"));
    ([(header::ALLOW, allowed)], connection.failed(problem)).into_response()
}

/// Reads a stream's input as it arrives, so that it is charged even while the caller reads no responses.
fn read_ahead(mut incoming: Incoming, permit: Arc<Permit>, readers: &Readers) -> Body {
    let (sender, mut receiver) = mpsc::unbounded_channel();
    let reader = Box::pin(async move {
        let mut buffer_bytes = STREAM_BUFFER_BYTES;
        loop {
            let frame = tokio::select! {
                biased;
                () = sender.closed() => return,
                frame = incoming.frame() => frame,
            };
            let Some(Ok(frame)) = frame else { return };
            let data = frame.into_data().unwrap_or_default();
            let charged = permit.grow_peak(&mut buffer_bytes, 2 * data.len());
            // A slice would keep the connection's whole read buffer alive.
            let chunk = charged.and_then(|()| Ok((permit.admit(data.len() + ENTRY_BYTES)?, data.to_vec())));
            let is_last = chunk.is_err();
            if sender.send(chunk.map_err(Box::new)).is_err() || is_last {
                return;
            }
        }
    });
    // Fails only if the connection has ended.
    let _ = readers.send(reader);
    let chunks = stream::poll_fn(move |context| {
        receiver.poll_recv(context).map_ok(|(_, data)| data).map_err(|problem| tonic::Status::from(*problem))
    });
    Body::from_stream(chunks)
}

async fn read(mut body: Incoming, permit: &Permit) -> Result<Bytes, Problem> {
    let mut bytes = Vec::new();
    let mut len = 0;
    while len <= DISCARD_BYTES_MAX
        && let Some(frame) = body.frame().await
    {
        let frame = frame.map_err(|error| Problem::invalid(format!("cannot read the request: {error}")))?;
        let data = frame.into_data().unwrap_or_default();
        len += data.len();
        if len <= BODY_BYTES_MAX {
            // The body is also held in decoded form, here and in the upstream.
            permit.grow(3 * data.len())?;
            bytes.extend_from_slice(&data);
        }
    }
    if len > BODY_BYTES_MAX {
        let detail = format!("the request is larger than {BODY_BYTES_MAX} bytes");
        return Err(Problem::malformed(StatusCode::PAYLOAD_TOO_LARGE, detail));
    }
    Ok(bytes.into())
}

/// A response body. The request keeps its permit until the last chunk has been written, so that responses
/// that a caller does not read count against its budget.
pub(crate) struct Reply {
    body: Body,
    charges: Arc<Charges>,
    /// The largest size of a stream's encoding buffer.
    buffer_bytes: Option<usize>,
}

pub(crate) struct Chunk {
    bytes: Bytes,
    charges: Arc<Charges>,
}

struct Charges {
    account: Arc<Account>,
    /// An error has none.
    permit: Option<Arc<Permit>>,
    _slot: Slot,
}

impl Reply {
    pub(crate) fn emptied(self) -> Reply {
        Reply { body: Body::empty(), ..self }
    }
}

impl HttpBody for Reply {
    type Data = Chunk;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Chunk>, axum::Error>>> {
        let Reply { body, charges, buffer_bytes } = &mut *self;
        let frame = ready!(Pin::new(body).poll_frame(context)?);
        if let (Some(peak), Some(permit), Some(bytes)) =
            (buffer_bytes, &charges.permit, frame.as_ref().and_then(Frame::data_ref))
        {
            // The stream is reset, because there is no way to add an error to it here.
            permit.grow_peak(peak, 2 * bytes.len()).map_err(|problem| axum::Error::new(problem.detail))?;
        }
        Poll::Ready(frame.map(|frame| {
            Ok(frame.map_data(|bytes| {
                charges.account.chunks_queued.fetch_add(1, Relaxed);
                Chunk { bytes, charges: Arc::clone(charges) }
            }))
        }))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Buf for Chunk {
    fn remaining(&self) -> usize {
        self.bytes.remaining()
    }

    fn chunk(&self) -> &[u8] {
        self.bytes.chunk()
    }

    fn advance(&mut self, count: usize) {
        self.bytes.advance(count);
    }
}

impl Drop for Chunk {
    fn drop(&mut self) {
        self.charges.account.chunks_written.fetch_add(1, Relaxed);
    }
}
