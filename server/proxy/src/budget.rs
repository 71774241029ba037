//! Divides the proxy's memory between flows, with one [`Ledger`] per [`Pool`] (`docs/design/proxy.md`).
//!
//! Anyone can invent a token, so a caller is a flow of its own only after a cell has accepted one of its
//! calls. Until then it belongs to the flow of its host, and all its work is charged to [`Pool::Public`].

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use lockstep_flow::{Class, Flow, Ledger};
use lockstep_net::Throttle;
use lockstep_relay::Credentials;
use lockstep_wire::transport::host_of;

use crate::limits::{
    ALLOWANCE_BYTES, HTTP1_BYTES, HTTP2_BYTES, MEMORY_SETTING, Memory, Pool, VERIFIED_FOR, VERIFIED_MAX,
};
use crate::problem::Problem;

/// A keyed hash of a caller's credentials, or of its host if it has none.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Digest(u64);

/// What memory is used for. It decides where a verified caller is charged, and how early it is rejected.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Purpose {
    pub(crate) pool: Pool,
    pub(crate) class: Class,
}

#[derive(Debug)]
pub(crate) struct Budget {
    pub(crate) memory: Memory,
    hasher: RandomState,
    books: Mutex<Books>,
    pub(crate) connections: AtomicUsize,
    /// How many of the connections use HTTP/1.
    http1_connections: AtomicUsize,
    warnings: [Throttle; Pool::ALL.len()],
}

#[derive(Debug)]
struct Books {
    ledgers: [Ledger; Pool::ALL.len()],
    /// The allowances in use. They count as the memory of connections, so they take nothing from other flows.
    allowance_bytes: usize,
    /// When a cell last accepted a call of each caller.
    verified: HashMap<Digest, Instant>,
}

/// One connection's use of the budget.
#[derive(Debug)]
pub(crate) struct Account {
    budget: Arc<Budget>,
    host: IpAddr,
    is_http1: AtomicBool,
    /// Changes only while the books are locked.
    allowance_bytes: AtomicUsize,
    /// The number of requests in progress whose caller is verified.
    verified_requests: AtomicUsize,
    /// Response chunks that were produced.
    pub(crate) chunks_queued: AtomicU64,
    /// Response chunks that were written to the socket, or discarded.
    pub(crate) chunks_written: AtomicU64,
}

/// Memory that is returned on drop. The atomics change only while the books are locked.
#[derive(Debug)]
pub(crate) struct Permit {
    account: Arc<Account>,
    pub(crate) digest: Digest,
    purpose: Purpose,
    is_verified: AtomicBool,
    ledger_bytes: AtomicUsize,
    allowance_bytes: AtomicUsize,
}

impl Digest {
    /// The caller's flow, once a cell has accepted it.
    pub(crate) fn flow(self) -> Flow {
        Flow::Credential(self.0)
    }
}

impl Purpose {
    pub(crate) const KEEP_ALIVE: Purpose = Purpose { pool: Pool::KeepAlive, class: Class::Release };
    pub(crate) const OPEN: Purpose = Purpose { pool: Pool::Request, class: Class::Open };
    pub(crate) const ACQUIRE: Purpose = Purpose { pool: Pool::Request, class: Class::Acquire };
    pub(crate) const READ: Purpose = Purpose { pool: Pool::Request, class: Class::Read };
    pub(crate) const PUBLIC: Purpose = Purpose { pool: Pool::Public, class: Class::Open };
    /// Refused last, because a refusal closes the connection.
    pub(crate) const CONCURRENCY: Purpose = Purpose { pool: Pool::Concurrency, class: Class::Release };
}

impl Budget {
    pub(crate) fn new(memory: Memory) -> Arc<Budget> {
        let ledgers = Pool::ALL.map(|pool| Ledger::new(memory.pool_bytes(pool)));
        Arc::new(Budget {
            memory,
            hasher: RandomState::new(),
            books: Mutex::new(Books { ledgers, allowance_bytes: 0, verified: HashMap::new() }),
            connections: AtomicUsize::new(0),
            http1_connections: AtomicUsize::new(0),
            warnings: Default::default(),
        })
    }

    pub(crate) fn open(self: &Arc<Budget>, address: IpAddr) -> Arc<Account> {
        self.connections.fetch_add(1, Relaxed);
        Arc::new(Account {
            budget: Arc::clone(self),
            host: host_of(address),
            is_http1: AtomicBool::new(false),
            allowance_bytes: AtomicUsize::new(0),
            verified_requests: AtomicUsize::new(0),
            chunks_queued: AtomicU64::new(0),
            chunks_written: AtomicU64::new(0),
        })
    }

    /// Returns how many connections to keep, if they need more memory than the pools have left unused.
    /// `watch_bytes` is the most that the unread events of the current watches can take.
    pub(crate) fn connections_to_keep(&self, watch_bytes: usize) -> Option<usize> {
        let count = self.connections.load(Relaxed);
        let http1 = self.http1_connections.load(Relaxed).min(count);
        let books = self.books();
        let used = books.ledgers.iter().map(Ledger::total).sum::<usize>()
            + books.allowance_bytes
            + watch_bytes.min(self.memory.watch_buffer_bytes())
            + http1 * HTTP1_BYTES
            + (count - http1) * HTTP2_BYTES;
        let excess = used.saturating_sub(self.memory.bytes());
        (excess > 0).then(|| count.saturating_sub(excess.div_ceil(HTTP2_BYTES)))
    }

    pub(crate) fn used_bytes(&self, pool: Pool) -> usize {
        self.books().ledger(pool).total()
    }

    fn books(&self) -> MutexGuard<'_, Books> {
        self.books.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Books {
    fn ledger(&mut self, pool: Pool) -> &mut Ledger {
        &mut self.ledgers[pool as usize]
    }
}

impl Account {
    /// Lowers the connection's charge to that of HTTP/1.
    pub(crate) fn set_http1(&self) {
        if !self.is_http1.swap(true, Relaxed) {
            self.budget.http1_connections.fetch_add(1, Relaxed);
        }
    }

    pub(crate) fn is_http1(&self) -> bool {
        self.is_http1.load(Relaxed)
    }

    pub(crate) fn identify(&self, credentials: &Credentials) -> Digest {
        let hasher = &self.budget.hasher;
        Digest(match credentials {
            Credentials::Anonymous => hasher.hash_one((0, self.host)),
            Credentials::Token(token, _) => hasher.hash_one((1, token.expose())),
            Credentials::Certificate(name, _) => hasher.hash_one((2, name)),
        })
    }

    pub(crate) fn admit(
        self: &Arc<Account>,
        purpose: Purpose,
        digest: Digest,
        bytes: usize,
    ) -> Result<Permit, Problem> {
        let is_verified =
            self.budget.books().verified.get(&digest).is_some_and(|at| at.elapsed() < VERIFIED_FOR);
        let permit = Permit::new(self, purpose, digest, is_verified);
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
    fn new(account: &Arc<Account>, purpose: Purpose, digest: Digest, is_verified: bool) -> Permit {
        let permit = Permit {
            account: Arc::clone(account),
            digest,
            purpose,
            is_verified: AtomicBool::new(is_verified),
            ledger_bytes: AtomicUsize::new(0),
            allowance_bytes: AtomicUsize::new(0),
        };
        account.verified_requests.fetch_add(permit.verified_requests(), Relaxed);
        permit
    }

    pub(crate) fn is_verified(&self) -> bool {
        self.is_verified.load(Relaxed)
    }

    pub(crate) fn flow(&self) -> Flow {
        if self.is_verified() { self.digest.flow() } else { Flow::Host(self.account.host) }
    }

    /// Charges more memory to the same pool and flow, under a permit of its own.
    pub(crate) fn admit(&self, bytes: usize) -> Result<Permit, Problem> {
        let permit = Permit::new(&self.account, self.purpose, self.digest, self.is_verified());
        permit.grow(bytes).map(|()| permit)
    }

    /// Charges more memory to the flow or, if that is at its threshold, to the connection's allowance.
    pub(crate) fn grow(&self, bytes: usize) -> Result<(), Problem> {
        let Account { budget, allowance_bytes, host, .. } = &*self.account;
        let mut books = budget.books();
        let Purpose { pool, class } = self.charged_as();
        if books.ledger(pool).try_charge(self.flow(), class, bytes) {
            self.ledger_bytes.fetch_add(bytes, Relaxed);
            return Ok(());
        }
        if self.is_request() && allowance_bytes.load(Relaxed) + bytes <= ALLOWANCE_BYTES {
            books.allowance_bytes += bytes;
            allowance_bytes.fetch_add(bytes, Relaxed);
            self.allowance_bytes.fetch_add(bytes, Relaxed);
            return Ok(());
        }
        drop(books);
        if budget.warnings[pool as usize].allow() {
            tracing::warn!(
                pool = pool.name(),
                source = %host,
                is_verified = self.is_verified(),
                "a caller's share of a pool is full; if the load is legitimate, raise {MEMORY_SETTING}"
            );
        }
        Err(Problem::overloaded(pool.name()))
    }

    /// Charges a buffer that never shrinks, if `bytes` exceeds its `peak` size.
    pub(crate) fn grow_peak(&self, peak: &mut usize, bytes: usize) -> Result<(), Problem> {
        if bytes > *peak {
            self.grow(bytes - *peak)?;
            *peak = bytes;
        }
        Ok(())
    }

    /// Whether the flow uses more of the pool than is left.
    pub(crate) fn is_crowding(&self) -> bool {
        self.account.budget.books().ledger(self.charged_as().pool).headroom(self.flow(), Class::Acquire) == 0
    }

    /// Records that a cell accepted the caller, and moves this permit to the caller's flow if that has room.
    pub(crate) fn verify(&self) {
        let mut books = self.account.budget.books();
        if books.verified.len() >= VERIFIED_MAX {
            books.verified.clear();
        }
        books.verified.insert(self.digest, Instant::now());
        let Purpose { pool, class } = self.purpose;
        let bytes = self.ledger_bytes.load(Relaxed);
        if !self.is_verified() && books.ledger(pool).try_charge(self.digest.flow(), class, bytes) {
            books.ledger(Pool::Public).release(self.flow(), bytes);
            self.is_verified.store(true, Relaxed);
            self.account.verified_requests.fetch_add(self.verified_requests(), Relaxed);
        }
    }

    fn charged_as(&self) -> Purpose {
        if self.is_verified() {
            self.purpose
        } else if self.is_request() {
            Purpose::PUBLIC
        } else {
            Purpose { pool: Pool::Public, ..self.purpose }
        }
    }

    fn is_request(&self) -> bool {
        self.purpose.pool != Pool::Concurrency
    }

    fn verified_requests(&self) -> usize {
        usize::from(self.is_verified() && self.is_request())
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut books = self.account.budget.books();
        books.ledger(self.charged_as().pool).release(self.flow(), self.ledger_bytes.load(Relaxed));
        let allowance_bytes = self.allowance_bytes.load(Relaxed);
        books.allowance_bytes -= allowance_bytes;
        self.account.allowance_bytes.fetch_sub(allowance_bytes, Relaxed);
        self.account.verified_requests.fetch_sub(self.verified_requests(), Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::REQUEST_BYTES;

    const BALANCER: [u8; 4] = [10, 0, 0, 1];

    fn budget(verified: &[u64]) -> Arc<Budget> {
        let budget = Budget::new(Memory::from_mib(Memory::DEFAULT_MIB));
        for digest in verified {
            budget.open(BALANCER.into()).admit(Purpose::OPEN, Digest(*digest), 1).unwrap().verify();
        }
        budget
    }

    /// Takes all that one new connection can get.
    fn fill(budget: &Arc<Budget>, address: [u8; 4], purpose: Purpose, digest: u64) -> Vec<Permit> {
        let account = budget.open(address.into());
        std::iter::from_fn(|| account.admit(purpose, Digest(digest), REQUEST_BYTES).ok()).collect()
    }

    fn percent(budget: &Budget, pool: Pool) -> usize {
        100 * (budget.used_bytes(pool) + REQUEST_BYTES) / budget.memory.pool_bytes(pool)
    }

    #[test]
    fn one_caller_leaves_room_for_another_however_many_connections_it_has() {
        let budget = budget(&[1, 2]);
        let flood: Vec<_> = (0..10_000).flat_map(|_| fill(&budget, BALANCER, Purpose::ACQUIRE, 1)).collect();
        assert_eq!(percent(&budget, Pool::Request), 50);
        assert!(fill(&budget, BALANCER, Purpose::KEEP_ALIVE, 1).len() > 9_000);
        assert!(fill(&budget, BALANCER, Purpose::ACQUIRE, 2).len() > 5_000);
        drop(flood);
        assert_eq!(Pool::ALL.map(|pool| budget.used_bytes(pool)), [0; 4]);
        assert_eq!(budget.books().allowance_bytes, 0);
    }

    #[test]
    fn invented_tokens_share_the_flow_of_their_host() {
        let budget = budget(&[1]);
        let flood: Vec<_> =
            (2..300).flat_map(|token| fill(&budget, BALANCER, Purpose::KEEP_ALIVE, token)).collect();
        assert!(flood.iter().all(|permit| permit.flow() == Flow::host(BALANCER.into())));
        assert_eq!((percent(&budget, Pool::Public), percent(&budget, Pool::KeepAlive)), (33, 0));
        assert!(fill(&budget, BALANCER, Purpose::KEEP_ALIVE, 1).len() > 9_000);
        assert!(fill(&budget, [10, 0, 0, 2], Purpose::KEEP_ALIVE, 300).len() > 2_000);
    }

    #[test]
    fn new_caller_behind_a_flooded_load_balancer_gets_its_first_request() {
        let budget = budget(&[]);
        let _flood = fill(&budget, BALANCER, Purpose::OPEN, 1);
        let newcomer = budget.open(BALANCER.into());
        let first = newcomer.admit(Purpose::OPEN, Digest(2), REQUEST_BYTES).unwrap();
        let detail = first.grow(ALLOWANCE_BYTES).unwrap_err().detail;
        assert!(detail.contains("`public`") && detail.contains("--memory-mib"), "{detail}");
        assert!(newcomer.is_idle());
        first.verify();
        assert!(
            first.flow() == Flow::Credential(2) && first.grow(ALLOWANCE_BYTES).is_ok() && !newcomer.is_idle()
        );
        drop(first);
        assert!(newcomer.is_idle());
    }

    #[test]
    fn verification_does_not_take_a_flow_beyond_its_threshold() {
        let budget = budget(&[]);
        let early = fill(&budget, BALANCER, Purpose::KEEP_ALIVE, 1);
        early[0].verify();
        let _late = fill(&budget, BALANCER, Purpose::KEEP_ALIVE, 1);
        early.iter().for_each(Permit::verify);
        assert_eq!(percent(&budget, Pool::KeepAlive), 66);
    }

    #[test]
    fn connections_borrow_the_memory_that_the_pools_do_not_use() {
        let budget = budget(&[1]);
        let accounts: Vec<_> = (0..10_000).map(|_| budget.open(BALANCER.into())).collect();
        assert_eq!(budget.connections_to_keep(0), None);
        let permits = fill(&budget, BALANCER, Purpose::READ, 1);
        assert!(permits[0].is_crowding());
        assert!((8_000..9_000).contains(&budget.connections_to_keep(usize::MAX).unwrap()));
        accounts.iter().for_each(|account| account.set_http1());
        assert_eq!(budget.connections_to_keep(usize::MAX), None);
        drop(accounts);
        assert_eq!((budget.http1_connections.load(Relaxed), budget.memory.connections()), (0, 4_096));
    }
}
