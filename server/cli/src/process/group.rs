//! The supervisor's view of a running command: which of its processes get which signal, and when.

use std::io;
use std::process::Child;
use std::time::{Duration, Instant};

use lockstep_client::clock;
use lockstep_client::clock::Time;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, WaitIdStatus, kill_process_group, waitid};

use super::daemons::{Daemons, spared_notice};
use super::process_tree::{
    EXIT_POLL_INTERVAL, KILL_NOTICE_DELAY, KILL_TIMEOUT, Process, ProcessStat, ProcessTree, Spared,
    kill_poll_interval, own_pid, proc_hides_processes, process, processes, reap_children, refuses_signals,
    send_signal, session_of, survivor_notice,
};
use super::signals::asks_to_exit;
use super::su::SuSessions;
use super::supervisor::{Report, Request, SIGNAL_CODE_BASE, SupervisorOptions, signal_exit_code};
use super::unstoppable::Unstoppable;
use crate::exit;

/// Interval between deadline checks. Polling is needed because timers pause during system suspend.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a group may outlive its leader before the user is notified.
const LINGER_NOTICE_DELAY: Duration = Duration::from_millis(700);
/// Bounds each search for `su`, which is slow if the command has thousands of processes or threads.
const SU_SEARCH_TIMEOUT: Duration = Duration::from_millis(50);
/// How much earlier the signals for a deadline are sent, to allow for timer latency.
const TIMER_LATENCY: Duration = Duration::from_millis(3);

/// The command and its descendants. Most are in the command's process group, but `timeout`, interactive
/// shells and nested supervisors create their own groups, and `su -c` and PostgreSQL their own sessions.
pub(crate) struct Group {
    leader: Child,
    id: Pid,
    tree: ProcessTree,
    options: SupervisorOptions,
    /// `/proc` hides some processes (`hidepid`).
    has_hidden: bool,
    /// The leader's exit status, once reaped.
    reaped: Option<WaitIdStatus>,
    /// The local deadline.
    deadline: Time,
    has_terminal: bool,
    phase: Phase,
    /// Updated until the leader exits or a stop begins.
    su_sessions: SuSessions,
    /// Set once the leader has exited, which it can do in any phase.
    remainder: Option<Remainder>,
    unstoppable: Unstoppable,
    /// Pending reports for the holder.
    pub(crate) reports: Vec<Report>,
}

/// How far the command's stop has progressed. A command can skip phases, but never returns to an earlier one.
enum Phase {
    /// No stop has begun, so the supervisor still looks for daemons.
    Running { daemons: Daemons, updated_at: Instant },
    /// The command was asked to stop, or was killed. Its remaining processes get SIGTERM once the leader has exited.
    Stopping {
        /// A release request has sent SIGTERM to the supervisor's session.
        has_yielded: bool,
    },
    /// All processes were sent SIGTERM.
    Terminated {
        at: Instant,
        /// The lock is about to expire, or its holder has exited.
        is_expiring: bool,
        is_detached_kill_reported: bool,
    },
    /// All processes were sent SIGKILL.
    Killed { at: Instant, is_survivor_reported: bool },
    /// The supervisor has given up waiting for processes that it cannot end.
    Abandoned,
}

/// The wait for the processes that outlive the leader.
struct Remainder {
    /// When the leader's exit was detected.
    since: Instant,
    /// One of the processes, cached to avoid a full scan.
    waited_for: Option<i32>,
    is_reported: bool,
    is_su_work_killed: bool,
    is_terminal_yielded: bool,
    /// A signal has stopped these processes after the leader's exit, so their work may be incomplete.
    is_cut_short: bool,
}

/// The processes that get SIGTERM.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Recipients {
    All,
    OwnSession,
    OtherSessions,
}

impl Group {
    pub(crate) fn new(leader: Child, deadline: Time, options: SupervisorOptions) -> io::Result<Group> {
        let id = i32::try_from(leader.id()).ok().and_then(Pid::from_raw);
        let id = id.ok_or_else(|| io::Error::other("the command has no process id"))?;
        Ok(Group {
            leader,
            id,
            tree: ProcessTree::new(id.as_raw_pid(), options.is_subreaper, Spared::OtherSessions),
            options,
            has_hidden: proc_hides_processes(),
            reaped: None,
            deadline,
            has_terminal: false,
            phase: Phase::Running { daemons: Daemons::default(), updated_at: Instant::now() },
            su_sessions: SuSessions::default(),
            remainder: None,
            unstoppable: Unstoppable::default(),
            reports: Vec::new(),
        })
    }

    pub(crate) fn id(&self) -> i32 {
        self.id.as_raw_pid()
    }

    /// Sends the signals that are due. Returns the time until the next call, or `None` once all processes
    /// have exited or are unkillable.
    pub(crate) fn poll(&mut self) -> Option<Duration> {
        self.check_leader();
        self.tree.forget_empty_groups();
        if matches!(self.phase, Phase::Running { updated_at, .. } if updated_at.elapsed() >= POLL_INTERVAL) {
            if self.remainder.is_none() {
                self.su_sessions.update(SU_SEARCH_TIMEOUT.min(self.due_in(self.options.margin)));
            }
            self.update_daemons();
        }
        if self.is_finished() {
            self.reports.extend(spared_notice(&self.tree.spared).map(Report::Message));
            return None;
        }
        self.end_remainder();
        Some(self.enforce_deadline())
    }

    pub(crate) fn on_request(&mut self, request: Option<Request>) {
        match request {
            Some(Request::Deadline(deadline)) => self.deadline = deadline,
            Some(Request::Forward(signal)) => {
                if let Some(signal) = Signal::from_named_raw(signal) {
                    self.forward(signal);
                }
            }
            Some(Request::Yield) => {
                self.on_stop_request();
                if let Phase::Stopping { has_yielded } = &mut self.phase {
                    *has_yielded = true;
                }
                self.terminate(Recipients::OwnSession);
            }
            Some(Request::Kill) => self.kill(),
            Some(Request::HasTerminal) => {
                self.has_terminal = true;
                self.resume();
            }
            None => {}
        }
    }

    /// Reaps orphans. Continues a command that was suspended from the terminal, since its hold continues.
    pub(crate) fn on_sigchld(&mut self) {
        if self.options.is_subreaper {
            reap_children(self.id);
        }
        // The terminal stops a whole group, so the orphans show that once the leader has exited.
        let watched =
            if self.remainder.is_some() { WaitId::Pgid(Some(self.id)) } else { WaitId::Pid(self.id) };
        let stopped = waitid(watched, WaitIdOptions::STOPPED | WaitIdOptions::NOHANG);
        let signal = stopped.ok().flatten().and_then(|status| status.stopping_signal());
        match signal.and_then(Signal::from_named_raw) {
            Some(Signal::TTIN | Signal::TTOU) if !self.has_terminal || self.remainder.is_some() => {
                self.reports.push(Report::WantsTerminal)
            }
            Some(Signal::TSTP) => {
                self.notify("cannot suspend a command that holds a lock".to_owned());
                self.resume();
            }
            // Either stopped deliberately (SIGSTOP) or not stopped.
            Some(_) | None => {}
        }
    }

    /// Sends SIGTERM to all processes, once. Those that remain shortly before the deadline are killed.
    pub(crate) fn stop(&mut self, reason: &str) {
        if self.is_stopped() {
            return;
        }
        let left = self.kill_in();
        self.notify(format!("{reason}; sending SIGTERM to the command, SIGKILL in {left:.1?}"));
        self.begin_stop();
        self.terminate(Recipients::All);
        if let Phase::Terminated { is_expiring, .. } = &mut self.phase {
            *is_expiring = true;
        }
    }

    /// Returns the final report, once [`Group::poll`] has returned `None`.
    pub(crate) fn outcome(&self) -> Report {
        if matches!(self.phase, Phase::Abandoned) {
            return Report::MayBeRunning;
        }
        let is_interrupted = self.terminating_signal() == Some(Signal::INT);
        let is_cut_short = self.remainder.as_ref().is_some_and(|remainder| remainder.is_cut_short);
        let code = if is_cut_short { exit::LOST } else { self.code() };
        Report::Ended { code, is_interrupted, is_stopped: self.is_stopped() }
    }

    pub(crate) fn reap(&mut self) {
        let _ = self.leader.try_wait();
    }

    /// Passes a signal on to the command alone, which can then stop or reload its own workers gracefully.
    fn forward(&mut self, signal: Signal) {
        // If the command dies of this signal, it orphans processes that are not daemons.
        self.settle_daemons();
        if asks_to_exit(signal) {
            self.cut_short();
            self.on_stop_request();
        }
        match signal {
            Signal::TERM if self.remainder.is_some() => return self.terminate(Recipients::All),
            // In a script or pipeline, Ctrl-C arrives here. A terminal would send it to the whole group.
            Signal::INT | Signal::QUIT => self.signal_group(signal),
            _ if self.remainder.is_some() => self.signal_group(signal),
            _ => send_signal(self.id(), signal),
        }
        // A stopped process does not handle a signal until it is continued.
        if asks_to_exit(signal) || signal == Signal::HUP {
            self.signal_group(Signal::CONT);
        }
    }

    /// Returns whether the command is being ended because the lock is lost or about to expire.
    fn is_stopped(&self) -> bool {
        match self.phase {
            Phase::Running { .. } | Phase::Stopping { .. } => false,
            Phase::Terminated { is_expiring, .. } => is_expiring,
            Phase::Killed { .. } | Phase::Abandoned => true,
        }
    }

    /// Turns a success into a failure if a signal is about to stop the work that the command has left behind.
    fn cut_short(&mut self) {
        let has_succeeded = matches!(self.phase, Phase::Running { .. }) && self.code() == 0;
        if has_succeeded
            && self.has_remaining_processes()
            && !self.unstoppable.are_alone()
            && let Some(remainder) = &mut self.remainder
        {
            remainder.is_cut_short = true;
            self.notify(
                "stopping the processes that the command has left; their work may be incomplete".to_owned(),
            );
        }
    }

    /// Begins a stop that a signal or an operator has asked for.
    fn on_stop_request(&mut self) {
        self.begin_stop();
        self.unstoppable.on_stop_request();
        // The processes of other sessions may count now, so the last scan is outdated.
        if let Some(remainder) = &mut self.remainder {
            remainder.waited_for = None;
        }
    }

    /// Decides which daemons to spare. Call this before sending a signal that stops the command.
    fn begin_stop(&mut self) {
        self.settle_daemons();
        self.enter_stopping();
    }

    /// From now on, descendants in other sessions belong to the command, except for the settled daemons.
    fn enter_stopping(&mut self) {
        if let Phase::Running { daemons, .. } = &self.phase {
            self.tree.spared = Spared::Daemons(daemons.settled());
            self.phase = Phase::Stopping { has_yielded: false };
        }
    }

    fn settle_daemons(&mut self) {
        self.check_leader();
        self.update_daemons();
        if let Phase::Running { daemons, .. } = &mut self.phase {
            daemons.settle();
        }
    }

    fn update_daemons(&mut self) {
        let Phase::Running { daemons, updated_at } = &mut self.phase else { return };
        *updated_at = Instant::now();
        if self.options.is_subreaper {
            self.reports.extend(daemons.update(&self.su_sessions.ids()).map(Report::Daemons));
        }
    }

    /// Detects the leader's exit without reaping it, so that its group continues to exist.
    fn check_leader(&mut self) {
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        if self.remainder.is_some() || matches!(waitid(WaitId::Pid(self.id), options), Ok(None)) {
            return;
        }
        self.remainder = Some(Remainder {
            since: Instant::now(),
            waited_for: None,
            is_reported: false,
            is_su_work_killed: false,
            is_terminal_yielded: false,
            is_cut_short: false,
        });
        if !matches!(self.phase, Phase::Running { .. }) {
            return;
        }
        match self.code() {
            0 => self.su_sessions = SuSessions::default(),
            1..=SIGNAL_CODE_BASE => self.stop_su_sessions(),
            code => self.on_crash(code),
        }
    }

    /// Sends SIGTERM to the work behind `su`. The lock stays held for it, as for the command's own session.
    fn stop_su_sessions(&mut self) {
        let sessions = self.su_sessions.ids();
        if sessions.is_empty() {
            return;
        }
        self.tree.spared = Spared::OtherSessionsExcept(sessions);
        let mut work = self.work_behind_su();
        work.retain(|work| !refuses_signals(work.pid));
        if !work.is_empty() {
            let names = Process::describe_all(&work);
            self.notify(format!("the command has failed; stopping the work behind su or runuser: {names}"));
        }
        self.terminate(Recipients::OtherSessions);
    }

    /// Sends SIGKILL to the work behind `su`, one TTL after its SIGTERM.
    fn kill_work_behind_su(&mut self) {
        let Some(remainder) = &mut self.remainder else { return };
        if !matches!(self.tree.spared, Spared::OtherSessionsExcept(_))
            || remainder.since.elapsed() < self.options.ttl
        {
            return;
        }
        // A scan is slow, so it is not repeated. A process that it misses loses its parent.
        if !std::mem::replace(&mut remainder.is_su_work_killed, true) {
            self.work_behind_su().iter().for_each(|work| send_signal(work.pid, Signal::KILL));
        }
        self.tree.kill_detached();
    }

    fn work_behind_su(&self) -> Vec<Process> {
        let work = self.other_groups().filter(|(_, stat)| self.tree.spared.is_behind_su(stat.session));
        work.map(|(process, _)| process).collect()
    }

    /// A killed command has had no chance to end its work. The signal can come from anywhere, such as a
    /// terminal or the OOM killer, and a wrapper such as a shell or `su` passes it on as an exit code.
    fn on_crash(&mut self, code: u8) {
        self.enter_stopping();
        if self.terminating_signal().is_some_and(asks_to_exit) {
            return;
        }
        // The user has not asked for this stop, and may expect these processes to finish.
        let mut remaining = self.tree.remaining();
        remaining.retain(|member| !refuses_signals(member.pid));
        if !remaining.is_empty() {
            let names = Process::describe_all(&remaining);
            self.notify(format!(
                "the command ended with code {code}; stopping its remaining processes: {names}"
            ));
        }
    }

    /// Ends the processes that a stopped command has left behind, and the work behind a failed command's `su`.
    fn end_remainder(&mut self) {
        match &mut self.phase {
            Phase::Running { .. } => self.kill_work_behind_su(),
            // Some programs abort their shutdown at a second SIGTERM.
            Phase::Stopping { has_yielded } if self.remainder.is_some() => {
                let recipients = if *has_yielded { Recipients::OtherSessions } else { Recipients::All };
                self.terminate(recipients);
            }
            Phase::Terminated { at, is_detached_kill_reported, .. } if at.elapsed() >= self.options.ttl => {
                let mut killed = self.tree.kill_detached();
                killed.retain(|orphan| !refuses_signals(orphan.pid));
                if !killed.is_empty() && !std::mem::replace(is_detached_kill_reported, true) {
                    self.notify(format!(
                        "sending SIGKILL to orphans in other sessions, and holding the lock until they exit: {}",
                        Process::describe_all(&killed)
                    ));
                }
            }
            _ => {}
        }
    }

    /// Sends SIGTERM, and SIGCONT because a stopped process would not handle it.
    fn terminate(&mut self, recipients: Recipients) {
        let is_repeated = !matches!(self.phase, Phase::Stopping { .. });
        if recipients != Recipients::OwnSession && !is_repeated {
            let at = Instant::now();
            self.phase = Phase::Terminated { at, is_expiring: false, is_detached_kill_reported: false };
        }
        if recipients != Recipients::OtherSessions {
            self.signal_group(Signal::TERM);
            self.signal_group(Signal::CONT);
        }
        let own_session = session_of(own_pid());
        let mut orphans = Vec::new();
        for (other, stat) in self.other_groups() {
            // A process can join another program's group, but only in the supervisor's session.
            if stat.group == other.pid || Some(stat.session) != own_session {
                self.tree.known_groups.insert(stat.group);
            }
            let is_recipient = match recipients {
                Recipients::All => true,
                Recipients::OwnSession => Some(stat.session) == own_session,
                Recipients::OtherSessions => Some(stat.session) != own_session,
            };
            if is_recipient {
                send_signal(other.pid, Signal::TERM);
                send_signal(other.pid, Signal::CONT);
                if stat.parent == own_pid()
                    && Some(stat.session) != own_session
                    && !refuses_signals(other.pid)
                {
                    orphans.push(other);
                }
            }
        }
        // The user may have meant these to be daemons.
        if !orphans.is_empty() && !is_repeated {
            self.notify(format!(
                "sent SIGTERM to orphans in other sessions: {}",
                Process::describe_all(&orphans)
            ));
        }
    }

    /// Continues all processes.
    fn resume(&self) {
        self.signal_group(Signal::CONT);
        self.other_groups().for_each(|(other, _)| send_signal(other.pid, Signal::CONT));
    }

    /// Returns the processes outside the command's own group.
    fn other_groups(&self) -> impl Iterator<Item = (Process, ProcessStat)> + use<> {
        // The scan must not delay SIGKILL.
        let scanned: Vec<_> = processes().take_while(|_| !self.kill_in().is_zero()).collect();
        let own_group = self.tree.group;
        self.tree.members(&scanned).into_iter().filter(move |(_, stat)| stat.group != own_group)
    }

    fn signal_group(&self, signal: Signal) {
        // Once the leader is reaped, the group's id is valid only while it has members.
        if self.reaped.is_none() || self.tree.has_hidden_members() {
            // Fails if the group is empty or cannot be signalled. `is_finished` reports survivors.
            let _ = kill_process_group(self.id, signal);
        }
    }

    fn kill(&mut self) {
        self.begin_stop();
        if !matches!(self.phase, Phase::Killed { .. }) {
            self.phase = Phase::Killed { at: Instant::now(), is_survivor_reported: false };
        }
        self.tree.kill();
    }

    /// Sends any signal that the deadline requires, and returns the time until the next check.
    fn enforce_deadline(&mut self) -> Duration {
        if let Phase::Killed { at, .. } = self.phase {
            // Repeat the kill in case it raced with a fork.
            self.kill();
            return kill_poll_interval(at.elapsed());
        }
        let term_in = self.due_in(self.options.margin);
        if term_in.is_zero() && !self.is_stopped() {
            self.reports.push(Report::Overdue);
        }
        if self.kill_in().is_zero() {
            self.notify("the hold is about to reach its local deadline; killing the command".to_owned());
            self.kill();
            return EXIT_POLL_INTERVAL;
        }
        if term_in.is_zero() {
            self.stop("the lock is about to expire");
        }
        let interval = if self.remainder.is_some() { EXIT_POLL_INTERVAL } else { POLL_INTERVAL };
        // Read the clock again, because `stop` scans `/proc`, which is slow on a busy host.
        interval.min(if self.is_stopped() { self.kill_in() } else { term_in })
    }

    /// Returns the time until SIGKILL is due. It is early, because finding and ending processes takes time.
    fn kill_in(&self) -> Duration {
        self.due_in(self.options.margin / 10)
    }

    /// Returns the time until a signal that must precede the deadline by `lead` is due.
    fn due_in(&self, lead: Duration) -> Duration {
        clock::until(self.deadline).saturating_sub(lead + TIMER_LATENCY)
    }

    /// Returns how long a scan of `/proc` can take without delaying SIGKILL.
    fn scan_timeout(&self) -> Duration {
        if matches!(self.phase, Phase::Killed { .. }) { Duration::MAX } else { self.kill_in() }
    }

    /// Returns whether all processes have exited or are unkillable. Reports lingering processes once.
    fn is_finished(&mut self) -> bool {
        let has_survivors = self.has_remaining_processes() || (self.has_hidden && self.has_hidden_members());
        if !has_survivors {
            return true;
        }
        if let Some(remainder) = &mut self.remainder
            && !std::mem::replace(&mut remainder.is_terminal_yielded, true)
        {
            self.reports.push(Report::YieldsTerminal);
        }
        if let Phase::Killed { at, is_survivor_reported } = &mut self.phase {
            if at.elapsed() > KILL_TIMEOUT {
                let survivors = Process::describe_all(&self.tree.remaining());
                self.notify(format!(
                    "cannot confirm that SIGKILL has ended {survivors} (process group {})",
                    self.id
                ));
                self.phase = Phase::Abandoned;
            } else if at.elapsed() > KILL_NOTICE_DELAY && !std::mem::replace(is_survivor_reported, true) {
                self.notify(survivor_notice(&self.tree.remaining()));
            }
        } else if let Some(remainder) = &mut self.remainder
            && remainder.since.elapsed() > LINGER_NOTICE_DELAY
        {
            if !std::mem::replace(&mut remainder.is_reported, true) {
                self.notify(format!(
                    "the command exited but left processes running; holding the lock for {}",
                    Process::describe_all(&self.tree.remaining_within(self.scan_timeout()))
                ));
            }
            if self.unstoppable.poll(&mut self.reports) {
                // They may have started processes that can be killed.
                self.tree.kill();
                self.phase = Phase::Abandoned;
            }
        }
        matches!(self.phase, Phase::Abandoned)
    }

    /// Returns whether a visible process or an orphan remains. Scans `/proc` only when necessary, because a
    /// host may run thousands of processes.
    fn has_remaining_processes(&mut self) -> bool {
        let timeout = self.scan_timeout();
        let Some(remainder) = &mut self.remainder else { return true };
        let is_stopping = !matches!(self.phase, Phase::Running { .. });
        // A process that has moved to another session is a daemon now, unless the command is being stopped.
        let is_member = |(_, stat): (Process, ProcessStat)| {
            let is_spared =
                Some(stat.session) != session_of(own_pid()) && self.tree.spared.contains(stat.session);
            !stat.is_dead && (is_stopping || !is_spared)
        };
        let watched = remainder.waited_for.filter(|watched| !self.unstoppable.is_outdated(*watched));
        if watched.and_then(process).is_some_and(is_member) {
            return true;
        }
        remainder.waited_for = self.unstoppable.on_scan(self.tree.remaining_within(timeout), self.tree.group);
        remainder.waited_for.is_some()
    }

    /// Returns whether the group has members hidden from `/proc`.
    fn has_hidden_members(&mut self) -> bool {
        if self.reaped.is_none() {
            self.reaped = self.status();
            self.reap();
        }
        self.tree.has_hidden_members()
    }

    fn notify(&mut self, message: String) {
        self.reports.push(Report::Message(message));
    }

    /// Returns the leader's exit status.
    fn status(&self) -> Option<WaitIdStatus> {
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        self.reaped.or_else(|| waitid(WaitId::Pid(self.id), options).ok().flatten())
    }

    /// Returns the signal that killed the leader.
    fn terminating_signal(&self) -> Option<Signal> {
        Signal::from_named_raw(self.status()?.terminating_signal()?)
    }

    fn code(&self) -> u8 {
        let Some(status) = self.status() else { return signal_exit_code(Signal::KILL.as_raw()) };
        match (status.exit_status(), status.terminating_signal()) {
            (Some(code), _) => u8::try_from(code & 0xff).unwrap_or(exit::FAILED),
            (None, Some(signal)) => signal_exit_code(signal),
            (None, None) => exit::FAILED,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::CommandExt;
    use std::process::Command;

    use super::*;

    /// Returns the phase that a command enters with `left_s` until its deadline. The margin of 1,000 s dwarfs
    /// any delay on a busy machine.
    fn phase_with(left_s: u64) -> Phase {
        let leader = Command::new("sleep").arg("60").process_group(0).spawn().unwrap();
        let options = SupervisorOptions { margin: Duration::from_secs(1_000), ..Default::default() };
        let mut group = Group::new(leader, clock::now().plus_ms(left_s * 1_000), options).unwrap();
        group.enforce_deadline();
        group.leader.kill().unwrap();
        group.leader.wait().unwrap();
        group.phase
    }

    #[test]
    fn sigterm_is_due_a_margin_before_the_deadline_and_sigkill_a_tenth_of_it() {
        assert!(matches!(phase_with(1_020), Phase::Running { .. }));
        assert!(matches!(phase_with(1_000), Phase::Terminated { .. }));
        assert!(matches!(phase_with(120), Phase::Terminated { .. }));
        assert!(matches!(phase_with(100), Phase::Killed { .. }));
    }
}
