//! Queries the status of a node's shards from other threads.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use lockstep_io::Backend;
use lockstep_wire::{ClusterId, NodeId};
use tokio::sync::{Mutex, oneshot};

use crate::acceptor::Ingress;
pub use crate::shard::handoff::{CellReport, Scraper};
use crate::shard::handoff::{Handoff, StatusReport};

/// Timeout for a shard's status reply. Far longer than the longest iteration.
pub const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// Minimum interval between status queries, each of which scans a shard's connections.
const STATUS_INTERVAL: Duration = Duration::from_millis(10);

/// A handle for querying the status of a node's shards.
#[derive(Clone, Debug)]
pub struct StatusHandle {
    /// The cluster id.
    pub cluster: ClusterId,
    /// The node id.
    pub node: NodeId,
    /// Number of cells in the cluster, including those of other groups.
    pub cells: u16,
    /// The I/O backend.
    pub backend: Backend,
    /// When the node started.
    pub started: SystemTime,
    /// The state of the node's ports.
    pub ingress: Arc<Ingress>,
    /// Serializes status queries.
    last_query: Arc<Mutex<Option<Query>>>,
}

/// A completed status query.
#[derive(Debug)]
struct Query {
    started: Instant,
    statuses: Vec<Option<StatusReport>>,
}

impl StatusHandle {
    pub(crate) fn new(
        cluster: ClusterId,
        node: NodeId,
        cells: u16,
        backend: Backend,
        ingress: Arc<Ingress>,
    ) -> StatusHandle {
        StatusHandle {
            cluster,
            node,
            cells,
            backend,
            started: SystemTime::now(),
            ingress,
            last_query: Arc::default(),
        }
    }

    /// Returns each shard's status, or `None` for a shard that times out.
    ///
    /// All waiting requests share the next query. They wait outside the blocking pool, where an aborted
    /// request would leave its task behind.
    pub async fn statuses(&self) -> Vec<Option<StatusReport>> {
        let arrived = Instant::now();
        let mut last = Arc::clone(&self.last_query).lock_owned().await;
        if let Some(last) = &*last {
            if last.started > arrived {
                return last.statuses.clone();
            }
            tokio::time::sleep(STATUS_INTERVAL.saturating_sub(last.started.elapsed())).await;
        }
        let mailboxes = Arc::clone(&self.ingress.mailboxes);
        let query = move || {
            let started = Instant::now();
            let statuses = mailboxes.iter().map(|mailbox| mailbox.request_status(STATUS_TIMEOUT)).collect();
            last.insert(Query { started, statuses }).statuses.clone()
        };
        tokio::task::spawn_blocking(query).await.unwrap_or_default()
    }

    /// Returns the metrics of the namespaces that `scraper` may read. Call it for one scrape at a time.
    ///
    /// It asks only the shards that have a status in `statuses`, so that queries cannot pile up before a hung
    /// one.
    pub async fn namespaces(&self, scraper: &Scraper, statuses: &[Option<StatusReport>]) -> Vec<CellReport> {
        let deadline = tokio::time::Instant::now() + STATUS_TIMEOUT;
        let mut replies = Vec::new();
        for status in statuses.iter().flatten() {
            let (reply, receiver) = oneshot::channel();
            let mailbox = &self.ingress.mailboxes[usize::from(status.shard.shard)];
            mailbox.push(Handoff::Scrape { scraper: scraper.clone(), reply });
            replies.push(receiver);
        }
        let mut cells = Vec::new();
        for reply in replies {
            if let Ok(Ok(reports)) = tokio::time::timeout_at(deadline, reply).await {
                cells.extend(reports);
            }
        }
        cells
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn waiting_requests_share_a_status_query() {
        let ingress =
            Ingress::new(NodeId(1), Vec::new().into(), lockstep_wire::Placement::new(1, 1), 1, None, 1_024);
        let handle = StatusHandle::new(ClusterId::default(), NodeId(1), 1, Backend::Epoll, ingress);
        let mut running = handle.last_query.lock().await;
        let (statuses, ()) = tokio::join!(biased; handle.statuses(), async move {
            tokio::time::sleep(Duration::from_millis(1)).await;
            *running = Some(Query { started: Instant::now(), statuses: vec![None] });
            drop(running);
        });
        assert_eq!(statuses.len(), 1);
        assert!(handle.statuses().await.is_empty(), "a later request gets a fresh result");
    }
}
