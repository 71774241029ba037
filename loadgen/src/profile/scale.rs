//! The `scale` profile: compares local clusters with different numbers of node groups, as a model of separate
//! machines. See `loadgen/README.md`.
//!
//! Every group has the same cells, leaders and clients at every size. With a fixed cell count, a larger
//! cluster would run fewer cells per node, and gain from that as well as from its nodes.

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
    let largest = options.clusters(Part::Capped, local).pop();
    let _caps = largest
        .map(|cluster| Caps::create(local.cgroup.as_deref(), cluster.nodes(), cpu_percent))
        .transpose()
        .context("only `--only steady` runs without caps")?;
    let results = Results::new(options.rate, cpu_percent);
    let mut bench = Bench { options, io_backends, results, report: Report::default() };
    let error = [Part::Steady, Part::Capped].into_iter().try_for_each(|part| {
        options.clusters(part, local).iter().try_for_each(|cluster| bench.measure(part, cluster))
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
    fn measure(&mut self, part: Part, cluster: &local::Options) -> anyhow::Result<()> {
        ensure!(!is_interrupted(), "interrupted");
        let size = Size { nodes: cluster.nodes(), groups: cluster.groups(), cells: cluster.cells() };
        let name =
            format!("{} nodes, {}", size.nodes, if part == Part::Steady { "steady" } else { "capped" });
        progress(&format!("{}: {name}", self.report.runs.len() + 1));
        let mut cluster = local::start(cluster).with_context(|| name.clone())?;
        let endpoints = local::endpoints(&cluster);
        self.io_backends.extend(query::io_backends(&endpoints));
        let baseline = Baseline::query(&endpoints);
        let result = match part {
            Part::Steady => self.run_steady(&cluster, size),
            Part::Capped => self.run_capped(&cluster, size),
        };
        // If a node has exited, report that as the cause.
        let mut run = local::ensure_running(&mut cluster).and(result).with_context(|| name.clone())?;
        baseline.check(&mut run);
        run.forbid_errors(|_| true);
        self.report.add_required_run(name, run);
        Ok(())
    }

    fn run_steady(&mut self, cluster: &Cluster, size: Size) -> anyhow::Result<Report> {
        let pacing = Pacing { step_ms: BURST_INTERVAL_MS, ..Pacing::default() };
        let fleet = self.fleet(cluster, WRITES_MAX, Load::Paced(pacing))?;
        let rate = self.options.rate * u32::from(size.groups);
        let nodes = local::http_endpoints(cluster);
        let run =
            Run::start(fleet, &[Phase::paced("steady", u64::from(self.options.seconds) * 1_000, rate)])?;
        let samples = sample_around(&run, || Sample::take(&nodes));
        let mut report = run.finish()?;
        let [before, after] = samples?;

        let writes_per_second = report.phases[0].writes_per_second;
        report.highlight(format_count(writes_per_second), "writes/s");
        self.results.steady.push(Steady::new(size, writes_per_second, &after.since(&before, 1)));
        Ok(report)
    }

    fn run_capped(&mut self, cluster: &Cluster, size: Size) -> anyhow::Result<Report> {
        caps::attach_nodes(cluster)?;
        let fleet = self.fleet(cluster, self.options.clients, Load::Pairs(Mix::default()))?;
        let run = Run::start(fleet, &[Phase::unpaced(self.options.seconds)])?;
        // A scrape would spend the nodes' quotas.
        let samples = sample_around(&run, || Sample::take(&[]));
        let mut report = run.finish()?;
        let [before, after] = samples?;

        let writes_per_second =
            [Operation::Acquire, Operation::Release].map(|it| report.operation(it).per_second).iter().sum();
        report.highlight(format_count(writes_per_second), "writes/s");
        let caps = report.caps.as_ref().context("failed to read the cgroups' counters")?;
        let caps = caps.servers.values().copied().collect();
        self.results.capped.push(Capped { size, writes_per_second, caps, host: after.since(&before, 1) });
        Ok(report)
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

/// Waits for a run's measurement, with one sample at its start and one at its end.
fn sample_around<T>(run: &Run, sample: impl Fn() -> anyhow::Result<T>) -> anyhow::Result<[T; 2]> {
    run.sleep_until(run.monitor.started_at());
    let before = sample()?;
    run.watch();
    ensure!(!is_interrupted(), "interrupted");
    Ok([before, sample()?])
}
