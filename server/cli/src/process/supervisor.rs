//! The supervisor: a separate process between `lockstep lock` and its command.
//!
//! `lockstep lock` can be killed, stopped or starved at any time, and the command must still not outlive the
//! lock. The supervisor therefore starts the command as a process group leader and is responsible for sending
//! SIGTERM and SIGKILL to its process tree. It receives lease deadlines from the holder and enforces the last
//! one.
//!
//! Invariant: no process of the command runs past the deadline, and the exit is reported only after all of
//! them have exited. The exceptions are processes that start their own session or that the supervisor may not
//! signal. Only fencing protects against those. The supervisor writes no output while the command runs,
//! because a write could block or stop it.

use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command};
use std::time::{Duration, Instant};
use std::{fmt, io};

use clap::Args;
use lockstep_client::clock;
use lockstep_client::clock::Time;
use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, WaitId, WaitIdOptions, WaitIdStatus, getpid, kill_process_group, test_kill_process_group,
    waitid,
};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::UnixStream;
use tokio::net::unix::OwnedWriteHalf;
use tokio::signal::unix::{SignalKind, signal};

use super::process_tree::{
    EXIT_POLL_INTERVAL, KILL_TIMEOUT, Process, ProcessStat, ProcessTree, become_subreaper, children, process,
    processes, scan, send_signal,
};
use super::reexec::self_command;
use super::signals::ForwardedSignals;
use crate::exit;
use crate::output::{defer_stderr, print_stderr};

/// Interval between deadline checks. Polling is needed because timers pause during system suspend.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a group may outlive its leader before the user is notified.
const LINGER_NOTICE_DELAY: Duration = Duration::from_millis(700);
/// How long before the deadline SIGKILL is sent, to allow for timer latency.
const KILL_AHEAD_NS: u64 = 3_000_000;
/// Time allowed for the holder to reclaim the terminal and disconnect.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Supervise a command for `lockstep lock` (internal).
#[derive(Args, Debug)]
pub struct SuperviseArgs {
    /// Abstract socket on which `lockstep lock` listens.
    name: String,
    /// How long before the deadline to send SIGTERM, in milliseconds.
    margin_ms: u64,
    /// Move the command to the foreground before it starts.
    #[arg(long)]
    has_terminal: bool,
    /// The command and its arguments.
    #[arg(required = true, last = true)]
    command: Vec<std::ffi::OsString>,
}

/// A message from the holder to the supervisor, encoded as one line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Request {
    /// Sets the lease deadline.
    Deadline(Time),
    /// Forwards a signal to the command.
    Forward(i32),
    /// The lock was lost.
    Kill,
    /// The command is now in the foreground.
    HasTerminal,
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Request::Deadline(time) => writeln!(f, "until {}", time.0),
            Request::Forward(signal) => writeln!(f, "pass {signal}"),
            Request::Kill => writeln!(f, "kill 0"),
            Request::HasTerminal => writeln!(f, "has-terminal 0"),
        }
    }
}

impl Request {
    fn parse(line: &str) -> Option<Request> {
        let (keyword, number) = line.split_once(' ')?;
        match keyword {
            "until" => Some(Request::Deadline(Time(number.parse().ok()?))),
            "pass" => Some(Request::Forward(number.parse().ok()?)),
            "kill" => Some(Request::Kill),
            "has-terminal" => Some(Request::HasTerminal),
            _ => None,
        }
    }
}

/// A message from the supervisor to the holder, encoded as one line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Report {
    /// Text for the user. The holder prints it, because writing to the terminal could stop the supervisor.
    Message(String),
    /// The command started in this process group.
    Started(i32),
    /// The command failed to start with this errno.
    Failed(i32),
    /// The command was not started, because the lock was lost or about to expire.
    TooLate,
    /// The command was sent SIGKILL, but some of its processes may remain.
    MayBeRunning,
    /// The command is blocked until it gets the terminal.
    WantsTerminal,
    /// All of the command's processes have exited.
    Ended {
        /// The exit code, or `128 + signal` if the command was killed.
        code: u8,
        /// The command was killed by SIGINT.
        is_interrupted: bool,
        /// The command was stopped because the lock was lost or about to expire.
        is_stopped: bool,
    },
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Report::Message(message) => writeln!(f, "message {message}"),
            Report::Started(group) => writeln!(f, "started {group}"),
            Report::Failed(errno) => writeln!(f, "failed {errno}"),
            Report::TooLate => writeln!(f, "too-late 0"),
            Report::MayBeRunning => writeln!(f, "may-be-running 0"),
            Report::WantsTerminal => writeln!(f, "wants-terminal 0"),
            Report::Ended { code, is_stopped: true, .. } => writeln!(f, "stopped {code}"),
            Report::Ended { code, is_interrupted: true, .. } => writeln!(f, "interrupted {code}"),
            Report::Ended { code, .. } => writeln!(f, "ended {code}"),
        }
    }
}

impl Report {
    pub(crate) fn parse(line: &str) -> Option<Report> {
        let (keyword, number) = line.split_once(' ')?;
        let ended = |is_interrupted, is_stopped| {
            Some(Report::Ended { code: number.parse().ok()?, is_interrupted, is_stopped })
        };
        match keyword {
            "message" => Some(Report::Message(number.to_owned())),
            "started" => Some(Report::Started(number.parse().ok()?)),
            "failed" => Some(Report::Failed(number.parse().ok()?)),
            "too-late" => Some(Report::TooLate),
            "may-be-running" => Some(Report::MayBeRunning),
            "wants-terminal" => Some(Report::WantsTerminal),
            "ended" => ended(false, false),
            "interrupted" => ended(true, false),
            "stopped" => ended(false, true),
            _ => None,
        }
    }
}

/// Entry point of the supervisor process.
pub(crate) async fn run(args: SuperviseArgs) -> u8 {
    let connected = connect(&args.name);
    // Never run the command without a lock holder.
    let Ok(stream) = connected else { return exit::LOST };
    // The holder forwards signals to the command. They must not terminate the supervisor.
    let _signals = ForwardedSignals::new();
    // Adopt and reap the command's orphans.
    let is_subreaper = become_subreaper();
    let mut command = self_command();
    command.arg("exec-under").arg(std::process::id().to_string());
    command.args(args.has_terminal.then_some("--has-terminal")).arg("--").args(&args.command);
    let margin = Duration::from_millis(args.margin_ms);
    match supervise(
        stream,
        command,
        margin,
        SupervisorOptions { is_subreaper, has_terminal: args.has_terminal },
    )
    .await
    {
        Ok(()) => 0,
        Err(error) => {
            defer_stderr();
            print_stderr(&format!("cannot supervise the command: {error}"));
            exit::FAILED
        }
    }
}

fn connect(name: &str) -> io::Result<UnixStream> {
    let address = SocketAddr::from_abstract_name(name)?;
    let stream = std::os::unix::net::UnixStream::connect_addr(&address)?;
    stream.set_nonblocking(true)?;
    UnixStream::from_std(stream)
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SupervisorOptions {
    /// This process adopts the command's orphans.
    pub(crate) is_subreaper: bool,
    /// The command waits for the terminal before it starts.
    pub(crate) has_terminal: bool,
}

/// Starts the command once the first deadline arrives, and returns when its last process has exited.
pub(crate) async fn supervise(
    stream: UnixStream,
    mut command: Command,
    margin: Duration,
    SupervisorOptions { is_subreaper, has_terminal }: SupervisorOptions,
) -> io::Result<()> {
    let (requests, reports) = stream.into_split();
    let mut requests = BufReader::new(requests).lines();
    let mut sigchld = signal(SignalKind::child())?;
    let Ok(Some(first)) = requests.next_line().await else { return Ok(()) };
    let deadline = match Request::parse(&first) {
        Some(Request::Deadline(deadline)) if clock::until(deadline) > margin => deadline,
        _ => {
            report(&reports, &Report::TooLate);
            return Ok(());
        }
    };
    let child = match command.process_group(0).spawn() {
        Ok(child) => child,
        Err(error) => {
            report(&reports, &Report::Failed(error.raw_os_error().unwrap_or(0)));
            return Ok(());
        }
    };
    let mut group = Group::new(child, deadline, margin, is_subreaper)?;
    report(&reports, &Report::Started(group.id.as_raw_nonzero().get()));
    if has_terminal {
        report(&reports, &Report::WantsTerminal);
    }
    let mut is_disconnected = false;
    let mut has_orphans = false;
    loop {
        let others = group.remaining_processes(std::mem::take(&mut has_orphans));
        let is_finished = group.is_finished(&others);
        let wait = if is_finished { Duration::ZERO } else { group.enforce_deadline() };
        if !is_disconnected {
            group.messages.drain(..).for_each(|message| report(&reports, &Report::Message(message)));
        }
        if is_finished {
            break;
        }
        tokio::select! {
            request = requests.next_line(), if !is_disconnected => match request {
                Ok(Some(line)) => group.on_request(Request::parse(&line)),
                Ok(None) | Err(_) => {
                    is_disconnected = true;
                    group.stop("the `lockstep` process holding the lock has exited");
                }
            },
            _ = sigchld.recv() => {
                has_orphans = is_subreaper;
                if group.resume() {
                    report(&reports, &Report::WantsTerminal);
                }
            }
            () = tokio::time::sleep(wait) => {}
        }
    }
    if is_disconnected {
        defer_stderr();
        group.messages.iter().for_each(|message| print_stderr(message));
    }
    let code = group.code();
    let is_stopped = group.is_stopped;
    let is_interrupted = code == signal_exit_code(Signal::INT.as_raw()) && !group.has_exited();
    if group.may_be_running {
        report(&reports, &Report::MayBeRunning);
    } else {
        report(&reports, &Report::Ended { code, is_interrupted, is_stopped });
    }
    // Reap the leader last: the holder needs the group to exist to reclaim the terminal.
    let disconnected = async { while let Ok(Some(_)) = requests.next_line().await {} };
    let _ = tokio::time::timeout(DISCONNECT_TIMEOUT, disconnected).await;
    group.reap();
    Ok(())
}

/// Sends a report without blocking. The socket buffer is ample, so a failure means that the holder has
/// exited.
fn report(reports: &OwnedWriteHalf, report: &Report) {
    let _ = reports.try_write(report.to_string().as_bytes());
}

/// The command and its descendants, except those that start their own session, such as daemons. Most are in
/// the command's process group, but `timeout`, interactive shells and nested supervisors create their own
/// groups.
struct Group {
    leader: Child,
    id: Pid,
    /// Orphans are reparented to this process, so all of the command's processes remain its descendants.
    is_subreaper: bool,
    /// `/proc` hides some processes (`hidepid`).
    has_hidden: bool,
    /// The leader's exit status, once reaped.
    reaped: Option<WaitIdStatus>,
    /// The lease deadline.
    deadline: Time,
    margin: Duration,
    has_terminal: bool,
    /// The supervisor has started to terminate the command.
    is_stopped: bool,
    killed_at: Option<Instant>,
    /// The supervisor has given up waiting for SIGKILL to take effect.
    may_be_running: bool,
    /// When the leader's exit was detected.
    ended_at: Option<Instant>,
    is_linger_reported: bool,
    /// A process that outlived the leader, cached to avoid a full scan.
    waited_for: Option<i32>,
    /// Pending messages for the user.
    messages: Vec<String>,
}

impl Group {
    fn new(leader: Child, deadline: Time, margin: Duration, is_subreaper: bool) -> io::Result<Group> {
        let id = i32::try_from(leader.id()).ok().and_then(Pid::from_raw);
        let id = id.ok_or_else(|| io::Error::other("the command has no process id"))?;
        Ok(Group {
            leader,
            id,
            is_subreaper,
            has_hidden: process(1).is_none(),
            reaped: None,
            deadline,
            margin,
            has_terminal: false,
            is_stopped: false,
            killed_at: None,
            may_be_running: false,
            ended_at: None,
            is_linger_reported: false,
            waited_for: None,
            messages: Vec::new(),
        })
    }

    fn on_request(&mut self, request: Option<Request>) {
        match request {
            Some(Request::Deadline(deadline)) => self.deadline = deadline,
            Some(Request::Forward(signal)) => {
                if let Some(signal) = Signal::from_named_raw(signal) {
                    self.signal(signal);
                    // A stopped process does not handle the signal until it is continued.
                    if matches!(signal, Signal::TERM | Signal::HUP) {
                        self.signal(Signal::CONT);
                    }
                }
            }
            Some(Request::Kill) => {
                self.is_stopped = true;
                self.kill();
            }
            Some(Request::HasTerminal) => {
                self.has_terminal = true;
                self.signal(Signal::CONT);
            }
            None => {}
        }
    }

    /// Sends SIGTERM once. Processes that remain at the deadline are killed.
    fn stop(&mut self, reason: &str) {
        if !std::mem::replace(&mut self.is_stopped, true) {
            let left = clock::until(self.deadline);
            self.messages.push(format!("{reason}; sending SIGTERM to the command, SIGKILL in {left:.1?}"));
            self.signal(Signal::TERM);
            // A stopped process does not handle SIGTERM until it is continued.
            self.signal(Signal::CONT);
        }
    }

    fn kill(&mut self) {
        self.killed_at.get_or_insert_with(Instant::now);
        self.tree().kill();
    }

    /// Sends any signal that is due and returns the time until the next check.
    fn enforce_deadline(&mut self) -> Duration {
        let interval = if self.ended_at.is_some() { EXIT_POLL_INTERVAL } else { POLL_INTERVAL };
        let kill_in = self.kill_in();
        if kill_in.is_zero() || self.killed_at.is_some() {
            if self.killed_at.is_none() {
                self.messages.push("lease not renewed before its deadline; killing the command".to_owned());
                self.is_stopped = true;
            }
            // Repeat the kill in case it raced with a fork.
            self.kill();
            return EXIT_POLL_INTERVAL;
        }
        let term_in = kill_in.saturating_sub(self.margin);
        if term_in.is_zero() {
            self.stop("the lock is about to expire");
        }
        // Read the clock again, because `stop` scans `/proc`, which is slow on a busy host.
        interval.min(if self.is_stopped { self.kill_in() } else { term_in })
    }

    /// Returns the time until SIGKILL is due.
    fn kill_in(&self) -> Duration {
        clock::until(Time(self.deadline.0.saturating_sub(KILL_AHEAD_NS)))
    }

    fn signal(&self, signal: Signal) {
        if self.reaped.is_none() {
            // Fails if the group is empty or cannot be signalled. `is_finished` reports survivors.
            let _ = kill_process_group(self.id, signal);
        }
        // Descendants outside the group receive only the shutdown signals.
        if matches!(signal, Signal::TERM | Signal::CONT) {
            let tree = self.tree();
            // The scan must not delay SIGKILL.
            let scanned: Vec<_> = processes().take_while(|_| !self.kill_in().is_zero()).collect();
            let others = tree.members(&scanned);
            for (other, _) in others.iter().filter(|(_, stat)| stat.group != tree.group) {
                send_signal(other.pid, signal);
            }
        }
    }

    fn tree(&self) -> ProcessTree {
        ProcessTree { group: self.id.as_raw_nonzero().get(), is_subreaper: self.is_subreaper }
    }

    /// Continues a command that was suspended from the terminal, since its lease keeps running. Returns
    /// whether the command stopped because it needs the terminal.
    fn resume(&mut self) -> bool {
        let stopped = waitid(WaitId::Pid(self.id), WaitIdOptions::STOPPED | WaitIdOptions::NOHANG);
        let signal = stopped.ok().flatten().and_then(|status| status.stopping_signal());
        match signal.and_then(Signal::from_named_raw) {
            Some(Signal::TTIN | Signal::TTOU) => return !self.has_terminal,
            Some(Signal::TSTP) => {
                self.messages.push("cannot suspend a command that holds a lock".to_owned());
                self.signal(Signal::CONT);
            }
            // Either stopped deliberately (SIGSTOP) or not stopped.
            Some(_) | None => {}
        }
        false
    }

    /// After the leader has exited, returns at least one remaining process, if there is any. With
    /// `has_orphans`, also reaps exited orphans. Scans `/proc` only when necessary, because a host may run
    /// thousands of processes.
    fn remaining_processes(&mut self, has_orphans: bool) -> Vec<Process> {
        if self.ended_at.is_none() && self.has_leader_ended() {
            self.ended_at = Some(Instant::now());
        }
        if !has_orphans {
            if self.ended_at.is_none() {
                return Vec::new();
            }
            if let Some((member, ProcessStat { is_dead: false, .. })) = self.waited_for.and_then(process) {
                return vec![member];
            }
        }
        let own_pid = getpid().as_raw_nonzero().get();
        let leader = self.id.as_raw_nonzero().get();
        let before = children();
        let Some(processes) = scan() else {
            return vec![Process { pid: leader, name: "the group of the command".to_owned() }];
        };
        let is_orphan = |(process, stat): &&(Process, ProcessStat)| {
            has_orphans && stat.is_dead && stat.parent == own_pid && process.pid != leader
        };
        for (orphan, _) in processes.iter().filter(is_orphan) {
            let orphan = Pid::from_raw(orphan.pid).map(WaitId::Pid);
            let _ = orphan.map(|orphan| waitid(orphan, WaitIdOptions::EXITED | WaitIdOptions::NOHANG));
        }
        let members = self.tree().members(&processes).into_iter().map(|(member, _)| member);
        let mut members: Vec<Process> = members.collect();
        if members.is_empty() {
            let new_child = self.tree().new_child(&before);
            members.extend(new_child.map(|pid| Process { pid, name: "a newly started process".to_owned() }));
        }
        self.waited_for = members.first().map(|member| member.pid);
        members
    }

    /// Checks for the leader's exit without reaping it, so that its group continues to exist.
    fn has_leader_ended(&self) -> bool {
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        !matches!(waitid(WaitId::Pid(self.id), options), Ok(None))
    }

    /// Returns whether all processes have exited or are unkillable. Reports lingering processes once.
    fn is_finished(&mut self, others: &[Process]) -> bool {
        if self.ended_at.is_some() && others.is_empty() && !(self.has_hidden && self.has_hidden_members()) {
            return true;
        }
        if self.killed_at.is_some_and(|at| at.elapsed() > KILL_TIMEOUT) {
            let left =
                if self.ended_at.is_none() { "the command".to_owned() } else { describe_processes(others) };
            self.messages
                .push(format!("cannot confirm that SIGKILL has ended {left} (process group {})", self.id));
            self.may_be_running = true;
            return true;
        }
        let Some(ended_at) = self.ended_at else { return false };
        if !self.is_linger_reported && ended_at.elapsed() > LINGER_NOTICE_DELAY {
            self.is_linger_reported = true;
            self.messages.push(format!(
                "the command exited but left processes running; holding the lock for {}",
                describe_processes(others)
            ));
        }
        false
    }

    /// Returns whether the group has members hidden from `/proc`. Reaps the leader first, because a zombie
    /// counts as a member.
    fn has_hidden_members(&mut self) -> bool {
        if self.reaped.is_none() {
            self.reaped = self.status();
            self.reap();
        }
        test_kill_process_group(self.id) != Err(Errno::SRCH)
    }

    /// Returns the leader's exit status.
    fn status(&self) -> Option<WaitIdStatus> {
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        self.reaped.or_else(|| waitid(WaitId::Pid(self.id), options).ok().flatten())
    }

    /// Returns whether the leader exited normally, not by a signal.
    fn has_exited(&self) -> bool {
        self.status().is_some_and(|status| status.exited())
    }

    fn code(&self) -> u8 {
        let Some(status) = self.status() else { return signal_exit_code(Signal::KILL.as_raw()) };
        match (status.exit_status(), status.terminating_signal()) {
            (Some(code), _) => u8::try_from(code & 0xff).unwrap_or(exit::FAILED),
            (None, Some(signal)) => signal_exit_code(signal),
            (None, None) => exit::FAILED,
        }
    }

    fn reap(&mut self) {
        let _ = self.leader.try_wait();
    }
}

pub(crate) fn signal_exit_code(signal: i32) -> u8 {
    u8::try_from(128 + signal).unwrap_or(exit::FAILED)
}

/// Names the first process and counts the rest.
fn describe_processes(members: &[Process]) -> String {
    let Some(Process { pid, name }) = members.first() else {
        return "a process hidden from /proc".to_owned();
    };
    match members.len() - 1 {
        0 => format!("{name} (pid {pid})"),
        more => format!("{name} (pid {pid}) and {more} more"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_and_reports_round_trip() {
        for request in
            [Request::Deadline(Time(u64::MAX)), Request::Forward(15), Request::Kill, Request::HasTerminal]
        {
            assert_eq!(Request::parse(request.to_string().trim_end()), Some(request));
        }
        for is_stopped in [true, false] {
            let ended = Report::Ended { code: 137, is_interrupted: false, is_stopped };
            for report in [
                Report::Started(17),
                Report::Failed(2),
                Report::TooLate,
                Report::MayBeRunning,
                Report::WantsTerminal,
                ended,
            ] {
                assert_eq!(Report::parse(report.to_string().trim_end()), Some(report));
            }
        }
        assert_eq!(Request::parse("until tomorrow"), None);
    }

    #[test]
    fn remaining_processes_are_named() {
        let member = |pid| Process { pid, name: "rsync".to_owned() };
        assert_eq!(describe_processes(&[member(3)]), "rsync (pid 3)");
        assert_eq!(describe_processes(&[member(3), member(4), member(5)]), "rsync (pid 3) and 2 more");
    }
}
