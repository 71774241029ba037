//! Draws conclusions from simulated runs, and checks them in the JSON report.

use lockstep_client_core::Time;
use serde_json::{Value, json};

use super::*;
use crate::measure::{Phase, ScheduledPhase};
use crate::profile::capacity::search::Search;
use crate::profile::usage::{MIB, NodeUsage, Usage};

const SLO_US: u64 = 5_000;
const LIMIT_PER_SECOND: u32 = 64_000;
const CONFIRMED_PER_SECOND: u32 = 44_800;

fn usage() -> Usage {
    let node = NodeUsage {
        cells: 8,
        shards: 2,
        memory_mib: 400.0,
        cell_state_mib: 32.0,
        wal_mib_per_second: 40.0,
        snapshot_mib_per_second: 10.0,
        snapshots: 1,
        ..NodeUsage::default()
    };
    Usage { nodes: vec![node], ..Usage::default() }
}

fn busy_host() -> Usage {
    Usage { host_cpu: 0.95, ..usage() }
}

fn pass(rate: u32, is_met: bool, usage: Usage) -> Pass {
    let mut phase = ScheduledPhase::new(Phase::paced("pass", 1, rate), Time(0), 0).summarize();
    phase.acquire.p99_us = if is_met { SLO_US } else { 2 * SLO_US };
    Pass::new(phase, usage, SLO_US, 512)
}

/// Simulates a run on five machines of which one is down, with the usage `searching` until the confirmation.
fn run(target_per_second: u32, searching: &Usage) -> Results {
    let members = [("n5:7400".to_owned(), false)].into();
    let topology = Topology { cells: 8, groups: 1, group_size_min: 5, shards_min: 1, members };
    let scenarios = [false, true].map(|is_hot| {
        let mut scenario = Scenario::new(is_hot, false, &topology);
        let mut search = Search::new(8_000, 1_000_000);
        while let Some(rate) = search.next_rate() {
            let is_met = rate <= LIMIT_PER_SECOND;
            scenario.passes.push(pass(rate, is_met, searching.clone()));
            search.on_pass(is_met);
        }
        scenario.on_search_done(search.limit(), SLO_US);
        scenario
    });
    Results {
        target_per_second,
        sessions: 200_000,
        locks: 500_000,
        cells: topology.cells,
        groups: topology.groups,
        group_size: topology.group_size_min,
        scenarios: scenarios.into(),
        confirmations: vec![pass(CONFIRMED_PER_SECOND, true, usage())],
        ..Results::default()
    }
}

/// Simulates a run that fits, after `change` to the node's usage during the confirmation.
fn run_with_node(change: impl Fn(&mut NodeUsage)) -> Results {
    let mut results = run(40_000, &usage());
    change(&mut results.confirmations[0].usage.nodes[0]);
    results
}

fn conclude(mut results: Results) -> Value {
    results.conclude(0, None);
    json!(results)
}

fn hardware(results: Results) -> Value {
    conclude(results)["hardware"].take()
}

fn fit(mut results: Results, sessions_lost: u64) -> &'static str {
    results.conclude(sessions_lost, None);
    results.fit()
}

fn measured(value: u32) -> Value {
    json!({ "value": value, "basis": "measured" })
}

fn extrapolated(value: u32) -> Value {
    json!({ "value": value, "basis": "extrapolated" })
}

#[test]
fn a_busy_generator_or_host_is_not_blamed_on_the_cluster() {
    assert_eq!(fit(run(100_000, &usage()), 0), "does not fit");
    assert_eq!(fit(run(100_000, &busy_host()), 0), "not shown to fit");
    assert_eq!(fit(run(40_000, &busy_host()), 0), "fits");

    let mut busy = Usage { generator_cpu: 0.9, ..usage() };
    assert_eq!(fit(run(100_000, &busy), 0), "not shown to fit");
    busy.nodes[0].shard_cpu = 0.9;
    assert_eq!(fit(run(100_000, &busy), 0), "does not fit", "the generator kept up with a saturated shard");
}

#[test]
fn a_confirmation_does_not_hide_that_the_host_was_the_limit() {
    let missing = |searching: &Usage, first_miss: Usage| Results {
        confirmations: vec![
            pass(CONFIRMED_PER_SECOND, false, first_miss),
            pass(CONFIRMED_PER_SECOND, false, usage()),
            pass(31_360, true, usage()),
        ],
        ..run(40_000, searching)
    };
    assert_eq!(fit(missing(&usage(), usage()), 0), "does not fit");
    assert_eq!(fit(missing(&usage(), busy_host()), 0), "not shown to fit");
    assert_eq!(fit(missing(&busy_host(), usage()), 0), "not shown to fit");
    assert_eq!(fit(run(40_000, &busy_host()), 1), "not shown to fit");
}

#[test]
fn a_small_target_keeps_the_default_cell_count() {
    assert_eq!(conclude(run(100, &usage()))["extrapolated"]["cells"], lockstep_node::format::DEFAULT_CELLS);
}

#[test]
fn cells_are_added_to_stay_within_the_count_limits() {
    let locks = Results { locks: 12_000_000, ..run(100, &usage()) };
    assert_eq!(conclude(locks)["extrapolated"]["cells"], 11);
    let sessions = Results { sessions: 5_000_000, ..run(100, &usage()) };
    assert_eq!(conclude(sessions)["extrapolated"]["cells"], 9);
}

#[test]
fn only_a_confirmed_layout_on_separate_hosts_is_measured() {
    let same = hardware(run(40_000, &usage()));
    assert_eq!(same["machines"], measured(5));
    assert_eq!(same["cores"], extrapolated(4));
    assert_eq!(same["disk_writes_gb_per_day"], measured(4_530));

    assert_eq!(hardware(run(100, &usage()))["cores"], extrapolated(3));
    assert_eq!(hardware(run(100_000, &usage()))["machines"], extrapolated(15));
    assert_eq!(hardware(run_with_node(|node| node.snapshots = 0))["machines"], extrapolated(5));
    let shared = Results { nodes_share_a_host: true, ..run(40_000, &usage()) };
    assert_eq!(hardware(shared)["machines"], extrapolated(5));
    let single = Results { group_size: 1, ..run(40_000, &usage()) };
    assert_eq!(hardware(single)["machines"], extrapolated(3));
}

#[test]
fn one_namespace_can_hold_the_state_within_its_share_and_below_the_alert() {
    let plan = hardware(run(40_000, &usage()));
    // 256 MiB / (0.8 x 0.7) is 458 MiB. Either factor alone would give at most 384.
    assert_eq!(plan["cell_memory_mib"], 512);
    // 9 x 1,280 + 928 + 2,048 MiB.
    assert_eq!(plan["memory_gib"], extrapolated(15));
    // 33 x 1,280 + 2 x 2,176 MiB.
    assert_eq!(plan["disk_gib"], extrapolated(46));
}

#[test]
fn the_quota_exceeds_the_default_only_if_an_even_spread_needs_it() {
    assert_eq!(hardware(run_with_node(|node| node.cell_state_mib = 500.0))["cell_memory_mib"], 2_048);
    assert_eq!(hardware(run_with_node(|node| node.cell_state_mib = 1_400.0))["cell_memory_mib"], 2_560);
}

#[test]
fn a_machine_has_at_least_what_a_node_used() {
    assert_eq!(hardware(run_with_node(|node| node.memory_mib = 20_480.0))["memory_gib"], extrapolated(22));
    assert_eq!(hardware(run_with_node(|node| node.cpu = 4.0))["cores"], extrapolated(6));
}

#[test]
fn a_lower_bound_on_the_rate_gives_an_upper_bound_on_the_machines() {
    assert_eq!(hardware(run(100_000, &busy_host()))["is_upper_bound"], true);
    assert_eq!(hardware(run(100_000, &usage()))["is_upper_bound"], false);
    assert_eq!(hardware(run(40_000, &busy_host()))["is_upper_bound"], false);
}

#[test]
fn a_run_without_a_recommendation_says_why() {
    let check = |results, reason: &str| {
        let results = conclude(results);
        assert!(results["hardware"].is_null());
        assert!(results["hardware_notes"].to_string().contains(reason), "{reason}");
    };
    check(run(10_000_000, &usage()), "several clusters");
    check(run(10_000_000, &busy_host()), "did not find the cluster's limit");
    check(Results { confirmations: Vec::new(), ..run(100, &usage()) }, "No rate");
    check(Results { confirmations: Vec::new(), ..run(100, &busy_host()) }, "generator on its own machine");
    let confirmations = vec![pass(CONFIRMED_PER_SECOND, true, Usage::default())];
    check(Results { confirmations, ..run(100, &usage()) }, "--metrics");
}

/// Returns the first lines of the report, and whether it passes.
fn verdict(mut results: Results) -> (String, bool) {
    let mut report = Report::default();
    results.conclude(0, None);
    results.add_to(&mut report);
    (Vec::from_iter(report.highlights.iter().map(ToString::to_string)).join("\n"), report.is_success())
}

#[test]
fn a_run_passes_only_if_the_clients_can_connect() {
    let with_direct_limit = |limit| {
        let mut results = Results { sessions: 2_000, ..run(40_000, &usage()) };
        results.connections.per_cluster = limit;
        verdict(results)
    };
    let (lines, passes) = with_direct_limit(372);
    assert!(!passes && lines.starts_with("Write rate: fits"), "{lines}");
    assert!(lines.contains("Direct clients: do not fit") && lines.contains("proxies: not tested"), "{lines}");
    assert!(with_direct_limit(2_000).1);
}

#[test]
fn machines_are_not_measured_without_a_failed_node() {
    let mut results = run(40_000, &usage());
    let healthy = Topology { cells: 8, groups: 1, group_size_min: 5, shards_min: 1, members: [].into() };
    for scenario in &mut results.scenarios {
        let mut fresh = Scenario::new(scenario.is_hot, false, &healthy);
        fresh.passes = std::mem::take(&mut scenario.passes);
        fresh.on_search_done(scenario.limit, SLO_US);
        *scenario = fresh;
    }
    let (lines, _) = verdict(results);
    assert!(
        lines.contains("Not tested: a failed node") && lines.contains("5 machines for nodes (extrapolated)"),
        "{lines}"
    );
}

#[test]
fn quota_refusals_are_not_blamed_on_the_cpu() {
    let mut refusing = usage();
    refusing.nodes[0].shard_cpu = 0.9;
    refusing.nodes[0].quota_refusals = 2_980;
    let results = run(100_000, &refusing);
    assert!(results.scenarios[0].limited_by.as_ref().unwrap().starts_with("a quota ("));
    assert_eq!(fit(results, 0), "not shown to fit");
}

/// Returns the first number in each column of a row of the table of sizes.
fn documented_sizes(row: &str) -> [u32; 3] {
    let page = include_str!("../../../../../docs/ops/capacity.md");
    let line = page.lines().find(|line| line.starts_with(&format!("| {row}"))).expect(row);
    let number = |cell: &str| cell.split_whitespace().next()?.replace(',', "").parse().ok();
    Vec::from_iter(line.split('|').skip(2).filter_map(number)).try_into().expect(row)
}

#[test]
fn documented_sizes_follow_the_planner() {
    for size in 0..3 {
        let documented = |row| documented_sizes(row)[size];
        let [sessions, locks, writes] = ["Sessions", "Locks held", "Writes/s"].map(documented);
        let mut results = Results { sessions, locks, ..run(CONFIRMED_PER_SECOND, &usage()) };
        let node = &mut results.confirmations[0].usage.nodes[0];
        node.shards = documented("`cluster.shards`");
        node.cell_state_mib = f64::from(sessions * 512 + locks * 330) / MIB / 8.0;
        let nodes = hardware(results);
        assert_eq!(nodes["cell_memory_mib"], documented("`cell_memory_mib`"));
        for (field, row) in [("cores", "Physical cores"), ("memory_gib", "Memory"), ("disk_gib", "Disk for")]
        {
            assert_eq!(nodes[field]["value"], documented(row), "{row} of size {size}");
        }

        let costs = Costs {
            keep_alive_us: 200.0,
            write_us: 250.0,
            new_client_us: 2_500.0,
            client_kib: 40.0,
            clients: 2_000,
        };
        let demand = Demand {
            clients: sessions,
            locks,
            writes_per_second: writes,
            ttl_ms: 10_000,
            deploy_seconds: 300.0,
            cores_per_proxy: documented("Cores of each proxy"),
        };
        let proxies = json!(ProxyPlan::new(costs, demand, None));
        for (field, row) in [
            ("proxies", "Number of proxies"),
            ("memory_gib", "Each proxy's memory"),
            ("budget_mib", "`--memory-mib`"),
            ("open_files", "Open file limit"),
            ("safe_deploy_seconds_min", "Shortest deploy"),
        ] {
            assert_eq!(proxies[field], documented(row), "{row} of size {size}");
        }
    }
}
