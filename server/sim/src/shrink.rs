//! Reduces a failing run to a smaller one that violates the same rule.
//!
//! The search is greedy and bounded. The result is known to fail but may not be minimal.

use crate::knob::{Knob, Setting};
use crate::search::{Failure, run_plan};
use crate::world::plan::Plan;
use crate::world::trace::Trace;

const RUNS_MAX: u32 = 200;
/// Maximum number of passes over all knobs.
const ROUNDS_MAX: u32 = 4;

/// Lowers one knob at a time while the same rule is violated, and returns the smallest failure found. Calls
/// `on_progress` after each reduction.
pub fn shrink(
    plan: &Plan,
    settings: &[Setting],
    failure: Failure,
    on_progress: &mut dyn FnMut(&[Setting]),
) -> Failure {
    let mut shrinker = Shrinker { original: plan, settings: settings.to_vec(), failure, runs: 0 };
    for _ in 0..ROUNDS_MAX {
        let mut has_shrunk = false;
        for knob in Knob::all() {
            if shrinker.reduce(knob) {
                has_shrunk = true;
                on_progress(&shrinker.settings);
            }
        }
        if !has_shrunk {
            break;
        }
    }
    shrinker.failure
}

struct Shrinker<'p> {
    original: &'p Plan,
    settings: Vec<Setting>,
    failure: Failure,
    runs: u32,
}

impl Shrinker<'_> {
    /// Tries the knob's minimum, then bisects. Returns whether the value was lowered.
    fn reduce(&mut self, knob: &'static Knob) -> bool {
        let mut fails = knob.read(&self.plan(None));
        let mut passes = knob.min;
        if fails <= passes {
            return false;
        }
        if self.still_fails(Setting { knob, value: passes }) {
            return true;
        }
        let mut has_shrunk = false;
        // Failure is not monotonic in the value, so bisection may miss the smallest one.
        while fails - passes > 1 {
            let middle = passes + (fails - passes) / 2;
            if self.still_fails(Setting { knob, value: middle }) {
                has_shrunk = true;
                fails = middle;
            } else {
                passes = middle;
            }
            if fails - passes <= fails / 8 {
                break;
            }
        }
        has_shrunk
    }

    fn still_fails(&mut self, setting: Setting) -> bool {
        if self.runs >= RUNS_MAX {
            return false;
        }
        self.runs += 1;
        let plan = self.plan(Some(setting));
        match run_plan(&plan, Trace::silent()) {
            Err(failure) if failure.violation.rule == self.failure.violation.rule => {
                self.settings.retain(|other| other.knob.name != setting.knob.name);
                self.settings.push(setting);
                self.failure = Failure { settings: self.settings.clone(), ..failure };
                true
            }
            Ok(_) | Err(_) => false,
        }
    }

    fn plan(&self, extra: Option<Setting>) -> Plan {
        let mut plan = self.original.clone();
        self.settings.iter().chain(&extra).for_each(|setting| setting.apply(&mut plan));
        plan
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mutants::plans::suspended_clients;
    use crate::world::defect::Defect;

    #[test]
    fn shrunk_run_reproduces_the_violation() {
        let mut failing = (1..60).filter_map(|seed| {
            let plan = Plan { defect: Some(Defect::ClientClockStops), ..suspended_clients(seed) };
            run_plan(&plan, Trace::silent()).err().map(|failure| (plan, failure))
        });
        let (plan, failure) = failing.next().expect("the defect is detected");
        let small = shrink(&plan, &[], failure.clone(), &mut |_| {});
        assert_eq!(small.violation.rule, failure.violation.rule);
        let mut again = plan.clone();
        small.settings.iter().for_each(|setting| setting.apply(&mut again));
        assert!(again.fault_duration < plan.fault_duration / 2, "{:?}", small.settings);
        let replayed = run_plan(&again, Trace::silent()).expect_err("the shrunk run fails");
        assert_eq!(replayed.violation, small.violation);
        assert!(small.to_string().contains("--set safety_ms="), "{small}");
    }
}
