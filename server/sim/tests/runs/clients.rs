//! Client behavior over full simulation runs.

use lockstep_sim::search::run_plan;
use lockstep_sim::world::World;
use lockstep_sim::world::plan::{FaultPlan, Plan};
use lockstep_sim::world::schedule::MS;
use lockstep_sim::world::trace::Trace;

#[test]
fn adversaries_reach_every_reply_without_violations() {
    let mut lines = Vec::new();
    for seed in 1..=4 {
        let mut plan = Plan::fault_free(seed);
        plan.adversaries = 2;
        plan.fault_duration = 40_000 * MS;
        plan.faults =
            FaultPlan { gap_mean: Some(4_000 * MS), kills: true, resets: true, ..FaultPlan::default() };
        let (world, verdict) = World::run(plan, Trace::kept());
        assert_eq!(verdict, Ok(()), "seed {seed}");
        lines.extend(world.lines().iter().filter(|line| line.contains("adversary ")).cloned());
    }
    for reply in [
        "Granted",
        "Queued",
        "TimedOut",
        "Cancelled",
        "Lost",
        "Done",
        "StaleToken",
        "Opened",
        "Attached",
        "KeptAlive",
        "Closed",
        "Checked",
        "Lock(",
        "Session(",
        "status: StaleRequest",
        "status: Invalid",
        "status: NotAttached",
        "status: Denied",
    ] {
        assert!(lines.iter().any(|line| line.contains(reply)), "no adversary received {reply}");
    }
}

#[test]
fn dropped_and_cancelled_claims_do_not_leak() {
    for seed in 1..=4 {
        let mut plan = Plan::fault_free(seed);
        plan.workload.tasks = 4;
        plan.workload.drop_percent = 60;
        plan.workload.cancel_percent = 60;
        plan.workload.edge_case_percent = 30;
        plan.workload.has_edge_case_names = true;
        plan.faults = FaultPlan {
            gap_mean: Some(1_000 * MS),
            kills: true,
            resets: true,
            client_crashes: true,
            ..FaultPlan::default()
        };
        let summary = run_plan(&plan, Trace::silent()).unwrap_or_else(|failure| panic!("{failure}"));
        assert!(summary.writes > 100, "seed {seed}: {summary:?}");
    }
}
