//! TLS between real processes. The `python` target tests other TLS implementations.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use lockstep_wire::CellId;

use crate::cluster::{Cluster, free_port};
use crate::connection::Connection;
use crate::process::{Process, SINGLE_CELL, layout};
use crate::support::http::{http_get, http_request};
use crate::support::reserve_files;
use crate::support::tls::{self, await_log, read, replace, run_as, run_with};
use crate::{WAIT_TIMEOUT, wait_until};

const CELL: CellId = CellId(0);
/// Keeps a busy test machine from causing an election.
const SLOW_ELECTIONS: &str = "timing.election_ms_min = 2000\ntiming.election_ms_max = 2500";

#[track_caller]
fn assert_output((code, output): (Option<i32>, String), expected_code: i32, text: &str) {
    assert!(
        code == Some(expected_code) && output.contains(text),
        "expected {text:?}, got {code:?}: {output}"
    );
}

#[track_caller]
fn await_health(cluster: &Cluster, expected_code: i32, text: &str) {
    wait_until(text, WAIT_TIMEOUT, || {
        let (code, output) = run_as(cluster, "admin", "health");
        (code == Some(expected_code) && output.contains(text)).then_some(())
    });
}

fn connect(cluster: &Cluster, name: &str) -> Connection {
    let tls = cluster.tls_options(name).load().unwrap();
    Connection::open_with(cluster.nodes[0].client, CELL, tls.as_ref()).unwrap()
}

#[test]
fn commands_and_joining_work_over_tls() {
    let mut cluster = tls::format(2, layout(2, 2), "");
    cluster.start_all();
    await_health(&cluster, 0, "healthy");
    let root = cluster.directory.path().display();
    let (seed, client, peer) = (cluster.nodes[0].client, free_port(), free_port());
    cluster.cert("certs", "node node-3 --host 127.0.0.1");
    let join = format!(
        "format --join {seed} --client {client} --peer {peer} --data {root}/3 --config {root}/3.toml \
         --segment-mib 1"
    );
    assert_output(run_with(cluster.tls_flags("admin"), &join), 70, "the new node's certificate");
    cluster.cert("certs", "node other --host 127.0.0.9");
    assert_output(run_with(cluster.tls_flags("other"), &join), 70, &format!("is not valid for {client}"));
    assert_output(run_with(cluster.tls_flags("node-3"), &join), 0, "wrote");
    let (config, odd) = (format!("{root}/3.toml"), format!("{root}/odd.toml"));
    fs::write(&odd, format!("admins = ['cert:admin']\n{}", read(config.as_ref()))).unwrap();
    let odd_node = Process::start(["serve", "--config", &odd]);
    assert_output(run_as(&cluster, "admin", &format!("members add {client}")), 70, "other `admins`");
    drop(odd_node);
    let _node = Process::start(["serve", "--config", &config]);
    for command in [
        "lock /ls/a/job -- true",
        "get /ls/a/job",
        "status",
        &format!("snapshot save {root}/backup"),
        &format!("members add {client}"),
        "transfer-leader --cell 1",
    ] {
        assert_output(run_as(&cluster, "admin", command), 0, "");
    }
    for command in ["ca local", "client admin"] {
        assert_output(run_with(vec![], &format!("cert {command} --dir {root}/certs")), 70, "already exists");
    }
    for name in ["ca", "../a", "a/b"] {
        assert_output(
            run_with(vec![], &format!("cert client {name} --force --dir {root}/certs")),
            70,
            "name",
        );
    }
    assert_eq!(fs::metadata(cluster.tls_file("ca.key")).unwrap().permissions().mode() & 0o777, 0o600);
}

#[test]
fn failed_handshakes_are_explained_at_both_ends() {
    let mut cluster = tls::format(1, SINGLE_CELL, "");
    cluster.cert("certs", "client old --valid-for 0s");
    cluster.cert("other", "ca local");
    cluster.cert("other", "client foreign");
    cluster.cert("staging", "ca staging");
    cluster.cert("staging", "client visitor");
    cluster.start_all();
    await_health(&cluster, 0, "healthy");
    wait_until("the certificate expires", WAIT_TIMEOUT, || {
        (run_as(&cluster, "old", "status").0 != Some(0)).then_some(())
    });
    let (client, peer, admin) = (cluster.nodes[0].client, cluster.nodes[0].peer, cluster.tls_flags("admin"));
    let other_ca = vec![format!("--tls-ca={}", cluster.tls_file("../other/ca.crt").display())];
    let staging_ca = format!("--tls-ca={}", cluster.tls_file("../staging/ca.crt").display());
    let visitor = cluster.tls_flags("visitor");
    let (mismatch, at_node) = ("TLS cluster name is for \"staging\"", "credentials for another cluster");
    for (flags, port, at_client, at_node) in [
        (visitor.clone(), client, mismatch, at_node),
        ([&[staging_ca], &visitor[1..]].concat(), client, mismatch, at_node),
        (cluster.tls_flags("old"), client, "it has expired", "certificate expired at"),
        (cluster.tls_flags("foreign"), client, "it is not signed", "certificate is not signed"),
        (other_ca, client, "certificate is not signed", "it is not signed"),
        (admin[..1].to_vec(), client, "requires a client certificate", "presented no certificate"),
        (vec![], client, "plaintext on a TLS port", "plaintext on a TLS port"),
        (admin.clone(), peer, "wrong role", "belongs to client admin, but the node role is required"),
    ] {
        // Only a bad server certificate is an outage. The others are the client's mistakes.
        let (code, health) = if at_client == "certificate is not signed" { (69, 2) } else { (77, 3) };
        assert_output(run_with(flags.clone(), &format!("health --endpoints {port}")), health, at_client);
        // The log is rate-limited.
        wait_until(at_node, WAIT_TIMEOUT, || {
            assert_output(
                run_with(flags.clone(), &format!("get /ls/a/b --endpoints {port}")),
                code,
                at_client,
            );
            cluster.process(0).stderr().contains(at_node).then_some(())
        });
    }
    assert_output(run_as(&cluster, "absent", "status"), 2, "absent.crt");
    assert_output(run_with(admin[1..].to_vec(), "health"), 3, "--tls-ca");
    let mut plain = Cluster::start(1);
    assert_output(
        run_with(admin, &format!("status --endpoints {}", plain.nodes[0].client)),
        69,
        "does not use TLS",
    );
    await_log(&mut plain, 0, "TLS on a plaintext port");
}

#[test]
fn misconfigured_peers_are_explained_at_both_ends() {
    let mut cluster = tls::format(3, SINGLE_CELL, "");
    cluster.cert("other", "ca local");
    cluster.cert("other", "node node-2 --force --host 127.0.0.1");
    let [foreign, plain] = [1, 2].map(|index| &cluster.nodes[index].config);
    assert_output(run_with(vec![], &format!("serve --config {}", foreign.display())), 78, "not signed");
    cluster.cert("certs", "node node-1 --force --host elsewhere");
    let check = format!("serve --check --config {}", cluster.nodes[0].config.display());
    assert_output(run_with(vec![], &check), 0, "not valid for this node's client address");
    replace(foreign, &read(foreign).replace("certs/bundle.crt", "other/ca.crt"));
    replace(plain, read(plain).split("[tls]").next().unwrap());
    cluster.start_all();
    for index in [0, 1] {
        await_log(&mut cluster, index, "the remote certificate is not signed by a trusted CA");
        await_log(&mut cluster, index, "the remote end does not use TLS");
    }
    await_log(&mut cluster, 2, "plaintext on a TLS port");
}

#[test]
fn expiry_broken_files_and_the_deny_list_take_effect_without_a_restart() {
    let (mut cluster, http) = (tls::format(2, SINGLE_CELL, SLOW_ELECTIONS), free_port());
    let config = &cluster.nodes[0].config;
    replace(config, &format!("listen.http = \"{http}\"\n{}http = false\n", read(config)));
    cluster.start_all();
    await_health(&cluster, 0, "healthy");
    cluster.cert("certs", "client stolen");
    let (mut stolen, mut admin) = (connect(&cluster, "stolen"), connect(&cluster, "admin"));

    // The peer link is established with a certificate that then expires.
    cluster.kill(1);
    cluster.cert("certs", "node node-2 --force --host 127.0.0.1 --valid-for 5s");
    cluster.start_node(1);
    cluster.cert("certs", "client brief --valid-for 5s");
    let mut brief = connect(&cluster, "brief");

    cluster.cert("certs", "node node-1 --force --host 127.0.0.1 --valid-for 29d");
    await_health(&cluster, 1, "node 1: a certificate in `tls.cert` expires at");
    replace(&cluster.tls_file("node-1.key"), "broken");
    let show = format!("cert show --fingerprint {}", cluster.tls_file("stolen.crt").display());
    replace(&cluster.tls_file("denied"), &run_with(vec![], &show).1);
    wait_until("the denied client is disconnected", WAIT_TIMEOUT, || stolen.status().err());
    assert_output(run_as(&cluster, "stolen", "status"), 77, "deny-list");
    assert!(run_as(&cluster, "admin", "health").1.contains("node-1.key: no unencrypted PEM private key"));
    let metrics = http_get(http, "/metrics").1.replace("{}", "");
    for line in ["tls_reload_failed 1", "tls_denied_keys 1", "tls_expiry_timestamp_seconds{file=\"cert\"}"] {
        assert!(metrics.contains(line), "{line}");
    }

    wait_until("the expired client is disconnected", WAIT_TIMEOUT, || brief.status().err());
    await_log(&mut cluster, 1, "`tls.cert` expired at");
    let metrics = http_get(http, "/metrics").1;
    assert!(metrics.contains("connections{kind=\"member\"} 4"), "peer connections outlive the certificate");
    cluster.issue_all("certs");
    await_health(&cluster, 0, "healthy");
    admin.status().expect("other connections are unaffected");
}

#[test]
fn rotating_the_ca_under_load_loses_no_lock() {
    tls::rotate_under_load(3, SINGLE_CELL, 50);
}

#[test]
fn handshake_storm_costs_no_session_or_election() {
    let Some(_files) = reserve_files() else { return };
    tls::handshake_storm(200, SLOW_ELECTIONS);
}

#[test]
fn half_open_connections_leave_descriptors_for_the_wal_and_peers() {
    let Some(_files) = reserve_files() else { return };
    tls::half_open_flood(1, SLOW_ELECTIONS);
}

#[test]
fn plaintext_beyond_loopback_must_be_explicit() {
    let cluster = tls::format(1, SINGLE_CELL, "");
    let (path, secure) = (&cluster.nodes[0].config, read(&cluster.nodes[0].config));
    let plain = secure.split("[tls]").next().unwrap();
    let check = |port: &str, config: &str| {
        replace(path, &format!("listen.{port} = \"0.0.0.0:0\"\n{config}"));
        run_with(vec![], &format!("serve --check --config {}", path.display()))
    };
    for port in ["client", "peer", "http"] {
        assert_output(check(port, plain), 78, "`insecure = true`");
        assert_output(check(port, &format!("insecure = true\n{plain}")), 0, "without TLS");
        assert_output(check(port, &secure), 0, "ready to start");
    }
    assert_output(check("http", &format!("{secure}http = false")), 78, "`insecure = true`");
    assert_output(run_with(vec![], "dev --listen 0.0.0.0:0"), 70, "--insecure");
    let join =
        "format --join 127.0.0.1:1 --client 192.0.2.1:1 --peer 192.0.2.1:2 --data new --config new.toml";
    assert_output(run_with(vec![], join), 70, "--insecure");
}

#[test]
fn http_port_rejects_requests_from_web_pages() {
    let http = free_port();
    let config = format!("listen.http = \"{http}\"\nlisten.http_hosts = [\"db1\"]");
    let mut cluster = Cluster::format(1, SINGLE_CELL, &config);
    cluster.start_all();
    await_log(&mut cluster, 0, "serving");
    for (method, headers, expected) in [
        ("GET", "Host: localhost:1", 200),
        ("GET", "Host: [::1]:1", 200),
        ("GET", "Host: DB1:1\r\nOrigin: http://db1:1", 200),
        ("GET", "Host: evil.example\r\nOrigin: http://evil.example", 403),
        ("GET", "Host: 127.0.0.1.evil.example", 403),
        ("GET", "Host: db1:1\r\nOrigin: http://db1:2", 403),
        ("GET", "Host: db1\r\nOrigin: null", 403),
        ("OPTIONS", "Host: db1\r\nOrigin: https://evil.example", 403),
        ("POST", "Host: db1", 405),
    ] {
        let (code, response) = http_request(http, &format!("{method} /version HTTP/1.1\r\n{headers}"));
        assert!(code == expected && !response.contains("access-control"), "{headers}: {response}");
    }
    for method in ["HEAD", "OPTIONS"] {
        assert_eq!(http_request(http, &format!("{method} /livez HTTP/1.0")).0, 200, "{method}");
    }
}
