//! Describes the generator's host, so that a report can be interpreted later.

use std::fmt;

use procfs::{CpuInfo, Current, CurrentSI, KernelStats, Meminfo};
use serde::Serialize;

/// The host's CPU time since boot, in clock ticks. All zero if `/proc` is unavailable.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CpuTimes {
    busy: u64,
    steal: u64,
    pub(super) total: u64,
    pub(crate) cores: u32,
}

impl CpuTimes {
    /// Reads the current values.
    pub(crate) fn now() -> CpuTimes {
        let Ok(KernelStats { total: cpu, cpu_time, .. }) = KernelStats::current() else {
            return CpuTimes::default();
        };
        let [steal, irq, softirq, iowait] =
            [cpu.steal, cpu.irq, cpu.softirq, cpu.iowait].map(Option::unwrap_or_default);
        let busy = cpu.user + cpu.nice + cpu.system + irq + softirq + steal;
        CpuTimes { busy, steal, total: busy + cpu.idle + iowait, cores: cpu_time.iter().map(|_| 1).sum() }
    }

    /// Returns the fractions of the time since `earlier` that were not idle, and that were stolen.
    pub(crate) fn since(self, earlier: CpuTimes) -> [f64; 2] {
        let total = self.total.saturating_sub(earlier.total).max(1) as f64;
        [self.busy.saturating_sub(earlier.busy), self.steal.saturating_sub(earlier.steal)]
            .map(|ticks| ticks as f64 / total)
    }
}

/// The hardware and software that the generator ran on.
#[derive(Debug, Serialize)]
pub(crate) struct Environment {
    version: &'static str,
    cpu: String,
    cores: usize,
    memory_gib: u64,
    kernel: String,
    steal_percent: f64,
}

impl Environment {
    /// Describes this host, with its steal time since `start`.
    pub(crate) fn new(start: CpuTimes) -> Environment {
        let cpu = CpuInfo::current().ok();
        Environment {
            version: env!("CARGO_PKG_VERSION"),
            cpu: cpu.as_ref().and_then(|cpu| cpu.model_name(0)).unwrap_or(std::env::consts::ARCH).to_owned(),
            cores: std::thread::available_parallelism().map_or(1, usize::from),
            memory_gib: Meminfo::current().map_or(0, |memory| memory.mem_total.div_ceil(1 << 30)),
            kernel: rustix::system::uname().release().to_string_lossy().into_owned(),
            steal_percent: CpuTimes::now().since(start)[1] * 100.0,
        }
    }
}

impl fmt::Display for Environment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Environment { version, cpu, cores, memory_gib, kernel, steal_percent } = self;
        write!(f, "generator: version {version} on {cores} x {cpu}, {memory_gib} GiB, Linux {kernel}")?;
        write!(f, "; steal time {steal_percent:.1}%")
    }
}
