//! Measures the CPU usage of other processes during a benchmark.
//!
//! Kernel threads are excluded, because they perform the benchmark's disk I/O.

use std::time::{Duration, Instant};

/// Tracks system-wide CPU usage from a starting point.
#[derive(Clone, Copy, Debug)]
pub struct BackgroundLoad {
    started_at: Instant,
    busy: Option<Duration>,
}

impl BackgroundLoad {
    /// Starts measuring.
    pub fn start() -> BackgroundLoad {
        BackgroundLoad { started_at: Instant::now(), busy: busy_time() }
    }

    /// The fraction of total CPU capacity (0 to 1) used by other processes since the start. `own` is the
    /// benchmark's CPU time. Returns `None` if `/proc/stat` is unavailable.
    pub fn share(&self, own: Duration) -> Option<f64> {
        let busy = busy_time()?.saturating_sub(self.busy?).saturating_sub(own);
        let capacity = self.started_at.elapsed().as_secs_f64() * f64::from(cpu_count());
        Some((busy.as_secs_f64() / capacity).min(1.0))
    }
}

/// Number of CPUs, ignoring affinity and cgroup limits.
fn cpu_count() -> u32 {
    let text = std::fs::read_to_string("/proc/stat").unwrap_or_default();
    let lines = text.lines().filter(|line| line.starts_with("cpu") && !line.starts_with("cpu "));
    u32::try_from(lines.count()).unwrap_or(1).max(1)
}

/// Total CPU time since boot, including steal time and excluding kernel threads.
fn busy_time() -> Option<Duration> {
    let text = std::fs::read_to_string("/proc/stat").ok()?;
    Some(ticks_to_duration(busy_ticks(text.lines().next()?)?).saturating_sub(kernel_time()))
}

fn ticks_to_duration(ticks: u64) -> Duration {
    Duration::from_millis(ticks * 1_000 / rustix::param::clock_ticks_per_second().max(1))
}

/// Total CPU time of kernel threads since boot.
pub fn kernel_time() -> Duration {
    let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let stats = processes.filter_map(|process| std::fs::read_to_string(process.path().join("stat")).ok());
    ticks_to_duration(stats.filter_map(|stat| kernel_thread_ticks(&stat)).sum())
}

/// Parses `/proc/<pid>/stat`. Returns `utime + stime` if the parent is kthreadd (pid 2).
fn kernel_thread_ticks(stat: &str) -> Option<u64> {
    // The parenthesized command name may contain spaces.
    let fields: Vec<&str> = stat.rsplit(')').next()?.split_whitespace().collect();
    let ticks = |index: usize| fields.get(index)?.parse::<u64>().ok();
    (*fields.get(1)? == "2").then_some(ticks(11)? + ticks(12)?)
}

/// Parses the first line of `/proc/stat`.
fn busy_ticks(line: &str) -> Option<u64> {
    let fields = line.strip_prefix("cpu ")?.split_whitespace();
    let fields: Vec<u64> = fields.map_while(|field| field.parse().ok()).collect();
    let [user, nice, system, _idle, _iowait, _irq, _softirq, steal] = fields.get(..8)? else { return None };
    Some(user + nice + system + steal)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_time_includes_steal_but_not_iowait() {
        assert_eq!(busy_ticks("cpu  100 10 50 9000 700 1 2 37 0 0"), Some(197));
        assert_eq!(busy_ticks("cpu0 1 2 3 4 5 6 7 8"), None);
        assert_eq!(busy_ticks("cpu  1 2 3"), None);
    }

    #[test]
    fn only_kernel_threads_count_as_kernel_time() {
        let stat = |parent| {
            format!("348 (kworker/1:1H (x)) I {parent} 0 0 0 -1 69238880 0 0 0 0 30 12 0 0 0 -20 1 0 5 0 0")
        };
        assert_eq!(kernel_thread_ticks(&stat(2)), Some(42));
        assert_eq!(kernel_thread_ticks(&stat(1)), None);
        assert_eq!(kernel_thread_ticks("348 (x)"), None);
    }

    #[test]
    fn own_cpu_time_is_excluded() {
        let background = BackgroundLoad::start();
        assert_eq!(background.share(Duration::from_secs(1_000_000)), Some(0.0));
        assert!(background.share(Duration::ZERO).is_some_and(|share| (0.0..=1.0).contains(&share)));
    }
}
