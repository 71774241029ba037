//! Checks that all replicas apply the same log (guarantees 1 and 8; Raft figure 3, "log matching" and "state
//! machine safety").
//!
//! Every replica applies the same entry at each index, across restarts, and reaches the same digest.

use std::collections::BTreeMap;

use lockstep_wire::{LogIndex, NodeId, Term};

use super::{Verdict, violated};

/// Every entry that any replica of one cell has applied.
#[derive(Debug, Default)]
pub struct CommittedLog {
    entries: Vec<(Term, Vec<u8>)>,
    /// Upper bound on each entry's commit term: the latest term with a leader when it was first applied.
    committed_by: Vec<Term>,
    /// The first digest reported at each index.
    digests: BTreeMap<LogIndex, (NodeId, u64)>,
}

impl CommittedLog {
    /// The highest applied index.
    pub fn last(&self) -> LogIndex {
        LogIndex(self.entries.len() as u64)
    }

    /// The applied entries up to and including `index`.
    pub fn through(&self, index: LogIndex) -> &[(Term, Vec<u8>)] {
        let count = usize::try_from(index.0).expect("index fits in usize");
        &self.entries[..count.min(self.entries.len())]
    }

    /// The terms of the applied entries up to and including `index`.
    pub fn terms_through(&self, index: LogIndex) -> impl Iterator<Item = Term> + '_ {
        self.through(index).iter().map(|(term, _)| *term)
    }

    /// Index and term of the last entry known to have committed before `term`.
    pub fn last_before(&self, term: Term) -> Option<(LogIndex, Term)> {
        let count = self.committed_by.partition_point(|by| *by < term);
        let (entry_term, _) = self.entries.get(count.checked_sub(1)?)?;
        Some((LogIndex(count as u64), *entry_term))
    }

    /// Discards the entries after a restored backup, which ends at `through` in `term`.
    pub fn on_restored(&mut self, through: LogIndex, term: Term) {
        let count = usize::try_from(through.0).expect("index fits in usize");
        self.entries.truncate(count);
        self.committed_by.truncate(count);
        self.committed_by.iter_mut().for_each(|by| *by = term.min(*by));
        self.digests.split_off(&through);
    }

    /// Records an applied entry and returns whether `node` is the first to apply it. `newest` is the latest
    /// term with a leader.
    ///
    /// # Errors
    ///
    /// Fails if another replica applied a different entry at `index`.
    pub fn on_applied(
        &mut self,
        node: NodeId,
        index: LogIndex,
        term: Term,
        payload: &[u8],
        newest: Term,
    ) -> Result<bool, super::Violation> {
        let at = usize::try_from(index.0 - 1).expect("index fits in usize");
        match self.entries.get(at) {
            Some((known_term, known)) if *known_term == term && known == payload => Ok(false),
            Some((known_term, _)) => violated(
                "one log for all replicas (guarantee 8)",
                format!(
                    "committed entry lost: node {node} applied entry {index} with term {term}, but \
                     another replica applied a different one with term {known_term}"
                ),
            ),
            None => {
                assert_eq!(at, self.entries.len(), "replicas apply without gaps");
                self.entries.push((term, payload.to_vec()));
                let by = self.committed_by.last().map_or(newest, |last| newest.max(*last));
                self.committed_by.push(by);
                Ok(true)
            }
        }
    }

    /// Records a replica's digest at `index`.
    ///
    /// # Errors
    ///
    /// Fails if another replica reported a different digest.
    pub fn on_digest(&mut self, node: NodeId, index: LogIndex, digest: u64) -> Verdict {
        let (first, known) = *self.digests.entry(index).or_insert((node, digest));
        if known != digest {
            return violated(
                "equal digests after equal entries (guarantee 8)",
                format!(
                    "after entry {index} node {node} has {digest:016x} and node {first} had {known:016x}"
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
    fn detects_different_entries_at_one_index() {
        let mut log = CommittedLog::default();
        assert_eq!(log.on_applied(NodeId(1), LogIndex(1), Term(1), b"a", Term(1)), Ok(true));
        assert_eq!(log.on_applied(NodeId(2), LogIndex(1), Term(1), b"a", Term(1)), Ok(false));
        assert!(log.on_applied(NodeId(3), LogIndex(1), Term(1), b"b", Term(1)).is_err());
        assert!(log.on_applied(NodeId(3), LogIndex(1), Term(2), b"a", Term(1)).is_err());
    }

    #[test]
    fn detects_different_digests_at_one_index() {
        let mut log = CommittedLog::default();
        assert_eq!(log.on_digest(NodeId(1), LogIndex(1), 7), Ok(()));
        assert!(log.on_digest(NodeId(2), LogIndex(1), 8).is_err());
    }
}
