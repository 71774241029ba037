//! End-to-end tests against real servers. Requires the programs that `.ci/setup versus` installs.
//!
//! `LOCKSTEP_BINARY` selects a server that has `lockstep-loadgen` beside it. Otherwise both are built.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use lockstep_local::process::{Process, Signal};
use lockstep_local::wait_until;
use serde_json::Value;

/// Long enough to build `lockstep` first.
const RUN_TIMEOUT: Duration = Duration::from_secs(1_800);
/// Only one test may run these systems, because concurrent builds of their programs would collide.
const PYTHON_NODE_JAVA: &str = "etcd-python,python,etcd-node,etcd-node-lease,node,etcd-java,java";

fn versus(data: &Path, options: &[&str]) -> Process {
    let mut command = Command::new(env!("CARGO_BIN_EXE_versus"));
    command.args(options).arg("--data").arg(data);
    if let Some(binary) = std::env::var_os("LOCKSTEP_BINARY") {
        command.arg("--lockstep").arg(binary);
    }
    Process::spawn(command)
}

fn directory() -> tempfile::TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory on a real disk")
}

fn is_empty(directory: &Path) -> bool {
    std::fs::read_dir(directory).expect("directory exists").next().is_none()
}

/// Counts processes whose command line mentions `directory`.
fn processes_at(directory: &Path) -> usize {
    let directory = directory.display().to_string();
    let all = procfs::process::all_processes().expect("/proc is mounted").flatten();
    all.filter_map(|process| process.cmdline().ok())
        .filter(|arguments| arguments.iter().any(|argument| argument.contains(&directory)))
        .count()
}

/// Runs `versus` to its end, checks that it left nothing behind, and returns its report.
fn report(options: &str) -> Value {
    let data = directory();
    let mut process = versus(data.path(), &options.split(' ').chain(["--json"]).collect::<Vec<_>>());
    let status = process.wait(RUN_TIMEOUT).expect("versus exits");
    assert!(status.success(), "{}", process.stderr());
    assert!(is_empty(data.path()));
    assert_eq!(processes_at(data.path()), 0);
    serde_json::from_str(&process.stdout()).expect("valid JSON")
}

/// Returns the cells of a table, row by row.
fn cells(table: &Value) -> Vec<&Value> {
    table.as_array().expect("rows").iter().flat_map(|row| row["cells"].as_array().expect("cells")).collect()
}

#[test]
fn measures_throughput_and_cpu_of_rust_and_go_clients() {
    let report = report(&format!(
        "--seconds 1 --rounds 1 --failovers 0 --only shared,handoffs,keep-alives --without {PYTHON_NODE_JAVA}"
    ));
    let without_redis = [true, false, true, true, true, true, true];
    let without_go = [true, true, true, true, true, false, false];
    let expected = [[true; 7], without_redis, without_go].concat();
    for field in ["median", "busiest_cpu_us"] {
        let is_measured = |cell: &Value| cell[field].as_f64().is_some_and(|value| value > 0.0);
        let measured: Vec<bool> = cells(&report["workloads"]).into_iter().map(is_measured).collect();
        assert_eq!(measured, expected, "{field} in {report:#}");
    }
}

#[test]
fn measures_python_node_and_java_libraries_against_their_peers() {
    let report = report(
        "--nodes 3 --seconds 2 --rounds 1 --failovers 0 --only shared,handoffs \
         --without etcd,redis,lockstep,direct,grpc,etcd-go,go",
    );
    let rows = &report["workloads"];
    let peers = |row: &Value| -> Vec<Value> {
        row["ratios"].as_array().expect("ratios").iter().map(|ratio| ratio["to"].clone()).collect()
    };
    assert_eq!(peers(&rows[0]), ["etcd-python", "etcd-node", "etcd-node-lease", "etcd-java"], "{report:#}");
    assert_eq!(peers(&rows[1]), ["etcd-python", "etcd-java"], "{report:#}");
    let (skipped, measured): (Vec<_>, Vec<_>) =
        cells(rows).into_iter().partition(|cell| cell["skipped"].is_string());
    let skipped: Vec<&Value> = skipped.iter().map(|cell| &cell["system"]).collect();
    assert_eq!(skipped, ["etcd-node", "etcd-node-lease"], "{report:#}");
    for cell in measured {
        assert!(cell["client_cpus"].as_f64() > Some(0.0) && cell["rounds"][0]["errors"] == 0, "{report:#}");
    }
}

#[test]
fn measures_go_libraries_on_one_client_with_mutual_tls() {
    let report = report(&format!(
        "--nodes 3 --seconds 1 --rounds 1 --failovers 0 --only shared,shared-tls \
         --without etcd,lockstep,direct,grpc,{PYTHON_NODE_JAVA}"
    ));
    let rows = &report["workloads"];
    assert!(rows[0]["connections"] == 10 && rows[0]["mutual_tls"] == false, "{report:#}");
    assert!(rows[1]["connections"] == 1 && rows[1]["mutual_tls"] == true, "{report:#}");
    let is_measured = |cell: &&Value| cell["pair_cpu_us"].as_f64() > Some(0.0);
    let measured: Vec<&Value> = cells(rows).into_iter().filter(is_measured).collect();
    let systems: Vec<&Value> = measured.iter().map(|cell| &cell["system"]).collect();
    assert_eq!(systems, ["redis", "etcd-go", "go", "etcd-go", "go"], "{report:#}");
    assert!(measured.iter().all(|cell| cell["rounds"][0]["errors"] == 0), "{report:#}");
}

#[test]
fn measures_failover_of_replicated_systems() {
    let report = report("--rounds 0 --failovers 1");
    let cells = cells(&report["failovers"]);
    let systems: Vec<_> = cells.iter().map(|cell| cell["system"].as_str().expect("a name")).collect();
    assert_eq!(systems, ["etcd", "lockstep", "direct", "grpc"].repeat(2), "{report:#}");
    // A fault that missed the leader would cause no wait for an election timeout.
    for silence in &cells[4..] {
        assert!(silence["gaps_ms"][0].as_f64().expect("a gap") > 50.0, "{report:#}");
    }
}

#[test]
fn etcd_uses_the_given_election_timeout() {
    let report = report("--rounds 0 --failovers 1 --without lockstep,direct,grpc --etcd-election-ms 3000");
    for cell in cells(&report["failovers"]) {
        // With the default, a follower campaigns within 2 s.
        assert!(cell["gaps_ms"][0].as_f64().expect("a gap") > 2_400.0, "{report:#}");
    }
}

/// Also requires root, and etcd 3.5 or later.
#[test]
fn small_storm_costs_neither_system_a_lock() {
    let report = report("storm --clients 40 --cpu-percent 50 --seconds 13");
    for system in ["etcd", "lockstep"] {
        let outcome = &report["rows"][0][system];
        let returns: Vec<u64> =
            serde_json::from_value(outcome["returns_ms"].clone()).expect("a list of times");
        assert!(returns.len() == 40 && outcome["locks_lost"] == 0, "{report:#}");
        // Every client dials again, and the last one is cut off for a second.
        assert!(outcome["dials"].as_u64() >= Some(40) && returns.iter().any(|ms| *ms >= 1_000), "{report:#}");
    }
}

#[test]
fn small_fleet_is_measured_in_every_setup() {
    let report = report("fleet --clients 200 --seconds 5 --rounds 1");
    let rounds = report["rounds"].as_array().expect("a list");
    let setups: Vec<_> = rounds.iter().map(|round| &round["setup"]).collect();
    assert_eq!(setups, ["lockstep", "etcd_spread", "etcd_leader"]);
    let proxy = &rounds[0]["proxy"];
    assert!(proxy["client_kib"].as_f64() > Some(0.0) && rounds[1]["proxy"].is_null(), "{report:#}");
    for cost in rounds.iter().flat_map(|round| [&round["servers"], &round["clients"]]).chain([proxy]) {
        assert!(cost["holding_us"].as_f64() > Some(0.0), "{report:#}");
        assert!(cost["replacing_us"].as_f64() > Some(0.0), "{report:#}");
    }
}

#[test]
fn interrupt_stops_servers_and_removes_files() {
    let data = directory();
    let others = format!("etcd,redis,direct,grpc,etcd-go,go,{PYTHON_NODE_JAVA}");
    let mut process = versus(data.path(), &["--without", &others, "--only", "one", "--seconds", "60"]);
    wait_until("all servers run", RUN_TIMEOUT, || (processes_at(data.path()) > 5).then_some(()));
    process.signal(Signal::INT);
    let status = process.wait(lockstep_local::WAIT_TIMEOUT).expect("versus exits");
    assert_eq!(status.code(), Some(130), "{}", process.stderr());
    assert!(is_empty(data.path()));
    assert_eq!(processes_at(data.path()), 0);
}
