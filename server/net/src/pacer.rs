//! Slows a port's handshakes while the threads that serve its established connections lag.
//!
//! A low priority is not enough under a cgroup's quota: handshakes on an otherwise idle CPU spend the quota, and the
//! kernel then throttles every thread.

use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use crate::Timestamp;

/// An idle serving thread must touch its timestamp at least this often.
pub const IDLE_TOUCH_INTERVAL: Duration = Duration::from_millis(100);
/// A thread lags if it has not caught up with its work for this long. Throttling alone stalls it for a few periods.
const LAG_MIN: Duration = Duration::from_millis(500);
/// Despite lag, a handshake starts whenever the process has used this much CPU time. That leaves handshakes about a
/// fifth of any quota, whereas a fixed rate would suit only one size of server.
const PAUSE_CPU_MAX: Duration = Duration::from_millis(2);
/// A blocked thread lags without using CPU time.
const PAUSE_MAX: Duration = Duration::from_millis(200);
/// Polling spends the quota too.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The past CPU time that still counts, so that several handshakes can start after one poll.
const CREDIT_MAX: Duration = Duration::from_millis(20);

#[derive(Debug, Default)]
pub(crate) struct Pacer {
    serving: RwLock<Vec<Arc<Timestamp>>>,
    /// The process's CPU time at which the latest pause ends. It is locked during a pause.
    cpu_deadline: Mutex<Duration>,
}

impl Pacer {
    pub(crate) fn register(&self) -> Arc<Timestamp> {
        let timestamp = Arc::default();
        self.serving.write().unwrap_or_else(PoisonError::into_inner).push(Arc::clone(&timestamp));
        timestamp
    }

    /// Waits until another handshake may start.
    pub(crate) async fn wait(&self) {
        if !self.is_lagging() {
            return;
        }
        let mut cpu_deadline = self.cpu_deadline.lock().await;
        let deadline = Instant::now() + PAUSE_MAX;
        let used = cpu_time();
        *cpu_deadline = (*cpu_deadline).clamp(used.saturating_sub(CREDIT_MAX), used) + PAUSE_CPU_MAX;
        while self.is_lagging() && Instant::now() < deadline && cpu_time() < *cpu_deadline {
            sleep(POLL_INTERVAL).await;
        }
    }

    fn is_lagging(&self) -> bool {
        let serving = self.serving.read().unwrap_or_else(PoisonError::into_inner);
        serving.iter().any(|timestamp| timestamp.last().elapsed() >= LAG_MIN)
    }
}

fn cpu_time() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().expect("CPU time is not negative")
}
