//! The `contend` profile: many clients compete for one lock, using the `pairs` workload in a single cell.
//!
//! It measures handoff rate and wait time, and checks FIFO order: a client that was queued before another
//! sent its request must be granted first.

use std::sync::Arc;

use serde_json::json;

use super::pairs;
use crate::engine;
use crate::engine::fleet::Fleet;
use crate::engine::options::FleetOptions;
use crate::measure::{FifoChecker, Operation, Phase, format_count};
use crate::report::Report;
use crate::workload::load::Load;
use crate::workload::pairs::Mix;

/// Options of the `contend` profile.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub(crate) struct Options {
    #[command(flatten)]
    pub(crate) fleet: FleetOptions,
    /// Lock hold time in milliseconds.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u32).range(0..=10_000))]
    pub(crate) hold_ms: u32,
}

pub(crate) fn run(options: &Options) -> anyhow::Result<Report> {
    let checker = Arc::new(FifoChecker::default());
    let fifo_checker = Some(Arc::clone(&checker));
    let mix = Mix { names: 1, contended_ppm: 1_000_000, hold_ms: options.hold_ms, fifo_checker, soak: None };
    let fleet = Fleet::new(&options.fleet)?.in_one_cell().with_clients(Load::Pairs(mix));
    let mut report = engine::run(fleet, &[Phase::unpaced(options.fleet.seconds)])?;

    let handoffs = report.operation(Operation::Release).per_second;
    let out_of_order = checker.out_of_order();
    let detail = format!("{out_of_order} grants were out of FIFO order");
    report.results = json!({ "handoffs_per_second": handoffs, "out_of_order": out_of_order });
    report.highlight(format_count(handoffs), "handoffs/s");
    report.check("order", out_of_order == 0, &detail);
    report.safety.add_violations(out_of_order, detail);
    pairs::check_progress(&mut report);
    report.forbid_errors(|_| true);
    Ok(report)
}
