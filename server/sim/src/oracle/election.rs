//! Checks "election safety" and "leader completeness" (Raft figure 3).

use std::collections::BTreeMap;

use lockstep_wire::{LogIndex, NodeId, Term};

use super::committed_log::CommittedLog;
use super::keep_alive::ProcessId;
use super::{Verdict, violated};

/// The leader of each term of one cell.
#[derive(Debug, Default)]
pub struct Elections {
    leaders: BTreeMap<Term, ProcessId>,
    count_before_restore: usize,
}

impl Elections {
    /// The number of terms that had a leader.
    pub fn count(&self) -> usize {
        self.count_before_restore + self.leaders.len()
    }

    /// The latest term that had a leader, and that leader.
    pub fn newest(&self) -> Option<(Term, NodeId)> {
        self.leaders.last_key_value().map(|(term, (node, _))| (*term, *node))
    }

    /// Forgets past leaders, because a restore resets the term to the backup's.
    pub fn on_restored(&mut self) {
        self.count_before_restore = self.count();
        self.leaders.clear();
    }

    /// Checks a new leader. `entry_term` looks up terms in its log.
    ///
    /// A restarted process counts as a different leader: it persisted its vote, so it cannot win the same
    /// term again.
    ///
    /// # Errors
    ///
    /// Fails if the term already has a leader or this one lacks a committed entry.
    pub fn on_leading(
        &mut self,
        (node, incarnation): ProcessId,
        term: Term,
        committed_log: &CommittedLog,
        entry_term: impl FnOnce(LogIndex) -> Option<Term>,
    ) -> Verdict {
        let first = *self.leaders.entry(term).or_insert((node, incarnation));
        if first != (node, incarnation) {
            return violated(
                "one leader per term (guarantee 8)",
                format!(
                    "term {term} has two leaders: node {node} (incarnation {incarnation}) and node {} \
                     (incarnation {})",
                    first.0, first.1
                ),
            );
        }
        // A candidate may win an old term late, and need not have the entries committed since.
        let Some((last, last_term)) = committed_log.last_before(term) else { return Ok(()) };
        let actual = entry_term(last);
        if actual != Some(last_term) {
            return violated(
                "a leader has all committed entries (guarantee 8)",
                format!(
                    "node {node} leads term {term} but has {actual:?} at index {last}, where an entry \
                     of term {last_term} was committed"
                ),
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_two_leaders_in_one_term() {
        let mut elections = Elections::default();
        let none = CommittedLog::default();
        assert_eq!(elections.on_leading((NodeId(1), 1), Term(2), &none, |_| None), Ok(()));
        assert_eq!(elections.on_leading((NodeId(1), 1), Term(2), &none, |_| None), Ok(()));
        assert!(elections.on_leading((NodeId(2), 1), Term(2), &none, |_| None).is_err());
        assert!(elections.on_leading((NodeId(1), 2), Term(2), &none, |_| None).is_err(), "restarted process");
    }

    #[test]
    fn detects_leader_missing_committed_entry() {
        let mut log = CommittedLog::default();
        log.on_applied(NodeId(1), LogIndex(1), Term(1), b"a", Term(1)).unwrap();
        let mut elections = Elections::default();
        assert!(elections.on_leading((NodeId(2), 1), Term(2), &log, |_| None).is_err());
        assert!(elections.on_leading((NodeId(2), 1), Term(2), &log, |_| Some(Term(1))).is_ok());
        assert!(elections.on_leading((NodeId(2), 1), Term(1), &log, |_| None).is_ok(), "elected late");
    }
}
