//! The proxy, through a generated gRPC client and raw HTTP.

mod batch;
mod cluster_id;
mod grpc;
mod http;
mod operation;
mod restore;
mod security;
mod slew;
mod waiting_node;

use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use hyper::client::conn::http2;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use lockstep_proxy::v1::lock_service_client::LockServiceClient;
use lockstep_proxy::v1::{AcquireRequest, GetLockRequest, OpenSessionRequest};
use lockstep_tls::rustls::ClientConfig;
use serde_json::Value;
use tempfile::TempDir;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::body::Body;
use tonic_types::StatusExt;

use crate::dev::start_dev;
use crate::process::Process;
use crate::{WAIT_TIMEOUT, directory, wait_until};

const LOCK: &str = "/ls/shop/job";

type Client = LockServiceClient<Channel>;

trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

/// A proxy's address, and the credentials to use with it.
#[derive(Clone)]
struct ApiClient {
    address: SocketAddr,
    tls: Option<ClientConfig>,
    token: Option<String>,
}

#[derive(Clone)]
struct Channel {
    sender: http2::SendRequest<Body>,
    caller: Arc<ApiClient>,
}

impl tonic::codegen::Service<Request<Body>> for Channel {
    type Response = Response<hyper::body::Incoming>;
    type Error = hyper::Error;
    type Future = BoxFuture<'static, hyper::Result<Self::Response>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<hyper::Result<()>> {
        self.sender.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        *request.uri_mut() = format!("http://proxy.example{}", request.uri()).parse().unwrap();
        if let Some(token) = &self.caller.token {
            request.headers_mut().insert("authorization", format!("Bearer {token}").parse().unwrap());
        }
        Box::pin(self.sender.send_request(request))
    }
}

impl ApiClient {
    /// Finds the proxy's URL in a process's output.
    fn of(process: &mut Process) -> ApiClient {
        let address = wait_until("the proxy prints its URL", WAIT_TIMEOUT, || {
            assert!(process.is_running(), "{}", process.stderr());
            let output = process.stdout() + &process.stderr();
            let (_, rest) = output.split_once("://127.0.0.1:")?;
            format!("127.0.0.1:{}", rest.split_once(|it: char| !it.is_ascii_digit())?.0).parse().ok()
        });
        ApiClient { address, tls: None, token: None }
    }

    async fn connect(&self, protocol: &[u8]) -> std::io::Result<Box<dyn Socket>> {
        let socket = TcpStream::connect(self.address).await?;
        socket.set_nodelay(true)?;
        let Some(mut config) = self.tls.clone() else { return Ok(Box::new(socket)) };
        config.alpn_protocols = vec![protocol.to_vec()];
        let stream = TlsConnector::from(Arc::new(config)).connect(self.address.ip().into(), socket).await?;
        assert_eq!(stream.get_ref().1.alpn_protocol(), Some(protocol));
        Ok(Box::new(stream))
    }

    async fn channel(&self) -> Channel {
        let stream = TokioIo::new(self.connect(b"h2").await.unwrap());
        let (sender, connection) = http2::handshake(TokioExecutor::new(), stream).await.unwrap();
        tokio::spawn(connection);
        Channel { sender, caller: Arc::new(self.clone()) }
    }

    async fn client(&self) -> Client {
        LockServiceClient::new(self.channel().await)
    }

    /// Sends a request line, headers and a body. The response can be read from the returned stream.
    async fn send(&self, head: &str, body: &str) -> std::io::Result<Box<dyn Socket>> {
        let token =
            self.token.as_ref().map(|it| format!("authorization: Bearer {it}\r\n")).unwrap_or_default();
        let request =
            format!("{head}\r\n{token}connection: close\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        let mut stream = self.connect(b"http/1.1").await?;
        stream.write_all(request.as_bytes()).await?;
        Ok(stream)
    }

    /// Returns the status code, the head and the body.
    async fn request(&self, head: &str, body: &str) -> (u16, String, String) {
        let mut response = String::new();
        self.send(head, body).await.unwrap().read_to_string(&mut response).await.unwrap();
        let (head, body) = response.split_once("\r\n\r\n").expect("a response");
        (head[9..12].parse().unwrap(), head.to_owned(), body.to_owned())
    }

    async fn get(&self, path: &str) -> (u16, String) {
        let (code, _, body) = self.request(&format!("GET {path} HTTP/1.1\r\nhost: localhost"), "").await;
        (code, body)
    }

    async fn post(&self, method: &str, body: Value) -> (u16, Value) {
        let (code, _, body) = self.request(&post_head(method), &body.to_string()).await;
        (code, serde_json::from_str(&body).unwrap())
    }
}

fn post_head(method: &str) -> String {
    format!("POST /v1/{method} HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json")
}

/// A development cluster with its own proxy.
struct Dev {
    caller: ApiClient,
    endpoint: String,
    process: Process,
    directory: TempDir,
}

fn dev() -> Dev {
    let directory = directory();
    let (mut process, endpoints) = start_dev(&directory.path().join("data"), &["--replicas", "1"]);
    Dev { caller: ApiClient::of(&mut process), endpoint: endpoints[0].to_string(), process, directory }
}

fn start_proxy(endpoint: &str, options: &str) -> (Process, ApiClient) {
    let mut process = Process::start(
        format!("proxy --listen 127.0.0.1:0 --endpoints {endpoint} {options}").split_whitespace(),
    );
    let caller = ApiClient::of(&mut process);
    (process, caller)
}

fn run(test: impl Future<Output = ()>) {
    run_within(3 * WAIT_TIMEOUT, test);
}

fn run_within(limit: std::time::Duration, test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async { tokio::time::timeout(limit, test).await.expect("the test timed out") });
}

/// Polls a condition, until [`run`] times out.
async fn until(mut condition: impl AsyncFnMut() -> bool) {
    while !condition().await {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn open(client: &mut Client, ttl_ms: u32) -> String {
    let request = OpenSessionRequest { namespace: "shop".into(), client_id: "worker".into(), ttl_ms };
    client.open_session(request).await.unwrap().into_inner().session
}

fn acquire(session: &str, request_id: u64, wait_ms: u32) -> AcquireRequest {
    AcquireRequest { session: session.into(), name: LOCK.into(), request_id, wait_ms, ..Default::default() }
}

fn get_lock() -> GetLockRequest {
    GetLockRequest { name: LOCK.into() }
}

async fn await_waiters(client: &mut Client, count: u32) {
    until(async || client.get_lock(get_lock()).await.unwrap().get_ref().waiters_total == count).await;
}

#[track_caller]
fn reason<T: std::fmt::Debug>(result: tonic::Result<T>) -> (tonic::Code, String) {
    let status = result.unwrap_err();
    (status.code(), status.get_details_error_info().unwrap_or_else(|| panic!("{status:?}")).reason)
}
