//! The clock for local deadlines.
//!
//! It keeps running during suspend and ignores wall-clock adjustments (see `docs/design/client.md`).

use std::time::Duration;

pub use lockstep_client_core::Time;
use rustix::time::{ClockId, clock_gettime};

/// Apple's monotonic clock includes suspend time; Linux needs `CLOCK_BOOTTIME`.
#[cfg(target_vendor = "apple")]
const CLOCK: ClockId = ClockId::Monotonic;
#[cfg(not(target_vendor = "apple"))]
const CLOCK: ClockId = ClockId::Boottime;

/// Returns the current time.
pub fn now() -> Time {
    let time = clock_gettime(CLOCK);
    let seconds = u64::try_from(time.tv_sec).expect("time since boot is not negative");
    let ns = u64::try_from(time.tv_nsec).expect("nanoseconds are not negative");
    Time(seconds * 1_000_000_000 + ns)
}

/// Returns the time until `deadline`, or zero if it has passed.
pub fn until(deadline: Time) -> Duration {
    Duration::from_nanos(deadline.0.saturating_sub(now().0))
}
