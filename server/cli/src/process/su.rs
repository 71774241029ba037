//! Remembers the sessions that `su` and `runuser` have started for a command.
//!
//! Both run their shell in a new session, and leave the shell's children running when they are killed or time out.
//! That work then looks like a daemon. A server that `su -c 'nohup server &'` has started looks the same, so only
//! a session whose `su` ran for long, and until recently, counts as the command's work. `with-lock` has the same rule.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use super::process_tree::{children, children_of, own_pid, process, session_of};

const PROGRAMS: [&str; 2] = ["su", "runuser"];
/// How long `su` must have run for its session to count.
const RUN_TIME_MIN: Duration = Duration::from_secs(1);
/// For how long a session counts after its `su` was last alive.
const MEMORY: Duration = Duration::from_secs(5);

/// The sessions that a failure or a stop of the command ends, although they may look like those of daemons.
#[derive(Default)]
pub(crate) struct SuSessions {
    /// The live processes of `su` and `runuser`, by process id.
    running: BTreeMap<i32, Su>,
    /// For each session that counts, when its `su` was last alive.
    alive_at: BTreeMap<i32, Instant>,
}

struct Su {
    found_at: Instant,
    /// Kept after the exit of the session's leader, which `su` kills 2 s before its own exit.
    session: Option<i32>,
}

impl SuSessions {
    /// Searches the command's processes for at most `timeout`, and forgets the sessions that no longer count.
    pub(crate) fn update(&mut self, timeout: Duration) {
        let now = Instant::now();
        let own_session = session_of(own_pid());
        let found = self.search(now, timeout);
        // An orphaned `su` in any other session is a daemon.
        let is_work = |session| Some(session) == own_session || self.alive_at.contains_key(&session);
        self.running
            .retain(|pid, _| is_su(*pid) && (found.contains(pid) || session_of(*pid).is_some_and(is_work)));
        for su in self.running.values().filter(|su| now - su.found_at >= RUN_TIME_MIN) {
            self.alive_at.extend(su.session.map(|session| (session, now)));
        }
        self.alive_at.retain(|_, alive_at| now - *alive_at <= MEMORY);
    }

    /// Returns the sessions that counted at the last update.
    pub(crate) fn ids(&self) -> BTreeSet<i32> {
        self.alive_at.keys().copied().collect()
    }

    /// Records and returns the processes of `su` that are not below a daemon.
    fn search(&mut self, now: Instant, timeout: Duration) -> BTreeSet<i32> {
        let mut found = BTreeSet::new();
        let own_session = session_of(own_pid());
        // Breadth first, because `su` is usually near the root, and the search can run out of time.
        let mut pending = VecDeque::from(children());
        pending.retain(|child| session_of(*child) == own_session);
        while now.elapsed() < timeout
            && let Some(pid) = pending.pop_front()
        {
            let children = children_of(pid);
            if !children.is_empty() && is_su(pid) {
                let su = self.running.entry(pid).or_insert(Su { found_at: now, session: None });
                // `runuser -u` starts no session.
                let leader = children.iter().copied().find(|child| session_of(*child) == Some(*child));
                su.session = leader.or(su.session);
                found.insert(pid);
            }
            pending.extend(children);
        }
        found
    }
}

fn is_su(pid: i32) -> bool {
    process(pid).is_some_and(|(process, stat)| {
        !stat.is_dead && process.name.is_some_and(|name| PROGRAMS.contains(&name.as_str()))
    })
}
