//! Blocking leases.

use std::ops::Deref;
use std::time::Duration;

use super::{Client, Lock};
use crate::{Error, LeaseKey, LeaseStatus};

impl Client {
    /// Extends the lease of `key` to `ttl` from now.
    ///
    /// # Errors
    /// See [`crate::Client::renew_lease`].
    pub fn renew_lease(&self, name: &str, key: &LeaseKey, ttl: Duration) -> Result<Lease, Error> {
        self.runtime().block_on(self.0.renew_lease(name, key, ttl)).map(Lease)
    }

    /// Releases the lease of `key`, or cancels its acquire.
    ///
    /// # Errors
    /// See [`crate::Client::release_lease`].
    pub fn release_lease(&self, name: &str, key: &LeaseKey) -> Result<(), Error> {
        self.runtime().block_on(self.0.release_lease(name, key))
    }

    /// Returns the status of `key` without extending its lease.
    ///
    /// # Errors
    /// See [`crate::Client::lease_status`].
    pub fn lease_status(&self, name: &str, key: &LeaseKey) -> Result<LeaseStatus, Error> {
        self.runtime().block_on(self.0.lease_status(name, key))
    }
}

impl Lock {
    /// Returns a builder that acquires this lock as a lease. See [`crate::Lock::lease`].
    pub fn lease(self, ttl: Duration) -> LeaseBuilder {
        LeaseBuilder(self.0.lease(ttl))
    }
}

/// The blocking version of [`crate::LeaseBuilder`].
#[derive(Clone, Debug)]
#[must_use = "a `LeaseBuilder` does nothing until you call `acquire` or `try_acquire`"]
pub struct LeaseBuilder(crate::LeaseBuilder);

impl LeaseBuilder {
    /// Sets the label that other clients see.
    pub fn owner(self, owner: impl Into<String>) -> LeaseBuilder {
        LeaseBuilder(self.0.owner(owner))
    }

    /// Uses a key that the caller has already stored. See [`crate::LeaseBuilder::key`].
    pub fn key(self, key: LeaseKey) -> LeaseBuilder {
        LeaseBuilder(self.0.key(key))
    }

    /// Acquires the lease, waiting up to [`Lock::wait`].
    ///
    /// # Errors
    /// See [`crate::LeaseBuilder::acquire`].
    pub fn acquire(&self) -> Result<Lease, Error> {
        self.0.lock.client.host().runtime().block_on(self.0.acquire()).map(Lease)
    }

    /// Acquires the lease without queueing, or returns `None` if the lock is taken.
    ///
    /// # Errors
    /// See [`crate::LeaseBuilder::acquire`].
    pub fn try_acquire(&self) -> Result<Option<Lease>, Error> {
        Ok(self.0.lock.client.host().runtime().block_on(self.0.try_acquire())?.map(Lease))
    }
}

/// The blocking version of [`crate::Lease`]. Dropping it does not release it.
#[derive(Debug)]
#[must_use = "a lease cannot be released without its key"]
pub struct Lease(crate::Lease);

impl Lease {
    /// Extends the lease to `ttl` from now.
    ///
    /// # Errors
    /// See [`crate::Lease::renew`].
    pub fn renew(&mut self, ttl: Duration) -> Result<(), Error> {
        self.client.host().runtime().clone().block_on(self.0.renew(ttl))
    }

    /// Releases the lease.
    ///
    /// # Errors
    /// See [`crate::Lease::release`].
    pub fn release(self) -> Result<(), Error> {
        self.client.host().runtime().clone().block_on(self.0.release())
    }
}

impl Deref for Lease {
    type Target = crate::Lease;

    fn deref(&self) -> &crate::Lease {
        &self.0
    }
}
