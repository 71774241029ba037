//! The guardian of a command that runs under a lock: a process of its own between `lockstep lock` and the command.
//!
//! `lockstep lock` may be killed, stopped or starved at any moment, and its command must not outlive the lock even then.
//! So the guardian starts the command, as the leader of a process group, and alone sends TERM and KILL to that group and to
//! what else the command has started. It is told until when the lock lasts; when it hears nothing more, the last word counts.
//! Invariant: nothing of the command runs at that moment, and its end is reported only when nothing of it is left. Deliberately
//! absent: what has begun a session of its own, and what this process may not kill; those are stopped by the fence alone.

use std::fmt;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use clap::Args;
use lockstep_client::clock;
use lockstep_client::core::Time;
use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, WaitId, WaitIdOptions, WaitIdStatus, getpid, kill_process_group, test_kill_process_group,
    waitid,
};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::UnixStream;
use tokio::net::unix::OwnedWriteHalf;
use tokio::signal::unix::{SignalKind, signal};

use super::child::{Passed, own_program};
use super::family::{
    DYING_MAX, Family, LOOK_AT_GROUP, Member, Seen, children, inherit_orphans, process, processes, send,
};
use super::{complain, exit};

/// Timers stand still while the machine is suspended: the deadline is looked at this often.
const LOOK: Duration = Duration::from_millis(250);
/// For how long a group may outlast its leader before somebody is told.
const PATIENCE: Duration = Duration::from_millis(700);
/// KILL goes out this long before the deadline, because a timer is this late at times, in ns.
const KILL_AHEAD_NS: u64 = 3_000_000;
/// How long the command's terminal may take to be taken back.
const FAREWELL: Duration = Duration::from_secs(2);

/// Run a command for `lockstep lock`, and end it with the lock.
#[derive(Args, Debug)]
pub(crate) struct GuardArgs {
    /// The name of the abstract socket on which `lockstep lock` waits.
    name: String,
    /// How long before the deadline the command is told to stop, in ms.
    margin_ms: u64,
    /// The command gets the terminal before it begins.
    #[arg(long)]
    has_terminal: bool,
    /// The command and its arguments.
    #[arg(required = true, last = true)]
    command: Vec<std::ffi::OsString>,
}

/// What the guardian is told; a line each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Order {
    /// The lock lasts until then.
    Until(Time),
    /// Somebody sent this signal.
    Pass(i32),
    /// The lock is gone.
    Kill,
    /// The command has the terminal.
    HasTerminal,
}

impl fmt::Display for Order {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Order::Until(time) => writeln!(f, "until {}", time.0),
            Order::Pass(signal) => writeln!(f, "pass {signal}"),
            Order::Kill => writeln!(f, "kill 0"),
            Order::HasTerminal => writeln!(f, "has-terminal 0"),
        }
    }
}

impl Order {
    fn parse(line: &str) -> Option<Order> {
        let (word, number) = line.split_once(' ')?;
        match word {
            "until" => Some(Order::Until(Time(number.parse().ok()?))),
            "pass" => Some(Order::Pass(number.parse().ok()?)),
            "kill" => Some(Order::Kill),
            "has-terminal" => Some(Order::HasTerminal),
            _ => None,
        }
    }
}

/// What the guardian says; a line each.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Report {
    /// For the user. The guardian itself has no business with a terminal, which could stop it.
    Say(String),
    /// The command runs, in this process group.
    Started(i32),
    /// It could not be started, for this reason of the system.
    Failed(i32),
    /// It wants to use the terminal, and stands still until it has it.
    WantsTerminal,
    /// Nobody of the group runs any more.
    Ended {
        /// The command's exit code, 128 and the signal's number when it was killed.
        code: u8,
        /// It was killed by INT.
        is_interrupted: bool,
        /// It was stopped because the lock was lost or about to be.
        is_stopped: bool,
    },
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Report::Say(words) => writeln!(f, "say {words}"),
            Report::Started(group) => writeln!(f, "started {group}"),
            Report::Failed(errno) => writeln!(f, "failed {errno}"),
            Report::WantsTerminal => writeln!(f, "wants-terminal 0"),
            Report::Ended { code, is_stopped: true, .. } => writeln!(f, "stopped {code}"),
            Report::Ended { code, is_interrupted: true, .. } => writeln!(f, "interrupted {code}"),
            Report::Ended { code, .. } => writeln!(f, "ended {code}"),
        }
    }
}

impl Report {
    pub(super) fn parse(line: &str) -> Option<Report> {
        let (word, number) = line.split_once(' ')?;
        let ended = |is_interrupted, is_stopped| {
            Some(Report::Ended { code: number.parse().ok()?, is_interrupted, is_stopped })
        };
        match word {
            "say" => Some(Report::Say(number.to_owned())),
            "started" => Some(Report::Started(number.parse().ok()?)),
            "failed" => Some(Report::Failed(number.parse().ok()?)),
            "wants-terminal" => Some(Report::WantsTerminal),
            "ended" => ended(false, false),
            "interrupted" => ended(true, false),
            "stopped" => ended(false, true),
            _ => None,
        }
    }
}

/// The guardian's process, from its begin to its end.
pub(super) async fn run(args: GuardArgs) -> u8 {
    let connected = connect(&args.name);
    // Without the one who holds the lock nothing is run.
    let Ok(stream) = connected else { return exit::LOST };
    // What is meant for the command reaches it through its holder; here it must end nobody.
    let _deaf = Passed::new();
    // Whoever outlives its parent in the group becomes a child of this process, and is reaped here.
    let is_reaper = inherit_orphans();
    let mut command = own_program();
    command.arg("exec-under").arg(std::process::id().to_string());
    command.args(args.has_terminal.then_some("--has-terminal")).arg("--").args(&args.command);
    let margin = Duration::from_millis(args.margin_ms);
    match guard(stream, command, margin, Given { is_reaper, has_terminal: args.has_terminal }).await {
        Ok(()) => 0,
        Err(error) => {
            complain(&format!("the command cannot be guarded ({error})"));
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

/// What a guardian can count on.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Given {
    /// This process inherits the orphans of the command.
    pub(super) is_reaper: bool,
    /// The command waits for the terminal before it begins.
    pub(super) has_terminal: bool,
}

/// Starts the command when it is told until when, and ends with the last of its group.
pub(super) async fn guard(
    stream: UnixStream,
    mut command: Command,
    margin: Duration,
    Given { is_reaper, has_terminal }: Given,
) -> io::Result<()> {
    let (orders, reports) = stream.into_split();
    let mut orders = BufReader::new(orders).lines();
    let mut changed = signal(SignalKind::child())?;
    let Ok(Some(first)) = orders.next_line().await else { return Ok(()) };
    let Some(Order::Until(deadline)) = Order::parse(&first) else { return Ok(()) };
    let child = match command.process_group(0).spawn() {
        Ok(child) => child,
        Err(error) => {
            report(&reports, &Report::Failed(error.raw_os_error().unwrap_or(0)));
            return Ok(());
        }
    };
    let mut group = Group::new(child, deadline, margin, is_reaper)?;
    report(&reports, &Report::Started(group.id.as_raw_nonzero().get()));
    if has_terminal {
        report(&reports, &Report::WantsTerminal);
    }
    let (mut is_alone, mut has_orphans) = (false, false);
    loop {
        let others = group.look(std::mem::take(&mut has_orphans));
        let is_over = group.is_over(&others);
        let wait = if is_over { Duration::ZERO } else { group.stop_in_time() };
        // What had to be done is done.
        for words in group.words.drain(..) {
            match is_alone {
                true => complain(&words),
                false => report(&reports, &Report::Say(words)),
            }
        }
        if is_over {
            break;
        }
        tokio::select! {
            order = orders.next_line(), if !is_alone => match order {
                Ok(Some(line)) => group.obey(Order::parse(&line)),
                Ok(None) | Err(_) => {
                    is_alone = true;
                    group.stop("the `lockstep` process that kept the lock alive has ended");
                }
            },
            _ = changed.recv() => {
                has_orphans = is_reaper;
                if group.resume() {
                    report(&reports, &Report::WantsTerminal);
                }
            }
            () = tokio::time::sleep(wait) => {}
        }
    }
    let (code, is_stopped) = (group.code(), group.is_stopped);
    let is_interrupted = code == killed(Signal::INT.as_raw()) && !group.has_exited();
    report(&reports, &Report::Ended { code, is_interrupted, is_stopped });
    // The group exists until its leader is reaped, and with it the way to its terminal.
    let farewell = async { while let Ok(Some(_)) = orders.next_line().await {} };
    let _ = tokio::time::timeout(FAREWELL, farewell).await;
    group.reap();
    Ok(())
}

/// Whoever is gone needs no report, and nobody is waited for: there is room for many.
fn report(reports: &OwnedWriteHalf, report: &Report) {
    let _ = reports.try_write(report.to_string().as_bytes());
}

/// The command and all that it has started, but for what made a session of its own, as daemons do. Most of that is in the
/// command's process group; `timeout`, interactive shells and other guardians make groups of their own.
struct Group {
    leader: Child,
    id: Pid,
    /// Whoever outlives its parent becomes a child of this process, so that all that the command has started descends from it.
    is_reaper: bool,
    /// Some processes cannot be seen here (`hidepid`).
    has_hidden: bool,
    /// How the leader has ended, once it is reaped.
    reaped: Option<WaitIdStatus>,
    /// The lock lasts until then.
    deadline: Time,
    margin: Duration,
    has_terminal: bool,
    /// It was told to stop.
    is_stopped: bool,
    killed_at: Option<Instant>,
    /// When the leader was found to have ended, and whether somebody was told of the others.
    ended_at: Option<Instant>,
    is_told: bool,
    /// One that was found running after the leader had ended.
    waited_for: Option<i32>,
    /// What is to be said.
    words: Vec<String>,
}

impl Group {
    fn new(leader: Child, deadline: Time, margin: Duration, is_reaper: bool) -> io::Result<Group> {
        let id = i32::try_from(leader.id()).ok().and_then(Pid::from_raw);
        let id = id.ok_or_else(|| io::Error::other("the command has no process id"))?;
        Ok(Group {
            leader,
            id,
            is_reaper,
            has_hidden: process(1).is_none(),
            reaped: None,
            deadline,
            margin,
            has_terminal: false,
            is_stopped: false,
            killed_at: None,
            ended_at: None,
            is_told: false,
            waited_for: None,
            words: Vec::new(),
        })
    }

    fn obey(&mut self, order: Option<Order>) {
        match order {
            Some(Order::Until(deadline)) => self.deadline = deadline,
            Some(Order::Pass(signal)) => {
                if let Some(signal) = Signal::from_named_raw(signal) {
                    self.tell(signal);
                    // Who stands still does not hear it before he goes on.
                    if matches!(signal, Signal::TERM | Signal::HUP) {
                        self.tell(Signal::CONT);
                    }
                }
            }
            Some(Order::Kill) => {
                self.is_stopped = true;
                self.kill();
            }
            Some(Order::HasTerminal) => {
                self.has_terminal = true;
                self.tell(Signal::CONT);
            }
            None => {}
        }
    }

    /// Tells everybody to stop, once; who does not is killed at the deadline.
    fn stop(&mut self, why: &str) {
        if !std::mem::replace(&mut self.is_stopped, true) {
            let left = clock::until(self.deadline);
            self.words.push(format!("{why}; the command is told to stop within {left:.1?}"));
            self.tell(Signal::TERM);
            // A command that was stopped does not see TERM before it continues.
            self.tell(Signal::CONT);
        }
    }

    fn kill(&mut self) {
        self.killed_at.get_or_insert_with(Instant::now);
        self.tell(Signal::KILL);
        self.family().kill();
    }

    /// Sends what the deadline calls for, and says when to look again.
    fn stop_in_time(&mut self) -> Duration {
        let look = if self.ended_at.is_some() { LOOK_AT_GROUP } else { LOOK };
        let kill_in = clock::until(Time(self.deadline.0.saturating_sub(KILL_AHEAD_NS)));
        if kill_in.is_zero() || self.killed_at.is_some() {
            if self.killed_at.is_none() {
                self.words.push(
                    "the lock could not be kept alive up to its deadline; the command is killed".to_owned(),
                );
                self.is_stopped = true;
            }
            // Repeated, in case somebody was being born.
            self.kill();
            return LOOK_AT_GROUP;
        }
        let term_in = kill_in.saturating_sub(self.margin);
        if term_in.is_zero() {
            self.stop("the lock cannot be kept alive");
        }
        look.min(if self.is_stopped { kill_in } else { term_in })
    }

    fn tell(&self, signal: Signal) {
        if self.reaped.is_none() {
            // Nobody is left in the group, or nobody whom this process may tell: `is_over` says who that is.
            let _ = kill_process_group(self.id, signal);
        }
        // The others hear only what is about their end.
        if matches!(signal, Signal::TERM | Signal::CONT) {
            let family = self.family();
            let others = family.members(&processes().collect::<Vec<_>>());
            for (other, _) in others.iter().filter(|(_, seen)| seen.group != family.group) {
                send(other.pid, signal);
            }
        }
    }

    fn family(&self) -> Family {
        Family { group: self.id.as_raw_nonzero().get(), is_reaper: self.is_reaper }
    }

    /// A command that was stopped from a terminal goes on: its lock does not wait for it. Says whether it was stopped because it
    /// wants the terminal.
    fn resume(&mut self) -> bool {
        let stopped = waitid(WaitId::Pid(self.id), WaitIdOptions::STOPPED | WaitIdOptions::NOHANG);
        let signal = stopped.ok().flatten().and_then(|status| status.stopping_signal());
        match signal.and_then(Signal::from_named_raw) {
            Some(Signal::TTIN | Signal::TTOU) => return !self.has_terminal,
            Some(Signal::TSTP) => {
                self.words.push("a command that holds a lock cannot be suspended".to_owned());
                self.tell(Signal::CONT);
            }
            // Somebody wants it so, or it was not stopped.
            Some(_) | None => {}
        }
        false
    }

    /// Once the leader has ended: who of the group runs yet, or one of them. With orphans that this process may have inherited,
    /// those that have ended are reaped. A machine may have thousands of processes, so that they are looked through only when
    /// there is a reason.
    fn look(&mut self, has_orphans: bool) -> Vec<Member> {
        if self.ended_at.is_none() && self.has_leader_ended() {
            self.ended_at = Some(Instant::now());
        }
        if !has_orphans {
            if self.ended_at.is_none() {
                return Vec::new();
            }
            if let Some((member, Seen { is_dead: false, .. })) = self.waited_for.and_then(process) {
                return vec![member];
            }
        }
        let (us, leader) = (getpid().as_raw_nonzero().get(), self.id.as_raw_nonzero().get());
        let before = children();
        let processes: Vec<(Member, Seen)> = processes().collect();
        let is_orphan = |(process, seen): &&(Member, Seen)| {
            has_orphans && seen.is_dead && seen.parent == us && process.pid != leader
        };
        for (orphan, _) in processes.iter().filter(is_orphan) {
            let orphan = Pid::from_raw(orphan.pid).map(WaitId::Pid);
            let _ = orphan.map(|orphan| waitid(orphan, WaitIdOptions::EXITED | WaitIdOptions::NOHANG));
        }
        let members = self.family().members(&processes).into_iter().map(|(member, _)| member);
        let mut members: Vec<Member> = members.collect();
        if members.is_empty() {
            let newborn = self.family().newborn(&before);
            members.extend(newborn.map(|pid| Member { pid, name: "a process just started".to_owned() }));
        }
        self.waited_for = members.first().map(|member| member.pid);
        members
    }

    /// Whether the command has ended; it is not reaped yet, so that its group still exists.
    fn has_leader_ended(&self) -> bool {
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        !matches!(waitid(WaitId::Pid(self.id), options), Ok(None))
    }

    /// Whether nobody of the group runs any more, or only who cannot be killed. Says who is waited for, once.
    fn is_over(&mut self, others: &[Member]) -> bool {
        if self.killed_at.is_some_and(|at| at.elapsed() > DYING_MAX) {
            let left = if self.ended_at.is_none() { "the command".to_owned() } else { named(others) };
            if self.ended_at.is_none() || !others.is_empty() {
                self.words.push(format!(
                    "{left} (process group {}) could not be killed and still runs; only the fence keeps it from what \
                     the lock protects",
                    self.id
                ));
            }
            return true;
        }
        let Some(ended_at) = self.ended_at else { return false };
        if others.is_empty() && !(self.has_hidden && self.is_somebody_hidden()) {
            return true;
        }
        if !self.is_told && ended_at.elapsed() > PATIENCE {
            self.is_told = true;
            self.words.push(format!(
                "the command has ended, and not all that it has started: the lock is kept for {}",
                named(others)
            ));
        }
        false
    }

    /// Whether somebody is left in the group who cannot be seen. Its leader is in the way, who is dead and not reaped.
    fn is_somebody_hidden(&mut self) -> bool {
        if self.reaped.is_none() {
            self.reaped = self.status();
            self.reap();
        }
        test_kill_process_group(self.id) != Err(Errno::SRCH)
    }

    /// How the leader has ended.
    fn status(&self) -> Option<WaitIdStatus> {
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        self.reaped.or_else(|| waitid(WaitId::Pid(self.id), options).ok().flatten())
    }

    /// Whether it was no signal that has ended the leader.
    fn has_exited(&self) -> bool {
        self.status().is_some_and(|status| status.exited())
    }

    fn code(&self) -> u8 {
        let Some(status) = self.status() else { return killed(Signal::KILL.as_raw()) };
        match (status.exit_status(), status.terminating_signal()) {
            (Some(code), _) => u8::try_from(code & 0xff).unwrap_or(exit::FAILED),
            (None, Some(signal)) => killed(signal),
            (None, None) => exit::FAILED,
        }
    }

    fn reap(&mut self) {
        let _ = self.leader.try_wait();
    }
}

fn killed(signal: i32) -> u8 {
    u8::try_from(128 + signal).unwrap_or(exit::FAILED)
}

/// The first of them, and how many more there are.
fn named(members: &[Member]) -> String {
    let Some(Member { pid, name }) = members.first() else {
        return "a process that cannot be seen here".to_owned();
    };
    match members.len() - 1 {
        0 => format!("{name} (process {pid})"),
        more => format!("{name} (process {pid}) and {more} more"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn orders_and_reports_are_read_as_they_were_written() {
        for order in [Order::Until(Time(u64::MAX)), Order::Pass(15), Order::Kill, Order::HasTerminal] {
            assert_eq!(Order::parse(order.to_string().trim_end()), Some(order));
        }
        for is_stopped in [true, false] {
            let ended = Report::Ended { code: 137, is_interrupted: false, is_stopped };
            for report in [Report::Started(17), Report::Failed(2), Report::WantsTerminal, ended] {
                assert_eq!(Report::parse(report.to_string().trim_end()), Some(report));
            }
        }
        assert_eq!(Order::parse("until tomorrow"), None);
    }

    #[test]
    fn who_is_waited_for_is_named() {
        let member = |pid| Member { pid, name: "rsync".to_owned() };
        assert_eq!(named(&[member(3)]), "rsync (process 3)");
        assert_eq!(named(&[member(3), member(4), member(5)]), "rsync (process 3) and 2 more");
    }
}
