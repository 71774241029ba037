//! Detects replica divergence by comparing state digests (`docs/design/lock-table.md`).
//!
//! Invariant: a replica halts only if a majority of voters agree on a different digest. Learners are checked
//! against that majority but do not count towards it.

use std::collections::{BTreeMap, VecDeque};

use lockstep_wire::peer::PeerMessage;
use lockstep_wire::{CellId, LogIndex, NodeId};

use crate::effect::{Effect, Effects, Halt, Lane, Report};
use crate::members::Membership;
use crate::raft::Raft;
use crate::stats::LeaderStats;

/// Entries between two comparisons.
pub(crate) const DIGEST_INTERVAL: u64 = 4_096;
/// Number of past digests retained for late reports.
const HISTORY_MAX: usize = 16;

/// A mismatch among the digests reported for one index.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Verdict {
    /// `members` differ from the majority's `digest`.
    Disagree { index: LogIndex, digest: u64, members: Vec<NodeId> },
    /// All voters have reported, and no digest has a majority.
    NoMajority { index: LogIndex },
}

/// The digests of the last few compared indexes.
#[derive(Debug, Default)]
pub(crate) struct DigestTracker {
    cell: CellId,
    node: NodeId,
    own: VecDeque<(LogIndex, u64)>,
    reported: BTreeMap<LogIndex, BTreeMap<NodeId, u64>>,
}

impl DigestTracker {
    pub(crate) fn new(cell: CellId, node: NodeId) -> DigestTracker {
        DigestTracker { cell, node, ..DigestTracker::default() }
    }

    /// Whether digests are compared after this entry.
    pub(crate) fn is_due(index: LogIndex) -> bool {
        index.0.is_multiple_of(DIGEST_INTERVAL)
    }

    fn record_own(&mut self, index: LogIndex, digest: u64) {
        self.own.push_back((index, digest));
        if self.own.len() > HISTORY_MAX {
            self.own.pop_front();
        }
    }

    /// This replica's digest at `index`, if still retained.
    fn own(&self, index: LogIndex) -> Option<u64> {
        self.own.iter().find(|(at, _)| *at == index).map(|(_, digest)| *digest)
    }

    /// Records a member's digest without comparing it.
    fn add(&mut self, from: NodeId, index: LogIndex, digest: u64) {
        self.reported.entry(index).or_default().insert(from, digest);
    }

    /// Records a member's digest, including the leader's own, and compares once enough are known. Ignores
    /// non-members.
    fn on_reported(
        &mut self,
        from: NodeId,
        index: LogIndex,
        digest: u64,
        members: &Membership,
    ) -> Option<Verdict> {
        members.get(from)?;
        self.add(from, index, digest);
        let reports = &self.reported[&index];
        let voter_digests: Vec<u64> =
            members.voters().filter_map(|voter| reports.get(&voter)).copied().collect();
        let has_majority = |digest: &u64| {
            voter_digests.iter().filter(|other| *other == digest).count() >= members.majority()
        };
        let verdict = match voter_digests.iter().copied().find(has_majority) {
            Some(digest) => {
                let differs = |node: &NodeId| reports.get(node).is_some_and(|other| *other != digest);
                let members: Vec<NodeId> =
                    members.members().iter().map(|member| member.node).filter(differs).collect();
                (!members.is_empty()).then_some(Verdict::Disagree { index, digest, members })
            }
            // Report when the last voter's digest arrives, and not again for each learner.
            None => (members.is_voter(from) && voter_digests.len() == members.voters().count())
                .then_some(Verdict::NoMajority { index }),
        };
        while self.reported.len() > HISTORY_MAX {
            self.reported.pop_first();
        }
        verdict
    }

    /// Discards the reported digests. Each leader collects its own.
    pub(crate) fn clear_reports(&mut self) {
        self.reported.clear();
    }

    /// Records this replica's digest at `index` and reports it to the leader.
    pub(crate) fn on_applied(
        &mut self,
        index: LogIndex,
        digest: u64,
        raft: &Raft,
        counts: &mut LeaderStats,
        fx: &mut Effects,
    ) {
        self.record_own(index, digest);
        if raft.is_leader() {
            self.on_digest(self.node, index, digest, raft, counts, fx);
        } else if let Some(leader) = raft.leader() {
            let message = PeerMessage::Digest { index, digest };
            fx.send(leader, Lane::Control, self.cell, &message);
        }
    }

    /// Halts this replica if its own digest differs from the majority's `digest`.
    pub(crate) fn on_mismatch(&self, index: LogIndex, digest: u64, fx: &mut Effects) {
        if self.own(index).is_some_and(|own| own != digest) {
            fx.push(Effect::Halt(Halt { reason: divergence_message(self.cell, index) }));
        }
    }

    /// Handles a member's digest and halts every member that differs from the majority.
    pub(crate) fn on_digest(
        &mut self,
        from: NodeId,
        index: LogIndex,
        digest: u64,
        raft: &Raft,
        counts: &mut LeaderStats,
        fx: &mut Effects,
    ) {
        if let Some(own) = self.own(index) {
            // This replica may not have been the leader when it applied the entry.
            self.add(self.node, index, own);
        }
        let verdict = self.on_reported(from, index, digest, raft.membership());
        counts.digest_mismatches += u64::from(verdict.is_some());
        match verdict {
            None => {}
            Some(Verdict::Disagree { index, digest, members }) => {
                for member in members {
                    let reason = divergence_message(self.cell, index);
                    fx.push(Effect::Report(Report::IntegrityFailure {
                        peer: member,
                        reason: reason.clone(),
                    }));
                    if member == self.node {
                        fx.push(Effect::Halt(Halt { reason }));
                    } else {
                        let message = PeerMessage::DigestMismatch { index, digest };
                        fx.send(member, Lane::Control, self.cell, &message);
                    }
                }
            }
            Some(Verdict::NoMajority { index }) => {
                let reason = format!(
                    "replicas of cell {} have diverged: no majority digest at entry {index}; stop \
                     writes and keep all data directories for investigation",
                    self.cell
                );
                fx.push(Effect::Report(Report::IntegrityFailure { peer: from, reason }));
            }
        }
    }
}

fn divergence_message(cell: CellId, index: LogIndex) -> String {
    format!(
        "the state of cell {cell} at entry {index} differs from the majority; do not restart this \
         replica, and keep its data directory, which has the newest data if the others were rolled back. \
         Follow \"Replicas are inconsistent\" in docs/ops/runbook.md"
    )
}

#[cfg(test)]
mod tests {
    use lockstep_wire::peer::MemberIncarnation;
    use lockstep_wire::{Incarnation, MemberChange};

    use super::*;

    const AT: LogIndex = LogIndex(DIGEST_INTERVAL);

    fn voters(count: u16) -> Membership {
        let incarnation = Incarnation([1; 16]);
        let initial: Vec<MemberIncarnation> =
            (1..=count).map(|node| MemberIncarnation { node: NodeId(node), incarnation }).collect();
        Membership::from_manifest(&initial)
    }

    fn with_learner(list: &Membership, node: u16) -> Membership {
        let change = MemberChange::AddLearner {
            node: NodeId(node),
            incarnation: Incarnation([1; 16]),
            peer_address: &format!("peer-{node}"),
            client_address: &format!("client-{node}"),
        };
        list.with_change(&change, &[]).expect("the change is valid")
    }

    /// Reports the digests in order and returns the verdict after each.
    fn verdicts(members: &Membership, digests: &[(u16, u64)]) -> Vec<Option<Verdict>> {
        let mut tracker = DigestTracker::default();
        digests
            .iter()
            .map(|(node, digest)| tracker.on_reported(NodeId(*node), AT, *digest, members))
            .collect()
    }

    #[test]
    fn diverged_replica_is_identified() {
        let verdict = Verdict::Disagree { index: AT, digest: 7, members: vec![NodeId(2)] };
        assert_eq!(verdicts(&voters(3), &[(1, 7), (2, 8), (3, 7)]), [None, None, Some(verdict)]);
    }

    #[test]
    fn no_replica_halts_without_majority_digest() {
        let verdict = Verdict::NoMajority { index: AT };
        let members = with_learner(&voters(3), 4);
        assert_eq!(verdicts(&members, &[(1, 7), (2, 8), (3, 9), (4, 9)]), [None, None, Some(verdict), None]);
    }

    #[test]
    fn equal_digests_raise_no_alarm() {
        let digests: Vec<(u16, u64)> = (1..=5).map(|node| (node, 7)).collect();
        assert!(verdicts(&voters(5), &digests).iter().all(Option::is_none));
    }

    #[test]
    fn learners_are_checked_but_do_not_count() {
        let members = with_learner(&with_learner(&voters(3), 4), 5);
        // Digest 8 has three of five members, but only one of three voters.
        let verdict =
            Verdict::Disagree { index: AT, digest: 7, members: vec![NodeId(3), NodeId(4), NodeId(5)] };
        let digests = [(4, 8), (5, 8), (3, 8), (1, 7), (2, 7)];
        assert_eq!(verdicts(&members, &digests), [None, None, None, None, Some(verdict)]);
    }

    #[test]
    fn non_member_digests_are_ignored() {
        assert_eq!(verdicts(&voters(2), &[(1, 7), (9, 7), (8, 7), (2, 7)]), [None, None, None, None]);
    }
}
