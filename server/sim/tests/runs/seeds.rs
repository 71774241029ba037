//! Random runs and determinism.

use std::process::Command;

use lockstep_sim::search::{run, run_plan, run_twice};
use lockstep_sim::world::plan::Plan;
use lockstep_sim::world::trace::Trace;
use lockstep_sim::world::{Summary, World};

#[test]
fn runs_are_deterministic() {
    for seed in [58, 60] {
        let plan = Plan { fault_duration: 5_000_000_000, ..Plan::from_seed(seed) };
        let lines = |trace| World::run(plan.clone(), trace).0.lines().to_vec();
        let (first, second) = (lines(Trace::kept()), lines(Trace::kept()));
        assert!(first.len() > 1_000, "{} lines", first.len());
        assert_eq!(first, second);
        let hash = run_plan(&plan, Trace::silent()).map(|summary| summary.hash);
        assert_eq!(hash, run_twice(&plan).map(|summary| summary.hash), "tracing does not affect the hash");
    }
}

#[test]
fn runs_are_deterministic_across_processes() {
    let trace = |seed: &str| {
        let program = env!("CARGO_BIN_EXE_lockstep-sim");
        let arguments = ["--seed", seed, "--trace", "--set", "safety_ms=5000"];
        let output = Command::new(program).args(arguments).output().expect("the program starts");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        output.stdout
    };
    let (first, second) = (trace("58"), trace("58"));
    assert!(first.iter().filter(|byte| **byte == b'\n').count() > 1_000);
    assert!(first == second, "the processes print different traces");
    assert!(first != trace("60"), "different seeds produce different traces");
}

#[test]
fn random_runs_have_no_violations() {
    let mut sum = Summary::default();
    for seed in (1..=12).chain(REGRESSION_SEEDS) {
        match run(seed, Trace::silent()) {
            Ok(summary) => {
                sum.faults += summary.faults;
                sum.entries += summary.entries;
                sum.writes += summary.writes;
                sum.stale_writes += summary.stale_writes;
                sum.sessions_ended += summary.sessions_ended;
            }
            Err(failure) => panic!("{failure}"),
        }
    }
    // Check that the runs exercised enough.
    assert!(sum.faults > 100 && sum.entries > 1_000 && sum.writes > 1_000, "{sum:?}");
    assert!(sum.stale_writes > 10 && sum.sessions_ended > 10, "{sum:?}");
}

#[test]
fn tiny_work_budgets_cause_no_violations() {
    for seed in 21..=25 {
        let plan = Plan { apply_per_iteration: 2, fault_duration: 5_000_000_000, ..Plan::from_seed(seed) };
        if let Err(failure) = run_plan(&plan, Trace::silent()) {
            panic!("{failure}");
        }
    }
}

/// Seeds that once exposed a bug in production code or in an oracle:
/// - 57: a Hello that raced with bootstrap disconnected two members permanently.
/// - 204: a leader accepted a reformatted node under a learner's id while that membership was uncommitted.
/// - 461: an attach waited for a ReadIndex round that was never confirmed, while its node still counted as
///   leader.
/// - 7000222: an iteration's timestamp predated its inputs, so a lease started before its keep-alive was
///   sent. Also, a leader waited forever for the only other voter, which it had removed.
/// - 40010737: an oracle flagged an adversary for attaching a session opened with its own nonce.
/// - 90000992: a snapshot was installed on an empty log without the required truncation.
/// - 700001520: an oracle flagged a member's removal that was committed but not yet applied anywhere.
/// - 930000060: a removed member discarded entries not known to be committed, and led alone under the older
///   membership.
/// - 960004721: the bootstrapping node died before reporting the bootstrap. A joiner reported it later, which
///   made an oracle forget the membership changes committed in between.
const REGRESSION_SEEDS: [u64; 9] =
    [57, 204, 461, 7_000_222, 40_010_737, 90_000_992, 700_001_520, 930_000_060, 960_004_721];
