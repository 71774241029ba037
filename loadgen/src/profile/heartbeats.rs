//! The `heartbeats` profile: many idle sessions on few connections, as behind proxies.
//!
//! The measurement starts once all sessions are open.

use lockstep_local::cleanup::is_interrupted;
use serde_json::json;

use crate::cluster::proxy;
use crate::cluster::proxy::usage::Sample;
use crate::engine::Run;
use crate::engine::fleet::Fleet;
use crate::engine::options::FleetOptions;
use crate::measure::{Operation, Phase, format_count, format_us};
use crate::report::Report;
use crate::workload::load::Load;

/// The fraction of the expected keep-alives that must be answered.
const RATE_RATIO_MIN: f64 = 0.9;

pub(crate) fn run(options: &FleetOptions) -> anyhow::Result<Report> {
    let fleet = Fleet::new(options)?.with_clients(Load::Idle { locks: 0 });
    let run = Run::start(fleet, &[Phase::unpaced(aligned_duration_s(options))])?;
    run.sleep_until(run.monitor.started_at());
    // An external address may be that of a load balancer.
    let sample = || proxy::selected().filter(|proxies| proxies.is_local).map(Sample::take);
    let before = sample();
    run.watch();
    let usage = before.zip(sample()).map(|(before, after)| anyhow::Ok(after?.since(&before?)));
    let mut report = run.finish()?;
    let proxy = usage.transpose().unwrap_or_else(|error| {
        // Ctrl-C also stops the proxy.
        if !is_interrupted() {
            report.flaws.push(format!("{error:#}"));
        }
        None
    });

    let heartbeats = report.operation(Operation::Heartbeat);
    // A session sends three keep-alives per TTL.
    let target = f64::from(options.clients) * 3_000.0 / f64::from(options.ttl_ms);
    let frames = format_count(report.keep_alive_frames_per_second);
    report.results = json!({ "target_per_second": target, "proxy": proxy });
    report.notes.extend(proxy.map(|usage| usage.to_string()));
    report.highlight(format_count(heartbeats.per_second), format!("heartbeats/s in {frames} frames/s"));
    report.highlight(format_us(heartbeats.latency.p99_us), "p99");
    let detail =
        format!("{:.0}% of {} heartbeats/s", heartbeats.per_second / target * 100.0, format_count(target));
    report.check("rate", heartbeats.per_second >= RATE_RATIO_MIN * target, detail);
    Ok(report)
}

/// Rounds the duration up to whole keep-alive intervals: with a 12 s TTL, 5 s becomes 8 s. Sessions opened
/// together renew together, so a partial interval would skew the rate.
fn aligned_duration_s(fleet: &FleetOptions) -> u32 {
    let intervals = (fleet.seconds * 3_000).div_ceil(fleet.ttl_ms);
    (intervals * fleet.ttl_ms).div_ceil(3_000)
}
