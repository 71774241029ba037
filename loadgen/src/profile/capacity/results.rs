//! The results of a capacity run, and the conclusions drawn from them.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use lockstep_client::admin::MembersInfo;
use lockstep_local::summary::table;
use lockstep_wire::limit::CELLS_MAX;
use serde::Serialize;

use super::search::{DECIDING_PASSES, HEADROOM, SAMPLES_MIN};
use super::usage::Usage;
use crate::measure::{PhaseReport, format_us, grouped, ms, rounded};
use crate::profile::population;
use crate::report::chart::{Chart, FIGURE_WIDTH, Series, document};
use crate::report::text::phase_table;
use crate::report::{LAG_US_MAX, Report};

/// One measurement at one rate.
#[derive(Debug, Serialize)]
pub(super) struct Pass {
    #[serde(flatten)]
    phase: PhaseReport,
    pub(super) is_met: bool,
    has_high_lag: bool,
    usage: Usage,
}

impl Pass {
    pub(super) fn new(phase: PhaseReport, usage: Usage, slo_us: u64) -> Pass {
        let has_high_lag = phase.send_lag.p99_us > LAG_US_MAX.min(slo_us / 2);
        let pass = Pass { phase, is_met: false, has_high_lag, usage };
        Pass { is_met: pass.p99_us() <= slo_us && !pass.phase.is_backlog_growing, ..pass }
    }

    pub(super) fn p99_us(&self) -> u64 {
        self.phase.acquire.p99_us.max(self.phase.release.p99_us)
    }

    pub(super) fn result(&self) -> &'static str {
        match (self.is_met, self.phase.is_backlog_growing, self.has_high_lag) {
            (true, ..) => "met",
            (false, true, _) => "backlog grew",
            (false, false, true) => "inconclusive",
            (false, false, false) => "missed",
        }
    }

    fn rate(&self) -> u32 {
        self.phase.target_per_second
    }

    fn has_snapshot(&self) -> bool {
        self.usage.nodes.iter().map(|node| node.snapshots).min() > Some(0)
    }
}

/// One search.
#[derive(Debug, Default, Serialize)]
pub(super) struct Scenario {
    pub(super) name: &'static str,
    is_hot: bool,
    pub(super) is_degraded: bool,
    /// Whether each member was reachable at the start, by client address.
    members: BTreeMap<String, bool>,
    /// The highest rate that passed three times out of three.
    pub(super) rate: Option<u32>,
    /// Whether the generator or `--max-writes` may have ended the search.
    is_lower_bound: bool,
    /// `None` if the search did not finish.
    limited_by: Option<String>,
    pub(super) passes: Vec<Pass>,
}

impl Scenario {
    pub(super) fn new(is_hot: bool, is_degraded: bool, cluster: &MembersInfo) -> Scenario {
        let name = match (is_hot, is_degraded) {
            (false, false) => "all cells",
            (true, false) => "hot cell",
            (false, true) => "all cells, node down",
            (true, true) => "hot cell, node down",
        };
        let members = cluster.members.iter().map(|it| (it.client_address.clone(), it.is_reachable)).collect();
        Scenario { name, is_hot, is_degraded, members, ..Scenario::default() }
    }

    /// Returns the worst pass at each rate, by ascending rate. At the result, only the deciding passes count.
    fn curve(&self) -> Vec<&Pass> {
        let (earlier, deciding) = self.passes.split_at(self.passes.len().saturating_sub(DECIDING_PASSES));
        let earlier = earlier.iter().filter(|pass| Some(pass.rate()) != self.rate);
        let mut passes = Vec::from_iter(earlier.chain(deciding));
        passes.sort_by_key(|pass| (pass.rate(), pass.is_met, std::cmp::Reverse(pass.p99_us())));
        passes.dedup_by_key(|pass| pass.rate());
        passes
    }

    /// Labels a row of the curve. A rate above the result can pass once and still not be reliable.
    fn label(&self, pass: &Pass) -> &'static str {
        match (pass.is_met, Some(pass.rate()).cmp(&self.rate)) {
            (true, Ordering::Equal) => "met 3 of 3",
            (true, Ordering::Greater) => "met once",
            _ => pass.result(),
        }
    }

    fn describe_rate(&self) -> String {
        let best = self.passes.iter().min_by_key(|pass| pass.p99_us()).filter(|_| self.limited_by.is_some());
        match (self.rate, best) {
            (Some(rate), _) if self.is_lower_bound => format!("at least {} writes/s", grouped(rate)),
            (Some(rate), _) => format!("{} writes/s", grouped(rate)),
            (None, Some(best)) => {
                let (p99, rate) = (format_us(best.p99_us()), grouped(best.rate()));
                format!("no rate met the SLO reliably; the best p99 was {p99} at {rate} writes/s")
            }
            (None, None) => "incomplete".to_owned(),
        }
    }
}

/// The layout for the target rate, assuming linear scaling.
#[derive(Debug, Serialize)]
struct Sizing {
    measured_shards: u32,
    hot_cell_rate: u32,
    shards: u32,
    cells: u32,
}

/// The searches and confirmations of a run.
#[derive(Debug, Default, Serialize)]
pub(super) struct Results {
    target_per_second: u32,
    pub(super) slo_p99_us: u64,
    sessions: u32,
    locks: u32,
    pub(super) cells: u16,
    nodes_share_a_host: bool,
    /// The rate of the confirmation that met the objective.
    recommended_per_second: Option<u32>,
    /// Whether that confirmation included a snapshot of every replica.
    is_confirmed: bool,
    target_fits: bool,
    extrapolated: Option<Sizing>,
    pub(super) scenarios: Vec<Scenario>,
    pub(super) confirmations: Vec<Pass>,
    notes: Vec<&'static str>,
}

impl Results {
    pub(super) fn new(
        target_per_second: u32,
        slo_p99_us: u64,
        population: &population::Options,
        cluster: &MembersInfo,
    ) -> Results {
        let hosts = cluster.members.iter().filter_map(|member| member.client_address.rsplit_once(':'));
        let hosts: BTreeSet<_> =
            hosts.map(|(host, _)| if host.starts_with("127.") { "localhost" } else { host }).collect();
        Results {
            target_per_second,
            slo_p99_us,
            sessions: population.fleet.clients,
            locks: population.locks,
            cells: cluster.cells,
            nodes_share_a_host: hosts.len() < cluster.members.len(),
            ..Results::default()
        }
    }

    /// Completes the last scenario.
    pub(super) fn on_search_done(&mut self, rate: Option<u32>) {
        let scenario = self.scenarios.last_mut().expect("a search has started");
        let misses = scenario.passes.iter().filter(|pass| !pass.is_met && Some(pass.rate()) > rate);
        let miss = misses.min_by_key(|pass| pass.rate());
        let bottleneck = miss.map(|pass| pass.usage.bottleneck(self.slo_p99_us, pass.has_high_lag));
        scenario.rate = rate;
        scenario.is_lower_bound = miss.is_none_or(|pass| pass.has_high_lag);
        scenario.limited_by = bottleneck.or(Some("--max-writes".to_owned()));
    }

    /// Returns the slower of the scenarios with and without a node down.
    pub(super) fn weakest(&self, is_hot: bool) -> Option<&Scenario> {
        self.scenarios
            .iter()
            .filter(|scenario| scenario.is_hot == is_hot)
            .min_by_key(|scenario| scenario.rate)
    }

    pub(super) fn conclude(&mut self, sessions_lost: u64) {
        let held = self.confirmations.last().filter(|pass| pass.is_met && sessions_lost == 0);
        self.recommended_per_second = held.map(Pass::rate);
        self.is_confirmed = held.is_some_and(Pass::has_snapshot);
        self.target_fits = self.is_confirmed && self.recommended_per_second >= Some(self.target_per_second);
        // More shards cannot help if the generator was the limit.
        let is_generator_bound = self.weakest(false).is_some_and(|it| it.is_lower_bound) && !self.target_fits;
        self.extrapolated = held.filter(|_| !is_generator_bound).and_then(|pass| {
            let measured_shards = pass.usage.nodes.first()?.shards;
            let hot_cell_rate = self.weakest(self.cells > 1)?.rate?;
            let shards = (self.target_per_second * measured_shards).div_ceil(pass.rate());
            let cells =
                self.target_per_second.div_ceil(rounded(f64::from(hot_cell_rate) * HEADROOM)).max(shards);
            Some(Sizing { measured_shards, hot_cell_rate, shards, cells })
        });
        let decided = self.scenarios.iter().filter(|scenario| scenario.rate.is_some());
        let mut deciding = decided.flat_map(|scenario| scenario.passes.iter().rev().take(DECIDING_PASSES));
        let notes = [
            (
                held.is_some() && is_generator_bound,
                "The generator or --max-writes ended the search, so the cluster may sustain more, and no layout is \
                 suggested. Run the generator on its own machine, with more --cores.",
            ),
            (
                self.nodes_share_a_host,
                "The nodes shared a host, so these results do not predict dedicated machines, and stopping a \
                 node can make the others faster.",
            ),
            (self.scenarios.iter().all(|it| !it.is_degraded), "No node was stopped during this run."),
            (
                deciding.any(|pass| pass.phase.acquire.count < SAMPLES_MIN.into()),
                "Some deciding passes had fewer than 10,000 samples; raise --time-scale.",
            ),
            (
                held.is_some() && !self.is_confirmed,
                "The confirmation saw no full snapshot; raise --seconds, and use --metrics with --endpoints.",
            ),
            (
                self.extrapolated.as_ref().is_some_and(|it| it.cells as usize > CELLS_MAX),
                "The target needs more cells than one cluster can have.",
            ),
            (true, "Cell and shard counts are fixed when a cluster is formatted. Extra cells cost little."),
        ];
        self.notes = notes.into_iter().filter_map(|(applies, note)| applies.then_some(note)).collect();
    }

    fn fit(&self) -> &'static str {
        match (self.target_fits, self.is_inconclusive()) {
            (true, _) => "fits",
            (false, true) => "not shown to fit",
            (false, false) => "does not fit",
        }
    }

    fn fmt_confirmations(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Some(last), Some(scenario)) = (self.confirmations.last(), self.weakest(false)) else {
            return Ok(());
        };
        writeln!(f, "Confirmation ({})", scenario.name)?;
        for pass in &self.confirmations {
            let [p99, worst, lag] =
                [pass.p99_us(), pass.phase.worst_window_p99_us, pass.phase.send_lag.p99_us].map(format_us);
            let snapshots = if pass.has_snapshot() { "with snapshots" } else { "no snapshot seen" };
            write!(f, " {} writes/s for {:.0} s, {snapshots}: ", grouped(pass.rate()), pass.phase.seconds)?;
            writeln!(f, "p99 {p99}, worst 10 s window {worst}, lag {lag}: {}", pass.result())?;
        }
        let mut nodes = table(["node", "busiest shard", "memory", "WAL", "WAL p99 under"]);
        for node in &last.usage.nodes {
            nodes.add_row([
                node.endpoint.clone(),
                format!("{:.0}% CPU", node.shard_cpu * 100.0),
                format!("{:.0} MiB", node.memory_mib),
                format!("{:.1} MiB/s", node.wal_mib_per_second),
                format_us(node.wal_p99_us),
            ]);
        }
        if nodes.is_empty() { writeln!(f) } else { writeln!(f, "\n{}\n", nodes.trim_fmt()) }
    }

    /// Adds the conclusions to the engine's report.
    pub(super) fn add_to(&self, report: &mut Report) {
        let last = self.confirmations.last().or_else(|| self.scenarios.last()?.passes.last());
        report.generator_lag_p99_us = last.map(|pass| pass.phase.send_lag.p99_us);
        report.results = serde_json::json!(self);
        report.notes.push(self.to_string());
        let label = if self.is_confirmed { "writes/s recommended" } else { "writes/s, unconfirmed" };
        report.highlight(self.recommended_per_second.map_or("none".to_owned(), grouped), label);
        report.highlight(format_us(self.slo_p99_us), "p99 objective");
        report.highlight(self.fit().to_owned(), "(target rate)");
        report.check("target rate", self.target_fits, self.fit());
        report.inconclusive_override = Some(self.is_inconclusive());
        report.figure = Some(self.figure());
    }

    fn is_inconclusive(&self) -> bool {
        let Some(scenario) = self.weakest(false).filter(|it| it.limited_by.is_some()) else { return true };
        let is_unfinished = scenario.rate.is_some() && self.confirmations.is_empty();
        let miss = self.confirmations.iter().rfind(|pass| !pass.is_met);
        is_unfinished
            || self.recommended_per_second >= Some(self.target_per_second)
            || miss.map_or(scenario.is_lower_bound, |pass| pass.has_high_lag)
    }

    fn figure(&self) -> String {
        let series = self.scenarios.iter().map(|scenario| Series {
            name: scenario.name.to_owned(),
            points: scenario
                .curve()
                .iter()
                .map(|pass| (pass.rate().into(), Some(ms(pass.p99_us()))))
                .collect(),
        });
        let rates = self.scenarios.iter().flat_map(|scenario| &scenario.passes).map(Pass::rate);
        let chart = Chart {
            title: "p99 latency by writes/s".to_owned(),
            is_latency: true,
            is_by_rate: true,
            x_max: rates.max().unwrap_or(0).into(),
            series: series.collect(),
            markers: Vec::from_iter(self.recommended_per_second.map(|rate| (rate.into(), "recommended"))),
            band: None,
            slo: Some(ms(self.slo_p99_us)),
        };
        document(FIGURE_WIDTH, &[chart])
    }
}

impl fmt::Display for Results {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [target, sessions, locks] = [self.target_per_second, self.sessions, self.locks].map(grouped);
        let (slo, fit) = (format_us(self.slo_p99_us), self.fit());
        writeln!(
            f,
            "Target: {target} writes/s at p99 {slo}, with {sessions} sessions and {locks} locks: {fit}"
        )?;
        let recommended = self.recommended_per_second.map(grouped).unwrap_or_default();
        match self.recommended_per_second.and(self.weakest(false)).and_then(|scenario| scenario.rate) {
            Some(rate) => {
                let factors = format!(" x {HEADROOM}").repeat(self.confirmations.len());
                let state = if self.is_confirmed { "confirmed" } else { "unconfirmed" };
                writeln!(f, "Recommended: {}{factors} = {recommended} writes/s ({state})", grouped(rate))?;
            }
            None => writeln!(f, "Recommended: none")?,
        }
        if let Some(Sizing { measured_shards, hot_cell_rate, shards, cells }) = self.extrapolated {
            let hot = grouped(hot_cell_rate);
            writeln!(
                f,
                "Shards per node (extrapolated): ceil({measured_shards} x {target} / {recommended}) = {shards}"
            )?;
            writeln!(
                f,
                "Minimum cells (extrapolated): max(shards, ceil({target} / ({hot} x {HEADROOM}))) = {cells}"
            )?;
        }
        writeln!(f, "\n{}\n", self.notes.join("\n"))?;
        self.fmt_confirmations(f)?;
        for scenario in &self.scenarios {
            let up = scenario.members.values().filter(|is_up| **is_up).count();
            write!(f, "{} ({up} of {} members reachable): ", scenario.name, scenario.members.len())?;
            writeln!(f, "{}", scenario.describe_rate())?;
            let rows = scenario.curve().into_iter().map(|pass| (scenario.label(pass), &pass.phase));
            writeln!(f, "{}", phase_table("SLO", rows))?;
            writeln!(f, " limit: {}\n", scenario.limited_by.as_deref().unwrap_or("not reached"))?;
        }
        write!(f, "The totals below include the overloaded passes.")
    }
}
