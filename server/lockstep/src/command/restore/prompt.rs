//! Shows the plan of a restore, and asks for the choices that the arguments leave open.

use std::io::Write;

use lockstep_cli::{print, print_stderr};

use super::Restore;
use super::epoch::epoch_option;
use super::grace::{Grace, describe_periods, parse_grace, warn_if_too_short};
use super::plan::Plan;
use super::report::{describe_plan, plan_json};
use crate::command::failure::Failure;

/// Shows the plan, and returns the grace period once the operator has made every choice.
pub(super) fn confirm(restore: &Restore<'_>, plan: &Plan) -> Result<Grace, Failure> {
    let args = restore.args;
    print_stderr(&describe_plan(restore, plan));
    let mut grace = args.grace;
    if grace.is_none() && !args.only_plans() {
        let answer = ask_grace()?;
        plan.check_grace(args, answer)?;
        grace = Some(answer);
    }
    if let Some(Grace::Millis(ms)) = grace.filter(|_| !args.drill) {
        warn_if_too_short(ms, &plan.survey.leases, &plan.survey.delays);
    }
    let Some(grace) = grace.filter(|_| !args.only_plans()) else {
        if args.json {
            print(&plan_json(restore, plan).to_string());
        }
        return Err(Failure::usage(format!(
            "nothing was changed: restore needs an epoch and a grace period. To carry out this plan, run \
             the command on a terminal, or with {} and your choice of --grace",
            epoch_option(plan.epoch.0)
        )));
    };
    let question = format!(
        "{} with epoch {}, and grant no locks for {}? Type yes:",
        if args.drill { "Create a drill" } else { "End every session and lease, restore" },
        plan.epoch,
        describe_periods(&plan.survey.choices.get(grace))
    );
    if args.has_choices() || ask(&question)? == "yes" { Ok(grace) } else { Err(cancelled()) }
}

/// Repeats the question until the answer is valid, or the input ends.
fn ask_grace() -> Result<Grace, Failure> {
    loop {
        match parse_grace(&ask("Grace period (safe, observed, or a duration such as 10m):")?) {
            Ok(grace) => return Ok(grace),
            Err(reason) => print_stderr(&reason),
        }
    }
}

fn ask(question: &str) -> Result<String, Failure> {
    let mut answer = String::new();
    match write!(std::io::stderr(), "{question} ").and_then(|()| std::io::stdin().read_line(&mut answer)) {
        Ok(1..) => Ok(answer.trim().to_owned()),
        Ok(0) | Err(_) => Err(cancelled()),
    }
}

fn cancelled() -> Failure {
    Failure::usage("nothing was changed: the restore was not confirmed")
}
