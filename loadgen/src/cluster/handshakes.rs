//! The local nodes' count of client handshakes, as a cross-check of the generator's.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use super::metrics::Metrics;
use crate::measure::rounded;

static ENDPOINTS: OnceLock<Vec<String>> = OnceLock::new();

/// Selects the HTTP endpoints to read, for the rest of the process.
pub(crate) fn observe(endpoints: Vec<String>) {
    ENDPOINTS.get_or_init(|| endpoints);
}

/// The completed handshakes of each server that responded.
#[derive(Debug, Default)]
pub(crate) struct Sample(BTreeMap<&'static str, u32>);

impl Sample {
    pub(crate) fn take() -> Sample {
        let read = |endpoint: &'static String| {
            let metrics = Metrics::scrape(std::slice::from_ref(endpoint)).ok()?.pop()?;
            let count =
                metrics.sum("lockstep_handshakes_total", &[("port", "client"), ("outcome", "completed")]);
            Some((endpoint.as_str(), rounded(count)))
        };
        Sample(ENDPOINTS.get().into_iter().flatten().filter_map(read).collect())
    }

    /// Returns `None` if no server is in both samples.
    pub(crate) fn since(&self, before: &Sample) -> Option<u32> {
        let increases = self.0.iter().filter_map(|(server, count)| count.checked_sub(*before.0.get(server)?));
        increases.reduce(|sum, increase| sum + increase)
    }
}
