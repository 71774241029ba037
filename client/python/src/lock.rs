//! Lock requests, holds and leases.

use std::sync::Arc;
use std::time::Duration;

use lockstep_client::{Client, ErrorKind, LockGuard, LockHandle, PartitionGuard, Shutdown};
use pyo3::prelude::*;

use crate::error::Result;
use crate::local::{Local, Slot};
use crate::scope::Scope;
use crate::task::{Task, run_in_background};

#[derive(FromPyObject)]
pub(crate) struct LockOptions {
    /// `None` selects shared mode.
    permits: Option<u32>,
    wait: Option<Duration>,
    value: Vec<u8>,
    lock_delay: Duration,
    max_hold: Duration,
    min_hold: Duration,
    reentrant: Option<String>,
}

#[pyclass(frozen, module = "lockstep._native")]
pub(crate) struct Lock {
    lock: Local<lockstep_client::Lock>,
}

impl Lock {
    pub(crate) fn new(client: &Client, names: Vec<String>, options: LockOptions) -> Lock {
        let lock = client.locks(names);
        let lock = match options.permits {
            Some(permits) => lock.permits(permits),
            None => lock.shared(),
        };
        let lock = match options.reentrant {
            Some(owner) => lock.reentrant(owner),
            None => lock,
        };
        let lock = lock.wait(options.wait.unwrap_or(Duration::MAX)).value(options.value);
        let lock = lock.lock_delay(options.lock_delay).max_hold(options.max_hold).min_hold(options.min_hold);
        Lock { lock: Local::new(lock) }
    }
}

#[pymethods]
impl Lock {
    fn is_leader(&self) -> bool {
        self.lock.get().is_ok_and(lockstep_client::Lock::is_leader)
    }

    fn acquire(&self, scope: Py<Scope>) -> Result<Task> {
        let lock = self.lock.get()?.clone();
        Ok(Task::new(async move { Ok(Hold::of_lock(lock.acquire().await?, scope.get())) }))
    }

    fn try_acquire(&self, scope: Py<Scope>) -> Result<Task> {
        let lock = self.lock.get()?.clone();
        Ok(Task::new(
            async move { Ok(lock.try_acquire().await?.map(|guard| Hold::of_lock(guard, scope.get()))) },
        ))
    }

    fn confirm_withdrawal(&self) -> Result<Task> {
        let lock = self.lock.get()?.clone();
        Ok(Task::new(async move {
            lock.confirm_withdrawal().await;
            Ok(())
        }))
    }

    fn lease(
        &self,
        ttl: Duration,
        owner: Option<String>,
        key: Option<&str>,
        scope: Py<Scope>,
    ) -> Result<Task> {
        let mut builder = self.lock.get()?.clone().lease(ttl);
        if let Some(owner) = owner {
            builder = builder.owner(owner);
        }
        if let Some(key) = key {
            builder = builder.key(key.parse()?);
        }
        Ok(Task::new(async move { Ok(Lease::new(builder.acquire().await?, scope.get())) }))
    }
}

enum Guard {
    Lock(LockGuard),
    Partition(PartitionGuard),
}

#[pyclass(frozen, module = "lockstep._native")]
pub(crate) struct Hold(Local<HoldState>);

struct HoldState {
    handle: LockHandle,
    /// Empty once the release has started.
    guard: Arc<Slot<Guard>>,
    /// A stop request from Python's election loop.
    stop: Shutdown,
}

impl Hold {
    fn new(handle: LockHandle, guard: Arc<Slot<Guard>>) -> Hold {
        Hold(Local::new(HoldState { handle, guard, stop: Shutdown::new() }))
    }

    fn of_lock(guard: LockGuard, scope: &Scope) -> Hold {
        let handle = guard.handle();
        let guard = Arc::new(Slot::new(Guard::Lock(guard)));
        let owned = Arc::downgrade(&guard);
        scope.own(move || drop(owned.upgrade().and_then(|guard| guard.take())));
        Hold::new(handle, guard)
    }

    pub(crate) fn of_partition(guard: PartitionGuard) -> Hold {
        Hold::new(LockHandle::clone(&guard), Arc::new(Slot::new(Guard::Partition(guard))))
    }

    fn handle(&self) -> Result<&LockHandle> {
        Ok(&self.0.get()?.handle)
    }
}

#[pymethods]
impl Hold {
    fn is_inherited(&self) -> bool {
        self.0.is_inherited()
    }

    /// Makes the lock outlast a close until it is released, and a loss too unless the block is a leader's term.
    /// An inherited block does nothing.
    fn start_block(&self, is_term: bool) -> Result<()> {
        let start = |guard: &mut Guard| match guard {
            Guard::Lock(guard) if is_term => guard.start_term(),
            Guard::Lock(guard) => guard.start_block(),
            Guard::Partition(_) => Ok(()),
        };
        Ok(self.0.get().ok().and_then(|state| state.guard.update(start)).unwrap_or(Ok(()))?)
    }

    /// Returns the fence, token, slot and session.
    fn grant(&self, name: &str) -> Result<(u64, u64, u16, String)> {
        let handle = self.handle()?;
        let session = handle.session_of(name)?.to_string();
        Ok((handle.fence_of(name)?.0, handle.token_of(name)?.0, handle.slot_of(name)?, session))
    }

    fn remaining(&self) -> f64 {
        self.handle().map_or(0.0, |handle| handle.remaining().as_secs_f64())
    }

    fn is_release_requested(&self) -> bool {
        self.handle().is_ok_and(LockHandle::is_release_requested)
    }

    fn is_released(&self) -> bool {
        self.0.get().is_ok_and(|state| state.guard.is_empty())
    }

    fn request_stop(&self) -> Result<()> {
        self.0.get()?.stop.trigger();
        Ok(())
    }

    fn is_stop_requested(&self) -> bool {
        self.0.get().map_or(true, |state| state.stop.is_triggered() || state.handle.is_stop_requested())
    }

    /// Checks no deadline, and so never gives up the lock.
    fn is_stop_signalled(&self) -> bool {
        self.handle().map_or(true, LockHandle::is_stop_signalled)
    }

    /// Finishes when the work must stop.
    fn stopping(&self) -> Result<Task> {
        let handle = self.handle()?.clone();
        let requested = self.0.get()?.stop.triggered();
        Ok(Task::new(async move {
            tokio::select! {
                () = handle.stop_requested() => {}
                () = requested => {}
            }
            Ok(())
        }))
    }

    /// Finishes when at most `margin` remains or, with `on_request`, when a release is requested.
    fn ending(&self, margin: Duration, on_request: bool) -> Result<Task> {
        let handle = self.handle()?.clone();
        Ok(Task::new(async move {
            tokio::select! {
                () = handle.expires_within(margin) => {}
                () = handle.release_requested(), if on_request => {}
            }
            Ok(())
        }))
    }

    fn set_value(&self, value: Vec<u8>) -> Result<Task> {
        let handle = self.handle()?.clone();
        Ok(Task::new(async move { Ok(handle.set_value(value).await?) }))
    }

    fn release_in_background(&self) {
        drop(self.0.get().map(|state| state.guard.take()));
    }

    /// The release starts with the first poll, and continues in the background if the task is cancelled.
    fn release(&self) -> Result<Task> {
        let guard = Arc::clone(&self.0.get()?.guard);
        Ok(Task::new(async move {
            match guard.take() {
                Some(Guard::Lock(guard)) => guard.release().await?,
                Some(Guard::Partition(guard)) => drop(guard),
                None => {}
            }
            Ok(())
        }))
    }
}

/// One grant or renewal of a lease.
#[pyclass(frozen, module = "lockstep._native")]
pub(crate) struct Lease(Local<Arc<lockstep_client::Lease>>);

impl Lease {
    pub(crate) fn new(lease: lockstep_client::Lease, scope: &Scope) -> Lease {
        let lease = Arc::new(lease);
        let owned = Arc::clone(&lease);
        scope.own(move || {
            run_in_background(async move {
                if let Err(error) = owned.release_shared().await
                    && error.kind() != ErrorKind::Lost
                {
                    tracing::warn!(
                        lock = owned.name(),
                        %error,
                        "cannot release a lease; it expires with its TTL"
                    );
                }
            })
        });
        Lease(Local::new(lease))
    }
}

#[pymethods]
impl Lease {
    fn is_inherited(&self) -> bool {
        self.0.is_inherited()
    }

    fn key(&self) -> Result<&str> {
        Ok(self.0.get()?.key().expose())
    }

    /// Returns the fence, token and slot.
    fn grant(&self) -> Result<(u64, u64, u16)> {
        let lease = self.0.get()?;
        Ok((lease.fence()?.0, lease.token()?.0, lease.slot()))
    }

    fn remaining(&self) -> f64 {
        self.0.get().map_or(0.0, |lease| lease.remaining().as_secs_f64())
    }

    fn is_release_requested(&self) -> bool {
        self.0.get().is_ok_and(|lease| lease.is_release_requested())
    }

    fn release(&self) -> Result<Task> {
        let lease = Arc::clone(self.0.get()?);
        Ok(Task::new(async move { Ok(lease.release_shared().await?) }))
    }
}
