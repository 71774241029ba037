//! Background resolution of peer host names.
//!
//! Shards never block on DNS: they read a cache, and each read of an old entry has one thread per node
//! refresh it. A name is therefore looked up while it is being dialed, and never while its links are up.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::mpsc::{self, SyncSender};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::error::NodeError;

/// The shortest time between two lookups of a name.
const LOOKUP_INTERVAL: Duration = Duration::from_millis(250);
/// Cache capacity. Bounded because incoming connections can supply names.
const NAMES_MAX: usize = 256;

type Cache = BTreeMap<String, Entry>;

#[derive(Debug, Default)]
struct Entry {
    /// The last successful result.
    addresses: Vec<SocketAddr>,
    /// When the last lookup ended.
    looked_up_at: Option<Instant>,
    is_pending: bool,
}

/// A caching resolver. Its thread exits when the last clone is dropped.
#[derive(Clone, Debug)]
pub(crate) struct Resolver {
    cache: Arc<Mutex<Cache>>,
    requests: SyncSender<String>,
}

impl Resolver {
    pub(crate) fn start() -> Result<Resolver, NodeError> {
        let cache = Arc::new(Mutex::new(Cache::new()));
        let (requests, names) = mpsc::sync_channel::<String>(NAMES_MAX);
        let shared = Arc::clone(&cache);
        let serve = move || {
            for name in names {
                let outcome = name.to_socket_addrs().map(Iterator::collect);
                if let Some(entry) = lock(&shared).get_mut(&name) {
                    entry.update(&name, outcome, Instant::now());
                }
            }
        };
        let thread = std::thread::Builder::new().name("resolver".to_owned());
        thread.spawn(serve).map_err(NodeError::kernel("cannot spawn the resolver thread"))?;
        Ok(Resolver { cache, requests })
    }

    /// Returns the cached addresses for `host:port`, which are empty until it has been resolved, and
    /// refreshes them in the background.
    pub(crate) fn look_up(&self, name: &str, now: Instant) -> Vec<SocketAddr> {
        if let Ok(address) = name.parse() {
            return vec![address];
        }
        let mut cache = lock(&self.cache);
        if cache.len() >= NAMES_MAX && !cache.contains_key(name) {
            evict(&mut cache);
        }
        let entry = cache.entry(name.to_owned()).or_default();
        if !entry.is_pending && entry.looked_up_at.is_none_or(|at| now >= at + LOOKUP_INTERVAL) {
            entry.is_pending = self.requests.try_send(name.to_owned()).is_ok();
        }
        entry.addresses.clone()
    }
}

impl Entry {
    /// Records a lookup's result. A failure keeps the addresses, so that a DNS outage disconnects no peer.
    fn update(&mut self, name: &str, outcome: io::Result<Vec<SocketAddr>>, now: Instant) {
        self.is_pending = false;
        let is_first = self.looked_up_at.replace(now).is_none();
        match outcome {
            Ok(found) => {
                // A DNS server may shuffle its answers, but dials take turns by position.
                self.addresses.retain(|address| found.contains(address));
                for address in found {
                    if !self.addresses.contains(&address) {
                        tracing::info!("resolved peer address {name} to {address}");
                        self.addresses.push(address);
                    }
                }
            }
            Err(error) if is_first => tracing::warn!(
                "cannot resolve peer address {name} ({error}); retrying in the background. If this lasts, \
                 check DNS"
            ),
            Err(_) => {}
        }
    }
}

/// Removes the least recently used name, preferring one that never resolved.
fn evict(cache: &mut Cache) {
    let oldest = cache.iter().min_by_key(|(_, entry)| (!entry.addresses.is_empty(), entry.looked_up_at));
    if let Some(name) = oldest.map(|(name, _)| name.clone()) {
        cache.remove(&name);
    }
}

fn lock(cache: &Mutex<Cache>) -> MutexGuard<'_, Cache> {
    cache.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAME: &str = "db-2:7401";

    fn address(host: u8) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, host], 7401))
    }

    /// A resolver without a thread that has resolved [`NAME`] at `now`, and its further requests.
    fn resolved(now: Instant) -> (Resolver, mpsc::Receiver<String>) {
        let (requests, names) = mpsc::sync_channel(NAMES_MAX);
        let resolver = Resolver { cache: Arc::default(), requests };
        lock(&resolver.cache).entry(NAME.to_owned()).or_default().update(NAME, Ok(vec![address(1)]), now);
        (resolver, names)
    }

    #[test]
    fn name_resolves_in_background() {
        let resolver = Resolver::start().unwrap();
        let look_up = |name| resolver.look_up(name, Instant::now());
        assert_eq!(look_up("10.0.0.9:7401"), [address(9)]);
        assert_eq!(look_up("localhost:7401"), []);
        assert!((0..500).any(|_| {
            std::thread::sleep(Duration::from_millis(10));
            look_up("localhost:7401").iter().any(|it| it.ip().is_loopback() && it.port() == 7401)
        }));
    }

    #[test]
    fn dials_refresh_a_name_at_a_limited_rate() {
        let start = Instant::now();
        let (resolver, names) = resolved(start);
        // The lookup is still pending at the last dial.
        for (elapsed, lookups) in [(LOOKUP_INTERVAL / 2, 0), (LOOKUP_INTERVAL, 1), (LOOKUP_INTERVAL * 9, 0)] {
            assert_eq!(resolver.look_up(NAME, start + elapsed), [address(1)]);
            assert_eq!(names.try_iter().count(), lookups);
        }
    }

    #[test]
    fn full_cache_admits_new_names_and_keeps_resolved_ones() {
        let now = Instant::now();
        let (resolver, names) = resolved(now);
        for name in (0..2 * NAMES_MAX).map(|index| format!("gone-{index}:7401")) {
            resolver.look_up(&name, now);
            assert_eq!(names.try_recv(), Ok(name));
        }
        assert_eq!(resolver.look_up(NAME, now), [address(1)]);
        assert_eq!(lock(&resolver.cache).len(), NAMES_MAX);
    }

    #[test]
    fn addresses_survive_a_failed_lookup_and_keep_their_order() {
        let mut entry = Entry::default();
        for (outcome, expected) in [
            (Err(io::ErrorKind::TimedOut.into()), vec![]),
            (Ok(vec![address(1)]), vec![address(1)]),
            (Err(io::ErrorKind::TimedOut.into()), vec![address(1)]),
            (Ok(vec![address(2), address(1)]), vec![address(1), address(2)]),
            (Ok(vec![address(3)]), vec![address(3)]),
        ] {
            entry.update(NAME, outcome, Instant::now());
            assert_eq!(entry.addresses, expected);
        }
    }
}
