//! The proxy of a node whose data directory is empty.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener, TcpStream};

use crate::cli::{await_stderr, expect_exit};
use crate::cluster::free_port;
use crate::support::groups::Fleet;
use crate::support::http::http_get;
use crate::{WAIT_TIMEOUT, wait_until};

const WAITING: &str = "the data directory is empty";

/// Returns one node that has not started, and the address of its proxy.
fn configure() -> (Fleet, SocketAddr) {
    let port = free_port().port();
    let fleet = Fleet::configure(1, 1, &format!("proxy.listen = '{{name}}:{port}'"));
    let proxy = SocketAddr::new(fleet.client(1).ip(), port);
    (fleet, proxy)
}

#[test]
fn callers_are_refused_until_the_node_has_data() {
    let (mut fleet, proxy) = configure();
    fleet.start_nodes(&[1]);
    await_stderr(fleet.process(1), WAITING);
    assert_eq!(TcpStream::connect(proxy).unwrap_err().kind(), ErrorKind::ConnectionRefused);
    fleet.cli(1).ok("init --ignore-peers");
    wait_until("the proxy is ready", WAIT_TIMEOUT, || (http_get(proxy, "/readyz").0 == 200).then_some(()));
}

#[test]
fn taken_port_fails_before_and_after_the_wait() {
    let (fleet, proxy) = configure();
    let serve = format!("serve --config config --name {}", fleet.name(1));
    let conflict = format!("cannot listen on {proxy}");
    let taken = TcpListener::bind(proxy).unwrap();
    let before = fleet.offline().run(&serve);
    assert!(before.contains(&conflict) && !before.contains(WAITING), "{before:?}");
    drop(taken);

    let node = fleet.offline().spawn(&serve);
    await_stderr(&node, WAITING);
    let _taken = TcpListener::bind(proxy).unwrap();
    let _init = fleet.cli(1).spawn("init --ignore-peers");
    let after = expect_exit(node, before.code.unwrap(), &conflict);
    assert!(!after.contains("serving"), "{after:?}");
}
