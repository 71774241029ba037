//! Limits the work in progress, and with it the memory, per connection, per address and per process.
//!
//! Each class of work has its own limit, so that waiting acquires cannot displace releases or keep-alives. A
//! share shrinks as the class fills: one connection can take at most half of it, and one address 80%. Every
//! connection may have one small request of each class in progress, so that a flood from many addresses, which needs no
//! credentials, cannot shut it out.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::problem::Problem;
use lockstep_wire::transport::host_of;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Class {
    /// A unary keep-alive.
    KeepAlive,
    /// A keep-alive within a stream.
    StreamedKeepAlive,
    /// The stream itself.
    KeepAliveStream,
    /// A long poll.
    Acquire,
    /// A request with a large reply.
    Read,
    Watch,
    /// These two need no credentials and last indefinitely, so they must not share a class.
    HealthWatch,
    Reflection,
    /// A probe or a document, or an error response.
    Public,
    Other,
}

/// The metric label and process-wide limit of each class, in the order of [`Class`].
pub(crate) const CLASSES: [(&str, usize); 10] = [
    ("keep_alive", 16_384),
    ("streamed_keep_alive", 196_608),
    ("keep_alive_stream", 32_768),
    ("acquire", 32_768),
    ("read", 2_048),
    ("watch", 16_384),
    ("health_watch", 32_768),
    ("reflection", 256),
    ("public", 4_096),
    ("other", 16_384),
];

type Usage = [AtomicUsize; CLASSES.len()];

#[derive(Debug, Default)]
pub(crate) struct Budget {
    pub(crate) usage: Usage,
    pub(crate) connections: AtomicUsize,
    /// Each address's usage and number of accounts.
    sources: Mutex<HashMap<IpAddr, (Arc<Usage>, usize)>>,
}

/// One connection's use of the budget.
#[derive(Debug)]
pub(crate) struct Account {
    budget: Arc<Budget>,
    source: IpAddr,
    source_usage: Arc<Usage>,
    usage: Usage,
    /// Response chunks that were produced.
    pub(crate) chunks_queued: AtomicU64,
    /// Response chunks that were written to the socket, or discarded.
    pub(crate) chunks_written: AtomicU64,
}

/// One unit of work, returned on drop.
#[derive(Debug)]
pub(crate) struct Permit {
    pub(crate) account: Arc<Account>,
    class: Class,
}

impl Budget {
    pub(crate) fn open(self: &Arc<Budget>, address: IpAddr) -> Arc<Account> {
        let (source, mut sources) = (host_of(address), self.sources());
        let (source_usage, accounts) = sources.entry(source).or_default();
        *accounts += 1;
        self.connections.fetch_add(1, Relaxed);
        Arc::new(Account {
            budget: Arc::clone(self),
            source,
            source_usage: Arc::clone(source_usage),
            usage: Usage::default(),
            chunks_queued: AtomicU64::new(0),
            chunks_written: AtomicU64::new(0),
        })
    }

    fn sources(&self) -> MutexGuard<'_, HashMap<IpAddr, (Arc<Usage>, usize)>> {
        self.sources.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Account {
    pub(crate) fn admit(self: &Arc<Account>, class: Class) -> Result<Permit, Problem> {
        let [process, source, own] = self.counters(class).map(|counter| counter.fetch_add(1, Relaxed));
        let permit = Permit { account: Arc::clone(self), class };
        let free = CLASSES[class as usize].1.saturating_sub(process);
        let is_guaranteed = own == 0 && !matches!(class, Class::Read | Class::Watch | Class::Reflection);
        if is_guaranteed || (own < free && source < 4 * free) {
            Ok(permit)
        } else {
            Err(Problem::overloaded())
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.usage.iter().all(|count| count.load(Relaxed) == 0)
    }

    fn counters(&self, class: Class) -> [&AtomicUsize; 3] {
        [&self.budget.usage, &*self.source_usage, &self.usage].map(|usage| &usage[class as usize])
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        self.budget.connections.fetch_sub(1, Relaxed);
        let mut sources = self.budget.sources();
        let (_, accounts) = sources.get_mut(&self.source).expect("an account keeps its source");
        *accounts -= 1;
        if *accounts == 0 {
            sources.remove(&self.source);
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        for counter in self.account.counters(self.class) {
            counter.fetch_sub(1, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_caller_cannot_exhaust_a_class_or_affect_another() {
        let budget = Arc::new(Budget::default());
        let open = |address: &str| budget.open(address.parse().unwrap());
        let fill = |account: Arc<Account>| std::iter::from_fn(move || account.admit(Class::Read).ok());
        let mut permits: Vec<_> = fill(open("10.0.0.1")).collect();
        assert_eq!(permits.len(), 1_024);
        permits.extend((0..20).flat_map(|_| fill(open("10.0.0.1"))));
        assert_eq!(permits.len(), 1_639);
        assert!(permits[0].account.admit(Class::KeepAlive).is_ok());
        assert!(open("10.0.0.2").admit(Class::Read).is_ok());
        permits.extend((2..30).flat_map(|host| fill(open(&format!("10.0.0.{host}")))));
        assert_eq!(permits.len(), 2_048);
        assert!(open("10.0.1.1").admit(Class::Read).is_err());
        let flood = (0..100).map(|host| open(&format!("10.0.2.{host}")));
        permits.extend(flood.flat_map(|it| std::iter::from_fn(move || it.admit(Class::Other).ok())));
        assert!(open("10.0.1.1").admit(Class::Other).is_ok(), "the first request is guaranteed");
        drop(permits);
        assert!(budget.sources().is_empty() && budget.usage.iter().all(|count| count.load(Relaxed) == 0));
    }
}
