//! The supervisor: a separate process between `lockstep lock` and its command.
//!
//! `lockstep lock` can be killed, stopped or starved at any time, and the command must still not outlive the
//! lock. The supervisor therefore starts the command as a process group leader and is responsible for sending
//! SIGTERM and SIGKILL to its process tree. It receives local deadlines from the holder and enforces the last
//! one.
//!
//! Invariant: no process of the command runs past the deadline, and the exit is reported only after all of
//! them have exited. The exceptions are daemons (`daemons.rs`) and processes that the supervisor may not
//! signal (`unstoppable.rs`). Only fencing protects against those. The supervisor writes no output while the
//! command runs, because a write could block or stop it.

use std::collections::BTreeSet;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;
use std::{fmt, io};

use clap::Args;
use lockstep_client::clock;
use lockstep_client::clock::Time;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::UnixStream;
use tokio::net::unix::OwnedWriteHalf;
use tokio::signal::unix::{SignalKind, signal};

use super::group::Group;
use super::process_tree::become_subreaper;
use super::reexec::self_command;
use super::signals::ForwardedSignals;
use crate::exit;
use crate::output::{defer_stderr, print_stderr};

/// Time allowed for the holder to reclaim the terminal and disconnect.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// As in a shell, this plus N is the exit code of a command that signal N has killed.
pub(crate) const SIGNAL_CODE_BASE: u8 = 128;

/// Supervise a command for `lockstep lock` (internal).
#[derive(Args, Debug)]
pub struct SuperviseArgs {
    /// Abstract socket on which `lockstep lock` listens.
    name: String,
    /// How long before the deadline to send SIGTERM, in milliseconds.
    margin_ms: u64,
    /// The session's TTL, in milliseconds.
    ttl_ms: u64,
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
    /// Sets the local deadline.
    Deadline(Time),
    /// Forwards a signal to the command.
    Forward(i32),
    /// An operator has asked for the lock.
    Yield,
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
            Request::Yield => writeln!(f, "yield 0"),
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
            "yield" => Some(Request::Yield),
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
    /// The sessions of the command's daemons, which the holder spares if the supervisor dies.
    Daemons(BTreeSet<i32>),
    /// The command failed to start with this errno.
    Failed(i32),
    /// The command was not started, because the lock was lost or about to expire.
    TooLate,
    /// The command is being stopped, because no later deadline has arrived in time.
    Overdue,
    /// The command was sent SIGKILL, but some of its processes may remain.
    MayBeRunning,
    /// The command is blocked until it gets the terminal.
    WantsTerminal,
    /// The command has exited and left processes, so Ctrl-C must reach the holder, unless they want the terminal.
    YieldsTerminal,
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
            Report::Daemons(sessions) => {
                let sessions: Vec<String> = sessions.iter().map(i32::to_string).collect();
                writeln!(f, "daemons {}", sessions.join(" "))
            }
            Report::Failed(errno) => writeln!(f, "failed {errno}"),
            Report::TooLate => writeln!(f, "too-late 0"),
            Report::Overdue => writeln!(f, "overdue 0"),
            Report::MayBeRunning => writeln!(f, "may-be-running 0"),
            Report::WantsTerminal => writeln!(f, "wants-terminal 0"),
            Report::YieldsTerminal => writeln!(f, "yields-terminal 0"),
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
            "daemons" => {
                let sessions = number.split_whitespace().map(|session| session.parse().ok());
                sessions.collect::<Option<_>>().map(Report::Daemons)
            }
            "failed" => Some(Report::Failed(number.parse().ok()?)),
            "too-late" => Some(Report::TooLate),
            "overdue" => Some(Report::Overdue),
            "may-be-running" => Some(Report::MayBeRunning),
            "wants-terminal" => Some(Report::WantsTerminal),
            "yields-terminal" => Some(Report::YieldsTerminal),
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
    let options = SupervisorOptions {
        margin: Duration::from_millis(args.margin_ms),
        ttl: Duration::from_millis(args.ttl_ms),
        is_subreaper,
        has_terminal: args.has_terminal,
    };
    match supervise(stream, command, options).await {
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
    /// How long before the deadline to send SIGTERM.
    pub(crate) margin: Duration,
    /// How long orphans in other sessions may run after SIGTERM.
    pub(crate) ttl: Duration,
    /// This process adopts the command's orphans.
    pub(crate) is_subreaper: bool,
    /// The command waits for the terminal before it starts.
    pub(crate) has_terminal: bool,
}

/// Starts the command once the first deadline arrives, and returns when its last process has exited.
pub(crate) async fn supervise(
    stream: UnixStream,
    mut command: Command,
    options: SupervisorOptions,
) -> io::Result<()> {
    let (requests, reports) = stream.into_split();
    let mut requests = BufReader::new(requests).lines();
    let mut sigchld = signal(SignalKind::child())?;
    let Ok(Some(first)) = requests.next_line().await else { return Ok(()) };
    let deadline = match Request::parse(&first) {
        Some(Request::Deadline(deadline)) if clock::until(deadline) > options.margin => deadline,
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
    let mut group = Group::new(child, deadline, options)?;
    report(&reports, &Report::Started(group.id()));
    if options.has_terminal {
        report(&reports, &Report::WantsTerminal);
    }
    let mut is_disconnected = false;
    loop {
        let wait = group.poll();
        if !is_disconnected {
            group.reports.drain(..).for_each(|pending| report(&reports, &pending));
        }
        let Some(wait) = wait else { break };
        tokio::select! {
            request = requests.next_line(), if !is_disconnected => match request {
                Ok(Some(line)) => group.on_request(Request::parse(&line)),
                Ok(None) | Err(_) => {
                    is_disconnected = true;
                    group.stop("the `lockstep` process holding the lock has exited");
                }
            },
            _ = sigchld.recv() => group.on_sigchld(),
            () = tokio::time::sleep(wait) => {}
        }
    }
    if is_disconnected {
        defer_stderr();
        for pending in &group.reports {
            if let Report::Message(message) = pending {
                print_stderr(message);
            }
        }
    }
    report(&reports, &group.outcome());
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

pub(crate) fn signal_exit_code(signal: i32) -> u8 {
    u8::try_from(i32::from(SIGNAL_CODE_BASE) + signal).unwrap_or(exit::FAILED)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_and_reports_round_trip() {
        for request in [
            Request::Deadline(Time(u64::MAX)),
            Request::Forward(15),
            Request::Yield,
            Request::Kill,
            Request::HasTerminal,
        ] {
            assert_eq!(Request::parse(request.to_string().trim_end()), Some(request));
        }
        for is_stopped in [true, false] {
            let ended = Report::Ended { code: 137, is_interrupted: false, is_stopped };
            for report in [
                Report::Started(17),
                Report::Daemons(BTreeSet::new()),
                Report::Daemons(BTreeSet::from([3, 4])),
                Report::Failed(2),
                Report::TooLate,
                Report::Overdue,
                Report::MayBeRunning,
                Report::WantsTerminal,
                Report::YieldsTerminal,
                ended,
            ] {
                assert_eq!(Report::parse(report.to_string().trim_end_matches('\n')), Some(report));
            }
        }
        assert_eq!(Request::parse("until tomorrow"), None);
    }
}
