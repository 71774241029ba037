//! How `lock` and `elect` pass signals on, and which processes they stop.

use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, geteuid, kill_process, kill_process_group, test_kill_process};

use crate::cli::{Cli, await_stderr, await_stdout, expect_exit, finish};
use crate::cluster::Cluster;
use crate::commands::{
    AWAIT_GATE, LOST, NAME, NOT_ACQUIRED, TRY_LOCK, assert_dead_at_next_grant, child_of, deny_descriptors,
    is_alive, printed_number,
};
use crate::process::Process;
use crate::{PROGRAM, WAIT_TIMEOUT, short_ttl_s, wait_until};

/// Starts a daemon with a child in a further session, as PostgreSQL does. The child's pid is in `daemon`.
const START_DAEMON: &str = "setsid -f sh -c 'setsid sh -c \"echo \\$\\$ > daemon; exec sleep 60\"; true' \
                            > /dev/null 2>&1; until test -s daemon; do sleep 0.02; done";

fn pid(number: u64) -> Pid {
    Pid::from_raw(number.try_into().expect("a process id")).expect("a process id")
}

/// Waits for a process to write a number to a file.
#[track_caller]
fn written_number(cli: &Cli, file: &str) -> u64 {
    wait_until(file, WAIT_TIMEOUT, || std::fs::read_to_string(cli.path(file)).ok()?.trim().parse().ok())
}

/// Runs a script under `lockstep ARGUMENTS`, which does not inherit ignored signals from the test runner.
fn spawn(cli: &Cli, arguments: &str, script: &str) -> Process {
    let mut command = cli.command("env");
    command.args(["--default-signal", PROGRAM]).args(arguments.split(' ')).args(["--", "sh", "-c", script]);
    Process::spawn(command)
}

/// Sends SIGINT to the command's process group, as a terminal does. The command's pid is in `command`.
fn interrupt_command(cli: &Cli) {
    kill_process_group(pid(written_number(cli, "command")), Signal::INT).expect("the command runs");
}

#[derive(Clone, Copy, Debug)]
enum Stop {
    SignalHolder(Signal),
    InterruptCommand,
    KillCommand,
    KillSupervisor,
    Revoke,
    RevokeWithForce,
    MaxHold,
}

#[test]
fn stop_ends_other_sessions_but_spares_daemons() {
    // Most cases wait for a TTL, so they run at the same time.
    std::thread::scope(|scope| {
        for stop in [
            Stop::SignalHolder(Signal::TERM),
            Stop::SignalHolder(Signal::HUP),
            Stop::SignalHolder(Signal::USR1),
            Stop::SignalHolder(Signal::KILL),
            Stop::InterruptCommand,
            Stop::KillCommand,
            Stop::KillSupervisor,
            Stop::Revoke,
            Stop::RevokeWithForce,
            Stop::MaxHold,
        ] {
            scope.spawn(move || check_stop(stop));
        }
    });
}

fn check_stop(stop: Stop) {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    // The orphan is no daemon, because its session still belongs to the command.
    cli.write("worker", "trap '' TERM; (sleep 60 & echo $! > orphan); echo $$ > busy; exec sleep 60");
    let limit = if matches!(stop, Stop::MaxHold) { " --max-hold 6s" } else { "" };
    let arguments = format!("lock {NAME} --ttl {}s{limit}", short_ttl_s(2));
    let script = format!("echo $$ > command; echo $LOCKSTEP_TOKEN; {START_DAEMON}; setsid sh worker & wait");
    let holder = spawn(&cli, &arguments, &script);
    let token = printed_number(&holder);
    let worker = written_number(&cli, "busy");
    if matches!(stop, Stop::InterruptCommand | Stop::KillCommand | Stop::KillSupervisor) {
        // These come without notice, so the supervisor must have seen the daemon by itself.
        std::thread::sleep(Duration::from_secs(3));
    }
    match stop {
        Stop::SignalHolder(signal) => holder.signal(signal),
        Stop::InterruptCommand => interrupt_command(&cli),
        Stop::KillCommand => kill_process(pid(written_number(&cli, "command")), Signal::KILL).expect("kill"),
        Stop::KillSupervisor => kill_process(child_of(holder.id()), Signal::KILL).expect("kill"),
        Stop::Revoke => drop(cli.ok(&format!("revoke {NAME} {token}"))),
        Stop::RevokeWithForce => drop(cli.ok(&format!("revoke {NAME} {token} --force"))),
        Stop::MaxHold => {}
    }
    // A forced revocation frees the lock before the holder learns of it.
    if !matches!(stop, Stop::RevokeWithForce) {
        assert_dead_at_next_grant(&cli, worker);
    }
    await_stderr(&holder, "detached from the command before the stop: sh (pid");
    finish(holder);
    assert!(!is_alive(worker) && !is_alive(written_number(&cli, "orphan")), "{stop:?}");
    let daemon = written_number(&cli, "daemon");
    assert!(is_alive(daemon), "{stop:?}");
    kill_process(pid(daemon), Signal::KILL).expect("end the daemon");
}

/// A scan of `/proc` is slow on a busy host. Without descriptors, the supervisor cannot scan at all.
#[test]
fn sigkill_reaches_known_groups_without_a_scan() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    let worker = "trap 'echo $$ > $1' TERM; echo $$ > ready-$1; for _ in $(seq 600); do sleep 0.1; done";
    cli.write("worker", worker);
    // Job control gives the second worker its own group in the supervisor's session.
    let script = "setsid sh worker session & bash -c 'set -m; sh worker group & wait' & wait";
    let holder = spawn(&cli, &format!("lock {NAME}"), script);
    written_number(&cli, "ready-session");
    written_number(&cli, "ready-group");
    let supervisor = child_of(holder.id());
    holder.signal(Signal::KILL);
    let workers = [written_number(&cli, "session"), written_number(&cli, "group")];
    let restore = deny_descriptors(supervisor.as_raw_pid().cast_unsigned().into());
    for worker in workers {
        assert_dead_at_next_grant(&cli, worker);
    }
    restore();
}

/// `su` ends only its shell, and exits 2 s later.
#[test]
fn work_behind_su_ends_before_the_next_grant() {
    if !geteuid().is_root() {
        return lockstep_local::skip("needs root");
    }
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    for is_from_terminal in [false, true] {
        let script =
            "echo $$ > command; exec su nobody -s /bin/sh -c 'sh -c \"echo \\$\\$; exec sleep 60\"; true'";
        let holder = spawn(&cli, &format!("lock {NAME}"), script);
        let worker = printed_number(&holder);
        if is_from_terminal {
            interrupt_command(&cli);
        } else {
            holder.signal(Signal::TERM);
        }
        assert_dead_at_next_grant(&cli, worker);
        finish(holder);
    }
}

/// The OOM killer can take `su` alone. A shell above it then exits with 137.
#[test]
fn work_behind_a_killed_su_ends_before_the_next_grant() {
    if !geteuid().is_root() {
        return lockstep_local::skip("needs root");
    }
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    cli.write("job", "echo $$ > su; exec su nobody -s /bin/sh -c 'echo $$; exec sleep 60'");
    for script in ["exec sh job", "sh job; exit $?"] {
        let holder = spawn(&cli, &format!("lock {NAME}"), script);
        let worker = printed_number(&holder);
        kill_process(pid(written_number(&cli, "su")), Signal::KILL).expect("kill su");
        assert_dead_at_next_grant(&cli, worker);
        expect_exit(holder, 137, "sent SIGTERM to orphans in other sessions");
    }
}

/// A worker in the command's group would keep the lock held, and one in another session would run without it.
#[test]
fn workers_of_a_crashed_command_are_stopped() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    cli.write("worker", "echo $$ > $1; exec sleep 60");
    let start = "sh worker near & setsid sh worker far & until test -s near -a -s far; do sleep 0.02; done";
    // Signal 40 is a real-time signal, which has no name.
    let ends = [
        ("kill -KILL $$", 137),
        ("kill -PIPE $$", 141),
        ("kill -40 $$", 168),
        ("exit 129", 129),
        ("exit 255", 255),
    ];
    for command in ["lock", "elect --again"] {
        for (end, code) in ends {
            let holder =
                spawn(&cli, &format!("{command} {NAME}"), &format!("rm -f near far; {start}; {end}"));
            expect_exit(holder, code, "sent SIGTERM to orphans in other sessions");
            for worker in ["near", "far"] {
                assert!(!is_alive(written_number(&cli, worker)), "{command}, {end}: {worker}");
            }
            cli.ok(TRY_LOCK);
        }
    }
}

#[test]
fn stopped_background_work_of_a_crashed_command_is_named() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    let holder = spawn(&cli, &format!("lock {NAME}"), "sleep 60 & exit 255");
    expect_exit(holder, 255, "ended with code 255; stopping its remaining processes");
    assert_eq!(cli.expect(&format!("lock {NAME} -- sh -c exit 255"), 255, "").stderr, "");
}

#[test]
fn other_exits_only_name_the_processes_that_keep_running() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    for code in [0, 1, 128] {
        let line = format!("lock {NAME} -- sh -c exit {code}");
        assert_eq!(cli.expect(&line, code, "").stderr, "");
        let script = format!("rm -f daemon; {START_DAEMON}; exit {code}");
        let output = finish(spawn(&cli, &format!("lock {NAME}"), &script));
        let daemon = written_number(&cli, "daemon");
        assert!(is_alive(daemon), "{code}");
        kill_process(pid(daemon), Signal::KILL).expect("end the daemon");
        assert!(output.matches(code, "keep running without the lock: sh (pid"), "{output:?}");
        cli.ok(TRY_LOCK);
    }
}

#[test]
fn command_that_exits_by_itself_can_leave_a_daemon() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    // The second daemon starts its session while the supervisor already waits for it.
    let script = format!("{START_DAEMON}; (sleep 0.3; exec setsid sleep 60) > /dev/null 2>&1 & echo $!");
    let holder = spawn(&cli, &format!("lock {NAME}"), &script);
    let late = printed_number(&holder);
    expect_exit(holder, 0, "");
    for daemon in [late, written_number(&cli, "daemon")] {
        assert!(is_alive(daemon));
        kill_process(pid(daemon), Signal::KILL).expect("end the daemon");
    }
}

/// A zombie still accepts signals, so `pg_ctl` would take it for a running database.
#[test]
fn election_reaps_the_daemons_of_earlier_terms() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    let daemon = "setsid -f sh -c 'echo $$ > daemon; exec sleep 60' > /dev/null 2>&1";
    let script = format!("{daemon}; echo $LOCKSTEP_TOKEN > token; exec sleep 60");
    let candidate = spawn(&cli, &format!("elect --again {NAME}"), &script);
    let take_number = |file| {
        let number = written_number(&cli, file);
        std::fs::remove_file(cli.path(file)).expect("remove the file");
        number
    };
    let crash = |daemon| {
        kill_process(pid(daemon), Signal::KILL).expect("the daemon was spared");
        wait_until("the daemon is reaped", WAIT_TIMEOUT, || test_kill_process(pid(daemon)).err());
    };
    let first = take_number("daemon");
    cli.ok(&format!("revoke {NAME} {}", take_number("token")));
    let second = take_number("daemon");
    crash(first);

    let _rival = spawn(&cli, &format!("elect {NAME}"), AWAIT_GATE);
    cli.await_count(NAME, "waiters_total", 1);
    cli.ok(&format!("revoke {NAME} {}", take_number("token")));
    wait_until("the second term ends", WAIT_TIMEOUT, || {
        (candidate.stderr().matches("campaigning").count() == 2).then_some(())
    });
    cli.await_count(NAME, "waiters_total", 1);
    crash(second);
    candidate.signal(Signal::TERM);
    expect_exit(candidate, 143, "");
}

/// PostgreSQL does not start while the pid in its lock file exists.
#[test]
fn election_reaps_the_processes_of_a_killed_command() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    let script = "sleep 60 & echo $! > child; echo $LOCKSTEP_TOKEN > token; wait";
    let candidate = spawn(&cli, &format!("elect --again {NAME}"), script);
    for _ in 0..3 {
        let token = written_number(&cli, "token");
        let child = written_number(&cli, "child");
        std::fs::remove_file(cli.path("token")).expect("remove the file");
        cli.ok(&format!("revoke --force {NAME} {token}"));
        written_number(&cli, "token");
        assert!(test_kill_process(pid(child)).is_err(), "the next term found a zombie");
    }
    candidate.signal(Signal::TERM);
    expect_exit(candidate, 143, "");
}

/// The holder can neither see nor signal the worker, which runs under another user id.
#[test]
fn hidden_survivor_keeps_the_lock_held() {
    if !geteuid().is_root() {
        return lockstep_local::skip("needs root");
    }
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    for prefix in ["", "setsid"] {
        let worker = format!("{prefix} setpriv --reuid 65534 sh -c 'echo $$; exec sleep 60'; true");
        // Group 0 is exempt from `hidepid`.
        let confine = "mount -t proc -o hidepid=2 proc /proc && \
                       exec setpriv --regid 65534 --clear-groups --bounding-set -kill,-sys_ptrace \"$@\"";
        let mut command = cli.command("unshare");
        command
            .args(["--mount", "sh", "-c", confine, "sh", PROGRAM, "lock", NAME, "--", "sh", "-c", &worker]);
        let holder = Process::spawn(command);
        let worker = printed_number(&holder);
        kill_process(child_of(holder.id()), Signal::KILL).expect("kill the supervisor");
        await_stderr(&holder, "SIGKILL has not ended a process hidden from /proc");
        cli.expect(TRY_LOCK, NOT_ACQUIRED, "");
        kill_process(pid(worker), Signal::KILL).expect("end the worker");
        expect_exit(holder, LOST, "the command was killed");
        cli.ok(TRY_LOCK);
    }
}

/// A process with much memory takes seconds to die. A supervisor without descriptors sees the same delay.
#[test]
fn election_continues_after_a_slow_kill() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    let leader =
        spawn(&cli, &format!("elect --again {NAME}"), "echo $$ > pid; echo $LOCKSTEP_TOKEN; exec sleep 60");
    let token = printed_number(&leader);
    let first = written_number(&cli, "pid");
    let restore = deny_descriptors(child_of(leader.id()).as_raw_pid().cast_unsigned().into());
    cli.ok(&format!("revoke {NAME} {token} --force"));
    await_stderr(&leader, "SIGKILL has not ended");
    assert!(!is_alive(first));
    std::thread::sleep(Duration::from_secs(1));
    restore();
    wait_until("the second term", WAIT_TIMEOUT, || (leader.stdout().lines().count() == 2).then_some(()));
    leader.signal(Signal::TERM);
    expect_exit(leader, 143, "");
}

#[test]
fn signals_other_than_interrupts_reach_only_the_command() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    let step = format!("sh -c 'echo ready; {AWAIT_GATE}'");
    let script = format!("trap 'echo trapped' TERM HUP USR1 USR2 ALRM; {step} & until wait $!; do :; done");
    let holder = spawn(&cli, &format!("lock {NAME}"), &script);
    await_stdout(&holder, "ready");
    let mut expected = "ready\n".to_owned();
    for signal in [Signal::HUP, Signal::USR1, Signal::USR2, Signal::ALARM, Signal::TERM] {
        holder.signal(signal);
        expected.push_str("trapped\n");
        await_stdout(&holder, &expected);
    }
    cli.write("gate", "");
    expect_exit(holder, 0, "");
}

/// Some programs abort their graceful shutdown at a second SIGTERM.
#[test]
fn remaining_processes_get_one_sigterm_and_keep_the_lock() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    cli.write("worker", &format!("trap 'echo term' TERM; echo $LOCKSTEP_TOKEN; {AWAIT_GATE}"));
    for signal in [Some(Signal::TERM), Some(Signal::HUP), Some(Signal::INT), None] {
        let holder = spawn(&cli, &format!("lock {NAME}"), "sh worker & wait");
        let token = printed_number(&holder);
        match signal {
            Some(signal) => holder.signal(signal),
            None => drop(cli.ok(&format!("revoke {NAME} {token}"))),
        }
        await_stderr(&holder, "holding the lock for sh (pid");
        cli.expect(TRY_LOCK, NOT_ACQUIRED, "");
        cli.write("gate", "");
        assert_eq!(finish(holder).stdout, format!("{token}\nterm\n"), "{signal:?}");
        std::fs::remove_file(cli.path("gate")).expect("close the gate");
    }
}

#[test]
fn signal_that_stops_the_work_of_a_finished_command_is_no_success() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    for (signal, own_code, code) in [(Signal::TERM, 0, LOST), (Signal::INT, 0, LOST), (Signal::TERM, 3, 3)] {
        let holder = spawn(&cli, &format!("lock {NAME}"), &format!("sleep 60 & exit {own_code}"));
        await_stderr(&holder, "holding the lock for");
        holder.signal(signal);
        expect_exit(holder, code, if code == LOST { "may be incomplete" } else { "" });
        cli.ok(TRY_LOCK);
    }
}

#[test]
fn documented_trap_sends_its_step_one_sigterm() {
    let guide = include_str!("../../../../docs/guide/shell.md");
    let mut blocks = guide.split("```").filter_map(|block| block.strip_prefix("sh\n"));
    let script = blocks.find(|block| block.starts_with("trap ")).expect("the guide shows a trap");
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    // The step takes a second to shut down. Its trap ends the wait, even if it runs before that has started.
    cli.write("step", "sleep 60 & trap 'echo term; kill $!' TERM; echo $1; wait; sleep 1; echo stopped");
    let script = script.replace("./", "sh step ");
    for shell in ["sh", "bash"] {
        cli.write("job", &script);
        let holder = spawn(&cli, &format!("lock {NAME}"), &format!("exec {shell} job"));
        await_stdout(&holder, "export.sh");
        holder.signal(Signal::TERM);
        assert_eq!(expect_exit(holder, 143, "").stdout, "export.sh\nterm\nstopped\n", "{shell}");
    }
}

#[test]
fn interrupt_ends_a_stopped_command() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    let holder = spawn(&cli, &format!("lock {NAME}"), "trap 'exit 3' INT; echo $$; kill -STOP $$; sleep 60");
    let command = procfs::process::Process::new(pid(printed_number(&holder)).as_raw_pid()).expect("it runs");
    wait_until("the command is stopped", WAIT_TIMEOUT, || {
        command.stat().ok().filter(|stat| stat.state == 'T')
    });
    holder.signal(Signal::INT);
    expect_exit(holder, 3, "");
}

#[test]
fn standby_survives_a_log_rotation() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    let leader = spawn(&cli, &format!("elect {NAME}"), AWAIT_GATE);
    cli.await_count(NAME, "holders_total", 1);
    let standby = spawn(&cli, &format!("elect --again {NAME}"), "echo elected");
    cli.await_count(NAME, "waiters_total", 1);
    for signal in [Signal::HUP, Signal::USR1, Signal::USR2, Signal::ALARM] {
        standby.signal(signal);
        await_stderr(&standby, &format!("ignoring signal {}", signal.as_raw()));
    }
    cli.write("gate", "");
    expect_exit(leader, 0, "");
    expect_exit(standby, 0, "elected");
}

#[test]
fn standby_exits_with_its_terminal() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    let _leader = spawn(&cli, &format!("elect {NAME}"), AWAIT_GATE);
    cli.await_count(NAME, "holders_total", 1);
    let script =
        format!("echo $$ > standby; exec env --default-signal {PROGRAM} elect --again {NAME} -- true");
    let mut terminal = cli.command("script");
    terminal.args(["-qec", &script, "/dev/null"]).stdin(Stdio::piped()).stdout(Stdio::null());
    let mut terminal = terminal.spawn().expect("util-linux is installed");
    cli.await_count(NAME, "waiters_total", 1);
    terminal.kill().expect("close the terminal");
    terminal.wait().expect("the process exits");
    let standby = written_number(&cli, "standby");
    wait_until("the standby exits", WAIT_TIMEOUT, || (!is_alive(standby)).then_some(()));
}

#[test]
fn nested_lock_names_its_parent_as_the_obstacle() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    for (outer, wait) in [(NAME, "--wait 3s"), (NAME, "--try"), ("/ls/demo/first /ls/demo/job", "--try")] {
        let line = format!("lock {outer} -- {PROGRAM} lock {NAME} {wait} -- true");
        cli.fails(&line, NOT_ACQUIRED, "its own parent");
    }
    let line = format!("lock {NAME} --shared -- {PROGRAM} lock {NAME} --shared -- true");
    assert_eq!(cli.expect(&line, 0, "").stderr, "");
}
