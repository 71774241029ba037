//! Routes calls by namespace, and follows namespaces that move (see `docs/design/moves.md`).

use std::sync::{Arc, OnceLock, PoisonError, RwLock};
use std::time::Duration;

use lockstep_client_core::{Outcome, Query, Routes, Time};
use lockstep_wire::route::Route;
use lockstep_wire::{CellId, routing_name};
use tokio::sync::mpsc::UnboundedSender;

use crate::api::client::Client;
use crate::api::driver::Command;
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
            let last_error = "the namespace is still being moved".to_owned();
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
        let cell = self.cell(name).await?;
        if self.cells().await? == 1 {
            return Ok(cell);
        }
        // Only the owner answers a read. Any other cell redirects it.
        let query = Query::Lock { name: name.to_owned() };
        Ok(self.query(name, query, operation).await?.0)
    }
}
