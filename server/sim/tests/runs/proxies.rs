//! Callers that use proxies, under random faults.

use lockstep_sim::mark::{Mark, Marks};
use lockstep_sim::mutants::TABLE;
use lockstep_sim::search::run_plan;
use lockstep_sim::world::plan::Plan;
use lockstep_sim::world::schedule::MS;
use lockstep_sim::world::trace::Trace;

#[test]
fn callers_switch_proxies_on_every_request() {
    let mut marks = Marks::default();
    for seed in 1..=4 {
        let plan = Plan { callers: 4, fault_duration: 15_000 * MS, ..Plan::from_seed(seed) };
        marks.add(&run_plan(&plan, Trace::silent()).unwrap_or_else(|failure| panic!("{failure}")).marks);
    }
    for mark in [Mark::GrantedAfterPolls, Mark::ProxyCrashed, Mark::WatchResumedByProxy] {
        assert!(marks.count(mark) > 0, "{}", mark.label());
    }
}

#[test]
fn policy_changes_never_hide_a_hold_from_its_caller() {
    let case = TABLE.iter().find(|case| case.bug.name() == "denial-hides-lease").unwrap();
    for seed in 3..=6 {
        case.run_seed(seed, false).unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));
    }
}
