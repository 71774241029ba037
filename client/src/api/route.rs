//! Routes calls by namespace, and follows namespaces that move (see `docs/design/moves.md`).

use std::sync::{Arc, OnceLock, PoisonError, RwLock};
use std::time::Duration;

use lockstep_wire::limit::VIEW_ROWS_MAX;
use lockstep_wire::route::{NamespaceRequest, NamespaceRow, Route};
use lockstep_wire::{CellId, routing_name};
use tokio::sync::mpsc::UnboundedSender;

use crate::api::client::Client;
use crate::api::driver::Command;
use crate::api::session::unexpected_outcome;
use crate::core::{Outcome, Query, Routes, Time};
use crate::error::Error;
use crate::runtime::host::Host;

/// Delays before asking a cell again that has yet to adopt a namespace. Adopting usually takes one commit.
const BACKOFF_MIN: Duration = Duration::from_millis(2);
const BACKOFF_MAX: Duration = Duration::from_millis(200);

/// A client's route cache, shared with its sessions.
#[derive(Clone, Debug)]
pub(crate) struct SharedRoutes(Arc<RwLock<Routes>>);

impl SharedRoutes {
    pub(crate) fn new(cells: u16) -> SharedRoutes {
        SharedRoutes(Arc::new(RwLock::new(Routes::new(cells))))
    }

    pub(crate) fn cell(&self, path: &str) -> CellId {
        self.0.read().unwrap_or_else(PoisonError::into_inner).cell(path)
    }

    pub(crate) fn learn(&self, path: &str, route: Route) {
        self.0.write().unwrap_or_else(PoisonError::into_inner).learn(path, route);
    }
}

/// What a watch needs to move to another cell's driver. It is empty until the cluster is discovered.
pub(crate) type Router = Arc<OnceLock<(SharedRoutes, Vec<UnboundedSender<Command>>)>>;

/// Paces the retries of one call after redirects.
#[derive(Debug, Default)]
pub(crate) struct Redirects {
    count: u32,
    /// When the current series of redirects began, and when the last one arrived.
    series: Option<(Time, Time)>,
}

impl Redirects {
    /// Returns the delay before the next attempt, and how long the redirects have lasted.
    pub(crate) fn next(&mut self, host: &dyn Host) -> (Duration, Duration) {
        let now = host.now();
        // After a long attempt, such as a wait in the queue, this is another move.
        let current =
            self.series.filter(|(_, last)| Duration::from_millis(now.ms_since(*last)) < 5 * BACKOFF_MAX);
        let since = current.map_or(now, |(since, _)| since);
        self.count = if current.is_some() { self.count + 1 } else { 0 };
        self.series = Some((since, now));
        let delay = match self.count {
            0 => Duration::ZERO,
            count => (BACKOFF_MIN * (1 << (count - 1).min(10))).min(BACKOFF_MAX),
        };
        (delay, Duration::from_millis(now.ms_since(since)))
    }
}

impl Client {
    /// Learns from a redirect and waits until the call may be repeated. Returns any other error.
    pub(crate) async fn follow(
        &self,
        path: &str,
        error: Error,
        redirects: &mut Redirects,
    ) -> Result<(), Error> {
        let Error::Moved { operation, route } = error else { return Err(error) };
        let (routes, _) = self.router().get().expect("a cell has replied");
        routes.learn(path, route);
        let (delay, elapsed) = redirects.next(&**self.host());
        if elapsed >= self.call_timeout() {
            let last_error = format!("cell {} has not adopted the moved namespace yet", routes.cell(path));
            return Err(Error::Unavailable { operation, last_error });
        }
        if !delay.is_zero() {
            self.host().sleep(delay).await;
        }
        Ok(())
    }

    /// Queries the cell that owns `name`, and returns that cell too.
    pub(crate) async fn query(
        &self,
        name: &str,
        query: Query,
        operation: &str,
    ) -> Result<(CellId, Outcome), Error> {
        let mut redirects = Redirects::default();
        loop {
            let cell = self.cell(name).await?;
            match self.query_cell(cell, query.clone(), operation).await {
                Ok(outcome) => return Ok((cell, outcome)),
                Err(error) => self.follow(name, error, &mut redirects).await?,
            }
        }
    }

    /// Asks the cluster which cell owns a lock name, or a path such as `/ls/shop`.
    ///
    /// # Errors
    /// Fails if the path is invalid, the caller may not read it, or a cell on the way is unavailable.
    pub async fn locate(&self, path: &str) -> Result<CellId, Error> {
        self.locate_for(&routing_name(path), &format!("locating {path}")).await
    }

    pub(crate) async fn locate_for(&self, name: &str, operation: &str) -> Result<CellId, Error> {
        if self.cells().await? == 1 {
            return self.cell(name).await;
        }
        // Only the owner answers a read. Any other cell redirects it.
        let query = Query::Lock { name: name.to_owned() };
        Ok(self.query(name, query, operation).await?.0)
    }

    /// Lists the namespaces that have locks, recent grants or a route row in `cell`.
    ///
    /// # Errors
    /// Fails without `cluster_admin`, or if the cell does not exist or is unavailable.
    pub async fn namespaces(&self, cell: CellId) -> Result<Vec<NamespaceRow<String>>, Error> {
        let (operation, mut rows) = (format!("listing the namespaces of cell {cell}"), Vec::new());
        loop {
            let after =
                rows.last().map(|row: &NamespaceRow<String>| row.namespace.clone()).unwrap_or_default();
            let page = self.read_namespaces(cell, NamespaceRequest::List { after }, &operation).await?;
            let is_last = page.len() < VIEW_ROWS_MAX;
            rows.extend(page);
            if is_last {
                return Ok(rows);
            }
        }
    }

    /// Returns a namespace as `cell` sees it, without its grant rate. This shows the progress of a move.
    ///
    /// # Errors
    /// Fails if the namespace is invalid, or like [`Client::namespaces`].
    pub async fn namespace(&self, cell: CellId, namespace: &str) -> Result<NamespaceRow<String>, Error> {
        let operation = format!("reading the route of namespace {namespace:?} in cell {cell}");
        let request = NamespaceRequest::Get { namespace: namespace.to_owned() };
        let row = self.read_namespaces(cell, request, &operation).await?.pop();
        row.ok_or_else(|| unexpected_outcome(&operation, &Outcome::Namespaces(Vec::new())))
    }

    async fn read_namespaces(
        &self,
        cell: CellId,
        request: NamespaceRequest<String>,
        operation: &str,
    ) -> Result<Vec<NamespaceRow<String>>, Error> {
        match self.query_cell(cell, Query::Namespace(request), operation).await? {
            Outcome::Namespaces(rows) => Ok(rows),
            other => Err(unexpected_outcome(operation, &other)),
        }
    }

    /// Starts moving a namespace from `source` to `target`. The cluster then finishes the move, or aborts it if
    /// locks are still held after `timeout` (at most 1 h). A dry run only checks that it could start.
    ///
    /// # Errors
    /// Returns [`Error::Moved`] if `source` does not own the namespace. Also fails if a lease or delay outlasts
    /// the timeout, the namespace is moving elsewhere, or like [`Client::namespace`]. Retrying is safe.
    pub async fn start_move(
        &self,
        namespace: &str,
        (source, target): (CellId, CellId),
        timeout: Duration,
        is_dry_run: bool,
    ) -> Result<(), Error> {
        let operation = format!("moving namespace {namespace:?} to cell {target}");
        let timeout_ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);
        let request =
            NamespaceRequest::Move { namespace: namespace.to_owned(), target, timeout_ms, is_dry_run };
        self.query_cell(source, Query::Namespace(request), &operation).await.map(drop)
    }

    /// Aborts the move of a namespace out of `source`.
    ///
    /// # Errors
    /// Fails if no move is draining, or like [`Client::namespace`].
    pub async fn abort_move(&self, namespace: &str, source: CellId) -> Result<(), Error> {
        let request = NamespaceRequest::Abort { namespace: namespace.to_owned() };
        let operation = format!("aborting the move of namespace {namespace:?}");
        self.query_cell(source, Query::Namespace(request), &operation).await.map(drop)
    }
}
