//! One caller's connection: the TLS handshake, the caller's identity, and the reasons to close it.

use std::future::poll_fn;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Once};
use std::task::ready;
use std::time::{Duration, UNIX_EPOCH};

use axum::http::{HeaderMap, Method, Version, header};
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryFutureExt};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use lockstep_client::Status;
use lockstep_flow::Flow;
use lockstep_net::{Entry, Failure, handshake};
use lockstep_relay::Credentials;
use lockstep_tls::Certificate;
use lockstep_wire::transport::{CertificateIdentity, CertificateRole, KeyPrefix};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tonic::Code;

use crate::budget::{Account, Permit};
use crate::concurrency::{Concurrency, Observed};
use crate::limits::{
    BUFFER_BYTES_MAX, CLOSE_TIMEOUT, CROWDED_CLOSE_TIMEOUT, PING_INTERVAL, SHUTDOWN_LINGER, STREAMS_MAX,
    WATCHDOG_INTERVAL, WINDOW_BYTES,
};
use crate::metrics::Closure;
use crate::problem::Problem;
use crate::router;
use crate::scheduler::Meter;
use crate::server::Shared;

/// How late a certificate's expiry is noticed if the wall clock jumps past it.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// What the requests of one connection share.
pub(crate) struct Connection {
    pub(crate) shared: Arc<Shared>,
    pub(crate) account: Arc<Account>,
    pub(crate) peer: Peer,
    pub(crate) concurrency: Arc<Concurrency>,
    pub(crate) meter: Arc<Meter>,
    pub(crate) out_of_memory: Notify,
    remote: SocketAddr,
    entry: Entry,
    /// Completed by the first caller that a cell accepts.
    owned: Once,
}

impl Connection {
    /// Counts an error, and returns it. A refusal is also logged, because no node knows the caller's address.
    pub(crate) fn failed(&self, problem: impl Into<Problem>) -> Problem {
        let problem = self.shared.metrics.failed(problem);
        let is_logged = match problem.code {
            Code::Unauthenticated => self.shared.unauthenticated_line.allow(),
            Code::PermissionDenied => self.shared.denied_line.allow(),
            _ => false,
        };
        if is_logged {
            let from = self.remote;
            let detail = problem.detail.as_str();
            tracing::info!(target: "audit", %from, action = "proxy", outcome = "denied", detail, "audit");
        }
        problem
    }

    /// Records that a cell accepted the caller of `permit`.
    ///
    /// A connection belongs to the flow of its host until then, and afterwards to that of its first such
    /// caller. A flood through a load balancer therefore displaces and delays only its own connections.
    pub(crate) fn verify(&self, permit: &Permit) {
        if !permit.is_verified() {
            self.concurrency.verify(permit.digest);
        }
        permit.verify();
        self.owned.call_once(|| {
            self.meter.assign(permit.digest.flow());
            self.entry.assign(permit.digest.flow(), Arc::clone(&self.concurrency.activity));
        });
    }
}

/// What the transport has verified about the caller.
pub(crate) struct Peer {
    /// The credentials of a request without a token, or `None` if the certificate is not a client's.
    identity: Option<Credentials>,
    /// Relayed with a token too, because a token does not exempt a certificate from the nodes' deny-list.
    key: KeyPrefix,
    /// Whether the connection uses TLS or loopback.
    is_private: bool,
}

impl Peer {
    fn new(address: IpAddr, is_tls: bool) -> Peer {
        let is_private = is_tls || address.to_canonical().is_loopback();
        Peer { identity: Some(Credentials::Anonymous), key: KeyPrefix::NONE, is_private }
    }

    /// Returns the credentials to relay. The cell verifies the token and authorizes the request.
    pub(crate) fn credentials(&self, headers: &HeaderMap) -> Result<Credentials, Problem> {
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
                Ok(Credentials::Token(Arc::new(token.parse().map_err(reject)?), self.key))
            }
            _ => Err(reject("expected `authorization: Bearer <token>`")),
        }
    }
}

/// Takes a connection through its TLS handshake, if any, and serves its requests.
pub(crate) async fn serve(
    accepted: lockstep_net::Connection,
    account: Arc<Account>,
    shared: Arc<Shared>,
    shutting_down: watch::Receiver<bool>,
) -> Result<(), Failure> {
    // Fails only if the connection is already closed.
    let _ = accepted.stream.set_nodelay(true);
    let mut peer = Peer::new(accepted.remote.ip(), shared.tls.is_some());
    let Some(tls) = &shared.tls else {
        Box::pin(serve_established(accepted, peer, account, &shared, shutting_down)).await;
        return Ok(());
    };
    let state = Arc::clone(&tls.borrow());
    // The set aborts the handshake if this connection is evicted.
    let mut task = JoinSet::new();
    task.spawn_on(handshake::https(accepted, Arc::clone(&state.proxy_port)), &shared.workers);
    let mut accepted = task.join_next().await.and_then(Result::ok).ok_or(Failure::Closed)??;
    let session = accepted.stream.get_mut().1;
    session.set_buffer_limit(Some(BUFFER_BYTES_MAX as usize));
    let Some((certificate, CertificateIdentity { role, name, key })) = state.identify(session) else {
        Box::pin(serve_established(accepted, peer, account, &shared, shutting_down)).await;
        return Ok(());
    };
    peer.key = key;
    peer.identity = (role == CertificateRole::Client).then(|| Credentials::Certificate(name.into(), key));
    tokio::select! {
        biased;
        () = Box::pin(serve_established(accepted, peer, account, &shared, shutting_down)) => {}
        () = invalidated(&certificate, tls.clone()) => shared.metrics.closed(Closure::Certificate),
    }
    Ok(())
}

async fn serve_established(
    accepted: lockstep_net::Connection<impl AsyncRead + AsyncWrite + Unpin + Send + 'static>,
    peer: Peer,
    account: Arc<Account>,
    shared: &Arc<Shared>,
    shutting_down: watch::Receiver<bool>,
) {
    let lockstep_net::Connection { stream, remote, entry, permits: _permits } = accepted;
    let connection = Arc::new(Connection {
        shared: Arc::clone(shared),
        meter: shared.scheduler.open(Flow::host(remote.ip())),
        account,
        peer,
        concurrency: Arc::default(),
        out_of_memory: Notify::new(),
        remote,
        entry,
        owned: Once::new(),
    });
    let result = tokio::select! {
        biased;
        result = serve_http(stream, &connection, shutting_down) => result,
        () = connection.out_of_memory.notified() => Err(Closure::Memory),
    };
    result.unwrap_or_else(|closure| shared.metrics.closed(closure));
}

/// Completes once the certificate has expired or is denied. It rarely wakes, because that polls the whole
/// connection.
async fn invalidated(certificate: &Certificate, mut tls: crate::TlsState) {
    let expiry = Duration::from_secs(certificate.not_after.saturating_add(1));
    while let Some(time_left) = UNIX_EPOCH.elapsed().ok().and_then(|now| expiry.checked_sub(now))
        && !tls.borrow_and_update().denied.contains(&certificate.fingerprint)
    {
        tokio::select! {
            Ok(()) = tls.changed() => {}
            () = sleep(time_left.min(CLOCK_CHECK_INTERVAL)) => {}
        }
    }
}

async fn serve_http(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    connection: &Arc<Connection>,
    mut shutting_down: watch::Receiver<bool>,
) -> Result<(), Closure> {
    let Connection { account, concurrency, meter, .. } = &**connection;
    let mut builder = Builder::new(TokioExecutor::new());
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
    let stream = Observed::new(stream, Arc::clone(concurrency), Arc::clone(account), Arc::clone(meter));
    // The readers of request streams run in this task, so that they keep up with it on any number of threads.
    let (readers, mut queue) = mpsc::unbounded_channel();
    let queue = futures_util::stream::poll_fn(move |context| queue.poll_recv(context));
    let mut reading: BoxFuture<'static, ()> =
        Box::pin(queue.for_each_concurrent(None, std::convert::identity));
    let is_http2 = AtomicBool::new(false);
    let service = service_fn(|request| {
        is_http2.store(request.version() == Version::HTTP_2, Relaxed);
        // hyper omits the body only for HTTP/1.
        let omits_body = request.method() == Method::HEAD && request.version() == Version::HTTP_2;
        router::respond(connection, &readers, request)
            .map_ok(move |response| if omits_body { response.map(router::Reply::emptied) } else { response })
    });
    let mut http = pin!(builder.serve_connection(TokioIo::new(stream), service));
    // Between turns it can do no I/O, so polling it would only waste CPU time.
    let http_in_turns = poll_fn(|context| {
        ready!(concurrency.poll_turn());
        http.as_mut().poll(context)
    });
    // A protocol error concerns only this caller.
    let result = tokio::select! {
        biased;
        never = concurrency.turns(meter) => match never {},
        () = &mut reading => return Ok(()),
        _ = http_in_turns => return Ok(()),
        () = shutdown_due(&mut shutting_down, &is_http2) => Ok(()),
        closure = watchdog(account) => Err(closure),
        () = concurrency.crowded() => Err(Closure::Memory),
    };
    if result != Err(Closure::Stalled) {
        http.as_mut().graceful_shutdown();
        let limit = if result == Err(Closure::Memory) { CROWDED_CLOSE_TIMEOUT } else { CLOSE_TIMEOUT };
        tokio::select! {
            biased;
            never = concurrency.turns(meter) => match never {},
            () = reading => {}
            _ = timeout(limit, http) => {}
        }
    }
    result
}

/// Completes when a shutdown should close the connection. HTTP/1 can announce that only in a response, so a
/// caller gets time for one more request. Closing at once could cross that request, and leave its outcome
/// unknown.
async fn shutdown_due(shutting_down: &mut watch::Receiver<bool>, is_http2: &AtomicBool) {
    drop(shutting_down.wait_for(|is_shutting_down| *is_shutting_down).await);
    if !is_http2.load(Relaxed) {
        sleep(SHUTDOWN_LINGER).await;
    }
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
    use crate::budget::{Budget, Purpose};
    use crate::limits::Memory;

    #[test]
    fn token_is_accepted_in_plaintext_only_over_loopback() {
        let value = format!("Bearer {}", lockstep_client::BearerToken::from_random([1; 32]).expose());
        let headers = HeaderMap::from_iter([(header::AUTHORIZATION, value.parse().unwrap())]);
        let accepts =
            |address: &str, is_tls| Peer::new(address.parse().unwrap(), is_tls).credentials(&headers).is_ok();
        assert!(
            accepts("::ffff:127.0.0.1", false) && accepts("10.0.0.1", true) && !accepts("10.0.0.1", false)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn watchdog_spares_a_quiet_stream_but_not_an_unread_or_idle_one() {
        let account = Budget::new(Memory::from_mib(0)).open([127, 0, 0, 1].into());
        assert_eq!(watchdog(&account).await, Closure::Idle);
        let watch = account.admit(Purpose::READ, account.identify(&Credentials::Anonymous), 1).unwrap();
        assert_eq!(watchdog(&account).await, Closure::Idle, "the caller is not verified");
        watch.verify();
        assert!(timeout(WATCHDOG_INTERVAL * 10, watchdog(&account)).await.is_err());
        account.chunks_queued.fetch_add(1, Relaxed);
        assert_eq!(watchdog(&account).await, Closure::Stalled);
    }
}
