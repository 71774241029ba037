//! `lockstep health` and the HTTP endpoints, as used by monitoring.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use lockstep_local::latency::latency_limit;
use lockstep_wire::frame::{self, Assembler};
use lockstep_wire::limit::REPLY_FRAME_BYTES_MAX;
use lockstep_wire::request::kind;

use crate::cli::{Cli, Output, await_stderr};
use crate::cluster::{Cluster, free_port};
use crate::nodes::{STEADY, configure};
use crate::process::layout;
use crate::support::http::http_get;
use crate::{WAIT_TIMEOUT, wait_until};

const TIMEOUT_MIN: Duration = Duration::from_secs(2);
const TIMEOUT_MAX: Duration = Duration::from_secs(12);

/// Repeats `lockstep health` until it exits with `code` and prints `text`. Every run must finish in time.
#[track_caller]
fn await_health(cli: &Cli, options: &str, code: i32, text: &str) -> Output {
    await_report(cli, options, text, |output| output.matches(code, text))
}

#[track_caller]
fn await_report(cli: &Cli, options: &str, condition: &str, is_met: impl Fn(&Output) -> bool) -> Output {
    let mut timeout = TIMEOUT_MIN;
    wait_until(condition, 3 * WAIT_TIMEOUT, || {
        let start = Instant::now();
        let output = cli.run(&format!("health --timeout {}s{options}", timeout.as_secs()));
        let elapsed = start.elapsed();
        // Allow for load from other tests.
        assert!(elapsed < timeout + latency_limit(Duration::from_secs(1)), "it took {elapsed:?}: {output:?}");
        assert_eq!(output.stderr, "", "all output goes to stdout");
        // Each query gets only a part of the timeout, which a busy machine may never meet.
        timeout = TIMEOUT_MAX.min(timeout + Duration::from_secs(1));
        Some(output).filter(&is_met)
    })
}

#[test]
fn health_reports_state_by_exit_code() {
    let mut cluster = Cluster::format(3, layout(10, 2), "");
    let endpoint = cluster.nodes[0].client;
    let victim = cluster.nodes[1].client;
    let cli = Cli::of(&cluster).at(&[endpoint]);
    await_health(&cli, "", 2, &format!("unavailable: no response\nno response from {endpoint}"));
    cluster.start_node(0);
    await_health(&cli, "", 2, "unavailable: 10 of 10 cells; not bootstrapped");
    cluster.start_all();
    assert_eq!(await_health(&cli, "", 0, "").stdout, "healthy: all 10 cells available\n");

    cluster.kill(1);
    let finding = format!(
        "cells 0 to 9: node 2 is not responding at {victim} and is unreachable from the leader; start it, or \
        repair its network. See \"A node is unreachable or rejected\" in docs/ops/runbook.md\n"
    );
    // The summary has more parts while another node is slow.
    let summary = "degraded: all 10 cells available; quorum at risk, member unreachable\n";
    await_report(&cli, "", &finding, |output| {
        output.matches(1, &finding) && output.stdout.starts_with(summary)
    });

    // A frozen node makes the query of every cell time out.
    cluster.process(2).freeze();
    assert_eq!(await_health(&cli, " --json", 2, "").json()["state"], "unavailable");
}

#[test]
fn usage_error_and_outage_have_different_exit_codes() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    cli.at(&[free_port()]).expect("health --timeout 200ms", 2, "");
    cli.expect("health --endpoints nowhere", 3, "");
    cli.eventually("health", 0, "");
    assert_eq!(cli.fails("health --cell 1", 3, "cell 1 does not exist").stdout, "");
}

/// Relays connections to `node`, and changes each reply to a request of the kind `changed`.
fn relay_as_another_version(node: SocketAddr, changed: u16, change: fn(&mut Vec<u8>)) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let relay_replies = move |mut server: TcpStream, mut client: TcpStream| {
        let (mut assembler, mut buffer) = (Assembler::default(), [0; 4096]);
        while let Ok(count @ 1..) = server.read(&mut buffer) {
            let (mut input, mut output) = (&buffer[..count], Vec::new());
            while let Some(reply) = assembler.next(&mut input, REPLY_FRAME_BYTES_MAX).unwrap() {
                let mut bytes = Vec::new();
                frame::encode(&mut bytes, reply.header, |out| out.extend(reply.body));
                if reply.header.kind == changed | kind::REPLY {
                    change(&mut bytes);
                    let (length, checksum) =
                        (u32::try_from(bytes.len() - 8).unwrap(), crc32fast::hash(&bytes[8..]));
                    bytes.splice(..8, [length, checksum].map(u32::to_le_bytes).concat());
                }
                output.extend(bytes);
            }
            _ = client.write_all(&output);
        }
    };
    std::thread::spawn(move || {
        for mut client in listener.incoming().flatten().take(1_000) {
            let mut server = TcpStream::connect(node).unwrap();
            let (from, to) = (server.try_clone().unwrap(), client.try_clone().unwrap());
            std::thread::spawn(move || relay_replies(from, to));
            std::thread::spawn(move || {
                _ = std::io::copy(&mut client, &mut server);
                server.shutdown(Shutdown::Both)
            });
        }
    });
    address
}

#[test]
fn undecodable_reply_is_not_called_an_outage() {
    let cluster = Cluster::start(1);
    let shorten_body: fn(&mut Vec<u8>) = |frame| frame.truncate(frame.len().midpoint(frame::HEADER_BYTES));
    let raise_version: fn(&mut Vec<u8>) = |frame| frame[14] += 1;
    let kinds = [kind::HELLO, kind::MEMBERS, kind::STATUS].into_iter();
    for (changed, change) in kinds.flat_map(|kind| [(kind, shorten_body), (kind, raise_version)]) {
        let cli = Cli::of(&cluster).at(&[relay_as_another_version(cluster.nodes[0].client, changed, change)]);
        let stdout = await_health(&cli, "", 3, "unknown: reply not understood\n").stdout;
        assert!(stdout.contains("may come from another version") && !stdout.contains("respon"), "{stdout}");
    }
}

/// The names and labels of all samples, except the gauges that only a leader reports, and those of
/// namespaces, which appear at their first use.
fn series(metrics: &str) -> Vec<&str> {
    let samples = metrics.lines().filter(|line| line.starts_with("lockstep_") && !line.contains("member="));
    samples
        .filter(|line| !line.starts_with("lockstep_namespace_"))
        .filter_map(|line| line.split(' ').next())
        .collect()
}

/// Like [`http_get`], but waits for a response that covers every shard. A node omits one that stalls for 1 s.
#[track_caller]
fn get_from_all_shards(http: SocketAddr, path: &str) -> (u16, String) {
    let is_omission = |line: &str| {
        line.contains("did not respond within")
            || (line.starts_with("lockstep_shard_responsive") && line.ends_with(" 0"))
    };
    wait_until("every shard responds", WAIT_TIMEOUT, || {
        Some(http_get(http, path)).filter(|(_, response)| !response.lines().any(is_omission))
    })
}

#[test]
fn http_probes_and_metrics_are_served() {
    let http = free_port();
    let mut cluster = Cluster::format(3, layout(4, 2), STEADY);
    configure(&cluster, 0, &format!("listen.http = \"{http}\"\n{STEADY}"));
    cluster.start_node(0);
    await_stderr(cluster.process(0), "serving");
    let (code, response) = get_from_all_shards(http, "/readyz");
    assert!(code == 503 && response.contains("cell 3 has no known leader"), "{response}");
    let idle: Vec<_> = (0..300).map(|_| TcpStream::connect(http).expect("connect failed")).collect();
    let start = Instant::now();
    assert_eq!(get_from_all_shards(http, "/livez").0, 200, "live even without a leader");
    assert!(
        start.elapsed() < latency_limit(Duration::from_secs(3)),
        "the probe has waited behind idle connections"
    );
    drop(idle);
    let initial_metrics = get_from_all_shards(http, "/metrics").1;
    cluster.start_all();
    wait_until("the node is ready", WAIT_TIMEOUT, || {
        (http_get(http, "/readyz?verbose&require-cells").0 == 200).then_some(())
    });
    Cli::of(&cluster).ok("lock /ls/a/b -- true");
    let (code, metrics) = get_from_all_shards(http, "/metrics");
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
    assert!(get_from_all_shards(http, "/readyz?verbose").1.contains("[+] shard 1 is responsive\n"));
    assert!(!http_get(http, "/readyz").1.contains("[+]"));
    assert_eq!(http_get(http, "/locks").0, 404);
}
