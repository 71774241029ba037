//! An HTTP/2 connection that is opened and reopened on demand, following gRPC's connection backoff protocol.
//!
//! An attempt belongs to the channel rather than to a call, so a call's timeout does not discard it.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use hyper::body::Incoming;
use hyper::client::conn::http2::{self, SendRequest};
use hyper::header::{AUTHORIZATION, HeaderValue};
use hyper::{Request, Response, Uri};
use hyper_rustls::{FixedServerNameResolver, HttpsConnectorBuilder};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use lockstep_tls::rustls::{ClientConfig, RootCertStore};
use lockstep_wire::rng::Rng;
use tokio::sync::SetOnce;
use tokio::time::{Instant, timeout};
use tonic::body::Body;
use tonic::codegen::{Service, StdError};

use crate::clock;
use crate::cluster::credentials::credentials;
use crate::cluster::proxy::{Protocol, tls_builder};
use crate::driver::source_address;
use crate::measure::Monitor;

/// These are gRPC's defaults.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(120);
const BACKOFF_FACTOR: f64 = 1.6;
const JITTER_PERCENT: u64 = 20;

/// The proxy and namespace of one connection.
#[derive(Clone)]
pub(super) struct Target {
    pub(super) endpoint: &'static str,
    pub(super) origin: Uri,
    pub(super) protocol: Protocol,
    pub(super) tls: Option<&'static ClientConfig>,
    pub(super) namespace: Rc<str>,
    /// The connection's number within the run.
    pub(super) number: usize,
    pub(super) monitor: Arc<Monitor>,
}

type Attempt = Rc<SetOnce<Result<SendRequest<Body>, Failed>>>;

/// A failed attempt. Calls fail with its error until `retry_at`.
#[derive(Clone)]
struct Failed {
    error: String,
    retry_at: Instant,
    backoff: Duration,
}

/// Clones share the connection, which closes when the last one is dropped.
#[derive(Clone)]
pub(super) struct Channel {
    pub(super) target: Rc<Target>,
    /// The bearer token, if any, for each call.
    authorization: Option<HeaderValue>,
    attempt: Rc<RefCell<Option<Attempt>>>,
}

impl Channel {
    pub(super) fn new(target: Target) -> Channel {
        let bearer = credentials().token.map(|token| format!("Bearer {}", token.current().expose()));
        let authorization = bearer.map(|text| text.parse().expect("a token is ASCII"));
        Channel { target: Rc::new(target), authorization, attempt: Rc::default() }
    }

    /// Returns the latest attempt, or starts another if one is due.
    fn attempt(&self) -> Attempt {
        let mut latest = self.attempt.borrow_mut();
        let mut backoff = BACKOFF_MIN;
        if let Some(attempt) = &*latest {
            match attempt.get() {
                Some(Ok(sender)) if sender.is_closed() => {}
                Some(Err(failed)) if failed.retry_at <= Instant::now() => {
                    backoff = failed.backoff.mul_f64(BACKOFF_FACTOR).min(BACKOFF_MAX);
                }
                _ => return attempt.clone(),
            }
        }
        let percent = 100 - JITTER_PERCENT + Rng::new(clock::now().0).below(2 * JITTER_PERCENT);
        let retry_at = Instant::now() + backoff.mul_f64(percent as f64 / 100.0);
        let target = Rc::clone(&self.target);
        let attempt = Rc::clone(latest.insert(Attempt::default()));
        let outcome = Rc::clone(&attempt);
        tokio::task::spawn_local(async move {
            let result =
                timeout(CONNECT_TIMEOUT, target.dial()).await.unwrap_or_else(|_| Err("timed out".into()));
            outcome.set(result.map_err(|cause| {
                let error = format!("failed to connect to {}: {cause}", target.endpoint);
                Failed { error, retry_at, backoff }
            }))
        });
        attempt
    }
}

impl Service<Request<Body>> for Channel {
    type Response = Response<Incoming>;
    type Error = StdError;
    type Future = LocalBoxFuture<'static, Result<Self::Response, StdError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), StdError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        request.headers_mut().extend(self.authorization.clone().map(|value| (AUTHORIZATION, value)));
        let attempt = self.attempt();
        Box::pin(async move {
            let mut sender = attempt.wait().await.clone().map_err(|failed| failed.error)?;
            Ok(sender.send_request(request).await?)
        })
    }
}

impl Target {
    async fn dial(&self) -> Result<SendRequest<Body>, StdError> {
        self.monitor.on_dial(clock::now());
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        let address = self.endpoint.parse::<SocketAddr>().ok();
        tcp.set_local_address(address.and_then(|address| source_address(self.number, address)));
        let unused = || tls_builder().with_root_certificates(RootCertStore::empty()).with_no_client_auth();
        let config = self.tls.cloned().unwrap_or_else(unused);
        let mut connector = HttpsConnectorBuilder::new().with_tls_config(config).https_or_http();
        if let Some(name) = credentials().tls.and_then(|tls| tls.server_name(self.endpoint).ok()) {
            connector = connector.with_server_name_resolver(FixedServerNameResolver::new(name));
        }
        let stream = connector.enable_http2().wrap_connector(tcp).call(self.origin.clone()).await?;
        let (sender, connection) = http2::handshake(TokioExecutor::new(), stream).await?;
        tokio::spawn(connection);
        Ok(sender)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;

    use lockstep_client_core::Time;
    use tokio::net::TcpListener;
    use tokio::task::LocalSet;

    use super::*;
    use crate::measure::Operation;

    #[tokio::test]
    async fn calls_that_time_out_share_one_handshake() {
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let tls = tls_builder().with_root_certificates(RootCertStore::empty()).with_no_client_auth();
        let monitor = Arc::new(Monitor::new(Operation::Release, 1));
        monitor.begin(Time(0), Time::NEVER);
        let endpoint = silent.local_addr().unwrap().to_string().leak();
        let mut channel = Channel::new(Target {
            origin: format!("https://{endpoint}").parse().unwrap(),
            endpoint,
            protocol: Protocol::Grpc,
            tls: Some(Box::leak(Box::new(tls))),
            namespace: "load".into(),
            number: 258,
            monitor: Arc::clone(&monitor),
        });
        let calls = async {
            for _ in 0..3 {
                let call = channel.call(Request::new(Body::empty()));
                assert!(timeout(Duration::from_millis(10), call).await.is_err());
            }
            timeout(CONNECT_TIMEOUT, silent.accept()).await.unwrap().unwrap()
        };
        let (_, source) = LocalSet::new().run_until(calls).await;
        assert_eq!(source.ip().to_string(), "127.1.1.2");
        assert_eq!(monitor.dials.load(Ordering::Relaxed), 1);
    }
}
