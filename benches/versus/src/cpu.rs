//! CPU time accounting.
//!
//! Uses `schedstat`, which is more precise than the ticks in `/proc/PID/stat`. A thread that exits during a
//! measurement is not counted, but the servers' busy threads are long-lived.

use std::collections::HashMap;
use std::time::Duration;

use anyhow::Context;
use procfs::process::{Process, Task};
use procfs::{CurrentSI, KernelStats};
use rustix::time::{ClockId, clock_gettime};

/// The CPU time of each thread of some processes.
pub(crate) struct ThreadTimes(Vec<HashMap<i32, Duration>>);

impl ThreadTimes {
    pub(crate) fn now(processes: &[u32]) -> anyhow::Result<ThreadTimes> {
        let threads = |process: &u32| {
            let tasks = Process::new(process.cast_signed()).and_then(|process| process.tasks());
            let tasks = tasks.with_context(|| format!("server process {process} exited"))?;
            // Skip threads that have just exited.
            let time =
                |task: Task| Some((task.tid, Duration::from_nanos(task.schedstat().ok()?.sum_exec_runtime)));
            Ok(tasks.flatten().filter_map(time).collect())
        };
        processes.iter().map(threads).collect::<anyhow::Result<_>>().map(ThreadTimes)
    }

    /// Returns the CPU time that each process has used since `earlier`.
    ///
    /// Compares thread by thread, so that an idle io_uring worker that exits does not lower the result.
    pub(crate) fn since(&self, earlier: &ThreadTimes) -> Vec<Duration> {
        let used = |(now, earlier): (&HashMap<i32, Duration>, &HashMap<i32, Duration>)| {
            let before = |thread| earlier.get(thread).copied().unwrap_or_default();
            now.iter().map(|(thread, time)| time.saturating_sub(before(thread))).sum()
        };
        self.0.iter().zip(&earlier.0).map(used).collect()
    }
}

/// Returns the busy time of all CPUs, or `None` if `/proc/stat` is unavailable.
pub(crate) fn machine_cpu_time() -> Option<Duration> {
    let cpu = KernelStats::current().ok()?.total;
    let busy = cpu.user + cpu.nice + cpu.system + cpu.irq? + cpu.softirq? + cpu.steal?;
    Some(Duration::from_millis(busy * 1_000 / procfs::ticks_per_second()))
}

/// Returns the CPU time of this process, which runs the clients.
pub(crate) fn client_cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    let seconds = u64::try_from(time.tv_sec).expect("CPU time is not negative");
    Duration::new(seconds, u32::try_from(time.tv_nsec).expect("less than a second"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schedstat_matches_process_cpu_clock() {
        let own = [std::process::id()];
        let before = ThreadTimes::now(&own).expect("process exists");
        let clients_before = client_cpu_time();
        while client_cpu_time() < clients_before + Duration::from_millis(50) {}
        let after = ThreadTimes::now(&own).expect("process exists");
        let clients_after = client_cpu_time();
        // The scheduler updates `schedstat` once per tick.
        let difference = after.since(&before)[0].abs_diff(clients_after - clients_before);
        assert!(difference < Duration::from_millis(25), "{difference:?}");
    }
}
