//! Background resolution of peer host names.
//!
//! Shards never block on DNS: they read a cache and try again on the next dial. One thread per node refreshes
//! the cache periodically to pick up address changes.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::error::NodeError;

/// Lookup interval while any name is unresolved.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Lookup interval once all names are resolved.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// Cache capacity. Bounded because incoming connections can supply names.
const NAMES_MAX: usize = 256;

/// The last successful result for each name.
type Cache = BTreeMap<String, Vec<SocketAddr>>;

/// A caching resolver. Its thread exits when the last clone is dropped.
#[derive(Clone, Debug)]
pub(crate) struct Resolver {
    cache: Arc<Mutex<Cache>>,
    requests: Sender<String>,
}

impl Resolver {
    pub(crate) fn start() -> Result<Resolver, NodeError> {
        let cache = Arc::new(Mutex::new(Cache::new()));
        let (requests, receiver) = mpsc::channel();
        let shared = Arc::clone(&cache);
        std::thread::Builder::new()
            .name("resolver".to_owned())
            .spawn(move || serve(&receiver, &shared, |name| Ok(name.to_socket_addrs()?.collect())))
            .map_err(NodeError::kernel("cannot spawn the resolver thread"))?;
        Ok(Resolver { cache, requests })
    }

    /// Returns the cached addresses for `host:port`, which are empty until it has been resolved.
    pub(crate) fn look_up(&self, address: &str) -> Vec<SocketAddr> {
        if let Ok(address) = address.parse() {
            return vec![address];
        }
        let mut cache = lock(&self.cache);
        if let Some(addresses) = cache.get(address) {
            return addresses.clone();
        }
        if cache.len() < NAMES_MAX {
            cache.insert(address.to_owned(), Vec::new());
            // The thread outlives every sender.
            self.requests.send(address.to_owned()).unwrap_or_default();
        }
        Vec::new()
    }
}

fn lock(cache: &Mutex<Cache>) -> MutexGuard<'_, Cache> {
    cache.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Resolves new names on request and refreshes all names periodically.
fn serve(
    receiver: &Receiver<String>,
    cache: &Mutex<Cache>,
    look_up: impl Fn(&str) -> io::Result<Vec<SocketAddr>>,
) {
    loop {
        let is_all_resolved = lock(cache).values().all(|addresses| !addresses.is_empty());
        let names =
            match receiver.recv_timeout(if is_all_resolved { REFRESH_INTERVAL } else { RETRY_INTERVAL }) {
                Ok(name) => vec![name],
                Err(RecvTimeoutError::Timeout) => lock(cache).keys().cloned().collect(),
                Err(RecvTimeoutError::Disconnected) => return,
            };
        for name in names {
            let outcome = look_up(&name);
            update_cache(&name, outcome, cache);
        }
    }
}

/// Records a lookup result. A failure keeps the cached addresses, because DNS outages are more common than
/// address changes.
fn update_cache(name: &str, outcome: io::Result<Vec<SocketAddr>>, cache: &Mutex<Cache>) {
    let mut cache = lock(cache);
    let cached = cache.entry(name.to_owned()).or_default();
    match outcome {
        Ok(addresses) if !addresses.is_empty() => {
            if *cached != addresses {
                tracing::info!("resolved peer address {name} to {}", addresses[0]);
            }
            *cached = addresses;
        }
        Ok(_) if cached.is_empty() => tracing::warn!("{}", unresolved_warning(name, "no addresses found")),
        Err(error) if cached.is_empty() => tracing::warn!("{}", unresolved_warning(name, &error.to_string())),
        Ok(_) | Err(_) => {}
    }
}

fn unresolved_warning(name: &str, reason: &str) -> String {
    format!(
        "cannot resolve peer address {name} ({reason}); retrying in the background. Check DNS or use \
         an IP address in `[cluster]`"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_resolves_in_background() {
        let resolver = Resolver::start().unwrap();
        assert_eq!(resolver.look_up("127.0.0.9:7401"), ["127.0.0.9:7401".parse().unwrap()]);
        let mut addresses = resolver.look_up("localhost:7401");
        assert_eq!(addresses, []);
        for _ in 0..500 {
            addresses = resolver.look_up("localhost:7401");
            if !addresses.is_empty() {
                break;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        assert!(
            addresses.iter().any(|address| address.ip().is_loopback() && address.port() == 7401),
            "{addresses:?}"
        );
    }

    #[test]
    fn failed_lookup_keeps_cached_addresses() {
        let cache = Mutex::new(Cache::new());
        let address = |port: u16| SocketAddr::from(([10, 0, 0, 1], port));
        for (outcome, expected) in [
            (Err(io::ErrorKind::TimedOut.into()), vec![]),
            (Ok(vec![address(1)]), vec![address(1)]),
            (Err(io::ErrorKind::TimedOut.into()), vec![address(1)]),
            (Ok(vec![]), vec![address(1)]),
            (Ok(vec![address(2)]), vec![address(2)]),
        ] {
            update_cache("db-2:7401", outcome, &cache);
            assert_eq!(lock(&cache)["db-2:7401"], expected);
        }
    }
}
