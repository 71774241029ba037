//! End-to-end tests of the binary against clusters with real sockets and WAL files.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use lockstep_loadgen::require_io_uring;
use lockstep_local::cluster::{Cluster, free_port};
use lockstep_local::latency::{checks_latency, latency_limit};
use lockstep_local::process::{Process, SINGLE_CELL, Signal};
use lockstep_local::{WAIT_TIMEOUT, skip_unless, wait_until};
use lockstep_server::node::IoMode;
use lockstep_server::node::dev::{DevCluster, Topology};
use lockstep_wire::frame::{self, Assembler, Header};
use lockstep_wire::hello::{self, Hello, HelloReply, Role};
use lockstep_wire::limit::REPLY_FRAME_BYTES_MAX;
use lockstep_wire::request::kind;
use lockstep_wire::{CellId, ClusterId, Correlation, NodeId};
use serde_json::Value;
use tempfile::TempDir;

fn loadgen(endpoints: &str, extra_args: &[&str]) -> Output {
    run("pairs", endpoints, extra_args)
}

fn run(profile: &str, endpoints: &str, extra_args: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_lockstep-loadgen"));
    command.args([profile, "--json", "--endpoints", endpoints]).args(extra_args);
    command.output().expect("the binary starts")
}

fn report(output: &Output) -> Value {
    serde_json::from_slice(&output.stdout).unwrap_or_else(|error| {
        panic!(
            "{error}: {}\n{}",
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr)
        )
    })
}

/// Returns the rate to require. A busy machine only has to make progress.
fn rate_floor(per_second: f64) -> f64 {
    if checks_latency() { per_second } else { f64::MIN_POSITIVE }
}

fn stop(cluster: DevCluster) {
    for stopper in cluster.nodes.iter().map(lockstep_server::node::Node::stop_handle) {
        stopper.stop();
    }
    for node in cluster.nodes {
        node.wait().expect("graceful shutdown");
    }
}

/// Starts three in-process replicas in a new directory.
fn start() -> (TempDir, DevCluster, String) {
    let directory = tempfile::tempdir_in(Path::new(env!("CARGO_TARGET_TMPDIR"))).expect("a directory");
    let listen = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let shape = Topology { replicas: 3, cells: 1 };
    let cluster =
        DevCluster::start(&directory.path().join("cluster"), shape, listen, IoMode::Auto).expect("a cluster");
    let endpoints = cluster.endpoints.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
    (directory, cluster, endpoints)
}

/// Returns the leader that a node reports in its handshake.
fn leader_known_at(endpoint: SocketAddr) -> NodeId {
    let mut stream = TcpStream::connect(endpoint).expect("a connection");
    stream.set_read_timeout(Some(latency_limit(Duration::from_secs(5)))).expect("a timeout");
    let (protocol_min, protocol_max) = hello::PROTOCOL;
    let cluster = ClusterId::default();
    let request = Hello {
        protocol_min,
        protocol_max,
        cluster,
        role: Role::Client,
        awaits_leader: false,
        peer_address: "",
        credentials: b"",
    };
    let head = Header { kind: kind::HELLO, cell: CellId(0), correlation: Correlation(1) };
    let mut bytes = Vec::new();
    frame::encode(&mut bytes, head, |out| request.put(out));
    stream.write_all(&bytes).expect("Hello is sent");
    let mut assembler = Assembler::default();
    let mut buffer = [0; 4_096];
    loop {
        let count = stream.read(&mut buffer).expect("an answer");
        assert!(count > 0, "the member hung up");
        let frame = assembler.next(&mut &buffer[..count], REPLY_FRAME_BYTES_MAX).expect("a frame");
        if let Some(frame) = frame {
            return HelloReply::decode(frame.body).expect("an answer to Hello").leader;
        }
    }
}

#[test]
fn contending_pairs_succeed_without_a_violation() {
    skip_unless!(require_io_uring());
    let (_directory, cluster, endpoints) = start();
    let extra_args = ["--seconds", "2", "--clients", "24", "--sessions-per-connection", "8"];
    let output = loadgen(
        &endpoints,
        &[&extra_args[..], &["--names", "3", "--contended", "0.5", "--cores", "2"]].concat(),
    );
    let report = report(&output);
    assert!(output.status.success(), "{report:#}");
    assert_eq!(report["io_backends"], serde_json::json!(["uring"]));
    assert_eq!(report["sessions"], 24, "{report:#}");
    assert_eq!(report["check"]["violations_total"], 0, "{report:#}");
    assert_eq!(report["sessions_lost"], 0, "{report:#}");
    assert!(report["pairs"].as_u64().is_some_and(|pairs| pairs >= 24), "{report:#}");
    assert_eq!(report["pairs"], report["release"]["count"], "{report:#}");
    let [p50, max] = ["p50_us", "max_us"].map(|key| report["acquire"][key].as_u64().unwrap_or(0));
    assert!(0 < p50 && p50 <= max, "{report:#}");
    let lines = String::from_utf8_lossy(&output.stderr);
    let parts = ["pairs/s", "p50", "p99", "errors", "s left"];
    assert!(lines.lines().any(|line| parts.iter().all(|part| line.contains(part))), "{lines}");
    assert!(report["check"]["grants"].as_u64() >= report["pairs"].as_u64(), "{report:#}");
    stop(cluster);
}

/// Builds a command that starts a local cluster under `disk`.
fn with_local_cluster(disk: &Path, arguments: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_lockstep-loadgen"));
    command.args(arguments.split(' ')).args(["--json", "--disk"]).arg(disk).env_remove("LOCKSTEP_ENDPOINTS");
    command
}

fn disk() -> TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory")
}

#[test]
fn run_without_endpoints_loads_every_local_cell() {
    skip_unless!(require_io_uring());
    let disk = disk();
    let output = with_local_cluster(disk.path(), "pairs --seconds 2").output().expect("the binary starts");
    let report = report(&output);
    assert!(output.status.success() && report["sessions"] == 64, "{report:#}");
    assert!((0..8).all(|cell| report["cells"][cell].as_f64() > Some(0.0)), "{report:#}");
    assert_eq!(disk.path().read_dir().expect("a directory").count(), 0);
}

#[test]
fn cluster_start_failure_is_a_one_line_error() {
    skip_unless!(require_io_uring());
    let disk = disk();
    for (subdir, arguments, part) in [("missing", "pairs", "--disk"), ("", "pairs --cells 60000", "cells")] {
        let output =
            with_local_cluster(&disk.path().join(subdir), arguments).output().expect("the binary starts");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{stderr}");
        let last = stderr.lines().last().unwrap_or_default();
        assert!(last.starts_with("lockstep-loadgen: ") && last.contains(part), "{stderr}");
    }
}

#[test]
fn failover_reports_downtime_and_no_violation() {
    skip_unless!(require_io_uring());
    let output =
        with_local_cluster(disk().path(), "failover --rounds 1").output().expect("the binary starts");
    let report = report(&output);
    assert!(output.status.success(), "{report:#}");
    // After a freeze, followers need time to detect the failure.
    for (at, (fault, ms_min)) in
        [("kill", 1), ("freeze", 20), ("stop", 0), ("transfer", 0)].iter().enumerate()
    {
        let cost = &report["faults"][at];
        assert!(cost["fault"] == *fault && cost["gaps_ms"][0].as_u64() >= Some(*ms_min), "{report:#}");
        assert!(cost["library_gaps_ms"][0].as_u64() >= Some(*ms_min), "{report:#}");
    }
    assert_eq!(report["load"]["cells"].as_array().map(Vec::len), Some(8), "{report:#}");
}

#[test]
fn scorecard_has_one_row_per_benchmark() {
    skip_unless!(require_io_uring());
    let (_directory, cluster, endpoints) = start();
    let output = run(
        "scorecard",
        &endpoints,
        &["--seconds", "1", "--clients", "200", "--rate", "400", "--ttl-ms", "3000"],
    );
    let report = report(&output);
    assert_eq!(report["lines"].as_array().map(Vec::len), Some(8), "{report:#}");
    assert_eq!(report["has_violation"], false, "{report:#}");
    // A busy machine may miss a target rate. The exit code must reflect that.
    assert_eq!(output.status.success(), report["failures"][0].is_null(), "{report:#}");
    stop(cluster);
}

#[test]
fn pairs_continue_after_leader_stops() {
    skip_unless!(require_io_uring());
    let (_directory, mut cluster, endpoints) = start();
    let endpoint = cluster.endpoints[0];
    let mut command = Command::new(env!("CARGO_BIN_EXE_lockstep-loadgen"));
    command.args(["pairs", "--json", "--seconds", "4", "--clients", "16", "--endpoints", &endpoints]);
    command.args(["--names", "2", "--contended", "0.3"]).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut running = command.spawn().expect("the binary starts");
    let mut progress = BufReader::new(running.stderr.take().expect("stdio is piped")).lines();
    let first = progress.next().expect("a line").expect("text");
    let leader = leader_known_at(endpoint);
    let at = cluster.nodes.iter().zip(1..).position(|(_, id)| NodeId(id) == leader).expect("a leader exists");
    let stopped = cluster.nodes.remove(at);
    stopped.stop_handle().stop();
    stopped.wait().expect("graceful shutdown");
    let last = progress.map_while(Result::ok).last().unwrap_or_default();
    let output = running.wait_with_output().expect("the process exits");
    let report = report(&output);
    assert!(output.status.success(), "{report:#}");
    assert_eq!(report["check"]["violations_total"], 0, "{report:#}");
    assert_eq!(report["sessions_lost"], 0, "{report:#}");
    assert!(!last.contains(": 0 pairs"), "after {first}: {last}");
    assert_ne!(leader_known_at(cluster.endpoints[usize::from(at == 0)]), leader);
    stop(cluster);
}

#[test]
fn losing_the_cluster_fails_the_run_regardless_of_slo() {
    skip_unless!(require_io_uring());
    let (_directory, cluster, endpoints) = start();
    let mut command = Command::new(env!("CARGO_BIN_EXE_lockstep-loadgen"));
    command.args(["pairs", "--json", "--seconds", "6", "--slo", "lost=0", "--endpoints", &endpoints]);
    let mut running =
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("the binary starts");
    let mut lines =
        BufReader::new(running.stderr.take().expect("stdio is piped")).lines().map_while(Result::ok);
    lines.find(|line| line.contains("pairs/s")).expect("the load begins");
    stop(cluster);
    let output = running.wait_with_output().expect("the process exits");
    let report = report(&output);
    assert_eq!(output.status.code(), Some(1), "{report:#}");
    assert!(report["flaws"].to_string().contains("1 of 1 cells were unresponsive"), "{report:#}");
}

#[test]
fn unresponsive_cluster_times_out_with_a_reason() {
    skip_unless!(require_io_uring());
    // The listener never accepts, so connections succeed but get no reply.
    let silent = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a port");
    let endpoint = silent.local_addr().expect("an address").to_string();
    let output = loadgen(&endpoint, &["--seconds", "1", "--clients", "4"]);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    let expected = format!("connecting to the cluster at {endpoint}");
    assert!(stderr.contains(&expected) && stderr.contains("handshake timed out"), "{stderr}");
}

#[test]
fn soak_holds_locks_and_reports_resource_usage() {
    skip_unless!(require_io_uring());
    let (directory, cluster, endpoints) = start();
    let (data, pid) = (directory.path().display().to_string(), std::process::id().to_string());
    let small = ["--clients", "8", "--live", "100", "--writes", "3000", "--names", "16", "--every", "1"];
    let extra_args = [&small[..], &["--seconds", "60", "--pids", &pid, "--data", &data]].concat();
    let output = run("soak", &endpoints, &extra_args);
    let report = report(&output);
    assert!(output.status.success(), "{report:#}");
    assert_eq!((&report["is_complete"], &report["failures"]), (&true.into(), &0.into()), "{report:#}");
    // Releasing the long-lived locks adds 100 writes.
    assert!(report["writes"].as_u64().is_some_and(|writes| writes >= 3_100), "{report:#}");
    for key in ["memory", "disk"] {
        let gauge = &report[key][0];
        let [first, max, last] = ["first", "max", "last"].map(|key| gauge[key].as_u64().unwrap_or(0));
        assert!(0 < first && first <= max && last <= max, "{report:#}");
    }
    let lines = String::from_utf8_lossy(&output.stderr);
    let is_line = |line: &str| line.contains("writes/s") && line.contains("memory") && line.contains("disk");
    assert!(lines.lines().any(is_line), "{lines}");

    // A time-limited run releases its locks after the full duration. Too many locks per client are rejected
    // up front.
    let output = run("soak", &endpoints, &["--clients", "4", "--live", "40", "--seconds", "2"]);
    let report = self::report(&output);
    assert!(output.status.success() && report["is_complete"] == true, "{report:#}");
    assert!(report["measured_s"].as_u64().is_some_and(|seconds| seconds > 2), "{report:#}");
    let output = run("soak", &endpoints, &["--clients", "4", "--live", "4001"]);
    assert_eq!(output.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&output.stderr).contains("increase --clients"));
    stop(cluster);
}

#[test]
fn broken_pipe_is_ignored() {
    skip_unless!(require_io_uring());
    let (_directory, cluster, endpoints) = start();
    let mut command = Command::new(env!("CARGO_BIN_EXE_lockstep-loadgen"));
    command.args(["pairs", "--seconds", "1", "--clients", "4", "--endpoints", &endpoints]);
    let mut running =
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("the binary starts");
    drop((running.stdout.take(), running.stderr.take()));
    let status = running.wait().expect("the process exits");
    assert_eq!(status.code(), Some(0), "exit code");
    stop(cluster);
}

#[test]
fn soak_stops_at_first_failure() {
    skip_unless!(require_io_uring());
    let (_directory, cluster, endpoints) = start();
    let mut command = Command::new(env!("CARGO_BIN_EXE_lockstep-loadgen"));
    command.args(["soak", "--json", "--clients", "8", "--live", "8", "--seconds", "60", "--every", "1"]);
    command
        .args(["--ttl-ms", "1000", "--endpoints", &endpoints])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut running = command.spawn().expect("the binary starts");
    let mut lines = BufReader::new(running.stderr.take().expect("stdio is piped")).lines();
    lines.next().expect("a line").expect("text");
    stop(cluster);
    let output = running.wait_with_output().expect("the process exits");
    let report = report(&output);
    assert_eq!(output.status.code(), Some(1), "{report:#}");
    assert!(report["failures"].as_u64().is_some_and(|failures| failures > 0), "{report:#}");
    assert!(report["measured_s"].as_u64().is_some_and(|seconds| seconds < 60), "{report:#}");
}

#[test]
fn heartbeats_reach_target_rate() {
    skip_unless!(require_io_uring());
    let (_directory, cluster, endpoints) = start();
    let args = ["--clients", "600", "--sessions-per-connection", "100", "--seconds", "4", "--ttl-ms", "3000"];
    let output = run("heartbeats", &endpoints, &args);
    let report = report(&output);
    assert!(output.status.success(), "{report}");
    assert_eq!((report["sessions"].as_u64(), report["sessions_lost"].as_u64()), (Some(600), Some(0)));
    let rate = |key: &str| report[key].as_f64().expect("a rate");
    assert!(rate("heartbeats_per_second") > 10.0 * rate("frames_per_second"), "{report}");
    stop(cluster);
}

#[test]
fn profiles_run_through_the_proxy() {
    skip_unless!(require_io_uring());
    let run = |arguments: &str| {
        let output =
            with_local_cluster(disk().path(), &format!("{arguments} --proxy --cells 2")).output().unwrap();
        let report = report(&output);
        assert!(output.status.success() && report["protocol"] == "grpc", "{report:#}");
        report
    };
    let pairs = run("pairs --seconds 1 --clients 16 --contended 0.5 --names 2 --tls");
    assert!(
        pairs["pairs"].as_u64() > Some(0) && pairs["check"]["grants"].as_u64() >= pairs["pairs"].as_u64()
    );
    let idle = run("heartbeats --clients 400 --seconds 3 --ttl-ms 3000");
    let frames = idle["proxy"]["upstream_frames_per_second"].as_f64().expect("the proxy is local");
    assert!(frames > 0.0 && idle["heartbeats_per_second"].as_f64() > Some(5.0 * frames), "{idle:#}");
    let storm = run("storm --clients 100 --seconds 6 --ttl-ms 2000 --window-ms 300 --restart");
    assert_eq!(
        (&storm["recovery"]["count"], &storm["check"]["grants"]),
        (&100.into(), &200.into()),
        "{storm:#}"
    );
}

#[test]
fn after_a_storm_every_client_has_its_lock_again() {
    skip_unless!(require_io_uring());
    let (_directory, cluster, endpoints) = start();
    let args = ["--clients", "200", "--sessions-per-connection", "20", "--seconds", "8", "--ttl-ms", "2000"];
    for restart in [false, true] {
        let mut arguments = args.to_vec();
        arguments.extend(["--window-ms", "300"]);
        arguments.extend(restart.then_some("--restart"));
        let output = run("storm", &endpoints, &arguments);
        let report = report(&output);
        assert!(output.status.success(), "{report}");
        assert_eq!(report["recovery"]["count"].as_u64(), Some(200), "{report}");
        assert_eq!(report["check"]["grants"], if restart { 400 } else { 200 }, "{report}");
        // New processes wait until the old sessions have expired.
        let all_recovered_ms = report["all_recovered_ms"].as_u64().expect("all are back");
        let (recovery, expiry) = (Duration::from_millis(all_recovered_ms), Duration::from_millis(1_500));
        assert!(if restart { recovery > expiry } else { recovery <= latency_limit(expiry) }, "{report}");
    }
    stop(cluster);
}

#[test]
fn peak_reaches_a_sustainable_rate() {
    skip_unless!(require_io_uring());
    let (_directory, cluster, endpoints) = start();
    let args = ["--clients", "64", "--seconds", "3", "--rate", "400", "--saturation", "0"];
    let report = report(&run("peak", &endpoints, &args));
    let rate = report["writes_per_second"].as_f64().expect("a rate");
    assert!((rate_floor(300.0)..500.0).contains(&rate), "{report}");
    assert_eq!(report["cells"].as_array().map(Vec::len), Some(1), "{report}");
    assert_eq!(report["sessions_lost"].as_u64(), Some(0), "{report}");
    assert!(report["check"]["grants"].as_u64() >= report["acquire"]["count"].as_u64(), "{report}");

    let above = ["--clients", "64", "--seconds", "1", "--rate", "400", "--saturation", "300"];
    let report = self::report(&run("peak", &endpoints, &above));
    assert_eq!(report["at_reduced_load"]["target_per_second"], 210, "{report}");
    stop(cluster);
}

#[test]
fn contend_is_fifo_and_writes_html_and_mergeable_log() {
    skip_unless!(require_io_uring());
    let (directory, cluster, endpoints) = start();
    let [page, log, merged] = ["page.html", "log", "merged.html"].map(|name| directory.path().join(name));
    let [page, log, merged] = [&page, &log, &merged].map(|path| path.to_str().expect("path is UTF-8"));
    let args = ["--clients", "20", "--seconds", "2", "--html", page, "--log", log, "--slo", "lost=0,rate=1"];
    let output = run("contend", &endpoints, &args);
    let report = report(&output);
    assert!(output.status.success(), "{report}");
    assert_eq!(report["out_of_order"].as_u64(), Some(0), "{report}");
    assert!(report["handoffs_per_second"].as_f64() > Some(1.0), "{report}");
    let html = std::fs::read_to_string(page).expect("the page is written");
    assert!(html.contains("<svg") && html.contains("passed"), "{html}");

    let other = &format!("{log}2");
    let text = std::fs::read_to_string(log).expect("the log is written");
    std::fs::write(other, format!("#Another machine\n{text}")).expect("a file");
    let merge = |extra_args: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_lockstep-loadgen"));
        command.args(["merge", "--json", log, other]).args(extra_args).output().expect("the binary starts")
    };
    let output = merge(&["--html", merged]);
    let twice = self::report(&output);
    let count = |report: &Value, key: &str| report[key]["acquire"]["count"].as_u64();
    let once = report["load"]["acquire"]["count"].as_u64().expect("there were acquires");
    assert_eq!(count(&twice, "latencies"), Some(2 * once), "{twice}");
    assert!(std::fs::read_to_string(merged).is_ok_and(|html| html.contains("merge")));
    assert_eq!(merge(&["--slo", "max=1us"]).status.code(), Some(1), "the SLO is unachievable");
    stop(cluster);
}

#[test]
fn overload_loses_no_session_and_day_mixes_operations() {
    skip_unless!(require_io_uring());
    let (_directory, cluster, endpoints) = start();
    let output = run("overload", &endpoints, &["--clients", "200", "--seconds", "8", "--saturation", "600"]);
    let report = report(&output);
    assert_eq!(report["sessions_lost"].as_u64(), Some(0), "{report}");
    let target = |phase: usize| report["phases"][phase]["target_per_second"].as_f64();
    assert_eq!([0, 1, 2, 3].map(target), [300.0, 900.0, 1_800.0, 300.0].map(Some), "{report}");
    let done = |phase: usize| report["phases"][phase]["writes_per_second"].as_f64().expect("a rate");
    assert!(done(1) > rate_floor(done(0)) && done(0) > rate_floor(100.0), "{report}");

    let args = ["--clients", "200", "--seconds", "3", "--ttl-ms", "1500", "--rate", "100", "--reads", "100"];
    let report = self::report(&run("day", &endpoints, &args));
    for rate in ["writes_per_second", "reads_per_second", "heartbeats_per_second"] {
        assert!(report[rate].as_f64() > Some(rate_floor(50.0)), "{rate}: {report}");
    }
    stop(cluster);
}

#[test]
fn deploy_recovers_and_agrees_with_the_nodes_metrics() {
    skip_unless!(require_io_uring());
    let disk = disk();
    let svg = disk.path().join("deploy.svg");
    let arguments = "deploy --cells 2 --sessions 200 --locks 300 --writers 32 --rate 100 --surge 400 --seconds 6 \
                     --window-ms 500 --ttl-ms 6000";
    let report = report(&with_local_cluster(disk.path(), arguments).arg("--svg").arg(&svg).output().unwrap());
    assert!(report["sessions_lost"] == 0 && report["reconnect"]["count"] == 200, "{report:#}");
    assert!(report["all_recovered_ms"].as_u64() >= Some(500), "{report:#}");
    let scheduled = [0, 1, 2, 3].map(|at| report["phases"][at]["acquire"]["count"].as_u64().unwrap());
    assert!((120..280).contains(&scheduled[2]), "{report:#}");
    let grants = 300 + scheduled.iter().sum::<u64>();
    assert_eq!(report["check"]["grants"], grants, "{report:#}");
    // The nodes also count replies that were lost with a connection.
    let counted = report["node_totals"]["grants"].as_u64().unwrap();
    assert!((grants..=grants + 64).contains(&counted), "{report:#}");
    assert!(std::fs::read_to_string(svg).unwrap().contains("200 sessions, 0 lost"));
}

#[test]
fn interrupt_prints_a_partial_summary() {
    skip_unless!(require_io_uring());
    let (_directory, cluster, endpoints) = start();
    let mut command = Command::new(env!("CARGO_BIN_EXE_lockstep-loadgen"));
    command.args("peak --json --clients 16 --rate 200 --saturation 0 --endpoints".split(' ')).arg(endpoints);
    let mut process = Process::spawn(command);
    wait_until("the load begins", WAIT_TIMEOUT, || process.stderr().contains("pairs/s").then_some(()));
    process.signal(Signal::INT);
    assert_eq!(process.wait(WAIT_TIMEOUT).and_then(|status| status.code()), Some(130));
    let report: Value = serde_json::from_str(&process.stdout()).expect("a report");
    assert!(report["verdict"] == "interrupted" && report["measured_s"].as_u64() < Some(60), "{report:#}");
    assert!(report["send_lag"]["count"].as_u64() > Some(0), "{report:#}");
    stop(cluster);
}

const SMALL_CAPACITY_RUN: &str =
    "--sessions 20 --locks 50 --writers 64 --writes 100 --time-scale 0.01 --seconds 10 --ttl-ms 3000";

#[test]
fn capacity_is_not_confirmed_without_a_snapshot() {
    skip_unless!(require_io_uring());
    let arguments = format!("capacity --cells 2 --p99 10s --max-writes 2000 {SMALL_CAPACITY_RUN}");
    let output = with_local_cluster(disk().path(), &arguments).output().unwrap();
    let report = report(&output);
    assert!(report["flaws"][0].is_null() && report["nodes_share_a_host"] == true, "{report:#}");
    assert!(!output.status.success() && report["is_confirmed"] == false, "{report:#}");
    let node = &report["scenarios"][0]["passes"][0]["usage"]["nodes"][4];
    assert!(["memory_mib", "wal_mib_per_second"].iter().all(|key| node[key].as_f64() > Some(0.0)), "{node}");
    // On a busy machine, a growing backlog can end the search early.
    if checks_latency() || report["recommended_per_second"].is_u64() {
        let rate =
            [0, 2].map(|at| report["scenarios"][at]["rate"].as_u64().unwrap()).into_iter().min().unwrap();
        let confirmed = report["confirmations"][0]["target_per_second"].as_u64().unwrap();
        assert!(confirmed.abs_diff(rate * 7 / 10) <= 1 && output.status.code() == Some(4), "{report:#}");
        assert_eq!(report["scenarios"][3]["passes"][0]["usage"]["nodes"].as_array().map(Vec::len), Some(4));
    }
}

#[test]
fn capacity_confirmation_lasts_until_a_snapshot() {
    skip_unless!(require_io_uring());
    // With the small segments of a test cluster, a snapshot is due after about 1,500 disk writes.
    let http = free_port();
    let mut cluster = Cluster::format(1, SINGLE_CELL, &format!("listen.http = '{http}'"));
    cluster.start_all();
    cluster.leader(CellId(0));
    let arguments = format!("--saturate --metrics {http} --p99 10s --max-writes 2000 {SMALL_CAPACITY_RUN}");
    let arguments = arguments.replace("--seconds 10", "--seconds 200");
    let output = run("capacity", &cluster.endpoints()[0].to_string(), &Vec::from_iter(arguments.split(' ')));
    let report = report(&output);
    assert!(report["flaws"][0].is_null(), "{report:#}");
    // A busy machine can miss the objective, or reach the time limit first.
    let last = report["confirmations"].as_array().and_then(|all| all.last());
    if checks_latency() || last.is_some_and(|it| it["is_met"] == true && it["seconds"].as_f64() < Some(19.0))
    {
        assert!(output.status.success() && report["is_confirmed"] == true, "{report:#}");
    }
}

#[test]
fn capacity_needs_consent_for_an_external_cluster_and_reports_an_unmet_slo() {
    skip_unless!(require_io_uring());
    let (_directory, cluster, endpoints) = start();
    assert!(String::from_utf8_lossy(&run("capacity", &endpoints, &[]).stderr).contains("--saturate"));
    let arguments = Vec::from_iter(SMALL_CAPACITY_RUN.split(' ').chain(["--saturate", "--p99", "1us"]));
    let output = run("capacity", &endpoints, &arguments);
    let report = report(&output);
    assert!(!output.status.success() && report["recommended_per_second"].is_null(), "{report:#}");
    assert_eq!(report["scenarios"][0]["members"].as_object().map(|members| members.len()), Some(3));
    stop(cluster);
}

#[test]
fn noisy_neighbor_is_refused_and_its_victim_is_not() {
    skip_unless!(require_io_uring());
    let arguments = "noisy-neighbor --tls --cells 2 --rate 100 --quota 20 --seconds 2 --rounds 1";
    let report = report(&with_local_cluster(disk().path(), arguments).output().unwrap());
    let round = &report["rounds"][0];
    let rate = |key: &str| round[key].as_f64().unwrap();
    // The quota allows a burst of one second.
    assert!(rate("noisy_grants_per_second") <= 31.0, "{report:#}");
    assert!(rate("noisy_attempts_per_second") > rate_floor(140.0), "{report:#}");
    assert!(round["beside"]["refused"] == 0 && report["p99_ratio"].is_f64(), "{report:#}");
    assert!(report["node_totals"]["refusals"].as_u64() > Some(0), "{report:#}");
}

#[test]
fn lease_pairs_are_compared_with_session_pairs() {
    skip_unless!(require_io_uring());
    let (_directory, cluster, endpoints) = start();
    let report = report(&run("leases", &endpoints, &["--clients", "8", "--seconds", "1", "--rounds", "1"]));
    assert!(report["ratio"].as_f64() > Some(0.0) && report["flaws"][0].is_null(), "{report:#}");
    assert!(report["runs"][1]["last_error"] == "" && report["check"]["violations_total"] == 0, "{report:#}");
    stop(cluster);
}
