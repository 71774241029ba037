//! The `capacity` profile: measures the highest write rate that meets a latency objective, then confirms a
//! recommended rate. One population stays alive throughout. See `docs/ops/capacity.md`.

mod hardware;
mod proxy_costs;
mod proxy_plan;
mod results;
mod scenario;
mod search;
mod sizing;

use std::time::Duration;

use anyhow::{Context, ensure};
use lockstep_local::cleanup::is_interrupted;
use lockstep_local::cluster::Cluster;
use lockstep_wire::CellId;

use self::proxy_plan::Demand;
use self::results::Results;
use self::scenario::{Pass, Scenario};
use self::search::Search;
use super::population;
use super::storm::connections::Connections;
use super::storm::handshake_rate::HandshakeRate;
use super::usage::{Sample, Usage};
use crate::clock;
use crate::cluster::credentials::credentials;
use crate::cluster::proxy::Proxies;
use crate::cluster::{caps, local, query};
use crate::console::{progress, status};
use crate::engine::Run;
use crate::engine::fleet::Fleet;
use crate::host::other_load::OtherLoad;
use crate::measure::{Phase, ScheduledPhase, Timeline, format_us, grouped, rounded};
use crate::report::Report;
use crate::workload::load::Load;
use crate::workload::paced::Pacing;

const PASS_MS: u32 = 5_000;
/// Acquires in each pass that repeats a rate that has met the objective.
const SAMPLES_MIN: u32 = 10_000;
/// The recommended fraction of the limit.
const HEADROOM: f64 = 0.7;
/// The fractions of the limit to confirm, until one meets the objective. One miss does not lower the result.
const CONFIRMATIONS: [f64; 3] = [HEADROOM, HEADROOM, HEADROOM * HEADROOM];
/// Pause after loading the state or changing the set of running nodes.
const SETTLE_MS: u32 = 10_000;
/// A confirmation that is waiting for snapshots can last this many times its minimum duration.
const EXTENSION_MAX: u64 = 10;
const CATCH_UP_MS_MAX: u64 = 300_000;
/// The index of the scenario with all cells and all nodes.
const HEALTHY: usize = 0;

/// Options of the `capacity` profile.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub(crate) struct Options {
    #[command(flatten)]
    pub(crate) population: population::Options,
    /// Required writes per second. An acquire and its release count as two.
    #[arg(long, default_value_t = 33_000, value_parser = clap::value_parser!(u32).range(100..=10_000_000))]
    pub(crate) writes: u32,
    /// Objective for the 99th percentile of acquires and of releases.
    #[arg(long, default_value = "5ms", value_parser = humantime::parse_duration)]
    pub(crate) p99: Duration,
    /// Never offer more than this many writes per second after loading the state.
    #[arg(
        long,
        default_value_t = 10_000_000,
        value_parser = clap::value_parser!(u32).range(100..=10_000_000)
    )]
    pub(crate) max_writes: u32,
    /// The most shards per node to suggest, before adding groups [default: as many as were measured]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=64))]
    pub(crate) max_shards: Option<u32>,
    /// The time in which a deploy replaces all sessions. Its writes are added to --writes.
    #[arg(long, default_value = "5m", requires = "proxy", value_parser = humantime::parse_duration)]
    #[arg(value_name = "DURATION")]
    pub(crate) deploy: Duration,
    /// The cores of each proxy to suggest.
    #[arg(long, default_value_t = 2, requires = "proxy", value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=64))]
    pub(crate) proxy_cores: u32,
    /// Multiply all durations by this factor (0.01 to 10).
    #[arg(long, default_value_t = 1.0, value_name = "FACTOR")]
    pub(crate) time_scale: f64,
    /// Allow overloading the cluster at --endpoints, which affects its other clients.
    #[arg(long)]
    pub(crate) saturate: bool,
    /// HTTP addresses of the running nodes, to observe resource usage and snapshots.
    #[arg(long, requires = "endpoints", value_delimiter = ',', value_parser = query::endpoint)]
    pub(crate) metrics: Vec<String>,
}

impl Options {
    /// Checks the options before a cluster is started or contacted.
    pub(crate) fn validate(&self) -> anyhow::Result<()> {
        ensure!(
            (0.01..=10.0).contains(&self.time_scale),
            "--time-scale must be between 0.01 and 10, got {}",
            self.time_scale
        );
        ensure!(
            (1..=10_000_000).contains(&self.p99.as_micros()),
            "--p99 must be between 1us and 10s, got {:?}",
            self.p99
        );
        ensure!(self.deploy.as_secs() >= 1, "--deploy must be at least 1s, got {:?}", self.deploy);
        ensure!(
            self.saturate || self.population.fleet.endpoints.is_empty(),
            "`capacity` overloads the cluster; if no other client depends on it, pass --saturate"
        );
        Ok(())
    }

    fn demand(&self) -> Demand {
        Demand {
            clients: self.population.fleet.clients,
            locks: self.population.locks(),
            writes_per_second: self.writes,
            ttl_ms: self.population.fleet.ttl_ms,
            deploy_seconds: self.deploy.as_secs_f64(),
            cores_per_proxy: self.proxy_cores,
        }
    }

    fn scaled(&self, ms: u32) -> u64 {
        rounded(f64::from(ms) * self.time_scale).into()
    }
}

/// Runs the profile to completion. Only a local `cluster` is also measured with one node down.
/// Fails if the state cannot be loaded. Later errors are recorded in the report, with the results so far.
pub(crate) fn run(
    options: &Options,
    cluster: Option<&mut Cluster>,
    proxies: Option<&'static Proxies>,
) -> anyhow::Result<Report> {
    let slo_us = u64::try_from(options.p99.as_micros())?;
    let population = &options.population;
    let topology = query::topology(&population.fleet.endpoints)?;
    // Report a wrong address before loading the state.
    Sample::take(&options.metrics)?;
    if cluster.is_none() && options.metrics.is_empty() {
        progress("warning: without --metrics, no snapshot can be observed, so no rate can be confirmed");
    }
    let other_load = OtherLoad::start();
    let proxy_run = proxies.map(|proxies| proxy_costs::measure(options, proxies)).transpose()?;
    let target = if proxies.is_some() { options.demand().peak_writes_per_second() } else { options.writes };
    let handshake_rate = HandshakeRate::measure(&population.fleet, options.time_scale)?;
    if let Some(warning) = other_load.and_then(|load| load.warning()) {
        progress(&format!("warning: {warning}"));
    }
    let connections =
        Connections::new(handshake_rate, credentials().tls.is_some(), population.fleet.ttl_ms, &topology);
    let results = Results::new(target, slo_us, population, &topology, connections);
    let pacing = Pacing { backlog_timeout_ms: 1_000.max(2 * slo_us / 1_000), ..Pacing::default() };
    let fleet = population.populate(
        Fleet::new(&population.fleet)?,
        Load::Idle { locks: population.locks() },
        pacing,
    )?;
    // The search adds its phases one at a time.
    let run = Run::start(fleet, &[Phase::unpaced(u32::MAX)])?;
    // Only the passes are capped. A scrape or a node's restart would spend the quota of the next pass.
    caps::lift()?;
    let mut bench = Bench { options, cluster, run, results };
    let error = bench.measure().err().filter(|_| !is_interrupted());

    let mut report = bench.run.finish()?;
    report.flaws.extend(error.map(|error| format!("{error:#}")));
    // Totals over passes at different rates mean nothing.
    report.operations.clear();
    report.cells.clear();
    report.timeline = Timeline { started_at: report.timeline.started_at, ..Timeline::default() };
    bench.results.conclude(report.sessions_lost, options.max_shards);
    if let Some((costs, sample)) = proxy_run {
        report.add_required_run("proxy sample".to_owned(), sample);
        bench.results.plan_proxies(costs, options.demand());
    }
    bench.results.add_to(&mut report);
    if let Some(warning) = other_load.and_then(|load| load.warning()) {
        report.highlight("Warning:".to_owned(), warning);
    }
    Ok(report)
}

struct Bench<'b> {
    options: &'b Options,
    cluster: Option<&'b mut Cluster>,
    run: Run,
    results: Results,
}

impl Bench<'_> {
    fn measure(&mut self) -> anyhow::Result<()> {
        let max = self.options.max_writes;
        self.sleep(self.options.scaled(SETTLE_MS))?;
        let Some(healthy) = self.search_scenarios(false, Search::new(self.options.writes / 4, max))? else {
            return Ok(());
        };
        if self.cluster.is_some() {
            self.kill_node()?;
            let Some(degraded) = self.search_scenarios(true, Search::near(healthy, max))? else {
                return Ok(());
            };
            // The confirmation runs on the same nodes as the slower search.
            if healthy <= degraded {
                self.restart_node()?;
                self.retest_healthy()?;
                if self.results.scenarios[HEALTHY].limit.rate > Some(degraded) {
                    self.kill_node()?;
                }
            }
        }
        let Some(rate) = self.results.weakest(false).and_then(|it| it.limit.rate) else { return Ok(()) };
        for fraction in CONFIRMATIONS {
            if self.confirm(rounded(f64::from(rate) * fraction))? {
                break;
            }
        }
        Ok(())
    }

    /// Searches with all cells loaded, and then with one hot cell. Returns the rate of the former.
    fn search_scenarios(&mut self, is_degraded: bool, search: Search) -> anyhow::Result<Option<u32>> {
        let topology = query::topology(&self.options.population.fleet.endpoints)?;
        let index = self.results.scenarios.len();
        self.results.scenarios.push(Scenario::new(false, is_degraded, &topology));
        let Some(rate) = self.search(index, search)? else { return Ok(None) };
        if self.results.cells > 1 {
            self.results.scenarios.push(Scenario::new(true, is_degraded, &topology));
            self.search(index + 1, Search::near(rate, self.options.max_writes))?;
        }
        Ok(Some(rate))
    }

    /// If the cluster was faster with a node down, outside load may have ended the first search. One pass
    /// between the two results decides whether to repeat it.
    fn retest_healthy(&mut self) -> anyhow::Result<()> {
        let Some(contradiction) = self.results.contradiction_of(&self.results.scenarios[HEALTHY]) else {
            return Ok(());
        };
        let mut search =
            Search::near(contradiction.missed_rate.midpoint(contradiction.met_rate), self.options.max_writes);
        if let Some(rate) = search.next_rate()
            && self.pass(HEALTHY, rate)?
        {
            search.on_pass(true);
            self.search(HEALTHY, search)?;
        }
        Ok(())
    }

    /// Completes a search for the scenario at `index`, and returns its rate.
    fn search(&mut self, index: usize, mut search: Search) -> anyhow::Result<Option<u32>> {
        while let Some(rate) = search.next_rate() {
            search.on_pass(self.pass(index, rate)?);
        }
        let limit = search.limit();
        self.results.scenarios[index].on_search_done(limit, self.results.slo_p99_us);
        Ok(limit.rate)
    }

    /// Adds a pass to the scenario at `index`, and returns whether it met the objective.
    fn pass(&mut self, index: usize, rate: u32) -> anyhow::Result<bool> {
        let Scenario { name, is_hot, ref passes, .. } = self.results.scenarios[index];
        let is_deciding = passes.iter().any(|pass| pass.is_met && pass.rate() == rate);
        // A pair is two writes. The extra 5% covers the randomness of the arrivals.
        let samples_ms = if is_deciding { SAMPLES_MIN * 2_100 / rate } else { 0 };
        let duration_ms = self.options.scaled(PASS_MS.max(samples_ms));
        let before = self.sample()?;
        caps::apply()?;
        let caps_before = caps::Sample::take()?;
        let phase = self.run.start_phase(Phase { is_hot, ..Phase::paced(name, duration_ms, rate) });
        self.wait(name, &phase, duration_ms)?;
        let pass = self.finish(&phase, &before, &caps_before)?;
        let is_met = pass.is_met;
        self.results.scenarios[index].passes.push(pass);
        Ok(is_met)
    }

    /// Runs for the minimum duration, and then until every replica has completed a snapshot.
    fn confirm(&mut self, rate: u32) -> anyhow::Result<bool> {
        let min_ms = self.options.scaled(self.options.population.fleet.seconds * 1_000);
        let max_ms = min_ms * EXTENSION_MAX;
        let before = self.sample()?;
        caps::apply()?;
        let caps_before = caps::Sample::take()?;
        let phase = self.run.start_phase(Phase::paced("confirmation", max_ms, rate));
        self.wait("confirmation", &phase, min_ms)?;
        while clock::now() < phase.until() && self.lacks_snapshot(&before)? {
            let left_ms = phase.until().ms_since(clock::now());
            let left_s = left_ms.div_ceil(1_000);
            let line = format!("waiting for snapshots: {} writes/s, at most {left_s} s left", grouped(rate));
            status(max_ms.saturating_sub(left_ms), max_ms, &line);
            self.sleep(left_ms.min(min_ms / 4))?;
        }
        phase.end_at(clock::now());
        let pass = self.finish(&phase, &before, &caps_before)?;
        let is_met = pass.is_met;
        self.results.confirmations.push(pass);
        Ok(is_met)
    }

    fn lacks_snapshot(&self, before: &Sample) -> anyhow::Result<bool> {
        caps::lift()?;
        let usage = self.usage(before)?;
        caps::apply()?;
        Ok(usage.nodes.iter().any(|node| node.snapshots == 0))
    }

    /// Shows progress until the phase has run for `duration_ms`.
    fn wait(&self, name: &str, phase: &ScheduledPhase, duration_ms: u64) -> anyhow::Result<()> {
        while let left_ms @ 1.. = phase.from.plus_ms(duration_ms).ms_since(clock::now()) {
            let line =
                format!("{name}: {} writes/s, {} s left", grouped(phase.spec.rate), left_ms.div_ceil(1_000));
            status(duration_ms.saturating_sub(left_ms), duration_ms, &line);
            self.sleep(left_ms.min(1_000))?;
        }
        Ok(())
    }

    fn finish(
        &mut self,
        phase: &ScheduledPhase,
        before: &Sample,
        caps_before: &caps::Sample,
    ) -> anyhow::Result<Pass> {
        // Scrape afterwards, so that the scrape does not disturb the phase.
        let result = self.run.complete(phase);
        let caps = caps::Sample::take()?.since(caps_before, self.run.executors());
        caps::lift()?;
        self.sleep(0)?;
        self.cluster.as_deref_mut().map_or(Ok(()), local::ensure_running)?;
        let cells = if phase.spec.is_hot { 1 } else { self.results.cells.into() };
        let writers = cells * self.options.population.writers;
        let pass = Pass::new(result, Usage { caps, ..self.usage(before)? }, self.results.slo_p99_us, writers);
        progress(&format!(
            "{}: {} writes/s, p99 {}: {}",
            phase.spec.name,
            grouped(phase.spec.rate),
            format_us(pass.p99_us()),
            pass.label()
        ));
        Ok(pass)
    }

    /// Kills a node of a local cluster. It hosts the hot cell, so both searches have a node down.
    fn kill_node(&mut self) -> anyhow::Result<()> {
        let Some(cluster) = &mut self.cluster else { return Ok(()) };
        progress("Killing one node.");
        let leader = local::leaders(cluster)?[0];
        let victim =
            cluster.members(leader, CellId(0)).pop().context("the hot cell's leader did not respond")?;
        cluster.kill(victim);
        local::leaders(cluster)?;
        self.sleep(self.options.scaled(SETTLE_MS))
    }

    /// Restarts the killed node of a local cluster, and restores the original leaders.
    fn restart_node(&mut self) -> anyhow::Result<()> {
        let Some(cluster) = &mut self.cluster else { return Ok(()) };
        progress("Restarting the node.");
        let node = cluster.processes.iter().position(Option::is_none).expect("a node was killed");
        let leaders = local::leaders(cluster)?;
        cluster.start_node(node);
        caps::attach_nodes(cluster)?;
        let deadline = clock::now().plus_ms(CATCH_UP_MS_MAX);
        for (cell, leader) in (0..).map(CellId).zip(leaders) {
            if !cluster.members(leader, cell).contains(&node) {
                continue;
            }
            let committed = cluster.node_status(leader, cell).map_or(0, |status| status.committed);
            while cluster.node_status(node, cell).is_none_or(|status| status.applied < committed) {
                local::ensure_running(cluster)?;
                let is_running = self.run.sleep_until(clock::now().plus_ms(100));
                ensure!(is_running && clock::now() < deadline, "the restarted node did not catch up");
            }
        }
        local::prepare(cluster)?;
        self.sleep(self.options.scaled(SETTLE_MS))
    }

    fn sample(&self) -> anyhow::Result<Sample> {
        let local = self.cluster.as_deref().map(local::http_endpoints);
        let take = || Sample::take(local.as_ref().unwrap_or(&self.options.metrics));
        // An overloaded shard can miss a scrape.
        take().or_else(|_| take()).or_else(|_| take())
    }

    fn usage(&self, before: &Sample) -> anyhow::Result<Usage> {
        Ok(self.sample()?.since(before, self.options.population.fleet.cores))
    }

    fn sleep(&self, ms: u64) -> anyhow::Result<()> {
        ensure!(self.run.sleep_until(clock::now().plus_ms(ms)), "the load generator stopped");
        Ok(())
    }
}
