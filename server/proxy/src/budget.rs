//! Divides the proxy's memory between its callers (`docs/design/proxy.md`).
//!
//! Work is charged its estimated size to a pool, so that waiting acquires cannot displace releases or keep-alives.
//! A share shrinks as its pool fills: one connection can take at most half of the pool, and one caller 80%.
//!
//! Anyone can invent a token, so a caller gets a share of its own only after a cell has accepted one of its
//! calls. Until then it uses that of its address, and all such callers together get a quarter of the pool.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use lockstep_net::Throttle;
use lockstep_relay::Caller;
use lockstep_wire::transport::host_of;

use crate::problem::Problem;

/// Names the budget in messages.
pub(crate) const MEMORY_SETTING: &str = "--memory-mib (`proxy.memory_mib` in a node)";
/// The pools' sizes are in this many parts of the budget. Connections get whatever is not in use.
const PARTS: usize = 64;
const WATCH_BUFFER_PARTS: usize = 6;
/// The metric label and size of each pool, in the order of [`Pool`].
pub(crate) const POOLS: [(&str, usize); 7] = [
    ("keep_alive", 8),
    ("other", 3),
    ("acquire", 8),
    ("read", 6),
    ("public", 1),
    ("public_stream", 2),
    ("concurrency", 6),
];
/// The memory of a connection, including TLS. It counts as HTTP/2 until it makes an HTTP/1 request.
const HTTP1_BYTES: usize = 32 * 1024;
const HTTP2_BYTES: usize = 48 * 1024;
/// A watch's unread events can take this many times its charge in the read pool.
const WATCH_BUFFER_RATIO: usize = 26;
/// A connection that uses no more than this is not limited by other callers, except for acquires and reads.
const GUARANTEED_BYTES: usize = 20 * 1024;
/// The same for the public pool, where a page of metrics must fit.
const GUARANTEED_PUBLIC_BYTES: usize = 80 * 1024;
/// How long an accepted call vouches for its caller.
const VERIFIED_FOR: Duration = Duration::from_secs(600);
/// A cluster without a policy accepts any token, so the list of verified callers needs a limit.
const VERIFIED_MAX: usize = 65_536;

/// The memory that a proxy may use, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Memory(usize);

impl Memory {
    /// The default budget.
    pub const DEFAULT_MIB: u32 = 512;
    /// The smallest budget.
    pub const MIB_MIN: u32 = 32;

    /// Returns a budget of at least [`Memory::MIB_MIN`].
    pub fn from_mib(mib: u32) -> Memory {
        Memory((mib.max(Memory::MIB_MIN) as usize) << 20)
    }

    /// The number of HTTP/2 connections that fit while the pools are full.
    pub fn connections(self) -> usize {
        let parts = PARTS - WATCH_BUFFER_PARTS - POOLS.iter().map(|(_, parts)| parts).sum::<usize>();
        self.0 / PARTS * parts / HTTP2_BYTES
    }

    /// The number of HTTP/1 connections that fit while the pools are empty.
    pub fn connections_max(self) -> usize {
        self.0 / HTTP1_BYTES
    }

    pub(crate) fn watch_buffer_bytes(self) -> usize {
        self.0 / PARTS * WATCH_BUFFER_PARTS
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pool {
    /// Keep-alives and their streams.
    KeepAlive,
    /// Releases, and other short calls.
    Other,
    /// Long polls.
    Acquire,
    /// Reads and watches.
    Read,
    /// Metrics and health checks.
    Public,
    /// Health watches and reflection, which last indefinitely.
    PublicStream,
    /// The tables that a connection keeps for its highest number of concurrent requests.
    Concurrency,
}

/// A keyed hash of a caller's credentials, or of its address if it has none.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct CallerId(pub(crate) u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Share {
    Caller(CallerId),
    Address(IpAddr),
}

type Usage = [usize; POOLS.len()];

#[derive(Debug, Default)]
struct Ledger {
    total: Usage,
    /// The sum of the addresses' shares.
    unverified: Usage,
    shares: HashMap<Share, Usage>,
    /// When a cell last accepted a call of each caller.
    verified: HashMap<CallerId, Instant>,
}

#[derive(Debug)]
pub(crate) struct Budget {
    memory: Memory,
    hasher: RandomState,
    ledger: Mutex<Ledger>,
    pub(crate) connections: AtomicUsize,
    /// How many of the connections use HTTP/1.
    http1_connections: AtomicUsize,
    warnings: [Throttle; POOLS.len()],
}

/// One connection's use of the budget.
#[derive(Debug)]
pub(crate) struct Account {
    budget: Arc<Budget>,
    source: IpAddr,
    is_http1: AtomicBool,
    usage: [AtomicUsize; POOLS.len()],
    /// The number of requests in progress whose caller is verified.
    verified_requests: AtomicUsize,
    /// Response chunks that were produced.
    pub(crate) chunks_queued: AtomicU64,
    /// Response chunks that were written to the socket, or discarded.
    pub(crate) chunks_written: AtomicU64,
}

/// Memory that is returned on drop. The atomics change only under the ledger's lock.
#[derive(Debug)]
pub(crate) struct Permit {
    pub(crate) account: Arc<Account>,
    pub(crate) caller: CallerId,
    pool: Pool,
    bytes: AtomicUsize,
    is_verified: AtomicBool,
}

impl Budget {
    pub(crate) fn new(memory: Memory) -> Arc<Budget> {
        let (hasher, ledger, connections, http1_connections, warnings) = Default::default();
        Arc::new(Budget { memory, hasher, ledger, connections, http1_connections, warnings })
    }

    pub(crate) fn open(self: &Arc<Budget>, address: IpAddr) -> Arc<Account> {
        self.connections.fetch_add(1, Relaxed);
        Arc::new(Account {
            budget: Arc::clone(self),
            source: host_of(address),
            is_http1: AtomicBool::new(false),
            usage: Default::default(),
            verified_requests: AtomicUsize::new(0),
            chunks_queued: AtomicU64::new(0),
            chunks_written: AtomicU64::new(0),
        })
    }

    /// Returns how many connections to keep, if they need more memory than the pools have left unused.
    pub(crate) fn connections_to_keep(&self) -> Option<usize> {
        let (usage, count) = (self.usage(), self.connections.load(Relaxed));
        let http1 = self.http1_connections.load(Relaxed).min(count);
        let used = usage.iter().sum::<usize>()
            + self.memory.watch_buffer_bytes().min(WATCH_BUFFER_RATIO * usage[Pool::Read as usize])
            + http1 * HTTP1_BYTES
            + (count - http1) * HTTP2_BYTES;
        (used > self.memory.0).then(|| count.saturating_sub((used - self.memory.0).div_ceil(HTTP2_BYTES)))
    }

    /// The bytes in use in each pool.
    pub(crate) fn usage(&self) -> Usage {
        self.ledger().total
    }

    pub(crate) fn is_half_full(&self, pool: Pool) -> bool {
        self.usage()[pool as usize] > self.limits()[pool as usize] / 2
    }

    /// The size of each pool in bytes.
    pub(crate) fn limits(&self) -> Usage {
        POOLS.map(|(_, parts)| self.memory.0 / PARTS * parts)
    }

    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Account {
    /// Lowers the connection's charge to that of HTTP/1.
    pub(crate) fn set_http1(&self) {
        if !self.is_http1.swap(true, Relaxed) {
            self.budget.http1_connections.fetch_add(1, Relaxed);
        }
    }

    pub(crate) fn identify(&self, caller: &Caller) -> CallerId {
        let hasher = &self.budget.hasher;
        CallerId(match caller {
            Caller::Anonymous => hasher.hash_one((0, self.source)),
            Caller::Token(token, _) => hasher.hash_one((1, token.expose())),
            Caller::Certificate(name, _) => hasher.hash_one((2, name)),
        })
    }

    pub(crate) fn admit(
        self: &Arc<Account>,
        pool: Pool,
        caller: CallerId,
        bytes: usize,
    ) -> Result<Permit, Problem> {
        let is_verified =
            self.budget.ledger().verified.get(&caller).is_some_and(|at| at.elapsed() < VERIFIED_FOR);
        let permit = Permit {
            account: Arc::clone(self),
            caller,
            pool,
            bytes: 0.into(),
            is_verified: is_verified.into(),
        };
        self.verified_requests.fetch_add(permit.verified_requests(), Relaxed);
        permit.grow(bytes).map(|()| permit)
    }

    /// Whether the connection has no request in progress that needs valid credentials and has them.
    pub(crate) fn is_idle(&self) -> bool {
        self.verified_requests.load(Relaxed) == 0
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        self.budget.connections.fetch_sub(1, Relaxed);
        self.budget.http1_connections.fetch_sub(usize::from(*self.is_http1.get_mut()), Relaxed);
    }
}

impl Permit {
    /// Charges more memory to the same pool and caller, under a permit of its own.
    pub(crate) fn admit(&self, bytes: usize) -> Result<Permit, Problem> {
        self.account.admit(self.pool, self.caller, bytes)
    }

    pub(crate) fn grow(&self, bytes: usize) -> Result<(), Problem> {
        let (Account { budget, usage, .. }, pool) = (&*self.account, self.pool as usize);
        let mut ledger = budget.ledger();
        let (share, free) = self.standing(&ledger);
        let is_fair = free
            .checked_sub(bytes)
            .is_some_and(|left| usage[pool].load(Relaxed) + bytes <= left && share + bytes <= 4 * left);
        let is_guaranteed = || {
            let limit = if self.pool == Pool::Public { GUARANTEED_PUBLIC_BYTES } else { GUARANTEED_BYTES };
            !matches!(self.pool, Pool::Acquire | Pool::Read | Pool::Concurrency)
                && usage.iter().map(|used| used.load(Relaxed)).sum::<usize>() + bytes <= limit
        };
        if !is_fair && !is_guaranteed() {
            drop(ledger);
            let (name, _) = POOLS[pool];
            if budget.warnings[pool].allow() {
                tracing::warn!(
                    pool = name,
                    source = %self.account.source,
                    is_verified = self.is_verified(),
                    "a caller's share of a pool is full; if the load is legitimate, raise {MEMORY_SETTING}"
                );
            }
            return Err(Problem::overloaded(name));
        }
        self.resize(&mut ledger, self.bytes.load(Relaxed) + bytes);
        Ok(())
    }

    /// Whether the caller uses more of the pool than is left for it.
    pub(crate) fn is_crowding(&self) -> bool {
        let (share, free) = self.standing(&self.account.budget.ledger());
        share > free
    }

    /// Returns the bytes in the caller's share, and the free bytes that it can draw on.
    fn standing(&self, ledger: &Ledger) -> (usize, usize) {
        let pool = self.pool as usize;
        let limit = self.account.budget.limits()[pool];
        let mut free = limit.saturating_sub(ledger.total[pool]);
        if !self.is_verified() && !matches!(self.pool, Pool::Public | Pool::PublicStream) {
            free = free.min((limit / 4).saturating_sub(ledger.unverified[pool]));
        }
        (ledger.shares.get(&self.share()).map_or(0, |share| share[pool]), free)
    }

    /// Charges a buffer that never shrinks, if `bytes` exceeds its `peak` size.
    pub(crate) fn grow_peak(&self, peak: &mut usize, bytes: usize) -> Result<(), Problem> {
        if bytes > *peak {
            self.grow(bytes - *peak)?;
            *peak = bytes;
        }
        Ok(())
    }

    pub(crate) fn is_verified(&self) -> bool {
        self.is_verified.load(Relaxed)
    }

    /// Records that a cell accepted the caller, and moves this permit to the caller's share.
    pub(crate) fn verify(&self) {
        let mut ledger = self.account.budget.ledger();
        if ledger.verified.len() >= VERIFIED_MAX {
            ledger.verified.clear();
        }
        ledger.verified.insert(self.caller, Instant::now());
        if !self.is_verified() {
            let bytes = self.bytes.load(Relaxed);
            self.resize(&mut ledger, 0);
            self.is_verified.store(true, Relaxed);
            self.account.verified_requests.fetch_add(self.verified_requests(), Relaxed);
            self.resize(&mut ledger, bytes);
        }
    }

    fn verified_requests(&self) -> usize {
        usize::from(self.is_verified() && self.pool != Pool::Concurrency)
    }

    fn share(&self) -> Share {
        if self.is_verified() { Share::Caller(self.caller) } else { Share::Address(self.account.source) }
    }

    fn resize(&self, ledger: &mut Ledger, bytes: usize) {
        let (old, pool, key) = (self.bytes.swap(bytes, Relaxed), self.pool as usize, self.share());
        let update = |used: &mut usize| *used = *used + bytes - old;
        let own = &self.account.usage[pool];
        own.store(own.load(Relaxed) + bytes - old, Relaxed);
        update(&mut ledger.total[pool]);
        if !self.is_verified() {
            update(&mut ledger.unverified[pool]);
        }
        let share = ledger.shares.entry(key).or_default();
        update(&mut share[pool]);
        if *share == Usage::default() {
            ledger.shares.remove(&key);
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.resize(&mut self.account.budget.ledger(), 0);
        self.account.verified_requests.fetch_sub(self.verified_requests(), Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keep_alives::RENEWAL_BYTES;
    use crate::router::REQUEST_BYTES;

    const BALANCER: [u8; 4] = [10, 0, 0, 1];
    const LARGE: usize = 2 * GUARANTEED_BYTES;

    fn budget(verified: &[u64]) -> Arc<Budget> {
        let budget = Budget::new(Memory::from_mib(Memory::DEFAULT_MIB));
        for caller in verified {
            budget.open(BALANCER.into()).admit(Pool::Other, CallerId(*caller), 1).unwrap().verify();
        }
        budget
    }

    /// Takes all that one new connection can get.
    fn fill(budget: &Arc<Budget>, address: [u8; 4], pool: Pool, caller: u64) -> Vec<Permit> {
        let account = budget.open(address.into());
        std::iter::from_fn(|| account.admit(pool, CallerId(caller), LARGE).ok()).collect()
    }

    fn percent(budget: &Budget, pool: Pool) -> usize {
        (100 * budget.usage()[pool as usize]).div_ceil(budget.limits()[pool as usize])
    }

    #[test]
    fn one_caller_cannot_exhaust_a_pool_behind_a_load_balancer() {
        let budget = budget(&[1, 2]);
        let mut permits = fill(&budget, BALANCER, Pool::Acquire, 1);
        assert_eq!(percent(&budget, Pool::Acquire), 50);
        permits.extend((0..20).flat_map(|host| fill(&budget, [10, 0, 0, host], Pool::Acquire, 1)));
        assert_eq!(percent(&budget, Pool::Acquire), 80);
        assert!(permits[0].account.admit(Pool::KeepAlive, CallerId(1), LARGE).is_ok());
        assert!(fill(&budget, BALANCER, Pool::Acquire, 2).len() > 100);
        drop(permits);
        let ledger = budget.ledger();
        assert!(ledger.shares.is_empty() && ledger.total == Usage::default());
    }

    #[test]
    fn unverified_callers_share_a_quarter() {
        let budget = budget(&[1]);
        let mut permits: Vec<_> =
            (2..50).flat_map(|token| fill(&budget, BALANCER, Pool::Other, token)).collect();
        assert_eq!(percent(&budget, Pool::Other), 20);
        permits.extend((2..50).flat_map(|host| fill(&budget, [10, 0, 1, host], Pool::Other, host.into())));
        assert_eq!(percent(&budget, Pool::Other), 25);
        assert!(fill(&budget, BALANCER, Pool::Other, 1).len() > 100);

        let newcomer = budget.open(BALANCER.into());
        let first = newcomer.admit(Pool::Other, CallerId(99), REQUEST_BYTES).expect("it is guaranteed");
        assert!(first.grow(LARGE).is_err() && newcomer.is_idle());
        first.verify();
        assert!(first.grow(LARGE).is_ok() && !newcomer.is_idle());
        drop((permits, first));
        assert!(newcomer.is_idle() && budget.ledger().unverified == Usage::default());
    }

    #[test]
    fn connections_borrow_the_memory_that_the_pools_do_not_use() {
        let budget = budget(&[1]);
        let accounts: Vec<_> = (0..10_000).map(|_| budget.open(BALANCER.into())).collect();
        assert_eq!(budget.connections_to_keep(), None);
        let _permits = [Pool::Acquire, Pool::Read].map(|pool| fill(&budget, BALANCER, pool, 1));
        assert!((8_000..9_000).contains(&budget.connections_to_keep().unwrap()));
        accounts.iter().for_each(|account| account.set_http1());
        assert_eq!(budget.connections_to_keep(), None);
        drop(accounts);
        assert_eq!((budget.http1_connections.load(Relaxed), budget.memory.connections()), (0, 4_096));
    }

    #[test]
    fn full_public_pool_names_itself_and_still_fits_a_page_of_metrics() {
        let budget = budget(&[]);
        let permits: Vec<_> =
            (0..200).flat_map(|host| fill(&budget, [10, 0, 0, host], Pool::Public, 1)).collect();
        let detail = permits[0].grow(LARGE).unwrap_err().detail;
        assert!(detail.contains("`public`") && detail.contains("--memory-mib"), "{detail}");
        assert!(budget.open(BALANCER.into()).admit(Pool::Public, CallerId(2), 64 * 1024).is_ok());
    }

    #[test]
    fn default_fits_half_a_second_of_keep_alives_from_200_000_sessions() {
        let (budget, mut permits) = (budget(&[1]), Vec::new());
        for _ in 0..2_000 {
            let stream =
                budget.open(BALANCER.into()).admit(Pool::KeepAlive, CallerId(1), 2 * REQUEST_BYTES).unwrap();
            permits.extend((0..13).map(|_| stream.admit(RENEWAL_BYTES).unwrap()));
            permits.push(stream);
        }
        assert!(percent(&budget, Pool::KeepAlive) < 75);
    }
}
