//! Nodes with a wrong or duplicate identity.

use std::net::SocketAddr;
use std::time::Duration;

use lockstep_wire::request::Request;
use lockstep_wire::{CellId, Incarnation, MemberChange, NodeId, ReplicaRole, Status};

use crate::cli::{Cli, await_stderr};
use crate::cluster::{Cluster, NodeSpec, SEGMENT_MIB, config, free_port, mark_joining};
use crate::hostile::node_state;
use crate::nodes::{configure, connect, start_steady_cluster};
use crate::process::{Process, SINGLE_CELL, format};
use crate::worker::Worker;
use crate::{WAIT_TIMEOUT, wait_until};

const CELL: CellId = CellId(0);
const WRONG_DIRECTORY: &str = "a different data directory than the member";
/// Longer than the election timeout, so that a disturbance would show.
const OBSERVATION: Duration = Duration::from_secs(3);

/// Starts a node outside the cluster, from the directory `stray`. It lists itself in place of the node `id`,
/// or joins if there is none.
fn start_stray(cluster: &Cluster, id: u16, peer: SocketAddr) -> Process {
    let cli = Cli::of(cluster);
    let stray =
        NodeSpec { id, data: cli.path("stray"), config: cli.path("stray.toml"), client: free_port(), peer };
    let mut nodes = cluster.nodes.clone();
    if usize::from(id) > nodes.len() {
        mark_joining(&stray, &nodes);
    }
    nodes.retain(|node| node.id != id);
    nodes.push(stray.clone());
    nodes.sort_by_key(|node| node.id);
    cli.write("stray.toml", &config(&stray, &nodes, ""));
    cli.spawn("serve --config stray.toml")
}

/// Formats `stray` with this cluster's id but a new incarnation, like a leftover from an abandoned cell.
fn format_stray(cluster: &Cluster, id: u16) {
    format(&cluster.directory.path().join("stray"), id, Some(&cluster.id), cluster.layout, SEGMENT_MIB);
}

#[test]
fn stray_node_with_member_id_does_not_disturb_member() {
    let mut cluster = start_steady_cluster();
    let mut worker = Worker::start(&cluster, CELL, 20);
    let healthy = (cluster.leader(CELL) + 1) % 3;
    let id = cluster.nodes[healthy].id;
    cluster.await_caught_up(healthy, CELL);
    let before = cluster.node_status(healthy, CELL).expect("no reply");
    format_stray(&cluster, id);
    let stray = start_stray(&cluster, id, free_port());
    await_stderr(&stray, WRONG_DIRECTORY);
    // After a restart, the links still go to the listed member.
    cluster.kill(healthy);
    std::thread::sleep(Duration::from_millis(500));
    cluster.start_node(healthy);
    let mut connection = connect(&cluster, CELL);
    for _ in 0..30 {
        worker.work(&mut connection, 1);
        std::thread::sleep(OBSERVATION / 30);
    }
    cluster.await_caught_up(healthy, CELL);
    let after = cluster.node_status(healthy, CELL).expect("no reply");
    assert_eq!((after.role, after.term), (ReplicaRole::Follower, before.term));
    cluster.assert_converged(CELL);
}

/// For example, a restored disk image. Peers can detect the duplicate, but not which one is the copy.
#[test]
fn duplicate_node_is_reported() {
    let mut cluster = Cluster::start(3);
    let cli = Cli::of(&cluster);
    let healthy = (cluster.leader(CELL) + 1) % 3;
    let id = cluster.nodes[healthy].id;
    cluster.kill(healthy);
    assert!(cli.command("cp").args(["-a", &format!("data-{id}"), "stray"]).status().unwrap().success());
    cluster.start_node(healthy);
    let _copy = start_stray(&cluster, id, free_port());
    let expected = format!("two processes are running as node {id}");
    wait_until("a peer logs the duplicate", WAIT_TIMEOUT, || {
        (0..3).find(|at| *at != healthy && cluster.process(*at).stderr().contains(&expected))
    });
    cli.eventually("health", 1, &expected);
    assert!((0..3).all(|at| cluster.process(at).is_running()), "a duplicate must not stop a member");
}

/// A member moves without `members move`, and a stray node with its id takes over the old address.
#[test]
fn stray_node_at_old_address_is_not_taken_for_member() {
    let mut cluster = Cluster::start(3);
    let mut worker = Worker::start(&cluster, CELL, 5);
    let third = cluster.leader(CELL);
    let moved = (third + 1) % 3;
    let restarted = (third + 2) % 3;
    cluster.kill(moved);
    cluster.kill(restarted);
    format_stray(&cluster, cluster.nodes[moved].id);
    let stray = start_stray(&cluster, cluster.nodes[moved].id, cluster.nodes[moved].peer);
    await_stderr(&stray, "serving");
    cluster.start_node(restarted);
    await_stderr(cluster.process(restarted), WRONG_DIRECTORY);
    cluster.nodes[moved].peer = free_port();
    configure(&cluster, moved, "");
    cluster.start_node(moved);
    // The two are a majority only if each of them finds the other.
    cluster.kill(third);
    worker.work(&mut connect(&cluster, CELL), 1);
}

/// A joining node is already connected when a different incarnation is added under its id.
#[test]
fn joining_node_is_rejected_once_its_id_is_taken() {
    let cluster = start_steady_cluster();
    format_stray(&cluster, 4);
    let stray = start_stray(&cluster, 4, free_port());
    await_stderr(&stray, "cell bootstrapped");
    let add = MemberChange::AddLearner {
        node: NodeId(4),
        incarnation: Incarnation([99; 16]),
        peer_address: "127.0.0.1:1",
        client_address: "127.0.0.1:2",
    };
    let response = connect(&cluster, CELL).call(&Request::ChangeMembers(add)).expect("no reply");
    assert_eq!(response.reply().status(), Status::Ok);
    await_stderr(&stray, WRONG_DIRECTORY);
}

/// A member's address leads to a node of another cluster.
#[test]
fn node_of_another_cluster_is_rejected() {
    let mut cluster = start_steady_cluster();
    let mut worker = Worker::start(&cluster, CELL, 5);
    let leader = cluster.leader(CELL);
    let replaced = (leader + 1) % 3;
    cluster.kill(replaced);
    let before = node_state(&cluster, leader);

    // Same addresses and node id, different cluster id.
    let member = cluster.nodes[replaced].clone();
    cluster.nodes[replaced].data = cluster.directory.path().join("foreign");
    let foreign = format(&cluster.nodes[replaced].data, member.id, None, SINGLE_CELL, SEGMENT_MIB);
    configure(&cluster, replaced, "");
    cluster.start_node(replaced);
    for id in [cluster.id.clone(), foreign] {
        await_stderr(cluster.process(leader), &id);
        await_stderr(cluster.process(replaced), &id);
    }
    std::thread::sleep(OBSERVATION);
    assert_eq!(node_state(&cluster, leader), before, "a node of another cluster has changed something");
    let status = cluster.node_status(replaced, CELL).expect("no reply");
    assert_eq!((status.term, status.leader, status.committed), (0, 0, 0), "{status:?}");

    // The real member can rejoin.
    cluster.kill(replaced);
    cluster.nodes[replaced] = member;
    configure(&cluster, replaced, "");
    cluster.start_node(replaced);
    cluster.await_caught_up(replaced, CELL);
    worker.verify(&mut connect(&cluster, CELL));
    cluster.assert_converged(CELL);
}
