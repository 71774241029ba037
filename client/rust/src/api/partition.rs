//! Partitions: running work for each slot that a worker owns, and following the owners.

mod guard;
mod membership;
mod observer;
mod options;
mod restart;
mod work;
mod worker;

use std::fmt::Display;
use std::future::pending;
use std::pin::pin;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use lockstep_client_core::partition::{ID_BYTES_MAX, PARTITIONS_MAX, Pool, index_of};
use lockstep_wire::limit::VALUE_BYTES_MAX;

pub use self::guard::{Partition, PartitionGuard};
pub use self::observer::PartitionObserver;
pub use self::options::Partitions;
pub(crate) use self::restart::{FailureLogs, Restarts};
pub use self::worker::Worker;
use crate::api::client::Client;
use crate::api::election::with_cleanup;
use crate::api::name::parse_name;
use crate::error::Error;

impl Client {
    /// Returns a builder for joining the pool `name`, whose workers divide `count` partitions evenly.
    /// `count` is 1 to 1,000. The pool uses the locks `name/members` and `name/partitions`.
    ///
    /// ```no_run
    /// # use lockstep_client::{Client, Error, FencingToken};
    /// # async fn process(_: u32, _: FencingToken) -> Result<(), Error> { Ok(()) }
    /// # async fn serve(client: Client) -> Result<(), Error> {
    /// client.partitions("/ls/shop/orders", 256).run(async |partition| {
    ///     while !partition.is_stop_requested() {
    ///         process(partition.index(), partition.fence()?).await?;
    ///     }
    ///     Ok(())
    /// }).await
    /// # }
    /// ```
    ///
    /// A worker with another count waits until all earlier workers have left. Keys then change their
    /// partitions, so **if the count can change, the resource must keep the fence with each key's data**.
    #[doc(alias = "shards")]
    pub fn partitions(&self, name: impl Into<String>, count: u32) -> Partitions {
        Partitions { client: self.clone(), name: name.into(), count, address: Vec::new(), id: None }
    }
}

/// Returns the partition of `key`: `crc32(key) % count`, as in every Lockstep library.
///
/// # Errors
/// Fails unless `count` is 1 to 1,000.
pub fn partition_of(key: impl AsRef<[u8]>, count: u32) -> Result<u32, Error> {
    validate_count(count, "mapping a key to its partition")?;
    Ok(index_of(key.as_ref(), count))
}

fn validate_count(count: u32, operation: &str) -> Result<(), Error> {
    if (1..=PARTITIONS_MAX).contains(&count) {
        return Ok(());
    }
    Err(Error::Invalid {
        operation: operation.to_owned(),
        detail: format!("the partition count must be between 1 and {PARTITIONS_MAX}, got {count}"),
    })
}

impl Partitions {
    /// Runs `work` for each partition that this worker owns, concurrently on the calling task. To use several
    /// threads, see [`Partitions::join`].
    ///
    /// - When a partition must move, its work is [asked to stop](crate::LockHandle::stop_requested). It has
    ///   2 s to save a checkpoint and return before it is cancelled, and only then does the next owner start.
    /// - When a partition is lost, its work is cancelled at its current `await`.
    /// - Work that fails or returns is logged and restarted after 50 ms, doubling up to 5 s.
    ///
    /// Dropping the future cancels all work and leaves the pool. In a spawned task, the closure must own its
    /// captures (`async move`).
    ///
    /// # Errors
    /// Returns errors from [`Partitions::join`] and [`Worker::next`], and never those of `work`.
    pub async fn run<E: From<Error> + Display>(
        self,
        work: impl AsyncFn(Partition) -> Result<(), E>,
    ) -> Result<(), E> {
        self.run_until(pending::<()>(), work).await
    }

    /// Like [`Partitions::run`], but hands all partitions over and returns once `shutdown` resolves.
    ///
    /// # Errors
    /// See [`Partitions::run`].
    pub async fn run_until<E: From<Error> + Display>(
        self,
        shutdown: impl Future,
        work: impl AsyncFn(Partition) -> Result<(), E>,
    ) -> Result<(), E> {
        let logs = FailureLogs::new(&self);
        let worker = self.join()?;
        let mut shutdown = pin!(shutdown.map(drop).fuse());
        let mut running = FuturesUnordered::new();
        loop {
            tokio::select! {
                biased;
                () = &mut shutdown => worker.leave(),
                next = worker.next() => match next? {
                    Some(guard) => running.push(run_partition(guard, &work, &logs)),
                    None => return Ok(()),
                },
                Some(()) = running.next() => {}
            }
        }
    }

    /// Joins the pool in the background, and returns the source of this worker's partitions. The caller runs,
    /// stops and restarts the work.
    ///
    /// ```no_run
    /// # use lockstep_client::{Client, Error, FencingToken};
    /// # async fn process(_: u32, _: FencingToken) {}
    /// # async fn serve(client: Client) -> Result<(), Error> {
    /// let worker = client.partitions("/ls/shop/orders", 256).join()?;
    /// while let Some(partition) = worker.next().await? {
    ///     tokio::spawn(async move {
    ///         while !partition.is_stop_requested() && let Ok(fence) = partition.fence() {
    ///             process(partition.index(), fence).await;
    ///         }
    ///     });
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Fails before any request if the name, count, address or id is invalid.
    pub fn join(self) -> Result<Worker, Error> {
        let operation = format!("joining {}", self.name);
        let name = parse_name(&self.name)?;
        parse_name(Pool::new(&self.name).partitions_lock())?;
        validate_count(self.count, &operation)?;
        if self.address.len() > VALUE_BYTES_MAX {
            let detail =
                format!("the address must be at most {VALUE_BYTES_MAX} bytes, got {}", self.address.len());
            return Err(Error::Invalid { operation, detail });
        }
        if let Some(id) = &self.id
            && (id.len() > ID_BYTES_MAX || !id.bytes().all(|byte| byte.is_ascii_graphic()))
        {
            let detail =
                format!("the id must be at most {ID_BYTES_MAX} printable ASCII characters, without spaces");
            return Err(Error::Invalid { operation, detail });
        }
        if self.client.driver_of(name).is_some_and(|driver| driver.is_forked()) {
            return Err(Error::Forked { operation });
        }
        Ok(Worker::start(self))
    }
}

async fn run_partition<E: Display>(
    guard: PartitionGuard,
    work: &impl AsyncFn(Partition) -> Result<(), E>,
    logs: &FailureLogs,
) {
    let attempts = async {
        let mut restarts = Restarts::new(&guard, logs);
        while restarts.wait().await {
            let result = work(guard.partition()).await;
            restarts.on_returned(result);
        }
    };
    with_cleanup(&guard, attempts, || logs.cancelled.record(guard.index, None)).await;
}
