//! Closing a client.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use crate::api::client::Client;
use crate::api::shutdown::unless;
use crate::driver::handle::{CloseMode, Command};
use crate::driver::state::{HoldState, first_names};
use crate::runtime::log::{self, log};

/// How long `Client::close` waits for blocks and confirmations.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

impl Client {
    /// Stops the work of this client and its clones, and releases their locks. Pending and future acquires
    /// and watches fail with [`Error::Closed`](crate::Error::Closed). [Leases](crate::Lease) stay held.
    ///
    /// The work of [`Lock::run`](crate::Lock::run), an election or a partition is stopped as after a loss,
    /// but its lock stays held until it has ended. Locks from [`Lock::acquire`](crate::Lock::acquire) are
    /// released at once.
    ///
    /// This waits up to 2 s for the work and the releases, and logs a warning if work is still running then.
    /// The close continues in the background.
    pub async fn close(self) {
        self.start_close(CloseMode::AfterBlocks).wait_briefly().await;
    }

    /// Starts to close the client.
    #[doc(hidden)]
    pub fn start_close(&self, mode: CloseMode) -> Closing {
        let is_first = self.mark_closed();
        // Send to all cells before waiting for any. In a forked child, no send succeeds.
        let cells: Vec<_> = self
            .drivers()
            .filter_map(|cell| {
                cell.send("closing the client", |reply| Command::CloseAll { mode, reply }).ok()
            })
            .collect();
        let (finishing, finished) = oneshot::channel();
        let (report_overdue, overdue) = oneshot::channel();
        if !cells.is_empty() {
            let host = Arc::clone(self.host());
            // The process may exit after the close. In a test, the paused clock would not wait for the log.
            let must_flush = host.runs_on_other_thread();
            let timeout = host.sleep(CLOSE_TIMEOUT);
            self.host().runtime().spawn(async move {
                let _finishing = finishing;
                let mut confirmations = Vec::new();
                let mut kept = Vec::new();
                for cell in cells {
                    let Ok(Ok(close)) = cell.await else { continue };
                    confirmations.extend(close.confirmations);
                    kept.extend(close.kept);
                }
                let mut confirmed = pin!(async {
                    for confirmation in confirmations {
                        let _ = confirmation.await;
                    }
                });
                if unless(timeout, confirmed.as_mut()).await.is_none() {
                    if is_first && warn_of_running_work(&kept) && must_flush {
                        unless(host.sleep(log::FLUSH_TIMEOUT), log::flushed()).await;
                    }
                    let _ = report_overdue.send(());
                    confirmed.await;
                }
            });
        }
        Closing { overdue, finished }
    }
}

/// A close in progress. It continues if this is dropped.
#[derive(Debug)]
pub struct Closing {
    /// Receives a value after [`CLOSE_TIMEOUT`] and the warning, unless the close finishes first.
    overdue: oneshot::Receiver<()>,
    finished: oneshot::Receiver<()>,
}

impl Closing {
    /// Waits as long as [`Client::close`] does, and returns whether the close has finished.
    pub async fn wait_briefly(self) -> bool {
        self.overdue.await.is_err()
    }

    /// Waits until all blocks have ended, and the cluster has confirmed the close.
    pub async fn wait(self) {
        let _ = self.finished.await;
    }
}

/// Returns whether any work is running.
fn warn_of_running_work(kept: &[Arc<HoldState>]) -> bool {
    let locks = first_names(kept.iter().filter(|hold| hold.blocks.is_running()));
    if locks.is_empty() {
        return false;
    }
    log!(
        WARN, locks = locks;
        "close is still pending after 2 s, because work under a lock has not ended; if the process exits \
         first, that lock may stay held until its session expires"
    );
    true
}
