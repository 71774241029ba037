//! The results of a capacity run, and the conclusions drawn from them.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fmt;

use lockstep_local::summary::table;
use lockstep_wire::limit::CELLS_MAX;
use serde::Serialize;

use super::SAMPLES_MIN;
use super::hardware::{Basis, Evidence, Hardware};
use super::proxy_costs::Costs;
use super::proxy_plan::{Demand, ProxyPlan};
use super::scenario::{Contradiction, Pass, Scenario};
use super::search::Limit;
use super::sizing::{Measured, Sizing};
use crate::cluster::query::Topology;
use crate::measure::{format_us, grouped, ms};
use crate::profile::population;
use crate::profile::storm::connections::Connections;
use crate::profile::usage::WriteCost;
use crate::report::Report;
use crate::report::chart::{Chart, FIGURE_WIDTH, Series, document};

/// The searches and confirmations of a run.
#[derive(Debug, Default, Serialize)]
pub(super) struct Results {
    target_per_second: u32,
    pub(super) slo_p99_us: u64,
    sessions: u32,
    locks: u32,
    pub(super) cells: u16,
    groups: u32,
    /// The members of the smallest group.
    group_size: u32,
    nodes_share_a_host: bool,
    /// The result of the slower all-cells scenario.
    limit: Limit,
    contradictions: Vec<Contradiction>,
    /// At the limit of the first scenario.
    write_cost: Option<WriteCost>,
    /// The rate of the confirmation that met the objective.
    recommended_per_second: Option<u32>,
    /// Whether that confirmation included a snapshot of every replica.
    is_confirmed: bool,
    target_fits: bool,
    extrapolated: Option<Sizing>,
    hardware: Option<Hardware>,
    /// The caveats of `hardware`, or the reason for its absence.
    hardware_notes: Vec<&'static str>,
    connections: Connections,
    /// Whether every session can have its own connection to the measured nodes.
    direct_clients_fit: bool,
    proxies: Option<ProxyPlan>,
    /// The conditions of a production cluster that this run lacked.
    not_tested: Vec<&'static str>,
    pub(super) scenarios: Vec<Scenario>,
    pub(super) confirmations: Vec<Pass>,
    notes: Vec<&'static str>,
}

impl Results {
    pub(super) fn new(
        target_per_second: u32,
        slo_p99_us: u64,
        population: &population::Options,
        cluster: &Topology,
        connections: Connections,
    ) -> Results {
        let hosts = cluster.members.keys().filter_map(|address| address.rsplit_once(':'));
        let hosts: BTreeSet<_> =
            hosts.map(|(host, _)| if host.starts_with("127.") { "localhost" } else { host }).collect();
        Results {
            target_per_second,
            slo_p99_us,
            sessions: population.fleet.clients,
            locks: population.locks(),
            cells: cluster.cells,
            groups: cluster.groups,
            group_size: cluster.group_size_min,
            nodes_share_a_host: hosts.len() < cluster.members.len(),
            connections,
            ..Results::default()
        }
    }

    /// Returns the slower of the scenarios with and without a node down.
    pub(super) fn weakest(&self, is_hot: bool) -> Option<&Scenario> {
        self.scenarios
            .iter()
            .filter(|scenario| scenario.is_hot == is_hot)
            .min_by_key(|scenario| scenario.limit.rate)
    }

    /// Returns how the scenarios with a node down contradict this one.
    pub(super) fn contradiction_of(&self, scenario: &Scenario) -> Option<Contradiction> {
        self.scenarios.iter().find_map(|other| scenario.contradiction_with(other))
    }

    pub(super) fn conclude(&mut self, sessions_lost: u64, shards_max: Option<u32>) {
        self.limit = self.weakest(false).map(|scenario| scenario.limit).unwrap_or_default();
        let contradictions =
            self.scenarios.iter().flat_map(|it| [it.contradiction(), self.contradiction_of(it)]);
        self.contradictions = contradictions.flatten().collect();
        let fastest = self.scenarios.first().and_then(Scenario::deciding_pass);
        self.write_cost =
            fastest.and_then(|pass| pass.usage.write_cost(pass.phase.writes_per_second, self.cells));
        let held = self.confirmations.last().filter(|pass| pass.is_met && sessions_lost == 0);
        self.recommended_per_second = held.map(Pass::rate);
        self.is_confirmed = held.is_some_and(Pass::has_full_snapshot);
        self.target_fits = self.is_confirmed && self.recommended_per_second >= Some(self.target_per_second);
        self.extrapolated = held.and_then(|pass| {
            let measured = Measured {
                groups: self.groups,
                shards: pass.usage.nodes.iter().map(|node| node.shards).max()?,
                cells: self.cells.into(),
                sessions: self.sessions,
                locks: self.locks,
                rate: pass.rate(),
                hot_cell_rate: self.weakest(self.cells > 1)?.limit.rate?,
            };
            Some(Sizing::new(measured, self.target_per_second, shards_max))
        });
        self.direct_clients_fit = self.sessions <= self.connections.per_cluster;
        self.hardware = held.and_then(|pass| self.size_hardware(pass));
        self.hardware_notes = self.explain_hardware();
        let gaps = [
            (!self.had_node_down(), "a failed node"),
            (self.nodes_share_a_host, "separate machines"),
            (!self.connections.is_tls, "TLS"),
            (!self.is_confirmed, "a snapshot under load"),
        ];
        self.not_tested = gaps.into_iter().filter_map(|(applies, gap)| applies.then_some(gap)).collect();
        let mut deciding = self.scenarios.iter().filter_map(Scenario::deciding_pass);
        let notes = [
            (
                self.limit.rate.is_some() && !self.limit.is_settled,
                "The results were too unstable for the search to settle, so the cluster may sustain more.",
            ),
            (
                self.nodes_share_a_host,
                "The nodes shared a host, so these results do not predict dedicated machines, and stopping a \
                 node can make the others faster.",
            ),
            (
                deciding.any(|pass| pass.phase.acquire.count < SAMPLES_MIN.into()),
                "Some deciding passes had fewer than 10,000 samples; raise --time-scale.",
            ),
            (
                held.is_some() && !self.is_confirmed,
                "The confirmation saw no full snapshot; raise --seconds, and use --metrics with --endpoints.",
            ),
            (
                self.extrapolated.is_some(),
                "The layout assumes that throughput grows linearly, that every node has its own machine, and \
                 that the load is even over the cells. A cluster has at most one group per cell. \
                 A namespace stays in one cell, so no layout lets it exceed the hot-cell rate.",
            ),
            (true, "The cell count is fixed when a cluster is formatted. Extra cells cost little CPU time."),
        ];
        self.notes = notes.into_iter().filter_map(|(applies, note)| applies.then_some(note)).collect();
    }

    fn had_node_down(&self) -> bool {
        self.scenarios.iter().any(Scenario::has_node_down)
    }

    /// Adds the proxies to a concluded run.
    pub(super) fn plan_proxies(&mut self, costs: Costs, demand: Demand) {
        let node_rate = self.hardware.as_ref().and(self.extrapolated.as_ref()).map(Sizing::rate);
        self.proxies = Some(ProxyPlan::new(costs, demand, node_rate));
        self.not_tested.extend(["latency through a proxy", "a failed proxy", "a deploy of the whole fleet"]);
    }

    /// Returns whether the rate is below the target, but the cluster may not be the cause.
    fn is_rate_understated(&self) -> bool {
        self.recommended_per_second < Some(self.target_per_second) && self.is_inconclusive()
    }

    fn size_hardware(&self, confirmation: &Pass) -> Option<Hardware> {
        let sizing = self.extrapolated.as_ref().filter(|sizing| sizing.cells as usize <= CELLS_MAX)?;
        let evidence = Evidence {
            nodes: &confirmation.usage.nodes,
            group_size: self.group_size,
            fits_as_deployed: self.target_fits && !self.nodes_share_a_host && self.had_node_down(),
            is_rate_understated: self.is_rate_understated(),
        };
        Some(Hardware::new(sizing, &evidence))
    }

    fn explain_hardware(&self) -> Vec<&'static str> {
        let mut notes = Vec::new();
        if self.hardware.is_none() {
            notes.push(self.explain_missing_hardware());
        }
        let is_lower_bound = self.weakest(false).is_some_and(|scenario| scenario.is_lower_bound);
        if (is_lower_bound || self.recommended_per_second.is_some()) && self.is_rate_understated() {
            notes.push(
                "The run did not find the cluster's limit, which may be far higher. Run again with the \
                 generator on its own machine, and enough --cores, --writers and --max-writes.",
            );
        }
        let Some(hardware) = &self.hardware else { return notes };
        if self.nodes_share_a_host {
            notes.push("The nodes shared a host, which does not predict dedicated machines.");
        }
        if !self.is_confirmed {
            notes.push("The confirmation saw no full snapshot, so the target may need more hardware.");
        }
        if !self.had_node_down() {
            notes.push("No node was down, so sustaining the target during a failure may need more hardware.");
        }
        if !self.direct_clients_fit {
            notes.push(
                "The sessions were not shown to fit as direct clients. If each has its own connection to a \
                 node, they may need more cores, a longer TTL or proxies.",
            );
        }
        notes.push(match hardware.machines.basis {
            Basis::Measured => "These figures apply to the measured models of CPU and drive.",
            Basis::Extrapolated => "Before you buy, measure this layout on a test cluster of such machines.",
        });
        notes
    }

    fn explain_missing_hardware(&self) -> &'static str {
        if self.recommended_per_second.is_none() {
            "No rate passed the confirmation, or sessions were lost. See the `limit` and `sessions` lines."
        } else if self.confirmations.iter().all(|pass| pass.usage.nodes.is_empty()) {
            "The nodes' resource usage is unknown. Run again with --metrics."
        } else if self.extrapolated.is_none() {
            "No rate met the objective on one hot cell. See the `limit` line of that search."
        } else if self.is_rate_understated() {
            "At the measured rate, the layout needs more cells than a cluster can have."
        } else {
            "The layout needs more cells than a cluster can have. \
             Plan for faster machines or several clusters."
        }
    }

    fn fit(&self) -> &'static str {
        match (self.target_fits, self.is_inconclusive()) {
            (true, _) => "fits",
            (false, true) => "not shown to fit",
            (false, false) => "does not fit",
        }
    }

    fn direct_fit(&self) -> &'static str {
        match (self.direct_clients_fit, self.connections.handshake_rate.is_lower_bound) {
            (true, _) => "fit",
            (false, true) => "not shown to fit",
            (false, false) => "do not fit",
        }
    }

    /// Starts the report with what the run showed about each way of connecting, and what it did not show.
    fn add_verdict(&self, report: &mut Report) {
        let [target, sessions, direct] =
            [self.target_per_second, self.sessions, self.connections.per_cluster].map(grouped);
        let slo = format_us(self.slo_p99_us);
        let deploy = if self.proxies.is_some() { " during a deploy," } else { "" };
        let rate = format!("({target} writes/s{deploy} at p99 {slo}, on the measured nodes)");
        report.highlight(format!("Write rate: {}", self.fit()), rate);
        let limit = format!("(Rust and Python: {sessions} sessions, and the measured nodes allow {direct})");
        report.highlight(format!("Direct clients: {}", self.direct_fit()), limit);
        match &self.proxies {
            Some(plan) => report.highlight(
                format!("Clients of proxies: {}", plan.summary()),
                "(Go, Java and Node.js; extrapolated)",
            ),
            None => report.highlight(
                "Clients of proxies: not tested".to_owned(),
                "(Go, Java and Node.js; pass --proxy)",
            ),
        }
        if !self.not_tested.is_empty() {
            report.highlight("Not tested:".to_owned(), self.not_tested.join(", "));
        }
        report.check("target rate", self.target_fits, self.fit());
        let proxies = if self.proxies.is_some() { "were sized" } else { "were not tested" };
        report.check(
            "connections",
            self.direct_clients_fit || self.proxies.is_some(),
            format!("direct clients: {}; proxies {proxies}", self.direct_fit()),
        );
    }

    fn fmt_confirmations(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Some(last), Some(scenario)) = (self.confirmations.last(), self.weakest(false)) else {
            return Ok(());
        };
        writeln!(f, "Confirmation ({})", scenario.name)?;
        for pass in &self.confirmations {
            let [p99, worst, lag] =
                [pass.p99_us(), pass.phase.worst_window_p99_us, pass.phase.send_lag.p99_us].map(format_us);
            let snapshots = if pass.has_full_snapshot() { "with snapshots" } else { "no full snapshot" };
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
        report.caps = self.weakest(false).and_then(|scenario| scenario.deciding_miss()?.usage.caps.clone());
        report.results = serde_json::json!(self);
        report.notes.push(self.to_string());
        self.add_verdict(report);
        let label = if self.is_confirmed { "writes/s recommended" } else { "writes/s, unconfirmed" };
        match self.recommended_per_second {
            Some(rate) => report.highlight(grouped(rate), label),
            None => report.highlight("no rate".to_owned(), "was confirmed"),
        }
        if let Some(scenario) = self.weakest(false)
            && let Some(range) = scenario.range()
        {
            let caveat = if scenario.is_lower_bound { " (a lower bound)" } else { "" };
            report.highlight(range, format!("writes/s limit{caveat}"));
        }
        let mut purchase = "Hardware: no recommendation".to_owned();
        if let Some(hardware) = &self.hardware {
            report.highlight(
                hardware.machine_count(),
                format!("machines for nodes ({})", hardware.machines.basis),
            );
            purchase = hardware.to_string();
        }
        let proxies = self.proxies.as_ref().map(|plan| format!("\n\n{plan}")).unwrap_or_default();
        report.conclusion = Some(format!("{purchase}\n{}{proxies}", self.hardware_notes.join("\n")));
        report.inconclusive_override = Some(self.is_inconclusive());
        report.figure = Some(self.figure());
    }

    fn is_inconclusive(&self) -> bool {
        let Some(scenario) = self.weakest(false).filter(|it| it.limited_by.is_some()) else { return true };
        let is_unfinished = scenario.limit.rate.is_some() && self.confirmations.is_empty();
        let misses = Vec::from_iter(self.confirmations.iter().filter(|pass| !pass.is_met));
        is_unfinished
            || self.recommended_per_second >= Some(self.target_per_second)
            || (scenario.is_lower_bound && misses.is_empty())
            || misses.into_iter().chain(scenario.deciding_miss()).any(Pass::is_inconclusive)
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
            is_by_count: true,
            x_max: rates.max().unwrap_or(0).into(),
            series: series.collect(),
            markers: Vec::from_iter(self.recommended_per_second.map(|rate| (rate.into(), "recommended"))),
            band: self.limit.rate.zip(self.limit.upper_rate).map(|(low, high)| (low.into(), high.into())),
            slo: Some(ms(self.slo_p99_us)),
        };
        document(FIGURE_WIDTH, &[chart])
    }
}

impl fmt::Display for Results {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [target, sessions, locks] = [self.target_per_second, self.sessions, self.locks].map(grouped);
        let slo = format_us(self.slo_p99_us);
        writeln!(f, "Target: {target} writes/s at p99 {slo}, with {sessions} sessions and {locks} locks")?;
        if let Some(scenario) = self.weakest(false) {
            writeln!(f, "Limit ({}): {}", scenario.name, scenario.describe_limit())?;
        }
        let recommended = self.recommended_per_second.map(grouped).unwrap_or_default();
        match self.recommended_per_second.zip(self.limit.rate) {
            Some((confirmed, rate)) => {
                let factor = f64::from(confirmed) / f64::from(rate);
                let state = if self.is_confirmed { "confirmed" } else { "unconfirmed" };
                writeln!(
                    f,
                    "Recommended: {} x {factor:.2} = {recommended} writes/s ({state})",
                    grouped(rate)
                )?;
            }
            None => writeln!(f, "Recommended: none")?,
        }
        if let Some(sizing) = &self.extrapolated {
            writeln!(f, "{sizing}")?;
        }
        writeln!(f, "{}", self.connections)?;
        if let Some(cost) = &self.write_cost {
            writeln!(f, "{cost}")?;
        }
        for contradiction in &self.contradictions {
            writeln!(f, "Contradiction: {contradiction}")?;
        }
        writeln!(f, "\n{}\n", self.notes.join("\n"))?;
        self.fmt_confirmations(f)?;
        for scenario in &self.scenarios {
            writeln!(f, "{scenario}")?;
        }
        write!(f, "The totals below include the overloaded passes.")
    }
}
