//! Resolves host names, and remembers their last addresses.
//!
//! Each connect looks its name up again. A successful lookup replaces the addresses, and one that fails, is
//! slow or cannot start leaves them in use. An outage of DNS therefore costs no lock.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::runtime::blocking;

/// How long a connect waits for a lookup before it uses the last addresses.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(100);
/// Connects share a lookup that has been pending for less than this. An older one may have lost its packet.
const SHARE_MAX: Duration = Duration::from_millis(500);
/// The most pending lookups of one name. Each occupies a thread.
const LOOKUPS_MAX: usize = 8;
const NAMES_MAX: usize = 1_024;
/// The delay before a failed prefetch is repeated doubles from 2 s to this. Behind a load balancer, the
/// nodes' own names may never resolve.
const PREFETCH_DELAY_MAX: Duration = Duration::from_secs(60);

type LookUp = fn(&str) -> io::Result<Vec<SocketAddr>>;

/// Resolves `host:port`.
#[derive(Clone, Debug)]
pub(crate) struct Resolver {
    names: Arc<Mutex<BTreeMap<String, Entry>>>,
    look_up: LookUp,
}

#[derive(Debug)]
struct Entry {
    state: watch::Sender<State>,
    /// When the latest lookup started.
    started_at: Instant,
}

/// Changes whenever a lookup ends.
#[derive(Debug, Default)]
struct State {
    /// The result of the last successful lookup.
    addresses: Vec<SocketAddr>,
    /// Why the last unsuccessful one failed.
    error: String,
    pending: usize,
    finished: u32,
}

impl Resolver {
    pub(crate) fn new() -> Resolver {
        Resolver { names: Arc::default(), look_up: |name| name.to_socket_addrs().map(Iterator::collect) }
    }

    /// Returns at least one address. Fails only if no lookup of the name has ever succeeded.
    pub(crate) async fn resolve(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
        if let Ok(address) = name.parse() {
            return Ok(vec![address]);
        }
        let mut state = self.refresh(name);
        if state.has_changed().is_ok_and(|has_ended| !has_ended) {
            let is_known = !state.borrow().addresses.is_empty();
            let timeout = if is_known { REFRESH_TIMEOUT } else { Duration::MAX };
            let _ = tokio::time::timeout(timeout, state.changed()).await;
        }
        let State { addresses, error, .. } = &*state.borrow();
        if addresses.is_empty() { Err(io::Error::other(error.clone())) } else { Ok(addresses.clone()) }
    }

    /// Looks a new name up in the background, because DNS may be down by the time that a connect needs it.
    /// Later calls repeat the lookup, with backoff, until it has succeeded once.
    pub(crate) fn prefetch(&self, name: &str) {
        if name.parse::<SocketAddr>().is_err() && self.names().get(name).is_none_or(Entry::is_prefetch_due) {
            self.refresh(name);
        }
    }

    /// Starts a lookup, unless one can be shared. The receiver sees a change when the next lookup ends.
    fn refresh(&self, name: &str) -> watch::Receiver<State> {
        let mut names = self.names();
        if names.len() >= NAMES_MAX && !names.contains_key(name) {
            let oldest = names.iter().min_by_key(|(_, entry)| entry.started_at).map(|(name, _)| name.clone());
            names.retain(|name, _| Some(name) != oldest.as_ref());
        }
        let new_entry = || Entry { state: watch::Sender::default(), started_at: Instant::now() };
        let entry = names.entry(name.to_owned()).or_insert_with(new_entry);
        let receiver = entry.state.subscribe();
        let pending = entry.state.borrow().pending;
        if pending == 0 || (pending < LOOKUPS_MAX && entry.started_at.elapsed() >= SHARE_MAX) {
            entry.started_at = Instant::now();
            self.start(name.to_owned(), &entry.state);
        }
        receiver
    }

    fn start(&self, name: String, state: &watch::Sender<State>) {
        state.send_if_modified(|state| {
            state.pending += 1;
            false
        });
        let look_up = self.look_up;
        let shared = state.clone();
        let started = blocking::spawn(move || {
            let result = look_up(&name);
            shared.send_modify(|state| state.finish(result));
        });
        if let Err(error) = started {
            let error = io::Error::other(format!("cannot start a thread to look up the address: {error}"));
            state.send_modify(|state| state.finish(Err(error)));
        }
    }

    fn names(&self) -> MutexGuard<'_, BTreeMap<String, Entry>> {
        self.names.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Entry {
    fn is_prefetch_due(&self) -> bool {
        let state = self.state.borrow();
        let delay = Duration::from_secs(2_u64.saturating_pow(state.finished)).min(PREFETCH_DELAY_MAX);
        state.addresses.is_empty() && state.pending == 0 && self.started_at.elapsed() >= delay
    }
}

impl State {
    fn finish(&mut self, result: io::Result<Vec<SocketAddr>>) {
        self.pending -= 1;
        self.finished = self.finished.saturating_add(1);
        match result {
            Ok(addresses) if addresses.is_empty() => self.error = "the name has no address".to_owned(),
            Ok(addresses) => self.addresses = addresses,
            Err(error) => self.error = error.to_string(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU16, AtomicUsize, Ordering};

    use super::*;

    const NAME: &str = "db1:7400";

    fn address(port: u16) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], port))
    }

    async fn settle(resolver: &Resolver) {
        let mut state = resolver.names()[NAME].state.subscribe();
        state.wait_for(|state| state.pending == 0).await.unwrap();
    }

    #[tokio::test]
    async fn only_a_successful_lookup_replaces_the_addresses() {
        static PORT: AtomicU16 = AtomicU16::new(0);
        let look_up: LookUp = |_| match PORT.load(Ordering::Relaxed) {
            0 => Err(io::Error::other("no such name")),
            port => Ok(vec![address(port)]),
        };
        let resolver = Resolver { look_up, ..Resolver::new() };
        assert_eq!(resolver.resolve(NAME).await.unwrap_err().to_string(), "no such name");
        for (answer, expected) in [(1, 1), (0, 1), (2, 2), (0, 2)] {
            PORT.store(answer, Ordering::Relaxed);
            // On a busy machine, a lookup can end too late for the connect that started it.
            resolver.resolve(NAME).await.unwrap();
            settle(&resolver).await;
            assert_eq!(resolver.resolve(NAME).await.unwrap(), [address(expected)]);
            settle(&resolver).await;
        }
    }

    #[tokio::test]
    async fn silent_lookups_are_bounded_and_leave_the_prefetched_addresses_in_use() {
        static LOOKUPS: AtomicUsize = AtomicUsize::new(0);
        let look_up: LookUp = |_| {
            if LOOKUPS.fetch_add(1, Ordering::Relaxed) > 0 {
                std::thread::sleep(Duration::from_secs(600));
            }
            Ok(vec![address(1)])
        };
        let resolver = Resolver { look_up, ..Resolver::new() };
        resolver.prefetch(NAME);
        settle(&resolver).await;
        resolver.prefetch(NAME);
        assert_eq!(resolver.names()[NAME].state.borrow().pending, 0);
        for _ in 0..LOOKUPS_MAX + 2 {
            assert_eq!(resolver.resolve(NAME).await.unwrap(), [address(1)]);
            resolver.names().get_mut(NAME).unwrap().started_at -= SHARE_MAX;
        }
        assert_eq!(resolver.names()[NAME].state.borrow().pending, LOOKUPS_MAX);
    }

    #[tokio::test]
    async fn failed_prefetch_is_repeated_with_backoff_until_it_succeeds() {
        static LOOKUPS: AtomicUsize = AtomicUsize::new(0);
        let look_up: LookUp = |_| match LOOKUPS.fetch_add(1, Ordering::Relaxed) {
            0..8 => Err(io::Error::other("no such name")),
            _ => Ok(vec![address(1)]),
        };
        let resolver = Resolver { look_up, ..Resolver::new() };
        let is_repeated_after = async |seconds| {
            settle(&resolver).await;
            let started_at = Instant::now() - Duration::from_secs(seconds);
            resolver.names().get_mut(NAME).unwrap().started_at = started_at;
            resolver.prefetch(NAME);
            resolver.names()[NAME].started_at != started_at
        };
        resolver.prefetch(NAME);
        for seconds in [2, 4, 8, 16, 32, 60, 60, 60] {
            assert!(!is_repeated_after(seconds / 2).await, "before {seconds} s");
            assert!(is_repeated_after(seconds).await, "after {seconds} s");
        }
        assert!(!is_repeated_after(60).await, "after a success");
    }
}
