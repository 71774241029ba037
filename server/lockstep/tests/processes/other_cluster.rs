//! Endpoints that have come to belong to another cluster, and `LOCKSTEP_CLUSTER_ID`.

use std::net::SocketAddr;
use std::path::Path;

use lockstep_wire::CellId;

use crate::cli::{Cli, await_stderr, expect_exit};
use crate::cluster::{Cluster, SEGMENT_MIB, free_port};
use crate::nodes::configure;
use crate::process::{Process, SINGLE_CELL};
use crate::support::groups::Fleet;
use crate::support::http::{http_get, http_post};
use crate::{PROGRAM, WAIT_TIMEOUT, directory, wait_until};

const VARIABLE: &str = "LOCKSTEP_CLUSTER_ID";
const HOLD: &str = "lease acquire /ls/shop/job --ttl 10m --key-file key";

/// Clients start at a random endpoint. Repeats `run`, which returns a client's log, until three logs have
/// named the node of `other`.
#[track_caller]
fn repeat_until_skipped(other: &Cluster, mut run: impl FnMut() -> String) {
    let expected = format!("{}, which belongs to cluster {}", other.endpoints()[0], other.id);
    let skipped = (0..100).filter(|_| run().contains(&expected)).take(3).count();
    assert_eq!(skipped, 3, "too few logs have {expected:?}");
}

/// Checks that the proxy refuses the lock that production holds.
#[track_caller]
fn assert_proxy_serves_production(proxy: SocketAddr) {
    wait_until("the proxy is ready", WAIT_TIMEOUT, || (http_get(proxy, "/readyz").0 == 200).then_some(()));
    let key = lockstep_client::LeaseKey::generate().unwrap();
    let request = serde_json::json!({ "name": "/ls/shop/job", "key": key.expose(), "ttl_ms": 5_000 });
    let (code, response) = http_post(proxy, "/v1/acquire-lease", &request.to_string());
    assert_eq!(code, 423, "{response}");
}

#[test]
fn embedded_proxy_serves_only_the_cluster_of_its_node() {
    let mut production = Cluster::start(3);
    Cli::of(&production).ok(HOLD);
    production.kill(2);
    let addresses = [(production.nodes[2].client, free_port())];
    let mut other = Cluster::format_at(directory(), &addresses, SINGLE_CELL, SEGMENT_MIB, "");
    other.start_all();
    other.leader(CellId(0));
    let proxy = free_port();
    configure(&production, 0, &format!("proxy.listen = '{proxy}'"));
    repeat_until_skipped(&other, || {
        production.kill(0);
        production.start_node(0);
        await_stderr(production.process(0), "serving");
        assert_proxy_serves_production(proxy);
        production.process(0).stderr()
    });
}

/// Two clusters, and commands that list both and expect the first.
struct Stale {
    production: Cluster,
    other: Cluster,
    cli: Cli,
}

fn stale_endpoints() -> Stale {
    let production = Cluster::start(1);
    let other = Cluster::start(1);
    Cli::of(&production).ok(HOLD);
    let endpoints = [other.endpoints(), production.endpoints()].concat();
    let cli = Cli::of(&production).at(&endpoints).with_env(VARIABLE, &production.id);
    Stale { production, other, cli }
}

#[test]
fn separate_proxy_skips_another_cluster() {
    let stale = stale_endpoints();
    repeat_until_skipped(&stale.other, || {
        let address = free_port();
        let proxy = stale.cli.spawn(&format!("proxy --listen {address}"));
        await_stderr(&proxy, "serving");
        assert_proxy_serves_production(address);
        proxy.stderr()
    });
}

#[test]
fn commands_skip_another_cluster_and_health_reports_it() {
    let Stale { production, other, cli } = &stale_endpoints();
    repeat_until_skipped(other, || cli.expect("lock --try /ls/shop/job -- true", 75, "").stderr);
    repeat_until_skipped(other, || {
        let output = cli.expect("status --json", 0, "");
        assert_eq!(output.json()["cluster"], production.id);
        output.stderr
    });
    cli.prints("snapshot save backup", &production.id);
    let report = cli.expect("health", 2, "several clusters").stdout;
    assert!(report.contains(&other.id), "{report}");

    let only_other = cli.at(&other.endpoints());
    for line in ["lock --try /ls/shop/job -- true", "get /ls/shop/job", "status", "snapshot save second"] {
        let output = only_other.fails(line, 69, &other.id);
        assert!(output.contains(&production.id), "{output:?}");
    }
    only_other.expect("health", 2, &other.id);
    only_other.with_env(VARIABLE, "").ok("lock --try /ls/shop/job -- true");
}

#[test]
fn rust_client_reads_the_variable() {
    let Stale { production, other, cli } = &stale_endpoints();
    let example = Path::new(PROGRAM).with_file_name("examples").join("transfer");
    let start = |cli: &Cli| Process::spawn(cli.command(&example));
    expect_exit(start(cli), 0, "with fences");
    let output = expect_exit(start(&cli.at(&other.endpoints())), 1, &other.id);
    assert!(output.contains(&production.id), "{output:?}");
}

#[test]
fn malformed_id_is_refused_and_not_printed() {
    let directory = directory();
    for value in ["production", &"0".repeat(32), &"a".repeat(33)] {
        let cli = Cli::new(directory.path()).with_env(VARIABLE, value);
        for (line, code) in [("status", 2), ("proxy --listen 127.0.0.1:0", 70)] {
            assert!(!cli.fails(line, code, VARIABLE).contains(value));
        }
    }
}

#[test]
fn nodes_init_and_restore_ignore_the_variable() {
    let mut fleet = Fleet::configure(1, 1, "");
    fleet.variables.push((VARIABLE, "7".repeat(32)));
    fleet.init(1);
    fleet.cli(1).prints("init", "already initialized");
    let cli = fleet.cli(1).with_env(VARIABLE, "");
    cli.ok("snapshot save backup");

    let restore = format!("restore --config config --name {} --epoch 1 --grace 0s backup", fleet.name(1));
    fleet.offline().fails(&restore, 70, "serves cell");
    fleet.wipe(1);
    fleet.start_nodes(&[1]);
    await_stderr(fleet.process(1), "the data directory is empty");
    fleet.offline().ok(&restore);

    // A restore keeps the id, and a new node has none yet.
    let id = cli.eventually("status --json", 0, "").json()["cluster"].as_str().unwrap().to_owned();
    fleet.variables = vec![(VARIABLE, id)];
    fleet.move_cells(1, "0", &[2]);
}
