//! Partitions for blocking work, with one thread each.

use std::fmt::Display;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use tokio::runtime::Handle;

use super::Client;
use crate::api::backoff::BACKOFF_MIN;
use crate::api::partition::{FailureLogs, Restarts};
use crate::api::shutdown::unless;
use crate::{Assignment, Error, Partition, Shutdown, Worker};

/// How long a worker tries to start a partition's thread, before it leaves its share to the other workers.
const SPAWN_TIMEOUT: Duration = Duration::from_secs(5);

impl Client {
    /// Returns a builder for joining a pool of workers. See [`crate::Client::partitions`].
    pub fn partitions(&self, name: impl Into<String>, count: u32) -> Partitions {
        Partitions(self.0.partitions(name, count))
    }

    /// Follows the owners of a pool's partitions, without joining it.
    pub fn observe_partitions(&self, name: &str) -> PartitionObserver {
        PartitionObserver(self.0.observe_partitions(name), self.runtime())
    }
}

/// The blocking version of [`crate::Partitions`].
#[derive(Clone, Debug)]
#[must_use = "`Partitions` does nothing until you call `run`"]
pub struct Partitions(crate::Partitions);

impl Partitions {
    /// Sets the value that observers see on this worker's partitions. At most 1 KiB.
    pub fn address(self, address: impl Into<Vec<u8>>) -> Partitions {
        Partitions(self.0.address(address))
    }

    /// Sets an id that this worker keeps across restarts. See [`crate::Partitions::id`].
    pub fn id(self, id: impl Into<String>) -> Partitions {
        Partitions(self.0.id(id))
    }

    /// Runs `work` on a new thread for each partition that this worker owns. `work` must return when it is
    /// [asked to stop](crate::LockHandle::is_stop_requested), and the partition is not handed over until it
    /// does. Work that ends earlier is restarted.
    ///
    /// # Errors
    /// See [`crate::Partitions::run`].
    ///
    /// # Panics
    /// If `work` panics or a thread cannot start, this leaves the pool and then panics.
    pub fn run<E: From<Error> + Display>(
        self,
        work: impl Fn(Partition) -> Result<(), E> + Sync,
    ) -> Result<(), E> {
        self.run_until(&Shutdown::new(), work)
    }

    /// Like [`Partitions::run`], but hands all partitions over and returns once `shutdown` is triggered.
    ///
    /// # Errors
    /// See [`crate::Partitions::run`].
    pub fn run_until<E: From<Error> + Display>(
        self,
        shutdown: &Shutdown,
        work: impl Fn(Partition) -> Result<(), E> + Sync,
    ) -> Result<(), E> {
        let runtime = &self.0.client.host().runtime().clone();
        let logs = &FailureLogs::new(&self.0);
        let worker = &self.0.join()?;
        let work = &work;
        let next = async || {
            if let Some(next) = unless(shutdown.triggered(), worker.next()).await {
                return next;
            }
            worker.leave();
            worker.next().await
        };
        thread::scope(|scope| {
            let _leave = LeaveOnPanic(worker);
            while let Some(guard) = runtime.block_on(next())? {
                let guard = Arc::new(guard);
                let serve = move || {
                    let _leave = LeaveOnPanic(worker);
                    let mut restarts = Restarts::new(&guard, logs);
                    while runtime.block_on(restarts.wait()) {
                        restarts.on_returned(work(guard.partition()));
                    }
                };
                spawn_with_retries(scope, thread::Builder::new, serve).inspect_err(|_| worker.leave())?;
            }
            Ok(())
        })
    }
}

/// Outlasts a brief shortage of threads.
fn spawn_with_retries<'scope>(
    scope: &'scope thread::Scope<'scope, '_>,
    mut builder: impl FnMut() -> thread::Builder,
    run: impl FnOnce() + Clone + Send + 'scope,
) -> Result<(), Error> {
    let started = Instant::now();
    while let Err(error) = builder().spawn_scoped(scope, run.clone()) {
        if started.elapsed() >= SPAWN_TIMEOUT {
            return Err(Error::Stopped { operation: format!("starting a thread for a partition ({error})") });
        }
        thread::sleep(BACKOFF_MIN);
    }
    Ok(())
}

/// Stops the other threads, because their scope reports a panic only when they have all ended.
struct LeaveOnPanic<'a>(&'a Worker);

impl Drop for LeaveOnPanic<'_> {
    fn drop(&mut self) {
        if thread::panicking() {
            self.0.leave();
        }
    }
}

/// The blocking version of [`crate::PartitionObserver`].
#[derive(Debug)]
pub struct PartitionObserver(crate::PartitionObserver, Handle);

impl PartitionObserver {
    /// Returns the current assignment on the first call, then waits for a newer one.
    ///
    /// # Errors
    /// Fails only on permanent errors, such as an invalid name.
    #[expect(clippy::should_implement_trait, reason = "a watch has no end")]
    pub fn next(&mut self) -> Result<Assignment, Error> {
        self.1.block_on(self.0.next())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thread_starts_after_a_brief_shortage() {
        // No address space has room for the first two stacks.
        let mut sizes = [1 << 60, 1 << 60, 1 << 20].into_iter();
        let builder = || thread::Builder::new().stack_size(sizes.next().unwrap());
        let (ran, runs) = std::sync::mpsc::channel();
        thread::scope(|scope| spawn_with_retries(scope, builder, move || ran.send(()).unwrap())).unwrap();
        assert_eq!(runs.iter().count(), 1);
    }
}
