//! The read-only dashboard: static files, and the JSON that they poll (`docs/ops/dashboard.md`).
//!
//! All data comes from ordinary client requests. Except for the health check, they use the viewer's credentials.

mod health;
mod viewers;

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use axum::Router;
use axum::extract::{Extension, Request, State};
use axum::http::{HeaderValue, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::Response;
use axum::routing::get;
use lockstep_client::Error;
use lockstep_client::admin::{Listing, PageRows, SessionSummary, StatusInfo};
use lockstep_inspect::activity::{Activity, CellActivity, limit_workers};
use lockstep_inspect::cluster::query_any_cell;
use lockstep_inspect::history;
use lockstep_inspect::json::{blocked_json, lock_summary_json, session_json};
use lockstep_net::Turns;
use lockstep_node::status::StatusHandle;
use lockstep_wire::diagnosis::Overview;
use lockstep_wire::policy::{ANY_NAMESPACE, Permission};
use lockstep_wire::transport::Transport;
use lockstep_wire::{CellId, NodeId, ReplicaRole, Status, routing_name};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use self::health::HealthChecks;
use self::viewers::{Viewer, Viewers, hello_token};
use super::problem::{Problem, json_response};
use super::worker::{Caller, Worker};
use super::{ConnectionEnd, REQUEST_TIMEOUT, credentials};

/// Allows only the dashboard's own files, and no DOM API that parses HTML.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src \
    'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'; trusted-types 'none'";
const HTML: &str = "text/html; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";
const FILES: [(&str, &str, &str); 7] = [
    ("/", HTML, include_str!("dashboard/index.html")),
    ("/assets/app.js", SCRIPT, include_str!("dashboard/app.js")),
    ("/assets/charts.js", SCRIPT, include_str!("dashboard/charts.js")),
    ("/assets/dom.js", SCRIPT, include_str!("dashboard/dom.js")),
    ("/assets/views.js", SCRIPT, include_str!("dashboard/views.js")),
    ("/assets/style.css", "text/css; charset=utf-8", include_str!("dashboard/style.css")),
    ("/assets/icon.svg", "image/svg+xml", include_str!("dashboard/icon.svg")),
];

/// Number of ended holds on a lock's page.
const HISTORY_HOLDS: usize = 20;
/// Number of locks in the list of a path's holds.
const HELD_LOCKS: usize = 50;
/// Number of pages that are searched for them. Cells list locks by name, and have no index by age.
const HELD_PAGES_MAX: usize = 8;
/// Number of pages of partition workers that a refresh reads from each cell.
const WORKER_PAGES_MAX: usize = 16;
/// Size of the workers and their incidents in an overview. It fits about 2,500 ordinary workers.
const WORKER_BYTES_MAX: usize = 512 * 1024;

/// The end of a connection's lifetime that is kept for sending the response. To a browser, a connection that
/// closes without one looks like a stopped node.
const SEND_TIME: Duration = Duration::from_millis(250);
/// How long after its arrival an overview stops waiting for cells, so that it can still show the health check.
/// The rest of the lifetime is for the handshake, the rendering and [`SEND_TIME`].
const CELLS_TIMEOUT: Duration = REQUEST_TIMEOUT.saturating_sub(Duration::from_secs(1));

/// When a request has arrived, which is before it waits for the caller's earlier ones.
#[derive(Clone, Copy, Debug)]
struct Arrival(Instant);

#[derive(Debug)]
struct Dashboard {
    handle: StatusHandle,
    viewers: Viewers,
    /// Runs the API's requests, and the viewers' connections.
    worker: Worker,
    /// Lets the other requests proceed between the rendering of two overviews.
    renderings: Turns,
    health: HealthChecks,
}

/// Returns the routes of a node whose client port listens on `client`.
pub(super) fn routes<S>(handle: StatusHandle, mut client: SocketAddr, worker: Worker) -> Router<S> {
    if client.ip().is_unspecified() {
        client.set_ip(if client.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() });
    }
    let viewers_max = handle.ingress.descriptors.dashboard_connections / usize::from(handle.cells);
    let viewers = Viewers::new(client, viewers_max.clamp(2, 16));
    let dashboard = Arc::new(Dashboard {
        handle,
        viewers,
        worker,
        renderings: Turns::default(),
        health: HealthChecks::default(),
    });
    let mut routes = Router::new()
        .route("/api/overview", get(overview))
        .route("/api/lock", get(lock_page))
        .route("/api/holds", get(holds))
        .route_layer(middleware::from_fn_with_state(Arc::clone(&dashboard), run_on_worker));
    for (path, content_type, text) in FILES {
        let headers = [(header::CONTENT_TYPE, content_type), (header::CACHE_CONTROL, "no-cache")];
        routes = routes.route(path, get(async move || (headers, text)));
    }
    routes.with_state(dashboard)
}

/// Passes a request of the API to the dashboard's thread, and logs it if it is refused.
async fn run_on_worker(
    State(dashboard): State<Arc<Dashboard>>,
    Extension(transport): Extension<Transport>,
    Extension(ConnectionEnd(end)): Extension<ConnectionEnd>,
    mut request: Request,
    next: Next,
) -> Result<Response, Problem> {
    request.extensions_mut().insert(Arrival(Instant::now()));
    let ingress = &dashboard.handle.ingress;
    let token = credentials::check(&transport, request.headers(), ingress.tls_state().as_deref());
    let caller = Caller::new(&transport, token.ok().flatten().as_ref());
    let presenter = credentials::presenter(&transport, request.headers());
    let late =
        |_| Problem(StatusCode::GATEWAY_TIMEOUT, "the node could not finish the request in time".to_owned());
    let work = dashboard.worker.run(caller, next.run(request));
    let response = timeout_at(end - SEND_TIME, work).await.map_err(late)??;
    if let Some(from) = presenter
        && let Some(Problem(StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN, detail)) =
            response.extensions().get()
    {
        ingress.report_http_refusal("dashboard", from, detail);
    }
    Ok(response)
}

/// Replaces the port's policy, which allows no scripts, for the dashboard's page.
pub(super) async fn allow_own_files(mut response: Response) -> Response {
    let headers = response.headers_mut();
    if headers.get(header::CONTENT_TYPE).is_some_and(|value| value == HTML) {
        headers.insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static(CONTENT_SECURITY_POLICY));
        headers.insert(header::REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
    }
    response
}

impl Dashboard {
    /// Returns the request's viewer, and the value of one query parameter.
    async fn admit(&self, request: Request, parameter: &str) -> Result<(Arc<Viewer>, String), Problem> {
        let (request, _) = request.into_parts();
        let transport = request.extensions.get::<Transport>().expect("every connection has a transport");
        let tls = self.handle.ingress.tls_state();
        let token = hello_token(transport, &request.headers, tls.as_deref())?;
        let viewer = self.viewers.connect(token, tls.as_deref()).await?;
        let mut parameters = form_urlencoded::parse(request.uri.query().unwrap_or_default().as_bytes());
        let value = parameters.find(|(name, _)| name == parameter).map(|(_, value)| value.into_owned());
        Ok((viewer, value.unwrap_or_default()))
    }
}

/// Treats a cell that has not answered `query` by the deadline as unavailable.
async fn until<T>(deadline: Instant, query: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    let late =
        |_| Error::Unavailable { operation: "reading a cell".to_owned(), last_error: "timed out".to_owned() };
    timeout_at(deadline, query).await.map_err(late)?
}

async fn overview(
    State(dashboard): State<Arc<Dashboard>>,
    Extension(Arrival(arrival)): Extension<Arrival>,
    request: Request,
) -> Result<Response, Problem> {
    let deadline = arrival + CELLS_TIMEOUT;
    let (viewer, path) = dashboard.admit(request, "path").await?;
    let mut queries = JoinSet::new();
    let cells: Vec<CellId> = (0..dashboard.handle.cells).map(CellId).collect();
    for cell in cells.iter().copied() {
        let client = viewer.client.clone();
        let path = path.clone();
        queries.spawn(async move {
            let activity = CellActivity::read(&client, cell, &path, WORKER_PAGES_MAX);
            (cell, until(deadline, async { tokio::try_join!(activity, client.status(cell)) }).await)
        });
    }
    let who_am_i = |cell| {
        let client = viewer.client.clone();
        async move { client.who_am_i(cell).await }
    };
    let (identity, mut replies) =
        tokio::join!(until(deadline, query_any_cell(&cells, who_am_i)), queries.join_all());
    replies.sort_unstable_by_key(|(cell, _)| *cell);
    let identity = match identity {
        // The policy no longer accepts these credentials.
        Err(Error::Rejected { status: Status::Denied | Status::Unauthenticated, detail, .. }) => {
            dashboard.viewers.forget(&viewer);
            return Err(Problem(StatusCode::UNAUTHORIZED, detail));
        }
        other => other.ok().map(|(_, identity)| identity),
    };
    if let Some((cell, _)) = replies.iter().find(|(_, reply)| matches!(reply, Err(Error::Unavailable { .. })))
        && let Ok(Some(refusal)) =
            timeout_at(deadline, dashboard.viewers.find_refusal(&viewer.credentials, *cell)).await
    {
        // The viewer's applications may need these connections.
        dashboard.viewers.forget(&viewer);
        return Err(refusal.into());
    }
    dashboard.renderings.wait().await;
    let mut cells = Vec::new();
    let mut activities = Vec::new();
    let mut leaders = Vec::new();
    for (cell, reply) in replies {
        cells.push(match reply.map_err(Problem::from) {
            Ok((activity, status)) => {
                let json = cell_json(cell, &status, &activity.overview());
                activities.push(activity);
                leaders.push((cell, status));
                json
            }
            Err(Problem(StatusCode::SERVICE_UNAVAILABLE, error)) => json!({ "cell": cell.0, "error": error }),
            Err(problem) => return Err(problem),
        });
    }
    limit_workers(&mut activities, WORKER_BYTES_MAX);
    let principal = identity.as_ref().and_then(|info| info.policy.principals.values().next());
    let tls = dashboard.handle.ingress.tls_state();
    let health = dashboard.health.latest(&dashboard.viewers.endpoint, &viewer);
    Ok(json_response(&json!({
        "cluster": dashboard.handle.cluster.to_string(),
        "cluster_name": tls.as_ref().and_then(|tls| tls.cluster_name()),
        "node": dashboard.handle.node.0,
        "version": env!("CARGO_PKG_VERSION"),
        "now_ms": SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_millis()),
        "principal": principal.map(|principal| &principal.name),
        "own_sessions_only": !principal.is_some_and(|it| it.may(Permission::Read, ANY_NAMESPACE)),
        "health": health.map(|health| health.with_leaders(&leaders).as_json()),
        "cells": cells,
        "activity": Activity::of(&activities).as_json(),
    })))
}

async fn lock_page(State(dashboard): State<Arc<Dashboard>>, request: Request) -> Result<Response, Problem> {
    let (viewer, name) = dashboard.admit(request, "name").await?;
    let (lock, past) = history::read(&viewer.client, &name, HISTORY_HOLDS).await?;
    Ok(json_response(&history::as_json(&name, &lock, &past)))
}

/// Lists the held locks at or below a path, oldest hold first.
async fn holds(State(dashboard): State<Arc<Dashboard>>, request: Request) -> Result<Response, Problem> {
    let (viewer, path) = dashboard.admit(request, "path").await?;
    let cell = viewer.client.cell(&routing_name(&path)).await?;
    let mut pages = viewer.client.list(cell, Listing::Locks { path });
    let mut locks = Vec::new();
    let mut is_partial = false;
    for _ in 0..HELD_PAGES_MAX {
        let Some(page) = pages.next().await? else { break };
        is_partial = !page.next.is_empty();
        if let PageRows::Locks(rows) = page.rows {
            locks.extend(rows.into_iter().filter(|lock| lock.holders > 0));
        }
    }
    // Unlike grant times, tokens do not depend on the leaders' clocks.
    locks.sort_by_key(|lock| lock.token);
    Ok(json_response(&json!({
        "locks": locks.iter().take(HELD_LOCKS).map(lock_summary_json).collect::<Value>(),
        "locks_total": locks.len(),
        "partial": is_partial,
    })))
}

fn cell_json(cell: CellId, status: &StatusInfo, overview: &Overview<'_>) -> Value {
    let members = status.members.iter().map(|member| {
        json!({
            "node": member.node.0,
            "address": member.address,
            "voter": member.is_voter,
            "reachable": member.is_reachable,
            "stalled": member.is_stalled,
            "lag": (status.role == ReplicaRole::Leader).then(|| status.committed.0.saturating_sub(member.matched.0)),
        })
    });
    let late = overview.late.iter().map(|row| session_json(&SessionSummary::from_wire(cell, row)));
    json!({
        "cell": cell.0,
        "leader": (status.leader != NodeId(0)).then_some(status.leader.0),
        "term": overview.term,
        "committed": status.committed.0,
        "sessions": status.sessions,
        "locks": status.locks,
        "grace_left_ms_by_namespace": status.grace_exceptions,
        "members": members.collect::<Value>(),
        "requests": overview.requests,
        "commits": overview.commits.iter().map(|row| json!([row.bound_us, row.count])).collect::<Value>(),
        "partial": overview.is_partial,
        "contended": overview.contended.iter().map(|row| blocked_json(cell, &row)).collect::<Value>(),
        "blocked": overview.blocked.iter().map(|row| blocked_json(cell, &row)).collect::<Value>(),
        "late": late.collect::<Value>(),
    })
}
