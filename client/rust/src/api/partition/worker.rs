//! The application's side of a worker, and the task that keeps it in its pool.

use std::sync::Arc;
use std::time::Duration;

use lockstep_client_core::Outcome;
use lockstep_client_core::partition::Backoff;
use tokio::sync::mpsc::error::SendError;
use tokio::sync::{Mutex, mpsc};

use super::guard::PartitionGuard;
use super::membership::{Membership, is_permanent};
use super::options::Partitions;
use super::work::WorkSet;
use crate::api::shutdown::{Shutdown, unless};
use crate::driver::exit;
use crate::driver::operation::ReplySender;
use crate::error::Error;
use crate::runtime::host::Host;

/// A member of a pool. See [`Partitions::join`].
///
/// It joins again after an outage. Dropping it [leaves](Worker::leave).
#[derive(Debug)]
#[must_use = "the worker leaves its pool when it is dropped"]
pub struct Worker {
    name: String,
    host: Arc<dyn Host>,
    grants: Mutex<mpsc::UnboundedReceiver<Result<PartitionGuard, Error>>>,
    leave: Shutdown,
    /// Lets the process wait at its exit until the worker has left.
    exit_waiters: mpsc::UnboundedSender<ReplySender<Outcome>>,
}

impl Worker {
    pub(super) fn start(options: Partitions) -> Worker {
        let (grants, receiver) = mpsc::unbounded_channel();
        let (exit_waiters, mut waiters) = mpsc::unbounded_channel();
        let leave = Shutdown::new();
        let worker = Worker {
            name: options.name.clone(),
            host: Arc::clone(options.client.host()),
            grants: Mutex::new(receiver),
            leave: leave.clone(),
            exit_waiters,
        };
        worker.host.runtime().spawn(async move {
            let mut work = WorkSet::new(&options, grants);
            let result = stay_joined(&options, &leave, &mut work).await;
            work.finish(result).await;
            waiters.close();
            if let Some(waiter) = waiters.recv().await {
                let _ = waiter.send(Ok(Outcome::Done));
            }
        });
        worker
    }

    /// Waits for the next partition. Returns `None` once the worker has left and all its guards are dropped.
    /// A partition that is granted again is returned only when its previous guard is dropped. Cancel-safe.
    ///
    /// Keep calling this: the worker owns a partition whether or not the caller has received it.
    ///
    /// # Errors
    /// After a permanent error, such as a denial or a closed client, the worker leaves and then returns that
    /// error. Outages are retried.
    pub async fn next(&self) -> Result<Option<PartitionGuard>, Error> {
        self.grants.lock().await.recv().await.transpose()
    }

    /// Asks all work to stop. Each partition is handed over when its guard is dropped.
    pub fn leave(&self) {
        self.leave.trigger();
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        if self.host.runs_on_other_thread()
            && let Some(waiter) = exit::track_release(format!("leaving {}", self.name))
            && let Err(SendError(waiter)) = self.exit_waiters.send(waiter)
        {
            // The worker has already left.
            let _ = waiter.send(Ok(Outcome::Done));
        }
        self.leave();
    }
}

async fn stay_joined(options: &Partitions, leave: &Shutdown, work: &mut WorkSet) -> Result<(), Error> {
    let client = &options.client;
    let mut backoff = Backoff::default();
    while let Some(joined) = Membership::join(options, leave, work).await.transpose() {
        let started = client.host().now();
        let delay_ms_min = match joined {
            Ok(membership) => membership.run().await?,
            Err(error) if is_permanent(&error) => return Err(error),
            Err(error) => {
                client.on_acquire_retried(&options.name, &error);
                0
            }
        };
        let delay_ms = backoff.next_ms(client.host().now().ms_since(started)).max(delay_ms_min);
        let delay = client.host().sleep(Duration::from_millis(delay_ms));
        unless(leave.triggered(), unless(client.closed().triggered(), delay)).await;
    }
    Ok(())
}
