//! Backups in a directory, and the ways in which a restore or `init` could start a second history.

use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::os::unix::process::ExitStatusExt;
use std::process::Command;
use std::time::Instant;

use lockstep_wal::disk::FileName;
use lockstep_wire::{CellId, LogIndex};
use serde_json::Value;

use crate::cli::{Cli, await_stderr, expect_exit, number};
use crate::cluster::Cluster;
use crate::nodes::STEADY;
use crate::process::{Process, Signal};
use crate::support::backups::{Location, check_epoch_claims, check_missing_location, check_rollback_alarm};
use crate::support::groups::Fleet;
use crate::{WAIT_TIMEOUT, wait_until};

const NOBODY: u32 = 65_534;

/// One node that saves a backup every second, and keeps two.
fn start_with_schedule() -> Fleet {
    let mut fleet = Fleet::configure(1, 2, "backup = { url = 'ROOT/backups', interval = '1s', keep = 2 }");
    std::fs::create_dir(fleet.offline().path("backups")).unwrap();
    fleet.init(1);
    fleet
}

fn create_location(fleet: &Fleet) -> String {
    let url = fleet.offline().path("backups/").display().to_string();
    std::fs::create_dir(&url).unwrap();
    url
}

fn list(cli: &Cli) -> Vec<Value> {
    cli.json("snapshot list backups")["backups"].as_array().unwrap().clone()
}

fn await_backup(cli: &Cli, epoch: u16) -> Value {
    let is_wanted = |backup: &Value| backup["epoch"] == epoch && backup["verified"] == true;
    wait_until("a verified backup", WAIT_TIMEOUT, || list(cli).into_iter().find(is_wanted))
}

fn fence(cli: &Cli) -> u64 {
    cli.eventually("lock /ls/demo/job -- sh -c echo $LOCKSTEP_FENCE", 0, "").stdout.trim().parse().unwrap()
}

fn restore_line(fleet: &Fleet, arguments: &str) -> String {
    format!("restore --config config --name {} --grace 0s {arguments}", fleet.name(1))
}

#[test]
fn directory_has_the_schedule_retention_and_guards_of_a_bucket() {
    let mut fleet = start_with_schedule();
    let cli = fleet.cli(1);
    let first = await_backup(&cli, 0);
    wait_until("retention", WAIT_TIMEOUT, || {
        list(&cli).iter().all(|it| it["url"] != first["url"]).then_some(())
    });
    let before = fence(&cli);
    fleet.wipe(1);
    fleet.start_nodes(&[1]);
    cli.fails("init", 70, "has backups");

    let old = await_backup(&cli, 0);
    cli.ok(&restore_line(&fleet, "--epoch 5 backups"));
    assert!(fence(&cli) > before);
    await_backup(&cli, 5);
    fleet.wipe(1);
    // The file's own path leads to the later epoch.
    cli.write("config", &cli.read("config").replace("backup = ", "# "));
    let again = restore_line(&fleet, &format!("--epoch 5 {}", old["url"].as_str().unwrap()));
    cli.fails(&again, 70, "epoch 5 is not above epoch 5");

    std::fs::copy(old["url"].as_str().unwrap(), cli.path("copy")).unwrap();
    cli.fails(&restore_line(&fleet, "--epoch 4 copy"), 0, "cannot see the epochs of earlier restores");
    fleet.start_nodes(&[1]);
    cli.eventually("snapshot save backups --keep 1", 70, "fences went back");
}

#[test]
fn missing_directory_is_neither_created_nor_taken_for_an_empty_one() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    cli.fails("snapshot save backups/", 70, "is mounted");
    cli.fails("snapshot list backups", 70, "is mounted");
    assert!(!cli.path("backups").exists());
}

#[test]
fn check_and_init_fail_only_until_the_directory_exists() {
    let fleet = Fleet::configure(1, 1, "backup.url = 'ROOT/backups'");
    let path = fleet.offline().path("backups");
    check_missing_location(fleet, || std::fs::create_dir(path).unwrap());
}

#[test]
fn directory_keeps_and_restores_the_newest_state() {
    let fleet = Fleet::configure(1, 2, "");
    let url = create_location(&fleet);
    Location { fleet, url, put: &|path, text| std::fs::write(path, text).unwrap() }.check();
}

#[test]
fn directory_records_the_epochs_of_restores() {
    let fleet = Fleet::configure(1, 2, "");
    let url = create_location(&fleet);
    check_epoch_claims(fleet, &url);
}

#[test]
fn missing_or_empty_location_is_not_trusted_for_the_epoch() {
    let mut fleet = Fleet::start(1, 1);
    let cli = fleet.cli(1);
    let url = create_location(&fleet);
    cli.ok("snapshot save file");
    cli.ok("snapshot save backups");
    fleet.wipe(1);
    cli.write("config", &format!("backup.url = '{}'\n{}", cli.path("mount").display(), cli.read("config")));
    assert!(!cli.fails(&restore_line(&fleet, &url), 2, "if no earlier restore used").contains("trusts"));
    cli.fails(&restore_line(&fleet, "--epoch 1 file"), 0, "cannot record epoch 1");
    assert!(!cli.path("mount").exists());

    fleet.wipe(1);
    std::fs::create_dir(cli.path("mount")).unwrap();
    cli.ok(&restore_line(&fleet, "--epoch 29000 file"));
    fleet.wipe(1);
    assert!(!cli.fails(&restore_line(&fleet, "file"), 2, "--epoch 29001 ").contains("trusts"));
}

#[test]
fn rollback_fails_health_until_the_series_is_moved_away() {
    let fleet = Fleet::configure(1, 2, "backup.url = 'ROOT/backups'");
    let url = create_location(&fleet);
    let fleet = check_rollback_alarm(fleet, &url);
    let cli = fleet.cli(1);
    let backup = cli.path(list(&cli)[0]["url"].as_str().unwrap());
    std::fs::rename(backup.parent().unwrap(), cli.path("lost")).unwrap();
    cli.ok("snapshot save backups");
}

#[test]
fn failed_backup_is_retried_soon_and_then_less_often() {
    let mut fleet = Fleet::configure(1, 1, "backup.url = 'ROOT/backups'");
    create_location(&fleet);
    fleet.init(1);
    let cli = fleet.cli(1);
    fleet.kill(1);
    std::fs::rename(cli.path("backups"), cli.path("unmounted")).unwrap();
    let started = Instant::now();
    fleet.start_nodes(&[1]);
    for count in 1..=3 {
        wait_until("another backup fails", WAIT_TIMEOUT, || {
            (fleet.process(1).stderr().matches("scheduled backup failed").count() >= count).then_some(())
        });
    }
    assert!(started.elapsed().as_secs() >= 2 + 4);

    create_location(&fleet);
    await_backup(&cli, 0);
    cli.eventually("health", 0, "healthy");
}

#[test]
fn only_a_successful_backup_clears_the_rollback_alert() {
    let mut fleet = Fleet::configure(1, 1, "backup.url = 'ROOT/backups'\nbackup.interval = '1s'");
    create_location(&fleet);
    fleet.init(1);
    let cli = fleet.cli(1);
    await_stderr(fleet.process(1), "saved a backup");
    let marker = cli.path(list(&cli)[0]["url"].as_str().unwrap()).with_file_name("rolled-back");
    std::fs::write(&marker, "").unwrap();
    cli.eventually("health", 1, "; rolled back");

    std::fs::rename(cli.path("backups"), cli.path("unmounted")).unwrap();
    let failures = || fleet.process(1).stderr().matches("scheduled backup failed").count();
    let before = failures();
    // The first of them may have started before the rename.
    crate::wait_until("more backups fail", crate::WAIT_TIMEOUT, || (failures() > before + 2).then_some(()));
    cli.expect("health", 1, "; rolled back");
    assert!(crate::support::http::http_get(fleet.http(1), "/metrics").1.contains("backup_rolled_back 1"));

    create_location(&fleet);
    cli.eventually("health", 0, "healthy");
}

#[test]
fn leader_without_a_schedule_makes_backups_overdue_after_an_interval() {
    let mut fleet = Fleet::configure(3, 1, STEADY);
    create_location(&fleet);
    fleet.init(3);
    let cli = fleet.offline().at(&[1, 2, 3].map(|node| fleet.client(node)));
    let config = cli.read("config");
    let mut schedule_on_node_3 = |interval: &str| {
        let url = cli.path("backups");
        cli.write("config", &format!("backup = {{ url = {url:?}, interval = '{interval}' }}\n{config}"));
        fleet.start_nodes(&[3]);
        cli.eventually("transfer-leader --to 1", 0, "");
    };
    // As during the rolling restart that adds the table.
    schedule_on_node_3("1h");
    cli.eventually("health", 0, "healthy");
    schedule_on_node_3("4s");
    cli.eventually("health", 1, "; backup overdue\ncell 0: node 1 ");
    let changed = std::time::Instant::now();
    cli.eventually("transfer-leader --to 2", 0, "");
    let health = cli.run("health");
    assert!(!health.contains("overdue") || changed.elapsed().as_secs() >= 4, "{health:?}");
    cli.eventually("health", 1, "; backup overdue\ncell 0: node 2 ");
    cli.eventually("transfer-leader --to 3", 0, "");
    cli.eventually("health", 0, "healthy");
}

#[test]
fn overtaken_save_is_not_a_rollback() {
    // The other cells keep the save busy until it is stopped.
    let fleet = Fleet::start(1, 16);
    create_location(&fleet);
    let cli = fleet.cli(1);
    let slow = cli.spawn("snapshot save backups --keep 1");
    wait_until("cell 0 is saved", WAIT_TIMEOUT, || {
        (fleet.process(1).stderr().matches("save_snapshot").count() > 1).then_some(())
    });
    slow.signal(Signal::STOP);
    cli.ok(&format!("lock /ls/{}/job -- true", fleet.namespace(0)));
    cli.ok("snapshot save backups");
    slow.signal(Signal::CONT);
    expect_exit(slow, 0, "saved");
}

#[test]
fn concurrent_saves_failovers_and_moves_are_not_a_rollback() {
    let mut fleet = Fleet::configure(3, 2, "backup = { url = 'ROOT/backups', interval = '1s', keep = 2 }");
    create_location(&fleet);
    fleet.init(3);
    let cli = fleet.offline().at(&[1, 2, 3].map(|node| fleet.client(node)));
    let locks = [0, 1].map(|cell| format!("lock /ls/{}/job -- true", fleet.namespace(cell)));
    let faults = std::thread::spawn(move || {
        // Each leader is killed at least once.
        for node in 1..=3 {
            fleet.kill(node);
            fleet.cli(node % 3 + 1).eventually("snapshot save backups", 0, "saved");
            fleet.start_nodes(&[node]);
            fleet.cli(node).eventually("health", 0, "healthy");
        }
        fleet.move_cells(1, "0", &[4, 5, 6]);
        fleet
    });
    std::thread::scope(|scope| {
        for lock in &locks {
            scope.spawn(|| {
                let mut saved = 0;
                while !faults.is_finished() {
                    cli.run(lock);
                    let output = cli.run("snapshot save backups --keep 2");
                    assert!(!output.contains("rolled back"), "{output:?}");
                    saved += usize::from(output.matches(0, "saved"));
                }
                assert!(saved > 0);
            });
        }
    });
    let _fleet = faults.join().unwrap();
    // An alarm from any earlier save would persist.
    cli.eventually("snapshot save backups", 0, "saved");
}

#[test]
fn unreadable_files_are_not_called_corrupt() {
    let mut cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    let index = LogIndex(number(&cli.json("snapshot save backup")["snapshots"][0]["index"]));
    // A restored cell has no log that could replace its snapshot.
    cluster.wipe();
    cli.ok("restore --config node-1.toml --epoch 1 --grace 0s backup");
    let snapshot = cli.path(&format!("data-1/{}", FileName::Snapshot { cell: CellId(0), index }));
    let readers = ["wal verify data-1", "snapshot verify data-1", "snapshot save --data data-1 copy"];
    let servers = ["serve --config node-1.toml", "serve --check --config node-1.toml"];
    for file in [&snapshot, &cli.path("data-1/superblock")] {
        std::fs::set_permissions(file, PermissionsExt::from_mode(0o000)).unwrap();
        for line in readers.iter().chain(&servers) {
            let mut command = cli.command("setpriv");
            if rustix::process::geteuid().is_root() {
                command.arg("--bounding-set=-dac_override,-dac_read_search");
            }
            command.arg(lockstep_local::program()).args(line.split(' '));
            expect_exit(Process::spawn(command), 70, "permission denied");
        }
        std::fs::set_permissions(file, PermissionsExt::from_mode(0o600)).unwrap();
    }

    // This link cannot be opened, and is reported as an I/O error.
    std::fs::remove_file(&snapshot).unwrap();
    std::os::unix::fs::symlink(&snapshot, &snapshot).unwrap();
    cli.fails("wal verify data-1", 70, "cannot be read");
}

#[test]
fn force_does_not_replace_the_backup_of_another_cluster() {
    let first = Cluster::start(1);
    let second = Cluster::start(1);
    let cli = Cli::of(&first);
    cli.ok("snapshot save backup");
    cli.at(&second.endpoints()).fails(
        "snapshot save --force backup",
        70,
        &format!("of cluster {}", first.id),
    );
    cli.prints("snapshot inspect backup", &first.id);
}

#[test]
fn root_leaves_no_files_that_the_service_cannot_read() {
    let mut cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    std::fs::create_dir(cli.path("backups")).unwrap();
    if !rustix::process::geteuid().is_root() || chown(cli.path("backups"), Some(NOBODY), None).is_err() {
        return lockstep_local::skip("needs root");
    }
    let saved = cli.json("snapshot save backups");
    assert!(number(&saved["bytes"]) > 0);
    let file = cli.path(saved["file"].as_str().unwrap());
    assert!(file.ancestors().take(3).all(|path| path.metadata().unwrap().uid() == NOBODY));

    // Without these capabilities, root is denied like any other user.
    cluster.kill(0);
    chown(cli.path("data-1/superblock"), Some(NOBODY), None).unwrap();
    let mut serve = cli.command("setpriv");
    serve.arg("--bounding-set=-dac_override,-dac_read_search").arg(lockstep_local::program());
    let stderr = serve.args(["serve", "--check", "--config", "node-1.toml"]).output().unwrap().stderr;
    let stderr = String::from_utf8_lossy(&stderr);
    assert!(stderr.contains("belong to uid 65534") && !stderr.contains("damaged"), "{stderr}");
    assert!(stderr.contains("chown -R"), "{stderr}");

    cluster.wipe();
    std::fs::create_dir(cli.path("data-1")).unwrap();
    chown(cli.path("data-1"), Some(NOBODY), None).unwrap();
    cli.fails("restore --config node-1.toml --epoch 1 --grace 0s backups", 70, "belongs to uid 65534");

    // `serve` only warns, because a container may always run as root.
    for (data, own) in [("data-1", "data-1/"), ("data-1/new/data", "data-1/new/")] {
        cli.write("edited.toml", &cli.read("node-1.toml").replacen("data-1", data, 1));
        let node = cli.spawn("serve --config edited.toml");
        let log = await_stderr(&node, "the data directory is empty");
        assert!(log.contains("running as root") && log.contains("belongs to uid 65534"), "{log}");
        assert!(log.contains(&format!("`chown -R 65534 {}`", cli.path(own).display())), "{log}");
    }
}

/// systemd's sandbox consists of such mounts.
#[test]
fn read_only_directory_names_the_sandbox_setting() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    let backups = cli.path("backups");
    std::fs::create_dir(&backups).unwrap();
    cli.write("edited.toml", &format!("backup.url = '{}'\n{}", backups.display(), cli.read("node-1.toml")));
    let sandboxed = |line: &str| {
        let mut command = cli.command("unshare");
        command.args((!rustix::process::geteuid().is_root()).then_some("--map-root-user"));
        let script = format!("mount -t tmpfs -o ro none backups && exec \"$0\" {line}");
        command.args(["--mount", "sh", "-c", &script]).arg(lockstep_local::program());
        command
    };
    if !sandboxed("--version").output().is_ok_and(|output| output.status.success()) {
        return lockstep_local::skip("needs a mount namespace");
    }
    for line in ["snapshot save backups", "serve --check --config edited.toml"] {
        expect_exit(Process::spawn(sandboxed(line)), 70, "ReadWritePaths");
    }
}

/// Follows "Restore from volume snapshots" in docs/ops/restore.md.
#[test]
fn volume_snapshots_are_restored_with_higher_fences() {
    let mut fleet = Fleet::start(1, 1);
    let cli = fleet.cli(1);
    fleet.kill(1);
    assert!(
        Command::new("cp").arg("-a").arg(fleet.data(1)).arg(cli.path("volume")).status().unwrap().success()
    );
    fleet.start_nodes(&[1]);
    let latest = fence(&cli);
    fleet.wipe(1);
    cli.ok("snapshot save --data volume saved");
    cli.ok(&restore_line(&fleet, "--epoch 1 saved"));
    fleet.start_nodes(&[1]);
    assert!(fence(&cli) > latest);
}

#[test]
fn drill_on_a_decommissioned_machine_leaves_production_running() {
    let mut fleet = start_with_schedule();
    fleet.move_cells(1, "0", &[2]);
    fleet.move_cells(1, "1", &[3]);
    fleet.wipe(1);
    let drill = fleet.cli(1);
    let production = fleet.cli(2);
    production.eventually("snapshot save backup", 0, "saved");
    drill.fails(&restore_line(&fleet, "--epoch 1 backup"), 70, "pass --drill");
    drill.prints(&restore_line(&fleet, "--epoch 1 --drill backup"), "restored with epoch 1");
    fleet.start_nodes(&[1]);
    drill.eventually("health", 0, "restore drill");
    assert_eq!(fence(&drill) >> 48, 1);
    drill.fails("snapshot save backups", 70, "restore drill");
    fleet.start_nodes(&[4]);
    assert!(!await_stderr(fleet.process(4), "restore drill").contains("members add"));

    // Each production node dials its former contact within three exchanges.
    std::thread::sleep(std::time::Duration::from_secs(4));
    production.eventually("health", 0, "healthy");
    assert!(list(&production).iter().all(|backup| backup["epoch"] == 0));
}

#[test]
fn init_refuses_while_a_group_of_an_earlier_cluster_dials() {
    assert_init_refuses_after_moving("1");
}

#[test]
fn init_refuses_on_the_machines_that_all_cells_have_left() {
    assert_init_refuses_after_moving("0-1");
}

fn assert_init_refuses_after_moving(cells: &str) {
    let mut fleet = Fleet::start(1, 2);
    fleet.move_cells(1, cells, &[2]);
    fleet.wipe(1);
    fleet.start_nodes(&[1]);
    let cli = fleet.cli(1);
    let peer = format!("the peer \"{}:", fleet.name(2));
    cli.fails("init", 70, &peer);
    await_stderr(fleet.process(1), &peer);
    cli.prints("init --ignore-peers", "initialized");
    cli.at(&[fleet.client(1), fleet.client(2)]).expect("health", 2, "several clusters");
}

/// A shell goes on to its next step unless the command dies of SIGINT.
#[test]
fn interrupted_save_dies_of_sigint() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    std::fs::create_dir(cli.path("backups")).unwrap();
    let sigint_mask = 1 << (Signal::INT.as_raw() - 1);
    // The save is short, so the signal can come too late.
    let status = wait_until("an interrupted save", WAIT_TIMEOUT, || {
        let mut saving = cli.spawn("snapshot save backups");
        let process = procfs::process::Process::new(saving.id().cast_signed()).unwrap();
        let lacks_handler = || process.status().is_ok_and(|status| status.sigcgt & sigint_mask == 0);
        let start = Instant::now();
        while lacks_handler() && process.is_alive() && start.elapsed() < WAIT_TIMEOUT {
            std::thread::yield_now();
        }
        saving.signal(Signal::INT);
        let status = saving.wait(WAIT_TIMEOUT).unwrap();
        saving.stderr().contains("interrupted; nothing was saved").then_some(status)
    });
    assert_eq!(status.signal(), Some(Signal::INT.as_raw()), "{status}");
}
