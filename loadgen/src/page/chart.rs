//! SVG time-series charts.
//!
//! A series has one point per interval, with gaps for missing values. Colours come from the page's style
//! sheet.

use std::fmt::Write as _;

use super::escape;

const WIDTH: f64 = 640.0;
const HEIGHT: f64 = 240.0;
const LEFT: f64 = 64.0;
const RIGHT: f64 = 12.0;
const TOP: f64 = 26.0;
const BOTTOM: f64 = 24.0;

/// The scale of the y axis.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scale {
    /// Starts at zero.
    Linear,
    /// Base 10.
    Logarithmic,
}

/// One line of a chart.
#[derive(Debug)]
pub(super) struct Series {
    pub(super) name: &'static str,
    /// One value per interval.
    pub(super) values: Vec<Option<f64>>,
}

#[derive(Debug)]
pub(super) struct Chart<'c> {
    pub(super) title: &'c str,
    pub(super) scale: Scale,
    /// Formats a value with its unit.
    pub(super) format_value: fn(f64) -> String,
    pub(super) interval_s: f64,
    pub(super) series: Vec<Series>,
    /// Positions of vertical markers, in seconds from the start.
    pub(super) markers: &'c [f64],
}

impl Chart<'_> {
    pub(super) fn draw(&self) -> String {
        let count = self.series.iter().map(|series| series.values.len()).max().unwrap_or(0);
        let seconds = index(count.max(1)) * self.interval_s;
        let x = |at_s: f64| LEFT + at_s / seconds * (WIDTH - LEFT - RIGHT);
        let axis =
            Axis::new(self.scale, self.series.iter().flat_map(|series| series.values.iter().flatten()));
        let mut svg = format!(
            "<svg viewBox='0 0 {WIDTH} {HEIGHT}' role='img' aria-label='{title}' data-left='{LEFT}' data-right='{RIGHT}' \
             data-labels='{labels}'><text class='title' x='0' y='13'>{title}</text>",
            title = escape(self.title),
            labels = escape(&self.labels(count).join("|")),
        );
        for (value, y) in axis.ticks() {
            let (label, right) = ((self.format_value)(value), WIDTH - RIGHT);
            append(
                &mut svg,
                format_args!("<line class='grid' x1='{LEFT}' x2='{right}' y1='{y:.1}' y2='{y:.1}'/>"),
            );
            append(
                &mut svg,
                format_args!("<text class='y' x='{:.1}' y='{:.1}'>{label}</text>", LEFT - 6.0, y + 4.0),
            );
        }
        let step = nice_step(seconds / 6.0).max(1.0);
        let mut at_s = 0.0;
        while at_s <= seconds {
            let label = format_time(at_s);
            append(
                &mut svg,
                format_args!("<text class='x' x='{:.1}' y='{:.1}'>{label}</text>", x(at_s), HEIGHT - 6.0),
            );
            at_s += step;
        }
        let bottom = HEIGHT - BOTTOM;
        for at_s in self.markers {
            let at = x(*at_s);
            append(
                &mut svg,
                format_args!("<line class='mark' x1='{at:.1}' x2='{at:.1}' y1='{TOP}' y2='{bottom}'/>"),
            );
        }
        for (number, series) in self.series.iter().enumerate() {
            let mut path = String::new();
            let mut is_pen_down = false;
            for (at, value) in series.values.iter().enumerate() {
                let Some(value) = value else {
                    is_pen_down = false;
                    continue;
                };
                let (command, at) =
                    (if is_pen_down { 'L' } else { 'M' }, x((index(at) + 0.5) * self.interval_s));
                append(&mut path, format_args!("{command}{at:.1} {:.1}", axis.y(*value)));
                is_pen_down = true;
            }
            // A single point has no line, but round ends make it visible.
            append(
                &mut svg,
                format_args!(
                    "<path class='line s{number}' d='{path}{}'/>",
                    if count == 1 { "h0.1" } else { "" }
                ),
            );
        }
        self.draw_legend(&mut svg);
        svg + "<line class='cursor' y1='26' y2='216'/></svg>"
    }

    fn draw_legend(&self, svg: &mut String) {
        let mut at = WIDTH - RIGHT;
        for (number, series) in self.series.iter().enumerate().rev().filter(|_| self.series.len() > 1) {
            append(
                svg,
                format_args!("<text class='name n{number}' x='{at:.1}' y='13'>{}</text>", series.name),
            );
            at -= index(series.name.len()) * 7.0 + 16.0;
        }
    }

    /// Returns the hover text of each interval.
    fn labels(&self, count: usize) -> Vec<String> {
        let label = |at: usize| {
            let mut label = format_time(index(at) * self.interval_s);
            for series in &self.series {
                let value = series.values.get(at).copied().flatten();
                let value = value.map_or_else(|| "none".to_owned(), self.format_value);
                let name = if self.series.len() > 1 { series.name } else { "" };
                append(&mut label, format_args!(" \u{b7} {name} {value}"));
            }
            label
        };
        (0..count).map(label).collect()
    }
}

/// Maps values to y coordinates.
#[derive(Clone, Copy, Debug)]
struct Axis {
    scale: Scale,
    /// The displayed range.
    from: f64,
    to: f64,
}

impl Axis {
    fn new<'v>(scale: Scale, values: impl Iterator<Item = &'v f64>) -> Axis {
        let (min, max) =
            values.fold((f64::MAX, 0.0_f64), |(min, max), value| (min.min(*value), max.max(*value)));
        match scale {
            Scale::Linear => {
                let step = nice_step(max / 4.0);
                Axis { scale, from: 0.0, to: (max / step).ceil().max(1.0) * step }
            }
            Scale::Logarithmic => {
                let from = 10_f64.powf(min.clamp(1e-3, 1e9).log10().floor());
                let to = 10_f64.powf(max.max(from * 1.01).log10().ceil());
                Axis { scale, from, to }
            }
        }
    }

    fn y(self, value: f64) -> f64 {
        let fraction = match self.scale {
            Scale::Linear => value / self.to,
            Scale::Logarithmic => (value.max(self.from) / self.from).log10() / (self.to / self.from).log10(),
        };
        HEIGHT - BOTTOM - fraction * (HEIGHT - TOP - BOTTOM)
    }

    fn ticks(self) -> Vec<(f64, f64)> {
        let (mut ticks, mut value) = (Vec::new(), self.from);
        let step = nice_step(self.to / 4.0);
        while value <= self.to * 1.000_001 {
            ticks.push((value, self.y(value)));
            value = if self.scale == Scale::Linear { value + step } else { value * 10.0 };
        }
        ticks
    }
}

/// Rounds up to the next value in the sequence 1, 2, 5, 10, 20, 50, ...
fn nice_step(min: f64) -> f64 {
    let power = 10_f64.powf(min.max(1e-6).log10().floor());
    let steps = [1.0, 2.0, 5.0].map(|part| part * power);
    steps.into_iter().find(|step| *step >= min * 0.999_999).unwrap_or(10.0 * power)
}

#[allow(clippy::cast_precision_loss, reason = "a run has a few hundred intervals")]
fn index(at: usize) -> f64 {
    at as f64
}

#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a run lasts a day at most")]
pub(super) fn format_time(seconds: f64) -> String {
    let whole = seconds.round() as u64;
    match whole {
        0..120 => format!("{whole} s"),
        120..7_200 => format!("{}:{:02} min", whole / 60, whole % 60),
        _ => format!("{}:{:02} h", whole / 3_600, whole / 60 % 60),
    }
}

pub(super) fn append(text: &mut String, args: std::fmt::Arguments<'_>) {
    text.write_fmt(args).expect("writing to a String cannot fail");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_are_round_and_cover_all_values() {
        let axis = Axis::new(Scale::Linear, [3.0, 87.0].iter());
        assert_eq!(axis.ticks().iter().map(|tick| tick.0).collect::<Vec<_>>(), [0.0, 50.0, 100.0]);
        let axis = Axis::new(Scale::Logarithmic, [0.4, 87.0].iter());
        let ticks: Vec<f64> = axis.ticks().iter().map(|tick| tick.0).collect();
        assert!(ticks.len() == 4 && ticks[0] < 0.4 && ticks[3] > 87.0, "{ticks:?}");
        assert!(axis.y(87.0) > TOP && axis.y(0.4) < HEIGHT - BOTTOM);
        assert_eq!(
            Axis::new(Scale::Linear, [].iter()).ticks().len(),
            2,
            "without values there is still an axis"
        );
    }

    #[test]
    fn a_gap_interrupts_the_line() {
        let values = vec![Some(1.0), None, Some(2.0), Some(3.0)];
        let series = vec![Series { name: "a", values }];
        let (format_value, markers) = (|value: f64| value.to_string(), &[2.0][..]);
        let chart =
            Chart { title: "<t>", scale: Scale::Linear, format_value, interval_s: 1.0, series, markers };
        let svg = chart.draw();
        let path = svg.split("d='").nth(1).and_then(|rest| rest.split('\'').next()).expect("a path");
        assert_eq!((path.matches('M').count(), path.matches('L').count()), (2, 1), "{path}");
        assert!(
            svg.contains("class='mark'") && svg.contains("&lt;t&gt;") && svg.contains("1 s \u{b7}  none"),
            "{svg}"
        );
    }

    #[test]
    fn steps_are_ones_twos_and_fives() {
        assert_eq!([0.9, 1.0, 1.1, 2.1, 6.0, 60.0].map(nice_step), [1.0, 1.0, 2.0, 5.0, 10.0, 100.0]);
    }
}
