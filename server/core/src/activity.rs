//! What each namespace's clients are doing, for metrics and diagnosis (`docs/ops/monitoring.md`).
//!
//! Invariants:
//! - The counts are local to a replica, and never affect behaviour.
//! - A bounded number of namespaces is tracked by name. All others share one set of counts.

use std::collections::BTreeMap;

use lockstep_wire::diagnosis::{EXPIRY_WINDOW_MINUTES, Example, RecentCounts, UsageRow};
use lockstep_wire::limit::VIEW_ROWS_MAX;
use lockstep_wire::policy::namespace_of;
use lockstep_wire::{RequestId, SessionId, Status};

use crate::stats::Histogram;
use crate::table::{SessionRef, Table, key_of};
use crate::time::{Span, Time};

/// Number of tracked namespaces that the cells of a cluster share equally.
const TRACKED_MAX: usize = 1_024;
/// Rates cover the current period and the previous one.
const PERIOD: Span = Span::from_ms(5_000);
const MINUTE: Span = Span::from_ms(60_000);
/// How long a namespace without locks or requests stays tracked.
const IDLE_MAX: Span = Span::from_ms(3_600_000);
/// When no room is left, one in this many namespaces is evicted per period.
const EVICTION_DIVISOR: usize = 8;
/// Number of an expiring session's claims that are examined to name it in their namespaces.
const NAMED_CLAIMS_MAX: usize = 8;

/// How an acquire ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AcquireOutcome {
    /// The lock was granted, with or without a wait.
    Granted,
    /// A try-lock found the lock taken.
    Busy,
    /// A wait reached its timeout.
    TimedOut,
    /// A wait was cancelled, or its session ended.
    Cancelled,
}

impl AcquireOutcome {
    /// The metric labels, in the order of the variants.
    pub const NAMES: [&str; 4] = ["granted", "busy", "timed_out", "cancelled"];
}

/// The rejections that count as refusals. Redirects and invalid requests do not.
pub const REFUSALS: [Status; 5] =
    [Status::Denied, Status::QuotaExceeded, Status::Limit, Status::Overloaded, Status::NoSpace];

/// A namespace's counters since it became tracked. They grow only while this replica leads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamespaceStats {
    /// Log entries that name one of its locks.
    pub writes: u64,
    /// Finished acquires, by [`AcquireOutcome`].
    pub acquires: [u64; AcquireOutcome::NAMES.len()],
    /// Refused writes, in the order of [`REFUSALS`].
    pub refusals: [u64; REFUSALS.len()],
    /// Duration of the acquires that were queued.
    pub waits: Histogram,
    /// Holds that ended because their session expired.
    pub expired_session_holds: u64,
    /// Sessions that expired with such holds.
    pub expired_sessions: u64,
    /// Leases that ended without a release.
    pub expired_leases: u64,
}

impl Default for NamespaceStats {
    fn default() -> NamespaceStats {
        NamespaceStats {
            writes: 0,
            acquires: Default::default(),
            refusals: Default::default(),
            waits: Histogram::for_waits(),
            expired_session_holds: 0,
            expired_sessions: 0,
            expired_leases: 0,
        }
    }
}

/// The hash of a namespace, which a pending call carries instead of its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum NamespaceKey {
    Hash(u64),
    /// A namespace in which the caller may not lock. It is never tracked.
    Foreign,
}

impl NamespaceKey {
    pub(crate) fn of(namespace: &str) -> NamespaceKey {
        NamespaceKey::Hash(key_of(namespace))
    }
}

/// The latest event of one kind.
#[derive(Debug, Default)]
struct Latest {
    lock: String,
    client_id: String,
}

impl Latest {
    fn set(&mut self, lock: &str, client_id: &str) {
        lock.clone_into(&mut self.lock);
        client_id.clone_into(&mut self.client_id);
    }

    fn example(&self) -> Example<'_> {
        Example { lock: &self.lock, client_id: &self.client_id }
    }
}

/// The activity of one namespace, or of all untracked ones.
#[derive(Debug, Default)]
pub(crate) struct Namespace {
    /// Empty for the untracked namespaces.
    pub(crate) name: String,
    pub(crate) stats: NamespaceStats,
    current: RecentCounts,
    previous: RecentCounts,
    /// Expired holders per minute, newest first.
    expiries: [u32; EXPIRY_WINDOW_MINUTES],
    last_expired_session: SessionId,
    latest_busy: Latest,
    latest_expiry: Latest,
    expired_at: Option<Time>,
    idle_for: Span,
}

impl Namespace {
    pub(crate) fn on_write(&mut self) {
        self.stats.writes += 1;
        self.current.writes += 1;
    }

    /// Counts a reply to any write, if it is a refusal.
    pub(crate) fn on_rejection(&mut self, status: Status) {
        if let Some(index) = REFUSALS.iter().position(|refusal| *refusal == status) {
            self.stats.refusals[index] += 1;
            self.current.refusals += 1;
        }
    }

    /// Counts a reply to an acquire, if it is final. `waited` is set if the acquire was queued.
    pub(crate) fn on_acquire_reply(&mut self, status: Status, waited: Option<Span>) {
        let outcome = match (status, waited) {
            (Status::Ok, _) => AcquireOutcome::Granted,
            (Status::TimedOut, None) => AcquireOutcome::Busy,
            (Status::TimedOut, Some(_)) => AcquireOutcome::TimedOut,
            (Status::Cancelled | Status::SessionExpired, Some(_)) => AcquireOutcome::Cancelled,
            _ => return,
        };
        self.stats.acquires[outcome as usize] += 1;
        if outcome == AcquireOutcome::Granted {
            self.current.grants += 1;
        } else {
            self.current.failures += 1;
        }
        if let Some(waited) = waited {
            self.stats.waits.observe(waited);
        }
    }

    pub(crate) fn recent(&self) -> RecentCounts {
        let current = self.current;
        let previous = self.previous;
        RecentCounts {
            writes: current.writes + previous.writes,
            grants: current.grants + previous.grants,
            failures: current.failures + previous.failures,
            refusals: current.refusals + previous.refusals,
        }
    }

    fn recent_requests(&self) -> u64 {
        let recent = self.recent();
        recent.writes + recent.refusals
    }

    /// Completes a row that has the namespace's name, holds and waits.
    pub(crate) fn fill<'a>(&'a self, usage: UsageRow<'a>, now: Time) -> UsageRow<'a> {
        let expiry_age_ms = self.expired_at.map_or(0, |at| now.since(at).ms());
        UsageRow {
            recent: self.recent(),
            expired_holders: self.expiries.iter().sum(),
            latest_busy: self.latest_busy.example(),
            latest_expiry: self.latest_expiry.example(),
            expiry_age_ms: u32::try_from(expiry_age_ms).unwrap_or(u32::MAX),
            ..usage
        }
    }
}

/// The activity of a cell's namespaces.
#[derive(Debug)]
pub(crate) struct Activity {
    tracked: BTreeMap<NamespaceKey, Namespace>,
    tracked_max: usize,
    untracked: Namespace,
    previous_started: Time,
    current_started: Time,
    minute_started: Time,
}

impl Activity {
    pub(crate) fn new(cells: u16, now: Time) -> Activity {
        Activity {
            tracked: BTreeMap::new(),
            tracked_max: (TRACKED_MAX / usize::from(cells)).min(VIEW_ROWS_MAX),
            untracked: Namespace::default(),
            previous_started: now,
            current_started: now,
            minute_started: now,
        }
    }

    /// Whether the namespace is untracked, although there is room for it.
    pub(crate) fn can_track(&self, key: NamespaceKey) -> bool {
        key != NamespaceKey::Foreign
            && self.tracked.len() < self.tracked_max
            && !self.tracked.contains_key(&key)
    }

    pub(crate) fn track(&mut self, namespace: &str) {
        let key = NamespaceKey::of(namespace);
        if self.can_track(key) {
            self.tracked.insert(key, Namespace { name: namespace.to_owned(), ..Namespace::default() });
        }
    }

    pub(crate) fn tracked(&self) -> impl Iterator<Item = &Namespace> {
        self.tracked.values()
    }

    pub(crate) fn untracked(&self) -> &Namespace {
        &self.untracked
    }

    pub(crate) fn get(&self, namespace: &str) -> Option<&Namespace> {
        self.tracked.get(&NamespaceKey::of(namespace)).filter(|it| it.name == namespace)
    }

    /// Returns the counts to which a namespace's events are added.
    pub(crate) fn counts(&mut self, key: NamespaceKey) -> &mut Namespace {
        self.tracked.get_mut(&key).unwrap_or(&mut self.untracked)
    }

    /// Like [`Activity::counts`], but compares the names, so that a hash collision cannot reveal a lock.
    fn counts_of_lock(&mut self, lock: &str) -> &mut Namespace {
        let namespace = namespace_of(lock);
        let tracked = self.tracked.get_mut(&NamespaceKey::of(namespace));
        tracked.filter(|it| it.name == namespace).unwrap_or(&mut self.untracked)
    }

    /// The time that [`Namespace::recent`] covers.
    pub(crate) fn window(&self, now: Time) -> Span {
        now.since(self.previous_started).max(Span::from_ms(1_000))
    }

    /// Remembers who last found a lock taken.
    pub(crate) fn on_busy(&mut self, lock: &str, client_id: &str) {
        self.counts_of_lock(lock).latest_busy.set(lock, client_id);
    }

    /// Remembers a session's name and oldest holds. Its record may be gone by the time that they end.
    pub(crate) fn on_session_expiring(&mut self, session: SessionRef<'_>) {
        let mut previous = "";
        for hold in session.claims().take(NAMED_CLAIMS_MAX).filter(|claim| claim.token.0 != 0) {
            let namespace = namespace_of(hold.name);
            if namespace != previous {
                self.track(namespace);
                self.counts_of_lock(hold.name).latest_expiry.set(hold.name, session.client_id());
            }
            previous = namespace;
        }
    }

    pub(crate) fn on_hold_expired(
        &mut self,
        lock: &str,
        session: SessionId,
        acquire_id: RequestId,
        now: Time,
    ) {
        self.track(namespace_of(lock));
        let counts = self.counts_of_lock(lock);
        counts.expired_at = Some(now);
        if acquire_id == RequestId::LEASE {
            counts.stats.expired_leases += 1;
            counts.expiries[0] += 1;
            counts.latest_expiry.set(lock, "");
            return;
        }
        counts.stats.expired_session_holds += 1;
        // A session's holds are reaped one after another.
        if std::mem::replace(&mut counts.last_expired_session, session) != session {
            counts.stats.expired_sessions += 1;
            counts.expiries[0] += 1;
        }
    }

    /// Starts a new period if one is due, and revises which namespaces are tracked.
    pub(crate) fn on_time(&mut self, table: &Table, now: Time) {
        let elapsed = now.since(self.current_started);
        if elapsed < PERIOD {
            return;
        }
        self.previous_started = self.current_started;
        self.current_started = now;
        let is_new_minute = now.since(self.minute_started) >= MINUTE;
        if is_new_minute {
            self.minute_started = now;
        }
        for namespace in self.tracked.values_mut().chain([&mut self.untracked]) {
            namespace.previous = std::mem::take(&mut namespace.current);
            if is_new_minute {
                namespace.expiries.rotate_right(1);
                namespace.expiries[0] = 0;
            }
            let is_used = namespace.recent_requests() > 0 || table.usage_of(&namespace.name).holds > 0;
            namespace.idle_for = Span(if is_used { 0 } else { namespace.idle_for.0 + elapsed.0 });
        }
        self.tracked.retain(|_, namespace| namespace.idle_for < IDLE_MAX);
        // Followers do this too. Their series then start at zero, and `increase()` sees all events after a
        // failover.
        for namespace in table.namespaces_in_use().take(self.tracked_max) {
            self.track(namespace);
        }
        if self.tracked.len() == self.tracked_max {
            self.evict_quietest(table, now);
        }
        if let Some(largest) = table.usage.largest().filter(|name| self.get(name).is_none()) {
            // Even if it is idle, because an operator must learn who fills the cell.
            if self.tracked.len() == self.tracked_max {
                self.tracked.pop_first();
            }
            self.track(largest);
        }
    }

    /// Makes room if the untracked namespaces are busier. The next to write take it, which favours the
    /// busiest.
    fn evict_quietest(&mut self, table: &Table, now: Time) {
        let is_quieter = |namespace: &Namespace| namespace.recent_requests() < self.untracked.recent().writes;
        let mut candidates: Vec<_> = self.tracked.iter().filter(|(_, it)| is_quieter(it)).collect();
        candidates.retain(|(_, namespace)| Some(&*namespace.name) != table.usage.largest());
        candidates.sort_by_cached_key(|(_, namespace)| {
            let row = namespace.fill(table.usage_of(&namespace.name), now);
            (row.expired_holders, namespace.recent_requests(), row.holds + row.waits)
        });
        candidates.truncate(self.tracked_max / EVICTION_DIVISOR);
        let evicted: Vec<NamespaceKey> = candidates.into_iter().map(|(key, _)| *key).collect();
        self.tracked.retain(|key, _| !evicted.contains(key));
    }
}
