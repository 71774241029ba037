//! The results of a `scale` run: their checks, tables and chart. Each cluster is compared with its control.

use lockstep_local::summary::markdown_table;
use serde::Serialize;

use crate::host::cgroup::CapUsage;
use crate::measure::{format_count, grouped};
use crate::profile::usage::{NodeUsage, SATURATED, Usage};
use crate::report::Report;
use crate::report::chart::{Chart, FIGURE_WIDTH, Series, document};

/// How much a cost per node may differ from that in the control.
const COST_CHANGE_MAX: f64 = 0.2;
/// The smallest cluster is the same as its control. If they differ by more than this, the host is too uneven.
const NOISE_MAX: f64 = 0.1;
/// The fraction of a linear speedup that the largest cluster must reach.
const EFFICIENCY_MIN: f64 = 0.8;
/// The machine was not the limit if it was idle for this fraction of the time.
const IDLE_MIN: f64 = 0.1;
/// In the order of [`Steady::costs`].
const COSTS: [&str; 3] = ["CPU", "WAL bytes", "peer bytes"];

#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(super) struct Size {
    pub(super) nodes: u16,
    pub(super) groups: u16,
    pub(super) cells: u16,
}

/// A cluster at a fixed write rate per group. Costs are the means of all nodes.
#[derive(Debug, Default, Serialize)]
pub(super) struct Steady {
    #[serde(flatten)]
    size: Size,
    writes_per_second: f64,
    /// In cores.
    cpu: f64,
    wal_kib_per_second: f64,
    peer_kib_per_second: f64,
    /// In the order of [`COSTS`].
    control_costs: [f64; 3],
    host_idle: f64,
}

/// A saturated cluster with a CPU cap on each node.
#[derive(Debug, Serialize)]
pub(super) struct Capped {
    #[serde(flatten)]
    pub(super) size: Size,
    pub(super) writes_per_second: f64,
    pub(super) control_writes_per_second: f64,
    /// One for each node, including those of the control.
    pub(super) caps: Vec<CapUsage>,
    pub(super) host: Usage,
}

#[derive(Debug, Serialize)]
pub(super) struct Results {
    rate_per_group: u32,
    cpu_percent: u32,
    /// By ascending size.
    pub(super) steady: Vec<Steady>,
    pub(super) capped: Vec<Capped>,
}

impl Steady {
    pub(super) fn new(size: Size, writes_per_second: f64, [usage, control]: &[Usage; 2]) -> Steady {
        let costs = |usage: &Usage| {
            let mean = |cost: fn(&NodeUsage) -> f64| {
                usage.nodes.iter().map(cost).sum::<f64>() / usage.nodes.len() as f64
            };
            [
                mean(|node| node.cpu),
                mean(|node| node.wal_mib_per_second) * 1024.0,
                mean(|node| node.peer_mib_per_second) * 1024.0,
            ]
        };
        let [cpu, wal_kib_per_second, peer_kib_per_second] = costs(usage);
        Steady {
            size,
            writes_per_second,
            cpu,
            wal_kib_per_second,
            peer_kib_per_second,
            control_costs: costs(control),
            host_idle: 1.0 - usage.host_cpu,
        }
    }

    fn costs(&self) -> [f64; 3] {
        [self.cpu, self.wal_kib_per_second, self.peer_kib_per_second]
    }

    /// Returns the relative difference of each cost from the control's.
    fn changes(&self) -> [f64; 3] {
        std::array::from_fn(|cost| self.costs()[cost] / self.control_costs[cost] - 1.0)
    }
}

impl Capped {
    /// Returns whether every node exhausted its quota, while the generator and the machine had CPU to spare.
    fn is_limited_by_caps(&self) -> bool {
        self.caps.iter().all(CapUsage::is_exhausted)
            && self.host.generator_cpu < SATURATED
            && 1.0 - self.host.host_cpu >= IDLE_MIN
    }

    fn speedup(&self) -> f64 {
        self.writes_per_second / self.control_writes_per_second
    }

    /// Returns the speedup that would be proportional to the nodes.
    fn linear(&self, base: &Capped) -> f64 {
        f64::from(self.size.nodes) / f64::from(base.size.nodes)
    }

    /// Formats the lowest and the highest value of any node.
    fn range(&self, value: impl Fn(&CapUsage) -> f64) -> String {
        let values = || self.caps.iter().map(&value);
        format!(
            "{:.0} to {}",
            values().fold(f64::MAX, f64::min) * 100.0,
            percent(values().fold(0.0, f64::max))
        )
    }
}

impl Results {
    pub(super) fn new(rate_per_group: u32, cpu_percent: u32) -> Results {
        Results { rate_per_group, cpu_percent, steady: Vec::new(), capped: Vec::new() }
    }

    /// Adds the conclusions to a report that already has the runs.
    pub(super) fn add_to(&self, report: &mut Report) {
        let are_runs_clean = report.is_success();
        let mut charts = Vec::new();
        if let [base, .., largest] = &self.steady[..] {
            self.check_steady(report);
            report.notes.push(self.steady_table());
            charts.push(self.steady_chart(base, largest));
        }
        if let [base, .., largest] = &self.capped[..] {
            self.check_capped(base, largest, report);
            report.notes.push(self.capped_table());
            charts.push(self.capped_chart(base, largest));
        }
        report
            .notes
            .push("This is a model of separate machines: all nodes shared one host and one disk.".into());
        report.results = serde_json::json!(self);
        report.figure = (!charts.is_empty()).then(|| document(FIGURE_WIDTH, &charts));
        let noise = self.steady.iter().take(1).flat_map(Steady::changes);
        let noise = noise
            .chain(self.capped.first().map(|base| base.speedup() - 1.0))
            .map(f64::abs)
            .fold(0.0, f64::max);
        report.notes.push(format!(
            "Two clusters of the smallest size differed by up to {}. Above {}, a failed check is inconclusive.",
            percent(noise),
            percent(NOISE_MAX)
        ));
        let is_valid = noise <= NOISE_MAX
            && self.steady.iter().all(|it| it.host_idle >= IDLE_MIN)
            && self.capped.iter().all(Capped::is_limited_by_caps);
        report.inconclusive_override = Some(are_runs_clean && !is_valid);
    }

    fn check_steady(&self, report: &mut Report) {
        for (cost, name) in COSTS.iter().enumerate() {
            let changes = self.steady.iter().map(|cluster| cluster.changes()[cost].abs());
            let change = changes.max_by(f64::total_cmp).unwrap_or_default();
            let detail = format!(
                "differed from the control by up to {}; the limit is {}",
                percent(change),
                percent(COST_CHANGE_MAX)
            );
            report.check(format!("{name} per node"), change <= COST_CHANGE_MAX, detail);
        }
        // Nodes that wait for a CPU write larger batches, which would hide a rising cost.
        let idle = self.steady.iter().map(|cluster| cluster.host_idle).fold(1.0, f64::min);
        let detail = format!("at least {} idle; lower --rate if below {}", percent(idle), percent(IDLE_MIN));
        report.check("spare CPU", idle >= IDLE_MIN, detail);
    }

    fn check_capped(&self, base: &Capped, largest: &Capped, report: &mut Report) {
        let (speedup, goal) = (largest.speedup(), EFFICIENCY_MIN * largest.linear(base));
        let label = format!("throughput from {} to {} capped nodes", base.size.nodes, largest.size.nodes);
        report.highlight(format!("{speedup:.2}x"), label);
        report.check("speedup", speedup >= goal, format!("{speedup:.2}x; the goal is {goal:.2}x"));
        let is_limited = self.capped.iter().all(Capped::is_limited_by_caps);
        let detail = if is_limited {
            "every node exhausted its quota, and the generator and the machine had CPU to spare"
        } else {
            "not in every cluster; lower --cpu-percent, raise --clients, or stop other load"
        };
        report.check("the caps were the limit", is_limited, detail);
    }

    fn steady_table(&self) -> String {
        let mut table = markdown_table([
            "Nodes",
            "Groups",
            "Cells",
            "Writes/s",
            "CPU per node",
            "WAL per node",
            "Sent to peers per node",
            "Machine idle",
        ]);
        for cluster in &self.steady {
            let [cpu, wal, peer] = cluster.changes().map(|change| format!("({:+.0}%)", change * 100.0));
            table.add_row(row(cluster.size, cluster.writes_per_second).chain([
                format!("{:.1} ms/s {cpu}", cluster.cpu * 1e3),
                format!("{} KiB/s {wal}", format_count(cluster.wal_kib_per_second)),
                format!("{} KiB/s {peer}", format_count(cluster.peer_kib_per_second)),
                percent(cluster.host_idle),
            ]));
        }
        format!(
            "{} writes/s per group, with the differences from the control:\n\n{table}\n",
            grouped(self.rate_per_group)
        )
    }

    fn capped_table(&self) -> String {
        let mut table = markdown_table([
            "Nodes",
            "Groups",
            "Cells",
            "Writes/s",
            "Control",
            "Speedup",
            "Quota used",
            "Periods throttled",
            "Generator idle",
            "Machine idle",
            "Other CPU",
        ]);
        for cluster in &self.capped {
            let Capped { size, writes_per_second, control_writes_per_second, caps, host } = cluster;
            let nodes_cpu: f64 =
                caps.iter().map(|cap| cap.quota_used * f64::from(self.cpu_percent) / 100.0).sum();
            // Kernel threads and interrupts work for the nodes outside their caps.
            let other_cpu = host.host_cpu * f64::from(host.host_cores) - host.generator_cpu - nodes_cpu;
            table.add_row(row(*size, *writes_per_second).chain([
                format_count(*control_writes_per_second),
                format!("{:.2}x", cluster.speedup()),
                cluster.range(|cap| cap.quota_used),
                cluster.range(|cap| cap.throttled),
                percent(1.0 - host.generator_cpu),
                percent(1.0 - host.host_cpu),
                format!("{:.2} cores", other_cpu.max(0.0)),
            ]));
        }
        format!("Saturated, with each node capped at {}% of a core:\n\n{table}\n", self.cpu_percent)
    }

    fn steady_chart(&self, base: &Steady, largest: &Steady) -> Chart {
        let series = COSTS.iter().enumerate().map(|(cost, name)| {
            let point = |it: &Steady| (it.size.nodes.into(), Some(100.0 * (1.0 + it.changes()[cost])));
            Series { name: (*name).to_owned(), points: self.steady.iter().map(point).collect() }
        });
        let title = format!("Model: cost per node by node count (% of {} nodes)", base.size.nodes);
        by_nodes(title, largest.size, series.collect())
    }

    fn capped_chart(&self, base: &Capped, largest: &Capped) -> Chart {
        let series = |name: &str, rate: &dyn Fn(&Capped) -> f64| Series {
            name: name.to_owned(),
            points: self.capped.iter().map(|it| (it.size.nodes.into(), Some(rate(it)))).collect(),
        };
        let title = format!("Model: speedup by node count, at {}% of a core per node", self.cpu_percent);
        let series = vec![series("measured", &Capped::speedup), series("linear", &|it| it.linear(base))];
        by_nodes(title, largest.size, series)
    }
}

fn by_nodes(title: String, largest: Size, series: Vec<Series>) -> Chart {
    Chart { title, is_by_count: true, x_max: largest.nodes.into(), series, ..Chart::default() }
}

/// Returns the columns that both tables start with.
fn row(size: Size, writes_per_second: f64) -> impl Iterator<Item = String> {
    let counts = [size.nodes, size.groups, size.cells].map(|count| count.to_string());
    counts.into_iter().chain([format_count(writes_per_second)])
}

fn percent(fraction: f64) -> String {
    format!("{:.0}%", fraction * 100.0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::Verdict;

    fn verdict(results: &Results) -> Verdict {
        let mut report = Report::default();
        results.add_to(&mut report);
        report.verdict(report.is_success())
    }

    #[test]
    fn speedup_counts_only_if_the_caps_were_the_limit() {
        let capped = |nodes, writes_per_second, quota_used, host_cpu| Capped {
            size: Size { nodes, ..Size::default() },
            writes_per_second,
            control_writes_per_second: 1_000.0,
            caps: [1.0, quota_used].map(|quota_used| CapUsage { quota_used, throttled: 0.9 }).into(),
            host: Usage { host_cpu, ..Usage::default() },
        };
        for (rate, quota_used, host_cpu, expected) in [
            (3_300.0, 1.0, 0.6, Verdict::Passed),
            (3_100.0, 1.0, 0.6, Verdict::Failed),
            (4_000.0, 0.7, 0.6, Verdict::Inconclusive),
            (3_100.0, 1.0, 0.95, Verdict::Inconclusive),
        ] {
            let capped = vec![capped(3, 1_000.0, 1.0, 0.2), capped(12, rate, quota_used, host_cpu)];
            assert_eq!(verdict(&Results { capped, ..Results::new(200, 4) }), expected, "{rate}");
        }
    }

    #[test]
    fn cost_must_stay_within_a_fifth_at_every_size() {
        let steady = |(cpu, control)| Steady {
            cpu,
            wal_kib_per_second: 1.0,
            peer_kib_per_second: 1.0,
            control_costs: [control, 1.0, 1.0],
            host_idle: 0.5,
            ..Steady::default()
        };
        for (smallest, larger, expected) in [
            (1.0, (1.15, 1.0), Verdict::Passed),
            (1.0, (1.25, 1.0), Verdict::Failed),
            (1.0, (0.75, 1.0), Verdict::Failed),
            // The host has slowed down.
            (1.0, (2.0, 1.9), Verdict::Passed),
            (1.15, (1.25, 1.0), Verdict::Inconclusive),
        ] {
            let steady = [(smallest, 1.0), larger, (1.0, 1.0)].map(steady).into();
            assert_eq!(verdict(&Results { steady, ..Results::new(200, 4) }), expected, "{larger:?}");
        }
    }
}
