//! The clock that drives the client core.
//!
//! It keeps running during suspend and is independent of the wall clock. See `docs/design/client.md`.

use lockstep_client_core::Time;
use rustix::time::{ClockId, clock_gettime};

/// Reads `CLOCK_BOOTTIME`.
pub(crate) fn now() -> Time {
    let time = clock_gettime(ClockId::Boottime);
    let seconds = u64::try_from(time.tv_sec).expect("time since boot is not negative");
    let ns = u64::try_from(time.tv_nsec).expect("nanoseconds are not negative");
    Time(seconds * 1_000_000_000 + ns)
}
