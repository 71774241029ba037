//! Restarting work that ends early, and logging its failures.

use std::fmt::Display;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use lockstep_client_core::Time;
use lockstep_client_core::partition::Backoff;

use super::guard::Partition;
use super::options::Partitions;
use crate::api::shutdown::unless;
use crate::runtime::host::Host;
use crate::runtime::log::log;

const SUMMARY_INTERVAL: Duration = Duration::from_secs(10);

/// Paces the runs of one partition's work.
pub(crate) struct Restarts<'a> {
    partition: &'a Partition,
    logs: &'a FailureLogs,
    backoff: Backoff,
    /// The start of the current or next run.
    starts_at: Time,
}

impl<'a> Restarts<'a> {
    pub(crate) fn new(partition: &'a Partition, logs: &'a FailureLogs) -> Restarts<'a> {
        Restarts { partition, logs, backoff: Backoff::default(), starts_at: partition.host().now() }
    }

    /// Waits for the next run. Returns false if the work must stop instead.
    pub(crate) async fn wait(&self) -> bool {
        let host = self.partition.host();
        let delay = host.until(self.starts_at);
        if !delay.is_zero() {
            unless(self.partition.stop_requested(), host.sleep(delay)).await;
        }
        !self.partition.is_stop_requested()
    }

    pub(crate) fn on_returned(&mut self, result: Result<(), impl Display>) {
        let error = result.err().map(|error| format!("{error:#}"));
        if !self.partition.is_stop_requested() {
            let now = self.partition.host().now();
            self.starts_at = now.plus_ms(self.backoff.next_ms(now.ms_since(self.starts_at)));
            self.logs.running.record(self.partition.index, error);
        } else if error.is_some() && !self.partition.has_reported_loss() {
            self.logs.stopping.record(self.partition.index, error);
        }
    }
}

/// The failures of one worker. Each kind has its own log, so that restarts cannot hide a failed checkpoint.
pub(crate) struct FailureLogs {
    running: Arc<FailureLog>,
    stopping: Arc<FailureLog>,
    pub(super) cancelled: Arc<FailureLog>,
}

impl FailureLogs {
    pub(crate) fn new(options: &Partitions) -> FailureLogs {
        let log = |message| {
            let host = Arc::clone(options.client.host());
            Arc::new(FailureLog { host, pool: options.name.clone(), message, pending: Mutex::new(None) })
        };
        FailureLogs {
            running: log("a partition's work ended; restarting it"),
            stopping: log("a partition's work failed while stopping"),
            cancelled: log("work is still running 2 s after it was asked to stop; cancelling it"),
        }
    }
}

/// Logs a failure at once, and those that follow in one summary per [`SUMMARY_INTERVAL`].
pub(super) struct FailureLog {
    host: Arc<dyn Host>,
    pool: String,
    message: &'static str,
    /// `None` after an interval without failures.
    pending: Mutex<Option<Summary>>,
}

/// A number of failures, and the latest of them.
#[derive(Default)]
struct Summary {
    failures: u64,
    partition: u32,
    error: Option<String>,
}

impl FailureLog {
    pub(super) fn record(self: &Arc<FailureLog>, partition: u32, error: Option<String>) {
        let mut pending = self.pending();
        if let Some(summary) = &mut *pending {
            *summary = Summary { failures: summary.failures + 1, partition, error };
            return;
        }
        *pending = Some(Summary::default());
        drop(pending);
        log!(WARN, pool = self.pool.clone(), partition = partition, error = error; "{}", self.message);
        let log = Arc::downgrade(self);
        let host = Arc::clone(&self.host);
        self.host.runtime().spawn(async move {
            loop {
                host.sleep(SUMMARY_INTERVAL).await;
                if !log.upgrade().is_some_and(|log| log.flush()) {
                    return;
                }
            }
        });
    }

    /// Returns whether there was a summary to log.
    fn flush(&self) -> bool {
        let mut pending = self.pending();
        let Some(Summary { failures: failures @ 1.., partition, error }) = pending.take() else {
            return false;
        };
        *pending = Some(Summary::default());
        drop(pending);
        let FailureLog { pool, message, .. } = self;
        log!(
            WARN, pool = pool.clone(), partition = partition, error = error;
            "{message} (the latest of {failures} since the last report)"
        );
        true
    }

    fn pending(&self) -> MutexGuard<'_, Option<Summary>> {
        self.pending.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for FailureLog {
    fn drop(&mut self) {
        self.flush();
    }
}
