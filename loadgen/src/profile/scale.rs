//! The `scale` profile: compares local clusters with different numbers of node groups, as a model of separate
//! machines. See `loadgen/README.md`.
//!
//! Every group has the same cells, leaders and clients at every size. With a fixed cell count, a larger
//! cluster would run fewer cells per node, and gain from that as well as from its nodes.
//!
//! A host's speed drifts between runs, so each cluster runs beside a *control* of the smallest size.

mod results;

use std::collections::BTreeSet;

use anyhow::{Context, ensure};
use lockstep_local::cleanup::{install_signal_handler, is_interrupted};
use lockstep_local::cluster::Cluster;

use self::results::{Capped, Results, Size, Steady};
use super::stability::Baseline;
use super::usage::Sample;
use crate::cluster::caps::{self, Caps};
use crate::cluster::{local, query};
use crate::console::progress;
use crate::engine::Run;
use crate::engine::fleet::Fleet;
use crate::engine::options::FleetOptions;
use crate::measure::{Operation, Phase, format_count};
use crate::report::Report;
use crate::workload::load::Load;
use crate::workload::paced::{Pacing, WRITES_MAX};
use crate::workload::pairs::Mix;

/// Forty nodes with the default segments would zero-fill gigabytes on one disk.
const SEGMENT_MIB: u64 = 4;
/// A throttled node is silent for several periods, which must not cause an election.
const HEARTBEAT_MS: u32 = 200;
const ELECTION_MS_MIN: u32 = 2_000;
/// The steady writes arrive in bursts this far apart, which fixes the size of the nodes' batches. Otherwise
/// batches would grow as the host gets busier, and a larger cluster would seem cheaper per node.
const BURST_INTERVAL_MS: u64 = 50;
const TTL_MS: u32 = 30_000;
const CPU_PERCENT: u32 = 4;

/// Options of the `scale` profile.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub(crate) struct Options {
    /// Run only one of the two parts.
    #[arg(long, value_name = "PART")]
    only: Option<Part>,
    /// The numbers of groups to compare at a fixed rate. A group has five nodes and one cell.
    #[arg(long, value_name = "N,...", value_delimiter = ',', default_value = "1,2,4,8")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=64))]
    steady_groups: Vec<u16>,
    /// That rate, in writes per second and group.
    #[arg(long, default_value_t = 2_000, value_parser = clap::value_parser!(u32).range(2..=8_000))]
    rate: u32,
    /// The numbers of groups to compare at saturation. A group has three nodes, and each leads one cell.
    #[arg(long, value_name = "N,...", value_delimiter = ',', default_value = "1,2,4")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=64))]
    capped_groups: Vec<u16>,
    /// Closed-loop clients per cell at saturation.
    #[arg(long, default_value_t = 1_024, value_parser = clap::value_parser!(u32).range(1..=4_096))]
    clients: u32,
    /// Measurement duration for each cluster, in seconds.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=3_600))]
    seconds: u32,
}

/// A comparison of clusters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Part {
    /// The cost per node, at the same write rate per group.
    Steady,
    /// The saturated throughput, with a CPU cap on each node. Needs permission to create cgroups.
    Capped,
}

impl Options {
    /// Checks the options of all clusters before any is started.
    pub(crate) fn validate(&self, local: &local::Options) -> anyhow::Result<()> {
        ensure!(
            local.groups.is_none(),
            "`scale` takes --steady-groups and --capped-groups instead of --groups"
        );
        for groups in [&self.steady_groups, &self.capped_groups] {
            ensure!(
                groups.len() > 1 && groups.is_sorted_by(|a, b| a < b),
                "--steady-groups and --capped-groups need at least two ascending numbers, such as 1,2,4"
            );
        }
        let mut clusters =
            [Part::Steady, Part::Capped].into_iter().flat_map(|part| self.clusters(part, local));
        clusters.try_for_each(|cluster| cluster.validate())
    }

    /// Returns the clusters of a part, from the smallest. Options in `local` override the defaults.
    fn clusters(&self, part: Part, local: &local::Options) -> Vec<local::Options> {
        let (groups, group_size) = match part {
            Part::Steady => (&self.steady_groups, local.group_size.unwrap_or(5)),
            Part::Capped => (&self.capped_groups, local.group_size.unwrap_or(3)),
        };
        // Only a node that leads a cell can reach its cap.
        let cells_per_group = if part == Part::Capped { group_size } else { 1 };
        let cluster = |groups: &u16| local::Options {
            groups: Some(*groups),
            group_size: Some(group_size),
            cells: local.cells.or(Some(groups * cells_per_group)),
            heartbeat_ms: local.heartbeat_ms.or(Some(HEARTBEAT_MS)),
            election_ms_min: local.election_ms_min.or(Some(ELECTION_MS_MIN)),
            segment_mib: Some(SEGMENT_MIB),
            ..local.clone()
        };
        groups.iter().filter(|_| self.only.is_none_or(|only| only == part)).map(cluster).collect()
    }
}

/// Measures one cluster after another, and adds their nodes' I/O backends to `io_backends`.
/// Fails if the caps cannot be created. Later errors are recorded in the report, with the results so far.
pub(crate) fn run(
    options: &Options,
    local: &local::Options,
    io_backends: &mut BTreeSet<String>,
) -> anyhow::Result<Report> {
    install_signal_handler();
    let cpu_percent = local.cpu_percent.unwrap_or(CPU_PERCENT);
    let capped = options.clusters(Part::Capped, local);
    let nodes = capped.first().zip(capped.last()).map(|(control, largest)| control.nodes() + largest.nodes());
    let _caps = nodes
        .map(|nodes| Caps::create(local.cgroup.as_deref(), nodes, cpu_percent))
        .transpose()
        .context("only `--only steady` runs without caps")?;
    let results = Results::new(options.rate, cpu_percent);
    let mut bench = Bench { options, io_backends, results, report: Report::default() };
    let error = [Part::Steady, Part::Capped].into_iter().try_for_each(|part| {
        let clusters = options.clusters(part, local);
        clusters.iter().try_for_each(|cluster| bench.measure(part, [cluster, &clusters[0]]))
    });

    let Bench { results, mut report, .. } = bench;
    report.flaws.extend(error.err().filter(|_| !is_interrupted()).map(|error| format!("{error:#}")));
    results.add_to(&mut report);
    Ok(report)
}

struct Bench<'b> {
    options: &'b Options,
    io_backends: &'b mut BTreeSet<String>,
    results: Results,
    report: Report,
}

impl Bench<'_> {
    /// Measures a cluster and its control, in that order.
    fn measure(&mut self, part: Part, options: [&local::Options; 2]) -> anyhow::Result<()> {
        ensure!(!is_interrupted(), "interrupted");
        let sizes = options.map(|it| Size { nodes: it.nodes(), groups: it.groups(), cells: it.cells() });
        let name =
            format!("{} nodes, {}", sizes[0].nodes, if part == Part::Steady { "steady" } else { "capped" });
        progress(&format!("{}: {name}", self.report.runs.len() / 2 + 1));
        let start = |options| local::start(options).with_context(|| name.clone());
        let mut clusters = [start(options[0])?, start(options[1])?];
        let endpoints = clusters.each_ref().map(local::endpoints);
        self.io_backends.extend(query::io_backends(&endpoints[0]));
        let baselines = endpoints.each_ref().map(|endpoints| Baseline::query(endpoints));
        let result = match part {
            Part::Steady => self.run_steady(&clusters, sizes),
            Part::Capped => self.run_capped(&clusters, sizes),
        };
        // If a node has exited, report that as the cause.
        let running = clusters.iter_mut().try_for_each(local::ensure_running);
        let runs = running.and(result).with_context(|| name.clone())?;
        for ((mut run, baseline), suffix) in runs.into_iter().zip(baselines).zip(["", " (control)"]) {
            baseline.check(&mut run);
            run.forbid_errors(|_| true);
            self.report.add_required_run(format!("{name}{suffix}"), run);
        }
        Ok(())
    }

    fn run_steady(&mut self, clusters: &[Cluster; 2], sizes: [Size; 2]) -> anyhow::Result<[Report; 2]> {
        let start = |index: usize| {
            let pacing = Pacing { step_ms: BURST_INTERVAL_MS, ..Pacing::default() };
            let fleet = self.fleet(&clusters[index], WRITES_MAX, Load::Paced(pacing))?;
            let rate = self.options.rate * u32::from(sizes[index].groups);
            Run::start(fleet, &[Phase::paced("steady", u64::from(self.options.seconds) * 1_000, rate)])
        };
        let nodes = clusters.each_ref().map(local::http_endpoints);
        let (mut reports, [before, after]) =
            run_both(start, || Ok([Sample::take(&nodes[0])?, Sample::take(&nodes[1])?]))?;

        let rates =
            reports.each_mut().map(|report| highlight_rate(report, report.phases[0].writes_per_second));
        let usage = [0, 1].map(|index| after[index].since(&before[index], 1));
        self.results.steady.push(Steady::new(sizes[0], rates[0], &usage));
        Ok(reports)
    }

    fn run_capped(&mut self, clusters: &[Cluster; 2], sizes: [Size; 2]) -> anyhow::Result<[Report; 2]> {
        caps::attach_clusters(&clusters.each_ref())?;
        let start = |index: usize| {
            let fleet = self.fleet(&clusters[index], self.options.clients, Load::Pairs(Mix::default()))?;
            Run::start(fleet, &[Phase::unpaced(self.options.seconds)])
        };
        // A scrape would spend the nodes' quotas.
        let (mut reports, [before, after]) =
            run_both(start, || Ok((Sample::take(&[])?, caps::Sample::take()?)))?;

        let [writes_per_second, control_writes_per_second] = reports.each_mut().map(|report| {
            let rates = [Operation::Acquire, Operation::Release].map(|it| report.operation(it).per_second);
            highlight_rate(report, rates.iter().sum())
        });
        let caps = after.1.since(&before.1, 1).context("failed to read the cgroups' counters")?;
        self.results.capped.push(Capped {
            size: sizes[0],
            writes_per_second,
            control_writes_per_second,
            caps: caps.servers.into_values().collect(),
            host: after.0.since(&before.0, 1),
        });
        Ok(reports)
    }

    /// Returns a fleet with one connection to each cell.
    fn fleet(&self, cluster: &Cluster, clients_per_cell: u32, load: Load) -> anyhow::Result<Fleet> {
        let options = FleetOptions {
            // With few connections, random members would load the nodes unevenly.
            prefer_leader: true,
            endpoints: local::endpoints(cluster),
            clients: clients_per_cell * u32::from(cluster.layout.cells),
            sessions_per_connection: clients_per_cell,
            seconds: self.options.seconds,
            cores: 1,
            ttl_ms: TTL_MS,
        };
        Ok(Fleet::new(&options)?.with_clients(load))
    }
}

fn highlight_rate(report: &mut Report, writes_per_second: f64) -> f64 {
    report.highlight(format_count(writes_per_second), "writes/s");
    writes_per_second
}

/// Runs the loads of a cluster and its control. Takes a sample at each end of the time in which both run.
fn run_both<T>(
    start: impl Fn(usize) -> anyhow::Result<Run>,
    sample: impl Fn() -> anyhow::Result<T>,
) -> anyhow::Result<([Report; 2], [T; 2])> {
    let run = start(0)?;
    let control = match start(1) {
        Ok(control) => control,
        Err(error) => return run.finish().and(Err(error)),
    };
    control.sleep_until(control.monitor.started_at());
    let before = sample();
    run.watch();
    let after = sample();
    // Finishing a run lifts all caps.
    control.sleep_until(control.monitor.end());
    let (report, control) = (run.finish(), control.finish());
    ensure!(!is_interrupted(), "interrupted");
    Ok(([report?, control?], [before?, after?]))
}
