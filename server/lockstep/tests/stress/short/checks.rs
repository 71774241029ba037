//! Faults that an operator's checks must report before they cause an outage. Needs root.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

use lockstep_client::BearerToken;
use lockstep_local::skip;

use crate::cli::{Cli, await_stderr};
use crate::cluster::{Cluster, SEGMENT_MIB, free_port};
use crate::network::{Network, without_route};
use crate::process::{Process, SINGLE_CELL};
use crate::support::http::http_get;
use crate::support::tls::SLOW_ELECTIONS;
use crate::volume::Volume;
use crate::{WAIT_TIMEOUT, directory, wait_until};

const HTTP_PORT: u16 = 7402;

/// Runs `test` at the switch, with three plaintext nodes on separate hosts. Node 1 leads.
fn with_three_hosts(test: impl FnOnce(&Network, &Cluster) + Send) {
    without_route(|| {
        let network = match Network::build(3) {
            Ok(network) => network,
            Err(reason) => return skip(reason),
        };
        let root = directory();
        let backups = root.path().join("backups");
        std::fs::create_dir(&backups).unwrap();
        let config = format!(
            "insecure = true\nlisten.http = '0.0.0.0:{HTTP_PORT}'\nleader_priority = {{ n1 = 2 }}\n\
             backup = {{ url = {backups:?}, interval = '1s' }}\n\
             timing.rebalance_delay_ms = 2500\n{SLOW_ELECTIONS}"
        );
        let addresses = network.node_addresses(3);
        let mut cluster = Cluster::format_at(root, &addresses, SINGLE_CELL, SEGMENT_MIB, &config);
        for node in 0..3 {
            network.run_at(node, || cluster.start_node(node));
        }
        network.run_at_switch(|| {
            await_sample(&cluster, 0, "lockstep_raft_is_leader{cell=\"0\"} 1");
            Cli::of(&cluster).eventually("health", 0, "healthy");
            test(&network, &cluster);
        });
    });
}

#[track_caller]
fn await_sample(cluster: &Cluster, node: usize, sample: &str) {
    let http = SocketAddr::new(cluster.nodes[node].client.ip(), HTTP_PORT);
    wait_until(sample, WAIT_TIMEOUT, || {
        TcpStream::connect(http).ok()?;
        http_get(http, "/metrics").1.find(sample)
    });
}

#[test]
fn followers_that_cannot_reach_each_other_are_reported() {
    with_three_hosts(|network, cluster| {
        let cli = Cli::of(cluster);
        let sample = |value| format!("lockstep_raft_peer_connected{{cell=\"0\",member=\"3\"}} {value}");
        network.cut(1, 2);
        network.cut(2, 1);
        cli.eventually("health", 1, "; followers partitioned\ncell 0: nodes 2 and 3 ");
        await_sample(cluster, 1, &sample(0));
        network.heal(1, 2);
        network.heal(2, 1);
        cli.eventually("health", 0, "healthy");
        await_sample(cluster, 1, &sample(1));
    });
}

/// Follows step 5 of docs/ops/setup.md.
#[test]
fn policy_without_tls_keeps_its_admin_and_the_backups() {
    with_three_hosts(|_, cluster| {
        let cli = Cli::of(cluster);
        let hash = cli.ok("token create ops");
        let admin = format!("[principals.'token:ops']\ntokens = ['{}']\ncluster_admin = true", hash.trim());
        cli.write("token.toml", &admin);
        cli.fails("policy apply token.toml", 2, "would lock out the operators");

        let mut blocks = include_str!("../../../../../docs/ops/setup.md").split("```toml\n").skip(1);
        let policy = blocks.find(|block| block.contains("[principals.anonymous]")).unwrap();
        cli.write("policy.toml", policy.split_once("```").unwrap().0);
        cli.prints("policy apply policy.toml", "applied");
        let saved = || cluster.processes[0].as_ref().unwrap().stderr().matches("saved a backup").count();
        let before = saved();
        wait_until("backups continue", WAIT_TIMEOUT, || (saved() > before + 1).then_some(()));
        cli.ok("lock /ls/shop/job -- true");
        cli.prints("policy apply policy.toml", "unchanged");
    });
}

#[test]
fn proxy_sends_no_token_to_another_host_without_tls() {
    with_three_hosts(|_, cluster| {
        let (_proxy, address) = cluster.start_proxy(&[]).unwrap();
        let post = |method: &str, headers: &str, body: &str| {
            let mut stream = TcpStream::connect(address).unwrap();
            stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
            let request = format!(
                "POST /v1/{method} HTTP/1.1\r\nHost: {address}\r\n{headers}Connection: close\r\n\
                 Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
                body.len()
            );
            stream.write_all(request.as_bytes()).unwrap();
            let mut response = String::new();
            stream.read_to_string(&mut response).unwrap();
            response
        };
        let token = format!("Authorization: Bearer {}\r\n", BearerToken::from_random([7; 32]).expose());
        let assert_refused = |method: &str, body: &str| {
            let response = post(method, &token, body);
            let is_refused = response.starts_with("HTTP/1.1 401") && response.contains("refuses to send");
            assert!(is_refused, "{response}");
        };
        assert_refused("get-lock", r#"{"name":"/ls/shop/job"}"#);
        let opened = post("open-session", "", r#"{"namespace":"shop","ttl_ms":60000}"#);
        let session = opened.split('"').find(|text| text.starts_with("lss_")).expect(&opened);
        let body = format!(r#"{{"session":"{session}"}}"#);
        assert_refused("keep-alive", &body);
        assert!(post("keep-alive", "", &body).starts_with("HTTP/1.1 200"));
    });
}

fn count_children(process: &Process) -> usize {
    let threads = std::fs::read_dir(format!("/proc/{}/task", process.id())).unwrap();
    let children = |thread: std::fs::DirEntry| std::fs::read_to_string(thread.path().join("children"));
    threads.flatten().flat_map(children).map(|pids| pids.split_whitespace().count()).sum()
}

#[test]
fn backup_that_cannot_be_killed_fails_and_is_not_repeated() {
    let root = directory();
    let Some(volume) = Volume::mount(root.path().join("volume")) else {
        return skip("needs permission to mount");
    };
    let http = free_port();
    let config = format!(
        "listen.http = '{http}'\nbackup = {{ url = {:?}, interval = '1s', timeout = '3s' }}",
        volume.path.join("backups")
    );
    std::fs::create_dir(volume.path.join("backups")).unwrap();
    let mut cluster = Cluster::format(1, SINGLE_CELL, &config);
    let cli = Cli::of(&cluster);
    let frozen = volume.freeze();
    cluster.start_all();
    await_stderr(cluster.process(0), "not finished within 3s");
    cli.eventually("health", 1, "; backup failed");
    await_stderr(cluster.process(0), "an earlier backup");
    assert_eq!(count_children(cluster.process(0)), 1);
    let failures = "lockstep_backups_total{outcome=\"failed\"} 0";
    assert!(!http_get(http, "/metrics").1.contains(failures));
    drop(frozen);
    await_stderr(cluster.process(0), "saved a backup");
    cli.eventually("health", 0, "healthy");
}
