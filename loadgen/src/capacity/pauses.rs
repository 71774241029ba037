//! Times in which a whole machine stands still, as a virtual machine does that has used up its quota of processor time.
//!
//! No majority hides such a pause when all nodes share the machine. Invariant: pauses never fill all of the time.
//! Deliberately absent: their cause, and how they depend on the load.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

/// How long the watching thread sleeps at a time.
const NAP: Duration = Duration::from_millis(2);
/// A thread that wakes up later than this has waited for more than a core.
const LATE_MIN: Duration = Duration::from_millis(6);

/// A machine runs and stands still in turns. The default is a machine that never stands still.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Pauses {
    /// The mean time between two pauses, in ns.
    pub(super) running_ns: u64,
    /// The mean length of a pause, in ns.
    pub(super) still_ns: u64,
}

impl Pauses {
    /// Does the work beside a thread that notes how late it wakes up.
    pub(super) fn during<T>(work: impl FnOnce() -> T) -> (T, Pauses) {
        let is_over = AtomicBool::new(false);
        thread::scope(|scope| {
            let watching = scope.spawn(|| Pauses::watch(&is_over));
            let outcome = work();
            is_over.store(true, Ordering::Relaxed);
            (outcome, watching.join().expect("watching does not panic"))
        })
    }

    fn watch(is_over: &AtomicBool) -> Pauses {
        let (began, mut still, mut count) = (Instant::now(), Duration::ZERO, 0);
        while !is_over.load(Ordering::Relaxed) {
            let before = Instant::now();
            thread::sleep(NAP);
            let slept = before.elapsed();
            if slept > NAP + LATE_MIN {
                // On average a pause begins in the middle of a nap.
                still += slept - NAP / 2;
                count += 1;
            }
        }
        let mean_ns = |all: Duration| {
            u64::try_from(all.as_nanos().checked_div(count).unwrap_or(0)).expect("a run is short")
        };
        Pauses { running_ns: mean_ns(began.elapsed() - still), still_ns: mean_ns(still) }
    }

    /// When work that begins at `now_ns` and takes `work_ns` is done.
    pub(super) fn end_ns(self, now_ns: u64, work_ns: u64) -> u64 {
        if self.running_ns == 0 {
            return now_ns + work_ns;
        }
        let period_ns = self.running_ns + self.still_ns;
        let run_ns = (now_ns % period_ns).min(self.running_ns) + work_ns;
        (now_ns / period_ns + run_ns / self.running_ns) * period_ns + run_ns % self.running_ns
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_work_is_done_during_a_pause() {
        let pauses = Pauses { running_ns: 80, still_ns: 20 };
        let ends =
            [(10, 5), (70, 15), (90, 0), (190, 5), (0, 170)].map(|(now, work)| pauses.end_ns(now, work));
        assert_eq!(ends, [15, 105, 100, 205, 210]);
        assert_eq!(Pauses::default().end_ns(70, 15), 85);
    }
}
