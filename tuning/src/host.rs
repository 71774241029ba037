//! Read-only checks of kernel settings. A missing file is reported as unknown, not as a failure.

use std::collections::BTreeSet;
use std::fs;

use crate::{Check, CheckStatus};

pub(crate) fn observe() -> Vec<Check> {
    vec![governor(), clocksource(), hugepages(), backlog()]
}

pub(crate) fn iowait(is_avoidable: bool) -> Check {
    let rationale = "tools such as vmstat show iowait as time spent waiting for a disk";
    if is_avoidable {
        return Check::new("iowait", CheckStatus::Ok, "an idle node causes none", rationale, None);
    }
    let observed = "this kernel lacks IORING_ENTER_NO_IOWAIT (Linux 6.15), so an idle node can show up to one \
        core of iowait per shard, although those cores and the disk are free";
    let advice = "do not alert on this host's iowait; to detect a slow disk, watch \
        lockstep_wal_write_duration_seconds";
    Check::new("iowait", CheckStatus::Warning, observed, rationale, Some(advice))
}

fn setting(path: &str) -> Option<String> {
    fs::read_to_string(path).ok().map(|text| text.trim().to_owned())
}

fn governor() -> Check {
    let rationale = "a core that clocks down between requests adds latency to the next one";
    let mut governors = BTreeSet::new();
    for cpu in 0.. {
        let path = format!("/sys/devices/system/cpu/cpu{cpu}/cpufreq/scaling_governor");
        let Some(governor) = setting(&path) else { break };
        governors.insert(governor);
    }
    if governors.is_empty() {
        let observed = "no frequency scaling is visible (usual in a virtual machine)";
        return Check::new("cpu governor", CheckStatus::Unknown, observed, rationale, None);
    }
    let is_performance = governors.iter().all(|governor| governor == "performance");
    let observed = governors.into_iter().collect::<Vec<_>>().join(", ");
    if is_performance {
        Check::new("cpu governor", CheckStatus::Ok, observed, rationale, None)
    } else {
        let advice = "if latency matters more than power: cpupower frequency-set -g performance";
        Check::new("cpu governor", CheckStatus::Warning, observed, rationale, Some(advice))
    }
}

fn clocksource() -> Check {
    let rationale = "every event-loop iteration reads the clock; some sources are read in user space, \
        others need a system call";
    match setting("/sys/devices/system/clocksource/clocksource0/current_clocksource") {
        None => Check::new("clock source", CheckStatus::Unknown, "not visible", rationale, None),
        Some(source)
            if matches!(
                source.as_str(),
                "tsc" | "kvm-clock" | "hyperv_clocksource_tsc_page" | "arch_sys_counter"
            ) =>
        {
            Check::new("clock source", CheckStatus::Ok, source, rationale, None)
        }
        Some(source) => {
            let advice = "check why the kernel is not using the TSC: dmesg | grep -i tsc";
            Check::new("clock source", CheckStatus::Warning, source, rationale, Some(advice))
        }
    }
}

fn hugepages() -> Check {
    let rationale = "with `always`, page compaction can stall threads, and memory use grows in 2 MiB steps";
    match setting("/sys/kernel/mm/transparent_hugepage/enabled") {
        None => Check::new("transparent hugepages", CheckStatus::Unknown, "not visible", rationale, None),
        Some(observed) if observed.contains("[always]") => {
            let advice = "if pauses show at p99.9, compare with: echo madvise > \
                /sys/kernel/mm/transparent_hugepage/enabled";
            Check::new("transparent hugepages", CheckStatus::Warning, observed, rationale, Some(advice))
        }
        Some(observed) => Check::new("transparent hugepages", CheckStatus::Ok, observed, rationale, None),
    }
}

fn backlog() -> Check {
    let rationale = "it limits the accept queue, and all clients reconnect at once after a restart";
    match setting("/proc/sys/net/core/somaxconn") {
        None => Check::new("net.core.somaxconn", CheckStatus::Unknown, "not visible", rationale, None),
        Some(observed) => {
            let advice = "set it above the number of clients that may reconnect at once: sysctl -w \
             net.core.somaxconn=...";
            Check::new("net.core.somaxconn", CheckStatus::Ok, observed, rationale, Some(advice))
        }
    }
}
