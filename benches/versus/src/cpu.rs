//! CPU time accounting.
//!
//! Uses `schedstat`, which is more precise than the ticks in `/proc/PID/stat`. Exited threads are not
//! counted, but the servers' threads are long-lived.

use std::time::Duration;

use anyhow::Context;
use procfs::process::Process;
use procfs::{CurrentSI, KernelStats};
use rustix::time::{ClockId, clock_gettime};

/// Returns the total CPU time of all threads of `processes`.
pub(crate) fn cpu_time(processes: &[u32]) -> anyhow::Result<Duration> {
    let mut total = Duration::ZERO;
    for process in processes {
        let tasks = Process::new(process.cast_signed()).and_then(|process| process.tasks());
        let tasks = tasks.with_context(|| format!("server process {process} exited"))?;
        // Skip threads that have just exited.
        for stat in tasks.flatten().filter_map(|task| task.schedstat().ok()) {
            total += Duration::from_nanos(stat.sum_exec_runtime);
        }
    }
    Ok(total)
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
        let (before, clients_before) = (cpu_time(&own).expect("process exists"), client_cpu_time());
        while client_cpu_time() < clients_before + Duration::from_millis(50) {}
        let (after, clients_after) = (cpu_time(&own).expect("process exists"), client_cpu_time());
        // The scheduler updates `schedstat` once per tick.
        let difference = (after - before).abs_diff(clients_after - clients_before);
        assert!(difference < Duration::from_millis(25), "{difference:?}");
    }
}
