//! Resource usage of the nodes and the generator between two samples.

use std::fmt;
use std::time::{Duration, Instant};

use lockstep_local::process::cpu_time;
use lockstep_wire::Status;
use serde::Serialize;

use crate::cluster::caps::Throttling;
use crate::cluster::metrics::Metrics;
use crate::host::environment::CpuTimes;
use crate::measure::{format_us, rounded};

pub(super) const MIB: f64 = 1024.0 * 1024.0;
const SNAPSHOTS: &str = "lockstep_snapshots_total";
const SHARD_CPU: &str = "lockstep_shard_cpu_seconds_total";
/// CPU utilization at which queueing dominates the tail latency.
pub(super) const SATURATED: f64 = 0.75;

/// The counters of the nodes and the generator at one time.
pub(super) struct Sample {
    at: Instant,
    nodes: Vec<(String, Metrics)>,
    host: CpuTimes,
    generator: Duration,
}

/// Averages between two samples. CPU utilization ranges from 0 to 1.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct Usage {
    pub(super) executors: u32,
    /// Per executor.
    pub(super) generator_cpu: f64,
    /// Of the generator's host.
    pub(super) host_cpu: f64,
    pub(super) host_steal: f64,
    pub(super) host_cores: u32,
    pub(super) nodes: Vec<NodeUsage>,
    /// Sampled separately, so that it omits the cost of the scrapes.
    pub(super) caps: Option<Throttling>,
}

#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct NodeUsage {
    pub(super) endpoint: String,
    /// The cells that the node hosts.
    pub(super) cells: u32,
    /// The shards that can have one of them.
    pub(super) shards: u32,
    /// Of the whole process, in cores.
    pub(super) cpu: f64,
    /// Of the busiest shard.
    pub(super) shard_cpu: f64,
    pub(super) memory_mib: f64,
    /// The state of the largest cell, as it counts against `cell_memory_mib`.
    pub(super) cell_state_mib: f64,
    pub(super) wal_mib_per_second: f64,
    pub(super) peer_mib_per_second: f64,
    /// Rounded up to a histogram bucket.
    pub(super) wal_p99_us: u64,
    /// Completed by the cell with the fewest.
    pub(super) snapshots: u32,
    pub(super) snapshot_mib_per_second: f64,
    pub(super) quota_refusals: u32,
}

/// CPU time per write in microseconds, including the keep-alives of the same period.
#[derive(Debug, PartialEq, Serialize)]
pub(super) struct WriteCost {
    generator_us: f64,
    /// Of the busiest shard, assuming that it has an equal share of its node's writes.
    shard_us: f64,
    /// How many busy generator cores it takes to keep one shard busy.
    generator_cores_per_shard: f64,
}

impl fmt::Display for WriteCost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let WriteCost { generator_us, shard_us, generator_cores_per_shard } = self;
        write!(f, "Generator cores per shard (CPU per write): ")?;
        write!(f, "{generator_us:.1} us / {shard_us:.1} us = {generator_cores_per_shard:.1}")
    }
}

impl Sample {
    pub(super) fn take(endpoints: &[String]) -> anyhow::Result<Sample> {
        let nodes = endpoints.iter().cloned().zip(Metrics::scrape(endpoints)?).collect();
        Ok(Sample {
            at: Instant::now(),
            nodes,
            host: CpuTimes::now(),
            generator: cpu_time(std::process::id())?,
        })
    }

    pub(super) fn since(&self, before: &Sample, executors: u32) -> Usage {
        let seconds = (self.at - before.at).as_secs_f64();
        let nodes = self.nodes.iter().zip(&before.nodes).map(|((endpoint, now), (_, before))| {
            let increase = now.since(before);
            let cells = now.series(SNAPSHOTS).map(|_| 1).sum();
            NodeUsage {
                endpoint: endpoint.clone(),
                cells,
                shards: now.series(SHARD_CPU).map(|_| 1).sum::<u32>().min(cells),
                cpu: increase.sum("process_cpu_seconds_total", &[]) / seconds,
                shard_cpu: increase.series(SHARD_CPU).map(|(_, cpu)| cpu / seconds).fold(0.0, f64::max),
                memory_mib: now.sum("process_resident_memory_bytes", &[]) / MIB,
                cell_state_mib: now.max("lockstep_cell_memory_bytes", &[("kind", "state")]) / MIB,
                wal_mib_per_second: increase.sum("lockstep_wal_written_bytes_total", &[]) / MIB / seconds,
                peer_mib_per_second: increase.sum("lockstep_peer_sent_bytes_total", &[]) / MIB / seconds,
                wal_p99_us: rounded(increase.p99("lockstep_wal_write_duration_seconds") * 1e6).into(),
                snapshots: increase.series(SNAPSHOTS).map(|(_, count)| rounded(count)).min().unwrap_or(0),
                snapshot_mib_per_second: increase.sum("lockstep_snapshot_written_bytes_total", &[])
                    / MIB
                    / seconds,
                quota_refusals: rounded(
                    increase.sum("lockstep_requests_total", &[("status", Status::QuotaExceeded.name())]),
                ),
            }
        });
        let [host_cpu, host_steal] = self.host.since(before.host);
        let generator_cpu =
            (self.generator - before.generator).as_secs_f64() / seconds / f64::from(executors);
        // A node that has retired all of its cells only redirects.
        let nodes = nodes.filter(|node| node.cells > 0).collect();
        Usage {
            executors,
            generator_cpu,
            host_cpu,
            host_steal,
            host_cores: self.host.cores,
            nodes,
            caps: None,
        }
    }
}

impl Usage {
    /// Returns `None` without the nodes' metrics. The writes must have been spread evenly over all `cells`.
    pub(super) fn write_cost(&self, writes_per_second: f64, cells: u16) -> Option<WriteCost> {
        let busiest = self.nodes.iter().max_by(|a, b| a.shard_cpu.total_cmp(&b.shard_cpu))?;
        let us_per_write = |cpu: f64, threads: u32| cpu * f64::from(threads) * 1e6 / writes_per_second;
        let generator_us = us_per_write(self.generator_cpu, self.executors);
        let share = f64::from(busiest.cells) / f64::from(cells);
        let shard_us = us_per_write(busiest.shard_cpu, busiest.shards) / share;
        Some(WriteCost { generator_us, shard_us, generator_cores_per_shard: generator_us / shard_us })
    }

    pub(super) fn is_shard_saturated(&self) -> bool {
        self.is_cap_saturated() || self.nodes.iter().any(|node| node.shard_cpu >= SATURATED)
    }

    fn is_cap_saturated(&self) -> bool {
        self.caps.iter().flat_map(|caps| caps.servers.values()).any(|cap| cap.quota_used >= SATURATED)
    }

    fn wal_p99_us(&self) -> u64 {
        self.nodes.iter().map(|node| node.wal_p99_us).max().unwrap_or(0)
    }

    /// Group commit keeps the disk busy at any rate, so its latency matters, not its utilization. A request
    /// waits for the write in progress and then for its own.
    fn is_disk_slow(&self, slo_us: u64) -> bool {
        2 * self.wal_p99_us() >= slo_us
    }

    /// Returns whether [`Usage::bottleneck`] names the generator or its host, even without lag.
    pub(super) fn lacks_generator_cpu(&self, slo_us: u64) -> bool {
        let is_cluster_saturated = self.is_shard_saturated() || self.is_disk_slow(slo_us);
        self.host_cpu >= SATURATED || (self.generator_cpu >= SATURATED && !is_cluster_saturated)
    }

    /// Names the likely cause of a missed objective, with the evidence.
    pub(super) fn bottleneck(&self, slo_us: u64, has_high_lag: bool) -> String {
        let shard_cpu = self.nodes.iter().map(|node| node.shard_cpu).fold(0.0, f64::max);
        let causes = [
            (self.host_cpu >= SATURATED, "CPU of the generator's host"),
            (has_high_lag, "the generator"),
            (self.is_cap_saturated(), "--cpu-percent"),
            (self.is_shard_saturated(), "shard CPU"),
            (self.is_disk_slow(slo_us), "disk latency"),
            (self.generator_cpu >= SATURATED, "the generator"),
            (self.nodes.is_empty(), "unknown without --metrics"),
        ];
        let cause = causes
            .iter()
            .find(|cause| cause.0)
            .map_or("no saturated resource; check the network", |cause| cause.1);
        let [host, generator, shard] =
            [self.host_cpu, self.generator_cpu, shard_cpu].map(|cpu| rounded(cpu * 100.0));
        let nodes = format!(", busiest shard {shard}%, WAL p99 under {}", format_us(self.wal_p99_us()));
        format!(
            "{cause} (host {host}%, generator {generator}%{})",
            if self.nodes.is_empty() { "" } else { &nodes }
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_cost_counts_all_executors_and_shards() {
        let node = |shard_cpu| NodeUsage { cells: 8, shards: 4, shard_cpu, ..NodeUsage::default() };
        let nodes = vec![node(0.125), node(0.25)];
        let usage = Usage { executors: 3, generator_cpu: 0.5, nodes, ..Usage::default() };
        let cost = WriteCost { generator_us: 15.0, shard_us: 10.0, generator_cores_per_shard: 1.5 };
        assert_eq!(usage.write_cost(100_000.0, 8), Some(cost));
        // In two groups, a node sees half of the writes.
        assert_eq!(usage.write_cost(100_000.0, 16).map(|cost| cost.shard_us), Some(20.0));
    }

    #[test]
    fn bottleneck_follows_the_evidence() {
        for (shard_cpu, wal_p99_us, has_high_lag, cause) in [
            (0.9, 100, false, "shard CPU"),
            (0.2, 4_000, false, "disk"),
            (0.2, 100, true, "the generator"),
            (0.2, 100, false, "no "),
        ] {
            let nodes = vec![NodeUsage { shard_cpu, wal_p99_us, ..NodeUsage::default() }];
            let usage = Usage { generator_cpu: 0.1, host_cpu: 0.1, nodes, ..Usage::default() };
            assert!(usage.bottleneck(5_000, has_high_lag).starts_with(cause), "{cause}");
        }
    }
}
