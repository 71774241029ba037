//! Checks that committed entries are durable on a majority of voters (guarantees 1 and 8).
//!
//! The check runs when an entry is first applied, before any reply, and relies on disk completions instead of
//! replica state. Recovery must also find every durable entry, term and vote, unless the disk was wiped.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_wire::{LogIndex, NodeId, Term};

use super::{Verdict, violated};

const KEPT: &str = "durable state survives a restart (guarantee 8)";

/// The durable state of each replica of one cell.
#[derive(Debug, Default)]
pub struct Disks {
    /// The term of each durable entry, from index 1.
    durable: BTreeMap<NodeId, Vec<Term>>,
    /// Contents of wiped disks. They still count, because a leader may have relied on them.
    lost: BTreeMap<NodeId, Vec<Term>>,
    hard_states: BTreeMap<NodeId, HardState>,
}

/// A member's term and vote.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HardState {
    /// The term.
    pub term: Term,
    /// The node voted for, or 0 for none.
    pub vote: u16,
}

impl Disks {
    /// Resets the oracle, because a restore uses new disks.
    pub fn on_restored(&mut self) {
        *self = Disks::default();
    }

    /// Records a durable entry.
    pub fn on_durable(&mut self, node: NodeId, index: LogIndex, term: Term) {
        let held = self.durable.entry(node).or_default();
        held.truncate(offset(index));
        if held.len() == offset(index) {
            held.push(term);
        }
    }

    /// Records a durable snapshot record that covers entries with these terms.
    pub fn on_snapshot(&mut self, node: NodeId, terms: impl Iterator<Item = Term>) {
        let held = self.durable.entry(node).or_default();
        for (at, term) in terms.enumerate() {
            match held.get_mut(at) {
                Some(known) => *known = term,
                None => held.push(term),
            }
        }
    }

    /// Records a pending truncation starting at `from`.
    pub fn on_truncated(&mut self, node: NodeId, from: LogIndex) {
        self.durable.entry(node).or_default().truncate(offset(from));
    }

    /// Records a durable term and vote.
    pub fn on_hard_state_durable(&mut self, node: NodeId, hard_state: HardState) {
        self.hard_states.insert(node, hard_state);
    }

    /// Records that a disk was wiped.
    pub fn on_lost(&mut self, node: NodeId) {
        let held = self.durable.remove(&node).unwrap_or_default();
        self.lost.insert(node, held);
        self.hard_states.remove(&node);
    }

    /// Checks the state that a node recovered at startup.
    ///
    /// # Errors
    ///
    /// Fails if a durable entry, term or vote is missing.
    pub fn on_recovered(
        &mut self,
        node: NodeId,
        terms: impl Iterator<Item = Term>,
        hard_state: HardState,
    ) -> Verdict {
        let held: Vec<Term> = terms.collect();
        let known = self.durable.get(&node).map_or(&[][..], Vec::as_slice);
        if !held.starts_with(known) {
            let same = known.iter().zip(&held).take_while(|(known, held)| known == held).count();
            let known = known.len();
            let held = held.len();
            return violated(
                KEPT,
                format!("node {node} synced {known} entries but recovered {held}, matching up to {same}"),
            );
        }
        let synced = self.hard_states.get(&node).copied().unwrap_or_default();
        let is_kept = hard_state.term > synced.term
            || hard_state.term == synced.term && [0, hard_state.vote].contains(&synced.vote);
        if !is_kept {
            return violated(KEPT, format!("node {node} synced {synced:?} but recovered {hard_state:?}"));
        }
        self.durable.insert(node, held);
        self.hard_states.insert(node, hard_state);
        Ok(())
    }

    /// Checks an entry that a replica considers committed.
    ///
    /// # Errors
    ///
    /// Fails if the entry is not durable on a majority of `voters`.
    pub fn on_committed(&self, index: LogIndex, term: Term, voters: &BTreeSet<NodeId>) -> Verdict {
        let all = self.durable.iter().chain(&self.lost);
        let with = all.filter(|(_, held)| held.get(offset(index)) == Some(&term));
        let holders: BTreeSet<NodeId> = with.map(|(node, _)| *node).collect();
        if holders.intersection(voters).count() * 2 > voters.len() {
            return Ok(());
        }
        violated(
            "committed entries are on a majority of disks (guarantee 1)",
            format!(
                "entry {index} of term {term} is applied, and of {voters:?} only {holders:?} have it on disk"
            ),
        )
    }
}

fn offset(index: LogIndex) -> usize {
    usize::try_from(index.0.max(1) - 1).expect("index fits in usize")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn voters(count: u16) -> BTreeSet<NodeId> {
        (1..=count).map(NodeId).collect()
    }

    #[test]
    fn detects_apply_before_majority_is_durable() {
        let mut disks = Disks::default();
        disks.on_durable(NodeId(1), LogIndex(1), Term(1));
        assert!(disks.on_committed(LogIndex(1), Term(1), &voters(3)).is_err());
        disks.on_durable(NodeId(2), LogIndex(1), Term(2));
        assert!(
            disks.on_committed(LogIndex(1), Term(1), &voters(3)).is_err(),
            "another entry does not count"
        );
        disks.on_durable(NodeId(2), LogIndex(1), Term(1));
        assert!(disks.on_committed(LogIndex(1), Term(1), &voters(3)).is_ok());
    }

    #[test]
    fn only_voters_count() {
        let mut disks = Disks::default();
        for node in [1, 4, 5] {
            disks.on_durable(NodeId(node), LogIndex(1), Term(1));
        }
        assert!(disks.on_committed(LogIndex(1), Term(1), &voters(3)).is_err());
        assert!(disks.on_committed(LogIndex(1), Term(1), &voters(5)).is_ok());
    }

    #[test]
    fn recovered_entries_count_but_truncated_ones_do_not() {
        let mut disks = Disks::default();
        for node in [1, 2] {
            disks.on_durable(NodeId(node), LogIndex(1), Term(1));
        }
        disks.on_truncated(NodeId(1), LogIndex(1));
        assert!(disks.on_committed(LogIndex(1), Term(1), &voters(3)).is_err());
        disks.on_recovered(NodeId(3), [Term(1)].into_iter(), HardState::default()).unwrap();
        assert!(disks.on_committed(LogIndex(1), Term(1), &voters(3)).is_ok());
        disks.on_lost(NodeId(2));
        disks.on_recovered(NodeId(2), std::iter::empty(), HardState::default()).unwrap();
        assert!(disks.on_committed(LogIndex(1), Term(1), &voters(3)).is_ok(), "was durable before the wipe");
    }

    #[test]
    fn detects_lost_durable_entries() {
        let mut disks = Disks::default();
        for index in [1, 2, 3] {
            disks.on_durable(NodeId(1), LogIndex(index), Term(1));
        }
        let recovered = |disks: &mut Disks, terms: &[u64]| {
            disks.on_recovered(NodeId(1), terms.iter().copied().map(Term), HardState::default())
        };
        assert!(recovered(&mut disks, &[1, 1]).is_err());
        assert!(recovered(&mut disks, &[1, 1, 2]).is_err());
        assert!(recovered(&mut disks, &[1, 1, 1, 2]).is_ok(), "in-flight writes may survive");
        disks.on_truncated(NodeId(1), LogIndex(2));
        assert!(recovered(&mut disks, &[1]).is_ok());
    }

    #[test]
    fn detects_lost_or_changed_vote() {
        let mut disks = Disks::default();
        let hard_state = |term, vote| HardState { term: Term(term), vote };
        let mut recovered = |found| {
            disks.on_hard_state_durable(NodeId(1), hard_state(2, 3));
            disks.on_recovered(NodeId(1), std::iter::empty(), found)
        };
        assert!(recovered(hard_state(1, 1)).is_err());
        assert!(recovered(hard_state(2, 0)).is_err());
        assert!(recovered(hard_state(2, 1)).is_err());
        assert!(recovered(hard_state(2, 3)).is_ok());
        assert!(recovered(hard_state(3, 0)).is_ok(), "a newer term may have been in flight");
    }
}
