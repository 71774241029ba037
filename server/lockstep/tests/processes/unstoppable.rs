//! How long `lockstep lock` waits for processes that it may not signal, such as those behind `sudo`.

use std::io::Write;
use std::process::Stdio;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, geteuid, kill_process};

use crate::cli::{Cli, await_stderr, expect_exit};
use crate::cluster::Cluster;
use crate::commands::{AWAIT_GATE, LOST, NAME, NOT_ACQUIRED, TRY_LOCK, is_alive};
use crate::process::Process;
use crate::{PROGRAM, WAIT_TIMEOUT, wait_until};

const LIMIT: Duration = Duration::from_secs(60);
/// Without `CAP_KILL`, root can signal only its own processes.
const HOLDER: &str = "env --default-signal setpriv --bounding-set -kill";
/// Runs a program under another user id.
const OTHER_USER: &str = "setpriv --reuid 65534";
const ADVICE: &str = "the lock stays held for such processes";
const COUNTDOWN: &str = "waiting up to 60s before the lock is left to expire";

/// A node, and a directory with the script `job`. The job leaves a server, whose pid is in `server`.
struct Host {
    _cluster: Cluster,
    cli: Cli,
}

impl Host {
    /// The job continues with `rest` once the server runs.
    fn new(rest: &str) -> Host {
        let start = format!("{OTHER_USER} sh -c 'echo $$; exec sleep 300' > server 2>&1 &");
        Host::with_job(&format!("{start} until test -s server; do sleep 0.02; done; {rest}"))
    }

    fn with_job(job: &str) -> Host {
        let cluster = Cluster::start(1);
        let cli = Cli::of(&cluster);
        cli.write("job", &format!("echo $LOCKSTEP_TOKEN > token; {job}"));
        Host { _cluster: cluster, cli }
    }

    fn line() -> String {
        format!("exec {HOLDER} {PROGRAM} lock {NAME} --ttl 60s -- sh job")
    }

    fn lock(&self) -> Process {
        let mut command = self.cli.command("sh");
        command.args(["-c", &Host::line()]);
        Process::spawn(command)
    }

    fn read_number(&self, file: &str) -> Option<u64> {
        std::fs::read_to_string(self.cli.path(file)).ok()?.trim().parse().ok()
    }

    #[track_caller]
    fn number(&self, file: &str) -> u64 {
        wait_until(file, WAIT_TIMEOUT, || self.read_number(file))
    }

    fn end_server(&self) {
        let server = self.read_number("server").and_then(|pid| Pid::from_raw(pid.try_into().ok()?));
        let _ = server.map(|server| kill_process(server, Signal::KILL));
        let _ = std::fs::remove_file(self.cli.path("server"));
    }

    /// Checks that the holder gives up a minute after `stop`, and releases nothing.
    #[track_caller]
    fn expect_limit(&self, mut holder: Process, stop: impl FnOnce(&Process)) {
        let start = Instant::now();
        stop(&holder);
        await_stderr(&holder, COUNTDOWN);
        holder.wait(LIMIT + WAIT_TIMEOUT).expect("the holder gives up");
        assert!(start.elapsed() >= LIMIT, "{:?}", start.elapsed());
        expect_exit(holder, LOST, "may still be running");
        assert!(is_alive(self.number("server")));
        self.cli.expect(TRY_LOCK, NOT_ACQUIRED, "");
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        self.end_server();
    }
}

fn signal_after_the_exit(signal: Signal) {
    let host = Host::new("exit 0");
    let holder = host.lock();
    await_stderr(&holder, &format!("(pid {}); {ADVICE}", host.number("server")));
    host.expect_limit(holder, |holder| holder.signal(signal));
}

/// An operator asks only once, so the request must also count after the command's exit.
fn request_before_the_exit() {
    let host = Host::new("exec sleep 300");
    let holder = host.lock();
    host.number("server");
    host.expect_limit(holder, |_| drop(host.cli.ok(&format!("revoke {NAME} {}", host.number("token")))));
}

fn server_behind_su() {
    let server = "'nohup sleep 300 > /dev/null 2>&1 & echo $!; sleep 4'";
    let host = Host::with_job(&format!("runuser -s /bin/sh nobody -c {server} > server; exit 1"));
    let holder = host.lock();
    await_stderr(&holder, &format!("(pid {}); {ADVICE}", host.number("server")));
    host.expect_limit(holder, |holder| holder.signal(Signal::TERM));
}

fn no_stop_is_requested() {
    let host = Host::new("exit 3");
    let mut holder = host.lock();
    await_stderr(&holder, ADVICE);
    holder.signal(Signal::HUP);
    assert!(holder.wait(LIMIT + Duration::from_secs(5)).is_none(), "{}", holder.stderr());
    host.cli.expect(TRY_LOCK, NOT_ACQUIRED, "");
    host.end_server();
    expect_exit(holder, 3, "");
    host.cli.ok(TRY_LOCK);
}

/// A graceful shutdown of the holder's own processes has no limit.
fn own_process_is_still_stopping() {
    let host = Host::new(&format!("trap '' TERM; ({AWAIT_GATE}) & exit 0"));
    let holder = host.lock();
    await_stderr(&holder, ADVICE);
    holder.signal(Signal::TERM);
    std::thread::sleep(Duration::from_secs(3));
    assert!(!holder.stderr().contains(COUNTDOWN), "{}", holder.stderr());
    host.expect_limit(holder, |_| host.cli.write("gate", ""));
}

/// The command had the terminal, where Ctrl-C would not reach the holder.
fn ctrl_c_and_an_end_within_the_limit() {
    let host = Host::new("exit 3");
    let screen = std::fs::File::create(host.cli.path("screen")).unwrap();
    let mut script = host.cli.command("script");
    script.args(["-qefc", &Host::line(), "/dev/null"]).stdin(Stdio::piped()).stdout(screen);
    let mut terminal = script.spawn().expect("util-linux is installed");
    let shows = |text| host.cli.read("screen").contains(text).then_some(());
    wait_until(ADVICE, WAIT_TIMEOUT, || shows(ADVICE));
    // On a busy host, the holder may need several attempts to take the terminal.
    wait_until(COUNTDOWN, WAIT_TIMEOUT, || {
        terminal.stdin.as_mut().unwrap().write_all(b"\x03").unwrap();
        std::thread::sleep(Duration::from_secs(1));
        shows(COUNTDOWN)
    });
    host.end_server();
    wait_until("the holder exits", WAIT_TIMEOUT, || terminal.try_wait().unwrap());
    assert_eq!(terminal.wait().unwrap().code(), Some(3));
    host.cli.ok(TRY_LOCK);
}

#[test]
fn processes_of_another_user_keep_the_lock_until_a_minute_after_a_stop() {
    if !geteuid().is_root() {
        return lockstep_local::skip("needs root");
    }
    // Most cases wait for a minute, so they run at the same time.
    std::thread::scope(|scope| {
        scope.spawn(|| signal_after_the_exit(Signal::TERM));
        scope.spawn(|| signal_after_the_exit(Signal::INT));
        scope.spawn(request_before_the_exit);
        scope.spawn(server_behind_su);
        scope.spawn(no_stop_is_requested);
        scope.spawn(own_process_is_still_stopping);
        scope.spawn(ctrl_c_and_an_end_within_the_limit);
    });
}
