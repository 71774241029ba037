//! Kills `lockstep restore` or a node at each system call that makes progress, and then repeats the command.

use std::process::Command;

use crate::cli::{await_stderr, finish};
use crate::process::Process;
use crate::support::PROGRAM;
use crate::support::disaster::{
    CHOICES, assert_grants, checksums, replace_disks, restore_line, stopped_cluster,
};
use crate::support::groups::Fleet;

const STEPS_MAX: usize = 200;

/// Returns a tracer that injects `fault` into the calls of `syscalls` from number `step` on.
fn tracer(fleet: &Fleet, syscalls: &str, fault: &str, step: usize) -> Command {
    let mut command = fleet.offline().command("strace");
    command.args(["-o", "/dev/null", "-e", &format!("inject={syscalls}:{fault}:when={step}+")]);
    command
}

fn has_strace() -> bool {
    let works = Command::new("strace").arg("true").output().is_ok_and(|output| output.status.success());
    if !works {
        lockstep_local::skip("needs strace");
    }
    works
}

/// Loses nodes 2 and 3 for each step, until `interrupt` returns `false` because the restore had fewer steps.
fn check_each_step(interrupt: impl Fn(&mut Fleet, usize) -> bool) {
    if !has_strace() {
        return;
    }
    let mut fleet = stopped_cluster(3);
    let cli = fleet.offline();
    let shell =
        |script: String| assert!(cli.command("sh").args(["-ec", &script]).status().unwrap().success());
    let old = checksums(&fleet.data(1));
    shell(format!("cp -a {} survivor", fleet.name(1)));
    for step in 1..STEPS_MAX {
        fleet.wipe(1);
        shell(format!("cp -a survivor {}; rm -f backups/*/*.claimed", fleet.name(1)));
        replace_disks(&mut fleet, &[2, 3]);
        if !interrupt(&mut fleet, step) {
            return assert!(step > 3, "only {step} steps");
        }
        let mut epoch = 1;
        let mut rerun = cli.run(&restore_line(&fleet, 1, CHOICES));
        if rerun.matches(70, "has claimed epoch 1") {
            assert!(checksums(&fleet.data(2)).is_empty(), "step {step}: a member holds the state");
            epoch = 2;
            rerun = cli.run(&restore_line(&fleet, 1, "--epoch 2 --grace 0s"));
        }
        assert_eq!(rerun.code, Some(0), "step {step}: {rerun:?}");
        assert_eq!(checksums(&fleet.data(1).join(format!("before-epoch-{epoch}"))), old, "step {step}");
        fleet.start_nodes(&[1]);
        assert_grants(&fleet, epoch);
        fleet.cli(1).prints("policy show", "5m");
    }
    panic!("the restore has more than {STEPS_MAX} steps");
}

fn kill_command_at(syscalls: &str) {
    check_each_step(|fleet, step| {
        let mut command = tracer(fleet, syscalls, "signal=KILL", step);
        command.arg(PROGRAM).args(restore_line(fleet, 1, CHOICES).split(' '));
        let output = finish(Process::spawn(command));
        assert!(matches!(output.code, None | Some(0)), "step {step}: {output:?}");
        if fleet.data(1).join("before-epoch-1.partial").exists() {
            let serve = format!("serve --config config --name {}", fleet.name(1));
            fleet.offline().fails(&serve, 78, "a restore was interrupted");
        }
        output.code.is_none()
    });
}

#[test]
fn restore_is_killed_at_each_message() {
    kill_command_at("writev");
}

#[test]
fn restore_is_killed_at_each_rename() {
    kill_command_at("/^rename");
}

#[test]
fn restore_is_killed_at_each_sync() {
    kill_command_at("fsync");
}

/// Runs the restore while a tracer injects a fault into node 3. Returns whether the restore failed.
fn fails_with_fault(fleet: &Fleet, syscalls: &str, fault: &str, step: usize) -> bool {
    let mut command = tracer(fleet, syscalls, fault, step);
    command.args(["-f", "-p", &fleet.process(3).id().to_string()]);
    let tracer = Process::spawn(command);
    await_stderr(&tracer, "attached");
    fleet.offline().run(&restore_line(fleet, 1, CHOICES)).code != Some(0)
}

/// Yama lets only root attach to a running process.
fn can_attach() -> bool {
    let is_root = rustix::process::geteuid().is_root();
    if !is_root {
        lockstep_local::skip("needs root");
    }
    is_root
}

#[test]
fn receiving_node_is_killed_at_each_sync() {
    if !can_attach() {
        return;
    }
    check_each_step(|fleet, step| {
        let kept = fleet.data(3).join("before-restore");
        std::fs::create_dir(&kept).unwrap();
        std::fs::write(kept.join("superblock"), "").unwrap();
        let has_failed = fails_with_fault(fleet, "fsync", "signal=KILL", step);
        let was_marked = fleet.data(3).join("restoring").exists();
        fleet.start_nodes(&[3]);
        if was_marked {
            await_stderr(fleet.process(3), "the data directory is empty");
            assert!(checksums(&fleet.data(3)).is_empty(), "step {step}");
        }
        assert_eq!(checksums(&kept).len(), 1);
        has_failed
    });
}

#[test]
fn receiving_node_runs_out_of_space_at_each_write() {
    if !can_attach() {
        return;
    }
    check_each_step(|fleet, step| {
        let has_failed = fails_with_fault(fleet, "pwritev2", "error=ENOSPC", step);
        assert!(!has_failed || checksums(&fleet.data(3)).is_empty(), "step {step}");
        has_failed
    });
}

#[test]
fn rivals_on_other_machines_cannot_share_an_epoch() {
    if !has_strace() {
        return;
    }
    let mut fleet = stopped_cluster(1);
    let cli = fleet.offline();
    fleet.wipe(1);
    cli.ok(&format!("cert node {0} --host {0}", fleet.name(2)));
    cli.write("other", &cli.read("config").replace(&fleet.name(1), &fleet.name(2)));
    // A second name of the location must not make a command its own rival.
    std::os::unix::fs::symlink("backups", cli.path("alias")).unwrap();
    let rivals = [(1, "--config config"), (2, "--config other")].map(|(node, config)| {
        // A command creates directories between its last listing and its claim.
        let mut command = tracer(&fleet, "/^mkdir", "delay_enter=500ms", 1);
        let line = restore_line(&fleet, node, CHOICES).replace("--config config", config);
        command.args(["-f", PROGRAM]).args(line.split(' ')).arg("alias");
        Process::spawn(command)
    });
    let mut outputs = rivals.map(finish);
    outputs.sort_by_key(|output| output.code);
    assert!(
        outputs[0].matches(0, "restored") && outputs[1].matches(70, "has claimed epoch 1"),
        "{outputs:?}"
    );
}
