//! The failover gap after a leader goes silent, the stability of a slow leader, and reconnect storms.

use lockstep_sim::oracle::Verdict;
use lockstep_sim::world::failover::{one_fault, silent_leader, slow_leader};
use lockstep_sim::world::plan::Plan;
use lockstep_sim::world::storm::reconnect_storm;

/// Runs a scenario with many seeds, and reports all that fail.
fn search(scenario: fn(Plan) -> Verdict, seeds: u64) {
    let failure = |seed| Some(format!("seed {seed}: {}", scenario(Plan::fault_free(seed)).err()?));
    let failures: Vec<String> = (1..=seeds).filter_map(failure).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn clients_leave_a_silent_leader_within_the_minimum_election_timeout() {
    search(silent_leader, 24);
}

#[test]
fn slow_leader_keeps_its_term_and_its_clients() {
    search(slow_leader, 12);
}

#[test]
fn one_faulty_member_or_path_costs_no_lock() {
    search(one_fault, 32);
}

#[test]
fn reconnect_storm_drains_at_the_handshake_rate() {
    search(reconnect_storm, 6);
}
