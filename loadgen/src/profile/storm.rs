//! The `storm` profile: all connections drop at once and reconnect within a window.
//!
//! The storm starts once every client holds a lock. Clients keep their sessions and locks if they reconnect
//! within the TTL. With `--restart`, which models a deploy, they open new sessions and get their locks once
//! the old sessions expire.

use serde_json::json;

use crate::engine;
use crate::engine::fleet::Fleet;
use crate::engine::options::FleetOptions;
use crate::measure::{Operation, Phase, format_us, grouped};
use crate::report::Report;
use crate::workload::Storm;
use crate::workload::load::Load;

/// Time from the start of the measurement to the storm.
const STORM_DELAY_MS: u64 = 1_000;

/// Options of the `storm` profile.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub(crate) struct Options {
    #[command(flatten)]
    pub(crate) fleet: FleetOptions,
    /// Spread reconnects over this many milliseconds.
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=60_000))]
    pub(crate) window_ms: u32,
    /// Simulate client restarts: reconnect without the old sessions.
    #[arg(long)]
    pub(crate) restart: bool,
}

pub(crate) fn run(options: &Options) -> anyhow::Result<Report> {
    let FleetOptions { clients, seconds, .. } = options.fleet;
    let storm = Storm { after_ms: STORM_DELAY_MS, window_ms: options.window_ms, is_restart: options.restart };
    let fleet = Fleet::new(&options.fleet)?.with_storm(storm).with_clients(Load::Idle { locks: clients });
    let mut report = engine::run(fleet, &[Phase::unpaced(seconds)])?;

    let how = if options.restart { "as new processes" } else { "with their sessions" };
    let recovered = grouped(report.operation(Operation::Return).latency.count);
    report.results = json!({ "is_restart": options.restart });
    highlight_recovery(&mut report);
    report.check(
        "recovery",
        report.all_recovered_ms.is_some(),
        format!("{recovered} clients returned {how}"),
    );
    report.forbid_errors(|kind| kind == "HOLD_LOST");
    Ok(report)
}

pub(super) fn highlight_recovery(report: &mut Report) {
    let us = report.all_recovered_ms.map_or(u64::MAX, |ms| ms * 1_000);
    report.highlight(format_us(us), "until all clients recovered");
}
