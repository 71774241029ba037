//! Chooses the cells' memory quota, so that a node refuses requests before the kernel kills it
//! (`docs/ops/capacity.md`).

use std::fmt;
use std::path::Path;

use lockstep_core::STATE_BYTES_MAX;
use lockstep_core::memory::{PEAK_PERCENT, SYSTEM_MIB, reserve_mib};
use lockstep_wire::Placement;
use procfs::process::{MountInfo, Process};
use procfs::{Current, Meminfo, ProcessCGroup};

const MIB: u64 = 1 << 20;
/// The lowest default. One cell still has room for the whole workload of the guide's small size.
const DEFAULT_MIB_MIN: u64 = 16;
const DEFAULT_MIB_MAX: u64 = STATE_BYTES_MAX as u64 / MIB;

/// The memory that a process may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct MemoryLimit {
    mib: u64,
    /// Whether a cgroup sets it. Otherwise it is the machine's memory, which the OS shares.
    is_cgroup: bool,
}

impl MemoryLimit {
    /// Returns `None` if `/proc` is unreadable.
    fn of_this_process() -> Option<MemoryLimit> {
        let machine_bytes = Meminfo::current().ok()?.mem_total;
        let cgroup_bytes = cgroup_limit_bytes().filter(|bytes| *bytes < machine_bytes);
        Some(MemoryLimit {
            mib: cgroup_bytes.unwrap_or(machine_bytes) / MIB,
            is_cgroup: cgroup_bytes.is_some(),
        })
    }
}

impl fmt::Display for MemoryLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let owner = if self.is_cgroup { "the cgroup's limit" } else { "the machine's memory" };
        write!(f, "{owner} of {} MiB", self.mib)
    }
}

/// Returns the lowest memory limit among this process's cgroups and their visible ancestors.
fn cgroup_limit_bytes() -> Option<u64> {
    let process = Process::myself().ok()?;
    let groups = process.cgroups().ok()?.0;
    let mounts = process.mountinfo().ok()?;
    mounts.iter().flat_map(|mount| groups.iter().filter_map(|group| limit_bytes(mount, group))).min()
}

/// Returns `None` unless `mount` shows the hierarchy of `group`, and that has a memory limit.
fn limit_bytes(mount: &MountInfo, group: &ProcessCGroup) -> Option<u64> {
    let has_memory = group.controllers.iter().any(|controller| controller == "memory");
    let file = match mount.fs_type.as_str() {
        "cgroup2" if group.hierarchy == 0 => "memory.max",
        "cgroup" if has_memory => "memory.limit_in_bytes",
        _ => return None,
    };
    // A container's mount starts at the container's own cgroup.
    let below_mount = Path::new(&group.pathname).strip_prefix(&mount.root).ok()?;
    // Without a limit, `memory.max` contains `max`.
    let read =
        |path| std::fs::read_to_string(mount.mount_point.join(path).join(file)).ok()?.trim().parse().ok();
    below_mount.ancestors().filter_map(read).min()
}

/// The properties of a node that determine its memory, apart from the quota.
#[derive(Clone, Copy, Debug)]
pub struct MemoryDemand {
    /// Its cells and shards.
    pub placement: Placement,
    /// The budget of its embedded proxy, or 0.
    pub proxy_mib: u32,
}

impl MemoryDemand {
    /// Returns the `configured` quota of each cell, or else one that fits this process's memory. Logs it, and
    /// warns if full cells would exceed that memory.
    pub fn choose_quota_mib(self, configured: Option<u32>) -> u32 {
        let limit = MemoryLimit::of_this_process();
        let cell_memory_mib = configured.unwrap_or_else(|| self.default_quota_mib(limit));
        match (configured, limit) {
            (Some(_), _) => tracing::info!(cell_memory_mib, "using the configured memory quota"),
            (None, Some(limit)) => tracing::info!(cell_memory_mib, "derived the memory quota from {limit}"),
            (None, None) => {
                tracing::warn!(cell_memory_mib, "cannot read /proc/meminfo; set `cell_memory_mib`")
            }
        }
        let needed_mib = self.peak_mib(cell_memory_mib);
        if let Some(limit) = limit.filter(|limit| needed_mib > limit.mib) {
            let fitting_mib = self.fitting_quota_mib(limit);
            let remedy = if fitting_mib < DEFAULT_MIB_MIN {
                format!(
                    "; even the lowest default quota needs {} MiB",
                    self.peak_mib(self.default_quota_mib(Some(limit)))
                )
            } else {
                format!(
                    ", or lower `cell_memory_mib` to {fitting_mib} if the cells' state is smaller than that"
                )
            };
            tracing::warn!(
                cell_memory_mib,
                "with full cells and buffers, this node needs {needed_mib} MiB, which exceeds {limit}, so the \
                 kernel may kill it. Give it more memory{remedy}"
            );
        }
        cell_memory_mib
    }

    fn default_quota_mib(self, limit: Option<MemoryLimit>) -> u32 {
        let fitting_mib = limit.map_or(DEFAULT_MIB_MAX, |limit| self.fitting_quota_mib(limit));
        u32::try_from(fitting_mib.clamp(DEFAULT_MIB_MIN, DEFAULT_MIB_MAX)).expect("the default is capped")
    }

    /// Leaves room for the OS, and for the copy of one cell that a backup builds.
    fn fitting_quota_mib(self, limit: MemoryLimit) -> u64 {
        let system_mib = if limit.is_cgroup { 0 } else { SYSTEM_MIB.into() };
        let state_mib = limit.mib.saturating_sub(system_mib + self.fixed_mib());
        state_mib * 100 / ((self.cells() + 1) * u64::from(PEAK_PERCENT))
    }

    /// The worst case of the node's own process.
    fn peak_mib(self, quota_mib: u32) -> u64 {
        self.cells() * u64::from(quota_mib) * u64::from(PEAK_PERCENT) / 100 + self.fixed_mib()
    }

    fn fixed_mib(self) -> u64 {
        u64::from(reserve_mib(self.placement.shards.into())) + u64::from(self.proxy_mib)
    }

    fn cells(self) -> u64 {
        self.placement.cells.count().into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn demand(shards: u16) -> MemoryDemand {
        MemoryDemand { placement: Placement::new(8, shards), proxy_mib: 0 }
    }

    #[test]
    fn default_follows_the_formula_within_its_bounds() {
        let machine = |mib| Some(MemoryLimit { mib, is_cgroup: false });
        let cgroup = |mib| Some(MemoryLimit { mib, is_cgroup: true });
        for (demand, limit, expected) in [
            (demand(1), machine(4_096), 51),
            (demand(2), machine(8_192), 231),
            (demand(4), machine(16_384), 593),
            (demand(1), cgroup(4_096), 142),
            (MemoryDemand { proxy_mib: 512, ..demand(1) }, cgroup(4_096), 119),
            (demand(1), cgroup(256), 16),
            (demand(1), machine(1 << 20), 2_048),
            (demand(1), None, 2_048),
        ] {
            assert_eq!(demand.default_quota_mib(limit), expected, "{demand:?} in {limit:?}");
        }
    }

    #[test]
    fn quota_of_the_helm_chart_fits_its_request() {
        assert!(demand(1).peak_mib(57) <= 2_048);
        assert!(demand(1).peak_mib(58) > 2_048);
    }

    #[test]
    fn lowest_limit_below_the_mount_applies() {
        let directory = tempfile::tempdir().unwrap();
        let point = directory.path().display();
        std::fs::create_dir_all(directory.path().join("slice/service")).unwrap();
        for (path, text) in [("", "9000\n"), ("slice", "5000\n"), ("slice/service", "max\n")] {
            std::fs::write(directory.path().join(path).join("memory.max"), text).unwrap();
        }
        for (root, pathname, expected) in [
            ("/", "/slice/service", Some(5_000)),
            ("/", "/", Some(9_000)),
            ("/pod", "/pod", Some(9_000)),
            ("/pod", "/other", None),
        ] {
            let mount =
                MountInfo::from_line(&format!("9 8 0:7 {root} {point} rw - cgroup2 cgroup2 rw")).unwrap();
            let group =
                ProcessCGroup { hierarchy: 0, controllers: Vec::new(), pathname: pathname.to_owned() };
            assert_eq!(limit_bytes(&mount, &group), expected, "{pathname} below {root}");
        }
    }
}
