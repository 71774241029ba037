//! The passes of one search, and the contradictions among them.

use std::collections::BTreeMap;
use std::fmt;

use serde::Serialize;

use super::search::Limit;
use crate::cluster::query::Topology;
use crate::measure::{PhaseReport, format_us, grouped};
use crate::profile::usage::Usage;
use crate::report::LAG_US_MAX;
use crate::report::text::phase_table;

/// One measurement at one rate.
#[derive(Debug, Serialize)]
pub(super) struct Pass {
    #[serde(flatten)]
    pub(super) phase: PhaseReport,
    pub(super) is_met: bool,
    has_high_lag: bool,
    /// Whether acquires waited for a free writer, while the cluster itself answered in time.
    lacks_writers: bool,
    /// Whether the generator or its host was short of CPU.
    lacks_generator_cpu: bool,
    /// Whether a quota refused requests, or may have, if the nodes' metrics are unknown.
    has_quota_refusals: bool,
    /// Whether any node was writing a snapshot at some point.
    overlaps_snapshot: bool,
    pub(super) usage: Usage,
}

impl Pass {
    /// `writers` counts those of all loaded cells.
    pub(super) fn new(phase: PhaseReport, usage: Usage, slo_us: u64, writers: u32) -> Pass {
        // A release waits for no writer, so its latency gives the writes in flight by Little's law.
        let writers_needed = u64::from(phase.target_per_second) * phase.release.p90_us / 1_000_000;
        let lacks_writers =
            writers_needed > writers.into() && phase.release.p99_us <= slo_us && !usage.is_shard_saturated();
        // Lag that is small beside the objective cannot explain a miss.
        let has_high_lag = phase.send_lag.p99_us > LAG_US_MAX.clamp(slo_us / 10, slo_us / 2);
        let overlaps_snapshot = usage.nodes.iter().any(|node| node.snapshot_mib_per_second > 0.0);
        let lacks_generator_cpu = usage.lacks_generator_cpu(slo_us);
        let has_quota_refusals = match usage.nodes.is_empty() {
            true => phase.refused > 0,
            false => usage.nodes.iter().any(|node| node.quota_refusals > 0),
        };
        let pass = Pass {
            has_quota_refusals,
            phase,
            is_met: false,
            has_high_lag,
            lacks_writers,
            lacks_generator_cpu,
            overlaps_snapshot,
            usage,
        };
        Pass { is_met: pass.p99_us() <= slo_us && !pass.phase.is_backlog_growing, ..pass }
    }

    pub(super) fn p99_us(&self) -> u64 {
        self.phase.acquire.p99_us.max(self.phase.release.p99_us)
    }

    pub(super) fn result(&self) -> &'static str {
        match (self.is_met, self.phase.is_backlog_growing, self.is_inconclusive()) {
            (true, ..) => "met",
            (false, true, _) => "backlog grew",
            (false, false, true) => "inconclusive",
            (false, false, false) => "missed",
        }
    }

    /// Returns whether the generator, its host or a quota may have caused a miss.
    pub(super) fn is_inconclusive(&self) -> bool {
        self.has_high_lag || self.lacks_writers || self.lacks_generator_cpu || self.has_quota_refusals
    }

    /// Returns the result, and whether a snapshot was being written.
    pub(super) fn label(&self) -> String {
        format!("{}{}", self.result(), if self.overlaps_snapshot { " (snapshot)" } else { "" })
    }

    pub(super) fn rate(&self) -> u32 {
        self.phase.target_per_second
    }

    /// Returns whether every replica completed a snapshot.
    pub(super) fn has_full_snapshot(&self) -> bool {
        self.usage.nodes.iter().map(|node| node.snapshots).min() > Some(0)
    }
}

/// A choice of cells and running nodes, and the search for its limit.
#[derive(Debug, Default, Serialize)]
pub(super) struct Scenario {
    pub(super) name: &'static str,
    pub(super) is_hot: bool,
    pub(super) is_degraded: bool,
    /// Whether each member was reachable at the start, by client address.
    members: BTreeMap<String, bool>,
    #[serde(flatten)]
    pub(super) limit: Limit,
    /// Whether the generator, `--max-writes` or unstable results may have ended the search.
    pub(super) is_lower_bound: bool,
    /// `None` if the search did not finish.
    pub(super) limited_by: Option<String>,
    /// In chronological order.
    pub(super) passes: Vec<Pass>,
}

impl Scenario {
    pub(super) fn new(is_hot: bool, is_degraded: bool, cluster: &Topology) -> Scenario {
        let name = match (is_hot, is_degraded) {
            (false, false) => "all cells",
            (true, false) => "hot cell",
            (false, true) => "all cells, node down",
            (true, true) => "hot cell, node down",
        };
        Scenario { name, is_hot, is_degraded, members: cluster.members.clone(), ..Scenario::default() }
    }

    pub(super) fn on_search_done(&mut self, limit: Limit, slo_us: u64) {
        self.limit = limit;
        self.is_lower_bound = !limit.is_settled || self.deciding_miss().is_none_or(Pass::is_inconclusive);
        self.limited_by = Some(match self.deciding_miss() {
            Some(pass) if pass.has_quota_refusals => {
                let cause = if pass.usage.nodes.is_empty() { "a quota or overload" } else { "a quota" };
                let refused = grouped(pass.phase.refused);
                format!("{cause} ({refused} refusals); check the test cluster's policy and `cell_memory_mib`")
            }
            _ if !limit.is_settled => "unstable results; stop any other load on the hosts".to_owned(),
            Some(pass) if pass.lacks_writers && !pass.has_high_lag => "--writers".to_owned(),
            Some(pass) => pass.usage.bottleneck(slo_us, pass.has_high_lag),
            None => "--max-writes".to_owned(),
        });
    }

    /// Returns whether this run or the operator had stopped a node.
    pub(super) fn has_node_down(&self) -> bool {
        self.is_degraded || self.members.values().any(|is_up| !is_up)
    }

    /// Returns the last pass at the top of the resulting range.
    pub(super) fn deciding_miss(&self) -> Option<&Pass> {
        self.passes.iter().rfind(|pass| Some(pass.rate()) == self.limit.upper_rate)
    }

    /// Returns the last pass that met the objective at the resulting rate.
    pub(super) fn deciding_pass(&self) -> Option<&Pass> {
        self.passes.iter().rfind(|pass| pass.is_met && Some(pass.rate()) == self.limit.rate)
    }

    /// Returns the pass with the median p99 at each rate, by ascending rate.
    pub(super) fn curve(&self) -> Vec<&Pass> {
        let mut passes = Vec::from_iter(&self.passes);
        passes.sort_by_key(|pass| (pass.rate(), pass.p99_us()));
        passes.chunk_by(|a, b| a.rate() == b.rate()).map(|same| same[same.len() / 2]).collect()
    }

    /// Reports a pass that met the objective at a higher rate than one that missed it.
    pub(super) fn contradiction(&self) -> Option<Contradiction> {
        let rates = |is_met| self.passes.iter().filter(move |pass| pass.is_met == is_met).map(Pass::rate);
        let missed_rate = rates(false).min()?;
        let met_rate = rates(true).max()?;
        let contradiction = Contradiction { missed_in: self.name, missed_rate, met_in: self.name, met_rate };
        (missed_rate < met_rate).then_some(contradiction)
    }

    /// Reports that `other` had the same load and fewer nodes, yet sustained a rate that this scenario
    /// missed.
    pub(super) fn contradiction_with(&self, other: &Scenario) -> Option<Contradiction> {
        let has_fewer_nodes = other.is_degraded && !self.is_degraded;
        let missed_rate = self.limit.upper_rate?;
        let met_rate = other.limit.rate?;
        let contradiction = Contradiction { missed_in: self.name, missed_rate, met_in: other.name, met_rate };
        (has_fewer_nodes && other.is_hot == self.is_hot && missed_rate <= met_rate).then_some(contradiction)
    }

    /// Formats the range that contains the limit.
    pub(super) fn range(&self) -> Option<String> {
        let rate = grouped(self.limit.rate?);
        Some(match self.limit.upper_rate {
            Some(upper) => format!("{rate} to {}", grouped(upper)),
            None => format!("at least {rate}"),
        })
    }

    pub(super) fn describe_limit(&self) -> String {
        let best = self.passes.iter().min_by_key(|pass| pass.p99_us()).filter(|_| self.limited_by.is_some());
        match (self.range(), best) {
            (Some(range), _) if self.is_lower_bound => format!("{range} writes/s (a lower bound)"),
            (Some(range), _) => format!("{range} writes/s"),
            (None, Some(best)) => {
                let p99 = format_us(best.p99_us());
                let rate = grouped(best.rate());
                format!("no rate met the SLO reliably; the best p99 was {p99} at {rate} writes/s")
            }
            (None, None) => "incomplete".to_owned(),
        }
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let up = self.members.values().filter(|is_up| **is_up).count();
        write!(f, "{} ({up} of {} members reachable): ", self.name, self.members.len())?;
        writeln!(f, "{}", self.describe_limit())?;
        let mut rows = Vec::from_iter(self.passes.iter().map(|pass| (pass.label(), &pass.phase)));
        rows.sort_by_key(|(_, phase)| phase.target_per_second);
        writeln!(f, "{}", phase_table("SLO", rows.iter().map(|(label, phase)| (label.as_str(), *phase))))?;
        writeln!(f, " limit: {}", self.limited_by.as_deref().unwrap_or("not reached"))
    }
}

/// A miss under an easier load than one that met the objective. Rates are in writes per second.
#[derive(Debug, Serialize)]
pub(super) struct Contradiction {
    missed_in: &'static str,
    pub(super) missed_rate: u32,
    met_in: &'static str,
    pub(super) met_rate: u32,
}

impl fmt::Display for Contradiction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Contradiction { missed_in, met_in, .. } = *self;
        let [missed, met] = [self.missed_rate, self.met_rate].map(grouped);
        let actor = if met_in == missed_in { String::new() } else { format!("\"{met_in}\" ") };
        write!(f, "\"{missed_in}\" missed the SLO at {missed} writes/s, but {actor}met it at {met}")
    }
}

#[cfg(test)]
mod tests {
    use lockstep_client_core::Time;

    use super::*;
    use crate::measure::{Phase, ScheduledPhase};
    use crate::profile::capacity::search::Search;

    /// Runs a search. `is_met` gets the number of the pass and its rate.
    fn search(name: &'static str, is_met: impl Fn(usize, u32) -> bool) -> Scenario {
        let mut scenario = Scenario { name, is_degraded: name == "four", ..Scenario::default() };
        let mut search = Search::new(8_000, 1_000_000);
        while let Some(rate) = search.next_rate() {
            let phase = ScheduledPhase::new(Phase::paced(name, 1, rate), Time(0), 0).summarize();
            let is_met = is_met(scenario.passes.len(), rate);
            scenario.passes.push(Pass { is_met, ..Pass::new(phase, Usage::default(), 1, 1) });
            search.on_pass(is_met);
        }
        scenario.on_search_done(search.limit(), 1);
        scenario
    }

    #[test]
    fn a_stall_is_reported_but_does_not_lower_the_range() {
        let quiet = search("five", |_, rate| rate <= 33_000);
        let stalled = search("five", |pass, rate| rate <= 33_000 && pass != 1);
        assert!(quiet.contradiction().is_none());
        assert_eq!(
            stalled.contradiction().unwrap().to_string(),
            "\"five\" missed the SLO at 16,000 writes/s, but met it at 32,000"
        );
        assert_eq!([quiet, stalled].map(|it| it.describe_limit()), ["32,000 to 34,900 writes/s"; 2]);
    }

    #[test]
    fn lag_is_judged_against_the_objective() {
        let is_high = |lag_us, slo_us| {
            let mut phase = ScheduledPhase::new(Phase::paced("all", 1, 1_000), Time(0), 0).summarize();
            phase.send_lag.p99_us = lag_us;
            Pass::new(phase, Usage::default(), slo_us, 1).is_inconclusive()
        };
        assert!(is_high(3_000, 5_000) && is_high(8_000, 50_000) && !is_high(8_000, 250_000));
    }

    #[test]
    fn too_few_writers_are_not_blamed_on_the_cluster() {
        let lacks_writers = |writers, slo_us| {
            let mut phase = ScheduledPhase::new(Phase::paced("hot", 1, 34_000), Time(0), 0).summarize();
            phase.release.p90_us = 25_000;
            phase.release.p99_us = 40_000;
            Pass::new(phase, Usage::default(), slo_us, writers).is_inconclusive()
        };
        assert!(lacks_writers(512, 50_000) && !lacks_writers(2_048, 50_000) && !lacks_writers(512, 5_000));
    }

    #[test]
    fn four_nodes_faster_than_five_are_a_contradiction() {
        let five = search("five", |_, rate| rate <= 17_000);
        let [slower, equal, faster] =
            [9_000, 17_000, 33_000].map(|limit| search("four", |_, rate| rate <= limit));
        assert!(
            [slower, equal]
                .iter()
                .all(|four| five.contradiction_with(four).is_none()
                    && four.contradiction_with(&five).is_none())
        );
        assert_eq!(
            five.contradiction_with(&faster).unwrap().to_string(),
            "\"five\" missed the SLO at 17,450 writes/s, but \"four\" met it at 32,000"
        );
        assert!(five.contradiction_with(&Scenario { is_hot: true, ..faster }).is_none());
    }
}
