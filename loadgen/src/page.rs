//! Renders a run as a self-contained HTML report. The output is deterministic.

mod chart;

use std::time::SystemTime;

use hdrhistogram::Histogram;

use self::chart::{Chart, Scale, Series, append, format_time};
use crate::timeline::{OPERATIONS, Operation, Timeline};

const STYLE: &str = include_str!("page/page.css");
const SCRIPT: &str = include_str!("page/page.js");
/// The columns of the latency table.
const QUANTILES: [(&str, f64); 5] =
    [("p50", 0.5), ("p90", 0.9), ("p99", 0.99), ("p99.9", 0.999), ("max", 1.0)];
/// Maximum number of leader changes listed.
const CHANGES_MAX: usize = 50;

/// The contents of an HTML report.
#[derive(Debug)]
pub struct Page<'p> {
    /// Profile name.
    pub profile: &'p str,
    /// The text summary of the run.
    pub summary: &'p str,
    /// Whether the run passed.
    pub is_success: bool,
    /// Per-interval results.
    pub timeline: &'p Timeline,
}

impl Page<'_> {
    /// Renders the page as HTML.
    pub fn draw(&self) -> String {
        let (profile, timeline) = (escape(self.profile), self.timeline);
        let started_at = iso_time(timeline.started_at);
        let (class, verdict) = if self.is_success { ("good", "passed") } else { ("bad", "failed") };
        let mut html = format!(
            "<!doctype html>\n<html lang='en'><head><meta charset='utf-8'><meta name='viewport' content='width=device-width'>\
             <title>{profile} \u{b7} Lockstep load</title><style>{STYLE}</style></head><body><header><h1>{profile}</h1>\
             <p>{started_at} \u{b7} {} measured \u{b7} <strong class='{class}'>{verdict}</strong></p></header>",
            format_time(self.seconds()),
        );
        let present: Vec<Operation> =
            OPERATIONS.into_iter().filter(|operation| !timeline.total(*operation).is_empty()).collect();
        self.draw_table(&present, &mut html);
        let markers: Vec<f64> = timeline.leader_changes.iter().map(|change| seconds(change.at_ms)).collect();
        for operation in &present {
            append(&mut html, format_args!("<section><h2>{}</h2><div class='charts'>", operation.name()));
            html += &self.chart(
                Scale::Linear,
                "operations per second",
                &markers,
                self.rates(*operation),
                format_count,
            );
            html +=
                &self.chart(Scale::Logarithmic, "latency", &markers, self.quantiles(*operation), format_ms);
            html += "</div></section>";
        }
        self.draw_changes(&mut html);
        self.draw_errors(&markers, &mut html);
        let summary = escape(self.summary);
        append(&mut html, format_args!("<section><h2>Summary</h2><pre>{summary}</pre></section>"));
        append(&mut html, format_args!("<script>{SCRIPT}</script></body></html>\n"));
        html
    }

    #[allow(clippy::cast_precision_loss, reason = "a run has a few hundred intervals")]
    fn seconds(&self) -> f64 {
        self.timeline.intervals as f64 * self.interval_s()
    }

    fn interval_s(&self) -> f64 {
        seconds(self.timeline.interval_ms)
    }

    fn chart(
        &self,
        scale: Scale,
        title: &str,
        markers: &[f64],
        series: Vec<Series>,
        format_value: fn(f64) -> String,
    ) -> String {
        Chart { title, scale, format_value, interval_s: self.interval_s(), series, markers }.draw()
    }

    fn rates(&self, operation: Operation) -> Vec<Series> {
        let rate = |at| Some(self.timeline.rate(operation, at, at + 1));
        vec![Series { name: "rate", values: (0..self.timeline.intervals).map(rate).collect() }]
    }

    fn quantiles(&self, operation: Operation) -> Vec<Series> {
        let intervals = self.timeline.latencies.get(&operation).map_or(&[][..], Vec::as_slice);
        let values_at = |quantile: f64| {
            let value = |at: usize| {
                intervals.get(at).filter(|interval| !interval.is_empty()).map(|it| ms(it, quantile))
            };
            (0..self.timeline.intervals).map(value).collect()
        };
        [("p50", 0.5), ("p99", 0.99), ("max", 1.0)]
            .map(|(name, quantile)| Series { name, values: values_at(quantile) })
            .into()
    }

    fn draw_table(&self, present: &[Operation], html: &mut String) {
        html.push_str("<table><thead><tr><th>latency</th><th>count</th><th>per second</th>");
        QUANTILES.iter().for_each(|(name, _)| append(html, format_args!("<th>{name}</th>")));
        html.push_str("</tr></thead><tbody>");
        for operation in present {
            let total = self.timeline.total(*operation);
            let (name, rate) = (operation.name(), self.timeline.rate(*operation, 0, usize::MAX));
            let (count, rate) = (grouped(total.len()), format_count(rate));
            append(html, format_args!("<tr><th>{name}</th><td>{count}</td><td>{rate}</td>"));
            for (_, quantile) in QUANTILES {
                append(html, format_args!("<td>{}</td>", format_ms(ms(&total, quantile))));
            }
            html.push_str("</tr>");
        }
        html.push_str("</tbody></table>");
    }

    fn draw_changes(&self, html: &mut String) {
        let changes = &self.timeline.leader_changes;
        if changes.is_empty() {
            return;
        }
        append(
            html,
            format_args!("<section><h2>{} leader changes (the dashed lines)</h2><ul>", changes.len()),
        );
        for change in changes.iter().take(CHANGES_MAX) {
            let (at, endpoint) = (seconds(change.at_ms), escape(&change.endpoint));
            append(html, format_args!("<li>{at:.1} s: cell {} is served by {endpoint}</li>", change.cell));
        }
        html.push_str("</ul></section>");
    }

    #[allow(clippy::cast_precision_loss, reason = "rates are approximate")]
    fn draw_errors(&self, markers: &[f64], html: &mut String) {
        if self.timeline.errors.is_empty() {
            return;
        }
        html.push_str("<section><h2>Errors</h2><div class='charts'>");
        for (kind, counts) in &self.timeline.errors {
            let total: u64 = counts.iter().sum();
            let count = |at: usize| Some(counts.get(at).copied().unwrap_or(0) as f64);
            let values = (0..self.timeline.intervals.max(counts.len())).map(count).collect();
            let title = format!("{kind}: {} total", grouped(total));
            html.push_str(&self.chart(
                Scale::Linear,
                &title,
                markers,
                vec![Series { name: "errors", values }],
                format_count,
            ));
        }
        html.push_str("</div></section>");
    }
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('\'', "&#39;")
}

#[allow(clippy::cast_precision_loss, reason = "a run lasts a day at most")]
fn seconds(ms: u64) -> f64 {
    ms as f64 / 1e3
}

/// Returns a quantile of a microsecond histogram, in milliseconds.
#[allow(clippy::cast_precision_loss, reason = "display only")]
fn ms<C: hdrhistogram::Counter>(us: &Histogram<C>, quantile: f64) -> f64 {
    us.value_at_quantile(quantile) as f64 / 1e3
}

fn format_ms(ms: f64) -> String {
    match ms {
        1_000.0.. => format!("{} s", (ms / 100.0).round() / 10.0),
        100.0.. => format!("{ms:.0} ms"),
        10.0.. => format!("{} ms", (ms * 10.0).round() / 10.0),
        1.0.. => format!("{} ms", (ms * 100.0).round() / 100.0),
        _ => format!("{:.0} \u{b5}s", ms * 1e3),
    }
}

#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "counts are not negative")]
fn format_count(count: f64) -> String {
    if count > 0.0 && count < 10.0 { format!("{count:.1}") } else { grouped(count.round() as u64) }
}

/// Formats a number with thousands separators.
fn grouped(count: u64) -> String {
    let digits = count.to_string();
    let mut text = String::new();
    for (at, digit) in digits.char_indices() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Formats a time in UTC, to the second.
fn iso_time(time: SystemTime) -> String {
    humantime::format_rfc3339_seconds(time).to_string().replace('T', " ").replace('Z', " UTC")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::timeline::LeaderChange;

    #[test]
    fn page_is_self_contained_and_escapes_input() {
        let mut timeline = Timeline { intervals: 3, ..Timeline::default() };
        timeline.record(Operation::Acquire, 0, 1_500, 2_000);
        timeline.record(Operation::Acquire, 2, 90_000, 10);
        timeline.record_error("TIMED_OUT", 1);
        let endpoint = "<b>:7400".to_owned();
        timeline.leader_changes.push(LeaderChange { at_ms: 1_200, cell: 3, endpoint });
        let page =
            Page { profile: "pairs", summary: "<script>", is_success: true, timeline: &timeline }.draw();
        for part in [
            "2,010",
            "670",
            "TIMED_OUT: 1 total",
            "1.2 s: cell 3 is served by &lt;b&gt;:7400",
            "&lt;script&gt;",
        ] {
            assert!(page.contains(part), "{part} is missing");
        }
        assert_eq!(page.matches("<svg").count(), 3);
        assert!(!page.contains("http"), "the page must be self-contained");
    }

    #[test]
    fn empty_run_renders() {
        let page = Page { profile: "pairs", summary: "", is_success: false, timeline: &Timeline::default() };
        assert!(page.draw().contains("failed"));
    }

    #[test]
    fn values_are_rounded_for_display() {
        assert_eq!(
            [0.04, 1.234, 45.67, 456.7, 4_567.0].map(format_ms),
            ["40 \u{b5}s", "1.23 ms", "45.7 ms", "457 ms", "4.6 s"]
        );
        assert_eq!([999, 1_000, 1_234_567].map(grouped), ["999", "1,000", "1,234,567"]);
    }
}
