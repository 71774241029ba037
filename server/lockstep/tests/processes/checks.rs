//! Preflight checks: `serve --check` and `check-host`.

use std::net::{TcpListener, TcpStream};

use crate::cli::{Cli, await_stderr};
use crate::cluster::Cluster;
use crate::directory;
use crate::process::SINGLE_CELL;

/// Asserts that `serve --check` and `serve` fail with the same exit code and message.
#[track_caller]
fn assert_check_and_start_fail(cli: &Cli, config: &str, expected: &str) {
    cli.write("edited.toml", config);
    let checked = cli.run("serve --check --config edited.toml");
    assert!(
        checked.code != Some(0) && checked.stdout.is_empty() && checked.contains(expected),
        "{checked:?}"
    );
    let started = cli.run("serve --config edited.toml");
    assert_eq!((checked.code, checked.stderr), (started.code, started.stderr));
}

#[test]
fn serve_check_reports_startup_errors_without_serving() {
    let mut cluster = Cluster::format(2, SINGLE_CELL, "");
    let cli = Cli::of(&cluster);
    let spec = cluster.nodes[0].clone();
    let good = cli.read("node-1.toml");
    cli.prints("serve --check --config node-1.toml", "node 1 is ready to start");
    assert!(TcpStream::connect(spec.client).is_err(), "--check must not listen");

    let port = TcpListener::bind(spec.peer).expect("the check released the port");
    assert_check_and_start_fail(&cli, &good, &spec.peer.to_string());
    drop(port);
    for (from, to, expected) in [
        ("'n1'", "'n9'", "`cluster.members`"),
        ("data-1", "data-2", "directory belongs to node 2"),
        ("data-1", "", "contains unrelated files"),
    ] {
        assert_check_and_start_fail(&cli, &good.replacen(from, to, 1), expected);
    }
    cluster.start_node(0);
    await_stderr(cluster.process(0), "serving");
    for (edited, is_valid, expected) in [
        (format!("cell_memory_mib = 64\n{good}"), true, &*format!("{} is in use", spec.client)),
        (good.replacen("'n1'", "'n2'", 1), false, "directory belongs to node 1"),
        (format!("listen.client = '192.0.2.1:1'\n{good}"), false, "not a local address"),
        (format!("tls = {{ ca = 'no', cert = 'no', key = 'no' }}\n{good}"), false, "TLS files"),
        (format!("proxy.listen = '{}'\n{good}", spec.client), false, "cannot listen"),
    ] {
        cli.write("edited.toml", &edited);
        let output = cli.run("serve --check --config edited.toml");
        assert!((output.code == Some(0)) == is_valid && output.contains(expected), "{expected}: {output:?}");
    }
    assert!(cluster.process(0).is_running());
}

#[test]
fn serve_check_creates_no_directory() {
    let cluster = Cluster::format(1, SINGLE_CELL, "");
    let cli = Cli::of(&cluster);
    cli.write("edited.toml", &cli.read("node-1.toml").replacen("data-1", "new/data", 1));
    cli.prints("serve --check --config edited.toml", "does not exist yet");
    assert!(!cli.path("new").exists());
    let node = cli.spawn("serve --config edited.toml");
    await_stderr(&node, "the data directory is empty");
    assert!(cli.path("new/data").exists());
}

#[test]
fn explicit_memory_quota_wins_with_a_warning_if_it_cannot_fit() {
    let cluster = Cluster::format(1, SINGLE_CELL, "");
    let cli = Cli::of(&cluster);
    cli.fails("serve --check --config node-1.toml", 0, "derived the memory quota from");
    cli.write("edited.toml", &format!("cell_memory_mib = 100000000\n{}", cli.read("node-1.toml")));
    let node = cli.spawn("serve --config edited.toml");
    let log = await_stderr(&node, "serving");
    assert!(log.contains("the kernel may kill it") && log.contains("cell_memory_mib=100000000"), "{log}");
}

#[test]
fn check_host_passes_and_leaves_no_files() {
    lockstep_local::skip_unless!(lockstep_io::probe::io_uring(1 << 20));
    let directory = directory();
    // More cells would need more than 1,024 open files.
    let json = Cli::new(directory.path()).json("check-host . --cells 2 --shards 1 --io auto");
    assert_eq!(json["shards"][0], serde_json::json!({ "number": 0, "cells": [0, 1], "cpu": null }));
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
    assert_eq!(directory.path().read_dir().expect("a directory").count(), 0);
}

#[test]
fn check_host_reports_problem_and_fix() {
    let missing = "direct durable writes [MISSING]";
    let stdout = Cli::new(directory().path())
        .expect("check-host /does/not/exist --shard-cpus 1023", 1, missing)
        .stdout;
    assert!(stdout.contains("shards [MISSING]") && stdout.contains("cannot run on CPU 1023"), "{stdout}");
    assert!(stdout.contains("/does/not/exist") && stdout.contains("create it"), "{stdout}");
    assert!(
        stdout.ends_with("this host does not meet the requirements: fix the items marked MISSING\n"),
        "{stdout}"
    );
}
