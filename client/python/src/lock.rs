//! Lock requests, holds and leases.

use std::time::Duration;

use lockstep_client::{LockGuard, LockHandle, PartitionGuard};
use pyo3::prelude::*;

use crate::error::Result;
use crate::local::{Local, Slot};
use crate::task::Task;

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
pub(crate) struct Lock(Local<lockstep_client::Lock>);

impl Lock {
    pub(crate) fn new(lock: lockstep_client::Lock, options: LockOptions) -> Lock {
        let lock = match options.permits {
            Some(permits) => lock.permits(permits),
            None => lock.shared(),
        };
        let lock = match options.reentrant {
            Some(owner) => lock.reentrant(owner),
            None => lock,
        };
        let lock = lock.wait(options.wait.unwrap_or(Duration::MAX)).value(options.value);
        Lock(Local::new(
            lock.lock_delay(options.lock_delay).max_hold(options.max_hold).min_hold(options.min_hold),
        ))
    }
}

#[pymethods]
impl Lock {
    fn acquire(&self) -> Result<Task> {
        let lock = self.0.get()?.clone();
        Ok(Task::new(async move { Ok(Hold::new(lock.acquire().await?)) }))
    }

    fn try_acquire(&self) -> Result<Task> {
        let lock = self.0.get()?.clone();
        Ok(Task::new(async move { Ok(lock.try_acquire().await?.map(Hold::new)) }))
    }

    fn lease(&self, ttl: Duration, owner: Option<String>, key: Option<&str>) -> Result<Task> {
        let mut builder = self.0.get()?.clone().lease(ttl);
        if let Some(owner) = owner {
            builder = builder.owner(owner);
        }
        if let Some(key) = key {
            builder = builder.key(key.parse()?);
        }
        Ok(Task::new(async move { Ok(Lease::new(builder.acquire().await?)) }))
    }
}

enum Guard {
    Lock(LockGuard),
    Partition(PartitionGuard),
}

#[pyclass(frozen, module = "lockstep._native")]
pub(crate) struct Hold(Local<(LockHandle, Slot<Guard>)>);

impl Hold {
    fn new(guard: LockGuard) -> Hold {
        Hold(Local::new((guard.handle(), Slot::new(Guard::Lock(guard)))))
    }

    pub(crate) fn of_partition(guard: PartitionGuard) -> Hold {
        Hold(Local::new((LockHandle::clone(&guard), Slot::new(Guard::Partition(guard)))))
    }

    fn handle(&self) -> Result<&LockHandle> {
        Ok(&self.0.get()?.0)
    }
}

#[pymethods]
impl Hold {
    fn is_inherited(&self) -> bool {
        self.0.is_inherited()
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

    /// The release continues in the background if the task is cancelled.
    fn release(&self) -> Result<Task> {
        let guard = self.0.get()?.1.take();
        Ok(Task::new(async move {
            match guard {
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
pub(crate) struct Lease(Local<lockstep_client::Lease>);

impl Lease {
    pub(crate) fn new(lease: lockstep_client::Lease) -> Lease {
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
        self.0.get().is_ok_and(lockstep_client::Lease::is_release_requested)
    }
}
