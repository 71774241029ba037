//! An independent safety check of exclusive grants (mutual exclusion in `docs/guarantees.md`).
//!
//! When a client receives a grant, the checker checks that:
//!
//! 1. The token is greater than all earlier tokens for that name.
//! 2. No other client of this run has a valid lease on the name.
//!
//! Checking in order of receipt is sound: the next grant happens only after the holder has received and
//! released its own, or its lease has run out.
//!
//! To rule out false positives, a lease is recorded before the client uses it and removed before the client
//! releases it. It also lapses at the deadline that the session had at grant time, unless the workload
//! reports a later one. Shared holds are not checked.

use std::fmt;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use lockstep_client_core::Time;
use lockstep_wire::FencingToken;
use serde::Serialize;

/// Further violations are only counted.
const VIOLATIONS_KEPT_MAX: usize = 16;

/// Identifies a lock name within a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct NameIndex(pub(crate) u32);

/// Identifies a simulated client within a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ClientIndex(pub(crate) u32);

/// A hold as seen by its client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Lease {
    pub(crate) client: ClientIndex,
    pub(crate) token: FencingToken,
    /// The hold is valid at least until this time, unless released.
    pub(crate) until: Time,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Violation {
    /// A grant's token was not greater than `before`, the greatest earlier token.
    TokenNotIncreasing { name: NameIndex, granted: Lease, before: FencingToken },
    /// A lock was granted while another client's lease was valid.
    TwoHolders { name: NameIndex, granted: Lease, other: Lease },
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Violation::TokenNotIncreasing { name, granted, before } => write!(
                f,
                "name {}: client {} was granted token {}, not greater than the earlier token {before}",
                name.0, granted.client.0, granted.token
            ),
            Violation::TwoHolders { name, granted, other } => write!(
                f,
                "name {}: client {} was granted token {} while client {} held it with token {}",
                name.0, granted.client.0, granted.token, other.client.0, other.token
            ),
        }
    }
}

/// The results of the safety checks.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Safety {
    /// Grants that were checked.
    pub(crate) grants: u64,
    pub(crate) violations_total: u64,
    /// Descriptions of the first few violations.
    pub(crate) violations: Vec<String>,
}

impl Safety {
    /// Merges the results of another checker.
    pub(crate) fn add(&mut self, other: &Safety) {
        self.grants += other.grants;
        self.violations_total += other.violations_total;
        self.violations.extend_from_slice(&other.violations);
    }

    /// Records the violations that another check has found, if any.
    pub(crate) fn add_violations(&mut self, count: u64, description: String) {
        self.violations_total += count;
        if count > 0 {
            self.violations.push(description);
        }
    }
}

#[derive(Debug, Default)]
struct Entry {
    grants: u64,
    token_max: FencingToken,
    holder: Option<Lease>,
}

/// The holders and tokens of one run, shared by all executors.
#[derive(Debug)]
pub(crate) struct GrantChecker {
    entries: Vec<Mutex<Entry>>,
    violations_total: AtomicU64,
    kept: Mutex<Vec<Violation>>,
}

impl GrantChecker {
    /// Creates an empty checker for `names` locks.
    pub(crate) fn new(names: u32) -> GrantChecker {
        GrantChecker {
            entries: (0..names).map(|_| Mutex::default()).collect(),
            violations_total: AtomicU64::new(0),
            kept: Mutex::default(),
        }
    }

    /// Checks and records a grant. `now` must not precede its receipt.
    ///
    /// # Panics
    /// Panics if `name` is out of range.
    pub(crate) fn on_granted(&self, name: NameIndex, granted: Lease, now: Time) {
        let mut entry = self.entry(name);
        if granted.token <= entry.token_max {
            self.report(Violation::TokenNotIncreasing { name, granted, before: entry.token_max });
        }
        if let Some(other) = entry.holder
            && other.client != granted.client
            && now < other.until
        {
            self.report(Violation::TwoHolders { name, granted, other });
        }
        entry.grants += 1;
        entry.token_max = entry.token_max.max(granted.token);
        entry.holder = Some(granted);
    }

    /// Records a later deadline of a hold.
    ///
    /// # Panics
    /// Panics if `name` is out of range.
    pub(crate) fn on_renewed(&self, name: NameIndex, renewed: Lease) {
        let mut entry = self.entry(name);
        if entry.holder.is_some_and(|holder| holder.token == renewed.token) {
            entry.holder = Some(renewed);
        }
    }

    /// Records that a client stopped using its hold. Call this before sending the release.
    ///
    /// # Panics
    /// Panics if `name` is out of range.
    pub(crate) fn on_released(&self, name: NameIndex, client: ClientIndex, token: FencingToken) {
        let mut entry = self.entry(name);
        if entry.holder.is_some_and(|holder| holder.client == client && holder.token == token) {
            entry.holder = None;
        }
    }

    pub(crate) fn has_violation(&self) -> bool {
        self.violations_total.load(Ordering::Relaxed) > 0
    }

    /// Counts the locks that have been granted at least once.
    pub(crate) fn names_granted(&self) -> u64 {
        self.entries.iter().map(|entry| entry.lock().expect("mutex poisoned").grants.min(1)).sum()
    }

    pub(crate) fn safety(&self) -> Safety {
        Safety {
            grants: self.entries.iter().map(|entry| entry.lock().expect("mutex poisoned").grants).sum(),
            violations_total: self.violations_total.load(Ordering::Relaxed),
            violations: self.kept.lock().expect("mutex poisoned").iter().map(ToString::to_string).collect(),
        }
    }

    fn entry(&self, name: NameIndex) -> std::sync::MutexGuard<'_, Entry> {
        self.entries[name.0 as usize].lock().expect("mutex poisoned")
    }

    fn report(&self, violation: Violation) {
        self.violations_total.fetch_add(1, Ordering::Relaxed);
        let mut kept = self.kept.lock().expect("mutex poisoned");
        if kept.len() < VIOLATIONS_KEPT_MAX {
            kept.push(violation);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAME: NameIndex = NameIndex(0);

    fn lease(client: u32, token: u64, until: u64) -> Lease {
        Lease { client: ClientIndex(client), token: FencingToken(token), until: Time(until) }
    }

    #[test]
    fn sequential_grants_are_valid() {
        let checker = GrantChecker::new(1);
        for token in 1..10 {
            let client = u32::try_from(token % 3).expect("value is in range");
            checker.on_granted(NAME, lease(client, token, 1_000), Time(token));
            checker.on_released(NAME, ClientIndex(client), FencingToken(token));
        }
        assert_eq!(checker.safety().violations_total, 0);
    }

    #[test]
    fn grant_during_another_lease_is_a_violation() {
        let checker = GrantChecker::new(1);
        checker.on_granted(NAME, lease(1, 5, 1_000), Time(10));
        checker.on_granted(NAME, lease(2, 6, 1_000), Time(999));
        let other = lease(1, 5, 1_000);
        let granted = lease(2, 6, 1_000);
        assert_eq!(*checker.kept.lock().unwrap(), [Violation::TwoHolders { name: NAME, granted, other }]);
    }

    #[test]
    fn grant_at_previous_local_deadline_is_valid() {
        let checker = GrantChecker::new(1);
        checker.on_granted(NAME, lease(1, 5, 1_000), Time(10));
        checker.on_granted(NAME, lease(2, 6, 2_000), Time(1_000));
        assert_eq!(checker.safety().violations_total, 0);
    }

    #[test]
    fn repeated_or_decreasing_token_is_a_violation() {
        let checker = GrantChecker::new(2);
        for token in [5, 5, 4] {
            checker.on_granted(NAME, lease(1, token, 1_000), Time(10));
            checker.on_released(NAME, ClientIndex(1), FencingToken(token));
        }
        checker.on_granted(NameIndex(1), lease(1, 1, 1_000), Time(10));
        assert_eq!(checker.safety().violations_total, 2, "tokens are tracked per name");
        let before = FencingToken(5);
        let expected = [5, 4].map(|token| Violation::TokenNotIncreasing {
            name: NAME,
            granted: lease(1, token, 1_000),
            before,
        });
        assert_eq!(*checker.kept.lock().unwrap(), expected);
    }

    #[test]
    fn late_release_does_not_clear_new_holder() {
        let checker = GrantChecker::new(1);
        checker.on_granted(NAME, lease(1, 5, 100), Time(10));
        checker.on_granted(NAME, lease(2, 6, 1_000), Time(200));
        checker.on_released(NAME, ClientIndex(1), FencingToken(5));
        checker.on_granted(NAME, lease(3, 7, 1_000), Time(300));
        assert_eq!(checker.safety().violations_total, 1);
    }

    #[test]
    fn violations_beyond_the_kept_ones_are_counted() {
        let checker = GrantChecker::new(1);
        for _ in 0..100 {
            checker.on_granted(NAME, lease(1, 1, 0), Time(10));
        }
        assert_eq!(checker.safety().violations_total, 99);
        assert_eq!(checker.safety().violations.len(), VIOLATIONS_KEPT_MAX);
    }
}
