//! Wall-clock upper bounds in tests, which a busy machine cannot meet.

use std::time::Duration;

/// Default timeout, generous enough for a heavily loaded machine.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns whether `LOCKSTEP_CHECK_LATENCY` is 1, as it is in `.ci/nightly`.
pub fn checks_latency() -> bool {
    std::env::var_os("LOCKSTEP_CHECK_LATENCY").is_some_and(|value| value == "1")
}

/// Returns `bound` if latency [is checked](checks_latency), and otherwise at least [`WAIT_TIMEOUT`].
pub fn latency_limit(bound: Duration) -> Duration {
    if checks_latency() { bound } else { bound.max(WAIT_TIMEOUT) }
}
