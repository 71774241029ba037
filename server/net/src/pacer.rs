//! Slows a port's handshakes while the threads that serve its established connections lag, and CPU time is
//! scarce.
//!
//! A low priority could not replace this. Under a cgroup's quota, handshakes on an otherwise idle CPU spend the
//! quota, and the kernel then throttles every thread.

use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use crate::Timestamp;

/// An idle serving thread must touch its timestamp at least this often.
pub const IDLE_TOUCH_INTERVAL: Duration = Duration::from_millis(100);
/// A thread lags if it has not caught up with its work for this long. Throttling alone stalls it for a few
/// periods.
const LAG_MIN: Duration = Duration::from_millis(500);
/// Despite lag, a handshake starts whenever the process has used this much CPU time. That leaves handshakes
/// about a fifth of any quota, whereas a fixed rate would suit only one size of server.
const PAUSE_CPU_MAX: Duration = Duration::from_millis(2);
/// A blocked thread lags without using CPU time.
const PAUSE_MAX: Duration = Duration::from_millis(200);
/// Polling spends the quota too.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The past CPU time that still counts, so that several handshakes can start after one poll.
const CREDIT_MAX: Duration = Duration::from_millis(20);

/// The period over which CPU use is measured. It is a cgroup's default period.
const USAGE_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(crate) struct Pacer {
    /// The whole CPUs that the process may use, and at least one.
    cpus: usize,
    serving: RwLock<Vec<Arc<Timestamp>>>,
    /// Locked during a pause.
    usage: Mutex<Usage>,
}

/// The process's CPU time.
#[derive(Debug)]
struct Usage {
    /// The value at which the latest pause ends.
    deadline: Duration,
    sample: Duration,
    sampled_at: Instant,
    /// The mean number of busy CPUs before the sample.
    busy_cpus: f64,
}

impl Usage {
    fn update(&mut self, used: Duration) {
        let elapsed = self.sampled_at.elapsed();
        if elapsed >= USAGE_INTERVAL {
            self.busy_cpus = (used - self.sample).div_duration_f64(elapsed);
            self.sample = used;
            self.sampled_at += elapsed;
        }
    }
}

impl Pacer {
    pub(crate) fn new(cpus: usize) -> Pacer {
        let usage = Usage {
            deadline: Duration::ZERO,
            sample: cpu_time(),
            sampled_at: Instant::now(),
            busy_cpus: 0.0,
        };
        Pacer { cpus, serving: RwLock::default(), usage: Mutex::new(usage) }
    }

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
        let mut usage = self.usage.lock().await;
        let used = cpu_time();
        usage.update(used);
        if has_idle_cpu(usage.busy_cpus, self.cpus) {
            return;
        }
        let deadline = Instant::now() + PAUSE_MAX;
        usage.deadline = usage.deadline.clamp(used.saturating_sub(CREDIT_MAX), used) + PAUSE_CPU_MAX;
        while self.is_lagging() && Instant::now() < deadline && cpu_time() < usage.deadline {
            sleep(POLL_INTERVAL).await;
        }
    }

    fn is_lagging(&self) -> bool {
        let serving = self.serving.read().unwrap_or_else(PoisonError::into_inner);
        serving.iter().any(|timestamp| timestamp.last().elapsed() >= LAG_MIN)
    }
}

/// A lagging thread uses a whole CPU if it can. If the process uses less, a quota or another process is
/// holding it back.
fn has_idle_cpu(busy_cpus: f64, cpus: usize) -> bool {
    (0.9..cpus as f64 - 0.5).contains(&busy_cpus)
}

fn cpu_time() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().expect("CPU time is not negative")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn lag_paces_handshakes_only_while_cpu_time_is_scarce() {
        for (busy_cpus, cpus, is_paced) in
            [(0.05, 1, true), (1.0, 1, true), (0.5, 8, true), (7.9, 8, true), (2.0, 8, false)]
        {
            let pacer = Pacer::new(cpus);
            pacer.register();
            sleep(LAG_MIN).await;
            let start = Instant::now();
            *pacer.usage.lock().await =
                Usage { deadline: Duration::MAX, sample: cpu_time(), sampled_at: start, busy_cpus };
            pacer.wait().await;
            assert_eq!(pacer.usage.lock().await.deadline != Duration::MAX, is_paced, "{busy_cpus} of {cpus}");
        }
    }
}
