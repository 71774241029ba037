//! Measures the resources of the proxies, and the requests that they receive and send.

use std::fmt;
use std::time::Instant;

use serde::Serialize;

use super::Proxies;
use crate::cluster::metrics::Metrics;

/// The metrics of all proxies at one time. Each method returns their sum.
#[derive(Debug)]
pub(crate) struct Sample {
    at: Instant,
    proxies: Vec<Metrics>,
}

impl Sample {
    pub(crate) fn take(proxies: &Proxies) -> anyhow::Result<Sample> {
        let scrape = |endpoint: &String| Metrics::scrape_proxy(endpoint, proxies.tls.as_ref());
        let proxies = proxies.endpoints.iter().map(scrape).collect::<anyhow::Result<_>>()?;
        Ok(Sample { at: Instant::now(), proxies })
    }

    fn sum(&self, name: &str, filter: &[(&str, &str)]) -> f64 {
        self.proxies.iter().map(|proxy| proxy.sum(name, filter)).sum()
    }

    pub(crate) fn cpu_seconds(&self) -> f64 {
        self.sum("process_cpu_seconds_total", &[])
    }

    pub(crate) fn resident_kib(&self) -> f64 {
        self.sum("process_resident_memory_bytes", &[]) / 1_024.0
    }

    /// Counts the answered calls of a method of the proto file.
    pub(crate) fn calls(&self, method: &str) -> f64 {
        self.sum("lockstep_proxy_request_duration_seconds_count", &[("method", method)])
    }

    fn upstream_frames(&self) -> f64 {
        self.sum("lockstep_proxy_request_frames_total", &[])
            + self.sum("lockstep_proxy_keep_alive_frames_total", &[])
    }

    pub(crate) fn since(&self, earlier: &Sample) -> Usage {
        let seconds = (self.at - earlier.at).as_secs_f64();
        Usage {
            cpus: (self.cpu_seconds() - earlier.cpu_seconds()) / seconds,
            memory_mib: self.resident_kib() / 1_024.0,
            upstream_frames_per_second: (self.upstream_frames() - earlier.upstream_frames()) / seconds,
        }
    }
}

/// The proxies' usage during the measurement.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct Usage {
    /// Average number of busy CPUs.
    cpus: f64,
    /// Resident memory at the end.
    memory_mib: f64,
    /// Requests and batches of keep-alives that were sent to the nodes.
    upstream_frames_per_second: f64,
}

impl fmt::Display for Usage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Usage { cpus, memory_mib, upstream_frames_per_second: frames } = self;
        write!(f, "proxy: {cpus:.2} CPUs, {memory_mib:.0} MiB of memory, {frames:.0} frames/s to the nodes")
    }
}
