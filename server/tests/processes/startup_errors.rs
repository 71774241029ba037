//! A node that cannot start exits promptly, reports the cause and leaves nothing half started.

use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use lockstep_local::latency::latency_limit;
use lockstep_wire::CellId;

use crate::cluster::{Cluster, SEGMENT_MIB, free_port};
use crate::commands::run_cli;
use crate::connection::leader;
use crate::dev::start_dev;
use crate::process::{Process, SINGLE_CELL, format, run};
use crate::{PROGRAM, WAIT_TIMEOUT, directory, wait_until};

const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// Exit codes that tell a supervisor whether a restart can help.
const EXIT_RETRYABLE: i32 = 70;
const EXIT_PERMANENT: i32 = 78;

/// Runs a command that must fail promptly, and returns its stderr.
#[track_caller]
fn expect_failure(command: Command) -> String {
    expect_failure_with_code(command).0
}

/// Like [`expect_failure`], but also returns the exit code.
#[track_caller]
fn expect_failure_with_code(command: Command) -> (String, i32) {
    let mut process = Process::spawn(command);
    let status = process.wait(latency_limit(EXIT_TIMEOUT)).expect("the process exits promptly");
    let stderr = process.stderr();
    assert!(!status.success(), "unexpected success: {stderr}{}", process.stdout());
    let code = status.code().unwrap_or_else(|| panic!("terminated by {status}: {stderr}"));
    (stderr, code)
}

fn program<A: AsRef<std::ffi::OsStr>>(arguments: impl IntoIterator<Item = A>) -> Command {
    let mut command = Command::new(PROGRAM);
    command.args(arguments);
    command
}

fn serve(config: &Path) -> Command {
    program(["serve".as_ref(), "--config".as_ref(), config.as_os_str()])
}

#[test]
fn second_dev_cluster_on_same_directory_fails() {
    let directory = directory();
    let data = directory.path().join("cluster");
    let (_first, endpoints) = start_dev(&data, &["--replicas", "3"]);
    let text = data.display().to_string();
    let stderr =
        expect_failure(program(["dev", "--replicas", "3", "--data", &text, "--listen", "127.0.0.1:0"]));
    assert!(stderr.contains("in use by another process"), "{stderr}");
    assert!(stderr.contains(&text), "{stderr}");
    leader(&endpoints, CellId(0), WAIT_TIMEOUT);
}

#[test]
fn second_node_on_same_directory_fails_regardless_of_ports() {
    let mut cluster = Cluster::start(3);
    let spec = cluster.nodes[0].clone();
    // With an identical configuration, the error names the directory, not the ports.
    let (stderr, code) = expect_failure_with_code(serve(&spec.config));
    assert!(stderr.contains("in use by another process"), "{stderr}");
    assert_eq!(code, EXIT_RETRYABLE);
    // Other ports, the same directory.
    let text = std::fs::read_to_string(&spec.config).expect("a configuration");
    let text = text
        .replace(&spec.client.to_string(), &free_port().to_string())
        .replace(&spec.peer.to_string(), &free_port().to_string());
    let other = cluster.directory.path().join("second.toml");
    std::fs::write(&other, text).expect("write file");
    let stderr = expect_failure(serve(&other));
    assert!(stderr.contains("in use by another process"), "{stderr}");
    assert!(stderr.contains(&spec.data.display().to_string()), "{stderr}");
    assert!((0..3).all(|at| cluster.process(at).is_running()));
    leader(&cluster.endpoints(), CellId(0), WAIT_TIMEOUT);
}

#[test]
fn port_in_use_is_reported_and_other_port_is_released() {
    let cluster = Cluster::format(1, SINGLE_CELL, "");
    let spec = &cluster.nodes[0];
    for (taken, free) in [(spec.client, spec.peer), (spec.peer, spec.client)] {
        let other = TcpListener::bind(taken).expect("a free port");
        let stderr = expect_failure(serve(&spec.config));
        assert!(stderr.contains(&format!("cannot listen on {taken}")), "{stderr}");
        assert!(TcpStream::connect(free).is_err(), "the other port is still open");
        drop(other);
    }
    let other = TcpListener::bind(free_port()).expect("a free port");
    let taken = other.local_addr().expect("local address").to_string();
    let directory = directory();
    let data = directory.path().join("cluster").display().to_string();
    let stderr = expect_failure(program(["dev", "--replicas", "1", "--data", &data, "--listen", &taken]));
    assert!(stderr.contains(&format!("cannot listen on {taken}")), "{stderr}");
}

#[test]
fn unresolvable_peer_does_not_prevent_startup() {
    let cluster = Cluster::format(3, SINGLE_CELL, "");
    let rewritten = |name: &str, from: &str, to: &str| {
        let text = std::fs::read_to_string(&cluster.nodes[0].config).expect("a configuration");
        let file = cluster.directory.path().join(name);
        std::fs::write(&file, text.replace(from, to)).expect("write file");
        file
    };
    let other = rewritten("other.toml", &cluster.nodes[2].peer.to_string(), "gone.invalid:7401");
    let node = Process::spawn(serve(&other));
    wait_until("the node serves and logs a warning", WAIT_TIMEOUT, || {
        let stderr = node.stderr();
        let is_logged = stderr.contains("cannot resolve peer address gone.invalid:7401");
        (is_logged && stderr.contains("serving")).then_some(())
    });
    drop(node);
    let own = rewritten("own.toml", &cluster.nodes[0].peer.to_string(), "gone.invalid:7401");
    let (stderr, code) = expect_failure_with_code(serve(&own));
    assert!(stderr.contains("cannot resolve listen address gone.invalid:7401"), "{stderr}");
    assert_eq!(code, EXIT_RETRYABLE);
}

#[test]
fn json_log_format_includes_fatal_errors() {
    let cluster = Cluster::format(1, SINGLE_CELL, "");
    let spec = &cluster.nodes[0];
    let mut command = serve(&spec.config);
    command.args(["--log-format", "json"]);
    let mut node = Process::spawn(command);
    wait_until("the node serves", WAIT_TIMEOUT, || {
        node.stderr().contains("\"message\":\"serving\"").then_some(())
    });
    let mut second = serve(&spec.config);
    second.args(["--log-format", "json"]);
    let (stderr, code) = expect_failure_with_code(second);
    assert!(code == EXIT_RETRYABLE && stderr.contains("in use by another process"), "{stderr}");
    node.signal(rustix::process::Signal::TERM);
    assert!(node.wait(WAIT_TIMEOUT).expect("the process exits").success());
    for line in node.stderr().lines().chain(stderr.lines()) {
        let object: serde_json::Value = serde_json::from_str(line).expect(line);
        assert!(object["message"].is_string() && object["level"].is_string(), "{line}");
    }
}

#[test]
fn invalid_config_error_names_the_key() {
    let cluster = Cluster::format(3, SINGLE_CELL, "");
    let spec = &cluster.nodes[0];
    let good = std::fs::read_to_string(&spec.config).expect("a configuration");
    let (client, peer) = (spec.client.to_string(), spec.peer.to_string());
    let absent = cluster.directory.path().join("absent").display().to_string();
    let cases: &[(&str, &str, &str)] = &[
        ("node = 1", "node = 1\ntiming.heartbeat_ms = 600", "timing.heartbeat_ms"),
        ("node = 1", "node = 1\ntiming.heartbeat_ms = 0", "timing.heartbeat_ms"),
        ("node = 1", "node = 1\ntiming.election_ms_max = 400", "timing.election_ms_max"),
        ("node = 1", "node = 1\ntiming.read_index_interval_ms = 60", "timing.read_index_interval_ms"),
        ("node = 1", "node = 1\ntiming.election = 5", "election"),
        ("node = 1", "node = 1\nunknown = 5", "unknown"),
        ("node = 1", "node = 9", "`node`"),
        ("node = 1", "", "`node`"),
        ("node = 1", "node = \"one\"", "node"),
        ("node = 1", "node = 1\ncells = 0", "cells"),
        ("node = 1", "node = 1\nlisten.client = \"nowhere\"", "listen.client"),
        ("id = 2", "id = 1", "nodes[1].id"),
        ("id = 2", "id = 2\nport = 1", "port"),
        (&client, &peer, "nodes[0].peer"),
        (&spec.data.display().to_string(), &absent, &absent),
        ("[[nodes]]", "[[nodes", "line"),
    ];
    for (from, to, expected) in cases {
        let bad = good.replacen(from, to, 1);
        assert_ne!(bad, good, "{from} is not in the configuration");
        let file = cluster.directory.path().join("bad.toml");
        std::fs::write(&file, bad).expect("write file");
        let (stderr, code) = expect_failure_with_code(serve(&file));
        assert!(stderr.contains(expected), "`{expected}` is not in: {stderr}");
        // A missing directory may be mounted later.
        assert_eq!(code, if *expected == absent { EXIT_RETRYABLE } else { EXIT_PERMANENT }, "{stderr}");
        assert!(TcpStream::connect(spec.client).is_err() && TcpStream::connect(spec.peer).is_err());
    }
    let stderr = expect_failure(serve(&cluster.directory.path().join("nowhere.toml")));
    assert!(stderr.contains("nowhere.toml"), "{stderr}");
}

#[test]
fn reformatting_and_incomplete_directories_are_rejected() {
    let directory = directory();
    let data = directory.path().join("data");
    format(&data, 1, None, SINGLE_CELL, SEGMENT_MIB);
    let text = data.display().to_string();
    let (status, _, stderr) = run(["format", "--data", &text, "--node", "1"]);
    assert!(!status.success() && stderr.contains("will not be formatted again"), "{stderr}");

    // An unmounted disk looks like an empty directory, or one without segments.
    let cluster = Cluster::format(1, SINGLE_CELL, "");
    let spec = &cluster.nodes[0];
    let kept = cluster.directory.path().join("kept");
    std::fs::rename(&spec.data, &kept).expect("rename directory");
    std::fs::create_dir(&spec.data).expect("create directory");
    let stderr = expect_failure(serve(&spec.config));
    assert!(stderr.contains("not formatted"), "{stderr}");
    // The failed start left nothing that prevents formatting.
    format(&spec.data, 1, None, SINGLE_CELL, SEGMENT_MIB);
    std::fs::remove_dir_all(&spec.data).expect("remove directory");
    std::fs::rename(&kept, &spec.data).expect("rename directory");
    for entry in std::fs::read_dir(&spec.data).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.metadata().expect("a file").len() >= 1024 * 1024 {
            std::fs::remove_file(path).expect("remove file");
        }
    }
    let stderr = expect_failure(serve(&spec.config));
    assert!(stderr.contains("no segment"), "{stderr}");
}

#[test]
fn dev_cluster_rejects_changed_replica_count() {
    let directory = directory();
    let data = directory.path().join("cluster");
    let text = data.display().to_string();
    let (mut process, _) = start_dev(&data, &["--replicas", "1"]);
    process.kill();
    let stderr =
        expect_failure(program(["dev", "--replicas", "3", "--data", &text, "--listen", "127.0.0.1:0"]));
    assert!(stderr.contains("--replicas 1"), "{stderr}");
    let stderr = expect_failure(program(["dev", "--replicas", "2", "--listen", "127.0.0.1:0"]));
    assert!(stderr.contains("1, 3, 5 or 7"), "{stderr}");
}

/// Runs `lockstep` under a lowered limit, without the capabilities that bypass limits.
fn limited(limit: &str, rest: &[&str]) -> Command {
    let mut command = Command::new("sh");
    let drop = if rustix::process::geteuid().is_root() {
        "exec setpriv --bounding-set=-ipc_lock,-sys_resource \"$@\""
    } else {
        "exec \"$@\""
    };
    command.args(["-c", &format!("{limit} && {drop}"), "sh", PROGRAM]).args(rest);
    command
}

fn is_installed(tool: &str) -> bool {
    let found = Command::new("sh").args(["-c", &format!("command -v {tool} >/dev/null")]).status();
    found.is_ok_and(|status| status.success())
}

#[test]
fn low_rlimits_are_reported_with_required_values() {
    if rustix::process::geteuid().is_root() && !is_installed("setpriv") {
        lockstep_local::skip("root bypasses limits, and setpriv is not installed");
        return;
    }
    let cluster = Cluster::format(1, SINGLE_CELL, "");
    let config = cluster.nodes[0].config.display().to_string();
    let serve = ["serve", "--config", &config];
    let stderr = expect_failure(limited("ulimit -n 128", &serve));
    assert!(stderr.contains("RLIMIT_NOFILE") && stderr.contains("128"), "{stderr}");
    assert!(stderr.contains("are needed"), "{stderr}");
    let node = Process::spawn(limited("ulimit -l 64 && ulimit -n 800", &serve));
    leader(&cluster.endpoints(), CellId(0), WAIT_TIMEOUT);
    wait_until("the node falls back", WAIT_TIMEOUT, || node.stderr().contains("io=epoll").then_some(()));
    drop(node);
    lockstep_local::skip_unless!(lockstep_ring::probe::io_uring(0));
    let serve = ["serve", "--config", &config, "--io", "uring"];
    // Linux 6.18 counts rings against this limit, but 7.3 does not. If the node starts, it must grant locks.
    let mut node = Process::spawn(limited("ulimit -l 64", &serve));
    let started = Instant::now();
    let exited = wait_until("the node exits or serves", WAIT_TIMEOUT, || match node.wait(Duration::ZERO) {
        Some(status) => Some(Some(status)),
        None => node.stderr().contains("INFO serving").then_some(None),
    });
    let Some(status) = exited else {
        let (code, _, stderr) = run_cli(&cluster.endpoints(), &["lock", "/ls/a/b", "--", "true"]);
        return assert_eq!(code, Some(0), "neither refused nor serving: {stderr}");
    };
    assert!(started.elapsed() < latency_limit(EXIT_TIMEOUT), "exited after {:?}", started.elapsed());
    let stderr = node.stderr();
    assert!(status.code().is_some_and(|code| code != 0), "{status}: {stderr}");
    assert!(stderr.contains("RLIMIT_MEMLOCK") && stderr.contains("64 KiB"), "{stderr}");
    assert!(stderr.contains("are needed"), "{stderr}");
}
