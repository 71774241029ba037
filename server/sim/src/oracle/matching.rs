//! Checks "log matching" (Raft figure 3; guarantee 8).
//!
//! Entries with the same index and term must have the same payload and the same previous term. By induction
//! this gives the full property with one lookup per append.

use lockstep_wire::{LogIndex, NodeId, Term};

use super::{Verdict, violated};

#[derive(Clone, Copy, Debug)]
struct Appended {
    term: Term,
    prev_term: Term,
    payload: u64,
    first: NodeId,
}

/// Every entry that any replica of one cell has appended.
#[derive(Debug, Default)]
pub struct Matching {
    /// For each index from 1, one element per term.
    entries: Vec<Vec<Appended>>,
}

impl Matching {
    /// Discards the entries after a restored backup, whose indexes and terms may be reused.
    pub fn on_restored(&mut self, through: LogIndex) {
        self.entries.truncate(usize::try_from(through.0).expect("index fits in usize"));
    }

    /// Checks an append. `prev_term` is 0 for the first entry, and `payload` is a hash.
    ///
    /// # Errors
    ///
    /// Fails if an entry with this index and term had a different payload or previous term.
    pub fn on_appended(
        &mut self,
        node: NodeId,
        index: LogIndex,
        term: Term,
        prev_term: Term,
        payload: u64,
    ) -> Verdict {
        let at = usize::try_from(index.0 - 1).expect("index fits in usize");
        if self.entries.len() <= at {
            self.entries.resize_with(at + 1, Vec::new);
        }
        let Some(known) = self.entries[at].iter().find(|known| known.term == term) else {
            self.entries[at].push(Appended { term, prev_term, payload, first: node });
            return Ok(());
        };
        if (known.prev_term, known.payload) == (prev_term, payload) {
            return Ok(());
        }
        violated(
            "logs match (guarantee 8)",
            format!(
                "node {node} appended entry {index} of term {term} after term {prev_term}; node {} \
                 appended {} after term {}",
                known.first,
                if known.payload == payload { "the same payload" } else { "a different payload" },
                known.prev_term
            ),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_mismatched_logs() {
        let mut logs = Matching::default();
        let mut append = |node, index, term, prev, payload| {
            logs.on_appended(NodeId(node), LogIndex(index), Term(term), Term(prev), payload)
        };
        assert!(append(1, 1, 1, 0, 5).is_ok());
        assert!(append(1, 2, 2, 1, 6).is_ok());
        assert!(append(2, 1, 1, 0, 5).is_ok());
        assert!(append(2, 2, 3, 1, 9).is_ok(), "another term's entry is no conflict by itself");
        assert!(append(3, 2, 2, 1, 7).is_err(), "another entry of the same term");
        assert!(append(3, 2, 2, 0, 6).is_err(), "same entry, different previous term");
    }
}
