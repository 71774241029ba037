//! Edge cases known from other lock services: maximum-size requests and blocked logging.

use std::io::Write;
use std::net::TcpStream;
use std::process::Stdio;

use lockstep_wire::limit::{CLIENT_ID_BYTES_MAX, NAME_BYTES_MAX, VALUE_BYTES_MAX};
use lockstep_wire::reply::Reply;
use lockstep_wire::request::Request;
use lockstep_wire::{CellId, Nonce, Retry};

use crate::cli::{Cli, expect_exit};
use crate::cluster::Cluster;
use crate::load::Load;
use crate::nodes::{connect, kill_all, start_steady_cluster};
use crate::process::{Process, SINGLE_CELL, Signal};
use crate::session::RawSession;
use crate::{PROGRAM, WAIT_TIMEOUT, wait_until};

const CELL: CellId = CellId(0);

#[test]
fn maximum_size_requests_replay_and_larger_ones_are_rejected() {
    let mut cluster = start_steady_cluster();
    let mut connection = connect(&cluster, CELL);
    let client_id = "i".repeat(CLIENT_ID_BYTES_MAX);
    let name = format!("{:x<NAME_BYTES_MAX$}", "/ls/bulky/");
    let value = [7; VALUE_BYTES_MAX];
    let mut session = RawSession::open(&mut connection, &client_id, 60_000);
    let token = session.lock(&mut connection, &name, &value);
    for request in [
        session.acquire(&format!("{name}x"), 0, b""),
        session.acquire("/ls/bulky/short", 0, &[7; VALUE_BYTES_MAX + 1]),
        Request::OpenSession { client_id: &format!("{client_id}i"), ttl_ms: 60_000, nonce: Nonce([99; 16]) },
    ] {
        let response = connection.call(&request).expect("no reply");
        let Reply::Rejected(rejection) = response.reply() else { panic!("{:?}", response.reply()) };
        assert_eq!(rejection.status.retry(), Retry::Never, "{}", rejection.status.name());
    }
    kill_all(&mut cluster);
    cluster.start_all();
    let response = connect(&cluster, CELL).call(&Request::GetLock { name: &name }).expect("no reply");
    let Reply::Lock(lock) = response.reply() else { panic!("{:?}", response.reply()) };
    let holders: Vec<_> = lock.holders.iter().map(|it| (it.client_id, it.token, it.value)).collect();
    assert_eq!(holders, [(&*client_id, token, &value[..])]);
    cluster.assert_converged(CELL);
}

/// Covers a log file on a full disk and a pipe that is never read.
#[test]
fn node_keeps_serving_with_unwritable_stderr() {
    let cluster = Cluster::format(1, SINGLE_CELL, "");
    let full = std::fs::File::options().write(true).open("/dev/full").expect("the path exists");
    let (_unread, pipe) = std::io::pipe().expect("create pipe");
    for stderr in [Stdio::from(full), Stdio::from(pipe)] {
        let mut command = Cli::of(&cluster).with_env("LOCKSTEP_LOG", "trace").command(PROGRAM);
        command.args(["serve", "--config", "node-1.toml"]);
        let node = Process::spawn_with_stderr(stderr, command);
        connect(&cluster, CELL);
        // Generate more log output than the pipe can buffer.
        for _ in 0..300 {
            let mut stray = TcpStream::connect(cluster.nodes[0].client).expect("connect failed");
            stray.write_all(b"GET / HTTP/1.1\r\n\r\n").expect("send failed");
        }
        let load = Load::start(&cluster.endpoints(), "load");
        // Log rotation sends SIGHUP, which must not stop the node.
        node.signal(Signal::HUP);
        load.await_successes(2_000);
        load.finish();
        node.signal(Signal::TERM);
        expect_exit(node, 0, "");
    }
}

/// Returns a node's log, once it has logged its start at the level `info`.
fn startup_log(filter: &str) -> String {
    let cluster = Cluster::format(1, SINGLE_CELL, "");
    let cli = Cli::of(&cluster).with_env("LOCKSTEP_LOG", filter);
    let mut command = cli.command(PROGRAM);
    command.args(["serve", "--config", "node-1.toml"]);
    let log = std::fs::File::create(cli.path("log")).expect("create file");
    let _node = Process::spawn_with_stderr(log.into(), command);
    wait_until("the node logs its start", WAIT_TIMEOUT, || cli.read("log").find("serving"));
    cli.read("log")
}

#[test]
fn invalid_log_filter_gives_a_warning_and_the_default_level() {
    let lists = ["info audit=info", "info;audit=info", "info:audit=info", "warn,Audit=info"];
    for filter in ["warning", "lockstep-node=debug"].into_iter().chain(lists) {
        let log = startup_log(filter);
        assert!(log.contains("WARN ignoring LOCKSTEP_LOG"), "{filter}: {log}");
    }
}

#[test]
fn log_filter_leaves_other_targets_at_the_default_level() {
    let log = startup_log("lockstep_proxy=debug");
    assert!(!log.contains("LOCKSTEP_LOG"), "{log}");
}
