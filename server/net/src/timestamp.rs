//! The time of a recurring event, shared between threads without a lock.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::time::Instant;

/// When an event last happened. Its creation counts as the first.
#[derive(Debug)]
pub struct Timestamp {
    origin: Instant,
    last_ms: AtomicU64,
}

impl Default for Timestamp {
    fn default() -> Timestamp {
        Timestamp { origin: Instant::now(), last_ms: AtomicU64::new(0) }
    }
}

impl Timestamp {
    /// Records that the event has just happened.
    pub fn touch(&self) {
        self.last_ms.store(u64::try_from(self.origin.elapsed().as_millis()).unwrap_or(u64::MAX), Relaxed);
    }

    pub(crate) fn last(&self) -> Instant {
        self.origin + Duration::from_millis(self.last_ms.load(Relaxed))
    }
}
