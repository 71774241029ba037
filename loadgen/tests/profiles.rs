//! Runs every profile at a small size, against `lockstep` processes. These tests take minutes and need
//! io_uring, so `.ci/nightly load` runs them instead of `cargo test`.
//!
//! With `--disk .`, the generator starts its own cluster in the test's directory.

mod harness;

use std::net::{Ipv4Addr, TcpListener};
use std::process::Command;
use std::time::Duration;

use lockstep_local::cluster::{Cluster, free_port};
use lockstep_local::latency::{checks_latency, latency_limit};
use lockstep_local::process::{Process, SINGLE_CELL, Signal};
use lockstep_local::{WAIT_TIMEOUT, skip};
use lockstep_wire::CellId;
use serde_json::json;

use self::harness::{Loadgen, Outcome, directory, target};

const SMALL_CAPACITY_RUN: &str =
    "capacity --sessions 20 --locks 50 --writers 64 --writes 100 --time-scale 0.01 --ttl-ms 3000";

/// Runs the generator against a new cluster of three nodes.
fn run_on_cluster(arguments: &str) -> Outcome {
    let cluster = Cluster::start(3);
    Loadgen::run(format!("{arguments} {}", target(&cluster.endpoints())))
}

/// Kills a cluster once the generator is measuring.
fn run_and_lose_cluster(arguments: &str) -> Outcome {
    let cluster = Cluster::start(3);
    let loadgen = Loadgen::start(format!("{arguments} {}", target(&cluster.endpoints())));
    drop(cluster);
    loadgen.finish()
}

/// Returns the rate to require. A busy machine only has to make progress.
fn rate_floor(per_second: f64) -> f64 {
    if checks_latency() { per_second } else { f64::MIN_POSITIVE }
}

/// Asserts that a run checked for elections and reconnect storms. A busy machine can cause both.
fn assert_stable(run: &Outcome) {
    let checks = run.report["checks"].as_array().expect("a list of checks");
    for name in ["no election", "no reconnect storm"] {
        let check = checks.iter().find(|check| check["name"] == name).expect(name);
        assert!(check["passed"] == true || !checks_latency(), "{check}");
    }
}

#[test]
fn run_without_endpoints_loads_every_local_cell() {
    let run = Loadgen::run("pairs --seconds 2 --disk .").expect_code(0);
    assert_eq!(run.report["clients"], 64);
    assert!((0..8).all(|cell| run.number(&format!("/cells/{cell}")) > 0.0));
    assert_eq!(run.directory.path().read_dir().expect("a directory").count(), 0);
}

#[test]
fn cluster_start_failure_is_a_one_line_error() {
    for (arguments, code, part) in [
        ("pairs --disk missing", 1, "--disk"),
        ("pairs --heartbeat-ms 900 --disk .", 1, "heartbeat_ms"),
        ("pairs --cells 60000 --disk .", 2, "cells"),
        ("pairs --cpu-percent 5 --cgroup . --disk .", 1, "not a cgroup"),
        ("pairs --groups 9 --disk .", 2, "--cells"),
    ] {
        let run = Loadgen::run(arguments).expect_code(code);
        let last = run.stderr.lines().last().unwrap_or_default();
        assert!(last.starts_with("lockstep-loadgen: ") && last.contains(part));
    }
}

#[test]
fn failover_reports_downtime_and_no_violation() {
    let run = Loadgen::run("failover --rounds 1 --groups 2 --group-size 3 --cells 4 --disk .").expect_code(0);
    // After a freeze, followers need time to detect the failure.
    for (at, (fault, ms_min)) in
        [("kill", 1), ("freeze", 20), ("stop", 0), ("transfer", 0)].iter().enumerate()
    {
        let cost = &run.report["results"]["faults"][at];
        assert!(cost["fault"] == *fault && cost["gaps_ms"][0].as_u64() >= Some(*ms_min));
        // Only the connections to a failed node move.
        let handshakes = cost["handshakes"][0].as_f64().unwrap();
        assert!(*fault != "transfer" || handshakes == 0.0 || !checks_latency(), "{handshakes}");
        assert!(cost["library_gaps_ms"][0].as_u64() >= Some(*ms_min));
    }
    assert_eq!(run.report["cells"].as_array().map(Vec::len), Some(4));
    assert!(run.number("/reconnects") >= 4.0);
}

#[test]
fn scale_compares_clusters_and_reports_the_caps() {
    // The backlog is judged by the last quarter of the run, which must outlast a brief stall of the host.
    let small =
        "--group-size 3 --steady-groups 1,2 --capped-groups 1,2 --seconds 4 --rate 1000 --clients 512";
    let arguments = format!("scale {small} --cpu-percent 10 --election-ms-min 1000 --svg scale.svg --disk .");
    let mut run = Loadgen::run(&arguments);
    if run.has_line(&["cannot cap"]) {
        skip("no permission to create cgroups, so only the steady part of `scale` runs");
        run = Loadgen::run(format!("{arguments} --only steady"));
    } else {
        // On a busy machine, a node may get less than its quota.
        let used = |node| run.number(&format!("/results/capped/1/caps/{node}/quota_used"));
        assert!((0..6).all(|node| (rate_floor(0.5)..1.5).contains(&used(node))));
        assert!(run.number("/results/capped/1/writes_per_second") > 0.0);
    }
    assert!(run.report["flaws"] == json!([]) || !checks_latency());
    assert_eq!(run.report["sessions_lost"], 0);
    for cost in ["cpu", "wal_kib_per_second", "peer_kib_per_second"] {
        assert!(run.number(&format!("/results/steady/1/{cost}")) > 0.0, "{cost}");
    }
    assert!(run.number("/results/steady/1/nodes") == 6.0 && run.read("scale.svg").contains("peer bytes"));
}

#[test]
fn scorecard_has_one_run_per_benchmark() {
    let run = run_on_cluster("scorecard --seconds 1 --clients 200 --rate 400 --ttl-ms 3000");
    assert_eq!(run.report["runs"].as_array().map(Vec::len), Some(8));
    assert_eq!(run.report["safety"]["violations_total"], 0);
    // A busy machine may miss a target rate. The exit code must reflect that.
    let is_clean = run.report["checks"] == json!([]) && run.report["flaws"] == json!([]);
    assert_eq!(run.code == Some(0), is_clean && run.report["sessions_lost"] == 0);
}

#[test]
fn executor_that_is_descheduled_at_its_start_still_runs() {
    if Command::new("strace").arg("-V").output().is_err() {
        return skip("strace is not installed");
    }
    let cluster = Cluster::start(1);
    let mut command = Command::new("strace");
    // Delays the first calls of each thread by 200 ms. With `-D`, the generator is the child process.
    command.args(["-D", "-f", "-o", "/dev/null", "-e", "inject=io_uring_enter:delay_exit=200000:when=1..4"]);
    command.args([env!("CARGO_BIN_EXE_lockstep-loadgen"), "pairs", "--seconds", "1", "--clients", "1"]);
    command.args(target(&cluster.endpoints()).split(' '));
    assert!(Process::spawn(command).wait(WAIT_TIMEOUT).expect("the run ends").success());
}

#[test]
fn pairs_continue_after_leader_stops() {
    let mut cluster = Cluster::start(3);
    let target = target(&cluster.endpoints());
    let loadgen =
        Loadgen::start(format!("pairs --seconds 4 --clients 16 --names 2 --contended 0.3 {target}"));
    let leader = cluster.leader(CellId(0));
    cluster.process(leader).signal(Signal::TERM);
    assert!(cluster.wait(leader, WAIT_TIMEOUT).0.success(), "graceful shutdown");
    let run = loadgen.finish().expect_code(0);
    assert_eq!(["/safety/violations_total", "/sessions_lost"].map(|it| run.number(it)), [0.0; 2]);
    assert!(run.has_line(&[" 0 s left"]) && !run.has_line(&[": 0 pairs", " 0 s left"]));
    assert_ne!(cluster.leader(CellId(0)), leader);
}

#[test]
fn losing_the_cluster_fails_the_run_regardless_of_slo() {
    let run = run_and_lose_cluster("pairs --seconds 6 --slo lost=0").expect_code(1);
    assert!(run.report["flaws"].to_string().contains("1 of 1 cells were unresponsive"));
}

#[test]
fn unresponsive_cluster_times_out_with_a_reason() {
    // The listener never accepts, so connections succeed but get no reply.
    let silent = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a port");
    let endpoint = silent.local_addr().expect("an address");
    let run = Loadgen::run(format!("pairs --seconds 1 --clients 4 --endpoints {endpoint}")).expect_code(1);
    assert!(run.has_line(&[&format!("connecting to the cluster at {endpoint}"), "no reply"]));
}

#[test]
fn soak_holds_locks_and_reports_resource_usage() {
    let cluster = Cluster::start(3);
    let gauges = format!("--pids {} --data .", std::process::id());
    let small = "--clients 8 --live 100 --writes 3000 --names 16 --every 1 --seconds 60";
    let data = directory();
    std::fs::write(data.path().join("file"), [1; 10_000]).expect("a file");
    let arguments = format!("soak {small} {gauges} {}", target(&cluster.endpoints()));
    let run = Loadgen::spawn(arguments, data).finish().expect_code(0);
    assert!(run.report["results"]["is_complete"] == true && run.number("/results/failures") == 0.0);
    // Releasing the long-lived locks adds 100 writes.
    assert!(run.number("/results/writes") >= 3_100.0 && run.number("/results/names_reused") > 0.0);
    for gauge in ["memory", "disk"] {
        let [first, max, last] =
            ["first", "max", "last"].map(|key| run.number(&format!("/results/{gauge}/0/{key}")));
        assert!(0.0 < first && first <= max && last <= max);
    }
    assert!(run.has_line(&["writes/s", "memory", "disk"]));
}

#[test]
fn time_limited_soak_releases_its_locks_after_the_full_duration() {
    let run = run_on_cluster("soak --clients 4 --live 40 --seconds 2").expect_code(0);
    assert!(run.report["results"]["is_complete"] == true && run.number("/seconds") >= 3.0);
    assert!(run_on_cluster("soak --clients 4 --live 4001").expect_code(1).has_line(&["increase --clients"]));
}

#[test]
fn soak_stops_at_first_failure() {
    let run =
        run_and_lose_cluster("soak --clients 8 --live 8 --seconds 60 --every 1 --ttl-ms 1000").expect_code(1);
    assert!(run.number("/results/failures") > 0.0 && run.number("/seconds") < 60.0);
}

#[test]
fn heartbeats_reach_target_rate() {
    let run =
        run_on_cluster("heartbeats --clients 600 --sessions-per-connection 100 --seconds 4 --ttl-ms 3000")
            .expect_code(0);
    assert!(run.report["clients"] == 600 && run.report["sessions_lost"] == 0);
    assert!(
        run.number("/operations/heartbeat/per_second") > 10.0 * run.number("/keep_alive_frames_per_second")
    );
}

#[test]
fn profiles_run_through_the_proxy() {
    let run = |arguments: &str| {
        let run = Loadgen::run(format!("{arguments} --proxy --cells 2 --disk .")).expect_code(0);
        assert_eq!(run.report["protocol"], "grpc");
        run
    };
    let pairs = run("pairs --seconds 1 --clients 16 --contended 0.5 --names 2 --tls");
    assert!((1.0..=pairs.number("/safety/grants")).contains(&pairs.number("/operations/release/count")));
    let idle = run("heartbeats --clients 400 --seconds 3 --ttl-ms 3000");
    let frames = idle.number("/results/proxy/upstream_frames_per_second");
    assert!(frames > 0.0 && idle.number("/operations/heartbeat/per_second") > 5.0 * frames);
    let storm = run("storm --clients 100 --seconds 6 --ttl-ms 2000 --window-ms 300 --restart");
    assert_eq!(["/operations/return/count", "/safety/grants"].map(|it| storm.number(it)), [100.0, 200.0]);
}

#[test]
fn after_a_storm_every_client_has_its_lock_again() {
    let storm = |option: &str, grants: f64| {
        let size = "--clients 200 --sessions-per-connection 20 --seconds 8 --ttl-ms 2000 --window-ms 300";
        let run = run_on_cluster(&format!("storm {size} {option}")).expect_code(0);
        assert_eq!(["/operations/return/count", "/safety/grants"].map(|it| run.number(it)), [200.0, grants]);
        Duration::from_secs_f64(run.number("/all_recovered_ms") / 1e3)
    };
    // New processes wait until the old sessions have expired.
    let expiry = Duration::from_millis(1_500);
    assert!(storm("", 200.0) <= latency_limit(expiry));
    assert!(storm("--restart", 400.0) > expiry);
}

#[test]
fn clients_of_a_killed_leader_return_and_the_nodes_confirm_their_handshakes() {
    let cluster = "--tls --cells 2 --group-size 3 --election-ms-min 1000 --disk .";
    let run =
        Loadgen::run(format!("storm --fault kill --clients 20 --ttl-ms 4000 --svg storm.svg {cluster}"));
    assert_eq!(["/results/affected/clients", "/results/returned"].map(|it| run.number(it)), [20.0; 2]);
    assert!(
        (1.0..=run.number("/handshakes/started")).contains(&run.number("/handshakes/completed_by_servers"))
    );
    assert_eq!(run.number("/handshakes/per_connection"), run.number("/handshakes/started") / 20.0);
    assert!(run.number("/results/locks_lost") == 0.0 || !checks_latency());
    assert!(run.read("storm.svg").contains("clients back"));
}

#[test]
fn every_client_is_served_after_a_rolling_restart() {
    let cluster = "--cells 1 --group-size 3 --disk .";
    let run = Loadgen::run(format!("storm --fault rolling-restart --clients 20 --ttl-ms 4000 {cluster}"));
    assert_eq!(run.number("/results/returned"), 20.0);
    assert!(run.number("/handshakes/started") >= 20.0, "every connection was replaced");
    assert!(run.number("/results/locks_lost") == 0.0 || !checks_latency());
}

#[test]
fn peak_reaches_a_sustainable_rate() {
    let run = run_on_cluster("peak --clients 64 --seconds 3 --rate 400 --saturation 0");
    assert!((rate_floor(300.0)..500.0).contains(&run.number("/phases/0/writes_per_second")));
    assert!(run.report["cells"].as_array().map(Vec::len) == Some(1) && run.report["sessions_lost"] == 0);
    assert!(run.number("/safety/grants") >= run.number("/phases/0/acquire/count"));

    let above = run_on_cluster("peak --clients 64 --seconds 1 --rate 400 --saturation 300");
    assert_eq!(above.number("/runs/0/phases/0/target_per_second"), 210.0);
}

#[test]
fn overload_loses_no_session() {
    let run = run_on_cluster("overload --clients 200 --seconds 8 --saturation 600");
    assert_eq!(run.report["sessions_lost"], 0);
    assert_stable(&run);
    let by_phase = |key: &str| [0, 1, 2, 3].map(|phase| run.number(&format!("/phases/{phase}/{key}")));
    assert_eq!(by_phase("target_per_second"), [300.0, 900.0, 1_800.0, 300.0]);
    let done = by_phase("writes_per_second");
    assert!(done[1] > rate_floor(done[0]) && done[0] > rate_floor(100.0));
}

#[test]
fn day_mixes_operations() {
    let run = run_on_cluster("day --clients 200 --seconds 3 --ttl-ms 1500 --rate 100 --reads 100");
    for rate in
        ["/phases/0/writes_per_second", "/operations/read/per_second", "/operations/heartbeat/per_second"]
    {
        assert!(run.number(rate) > rate_floor(50.0), "{rate}");
    }
}

#[test]
fn deploy_takes_every_lock_over_and_agrees_with_the_nodes_metrics() {
    let run = Loadgen::run(
        "deploy --tls --cells 2 --sessions 200 --locks 300 --writers 32 --rate 100 --surge 450 --seconds 6 \
         --ttl-ms 6000 --svg deploy.svg --disk .",
    );
    let counts = ["open", "takeover", "close"].map(|write| run.number(&format!("/operations/{write}/count")));
    assert_eq!(counts, [200.0, 300.0, 200.0]);
    assert!(run.report["sessions_lost"] == 0 && run.number("/node_totals/sessions_expired") == 0.0);
    assert_eq!(run.number("/safety/violations_total"), 0.0);
    assert_stable(&run);
    assert!(run.number("/node_totals/heartbeat_gap_ms_max") > 0.0);
    // The rollout has 700 writes, and the writers leave it 350 per second.
    assert_eq!(run.number("/phases/1/seconds"), 2.0);
    assert!((rate_floor(300.0)..520.0).contains(&run.number("/phases/1/writes_per_second")));
    let grants = 2.0 * 300.0 + run.number("/operations/acquire/count");
    assert_eq!(run.number("/safety/grants"), grants);
    assert_eq!(run.number("/node_totals/grants"), grants);
    assert!(run.read("deploy.svg").contains("300 locks taken over, 0 lost"));
}

#[test]
fn http_clients_have_their_own_connections() {
    let run = |arguments: &str| {
        let run = Loadgen::run(format!("{arguments} --proxy --tls --cells 2 --disk .")).expect_code(0);
        assert_eq!(run.report["protocol"], "http");
        run
    };
    let deploy = run("deploy --clients 100 --locks 150 --rate 100 --surge 200 --seconds 10 --ttl-ms 3000");
    assert_eq!(deploy.number("/operations/takeover/count"), 150.0);
    // Each new process has one. The writers connected before the measurement.
    assert_eq!(deploy.number("/handshakes/dials"), 100.0);
    let storm = run("storm --http --clients 100 --seconds 6 --ttl-ms 3000 --window-ms 300");
    assert_eq!(["/operations/return/count", "/handshakes/dials"].map(|it| storm.number(it)), [100.0; 2]);
    let pairs = run("pairs --http --seconds 1 --clients 16 --contended 0.5 --names 2");
    assert!(pairs.number("/operations/release/count") > 0.0);
}

#[test]
fn capacity_sizes_the_proxies() {
    let run = Loadgen::run(
        "capacity --proxy --tls --sessions 200 --locks 200 --deploy 20s --writers 64 --writes 100 \
         --time-scale 0.01 --ttl-ms 6000 --seconds 10 --cells 2 --p99 10s --max-writes 2000 --disk .",
    );
    assert_eq!(run.report["flaws"], json!([]));
    assert_eq!(run.number("/results/target_per_second"), 130.0);
    let cost = |name: &str| run.number(&format!("/results/proxies/costs/{name}"));
    assert!(cost("keep_alive_us") > 0.0 && cost("write_us") > 0.0 && cost("client_kib") > 30.0);
    assert!(cost("new_client_us") > 2.0 * cost("write_us"));
    assert!(run.number("/results/proxies/proxies") >= 2.0);
}

#[test]
fn capacity_is_not_confirmed_without_a_snapshot() {
    let run = Loadgen::run(format!(
        "{SMALL_CAPACITY_RUN} --seconds 10 --cells 2 --p99 10s --max-writes 2000 --disk . --html page.html"
    ));
    let results = &run.report["results"];
    assert!(run.report["flaws"] == json!([]) && results["nodes_share_a_host"] == true);
    assert!(run.code != Some(0) && results["is_confirmed"] == false);
    assert!(run.number("/results/connections/per_cluster") > 0.0);
    let node = &results["scenarios"][0]["passes"][0]["usage"]["nodes"][4];
    assert!(
        ["memory_mib", "cell_state_mib", "wal_mib_per_second"]
            .iter()
            .all(|key| node[key].as_f64() > Some(0.0))
    );
    let page = run.read("page.html");
    let ending = Vec::from_iter(page.rsplit("\n\n").take(2));
    assert!(ending[0].starts_with("result: ") && ending[1].starts_with("Hardware: "), "{ending:?}");
    // On a busy machine, a growing backlog can end the search early.
    if checks_latency() || results["extrapolated"].is_object() {
        assert_eq!(results["extrapolated"]["cells"], 8);
        assert_eq!(results["hardware"]["machines"], json!({ "value": 5, "basis": "extrapolated" }));
        assert!(ending[1].starts_with("Hardware: 5 machines, each with 3 physical cores"));
    }
    if checks_latency() || results["recommended_per_second"].is_u64() {
        let rate = run.number("/results/scenarios/0/rate").min(run.number("/results/scenarios/2/rate"));
        let confirmed = run.number("/results/confirmations/0/target_per_second");
        assert!((confirmed - 0.7 * rate).abs() <= 1.0 && run.code == Some(4));
        assert_eq!(run.number("/results/limit/rate"), rate);
        assert!(results["write_cost"].is_object() && results["contradictions"].is_array());
        assert_eq!(results["scenarios"][3]["passes"][0]["usage"]["nodes"].as_array().map(Vec::len), Some(4));
    }
}

#[test]
fn capacity_confirmation_lasts_until_a_snapshot() {
    // With the small segments of a test cluster, a snapshot is due after about 1,500 disk writes.
    let http = free_port();
    let mut cluster = Cluster::format(1, SINGLE_CELL, &format!("listen.http = '{http}'"));
    cluster.start_all();
    cluster.leader(CellId(0));
    let target = format!("{} --saturate --metrics {http}", target(&cluster.endpoints()));
    let run =
        Loadgen::run(format!("{SMALL_CAPACITY_RUN} --seconds 200 --p99 10s --max-writes 2000 {target}"));
    assert_eq!(run.report["flaws"], json!([]));
    // A busy machine can miss the objective, or reach the time limit first.
    let last = run.report["results"]["confirmations"].as_array().and_then(|all| all.last());
    if checks_latency() || last.is_some_and(|it| it["is_met"] == true && it["seconds"].as_f64() < Some(19.0))
    {
        assert_eq!(last.expect("a confirmation")["overlaps_snapshot"], true);
        assert_eq!(run.expect_code(0).report["results"]["is_confirmed"], true);
    }
}

#[test]
fn capacity_needs_consent_for_an_external_cluster_and_reports_an_unmet_slo() {
    assert!(run_on_cluster("capacity").expect_code(2).has_line(&["--saturate"]));
    let run = run_on_cluster(&format!("{SMALL_CAPACITY_RUN} --seconds 10 --saturate --p99 1us"));
    let results = &run.report["results"];
    assert!(run.code != Some(0) && results["recommended_per_second"].is_null());
    assert_eq!(results["scenarios"][0]["members"].as_object().map(|members| members.len()), Some(3));
}

#[test]
fn noisy_neighbor_is_refused_and_its_victim_is_not() {
    let run =
        Loadgen::run("noisy-neighbor --tls --cells 2 --rate 100 --quota 20 --seconds 2 --rounds 1 --disk .");
    // The quota allows a burst of one second.
    assert!(run.number("/results/rounds/0/noisy_grants_per_second") <= 31.0);
    assert!(run.number("/results/rounds/0/noisy_attempts_per_second") > rate_floor(140.0));
    assert!(run.report["phases"][1]["name"] == "beside" && run.number("/phases/1/refused") == 0.0);
    assert!(run.number("/results/p99_ratio") > 0.0 && run.number("/node_totals/refusals") > 0.0);
}

#[test]
fn lease_pairs_are_compared_with_session_pairs() {
    let run = run_on_cluster("leases --clients 8 --seconds 1 --rounds 1");
    assert!(run.number("/results/ratio") > 0.0 && run.report["flaws"] == json!([]));
    assert!(run.report["runs"][1]["last_error"] == "" && run.number("/safety/violations_total") == 0.0);
}

#[test]
fn partitions_move_only_when_workers_change() {
    let run = Loadgen::run(
        "partitions --partitions 60 --workers 3 --ttl-ms 4000 --tls --cells 1 --group-size 3 --disk . \
         --svg chart.svg",
    );
    assert_eq!(run.report["flaws"], json!([]));
    assert_eq!([run.number("/safety/violations_total"), run.number("/sessions_lost")], [0.0, 0.0]);
    let moved = [0, 1, 3, 4, 5].map(|stage| run.number(&format!("/results/stages/{stage}/moved")));
    assert_eq!(moved, [15.0, 15.0, 20.0, 0.0, 0.0]);
    // `.ci/nightly` checks the times, at the full size and on an idle machine.
    assert!(run.read("chart.svg").contains("worker killed"));
}
