//! Measures the CPU usage of other processes during a benchmark.
//!
//! Kernel threads are excluded, because they perform the benchmark's disk I/O.

use std::time::{Duration, Instant};

use procfs::process::{Stat, all_processes};
use procfs::{CpuTime, CurrentSI, KernelStats};

/// The parent of all kernel threads.
const KTHREADD_PID: i32 = 2;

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
    let count = KernelStats::current().map_or(1, |stats| stats.cpu_time.len());
    u32::try_from(count).unwrap_or(1).max(1)
}

/// Total CPU time since boot, including steal time and excluding kernel threads.
fn busy_time() -> Option<Duration> {
    Some(ticks_to_duration(busy_ticks(&KernelStats::current().ok()?.total)).saturating_sub(kernel_time()))
}

fn ticks_to_duration(ticks: u64) -> Duration {
    Duration::from_millis(ticks * 1_000 / procfs::ticks_per_second())
}

/// Total CPU time of kernel threads since boot.
pub fn kernel_time() -> Duration {
    let stats = all_processes().into_iter().flatten().flatten().filter_map(|process| process.stat().ok());
    ticks_to_duration(stats.filter_map(|stat| kernel_thread_ticks(&stat)).sum())
}

fn kernel_thread_ticks(stat: &Stat) -> Option<u64> {
    (stat.ppid == KTHREADD_PID).then_some(stat.utime + stat.stime)
}

fn busy_ticks(cpu: &CpuTime) -> u64 {
    cpu.user + cpu.nice + cpu.system + cpu.steal.unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_time_includes_steal_but_not_iowait() {
        let mut cpu = KernelStats::current().unwrap().total;
        (cpu.user, cpu.nice, cpu.system, cpu.iowait, cpu.steal) = (100, 10, 50, Some(700), Some(37));
        assert_eq!(busy_ticks(&cpu), 197);
    }

    #[test]
    fn only_kernel_threads_count_as_kernel_time() {
        let mut stat = procfs::process::Process::myself().unwrap().stat().unwrap();
        (stat.ppid, stat.utime, stat.stime) = (KTHREADD_PID, 30, 12);
        assert_eq!(kernel_thread_ticks(&stat), Some(42));
        stat.ppid = 1;
        assert_eq!(kernel_thread_ticks(&stat), None);
    }

    #[test]
    fn own_cpu_time_is_excluded() {
        let background = BackgroundLoad::start();
        assert_eq!(background.share(Duration::from_secs(1_000_000)), Some(0.0));
        assert!(background.share(Duration::ZERO).is_some_and(|share| (0.0..=1.0).contains(&share)));
    }
}
