//! The `noisy-neighbor` profile: a victim's latency alone, and beside a tenant at ten times its quota in the
//! same cell. It replaces the policy, so it needs a local cluster.

use std::fmt;
use std::sync::Arc;

use anyhow::ensure;
use lockstep_local::cluster::Cluster;
use lockstep_local::process::{self, error_message};
use lockstep_local::summary::median;
use serde::Serialize;

use crate::cluster::local;
use crate::engine::fleet::{self, Fleet, Progress, Routes};
use crate::measure::step::{self, Phase, phase_table};
use crate::measure::timeline::{Operation, Timeline};
use crate::report::page::ms;
use crate::report::{ProfileReport, SafetyCheck, rate};
use crate::workload::paced::{Paced, Plan, WRITES_MAX};

/// The noisy tenant's attempts, as a multiple of its quota.
const OVERUSE: u32 = 10;
const RATIO_MAX: f64 = 2.0;
/// Pause between rounds. The client retries an over-quota acquire for up to 4.5 s.
const PAUSE_S: u32 = 5;
const TTL_MS: u32 = 30_000;

/// Options of the `noisy-neighbor` profile.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub struct Options {
    /// The victim's writes per second.
    #[arg(long, default_value_t = 2_000, value_parser = clap::value_parser!(u32).range(100..=1_000_000))]
    pub rate: u32,
    /// The noisy tenant's `max_writes_per_second`, which counts acquires.
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u32).range(10..=50_000))]
    pub quota: u32,
    /// Duration of each half of a round, in seconds.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=600))]
    pub seconds: u32,
    /// Number of rounds. The result is their median.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=50))]
    pub rounds: u32,
}

#[derive(Debug, Serialize)]
struct Round {
    alone: Phase,
    beside: Phase,
    /// Answered acquires of the noisy tenant, including retries.
    noisy_attempts_per_second: f64,
    noisy_grants_per_second: f64,
}

impl Round {
    fn ratio(&self) -> f64 {
        ms(self.beside.acquire.p99_us) / self.alone.acquire.p99_us.max(1) as f64 * 1e3
    }
}

/// Results of a `noisy-neighbor` run.
#[derive(Debug, Serialize)]
pub struct Report {
    quota: u32,
    /// The victim's p99 beside the noisy tenant, divided by its p99 alone.
    p99_ratio: Option<f64>,
    rounds: Vec<Round>,
    sessions_lost: u64,
    check: SafetyCheck,
    /// Covers only the victim's writes.
    #[serde(skip)]
    timeline: Timeline,
}

/// Runs the profile to completion.
///
/// # Errors
/// Fails if the policy cannot be applied or not all sessions open.
pub fn run(options: &Options, cluster: &Cluster) -> anyhow::Result<Report> {
    let Options { quota, seconds, .. } = *options;
    let (round_s, half_ms) = (2 * seconds + PAUSE_S, u64::from(seconds) * 1_000);
    let fleet = Fleet::new(&fleet::Options {
        endpoints: local::endpoints(cluster),
        // A refused client backs off for less than a second on average.
        clients: WRITES_MAX + (quota * OVERUSE).next_multiple_of(WRITES_MAX),
        sessions_per_connection: WRITES_MAX,
        seconds: options.rounds * round_s - PAUSE_S,
        cores: 1,
        ttl_ms: TTL_MS,
    })?
    .in_one_cell();
    let victim = Plan::new(fleet.seed, &fleet.routes, TTL_MS, &fleet.connections[..1]);
    let routes = Routes::new("noisy", cluster.layout.cells, WRITES_MAX);
    let mut noisy = Plan::new(fleet.seed, &routes, TTL_MS, &fleet.connections[1..]);
    noisy.is_noise = true;
    apply_policy(cluster, victim.routes.namespace(0), routes.namespace(0), quota)?;

    let plans = [victim, noisy].map(Arc::new);
    let [victim, noisy] = plans.clone();
    let run = fleet.start(move |clients, tally, monitor| {
        Box::new(Paced::new(&plans[usize::from(clients.start > 0)], clients, tally, monitor))
    })?;
    let steps = Vec::from_iter((0..options.rounds).map(|round| {
        let start = run.monitor.started_at().plus_ms(u64::from(round * round_s) * 1_000);
        let middle = start.plus_ms(half_ms);
        let halves = [start, middle].map(|from| victim.push(from, half_ms, options.rate, false));
        (halves, noisy.push(middle, half_ms, 2 * OVERUSE * quota, false))
    }));
    let (mut progress, mut rounds, mut phases) = (Progress::new(Operation::Release), Vec::new(), Vec::new());
    run.measure_with(|second, monitor, at| {
        if second % round_s == 2 * seconds {
            let (halves, noise) = &steps[rounds.len()];
            // Later retries are not part of the round.
            let noise = noise.summarize();
            let grants = noise.writes_per_second / 2.0;
            let [alone, beside] = halves.each_ref().map(|step| step.finish(&run));
            phases.extend([alone.clone(), beside.clone()]);
            rounds.push(Round {
                alone,
                beside,
                noisy_attempts_per_second: grants + rate(noise.refused, noise.seconds),
                noisy_grants_per_second: grants,
            });
        }
        progress.print(second, monitor, at)
    });
    let mut tally = step::finish(run, &phases)?.tally;
    tally.timeline.flaws.extend(phases.iter().find_map(Phase::backlog_flaw));
    let mut check = SafetyCheck::new(&victim.ledger);
    check.add(&SafetyCheck::new(&noisy.ledger));
    let p99_ratio = median(rounds.iter().map(Round::ratio));
    Ok(Report {
        quota,
        p99_ratio,
        rounds,
        sessions_lost: tally.sessions_lost,
        check,
        timeline: tally.timeline,
    })
}

/// The write quota belongs to a namespace, so both tenants can use the generator's principal.
fn apply_policy(cluster: &Cluster, victim: &str, noisy: &str, quota: u32) -> anyhow::Result<()> {
    let principal = if cluster.tls.is_some() { "cert:admin" } else { "anonymous" };
    let policy = format!(
        "[principals.'cert:ops']\ncluster_admin = true\n[principals.'{principal}']\n\
         [namespaces.'{victim}']\nlock = ['{principal}']\n\
         [namespaces.'{noisy}']\nlock = ['{principal}']\nmax_writes_per_second = {quota}\n"
    );
    let path = cluster.directory.path().join("policy.toml").display().to_string();
    std::fs::write(&path, policy)?;
    let endpoints = local::endpoints(cluster).join(",");
    let arguments = ["policy", "apply", &path, "--endpoints", &endpoints].map(str::to_owned);
    let (status, _, stderr) = process::run(arguments.into_iter().chain(cluster.tls_flags("admin")));
    ensure!(status.success(), "failed to apply the policy: {}", error_message(&stderr));
    Ok(())
}

impl ProfileReport for Report {
    fn timeline(&self) -> &Timeline {
        &self.timeline
    }

    fn sessions_lost(&self) -> u64 {
        self.sessions_lost
    }

    /// Lag also inflates the baseline, so it can improve the ratio. A run with high lag is inconclusive.
    fn is_success(&self) -> bool {
        self.p99_ratio.is_some_and(|ratio| ratio <= RATIO_MAX)
            && self.timeline.errors.is_empty()
            && !self.timeline.has_high_lag()
    }

    fn has_violation(&self) -> bool {
        self.check.violations_total > 0
    }

    fn highlights(&self) -> Vec<(String, &'static str)> {
        Vec::from_iter(
            self.p99_ratio.map(|ratio| (format!("{ratio:.2}x"), "victim's p99, relative to alone")),
        )
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(ratio) = self.p99_ratio {
            writeln!(
                f,
                "victim's p99 beside the noisy tenant: {ratio:.2}x that alone (limit {RATIO_MAX}x)\n"
            )?;
        }
        let rows = self.rounds.iter().flat_map(|round| [("alone", &round.alone), ("beside", &round.beside)]);
        writeln!(f, "{}\n", phase_table("victim", rows))?;
        for (number, round) in (1..).zip(&self.rounds) {
            let (attempts, grants) = (round.noisy_attempts_per_second, round.noisy_grants_per_second);
            write!(f, "round {number}    {:.2}x; noisy tenant: ", round.ratio())?;
            writeln!(
                f,
                "{attempts:.0} attempts/s, {grants:.0} grants/s (quota {}/s, plus a 1 s burst)",
                self.quota
            )?;
        }
        write!(f, "{}", self.check)
    }
}
