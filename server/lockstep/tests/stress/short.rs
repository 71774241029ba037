//! The runs that every change must pass. Each takes seconds.

mod checks;
mod flood;
mod groups;
mod kernel;
mod restore;
mod rollback;
mod space;
// Other builds lack the test level.
#[cfg(debug_assertions)]
mod upgrade;

use std::time::{Duration, Instant};

use lockstep_local::latency::latency_limit;
use lockstep_wire::CellId;

use crate::cli::Cli;
use crate::cluster::Cluster;
use crate::load::Load;
use crate::log::recycle_wal;
use crate::moves::move_under_load;
use crate::nodes::{stop, stop_removed};
use crate::process::SINGLE_CELL;
use crate::silence::Trial;
use crate::support::reserve_files;
use crate::support::tls::SLOW_ELECTIONS;
use crate::tls;

const CELL: CellId = CellId(0);

/// Restarts every node gracefully, leader first, as in an upgrade.
#[test]
fn rolling_restart_fails_no_call_and_loses_no_session() {
    let mut cluster = Cluster::start(5);
    let load = Load::start(&cluster.endpoints(), "rolling");
    let first = cluster.leader(CELL);
    for at in (0..5).map(|number| (first + number) % 5) {
        load.await_successes(100);
        let start = Instant::now();
        stop(&mut cluster, at);
        assert!(start.elapsed() < latency_limit(Duration::from_secs(5)), "the shutdown was slow");
        load.await_successes(100);
        let gap = load.longest_gap(start, Instant::now());
        assert!(gap < latency_limit(Duration::from_secs(1)), "no grants for {gap:?}");
        cluster.start_node(at);
        cluster.await_caught_up(at, CELL);
    }
    assert!(load.verify_kept() > 0, "the load keeps some locks");
    load.finish();
    cluster.assert_converged(CELL);
}

/// If latency is checked, the clients must leave before their silence timeout.
#[test]
fn clients_leave_a_frozen_leader_and_keep_their_locks() {
    // The margin is wide, because other tests share the machine.
    Trial { rounds: 3, margin: Duration::from_millis(450), ..Trial::default() }.freeze(3);
}

#[test]
fn all_nodes_are_replaced_under_load_without_loss() {
    let mut cluster = Cluster::start(3);
    let load = Load::start(&cluster.endpoints(), "load");
    load.await_successes(100);
    recycle_wal(&cluster, cluster.leader(CELL));
    for old in 0..3 {
        let new = cluster.add_node("");
        let id = cluster.nodes[new].id;
        let address = cluster.nodes[new].client;
        let cli = Cli::of(&cluster).at(&cluster.endpoints()[old..]);
        cli.eventually(
            &format!("members add {address}"),
            0,
            &format!("cell 0: node {id} added as a learner"),
        );
        cli.ok(&format!("members promote {id}"));
        // The first node is removed while it is dead. The others are running, and one of them leads.
        if old == 0 {
            cluster.kill(old);
        }
        cli.ok(&format!("members remove {}", cluster.nodes[old].id));
        if old > 0 {
            stop_removed(&mut cluster, old, 1);
        }
        load.await_successes(50);
    }
    let cli = Cli::of(&cluster).at(&cluster.endpoints()[3..]);
    assert_eq!(cli.voters(0), [4, 5, 6]);
    // The clients were configured with only the removed nodes, but must still find each new leader.
    let leader = cluster.leader(CELL);
    cluster.kill(leader);
    load.await_successes(50);
    cluster.start_node(leader);
    load.verify_kept();
    load.finish();
    cluster.assert_converged(CELL);

    // A removed node only redirects after a restart.
    cluster.start_node(1);
    cli.at(&[cluster.nodes[1].client]).eventually("members", 0, "node 6");
    cli.fails("members promote 2", 70, "node 2 is not a member of this cell");
    let retired = "cell 0: node 2 is not a member and its id is retired; nothing to do\n";
    assert_eq!(cli.ok("members remove 2"), retired);
}

#[test]
fn clients_follow_repeated_moves_without_errors() {
    move_under_load(3, 4, false);
}

#[test]
fn rotating_the_ca_under_load_loses_no_lock() {
    tls::rotate_under_load(3, SINGLE_CELL, 50);
}

/// This storm is too short to cost a session or cause an election. The one in `tls` is long enough.
#[test]
fn every_client_of_a_handshake_storm_gets_its_lock() {
    let Some(_files) = reserve_files() else { return };
    tls::handshake_storm(200, SLOW_ELECTIONS);
}

#[test]
fn half_open_connections_leave_descriptors_for_the_wal_and_peers() {
    let Some(_files) = reserve_files() else { return };
    tls::half_open_flood(1, SLOW_ELECTIONS);
}
