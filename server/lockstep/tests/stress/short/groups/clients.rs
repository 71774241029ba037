//! Clients, proxies and commands in a cluster of several groups.

use std::net::SocketAddr;
use std::time::Duration;

use lockstep_client::{BearerToken, Client};
use serde_json::{Value, json};

use crate::cli::{await_stdout, expect_exit};
use crate::cluster::free_port;
use crate::load::{Load, client_config};
use crate::process::{Process, Signal};
use crate::support::groups::Fleet;
use crate::support::http::{http_get, http_post};
use crate::{WAIT_TIMEOUT, block_on, wait_until};

const TTL: Duration = Duration::from_secs(60);

/// Starts a proxy that knows only one node.
fn start_proxy(fleet: &Fleet, node: u8) -> (Process, SocketAddr) {
    let address = free_port();
    let process = fleet.cli(node).spawn(&format!("proxy --listen {address}"));
    await_stdout(&process, "proxy: ");
    (process, address)
}

#[track_caller]
fn json_of(code: u16, response: &str) -> Value {
    assert_eq!(code, 200, "{response}");
    serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap()
}

#[track_caller]
fn call(proxy: SocketAddr, method: &str, body: &Value) -> Value {
    let (code, response) = http_post(proxy, &format!("/v1/{method}"), &body.to_string());
    json_of(code, &response)
}

/// Acquires or confirms a lease through a proxy, and returns its token.
#[track_caller]
fn lease(proxy: SocketAddr, name: &str) -> Value {
    let reply =
        call(proxy, "acquire-lease", &json!({ "name": name, "key": "k".repeat(32), "ttl_ms": 60_000 }));
    assert_eq!(reply["outcome"], "OUTCOME_GRANTED", "{reply}");
    reply["grant"]["token"].clone()
}

/// Waits until a node's dashboard shows the viewer and `cell`.
#[track_caller]
fn await_overview(fleet: &Fleet, node: u8, cell: u16) -> Value {
    wait_until("the dashboard shows the cell", WAIT_TIMEOUT, || {
        let response = Some(http_get(fleet.http(node), "/api/overview")).filter(|(code, _)| *code == 200);
        let is_shown =
            |it: &Value| it["principal"] == "anonymous" && it["cells"][usize::from(cell)]["error"].is_null();
        response.map(|(code, response)| json_of(code, &response)).filter(is_shown)
    })
}

fn lock_name(fleet: &Fleet, cell: u16, name: &str) -> String {
    format!("/ls/{}/{name}", fleet.namespace(cell))
}

#[test]
fn clients_and_proxies_follow_all_cells_to_new_nodes() {
    let port = free_port().port();
    let mut fleet = Fleet::configure(3, 2, &format!("proxy.listen = '{{name}}:{port}'"));
    fleet.init(3);
    let [idle, held, leased, watched, proxied] =
        [(0, "idle"), (1, "held"), (1, "leased"), (1, "watched"), (0, "proxied")]
            .map(|(cell, name)| lock_name(&fleet, cell, name));
    let (_process, proxy) = start_proxy(&fleet, 1);
    let token = lease(proxy, &proxied);
    let session = call(
        proxy,
        "open-session",
        &json!({ "namespace": fleet.namespace(1), "client_id": "a", "ttl_ms": 60_000 }),
    );
    let client = block_on(Client::connect(client_config(&[fleet.client(1)]))).unwrap();
    let guard = block_on(client.lock(&held).acquire()).unwrap();
    let mut own_lease = block_on(client.lock(&leased).lease(TTL).acquire()).unwrap();
    let mut observer = client.observe(&watched);
    assert_eq!(block_on(observer.next()).unwrap(), None);

    fleet.move_cells(1, "0-1", &[4, 5, 6]);
    let (_, metrics) = wait_until("node 1 has retired", WAIT_TIMEOUT, || {
        Some(http_get(fleet.http(1), "/metrics"))
            .filter(|(_, text)| !text.contains("lockstep_raft_has_leader"))
    });
    for sample in ["cell_hosted{cell=\"1\"} 0", "shard_responsive{shard=\"0\"} 1"] {
        assert!(metrics.contains(sample), "{metrics}");
    }
    assert_eq!(http_get(fleet.http(1), "/readyz").0, 200);
    assert_eq!(http_get(fleet.http(1), "/readyz?require-cells").0, 503);
    assert_eq!(http_get(fleet.http(1), "/readyz?require-voter").0, 503);
    fleet.cli(1).eventually("health", 0, "healthy: all 2 cells available");
    assert_eq!(await_overview(&fleet, 1, 1)["cells"][1]["members"][0]["node"], 4);
    for embedded in [1, 4].map(|node| SocketAddr::new(fleet.client(node).ip(), port)) {
        assert_eq!(lease(embedded, &proxied), token);
    }

    (1..=3).for_each(|node| fleet.kill(node));
    assert_eq!(lease(proxy, &proxied), token);
    call(proxy, "keep-alive", &json!({ "session": session["session"] }));
    block_on(async {
        guard.set_value("still held").await.unwrap();
        own_lease.renew(TTL).await.unwrap();
        let _watched = client.lock(&watched).acquire().await.unwrap();
        assert!(tokio::time::timeout(WAIT_TIMEOUT, observer.next()).await.unwrap().unwrap().is_some());
        // The client has never connected to cell 0, and every address that it started with is gone.
        assert!(client.lock(&idle).try_acquire().await.unwrap().is_some());
    });
}

/// The new leader has had no request from the client, which has no session and so sends no keep-alives.
#[test]
fn idle_client_follows_a_move_after_a_change_of_leader() {
    let mut fleet = Fleet::start(3, 1);
    let cli = fleet.cli(1);
    cli.ok("transfer-leader --to 1");
    let client = block_on(Client::connect(client_config(&[fleet.client(1)]))).unwrap();
    let mut lease = block_on(client.lock("/ls/shop/leased").lease(10 * TTL).acquire()).unwrap();
    cli.ok("transfer-leader --to 2");
    fleet.move_cells(1, "0", &[4, 5, 6]);
    (1..=3).for_each(|node| fleet.kill(node));
    block_on(lease.renew(TTL)).unwrap();
}

#[test]
fn groups_keep_granting_while_another_is_powered_off() {
    let mut fleet = Fleet::start(1, 2);
    fleet.move_cells(1, "1", &[3]);
    // Node 1 hosts cell 0, and node 3 hosts cell 1.
    for (down, up, cell) in [(1, 3, 1), (3, 1, 0)] {
        let cli = fleet.cli(up);
        cli.eventually("health", 0, "healthy");
        let load = Load::start_light(&[fleet.client(down), fleet.client(up)], &fleet.namespace(cell));
        load.await_successes(20);
        fleet.process(down).freeze();

        let health = cli.spawn("health");
        let transfer = cli.spawn(&format!("transfer-leader --to {up}"));
        let identity = cli.spawn("whoami");
        let (_process, proxy) = start_proxy(&fleet, up);
        lease(proxy, &lock_name(&fleet, cell, "proxied"));
        assert_eq!(http_get(proxy, "/readyz").0, 200);
        cli.ok(&format!("lock {} -- true", lock_name(&fleet, cell, "new")));
        let overview = await_overview(&fleet, up, cell);
        assert_eq!(overview["cells"][usize::from(cell)]["leader"], up);
        expect_exit(identity, 0, "anonymous");
        expect_exit(transfer, 0, &format!("cell {cell}: node {up} is already the leader"));
        expect_exit(health, 2, &format!("cell {}: no member responded at {}", 1 - cell, fleet.client(down)));

        load.await_successes(20);
        load.verify_kept();
        load.finish();
        fleet.process(down).signal(Signal::CONT);
    }
}

#[test]
fn secured_cluster_is_administered_across_groups() {
    let tls = "tls = { ca = 'ROOT/ca.crt', cert = 'ROOT/node.crt', key = 'ROOT/node.key' }";
    let mut fleet = Fleet::configure(1, 2, &format!("admins = ['cert:ops']\n{tls}"));
    let hosts: Vec<String> = (1..=3).map(|node| format!("--host {}", fleet.name(node))).collect();
    for command in ["ca test", &format!("node node {}", hosts.join(" ")), "client ops"] {
        fleet.offline().ok(&format!("cert {command} --dir ."));
    }
    fleet.flags = ["--tls-ca=ca.crt", "--tls-cert=ops.crt", "--tls-key=ops.key"].map(str::to_owned).into();
    fleet.variables.push(("LOCKSTEP_TEST_LEVEL", "1".to_owned()));
    fleet.init(1);
    fleet.move_cells(1, "0", &[2]);
    fleet.move_cells(1, "1", &[3]);

    let namespace = fleet.namespace(0);
    let name = lock_name(&fleet, 0, "job");
    let [token, unknown] = [7, 8].map(|byte| BearerToken::from_random([byte; 32]));
    let principal = format!("[principals.'token:ci']\ntokens = ['{}']", token.hash());
    fleet
        .offline()
        .write("policy.toml", &format!("{principal}\n[namespaces.{namespace}]\nlock = ['token:ci']"));
    fleet.cli(1).prints("policy apply policy.toml", "cells 0 and 1: applied");
    fleet.cli(3).prints(&format!("namespace move {namespace} --to-cell 1"), "from cell 0 to cell 1");
    // Node 1 has retired, and node 3 lacks cell 0. Both redirect any credentials.
    for node in [1, 3] {
        let with = |token: &BearerToken| fleet.cli(node).with_env("LOCKSTEP_AUTH_TOKEN", token.expose());
        with(&token).ok(&format!("lock {name} -- true"));
        with(&unknown).fails(&format!("get {name}"), 77, "UNAUTHENTICATED");
    }
    let mut levels = fleet.cli(1).json("upgrade");
    assert_eq!([&levels["members"][0]["node"], &levels["members"][1]["node"]], [2, 3]);
    // Other builds lack the test level.
    if cfg!(debug_assertions) {
        levels = fleet.cli(2).json(&format!("upgrade --to {}", levels["available"]));
        assert_eq!(levels["raised"], json!([0, 1]));
    }
}
