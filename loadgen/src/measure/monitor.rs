//! The state that all executors of a run share: the measurement window, live counters and gaps.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock};

use lockstep_client_core::Time;

use super::recent::RecentLatencies;
use super::recovery::Recovery;
use super::timeline::{LeaderChange, Operation, interval_ms};

#[derive(Debug)]
pub(crate) struct Monitor {
    /// Start of the window, or `Time::NEVER` until it is announced.
    begin: AtomicU64,
    end: AtomicU64,
    /// Across all clients.
    pub(crate) gap: Gap,
    /// Tracked per cell, because healthy cells would mask a stalled one.
    pub(crate) cell_gaps: Vec<Gap>,
    pub(crate) recent: RecentLatencies,
    /// The operation whose successes `done` counts.
    pub(crate) counted: Operation,
    pub(crate) done: AtomicU64,
    pub(crate) errors: AtomicU64,
    /// Errors and lost sessions, including those outside the window.
    pub(crate) failures: AtomicU64,
    /// Sessions that are open now.
    pub(crate) sessions: AtomicU64,
    /// Long-lived locks granted so far.
    pub(crate) locks: AtomicU64,
    /// Includes failures outside the window.
    pub(crate) opens_failed: AtomicU64,
    /// Within the window: connections that were replaced unexpectedly, and second connections that were
    /// opened.
    pub(crate) reconnects: AtomicU64,
    pub(crate) probes: AtomicU64,
    /// Within the window: all connection attempts, and those in which TCP reported an error.
    pub(crate) dials: AtomicU64,
    dials_failed: AtomicU64,
    /// In a storm with a fault, every client must be served again after this time.
    pub(crate) fault_completed_at: OnceLock<Time>,
    recovery: Mutex<Recovery>,
    is_stopped: AtomicBool,
    /// The last known leader endpoint of each cell, and the changes within the window.
    leaders: Mutex<Leaders>,
}

#[derive(Debug, Default)]
struct Leaders {
    known: BTreeMap<u16, String>,
    changes: Vec<LeaderChange>,
    /// Whether each cell's leader replied to any client after the load ended.
    responsive_at_end: BTreeMap<u16, bool>,
}

impl Monitor {
    pub(crate) fn new(counted: Operation, cells: u16) -> Monitor {
        Monitor {
            counted,
            begin: AtomicU64::new(Time::NEVER.0),
            end: AtomicU64::new(Time::NEVER.0),
            gap: Gap::default(),
            cell_gaps: (0..cells).map(|_| Gap::default()).collect(),
            recent: RecentLatencies::new(),
            done: AtomicU64::new(0),
            errors: AtomicU64::new(0),
            failures: AtomicU64::new(0),
            sessions: AtomicU64::new(0),
            locks: AtomicU64::new(0),
            opens_failed: AtomicU64::new(0),
            reconnects: AtomicU64::new(0),
            probes: AtomicU64::new(0),
            dials: AtomicU64::new(0),
            dials_failed: AtomicU64::new(0),
            fault_completed_at: OnceLock::new(),
            recovery: Mutex::default(),
            is_stopped: AtomicBool::new(false),
            leaders: Mutex::default(),
        }
    }

    /// Announces the window in which the load is measured.
    pub(crate) fn begin(&self, begin: Time, end: Time) {
        for gap in self.cell_gaps.iter().chain([&self.gap]) {
            gap.last_success.store(begin.0, Ordering::Relaxed);
        }
        self.end.store(end.0, Ordering::Relaxed);
        // Stored last, so that a thread that sees `begin` also sees `end`.
        self.begin.store(begin.0, Ordering::Release);
    }

    /// Stops the load, even if the measurement has not started.
    pub(crate) fn stop(&self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_measuring(&self, now: Time) -> bool {
        self.begin.load(Ordering::Acquire) <= now.0 && now.0 < self.end.load(Ordering::Relaxed)
    }

    /// Returns the timeline interval that is closest to `now`.
    pub(super) fn interval(&self, now: Time) -> usize {
        let window_ms = self.end().ms_since(self.started_at()).max(1);
        let elapsed_ms = now.ms_since(self.started_at()).min(window_ms - 1);
        usize::try_from(elapsed_ms / interval_ms(window_ms)).expect("interval fits in usize")
    }

    /// Records that `endpoint` replied as the leader of `cell`.
    pub(crate) fn on_served(&self, cell: u16, endpoint: &str, now: Time) {
        let mut leaders = self.leaders.lock().expect("mutex poisoned");
        let before = leaders.known.insert(cell, endpoint.to_owned());
        if before.is_some_and(|before| before != endpoint) && self.is_measuring(now) {
            let at_ms = now.ms_since(self.started_at());
            let endpoint = endpoint.to_owned();
            leaders.changes.push(LeaderChange { at_ms, cell, endpoint });
        }
    }

    pub(crate) fn on_reconnect(&self, now: Time) {
        self.reconnects.fetch_add(self.is_measuring(now).into(), Ordering::Relaxed);
    }

    pub(crate) fn on_probe(&self, now: Time) {
        self.probes.fetch_add(self.is_measuring(now).into(), Ordering::Relaxed);
    }

    pub(crate) fn on_dial(&self, now: Time) {
        self.dials.fetch_add(self.is_measuring(now).into(), Ordering::Relaxed);
    }

    pub(crate) fn on_dial_failed(&self, now: Time) {
        self.dials_failed.fetch_add(self.is_measuring(now).into(), Ordering::Relaxed);
    }

    /// Counts the dials that may have cost a server a handshake.
    pub(crate) fn handshakes(&self) -> u64 {
        self.dials.load(Ordering::Relaxed).saturating_sub(self.dials_failed.load(Ordering::Relaxed))
    }

    pub(crate) fn recovery(&self) -> MutexGuard<'_, Recovery> {
        self.recovery.lock().expect("mutex poisoned")
    }

    /// Records that a connection to `cell` has finished closing.
    pub(crate) fn on_closed(&self, cell: u16, was_acked: bool) {
        *self.leaders.lock().expect("mutex poisoned").responsive_at_end.entry(cell).or_default() |= was_acked;
    }

    /// Counts the cells that replied to no client after the load ended.
    pub(crate) fn unresponsive_cells(&self) -> usize {
        self.leaders.lock().expect("mutex poisoned").responsive_at_end.values().filter(|has| !**has).count()
    }

    pub(crate) fn leader_changes(&self) -> Vec<LeaderChange> {
        self.leaders.lock().expect("mutex poisoned").changes.clone()
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::Relaxed)
    }

    /// Returns the start of the window, or `Time::NEVER` until it is announced.
    pub(crate) fn started_at(&self) -> Time {
        Time(self.begin.load(Ordering::Acquire))
    }

    pub(crate) fn end(&self) -> Time {
        Time(self.end.load(Ordering::Relaxed))
    }
}

/// Tracks the longest time between successes.
#[derive(Debug, Default)]
pub(crate) struct Gap {
    last_success: AtomicU64,
    ns_max: AtomicU64,
}

impl Gap {
    pub(crate) fn last_success(&self) -> Time {
        Time(self.last_success.load(Ordering::Relaxed))
    }

    pub(crate) fn on_success(&self, now: Time) {
        let before = self.last_success.fetch_max(now.0, Ordering::Relaxed);
        self.ns_max.fetch_max(now.0.saturating_sub(before), Ordering::Relaxed);
    }

    /// Resets the maximum. A gap in progress still counts in full.
    pub(crate) fn reset_max(&self) {
        self.ns_max.store(0, Ordering::Relaxed);
    }

    /// The longest time without a success, up to `now`, in ms.
    pub(crate) fn ms_max(&self, now: Time) -> u64 {
        let open = now.0.saturating_sub(self.last_success.load(Ordering::Relaxed));
        open.max(self.ns_max.load(Ordering::Relaxed)) / 1_000_000
    }
}
