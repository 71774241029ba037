//! TLS between real processes. The `python` target tests other TLS implementations.

use std::io::Read;
use std::net::{Shutdown, TcpStream};
use std::os::unix::fs::PermissionsExt;

use lockstep_wire::CellId;
use rustix::process::Signal;

use crate::cli::{Cli, await_stderr};
use crate::cluster::{Cluster, free_port};
use crate::connection::Connection;
use crate::process::{SINGLE_CELL, layout};
use crate::support::http::{http_get, http_request};
use crate::support::tls::{self, SLOW_ELECTIONS, cli_as, read, replace};
use crate::{PROGRAM, WAIT_TIMEOUT, wait_until};

const CELL: CellId = CellId(0);

fn connect(cluster: &Cluster, name: &str) -> Connection {
    let tls = cluster.tls_options(name).load().unwrap();
    Connection::open_with(cluster.nodes[0].client, CELL, tls.as_ref()).unwrap()
}

#[test]
fn commands_and_joining_work_over_tls() {
    let mut cluster = tls::format(2, layout(2, 2), "");
    let cli = Cli::of(&cluster);
    let admin = cli_as(&cluster, "node-1");
    cluster.start_all();
    admin.eventually("health", 0, "healthy");
    let client = free_port();
    let peer = free_port();
    cluster.cert("certs", "node node-3 --host 127.0.0.1");
    let shared = cli.read("node-1.toml").replace("node-1.", "node-3.").replace("data-1", "data-3");
    cli.write("3.toml", &format!("cluster.cells = 2\n{shared}"));
    let serve = |file| cli.spawn(&format!("serve --config {file} --name n3 --client {client} --peer {peer}"));

    let add = format!("members add {client}");
    cli.write("odd.toml", &format!("admins = ['cert:admin']\n{}", cli.read("3.toml")));
    let odd_node = serve("odd.toml");
    admin.fails(&add, 70, "other `admins`");
    drop(odd_node);
    let _node = serve("3.toml");
    for line in ["lock /ls/a/job -- true", "get /ls/a/job", "status", "snapshot save backup", &add] {
        admin.ok(line);
    }
    admin.ok("transfer-leader --cell 1");
    for command in ["ca local", "client admin"] {
        cli.fails(&format!("cert {command} --dir certs"), 70, "already exists");
    }
    for name in ["ca", "../a", "a/b"] {
        cli.fails(&format!("cert client {name} --force --dir certs"), 70, "name");
    }
    assert_eq!(cli.path("certs/ca.key").metadata().unwrap().permissions().mode() & 0o777, 0o600);
}

#[test]
fn replacing_a_certificate_prints_the_entry_that_denies_it() {
    let directory = crate::directory();
    let cli = Cli::new(directory.path());
    cli.ok("cert ca local");
    for issue in
        ["cert client old --force", "cert node old --force --host a", "cert proxy old --force --host a"]
    {
        assert_eq!(cli.expect(&format!("{issue} --out new"), 0, "wrote").stderr, "");
        let entry = cli.ok("cert show --fingerprint new/old.crt");
        let output = cli.fails(&format!("{issue} --out new"), 0, &format!("deny-list:\n{entry}"));
        assert!(!output.stdout.contains(entry.split(' ').next().unwrap()), "{output:?}");
        cli.write("new/old.crt", "damaged");
        cli.fails(&format!("{issue} --out new"), 0, "cannot print the fingerprint");
        cli.ok("cert show new/old.crt");
        std::fs::remove_dir_all(cli.path("new")).unwrap();
    }
}

#[test]
fn client_hello_is_answered_only_if_its_connection_is_still_open() {
    let mut cluster = tls::format(1, SINGLE_CELL, "");
    cluster.start_all();
    cli_as(&cluster, "admin").eventually("health", 0, "healthy");
    let address = cluster.nodes[0].client;
    let tls = cluster.tls.clone().unwrap();
    cluster.process(0).freeze();
    let clients = [true, false, true, false].map(|is_closed| {
        let mut stream = TcpStream::connect(address).unwrap();
        tls.connect(&address.to_string()).unwrap().write_tls(&mut stream).unwrap();
        if is_closed {
            stream.shutdown(Shutdown::Write).unwrap();
        }
        (stream, is_closed)
    });
    cluster.process(0).signal(Signal::CONT);
    for (mut stream, is_closed) in clients {
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        assert_eq!(stream.read_exact(&mut [0]).is_err(), is_closed);
    }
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
    cli_as(&cluster, "admin").eventually("health", 0, "healthy");
    cli_as(&cluster, "old").eventually("status", 77, "");
    let client = cluster.nodes[0].client;
    let peer = cluster.nodes[0].peer;
    let admin = cluster.tls_flags("admin");
    let other_ca = vec!["--tls-ca=other/ca.crt".to_owned()];
    let staging_ca = "--tls-ca=staging/ca.crt".to_owned();
    let visitor = cluster.tls_flags("visitor");
    let mismatch = "TLS cluster name is for \"staging\"";
    let at_node = "credentials for another cluster";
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
        let cli = Cli::of(&cluster).at(&[port]).with_flags(&flags);
        cli.expect("health", health, at_client);
        // The log is rate-limited.
        wait_until(at_node, WAIT_TIMEOUT, || {
            cli.fails("get /ls/a/b", code, at_client);
            cluster.process(0).stderr().find(at_node)
        });
    }
    cli_as(&cluster, "absent").fails("status", 2, "absent.crt");
    Cli::of(&cluster).with_flags(&admin[1..]).expect("health", 3, "--tls-ca");
    let mut plain = Cluster::start(1);
    Cli::of(&plain).with_flags(&admin).expect("status", 69, "does not use TLS");
    await_stderr(plain.process(0), "TLS on a plaintext port");
}

#[test]
fn misconfigured_peers_are_explained_at_both_ends() {
    let mut cluster = tls::format(3, SINGLE_CELL, "");
    cluster.cert("other", "ca local");
    cluster.cert("other", "node node-2 --force --host 127.0.0.1");
    let [foreign, plain] = [1, 2].map(|index| &cluster.nodes[index].config);
    let cli = Cli::of(&cluster);
    cli.fails("serve --config node-2.toml", 78, "not signed");
    cluster.cert("certs", "node node-1 --force --host elsewhere");
    cli.expect("serve --check --config node-1.toml", 0, "not valid for this node's client address");
    replace(foreign, &read(foreign).replace("certs/bundle.crt", "other/ca.crt"));
    replace(plain, read(plain).split("[tls]").next().unwrap());
    cluster.start_all();
    for index in [0, 1] {
        await_stderr(cluster.process(index), "the remote certificate is not signed by a trusted CA");
        await_stderr(cluster.process(index), "the remote end does not use TLS");
    }
    await_stderr(cluster.process(2), "plaintext on a TLS port");
}

#[test]
fn expiry_broken_files_and_the_deny_list_take_effect_without_a_restart() {
    let mut cluster = tls::format(2, SINGLE_CELL, SLOW_ELECTIONS);
    let http = free_port();
    let config = &cluster.nodes[0].config;
    replace(config, &format!("listen.http = \"{http}\"\n{}http = false\n", read(config)));
    let cli = cli_as(&cluster, "admin");
    cluster.start_all();
    cli.eventually("health", 0, "healthy");
    cluster.cert("certs", "client stolen");
    let mut stolen = connect(&cluster, "stolen");
    let mut admin = connect(&cluster, "admin");

    // The peer link is established with a certificate that then expires.
    cluster.kill(1);
    cluster.cert("certs", "node node-2 --force --host 127.0.0.1 --valid-for 5s");
    cluster.start_node(1);
    cluster.cert("certs", "client brief --valid-for 5s");
    let mut brief = connect(&cluster, "brief");

    cluster.cert("certs", "node node-1 --force --host 127.0.0.1 --valid-for 29d");
    cli.eventually("health", 1, "node 1: a certificate in `tls.cert` expires at");
    replace(&cluster.tls_file("node-1.key"), "broken");
    replace(&cluster.tls_file("denied"), &Cli::of(&cluster).ok("cert show --fingerprint certs/stolen.crt"));
    wait_until("the denied client is disconnected", WAIT_TIMEOUT, || stolen.status().err());
    cli_as(&cluster, "stolen").expect("status", 77, "deny-list");
    assert!(cli.run("health").contains("node-1.key: no unencrypted PEM private key"));
    let metrics = http_get(http, "/metrics").1.replace("{}", "");
    for line in ["tls_reload_failed 1", "tls_denied_keys 1", "tls_expiry_timestamp_seconds{file=\"cert\"}"] {
        assert!(metrics.contains(line), "{line}");
    }

    wait_until("the expired client is disconnected", WAIT_TIMEOUT, || brief.status().err());
    await_stderr(cluster.process(1), "`tls.cert` expired at");
    let metrics = http_get(http, "/metrics").1;
    assert!(metrics.contains("connections{kind=\"member\"} 6"), "peer connections outlive the certificate");
    cluster.issue_all("certs");
    cli.eventually("health", 0, "healthy");
    admin.status().expect("other connections are unaffected");
}

#[test]
fn append_to_a_deny_list_denies_whatever_its_last_line() {
    let mut cluster = tls::format(1, SINGLE_CELL, "");
    cluster.cert("certs", "client stolen");
    cluster.cert("certs", "client other");
    let cli = Cli::of(&cluster);
    let [stolen, other] =
        ["stolen", "other"].map(|it| cli.ok(&format!("cert show --fingerprint certs/{it}.crt")));
    let append = |list: &str| {
        cli.write("list", list);
        let mut shell = cli.command("sh");
        shell.args(["-c", "\"$0\" cert show --fingerprint certs/stolen.crt >> list", PROGRAM]);
        assert!(shell.status().unwrap().success());
        cli.read("list")
    };
    let bare = other.split(' ').next().unwrap();
    for last in ["### Denied keys ###", "#", "# ", "# keys ", "# keys\r", "\u{feff}", other.trim_end(), bare]
    {
        let list = append(last);
        replace(&cluster.tls_file("denied"), &list);
        cluster.start_node(0);
        cli_as(&cluster, "admin").eventually("health", 0, "healthy");
        assert!(cli_as(&cluster, "stolen").run("status").matches(77, "deny-list"), "{list:?}");
        cluster.kill(0);
    }
    for list in ["", "# keys\r\n", &other] {
        assert_eq!(append(list), format!("{list}{stolen}"));
    }
}

#[test]
fn deny_list_with_an_entry_inside_a_comment_loads_and_fails_health() {
    let mut cluster = tls::format(1, SINGLE_CELL, "");
    cluster.cert("certs", "client stolen");
    let entry = Cli::of(&cluster).ok("cert show --fingerprint certs/stolen.crt");
    let list = format!("### Denied keys ###{entry}");
    replace(&cluster.tls_file("denied"), &list);
    cluster.start_all();
    let cli = cli_as(&cluster, "admin");
    cli.eventually("health", 1, "line 1 of the deny-list has an entry inside a comment");
    replace(&cluster.tls_file("denied"), &format!("{list}{entry}"));
    cli.eventually("health", 0, "healthy");
}

#[test]
fn deny_list_with_cr_line_ends_denies_every_entry() {
    let mut cluster = tls::format(1, SINGLE_CELL, "");
    let mut list = "# Denied keys\n".to_owned();
    for name in ["first", "second"] {
        cluster.cert("certs", &format!("client {name}"));
        list += &Cli::of(&cluster).ok(&format!("cert show --fingerprint certs/{name}.crt"));
    }
    replace(&cluster.tls_file("denied"), &list.replace('\n', "\r"));
    cluster.start_all();
    for name in ["first", "second"] {
        cli_as(&cluster, name).eventually("status", 77, "deny-list");
    }
    cli_as(&cluster, "admin").eventually("health", 0, "healthy");
}

#[test]
fn fingerprint_is_never_that_of_a_ca() {
    let cluster = tls::format(1, SINGLE_CELL, "");
    let cli = Cli::of(&cluster);
    cli.fails("cert show --fingerprint certs/ca.crt", 70, "has only CA certificates");
    cli.write("bundle.crt", &(cli.read("certs/ca.crt") + &cli.read("certs/admin.crt")));
    assert_eq!(
        cli.ok("cert show --fingerprint bundle.crt"),
        cli.ok("cert show --fingerprint certs/admin.crt")
    );
}

#[test]
fn check_and_health_name_the_entries_that_deny_nothing() {
    let mut cluster = tls::format(1, SINGLE_CELL, "");
    let cli = Cli::of(&cluster);
    let check = "serve --check --config node-1.toml";
    assert!(!cli.expect(check, 0, "ready to start").contains("deny-list"));
    let entry = cli.ok("cert show --fingerprint certs/admin.crt");
    replace(&cluster.tls_file("denied"), &format!("### Denied keys ###{entry}"));
    cli.expect(check, 0, "line 1 of the deny-list has an entry inside a comment");

    let ca = cli.ok("cert show certs/ca.crt");
    replace(&cluster.tls_file("denied"), ca.split_once("fingerprint: ").unwrap().1);
    cluster.start_all();
    cli_as(&cluster, "admin").eventually("health", 1, "the deny-list has the key of the CA");
    cli.expect(check, 0, "the deny-list has the key of the CA");
}

#[test]
fn missing_deny_list_is_named_by_its_path() {
    let cluster = tls::format(1, SINGLE_CELL, "");
    let path = cluster.tls_file("denied");
    std::fs::remove_file(&path).unwrap();
    let expected = format!("{}: cannot read the deny-list", path.display());
    Cli::of(&cluster).fails("serve --config node-1.toml", 78, &expected);
}

#[test]
fn plaintext_beyond_loopback_must_be_explicit() {
    let cluster = tls::format(1, SINGLE_CELL, "");
    let cli = Cli::of(&cluster);
    let secure = cli.read("node-1.toml");
    let plain = secure.split("[tls]").next().unwrap();
    let check = |port: &str, config: &str, code, text: &str| {
        cli.write("node-1.toml", &format!("listen.{port} = \"0.0.0.0:0\"\n{config}"));
        cli.expect("serve --check --config node-1.toml", code, text);
    };
    for port in ["client", "peer", "http"] {
        check(port, plain, 78, "`insecure = true`");
        check(port, &format!("insecure = true\n{plain}"), 0, "without TLS");
        check(port, &secure, 0, "ready to start");
    }
    check("http", &format!("{secure}http = false"), 78, "`insecure = true`");
    cli.fails("dev --listen 0.0.0.0:0", 70, "--insecure");
}

#[test]
fn http_port_rejects_requests_from_web_pages() {
    let http = free_port();
    let config = format!("listen.http = \"{http}\"\nlisten.http_hosts = [\"db1\"]");
    let mut cluster = Cluster::format(1, SINGLE_CELL, &config);
    cluster.start_all();
    await_stderr(cluster.process(0), "serving");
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

#[test]
fn strict_check_fails_for_a_certificate_that_others_would_reject() {
    let cluster = tls::format(1, SINGLE_CELL, "");
    let cli = Cli::of(&cluster);
    let check = "serve --check --strict --config node-1.toml";
    cli.ok(check);
    replace(&cluster.tls_file("denied"), &cli.ok("cert show --fingerprint certs/node-1.crt"));
    cli.fails(check, 70, "is on the deny-list");
    cluster.cert("certs", "node node-1 --force --host elsewhere.example.com");
    cli.fails(check, 70, "not valid for this node's client address");
}
