//! SVG line charts. The background is transparent, and the colors work on both light and dark pages.

use std::fmt::Write as _;

use crate::measure::{format_count, format_ms};

/// The width of a chart that stands alone.
pub const FIGURE_WIDTH: f64 = 840.0;
const HEIGHT: f64 = 240.0;
const LEFT: f64 = 58.0;
const RIGHT: f64 = 26.0;
const TOP: f64 = 48.0;
const BOTTOM: f64 = HEIGHT - 32.0;
/// A generous average for the labels' font.
const CHARACTER_WIDTH: f64 = 7.0;
const GRAY: &str = "#767f8b";
const COLORS: [&str; 4] = ["#2f81f7", "#d97706", "#a371f7", "#1f9d6b"];

/// One line of a chart.
#[derive(Debug)]
pub struct Series {
    /// The label in the legend.
    pub name: String,
    /// A missing value interrupts the line. An infinite one is drawn as a symbol at the top.
    pub points: Vec<(f64, Option<f64>)>,
}

/// Lines that share a pair of axes.
#[derive(Debug, Default)]
pub struct Chart {
    /// The heading.
    pub title: String,
    /// Whether y is milliseconds on a log scale, rather than a count on a linear scale.
    pub is_latency: bool,
    /// Whether x is a count, such as writes per second, rather than a time.
    pub is_by_count: bool,
    /// The end of the x axis, which starts at 0.
    pub x_max: f64,
    /// At most four lines.
    pub series: Vec<Series>,
    /// Vertical lines and their labels.
    pub markers: Vec<(f64, &'static str)>,
    /// A shaded x range.
    pub band: Option<(f64, f64)>,
    /// A latency objective, drawn as a horizontal line.
    pub slo: Option<f64>,
}

/// Stacks charts in an SVG document.
pub fn document(width: f64, charts: &[Chart]) -> String {
    let height = HEIGHT * charts.len() as f64;
    let label = escape(&charts.iter().map(|chart| &*chart.title).collect::<Vec<_>>().join("; "));
    let mut svg = format!(
        "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 {width} {height}' width='{width}' \
         height='{height}' role='img' aria-label='{label}' font-family='-apple-system,Segoe \
         UI,Helvetica,Arial,sans-serif' font-size='12' fill='{GRAY}'>\n"
    );
    for (row, chart) in charts.iter().enumerate() {
        svg += &format!("<g transform='translate(0 {})'>", row as f64 * HEIGHT);
        let values = chart.series.iter().flat_map(|series| &series.points).filter_map(|point| point.1);
        let plot =
            Plot { chart, right: width - RIGHT, ticks: ticks(chart.is_latency, values.chain(chart.slo)) };
        plot.draw_frame(&mut svg);
        chart.series.iter().zip(COLORS).for_each(|(series, color)| plot.draw_series(series, color, &mut svg));
        svg += "</g>\n";
    }
    svg + "</svg>\n"
}

/// A chart with its coordinate system.
struct Plot<'c> {
    chart: &'c Chart,
    right: f64,
    /// At least two ascending y values that span the data.
    ticks: Vec<f64>,
}

impl Plot<'_> {
    fn x(&self, value: f64) -> f64 {
        LEFT + value / self.chart.x_max.max(1.0) * (self.right - LEFT)
    }

    fn y(&self, value: f64) -> f64 {
        let from = self.ticks[0];
        let to = self.ticks[self.ticks.len() - 1];
        let fraction = if self.chart.is_latency { (value / from).log(to / from) } else { value / to };
        BOTTOM - fraction.clamp(0.0, 1.0) * (BOTTOM - TOP)
    }

    fn format_x(&self, value: f64) -> String {
        if self.chart.is_by_count { format_count(value) } else { format_time(value) }
    }

    fn format_y(&self, value: f64) -> String {
        if self.chart.is_latency { format_ms(value) } else { format_count(value) }
    }

    fn draw_frame(&self, svg: &mut String) {
        let Plot { chart, right, .. } = *self;
        let text = |x: f64, y: f64, anchor: &str, text: &str| {
            format!("<text x='{x:.1}' y='{y:.1}' text-anchor='{anchor}'>{}</text>", escape(text))
        };
        let dashed = |path: String| format!("<path d='{path}' stroke='{GRAY}' stroke-dasharray='3 4'/>");
        *svg += &format!("<text y='17' font-size='15' font-weight='600'>{}</text>", escape(&chart.title));
        *svg += &format!("<text x='{right}' y='17' text-anchor='end' font-size='13' font-weight='600'>");
        for (series, color) in chart.series.iter().zip(COLORS).filter(|_| chart.series.len() > 1) {
            *svg += &format!("<tspan dx='14' fill='{color}'>\u{25cf} {}</tspan>", escape(&series.name));
        }
        *svg += "</text>";
        if let Some((from, to)) = chart.band {
            let [from, to] = [from, to].map(|x| self.x(x).min(right));
            *svg += &format!("<path d='M{from:.1} {TOP}H{to:.1}V{BOTTOM}H{from:.1}' opacity='.14'/>");
        }
        for value in &self.ticks {
            let y = self.y(*value);
            *svg += &format!("<path d='M{LEFT} {y:.1}H{right}' stroke='{GRAY}' opacity='.25'/>");
            *svg += &text(LEFT - 8.0, y + 4.0, "end", &self.format_y(*value));
        }
        let step = nice_step(chart.x_max / 8.0).max(1.0);
        for value in (0..=8).map(|at| f64::from(at) * step).filter(|value| *value <= chart.x_max) {
            *svg += &text(self.x(value), BOTTOM + 18.0, "middle", &self.format_x(value));
        }
        let mut free_from = 0.0;
        for (value, label) in chart.markers.iter().filter(|(value, _)| *value <= chart.x_max) {
            let x = self.x(*value);
            let half_width = (label.len() + 1) as f64 * CHARACTER_WIDTH / 2.0;
            // A label that would touch the previous one goes a line higher.
            let is_raised = x - half_width < free_from;
            if !is_raised {
                free_from = x + half_width;
            }
            *svg += &dashed(format!("M{x:.1} {TOP}V{BOTTOM}"));
            *svg += &text(x, TOP - if is_raised { 17.0 } else { 5.0 }, "middle", label);
        }
        if let Some(y) = chart.slo.map(|slo| self.y(slo)) {
            *svg += &dashed(format!("M{LEFT} {y:.1}H{right}"));
            *svg += &text(LEFT + 4.0, y - 5.0, "start", "SLO");
        }
    }

    fn draw_series(&self, series: &Series, color: &str, svg: &mut String) {
        let mut path = String::new();
        let mut command = 'M';
        let fill = if self.chart.is_by_count { color } else { "transparent" };
        for (at, value) in &series.points {
            let x = self.x(*at);
            let Some(value) = value.filter(|value| value.is_finite()) else {
                if value.is_some() {
                    *svg += &format!(
                        "<text x='{x:.1}' y='{}' text-anchor='middle' fill='{color}'>\u{221e}</text>",
                        TOP + 4.0
                    );
                }
                command = 'M';
                continue;
            };
            let y = self.y(value);
            let hint = format!("{}: {}", self.format_x(at.floor()), self.format_y(value));
            // With round caps, `h0` makes an isolated point visible.
            path += &format!("{command}{x:.1} {y:.1}h0");
            *svg += &format!(
                "<circle cx='{x:.1}' cy='{y:.1}' r='4' fill='{fill}'><title>{hint}</title></circle>"
            );
            command = 'L';
        }
        *svg += &format!(
            "\n<path d='{path}' fill='none' stroke='{color}' stroke-width='2.2' stroke-linejoin='round' \
             stroke-linecap='round' pointer-events='none'/>"
        );
    }
}

/// Returns round axis values that span the finite `values`.
fn ticks(is_logarithmic: bool, values: impl Iterator<Item = f64>) -> Vec<f64> {
    let finite = values.filter(|value| value.is_finite());
    let (min, max) = finite.fold((f64::MAX, 1.0_f64), |(min, max), value| (min.min(value), max.max(value)));
    let mut tick = if is_logarithmic { 10_f64.powf(min.clamp(1e-3, max).log10().floor()) } else { 0.0 };
    let mut ticks = vec![tick];
    while ticks.len() < 2 || tick < max {
        tick = if is_logarithmic { tick * 10.0 } else { tick + nice_step(max / 5.0) };
        ticks.push(tick);
    }
    ticks
}

/// Rounds up to the next value in the sequence 1, 2, 5, 10, 20, 50, ...
fn nice_step(min: f64) -> f64 {
    let power = 10_f64.powf(min.max(1e-6).log10().floor());
    let steps = [1.0, 2.0, 5.0].map(|part| part * power);
    steps.into_iter().find(|step| *step >= min * 0.999_999).unwrap_or(10.0 * power)
}

#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a run lasts a day at most")]
fn format_time(seconds: f64) -> String {
    let whole = seconds.round() as u64;
    match whole {
        0..120 => format!("{whole} s"),
        120..7_200 => format!("{}:{:02} min", whole / 60, whole % 60),
        _ => format!("{}:{:02} h", whole / 3_600, whole / 60 % 60),
    }
}

pub(super) fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('\'', "&#39;")
}

pub(super) fn append(text: &mut String, args: std::fmt::Arguments<'_>) {
    text.write_fmt(args).expect("writing to a String cannot fail");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_are_round_and_cover_all_values() {
        assert_eq!(ticks(false, [3.0, 57.0].into_iter()), [0.0, 20.0, 40.0, 60.0]);
        assert_eq!(ticks(true, [4.0, 87.0, f64::INFINITY].into_iter()), [1.0, 10.0, 100.0]);
        assert_eq!(ticks(true, [].into_iter()).len(), 2, "without values there is still an axis");
    }

    #[test]
    fn missing_and_infinite_values_interrupt_the_line() {
        let values = [Some(1.0), None, Some(2.0), Some(3.0), Some(f64::INFINITY), Some(1.0)];
        let series = vec![Series { name: String::new(), points: (0..).map(f64::from).zip(values).collect() }];
        let svg =
            document(600.0, &[Chart { title: "<t>".to_owned(), x_max: 6.0, series, ..Chart::default() }]);
        let path = svg.rsplit(" d='").next().expect("a path");
        assert_eq!((path.matches('M').count(), path.matches('L').count()), (3, 1), "{path}");
        assert!(svg.contains("&lt;t&gt;") && svg.contains('\u{221e}'), "{svg}");
    }

    #[test]
    fn close_markers_have_their_labels_on_different_lines() {
        let markers = vec![(15.0, "leave"), (20.0, "restart all"), (70.0, "killed")];
        let svg = document(FIGURE_WIDTH, &[Chart { x_max: 82.0, markers, ..Chart::default() }]);
        let y_of = |label| svg.split_once(label).unwrap().0.rsplit_once(" y=").unwrap().1;
        assert!(y_of("leave") != y_of("restart all") && y_of("leave") == y_of("killed"), "{svg}");
    }

    #[test]
    fn steps_are_ones_twos_and_fives() {
        assert_eq!([0.9, 1.0, 1.1, 2.1, 6.0, 60.0].map(nice_step), [1.0, 1.0, 2.0, 5.0, 10.0, 100.0]);
    }
}
