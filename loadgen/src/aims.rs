//! What a run has to reach, as its user says it: `p99=5ms,lost=0`.
//!
//! Invariant: an aim that nothing was measured for is missed. Deliberately absent: aims that nobody has stated.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use crate::timeline::{OPERATIONS, Operation, Timeline};

/// Aims, separated by commas.
#[derive(Clone, Debug, PartialEq)]
pub struct Aims(Vec<Aim>);

#[derive(Clone, Debug, PartialEq)]
struct Aim {
    text: String,
    of: Of,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Of {
    /// The quantile of an operation, or of every operation that was measured, is at most this.
    Latency { operation: Option<Operation>, quantile: f64, most: Duration },
    /// So many were completed each second, at least.
    Rate { operation: Option<Operation>, least: f64 },
    /// Sessions that were lost, at most.
    Lost(u64),
    /// Calls that failed, at most.
    Errors(u64),
}

const SYNTAX: &str = "aims are `p50`, `p99`, `p99.9` or `max` with a time (p99=5ms), `rate` with a count a second, `lost` and \
                      `errors` with a count; `acquire.p99=5ms` means one operation";

impl FromStr for Aims {
    type Err = String;

    fn from_str(text: &str) -> Result<Aims, String> {
        let aims = text.split(',').map(|aim| {
            let of = parse(aim.trim()).ok_or_else(|| format!("`{aim}` is no aim: {SYNTAX}"))?;
            Ok(Aim { text: aim.trim().to_owned(), of })
        });
        aims.collect::<Result<_, String>>().map(Aims)
    }
}

fn parse(aim: &str) -> Option<Of> {
    let (name, value) = aim.split_once('=')?;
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
            let least = value.parse().ok().filter(|least: &f64| least.is_finite() && *least >= 0.0)?;
            return Some(Of::Rate { operation, least });
        }
        "lost" if operation.is_none() => return value.parse().ok().map(Of::Lost),
        "errors" if operation.is_none() => return value.parse().ok().map(Of::Errors),
        _ => return None,
    };
    Some(Of::Latency { operation, quantile, most: humantime::parse_duration(value).ok()? })
}

impl Aims {
    /// What was missed, each with what was seen.
    pub fn missed(&self, timeline: &Timeline, sessions_lost: u64) -> Vec<String> {
        let seen =
            |aim: &Aim| Some(format!("{} was missed: {}", aim.text, aim.of.missed(timeline, sessions_lost)?));
        self.0.iter().filter_map(seen).collect()
    }
}

impl Of {
    fn missed(self, timeline: &Timeline, sessions_lost: u64) -> Option<String> {
        let measured = |wanted: Option<Operation>| {
            let all = OPERATIONS.into_iter().filter(|operation| !timeline.total(*operation).is_empty());
            all.filter(|operation| wanted.is_none_or(|wanted| wanted == *operation)).collect::<Vec<_>>()
        };
        let nothing = || Some("nothing was measured for it".to_owned());
        match self {
            Of::Latency { operation, quantile, most } => {
                let latency = |operation: Operation| {
                    let us = timeline.total(operation).value_at_quantile(quantile);
                    (Duration::from_micros(us), operation.name())
                };
                let Some((worst, name)) = measured(operation).into_iter().map(latency).max() else {
                    return nothing();
                };
                (worst > most).then(|| format!("{name} took {}", humantime::format_duration(worst)))
            }
            Of::Rate { operation, least } => {
                let rate = |operation: Operation| (timeline.rate(operation, 0, usize::MAX), operation.name());
                let Some((rate, name)) =
                    measured(operation).into_iter().map(rate).min_by(|a, b| a.0.total_cmp(&b.0))
                else {
                    return nothing();
                };
                (rate < least).then(|| format!("there were {rate:.0} {name}s each second"))
            }
            Of::Lost(most) => (sessions_lost > most).then(|| format!("{sessions_lost} sessions were lost")),
            Of::Errors(most) => {
                let errors: u64 = timeline.errors.values().flatten().sum();
                (errors > most).then(|| format!("{errors} calls failed"))
            }
        }
    }
}

impl fmt::Display for Aims {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let aims: Vec<&str> = self.0.iter().map(|aim| &*aim.text).collect();
        f.write_str(&aims.join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn missed(aims: &str) -> Vec<String> {
        let mut timeline = Timeline { intervals: 2, ..Timeline::default() };
        timeline.record(Operation::Acquire, 0, 4_000, 100);
        timeline.record(Operation::Acquire, 1, 90_000, 1);
        timeline.record(Operation::Release, 1, 2_000, 10);
        timeline.record_error("TIMED_OUT", 0);
        aims.parse::<Aims>().expect(aims).missed(&timeline, 1)
    }

    #[test]
    fn an_aim_is_reached_or_said_to_be_missed_with_what_was_seen() {
        assert_eq!(missed("p99=5ms, lost=1, errors=1, release.max=3ms, acquire.rate=50").len(), 0);
        for (aim, seen) in [
            ("max=50ms", "acquire took"),
            ("lost=0", "1 sessions"),
            ("errors=0", "1 calls"),
            ("rate=6", "5 releases each second"),
            ("read.p50=1s", "nothing was measured"),
        ] {
            let missed = missed(aim);
            assert!(missed.len() == 1 && missed[0].contains(seen) && missed[0].contains(aim), "{missed:?}");
        }
    }

    #[test]
    fn what_is_no_aim_is_refused() {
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
            assert!(text.parse::<Aims>().is_err(), "{text}");
        }
        assert!("p99.9=1s".parse::<Aims>().is_ok());
    }
}
