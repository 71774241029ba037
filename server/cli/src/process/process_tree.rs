//! Finds and kills a command's processes using `/proc`.
//!
//! Only the command's process group, its descendants in this session and the groups that they created are
//! signalled.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use procfs::{ProcError, process as proc};
use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, child_subreaper, getpid, kill_process, kill_process_group, set_child_subreaper,
};

/// Polling interval while waiting for processes to exit.
pub(crate) const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A process that survives SIGKILL for this long is considered unkillable.
pub(crate) const KILL_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of consecutive scans for newly forked processes.
const SCANS_MAX: u32 = 20;

/// A command's processes: its process group and, if this process is a subreaper, all descendants in the same
/// session.
#[derive(Clone, Copy)]
pub(crate) struct ProcessTree {
    pub(crate) group: i32,
    pub(crate) is_subreaper: bool,
}

impl ProcessTree {
    /// Returns the live entries of `processes` that belong to the tree.
    pub(crate) fn members(self, processes: &[(Process, ProcessStat)]) -> Vec<(Process, ProcessStat)> {
        let own_pid = getpid().as_raw_nonzero().get();
        let mut children: BTreeMap<i32, Vec<&(Process, ProcessStat)>> = BTreeMap::new();
        if self.is_subreaper {
            for process @ (_, stat) in processes {
                children.entry(stat.parent).or_default().push(process);
            }
        }
        let session =
            processes.iter().find(|(process, _)| process.pid == own_pid).map(|(_, stat)| stat.session);
        let mut descendants = BTreeSet::new();
        let mut parents = vec![own_pid];
        while let Some(parent) = parents.pop() {
            for (child, stat) in children.remove(&parent).into_iter().flatten() {
                parents.push(child.pid);
                if Some(stat.session) == session {
                    descendants.insert(child.pid);
                }
            }
        }
        let is_member = |(process, stat): &&(Process, ProcessStat)| {
            // Kernel threads and groups created outside the PID namespace report group 0.
            let in_group = self.group > 0 && stat.group == self.group;
            !stat.is_dead && (in_group || descendants.contains(&process.pid))
        };
        processes.iter().filter(is_member).cloned().collect()
    }

    /// Kills every process in the tree and returns whether a scan has confirmed that none remain.
    pub(crate) fn kill(self) -> bool {
        // This comes first, because it works without `/proc`.
        let _ = Pid::from_raw(self.group).map(|group| kill_process_group(group, Signal::KILL));
        for _ in 0..SCANS_MAX {
            if self.is_subreaper {
                kill_orphans();
            }
            let before = children();
            let Some(processes) = scan() else { return false };
            let members = self.members(&processes);
            if members.is_empty() && self.new_child(&before).is_none() {
                return true;
            }
            members.iter().for_each(|(member, _)| kill_with_group(member.pid));
        }
        false
    }

    /// Returns a child that is not in `before`. A `/proc` scan that races with a fork can miss both parent
    /// and child.
    pub(crate) fn new_child(self, before: &[i32]) -> Option<i32> {
        let is_new = |child: &i32| !before.contains(child);
        let session = own_stat().map(|own| own.session);
        children().into_iter().filter(is_new).find(|child| self.is_subreaper && session_of(*child) == session)
    }
}

/// Kills this process's children in its session.
///
/// A process that forks and exits in a loop evades a scan of `/proc`, but each generation becomes a child of
/// this process. The newest goes first, because the zombies of earlier ones would give it time to fork again.
fn kill_orphans() {
    let session = own_stat().map(|own| own.session);
    let mut seen = BTreeSet::new();
    for _ in 0..SCANS_MAX {
        let new = children().into_iter().rev().filter(|child| seen.insert(*child));
        new.filter(|child| session_of(*child) == session).for_each(kill_with_group);
    }
}

/// Kills a process and the group that it created, if any. A signal to a group cannot race with a fork.
fn kill_with_group(pid: i32) {
    let _ = Pid::from_raw(pid).map(|group| kill_process_group(group, Signal::KILL));
    send_signal(pid, Signal::KILL);
}

/// Returns this process's children, including zombies.
pub(crate) fn children() -> Vec<i32> {
    let threads = proc::Process::myself().and_then(|own| own.tasks()).into_iter().flatten().flatten();
    threads.flat_map(|thread| thread.children().unwrap_or_default()).map(u32::cast_signed).collect()
}

/// Ignores errors: either the process has exited or the next scan finds it again.
pub(crate) fn send_signal(pid: i32, signal: Signal) {
    let _ = Pid::from_raw(pid).map(|pid| kill_process(pid, signal));
}

/// Makes this process adopt its orphaned descendants. Returns whether that succeeded.
pub(crate) fn become_subreaper() -> bool {
    set_child_subreaper(Some(getpid())).is_ok()
}

/// Kills a command's process tree after its supervisor has died. Returns whether its end is confirmed.
pub(crate) async fn kill_all(group: i32) -> bool {
    let is_subreaper = child_subreaper().is_ok_and(|reaper| reaper.is_some());
    let start = Instant::now();
    let tree = ProcessTree { group, is_subreaper };
    while !tree.kill() {
        if start.elapsed() >= KILL_TIMEOUT {
            return false;
        }
        tokio::time::sleep(EXIT_POLL_INTERVAL).await;
    }
    true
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

pub(crate) fn own_stat() -> Option<ProcessStat> {
    process(getpid().as_raw_nonzero().get()).map(|(_, stat)| stat)
}

/// Returns this process's group, unless it was created outside the PID namespace.
pub(crate) fn own_group() -> Option<Pid> {
    Pid::from_raw(own_stat()?.group)
}

fn session_of(pid: i32) -> Option<i32> {
    process(pid).map(|(_, stat)| stat.session)
}

/// Lists all visible processes. Signalling a group of zombies succeeds, so only a scan shows which processes
/// are alive.
pub(crate) fn processes() -> impl Iterator<Item = (Process, ProcessStat)> {
    proc::all_processes().into_iter().flatten().filter_map(|process| process.ok()?.stat().ok()).map(from_stat)
}

/// Like [`processes`], but returns `None` if the list may be incomplete, for example for lack of descriptors.
pub(crate) fn scan() -> Option<Vec<(Process, ProcessStat)>> {
    let mut found = Vec::new();
    for process in proc::all_processes().ok()? {
        match process.and_then(|process| process.stat()) {
            Ok(stat) => found.push(from_stat(stat)),
            Err(ProcError::Io(error, _)) if is_shortage(&error) => return None,
            // The process has exited, or is hidden.
            Err(_) => {}
        }
    }
    let own_pid = getpid().as_raw_nonzero().get();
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
        Process { pid: stat.pid, name: stat.comm },
        ProcessStat { parent: stat.ppid, group: stat.pgrp, session: stat.session, is_dead },
    )
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Process {
    pub(crate) pid: i32,
    pub(crate) name: String,
}

#[cfg(test)]
mod tests {
    use std::io::Read;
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
            (process.name.as_str(), stat.parent),
            ("a) b (\u{fffd})", std::process::id().cast_signed())
        );
    }

    #[test]
    fn group_zero_matches_no_process() {
        let other = ProcessStat { parent: 0, group: 0, session: 0, is_dead: false };
        let processes = [(Process { pid: 2, name: "kthreadd".to_owned() }, other)];
        assert_eq!(ProcessTree { group: 0, is_subreaper: false }.members(&processes), []);
        let in_group = [(processes[0].0.clone(), ProcessStat { group: 9, ..other })];
        assert_eq!(ProcessTree { group: 9, is_subreaper: false }.members(&in_group), in_group);
    }
}
