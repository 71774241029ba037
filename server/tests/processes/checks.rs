//! Preflight checks: `serve --check` and `check-host`.

use std::net::{TcpListener, TcpStream};
use std::path::Path;

use serde_json::Value;

use crate::cluster::Cluster;
use crate::process::{SINGLE_CELL, run};
use crate::{WAIT_TIMEOUT, directory, wait_until};

/// Asserts that `serve --check` and `serve` fail with the same exit code and message.
#[track_caller]
fn assert_check_and_start_fail(config: &Path, expected: &str) {
    let config = config.display().to_string();
    let (checked, stdout, check_stderr) = run(["serve", "--check", "--config", &config]);
    assert!(!checked.success() && stdout.is_empty(), "{stdout}{check_stderr}");
    assert!(check_stderr.contains(expected), "{expected}: {check_stderr}");
    let (started, _, stderr) = run(["serve", "--config", &config]);
    assert_eq!(checked.code(), started.code(), "{stderr}");
    assert_eq!(check_stderr, stderr);
}

#[test]
fn serve_check_reports_startup_errors_without_serving() {
    let mut cluster = Cluster::format(2, SINGLE_CELL, "");
    let spec = cluster.nodes[0].clone();
    let text = spec.config.display().to_string();
    let (status, stdout, stderr) = run(["serve", "--check", "--config", &text]);
    assert!(status.success(), "{stderr}");
    assert!(stdout.starts_with("node 1 is ready to start"), "{stdout}");
    assert!(TcpStream::connect(spec.client).is_err(), "--check must not listen");

    let port = TcpListener::bind(spec.peer).expect("the check released the port");
    assert_check_and_start_fail(&spec.config, &spec.peer.to_string());
    drop(port);
    let good = std::fs::read_to_string(&spec.config).expect("a configuration");
    let bad = cluster.directory.path().join("bad.toml");
    let other = cluster.nodes[1].data.display().to_string();
    for (from, to, expected) in [
        ("node = 1", "node = 9", "`node`"),
        (&*spec.data.display().to_string(), &*other, "directory belongs to node 2"),
        (&*spec.data.display().to_string(), "/nowhere/at/all", "directory does not exist"),
    ] {
        std::fs::write(&bad, good.replacen(from, to, 1)).expect("write file");
        assert_check_and_start_fail(&bad, expected);
    }
    cluster.start_node(0);
    wait_until("the node serves", WAIT_TIMEOUT, || TcpStream::connect(spec.client).ok());
    let (status, _, stderr) = run(["serve", "--config", &text]);
    assert!(!status.success() && stderr.contains("is in use by another process"), "{stderr}");
    let same_port = format!("proxy.listen = '{}'", spec.client);
    for (edited, is_valid, expected) in [
        (format!("cell_memory_mib = 64\n{good}"), true, &*format!("{} is in use", spec.client)),
        (good.replacen("node = 1", "node = 2", 1), false, "directory belongs to node 1"),
        (format!("listen.client = '192.0.2.1:1'\n{good}"), false, "not a local address"),
        (format!("tls = {{ ca = 'no', cert = 'no', key = 'no' }}\n{good}"), false, "TLS files"),
        (format!("{same_port}\n{good}"), false, "cannot listen"),
    ] {
        std::fs::write(&bad, edited).expect("write file");
        let (status, stdout, stderr) = run(["serve", "--check", "--config", &bad.display().to_string()]);
        assert_eq!(status.success(), is_valid, "{stdout}{stderr}");
        assert!(format!("{stdout}{stderr}").contains(expected), "{expected}: {stdout}{stderr}");
    }
    assert!(cluster.process(0).is_running());
}

#[test]
fn check_host_passes_and_leaves_no_files() {
    lockstep_local::skip_unless!(lockstep_ring::probe::io_uring(1 << 20));
    let directory = directory();
    let path = directory.path().display().to_string();
    let (status, stdout, stderr) = run(["check-host", &path, "--json"]);
    assert!(status.success(), "{stdout}{stderr}");
    let json: Value = serde_json::from_str(&stdout).expect("JSON");
    let observations = json["observations"].as_array().expect("a list");
    for subject in
        ["io_uring", "locked memory", "open files", "direct durable writes", "durable write latency"]
    {
        let observation = observations.iter().find(|observation| observation["subject"] == subject);
        let observation = observation.unwrap_or_else(|| panic!("{subject} was not checked"));
        assert_eq!(observation["status"], "ok", "{observation}");
        assert!(!observation["rationale"].as_str().expect("text").is_empty());
    }
    let figures = &json["figures"];
    assert!(figures["cores"].as_u64().is_some_and(|cores| cores > 0), "{figures}");
    let writes = figures["durable_writes"].as_array().expect("a list");
    assert!(writes.len() > 1 && writes.iter().all(|it| it["p99_us"].is_u64()), "{figures}");
    assert_eq!(std::fs::read_dir(&path).expect("a directory").count(), 0);
}

#[test]
fn check_host_reports_problem_and_fix() {
    let (status, stdout, _) = run(["check-host", "/does/not/exist"]);
    assert_eq!(status.code(), Some(1));
    assert!(stdout.contains("direct durable writes [MISSING]"), "{stdout}");
    assert!(stdout.contains("/does/not/exist") && stdout.contains("create it"), "{stdout}");
    assert!(stdout.ends_with("a node cannot start on this host: fix the items marked MISSING\n"), "{stdout}");
}
