//! Capacity planning: estimates the cluster size and latency for a write rate.
//!
//! [`plan`] sizes a cluster from the workload, host measurements and costs, using [`simulation`].
//! Both are pure. [`measure`] fits the costs on this machine, and [`verify`] tests the predictions.
//! See `docs/CAPACITY.md`.

mod bench;
mod costs;
mod draw;
mod host;
mod measure;
mod pauses;
mod plan;
mod report;
mod simulation;
mod slow_disk;
mod verify;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use lockstep_local::cleanup;
use lockstep_tuning::Measurements;
use serde_json::json;

use crate::output::{self, progress};
use plan::Wish;
use report::{Explained, Grounds};

/// Options of the `capacity` command.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub struct Options {
    /// Total acquires and releases per second.
    #[arg(long, value_name = "COUNT", required_unless_present = "verify", value_parser = clap::value_parser!(u32).range(1..))]
    pub writes: Option<u32>,
    /// Keep-alives per second: `3 * sessions / TTL`.
    #[arg(long, value_name = "COUNT", default_value_t = 0)]
    pub heartbeats: u32,
    /// Target p99 latency of an uncontended acquire.
    #[arg(long, value_name = "TIME", default_value = "5ms", value_parser = duration)]
    pub p99: Duration,
    /// Round-trip time between nodes, as reported by `ping`.
    #[arg(long, value_name = "TIME", default_value = "200us", value_parser = duration)]
    pub round_trip: Duration,
    /// Number of nodes. Three tolerate one failure, and five tolerate two.
    #[arg(long, value_name = "COUNT", default_value = "5", value_parser = nodes)]
    pub nodes: usize,
    /// Output of `lockstep check-host DIR --json` on a target host (default: measure this host).
    #[arg(long, value_name = "FILE")]
    pub host: Option<PathBuf>,
    /// Cost model written by --verify (default: the built-in model).
    #[arg(long, value_name = "FILE")]
    pub costs: Option<PathBuf>,
    /// Instead of planning, fit the cost model, test its predictions and write the results to FILE. Takes
    /// about two minutes and needs an idle machine.
    #[arg(
        long,
        value_name = "FILE",
        num_args = 0..=1,
        default_missing_value = "capacity.json",
        conflicts_with_all = ["writes", "host", "costs"]
    )]
    pub verify: Option<PathBuf>,
}

fn duration(text: &str) -> Result<Duration, String> {
    let time =
        humantime::parse_duration(text).map_err(|error| format!("{error}; for example 5ms or 200us"))?;
    if time > Duration::from_secs(60) { Err("more than a minute".to_owned()) } else { Ok(time) }
}

fn nodes(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(nodes @ (1 | 3 | 5 | 7)) => Ok(nodes),
        _ => Err("a cluster has 1, 3, 5 or 7 nodes".to_owned()),
    }
}

/// Returns whether a plan was found or, with `--verify`, whether the predictions held.
///
/// # Errors
/// When a file cannot be read or is not what it should be, or this host cannot be measured.
pub fn run(options: &Options, disk: Option<&Path>, as_json: bool) -> anyhow::Result<bool> {
    if let Some(file) = &options.verify {
        cleanup::install_signal_handler();
        return verify::run(file, disk);
    }
    let host = match &options.host {
        Some(file) => host::read(file)?,
        None => measure_here(disk.unwrap_or(Path::new(".")))?,
    };
    let verification = host::costs(options.costs.as_deref())?;
    let fitted = &verification.fitted;
    let us = |time: Duration| time.as_secs_f64() * 1e6;
    let wish = Wish {
        writes_per_second: f64::from(options.writes.unwrap_or_default()),
        beats_per_second: f64::from(options.heartbeats),
        p99_us: us(options.p99),
        round_trip_us: us(options.round_trip),
        nodes: options.nodes,
    };
    let slower = host.exchange_cpu_us / fitted.exchange_cpu_us;
    let planned = plan::plan(wish, &host, &fitted.costs.on_slower(slower));
    let cautions = report::cautions(&wish, &host, &verification);
    let text = match (&planned, as_json) {
        (Ok(plan), true) => json!({ "plan": plan, "cautions": cautions }).to_string() + "\n",
        (Err(refusal), true) => {
            json!({ "refusal": refusal, "reason": Explained(&wish, refusal).to_string(), "cautions": cautions }).to_string() + "\n"
        }
        (Ok(plan), false) => Grounds { plan, host: &host, verification: &verification, slower }.to_string(),
        (Err(refusal), false) => {
            progress(&format!("lockstep-loadgen: {}", Explained(&wish, refusal)));
            cautions.iter().for_each(|caution| progress(caution));
            String::new()
        }
    };
    output::print(&text).context("standard output cannot be written")?;
    Ok(planned.is_ok())
}

fn measure_here(disk: &Path) -> anyhow::Result<Measurements> {
    let name = disk.display();
    progress(&format!(
        "Measuring this host, and the disk under `{name}`: three seconds. For another host see --host."
    ));
    Measurements::measure(disk).with_context(|| {
        format!(
            "the disk under `{name}` could not be measured; `lockstep check-host {name}` says why, and --host takes a \
             file from another host"
        )
    })
}
