//! The client commands `lock`, `get`, `check` and `status`, against a running cluster.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use lockstep_local::latency::latency_limit;
use lockstep_wire::CellId;
use rustix::process::{Pid, Signal};
use serde_json::Value;

use crate::cluster::{Cluster, config, free_port};
use crate::connection::leader;
use crate::dev::start_dev;
use crate::process::{Process, SINGLE_CELL};
use crate::{PROGRAM, WAIT_TIMEOUT, directory, wait_until};

const NAME: &str = "/ls/demo/job";
const NOT_ACQUIRED: Option<i32> = Some(75);
const LOST: Option<i32> = Some(76);

/// Spawns a `lockstep` command against `endpoints`.
pub(crate) fn spawn_cli(endpoints: &[SocketAddr], arguments: &[&str]) -> Process {
    let endpoints: Vec<String> = endpoints.iter().map(SocketAddr::to_string).collect();
    let mut cli = Command::new(PROGRAM);
    let (options, rest) = match arguments.iter().position(|argument| *argument == "--") {
        Some(at) => arguments.split_at(at),
        None => (arguments, &[] as &[&str]),
    };
    cli.args(options).args(["--endpoints", &endpoints.join(",")]).args(rest);
    Process::spawn(cli)
}

/// Runs a `lockstep` command and returns its exit code, stdout and stderr.
#[track_caller]
pub(crate) fn run_cli(endpoints: &[SocketAddr], arguments: &[&str]) -> (Option<i32>, String, String) {
    let mut process = spawn_cli(endpoints, arguments);
    let status = process.wait(WAIT_TIMEOUT).expect("the command ends");
    (status.code(), process.stdout(), process.stderr())
}

fn token_of(stdout: &str) -> u64 {
    let stdout = stdout.trim();
    stdout
        .strip_prefix("token ")
        .and_then(|token| token.parse().ok())
        .unwrap_or_else(|| panic!("unexpected output {stdout:?}"))
}

/// Returns whether a process exists and is not a zombie.
fn is_alive(pid: &str) -> bool {
    let process = procfs::process::Process::new(pid.trim().parse().expect("a process id"));
    process.and_then(|process| process.stat()).is_ok_and(|stat| stat.state != 'Z')
}

fn waiter_count(endpoints: &[SocketAddr]) -> u64 {
    let (code, stdout, stderr) = run_cli(endpoints, &["get", NAME, "--json"]);
    assert_eq!(code, Some(0), "{stderr}");
    let lock: Value = serde_json::from_str(&stdout).expect("JSON");
    lock["waiters_total"].as_u64().expect("a number")
}

#[test]
fn quickstart_works_and_waiters_are_served_in_order() {
    let directory = directory();
    let (_cluster, endpoints) = start_dev(&directory.path().join("cluster"), &[]);
    leader(&endpoints, CellId(0), WAIT_TIMEOUT);
    let print_token = ["lock", NAME, "--", "sh", "-c", "echo token $LOCKSTEP_TOKEN"];
    let (code, stdout, stderr) = run_cli(&endpoints, &print_token);
    assert_eq!(code, Some(0), "{stderr}");
    let mut last = token_of(&stdout);

    let gate = directory.path().join("gate");
    let order = directory.path().join("order");
    let hold = format!(
        "echo token $LOCKSTEP_TOKEN; echo $0 >> {order}; until test -e {gate}; do sleep 0.02; done",
        order = order.display(),
        gate = gate.display()
    );
    let mut shells = Vec::new();
    for number in 0..4_u64 {
        let number_text = number.to_string();
        shells.push(spawn_cli(&endpoints, &["lock", NAME, "--", "sh", "-c", &hold, &number_text]));
        if number == 0 {
            let first = &shells[0];
            wait_until("the first command holds the lock", WAIT_TIMEOUT, || {
                first.stdout().contains('\n').then_some(())
            });
        }
        wait_until("the waiter is queued", WAIT_TIMEOUT, || {
            (waiter_count(&endpoints) == number).then_some(())
        });
    }
    let (code, _, stderr) = run_cli(&endpoints, &["lock", NAME, "--try", "--", "true"]);
    assert_eq!(code, NOT_ACQUIRED, "{stderr}");
    let (code, _, stderr) = run_cli(&endpoints, &["lock", NAME, "--wait", "200ms", "--", "true"]);
    assert_eq!(code, NOT_ACQUIRED, "{stderr}");
    let first = token_of(&shells[0].stdout());
    let (code, ..) = run_cli(&endpoints, &["check", NAME, &first.to_string()]);
    assert_eq!(code, Some(0));
    std::fs::write(&gate, "").expect("write file");
    for shell in &mut shells {
        let status = shell.wait(WAIT_TIMEOUT).expect("the waiter runs");
        assert!(status.success(), "{}", shell.stderr());
        let token = token_of(&shell.stdout());
        assert!(token > last, "{token} after {last}");
        last = token;
    }
    assert_eq!(std::fs::read_to_string(&order).expect("each wrote a line"), "0\n1\n2\n3\n");
    let (code, ..) = run_cli(&endpoints, &["check", NAME, &first.to_string()]);
    assert_eq!(code, Some(1), "a released hold's token is stale");
    let (code, _, stderr) = run_cli(&endpoints, &["lock", NAME, "--", "sh", "-c", "exit 7"]);
    assert_eq!(code, Some(7), "{stderr}");
    let (code, stdout, _) = run_cli(&endpoints, &["status", "--json"]);
    let status: Value = serde_json::from_str(&stdout).expect("JSON");
    assert_eq!((code, status["cells"].as_array().map(Vec::len)), (Some(0), Some(1)), "{stdout}");
}

#[test]
fn unreachable_cluster_has_distinct_exit_code() {
    let nowhere = [free_port()];
    for arguments in
        [&["lock", NAME, "--timeout", "500ms", "--", "true"][..], &["get", NAME, "--timeout", "500ms"]]
    {
        let (code, _, stderr) = run_cli(&nowhere, arguments);
        assert_eq!(code, Some(69), "{stderr}");
        assert!(stderr.contains(&nowhere[0].to_string()), "{stderr}");
    }
}

/// A partitioned holder kills its command in time, even if the command ignores SIGTERM.
#[test]
fn command_is_killed_before_lock_is_regranted() {
    let mut cluster = Cluster::format(1, SINGLE_CELL, "");
    let spec = cluster.nodes[0].clone();
    // The advertised address is a relay that can be cut. `direct` bypasses it.
    let direct = free_port();
    let text = config(&spec, &cluster.nodes, &format!("listen.client = \"{direct}\""));
    std::fs::write(&spec.config, text).expect("write file");
    cluster.start_all();
    drop(leader(&[direct], CellId(0), WAIT_TIMEOUT));
    for script in ["sleep 60", "trap 'echo got-term' TERM; while :; do sleep 0.05; done"] {
        let relay = Relay::start(spec.client, direct);
        let script_text = format!("echo token $LOCKSTEP_TOKEN $$; {script}");
        let holding = ["lock", NAME, "--ttl", "2s", "--", "sh", "-c", &script_text];
        let mut holder = spawn_cli(&[spec.client], &holding);
        let child = pid_of_child(&holder);
        relay.cut();
        let cut_off = Instant::now();
        // The next holder checks whether the previous command is still running.
        let probe = "if grep -qs 'State:.[^ZX]' /proc/$0/status; then echo alive; else echo dead; fi";
        let waiting = ["lock", NAME, "--wait", "15s", "--", "sh", "-c", probe, &child];
        let (code, stdout, stderr) = run_cli(&[direct], &waiting);
        println!("granted to the next {:.2?} after the holder was cut off, TTL 2 s", cut_off.elapsed());
        assert_eq!((code, stdout.trim()), (Some(0), "dead"), "{stderr}");
        let status = holder.wait(latency_limit(Duration::from_secs(5))).expect("it ends when its lease does");
        assert_eq!(status.code(), LOST, "{}", holder.stderr());
        assert_eq!(script.contains("trap"), holder.stdout().contains("got-term"));
    }
}

/// Returns the pid that the locked command printed after its token.
#[track_caller]
fn pid_of_child(holder: &Process) -> String {
    let stdout = wait_until("the lock is acquired", WAIT_TIMEOUT, || {
        let stdout = holder.stdout();
        stdout.contains('\n').then_some(stdout)
    });
    stdout.split_whitespace().nth(2).expect("output has a pid").to_owned()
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
        let (is_cut, is_over) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(false)));
        let (cut, over) = (Arc::clone(&is_cut), Arc::clone(&is_over));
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
    let (cut, over) = (Arc::clone(cut), Arc::clone(over));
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

/// Whether `lockstep lock` is killed or paused, or its supervisor is killed, the whole process tree is dead
/// before the next grant. This includes a grandchild that ignores SIGTERM.
#[test]
fn no_descendant_outlives_the_lock() {
    let directory = directory();
    let (_cluster, endpoints) = start_dev(&directory.path().join("cluster"), &["--replicas", "1"]);
    leader(&endpoints, CellId(0), WAIT_TIMEOUT);
    let worker = "trap \"\" TERM; echo token $LOCKSTEP_TOKEN $$; while :; do sleep 0.02; done";
    let plain = format!("sh -c '{worker}'; true");
    // `timeout` creates its own process group.
    let elsewhere = format!("timeout 60 sh -c '{worker}'; true");
    let cases = [
        (&plain, Signal::KILL, Victim::Holder),
        (&plain, Signal::XCPU, Victim::Holder),
        (&plain, Signal::STOP, Victim::Holder),
        (&elsewhere, Signal::KILL, Victim::Holder),
        (&elsewhere, Signal::KILL, Victim::Supervisor),
    ];
    for (script, signal, victim) in cases {
        let mut holder = spawn_cli(&endpoints, &["lock", NAME, "--ttl", "1s", "--", "sh", "-c", script]);
        let worker = pid_of_child(&holder);
        assert!(is_alive(&worker));
        match victim {
            Victim::Holder => holder.signal(signal),
            Victim::Supervisor => {
                let supervisor = child_of(holder.id());
                rustix::process::kill_process(supervisor, signal).expect("the process runs");
            }
        }
        let probe = "if grep -qs 'State:.[^ZX]' /proc/$0/status; then echo alive; else echo dead; fi";
        let next = ["lock", NAME, "--wait", "10s", "--", "sh", "-c", probe, &worker];
        let (code, stdout, stderr) = run_cli(&endpoints, &next);
        assert_eq!((code, stdout.trim()), (Some(0), "dead"), "{signal:?} to the {victim:?}: {stderr}");
        holder.signal(Signal::CONT);
        holder.wait(WAIT_TIMEOUT).expect("the process exits");
    }
}

#[derive(Clone, Copy, Debug)]
enum Victim {
    Holder,
    Supervisor,
}

/// Returns the only child of a process, searching all its threads.
#[track_caller]
fn child_of(parent: u32) -> Pid {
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
    let directory = directory();
    let (_cluster, endpoints) = start_dev(&directory.path().join("cluster"), &["--replicas", "1"]);
    leader(&endpoints, CellId(0), WAIT_TIMEOUT);
    let (link, tick_file) = (directory.path().join("link"), directory.path().join("ticks"));
    // The chain ends by itself when the directory is gone.
    let next =
        format!("trap '' TERM\necho x >> {} && timeout 60 sh {} &\n", tick_file.display(), link.display());
    std::fs::write(&link, next).expect("write file");
    let ticks = || std::fs::metadata(&tick_file).map_or(0, |file| file.len());
    let script = format!("sh {}; sleep 60", link.display());
    let mut holder = spawn_cli(&endpoints, &["lock", NAME, "--ttl", "1s", "--", "sh", "-c", &script]);
    wait_until("the chain runs", WAIT_TIMEOUT, || (ticks() > 40).then_some(()));
    holder.kill();
    let (code, _, stderr) = run_cli(&endpoints, &["lock", NAME, "--wait", "10s", "--", "true"]);
    let seen = ticks();
    assert_eq!(code, Some(0), "{stderr}");
    std::thread::sleep(Duration::from_millis(300));
    assert_eq!(ticks(), seen, "the command is still running");
}

/// The direct child exits and leaves a background process behind.
#[test]
fn lock_is_held_until_all_descendants_exit() {
    let directory = directory();
    let (_cluster, endpoints) = start_dev(&directory.path().join("cluster"), &["--replicas", "1"]);
    leader(&endpoints, CellId(0), WAIT_TIMEOUT);
    let gate = directory.path().join("gate");
    let helper = format!("echo token $LOCKSTEP_TOKEN; until test -e {}; do sleep 0.02; done", gate.display());
    let mut holder =
        spawn_cli(&endpoints, &["lock", NAME, "--", "sh", "-c", &format!("({helper}) & exit 5")]);
    wait_until("the background process is reported", WAIT_TIMEOUT, || {
        holder.stderr().contains("holding the lock for sh (pid").then_some(())
    });
    let (code, ..) = run_cli(&endpoints, &["lock", NAME, "--try", "--", "true"]);
    assert_eq!(code, NOT_ACQUIRED);
    std::fs::write(&gate, "").expect("write file");
    assert_eq!(holder.wait(WAIT_TIMEOUT).and_then(|status| status.code()), Some(5));
    let (code, ..) = run_cli(&endpoints, &["lock", NAME, "--try", "--", "true"]);
    assert_eq!(code, Some(0));
}

#[test]
fn command_runs_despite_unwritable_stderr_and_deleted_binary() {
    let directory = directory();
    let (_cluster, endpoints) = start_dev(&directory.path().join("cluster"), &["--replicas", "1"]);
    leader(&endpoints, CellId(0), WAIT_TIMEOUT);
    let program = directory.path().join("lockstep");
    // Use a hard link: executing a copy fails with `ETXTBSY` if another test's child inherited the write
    // descriptor.
    std::fs::hard_link(PROGRAM, &program).expect("link file");
    let run = |script: &str| {
        let full = std::fs::File::options().write(true).open("/dev/full").expect("the path exists");
        let mut cli = Command::new(&program);
        cli.args(["lock", NAME, "--endpoints", &endpoints[0].to_string(), "--", "sh", "-c", script]);
        cli.stderr(full).stdout(std::process::Stdio::piped()).spawn().expect("spawn process")
    };
    let ran = directory.path().join("ran");
    let mut first = run(&format!("touch {0}; while test -e {0}; do sleep 0.02; done", ran.display()));
    wait_until("the first command holds the lock", WAIT_TIMEOUT, || ran.exists().then_some(()));
    // The second command has to wait, and fails to report that on stderr.
    let second = run("echo ran");
    wait_until("the waiter is queued", WAIT_TIMEOUT, || (waiter_count(&endpoints) == 1).then_some(()));
    std::fs::remove_file(&program).expect("a file can be removed");
    std::fs::remove_file(&ran).expect("a file can be removed");
    let output = second.wait_with_output().expect("the process exits");
    assert_eq!((output.status.code(), output.stdout.as_slice()), (Some(0), &b"ran\n"[..]));
    assert!(first.wait().expect("the process exits").success());
}

/// The operator's workflow for a stuck lock.
#[test]
fn locks_and_sessions_can_be_listed_and_revoked() {
    let directory = directory();
    let (_cluster, endpoints) = start_dev(&directory.path().join("cluster"), &["--replicas", "1"]);
    leader(&endpoints, CellId(0), WAIT_TIMEOUT);
    let mut holder = spawn_cli(&endpoints, &["lock", NAME, "--", "sleep", "60"]);
    let listed = || {
        let (_, stdout, _) = run_cli(&endpoints, &["list", "/ls/demo", "--json"]);
        stdout.lines().map(|line| serde_json::from_str(line).expect("valid JSON")).collect::<Vec<Value>>()
    };
    wait_until("the lock is acquired", WAIT_TIMEOUT, || (listed().len() == 1).then_some(()));
    let mut waiter = spawn_cli(&endpoints, &["lock", NAME, "--", "sleep", "60"]);
    wait_until("the waiter is queued", WAIT_TIMEOUT, || (listed()[0]["waiters_total"] == 1).then_some(()));
    let lock = &listed()[0];
    assert_eq!((&lock["name"], &lock["holders_total"]), (&Value::from(NAME), &Value::from(1)));
    assert!(lock["since"].as_str().expect("a grant time").starts_with("20"), "{lock}");

    let token = lock["token"].as_str().expect("the lock is held");
    let revoke = ["revoke", NAME, token, "--force"];
    let (code, stdout, _) = run_cli(&endpoints, &[&revoke[..], &["--session", "0:1"]].concat());
    assert!(code == Some(1) && stdout.contains("not held") && stdout.contains("by session 0:1"), "{stdout}");
    let (code, stdout, stderr) = run_cli(&endpoints, &revoke);
    assert!(code == Some(0) && stdout.contains(&format!("revoked {NAME} from")), "{stdout}{stderr}");
    let (code, stdout, _) = run_cli(&endpoints, &revoke);
    assert!(code == Some(1) && stdout.contains("nothing changed"), "{stdout}");
    assert_eq!(holder.wait(WAIT_TIMEOUT).expect("the process exits").code(), LOST, "{}", holder.stderr());

    let (_, stdout, _) = run_cli(&endpoints, &["get", NAME, "--all", "--json"]);
    let lock: Value = serde_json::from_str(&stdout).expect("valid JSON");
    let next = lock["holders"][0]["session"].as_str().expect("the waiter holds the lock");
    assert!(run_cli(&endpoints, &["sessions", "show", next]).1.starts_with(&format!("holds {NAME}")));
    assert!(run_cli(&endpoints, &["sessions"]).1.contains(next));
    let (code, stdout, _) = run_cli(&endpoints, &["sessions", "end", next]);
    assert!(code == Some(0) && stdout.contains(NAME), "{stdout}");
    assert_eq!(waiter.wait(WAIT_TIMEOUT).expect("the process exits").code(), LOST, "{}", waiter.stderr());
    assert!(run_cli(&endpoints, &["sessions", "end", next]).1.contains("not found"));
    assert_eq!(listed().len(), 0);
}

/// The command has not started, so only the queue position is lost.
#[test]
fn waiter_suspended_past_ttl_requeues() {
    let directory = directory();
    let (_cluster, endpoints) = start_dev(&directory.path().join("cluster"), &["--replicas", "1"]);
    leader(&endpoints, CellId(0), WAIT_TIMEOUT);
    let gate = directory.path().join("gate");
    std::fs::write(&gate, "").expect("a file can be written");
    let hold = format!("while test -e {}; do sleep 0.02; done", gate.display());
    let mut holder = spawn_cli(&endpoints, &["lock", NAME, "--", "sh", "-c", &hold]);
    let holds = || run_cli(&endpoints, &["get", NAME]).1.contains("is held");
    wait_until("the lock is acquired", WAIT_TIMEOUT, || holds().then_some(()));
    let mut waiter = spawn_cli(&endpoints, &["lock", NAME, "--ttl", "1s", "--", "echo", "ran"]);
    wait_until("the waiter is queued", WAIT_TIMEOUT, || (waiter_count(&endpoints) == 1).then_some(()));
    waiter.freeze();
    wait_until("the waiter's session ends", WAIT_TIMEOUT, || (waiter_count(&endpoints) == 0).then_some(()));
    waiter.signal(Signal::CONT);
    wait_until("the waiter is queued again", WAIT_TIMEOUT, || (waiter_count(&endpoints) == 1).then_some(()));
    std::fs::remove_file(&gate).expect("a file can be removed");
    let status = waiter.wait(WAIT_TIMEOUT).expect("the waiter runs");
    assert!(status.success() && waiter.stdout() == "ran\n", "{}", waiter.stderr());
    assert!(holder.wait(WAIT_TIMEOUT).expect("the process exits").success());
}

#[test]
fn holder_suspended_past_ttl_exits_as_lost() {
    let directory = directory();
    let (_cluster, endpoints) = start_dev(&directory.path().join("cluster"), &["--replicas", "1"]);
    leader(&endpoints, CellId(0), WAIT_TIMEOUT);
    let script = "echo token $LOCKSTEP_TOKEN; exec sleep 60";
    let mut holder = spawn_cli(&endpoints, &["lock", NAME, "--ttl", "1s", "--", "sh", "-c", script]);
    wait_until("the lock is acquired", WAIT_TIMEOUT, || holder.stdout().contains('\n').then_some(()));
    let token = token_of(&holder.stdout());
    holder.freeze();
    let print_token = ["lock", NAME, "--wait", "10s", "--", "sh", "-c", "echo token $LOCKSTEP_TOKEN"];
    let (code, stdout, stderr) = run_cli(&endpoints, &print_token);
    assert_eq!(code, Some(0), "{stderr}");
    assert!(token_of(&stdout) > token);
    holder.signal(Signal::CONT);
    let status = holder.wait(latency_limit(Duration::from_secs(5))).expect("the process exits promptly");
    assert_eq!(status.code(), LOST, "{}", holder.stderr());
    let (code, ..) = run_cli(&endpoints, &["check", NAME, &token.to_string()]);
    assert_eq!(code, Some(1), "the token is stale");
}

#[test]
fn lock_reports_cell_not_bootstrapped() {
    let mut cluster = Cluster::format(3, SINGLE_CELL, "");
    cluster.start_node(0);
    wait_until("the node replies", WAIT_TIMEOUT, || {
        let arguments = ["lock", NAME, "--timeout", "1s", "--", "true"];
        let (code, stdout, stderr) = run_cli(&cluster.endpoints()[..1], &arguments);
        assert_eq!((code, stdout.as_str()), (Some(69), ""), "{stderr}");
        stderr
            .contains("cell 0: no responding node has state for this cell; start the other members")
            .then_some(())
    });
}

/// Other processes in a pipeline can use the terminal. The lock is released in either case.
#[test]
fn command_gets_terminal_only_when_it_reads() {
    let directory = directory();
    let (_cluster, endpoints) = start_dev(&directory.path().join("cluster"), &["--replicas", "1"]);
    leader(&endpoints, CellId(0), WAIT_TIMEOUT);
    let lock = format!("{} lock {NAME} --endpoints {} --", PROGRAM, endpoints[0]);
    let reads = |who: &str| format!("sh -c 'read word </dev/tty; echo {who} read $word'");
    for (script, expected) in [
        (format!("{lock} {}", reads("command")), "command read hello"),
        (format!("{lock} echo done | {}", reads("neighbour")), "neighbour read hello"),
    ] {
        let mut terminal = Command::new("script");
        terminal.args(["-qec", &script, "/dev/null"]);
        terminal.stdin(std::process::Stdio::piped()).stdout(std::process::Stdio::piped());
        let mut terminal = terminal.spawn().expect("util-linux is installed");
        terminal.stdin.as_mut().expect("stdio is piped").write_all(b"hello\n").expect("write failed");
        let output = terminal.wait_with_output().expect("the process exits");
        let stdout = String::from_utf8_lossy(&output.stdout);
        assert!(stdout.contains(expected), "{script}: {stdout}");
        let (code, ..) = run_cli(&endpoints, &["lock", NAME, "--try", "--", "true"]);
        assert_eq!(code, Some(0), "the lock is free");
    }
}

/// A shell aborts a loop if the child dies of SIGINT, but not if it exits with 130. The exit code must also
/// be propagated when an ignored SIGCHLD is inherited.
#[test]
fn sigint_and_exit_code_are_propagated() {
    let directory = directory();
    let (_cluster, endpoints) = start_dev(&directory.path().join("cluster"), &["--replicas", "1"]);
    leader(&endpoints, CellId(0), WAIT_TIMEOUT);
    // Background jobs of a script ignore SIGINT, and the command would inherit that from the test runner.
    let mut interrupted = Command::new("env");
    interrupted.args([
        "--default-signal=INT",
        PROGRAM,
        "lock",
        NAME,
        "--endpoints",
        &endpoints[0].to_string(),
    ]);
    interrupted.args(["--", "sh", "-c", "kill -INT $$"]);
    let mut holder = Process::spawn(interrupted);
    let status = holder.wait(WAIT_TIMEOUT).expect("the process exits");
    assert_eq!(std::os::unix::process::ExitStatusExt::signal(&status), Some(2), "{}", holder.stderr());
    let lock =
        format!("trap '' CHLD; exec {} lock {NAME} --endpoints {} -- sh -c 'exit 3'", PROGRAM, endpoints[0]);
    let status = Command::new("sh").args(["-c", &lock]).status().expect("the process runs");
    assert_eq!(status.code(), Some(3));
}
