//! Caps the CPU time of a process with the bandwidth control of cgroup v1 or v2.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, ensure};
use lockstep_local::cleanup;
use lockstep_local::process::cpu_time;
use serde::Serialize;

const V1_ROOT: &str = "/sys/fs/cgroup/cpu";
const V2_ROOT: &str = "/sys/fs/cgroup";
/// A throttled process stalls for the rest of a period, so the period is short.
const PERIOD_US_MIN: u32 = 20_000;
/// The kernel accepts no smaller quota.
const QUOTA_US_MIN: u32 = 1_000;
/// A cap was the limit if its process used this much of the quota, and was throttled in this many of the
/// periods.
const QUOTA_USED_MIN: f64 = 0.9;
const THROTTLED_MIN: f64 = 0.5;

/// A cgroup with a CPU quota. Dropping it removes the cgroup, which succeeds only if its processes have
/// exited.
#[derive(Debug)]
pub struct CpuCap {
    directory: PathBuf,
    is_v2: bool,
    period_us: u32,
    quota_us: u32,
}

/// The counters of a capped process at one time.
#[derive(Debug)]
pub struct CapSample {
    at: Instant,
    /// The time in which the quota would have allowed the CPU time used so far.
    quota_seconds: f64,
    periods: f64,
    throttled_periods: f64,
}

/// How much a cap limited its process between two samples.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct CapUsage {
    /// CPU time as a fraction of the quota.
    pub quota_used: f64,
    /// The fraction of periods in which the process had to wait for more quota.
    pub throttled: f64,
}

impl CapUsage {
    pub(crate) fn is_exhausted(&self) -> bool {
        self.quota_used >= QUOTA_USED_MIN && self.throttled >= THROTTLED_MIN
    }
}

impl CpuCap {
    /// Creates a cgroup for a cap of `percent` of one core, under `parent` or the root of the hierarchy.
    /// `number` must be unique within this process.
    ///
    /// # Errors
    /// Fails without permission, or without the CPU controller.
    pub fn create(parent: Option<&Path>, number: u16, percent: u32) -> anyhow::Result<CpuCap> {
        let root = Path::new(if Path::new(V1_ROOT).is_dir() { V1_ROOT } else { V2_ROOT });
        let parent = parent.unwrap_or(root);
        ensure!(parent.join("cgroup.procs").exists(), "{} is not a cgroup", parent.display());
        let directory = parent.join(format!("lockstep-loadgen-{}-{number}", std::process::id()));
        fs::create_dir(&directory).with_context(|| format!("failed to create {}", directory.display()))?;
        cleanup::register_directory(directory.clone());
        let period_us = PERIOD_US_MIN.max((QUOTA_US_MIN * 100).div_ceil(percent));
        let is_v2 = directory.join("cpu.max").exists();
        let cap = CpuCap { directory, is_v2, period_us, quota_us: period_us * percent / 100 };
        if !is_v2 {
            ensure!(
                cap.directory.join("cpu.cfs_quota_us").exists(),
                "the cgroups in {} have no CPU controller; with cgroup v2, \
                 write `+cpu` to its cgroup.subtree_control",
                parent.display()
            );
            cap.write("cpu.cfs_period_us", &period_us.to_string())?;
        }
        Ok(cap)
    }

    /// Moves all threads of a process into the cgroup, including its io_uring workers.
    ///
    /// # Errors
    /// Fails if the process has exited.
    pub fn attach(&self, process: u32) -> anyhow::Result<()> {
        self.write("cgroup.procs", &process.to_string())
    }

    /// Starts enforcing the quota.
    ///
    /// # Errors
    /// Fails if the kernel rejects the quota.
    pub fn apply(&self) -> anyhow::Result<()> {
        self.set_quota(&self.quota_us.to_string())
    }

    /// Lets the process run at full speed until the next [`CpuCap::apply`].
    ///
    /// # Errors
    /// Fails if the cgroup has been removed.
    pub fn lift(&self) -> anyhow::Result<()> {
        self.set_quota(if self.is_v2 { "max" } else { "-1" })
    }

    fn set_quota(&self, quota: &str) -> anyhow::Result<()> {
        if self.is_v2 {
            self.write("cpu.max", &format!("{quota} {}", self.period_us))
        } else {
            self.write("cpu.cfs_quota_us", quota)
        }
    }

    /// Reads the counters of the cgroup and of `process`, which must be its only member.
    ///
    /// # Errors
    /// Fails if the process has exited.
    pub fn sample(&self, process: u32) -> anyhow::Result<CapSample> {
        let path = self.directory.join("cpu.stat");
        let stat = fs::read_to_string(&path).with_context(|| format!("failed to read {}", path.display()))?;
        let counter = |name: &str| {
            let value = stat.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<f64>().ok());
            value.with_context(|| format!("{} has no {name}", path.display()))
        };
        Ok(CapSample {
            at: Instant::now(),
            quota_seconds: cpu_time(process)?.as_secs_f64() * f64::from(self.period_us)
                / f64::from(self.quota_us),
            periods: counter("nr_periods")?,
            throttled_periods: counter("nr_throttled")?,
        })
    }

    fn write(&self, file: &str, text: &str) -> anyhow::Result<()> {
        let path = self.directory.join(file);
        fs::write(&path, text).with_context(|| format!("failed to write {}", path.display()))
    }
}

impl Drop for CpuCap {
    fn drop(&mut self) {
        // An empty cgroup that is left behind does no harm.
        let _ = fs::remove_dir(&self.directory);
    }
}

impl CapSample {
    /// Returns the usage between `before` and this sample.
    pub fn since(&self, before: &CapSample) -> CapUsage {
        CapUsage {
            quota_used: (self.quota_seconds - before.quota_seconds) / (self.at - before.at).as_secs_f64(),
            throttled: (self.throttled_periods - before.throttled_periods)
                / (self.periods - before.periods).max(1.0),
        }
    }
}
