//! Limits the pending connections of one port: those of a node before their Hello, and all those of a proxy.
//!
//! When the port is full, the flow with the most pending connections loses its oldest. One host can therefore
//! use spare capacity, as a NAT gateway must, but cannot displace another.
//!
//! A proxy's verified callers lose their newest connections instead. They use their connections in rotation, so
//! closing the oldest would close each one before its next use.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use lockstep_flow::Flow;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

/// A connection is safe from eviction for this long per pending connection. A full port accepts nothing
/// meanwhile, so [`GRACE_MAX`] bounds the time that other hosts spend in the listen backlog.
const GRACE_PER_CONNECTION: Duration = Duration::from_micros(250);
const GRACE_MIN: Duration = Duration::from_millis(20);
const GRACE_MAX: Duration = Duration::from_millis(400);
/// A verified caller's connection is passed over for this long, so that it gets its first response.
const VERIFIED_GRACE: Duration = Duration::from_millis(500);

/// The limits of one port.
#[derive(Debug)]
pub struct Admission {
    slots: Arc<Semaphore>,
    descriptors: Arc<Semaphore>,
    pending: Arc<Mutex<Pending>>,
}

/// A connection's share of the port's limits.
#[derive(Debug)]
pub struct Permits {
    /// Held while the connection is pending.
    pub slot: OwnedSemaphorePermit,
    /// Held until the socket is closed.
    pub descriptor: OwnedSemaphorePermit,
}

/// A connection's place in the queues for eviction and for starting a handshake.
#[derive(Debug)]
pub struct Entry {
    pending: Arc<Mutex<Pending>>,
    /// Locked before `pending`.
    place: Mutex<Place>,
    /// Shared by the connections of one host.
    turns: Turns,
}

/// A queue of tasks, of which one proceeds each time that the runtime has polled all other ready tasks.
#[derive(Clone, Debug, Default)]
pub struct Turns(Arc<tokio::sync::Mutex<()>>);

#[derive(Clone, Copy, Debug)]
struct Place {
    flow: Flow,
    /// Increases with each connection that joins a queue.
    id: u64,
}

#[derive(Debug, Default)]
struct Pending {
    queues: BTreeMap<Flow, Queue>,
    /// Has one item per queue. The last is the next to lose a connection.
    ranking: BTreeSet<Rank>,
    len: usize,
    next_id: u64,
}

/// The pending connections of one flow.
#[derive(Debug, Default)]
struct Queue {
    by_id: BTreeMap<u64, Candidate>,
    turns: Turns,
}

#[derive(Debug)]
struct Candidate {
    since: Instant,
    evict: oneshot::Sender<()>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    connections: usize,
    oldest_id: Reverse<u64>,
    flow: Flow,
}

impl Admission {
    /// Allows `slots` pending connections, and `descriptors` connections in total.
    pub fn new(slots: usize, descriptors: usize) -> Admission {
        Admission {
            slots: Arc::new(Semaphore::new(slots)),
            descriptors: Arc::new(Semaphore::new(descriptors)),
            pending: Arc::default(),
        }
    }

    /// Whether the next connection will evict another.
    pub fn is_full(&self) -> bool {
        self.slots.available_permits() == 0
    }

    /// Evicts all but `count` connections. Returns when to try again, if some are still in their grace time.
    pub fn trim(&self, count: usize) -> Option<Duration> {
        let mut pending = lock(&self.pending);
        let now = Instant::now();
        while pending.len > count {
            let len = pending.len;
            let delay = pending.evict(now);
            if pending.len == len {
                return delay;
            }
        }
        None
    }

    /// Waits for capacity, evicting if necessary. Returns `None` if established connections use all of it.
    pub(crate) async fn reserve(&self) -> Option<Permits> {
        loop {
            let mut wait = GRACE_MIN;
            if self.is_full() || self.descriptors.available_permits() == 0 {
                match lock(&self.pending).evict(Instant::now()) {
                    Some(delay) => wait = delay,
                    None if self.descriptors.available_permits() == 0 => return None,
                    // The slots belong to connections in the shards' mailboxes.
                    None => {}
                }
            }
            let acquire = async {
                let slot = Arc::clone(&self.slots).acquire_owned().await.ok()?;
                Some(Permits { slot, descriptor: Arc::clone(&self.descriptors).acquire_owned().await.ok()? })
            };
            if let Ok(permits) = tokio::time::timeout(wait, acquire).await {
                return permits;
            }
        }
    }

    /// Makes a connection evictable. The receiver gets a message when it is evicted.
    pub(crate) fn register(&self, flow: Flow) -> (Entry, oneshot::Receiver<()>) {
        let (evict, eviction) = oneshot::channel();
        let mut pending = lock(&self.pending);
        let place = Mutex::new(pending.insert(flow, evict));
        let turns = pending.queues[&flow].turns.clone();
        (Entry { pending: Arc::clone(&self.pending), place, turns }, eviction)
    }
}

impl Entry {
    /// Makes the connection the newest of `flow`, unless it has been evicted.
    pub fn assign(&self, flow: Flow) {
        let mut place = lock(&self.place);
        let mut pending = lock(&self.pending);
        if let Some(candidate) = pending.remove(*place) {
            *place = pending.insert(flow, candidate.evict);
        }
    }

    /// Waits for the host's turn, and then makes the connection its newest. Under overload, only the oldest
    /// connections reach their turn, so eviction would otherwise abort every handshake that has started.
    pub(crate) async fn wait_for_turn(&self) {
        self.turns.wait().await;
        let flow = lock(&self.place).flow;
        self.assign(flow);
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        let place = *lock(&self.place);
        lock(&self.pending).remove(place);
    }
}

impl Turns {
    /// Waits for this task's turn.
    pub async fn wait(&self) {
        let _front = self.0.lock().await;
        tokio::task::yield_now().await;
    }
}

impl Pending {
    /// Evicts one connection if its grace time is over. Returns when to try again, or `None` if there are none.
    fn evict(&mut self, now: Instant) -> Option<Duration> {
        let busiest = *self.ranking.last()?;
        let victim = match self.newest_of_verified(busiest, now) {
            Some(place) => place,
            None => {
                let Rank { flow, oldest_id: Reverse(id), .. } = busiest;
                let grace = GRACE_PER_CONNECTION * u32::try_from(self.len).unwrap_or(u32::MAX);
                let due = self.queues[&flow].by_id[&id].since + grace.clamp(GRACE_MIN, GRACE_MAX);
                if now < due {
                    return Some(due - now);
                }
                Place { flow, id }
            }
        };
        // Fails only if the connection has ended.
        let _ = self.remove(victim)?.evict.send(());
        Some(GRACE_MIN)
    }

    /// If the busiest flow is verified, finds a recent connection that is past its grace time, among the verified
    /// flows that have as many connections.
    fn newest_of_verified(&self, busiest: Rank, now: Instant) -> Option<Place> {
        let is_verified = |rank: &Rank| matches!(rank.flow, Flow::Credential(_));
        if !is_verified(&busiest) {
            return None;
        }
        let tied = self.ranking.range(Rank { oldest_id: Reverse(u64::MAX), ..busiest }..);
        tied.copied().filter(is_verified).find_map(|Rank { flow, .. }| {
            let (id, _) =
                self.queues[&flow].by_id.iter().rfind(|(_, it)| it.since + VERIFIED_GRACE <= now)?;
            Some(Place { flow, id: *id })
        })
    }

    fn insert(&mut self, flow: Flow, evict: oneshot::Sender<()>) -> Place {
        self.next_id += 1;
        let id = self.next_id;
        self.update(flow, |queue| queue.by_id.insert(id, Candidate { since: Instant::now(), evict }));
        Place { flow, id }
    }

    fn remove(&mut self, place: Place) -> Option<Candidate> {
        self.update(place.flow, |queue| queue.by_id.remove(&place.id))
    }

    /// Changes a flow's queue, and keeps the ranking and the length consistent with it.
    fn update<T>(&mut self, flow: Flow, change: impl FnOnce(&mut Queue) -> T) -> T {
        let mut queue = self.queues.remove(&flow).unwrap_or_default();
        if let Some(rank) = queue.rank(flow) {
            self.ranking.remove(&rank);
            self.len -= rank.connections;
        }
        let result = change(&mut queue);
        if let Some(rank) = queue.rank(flow) {
            self.ranking.insert(rank);
            self.len += rank.connections;
            self.queues.insert(flow, queue);
        }
        result
    }
}

impl Queue {
    fn rank(&self, flow: Flow) -> Option<Rank> {
        let oldest_id = Reverse(*self.by_id.keys().next()?);
        Some(Rank { connections: self.by_id.len(), oldest_id, flow })
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    type Registered = (Entry, oneshot::Receiver<()>);

    fn register(admission: &Admission, address: &str) -> Registered {
        admission.register(Flow::host(address.parse().unwrap()))
    }

    /// Returns the index of the connection that is evicted at `now`, if any.
    fn evict(admission: &Admission, all: &mut [Registered], now: Instant) -> Option<usize> {
        lock(&admission.pending).evict(now);
        all.iter_mut().position(|(_, eviction)| eviction.try_recv().is_ok())
    }

    #[test]
    fn busiest_host_loses_its_oldest_connection_after_the_grace_time() {
        let admission = Admission::new(4, 4);
        let start = Instant::now();
        let mut all = ["10.0.0.1", "fd00::1", "fd00::2", "fd00::3"].map(|it| register(&admission, it));
        assert_eq!(evict(&admission, &mut all, start), None);
        for victim in [1, 2, 0] {
            assert_eq!(evict(&admission, &mut all, Instant::now() + GRACE_MIN), Some(victim));
        }
        drop(all);
        let pending = lock(&admission.pending);
        assert_eq!((pending.len, pending.queues.len(), pending.ranking.len()), (0, 0, 0));
    }

    #[test]
    fn large_port_has_a_bounded_grace_time() {
        let admission = Admission::new(10_000, 10_000);
        let mut all: Vec<_> = (0..10_000).map(|_| register(&admission, "10.0.0.1")).collect();
        assert_eq!(evict(&admission, &mut all, Instant::now() + GRACE_MAX), Some(0));
    }

    #[test]
    fn verified_callers_lose_their_newest_connection() {
        for (callers, victim) in [([1, 1, 1, 2], 2), ([1, 2, 3, 4], 3)] {
            let admission = Admission::new(4, 4);
            let mut all = callers.map(|_| register(&admission, "10.0.0.1"));
            for ((entry, _), digest) in all.iter().zip(callers) {
                entry.assign(Flow::Credential(digest));
            }
            assert_eq!(evict(&admission, &mut all, Instant::now() + VERIFIED_GRACE), Some(victim));
            std::thread::sleep(GRACE_MIN);
            assert_eq!((admission.trim(1), lock(&admission.pending).len), (None, 1));
        }
    }

    #[tokio::test]
    async fn started_handshake_is_evicted_last() {
        let admission = Admission::new(2, 2);
        let mut all = [(); 2].map(|()| register(&admission, "10.0.0.1"));
        all[0].0.wait_for_turn().await;
        assert_eq!(evict(&admission, &mut all, Instant::now() + GRACE_MIN), Some(1));
        drop(all);
        assert_eq!(lock(&admission.pending).len, 0);
    }

    #[tokio::test]
    async fn late_host_overtakes_a_flood() {
        let admission = Admission::new(200, 200);
        let order = Arc::new(Mutex::new(Vec::new()));
        let mut tasks = tokio::task::JoinSet::new();
        for address in ["10.0.0.1"; 100].into_iter().chain(["10.0.0.2"]) {
            let (entry, _) = register(&admission, address);
            let order = Arc::clone(&order);
            tasks.spawn(async move {
                entry.wait_for_turn().await;
                lock(&order).push(address);
            });
        }
        tasks.join_all().await;
        assert!(lock(&order)[..5].contains(&"10.0.0.2"));
    }
}
