//! The lock holder's side of running a command under a lock.
//!
//! The command is a child of the supervisor (`supervisor.rs`), which stops it by the local deadline even if
//! this process dies. This process sends deadline updates, and releases the lock only after the supervisor
//! reports that all of the command's processes have exited.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, IsTerminal};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use lockstep_client::clock::Time;
use lockstep_client::{LossReason, clock};
use rustix::net::sockopt::socket_peercred;
use rustix::process::{Pid, Signal, child_subreaper, getpid, kill_process};
use rustix::termios::{tcgetpgrp, tcsetpgrp};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::unix::OwnedWriteHalf;
use tokio::net::{UnixListener, UnixStream};
use tokio::signal::unix::{SignalKind, signal};

use super::daemons::{daemon_sessions, spared_notice};
use super::process_tree::{
    KILL_NOTICE_DELAY, KILL_TIMEOUT, ProcessTree, Spared, become_subreaper, children, is_shortage,
    kill_poll_interval, own_group, proc_hides_processes, reap, reap_children, survivor_notice,
};
use super::reexec::self_command;
use super::signals::ForwardedSignals;
use super::supervisor::{Report, Request};
use crate::exit;
use crate::output::print_stderr;

/// Maximum interval between checks for a new local deadline.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Time allowed for the supervisor to connect.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the start of a command is repeated while the host is short of processes, descriptors or memory.
const SHORTAGE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time allowed for the client to report why a lock was lost.
const REASON_TIMEOUT: Duration = Duration::from_secs(1);
/// How often the terminal is reclaimed while processes remain. A busy host or Ctrl-C can defeat an attempt.
const RECLAIMS_MAX: u32 = 20;

/// The holds under which a command runs.
pub(crate) trait Holds {
    /// Returns the time until which the lock is held without further renewals, or 0 once it is lost.
    fn safe_until(&self) -> Time;
    /// Resolves when the lock is permanently lost.
    fn lost(&self) -> impl Future<Output = LossReason>;
    /// Returns whether an operator has asked for the lock.
    fn is_release_requested(&self) -> bool;
}

/// A command to run under locks.
pub(crate) struct Task {
    /// The command and its arguments.
    pub(crate) command: Vec<OsString>,
    /// Additional environment variables.
    pub(crate) environment: Vec<(String, String)>,
    /// How long before the deadline to send SIGTERM.
    pub(crate) margin: Duration,
    /// The session's TTL.
    pub(crate) ttl: Duration,
}

/// How the command exited.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Outcome {
    /// The exit code, or `128 + signal` if the command was killed.
    pub(crate) code: u8,
    /// The command was killed by SIGINT.
    pub(crate) is_interrupted: bool,
    /// The command was stopped because the lock was lost or about to expire.
    pub(crate) is_stopped: bool,
    /// That stop began because the local deadline was near, even if a renewal has succeeded since.
    pub(crate) is_overdue: bool,
    /// The command was sent SIGTERM because of a release request.
    pub(crate) has_yielded: bool,
}

/// Why a command has no [`Outcome`].
#[derive(Debug)]
pub(crate) enum RunError {
    /// The command could not be started.
    Start(io::Error),
    /// The command was not started, because this signal arrived first.
    Cancelled(Signal),
    /// The command was not started, because the lock was lost or about to expire.
    TooLate,
    /// The command was sent SIGKILL, but some of its processes may remain. The lock must not be released.
    MayBeRunning,
}

impl From<io::Error> for RunError {
    fn from(error: io::Error) -> RunError {
        RunError::Start(error)
    }
}

/// Runs a command under locks until all of its processes have exited.
pub(crate) async fn run(
    task: &Task,
    holds: &impl Holds,
    forwarded: &mut ForwardedSignals,
) -> Result<Outcome, RunError> {
    let started = Instant::now();
    loop {
        match attempt(task, holds, forwarded).await {
            Err(RunError::Start(error)) if is_shortage(&error) && started.elapsed() < SHORTAGE_TIMEOUT => {
                tokio::time::sleep(POLL_INTERVAL).await;
                check_start(task.margin, holds, forwarded)?;
            }
            outcome => return outcome,
        }
    }
}

/// Fails if the command must no longer start.
fn check_start(
    margin: Duration,
    holds: &impl Holds,
    forwarded: &mut ForwardedSignals,
) -> Result<(), RunError> {
    if let Some(signal) = forwarded.cancelled().now_or_never() {
        return Err(RunError::Cancelled(signal));
    }
    if clock::until(holds.safe_until()) <= margin {
        return Err(RunError::TooLate);
    }
    Ok(())
}

async fn attempt(
    task: &Task,
    holds: &impl Holds,
    forwarded: &mut ForwardedSignals,
) -> Result<Outcome, RunError> {
    let (mut supervisor, stream) = start(task).await?;
    let outcome = monitor(stream, task.margin, holds, forwarded).await;
    let _ = supervisor.wait();
    // This process has inherited the supervisor's zombies, and a zombie still accepts signals.
    children().into_iter().for_each(reap);
    outcome
}

/// Spawns the supervisor, which then waits for the first deadline.
async fn start(task: &Task) -> io::Result<(Child, UnixStream)> {
    // If SIGCHLD were inherited as ignored, waiting for the supervisor would fail.
    let _sigchld = signal(SignalKind::child())?;
    let name =
        format!("lockstep-{}-{:016x}", std::process::id(), getrandom::u64().map_err(io::Error::other)?);
    let listener =
        std::os::unix::net::UnixListener::bind_addr(&SocketAddr::from_abstract_name(name.as_bytes())?)?;
    listener.set_nonblocking(true)?;
    let listener = UnixListener::from_std(listener)?;
    // If the supervisor is killed, the command's processes are reparented to this process.
    become_subreaper();
    let mut command = self_command();
    command.args([
        "supervise",
        &name,
        &task.margin.as_millis().to_string(),
        &task.ttl.as_millis().to_string(),
    ]);
    command
        .args(Terminal::is_sole_foreground_process().then_some("--has-terminal"))
        .arg("--")
        .args(&task.command);
    // Remove numbered variables inherited from an outer `lockstep lock`, which may hold more locks.
    for (inherited, _) in std::env::vars_os() {
        let numbered = inherited.to_str().and_then(|name| name.rsplit_once('_'));
        if numbered.is_some_and(|(stem, number)| {
            number.parse::<u32>().is_ok() && task.environment.iter().any(|(name, _)| name == stem)
        }) {
            command.env_remove(inherited);
        }
    }
    command.envs(task.environment.iter().map(|(name, value)| (name, value)));
    // A separate process group shields the supervisor and the command from terminal signals sent to this one.
    let mut supervisor = command.process_group(0).spawn()?;
    let connected = async {
        loop {
            let (stream, _) = listener.accept().await?;
            let peer = socket_peercred(&stream)?.pid.as_raw_nonzero().get();
            if u32::try_from(peer) == Ok(supervisor.id()) {
                return Ok(stream);
            }
        }
    };
    match tokio::time::timeout(START_TIMEOUT, connected).await {
        Ok(Ok(stream)) => Ok((supervisor, stream)),
        outcome => {
            let _ = supervisor.kill();
            supervisor.wait()?;
            outcome
                .unwrap_or_else(|_| Err(io::Error::other("timed out waiting for the supervisor process")))
                .map(|stream| (supervisor, stream))
        }
    }
}

/// Sends deadline updates and signals to the supervisor until the command exits.
async fn monitor(
    stream: UnixStream,
    margin: Duration,
    holds: &impl Holds,
    forwarded: &mut ForwardedSignals,
) -> Result<Outcome, RunError> {
    check_start(margin, holds, forwarded)?;
    let supervisor = socket_peercred(&stream).map_err(io::Error::from)?.pid;
    let (reports, mut requests) = stream.into_split();
    let mut reports = BufReader::new(reports).lines();
    let lost = holds.lost();
    tokio::pin!(lost);
    let mut sent_deadline = Time(0);
    let mut is_lost = false;
    let mut group = 0;
    // This process adopts the daemons of each command that has ended.
    let earlier_daemons = daemon_sessions();
    let mut daemons = BTreeSet::new();
    let mut wants_terminal = false;
    let mut terminal: Option<Terminal> = None;
    let mut reclaims_left = 0;
    let mut is_overdue = false;
    let mut has_yielded = false;
    let mut suspended = signal(SignalKind::from_raw(Signal::TSTP.as_raw()))?;
    loop {
        // A stopped supervisor would enforce no deadline.
        let _ = kill_process(supervisor, Signal::CONT);
        if wants_terminal && let Some(given) = Terminal::give(group) {
            wants_terminal = false;
            terminal = Some(given);
            request(&mut requests, Request::HasTerminal).await;
        }
        let until = holds.safe_until();
        if until != sent_deadline {
            sent_deadline = until;
            // The supervisor would blame a deadline of 0 on a missed renewal.
            request(&mut requests, if until == Time(0) { Request::Kill } else { Request::Deadline(until) })
                .await;
        }
        if !has_yielded && holds.is_release_requested() {
            has_yielded = true;
            request(&mut requests, Request::Yield).await;
            print_stderr(
                "an operator or a namespace move has requested the lock's release; \
                 sending SIGTERM to the command",
            );
        }
        if let Some(terminal) = terminal.as_ref().filter(|_| reclaims_left > 0) {
            reclaims_left -= 1;
            terminal.reclaim().await;
        }
        tokio::select! {
            report = reports.next_line() => match report.ok().flatten().as_deref().and_then(Report::parse) {
                Some(Report::Message(message)) => print_stderr(&message),
                Some(Report::Started(id)) => group = id,
                Some(Report::Daemons(sessions)) => daemons = sessions,
                Some(Report::Overdue) => is_overdue = true,
                Some(Report::WantsTerminal) => {
                    wants_terminal = true;
                    reclaims_left = 0;
                }
                Some(Report::YieldsTerminal) => {
                    wants_terminal = false;
                    reclaims_left = RECLAIMS_MAX;
                }
                Some(Report::Failed(errno)) => return Err(io::Error::from_raw_os_error(errno).into()),
                Some(Report::TooLate) => return Err(RunError::TooLate),
                Some(Report::MayBeRunning) => {
                    if let Some(terminal) = &terminal {
                        terminal.reclaim().await;
                    }
                    return Err(RunError::MayBeRunning);
                }
                Some(Report::Ended { code, is_interrupted, is_stopped }) => {
                    if let Some(terminal) = &terminal {
                        terminal.reclaim().await;
                    }
                    // A loss clears the deadline before its reason is known.
                    if is_stopped
                        && !is_lost
                        && sent_deadline == Time(0)
                        && let Ok(reason) = tokio::time::timeout(REASON_TIMEOUT, lost).await
                    {
                        print_stderr(&format!("lock lost ({reason}); the command was killed"));
                    }
                    return Ok(Outcome { code, is_interrupted, is_stopped, is_overdue, has_yielded });
                }
                None => {
                    let spared = &earlier_daemons | &daemons;
                    if !kill_all(group, supervisor, spared).await {
                        print_stderr(
                            "supervisor process exited unexpectedly; \
                             cannot confirm that SIGKILL has ended the command",
                        );
                        return Err(RunError::MayBeRunning);
                    }
                    print_stderr("supervisor process exited unexpectedly; the command was killed");
                    return Ok(Outcome {
                        code: exit::LOST,
                        is_interrupted: false,
                        is_stopped: true,
                        is_overdue,
                        has_yielded,
                    });
                }
            },
            // Until the command has started, a signal stays pending, so that it can cancel another attempt.
            signal = forwarded.next(), if group != 0 => {
                request(&mut requests, Request::Forward(signal.as_raw())).await;
            }
            _ = suspended.recv() => print_stderr("cannot suspend a command that holds a lock"),
            reason = &mut lost, if !is_lost => {
                is_lost = true;
                request(&mut requests, Request::Kill).await;
                print_stderr(&format!("lock lost ({reason}); killing the command"));
            }
            () = tokio::time::sleep(POLL_INTERVAL.min(margin / 4)) => {}
        }
    }
}

/// Kills a command's processes after its supervisor has died, except for the daemons in the `spared` sessions.
/// Returns whether their end is confirmed.
async fn kill_all(group: i32, supervisor: Pid, spared: BTreeSet<i32>) -> bool {
    let is_subreaper = child_subreaper().is_ok_and(|reaper| reaper.is_some());
    let tree = ProcessTree::new(group, is_subreaper, Spared::Daemons(spared));
    let start = Instant::now();
    let mut is_reported = false;
    while start.elapsed() < KILL_TIMEOUT {
        tree.kill();
        tokio::time::sleep(kill_poll_interval(start.elapsed())).await;
        reap_children(supervisor);
        let survivors = tree.remaining();
        if survivors.is_empty() && !(proc_hides_processes() && tree.has_hidden_members()) {
            spared_notice(&tree.spared).inspect(|notice| print_stderr(notice));
            return true;
        }
        if !is_reported && start.elapsed() > KILL_NOTICE_DELAY {
            is_reported = true;
            print_stderr(&survivor_notice(&survivors));
        }
    }
    false
}

/// Ignores write errors: a dead supervisor is detected as EOF on the read side.
async fn request(requests: &mut OwnedWriteHalf, request: Request) {
    let _ = requests.write_all(request.to_string().as_bytes()).await;
}

/// The controlling terminal, while the command is in the foreground.
///
/// The command gets the terminal immediately if no other process shares it. In a pipeline or script, it gets
/// the terminal only when it tries to read from or configure it.
struct Terminal {
    terminal: File,
    /// The previous foreground process group.
    own_group_id: Pid,
    child_group_id: Pid,
}

impl Terminal {
    /// Returns whether this process was started on its own from an interactive shell. In a script, the script
    /// leads the process group and must keep receiving Ctrl-C.
    fn is_sole_foreground_process() -> bool {
        let stdin = std::io::stdin();
        let is_alone =
            own_group() == Some(getpid()) && stdin.is_terminal() && std::io::stdout().is_terminal();
        is_alone && tcgetpgrp(&stdin).is_ok_and(|foreground| foreground == getpid())
    }

    fn give(group: i32) -> Option<Terminal> {
        let terminal = File::options().read(true).write(true).open("/dev/tty").ok()?;
        let own_group_id = own_group()?;
        let child_group_id = Pid::from_raw(group)?;
        let is_ours = tcgetpgrp(&terminal).is_ok_and(|foreground| foreground == own_group_id);
        let is_given = is_ours && tcsetpgrp(&terminal, child_group_id).is_ok();
        is_given.then_some(Terminal { terminal, own_group_id, child_group_id })
    }

    /// Reclaims the terminal if the command still has it.
    ///
    /// Only a member of the foreground group may reassign the terminal, so a helper process joins that group,
    /// which exists until the supervisor reaps the command. The wait is bounded so that it cannot block the
    /// lock's release.
    async fn reclaim(&self) {
        if tcgetpgrp(&self.terminal).is_ok_and(|foreground| foreground != self.child_group_id) {
            return;
        }
        let Ok(terminal) = self.terminal.try_clone() else { return };
        let mut command = self_command();
        command.arg("give-terminal").arg(self.own_group_id.as_raw_nonzero().to_string());
        command.process_group(self.child_group_id.as_raw_nonzero().get()).stdin(terminal);
        command.stdout(Stdio::null()).stderr(Stdio::null());
        let Ok(mut helper) = command.spawn() else { return };
        for _ in 0..100 {
            if !matches!(helper.try_wait(), Ok(None)) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let _ = helper.kill();
        let _ = helper.wait();
    }
}

#[cfg(test)]
mod tests;
