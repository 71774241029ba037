//! The `pairs` profile: each client acquires and releases a lock in a closed loop.

use crate::engine;
use crate::engine::fleet::Fleet;
use crate::engine::options::FleetOptions;
use crate::measure::{Operation, Phase, format_count, format_us, grouped, rounded};
use crate::report::Report;
use crate::workload::load::Load;
use crate::workload::pairs::Mix;

/// Options of the `pairs` profile.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub(crate) struct Options {
    #[command(flatten)]
    pub(crate) fleet: FleetOptions,
    /// Number of contended locks per cell.
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub(crate) names: u32,
    /// Fraction of acquires (0 to 1) that use a contended lock instead of the client's own.
    #[arg(long, default_value_t = 0.0, value_parser = parse_fraction)]
    pub(crate) contended: f64,
    /// Lock hold time in milliseconds [default: 0, or 1 with --contended so that overlapping holds are
    /// detectable]
    #[arg(long, value_parser = clap::value_parser!(u32).range(0..=10_000))]
    pub(crate) hold_ms: Option<u32>,
}

fn parse_fraction(text: &str) -> Result<f64, String> {
    let value: f64 = text.parse().map_err(|_| format!("`{text}` is not a number"))?;
    if (0.0..=1.0).contains(&value) { Ok(value) } else { Err(format!("{text} is not between 0 and 1")) }
}

pub(crate) fn run(options: &Options) -> anyhow::Result<Report> {
    let mix = Mix {
        names: options.names,
        contended_ppm: rounded(options.contended * 1e6),
        hold_ms: options.hold_ms.unwrap_or(u32::from(options.contended > 0.0)),
        ..Mix::default()
    };
    measure(&options.fleet, Load::Pairs(mix))
}

/// Runs a closed loop of pairs in all cells.
pub(super) fn measure(options: &FleetOptions, load: Load) -> anyhow::Result<Report> {
    let fleet = Fleet::new(options)?.with_clients(load);
    let mut report = engine::run(fleet, &[Phase::unpaced(options.seconds)])?;
    report.highlight(format_count(report.operation(Operation::Release).per_second), "pairs/s");
    report.highlight(format_us(report.operation(Operation::Acquire).latency.p99_us), "acquire p99");
    check_progress(&mut report);
    report.forbid_errors(|kind| kind == "NO_SPACE");
    Ok(report)
}

/// Checks that some pairs completed.
pub(super) fn check_progress(report: &mut Report) {
    let pairs = report.operation(Operation::Release).latency.count;
    report.check("progress", pairs > 0, format!("{} pairs", grouped(pairs)));
}
