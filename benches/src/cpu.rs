//! CPU accounting for child processes.

use std::time::Duration;

use anyhow::Context;
use rustix::io::Errno;
use rustix::param::clock_ticks_per_second;
use rustix::process::Pid;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

/// Returns the user and system CPU time of a process.
///
/// # Errors
/// Fails if `/proc/PID/stat` cannot be read or parsed.
pub fn cpu_time(process: u32) -> anyhow::Result<Duration> {
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", process))?;
    let after_name = stat.rsplit_once(')').context("malformed /proc/PID/stat")?.1;
    // Fields 14 and 15: `utime` and `stime`.
    let ticks = after_name.split_whitespace().skip(11).take(2).map(str::parse::<u64>);
    let ticks = ticks.sum::<Result<u64, _>>()?;
    Ok(Duration::from_secs(ticks) / u32::try_from(clock_ticks_per_second())?)
}

/// Puts the threads that a process has by now on the first of the processors that this thread may use, and this thread and those
/// that it starts from now on on the others; what the kernel does for either runs where the kernel wants. False, and
/// nothing done, when there is only one.
///
/// # Errors
/// When the kernel refuses.
pub fn keep_apart(process: u32) -> anyhow::Result<bool> {
    let mut others = sched_getaffinity(None)?;
    let first = (0..CpuSet::MAX_CPU).find(|cpu| others.is_set(*cpu)).filter(|_| others.count() > 1);
    let Some(first) = first else { return Ok(false) };
    let mut its_own = CpuSet::new();
    its_own.set(first);
    others.unset(first);
    for task in std::fs::read_dir(format!("/proc/{}/task", process))? {
        let id =
            task?.file_name().to_str().and_then(|id| id.parse().ok()).context("a thread has a number")?;
        match sched_setaffinity(Pid::from_raw(id), &its_own) {
            Ok(()) => {}
            // It has ended, or is one of the kernel's.
            Err(Errno::SRCH | Errno::INVAL) if process != id.unsigned_abs() => {}
            Err(error) => return Err(error).context("a thread cannot be given its processor"),
        }
    }
    sched_setaffinity(None, &others)?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use lockstep_local::process::Process;

    use super::*;

    #[test]
    fn who_is_kept_apart_shares_no_processor_with_this_thread() {
        let mut command = Command::new("sleep");
        command.arg("10");
        let process = Process::spawn(command);
        let before = sched_getaffinity(None).unwrap();
        assert_eq!(keep_apart(process.id()).unwrap(), before.count() > 1);
        let own = sched_getaffinity(Pid::from_raw(i32::try_from(process.id()).unwrap())).unwrap();
        let here = sched_getaffinity(None).unwrap();
        if before.count() > 1 {
            assert_eq!((own.count(), here.count()), (1, before.count() - 1));
            assert!((0..CpuSet::MAX_CPU).all(|cpu| !(own.is_set(cpu) && here.is_set(cpu))));
        }
    }
}
