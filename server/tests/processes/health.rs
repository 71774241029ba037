//! `lockstep health` and the HTTP endpoints, as used by monitoring.

use std::net::TcpStream;
use std::time::{Duration, Instant};

use lockstep_local::latency::latency_limit;
use lockstep_wire::CellId;
use rustix::process::Signal;
use serde_json::Value;

use crate::cluster::{Cluster, config, free_port};
use crate::commands::run_cli;
use crate::process::{layout, run};
use crate::support::http::http_get;
use crate::{WAIT_TIMEOUT, wait_until};

const TIMEOUT: Duration = Duration::from_secs(2);

/// Runs `lockstep health` and asserts that it finishes in time. Returns the exit code and stdout.
#[track_caller]
fn health(endpoint: &str, extra_args: &[&str]) -> (Option<i32>, String) {
    let start = Instant::now();
    let arguments = [&["health", "--endpoints", endpoint, "--timeout", "2s"], extra_args].concat();
    let (status, stdout, stderr) = run(arguments);
    let elapsed = start.elapsed();
    // Allow for load from other tests.
    assert!(elapsed < latency_limit(TIMEOUT + Duration::from_secs(1)), "it took {elapsed:?}: {stdout}");
    assert_eq!(stderr, "", "all output goes to stdout");
    (status.code(), stdout)
}

#[test]
fn health_reports_state_by_exit_code_within_timeout() {
    let mut cluster = Cluster::format(3, layout(10, 2), "");
    let endpoint = cluster.nodes[0].client.to_string();
    let (code, stdout) = health(&endpoint, &[]);
    assert_eq!(code, Some(2), "{stdout}");
    assert!(
        stdout.starts_with(&format!("unavailable: no response\nno response from {endpoint}")),
        "{stdout}"
    );

    cluster.start_node(0);
    wait_until("the first node answers", WAIT_TIMEOUT, || cluster.node_status(0, CellId(0)));
    wait_until("every cell is reported as not bootstrapped", WAIT_TIMEOUT, || {
        let (code, stdout) = health(&endpoint, &[]);
        assert_eq!(code, Some(2), "{stdout}");
        stdout.starts_with("unavailable: 10 of 10 cells; not bootstrapped").then_some(())
    });

    cluster.start_all();
    wait_until("all is fine", WAIT_TIMEOUT, || {
        let (code, stdout) = health(&endpoint, &[]);
        (code == Some(0)).then(|| assert_eq!(stdout, "healthy: all 10 cells available\n"))
    });

    let victim = cluster.nodes[1].client;
    cluster.kill(1);
    let expected =
        format!("cells 0 to 9: node 2 is not responding at {victim} and is unreachable from the leader\n");
    wait_until("the dead member is reported", WAIT_TIMEOUT, || {
        let (code, stdout) = health(&endpoint, &[]);
        (code == Some(1) && stdout.contains(&expected)).then(|| {
            assert!(
                stdout.starts_with("degraded: all 10 cells available; quorum at risk, member unreachable\n"),
                "{stdout}"
            );
        })
    });

    // A frozen node makes the query of every cell time out.
    cluster.process(2).freeze();
    let stdout = wait_until("the cells have lost their majority", WAIT_TIMEOUT, || {
        let (code, stdout) = health(&endpoint, &["--json"]);
        (code == Some(2)).then_some(stdout)
    });
    cluster.process(2).signal(Signal::CONT);
    let json: Value = serde_json::from_str(&stdout).expect("JSON");
    assert_eq!(json["state"], "unavailable", "{stdout}");
}

#[test]
fn usage_error_and_outage_have_different_exit_codes() {
    let nowhere = free_port().to_string();
    let code = |arguments: &[&str]| run(arguments).0.code();
    assert_eq!(code(&["health", "--endpoints", &nowhere, "--timeout", "200ms"]), Some(2));
    assert_eq!(code(&["health", "--endpoints", "nowhere"]), Some(3));
    assert_eq!(code(&["health", "--unknown"]), Some(3));
    assert_eq!(code(&["health", "--help"]), Some(0));
    assert_eq!(code(&["status", "--unknown"]), Some(2));
    let mut cluster = Cluster::start(1);
    let endpoint = cluster.nodes[0].client.to_string();
    assert_eq!(code(&["health", "--endpoints", &endpoint]), Some(0));
    let (status, stdout, stderr) = run(["health", "--endpoints", &endpoint, "--cell", "1"]);
    assert_eq!((status.code(), stdout.as_str()), (Some(3), ""), "{stderr}");
    assert!(stderr.contains("cell 1 does not exist"), "{stderr}");
    cluster.kill(0);
}

/// The names and labels of all samples, except the gauges that only a leader reports.
fn series(metrics: &str) -> Vec<&str> {
    let samples = metrics.lines().filter(|line| line.starts_with("lockstep_") && !line.contains("member="));
    samples.filter_map(|line| line.split(' ').next()).collect()
}

#[test]
fn http_probes_and_metrics_are_served() {
    let http = free_port();
    let mut cluster = Cluster::format(3, layout(4, 2), "");
    let spec = &cluster.nodes[0];
    let extra_args = format!("listen.http = \"{http}\"");
    std::fs::write(&spec.config, config(spec, &cluster.nodes, &extra_args)).expect("write file");
    cluster.start_node(0);
    let (code, response) = wait_until("the port is open", WAIT_TIMEOUT, || {
        TcpStream::connect(http).is_ok().then(|| http_get(http, "/readyz"))
    });
    assert!(code == 503 && response.contains("cell 3 has no known leader"), "{response}");
    let idle: Vec<_> = (0..300).map(|_| TcpStream::connect(http).expect("connect failed")).collect();
    let start = std::time::Instant::now();
    assert_eq!(http_get(http, "/livez").0, 200, "live even without a leader");
    assert!(
        start.elapsed() < latency_limit(Duration::from_secs(3)),
        "the probe has waited behind idle connections"
    );
    drop(idle);
    let initial_metrics = http_get(http, "/metrics").1;
    cluster.start_node(1);
    cluster.start_node(2);
    wait_until("the node is ready", WAIT_TIMEOUT, || {
        (http_get(http, "/readyz?verbose").0 == 200).then_some(())
    });
    let (code, _, stderr) = run_cli(&cluster.endpoints(), &["lock", "/ls/a/b", "--", "true"]);
    assert_eq!(code, Some(0), "{stderr}");
    let (code, metrics) = http_get(http, "/metrics");
    assert_eq!(code, 200);
    for sample in [
        "lockstep_raft_has_leader{cell=\"3\"} 1",
        "lockstep_shard_iteration_duration_seconds_count{shard=\"1\"} ",
        "lockstep_wal_write_duration_seconds_bucket{le=\"+Inf\",shard=\"0\"} ",
        "process_open_fds ",
        "lockstep_digest_mismatches_total{cell=\"3\"} 0",
        "lockstep_snapshot_last_success_timestamp_seconds{cell=\"3\"} ",
        "lockstep_wal_space_available_bytes{shard=\"1\"} ",
        "lockstep_connections{kind=\"proxy\"} 0",
        "\",revision=\"",
        "\",level=\"",
        "\",io=\"",
    ] {
        assert!(metrics.contains(sample), "{sample} is missing in:\n{metrics}");
    }
    assert!(initial_metrics.contains("lockstep_holds_ended_total{cell=\"0\",reason=\"expired\"} 0"));
    assert_eq!(series(&initial_metrics), series(&metrics), "all series exist from startup");
    assert!(http_get(http, "/readyz?verbose").1.contains("[+] shard 1 is responsive\n"));
    assert!(!http_get(http, "/readyz").1.contains("[+]"));
    assert_eq!(http_get(http, "/locks").0, 404);
}
