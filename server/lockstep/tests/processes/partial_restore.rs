//! A restore that does not give all members the same state (`docs/ops/restore.md`).

use crate::cli::await_stderr;
use crate::support::groups::Fleet;

/// Returns three stopped nodes, with a backup in the file `backup`.
fn stopped_fleet() -> Fleet {
    let mut fleet = Fleet::start(3, 2);
    fleet.cli(1).ok("snapshot save backup");
    (1..=3).for_each(|node| fleet.kill(node));
    fleet
}

fn restore(fleet: &mut Fleet, node: u8, grace: &str) {
    fleet.wipe(node);
    let name = fleet.name(node);
    fleet.offline().ok(&format!("restore --config config --name {name} --epoch 1 --grace {grace} backup"));
}

#[test]
fn old_node_among_restored_ones_is_named_and_can_be_restored_too() {
    let mut fleet = stopped_fleet();
    restore(&mut fleet, 2, "0s");
    restore(&mut fleet, 3, "0s");
    fleet.start_nodes(&[1, 2, 3]);
    let sides = "ran on nodes 2 and 3, but the data of epoch 0 is still in use on node 1. \
        If the restore was intended, stop node 1,";
    let health = fleet.cli(1).eventually("health", 2, sides);
    assert!(
        health.contains("partly restored") && health.contains("a mistake, stop nodes 2 and 3"),
        "{health:?}"
    );
    for (node, restored) in [(1, 2), (1, 3), (2, 2), (3, 3)] {
        let sides =
            format!("node {restored} was restored with epoch 1, but node 1 still has the data of epoch 0");
        let log = await_stderr(fleet.process(node), &sides);
        assert!(!log.contains("may not vote. Stop it"), "{log}");
    }
    restore(&mut fleet, 1, "0s");
    fleet.start_nodes(&[1]);
    fleet.cli(1).eventually("health", 0, "healthy");
}

#[test]
fn restored_node_among_old_ones_is_named_and_can_be_replaced() {
    let mut fleet = stopped_fleet();
    restore(&mut fleet, 3, "0s");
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
    restore(&mut fleet, 3, "0s");
    fleet.start_nodes(&[1, 2, 3]);
    cli.eventually("health", 1, &format!("The restored data is at {}, and the old", fleet.client(3)));
    let sides = "node 3 was restored with epoch 1, but node 4 still has the data of epoch 0";
    await_stderr(fleet.process(2), sides);
}

#[test]
fn node_with_another_grace_period_is_named() {
    let mut fleet = stopped_fleet();
    for (node, grace) in [(1, "0s"), (2, "1m"), (3, "0s")] {
        restore(&mut fleet, node, grace);
    }
    fleet.start_nodes(&[1, 2, 3]);
    let text = "cells 0 and 1: the initial state of node 2 differs from that of nodes 1 and 3";
    assert!(!fleet.cli(1).eventually("health", 2, text).contains("must be online"));
    restore(&mut fleet, 2, "0s");
    fleet.start_nodes(&[2]);
    fleet.cli(1).eventually("health", 0, "healthy");
}
