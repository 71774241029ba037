//! Scripted tests for the rules in `docs/reference/semantics.md`.
//!
//! A transcript is both the script and its expected result: each command is followed by its indented
//! outcomes. To add a command, write its line and run the test with `UPDATE_EXPECT=1`.

mod fairness;
mod leases;
mod locks;
mod requests;
mod restore;
mod sessions;

use expect_test::Expect;

use super::script::{commands, run};
use crate::table::Limits;

fn check(transcript: Expect) {
    check_with(Limits::default(), transcript);
}

fn check_with(limits: Limits, transcript: Expect) {
    transcript.assert_eq(&run(limits, &commands(&transcript)));
}
