//! Mutation testing: injects known bugs and checks that an oracle detects each one
//! (`docs/contributing/testing.md`).
//!
//! A mutant counts as killed only if the same run passes without it. The reported seed does not depend on the
//! thread count. Mutants of production code are defined in `lockstep_wire::mutant` and need the `mutants`
//! feature. Those of the simulator's drivers ([`Defect`]) are always available.

pub mod plans;
mod scenarios;
mod table;

use std::collections::BTreeMap;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;

use lockstep_wire::mutant::Mutant;

pub use table::{TABLE, WITHOUT_MODEL};

use crate::oracle::{NO_PANIC, Verdict, Violation, panic_message, violated};
use crate::reference;
use crate::search::run_plan;
use crate::world::defect::Defect;
use crate::world::plan::Plan;
use crate::world::trace::Trace;

/// An injected bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// In production code.
    Product(Mutant),
    /// In one of the simulator's drivers.
    Driver(Defect),
}

impl Bug {
    /// The name used in reports and on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Bug::Product(mutant) => mutant.name(),
            Bug::Driver(defect) => defect.name(),
        }
    }
}

/// The kind of run used to expose a mutant.
#[derive(Clone, Copy, Debug)]
pub enum Trial {
    /// The seed's fully random plan.
    Random,
    /// A plan tuned to trigger the mutant.
    Plan(fn(u64) -> Plan),
    /// A scripted scenario with precisely timed faults.
    Scenario(fn(Plan) -> Verdict),
    /// This many random commands, applied to the table and the reference model.
    Commands(u64),
}

/// One mutation test.
#[derive(Clone, Copy, Debug)]
pub struct Case {
    /// The bug to inject.
    pub bug: Bug,
    /// How to expose it.
    pub trial: Trial,
    /// A seed that has killed the mutant before. It is tried first to save time, so a stale value is
    /// harmless.
    pub first_seed: u64,
    /// Maximum number of seeds to try.
    pub seeds: u64,
    /// If set, the reference model is disabled and this rule must be violated. Otherwise any violation
    /// counts.
    pub rule: Option<&'static str>,
}

/// A violation and the seed that produced it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Detection {
    /// The failing seed.
    pub seed: u64,
    /// The violated rule.
    pub rule: &'static str,
    /// Description of the violation.
    pub detail: String,
}

/// Runs `cases` in parallel and passes the results to `on_result` in order.
pub fn search_all(cases: &[Case], threads: usize, mut on_result: impl FnMut(&Case, CaseResult)) {
    let next = AtomicUsize::new(0);
    let (sender, results) = mpsc::channel();
    std::thread::scope(|scope| {
        for _ in 0..threads.max(1) {
            let next = &next;
            let sender = sender.clone();
            scope.spawn(move || {
                while let at = next.fetch_add(1, Ordering::Relaxed)
                    && let Some(case) = cases.get(at)
                {
                    sender.send((at, case.search())).expect("the receiver outlives the workers");
                }
            });
        }
        drop(sender);
        let mut waiting = BTreeMap::new();
        let mut reported = 0;
        for (at, result) in results {
            waiting.insert(at, result);
            while let Some(result) = waiting.remove(&reported) {
                on_result(&cases[reported], result);
                reported += 1;
            }
        }
    });
}

/// The result of a mutation test.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CaseResult {
    /// An oracle detected the mutant.
    Killed(Detection),
    /// No seed within the budget exposed the mutant.
    Survived,
    /// The failing run also fails without the mutant.
    BaselineFailed(Detection),
}

impl fmt::Display for CaseResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CaseResult::Killed(detection) => write!(f, "{:>6}  {}", detection.seed, detection.rule),
            CaseResult::Survived => f.write_str("     -  SURVIVED"),
            CaseResult::BaselineFailed(detection) => {
                write!(
                    f,
                    "{:>6}  FAILS WITHOUT MUTANT: {}: {}",
                    detection.seed, detection.rule, detection.detail
                )
            }
        }
    }
}

impl Case {
    /// Searches for a seed that kills the mutant: `first_seed`, then `1..=seeds`.
    pub fn search(&self) -> CaseResult {
        let mut seeds =
            std::iter::once(self.first_seed).chain((1..=self.seeds).filter(|seed| *seed != self.first_seed));
        let failure = seeds.find_map(|seed| Some((seed, self.run_seed(seed, true).err()?)));
        let Some((seed, violation)) = failure else { return CaseResult::Survived };
        let detection =
            |violation: Violation| Detection { seed, rule: violation.rule, detail: violation.detail };
        match self.run_seed(seed, false) {
            Ok(()) => CaseResult::Killed(detection(violation)),
            Err(violation) => CaseResult::BaselineFailed(detection(violation)),
        }
    }

    /// Runs one seed, with or without the mutant.
    ///
    /// # Errors
    /// Returns the first violation.
    pub fn run_seed(&self, seed: u64, is_mutated: bool) -> Verdict {
        let defect = match self.bug {
            Bug::Driver(defect) if is_mutated => Some(defect),
            Bug::Driver(_) | Bug::Product(_) => None,
        };
        let _guard = match self.bug {
            Bug::Product(mutant) if is_mutated => Some(MutantGuard::new(mutant)),
            Bug::Product(_) | Bug::Driver(_) => None,
        };
        let checks_model = self.rule.is_none();
        let verdict = match self.trial {
            Trial::Random => run(Plan { defect, checks_model, ..Plan::from_seed(seed) }),
            Trial::Plan(plan) => run(Plan { defect, checks_model, ..plan(seed) }),
            Trial::Scenario(scenario) => {
                catch_panic(|| scenario(Plan { defect, checks_model, ..Plan::fault_free(seed) }))
            }
            Trial::Commands(count) if !checks_model => {
                catch_panic(|| reference::search::search_without_model(seed, count))
            }
            Trial::Commands(count) => catch_panic(|| match reference::search::search(seed, count) {
                Ok(_) => Ok(()),
                Err(difference) => {
                    violated("the table conforms to docs/reference/semantics.md", difference.to_string())
                }
            }),
        };
        // With the mutant, only the expected rule counts. Without it, any violation does.
        verdict.or_else(|violation| match self.rule {
            Some(rule) if is_mutated && violation.rule != rule => Ok(()),
            _ => Err(violation),
        })
    }
}

fn run(plan: Plan) -> Verdict {
    run_plan(&plan, Trace::silent()).map(|_| ()).map_err(|failure| failure.violation)
}

/// Converts a panic, such as a failed assertion in production code, to a violation.
fn catch_panic(f: impl FnOnce() -> Verdict) -> Verdict {
    let outcome = catch_unwind(AssertUnwindSafe(f));
    outcome.unwrap_or_else(|panic| violated(NO_PANIC, panic_message(panic.as_ref())))
}

/// Enables a mutant on this thread until dropped.
struct MutantGuard;

impl MutantGuard {
    #[cfg(feature = "mutants")]
    fn new(mutant: Mutant) -> MutantGuard {
        lockstep_wire::mutant::set_active(Some(mutant));
        MutantGuard
    }

    #[cfg(not(feature = "mutants"))]
    fn new(mutant: Mutant) -> MutantGuard {
        panic!("{} is not built in; build with the feature `mutants`", mutant.name());
    }
}

impl Drop for MutantGuard {
    fn drop(&mut self) {
        #[cfg(feature = "mutants")]
        lockstep_wire::mutant::set_active(None);
    }
}
