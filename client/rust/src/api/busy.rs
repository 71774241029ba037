//! Explains why a lock is not granted.

use std::pin::Pin;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use lockstep_client_core::LockInfo;

use crate::api::client::Client;
use crate::api::shutdown::unless;
use crate::error::{Error, format_left};
use crate::runtime::log::log;

/// How long a failed acquire waits for the read that names the holder.
pub(crate) const READ_TIMEOUT: Duration = Duration::from_millis(500);
/// How long an acquire with a time limit waits for a reply after that limit.
pub(crate) const OVERRUN_MS: u64 = 250;
/// A wait that one of the client's own holds has blocked for this long may be a deadlock.
const OWN_HOLD_WARNING_DELAY: Duration = Duration::from_secs(10);

/// Returns how long an acquire may take to name the holder.
pub(crate) fn read_timeout(has_time_limit: bool) -> Duration {
    if has_time_limit { Duration::from_millis(OVERRUN_MS) } else { READ_TIMEOUT }
}

impl Client {
    /// Adds the lock's state to an error that says it is taken. Returns any other error unchanged.
    pub(crate) async fn explain_busy(&self, mut error: Error, timeout: Duration) -> Error {
        if let Error::Busy { name, state, .. } | Error::TimedOut { name, state, .. } = &mut error
            && let Some(mut lock) = self.read_within(name, timeout).await
        {
            lock.is_held_by_caller = self.own_holds().find(name, None).is_some();
            *state = Some(Box::new(lock));
        }
        error
    }

    /// Explains a try that failed after a restore, whose caller would assume that another process does the
    /// work.
    pub(crate) fn warn_of_grace_period(&self, error: &Error) {
        let (Error::Busy { name, grace_left_ms: left_ms @ 1.., .. }
        | Error::TimedOut { name, grace_left_ms: left_ms @ 1.., .. }) = error
        else {
            return;
        };
        let now = self.host().now();
        if self.grace_warnings().lock().unwrap_or_else(PoisonError::into_inner).take_turn(name, now) {
            log!(
                WARN;
                "{name} is in a post-restore grace period ({}); no client gets a lock in its namespace \
                 until that ends",
                format_left(*left_ms)
            );
        }
    }

    async fn read_within(&self, name: &str, timeout: Duration) -> Option<LockInfo> {
        // Boxed, so that an acquire's future does not grow with this rare path.
        Box::pin(unless(self.host().sleep(timeout), self.get(name))).await?.ok()
    }

    /// Awaits `acquire`, and warns if a hold that this client has now still blocks it after 10 s. A hold that
    /// is granted later cannot be the caller's own.
    pub(crate) async fn warn_if_nested<F: Future>(&self, name: &str, mut acquire: Pin<&mut F>) -> F::Output {
        let own_hold = self.own_holds().find(name, None).map(|hold| Arc::downgrade(&hold));
        if let Some(hold) = own_hold {
            if let Some(output) = unless(self.host().sleep(OWN_HOLD_WARNING_DELAY), acquire.as_mut()).await {
                return output;
            }
            if let Some(hold) = hold.upgrade().filter(|hold| hold.is_held()) {
                hold.warn_of_blocked_wait();
            }
        }
        acquire.await
    }
}
