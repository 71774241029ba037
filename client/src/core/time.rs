//! Time and timers. The driver supplies all timestamps; the core never reads a clock.

use std::collections::{BTreeMap, BTreeSet};

/// Nanoseconds since a driver-chosen origin, on a clock that keeps running during suspend (`CLOCK_BOOTTIME`).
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

    /// Returns the whole milliseconds since `earlier`, saturating at 0.
    pub fn ms_since(self, earlier: Time) -> u64 {
        self.0.saturating_sub(earlier.0) / 1_000_000
    }
}

/// A timer queue with at most one deadline per key.
#[derive(Debug)]
pub(super) struct Timers<K> {
    by_time: BTreeSet<(Time, K)>,
    by_key: BTreeMap<K, Time>,
}

impl<K: Copy + Ord> Timers<K> {
    pub(super) fn new() -> Timers<K> {
        Timers { by_time: BTreeSet::new(), by_key: BTreeMap::new() }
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
        self.clear(key);
        Some(key)
    }
}
