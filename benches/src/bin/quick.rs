//! Compares a five-replica cell with the I/O baseline, using the same client.
//!
//! The two run alternately, each with fresh files, and the median is reported. Only ratios within one
//! invocation are meaningful.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use clap::{Parser, Subcommand};
use lockstep_benches::baseline::{self, Baseline, NodeArguments, Processes};
use lockstep_benches::client::{Load, Measurement, drive};
use lockstep_benches::describe_machine;
use lockstep_benches::setup::find_leader;
use lockstep_loadgen::cluster::local;
use lockstep_local::summary::{median, table};
use lockstep_node::dev::{DevCluster, Topology};
use serde_json::{Value, json};

/// Compare a five-replica cell with the I/O baseline (the same network and disk I/O, without consensus or
/// locks).
#[derive(Debug, Parser)]
struct Arguments {
    /// Duration of each measurement, in seconds.
    #[arg(long, default_value_t = 4.0)]
    seconds: f64,
    /// Number of runs; the median is reported.
    #[arg(long, default_value_t = 3)]
    runs: usize,
    /// Run each node in its own process, as in production.
    #[arg(long)]
    processes: bool,
    /// Data directory on a real disk [default: next to this executable].
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Print every run as JSON, instead of a table of medians.
    #[arg(long)]
    json: bool,
    #[command(subcommand)]
    command: Option<InternalCommand>,
}

/// Subcommands that this program uses to spawn itself.
#[derive(Debug, Subcommand)]
enum InternalCommand {
    #[command(hide = true)]
    Node(NodeArguments),
}

/// Timeout for the first leader election.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(20);

/// Connection count and pipeline depth of each load.
const LOADS: [(usize, usize); 3] = [(1, 1), (64, 1), (64, 16)];

fn main() -> anyhow::Result<()> {
    let arguments = Arguments::parse();
    if let Some(InternalCommand::Node(node)) = &arguments.command {
        return baseline::run_node(node);
    }
    anyhow::ensure!(arguments.runs > 0 && arguments.seconds > 0.0, "--runs and --seconds must be positive");
    let parent_dir = match &arguments.data {
        Some(directory) => directory.clone(),
        None => std::env::current_exe()?.parent().context("executable has no parent directory")?.to_owned(),
    };
    std::fs::create_dir_all(&parent_dir).with_context(|| format!("{}", parent_dir.display()))?;
    let machine = describe_machine(&parent_dir);
    let mut cells = Samples::default();
    let mut baselines = Samples::default();
    for run in 0..arguments.runs {
        // Alternate the order, because the second system inherits cache and disk state from the first.
        if run % 2 == 0 {
            baselines.add(measure_baseline(&parent_dir, &arguments)?);
            cells.add(measure_cell(&parent_dir, &arguments)?);
        } else {
            cells.add(measure_cell(&parent_dir, &arguments)?);
            baselines.add(measure_baseline(&parent_dir, &arguments)?);
        }
        eprintln!("run {} of {} done", run + 1, arguments.runs);
    }
    if arguments.json {
        println!(
            "{:#}",
            json!({ "machine": machine, "cell": cells.to_json(), "baseline": baselines.to_json() })
        );
    } else {
        println!("{machine}");
        print_table(&cells, &baselines, &arguments);
    }
    Ok(())
}

/// Measurements indexed by run, then by load.
#[derive(Default)]
struct Samples(Vec<Vec<Measurement>>);

impl Samples {
    fn add(&mut self, measurement: Vec<Measurement>) {
        self.0.push(measurement);
    }

    /// Returns the median of `metric` for one load across all runs.
    fn median(&self, load: usize, metric: impl Fn(&Measurement) -> f64) -> f64 {
        median(self.0.iter().map(|run| metric(&run[load]))).expect("there is at least one run")
    }

    /// Returns each load with its runs.
    fn to_json(&self) -> Value {
        let describe = |measurement: &Measurement| {
            json!({
                "seconds": measurement.elapsed.as_secs_f64(),
                "writes_per_second": measurement.writes_per_second(),
                "acquire_p50_us": measurement.acquire_us(0.50),
                "acquire_p99_us": measurement.acquire_us(0.99),
            })
        };
        let loads = LOADS.iter().enumerate().map(|(load, (connections, depth))| {
            let runs: Value = self.0.iter().map(|run| describe(&run[load])).collect();
            json!({ "clients": connections, "depth": depth, "runs": runs })
        });
        loads.collect()
    }
}

fn measure_cell(parent_dir: &Path, arguments: &Arguments) -> anyhow::Result<Vec<Measurement>> {
    if arguments.processes {
        let cluster = local::start(&local::Options {
            cells: Some(1),
            disk: Some(parent_dir.to_owned()),
            ..local::Options::default()
        })?;
        return measure(&cluster.endpoints(), arguments).context("measuring the cell");
    }
    let directory = tempfile::Builder::new().prefix("quick-cell-").tempdir_in(parent_dir)?;
    let any_port = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let shape = Topology { replicas: u16::try_from(baseline::NODES)?, cells: 1 };
    let cluster = DevCluster::start(directory.path(), shape, any_port, lockstep_node::IoMode::Auto)?;
    let measurement = measure(&cluster.endpoints, arguments).context("measuring the cell")?;
    for node in &cluster.nodes {
        node.stop_handle().stop();
    }
    for node in cluster.nodes {
        node.wait()?;
    }
    Ok(measurement)
}

fn measure_baseline(parent_dir: &Path, arguments: &Arguments) -> anyhow::Result<Vec<Measurement>> {
    let directory = tempfile::Builder::new().prefix("quick-baseline-").tempdir_in(parent_dir)?;
    if arguments.processes {
        let baseline = Processes::start(&std::env::current_exe()?, directory.path())?;
        return measure(&[baseline.address], arguments).context("measuring the baseline");
    }
    let baseline = Baseline::start(directory.path())?;
    let measurement = measure(&[baseline.address], arguments).context("measuring the baseline")?;
    baseline.stop()?;
    Ok(measurement)
}

fn measure(members: &[SocketAddr], arguments: &Arguments) -> anyhow::Result<Vec<Measurement>> {
    let measured = Duration::from_secs_f64(arguments.seconds);
    let warm_up = measured / 4;
    LOADS
        .iter()
        .map(|(connections, depth)| {
            let load = Load { connections: *connections, depth: *depth, warm_up, measured };
            drive(find_leader(members, ELECTION_TIMEOUT)?, &load)
        })
        .collect()
}

fn print_table(cells: &Samples, baselines: &Samples, arguments: &Arguments) {
    println!(
        "medians of {} runs of {} s; every write is durable on three of five disks",
        arguments.runs, arguments.seconds
    );
    println!();
    let mut table = table(["clients x depth", "", "writes/s", "pairs/s", "acquire p50", "acquire p99"]);
    for (index, (connections, depth)) in LOADS.iter().enumerate() {
        let writes = |samples: &Samples| samples.median(index, Measurement::writes_per_second);
        let p50 = |samples: &Samples| samples.median(index, |measurement| measurement.acquire_us(0.50));
        let p99 = |samples: &Samples| samples.median(index, |measurement| measurement.acquire_us(0.99));
        for (side, samples) in [("cell", cells), ("baseline", baselines)] {
            table.add_row([
                format!("{connections} x {depth}"),
                side.to_owned(),
                format!("{:.0}", writes(samples)),
                format!("{:.0}", writes(samples) / 2.0),
                format!("{:.0} us", p50(samples)),
                format!("{:.0} us", p99(samples)),
            ]);
        }
        table.add_row([
            String::new(),
            "ratio".to_owned(),
            format!("{:.0}%", 100.0 * writes(cells) / writes(baselines)),
            String::new(),
            format!("{:.2} x", p50(cells) / p50(baselines)),
            format!("{:.2} x", p99(cells) / p99(baselines)),
        ]);
    }
    println!("{table}\n");
    let throughput_percent = 100.0 * cells.median(1, Measurement::writes_per_second)
        / baselines.median(1, Measurement::writes_per_second);
    let latency_ratio = cells.median(0, |measurement| measurement.acquire_us(0.50))
        / baselines.median(0, |measurement| measurement.acquire_us(0.50));
    println!("64 clients at depth 1: {throughput_percent:.0} % of baseline writes/s (target: at least 40 %)");
    println!("one client: acquire p50 is {latency_ratio:.2} x baseline (target: at most 2 x)");
}
