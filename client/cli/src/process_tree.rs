//! Finds and kills a command's processes using `/proc`.
//!
//! Only members of the command's process group and descendants in this session are ever signalled.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, child_subreaper, getpid, kill_process, set_child_subreaper};

/// Polling interval while waiting for processes to exit.
pub(super) const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A process that survives SIGKILL for this long is considered unkillable.
pub(super) const KILL_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of consecutive scans for newly forked processes.
const SCANS_MAX: u32 = 20;

/// A command's processes: its process group and, if this process is a subreaper, all descendants in the same
/// session.
#[derive(Clone, Copy)]
pub(super) struct ProcessTree {
    pub(super) group: i32,
    pub(super) is_subreaper: bool,
}

impl ProcessTree {
    /// Returns the live entries of `processes` that belong to the tree.
    pub(super) fn members(self, processes: &[(Process, ProcessStat)]) -> Vec<(Process, ProcessStat)> {
        let own_pid = getpid().as_raw_nonzero().get();
        let mut children: BTreeMap<i32, Vec<&(Process, ProcessStat)>> = BTreeMap::new();
        if self.is_subreaper {
            processes.iter().for_each(|process| children.entry(process.1.parent).or_default().push(process));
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

    /// Kills every process in the tree and returns whether none remain.
    ///
    /// A process that forks and exits in a loop can evade a full scan. Its orphans are reparented to this
    /// process, so direct children are also killed in a tight loop.
    pub(super) fn kill(self) -> bool {
        for _ in 0..SCANS_MAX {
            if self.is_subreaper {
                let session = own_stat().map(|own| own.session);
                for _ in 0..SCANS_MAX {
                    let in_session = children().into_iter().filter(|child| session_of(*child) == session);
                    in_session.for_each(|child| send_signal(child, Signal::KILL));
                }
            }
            let before = children();
            let members = self.members(&processes().collect::<Vec<_>>());
            if members.is_empty() && self.new_child(&before).is_none() {
                return true;
            }
            members.iter().for_each(|(member, _)| send_signal(member.pid, Signal::KILL));
        }
        false
    }

    /// Returns a child that is not in `before`. A `/proc` scan that races with a fork can miss both parent
    /// and child.
    pub(super) fn new_child(self, before: &[i32]) -> Option<i32> {
        let is_new = |child: &i32| !before.contains(child);
        let session = own_stat().map(|own| own.session);
        children().into_iter().filter(is_new).find(|child| self.is_subreaper && session_of(*child) == session)
    }
}

/// Returns this process's children, including zombies.
pub(super) fn children() -> Vec<i32> {
    let threads = std::fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
    let lists = threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("children")).ok());
    lists
        .flat_map(|list| list.split_whitespace().filter_map(|pid| pid.parse().ok()).collect::<Vec<_>>())
        .collect()
}

/// Ignores errors: either the process has exited or the next scan finds it again.
pub(super) fn send_signal(pid: i32, signal: Signal) {
    let _ = Pid::from_raw(pid).map(|pid| kill_process(pid, signal));
}

/// Makes this process adopt its orphaned descendants. Returns whether that succeeded.
pub(super) fn become_subreaper() -> bool {
    set_child_subreaper(Some(getpid())).is_ok()
}

/// Kills a command's process tree after its supervisor has died. Returns whether no process remains.
pub(super) async fn kill_all(group: i32) -> bool {
    let is_subreaper = child_subreaper().is_ok_and(|reaper| reaper.is_some());
    let (start, tree) = (Instant::now(), ProcessTree { group, is_subreaper });
    while start.elapsed() < KILL_TIMEOUT {
        if tree.kill() {
            return true;
        }
        tokio::time::sleep(EXIT_POLL_INTERVAL).await;
    }
    false
}

/// Fields of `/proc/PID/stat`. A group or session created outside the PID namespace is 0, which rustix's
/// `getsid` and `getpgrp` cannot return.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ProcessStat {
    pub(super) parent: i32,
    pub(super) group: i32,
    pub(super) session: i32,
    /// All threads have exited.
    pub(super) is_dead: bool,
}

/// Returns whether `/proc` belongs to this process's PID namespace. Otherwise a command's processes cannot be
/// tracked.
pub(super) fn proc_matches_pid_namespace() -> bool {
    let own_pid = std::fs::read_link("/proc/self").ok();
    own_pid.is_some_and(|own_pid| own_pid.to_str() == Some(&std::process::id().to_string()))
}

pub(super) fn own_stat() -> Option<ProcessStat> {
    process(getpid().as_raw_nonzero().get()).map(|(_, stat)| stat)
}

/// Returns this process's group, unless it was created outside the PID namespace.
pub(super) fn own_group() -> Option<Pid> {
    Pid::from_raw(own_stat()?.group)
}

fn session_of(pid: i32) -> Option<i32> {
    process(pid).map(|(_, stat)| stat.session)
}

/// Lists all visible processes. Signalling a group of zombies succeeds, so only a scan shows which processes
/// are alive.
pub(super) fn processes() -> impl Iterator<Item = (Process, ProcessStat)> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| process(entry.file_name().to_str()?.parse().ok()?))
}

/// Reads one process, or returns `None` if it no longer exists.
pub(super) fn process(pid: i32) -> Option<(Process, ProcessStat)> {
    parse_stat(pid, &std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)
}

/// Parses `PID (NAME) STATE PARENT GROUP ...`. The name may contain any character, including parentheses.
fn parse_stat(pid: i32, stat: &str) -> Option<(Process, ProcessStat)> {
    let (before, after) = stat.rsplit_once(')')?;
    let (_, name) = before.split_once('(')?;
    let mut fields = after.split_whitespace();
    let is_zombie = matches!(fields.next()?, "Z" | "X" | "x");
    let mut next = |skipped| fields.nth(skipped)?.parse::<i32>().ok();
    let (parent, group, session) = (next(0)?, next(0)?, next(0)?);
    // A process whose main thread has exited shows as a zombie while its other threads still run.
    let is_dead = is_zombie && next(13).is_none_or(|threads| threads <= 1);
    Some((Process { pid, name: name.to_owned() }, ProcessStat { parent, group, session, is_dead }))
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Process {
    pub(super) pid: i32,
    pub(super) name: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stat_parses_with_any_process_name() {
        let (member, stat) = parse_stat(7, "7 (a) b (c)) S 3 5 6 0 -1").unwrap();
        assert_eq!(
            (member.name.as_str(), stat),
            ("a) b (c)", ProcessStat { parent: 3, group: 5, session: 6, is_dead: false })
        );
        let dead = |threads| format!("7 (sh) Z 3 5 5 0 -1 4 0 0 0 0 0 0 0 0 20 0 {threads} 0 99");
        assert!(parse_stat(7, &dead(1)).unwrap().1.is_dead);
        assert!(!parse_stat(7, &dead(2)).unwrap().1.is_dead, "another thread is still running");
        let own_pid = std::process::id();
        assert!(processes().any(|(member, _)| u32::try_from(member.pid) == Ok(own_pid)));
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
