//! The client commands `lock`, `get`, `check` and `status`, against a running cluster.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use lockstep_local::latency::latency_limit;
use lockstep_wire::CellId;
use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, kill_process, prlimit};

use crate::cli::{Cli, await_stderr, await_stdout, expect_exit, number};
use crate::cluster::{Cluster, free_port};
use crate::connection::leader;
use crate::dev::start_dev;
use crate::nodes::configure;
use crate::process::{Process, SINGLE_CELL};
use crate::{PROGRAM, WAIT_TIMEOUT, directory, short_ttl_s, wait_until};

pub(crate) const NAME: &str = "/ls/demo/job";
pub(crate) const TRY_LOCK: &str = "lock /ls/demo/job --try -- true";
/// A script that runs until the file `gate` exists.
pub(crate) const AWAIT_GATE: &str = "until test -e gate; do sleep 0.02; done";
pub(crate) const NOT_ACQUIRED: i32 = 75;
pub(crate) const LOST: i32 = 76;

/// Waits for the number that a command prints first.
#[track_caller]
pub(crate) fn printed_number(command: &Process) -> u64 {
    await_stdout(command, "\n").lines().next().and_then(|line| line.parse().ok()).expect("a number")
}

/// Takes the lock as its next holder, and checks that the process `pid` is gone or a zombie by then.
#[track_caller]
pub(crate) fn assert_dead_at_next_grant(cli: &Cli, pid: u64) {
    let probe = format!("grep -qs 'State:.[^ZX]' /proc/{pid}/status && echo alive || echo dead");
    cli.prints(&format!("lock {NAME} --wait 15s -- sh -c {probe}"), "dead");
}

#[test]
fn quickstart_works_and_waiters_are_served_in_order() {
    let directory = directory();
    let (_cluster, endpoints) = start_dev(&directory.path().join("cluster"), &[]);
    let cli = Cli::new(directory.path()).at(&endpoints);
    let mut last = cli.ok(&format!("lock {NAME} -- sh -c echo $LOCKSTEP_TOKEN")).trim().parse().unwrap();

    let mut shells = Vec::new();
    for number in 0..4 {
        let script = format!("echo $LOCKSTEP_TOKEN; echo {number} >> order; {AWAIT_GATE}");
        shells.push(cli.spawn(&format!("lock {NAME} -- sh -c {script}")));
        printed_number(&shells[0]);
        cli.await_count(NAME, "waiters_total", number);
    }
    cli.expect(TRY_LOCK, NOT_ACQUIRED, "");
    cli.expect(&format!("lock {NAME} --wait 200ms -- true"), NOT_ACQUIRED, "");
    let check = format!("check {NAME} {}", printed_number(&shells[0]));
    cli.ok(&check);
    cli.write("gate", "");
    for shell in shells {
        let token = printed_number(&shell);
        assert!(token > last, "{token} after {last}");
        last = token;
        expect_exit(shell, 0, "");
    }
    assert_eq!(cli.read("order"), "0\n1\n2\n3\n");
    cli.expect(&check, 1, "");
    cli.expect(&format!("lock {NAME} -- sh -c exit 7"), 7, "");
    assert_eq!(cli.json("status")["cells"].as_array().map(Vec::len), Some(1));
}

#[test]
fn unreachable_cluster_has_distinct_exit_code() {
    let directory = directory();
    let nowhere = free_port();
    for line in ["lock /ls/a/b --timeout 500ms -- true", "get /ls/a/b --timeout 500ms"] {
        Cli::new(directory.path()).at(&[nowhere]).fails(line, 69, &nowhere.to_string());
    }
}

#[test]
fn unreachable_cluster_is_reported_before_the_timeout() {
    let directory = directory();
    let nowhere = free_port();
    let cli = Cli::new(directory.path()).at(&[nowhere]);
    let commands = ["status --timeout 1h", "list --timeout 1h", "lock /ls/a/b --timeout 1h -- true"];
    for command in commands.map(|line| cli.spawn(line)) {
        await_stderr(&command, &format!("no response from {nowhere} yet; trying for up to 1h"));
    }
}

#[test]
fn scheduled_backup_prints_only_its_error() {
    let directory = directory();
    let cli = Cli::new(directory.path()).at(&[free_port()]);
    let output = cli.fails("snapshot save . --json --scheduled 1h --timeout 3s", 69, "cluster unavailable");
    assert_eq!(output.stderr.lines().count(), 1, "{output:?}");
}

/// A partitioned holder kills its command in time, even if the command ignores SIGTERM.
#[test]
fn command_is_killed_before_lock_is_regranted() {
    let mut cluster = Cluster::format(1, SINGLE_CELL, "");
    let cli = Cli::of(&cluster);
    // The advertised address is a relay that can be cut. `direct` bypasses it.
    let direct = free_port();
    configure(&cluster, 0, &format!("listen.client = \"{direct}\""));
    cluster.start_all();
    leader(&[direct], CellId(0), WAIT_TIMEOUT);
    for script in ["sleep 60", "trap 'echo got-term' TERM; while :; do sleep 0.05; done"] {
        let relay = Relay::start(cluster.nodes[0].client, direct);
        let mut holder =
            cli.spawn(&format!("lock {NAME} --ttl {}s -- sh -c echo $$; {script}", short_ttl_s(2)));
        let child = printed_number(&holder);
        relay.cut();
        assert_dead_at_next_grant(&cli.at(&[direct]), child);
        let status = holder.wait(latency_limit(Duration::from_secs(5))).expect("it ends when its lease does");
        assert_eq!(status.code(), Some(LOST), "{}", holder.stderr());
        assert_eq!(script.contains("trap"), holder.stdout().contains("got-term"));
    }
}

/// A TCP proxy. Once cut, it silently discards data without closing its connections.
struct Relay {
    is_cut: Arc<AtomicBool>,
    is_over: Arc<AtomicBool>,
    accepting: Option<JoinHandle<()>>,
}

impl Relay {
    fn start(from: SocketAddr, to: SocketAddr) -> Relay {
        // A child forked by another test may briefly hold the previous relay's socket.
        let listener = wait_until("the port is free", WAIT_TIMEOUT, || TcpListener::bind(from).ok());
        listener.set_nonblocking(true).expect("an option can be set");
        let is_cut = Arc::new(AtomicBool::new(false));
        let is_over = Arc::new(AtomicBool::new(false));
        let cut = Arc::clone(&is_cut);
        let over = Arc::clone(&is_over);
        let accepting = std::thread::spawn(move || {
            while !over.load(Ordering::Relaxed) {
                match listener.accept() {
                    Ok((client, _)) => {
                        let node = TcpStream::connect(to).expect("the node listens");
                        let back = (node.try_clone(), client.try_clone());
                        forward(client, node, &cut, &over);
                        forward(back.0.expect("a copy"), back.1.expect("a copy"), &cut, &over);
                    }
                    Err(_) => std::thread::sleep(Duration::from_millis(5)),
                }
            }
        });
        Relay { is_cut, is_over, accepting: Some(accepting) }
    }

    fn cut(&self) {
        self.is_cut.store(true, Ordering::Relaxed);
    }
}

/// Forwards one direction on a thread that exits with the relay.
fn forward(mut from: TcpStream, mut to: TcpStream, cut: &Arc<AtomicBool>, over: &Arc<AtomicBool>) {
    let cut = Arc::clone(cut);
    let over = Arc::clone(over);
    from.set_nonblocking(false).expect("an option can be set");
    from.set_read_timeout(Some(Duration::from_millis(10))).expect("an option can be set");
    std::thread::spawn(move || {
        let mut bytes = [0; 4096];
        while !over.load(Ordering::Relaxed) {
            match from.read(&mut bytes) {
                Ok(0) => break,
                Ok(_) if cut.load(Ordering::Relaxed) => {}
                Ok(count) => {
                    if to.write_all(&bytes[..count]).is_err() {
                        break;
                    }
                }
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {}
                Err(_) => break,
            }
        }
    });
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::Relaxed);
        if let Some(accepting) = self.accepting.take() {
            let _ = accepting.join();
        }
    }
}

#[test]
fn no_descendant_outlives_the_lock() {
    // Each case waits for a TTL, so they run at the same time.
    std::thread::scope(|scope| {
        scope.spawn(|| check_descendants_die("sh worker", Signal::KILL, Victim::Holder));
        scope.spawn(|| check_descendants_die("sh worker", Signal::XCPU, Victim::Holder));
        scope.spawn(|| check_descendants_die("sh worker", Signal::STOP, Victim::Holder));
        // `timeout` creates its own process group.
        scope.spawn(|| check_descendants_die("timeout 60 sh worker", Signal::KILL, Victim::Holder));
        scope.spawn(|| check_descendants_die("timeout 60 sh worker", Signal::KILL, Victim::Supervisor));
    });
}

/// Whether `lockstep lock` is killed or paused, or its supervisor is killed, the whole process tree is dead
/// before the next grant. This includes a grandchild that ignores SIGTERM.
#[track_caller]
fn check_descendants_die(script: &str, signal: Signal, victim: Victim) {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    cli.write("worker", "trap '' TERM; echo $$; exec sleep 60");
    let mut holder = cli.spawn(&format!("lock {NAME} --ttl {}s -- sh -c {script}; true", short_ttl_s(1)));
    let worker = printed_number(&holder);
    assert!(is_alive(worker));
    match victim {
        Victim::Holder => holder.signal(signal),
        Victim::Supervisor => {
            rustix::process::kill_process(child_of(holder.id()), signal).expect("the process runs");
        }
    }
    assert_dead_at_next_grant(&cli, worker);
    holder.signal(Signal::CONT);
    holder.wait(WAIT_TIMEOUT).expect("the process exits");
}

#[derive(Clone, Copy, Debug)]
enum Victim {
    Holder,
    Supervisor,
}

/// Returns whether a process exists and is not a zombie.
pub(crate) fn is_alive(pid: u64) -> bool {
    let process = procfs::process::Process::new(pid.try_into().expect("a process id"));
    process.and_then(|process| process.stat()).is_ok_and(|stat| stat.state != 'Z')
}

/// Returns the only child of a process, searching all its threads.
#[track_caller]
pub(crate) fn child_of(parent: u32) -> Pid {
    let threads = procfs::process::Process::new(parent.cast_signed()).and_then(|parent| parent.tasks());
    let children: Vec<u32> = threads
        .expect("the parent is running")
        .flatten()
        .flat_map(|thread| thread.children().unwrap_or_default())
        .collect();
    let [child] = children[..] else { panic!("expected one child: {children:?}") };
    Pid::from_raw(child.cast_signed()).expect("a process id")
}

/// Each process spawns the next in a new process group and exits, so any list of pids is immediately stale.
#[test]
fn respawning_command_dies_with_its_lock() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    // The chain ends by itself when the directory is gone.
    cli.write("link", "trap '' TERM\necho x >> ticks && timeout 60 sh link &\n");
    let ticks = || cli.path("ticks").metadata().map_or(0, |file| file.len());
    let mut holder = cli.spawn(&format!("lock {NAME} --ttl {}s -- sh -c sh link; sleep 60", short_ttl_s(1)));
    wait_until("the chain runs", WAIT_TIMEOUT, || (ticks() > 40).then_some(()));
    holder.kill();
    cli.ok(&format!("lock {NAME} --wait 15s -- true"));
    let seen = ticks();
    std::thread::sleep(Duration::from_millis(300));
    assert_eq!(ticks(), seen, "the command is still running");
}

/// The direct child exits and leaves a background process behind.
#[test]
fn lock_is_held_until_all_descendants_exit() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    let holder = cli.spawn(&format!("lock {NAME} -- sh -c ({AWAIT_GATE}) & exit 5"));
    await_stderr(&holder, "holding the lock for sh (pid");
    cli.expect(TRY_LOCK, NOT_ACQUIRED, "");
    cli.write("gate", "");
    expect_exit(holder, 5, "");
    cli.ok(TRY_LOCK);
}

#[test]
fn command_runs_despite_unwritable_stderr_and_deleted_binary() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    let program = cli.path("lockstep");
    // Use a hard link: executing a copy fails with `ETXTBSY` if another test's child inherited the write
    // descriptor.
    std::fs::hard_link(PROGRAM, &program).expect("link file");
    let spawn = |script: &str| {
        let full = std::fs::File::options().write(true).open("/dev/full").expect("the path exists");
        let mut command = cli.command(&program);
        command.args(["lock", NAME, "--", "sh", "-c", script]);
        Process::spawn_with_stderr(full.into(), command)
    };
    let first = spawn(&format!("echo held; {AWAIT_GATE}"));
    await_stdout(&first, "held");
    // The second command has to wait, and fails to report that on stderr.
    let second = spawn("echo ran");
    cli.await_count(NAME, "waiters_total", 1);
    std::fs::remove_file(&program).expect("remove file");
    cli.write("gate", "");
    assert_eq!(expect_exit(second, 0, "").stdout, "ran\n");
    expect_exit(first, 0, "");
}

/// The operator's workflow for a stuck lock.
#[test]
fn locks_and_sessions_can_be_listed_and_revoked() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    let holder = cli.spawn(&format!("lock {NAME} -- sleep 60"));
    cli.await_count(NAME, "holders_total", 1);
    let waiter = cli.spawn(&format!("lock {NAME} -- sleep 60"));
    cli.await_count(NAME, "waiters_total", 1);
    let lock = cli.json("list /ls/demo");
    assert!(lock["name"] == NAME && lock["holders_total"] == 1 && lock["waiters_total"] == 1, "{lock}");
    assert!(lock["since"].as_str().expect("a grant time").starts_with("20"), "{lock}");

    let revoke = format!("revoke {NAME} {} --force", lock["token"].as_str().expect("the lock is held"));
    assert!(cli.expect(&format!("{revoke} --session 0:1"), 1, "not held").contains("by session 0:1"));
    cli.prints(&revoke, &format!("revoked {NAME} from"));
    cli.expect(&revoke, 1, "nothing changed");
    expect_exit(holder, LOST, "");

    let lock = cli.json(&format!("get {NAME} --all"));
    let next = lock["holders"][0]["session"].as_str().expect("the waiter holds the lock");
    cli.prints(&format!("sessions show {next}"), &format!("holds {NAME}"));
    cli.prints("sessions", next);
    cli.prints(&format!("sessions end {next}"), NAME);
    expect_exit(waiter, LOST, "");
    assert!(cli.run(&format!("sessions end {next}")).stdout.contains("not found"));
    assert_eq!(cli.ok("list /ls/demo --json"), "");

    cli.ok(&format!("lease acquire {NAME} --ttl 5m --key-file key"));
    let lock = cli.json(&format!("get {NAME}"));
    let lease = lock["holders"][0]["session"].as_str().expect("the lease holds the lock");
    for format in [" --json", ""] {
        cli.expect(&format!("sessions end {lease}{format}"), 1, "is a lease, it is not affected");
    }
    cli.ok(&cli.lease_line("release", "key"));
}

/// The command has not started, so only the queue position is lost.
#[test]
fn waiter_suspended_past_ttl_requeues() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    let holder = cli.spawn(&format!("lock {NAME} -- sh -c {AWAIT_GATE}"));
    cli.await_count(NAME, "holders_total", 1);
    let waiter = cli.spawn(&format!("lock {NAME} --ttl {}s -- echo ran", short_ttl_s(1)));
    cli.await_count(NAME, "waiters_total", 1);
    waiter.freeze();
    cli.await_count(NAME, "waiters_total", 0);
    waiter.signal(Signal::CONT);
    cli.await_count(NAME, "waiters_total", 1);
    cli.write("gate", "");
    assert_eq!(expect_exit(waiter, 0, "").stdout, "ran\n");
    expect_exit(holder, 0, "");
}

#[test]
fn lock_reports_cell_not_bootstrapped() {
    let mut cluster = Cluster::format(3, SINGLE_CELL, "");
    cluster.start_node(0);
    let cli = Cli::of(&cluster).at(&cluster.endpoints()[..1]);
    let reason = "cell 0: no responding node has state for this cell; start the other members";
    assert_eq!(cli.eventually("lock /ls/a/b --timeout 1s -- true", 69, reason).stdout, "");
}

#[test]
fn process_that_outlives_the_command_can_read_the_terminal() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    cli.write("job", "(sleep 2; read line < /dev/tty; echo $line > read) &");
    let mut terminal = cli.command("script");
    terminal.args(["-qec", &format!("exec {PROGRAM} lock {NAME} -- sh job"), "/dev/null"]);
    let mut terminal = terminal.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().expect("util-linux");
    terminal.stdin.as_mut().expect("stdio is piped").write_all(b"hello\n").expect("write failed");
    wait_until("the holder exits", WAIT_TIMEOUT, || terminal.try_wait().expect("a child"));
    assert!(terminal.wait().expect("a child").success());
    assert_eq!(cli.read("read"), "hello\n");
}

/// Other processes in a pipeline can use the terminal. The lock is released in either case.
#[test]
fn command_gets_terminal_only_when_it_reads() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    let reads = |who: &str| format!("sh -c 'read word </dev/tty; echo {who} read $word'");
    for (script, expected) in [
        (format!("{PROGRAM} lock {NAME} -- {}", reads("command")), "command read hello"),
        (format!("{PROGRAM} lock {NAME} -- echo done | {}", reads("neighbour")), "neighbour read hello"),
    ] {
        let mut terminal = cli.command("script");
        terminal.args(["-qec", &script, "/dev/null"]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut terminal = terminal.spawn().expect("util-linux is installed");
        terminal.stdin.as_mut().expect("stdio is piped").write_all(b"hello\n").expect("write failed");
        let output = terminal.wait_with_output().expect("the process exits");
        let stdout = String::from_utf8_lossy(&output.stdout);
        assert!(stdout.contains(expected), "{script}: {stdout}");
        cli.ok(TRY_LOCK);
    }
}

/// A shell aborts a loop if the child dies of SIGINT, but not if it exits with 130. The exit code must also
/// be propagated when an ignored SIGCHLD is inherited.
#[test]
fn sigint_and_exit_code_are_propagated() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    // Background jobs of a script ignore SIGINT, and the command would inherit that from the test runner.
    let mut interrupted = cli.command("env");
    interrupted.args(["--default-signal=INT", PROGRAM, "lock", NAME, "--", "sh", "-c", "kill -INT $$"]);
    let mut holder = Process::spawn(interrupted);
    let status = holder.wait(WAIT_TIMEOUT).expect("the process exits");
    assert_eq!(status.signal(), Some(2), "{}", holder.stderr());
    let mut shell = cli.command("sh");
    shell.args(["-c", &format!("trap '' CHLD; exec {PROGRAM} lock {NAME} -- sh -c 'exit 3'")]);
    expect_exit(Process::spawn(shell), 3, "");
}

/// Runs `lockstep lock` with a stderr on which every write blocks, while the returned socket is open.
fn spawn_with_blocked_stderr(cli: &Cli, options: &[&str], script: &str) -> (Process, UnixStream) {
    let (reader, mut writer) = UnixStream::pair().expect("a pair of sockets");
    writer.set_nonblocking(true).expect("set the mode");
    while writer.write(&[0; 1024]).is_ok() {}
    writer.set_nonblocking(false).expect("set the mode");
    let mut command = cli.command(PROGRAM);
    command.args(["lock", NAME]).args(options).args(["--", "sh", "-c", script]);
    (Process::spawn_with_stderr(OwnedFd::from(writer).into(), command), reader)
}

#[test]
fn blocked_stderr_does_not_let_the_command_outlive_a_killed_holder() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    let options = ["--ttl", &format!("{}s", short_ttl_s(2))];
    let (holder, _reader) = spawn_with_blocked_stderr(&cli, &options, "trap '' TERM; echo $$; exec sleep 60");
    let child = printed_number(&holder);
    holder.signal(Signal::KILL);
    assert_dead_at_next_grant(&cli, child);
}

#[test]
fn blocked_stderr_delays_no_start_release_or_exit() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    let first = cli.spawn(&format!("lock {NAME} -- sh -c {AWAIT_GATE}"));
    cli.await_count(NAME, "holders_total", 1);
    let (mut second, _reader) = spawn_with_blocked_stderr(&cli, &[], "echo $LOCKSTEP_TOKEN; exec sleep 60");
    cli.await_count(NAME, "waiters_total", 1);
    // Long enough for the notice about the wait.
    std::thread::sleep(Duration::from_secs(1));
    cli.write("gate", "");
    expect_exit(first, 0, "");
    cli.ok(&format!("revoke {NAME} {}", printed_number(&second)));
    assert_eq!(second.wait(WAIT_TIMEOUT).expect("it exits").code(), Some(LOST));
    cli.ok(TRY_LOCK);
}

/// Keeps a process from opening descriptors until the result is called.
pub(crate) fn deny_descriptors(pid: u64) -> impl FnOnce() {
    let pid = Pid::from_raw(pid.try_into().expect("a process id"));
    let none = Rlimit { current: Some(0), ..getrlimit(Resource::Nofile) };
    let before = prlimit(pid, Resource::Nofile, none).expect("lower the limit");
    move || {
        prlimit(pid, Resource::Nofile, before).expect("restore the limit");
    }
}

/// Without descriptors, the supervisor cannot read `/proc`, which must not look as if no process remained.
#[test]
fn lock_outlasts_descendants_that_the_supervisor_cannot_see() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    let script = format!("(until test -e end; do sleep 0.02; done) & echo $PPID; {AWAIT_GATE}");
    let holder = cli.spawn(&format!("lock {NAME} -- sh -c {script}"));
    let restore = deny_descriptors(printed_number(&holder));
    cli.write("gate", "");
    await_stderr(&holder, "holding the lock for");
    cli.expect(TRY_LOCK, NOT_ACQUIRED, "");
    restore();
    cli.write("end", "");
    expect_exit(holder, 0, "");
}

#[test]
fn stopped_supervisor_still_kills_the_command_after_a_loss() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    let holder = cli.spawn(&format!("lock {NAME} -- sh -c echo $LOCKSTEP_TOKEN; exec sleep 60"));
    let token = printed_number(&holder);
    let supervisor = child_of(holder.id());
    kill_process(supervisor, Signal::STOP).expect("stop the supervisor");
    cli.ok(&format!("revoke {NAME} {token} --force"));
    expect_exit(holder, LOST, "");
}

/// Checks that a holder gives up after a minute without confirming a kill, and releases nothing.
#[track_caller]
fn expect_abandoned(cli: &Cli, mut holder: Process) {
    holder.wait(Duration::from_secs(60) + WAIT_TIMEOUT).expect("the holder gives up");
    expect_exit(holder, LOST, "may still be running");
    cli.expect(TRY_LOCK, NOT_ACQUIRED, "");
}

#[test]
fn lock_is_left_to_expire_if_the_holder_cannot_confirm_the_kill() {
    let check = |command: &str| {
        let cluster = Cluster::start(1);
        let cli = Cli::of(&cluster);
        let holder = cli.spawn(&format!("{command} {NAME} --ttl 60s -- sh -c sleep 60 & echo $!; wait"));
        let worker = printed_number(&holder);
        let supervisor = child_of(holder.id());
        // The supervisor reports the start before it handles this, so the holder then knows the group.
        kill_process(child_of(supervisor.as_raw_pid().cast_unsigned()), Signal::TSTP).expect("suspend");
        await_stderr(&holder, "cannot suspend");
        let _ = deny_descriptors(holder.id().into());
        kill_process(supervisor, Signal::KILL).expect("kill the supervisor");
        await_stderr(&holder, "SIGKILL has not ended");
        assert!(!is_alive(worker));
        expect_abandoned(&cli, holder);
    };
    std::thread::scope(|scope| {
        scope.spawn(|| check("lock"));
        scope.spawn(|| check("elect --again"));
    });
}

#[test]
fn other_locks_are_left_to_expire_if_the_supervisor_cannot_confirm_the_kill() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    let script = "echo $LOCKSTEP_TOKEN; exec sleep 60";
    let holder = cli.spawn(&format!("lock /ls/demo/first {NAME} --ttl 60s -- sh -c {script}"));
    let token = printed_number(&holder);
    let _ = deny_descriptors(child_of(holder.id()).as_raw_pid().cast_unsigned().into());
    cli.ok(&format!("revoke /ls/demo/first {token} --force"));
    expect_abandoned(&cli, holder);
}

/// Returns a `lockstep lock` that has just got the lock, but has no descriptors to start its command.
fn grant_during_a_shortage(cli: &Cli) -> Process {
    let first = cli.spawn(&format!("lock {NAME} -- sh -c echo $$; {AWAIT_GATE}"));
    printed_number(&first);
    let second = cli.spawn(&format!("lock {NAME} -- true"));
    cli.await_count(NAME, "waiters_total", 1);
    let _ = deny_descriptors(second.id().into());
    cli.write("gate", "");
    expect_exit(first, 0, "");
    cli.await_count(NAME, "waiters_total", 0);
    second
}

#[test]
fn signal_during_a_shortage_cancels_the_start() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    let holder = grant_during_a_shortage(&cli);
    holder.signal(Signal::TERM);
    expect_exit(holder, 143, "");
    cli.ok(TRY_LOCK);
}

#[test]
fn loss_before_the_start_is_reported_as_a_loss() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    let holder = grant_during_a_shortage(&cli);
    let token = number(&cli.json(&format!("get {NAME}"))["holders"][0]["token"]);
    cli.ok(&format!("revoke {NAME} {token} --force"));
    expect_exit(holder, LOST, "the command was not started");
}

#[test]
fn lack_of_descriptors_is_not_blamed_on_a_pid_namespace() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    let leader = cli.spawn(&format!("elect --again {NAME} -- sh -c echo $LOCKSTEP_TOKEN; exec sleep 60"));
    let token = printed_number(&leader);
    let _ = deny_descriptors(leader.id().into());
    cli.ok(&format!("revoke {NAME} {token}"));
    expect_exit(leader, 126, "Too many open files");
}
