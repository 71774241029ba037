//! The client for programs without async code.
//!
//! Blocking work cannot be dropped, so it asks for the fence at each step, and stops when there is none. Each call blocks the calling
//! thread alone, and panics in an async task of tokio. Deliberately absent: rules of its own; all are the async client's.
//!
//! ```no_run
//! use lockstep_client::{Error, blocking};
//!
//! fn import(file: &str, fence: u64) { /* present the fence with every write */ }
//!
//! fn main() -> Result<(), Error> {
//!     let client = blocking::Client::connect("db1:7400,db2:7400,db3:7400")?;
//!     client.lock("/ls/shop/import").run(|held| {
//!         for file in ["a.csv", "b.csv"] {
//!             import(file, held.fence()?.into());
//!         }
//!         Ok(())
//!     })
//! }
//! ```

use std::ops::Deref;
use std::time::Duration;

use tokio::runtime::Handle;

use crate::{Batch, Checked, Config, Error, FencingToken, Held, Holding, LockInfo, host};

/// A client of a cluster, whose calls block. Clones are the same client.
#[derive(Clone, Debug)]
pub struct Client(crate::Client);

impl From<crate::Client> for Client {
    /// The same client for threads that block, such as one of a cell in memory.
    fn from(client: crate::Client) -> Client {
        Client(client)
    }
}

impl Client {
    /// Asks the member that answers first who the others are; `"db1:7400,db2:7400"` is enough, or a [`Config`].
    ///
    /// # Errors
    /// When no member answers within the call timeout.
    pub fn connect(config: impl Into<Config>) -> Result<Client, Error> {
        host::system()?.runtime().block_on(crate::Client::connect(config)).map(Client)
    }

    /// Connects to the cluster that LOCKSTEP_ENDPOINTS names.
    ///
    /// # Errors
    /// When the variable is not set, or no member answers.
    pub fn from_env() -> Result<Client, Error> {
        Client::connect(Config::from_env()?)
    }

    /// Plans to take a lock, such as `/ls/shop/worker`.
    pub fn lock(&self, name: impl Into<String>) -> Lock {
        self.locks([name])
    }

    /// Plans to take several locks: all or none.
    pub fn locks<N: Into<String>>(&self, names: impl IntoIterator<Item = N>) -> Lock {
        Lock(self.0.locks(names))
    }

    /// Who holds a lock, and who waits for it.
    ///
    /// # Errors
    /// When the name is malformed, or its cell does not answer.
    pub fn get(&self, name: &str) -> Result<LockInfo, Error> {
        self.runtime().block_on(self.0.get(name))
    }

    /// Whether a token names a live hold.
    ///
    /// # Errors
    /// As [`Client::get`].
    pub fn check(&self, name: &str, token: FencingToken) -> Result<Checked, Error> {
        self.runtime().block_on(self.0.check(name, token))
    }

    /// Who holds a lock alone, such as a leader: now, and whenever that changes.
    pub fn holder(&self, name: &str) -> Holder {
        Holder(self.0.holder(name), self.runtime())
    }

    /// Tells who holds a lock: first the state, then every change.
    pub fn watch(&self, name: &str) -> Watch {
        Watch(self.0.watch(name), self.runtime())
    }

    /// Likewise for all locks below a path.
    pub fn watch_below(&self, path: &str) -> Watch {
        Watch(self.0.watch_below(path), self.runtime())
    }

    /// Gives back everything that this client and its clones hold: [`crate::Client::close`].
    pub fn close(self) {
        self.runtime().block_on(self.0.close());
    }

    fn runtime(&self) -> Handle {
        self.0.host().runtime().clone()
    }
}

/// A plan to take locks: [`crate::Lock`].
#[derive(Clone, Debug)]
#[must_use = "a plan does nothing until it is run, led or acquired"]
pub struct Lock(crate::Lock);

impl Lock {
    /// Gives up when the lock is not held after so long; zero tries once.
    pub fn within(self, limit: Duration) -> Lock {
        Lock(self.0.within(limit))
    }

    /// Holds the lock together with others who hold it shared.
    pub fn shared(self) -> Lock {
        Lock(self.0.shared())
    }

    /// Holds the lock as one of so many at once: a semaphore.
    pub fn permits(self, permits: u32) -> Lock {
        Lock(self.0.permits(permits))
    }

    /// Shows this to clients that look at the lock.
    pub fn show(self, data: impl Into<Vec<u8>>) -> Lock {
        Lock(self.0.show(data))
    }

    /// Joins the hold that the same owner has: [`crate::Lock::reentrant`].
    pub fn reentrant(self, owner: impl Into<String>) -> Lock {
        Lock(self.0.reentrant(owner))
    }

    /// Takes the lock, does the work, and gives the lock back. The work is not stopped when the lock is lost: [`Held::fence`] says so.
    ///
    /// # Errors
    /// As [`crate::Lock::run`]; work that succeeds after its lock was lost is an error, too.
    pub fn run<T, E: From<Error>>(self, work: impl FnOnce(Held) -> Result<T, E>) -> Result<T, E> {
        let Guard(guard) = self.acquire()?;
        let done = work(guard.held());
        self.block_on(self.0.end_run(guard, Some(done)))
    }

    /// Does the work whenever this client has the lock. The work has to return when [`Held::fence`] fails; then this client stands
    /// by again. Returns when the work ends with the lock still held.
    ///
    /// # Errors
    /// As [`crate::Lock::lead`].
    pub fn lead<T, E: From<Error>>(self, mut work: impl FnMut(Held) -> Result<T, E>) -> Result<T, E> {
        loop {
            let Guard(guard) = self.acquire()?;
            let done = work(guard.held());
            if let Some(outcome) = self.block_on(self.0.end_term(guard, Some(done))) {
                return outcome;
            }
        }
    }

    /// Takes the lock. The lock is given back when the guard is dropped.
    ///
    /// # Errors
    /// As [`crate::Lock::acquire`].
    pub fn acquire(&self) -> Result<Guard, Error> {
        self.block_on(self.0.acquire()).map(Guard)
    }

    fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        self.0.client.host().runtime().block_on(future)
    }
}

/// Locks that are held until this is dropped.
#[derive(Debug)]
#[must_use = "the lock is given back when the guard is dropped"]
pub struct Guard(crate::Guard);

impl Guard {
    /// Gives the locks back, and waits until that is certain.
    ///
    /// # Errors
    /// When a lock was lost before, or its cell does not answer.
    pub fn release(self) -> Result<(), Error> {
        self.runtime().clone().block_on(self.0.release())
    }
}

impl Deref for Guard {
    type Target = Held;

    fn deref(&self) -> &Held {
        &self.0
    }
}

/// Each holder of a lock in turn: [`crate::Holder`].
#[derive(Debug)]
pub struct Holder(crate::Holder, Handle);

impl Holder {
    /// Who holds the lock now, at first; then the next holder, or nobody, whenever that changes.
    ///
    /// # Errors
    /// When no waiting helps, such as for a malformed name.
    #[expect(
        clippy::should_implement_trait,
        reason = "an iterator's `None` would not mean that nobody holds"
    )]
    pub fn next(&mut self) -> Result<Option<Holding>, Error> {
        self.1.block_on(self.0.next())
    }

    /// See [`crate::Holder::is_after_gap`].
    pub fn is_after_gap(&self) -> bool {
        self.0.is_after_gap()
    }
}

/// What becomes of locks: [`crate::Watch`].
#[derive(Debug)]
pub struct Watch(crate::Watch, Handle);

impl Watch {
    /// The next changes: first the state, then whatever happens.
    ///
    /// # Errors
    /// When no waiting helps, such as for a malformed name.
    #[expect(clippy::should_implement_trait, reason = "a watch has no end")]
    pub fn next(&mut self) -> Result<Batch, Error> {
        self.1.block_on(self.0.next())
    }
}
