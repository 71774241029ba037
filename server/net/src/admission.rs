//! Limits the pending connections of one port: those of a node before their Hello, and all those of a proxy.
//!
//! When the port is full, the address with the most pending connections loses its oldest. One address can
//! therefore use spare capacity, as a NAT gateway must, but cannot displace another. Addresses also take turns
//! at starting handshakes, which is where the CPU time goes.
//!
//! A proxy's verified callers lose their newest connections instead. They use their connections in rotation, so
//! closing the oldest would close each one before its next use.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use lockstep_wire::transport::host_of;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

/// A connection is safe from eviction for this long per pending connection. A full port accepts nothing
/// meanwhile, so [`GRACE_MAX`] bounds the time that other addresses spend in the listen backlog.
const GRACE_PER_CONNECTION: Duration = Duration::from_micros(250);
const GRACE_MIN: Duration = Duration::from_millis(20);
const GRACE_MAX: Duration = Duration::from_millis(400);
/// A verified caller's connection is passed over for this long, so that it gets its first response.
const CALLER_GRACE: Duration = Duration::from_millis(500);
/// How long and how much to read from a rejected connection.
const LINGER: (Duration, u64) = (Duration::from_secs(1), 32 * 1024);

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

/// Makes a connection evictable until dropped.
#[derive(Debug)]
pub struct Registration {
    /// Completes on eviction.
    pub evicted: oneshot::Receiver<()>,
    /// The connection's position among those of its source.
    pub entry: Entry,
}

/// A connection's position in the queues for eviction and for starting a handshake.
#[derive(Debug)]
pub struct Entry {
    pending: Arc<Mutex<Pending>>,
    source: IpAddr,
    /// Changed only while `pending` is locked.
    id: AtomicU64,
    /// Shared by the connections of one source.
    turns: Turns,
}

/// A queue of tasks, of which one proceeds each time that the runtime has polled all other ready tasks.
#[derive(Clone, Debug, Default)]
pub struct Turns(Arc<tokio::sync::Mutex<()>>);

impl Turns {
    /// Waits for this task's turn.
    pub async fn wait(&self) {
        let _front = self.0.lock().await;
        tokio::task::yield_now().await;
    }
}

impl Entry {
    /// Waits for a connection's first input and then for its turn. Returns `false` if it was reset meanwhile.
    pub async fn wait_for_input(&self, socket: &TcpStream) -> bool {
        let is_readable = matches!(socket.peek(&mut [0]).await, Ok(1..));
        if is_readable {
            self.turns.wait().await;
            self.renew();
        }
        is_readable && socket.peer_addr().is_ok()
    }

    /// Makes the connection the newest of its source. Under overload, only the oldest connections reach their
    /// turn, so eviction would otherwise abort every handshake that has started.
    fn renew(&self) {
        let mut pending = lock(&self.pending);
        pending.next_id += 1;
        let id = pending.next_id;
        let old = self.id.swap(id, Ordering::Relaxed);
        pending.update(self.source, |queue| {
            if let Some((_, evict)) = queue.remove(&old) {
                queue.insert(id, (Instant::now(), evict));
            }
        });
    }
}

/// The pending connections of one source, by ascending id.
type Queue = BTreeMap<u64, (Instant, oneshot::Sender<()>)>;

#[derive(Debug, Default)]
struct Pending {
    queues: BTreeMap<IpAddr, Queue>,
    /// Has the same keys as `queues`.
    turns: BTreeMap<IpAddr, Turns>,
    /// Each source's count and oldest id. The last entry is the next to be evicted.
    ranking: BTreeSet<(usize, Reverse<u64>, IpAddr)>,
    len: usize,
    next_id: u64,
}

impl Admission {
    /// Allows `slots` pending connections, and `descriptors` connections in total.
    pub fn new(slots: usize, descriptors: usize) -> Admission {
        let [slots, descriptors] = [slots, descriptors].map(|count| Arc::new(Semaphore::new(count)));
        Admission { slots, descriptors, pending: Arc::default() }
    }

    /// Waits for capacity, evicting if necessary. Returns `None` if established connections use all of it.
    pub async fn reserve(&self) -> Option<Permits> {
        loop {
            let mut wait = GRACE_MIN;
            if self.slots.available_permits() == 0 || self.descriptors.available_permits() == 0 {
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

    /// Whether the next connection will evict another.
    pub fn is_full(&self) -> bool {
        self.slots.available_permits() == 0
    }

    /// Evicts all but `count` connections. Returns when to try again, if some are still in their grace time.
    pub fn trim(&self, count: usize) -> Option<Duration> {
        let (mut pending, now) = (lock(&self.pending), Instant::now());
        while pending.len > count {
            let len = pending.len;
            let delay = pending.evict(now);
            if pending.len == len {
                return delay;
            }
        }
        None
    }

    /// Makes a connection of a verified caller evictable.
    pub fn register_caller(&self, id: u64) -> Registration {
        // No connection comes from a multicast address.
        self.register(Ipv6Addr::from_bits(u128::from(id | 0xff << 56) << 64).into())
    }

    /// Makes a connection from `address` evictable.
    pub fn register(&self, address: IpAddr) -> Registration {
        let source = host_of(address);
        let (evict, evicted) = oneshot::channel();
        let mut pending = lock(&self.pending);
        pending.next_id += 1;
        let id = pending.next_id;
        pending.update(source, |queue| drop(queue.insert(id, (Instant::now(), evict))));
        let turns = pending.turns.entry(source).or_default().clone();
        Registration {
            evicted,
            entry: Entry { pending: Arc::clone(&self.pending), source, id: id.into(), turns },
        }
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        lock(&self.pending).update(self.source, |queue| drop(queue.remove(self.id.get_mut())));
    }
}

impl Pending {
    /// Evicts one connection if its grace time is over. Returns when to try again, or `None` if there are none.
    fn evict(&mut self, now: Instant) -> Option<Duration> {
        let (count, Reverse(id), source) = *self.ranking.last()?;
        if source.is_multicast()
            && let Some((source, id)) = self.newest_of_callers(count, now)
        {
            self.update(source, |queue| drop(queue.remove(&id)));
            return Some(GRACE_MIN);
        }
        let grace =
            (GRACE_PER_CONNECTION * u32::try_from(self.len).unwrap_or(u32::MAX)).clamp(GRACE_MIN, GRACE_MAX);
        let due = self.queues[&source][&id].0 + grace;
        if now < due {
            return Some(due - now);
        }
        self.update(source, |queue| drop(queue.remove(&id)));
        Some(GRACE_MIN)
    }

    /// Finds a recent connection that is past its grace time, among the callers that have `count` connections.
    fn newest_of_callers(&self, count: usize, now: Instant) -> Option<(IpAddr, u64)> {
        let busiest = self.ranking.range((count, Reverse(u64::MAX), IpAddr::V4(Ipv4Addr::UNSPECIFIED))..);
        busiest.filter(|(_, _, source)| source.is_multicast()).find_map(|(_, _, source)| {
            let (id, _) = self.queues[source].iter().rfind(|(_, (since, _))| *since + CALLER_GRACE <= now)?;
            Some((*source, *id))
        })
    }

    fn update(&mut self, source: IpAddr, change: impl FnOnce(&mut Queue)) {
        let rank = |queue: &Queue| queue.keys().next().map(|oldest| (queue.len(), Reverse(*oldest), source));
        let mut queue = self.queues.remove(&source).unwrap_or_default();
        if let Some(rank) = rank(&queue) {
            self.ranking.remove(&rank);
            self.len -= queue.len();
        }
        change(&mut queue);
        if let Some(rank) = rank(&queue) {
            self.ranking.insert(rank);
            self.len += queue.len();
            self.queues.insert(source, queue);
        } else {
            self.turns.remove(&source);
        }
    }
}

/// Discards input after a rejection. Closing with unread input sends a reset, which can hide the reason.
pub async fn linger(socket: &mut TcpStream) {
    let _ = socket.shutdown().await;
    let _ =
        tokio::time::timeout(LINGER.0, tokio::io::copy(&mut socket.take(LINGER.1), &mut tokio::io::sink()))
            .await;
}

fn lock(pending: &Mutex<Pending>) -> MutexGuard<'_, Pending> {
    pending.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;

    #[test]
    fn busiest_source_loses_its_oldest_connection_after_the_grace_time() {
        let (admission, start) = (Admission::new(4, 4), Instant::now());
        let mut all =
            ["10.0.0.1", "fd00::1", "fd00::2", "fd00::3"].map(|it| admission.register(it.parse().unwrap()));
        let mut evict = |now| {
            lock(&admission.pending).evict(now);
            all.each_mut().map(|it| it.evicted.try_recv() == Err(TryRecvError::Closed))
        };
        assert_eq!(evict(start), [false; 4]);
        let later = Instant::now() + GRACE_MIN;
        assert_eq!(evict(later), [false, true, false, false]);
        assert_eq!(evict(later), [false, true, true, false]);
        assert_eq!(evict(later), [true, true, true, false]);
        drop(all);
        let pending = lock(&admission.pending);
        assert_eq!((pending.len, pending.queues.len(), pending.ranking.len()), (0, 0, 0));
        assert!(pending.turns.is_empty());
    }

    #[test]
    fn large_port_has_a_bounded_grace_time() {
        let admission = Admission::new(10_000, 10_000);
        let mut all: Vec<_> = (0..10_000).map(|_| admission.register([10, 0, 0, 1].into())).collect();
        lock(&admission.pending).evict(Instant::now() + GRACE_MAX);
        assert_eq!(all[0].evicted.try_recv(), Err(TryRecvError::Closed));
    }

    #[test]
    fn verified_callers_lose_their_newest_connection() {
        for (callers, victim) in [([1, 1, 1, 2], 2), ([1, 2, 3, 4], 3)] {
            let admission = Admission::new(4, 4);
            let mut all = callers.map(|id| admission.register_caller(id));
            lock(&admission.pending).evict(Instant::now() + CALLER_GRACE);
            let evicted = all.iter_mut().position(|it| it.evicted.try_recv() == Err(TryRecvError::Closed));
            assert_eq!(evicted, Some(victim));
            std::thread::sleep(GRACE_MIN);
            assert_eq!((admission.trim(1), lock(&admission.pending).len), (None, 1));
        }
    }

    #[test]
    fn started_handshake_is_evicted_last() {
        let admission = Admission::new(2, 2);
        let mut all = [(); 2].map(|()| admission.register("10.0.0.1".parse().unwrap()));
        all[0].entry.renew();
        lock(&admission.pending).evict(Instant::now() + GRACE_MIN);
        assert_eq!(
            all.each_mut().map(|it| it.evicted.try_recv() == Err(TryRecvError::Closed)),
            [false, true]
        );
        drop(all);
        assert_eq!(lock(&admission.pending).len, 0);
    }

    #[tokio::test]
    async fn late_source_overtakes_a_flood() {
        let (admission, order) = (Admission::new(200, 200), Arc::new(Mutex::new(Vec::new())));
        let mut tasks = tokio::task::JoinSet::new();
        for address in ["10.0.0.1"; 100].into_iter().chain(["10.0.0.2"]) {
            let (registration, order) = (admission.register(address.parse().unwrap()), Arc::clone(&order));
            tasks.spawn(async move {
                registration.entry.turns.wait().await;
                order.lock().unwrap().push(address);
            });
        }
        tasks.join_all().await;
        assert!(order.lock().unwrap()[..5].contains(&"10.0.0.2"));
    }
}
