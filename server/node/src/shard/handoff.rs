//! Per-shard mailboxes for connections, TLS handshakes, moves and status queries. See `docs/design/shard.md`.

use std::collections::VecDeque;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use lockstep_core::hello::Port;
use lockstep_core::{Cell, ConnectionId, NamespaceReport};
use lockstep_io::Waker;
use lockstep_shard::ShardStatus;
use lockstep_tls::Channel;
use lockstep_wire::CellId;
use lockstep_wire::policy::BearerToken;
use lockstep_wire::transport::Transport;
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::tls_layer::SocketState;
use crate::directory_check::SegmentsInUse;

/// Maximum number of messages that a shard handles per iteration.
const BATCH_MAX: usize = 256;

/// A message to a shard.
#[derive(Debug)]
pub(crate) enum Handoff {
    /// An inbound connection that has sent its first frame.
    Accepted {
        fd: OwnedFd,
        port: Port,
        transport: Transport,
        /// The plaintext received so far.
        bytes: Vec<u8>,
        state: SocketState,
        /// Bounds the queue.
        _slot: OwnedSemaphorePermit,
    },
    /// The result of a [`crate::tls::DialStep`], and the bytes to send.
    DialStep { id: ConnectionId, result: Result<Channel, String>, output: Vec<u8> },
    /// See [`lockstep_core::Input::BackupWarning`].
    BackupWarning { text: String, is_rolled_back: bool },
    /// See [`lockstep_core::Input::DirectoryLost`].
    DirectoryLost,
    /// A step of a namespace move, for one of the shard's cells.
    Step { cell: CellId, step: Vec<u8> },
    /// A scrape's query for the metrics of the namespaces.
    Scrape { scraper: Scraper, reply: oneshot::Sender<Vec<CellReport>> },
}

/// The credentials of a scrape.
#[derive(Clone, Debug)]
pub struct Scraper {
    /// Its connection, with the client certificate.
    pub transport: Transport,
    /// Its bearer token.
    pub token: Option<BearerToken>,
}

impl Scraper {
    pub(crate) fn read(&self, id: CellId, cell: &Cell) -> CellReport {
        let token = self.token.as_ref().map_or("", BearerToken::expose);
        let namespaces = cell.report_namespaces(&self.transport, token.as_bytes());
        CellReport { cell: id, namespaces: namespaces.map_err(|rejection| rejection.detail) }
    }
}

/// The namespaces of one cell that a scrape may read.
#[derive(Debug)]
pub struct CellReport {
    /// The cell.
    pub cell: CellId,
    /// An error says why the cell rejected the credentials.
    pub namespaces: Result<Vec<NamespaceReport>, String>,
}

/// A shard's inbox for other threads.
#[derive(Debug, Default)]
pub(crate) struct Mailbox {
    queue: Mutex<VecDeque<Handoff>>,
    waker: OnceLock<Waker>,
    pub(crate) segments: SegmentsInUse,
    is_status_requested: AtomicBool,
    /// The shard's reply, signalled through `status_ready`.
    status: Mutex<Option<StatusReport>>,
    status_ready: Condvar,
    /// The shard's connection count after its last iteration.
    pub(crate) connections: AtomicUsize,
    /// Whether the shard is stopping, and no longer waits for its clients.
    pub(crate) is_ready_to_exit: AtomicBool,
}

/// A shard's status and its thread's CPU time.
#[derive(Clone, Debug)]
pub struct StatusReport {
    /// The shard's cells and metrics.
    pub shard: ShardStatus,
    /// CPU time since the thread started.
    pub cpu: Duration,
}

/// A node's mailboxes, indexed by shard.
pub(crate) type Mailboxes = Arc<Vec<Mailbox>>;

impl Mailbox {
    /// Registers the waker. The owning shard calls this once.
    pub(crate) fn open(&self, waker: Waker) {
        assert!(self.waker.set(waker).is_ok(), "mailbox opened twice");
    }

    /// Wakes the shard from any thread.
    pub(crate) fn wake(&self) {
        if let Some(waker) = self.waker.get()
            && let Err(error) = waker.wake()
        {
            tracing::warn!(%error, "failed to wake shard; it will wake at its next deadline");
        }
    }

    /// Requests the shard's status from another thread. Returns `None` on timeout.
    pub(crate) fn request_status(&self, timeout: Duration) -> Option<StatusReport> {
        let mut status = self.status.lock().unwrap_or_else(PoisonError::into_inner);
        // Discard a late reply to an earlier request.
        *status = None;
        self.is_status_requested.store(true, Ordering::Release);
        self.wake();
        let waited = self.status_ready.wait_timeout_while(status, timeout, |status| status.is_none());
        waited.unwrap_or_else(PoisonError::into_inner).0.take()
    }

    /// Replies to a pending status request. The shard calls this between iterations.
    pub(crate) fn publish_status(&self, status: impl FnOnce() -> ShardStatus) {
        if self.is_status_requested.load(Ordering::Relaxed)
            && self.is_status_requested.swap(false, Ordering::AcqRel)
        {
            let used = clock_gettime(ClockId::ThreadCPUTime);
            let cpu = Duration::new(used.tv_sec.unsigned_abs(), u32::try_from(used.tv_nsec).unwrap_or(0));
            *self.status.lock().unwrap_or_else(PoisonError::into_inner) =
                Some(StatusReport { shard: status(), cpu });
            self.status_ready.notify_all();
        }
    }

    /// Queues a message and wakes the shard. A shard that has not started yet finds it when it does.
    pub(crate) fn push(&self, handoff: Handoff) {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner).push_back(handoff);
        self.wake();
    }

    /// Takes the messages for one iteration.
    pub(crate) fn take_batch(&self) -> VecDeque<Handoff> {
        let mut queue = self.queue.lock().unwrap_or_else(PoisonError::into_inner);
        if queue.len() <= BATCH_MAX {
            return std::mem::take(&mut *queue);
        }
        self.wake();
        queue.drain(..BATCH_MAX).collect()
    }
}

#[cfg(test)]
mod tests {
    use lockstep_shard::ShardMetrics;

    use super::*;

    #[test]
    fn late_status_reply_is_discarded() {
        let mailbox = Mailbox::default();
        assert!(mailbox.request_status(Duration::ZERO).is_none());
        mailbox.publish_status(|| ShardStatus {
            shard: 0,
            metrics: ShardMetrics::default(),
            cells: Vec::new(),
            client_connections: 0,
            peer_connections: 0,
            throttled_connections: 0,
            forwarded_clients: 0,
            is_stopping: false,
            peer_bytes: 0,
            is_low_on_space: false,
            free_bytes: 0,
            disk_usage: lockstep_wal::DiskUsage::default(),
        });
        assert!(mailbox.request_status(Duration::ZERO).is_none());
    }
}
