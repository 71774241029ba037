//! The built binary against a whole cluster in this process, with real sockets and real log files.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use lockstep_server::dev::{DevCluster, Shape};
use lockstep_wire::frame::{self, Assembler, Head};
use lockstep_wire::hello::{self, Hello, HelloReply, Role};
use lockstep_wire::limit::REPLY_FRAME_BYTES_MAX;
use lockstep_wire::request::kind;
use lockstep_wire::{CellId, ClusterId, Correlation, NodeId};
use serde_json::Value;
use tempfile::TempDir;

fn loadgen(endpoints: &str, more: &[&str]) -> Output {
    run("pairs", endpoints, more)
}

fn run(profile: &str, endpoints: &str, more: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_lockstep-loadgen"));
    command.args([profile, "--json", "--endpoints", endpoints]).args(more);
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

fn stop(cluster: DevCluster) {
    for stopper in cluster.nodes.iter().map(lockstep_server::Node::stopper) {
        stopper.stop();
    }
    for node in cluster.nodes {
        node.wait().expect("an orderly stop");
    }
}

/// Three replicas in a new directory, and their endpoints.
fn start() -> (TempDir, DevCluster, String) {
    let directory = tempfile::tempdir_in(Path::new(env!("CARGO_TARGET_TMPDIR"))).expect("a directory");
    let listen = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let shape = Shape { replicas: 3, cells: 1 };
    let cluster = DevCluster::start(&directory.path().join("cluster"), shape, listen).expect("a cluster");
    let endpoints = cluster.endpoints.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
    (directory, cluster, endpoints)
}

/// Asks a member who leads, as a client does when it says Hello.
fn leader_known_at(endpoint: SocketAddr) -> NodeId {
    let mut stream = TcpStream::connect(endpoint).expect("a connection");
    stream.set_read_timeout(Some(Duration::from_secs(5))).expect("a timeout");
    let (protocol_min, protocol_max) = hello::PROTOCOL;
    let cluster = ClusterId::default();
    let ask =
        Hello { protocol_min, protocol_max, cluster, role: Role::Client, peer_address: "", credentials: b"" };
    let head = Head { kind: kind::HELLO, cell: CellId(0), correlation: Correlation(1) };
    let mut bytes = Vec::new();
    frame::encode(&mut bytes, head, |out| ask.put(out));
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
    let (_directory, cluster, endpoints) = start();
    let more = ["--seconds", "2", "--clients", "24", "--sessions-per-connection", "8"];
    let output =
        loadgen(&endpoints, &[&more[..], &["--names", "3", "--contended", "0.5", "--cores", "2"]].concat());
    let report = report(&output);
    assert!(output.status.success(), "{report:#}");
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

/// A run that starts `lockstep` processes, with their files under `disk`.
fn with_own_cluster(disk: &Path, arguments: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_lockstep-loadgen"));
    command.args(arguments.split(' ')).args(["--json", "--disk"]).arg(disk).env_remove("LOCKSTEP_ENDPOINTS");
    command
}

fn disk() -> TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory")
}

#[test]
fn a_run_that_names_no_members_loads_every_cell_of_its_own_cluster() {
    let disk = disk();
    let output = with_own_cluster(disk.path(), "pairs --seconds 2").output().expect("the binary starts");
    let report = report(&output);
    assert!(output.status.success() && report["sessions"] == 64, "{report:#}");
    assert!((0..8).all(|cell| report["cells"][cell].as_f64() > Some(0.0)), "{report:#}");
    assert_eq!(disk.path().read_dir().expect("a directory").count(), 0);
}

#[test]
fn a_cluster_that_cannot_be_started_is_explained_in_one_line() {
    let disk = disk();
    for (place, arguments, part) in [("missing", "pairs", "--disk"), ("", "pairs --cells 60000", "cells")] {
        let output =
            with_own_cluster(&disk.path().join(place), arguments).output().expect("the binary starts");
        let complained = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{complained}");
        let last = complained.lines().last().unwrap_or_default();
        assert!(last.starts_with("lockstep-loadgen: ") && last.contains(part), "{complained}");
    }
}

#[test]
fn a_leader_that_fails_or_leaves_costs_its_clients_a_moment_and_no_promise() {
    let output = with_own_cluster(disk().path(), "failover --rounds 1").output().expect("the binary starts");
    let report = report(&output);
    assert!(output.status.success(), "{report:#}");
    // No member takes over before it has missed the leader for a while.
    for (at, (fault, ms_min)) in
        [("kill", 20), ("freeze", 20), ("stop", 0), ("hand-over", 0)].iter().enumerate()
    {
        let cost = &report["faults"][at];
        assert!(cost["fault"] == *fault && cost["gaps_ms"][0].as_u64() >= Some(*ms_min), "{report:#}");
    }
    assert_eq!(report["load"]["cells"].as_array().map(Vec::len), Some(8), "{report:#}");
}

#[test]
fn the_scorecard_has_a_line_for_each_figure() {
    let (_directory, cluster, endpoints) = start();
    let output = run(
        "scorecard",
        &endpoints,
        &["--seconds", "1", "--clients", "200", "--rate", "400", "--ttl-ms", "3000"],
    );
    let report = report(&output);
    assert_eq!(report["lines"].as_array().map(Vec::len), Some(8), "{report:#}");
    assert_eq!(report["has_violation"], false, "{report:#}");
    // A busy machine may miss a rate. The exit code must then say so.
    assert_eq!(output.status.success(), report["faults"][0].is_null(), "{report:#}");
    stop(cluster);
}

#[test]
fn pairs_go_on_after_their_leader_has_stopped() {
    let (_directory, mut cluster, endpoints) = start();
    let endpoint = cluster.endpoints[0];
    let mut command = Command::new(env!("CARGO_BIN_EXE_lockstep-loadgen"));
    command.args(["pairs", "--json", "--seconds", "4", "--clients", "16", "--endpoints", &endpoints]);
    command.args(["--names", "2", "--contended", "0.3"]).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut running = command.spawn().expect("the binary starts");
    let mut progress = BufReader::new(running.stderr.take().expect("it is piped")).lines();
    let first = progress.next().expect("a line").expect("text");
    let leader = leader_known_at(endpoint);
    let at = cluster.nodes.iter().zip(1..).position(|(_, id)| NodeId(id) == leader).expect("somebody leads");
    let stopped = cluster.nodes.remove(at);
    stopped.stopper().stop();
    stopped.wait().expect("an orderly stop");
    let last = progress.map_while(Result::ok).last().unwrap_or_default();
    let output = running.wait_with_output().expect("it ends");
    let report = report(&output);
    assert!(output.status.success(), "{report:#}");
    assert_eq!(report["check"]["violations_total"], 0, "{report:#}");
    assert_eq!(report["sessions_lost"], 0, "{report:#}");
    assert!(!last.contains(": 0 pairs"), "after {first}: {last}");
    assert_ne!(leader_known_at(cluster.endpoints[usize::from(at == 0)]), leader);
    stop(cluster);
}

#[test]
fn a_run_whose_cluster_is_gone_at_its_end_fails_whatever_its_aims_are() {
    let (_directory, cluster, endpoints) = start();
    let mut command = Command::new(env!("CARGO_BIN_EXE_lockstep-loadgen"));
    command.args(["pairs", "--json", "--seconds", "6", "--slo", "lost=0", "--endpoints", &endpoints]);
    let mut running =
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("the binary starts");
    let mut lines = BufReader::new(running.stderr.take().expect("it is piped")).lines().map_while(Result::ok);
    lines.find(|line| line.contains("pairs/s")).expect("the load begins");
    stop(cluster);
    let output = running.wait_with_output().expect("it ends");
    let report = report(&output);
    assert_eq!(output.status.code(), Some(1), "{report:#}");
    assert!(report["flaws"].to_string().contains("1 of 1 cells answered no more"), "{report:#}");
}

#[test]
fn a_run_without_a_cluster_ends_by_itself_and_says_why() {
    // Bound and never accepted from: connections are made and nothing is answered.
    let silent = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a port");
    let endpoint = silent.local_addr().expect("an address").to_string();
    let output = loadgen(&endpoint, &["--seconds", "1", "--clients", "4"]);
    let complained = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{complained}");
    let wanted = format!("reaching the cluster at {endpoint}");
    assert!(complained.contains(&wanted) && complained.contains("Hello"), "{complained}");
}

#[test]
fn a_soak_holds_its_locks_to_the_end_and_says_what_the_nodes_took() {
    let (directory, cluster, endpoints) = start();
    let (data, own) = (directory.path().display().to_string(), std::process::id().to_string());
    let small = ["--clients", "8", "--live", "100", "--writes", "3000", "--names", "16", "--every", "1"];
    let more = [&small[..], &["--seconds", "60", "--pids", &own, "--data", &data]].concat();
    let output = run("soak", &endpoints, &more);
    let report = report(&output);
    assert!(output.status.success(), "{report:#}");
    assert_eq!((&report["is_complete"], &report["failures"]), (&true.into(), &0.into()), "{report:#}");
    // The lasting locks are given back after that.
    assert!(report["writes"].as_u64().is_some_and(|writes| writes >= 3_100), "{report:#}");
    for what in ["memory", "disk"] {
        let gauge = &report[what][0];
        let [first, max, last] = ["first", "max", "last"].map(|key| gauge[key].as_u64().unwrap_or(0));
        assert!(0 < first && first <= max && last <= max, "{report:#}");
    }
    let lines = String::from_utf8_lossy(&output.stderr);
    let is_line = |line: &str| line.contains("writes/s") && line.contains("memory") && line.contains("disk");
    assert!(lines.lines().any(is_line), "{lines}");

    // A run whose time is over has had all of it, and gives its locks back then; more than a client may hold are refused before.
    let output = run("soak", &endpoints, &["--clients", "4", "--live", "40", "--seconds", "2"]);
    let report = self::report(&output);
    assert!(output.status.success() && report["is_complete"] == true, "{report:#}");
    assert!(report["measured_s"].as_u64().is_some_and(|seconds| seconds > 2), "{report:#}");
    let output = run("soak", &endpoints, &["--clients", "4", "--live", "4001"]);
    assert_eq!(output.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&output.stderr).contains("take more --clients"));
    stop(cluster);
}

#[test]
fn a_reader_that_has_gone_away_is_not_worth_a_word() {
    let (_directory, cluster, endpoints) = start();
    let mut command = Command::new(env!("CARGO_BIN_EXE_lockstep-loadgen"));
    command.args(["pairs", "--seconds", "1", "--clients", "4", "--endpoints", &endpoints]);
    let mut running =
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("the binary starts");
    drop((running.stdout.take(), running.stderr.take()));
    let status = running.wait().expect("it ends");
    assert_eq!(status.code(), Some(0), "what it ended with");
    stop(cluster);
}

#[test]
fn a_soak_ends_with_the_first_call_that_fails() {
    let (_directory, cluster, endpoints) = start();
    let mut command = Command::new(env!("CARGO_BIN_EXE_lockstep-loadgen"));
    command.args(["soak", "--json", "--clients", "8", "--live", "8", "--seconds", "60", "--every", "1"]);
    command
        .args(["--ttl-ms", "1000", "--endpoints", &endpoints])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut running = command.spawn().expect("the binary starts");
    let mut lines = BufReader::new(running.stderr.take().expect("it is piped")).lines();
    lines.next().expect("a line").expect("text");
    stop(cluster);
    let output = running.wait_with_output().expect("it ends");
    let report = report(&output);
    assert_eq!(output.status.code(), Some(1), "{report:#}");
    assert!(report["failures"].as_u64().is_some_and(|failures| failures > 0), "{report:#}");
    assert!(report["measured_s"].as_u64().is_some_and(|seconds| seconds < 60), "{report:#}");
}

#[test]
fn sessions_that_only_live_are_confirmed_as_often_as_their_ttl_demands() {
    let (_directory, cluster, endpoints) = start();
    let few = ["--clients", "600", "--sessions-per-connection", "100", "--seconds", "4", "--ttl-ms", "3000"];
    let output = run("heartbeats", &endpoints, &few);
    let report = report(&output);
    assert!(output.status.success(), "{report}");
    assert_eq!((report["sessions"].as_u64(), report["sessions_lost"].as_u64()), (Some(600), Some(0)));
    let rate = |what: &str| report[what].as_f64().expect("a rate");
    assert!(rate("heartbeats_per_second") > 10.0 * rate("frames_per_second"), "{report}");
    stop(cluster);
}

#[test]
fn after_a_storm_every_client_has_its_lock_again() {
    let (_directory, cluster, endpoints) = start();
    let few = ["--clients", "200", "--sessions-per-connection", "20", "--seconds", "8", "--ttl-ms", "2000"];
    for restart in [false, true] {
        let mut arguments = few.to_vec();
        arguments.extend(["--window-ms", "300"]);
        arguments.extend(restart.then_some("--restart"));
        let output = run("storm", &endpoints, &arguments);
        let report = report(&output);
        assert!(output.status.success(), "{report}");
        assert_eq!(report["back"]["count"].as_u64(), Some(200), "{report}");
        assert_eq!(report["check"]["grants"], if restart { 400 } else { 200 }, "{report}");
        // New processes wait until the old sessions have expired.
        let all_back_ms = report["all_back_ms"].as_u64().expect("all are back");
        assert_eq!(restart, all_back_ms > 1_500, "{report}");
    }
    stop(cluster);
}

#[test]
fn a_rate_that_the_cluster_bears_is_reached_and_counted_from_when_it_was_due() {
    let (_directory, cluster, endpoints) = start();
    let few = ["--clients", "64", "--seconds", "3", "--rate", "400", "--knee", "0"];
    let report = report(&run("peak", &endpoints, &few));
    let rate = report["writes_per_second"].as_f64().expect("a rate");
    assert!((300.0..500.0).contains(&rate), "{report}");
    assert_eq!(report["cells"].as_array().map(Vec::len), Some(1), "{report}");
    assert_eq!(report["sessions_lost"].as_u64(), Some(0), "{report}");
    assert!(report["check"]["grants"].as_u64() >= report["acquire"]["count"].as_u64(), "{report}");

    let above = ["--clients", "64", "--seconds", "1", "--rate", "400", "--knee", "300"];
    let report = self::report(&run("peak", &endpoints, &above));
    assert_eq!(report["at_comfort"]["wanted_per_second"], 210, "{report}");
    stop(cluster);
}

#[test]
fn who_wants_one_lock_has_it_in_turn_and_the_run_is_drawn_and_merged() {
    let (directory, cluster, endpoints) = start();
    let [page, log, merged] = ["page.html", "log", "merged.html"].map(|name| directory.path().join(name));
    let [page, log, merged] = [&page, &log, &merged].map(|path| path.to_str().expect("a path of ours"));
    let few = ["--clients", "20", "--seconds", "2", "--html", page, "--log", log, "--slo", "lost=0,rate=1"];
    let output = run("contend", &endpoints, &few);
    let report = report(&output);
    assert!(output.status.success(), "{report}");
    assert_eq!(report["out_of_order"].as_u64(), Some(0), "{report}");
    assert!(report["handovers_per_second"].as_f64() > Some(1.0), "{report}");
    let drawn = std::fs::read_to_string(page).expect("the page is written");
    assert!(drawn.contains("<svg") && drawn.contains("all went well"), "{drawn}");

    let other = &format!("{log}2");
    let text = std::fs::read_to_string(log).expect("the log is written");
    std::fs::write(other, format!("#Another machine\n{text}")).expect("a file");
    let merge = |more: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_lockstep-loadgen"));
        command.args(["merge", "--json", log, other]).args(more).output().expect("the binary starts")
    };
    let output = merge(&["--html", merged]);
    let twice = self::report(&output);
    let count = |report: &Value, of: &str| report[of]["acquire"]["count"].as_u64();
    let once = report["load"]["acquire"]["count"].as_u64().expect("there were acquires");
    assert_eq!(count(&twice, "latencies"), Some(2 * once), "{twice}");
    assert!(std::fs::read_to_string(merged).is_ok_and(|drawn| drawn.contains("merge")));
    assert_eq!(merge(&["--slo", "max=1us"]).status.code(), Some(1), "nobody is that quick");
    stop(cluster);
}

#[test]
fn more_than_a_cluster_bears_costs_it_no_session_and_a_day_has_everything() {
    let (_directory, cluster, endpoints) = start();
    let output = run("overload", &endpoints, &["--clients", "200", "--seconds", "8", "--knee", "600"]);
    let report = report(&output);
    assert_eq!(report["sessions_lost"].as_u64(), Some(0), "{report}");
    let wanted = |phase: usize| report["phases"][phase]["wanted_per_second"].as_f64();
    assert_eq!([0, 1, 2, 3].map(wanted), [300.0, 900.0, 1_800.0, 300.0].map(Some), "{report}");
    let done = |phase: usize| report["phases"][phase]["writes_per_second"].as_f64().expect("a rate");
    assert!(done(1) > done(0) && done(0) > 100.0, "{report}");

    let few = ["--clients", "200", "--seconds", "3", "--ttl-ms", "1500", "--rate", "100", "--reads", "100"];
    let report = self::report(&run("day", &endpoints, &few));
    for rate in ["writes_per_second", "reads_per_second", "heartbeats_per_second"] {
        assert!(report[rate].as_f64() > Some(50.0), "{rate}: {report}");
    }
    stop(cluster);
}

#[test]
fn a_plan_is_made_for_this_host_and_leaves_nothing_there() {
    let directory = tempfile::tempdir_in(Path::new(env!("CARGO_TARGET_TMPDIR"))).expect("a directory");
    let plan = |more: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_lockstep-loadgen"));
        command.args(["capacity", "--json", "--writes", "100"]).args(more).current_dir(directory.path());
        command.output().expect("the binary starts")
    };
    // However slow this disk is now, it is not as slow as that.
    let output = plan(&["--p99", "60s"]);
    let report = report(&output);
    assert!(output.status.success(), "{report:#}");
    assert_eq!((&report["plan"]["cells"], &report["plan"]["shards"]), (&8.into(), &1.into()), "{report:#}");
    assert_eq!(std::fs::read_dir(directory.path()).expect("a directory").count(), 0);
    let output = plan(&["--host", "nowhere.json"]);
    assert!(!output.status.success() && output.stdout.is_empty());
    assert!(String::from_utf8_lossy(&output.stderr).contains("nowhere.json cannot be read"));
}
