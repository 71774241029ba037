//! A restore that does not give all members the same state (`docs/ops/restore.md`).

use lockstep_wire::CellId;

use crate::cli::await_stderr;
use crate::connection::Connection;
use crate::support::groups::Fleet;
use crate::{WAIT_TIMEOUT, wait_until};

/// Waits until a node has the first entry of both cells on its disk. The other nodes can commit without it.
fn await_stored(fleet: &Fleet, node: u8) {
    for cell in [CellId(0), CellId(1)] {
        wait_until("the node has stored an entry", WAIT_TIMEOUT, || {
            Connection::open(fleet.client(node), cell).ok()?.status().ok().filter(|status| status.durable > 0)
        });
    }
}

/// Returns three stopped nodes, with a backup in the file `backup`.
fn stopped_fleet() -> Fleet {
    let mut fleet = Fleet::start(3, 2);
    (1..=3).for_each(|node| await_stored(&fleet, node));
    fleet.cli(1).ok("snapshot save backup");
    (1..=3).for_each(|node| fleet.kill(node));
    fleet
}

fn restore_line(fleet: &Fleet, node: u8, arguments: &str) -> String {
    format!("restore --config config --name {} --epoch 1 {arguments} backup", fleet.name(node))
}

/// Restores a stopped fleet, and then gives all nodes but `restored` their previous directories back.
fn restore(fleet: &mut Fleet, restored: &[u8], arguments: &str) {
    let cli = fleet.offline();
    let kept = |node: u8| cli.path(&format!("kept-{node}"));
    for node in 1..=3 {
        std::fs::rename(fleet.data(node), kept(node)).unwrap();
    }
    fleet.start_nodes(&[2, 3]);
    cli.ok(&restore_line(fleet, 1, arguments));
    for node in 1..=3 {
        if restored.contains(&node) {
            fleet.kill(node);
            std::fs::remove_dir_all(kept(node)).unwrap();
        } else {
            fleet.wipe(node);
            std::fs::rename(kept(node), fleet.data(node)).unwrap();
        }
    }
}

#[test]
fn old_node_among_restored_ones_is_named_and_can_be_restored_too() {
    let mut fleet = stopped_fleet();
    fleet.offline().ok(&format!("snapshot save survivor --data {}", fleet.name(1)));
    restore(&mut fleet, &[2, 3], "--grace 0s survivor");
    fleet.start_nodes(&[1, 2, 3]);
    // A restore resets the ids, so both sides can have the same ones.
    let sides = format!(
        "ran on nodes 2 and 3, but the data of epoch 0 is still in use on node 1. \
         If the restore was intended, stop {},",
        fleet.client(1)
    );
    let health = fleet.cli(1).eventually("health", 2, &sides);
    let mut restored = [2, 3].map(|node| fleet.client(node).to_string());
    restored.sort();
    let advice = format!("a mistake, stop {}.", restored.join(" and "));
    assert!(health.contains("partly restored") && health.contains(&advice), "{health:?}");
    for (node, restored) in [(1, 2), (1, 3), (2, 2), (3, 3)] {
        let sides =
            format!("node {restored} was restored with epoch 1, but node 1 still has the data of epoch 0");
        let log = await_stderr(fleet.process(node), &sides);
        assert!(!log.contains("may not vote. Stop it"), "{log}");
    }
    fleet.kill(1);
    fleet.offline().ok(&restore_line(&fleet, 1, "--grace 0s"));
    fleet.start_nodes(&[1]);
    fleet.cli(1).eventually("health", 0, "healthy");
}

/// A node stores its commit index once per second, and applies nothing beyond that without a leader.
#[test]
fn old_node_that_has_applied_nothing_is_named() {
    let mut fleet = Fleet::start(3, 2);
    await_stored(&fleet, 1);
    fleet.kill(1);
    fleet.cli(2).ok("snapshot save backup");
    (2..=3).for_each(|node| fleet.kill(node));
    restore(&mut fleet, &[2, 3], "--grace 0s");
    fleet.start_nodes(&[1, 2]);
    await_stderr(
        fleet.process(1),
        "node 2 was restored with epoch 1, but node 1 still has the data of epoch 0",
    );
}

#[test]
fn restored_node_among_old_ones_is_named_and_can_be_replaced() {
    let mut fleet = stopped_fleet();
    restore(&mut fleet, &[3], "--grace 0s");
    fleet.start_nodes(&[1, 2, 3]);
    let cli = fleet.cli(1);
    cli.eventually("health", 1, "ran on node 3, but the data of epoch 0 is still in use on nodes 1 and 2");
    fleet.wipe(3);
    fleet.start_nodes(&[3]);
    cli.eventually(&format!("members replace 3 {}", fleet.client(3)), 0, "");
    cli.eventually("health", 0, "healthy");
}

#[test]
fn restore_is_recognized_although_it_resets_the_ids_of_replaced_nodes() {
    let mut fleet = Fleet::start(3, 2);
    let cli = fleet.cli(1);
    for node in [2, 3] {
        fleet.wipe(node);
        fleet.start_nodes(&[node]);
        cli.eventually(&format!("members replace {node} {}", fleet.client(node)), 0, "");
        cli.eventually("health", 0, "healthy");
    }
    cli.ok("snapshot save backup");
    (1..=3).for_each(|node| fleet.kill(node));
    restore(&mut fleet, &[3], "--grace 0s");
    fleet.start_nodes(&[1, 2, 3]);
    cli.eventually("health", 1, &format!("If it was a mistake, stop {}.", fleet.client(3)));
    let sides = "node 3 was restored with epoch 1, but node 4 still has the data of epoch 0";
    await_stderr(fleet.process(2), sides);
}

#[test]
fn node_with_another_grace_period_is_named() {
    let mut fleet = stopped_fleet();
    restore(&mut fleet, &[1, 3], "--grace 0s");
    restore(&mut fleet, &[2], "--grace 1m");
    fleet.start_nodes(&[1, 2, 3]);
    let text = "cells 0 and 1: the initial state of node 2 differs from that of nodes 1 and 3";
    assert!(!fleet.cli(1).eventually("health", 2, text).contains("must be online"));
    fleet.wipe(2);
    fleet.offline().ok(&restore_line(&fleet, 2, "--grace 0s"));
    fleet.start_nodes(&[2]);
    fleet.cli(1).eventually("health", 0, "healthy");
}

#[test]
fn no_cell_bootstraps_if_the_members_restored_one_cell_differently() {
    let mut fleet = Fleet::start(3, 2);
    let cli = fleet.cli(1);
    cli.ok("snapshot save backup");
    cli.ok(&format!("lock /ls/{}/job -- true", fleet.namespace(1)));
    cli.ok("snapshot save --cell 1 later");
    (1..=3).for_each(|node| fleet.kill(node));
    restore(&mut fleet, &[1, 3], "--grace 0s");
    restore(&mut fleet, &[2], "--grace 0s later");
    fleet.start_nodes(&[1, 2, 3]);
    // The rejections of a peer share one rate limit, so the log can name either cell and either node.
    await_stderr(fleet.process(1), "has a different initial state");
    cli.eventually("health", 2, "2 of 2 cells; initial states differ");
    for node in 1..=3 {
        let log = fleet.process(node).stderr();
        assert!(!log.contains("cell bootstrapped"), "{log}");
    }
}
