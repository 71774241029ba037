//! A cell in memory, for tests of applications. Needs the feature `testing`.
//!
//! The cell is the server's own code, and its clients are ordinary [`Client`]s. Only the disk and the network are missing. So
//! lines, semaphores, fences, limits, watches and elections behave as in production, and a test can make things go wrong.
//!
//! Everything runs on the test's tokio runtime, so paused time works: `sleep` lets time pass with heartbeats, while `advance` jumps
//! as if the process had been suspended. Without a runtime the cell runs in real time, for [blocking](crate::blocking) clients.
//!
//! ```
//! # use lockstep_client::{Error, ErrorKind, testing};
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() {
//! let cell = testing::Cell::new();
//! let import = cell.client().lock("/ls/shop/import");
//! let work = tokio::spawn(import.run(async |_held| std::future::pending::<Result<(), Error>>().await));
//! cell.until_held("/ls/shop/import").await;
//! cell.take_away("/ls/shop/import");
//! assert_eq!(work.await.unwrap().unwrap_err().kind(), ErrorKind::Lost);
//! # }
//! ```

mod network;
mod replica;

use std::sync::Arc;
use std::time::Duration;

use lockstep_wire::{Name, SessionId};
use tokio::runtime::Handle;

use self::network::Network;
use crate::client::{Client, Config, Contact};
use crate::host;

/// How long [`Cell::until_held`] gives the holder to hear of its grant.
const HEARING: Duration = Duration::from_millis(10);

/// A cell in memory. Clones are the same cell.
#[derive(Clone, Debug)]
pub struct Cell(Arc<Network>);

impl Default for Cell {
    fn default() -> Cell {
        Cell::new()
    }
}

impl Cell {
    /// A cell in which nobody holds anything.
    ///
    /// # Panics
    /// Outside of a runtime, when no thread can be started.
    pub fn new() -> Cell {
        let own = |_| host::system().expect("a thread can be started").runtime().clone();
        Cell(Network::start(Handle::try_current().unwrap_or_else(own)))
    }

    /// Another client, as if in a process of its own, with the default TTL of 10 s. `.into()` makes a blocking client of it.
    pub fn client(&self) -> Client {
        self.client_with_ttl(Config::from(replica::ENDPOINT).ttl)
    }

    /// Likewise with another TTL, 1 s to 60 s.
    pub fn client_with_ttl(&self, ttl: Duration) -> Client {
        let seed = self.0.next_client();
        let config = Config { client_id: format!("client-{seed}"), ttl, ..Config::from(replica::ENDPOINT) };
        let host = self.0.host_of(&config.client_id);
        Client::start(host, config, Contact { cluster: replica::CLUSTER, cells: 1, first: 0 }, seed)
    }

    /// Ends all holds of a lock, as `lockstep revoke` does. The next client in line has the lock then. As in production, a holder
    /// hears of its loss a moment later: await [`Held::lost`](crate::Held::lost), or the work.
    ///
    /// # Panics
    /// When nobody holds the lock. Work that was just spawned has not asked yet: await [`Cell::until_held`] first.
    #[track_caller]
    pub fn take_away(&self, name: &str) {
        assert!(
            self.is_held(name),
            "nobody holds {name}, so it cannot be taken away; await `until_held` first"
        );
        self.0.with(|replica| replica.revoke(name));
    }

    /// Lets somebody else have the lock until the result is dropped. Holders lose the lock, and waiters line up again.
    ///
    /// # Panics
    /// When the name is malformed.
    pub fn occupy(&self, name: &str) -> Occupied {
        if let Err(error) = Name::parse(name) {
            panic!("{name:?} cannot be occupied: {error}");
        }
        Occupied { cell: self.clone(), session: self.0.with(|replica| replica.occupy(name)) }
    }

    /// Breaks the network between a client and the cell. The client loses its locks a TTL after its last heartbeat.
    pub fn cut_off(&self, client: &Client) {
        self.0.with(|replica| replica.cut_off(client.id()));
    }

    /// Mends the network. The client connects at its next attempt, and keeps what it has not lost by then.
    pub fn reconnect(&self, client: &Client) {
        self.0.with(|replica| replica.let_in(client.id()));
    }

    /// Whether anybody holds the lock. The release by a dropped guard arrives a moment later: see [`Cell::until_free`].
    pub fn is_held(&self, name: &str) -> bool {
        self.0.with(|replica| replica.is_held(name))
    }

    /// Waits until somebody holds the lock, and 10 ms more, so that the work under the lock has begun.
    pub async fn until_held(&self, name: &str) {
        self.until(|| self.is_held(name)).await;
        self.0.sleep(HEARING).await;
    }

    /// Waits until nobody holds the lock.
    pub async fn until_free(&self, name: &str) {
        self.until(|| !self.is_held(name)).await;
    }

    async fn until(&self, is_so: impl Fn() -> bool) {
        loop {
            let changed = self.0.changed();
            if is_so() {
                return;
            }
            changed.await;
        }
    }
}

/// A lock that somebody else has.
#[derive(Debug)]
#[must_use = "the lock is free when this is dropped"]
pub struct Occupied {
    cell: Cell,
    session: SessionId,
}

impl Drop for Occupied {
    fn drop(&mut self) {
        self.cell.0.with(|replica| replica.vacate(self.session));
    }
}
