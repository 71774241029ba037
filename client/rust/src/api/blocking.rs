//! A blocking wrapper around the async client.
//!
//! Blocking work cannot be cancelled, so it must check the fence before each step and stop on error. Calls
//! block only the calling thread, and panic if made from a tokio task.
//!
//! ```no_run
//! use lockstep_client::{Error, blocking};
//!
//! fn import(file: &str, fence: u64) { /* pass the fence with every write */ }
//!
//! fn main() -> Result<(), Error> {
//!     let client = blocking::Client::connect("db1:7400,db2:7400,db3:7400")?;
//!     let result = client.lock("/ls/shop/import").run(|handle| {
//!         for file in ["a.csv", "b.csv"] {
//!             import(file, handle.fence()?.into());
//!         }
//!         Ok(())
//!     });
//!     client.close();
//!     result
//! }
//! ```

mod lease;
mod partition;

use std::fmt::Display;
use std::ops::Deref;
use std::time::Duration;

use tokio::runtime::Handle;

pub use self::lease::{Lease, LeaseBuilder};
pub use self::partition::{PartitionObserver, Partitions};
use crate::api::shutdown::unless;
use crate::runtime::host;
use crate::{
    Batch, Config, Error, FencingToken, HoldInfo, LockHandle, LockInfo, SessionName, Shutdown, TokenInfo,
};

/// A blocking client. Clones share the same connections and sessions.
#[derive(Clone, Debug)]
pub struct Client(crate::Client);

impl From<crate::Client> for Client {
    /// Wraps an async client, such as one from an in-memory test cell.
    fn from(client: crate::Client) -> Client {
        Client(client)
    }
}

impl Client {
    /// Connects to a cluster, given a [`Config`] or endpoints such as `"db1:7400,db2:7400"`.
    ///
    /// # Errors
    /// Fails if the configuration is invalid or no member responds within the call timeout.
    pub fn connect(config: impl Into<Config>) -> Result<Client, Error> {
        host::system()?.runtime().block_on(crate::Client::connect(config)).map(Client)
    }

    /// Creates a client that connects on first use. See [`crate::Client::connect_lazy`].
    ///
    /// # Errors
    /// Fails if the configuration is invalid.
    pub fn connect_lazy(config: impl Into<Config>) -> Result<Client, Error> {
        crate::Client::connect_lazy(config).map(Client)
    }

    /// Connects to the endpoints in `LOCKSTEP_ENDPOINTS`.
    ///
    /// # Errors
    /// Fails if the variable is unset or invalid, or no member responds.
    pub fn from_env() -> Result<Client, Error> {
        Client::connect(Config::from_env()?)
    }

    /// Returns this client's [`Config::client_id`].
    pub fn id(&self) -> &str {
        self.0.id()
    }

    /// Returns a builder for acquiring a lock such as `/ls/shop/worker`.
    pub fn lock(&self, name: impl Into<String>) -> Lock {
        self.locks([name])
    }

    /// Returns a builder for acquiring several locks, all or none.
    pub fn locks<N: Into<String>>(&self, names: impl IntoIterator<Item = N>) -> Lock {
        Lock(self.0.locks(names))
    }

    /// Returns a lock's holders and waiters.
    ///
    /// # Errors
    /// Fails if the name is invalid or the cell is unavailable.
    pub fn get(&self, name: &str) -> Result<LockInfo, Error> {
        self.runtime().block_on(self.0.get(name))
    }

    /// Checks whether `session` holds the lock with `token`. The session is optional for exclusive locks.
    ///
    /// # Errors
    /// See [`crate::Client::check`].
    pub fn check(
        &self,
        name: &str,
        token: FencingToken,
        session: Option<SessionName>,
    ) -> Result<TokenInfo, Error> {
        self.runtime().block_on(self.0.check(name, token, session))
    }

    /// Observes the holder of an exclusive lock, such as an elected leader.
    pub fn observe(&self, name: &str) -> Observer {
        Observer(self.0.observe(name), self.runtime())
    }

    /// Watches a lock's holders: the initial state, then every change.
    pub fn watch(&self, name: &str) -> Watch {
        Watch(self.0.watch(name), self.runtime())
    }

    /// Watches the lock at `path` and all locks below it.
    pub fn watch_prefix(&self, path: &str) -> Watch {
        Watch(self.0.watch_prefix(path), self.runtime())
    }

    /// Stops the work of this client and its clones, and releases their locks. See [`crate::Client::close`].
    pub fn close(self) {
        self.runtime().block_on(self.0.close());
    }

    fn runtime(&self) -> Handle {
        self.0.host().runtime().clone()
    }
}

/// The blocking version of [`crate::Lock`].
#[derive(Clone, Debug)]
#[must_use = "a `Lock` does nothing until you call `run`, `lead` or `acquire`"]
pub struct Lock(crate::Lock);

impl Lock {
    /// Limits the time to wait for the lock. Zero tries once.
    pub fn wait(self, timeout: Duration) -> Lock {
        Lock(self.0.wait(timeout))
    }

    /// Acquires the lock in shared mode.
    pub fn shared(self) -> Lock {
        Lock(self.0.shared())
    }

    /// Uses the lock as a semaphore with up to `permits` holders.
    pub fn permits(self, permits: u32) -> Lock {
        Lock(self.0.permits(permits))
    }

    /// Sets the value that other clients see on the hold.
    pub fn value(self, value: impl Into<Vec<u8>>) -> Lock {
        Lock(self.0.value(value))
    }

    /// Keeps the lock unavailable after a loss. See [`crate::Lock::lock_delay`].
    pub fn lock_delay(self, delay: Duration) -> Lock {
        Lock(self.0.lock_delay(delay))
    }

    /// Limits how long the lock is held. See [`crate::Lock::max_hold`].
    pub fn max_hold(self, limit: Duration) -> Lock {
        Lock(self.0.max_hold(limit))
    }

    /// Keeps the lock unavailable after an early release. See [`crate::Lock::min_hold`].
    pub fn min_hold(self, period: Duration) -> Lock {
        Lock(self.0.min_hold(period))
    }

    /// Shares an existing hold of the same owner. See [`crate::Lock::reentrant`].
    pub fn reentrant(self, owner: impl Into<String>) -> Lock {
        Lock(self.0.reentrant(owner))
    }

    /// Acquires the lock, runs `work`, and releases the lock. Losing the lock does not interrupt `work`, but
    /// makes [`LockHandle::fence`] fail. If the cluster still has that lock, the client keeps it until `work`
    /// returns.
    ///
    /// # Errors
    /// See [`crate::Lock::run`]. Also fails if `work` succeeds after the lock was lost.
    pub fn run<T, E: From<Error>>(self, work: impl FnOnce(LockHandle) -> Result<T, E>) -> Result<T, E> {
        let LockGuard(mut guard) = self.acquire()?;
        guard.start_block()?;
        let result = work(guard.handle());
        self.block_on(self.0.finish_run(guard, Some(result)))
    }

    /// Runs `work` each time this client acquires the lock. `work` must return when it is
    /// [asked to stop](LockHandle::is_stop_requested); the client then releases the lock and waits for it
    /// again. Returns once `work` finishes by itself with the lock still held.
    ///
    /// # Errors
    /// See [`crate::Lock::lead`].
    pub fn lead<T, E: From<Error> + Display>(
        self,
        work: impl FnMut(LockHandle) -> Result<T, E>,
    ) -> Result<T, E> {
        Ok(self.lead_until(&Shutdown::new(), work)?.expect("the signal is never triggered"))
    }

    /// Like [`Lock::lead`], but starts no new term once `shutdown` is triggered. A standby returns `None`,
    /// and a leader's work is asked to stop.
    ///
    /// # Errors
    /// See [`crate::Lock::lead`].
    pub fn lead_until<T, E: From<Error> + Display>(
        self,
        shutdown: &Shutdown,
        mut work: impl FnMut(LockHandle) -> Result<T, E>,
    ) -> Result<Option<T>, E> {
        let mut campaign = self.0.clone().campaign();
        campaign.shutdown = shutdown.clone();
        while let Some(mut leadership) =
            self.block_on(unless(shutdown.triggered(), campaign.next())).transpose()?
        {
            leadership.guard.start_term()?;
            let result = work(leadership.guard.handle());
            let result = self.block_on(leadership.finish(Some(result)));
            if let Some(output) = result.inspect_err(|error| campaign.log_end(error))? {
                return Ok(Some(output));
            }
        }
        self.block_on(self.0.confirm_withdrawal());
        Ok(None)
    }

    /// Acquires the lock and returns a guard that releases it on drop.
    ///
    /// # Errors
    /// See [`crate::Lock::acquire`].
    pub fn acquire(&self) -> Result<LockGuard, Error> {
        self.block_on(self.0.acquire()).map(LockGuard)
    }

    /// Acquires the lock without queueing, or returns `None` if it is taken.
    ///
    /// # Errors
    /// See [`crate::Lock::try_acquire`].
    pub fn try_acquire(&self) -> Result<Option<LockGuard>, Error> {
        Ok(self.block_on(self.0.try_acquire())?.map(LockGuard))
    }

    /// Returns whether this client holds the lock, without blocking. See [`crate::Lock::is_leader`].
    pub fn is_leader(&self) -> bool {
        self.0.is_leader()
    }

    fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        self.0.client.host().runtime().block_on(future)
    }
}

/// Holds one or more locks until dropped.
#[derive(Debug)]
#[must_use = "the lock is released when the guard is dropped"]
pub struct LockGuard(crate::LockGuard);

impl LockGuard {
    /// Returns a handle for use in other threads. The guard still controls the release.
    pub fn handle(&self) -> LockHandle {
        self.0.handle()
    }

    /// Releases the locks and waits for confirmation.
    ///
    /// # Errors
    /// Fails if a lock was already lost or its cell is unavailable.
    pub fn release(self) -> Result<(), Error> {
        self.runtime().clone().block_on(self.0.release())
    }
}

impl Deref for LockGuard {
    type Target = LockHandle;

    fn deref(&self) -> &LockHandle {
        &self.0
    }
}

/// The blocking version of [`crate::Observer`].
#[derive(Debug)]
pub struct Observer(crate::Observer, Handle);

impl Observer {
    /// Returns the current holder on the first call, then waits for each change. `None` means that the lock
    /// is free.
    ///
    /// # Errors
    /// Fails only on permanent errors, such as an invalid name.
    #[expect(clippy::should_implement_trait, reason = "`None` means a free lock, not the end of iteration")]
    pub fn next(&mut self) -> Result<Option<HoldInfo>, Error> {
        self.1.block_on(self.0.next())
    }

    /// See [`crate::Observer::is_after_gap`].
    pub fn is_after_gap(&self) -> bool {
        self.0.is_after_gap()
    }
}

/// The blocking version of [`crate::Watch`].
#[derive(Debug)]
pub struct Watch(crate::Watch, Handle);

impl Watch {
    /// Returns the initial state on the first call, then waits for each batch of changes.
    ///
    /// # Errors
    /// Fails only on permanent errors, such as an invalid name.
    #[expect(clippy::should_implement_trait, reason = "a watch has no end")]
    pub fn next(&mut self) -> Result<Batch, Error> {
        self.1.block_on(self.0.next())
    }
}
