//! Measures the resources of a local proxy, and the requests that it sends to the nodes.

use std::fmt;
use std::time::{Duration, Instant};

use anyhow::Context;
use lockstep_local::process::cpu_time;
use serde::Serialize;

use super::{LocalProxy, selected};
use crate::cluster::metrics::Metrics;

/// The counters of a local proxy and its cluster.
#[derive(Debug)]
pub(crate) struct Sample {
    at: Instant,
    cpu: Duration,
    memory_kib_max: u64,
    /// The proxy is the nodes' only client, and each request is one frame.
    requests: f64,
}

impl Sample {
    /// Returns `None` unless the load goes through a local proxy.
    pub(crate) fn now() -> Option<anyhow::Result<Sample>> {
        let LocalProxy { pid, nodes } = selected()?.local.as_ref()?;
        let sample = || {
            let status =
                procfs::process::Process::new(pid.cast_signed()).and_then(|process| process.status());
            let memory_kib_max = status.ok().and_then(|status| status.vmhwm).context("the proxy exited")?;
            let at = Instant::now();
            let cpu = cpu_time(*pid)?;
            let requests =
                Metrics::scrape(nodes)?.iter().map(|node| node.sum("lockstep_requests_total", &[])).sum();
            Ok(Sample { at, cpu, memory_kib_max, requests })
        };
        Some(sample())
    }

    pub(crate) fn since(&self, earlier: &Sample) -> Usage {
        let seconds = (self.at - earlier.at).as_secs_f64();
        Usage {
            cpus: (self.cpu - earlier.cpu).as_secs_f64() / seconds,
            memory_mib_max: self.memory_kib_max.div_ceil(1_024),
            upstream_frames_per_second: (self.requests - earlier.requests) / seconds,
        }
    }
}

/// A local proxy's usage during the measurement.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct Usage {
    /// Average number of busy CPUs.
    pub(crate) cpus: f64,
    /// Peak resident memory, including while the sessions opened.
    pub(crate) memory_mib_max: u64,
    /// Requests of any kind that the nodes answered.
    pub(crate) upstream_frames_per_second: f64,
}

impl fmt::Display for Usage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Usage { cpus, memory_mib_max, upstream_frames_per_second: frames } = self;
        write!(
            f,
            "proxy: {cpus:.2} CPUs, peak memory {memory_mib_max} MiB, {frames:.0} frames/s to the nodes"
        )
    }
}
