//! Tells a command's daemons from its other descendants.
//!
//! A daemon is an orphan in a session of its own, such as a database that `pg_ctl start` has left behind. A
//! stop orphans other processes too, such as the work behind `su -c`, and they then look the same. The
//! daemons must therefore be known before the stop begins.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use tokio::signal::unix::{SignalKind, signal};

use super::process_tree::{Process, Spared, children, own_pid, own_stat, process, reap, session_of};

/// How long a session must be orphaned to count as a daemon's, if the start of the stop is unknown.
const SETTLE_TIME: Duration = Duration::from_secs(1);
/// Bounds a walk up the process tree, which can change meanwhile.
const DEPTH_MAX: usize = 100;

/// The history of the daemons that this process has adopted.
#[derive(Default)]
pub(crate) struct Daemons {
    /// When each daemon's session starts to count.
    settled_at: BTreeMap<i32, Instant>,
}

impl Daemons {
    /// Looks for daemons outside `su_sessions`. Returns their sessions if those have changed.
    pub(crate) fn update(&mut self, su_sessions: &BTreeSet<i32>) -> Option<BTreeSet<i32>> {
        let sessions = &daemon_sessions() - su_sessions;
        if self.settled_at.keys().eq(&sessions) {
            return None;
        }
        self.settled_at.retain(|session, _| sessions.contains(session));
        for session in &sessions {
            self.settled_at.entry(*session).or_insert_with(|| Instant::now() + SETTLE_TIME);
        }
        Some(sessions)
    }

    /// Records that no stop has begun yet, so that all known daemons count from now on.
    pub(crate) fn settle(&mut self) {
        self.settled_at.values_mut().for_each(|time| *time = Instant::now());
    }

    /// Returns the sessions that a stop must spare.
    pub(crate) fn settled(&self) -> BTreeSet<i32> {
        let now = Instant::now();
        self.settled_at.iter().filter(|(_, time)| **time <= now).map(|(session, _)| *session).collect()
    }
}

/// Returns the sessions of the daemons among this process's children.
pub(crate) fn daemon_sessions() -> BTreeSet<i32> {
    let Some(own) = own_stat() else { return BTreeSet::new() };
    let mut sessions: BTreeSet<i32> = children().into_iter().filter_map(session_of).collect();
    sessions.retain(|session| *session != own.session && !is_attached(*session, own.session));
    sessions
}

/// Reaps the daemons that this process has adopted, as each exits. The supervisor and the terminal helper share
/// this process's session, so they are left to their own waits.
pub(crate) async fn reap_daemons() {
    // Starting a command needs the same listener, and reports the error.
    let Ok(mut sigchld) = signal(SignalKind::child()) else { return };
    let own_session = session_of(own_pid());
    while sigchld.recv().await.is_some() {
        children().into_iter().filter(|child| session_of(*child) != own_session).for_each(reap);
    }
}

/// Returns whether the leader of a session descends from a child of this process in `own_session`. An orphan
/// in such a session is a background job, as in `su -c '(job &); sleep 60'`.
fn is_attached(session: i32, own_session: i32) -> bool {
    let stat = |pid| process(pid).map(|(_, stat)| stat);
    let mut ancestors = std::iter::successors(stat(session), |child| stat(child.parent)).take(DEPTH_MAX);
    ancestors.find(|ancestor| ancestor.parent == own_pid()).is_some_and(|child| child.session == own_session)
}

/// Returns the message that names the live children of this process that are `spared`, if any.
pub(crate) fn spared_notice(spared: &Spared) -> Option<String> {
    let own_session = session_of(own_pid());
    let is_spared = |child: &i32| {
        session_of(*child).is_some_and(|session| Some(session) != own_session && spared.contains(session))
    };
    let alive = |pid| match process(pid) {
        Some((child, stat)) => (!stat.is_dead).then_some(child),
        None => Some(Process { pid, name: None }),
    };
    let survivors: Vec<Process> = children().into_iter().filter(is_spared).filter_map(alive).collect();
    let summary = match spared {
        Spared::OtherSessions | Spared::OtherSessionsExcept(_) => {
            "the command exited, and these processes keep running without the lock"
        }
        Spared::Daemons(_) => "not stopping daemons that had detached from the command before the stop",
    };
    (!survivors.is_empty()).then(|| format!("{summary}: {}", Process::describe_all(&survivors)))
}
