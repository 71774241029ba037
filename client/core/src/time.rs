//! Time and timers. The driver supplies all timestamps; the core never reads a clock.

use std::collections::BTreeSet;
use std::hash::Hash;

use lockstep_wire::mutant;

use crate::collections::IdMap;

/// Nanoseconds since an arbitrary origin, on a clock that keeps running during suspend (`CLOCK_BOOTTIME`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Time(pub u64);

impl Time {
    /// A time that is never reached.
    pub const NEVER: Time = Time(u64::MAX);

    /// Adds milliseconds, saturating.
    pub fn plus_ms(self, ms: u64) -> Time {
        self.plus_ns(ms.saturating_mul(1_000_000))
    }

    /// Adds nanoseconds, saturating.
    pub fn plus_ns(self, ns: u64) -> Time {
        Time(self.0.saturating_add(ns))
    }

    /// Returns the local deadline for a validity that the cell granted to a request sent at `self`.
    #[doc(hidden)]
    pub fn plus_validity(self, ms: u32) -> Time {
        self.plus_ns(validity_ns(ms))
    }

    /// Returns the whole milliseconds since `earlier`, saturating at 0.
    pub fn ms_since(self, earlier: Time) -> u64 {
        self.0.saturating_sub(earlier.0) / 1_000_000
    }
}

/// Subtracts the margin for clock drift: 1,000 ppm plus 5 ms (see `docs/design/client.md`).
pub(super) fn validity_ns(ms: u32) -> u64 {
    mutant!(DriftMarginCapped, {
        if ms > 3_600_000 {
            return u64::from(ms - 3_605) * 1_000_000;
        }
    });
    (u64::from(ms) * 999_000).saturating_sub(5_000_000)
}

/// A timer queue with at most one deadline per key.
#[derive(Debug)]
pub(super) struct Timers<K> {
    by_time: BTreeSet<(Time, K)>,
    by_key: IdMap<K, Time>,
}

impl<K: Copy + Ord + Hash> Timers<K> {
    pub(super) fn new() -> Timers<K> {
        Timers { by_time: BTreeSet::new(), by_key: IdMap::default() }
    }

    /// Sets or replaces the deadline of `key`.
    pub(super) fn set(&mut self, key: K, at: Time) {
        self.clear(key);
        if at < Time::NEVER {
            self.by_key.insert(key, at);
            self.by_time.insert((at, key));
        }
    }

    pub(super) fn clear(&mut self, key: K) {
        if let Some(at) = self.by_key.remove(&key) {
            self.by_time.remove(&(at, key));
        }
    }

    /// Returns the earliest deadline.
    pub(super) fn first(&self) -> Option<Time> {
        self.by_time.first().map(|(at, _)| *at)
    }

    /// Removes and returns the earliest key that is due by `until`.
    pub(super) fn take_due(&mut self, until: Time) -> Option<K> {
        let (at, key) = *self.by_time.first()?;
        if at > until {
            return None;
        }
        self.by_time.pop_first();
        self.by_key.remove(&key);
        Some(key)
    }
}

/// A timer queue for timeouts, which are almost always cleared before they expire.
///
/// New timers stay unsorted until the earliest of them would have been due. Only those still set by then are
/// sorted, each once.
#[derive(Debug)]
pub struct LazyTimers<K> {
    unsorted: IdMap<K, Time>,
    /// A lower bound of the deadlines in `unsorted`, or `None` if it is empty.
    sort_at: Option<Time>,
    sorted: Timers<K>,
}

impl<K: Copy + Ord + Hash> Default for LazyTimers<K> {
    fn default() -> LazyTimers<K> {
        LazyTimers { unsorted: IdMap::default(), sort_at: None, sorted: Timers::new() }
    }
}

impl<K: Copy + Ord + Hash> LazyTimers<K> {
    /// Sets or replaces the deadline of `key`.
    pub fn set(&mut self, key: K, at: Time) {
        self.clear(key);
        if at < Time::NEVER {
            self.unsorted.insert(key, at);
            self.sort_at = Some(self.sort_at.map_or(at, |bound| bound.min(at)));
        }
    }

    /// Removes the deadline of `key`.
    pub fn clear(&mut self, key: K) {
        if self.unsorted.remove(&key).is_none() {
            self.sorted.clear(key);
        } else if self.unsorted.is_empty() {
            self.sort_at = None;
        }
    }

    /// Returns a lower bound of the earliest deadline.
    pub fn first(&self) -> Option<Time> {
        self.sort_at.into_iter().chain(self.sorted.first()).min()
    }

    /// Removes and returns the earliest key that is due by `until`.
    pub fn take_due(&mut self, until: Time) -> Option<K> {
        if self.sort_at.take_if(|at| *at <= until).is_some() {
            for (key, at) in self.unsorted.take_sorted() {
                self.sorted.set(key, at);
            }
        }
        self.sorted.take_due(until)
    }
}

#[cfg(test)]
mod tests {
    use lockstep_wire::rng::Rng;

    use super::*;

    #[test]
    fn lazy_timers_fire_like_sorted_timers() {
        let mut rng = Rng::new(1);
        let mut lazy = LazyTimers::default();
        let mut model = Timers::new();
        for now in (0..20_000).map(Time) {
            let key = rng.below(8);
            let at = if rng.below(2) == 0 { Time::NEVER } else { now.plus_ns(rng.below(30)) };
            lazy.set(key, at);
            model.set(key, at);
            assert!(lazy.first() <= model.first() && lazy.first().is_some() == model.first().is_some());
            if rng.below(4) == 0 {
                while let Some(key) = model.take_due(now) {
                    assert_eq!(lazy.take_due(now), Some(key));
                }
                assert_eq!(lazy.take_due(now), None);
                assert!(lazy.first().is_none_or(|at| at > now), "the driver would spin");
            }
        }
    }
}
