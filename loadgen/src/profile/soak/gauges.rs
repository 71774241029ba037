//! The memory and disk usage that a soak reports.
//!
//! The baseline is taken once all long-lived locks are held, so any growth is caused by the writes.

use std::path::PathBuf;

use crate::host::gauge::Gauge;

#[derive(Clone, Debug)]
pub(super) struct Gauges {
    pub(super) memory: Vec<Gauge>,
    pub(super) disk: Vec<Gauge>,
    /// Set once all long-lived locks are held.
    has_baseline: bool,
}

impl Gauges {
    pub(super) fn new(pids: &[u32], data: &[PathBuf]) -> anyhow::Result<Gauges> {
        let memory: anyhow::Result<_> = pids.iter().map(|id| Gauge::of_process(*id)).collect();
        let disk: anyhow::Result<_> = data.iter().map(|path| Gauge::of_directory(path)).collect();
        Ok(Gauges { memory: memory?, disk: disk?, has_baseline: false })
    }

    pub(super) fn sample(&mut self, is_all_held: bool) {
        let is_baseline = is_all_held && !self.has_baseline;
        self.has_baseline |= is_baseline;
        for gauge in self.memory.iter_mut().chain(&mut self.disk) {
            if is_baseline {
                gauge.reset_baseline();
            } else {
                gauge.sample();
            }
        }
    }

    /// Describes the last sample, for the end of a progress line.
    pub(super) fn current(&self) -> String {
        let describe = |(resource, gauges): (&str, &Vec<Gauge>)| {
            let sizes: String = gauges.iter().map(|gauge| format!(" {}", gauge.last >> 20)).collect();
            (!gauges.is_empty()).then(|| format!(", {resource}{sizes} MiB"))
        };
        [("memory", &self.memory), ("disk", &self.disk)].into_iter().filter_map(describe).collect()
    }

    /// Returns one line per process and directory.
    pub(super) fn history(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (resource, gauges) in [("memory", &self.memory), ("disk", &self.disk)] {
            for Gauge { label, first, max, last, .. } in gauges {
                let [first, max, last] = [first, max, last].map(|bytes| bytes >> 20);
                lines.push(format!("{resource:<10} {first} MiB initial, {max} peak, {last} final: {label}"));
            }
        }
        lines
    }
}
