//! `lockstep health`, as monitoring runs it: an exit code, a first line, and an end in time.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use lockstep_wire::CellId;
use rustix::process::Signal;
use serde_json::Value;

use crate::cluster::{Cluster, config, free_port};
use crate::commands::done;
use crate::process::{layout, run};
use crate::{PATIENCE, until};

/// What monitoring waits for an answer.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Asks one endpoint, and gives the exit code and what was said; it must be said in time.
#[track_caller]
fn health(endpoint: &str, more: &[&str]) -> (Option<i32>, String) {
    let began = Instant::now();
    let arguments = [&["health", "--endpoints", endpoint, "--timeout", "2s"], more].concat();
    let (status, said, complained) = run(arguments);
    let took = began.elapsed();
    // The machine is busy with other tests.
    assert!(took < TIMEOUT + Duration::from_secs(1), "it took {took:?}: {said}");
    assert_eq!(complained, "", "all is said on stdout");
    (status.code(), said)
}

#[test]
fn monitoring_is_told_by_the_exit_code_and_in_time() {
    let mut cluster = Cluster::format(3, layout(10, 2), "");
    let endpoint = cluster.places[0].client.to_string();
    let (code, said) = health(&endpoint, &[]);
    assert_eq!(code, Some(2), "{said}");
    assert!(said.starts_with(&format!("not granting: no answer\nno member answers at {endpoint}")), "{said}");

    cluster.start_node(0);
    until("the first node answers", PATIENCE, || cluster.known(0, CellId(0)));
    until("every cell says that it is not born", PATIENCE, || {
        let (code, said) = health(&endpoint, &[]);
        assert_eq!(code, Some(2), "{said}");
        said.starts_with("not granting: 10 of 10 cells; unborn").then_some(())
    });

    cluster.start_all();
    until("all is fine", PATIENCE, || {
        let (code, said) = health(&endpoint, &[]);
        (code == Some(0)).then(|| assert_eq!(said, "fine: all 10 cells grant\n"))
    });

    let victim = cluster.places[1].client;
    cluster.kill(1);
    let wanted = format!("cells 0 to 9: node 2 does not answer at {victim}, nor does the leader hear it\n");
    until("the dead member is missed", PATIENCE, || {
        let (code, said) = health(&endpoint, &[]);
        (code == Some(1) && said.contains(&wanted)).then(|| {
            assert!(
                said.starts_with("degraded: all 10 cells grant; none to spare, member silent\n"),
                "{said}"
            );
        })
    });

    // One that stands still is waited for, in every cell.
    cluster.process(2).stand_still();
    let said = until("the cells have lost their majority", PATIENCE, || {
        let (code, said) = health(&endpoint, &["--json"]);
        (code == Some(2)).then_some(said)
    });
    cluster.process(2).signal(Signal::CONT);
    let json: Value = serde_json::from_str(&said).expect("JSON");
    assert_eq!(json["verdict"], "not granting", "{said}");
}

#[test]
fn a_wrong_command_line_is_told_from_a_cluster_that_grants_nothing() {
    let nowhere = free_port().to_string();
    let code = |arguments: &[&str]| run(arguments).0.code();
    assert_eq!(code(&["health", "--endpoints", &nowhere, "--timeout", "200ms"]), Some(2));
    assert_eq!(code(&["health", "--endpoints", "nowhere"]), Some(3));
    assert_eq!(code(&["health", "--unknown"]), Some(3));
    assert_eq!(code(&["health", "--help"]), Some(0));
    assert_eq!(code(&["status", "--unknown"]), Some(2));
    let mut cluster = Cluster::start(1);
    let endpoint = cluster.places[0].client.to_string();
    assert_eq!(code(&["health", "--endpoints", &endpoint]), Some(0));
    let (status, said, complained) = run(["health", "--endpoints", &endpoint, "--cell", "1"]);
    assert_eq!((status.code(), said.as_str()), (Some(3), ""), "{complained}");
    assert!(complained.contains("there is no cell 1"), "{complained}");
    cluster.kill(0);
}

/// What a node says on its control port: the status code, and the rest.
fn asked_over_http(address: SocketAddr, path: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(address).expect("somebody listens");
    stream.set_read_timeout(Some(PATIENCE)).expect("a timeout can be set");
    write!(stream, "GET {path} HTTP/1.1\r\nHost: node\r\nConnection: close\r\n\r\n").expect("it reads");
    stream.shutdown(Shutdown::Write).expect("there is nothing more to say");
    let mut said = String::new();
    stream.read_to_string(&mut said).expect("it answers in time");
    let code = said.split(' ').nth(1).and_then(|code| code.parse().ok()).expect("a status line");
    (code, said)
}

#[test]
fn orchestration_and_prometheus_ask_a_node_over_http() {
    let http = free_port();
    let mut cluster = Cluster::format(3, layout(4, 2), "");
    let place = &cluster.places[0];
    let more = format!("listen.http = \"{http}\"");
    std::fs::write(&place.config, config(place, &cluster.places, &more)).expect("a file can be written");
    cluster.start_node(0);
    let (code, said) = until("the port is open", PATIENCE, || {
        TcpStream::connect(http).is_ok().then(|| asked_over_http(http, "/readyz"))
    });
    assert!(code == 503 && said.contains("cell 3 has no leader"), "{said}");
    let idle: Vec<_> = (0..300).map(|_| TcpStream::connect(http).expect("somebody listens")).collect();
    let asked = std::time::Instant::now();
    assert_eq!(asked_over_http(http, "/livez").0, 200, "it waits, and it turns");
    assert!(asked.elapsed().as_secs() < 3, "the probe has waited behind idle connections");
    drop(idle);
    cluster.start_node(1);
    cluster.start_node(2);
    until("it is ready", PATIENCE, || (asked_over_http(http, "/readyz?verbose").0 == 200).then_some(()));
    let (code, _, complained) = done(&cluster.endpoints(), &["lock", "/ls/a/b", "--", "true"]);
    assert_eq!(code, Some(0), "{complained}");
    let (code, metrics) = asked_over_http(http, "/metrics");
    assert_eq!(code, 200);
    for sample in [
        "lockstep_raft_has_leader{cell=\"3\"} 1",
        "lockstep_shard_turn_duration_seconds_count{shard=\"1\"} ",
        "lockstep_log_write_duration_seconds_bucket{shard=\"0\",le=\"+Inf\"} ",
        "process_open_fds ",
    ] {
        assert!(metrics.contains(sample), "{sample} is missing in:\n{metrics}");
    }
    assert_eq!(asked_over_http(http, "/locks").0, 404);
}
