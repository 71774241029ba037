//! Maps failed calls to a small, fixed set of error labels.

use lockstep_client_core::{Failure, Outcome};

/// Returns the label and the detail message of a failure.
pub(super) fn describe(outcome: &Outcome) -> (&'static str, String) {
    match outcome {
        Outcome::TimedOut { .. } => ("TIMED_OUT", String::new()),
        Outcome::Lost { reason, .. } => ("LOST", reason.name().to_owned()),
        Outcome::StaleToken => ("STALE_TOKEN", String::new()),
        Outcome::Failed(Failure::Invalid { detail }) => ("INVALID", detail.clone()),
        Outcome::Failed(Failure::Rejected { status, detail }) => (status.name(), detail.clone()),
        Outcome::Failed(Failure::SessionEnded(loss)) => ("SESSION_ENDED", loss.to_string()),
        Outcome::Failed(Failure::NotExecuted { last_error }) => ("NOT_EXECUTED", last_error.clone()),
        Outcome::Failed(Failure::OutcomeUnknown { last_error }) => ("OUTCOME_UNKNOWN", last_error.clone()),
        Outcome::Failed(Failure::NoSpace) => ("NO_SPACE", "disks are full; free up space".to_owned()),
        Outcome::Failed(Failure::Moved(route)) => ("WRONG_CELL", format!("moved to cell {}", route.cell)),
        Outcome::Failed(Failure::Backlog) => ("BACKLOG", String::new()),
        Outcome::Failed(Failure::ClusterChanged { found, .. }) => ("CLUSTER_CHANGED", found.to_string()),
        // A success that the workload did not ask for.
        _ => ("UNEXPECTED", format!("{outcome:?}")),
    }
}
