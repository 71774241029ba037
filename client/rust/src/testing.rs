//! An in-memory cell for application tests. Requires the `testing` feature.
//!
//! The cell runs the real server logic without a disk or network, and its clients are ordinary [`Client`]s.
//! Wait queues, semaphores, fences, limits, leases, watches and elections behave as in production, and tests
//! can inject faults.
//!
//! Everything runs on the test's tokio runtime, so paused time works: `sleep` passes time with keep-alives,
//! while `advance` jumps as if the process had been suspended. Without a runtime, the cell runs in real time,
//! for [blocking](crate::blocking) clients.
//!
//! This test checks that an import starts, and that it stops writing when its lock is lost:
//!
//! ```
//! # use std::time::Duration;
//! # use lockstep_client::{Client, Error, ErrorKind, FencingToken, testing};
//! # use tokio::sync::mpsc;
//! async fn import(client: Client, database: mpsc::UnboundedSender<FencingToken>) -> Result<(), Error> {
//!     let lock = client.lock("/ls/shop/import");
//!     lock.run(async move |handle| {
//!         for _ in 0..10 {
//!             database.send(handle.fence()?).unwrap();
//!             tokio::time::sleep(Duration::from_secs(1)).await;
//!         }
//!         Ok(())
//!     })
//!     .await
//! }
//!
//! # #[tokio::main(flavor = "current_thread", start_paused = true)]
//! # async fn main() {
//! let cell = testing::Cell::new();
//! let (database, mut writes) = mpsc::unbounded_channel();
//! let work = tokio::spawn(import(cell.client(), database));
//! assert!(writes.recv().await.is_some(), "the import wrote nothing");
//! cell.revoke("/ls/shop/import");
//! assert_eq!(work.await.unwrap().unwrap_err().kind(), ErrorKind::Lost);
//! assert!(writes.is_empty(), "the import kept writing without its lock");
//! # }
//! ```

mod network;

use std::sync::Arc;
use std::time::Duration;

use lockstep_client_core::testing::replica;
use lockstep_wire::{Name, SessionId};
use tokio::runtime::Handle;

use self::network::Network;
use crate::api::client::{Client, Discovery};
use crate::api::config::Config;
use crate::listener::Listener;
use crate::runtime::host::{self, Host};

/// Time that [`Cell::wait_until_held`] allows for a grant to reach the holder.
const GRANT_DELIVERY_DELAY: Duration = Duration::from_millis(10);

/// An in-memory cell. Clones refer to the same cell.
#[derive(Clone, Debug)]
pub struct Cell(Arc<Network>);

impl Default for Cell {
    fn default() -> Cell {
        Cell::new()
    }
}

impl Cell {
    /// The address of the only member.
    #[doc(hidden)]
    pub const ENDPOINT: &str = replica::ENDPOINT;

    /// Creates an empty cell.
    ///
    /// # Panics
    /// Panics if there is no current runtime and the background thread cannot start.
    pub fn new() -> Cell {
        let fallback = |_| host::system().expect("failed to start the client thread").runtime().clone();
        Cell(Network::start(Handle::try_current().unwrap_or_else(fallback)))
    }

    /// Creates an independent client with the default TTL of 10 s. Use `.into()` for a blocking client.
    pub fn client(&self) -> Client {
        self.client_with_ttl(Config::from(replica::ENDPOINT).ttl)
    }

    /// Creates an independent client with a TTL of 1 s to 60 s.
    pub fn client_with_ttl(&self, ttl: Duration) -> Client {
        self.start_client(Config { ttl, ..Config::from(replica::ENDPOINT) })
    }

    /// Creates an independent client that reports to `listener`.
    pub fn client_with_listener(&self, listener: Arc<dyn Listener>) -> Client {
        self.start_client(Config { listener: Some(listener), ..Config::from(replica::ENDPOINT) })
    }

    fn start_client(&self, config: Config) -> Client {
        let seed = self.0.next_client();
        let config = Config { client_id: format!("client-{seed}"), ..config };
        let host = self.0.host_of(&config.client_id);
        let discovery = Discovery {
            cluster: replica::CLUSTER,
            cells: 1,
            endpoints: config.endpoints.clone(),
            first: 0,
            spare: None,
        };
        let client = Client::new(host, config);
        client.start(discovery, seed);
        client
    }

    /// Returns a machine called `name`, for a custom driver of the [core](lockstep_client_core). Its
    /// connections lead to this cell.
    #[doc(hidden)]
    pub fn host(&self, name: &str) -> Arc<dyn Host> {
        self.0.host_of(name)
    }

    /// Partitions a [host](Cell::host) from the cell.
    #[doc(hidden)]
    pub fn partition_host(&self, name: &str) {
        self.0.with(|replica| replica.partition(name));
    }

    /// Ends all holds of a lock, like `lockstep revoke --force`. As in production, a lock-delay applies, and
    /// holders are notified asynchronously: await [`LockHandle::lost`](crate::LockHandle::lost) or the work.
    ///
    /// # Panics
    /// Panics if the lock is not held. After spawning work, await [`Cell::wait_until_held`] first.
    #[track_caller]
    pub fn revoke(&self, name: &str) {
        assert!(self.is_held(name), "cannot revoke {name}: it is not held; await `wait_until_held` first");
        self.0.with(|replica| replica.revoke(name));
    }

    /// Asks all holders of a lock to release it, like `lockstep revoke` without `--force`.
    ///
    /// # Panics
    /// See [`Cell::revoke`].
    #[track_caller]
    pub fn request_release(&self, name: &str) {
        assert!(self.is_held(name), "cannot revoke {name}: it is not held; await `wait_until_held` first");
        self.0.with(|replica| replica.request_release(name));
    }

    /// Makes another client hold the lock until the result is dropped. Current holders lose the lock, and
    /// waiters queue again.
    ///
    /// # Panics
    /// Panics if the name is invalid.
    pub fn occupy(&self, name: &str) -> Occupied {
        if let Err(error) = Name::parse(name) {
            panic!("cannot occupy {name:?}: {error}");
        }
        Occupied { cell: self.clone(), session: self.0.with(|replica| replica.occupy(name)) }
    }

    /// Partitions `client` from the cell. It loses its locks one TTL after its last keep-alive.
    pub fn partition(&self, client: &Client) {
        self.0.with(|replica| replica.partition(client.id()));
    }

    /// Heals the partition. The client reconnects on its next attempt and keeps any locks that have not
    /// expired.
    pub fn reconnect(&self, client: &Client) {
        self.0.with(|replica| replica.heal(client.id()));
    }

    /// Returns whether the lock is held. A dropped guard releases asynchronously: see
    /// [`Cell::wait_until_free`].
    pub fn is_held(&self, name: &str) -> bool {
        self.0.with(|replica| replica.is_held(name))
    }

    /// Waits until the lock is held, plus 10 ms for the holder's work to start. This never returns if
    /// nothing acquires the lock, so use a timeout.
    pub async fn wait_until_held(&self, name: &str) {
        self.wait_until(|| self.is_held(name)).await;
        self.0.sleep(GRANT_DELIVERY_DELAY).await;
    }

    /// Waits until the lock is free.
    pub async fn wait_until_free(&self, name: &str) {
        self.wait_until(|| !self.is_held(name)).await;
    }

    /// Reads the cell's state. Unlike a request, this lets no other task run.
    #[cfg(test)]
    pub(crate) fn inspect<T>(&self, read: impl FnOnce(&replica::Replica) -> T) -> T {
        self.0.with(|replica| read(replica))
    }

    async fn wait_until(&self, predicate: impl Fn() -> bool) {
        loop {
            let changed = self.0.changed();
            if predicate() {
                return;
            }
            changed.await;
        }
    }
}

/// A lock held through [`Cell::occupy`].
#[derive(Debug)]
#[must_use = "the lock is released when this is dropped"]
pub struct Occupied {
    cell: Cell,
    session: SessionId,
}

impl Drop for Occupied {
    fn drop(&mut self) {
        self.cell.0.with(|replica| replica.vacate(self.session));
    }
}
