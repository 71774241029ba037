//! Lists namespaces, and moves them between cells (see `docs/design/moves.md`).

use std::time::Duration;

use lockstep_client_core::{Outcome, Query};
use lockstep_wire::CellId;
use lockstep_wire::limit::VIEW_ROWS_MAX;
use lockstep_wire::route::{NamespaceRequest, NamespaceRow};

use crate::api::client::Client;
use crate::error::{Error, unexpected_outcome};

#[doc(hidden)]
impl Client {
    /// Lists the namespaces that have locks, recent grants or a route row in `cell`.
    ///
    /// # Errors
    /// Fails without `cluster_admin`, or if the cell does not exist or is unavailable.
    pub async fn namespaces(&self, cell: CellId) -> Result<Vec<NamespaceRow<String>>, Error> {
        let operation = format!("listing the namespaces of cell {cell}");
        let mut rows = Vec::new();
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

    /// Returns a namespace as `cell` sees it. This shows the progress of a move.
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

    /// Starts moving a namespace from `source` to `target`. The cluster then finishes the move, or aborts it
    /// if locks are still held after `timeout` (at most 1 h). A dry run only checks that it could start.
    ///
    /// # Errors
    /// Returns [`Error::Moved`] if `source` does not own the namespace. Also fails if a lease or delay
    /// outlasts the timeout, the namespace is moving elsewhere, or like [`Client::namespace`]. Retrying is
    /// safe.
    pub async fn start_move(
        &self,
        namespace: &str,
        source: CellId,
        target: CellId,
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
