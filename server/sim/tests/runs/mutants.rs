//! Runs the mutants' trials without their bugs, and the driver mutants, which need no special build.

use std::collections::BTreeSet;

use lockstep_sim::mutants::{Bug, Case, CaseResult, TABLE, Trial, search_all};

#[test]
fn trials_pass_without_mutants() {
    let mut done = BTreeSet::new();
    // Several cases share a trial. Its debug output contains the address of its function.
    for case in TABLE.iter().filter(|case| done.insert(format!("{:?}", case.trial))) {
        let seeds = match case.trial {
            // Covered by other tests.
            Trial::Random | Trial::Commands(_) => 0,
            Trial::Plan(_) => 1,
            Trial::Scenario(_) => 2,
        };
        for seed in 1..=seeds {
            if let Err(violation) = case.run_seed(seed, false) {
                panic!("{}, seed {seed}: {violation}", case.bug.name());
            }
        }
    }
}

#[test]
fn every_driver_mutant_is_killed() {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let drivers = TABLE.iter().filter(|case| matches!(case.bug, Bug::Driver(_)));
    let cases: Vec<Case> = drivers.copied().collect();
    search_all(&cases, cores, |case, result| {
        assert!(matches!(result, CaseResult::Killed(_)), "{}: {result}", case.bug.name());
    });
}

#[test]
fn policy_changes_never_hide_a_hold_from_its_caller() {
    let case = TABLE.iter().find(|case| case.bug.name() == "denial-hides-lease").unwrap();
    for seed in 3..=6 {
        case.run_seed(seed, false).unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));
    }
}
