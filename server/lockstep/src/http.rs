//! A node's HTTP endpoints for monitoring and orchestration.
//!
//! - `/metrics`: Prometheus metrics. Those of namespaces follow the policy.
//! - `/livez`: every shard's event loop is responsive.
//! - `/readyz`: in addition, every hosted cell has a known leader and is committing entries to a working
//!   disk. With `?require-cells`, the node must also host a cell. With `?require-voter`, it must also vote in
//!   all its cells.
//! - `/version`: the version and node id.
//! - `/`, `/assets` and `/api`: the dashboard, which follows the policy.
//!
//! The server runs on its own thread and shards reply between iterations, so HTTP clients cannot stall them.
//! The metrics and the dashboard each have a further thread, so that no probe waits for their work.
//! The other endpoints need no identity and expose no lock names, session ids or client ids.

mod credentials;
mod dashboard;
mod exposition;
mod problem;
mod worker;

use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use axum::extract::{Extension, RawQuery, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::IntoResponse;
use axum::routing::{MethodFilter, get, on};
use axum::{Router, middleware};
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use lockstep_net::guard::{self, Guard};
use lockstep_net::{Admission, Connection, Event, Failure, handshake};
use lockstep_node::acceptor::Ingress;
use lockstep_node::status::{STATUS_TIMEOUT, Scraper, StatusHandle};
use lockstep_node::{NodeError, StatusReport};
use lockstep_shard::CellStatus;
use lockstep_wire::transport::Transport;
use serde_json::json;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{Mutex, Semaphore, watch};
use tokio::time::{Instant, timeout_at};

pub(crate) use self::exposition::process_registry;
use self::problem::Problem;
use self::worker::{Caller, Worker};

/// Buffer limit per connection, which also limits the size of a request's headers.
const BUFFER_BYTES_MAX: usize = 32 * 1024;

/// Maximum lifetime of a connection.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// When a request's connection is closed, even without a response. Every request has it as an extension.
#[derive(Clone, Copy, Debug)]
struct ConnectionEnd(Instant);

/// `GET` includes `HEAD`. HAProxy's checks use `OPTIONS` by default.
const PROBE_METHODS: MethodFilter = MethodFilter::GET.or(MethodFilter::OPTIONS);

/// The default HTTP listen address (loopback only).
pub(crate) const DEFAULT_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 7402);

/// Binds the HTTP listener.
///
/// Fails if the address cannot be bound.
pub(crate) fn bind(address: SocketAddr) -> Result<TcpListener, NodeError> {
    let listener =
        TcpListener::bind(address).and_then(|listener| listener.set_nonblocking(true).map(|()| listener));
    listener.map_err(|source| NodeError::Listen { address, source })
}

/// Serves HTTP on background threads until the process exits. Plaintext requests may name one of `hosts`.
/// `client` is the address of the node's client port.
///
/// Fails if a thread or its runtime cannot be created.
pub(crate) fn serve(
    listener: TcpListener,
    handle: StatusHandle,
    hosts: Vec<String>,
    client: SocketAddr,
) -> Result<(), NodeError> {
    let kernel = NodeError::kernel("cannot start the HTTP server thread");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(kernel)?;
    let ingress = Arc::clone(&handle.ingress);
    let is_tls = ingress.tls_state().is_some_and(|state| state.http_port.is_some());
    let guard = Guard { is_tls, hosts: hosts.into(), setting: "listen.http_hosts" };
    let scrapes =
        Arc::new(Scrapes { worker: Worker::start("metrics").map_err(kernel)?, turn: Mutex::default() });
    let dashboard = dashboard::routes(handle.clone(), client, Worker::start("dashboard").map_err(kernel)?);
    let routes = Router::new()
        .route(
            "/metrics",
            get(move |State(handle), Extension(transport), headers| {
                metrics(handle, transport, headers, scrapes)
            }),
        )
        .route("/livez", on(PROBE_METHODS, livez))
        .route("/readyz", on(PROBE_METHODS, readyz))
        .route("/version", get(version))
        .merge(dashboard)
        .layer(middleware::from_fn_with_state(guard, guard::filter))
        .layer(middleware::map_response(dashboard::allow_own_files))
        .with_state(handle);
    let run = move || {
        if let Err(error) = runtime.block_on(accept(listener, routes, ingress)) {
            tracing::warn!(%error, "HTTP server stopped");
        }
    };
    std::thread::Builder::new().name("control".to_owned()).spawn(run).map_err(kernel)?;
    Ok(())
}

/// Serves the endpoints of a node whose data directory is empty, until dropped. `advice` says what it waits
/// for.
pub(crate) async fn serve_empty(
    listener: TcpListener,
    ingress: Arc<Ingress>,
    hosts: Vec<String>,
    advice: watch::Receiver<String>,
) -> std::io::Result<()> {
    let is_tls = ingress.tls_state().is_some_and(|state| state.http_port.is_some());
    let guard = Guard { is_tls, hosts: hosts.into(), setting: "listen.http_hosts" };
    let started = SystemTime::now();
    let metrics = move || async move {
        let mut page = String::new();
        prometheus_client::encoding::text::encode(&mut page, &process_registry(started))
            .expect("writing to a String cannot fail");
        ([(header::CONTENT_TYPE, exposition::CONTENT_TYPE)], page)
    };
    let not_ready = move || std::future::ready(probe_response(&[Err(advice.borrow().clone())], None));
    let routes = Router::new()
        .route("/metrics", get(metrics))
        .route("/livez", on(PROBE_METHODS, async || probe_response(&[], None)))
        .route("/version", get(async || version_response(None)))
        .fallback(not_ready)
        .layer(middleware::from_fn_with_state(guard, guard::filter));
    accept(listener, routes, ingress).await
}

async fn accept(listener: TcpListener, routes: Router, ingress: Arc<Ingress>) -> std::io::Result<()> {
    let listener = tokio::net::TcpListener::from_std(listener)?;
    let admission = Admission::new(ingress.descriptors.http, Semaphore::MAX_PERMITS, 1);
    lockstep_net::accept(&listener, &admission, Arc::new(Endpoints { routes, ingress })).await;
    Ok(())
}

/// Serves one request per connection, with a timeout so that idle clients do not tie up connections.
struct Endpoints {
    routes: Router,
    ingress: Arc<Ingress>,
}

impl lockstep_net::Service for Endpoints {
    async fn serve(self: Arc<Self>, connection: Connection) -> Result<(), Failure> {
        let end = Instant::now() + REQUEST_TIMEOUT;
        timeout_at(end, self.serve_connection(connection, ConnectionEnd(end))).await?
    }

    fn on_event(&self, event: Event<'_>) {
        match event {
            Event::Rejected(remote, reason) => self.ingress.report_tls_failure("http", remote, reason),
            Event::Evicted(remote) => self.ingress.report_eviction(remote),
            Event::AcceptFailed(_) | Event::Refused | Event::TimedOut(_) => {}
        }
    }
}

impl Endpoints {
    async fn serve_connection(&self, mut connection: Connection, end: ConnectionEnd) -> Result<(), Failure> {
        let remote = Some(connection.remote);
        if let Some(state) = self.ingress.tls_state()
            && let Some(config) = state.http_port.clone()
        {
            let mut connection = handshake::https(connection, config).await?;
            let certificate = state.identify(connection.stream.get_ref().1).map(|(_, identity)| identity);
            let transport = Transport { is_encrypted: true, remote, certificate };
            serve_request(&mut connection.stream, self.routes.clone(), transport, end).await;
        } else {
            handshake::wait_for_turn(&connection).await?;
            let transport = Transport { is_encrypted: false, remote, certificate: None };
            serve_request(&mut connection.stream, self.routes.clone(), transport, end).await;
        }
        Ok(())
    }
}

async fn serve_request(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    routes: Router,
    transport: Transport,
    end: ConnectionEnd,
) {
    let mut http = http1::Builder::new();
    // Clients such as `printf ... | nc` close their write side before reading the response.
    http.half_close(true).keep_alive(false).max_buf_size(BUFFER_BYTES_MAX);
    let routes = TowerToHyperService::new(routes);
    let service = service_fn(|mut request| {
        request.extensions_mut().insert(transport.clone());
        request.extensions_mut().insert(end);
        routes.call(request)
    });
    let _ = http.serve_connection(TokioIo::new(stream), service).await;
}

/// Where scrapes run.
struct Scrapes {
    worker: Worker,
    /// Admits one at a time, so that a flood of scrapes cannot load the shards.
    turn: Mutex<()>,
}

/// Rejected credentials hide only the namespaces. A revoked token must not silence the cluster's alerts.
async fn metrics(
    handle: StatusHandle,
    transport: Transport,
    headers: HeaderMap,
    scrapes: Arc<Scrapes>,
) -> Result<impl IntoResponse, Problem> {
    // Probes share this query, so it must not wait for the worker's thread.
    let statuses = handle.statuses().await;
    let tls = handle.ingress.tls_state();
    let token = credentials::check(&transport, &headers, tls.as_deref());
    let caller = Caller::new(&transport, token.as_ref().ok().and_then(Option::as_ref));
    let presenter = credentials::presenter(&transport, &headers);
    // The rules of a TLS cluster apply even if its HTTP port is plaintext.
    let transport = Transport { is_encrypted: tls.is_some(), ..transport };
    let shared = Arc::clone(&scrapes);
    let scrape = async move {
        let _turn = shared.turn.lock().await;
        let namespaces = match token {
            Ok(token) => Ok(handle.namespaces(&Scraper { transport, token }, &statuses).await),
            Err(detail) => Err(detail),
        };
        let refusal = match &namespaces {
            Ok(cells) => cells.iter().find_map(|cell| cell.namespaces.as_ref().err()).map(String::as_str),
            Err(detail) => Some(*detail),
        };
        if let Some((from, detail)) = presenter.zip(refusal) {
            handle.ingress.report_http_refusal("metrics", from, detail);
        }
        exposition::write(&handle, &statuses, namespaces.ok())
    };
    let text = scrapes.worker.run(caller, scrape).await?;
    Ok(([(header::CONTENT_TYPE, exposition::CONTENT_TYPE)], text))
}

/// The description of a check that passed or failed.
type Check = Result<String, String>;

fn has_parameter(query: Option<&str>, name: &str) -> bool {
    query.unwrap_or_default().split('&').any(|parameter| parameter.split('=').next() == Some(name))
}

/// Builds a probe response: a summary line, then one line per failure, or per check with `?verbose`.
fn probe_response(checks: &[Check], query: Option<&str>) -> (StatusCode, String) {
    let is_verbose = has_parameter(query, "verbose");
    let (code, summary) = if checks.iter().all(Result::is_ok) {
        (StatusCode::OK, "ok")
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, "not ok")
    };
    let lines = checks.iter().filter_map(|check| match check {
        Ok(text) => is_verbose.then(|| format!("[+] {text}\n")),
        Err(text) => Some(format!("[-] {text}\n")),
    });
    (code, format!("{summary}\n{}", lines.collect::<String>()))
}

fn check_shards(statuses: &[Option<StatusReport>]) -> Vec<Check> {
    let checks = statuses.iter().enumerate().map(|(shard, status)| match status {
        Some(_) => Ok(format!("shard {shard} is responsive")),
        None => Err(format!("shard {shard} did not respond within {STATUS_TIMEOUT:?}")),
    });
    checks.collect()
}

fn check_cell(status: &CellStatus) -> Check {
    let cell = status.cell;
    if status.is_quarantined {
        Err(format!("cell {cell} is quarantined on this node; run `lockstep health`"))
    } else if status.is_disk_stalled {
        Err(format!("cell {cell} is waiting for a stalled disk"))
    } else if !status.has_leader {
        Err(format!("cell {cell} has no known leader"))
    } else if status.is_commit_stalled {
        Err(format!("cell {cell} is not committing entries"))
    } else if status.is_catching_up {
        Err(format!("cell {cell} is catching up"))
    } else {
        Ok(format!("cell {cell} is ready"))
    }
}

async fn livez(State(handle): State<StatusHandle>, RawQuery(query): RawQuery) -> (StatusCode, String) {
    probe_response(&check_shards(&handle.statuses().await), query.as_deref())
}

async fn readyz(State(handle): State<StatusHandle>, RawQuery(query): RawQuery) -> (StatusCode, String) {
    let statuses = handle.statuses().await;
    let mut checks = check_shards(&statuses);
    let cells = || statuses.iter().flatten().flat_map(|status| &status.shard.cells);
    checks.extend(cells().map(check_cell));
    let requires_voter = has_parameter(query.as_deref(), "require-voter");
    if requires_voter {
        let without_vote = cells().filter(|status| !status.is_voter);
        checks.extend(
            without_vote.map(|status| Err(format!("the node does not vote in cell {}", status.cell))),
        );
    }
    let requires_cells = requires_voter || has_parameter(query.as_deref(), "require-cells");
    if requires_cells && cells().next().is_none() {
        checks.push(Err("the node hosts no cells".to_owned()));
    }
    let is_stopping = statuses.iter().flatten().any(|status| status.shard.is_stopping);
    if is_stopping {
        checks.push(Err("the node is shutting down".to_owned()));
    }
    let is_expired = handle.ingress.tls_state().is_some_and(|state| state.is_expired);
    if is_expired {
        checks.push(Err("the node's certificate has expired".to_owned()));
    }
    probe_response(&checks, query.as_deref())
}

async fn version(State(handle): State<StatusHandle>) -> impl IntoResponse {
    version_response(Some(handle.node.0))
}

fn version_response(node: Option<u16>) -> impl IntoResponse {
    let version = json!({ "version": env!("CARGO_PKG_VERSION"), "node": node });
    ([(header::CONTENT_TYPE, "application/json")], version.to_string())
}
