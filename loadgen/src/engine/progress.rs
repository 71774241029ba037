//! The progress line of a run.

use std::sync::atomic::Ordering;

use crate::console::status;
use crate::measure::{Monitor, Operation};

/// Shows the results of the last second.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    seconds: u32,
    done: u64,
    errors: u64,
}

impl Progress {
    /// Call this once per second. The run is `past` of `total` units long.
    pub(crate) fn print(&mut self, monitor: &Monitor, past: u64, total: u64, unit: &str) {
        let done = monitor.done.load(Ordering::Relaxed);
        let errors = monitor.errors.load(Ordering::Relaxed);
        let latency = monitor.recent.take_ms([0.5, 0.99]);
        self.seconds += 1;
        let line = format!(
            "{:>4} s: {} {}/s, {}{} errors, {} sessions, {} {unit} left",
            self.seconds,
            done - self.done,
            if monitor.counted == Operation::Release { "pairs" } else { "heartbeats" },
            latency.map_or_else(String::new, |[p50, p99]| format!("p50 {p50:.1} ms, p99 {p99:.1} ms, ")),
            errors - self.errors,
            monitor.sessions.load(Ordering::Relaxed),
            total - past,
        );
        status(past, total, &line);
        self.done = done;
        self.errors = errors;
    }
}
