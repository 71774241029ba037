//! Checks the mutant table, and runs the driver mutants, which need no special build.

use std::collections::BTreeSet;

use lockstep_sim::mutants::{Bug, Case, CaseResult, TABLE, Trial, search_all};
use lockstep_sim::world::defect::Defect;
use lockstep_wire::mutant::Mutant;

const TESTING_DOC: &str = include_str!("../../../../docs/contributing/testing.md");

#[test]
fn every_mutant_has_unique_name_case_and_doc_line() {
    let product = Mutant::ALL.iter().map(|mutant| Bug::Product(*mutant));
    let bugs: Vec<Bug> = product.chain(Defect::ALL.map(Bug::Driver)).collect();
    let names: BTreeSet<&str> = bugs.iter().map(|bug| bug.name()).collect();
    assert_eq!(names.len(), bugs.len(), "two mutants share a name");
    for bug in &bugs {
        let cases = TABLE.iter().filter(|case| case.bug == *bug).count();
        assert_eq!(cases, 1, "{} has {cases} cases", bug.name());
        let lines =
            TESTING_DOC.lines().filter(|line| line.starts_with(&format!("| `{}` |", bug.name()))).count();
        assert_eq!(lines, 1, "{} has {lines} lines in docs/contributing/testing.md", bug.name());
    }
    assert_eq!(TABLE.len(), bugs.len());
}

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
