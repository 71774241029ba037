//! CPU time accounting.
//!
//! Uses `schedstat`, which is more precise than the ticks in `/proc/PID/stat`. Exited threads are not
//! counted, but the servers' threads are long-lived.

use std::time::Duration;

use anyhow::Context;
use rustix::time::{ClockId, clock_gettime};

/// Returns the total CPU time of all threads of `processes`.
pub(crate) fn cpu_time(processes: &[u32]) -> anyhow::Result<Duration> {
    let mut total = Duration::ZERO;
    for process in processes {
        let tasks = format!("/proc/{process}/task");
        for task in std::fs::read_dir(&tasks).with_context(|| format!("server exited: cannot read {tasks}"))? {
            // The thread may have just exited.
            let Ok(line) = std::fs::read_to_string(task?.path().join("schedstat")) else { continue };
            let ns = line.split_whitespace().next().and_then(|ns| ns.parse().ok());
            total +=
                Duration::from_nanos(ns.context("malformed schedstat")?);
        }
    }
    Ok(total)
}

/// Returns the busy time of all CPUs, or `None` if `/proc/stat` is unavailable.
pub(crate) fn machine_cpu_time() -> Option<Duration> {
    let stat = std::fs::read_to_string("/proc/stat").ok()?;
    let ticks: Vec<u64> =
        stat.lines().next()?.split_whitespace().filter_map(|word| word.parse().ok()).collect();
    // user, nice, system, idle, iowait, irq, softirq, steal
    let [user, nice, system, _, _, interrupts, soft, stolen, ..] = ticks[..] else { return None };
    let busy = user + nice + system + interrupts + soft + stolen;
    let ticks_per_second = u32::try_from(rustix::param::clock_ticks_per_second()).ok()?;
    Some(Duration::from_secs(busy) / ticks_per_second)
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
