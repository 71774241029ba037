//! Resource usage during a pass.

use std::time::{Duration, Instant};

use lockstep_local::process::cpu_time;
use serde::Serialize;

use crate::cluster::metrics::Metrics;
use crate::host::environment::CpuTimes;
use crate::measure::{format_us, rounded};

const MIB: f64 = 1024.0 * 1024.0;
const SHARD_CPU: &str = "lockstep_shard_cpu_seconds_total";
/// CPU utilization at which queueing dominates the tail latency.
const SATURATED: f64 = 0.75;

/// The counters of the nodes and the generator at one time.
pub(super) struct Sample {
    at: Instant,
    nodes: Vec<(String, Metrics)>,
    host: CpuTimes,
    generator: Duration,
}

/// Averages between two samples. CPU utilization ranges from 0 to 1.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Usage {
    /// Per executor.
    generator_cpu: f64,
    /// Of the generator's host.
    host_cpu: f64,
    host_steal: f64,
    pub(super) nodes: Vec<NodeUsage>,
}

#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct NodeUsage {
    pub(super) endpoint: String,
    pub(super) shards: u32,
    /// Of the busiest shard.
    pub(super) shard_cpu: f64,
    pub(super) memory_mib: f64,
    pub(super) wal_mib_per_second: f64,
    /// Rounded up to a histogram bucket.
    pub(super) wal_p99_us: u64,
    /// Completed by the cell with the fewest.
    pub(super) snapshots: u32,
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
            NodeUsage {
                endpoint: endpoint.clone(),
                shards: now.series(SHARD_CPU).map(|_| 1).sum(),
                shard_cpu: increase.series(SHARD_CPU).map(|(_, cpu)| cpu / seconds).fold(0.0, f64::max),
                memory_mib: now.sum("process_resident_memory_bytes", &[]) / MIB,
                wal_mib_per_second: increase.sum("lockstep_wal_written_bytes_total", &[]) / MIB / seconds,
                wal_p99_us: rounded(increase.p99("lockstep_wal_write_duration_seconds") * 1e6).into(),
                snapshots: increase
                    .series("lockstep_snapshots_total")
                    .map(|(_, count)| rounded(count))
                    .min()
                    .unwrap_or(0),
            }
        });
        let [host_cpu, host_steal] = self.host.since(before.host);
        let generator_cpu =
            (self.generator - before.generator).as_secs_f64() / seconds / f64::from(executors);
        Usage { generator_cpu, host_cpu, host_steal, nodes: nodes.collect() }
    }
}

impl Usage {
    /// Names the likely cause of a missed objective, with the evidence.
    pub(super) fn bottleneck(&self, slo_us: u64, has_high_lag: bool) -> String {
        let shard_cpu = self.nodes.iter().map(|node| node.shard_cpu).fold(0.0, f64::max);
        let wal_us = self.nodes.iter().map(|node| node.wal_p99_us).max().unwrap_or(0);
        // Group commit keeps the disk busy at any rate, so its latency matters, not its utilization. A request
        // waits for the write in progress and then for its own.
        let causes = [
            (self.host_cpu >= SATURATED, "CPU of the generator's host"),
            (has_high_lag, "the generator"),
            (shard_cpu >= SATURATED, "shard CPU"),
            (2 * wal_us >= slo_us, "disk latency"),
            (self.generator_cpu >= SATURATED, "the generator"),
            (self.nodes.is_empty(), "unknown without --metrics"),
        ];
        let cause = causes
            .iter()
            .find(|cause| cause.0)
            .map_or("no saturated resource; check the network and --writers", |cause| cause.1);
        let [host, generator, shard] =
            [self.host_cpu, self.generator_cpu, shard_cpu].map(|cpu| rounded(cpu * 100.0));
        let nodes = format!(", busiest shard {shard}%, WAL p99 under {}", format_us(wal_us));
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
    fn bottleneck_follows_the_evidence() {
        for (shard_cpu, wal_p99_us, has_high_lag, cause) in [
            (0.9, 100, false, "shard CPU"),
            (0.2, 4_000, false, "disk"),
            (0.2, 100, true, "the generator"),
            (0.2, 100, false, "no "),
        ] {
            let nodes = vec![NodeUsage { shard_cpu, wal_p99_us, ..NodeUsage::default() }];
            let usage = Usage { generator_cpu: 0.1, host_cpu: 0.1, host_steal: 0.0, nodes };
            assert!(usage.bottleneck(5_000, has_high_lag).starts_with(cause), "{cause}");
        }
    }
}
