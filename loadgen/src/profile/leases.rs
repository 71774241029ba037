//! The `leases` profile: closed-loop lease pairs, compared with session pairs on the same cluster.
//!
//! The two alternate, so that drift in the host's speed affects both.

use lockstep_local::cleanup::is_interrupted;
use lockstep_local::summary::median;
use serde_json::json;

use super::pairs;
use crate::console::progress;
use crate::engine::options::FleetOptions;
use crate::measure::Operation;
use crate::report::Report;
use crate::workload::load::Load;
use crate::workload::pairs::Mix;

const RATIO_MIN: f64 = 0.8;

/// Options of the `leases` profile.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub(crate) struct Options {
    #[command(flatten)]
    pub(crate) fleet: FleetOptions,
    /// Number of rounds. The result is their median.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=50))]
    pub(crate) rounds: u32,
}

pub(crate) fn run(options: &Options) -> anyhow::Result<Report> {
    let halves = || [("session pairs", Load::Pairs(Mix::default())), ("lease pairs", Load::Leases)];
    let mut report = Report::default();
    for (name, load) in (0..options.rounds).flat_map(|_| halves()).take_while(|_| !is_interrupted()) {
        progress(&format!("Measuring {name}."));
        let mut run = match pairs::measure(&options.fleet, load) {
            Err(_) if is_interrupted() => break,
            result => result?,
        };
        run.forbid_errors(|_| true);
        // The timeline shows the runs one after the other.
        if report.runs.is_empty() {
            report.timeline.clone_from(&run.timeline);
        } else {
            report.timeline.add(&run.timeline, report.timeline.intervals);
            report.timeline.intervals += run.timeline.intervals;
        }
        report.add_required_run(name.to_owned(), run);
    }

    let rate = |run: &Report| run.operation(Operation::Release).per_second;
    let ratio = median(report.runs.chunks_exact(2).map(|round| rate(&round[1]) / rate(&round[0])));
    report.results = json!({ "ratio": ratio });
    if let Some(ratio) = ratio {
        report.highlight(format!("{:.0}%", ratio * 100.0), "of the rate of session pairs");
    }
    report.check("lease pairs", ratio >= Some(RATIO_MIN), format!("the target is {:.0}%", RATIO_MIN * 100.0));
    Ok(report)
}
