//! TLS against OpenSSL: its command-line tool, its certificates and Python's `ssl` module.

use std::process::Command;

use lockstep_wire::ClusterId;
use lockstep_wire::hello::Role;

use super::*;
use crate::support::cli::await_stderr;
use crate::support::cluster::free_port;
use crate::support::connection::hello;
use crate::support::http::http_get;
use crate::support::process::SINGLE_CELL;
use crate::support::tls::{self, cli_as, read, replace};

/// Runs a shell script in the certificate directory and returns all output.
#[track_caller]
fn shell(cluster: &Cluster, script: &str) -> String {
    let mut command = Command::new("sh");
    command.args(["-ec", script]).current_dir(cluster.tls_file(""));
    let mut process = Process::spawn(command);
    let status = process.wait(WAIT_TIMEOUT).expect("the script exits");
    assert!(status.success(), "{}", process.stderr());
    process.stdout() + &process.stderr()
}

/// Spawns a client that takes its settings from the environment.
fn spawn_as_admin(cluster: &Cluster, mut command: Command) -> Process {
    for (variable, file) in [("CA", "bundle.crt"), ("CERT", "admin.crt"), ("KEY", "admin.key")] {
        command.env(format!("LOCKSTEP_TLS_{variable}"), cluster.tls_file(file));
    }
    command.env("LOCKSTEP_TLS_NODE_NAMES", "other,db-*.corp").args(["--endpoints", &endpoints(cluster)]);
    Process::spawn(command)
}

fn assert_python_locks(cluster: &Cluster) {
    let mut python = interpreter();
    let mut get = Command::new(support::PROGRAM);
    python.args(["lockstep.py", "lock", NAME]);
    get.args(["get", NAME]);
    let mut holder = spawn_as_admin(cluster, python);
    let fence = fence(&mut holder);
    let mut get = spawn_as_admin(cluster, get);
    get.wait(WAIT_TIMEOUT);
    assert!(get.stdout().contains(&format!("fence {fence} ")));
}

#[test]
fn openssl_and_python_accept_generated_certificates() {
    let http = free_port();
    let mut cluster = tls::format(1, SINGLE_CELL, &format!("listen.http = \"{http}\""));
    cluster.start_all();
    cluster.leader(CELL);
    assert_python_locks(&cluster);

    // The node rejects this Hello inside TLS and closes the connection, which ends `s_client`.
    std::fs::write(cluster.tls_file("hello"), hello(CELL, ClusterId([0xab; 16]), Role::Client)).unwrap();
    replace(&cluster.tls_file("get"), "GET /metrics HTTP/1.1\r\nHost: any\r\n\r\n");
    replace(&cluster.tls_file("cross"), "GET /metrics HTTP/1.1\r\nHost: any\r\nOrigin: https://evil\r\n\r\n");
    cluster.cert("other", "ca local");
    cluster.cert("other", "client foreign");
    let client = cluster.nodes[0].client;
    let peer = cluster.nodes[0].peer;
    for (port, options, expected) in [
        (client, "-cert admin.crt -key admin.key <hello", "abababab"),
        (peer, "-cert node-1.crt -key node-1.key <hello", "abababab"),
        // The first key share is unsupported, which causes a HelloRetryRequest.
        (client, "-cert admin.crt -key admin.key -groups X448:P-256 <hello", "abababab"),
        (peer, "-cert admin.crt -key admin.key <hello", "alert certificate unknown"),
        (client, "<hello", "alert certificate required"),
        (client, "-tls1_2 <hello", "alert protocol version"),
        (http, "<get", "lockstep_tls_expiry_timestamp_seconds"),
        (http, "-cert admin.crt -key admin.key <get", "200 OK"),
        (http, "-cert foreign.crt -key foreign.key <get", "alert unknown ca"),
        (http, "<cross", "403 Forbidden"),
    ] {
        let verify = "-CAfile ca.crt -x509_strict -verify_return_error -verify_ip 127.0.0.1";
        let output =
            shell(&cluster, &format!("openssl s_client -ign_eof {verify} -connect {port} {options} || :"));
        assert!(output.contains(expected) && !output.contains("Session Ticket"), "{options}: {output}");
    }
    assert!(http_get(http, "/livez").1.contains("requires HTTPS"));
}

#[test]
fn certificates_from_a_company_ca_get_roles_by_name() {
    const ISSUE: &str = r#"
        issue() {
            name=$1 ca=$2; shift 2
            openssl req -new -key $name.key -subj /CN=$name "$@" |
                openssl x509 -req -CA $ca.crt -CAkey $ca.key -days 90 -copy_extensions copy -out $name.crt
            cat $ca.crt >>$name.crt
        }
        openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=root -days 90 -keyout bundle.key -out bundle.crt \
            -addext keyUsage=keyCertSign
        openssl ecparam -genkey -name secp384r1 -out issuing.key
        openssl genrsa -traditional -out node-1.key 2048
        openssl ecparam -genkey -name prime256v1 -out node-2.key
        for name in admin printer; do openssl genpkey -algorithm ed25519 -out $name.key; done
        issue issuing bundle -addext basicConstraints=critical,CA:true -addext keyUsage=keyCertSign
        issue node-1 issuing -addext subjectAltName=DNS:db-1.corp,IP:127.0.0.1
        issue node-2 issuing -addext subjectAltName=DNS:db-2.corp,IP:127.0.0.1
        issue admin issuing -addext subjectAltName=URI:spiffe://corp/apps/admin
        issue printer issuing -addext subjectAltName=DNS:printer.corp
    "#;
    let mut cluster = tls::format(2, SINGLE_CELL, "");
    shell(&cluster, ISSUE);
    for node in &cluster.nodes {
        let names = "node_names = ['db-*.corp']\nclient_names = ['spiffe://corp/apps/*']";
        replace(&node.config, &(read(&node.config) + names));
    }
    cluster.start_all();
    assert_python_locks(&cluster);
    assert!(cli_as(&cluster, "admin").run("status").contains("has no role"));
    let status = "status --tls-node-names db-*.corp";
    assert!(cli_as(&cluster, "printer").run(status).contains("wrong role"));

    let hash = "openssl x509 -in admin.crt -noout -pubkey | openssl pkey -pubin -outform der | sha256sum";
    replace(&cluster.tls_file("denied"), &format!("spki-sha256:{}", &shell(&cluster, hash)[..64]));
    await_stderr(cluster.process(0), "denied=1");
    assert!(cli_as(&cluster, "admin").run(status).contains("deny-list"));
}
