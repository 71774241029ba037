//! Chooses the shard count of a new data directory.

use std::fmt;
use std::path::Path;

use lockstep_wal::RECOMMENDED_SEGMENTS;

use crate::cpus::{ShardCpus, physical_cores, usable_cpus};
use crate::format::{DEFAULT_SEGMENT_BYTES, Sizing, free_bytes};

/// Cores left for interrupts, acceptors, TLS handshakes, disk workers and backups.
const RESERVED_CORES: usize = 2;

/// A shard count, and the reason for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardCount {
    /// Number of shards. At least 1.
    pub count: u16,
    reason: String,
}

/// What a host has to offer.
#[derive(Clone, Copy, Debug)]
struct Resources {
    physical_cores: usize,
    usable_cpus: usize,
    /// The length of `shard_cpus`, which replaces the other limits on CPUs.
    pinned_cpus: Option<u16>,
    /// WALs of the recommended size that fit on the volume.
    logs: u64,
}

impl ShardCount {
    /// Returns the `requested` count, or else chooses one shard per cell, as far as this host's CPUs and the
    /// volume of `path` allow. `path` need not exist yet.
    pub fn choose(path: &Path, cells: u16, requested: &Sizing) -> ShardCount {
        if let Some(count) = requested.shards {
            return ShardCount { count, reason: "as requested".to_owned() };
        }
        let segment_bytes = requested.segment_bytes.unwrap_or(DEFAULT_SEGMENT_BYTES);
        let resources = Resources {
            physical_cores: physical_cores(),
            usable_cpus: usable_cpus(),
            pinned_cpus: requested.cpus.as_ref().map(ShardCpus::count),
            logs: free_bytes(path).map_or(u64::MAX, |free| free / (segment_bytes * RECOMMENDED_SEGMENTS)),
        };
        ShardCount::fit(cells, resources)
    }

    fn fit(cells: u16, resources: Resources) -> ShardCount {
        let Resources { physical_cores, usable_cpus, pinned_cpus, logs } = resources;
        let mut limits = match pinned_cpus {
            Some(cpus) => vec![(cpus.into(), "limited by `shard_cpus`".to_owned())],
            None => vec![
                (
                    physical_cores.saturating_sub(RESERVED_CORES) as u64,
                    format!(
                        "limited by physical cores: {physical_cores} available, {RESERVED_CORES} reserved"
                    ),
                ),
                // Only a quota can make this the lower of the two.
                (usable_cpus as u64, "limited by the CPU quota".to_owned()),
            ],
        };
        limits.push((logs, "limited by disk space".to_owned()));
        let mut choice = ShardCount { count: cells, reason: "one per cell".to_owned() };
        for (limit, reason) in limits {
            let count = u16::try_from(limit.max(1)).unwrap_or(u16::MAX);
            if count < choice.count {
                choice = ShardCount { count, reason };
            }
        }
        choice
    }
}

impl fmt::Display for ShardCount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} ({})", self.count, if self.count == 1 { "shard" } else { "shards" }, self.reason)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_scarcest_resource_decides() {
        let large = Resources { physical_cores: 32, usable_cpus: 64, pinned_cpus: None, logs: 1 << 20 };
        let cores = |physical_cores| Resources { physical_cores, ..large };
        for (resources, expected) in [
            (large, "8 shards (one per cell)"),
            (cores(6), "4 shards (limited by physical cores: 6 available, 2 reserved)"),
            (cores(1), "1 shard (limited by physical cores: 1 available, 2 reserved)"),
            (Resources { usable_cpus: 3, ..large }, "3 shards (limited by the CPU quota)"),
            (Resources { logs: 0, ..large }, "1 shard (limited by disk space)"),
            // The pinned CPUs may be outside the affinity of the node's other threads.
            (
                Resources { pinned_cpus: Some(4), usable_cpus: 2, ..cores(2) },
                "4 shards (limited by `shard_cpus`)",
            ),
        ] {
            assert_eq!(ShardCount::fit(8, resources).to_string(), expected);
        }
    }
}
