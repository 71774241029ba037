//! One caller's connection: the TLS handshake, the caller's identity, and the reasons to close it.

use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, UNIX_EPOCH};

use axum::http::{HeaderMap, header};
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use lockstep_client::Status;
use lockstep_net::admission::{Entry, Registration, linger};
use lockstep_relay::Caller;
use lockstep_tls::{Certificate, ServerState};
use lockstep_wire::transport::{CertificateIdentity, CertificateRole, KeyPrefix};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use crate::budget::{Account, CallerId, Permit};
use crate::concurrency::{Concurrency, Observed};
use crate::metrics::Closure;
use crate::problem::Problem;
use crate::router;
use crate::scheduler::Meter;
use crate::server::Shared;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// A connection is closed after a whole interval without requests, or without reading its responses.
const WATCHDOG_INTERVAL: Duration = Duration::from_secs(60);
/// How long an idle connection gets to acknowledge its closing.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(15);
/// The same for a connection that is closed to free memory.
const CROWDED_CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
const CERTIFICATE_INTERVAL: Duration = Duration::from_secs(1);
/// HTTP/2 pings detect callers that have disappeared.
const PING_INTERVAL: Duration = Duration::from_secs(30);
const STREAMS_MAX: u32 = 1_024;
/// Limits a request's headers, and the buffered output of a stream.
const BUFFER_BYTES_MAX: u32 = 16 * 1024;
/// Limits unread input. Requests are always read at once, so the protocol's initial window is enough.
const WINDOW_BYTES: u32 = 65_535;

/// What the requests of one connection share.
pub(crate) struct Connection {
    pub(crate) shared: Arc<Shared>,
    pub(crate) account: Arc<Account>,
    pub(crate) peer: Peer,
    pub(crate) concurrency: Arc<Concurrency>,
    pub(crate) meter: Meter,
    pub(crate) signals: Arc<Signals>,
}

/// How requests reach their connection's task.
#[derive(Default)]
pub(crate) struct Signals {
    /// The first caller that a cell accepted.
    owner: OnceLock<CallerId>,
    owned: Notify,
    pub(crate) out_of_memory: Notify,
}

impl Connection {
    /// Records that a cell accepted the caller of `permit`.
    pub(crate) fn verify(&self, permit: &Permit) {
        if !permit.is_verified() {
            self.concurrency.verify(permit.caller);
        }
        permit.verify();
        if self.signals.owner.set(permit.caller).is_ok() {
            self.shared.scheduler.assign(&self.meter, permit.caller);
            self.signals.owned.notify_one();
        }
    }
}

/// What the transport has verified about the caller.
pub(crate) struct Peer {
    /// The caller of a request without a token, or `None` if the certificate is not a client's.
    identity: Option<Caller>,
    /// Relayed with a token too, because a token does not exempt a certificate from the nodes' deny-list.
    key: KeyPrefix,
    /// Whether the connection uses TLS or loopback.
    is_private: bool,
}

impl Peer {
    fn new(address: IpAddr, is_tls: bool) -> Peer {
        let is_private = is_tls || address.to_canonical().is_loopback();
        Peer { identity: Some(Caller::Anonymous), key: KeyPrefix::NONE, is_private }
    }

    /// Returns the credentials to relay. The cell verifies the token and authorizes the request.
    pub(crate) fn caller(&self, headers: &HeaderMap) -> Result<Caller, Problem> {
        let reject = |detail| Problem::new(Status::Unauthenticated, detail);
        let Some(authorization) = headers.get(header::AUTHORIZATION) else {
            return self.identity.clone().ok_or_else(|| reject("the certificate must have the client role"));
        };
        if !self.is_private {
            return Err(reject(
                "tokens need TLS, except over loopback; replace this token, which was exposed",
            ));
        }
        match authorization.to_str().ok().and_then(|text| text.split_once(' ')) {
            Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => {
                Ok(Caller::Token(Arc::new(token.parse().map_err(reject)?), self.key))
            }
            _ => Err(reject("expected `authorization: Bearer <token>`")),
        }
    }
}

pub(crate) fn serve(
    socket: TcpStream,
    remote: SocketAddr,
    registration: Registration,
    shared: Arc<Shared>,
) -> impl Future<Output = ()> {
    // Subscribes before the task starts, so that a drain cannot miss it.
    let draining = shared.draining.subscribe();
    let account = shared.budget.open(remote.ip());
    async move {
        let (entry, signals) = (Arc::new(registration.entry), Arc::<Signals>::default());
        let result = tokio::select! {
            biased;
            result = run(socket, remote, account, Arc::clone(&entry), &shared, &signals, draining) => result,
            () = signals.out_of_memory.notified() => Err(Closure::Memory),
            () = evicted(entry, registration.evicted, &signals, &shared) => Err(Closure::Evicted),
        };
        result.unwrap_or_else(|closure| shared.metrics.closed(closure));
    }
}

/// Completes on eviction. A connection counts against its address until it has an owner, and then against that
/// caller, so that a flood through a load balancer displaces only its own connections.
async fn evicted(entry: Arc<Entry>, eviction: oneshot::Receiver<()>, signals: &Signals, shared: &Shared) {
    tokio::select! {
        biased;
        _ = eviction => return,
        () = signals.owned.notified() => {}
    }
    drop(entry);
    let CallerId(owner) = signals.owner.get().expect("the owner is set before the signal");
    let mut registration = shared.admission.register_caller(*owner);
    let _ = (&mut registration.evicted).await;
}

async fn run(
    socket: TcpStream,
    remote: SocketAddr,
    account: Arc<Account>,
    entry: Arc<Entry>,
    shared: &Arc<Shared>,
    signals: &Arc<Signals>,
    draining: watch::Receiver<bool>,
) -> Result<(), Closure> {
    // Fails only if the connection is already closed.
    let _ = socket.set_nodelay(true);
    let meter = shared.scheduler.open(account.identify(&Caller::Anonymous));
    let mut connection = Connection {
        shared: Arc::clone(shared),
        account,
        peer: Peer::new(remote.ip(), shared.tls.is_some()),
        concurrency: Arc::default(),
        meter: meter.clone(),
        signals: Arc::clone(signals),
    };
    let Some(tls) = &shared.tls else {
        drop(entry);
        return meter.measure(Box::pin(serve_http(socket, connection, draining))).await;
    };
    let state = Arc::clone(&tls.borrow());
    let handshake = Box::pin(timeout(HANDSHAKE_TIMEOUT, handshake(socket, remote, entry, &state, shared)));
    let Some(stream) = handshake.await.map_err(|_| Closure::Handshake)?? else { return Ok(()) };
    let Some((certificate, identity)) = state.identify(stream.get_ref().1) else {
        return meter.measure(Box::pin(serve_http(stream, connection, draining))).await;
    };
    let CertificateIdentity { role, name, key } = identity;
    connection.peer.key = key;
    connection.peer.identity =
        (role == CertificateRole::Client).then(|| Caller::Certificate(name.into(), key));
    tokio::select! {
        biased;
        result = meter.measure(Box::pin(serve_http(stream, connection, draining))) => result,
        () = invalidated(&certificate, tls) => Err(Closure::Certificate),
    }
}

/// Returns `None` if the caller just disconnects, as TCP health checks do.
async fn handshake(
    mut socket: TcpStream,
    remote: SocketAddr,
    entry: Arc<Entry>,
    state: &ServerState,
    shared: &Shared,
) -> Result<Option<Box<TlsStream<TcpStream>>>, Closure> {
    if !entry.wait_for_input(&socket).await {
        return Ok(None);
    }
    let mut first = [0];
    let reason = if socket.peek(&mut first).await.is_ok() && first[0].is_ascii_uppercase() {
        let _ = socket.write_all(b"HTTP/1.0 400 Bad Request\r\n\r\nthis port requires HTTPS\n").await;
        "plaintext on a TLS port".to_owned()
    } else {
        match TlsAcceptor::from(Arc::clone(&state.proxy_port)).accept(socket).into_fallible().await {
            Ok(mut stream) => {
                stream.get_mut().1.set_buffer_limit(Some(BUFFER_BYTES_MAX as usize));
                return Ok(Some(Box::new(stream)));
            }
            Err((error, failed)) => {
                socket = failed;
                let Some(reason) = lockstep_tls::describe_io(&error) else { return Ok(None) };
                reason
            }
        }
    };
    if shared.handshake_warning.allow() {
        tracing::warn!(%remote, reason, "the proxy rejected a connection");
    }
    linger(&mut socket).await;
    Err(Closure::Handshake)
}

/// Completes once the certificate has expired or is denied.
async fn invalidated(certificate: &Certificate, tls: &crate::TlsState) {
    while UNIX_EPOCH.elapsed().is_ok_and(|now| now.as_secs() <= certificate.not_after)
        && !tls.borrow().denied.contains(&certificate.fingerprint)
    {
        sleep(CERTIFICATE_INTERVAL).await;
    }
}

async fn serve_http(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    connection: Connection,
    mut draining: watch::Receiver<bool>,
) -> Result<(), Closure> {
    let meter = connection.meter.clone();
    let mut builder = Builder::new(meter.clone());
    builder.http1().max_buf_size(BUFFER_BYTES_MAX as usize).header_read_timeout(None);
    builder
        .http2()
        .timer(TokioTimer::new())
        .auto_date_header(false)
        .keep_alive_interval(PING_INTERVAL)
        .max_concurrent_streams(STREAMS_MAX)
        .max_pending_accept_reset_streams(STREAMS_MAX as usize)
        .max_header_list_size(BUFFER_BYTES_MAX)
        .max_send_buf_size(BUFFER_BYTES_MAX as usize)
        .initial_connection_window_size(WINDOW_BYTES)
        .initial_stream_window_size(WINDOW_BYTES);
    let (account, concurrency) = (Arc::clone(&connection.account), Arc::clone(&connection.concurrency));
    let stream = Observed::new(stream, Arc::clone(&concurrency), Arc::clone(&account));
    let connection = Arc::new(connection);
    // The readers of request streams run in this task, so that they keep up with it on any number of threads.
    let (readers, mut queue) = mpsc::unbounded_channel();
    let queue = futures_util::stream::poll_fn(move |context| queue.poll_recv(context));
    let mut reading: BoxFuture<'static, ()> =
        Box::pin(queue.for_each_concurrent(None, std::convert::identity));
    let service = service_fn(move |request| router::respond(&connection, &readers, request));
    let mut http = pin!(builder.serve_connection(TokioIo::new(stream), service));
    // A protocol error concerns only this caller.
    let result = tokio::select! {
        biased;
        never = concurrency.turns(&meter) => match never {},
        () = &mut reading => return Ok(()),
        _ = &mut http => return Ok(()),
        _ = draining.wait_for(|is_draining| *is_draining) => Ok(()),
        closure = watchdog(&account) => Err(closure),
        () = concurrency.crowded() => Err(Closure::Memory),
    };
    if result != Err(Closure::Stalled) {
        http.as_mut().graceful_shutdown();
        let limit = if result == Err(Closure::Memory) { CROWDED_CLOSE_TIMEOUT } else { CLOSE_TIMEOUT };
        tokio::select! {
            biased;
            never = concurrency.turns(&meter) => match never {},
            () = reading => {}
            _ = timeout(limit, http) => {}
        }
    }
    result
}

async fn watchdog(account: &Account) -> Closure {
    loop {
        let [queued, written] = [&account.chunks_queued, &account.chunks_written].map(|it| it.load(Relaxed));
        sleep(WATCHDOG_INTERVAL).await;
        if account.chunks_written.load(Relaxed) == written {
            if queued > written {
                return Closure::Stalled;
            } else if account.is_idle() {
                return Closure::Idle;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::budget::{Budget, Memory, Pool};

    #[test]
    fn token_is_accepted_in_plaintext_only_over_loopback() {
        let value = format!("Bearer {}", lockstep_client::BearerToken::from_random([1; 32]).expose());
        let headers = HeaderMap::from_iter([(header::AUTHORIZATION, value.parse().unwrap())]);
        let accepts =
            |address: &str, is_tls| Peer::new(address.parse().unwrap(), is_tls).caller(&headers).is_ok();
        assert!(
            accepts("::ffff:127.0.0.1", false) && accepts("10.0.0.1", true) && !accepts("10.0.0.1", false)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn watchdog_spares_a_quiet_stream_but_not_an_unread_or_idle_one() {
        let account = Budget::new(Memory::from_mib(0)).open([127, 0, 0, 1].into());
        assert_eq!(watchdog(&account).await, Closure::Idle);
        let watch = account.admit(Pool::Read, CallerId(1), 1).unwrap();
        assert_eq!(watchdog(&account).await, Closure::Idle, "the caller is not verified");
        watch.verify();
        assert!(timeout(WATCHDOG_INTERVAL * 10, watchdog(&account)).await.is_err());
        account.chunks_queued.fetch_add(1, Relaxed);
        assert_eq!(watchdog(&account).await, Closure::Stalled);
    }
}
