//! What `lockstep restore` says if it runs against the wrong cluster, or beside another restore.

use lockstep_wire::{CellId, ReplicaRole};

use crate::cli::{Output, await_stderr};
use crate::connection::Connection;
use crate::support::disaster::{CHOICES, assert_grants, replace_disks, restore_line, stopped_cluster};
use crate::support::groups::Fleet;
use crate::{WAIT_TIMEOUT, wait_until};

/// Returns a running cluster with two cells, and a backup in `backups/`.
fn start_with_backup(nodes: u8) -> Fleet {
    let fleet = Fleet::start(nodes, 2);
    std::fs::create_dir(fleet.offline().path("backups")).unwrap();
    fleet.cli(1).ok("snapshot save backups");
    fleet
}

/// Saves a backup of the cluster to `file`, and returns the cluster's id.
fn save(fleet: &Fleet, file: &str) -> String {
    fleet.cli(1).json(&format!("snapshot save {file}"))["cluster"].as_str().unwrap().to_owned()
}

fn has_steps_to_empty_nodes(output: &Output) -> bool {
    output.contains("Empty a data directory") || output.contains("steps 2 to 4")
}

#[test]
fn refusal_points_a_healthy_cluster_to_members_replace() {
    let mut fleet = start_with_backup(3);
    let cli = fleet.offline();
    replace_disks(&mut fleet, &[3]);
    assert_grants(&fleet, 0);
    for (node, option) in [(1, ""), (3, ""), (3, "--ignore-running-nodes")] {
        let line = restore_line(&fleet, node, &format!("{CHOICES} {option}"));
        let refusal = cli.fails(&line, 70, "`lockstep members replace`");
        assert!(!has_steps_to_empty_nodes(&refusal), "{refusal:?}");
    }

    replace_disks(&mut fleet, &[2]);
    let refusal = cli.eventually(&restore_line(&fleet, 3, CHOICES), 70, "Empty a data directory");
    assert!(!refusal.contains("members replace"), "{refusal:?}");
}

#[test]
fn learner_that_remembers_its_leader_does_not_hide_the_loss_of_quorum() {
    let mut fleet = start_with_backup(1);
    fleet.start_nodes(&[2]);
    fleet.cli(1).eventually(&format!("members add {}", fleet.client(2)), 0, "");
    for cell in [CellId(0), CellId(1)] {
        wait_until("the learner has the cell's state", WAIT_TIMEOUT, || {
            let status = Connection::open(fleet.client(2), cell).ok()?.status().ok()?;
            (status.role == ReplicaRole::Learner).then_some(())
        });
    }
    fleet.cli(1).ok("snapshot save backups");
    fleet.kill(1);
    let refusal = fleet.offline().fails(&restore_line(&fleet, 1, CHOICES), 70, "may grant the same locks");
    assert!(has_steps_to_empty_nodes(&refusal), "{refusal:?}");
}

#[test]
fn drill_with_a_missing_member_prints_no_steps_to_empty_nodes() {
    let fleet = start_with_backup(1);
    let cli = fleet.offline();
    let members = format!("{:?}", [fleet.name(2), fleet.name(3)]);
    cli.write("config", &cli.read("config").replace(&format!("{:?}", [fleet.name(1)]), &members));
    let drill = restore_line(&fleet, 2, &format!("{CHOICES} --drill --timeout 1s"));
    let refusal = cli.fails(&drill, 69, "must be running with an empty data directory");
    assert!(!has_steps_to_empty_nodes(&refusal), "{refusal:?}");
}

#[test]
fn backup_of_another_cluster_is_refused_with_both_ids() {
    let fleet = Fleet::start(1, 2);
    let cli = fleet.offline();
    let ours = save(&fleet, "ours");
    let other = Fleet::start(1, 2);
    let theirs = save(&other, cli.path("theirs").to_str().unwrap());
    let both =
        format!("The sources are from cluster {theirs}, but {} belongs to cluster {ours}", fleet.client(1));
    let assert_refused = |arguments: &str, advice: &str| {
        let line = format!("restore --config config --name {} {CHOICES} {arguments}", fleet.name(1));
        let refusal = cli.fails(&line, 70, advice);
        assert!(!has_steps_to_empty_nodes(&refusal), "{refusal:?}");
    };
    assert_refused("theirs", &both);
    drop(other);
    assert_refused("theirs", &both);
    assert_refused("ours --drill", "belongs to the real cluster");
}

#[test]
fn plan_warns_if_the_configured_location_has_only_another_cluster() {
    let mut fleet = start_with_backup(1);
    let cli = fleet.offline();
    let ours = save(&fleet, "ours");
    let theirs = save(&Fleet::start(1, 2), cli.path("theirs").to_str().unwrap());
    fleet.wipe(1);
    cli.write("config", &format!("backup.url = '{}'\n{}", cli.path("backups").display(), cli.read("config")));
    let restore = format!("restore --config config --name {}", fleet.name(1));
    let plan = cli.fails(&format!("{restore} theirs"), 2, &format!("has only backups of cluster {ours}"));
    assert!(plan.contains(&format!("warning: the sources are from cluster {theirs}")), "{plan:?}");
    assert!(!cli.fails(&format!("{restore} ours"), 2, "plan for").contains("warning"));
}

#[test]
fn plan_warns_that_all_nodes_must_share_a_backup_directory() {
    let mut fleet = start_with_backup(1);
    fleet.wipe(1);
    let plan = fleet.offline().fails(&restore_line(&fleet, 1, ""), 2, "All nodes must share that directory");
    assert!(plan.contains("--above-token"), "{plan:?}");
}

#[test]
fn restore_refuses_while_a_former_member_holds_another_restore() {
    let mut fleet = start_with_backup(2);
    let cli = fleet.offline();
    fleet.wipe(1);
    replace_disks(&mut fleet, &[2]);
    cli.ok(&restore_line(&fleet, 1, CHOICES));
    await_stderr(fleet.process(2), "serving");

    // Nodes 1 and 2 would start a second cluster as soon as node 1 runs.
    let members = format!("{:?}", [fleet.name(1), fleet.name(2)]);
    cli.write("config", &cli.read("config").replace(&members, &format!("{:?}", [fleet.name(3)])));
    let restore = restore_line(&fleet, 3, "--epoch 2 --grace 0s");
    let rival = format!("{} holds another restore with epoch 1", fleet.client(2));
    assert!(!cli.fails(&restore, 70, &rival).contains("snapshot save"));
    assert!(!fleet.data(3).exists());
    cli.expect(&format!("{restore} --ignore-running-nodes"), 0, &rival);
}

#[test]
fn restore_has_not_finished_if_another_group_is_lost() {
    let mut fleet = start_with_backup(1);
    let cli = fleet.offline();
    fleet.kill(1);
    let restore = restore_line(&fleet, 1, CHOICES);
    cli.prints(&restore, "Start the node on this host");
    cli.prints(&restore, "was already restored");
    fleet.start_nodes(&[1]);
    assert_grants(&fleet, 1);
    cli.prints(&restore, "has finished");

    fleet.move_cells(1, "1", &[2]);
    fleet.wipe(2);
    let refusal = cli.eventually(&restore, 70, &format!("{} serves cell 0 in epoch 1", fleet.client(1)));
    assert!(has_steps_to_empty_nodes(&refusal), "{refusal:?}");
}

#[test]
fn restored_policy_that_refuses_the_command_is_reported_without_a_wait() {
    let mut fleet = stopped_cluster(3);
    fleet.flags.clear();
    let cli = fleet.offline();
    let secured = cli.read("config");
    let lines = secured.lines().filter(|line| !line.starts_with("tls") && !line.starts_with("admins"));
    let plaintext = Vec::from_iter(lines).join("\n");
    cli.write("config", &plaintext);
    replace_disks(&mut fleet, &[1, 2, 3]);
    let drill = restore_line(&fleet, 1, &format!("{CHOICES} --drill --timeout 10m"));
    let output = cli.fails(&drill, 77, "add yourself to `admins`");
    assert!(output.contains("restored with epoch 1") && !output.contains("no leader"), "{output:?}");

    cli.write("config", &format!("admins = ['{}']\n{plaintext}", cli.ok("token create token").trim()));
    fleet.start_nodes(&[1, 2, 3]);
    fleet.flags = vec!["--token-file".to_owned(), "token".to_owned()];
    assert_grants(&fleet, 1);
}
