//! The control port of a node: what monitoring and orchestration ask for, over HTTP.
//!
//! `/metrics` for Prometheus; `/livez`: do the shards' loops turn; `/readyz`: does every cell know a leader; `/version`.
//! Invariant: it runs on a thread of its own and only asks the shards, which answer between two turns, so that nobody who asks
//! can slow them down. Deliberately absent: locks, sessions and their owners, because whoever reaches this port reads it.

mod exposition;

use std::collections::VecDeque;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use axum::Router;
use axum::extract::{RawQuery, State};
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use axum::routing::get;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use lockstep_wire::NodeId;
use serde_json::json;
use tokio::task::JoinHandle;

use crate::node::NodeError;
use crate::shard::handoff::{Mailboxes, Standing};

/// How long a shard may take to say how it stands: many times its longest turn.
const PATIENCE: Duration = Duration::from_secs(1);

/// Connections that are served at once; a further one takes the place of the oldest, so that idle ones fail no probe.
const CONNECTIONS_MAX: usize = 256;
/// How long a connection may take, from its first byte to its last.
const REQUEST_MAX: Duration = Duration::from_secs(5);

/// Asks the shards of a node how they stand.
#[derive(Clone, Debug)]
pub struct Watcher(Arc<Watched>);

#[derive(Debug)]
struct Watched {
    node: NodeId,
    mailboxes: Mailboxes,
    /// Since when the node runs.
    started: SystemTime,
    /// One who asks at a time.
    asking: Mutex<()>,
}

impl Watcher {
    pub(crate) fn new(node: NodeId, mailboxes: Mailboxes) -> Watcher {
        let (started, asking) = (SystemTime::now(), Mutex::default());
        Watcher(Arc::new(Watched { node, mailboxes, started, asking }))
    }

    /// How each shard stands; nothing for one that does not say so in time.
    fn ask(&self) -> Vec<Option<Standing>> {
        let _one = self.0.asking.lock().unwrap_or_else(PoisonError::into_inner);
        self.0.mailboxes.iter().map(|mailbox| mailbox.ask(PATIENCE)).collect()
    }

    async fn standings(&self) -> Vec<Option<Standing>> {
        let watcher = self.clone();
        tokio::task::spawn_blocking(move || watcher.ask()).await.unwrap_or_default()
    }
}

/// Where the control port is unless the configuration says otherwise: nobody else on the network reaches it.
pub const DEFAULT_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 7402);

/// Takes the address for a control port.
///
/// # Errors
/// Why nobody can listen there.
pub fn bind(address: SocketAddr) -> Result<TcpListener, NodeError> {
    let listener =
        TcpListener::bind(address).and_then(|listener| listener.set_nonblocking(true).map(|()| listener));
    listener.map_err(|source| NodeError::Listen { address, source })
}

/// Answers there until the process ends.
///
/// # Errors
/// Why there is no thread that could.
pub fn serve(listener: TcpListener, watcher: Watcher) -> Result<(), NodeError> {
    let kernel = |error: std::io::Error| NodeError::Kernel {
        what: "no thread for the control port",
        reason: error.to_string(),
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(kernel)?;
    let routes = Router::new()
        .route("/metrics", get(metrics))
        .route("/livez", get(livez))
        .route("/readyz", get(readyz))
        .route("/version", get(version))
        .with_state(watcher);
    let run = move || {
        if let Err(error) = runtime.block_on(accept(listener, routes)) {
            tracing::warn!(%error, "the control port answers no longer");
        }
    };
    std::thread::Builder::new().name("control".to_owned()).spawn(run).map_err(kernel)?;
    Ok(())
}

/// One request for each connection, and a few seconds for it: whoever says nothing is in nobody's way for long.
async fn accept(listener: TcpListener, routes: Router) -> std::io::Result<()> {
    let listener = tokio::net::TcpListener::from_std(listener)?;
    let mut open: VecDeque<JoinHandle<()>> = VecDeque::new();
    let mut http = http1::Builder::new();
    // `printf … | nc` says that it has nothing more to say before it reads the answer.
    http.half_close(true).keep_alive(false);
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            // Out of files, most likely; there may be some soon.
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };
        let service = TowerToHyperService::new(routes.clone());
        let served = http.serve_connection(TokioIo::new(stream), service);
        open.retain(|task| !task.is_finished());
        if open.len() == CONNECTIONS_MAX
            && let Some(oldest) = open.pop_front()
        {
            oldest.abort();
            let _ = oldest.await;
        }
        open.push_back(tokio::spawn(async move {
            // Who asks badly or too slowly is told by the end of the connection.
            let _ = tokio::time::timeout(REQUEST_MAX, served).await;
        }));
    }
}

async fn metrics(State(watcher): State<Watcher>) -> impl IntoResponse {
    let standings = watcher.standings().await;
    let text = exposition::write(watcher.0.started, &standings);
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text)
}

/// One line that says it all, then each objection, if somebody wants to see them.
fn answer(objections: &[String], is_verbose: bool) -> (StatusCode, String) {
    let (code, word) = match objections.is_empty() {
        true => (StatusCode::OK, "ok"),
        false => (StatusCode::SERVICE_UNAVAILABLE, "not ok"),
    };
    let detail = if is_verbose || !objections.is_empty() { objections.join("\n") } else { String::new() };
    (code, format!("{word}\n{detail}{}", if detail.is_empty() { "" } else { "\n" }))
}

/// The shards whose loops do not turn.
fn stalled(standings: &[Option<Standing>]) -> Vec<String> {
    let shards = standings.iter().enumerate().filter(|(_, standing)| standing.is_none());
    shards.map(|(shard, _)| format!("shard {shard} has not answered for {PATIENCE:?}")).collect()
}

async fn livez(State(watcher): State<Watcher>) -> (StatusCode, String) {
    answer(&stalled(&watcher.standings().await), false)
}

async fn readyz(State(watcher): State<Watcher>, RawQuery(query): RawQuery) -> (StatusCode, String) {
    let standings = watcher.standings().await;
    let mut objections = stalled(&standings);
    let cells = standings.iter().flatten().flat_map(|standing| &standing.shard.cells);
    let leaderless = cells.filter(|cell| !cell.has_leader);
    objections.extend(
        leaderless.map(|cell| format!("cell {} has no leader, as far as this node knows", cell.cell)),
    );
    answer(&objections, query.is_some_and(|query| query.contains("verbose")))
}

async fn version(State(watcher): State<Watcher>) -> impl IntoResponse {
    let version = json!({ "version": env!("CARGO_PKG_VERSION"), "node": watcher.0.node.0 });
    ([(header::CONTENT_TYPE, "application/json")], version.to_string())
}
