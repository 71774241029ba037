//! Backups of several groups, and restores that a group survives. Scheduled backups are in `tests/fencing`.

use serde_json::json;

use crate::cli::{await_stderr, number};
use crate::support::groups::Fleet;

/// Starts node 1 with cell 0 and node 2 with cell 1. The default namespace of cell 1 has moved to cell 0.
fn start_two_groups() -> Fleet {
    let mut fleet = Fleet::start(1, 2);
    fleet.move_cells(1, "1", &[2]);
    fleet.cli(1).ok(&format!("namespace move {} --to-cell 0", fleet.namespace(1)));
    fleet
}

/// Writes a configuration file in which `nodes` replace node 1 as the initial members.
fn configure_members(fleet: &Fleet, file: &str, nodes: &[u8]) {
    let members = |nodes: &[u8]| format!("{:?}", Vec::from_iter(nodes.iter().map(|node| fleet.name(*node))));
    fleet.offline().write(file, &fleet.offline().read("config").replace(&members(&[1]), &members(nodes)));
}

fn restore_line(fleet: &Fleet, config: &str, node: u8, arguments: &str) -> String {
    format!("restore --config {config} --name {} --epoch 1 --grace 0s {arguments}", fleet.name(node))
}

/// Acquires a lease through `node`. Checks that `cell` owns the namespace, and returns the token's epoch.
#[track_caller]
fn epoch_of_grant(fleet: &Fleet, node: u8, namespace: &str, cell: u16) -> u64 {
    let cli = fleet.cli(node);
    let lock = format!("/ls/{namespace}/a");
    let line = format!("lease acquire {lock} --ttl 1m --key-file {namespace}.key --wait 15s");
    let token = number(&cli.json(&line)["token"]);
    cli.prints(&format!("get {lock}"), &format!("lease {cell}:"));
    token >> 48
}

#[test]
fn two_groups_are_restored_as_one_under_other_ids() {
    let mut fleet = start_two_groups();
    let offline = fleet.offline();
    let moved = fleet.namespace(1);
    for (file, options) in [("all", ""), ("one", " --cell 0")] {
        fleet.cli(2).ok(&format!("snapshot save {file}{options}"));
        let nodes = &offline.json(&format!("snapshot inspect {file}"))["nodes"];
        assert_eq!(*nodes, json!([fleet.client(1), fleet.client(2)]));
    }
    fleet.wipe(1);
    fleet.cli(2).fails("snapshot save --timeout 500ms incomplete", 69, "cell 0");
    assert!(!offline.path("incomplete").exists());

    // An empty node is no survivor.
    fleet.wipe(2);
    configure_members(&fleet, "config", &[2, 3]);
    fleet.start_nodes(&[2, 3]);
    await_stderr(fleet.process(2), "the data directory is empty");
    let report = offline.json(&restore_line(&fleet, "config", 2, "all"));
    assert_eq!(report["unreachable_nodes"], json!([fleet.client(1)]));
    fleet.cli(3).eventually("cells", 0, "group of cells 0 and 1\n  node 1");
    assert_eq!(epoch_of_grant(&fleet, 3, &moved, 0), 1);
}

#[test]
fn restore_refuses_while_a_group_serves_even_if_it_is_newer_than_the_backup() {
    let tls =
        "tls = { ca = 'ROOT/certs/ca.crt', cert = 'ROOT/certs/{name}.crt', key = 'ROOT/certs/{name}.key' }";
    let mut fleet = Fleet::configure(1, 2, &format!("admins = ['cert:ops']\n{tls}"));
    let offline = fleet.offline();
    offline.ok("cert ca test");
    offline.ok("cert client ops");
    for name in (1..=4).map(|node| fleet.name(node)) {
        offline.ok(&format!("cert node {name} --host {name}"));
    }
    let flags = "--tls-ca certs/ca.crt --tls-cert certs/ops.crt --tls-key certs/ops.key";
    fleet.flags = flags.split(' ').map(String::from).collect();
    fleet.init(1);
    fleet.cli(1).ok("snapshot save backup");
    configure_members(&fleet, "new", &[4]);
    let restore = restore_line(&fleet, "new", 4, "backup");
    offline.fails(&restore, 70, &format!("{} serves cells 0,1 in epoch 0", fleet.client(1)));

    // The only node in the backup now redirects.
    fleet.move_cells(1, "0", &[2]);
    fleet.move_cells(1, "1", &[3]);
    let serves = [2, 3].map(|node| format!("  {} serves cell {} in epoch 0\n", fleet.client(node), node - 2));
    offline.eventually(&restore, 70, &format!("cluster:\n{}If", serves.concat()));
    fleet.wipe(2);
    offline.fails(&restore, 70, &format!("cluster:\n{}If", serves[1]));
    fleet.kill(3);

    offline.write("plaintext", &offline.read("new").replace("tls = ", "# "));
    offline.fails(&restore_line(&fleet, "plaintext", 4, "backup"), 70, "answers, but cannot be checked");
    assert!(!fleet.data(4).exists());
    offline.expect(&restore, 0, &format!("no answer from {}, {};", fleet.client(2), fleet.client(3)));
}

#[test]
fn survivor_halts_once_it_has_reached_a_restored_node() {
    let mut fleet = start_two_groups();
    let offline = fleet.offline();
    fleet.cli(1).ok("snapshot save backup");
    fleet.wipe(1);
    fleet.kill(2);
    offline.expect(
        &restore_line(&fleet, "config", 1, "backup"),
        0,
        &format!("no answer from {}", fleet.client(2)),
    );
    fleet.start_nodes(&[1]);
    fleet.cli(1).eventually("health", 0, "healthy");

    let serve = format!("serve --config config --name {}", fleet.name(2));
    offline.fails(&serve, 78, "the cluster has been restored with epoch 1");
    fleet.cli(1).prints("health", "healthy");
    fleet.kill(1);
    offline.fails(&serve, 78, "the cluster has been restored with epoch 1");
    offline.fails(&format!("snapshot save stale --data {}", fleet.name(2)), 0, "restored with epoch 1");

    // "A node has halted" in docs/ops/runbook.md.
    std::fs::rename(fleet.data(2).join("directory"), offline.path("evidence")).unwrap();
    fleet.start_nodes(&[2]);
    fleet.cli(2).eventually("health --cell 1", 0, "healthy");
}

#[test]
fn survivor_is_never_accepted_as_a_new_node() {
    let mut fleet = Fleet::start(1, 2);
    fleet.move_cells(1, "1", &[2]);
    fleet.cli(1).ok("snapshot save backup");
    fleet.wipe(1);
    fleet.kill(2);
    configure_members(&fleet, "config", &[3]);
    fleet.offline().ok(&restore_line(&fleet, "config", 3, "backup"));
    fleet.start_nodes(&[2, 3]);
    fleet.cli(3).eventually("health", 0, "healthy");
    fleet.cli(2).eventually("members --cell 1", 0, "leader");

    let survivor = fleet.client(2);
    let both = fleet.cli(3).at(&[survivor, fleet.client(3)]);
    both.expect("health", 2, &format!("a lower epoch is still running at {survivor}"));
    for line in [
        fleet.move_line("1", &[2]),
        format!("members add {survivor}"),
        format!("members replace 1 {survivor}"),
    ] {
        fleet.cli(3).fails(&line, 70, "it is in epoch 0, and the endpoints are in epoch 1");
    }
    fleet.assert_members(1, &[3]);
    for option in ["", " --abort"] {
        let line = fleet.move_line("1", &[3]) + option;
        fleet.cli(2).fails(&line, 70, "it is in epoch 1, and the endpoints are in epoch 0");
    }
}

#[test]
fn partial_and_retired_directories_are_inspected_and_restored() {
    let mut fleet = Fleet::start(1, 2);
    let offline = fleet.offline();
    let moved = fleet.namespace(0);
    // This leaves a snapshot record of cell 1 on node 1.
    fleet.cli(1).ok("snapshot save online");
    fleet.move_cells(1, "1", &[2]);
    fleet.cli(1).ok(&format!("namespace move {moved} --to-cell 1"));
    let [retired, partial] = [1, 2].map(|node| fleet.name(node));
    offline.eventually(&format!("snapshot verify {retired} --cell 1"), 0, "ok: 0 snapshots");
    (1..=2).for_each(|node| fleet.kill(node));

    offline.prints(&format!("wal inspect {retired}"), "cell 1: retired");
    offline.prints(&format!("wal inspect {partial}"), "formatted for cells 1\n");
    for (name, missing) in [(&retired, 1), (&partial, 0)] {
        offline.ok(&format!("wal verify {name}"));
        offline.expect(
            &format!("snapshot save {name}.backup --data {name}"),
            0,
            &format!("no data for cells {missing};"),
        );
    }
    let first = format!("{retired}.backup");
    let report = offline.json(&restore_line(&fleet, "config", 1, &format!("{partial}.backup")));
    assert!((0..2).all(|cell| report["cells"][cell]["backup"] == true), "{report}");

    // Only cell 0 knows that the empty cell owns the namespace.
    fleet.wipe(1);
    offline.fails(&restore_line(&fleet, "config", 1, &first), 70, "pass --empty-cells 1");
    let line = restore_line(&fleet, "config", 1, &format!("--empty-cells 1 {first}"));
    offline.expect(&line, 0, &format!("no answer from {}", fleet.client(2)));
    fleet.start_nodes(&[1]);
    fleet.cli(1).eventually("health", 0, "healthy");
    assert_eq!(epoch_of_grant(&fleet, 1, &moved, 1), 1);
}

#[test]
fn wiped_group_is_told_to_restore() {
    for (wiped, survivor) in [(1, 2), (2, 1)] {
        let mut fleet = start_two_groups();
        fleet.wipe(wiped);
        fleet.start_nodes(&[wiped]);
        let advice = "the whole cluster needs `lockstep restore`";
        await_stderr(fleet.process(wiped), advice);
        fleet.cli(survivor).expect("health", 2, advice);
        fleet.cli(survivor).fails("init", 70, advice);
    }
}
