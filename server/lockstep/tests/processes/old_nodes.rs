//! Old nodes that still have a majority halt when they reach a restored node, and only then.

use std::time::Duration;

use crate::cli::await_stderr;
use crate::support::disaster::{CHOICES, assert_grants, restore_line, set_max_lease, stopped_cluster};
use crate::support::groups::Fleet;
use crate::{WAIT_TIMEOUT, wait_until};

const HALTED: &str = "has been restored with epoch";
/// Covers several attempts of a link, and several refreshes of the directory.
const OBSERVATION: Duration = Duration::from_secs(3);

/// Sets `cluster.members` for the nodes and commands that start from now on.
fn set_members(fleet: &Fleet, nodes: &[u8]) {
    let cli = fleet.offline();
    let names: Vec<String> = nodes.iter().map(|node| fleet.name(*node)).collect();
    let config = cli.read("config");
    let old = config.lines().find(|line| line.starts_with("members = ")).unwrap();
    cli.write("config", &config.replace(old, &format!("members = {names:?}")));
}

fn start_new_machine(fleet: &mut Fleet, node: u8) {
    let name = fleet.name(node);
    fleet.offline().ok(&format!("cert node {name} --host {name}"));
    fleet.start_nodes(&[node]);
    await_stderr(fleet.process(node), "the data directory is empty");
}

#[test]
fn old_majority_halts_once_it_reaches_the_restored_survivor() {
    let mut fleet = stopped_cluster(3);
    set_members(&fleet, &[1, 4, 5]);
    start_new_machine(&mut fleet, 4);
    start_new_machine(&mut fleet, 5);
    fleet.offline().ok(&restore_line(&fleet, 1, CHOICES));

    // The old nodes have leaders before there is anything to learn.
    set_members(&fleet, &[1, 2, 3]);
    fleet.start_nodes(&[2, 3]);
    fleet.cli(2).eventually("status", 0, "");
    set_members(&fleet, &[1, 4, 5]);
    fleet.start_nodes(&[1]);
    for node in [2, 3] {
        await_stderr(fleet.process(node), HALTED);
    }

    // They boot again, and know nothing of the restore.
    set_members(&fleet, &[1, 2, 3]);
    for node in [2, 3] {
        fleet.kill(node);
        _ = std::fs::remove_file(fleet.data(node).join("directory"));
    }
    fleet.start_nodes(&[2, 3]);
    // A replica halts when it applies its first entry, which the other one may then never do.
    wait_until("an old node halts", WAIT_TIMEOUT, || {
        [2, 3].into_iter().find(|node| fleet.process(*node).stderr().contains(HALTED))
    });
    assert_grants(&fleet, 1);
}

#[test]
fn halted_node_is_a_source_for_the_next_restore() {
    let mut fleet = stopped_cluster(3);
    let cli = fleet.offline();
    fleet.start_nodes(&[1, 2]);
    assert_grants(&fleet, 0);
    set_max_lease(&fleet.cli(1), "2h");
    fleet.cli(1).ok("lease acquire /ls/shop/import --ttl 2h --key-file key");
    fleet.kill(1);
    fleet.kill(2);

    // This restore omits the two nodes that know the lease.
    set_members(&fleet, &[3]);
    fleet.wipe(3);
    cli.ok(&restore_line(&fleet, 3, "--epoch 900 --grace 0s"));
    set_members(&fleet, &[1, 2, 3]);
    fleet.start_nodes(&[1, 2]);
    assert_grants(&fleet, 0);
    set_members(&fleet, &[3]);
    fleet.start_nodes(&[3]);
    let data = fleet.name(1);
    await_stderr(fleet.process(1), HALTED);
    fleet.cli(3).eventually("snapshot save backups", 0, "");
    (1..=3).for_each(|node| fleet.kill(node));

    cli.expect(&format!("snapshot save --data {data} backups/halted"), 0, "an epoch above 900");
    fleet.wipe(3);
    cli.fails(&restore_line(&fleet, 3, "backups/halted"), 2, "safe, no lock is granted for 2h 1m.");
    // Without a location, only the halted node knows the epoch.
    set_members(&fleet, &[1]);
    let restore = format!("restore --config config --name {data}");
    cli.fails(&format!("{restore} --epoch 900 --grace safe"), 70, "not above epoch 900");
    // That cluster's policy is unknown, so it may have permitted any lease.
    let plan = cli.fails(&restore, 2, "safe, no lock is granted for 24h 1m.");
    assert!(plan.contains("/ls/shop/import  held by"), "{plan:?}");
    cli.fails(&format!("{restore} backups"), 2, "safe, no lock is granted for 2h 1m.");
    // It still knows the epoch after its directory has been emptied.
    std::fs::rename(cli.path("backups/halted"), cli.path("halted")).unwrap();
    std::fs::rename(fleet.data(1), cli.path("kept")).unwrap();
    std::fs::create_dir(fleet.data(1)).unwrap();
    std::fs::rename(cli.path("kept"), fleet.data(1).join("before-restore")).unwrap();
    cli.fails(&format!("{restore} halted --epoch 900 --grace safe"), 70, "not above epoch 900");
    cli.ok(&format!("{restore} halted --epoch 901 --grace 0s"));
    fleet.start_nodes(&[1]);
    assert_grants(&fleet, 901);
}

/// Runs the stopped nodes 1 and 2, whose links to node 3 now fail, and checks that they keep granting.
#[track_caller]
fn assert_production_is_unaffected(fleet: &mut Fleet) {
    set_members(fleet, &[1, 2, 3]);
    fleet.start_nodes(&[1, 2]);
    for node in [1, 2] {
        await_stderr(fleet.process(node), "failed to establish peer link");
    }
    std::thread::sleep(OBSERVATION);
    for node in [1, 2] {
        let log = fleet.process(node).stderr();
        assert!(!log.contains(HALTED), "{log}");
    }
    assert_grants(fleet, 0);
}

#[test]
fn drill_at_the_address_of_a_member_does_not_halt_production() {
    let mut fleet = stopped_cluster(3);
    fleet.wipe(3);
    set_members(&fleet, &[3]);
    fleet.offline().ok(&restore_line(&fleet, 3, "--epoch 9 --grace 0s --drill"));
    fleet.start_nodes(&[3]);
    fleet.cli(3).eventually("health", 0, "restore drill");
    assert_production_is_unaffected(&mut fleet);
}

#[test]
fn restored_cluster_of_another_id_at_the_address_of_a_member_does_not_halt_production() {
    let mut fleet = stopped_cluster(3);
    fleet.wipe(3);
    set_members(&fleet, &[3]);
    fleet.start_nodes(&[3]);
    let other = fleet.cli(3);
    other.ok("init --ignore-peers --timeout 18s");
    other.ok("snapshot save other");
    fleet.wipe(3);
    let name = fleet.name(3);
    fleet.offline().ok(&format!("restore --config config --name {name} --epoch 9 --grace 0s other"));
    fleet.start_nodes(&[3]);
    other.eventually("status", 0, "");
    assert_production_is_unaffected(&mut fleet);
}

/// The operator can still abandon a restore that has not started.
#[test]
fn restore_that_never_started_does_not_halt_production() {
    let mut fleet = stopped_cluster(3);
    fleet.wipe(3);
    set_members(&fleet, &[3, 4]);
    start_new_machine(&mut fleet, 4);
    fleet.offline().ok(&restore_line(&fleet, 3, "--epoch 9 --grace 0s"));
    fleet.kill(4);
    fleet.start_nodes(&[3]);
    await_stderr(fleet.process(3), "serving");
    assert_production_is_unaffected(&mut fleet);
}
