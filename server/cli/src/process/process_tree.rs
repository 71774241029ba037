//! Finds and kills a command's processes using `/proc`.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use procfs::{ProcError, process as proc};
use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, WaitId, WaitIdOptions, getpid, kill_process, kill_process_group, set_child_subreaper,
    test_kill_process, test_kill_process_group, waitid,
};

use crate::output::escape;

/// Polling interval while waiting for processes to exit.
pub(crate) const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long a process may survive SIGKILL before the user is notified.
pub(crate) const KILL_NOTICE_DELAY: Duration = Duration::from_secs(1);
/// A process that survives SIGKILL for this long is considered unkillable. Freeing a large address space
/// alone takes many seconds.
pub(crate) const KILL_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of consecutive scans for newly forked processes.
const SCANS_MAX: u32 = 20;
/// Maximum number of processes that a message names.
const NAMES_MAX: usize = 5;

/// A command's processes: its process group and, if this process is a subreaper, its descendants.
pub(crate) struct ProcessTree {
    pub(crate) group: i32,
    pub(crate) is_subreaper: bool,
    pub(crate) spared: Spared,
    /// Further process groups that an earlier scan has found.
    pub(crate) known_groups: BTreeSet<i32>,
}

/// The descendants that do not belong to a [`ProcessTree`]. Those in this process's session always do.
pub(crate) enum Spared {
    /// All in other sessions, because a command that exits by itself may leave daemons.
    OtherSessions,
    /// All in other sessions but these, which hold the work behind `su`. This applies once the command has failed.
    OtherSessionsExcept(BTreeSet<i32>),
    /// The daemons in these sessions, and their descendants. This applies once a stop has begun.
    Daemons(BTreeSet<i32>),
}

impl Spared {
    pub(crate) fn contains(&self, session: i32) -> bool {
        match self {
            Spared::OtherSessions => true,
            Spared::OtherSessionsExcept(_) => !self.is_behind_su(session),
            Spared::Daemons(sessions) => sessions.contains(&session),
        }
    }

    /// Returns whether a session belongs to the tree even if its `su` is spared.
    pub(crate) fn is_behind_su(&self, session: i32) -> bool {
        matches!(self, Spared::OtherSessionsExcept(sessions) if sessions.contains(&session))
    }
}

impl ProcessTree {
    pub(crate) fn new(group: i32, is_subreaper: bool, spared: Spared) -> ProcessTree {
        ProcessTree { group, is_subreaper, spared, known_groups: BTreeSet::new() }
    }

    /// Returns the live entries of `processes` that belong to the tree.
    pub(crate) fn members(&self, processes: &[(Process, ProcessStat)]) -> Vec<(Process, ProcessStat)> {
        let own_pid = own_pid();
        let mut children: BTreeMap<i32, Vec<&(Process, ProcessStat)>> = BTreeMap::new();
        if self.is_subreaper {
            for process @ (_, stat) in processes {
                children.entry(stat.parent).or_default().push(process);
            }
        }
        let session =
            processes.iter().find(|(process, _)| process.pid == own_pid).map(|(_, stat)| stat.session);
        let mut descendants = BTreeSet::from([own_pid]);
        let mut parents = vec![own_pid];
        while let Some(parent) = parents.pop() {
            for (child, stat) in children.remove(&parent).into_iter().flatten() {
                parents.push(child.pid);
                let is_spared = !descendants.contains(&parent) || self.spared.contains(stat.session);
                if Some(stat.session) == session || !is_spared || self.spared.is_behind_su(stat.session) {
                    descendants.insert(child.pid);
                }
            }
        }
        descendants.remove(&own_pid);
        let is_member = |(process, stat): &&(Process, ProcessStat)| {
            // Kernel threads and groups created outside the PID namespace report group 0.
            let in_group = self.group > 0 && stat.group == self.group;
            !stat.is_dead && (in_group || descendants.contains(&process.pid))
        };
        processes.iter().filter(is_member).cloned().collect()
    }

    /// Returns the live processes. The result is empty only if a scan has confirmed that none remain.
    pub(crate) fn remaining(&self) -> Vec<Process> {
        self.remaining_within(Duration::MAX)
    }

    /// Like [`ProcessTree::remaining`], but assumes that the group remains if the scan exceeds `timeout`.
    pub(crate) fn remaining_within(&self, timeout: Duration) -> Vec<Process> {
        let Some(processes) = scan(timeout) else {
            return vec![Process { pid: self.group, name: Some("the group of the command".to_owned()) }];
        };
        let members = self.members(&processes);
        if !members.is_empty() {
            return members.into_iter().map(|(member, _)| member).collect();
        }
        // A scan misses hidden processes, and if it races with a fork, it can miss both parent and child.
        // Each of those is a child of this process or descends from one.
        let is_listed = |pid: &i32| *pid == self.group || processes.iter().any(|(it, _)| it.pid == *pid);
        let missed = self.orphans().filter(|pid| !is_listed(pid));
        missed.map(|pid| process(pid).map_or(Process { pid, name: None }, |(found, _)| found)).collect()
    }

    /// Returns whether the group has members that `/proc` hides (`hidepid`). Reap its leader first, because a
    /// zombie counts as a member.
    pub(crate) fn has_hidden_members(&self) -> bool {
        has_members(self.group)
    }

    /// Call this regularly, because an unrelated process can reuse the id of an empty group.
    pub(crate) fn forget_empty_groups(&mut self) {
        self.known_groups.retain(|group| has_members(*group));
    }

    /// Sends SIGKILL to every process in the tree.
    pub(crate) fn kill(&self) {
        // These come first, because they need no `/proc`, which is slow to scan on a busy host.
        kill_group(self.group);
        self.known_groups.iter().copied().for_each(kill_group);
        let mut killed = BTreeSet::new();
        for _ in 0..SCANS_MAX {
            self.kill_orphans();
            let mut new = self.remaining();
            new.retain(|member| killed.insert(member.pid));
            if new.is_empty() {
                return;
            }
            new.iter().for_each(|member| kill_with_group(member.pid));
        }
    }

    /// A process that forks and exits in a loop evades a scan of `/proc`, but each generation becomes a child
    /// of this process.
    fn kill_orphans(&self) {
        let mut killed = BTreeSet::new();
        for _ in 0..SCANS_MAX {
            self.orphans().filter(|orphan| killed.insert(*orphan)).for_each(kill_with_group);
        }
    }

    /// Sends SIGKILL to the orphans in other sessions, and returns them. Their children become orphans in turn.
    pub(crate) fn kill_detached(&self) -> Vec<Process> {
        let own_session = session_of(own_pid());
        let detached = self.orphans().filter(|orphan| session_of(*orphan) != own_session);
        let kill = |pid| {
            let found = process(pid).map_or(Process { pid, name: None }, |(found, _)| found);
            kill_with_group(pid);
            found
        };
        detached.map(kill).collect()
    }

    /// Returns the children of this process that belong to the tree, including zombies. The newest comes
    /// first, because the zombies of earlier ones would give it time to fork again.
    fn orphans(&self) -> impl Iterator<Item = i32> {
        let own_session = session_of(own_pid());
        let children = if self.is_subreaper { children() } else { Vec::new() };
        children.into_iter().rev().filter(move |child| {
            let session = session_of(*child);
            session == own_session || session.is_none_or(|session| !self.spared.contains(session))
        })
    }
}

/// Returns whether a group has members, including zombies and hidden ones.
fn has_members(group: i32) -> bool {
    Pid::from_raw(group).is_some_and(|group| test_kill_process_group(group) != Err(Errno::SRCH))
}

fn kill_group(group: i32) {
    let _ = Pid::from_raw(group).map(|group| kill_process_group(group, Signal::KILL));
}

/// Kills a process and the group that it created, if any. A signal to a group cannot race with a fork.
fn kill_with_group(pid: i32) {
    kill_group(pid);
    send_signal(pid, Signal::KILL);
}

/// Returns this process's children, including zombies and those that `/proc` hides.
pub(crate) fn children() -> Vec<i32> {
    children_of(own_pid())
}

/// Like [`children`], for any visible process.
pub(crate) fn children_of(parent: i32) -> Vec<i32> {
    // Linux lists children only with `CONFIG_PROC_CHILDREN`.
    if !Path::new("/proc/thread-self/children").exists() {
        return processes().filter(|(_, stat)| stat.parent == parent).map(|(child, _)| child.pid).collect();
    }
    let threads =
        proc::Process::new(parent).and_then(|parent| parent.tasks()).into_iter().flatten().flatten();
    threads.flat_map(|thread| thread.children().unwrap_or_default()).map(u32::cast_signed).collect()
}

/// Reaps the children that have exited, except for `kept`.
pub(crate) fn reap_children(kept: Pid) {
    children().into_iter().filter(|child| *child != kept.as_raw_pid()).for_each(reap);
}

/// Reaps a child if it has exited.
pub(crate) fn reap(child: i32) {
    if let Some(child) = Pid::from_raw(child) {
        let _ = waitid(WaitId::Pid(child), WaitIdOptions::EXITED | WaitIdOptions::NOHANG);
    }
}

/// Returns the time until the next check for the exit of processes that got SIGKILL `elapsed` ago.
pub(crate) fn kill_poll_interval(elapsed: Duration) -> Duration {
    (elapsed / 10).clamp(EXIT_POLL_INTERVAL, KILL_NOTICE_DELAY)
}

/// Returns the message about processes that are slow to die.
pub(crate) fn survivor_notice(survivors: &[Process]) -> String {
    format!(
        "SIGKILL has not ended {} yet; waiting up to {KILL_TIMEOUT:?}, and releasing no lock meanwhile",
        Process::describe_all(survivors)
    )
}

/// Ignores errors: either the process has exited or the next scan finds it again.
pub(crate) fn send_signal(pid: i32, signal: Signal) {
    let _ = Pid::from_raw(pid).map(|pid| kill_process(pid, signal));
}

/// Returns whether this process lacks the permission to signal another, even if `/proc` hides that.
pub(crate) fn refuses_signals(pid: i32) -> bool {
    Pid::from_raw(pid).is_some_and(|pid| test_kill_process(pid) == Err(Errno::PERM))
}

/// Makes this process adopt its orphaned descendants. Returns whether that succeeded.
pub(crate) fn become_subreaper() -> bool {
    set_child_subreaper(Some(getpid())).is_ok()
}

/// Returns whether `/proc` hides the processes of other users (`hidepid`).
pub(crate) fn proc_hides_processes() -> bool {
    process(1).is_none()
}

/// Fields of `/proc/PID/stat`. A group or session created outside the PID namespace is 0, which rustix's
/// `getsid` and `getpgrp` cannot return.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ProcessStat {
    pub(crate) parent: i32,
    pub(crate) group: i32,
    pub(crate) session: i32,
    /// All threads have exited.
    pub(crate) is_dead: bool,
}

/// Returns whether `/proc` belongs to this process's PID namespace. Otherwise a command's processes cannot be
/// tracked.
pub(crate) fn proc_matches_pid_namespace() -> bool {
    // Reading a link needs no descriptor, so a shortage cannot change the answer.
    std::fs::read_link("/proc/self").is_ok_and(|own| own == Path::new(&std::process::id().to_string()))
}

pub(crate) fn own_pid() -> i32 {
    getpid().as_raw_pid()
}

pub(crate) fn own_stat() -> Option<ProcessStat> {
    process(own_pid()).map(|(_, stat)| stat)
}

/// Returns this process's group, unless it was created outside the PID namespace.
pub(crate) fn own_group() -> Option<Pid> {
    Pid::from_raw(own_stat()?.group)
}

/// Returns the session of a process, even if `/proc` hides it. Unlike rustix, nix can return session 0.
pub(crate) fn session_of(pid: i32) -> Option<i32> {
    nix::unistd::getsid(Some(nix::unistd::Pid::from_raw(pid))).ok().map(i32::from)
}

/// Lists all visible processes. Signalling a group of zombies succeeds, so only a scan shows which processes
/// are alive.
pub(crate) fn processes() -> impl Iterator<Item = (Process, ProcessStat)> {
    proc::all_processes().into_iter().flatten().filter_map(|process| process.ok()?.stat().ok()).map(from_stat)
}

/// Like [`processes`], but returns `None` if the list may be incomplete, for lack of time or descriptors.
fn scan(timeout: Duration) -> Option<Vec<(Process, ProcessStat)>> {
    let start = Instant::now();
    let mut found = Vec::new();
    for process in proc::all_processes().ok()? {
        if start.elapsed() >= timeout {
            return None;
        }
        match process.and_then(|process| process.stat()) {
            Ok(stat) => found.push(from_stat(stat)),
            Err(ProcError::Io(error, _)) if is_shortage(&error) => return None,
            // The process has exited, or is hidden.
            Err(_) => {}
        }
    }
    let own_pid = own_pid();
    found.iter().any(|(process, _)| process.pid == own_pid).then_some(found)
}

/// Returns whether the host is short of processes, descriptors or memory.
pub(crate) fn is_shortage(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::AGAIN | Errno::MFILE | Errno::NFILE | Errno::NOMEM))
}

/// Reads one process, or returns `None` if it no longer exists.
pub(crate) fn process(pid: i32) -> Option<(Process, ProcessStat)> {
    proc::Process::new(pid).ok()?.stat().ok().map(from_stat)
}

fn from_stat(stat: proc::Stat) -> (Process, ProcessStat) {
    // A process whose main thread has exited shows as a zombie while its other threads still run.
    let is_dead = matches!(stat.state, 'Z' | 'X' | 'x') && stat.num_threads <= 1;
    (
        Process { pid: stat.pid, name: Some(stat.comm) },
        ProcessStat { parent: stat.ppid, group: stat.pgrp, session: stat.session, is_dead },
    )
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Process {
    pub(crate) pid: i32,
    /// `None` if `/proc` hides the process.
    pub(crate) name: Option<String>,
}

impl Process {
    /// Names the first few processes and counts the rest. An empty list stands for a hidden process.
    pub(crate) fn describe_all(processes: &[Process]) -> String {
        const HIDDEN: &str = "a process hidden from /proc";
        let describe = |Process { pid, name }: &Process| {
            format!("{} (pid {pid})", escape(name.as_deref().unwrap_or(HIDDEN)))
        };
        let names: Vec<String> = processes.iter().take(NAMES_MAX).map(describe).collect();
        match processes.len() {
            0 => HIDDEN.to_owned(),
            1..=NAMES_MAX => names.join(", "),
            count => format!("{} and {} more", names.join(", "), count - NAMES_MAX),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::unix::process::CommandExt;
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn zombie_is_alive_while_it_has_other_threads() {
        let is_dead = |threads| {
            let mut stat = proc::Process::myself().unwrap().stat().unwrap();
            stat.state = 'Z';
            stat.num_threads = threads;
            from_stat(stat).1.is_dead
        };
        assert!(is_dead(1) && !is_dead(2));
    }

    #[test]
    fn process_is_found_under_any_name() {
        let mut shell = Command::new("sh");
        shell.args(["-c", r"printf 'a) b (\377)' > /proc/self/comm; echo; read line"]);
        let mut child = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        child.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        let found = processes().find(|(process, _)| process.pid == child.id().cast_signed());
        child.wait().unwrap();
        let (process, stat) = found.unwrap();
        assert_eq!(
            (process.name.as_deref(), stat.parent),
            (Some("a) b (\u{fffd})"), std::process::id().cast_signed())
        );
    }

    #[test]
    fn group_zero_matches_no_process() {
        let other = ProcessStat { parent: 0, group: 0, session: 0, is_dead: false };
        let processes = [(Process { pid: 2, name: None }, other)];
        let tree = |group| ProcessTree::new(group, false, Spared::OtherSessions);
        assert_eq!(tree(0).members(&processes), []);
        let in_group = [(processes[0].0.clone(), ProcessStat { group: 9, ..other })];
        assert_eq!(tree(9).members(&in_group), in_group);
    }

    #[test]
    fn scan_that_runs_out_of_time_confirms_no_exit() {
        let empty = ProcessTree::new(0, false, Spared::OtherSessions);
        assert_eq!(empty.remaining(), []);
        assert_ne!(empty.remaining_within(Duration::ZERO), []);
    }

    #[test]
    fn known_group_is_forgotten_once_its_id_can_be_reused() {
        let mut child = Command::new("true").process_group(0).spawn().unwrap();
        let mut tree = ProcessTree::new(0, false, Spared::OtherSessions);
        tree.known_groups.insert(child.id().cast_signed());
        tree.forget_empty_groups();
        assert_eq!(tree.known_groups.len(), 1);
        child.wait().unwrap();
        tree.forget_empty_groups();
        assert!(tree.known_groups.is_empty());
    }

    /// A newline would end the supervisor's report early.
    #[test]
    fn processes_are_named_on_one_line() {
        let processes: Vec<Process> =
            (1..8).map(|pid| Process { pid, name: Some("a\n".to_owned()) }).collect();
        assert_eq!(Process::describe_all(&processes[..2]), r"a\n (pid 1), a\n (pid 2)");
        assert!(Process::describe_all(&processes).ends_with("(pid 5) and 2 more"));
    }
}
