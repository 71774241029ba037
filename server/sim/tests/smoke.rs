//! Quick checks of the simulator: short runs are deterministic, and the mutant table is complete.

use std::collections::BTreeSet;
use std::process::Command;

use lockstep_sim::mutants::{Bug, TABLE};
use lockstep_sim::search::{run_plan, run_twice};
use lockstep_sim::world::defect::Defect;
use lockstep_sim::world::plan::Plan;
use lockstep_sim::world::trace::Trace;
use lockstep_wire::mutant::Mutant;

/// The simulated time for which a run injects faults.
fn fault_ms() -> u64 {
    lockstep_cases::count(5_000).into()
}

#[test]
fn runs_are_deterministic() {
    let plan = Plan { fault_duration: fault_ms() * 1_000_000, ..Plan::from_seed(60) };
    let traced = run_twice(&plan).unwrap_or_else(|failure| panic!("{failure}"));
    let silent = run_plan(&plan, Trace::silent()).unwrap_or_else(|failure| panic!("{failure}"));
    assert_eq!(silent.hash, traced.hash, "tracing does not affect the hash");
}

#[test]
fn runs_are_deterministic_across_processes() {
    let trace = |seed: &str| {
        let program = env!("CARGO_BIN_EXE_lockstep-sim");
        let arguments = ["--seed", seed, "--trace", "--set", &format!("safety_ms={}", fault_ms())];
        let output = Command::new(program).args(arguments).output().expect("the program starts");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        output.stdout
    };
    let first = trace("58");
    let second = trace("58");
    assert!(first.iter().filter(|byte| **byte == b'\n').count() > 1_000);
    assert!(first == second, "the processes print different traces");
    assert!(first != trace("60"), "different seeds produce different traces");
}

#[test]
fn every_mutant_has_a_unique_name_and_one_case() {
    let product = Mutant::ALL.iter().map(|mutant| Bug::Product(*mutant));
    let bugs: Vec<Bug> = product.chain(Defect::ALL.map(Bug::Driver)).collect();
    let names: BTreeSet<&str> = bugs.iter().map(|bug| bug.name()).collect();
    assert_eq!(names.len(), bugs.len(), "two mutants share a name");
    for bug in &bugs {
        let cases = TABLE.iter().filter(|case| case.bug == *bug).count();
        assert_eq!(cases, 1, "{} has {cases} cases", bug.name());
    }
    assert_eq!(TABLE.len(), bugs.len());
}
