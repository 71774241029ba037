//! Limits the pending connections of one port: those of a node before their Hello, and all those of a proxy.
//!
//! A connection that waits for its handshake needs little more than a descriptor. One whose handshake has
//! started also needs a *place*, which stands for its buffers. When either runs out, a connection is evicted.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use lockstep_flow::Flow;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit, oneshot};
use tokio::time::timeout;

use crate::Timestamp;
use crate::eviction::{Candidates, Key, STALL_TIME, State};
use crate::pacer::Pacer;
use crate::turns::{HostTurns, PortTurns, Step};

/// A connection is safe from eviction for this long per pending connection. A full port accepts nothing
/// meanwhile, so [`GRACE_MAX`] bounds the time that other hosts spend in the listen backlog.
const GRACE_PER_CONNECTION: Duration = Duration::from_micros(250);
const GRACE_MIN: Duration = Duration::from_millis(20);
const GRACE_MAX: Duration = Duration::from_millis(400);
/// How long to wait for capacity before trying another eviction.
const EVICTION_INTERVAL: Duration = Duration::from_millis(20);
/// The limit of handshakes in progress. It allows 20,000 per second at a round-trip time of 200 ms.
const PLACES: usize = 4_096;

/// The limits of one port. Clones share them.
#[derive(Clone, Debug)]
pub struct Admission(Arc<Port>);

#[derive(Debug)]
struct Port {
    slots: Arc<Semaphore>,
    descriptors: Arc<Semaphore>,
    pending: Mutex<Candidates>,
    places: Semaphore,
    /// The holders of the places.
    started: Mutex<Candidates>,
    turns: PortTurns,
    pacer: Pacer,
}

/// A connection's share of the port's limits.
#[derive(Debug)]
pub struct Permits {
    /// Held while the connection is pending.
    pub slot: OwnedSemaphorePermit,
    /// Held until the socket is closed.
    pub descriptor: OwnedSemaphorePermit,
}

/// A connection's position in the queues for eviction and for handshakes.
#[derive(Debug)]
pub struct Entry {
    port: Arc<Port>,
    /// Locked before [`Port::pending`].
    key: Mutex<Key>,
    turns: Arc<HostTurns>,
}

/// Held by a handshake in progress.
pub(crate) struct Place<'a> {
    port: &'a Port,
    key: Key,
    /// Gets a message when the handshake must give up its place.
    pub(crate) eviction: oneshot::Receiver<()>,
    _permit: SemaphorePermit<'a>,
}

impl Admission {
    /// Allows `slots` pending connections, and `descriptors` connections in total. Their handshakes run on
    /// `threads` threads.
    pub fn new(slots: usize, descriptors: usize, threads: usize) -> Admission {
        Admission(Arc::new(Port {
            slots: Arc::new(Semaphore::new(slots)),
            descriptors: Arc::new(Semaphore::new(descriptors)),
            pending: Mutex::default(),
            places: Semaphore::new(PLACES),
            started: Mutex::default(),
            turns: PortTurns::new(threads),
            pacer: Pacer::new(threads),
        }))
    }

    /// Gives an event loop priority over the port's handshakes. The loop must touch the returned timestamp
    /// whenever it has caught up with its work, and every [`IDLE_TOUCH_INTERVAL`](crate::IDLE_TOUCH_INTERVAL)
    /// while it has none.
    pub fn prioritize(&self) -> Arc<Timestamp> {
        self.0.pacer.register()
    }

    /// Whether the next connection will evict another.
    pub fn is_full(&self) -> bool {
        self.0.slots.available_permits() == 0 || self.0.descriptors.available_permits() == 0
    }

    /// The number of connections that are waiting for the port to start their handshake.
    pub fn backlog(&self) -> usize {
        lock(&self.0.pending).count(State::Queued)
    }

    /// Evicts all but `count` connections. Returns when to try again, if some are still in their grace time.
    pub fn trim(&self, count: usize) -> Option<Duration> {
        let mut pending = lock(&self.0.pending);
        while pending.len() > count {
            if !evict_after_grace(&mut pending) {
                return Some(EVICTION_INTERVAL);
            }
        }
        None
    }

    /// Waits for capacity, evicting if necessary. Returns `None` if established connections use all of it.
    pub(crate) async fn reserve(&self) -> Option<Permits> {
        let Port { slots, descriptors, pending, .. } = &*self.0;
        loop {
            if self.is_full() {
                let mut pending = lock(pending);
                if pending.len() == 0 && descriptors.available_permits() == 0 {
                    return None;
                }
                evict_after_grace(&mut pending);
            }
            let acquire = async {
                let slot = Arc::clone(slots).acquire_owned().await.ok()?;
                Some(Permits { slot, descriptor: Arc::clone(descriptors).acquire_owned().await.ok()? })
            };
            if let Ok(permits) = timeout(EVICTION_INTERVAL, acquire).await {
                return permits;
            }
        }
    }

    /// Makes a connection evictable. The receiver gets a message when it is evicted.
    pub(crate) fn register(&self, flow: Flow) -> (Entry, oneshot::Receiver<()>) {
        let (evict, eviction) = oneshot::channel();
        let mut pending = lock(&self.0.pending);
        let key = pending.insert(flow, State::Silent, evict);
        (Entry { port: Arc::clone(&self.0), key: Mutex::new(key), turns: pending.turns(key) }, eviction)
    }
}

impl Entry {
    /// Makes the connection the newest of a verified `flow`, unless it has been evicted. `activity` must be
    /// touched whenever the caller shows that it is alive.
    pub fn assign(&self, flow: Flow, activity: Arc<Timestamp>) {
        let mut key = lock(&self.key);
        *key = lock(&self.port.pending).verify(*key, flow, activity);
    }

    /// Waits for the turn of a handshake's first step, and for a place.
    pub(crate) async fn start(&self) -> (SemaphorePermit<'_>, Place<'_>) {
        let port = &*self.port;
        let flow = lock(&self.key).flow;
        self.reinsert(flow, State::Queued);
        let turn = port.turns.wait(&self.turns, Step::First).await;
        port.pacer.wait().await;
        let permit = loop {
            if port.places.available_permits() == 0 {
                lock(&port.started).evict(STALL_TIME);
            }
            if let Ok(permit) = timeout(EVICTION_INTERVAL, port.places.acquire()).await {
                break permit.expect("the semaphore is never closed");
            }
        };
        self.reinsert(flow, State::Silent);
        let (evict, eviction) = oneshot::channel();
        let key = lock(&port.started).insert(flow, State::Silent, evict);
        (turn, Place { port, key, eviction, _permit: permit })
    }

    /// Waits for the turn of a later step.
    pub(crate) async fn resume(&self) -> SemaphorePermit<'_> {
        self.port.turns.wait(&self.turns, Step::Later).await
    }

    fn reinsert(&self, flow: Flow, state: State) {
        let mut key = lock(&self.key);
        let mut pending = lock(&self.port.pending);
        if let Some(evict) = pending.remove(*key) {
            *key = pending.insert(flow, state, evict);
        }
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        let key = *lock(&self.key);
        lock(&self.port.pending).remove(key);
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        lock(&self.port.started).remove(self.key);
    }
}

fn evict_after_grace(pending: &mut Candidates) -> bool {
    let grace = GRACE_PER_CONNECTION * u32::try_from(pending.len()).unwrap_or(u32::MAX);
    pending.evict(grace.clamp(GRACE_MIN, GRACE_MAX))
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, advance};

    use super::*;

    fn host(number: u8) -> Flow {
        Flow::host([10, 0, 0, number].into())
    }

    #[tokio::test(start_paused = true)]
    async fn large_port_has_a_bounded_grace_time_which_a_start_renews() {
        let admission = Admission::new(10_000, 10_000, 1);
        let mut all: Vec<_> = (0..10_000).map(|_| admission.register(host(1))).collect();
        assert!(admission.trim(9_999).is_some());
        advance(GRACE_MAX).await;
        drop(all[0].0.start().await);
        assert_eq!(admission.trim(9_999), None);
        assert_eq!(all.iter_mut().position(|(_, eviction)| eviction.try_recv().is_ok()), Some(1));
        drop(all);
        assert_eq!(lock(&admission.0.pending).len(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn host_that_stalls_in_every_place_loses_one_and_a_slow_client_does_not() {
        let admission = Admission::new(10_000, 10_000, 1);
        let hosts = [1].into_iter().chain([2; PLACES - 1]);
        let entries: Vec<Entry> = hosts.map(|number| admission.register(host(number)).0).collect();
        let mut places = Vec::new();
        for entry in &entries {
            places.push(entry.start().await.1);
        }
        let mut stalled = places.remove(1);
        let evicted = async move {
            (&mut stalled.eviction).await.unwrap();
            drop(stalled);
        };
        let (newcomer, _) = admission.register(host(3));
        let start = Instant::now();
        drop(timeout(2 * STALL_TIME, async { tokio::join!(newcomer.start(), evicted) }).await.unwrap());
        assert!(start.elapsed() >= STALL_TIME);
        assert!(places.iter_mut().all(|place| place.eviction.try_recv().is_err()));
    }

    #[tokio::test(start_paused = true)]
    async fn handshakes_slow_down_but_continue_while_any_event_loop_lags() {
        let admission = Admission::new(8, 8, 1);
        let [idle, busy] = [(); 2].map(|()| admission.prioritize());
        let (entry, _) = admission.register(host(1));
        let time_of_100_starts = async || {
            let start = Instant::now();
            for _ in 0..100 {
                idle.touch();
                drop(entry.start().await);
            }
            start.elapsed()
        };
        advance(Duration::from_secs(1)).await;
        assert!((1..30_000).contains(&time_of_100_starts().await.as_millis()));
        busy.touch();
        assert_eq!(time_of_100_starts().await, Duration::ZERO);
    }
}
