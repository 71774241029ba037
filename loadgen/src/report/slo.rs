//! Service-level objectives given with `--slo`, such as `p99=5ms,lost=0`.
//!
//! A latency or rate objective without samples counts as missed.

use std::str::FromStr;
use std::time::Duration;

use crate::measure::{LATENCY_US_MAX, OPERATIONS, Operation, Timeline, format_us};

/// A comma-separated list of objectives.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Slo(Vec<Objective>);

#[derive(Clone, Debug, PartialEq)]
struct Objective {
    text: String,
    target: Target,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Target {
    /// Upper bound on a latency quantile of one operation, or of every measured operation.
    Latency { operation: Option<Operation>, quantile: f64, max: Duration },
    /// Minimum completions per second.
    Rate { operation: Option<Operation>, min: f64 },
    /// Maximum number of lost sessions.
    Lost(u64),
    /// Maximum number of failed calls.
    Errors(u64),
}

const SYNTAX: &str = "expected `p50`, `p90`, `p99`, `p99.9` or `max` with a duration (p99=5ms), `rate` with \
    operations per second, or `lost` or `errors` with a count; \
    a prefix selects one operation (acquire.p99=5ms)";

impl FromStr for Slo {
    type Err = String;

    fn from_str(text: &str) -> Result<Slo, String> {
        let objectives = text.split(',').map(|objective| {
            let target = parse(objective.trim())
                .ok_or_else(|| format!("invalid objective `{objective}`: {SYNTAX}"))?;
            Ok(Objective { text: objective.trim().to_owned(), target })
        });
        objectives.collect::<Result<_, String>>().map(Slo)
    }
}

fn parse(objective: &str) -> Option<Target> {
    let (name, value) = objective.split_once('=')?;
    let (operation, name) = match name.split_once('.') {
        Some((operation, rest)) if !operation.starts_with('p') => {
            (Some(OPERATIONS.into_iter().find(|known| known.name() == operation)?), rest)
        }
        _ => (None, name),
    };
    let quantile = match name {
        "p50" => 0.5,
        "p90" => 0.9,
        "p99" => 0.99,
        "p99.9" => 0.999,
        "max" => 1.0,
        "rate" => {
            let min = value.parse().ok().filter(|min: &f64| min.is_finite() && *min >= 0.0)?;
            return Some(Target::Rate { operation, min });
        }
        "lost" if operation.is_none() => return value.parse().ok().map(Target::Lost),
        "errors" if operation.is_none() => return value.parse().ok().map(Target::Errors),
        _ => return None,
    };
    Some(Target::Latency { operation, quantile, max: humantime::parse_duration(value).ok()? })
}

impl Slo {
    /// Describes each missed objective, with the observed value.
    pub(crate) fn missed(&self, timeline: &Timeline, sessions_lost: u64) -> Vec<String> {
        let describe = |objective: &Objective| {
            Some(format!(
                "SLO {} missed: {}",
                objective.text,
                objective.target.missed(timeline, sessions_lost)?
            ))
        };
        self.0.iter().filter_map(describe).collect()
    }
}

impl Target {
    fn missed(self, timeline: &Timeline, sessions_lost: u64) -> Option<String> {
        let measured = |filter: Option<Operation>| {
            let all = OPERATIONS.into_iter().filter(|operation| !timeline.total(*operation).is_empty());
            all.filter(|operation| filter.is_none_or(|filter| filter == *operation)).collect::<Vec<_>>()
        };
        let no_samples = || Some("no samples".to_owned());
        match self {
            Target::Latency { operation, quantile, max } => {
                let latency = |operation: Operation| {
                    let us = timeline.total(operation).value_at_quantile(quantile);
                    (us, operation.name())
                };
                let Some((worst, name)) = measured(operation).into_iter().map(latency).max() else {
                    return no_samples();
                };
                (worst >= LATENCY_US_MAX || Duration::from_micros(worst) > max)
                    .then(|| format!("{name} took {}", format_us(worst)))
            }
            Target::Rate { operation, min } => {
                let rate = |operation: Operation| (timeline.rate(operation, 0, usize::MAX), operation.name());
                let Some((rate, name)) =
                    measured(operation).into_iter().map(rate).min_by(|a, b| a.0.total_cmp(&b.0))
                else {
                    return no_samples();
                };
                (rate < min).then(|| format!("{rate:.0} {name}s/s"))
            }
            Target::Lost(max) => (sessions_lost > max).then(|| format!("{sessions_lost} sessions were lost")),
            Target::Errors(max) => {
                let errors: u64 = timeline.error_totals().values().sum();
                (errors > max).then(|| format!("{errors} calls failed"))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn missed(objectives: &str) -> Vec<String> {
        let mut timeline = Timeline { intervals: 2, ..Timeline::default() };
        timeline.record(Operation::Acquire, 0, 4_000, 100);
        timeline.record(Operation::Acquire, 1, 90_000, 1);
        timeline.record(Operation::Release, 1, 2_000, 10);
        timeline.record_error("TIMED_OUT", 0);
        objectives.parse::<Slo>().expect(objectives).missed(&timeline, 1)
    }

    #[test]
    fn missed_objective_reports_observed_value() {
        assert_eq!(missed("p99=5ms, lost=1, errors=1, release.max=3ms, acquire.rate=50").len(), 0);
        for (objective, observed) in [
            ("max=50ms", "acquire took"),
            ("lost=0", "1 sessions"),
            ("errors=0", "1 calls"),
            ("rate=6", "5 releases/s"),
            ("read.p50=1s", "no samples"),
        ] {
            let missed = missed(objective);
            assert!(
                missed.len() == 1 && missed[0].contains(observed) && missed[0].contains(objective),
                "{missed:?}"
            );
        }
    }

    #[test]
    fn failed_requests_miss_every_latency_and_rate_objective() {
        let mut timeline = Timeline { intervals: 1, ..Timeline::default() };
        timeline.record(Operation::Acquire, 0, LATENCY_US_MAX, 500);
        assert_eq!("p50=2h,rate=1".parse::<Slo>().unwrap().missed(&timeline, 0).len(), 2);
    }

    #[test]
    fn invalid_objectives_are_rejected() {
        for text in [
            "",
            "p99",
            "p98=5ms",
            "p99=5",
            "lost=-1",
            "lost=a",
            "write.p99=5ms",
            "rate=NaN",
            "read.lost=0",
            "p99=5ms,",
        ] {
            assert!(text.parse::<Slo>().is_err(), "{text}");
        }
        assert!("p99.9=1s".parse::<Slo>().is_ok());
    }
}
