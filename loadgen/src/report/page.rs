//! Renders a run as a self-contained HTML report. The output is deterministic.

use std::time::SystemTime;

use super::chart::{Chart, Series, append, document, escape};
use super::{Highlight, Report, Verdict};
use crate::measure::{Operation, Timeline, grouped, ms};

const STYLE: &str = include_str!("page.css");
const CHART_WIDTH: f64 = 600.0;
/// Maximum number of leader changes listed.
const CHANGES_MAX: usize = 50;

/// Renders a report, with its text `summary`.
pub(crate) fn draw(report: &Report, summary: &str, verdict: Verdict) -> String {
    let timeline = &report.timeline;
    let profile = escape(&report.name);
    let started_at = iso_time(timeline.started_at);
    let verdict = verdict.name();
    let mut html = format!(
        "<!doctype html>\n<html lang='en'><head><meta charset='utf-8'><meta name='viewport' \
         content='width=device-width'><title>{profile} \u{b7} Lockstep \
         load</title><style>{STYLE}</style></head><body><header><h1>{profile}</h1><p>{started_at} \u{b7} \
         <strong class='{verdict}'>{verdict}</strong></p></header><div class='highlights'>",
    );
    let lost = Highlight { value: report.sessions_lost.to_string(), label: "sessions lost".to_owned() };
    for Highlight { value, label } in report.highlights.iter().chain([&lost]) {
        append(&mut html, format_args!("<section><b>{}</b>{}</section>", escape(value), escape(label)));
    }
    html += "</div>";
    html.extend(report.figure.as_ref().map(|svg| format!("<section class='figure'>{svg}</section>")));
    append(&mut html, format_args!("<section><pre>{}</pre></section>", escape(summary)));
    for operation in report.operations.keys().copied() {
        append(&mut html, format_args!("<section><h2>{}</h2><div class='charts'>", operation.name()));
        let rates = rate_chart(timeline, "Operations per second", &[("rate", &[operation])]);
        let latencies =
            latency_chart(timeline, "Latency", operation, &[("p50", 0.5), ("p99", 0.99), ("max", 1.0)]);
        html.extend([rates, latencies].map(|chart| document(CHART_WIDTH, &[chart])));
        html += "</div></section>";
    }
    draw_changes(timeline, &mut html);
    draw_errors(timeline, &mut html);
    html + "</body></html>\n"
}

fn draw_changes(timeline: &Timeline, html: &mut String) {
    let changes = &timeline.leader_changes;
    if changes.is_empty() {
        return;
    }
    append(html, format_args!("<section><h2>{} leader changes (the dashed lines)</h2><ul>", changes.len()));
    for change in changes.iter().take(CHANGES_MAX) {
        let at = seconds(change.at_ms);
        let endpoint = escape(&change.endpoint);
        append(html, format_args!("<li>{at:.1} s: cell {} is served by {endpoint}</li>", change.cell));
    }
    html.push_str("</ul></section>");
}

fn draw_errors(timeline: &Timeline, html: &mut String) {
    if timeline.errors.is_empty() {
        return;
    }
    html.push_str("<section><h2>Errors</h2><div class='charts'>");
    for (kind, counts) in &timeline.errors {
        let total: u64 = counts.iter().sum();
        let count = |at: usize| Some(counts.get(at).copied().unwrap_or(0) as f64);
        let series = vec![time_series(timeline, "errors", count)];
        let title = format!("{kind}: {} total", grouped(total));
        html.push_str(&document(CHART_WIDTH, &[time_chart(timeline, &title, series)]));
    }
    html.push_str("</div></section>");
}

/// Charts completions per second. Each line is the sum of some operations.
pub(crate) fn rate_chart(timeline: &Timeline, title: &str, lines: &[(&str, &[Operation])]) -> Chart {
    let series = lines.iter().map(|(name, operations)| {
        time_series(timeline, name, |at| {
            Some(operations.iter().map(|it| timeline.rate(*it, at, at + 1)).sum())
        })
    });
    time_chart(timeline, title, series.collect())
}

/// Charts latency quantiles over time.
pub(crate) fn latency_chart(
    timeline: &Timeline,
    title: &str,
    operation: Operation,
    quantiles: &[(&str, f64)],
) -> Chart {
    let series = quantiles.iter().map(|(name, quantile)| {
        time_series(timeline, name, |at| {
            let interval = timeline.latencies.get(&operation)?.get(at).filter(|it| !it.is_empty())?;
            Some(ms(interval.value_at_quantile(*quantile)))
        })
    });
    Chart { is_latency: true, ..time_chart(timeline, title, series.collect()) }
}

fn time_series(timeline: &Timeline, name: &str, value: impl Fn(usize) -> Option<f64>) -> Series {
    let point = |at| ((at as f64 + 0.5) * seconds(timeline.interval_ms), value(at));
    Series { name: name.to_owned(), points: (0..timeline.intervals).map(point).collect() }
}

fn time_chart(timeline: &Timeline, title: &str, series: Vec<Series>) -> Chart {
    let x_max = timeline.intervals as f64 * seconds(timeline.interval_ms);
    let markers = timeline.leader_changes.iter().map(|change| (seconds(change.at_ms), "")).collect();
    Chart { title: title.to_owned(), x_max, series, markers, ..Chart::default() }
}

fn seconds(ms: u64) -> f64 {
    ms as f64 / 1e3
}

/// Formats a time in UTC, to the second.
fn iso_time(time: SystemTime) -> String {
    humantime::format_rfc3339_seconds(time).to_string().replace('T', " ").replace('Z', " UTC")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::measure::LeaderChange;

    #[test]
    fn page_is_self_contained_and_escapes_input() {
        let mut timeline = Timeline { intervals: 3, ..Timeline::default() };
        timeline.record(Operation::Acquire, 0, 1_500, 2_000);
        timeline.record(Operation::Acquire, 2, 90_000, 10);
        timeline.record_error("TIMED_OUT", 1);
        let endpoint = "<b>:7400".to_owned();
        timeline.leader_changes.push(LeaderChange { at_ms: 1_200, cell: 3, endpoint });
        let mut report = Report { timeline: timeline.clone(), ..Report::default() };
        report.set_operations(|operation| timeline.total(operation));
        let page = draw(&report, "<script>", Verdict::Passed);
        for part in
            ["2,000", "TIMED_OUT: 1 total", "1.2 s: cell 3 is served by &lt;b&gt;:7400", "&lt;script&gt;"]
        {
            assert!(page.contains(part), "{part} is missing");
        }
        assert_eq!(page.matches("<svg").count(), 3);
        assert!(!page.replace("xmlns='http", "").contains("http"), "the page must be self-contained");
    }

    #[test]
    fn empty_run_renders() {
        assert!(draw(&Report::default(), "", Verdict::Failed).contains(">failed<"));
    }
}
