//! Scripted tests for the rules in `docs/reference/semantics.md`.

mod fairness;
mod leases;
mod locks;
mod requests;
mod restore;
mod sessions;

use expect_test::Expect;

use super::script::run;
use crate::table::Limits;

fn check(script: &str, trace: Expect) {
    check_with(Limits::default(), script, trace);
}

fn check_with(limits: Limits, script: &str, trace: Expect) {
    trace.assert_eq(&run(limits, script));
}
