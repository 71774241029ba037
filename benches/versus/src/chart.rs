//! Draws the throughput of the replicated systems as SVG bar charts, one per workload.

use lockstep_loadgen::chart::FIGURE_WIDTH;

use crate::report::{Row, grouped};
use crate::system::System;

const LINE_HEIGHT: u32 = 20;
const BAR_LEFT: f64 = 210.0;
/// Leaves room for the value after the longest bar.
const BAR_WIDTH_MAX: f64 = FIGURE_WIDTH - BAR_LEFT - 70.0;
/// Both colors work on light and dark pages.
const GRAY: &str = "#767f8b";
const BLUE: &str = "#2f81f7";

/// Each of etcd's bars follows those that it is compared with.
const BARS: [(System, &str); 5] = [
    (System::Lockstep, "Lockstep, Rust, native protocol"),
    (System::Grpc, "Lockstep, Rust, gRPC proxy"),
    (System::Etcd, "etcd, Rust"),
    (System::Go, "Lockstep, Go, HTTP proxy"),
    (System::EtcdGo, "etcd, Go"),
];

/// Returns an SVG document. Each workload has its own linear scale, which starts at 0.
pub(crate) fn figure(rows: &[Row]) -> String {
    let mut body = String::new();
    let mut y = 0;
    for row in rows {
        y += LINE_HEIGHT;
        let title = format!("{}, {}", row.workload.title(), row.workload.unit());
        body += &format!("<text y='{y}' font-size='15' font-weight='600'>{title}</text>\n");
        let highest = BARS.iter().filter_map(|(system, _)| row.median(*system)).fold(1.0, f64::max);
        for (system, label) in BARS {
            let Some(rate) = row.median(system) else { continue };
            y += LINE_HEIGHT;
            let width = BAR_WIDTH_MAX * rate / highest;
            let color = if matches!(system, System::Etcd | System::EtcdGo) { GRAY } else { BLUE };
            body += &format!("<text x='{BAR_LEFT}' dx='-8' y='{y}' text-anchor='end'>{label}</text>");
            body += &format!("<path d='M{BAR_LEFT} {y}m0 3v-15h{width:.1}v15z' fill='{color}'/>");
            body += &format!("<text x='{:.1}' dx='6' y='{y}'>{}</text>\n", BAR_LEFT + width, grouped(rate));
        }
        y += LINE_HEIGHT / 2;
    }
    format!(
        "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 {FIGURE_WIDTH} {y}' width='{FIGURE_WIDTH}' \
         height='{y}' role='img' aria-label='Throughput of Lockstep and etcd' font-size='12' fill='{GRAY}' \
         font-family='-apple-system,Segoe UI,Helvetica,Arial,sans-serif'>\n{body}</svg>\n"
    )
}
