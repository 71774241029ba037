//! Admits a request, reads its body, and passes it to a gRPC service, the JSON API or a probe.

use std::collections::HashMap;
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use axum::body::{Body, Bytes};
use axum::http::{self, HeaderValue, Method, StatusCode, Version, header};
use axum::response::{IntoResponse, Response};
use futures_util::future::BoxFuture;
use http_body_util::BodyExt;
use hyper::body::{Body as HttpBody, Buf, Frame, Incoming, SizeHint};
use lockstep_client::Status;
use prometheus_client::metrics::histogram::Histogram;
use prost_reflect::{DescriptorPool, MethodDescriptor};
use tonic::codegen::Service;
use tonic_health::pb::health_server::HealthServer;
use tonic_health::server::{HealthReporter, HealthService};

use crate::budget::{Class, Permit};
use crate::connection::Connection;
use crate::metrics::{self, Metrics};
use crate::problem::Problem;
use crate::service::Api;
use crate::v1::lock_service_server::{LockServiceServer, SERVICE_NAME};
use crate::{guard, json, openapi, v1};

/// Limits a request body, or one message of a stream. Every valid request fits, even if fully escaped.
const REQUEST_BYTES_MAX: usize = 16 * 1024;
/// How much of an oversized body to discard. Closing with unread input could hide the response.
const DISCARD_BYTES_MAX: usize = 4 << 20;
/// Also ensures that a delayed request is not executed long after its caller has given up.
const BODY_TIMEOUT: Duration = Duration::from_secs(5);

type Request = http::Request<Body>;
type GrpcService = Arc<dyn Fn(Request) -> BoxFuture<'static, Response> + Send + Sync>;

/// The routes, by path.
pub(crate) struct Router(HashMap<String, Route>);

struct Route {
    target: Target,
    class: Class,
    /// Whether the request is a stream, and so cannot be read in advance.
    is_streamed: bool,
    durations: Option<Histogram>,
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
            let class = match method.name() {
                "KeepAlive" => Class::KeepAlive,
                "KeepAliveStream" => Class::KeepAliveStream,
                "Acquire" | "AcquireLease" => Class::Acquire,
                "GetLock" | "GetSession" | "ListLocks" => Class::Read,
                "Watch" => Class::Watch,
                _ => Class::Other,
            };
            let (is_streamed, durations) = (method.is_client_streaming(), metrics.durations(method.name()));
            let route = |target| Route { target, class, is_streamed, durations: Some(durations.clone()) };
            routes.insert(format!("/{SERVICE_NAME}/{}", method.name()), route(Target::Grpc));
            routes.extend(json::path(&method).map(|path| (path, route(Target::Json(method.clone())))));
        }
        let health = HealthServer::new(HealthService::from_health_reporter(health));
        let health = erase(health.max_decoding_message_size(REQUEST_BYTES_MAX));
        let reflection = || {
            [v1::DESCRIPTORS, tonic_health::pb::FILE_DESCRIPTOR_SET, tonic_types::pb::FILE_DESCRIPTOR_SET]
                .into_iter()
                .fold(tonic_reflection::server::Builder::configure(), |builder, descriptors| {
                    builder.register_encoded_file_descriptor_set(descriptors)
                })
        };
        let [stable, alpha] = [
            reflection().build_v1().map(|it| erase(it.max_decoding_message_size(REQUEST_BYTES_MAX))),
            reflection().build_v1alpha().map(|it| erase(it.max_decoding_message_size(REQUEST_BYTES_MAX))),
        ]
        .map(|service| Target::Standard(service.expect("the descriptors are valid")));
        let document = format!("{:#}\n", openapi::document(&service));
        for (path, target, class) in [
            ("/grpc.health.v1.Health/Check", Target::Standard(Arc::clone(&health)), Class::Other),
            ("/grpc.health.v1.Health/Watch", Target::Standard(health), Class::HealthWatch),
            ("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", stable, Class::Reflection),
            ("/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo", alpha, Class::Reflection),
            ("/openapi.json", Target::OpenApi(document.into()), Class::Other),
            ("/metrics", Target::Metrics, Class::Read),
            ("/livez", Target::Live, Class::Other),
            ("/readyz", Target::Ready, Class::Other),
        ] {
            let is_streamed = class == Class::Reflection;
            routes.insert(path.to_owned(), Route { target, class, is_streamed, durations: None });
        }
        Router(routes)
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

pub(crate) async fn respond(
    connection: Arc<Connection>,
    request: http::Request<Incoming>,
) -> Response<Reply> {
    let started = Instant::now();
    let content_type = request.headers().get(header::CONTENT_TYPE).map_or(&[][..], HeaderValue::as_bytes);
    let is_grpc = request.version() == Version::HTTP_2
        && request.method() == Method::POST
        && matches!(content_type, b"application/grpc" | b"application/grpc+proto");
    let route = connection.shared.router.0.get(request.uri().path());
    let route = route.filter(|route| is_grpc == matches!(route.target, Target::Grpc | Target::Standard(_)));
    let (permit, result) = match connection.account.admit(route.map_or(Class::Other, |route| route.class)) {
        Ok(permit) => (Some(Arc::new(permit)), dispatch(&connection, route, is_grpc, request).await),
        Err(problem) => (None, Err(problem)),
    };
    let mut response = match result.map_err(|problem| connection.shared.metrics.failed(problem)) {
        Ok(response) => response,
        Err(problem) if is_grpc => tonic::Status::from(problem).into_http(),
        Err(problem) => problem.into_response(),
    };
    if !is_grpc {
        guard::protect(response.headers_mut());
        response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    }
    if let Some(durations) = route.and_then(|route| route.durations.as_ref()) {
        durations.observe(started.elapsed().as_secs_f64());
    }
    response.map(|body| Reply { body, permit })
}

async fn dispatch(
    connection: &Arc<Connection>,
    route: Option<&Route>,
    is_grpc: bool,
    request: http::Request<Incoming>,
) -> Result<Response, Problem> {
    let (shared, (head, incoming)) = (&connection.shared, request.into_parts());
    let Some(route) = route else {
        let detail = "unknown method; see /openapi.json, or use gRPC reflection over HTTP/2";
        return Err(Problem::new(Status::Unsupported, detail));
    };
    let (bytes, stream) = if route.is_streamed {
        (Bytes::new(), Some(Body::new(incoming)))
    } else {
        let late = |_| Problem::late(BODY_TIMEOUT);
        (tokio::time::timeout(BODY_TIMEOUT, read(incoming)).await.map_err(late)??, None)
    };
    // A browser sends `Origin` with every POST, so gRPC callers need no `Host` check.
    if !is_grpc || head.headers.contains_key(header::ORIGIN) {
        shared
            .guard
            .check(&head.uri, &head.headers)
            .map_err(|reason| Problem::new(Status::Denied, reason))?;
    }
    let api = || {
        connection.peer.caller(&head.headers).map(|caller| Api { connection: Arc::clone(connection), caller })
    };
    Ok(match &route.target {
        Target::Grpc => {
            let mut server = LockServiceServer::new(api()?).max_decoding_message_size(REQUEST_BYTES_MAX);
            server.call(Request::from_parts(head, stream.unwrap_or(bytes.into()))).await.into_response()
        }
        Target::Standard(service) => service(Request::from_parts(head, stream.unwrap_or(bytes.into()))).await,
        Target::Json(_) if head.method != Method::POST => wrong_method(connection, "POST"),
        // Boxed, to keep the future of a gRPC call small.
        Target::Json(method) => Box::pin(json::call(api()?, method, &head.headers, &bytes)).await?,
        _ if head.method != Method::GET && head.method != Method::HEAD => {
            wrong_method(connection, "GET, HEAD")
        }
        Target::OpenApi(document) => {
            ([(header::CONTENT_TYPE, json::CONTENT_TYPE)], document.clone()).into_response()
        }
        Target::Metrics => {
            ([(header::CONTENT_TYPE, metrics::CONTENT_TYPE)], shared.metrics.render()).into_response()
        }
        Target::Live => "ok\n".into_response(),
        Target::Ready => match shared.check_ready() {
            Ok(()) => "ok\n".into_response(),
            Err(reason) => {
                (StatusCode::SERVICE_UNAVAILABLE, format!("not ok\n[-] {reason}\n")).into_response()
            }
        },
    })
}

fn wrong_method(connection: &Connection, allowed: &'static str) -> Response {
    let problem =
        Problem::malformed(StatusCode::METHOD_NOT_ALLOWED, format!("this path allows only {allowed}"));
    ([(header::ALLOW, allowed)], connection.shared.metrics.failed(problem)).into_response()
}

async fn read(mut body: Incoming) -> Result<Bytes, Problem> {
    let (mut bytes, mut len) = (Vec::new(), 0);
    while len <= DISCARD_BYTES_MAX
        && let Some(frame) = body.frame().await
    {
        let frame = frame.map_err(|error| Problem::invalid(format!("cannot read the request: {error}")))?;
        let data = frame.into_data().unwrap_or_default();
        len += data.len();
        if len <= REQUEST_BYTES_MAX {
            bytes.extend_from_slice(&data);
        }
    }
    if len > REQUEST_BYTES_MAX {
        let detail = format!("the request is larger than {REQUEST_BYTES_MAX} bytes");
        return Err(Problem::malformed(StatusCode::PAYLOAD_TOO_LARGE, detail));
    }
    Ok(bytes.into())
}

/// A response body. The request keeps its permit until the last chunk has been written, so that responses that
/// a caller does not read count against its budget.
pub(crate) struct Reply {
    body: Body,
    permit: Option<Arc<Permit>>,
}

pub(crate) struct Chunk {
    bytes: Bytes,
    permit: Option<Arc<Permit>>,
}

impl HttpBody for Reply {
    type Data = Chunk;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Chunk>, axum::Error>>> {
        Pin::new(&mut self.body).poll_frame(context).map_ok(|frame| {
            frame.map_data(|bytes| {
                if let Some(permit) = &self.permit {
                    permit.account.chunks_queued.fetch_add(1, Relaxed);
                }
                Chunk { bytes, permit: self.permit.clone() }
            })
        })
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
        if let Some(permit) = &self.permit {
            permit.account.chunks_written.fetch_add(1, Relaxed);
        }
    }
}
