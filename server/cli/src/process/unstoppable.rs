//! The wait for processes that outlive the command and refuse the supervisor's signals, as after `sudo`.
//!
//! Such a process may be a job that overruns, so it keeps the lock without a limit. Once a signal or an operator
//! has asked for a stop, and no other process remains, it gets as long as a process that survives SIGKILL.

use std::time::Instant;

use super::process_tree::{KILL_TIMEOUT, Process, refuses_signals};
use super::supervisor::Report;

/// What the supervisor knows about those processes.
#[derive(Default)]
pub(crate) struct Unstoppable {
    /// Those that the last scan has found.
    processes: Vec<Process>,
    /// The last scan has found some of them, and no other process.
    are_alone: bool,
    is_stop_requested: bool,
    is_reported: bool,
    /// When the limited wait began.
    limited_since: Option<Instant>,
}

impl Unstoppable {
    /// Records a scan of the processes that have outlived the command's `leader`. Returns the one to watch
    /// until the next scan, which accepts signals if any does.
    pub(crate) fn on_scan(&mut self, remaining: Vec<Process>, leader: i32) -> Option<i32> {
        // An incomplete scan returns the leader, which has exited.
        let refuses = |process: &Process| process.pid != leader && refuses_signals(process.pid);
        let (refusing, others): (Vec<Process>, Vec<Process>) = remaining.into_iter().partition(refuses);
        self.are_alone = others.is_empty() && !refusing.is_empty();
        self.processes = refusing;
        others.first().or(self.processes.first()).map(|process| process.pid)
    }

    /// Returns whether the watched process has changed its user id since the last scan.
    pub(crate) fn is_outdated(&self, watched: i32) -> bool {
        refuses_signals(watched) != self.are_alone
    }

    /// Returns whether the last scan has found only processes that refuse signals.
    pub(crate) fn are_alone(&self) -> bool {
        self.are_alone
    }

    pub(crate) fn on_stop_request(&mut self) {
        self.is_stop_requested = true;
    }

    /// Adds the reports that are due. Returns whether the limited wait has elapsed.
    pub(crate) fn poll(&mut self, reports: &mut Vec<Report>) -> bool {
        let is_limited = self.are_alone && self.is_stop_requested;
        if !self.is_reported && !is_limited {
            self.processes.retain(|process| refuses_signals(process.pid));
            self.is_reported = !self.processes.is_empty();
            reports.extend(self.is_reported.then(|| self.advice()));
        }
        if is_limited && self.limited_since.is_none() {
            self.limited_since = Some(Instant::now());
            self.is_reported = true;
            reports.push(Report::Message(format!(
                "not permitted to stop {}; waiting up to {KILL_TIMEOUT:?} before the lock is left to expire. \
                 To free it now, stop such processes as their user or as root",
                Process::describe_all(&self.processes)
            )));
        }
        self.are_alone && self.limited_since.is_some_and(|since| since.elapsed() > KILL_TIMEOUT)
    }

    fn advice(&self) -> Report {
        Report::Message(format!(
            "not permitted to stop {}; the lock stays held for such processes. Wait for them, or stop them as \
             their user or as root. If no other process remains, not even sudo, SIGTERM makes `lockstep` give \
             up the lock after {KILL_TIMEOUT:?}, although they still run",
            Process::describe_all(&self.processes)
        ))
    }
}
