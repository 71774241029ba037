//! Runs the search against simulated clusters, with and without outside load.

use std::ops::Range;

use lockstep_wire::rng::Rng;

use super::*;

const START: u32 = 8_250;
const MAX: u32 = 10_000_000;
const PASS_MS: u64 = 5_000;

/// Returns the result and the number of passes. `is_met` gets the number of the pass and its rate.
fn run(mut search: Search, mut is_met: impl FnMut(usize, u32) -> bool) -> (Limit, usize) {
    let mut passes = 0;
    while let Some(rate) = search.next_rate() {
        search.on_pass(is_met(passes, rate));
        passes += 1;
    }
    (search.limit(), passes)
}

fn assert_brackets(limit: Limit, actual: u32) {
    let Limit { rate: Some(low), upper_rate: Some(high), is_settled: true } = limit else {
        panic!("{actual}: {limit:?}");
    };
    assert!((low..high).contains(&actual) && high - low <= low / 10, "{actual}: {limit:?}");
}

#[test]
fn brackets_the_limit_within_ten_percent() {
    for actual in [1_000, 3_000, 8_250, 47_000, 900_000] {
        assert_brackets(run(Search::new(START, MAX), |_, rate| rate <= actual).0, actual);
        assert_brackets(run(Search::near(40_000, MAX), |_, rate| rate <= actual).0, actual);
    }
    assert_eq!(run(Search::near(40_000, MAX), |_, rate| rate <= 40_000).1, 7);
}

#[test]
fn respects_both_bounds() {
    for max in [200, 20_000] {
        let (limit, _) = run(Search::new(START, max), |_, _| true);
        assert_eq!(limit, Limit { rate: Some(max), upper_rate: None, is_settled: true });
    }
    let (limit, passes) = run(Search::new(START, MAX), |_, _| false);
    assert_eq!((limit, passes), (Limit { rate: None, upper_rate: Some(RATE_MIN), is_settled: true }, 6));
}

#[test]
fn a_short_stall_at_any_time_costs_at_most_one_level() {
    for length in 1..=2 {
        for first in 0..PASSES_MAX {
            let is_met = |pass, rate| rate <= 40_000 && !(first..first + length).contains(&pass);
            let (limit, _) = run(Search::new(START, MAX), is_met);
            assert!(limit.rate >= Some(34_000), "{length} passes from {first}: {limit:?}");
        }
    }
}

#[test]
fn one_lucky_pass_widens_the_range_but_is_not_the_result() {
    let (limit, _) = run(Search::new(START, MAX), |pass, rate| rate <= 30_000 || pass == 2);
    assert!(limit.rate < Some(30_000) && limit.upper_rate > Some(32_000), "{limit:?}");
}

#[test]
fn results_that_never_agree_end_the_search_unsettled() {
    let (limit, passes) = run(Search::new(START, MAX), |pass, _| pass % 3 > 0);
    assert!(passes == PASSES_MAX && !limit.is_settled, "{limit:?}");
}

/// A cluster whose limit varies by 10% between passes. About once a minute, outside load takes 30% to 80% of
/// it for 2 to 15 s.
struct NoisyCluster {
    rng: Rng,
    now_ms: u64,
    burst_ms: Range<u64>,
    burst_percent_left: u64,
}

impl NoisyCluster {
    fn is_met(&mut self, rate: u32, limit: u64) -> bool {
        while self.burst_ms.end <= self.now_ms {
            let start_ms = self.burst_ms.end + self.rng.below(120_000);
            self.burst_ms = start_ms..start_ms + 2_000 + self.rng.below(13_000);
            self.burst_percent_left = 20 + self.rng.below(50);
        }
        self.now_ms += PASS_MS;
        let percent_left = if self.burst_ms.start < self.now_ms { self.burst_percent_left } else { 100 };
        u64::from(rate) <= limit * percent_left / 100 * (90 + self.rng.below(21)) / 100
    }

    /// Runs the four searches of the profile. Returns the lower all-cells rate, and the time taken.
    fn measure(seed: u64) -> (u32, u64) {
        let mut cluster =
            NoisyCluster { rng: Rng::new(seed), now_ms: 0, burst_ms: 0..0, burst_percent_left: 100 };
        let mut find = |search, limit| run(search, |_, rate| cluster.is_met(rate, limit)).0.rate.unwrap_or(0);
        let healthy = find(Search::new(START, MAX), 40_000);
        find(Search::near(healthy, MAX), 34_000);
        let degraded = find(Search::near(healthy, MAX), 44_000);
        find(Search::near(degraded, MAX), 36_000);
        (healthy.min(degraded), cluster.now_ms)
    }
}

#[test]
fn three_runs_under_outside_load_are_usually_within_25_percent() {
    let mut agreeing = 0;
    let mut total_ms = 0;
    for seed in (0..600).step_by(3) {
        let mut runs = [seed, seed + 1, seed + 2].map(NoisyCluster::measure);
        runs.sort_unstable();
        let [(lowest, _), _, (highest, _)] = runs;
        assert!(highest <= 44_000, "seed {seed}: {runs:?}");
        agreeing += u32::from(highest <= lowest + lowest / 4);
        total_ms += runs.iter().map(|(_, ms)| ms).sum::<u64>();
    }
    let mean_ms = total_ms / 600;
    assert!(agreeing >= 170 && mean_ms <= 250_000, "{agreeing} of 200 agree, after {mean_ms} ms on average");
}
