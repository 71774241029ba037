//! Recovers from each kind of loss in `docs/ops/restore.md`, with TLS. The kills are in `tests/stress/short`.

use std::fs::File;
use std::io::Write;

use lockstep_client::admin::{deliver, provision};
use lockstep_client::{Credentials, Error};
use lockstep_core::table::{Durations, Limits, Table};
use lockstep_tls::ClientOptions;
use lockstep_wire::provision::{DeliveredSnapshot, Delivery};
use lockstep_wire::{ClusterId, Epoch, LogIndex, Rows, SnapshotId, Status, Term};
use rustix::pty::{OpenptFlags, openpt, ptsname, unlockpt};

use crate::cli::{Cli, await_stderr, expect_exit, finish};
use crate::process::Process;
use crate::support::disaster::{
    CHOICES, assert_grants, checksums, replace_disks, restore_line, stopped_cluster, tls_flags,
};
use crate::support::groups::Fleet;
use crate::{PROGRAM, WAIT_TIMEOUT, block_on, wait_until};

/// Starts a command whose input is a terminal. Returns it with the keyboard, once it has asked.
fn spawn_on_terminal(cli: &Cli, line: &str) -> (Process, File) {
    let keyboard = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC).unwrap();
    unlockpt(&keyboard).unwrap();
    let terminal = ptsname(&keyboard, Vec::new()).unwrap().into_string().unwrap();
    let mut shell = cli.command("sh");
    shell.args(["-c", &format!("exec \"$0\" {line} < {terminal}"), PROGRAM]);
    let process = Process::spawn(shell);
    await_stderr(&process, "Grace period (");
    (process, keyboard.into())
}

const GUIDE: &str = include_str!("../../../../docs/ops/restore.md");

/// Runs the script of "Empty a data directory".
fn empty_as_documented(fleet: &Fleet, node: u8) {
    let section = GUIDE.split_once("# Empty a data directory").unwrap().1;
    let script = section.split("```").nth(1).unwrap().strip_prefix("sh").unwrap();
    let script = script.replace("sudo -u lockstep ", "").replace("/var/lib/lockstep", &fleet.name(node));
    let mut shell = fleet.offline().command("sh");
    shell.args(["-ec", &script]);
    expect_exit(Process::spawn(shell), 0, "");
}

#[test]
fn one_command_restores_all_disks_and_a_second_disaster_needs_a_new_epoch() {
    let mut fleet = stopped_cluster(3);
    let cli = fleet.offline();
    replace_disks(&mut fleet, &[1, 2, 3]);
    let plan = cli.fails(&restore_line(&fleet, 2, ""), 2, "--epoch 1 and your choice of --grace");
    assert!(plan.contains("keep clients out") && !plan.contains("lockstep restore"), "{plan:?}");
    let restore = restore_line(&fleet, 2, CHOICES);
    cli.prints(&restore, "Counting from now, locks are granted again after 0s");
    assert_grants(&fleet, 1);
    cli.prints(&restore, "a restore with epoch 1 has finished");

    replace_disks(&mut fleet, &[1, 3]);
    cli.fails(&restore, 70, "serves cells 0,1 in epoch 1");
    fleet.kill(2);
    cli.fails(&restore, 70, "epoch 1 is not above epoch 1");
    replace_disks(&mut fleet, &[2]);
    cli.fails(&restore, 70, "has claimed epoch 1");
    cli.ok(&restore_line(&fleet, 2, "--epoch 2 --grace 0s"));
    assert_grants(&fleet, 2);
}

#[test]
fn documented_commands_load_the_environment_of_the_service() {
    let fleet = stopped_cluster(1);
    let cli = fleet.offline();
    let blocks = GUIDE.split("```sh").skip(1).map(|rest| rest.split_once("```").unwrap().0);
    let scripts = Vec::from_iter(blocks.filter(|block| block.contains("lockstep restore")));
    assert_eq!(scripts.len(), 2);
    for script in scripts {
        let script = script
            .replace("sudo -u lockstep ", "")
            .replace("sudo systemctl", "true")
            .replace("lockstep restore", &format!("{PROGRAM} restore"))
            .replace("/etc/lockstep.toml", "config")
            .replace("/etc/lockstep/env", "./env")
            .replace("/mnt/backups/lockstep/", "backups/");
        let spawn = || {
            let mut shell = cli.command("sh");
            shell.args(["-c", &script]);
            Process::spawn(shell)
        };
        // The file is optional.
        expect_exit(spawn(), 70, "pass this node's --name");
        cli.write("env", &format!("LOCKSTEP_NODE_NAME={}\n", fleet.name(1)));
        expect_exit(spawn(), 2, "plan for restoring");
        std::fs::remove_file(cli.path("env")).unwrap();
    }
}

#[test]
fn restore_asks_for_a_new_backup_unless_it_is_a_drill() {
    let mut fleet = stopped_cluster(1);
    let cli = fleet.offline();
    let advice = "save a new backup";
    for is_drill in [true, false] {
        replace_disks(&mut fleet, &[1]);
        let restore =
            restore_line(&fleet, 1, &format!("{CHOICES} {}", if is_drill { "--drill" } else { "" }));
        for outcome in ["restored with epoch 1", "has finished"] {
            let stdout = cli.prints(&restore, outcome);
            assert_eq!(stdout.contains(advice), !is_drill, "{stdout}");
        }
    }
}

#[test]
fn survivor_restores_the_cluster_from_a_terminal_and_keeps_its_data() {
    let mut fleet = stopped_cluster(3);
    let cli = fleet.offline();
    replace_disks(&mut fleet, &[2, 3]);
    let old = checksums(&fleet.data(1));
    let restore = restore_line(&fleet, 1, "");
    cli.fails(&format!("{restore} {CHOICES} --drill"), 70, "has data of cluster");
    let (command, mut keyboard) = spawn_on_terminal(&cli, &restore);
    cli.fails(&format!("serve --config config --name {}", fleet.name(1)), 70, "in use by another process");
    cli.fails(&format!("{restore} {CHOICES}"), 70, "in use by another process");
    keyboard.write_all(b"\nsafe\n\n").unwrap();
    expect_exit(command, 2, "was not confirmed");
    assert!(checksums(&fleet.data(1)) == old && checksums(&fleet.data(2)).is_empty());

    let (command, mut keyboard) = spawn_on_terminal(&cli, &restore);
    keyboard.write_all(b"safe\nyes\n").unwrap();
    assert!(expect_exit(command, 0, "granted again after 6m").contains("Start the node on this host"));
    assert_eq!(checksums(&fleet.data(1).join("before-epoch-1")), old);
    cli.prints(&format!("{restore} --epoch 1 --grace safe"), "was already restored");
    fleet.start_nodes(&[1]);
    fleet.cli(1).eventually("lock --try /ls/shop/job -- true", 75, "grace period");
    fleet.cli(1).eventually("end-grace --force", 0, "");
    assert_grants(&fleet, 1);
}

#[test]
fn other_survivors_are_named_saved_and_emptied() {
    let mut fleet = stopped_cluster(5);
    let cli = fleet.offline();
    fleet.start_nodes(&[2]);
    replace_disks(&mut fleet, &[3, 4, 5]);
    let restore = restore_line(&fleet, 1, CHOICES);
    let running = cli.fails(&restore, 70, &format!("{} serves cells 0,1", fleet.client(2)));
    fleet.kill(2);
    let stopped =
        cli.fails(&format!("{restore} --timeout 0s"), 69, &format!("{} is not ready", fleet.client(2)));
    assert!(running.contains("snapshot save --data") && stopped.contains("snapshot save --data"));
    assert!(checksums(&fleet.data(3)).is_empty());

    cli.ok(&format!("snapshot save --data {} second", fleet.name(2)));
    empty_as_documented(&fleet, 2);
    fleet.start_nodes(&[2]);
    cli.expect(&format!("{restore} second"), 0, "second: used for");
    fleet.start_nodes(&[1]);
    assert_grants(&fleet, 1);
}

#[test]
fn abandoned_restore_starts_over_from_the_survivors_data() {
    let mut fleet = stopped_cluster(3);
    let cli = fleet.offline();
    replace_disks(&mut fleet, &[2, 3]);
    cli.ok(&restore_line(&fleet, 1, "--epoch 1 --grace 1h"));
    cli.fails(&restore_line(&fleet, 1, CHOICES), 70, "Abandon a restore");
    for node in 1..=3 {
        fleet.kill(node);
        empty_as_documented(&fleet, node);
    }
    fleet.start_nodes(&[1, 2, 3]);
    cli.fails(&restore_line(&fleet, 1, CHOICES), 70, "use --epoch 2");
    let restored =
        cli.expect(&restore_line(&fleet, 1, "--epoch 2 --grace 0s"), 0, "before-epoch-1: used for");
    assert!(!restored.contains("Not used: "), "{restored:?}");
    fleet.cli(1).eventually("policy show", 0, "5m");
}

#[test]
fn emptying_a_half_moved_directory_keeps_its_data_together() {
    let fleet = stopped_cluster(1);
    let data = fleet.data(1);
    let old = checksums(&data);
    std::fs::create_dir(data.join("before-epoch-1.partial")).unwrap();
    std::fs::rename(data.join("superblock"), data.join("before-epoch-1.partial/superblock")).unwrap();
    empty_as_documented(&fleet, 1);
    fleet.offline().prints(&restore_line(&fleet, 1, "--epoch 2 --grace safe"), "again after 6m");
    assert_eq!(checksums(&data.join("before-epoch-1")), old);
}

#[test]
fn one_of_two_rival_commands_wins() {
    let mut fleet = stopped_cluster(3);
    let cli = fleet.offline();
    cli.ok(&format!("snapshot save --data {} other", fleet.name(1)));
    for epoch in 1..=3 {
        replace_disks(&mut fleet, &[1, 2, 3]);
        // The second command has no location, so only the members can stop it.
        let mut rivals = [(1, "backups"), (3, "other")].map(|(node, backup)| {
            let line =
                format!("restore --config config --name {} --epoch {epoch} {backup}", fleet.name(node));
            spawn_on_terminal(&cli, &line)
        });
        rivals.iter_mut().for_each(|(_, keyboard)| keyboard.write_all(b"0s\nyes\n").unwrap());
        let outputs = rivals.map(|(command, _keyboard)| finish(command));
        let winner =
            outputs.iter().position(|it| it.code == Some(0)).unwrap_or_else(|| panic!("{outputs:?}"));
        assert_ne!(outputs[1 - winner].code, Some(0), "{outputs:?}");
        assert_grants(&fleet, epoch);
        fleet.cli(1).prints("policy show", ["policy version 1", "policy version 2"][winner]);
    }
}

#[test]
fn nothing_changes_unless_every_member_is_the_one_in_the_plan() {
    let mut fleet = stopped_cluster(3);
    let cli = fleet.offline();
    replace_disks(&mut fleet, &[1, 2, 3]);
    cli.write("two", &cli.read("config").replace(&format!(", {:?}", fleet.name(3)), ""));
    cli.fails(&restore_line(&fleet, 1, CHOICES).replace(" config ", " two "), 70, "`cluster.members`");

    let (command, mut keyboard) = spawn_on_terminal(&cli, &restore_line(&fleet, 2, ""));
    replace_disks(&mut fleet, &[1]);
    keyboard.write_all(b"0s\nyes\n").unwrap();
    expect_exit(command, 70, "has restarted since it was queried");
    assert!((1..=3).all(|node| checksums(&fleet.data(node)).is_empty()));
}

fn credentials(cli: &Cli, client: &str) -> Credentials {
    let mut options = ClientOptions::default();
    options.ca = Some(cli.path("certs/ca.crt"));
    options.cert = Some(cli.path(&format!("certs/{client}.crt")));
    options.key = Some(cli.path(&format!("certs/{client}.key")));
    Credentials::with_tls(options).unwrap()
}

#[test]
fn unauthorized_corrupt_and_broken_transfers_leave_the_node_waiting() {
    let mut fleet = stopped_cluster(3);
    let cli = fleet.offline();
    replace_disks(&mut fleet, &[1, 2, 3]);
    let restore = restore_line(&fleet, 1, CHOICES);
    cli.fails(&format!("{restore} {}", tls_flags("shop")), 77, "`admins`");

    let mut table =
        Table::restored_without_backup(Limits::default(), Epoch(1), &Durations::default()).unwrap();
    let mut valid = Vec::new();
    table.begin_snapshot();
    table.write_snapshot(&mut valid, usize::MAX);
    let mut corrupt = valid.clone();
    corrupt[valid.len() / 2] ^= 1;
    let id = SnapshotId { index: LogIndex(1), term: Term(1) };
    let announced = [DeliveredSnapshot { id, bytes: valid.len() as u64 }; 2];
    let address = fleet.client(1).to_string();
    let await_empty = || {
        wait_until("the node is empty", WAIT_TIMEOUT, || {
            block_on(provision(&address, None, WAIT_TIMEOUT, &credentials(&cli, "ops"))).ok()?
        })
    };
    let nonce = await_empty().nonce;
    let delivery = Delivery { nonce, cluster: ClusterId([7; 16]), snapshots: Rows::Slice(&announced) };
    for (client, second, expected) in [
        ("shop", &valid[..], Status::Denied),
        ("ops", &corrupt, Status::Invalid),
        // The node accepts each part, and then the connection closes.
        ("ops", &valid[..10], Status::Ok),
    ] {
        let snapshots = [valid.clone(), second.to_vec()];
        let status =
            match block_on(deliver(&address, delivery, &snapshots, WAIT_TIMEOUT, &credentials(&cli, client)))
            {
                Ok(_) => Status::Ok,
                Err(Error::Rejected { status, .. }) => status,
                Err(error) => panic!("{error}"),
            };
        assert_eq!(status, expected);
        assert_eq!(await_empty().nonce, nonce);
        assert!(checksums(&fleet.data(1)).is_empty());
    }

    // A node that cannot store the state says why, and accepts the rerun.
    let obstacle = fleet.data(2).join("photo.jpeg");
    std::fs::write(&obstacle, "").unwrap();
    cli.fails(&restore, 70, "such as photo.jpeg");
    std::fs::remove_file(obstacle).unwrap();
    await_stderr(fleet.process(1), "serving");
    cli.expect(&format!("{restore} {}", tls_flags("ops")), 0, "resumes an unfinished restore");
    assert_grants(&fleet, 1);
}
