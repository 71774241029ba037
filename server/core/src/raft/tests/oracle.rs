//! Checks Raft's safety properties (figure 3) from the messages, records and committed entries of a running
//! cluster.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_wire::peer::{AppendOutcome, PeerMessage, VoteKind};
use lockstep_wire::{LogIndex, NodeId, RoundId, Term};

use super::super::Raft;
use super::cluster::Cluster;
use super::member::Member;
use crate::RecordKind;

/// The observed history of the cell.
#[derive(Default)]
pub(super) struct Oracle {
    pub(super) leaders: BTreeMap<Term, NodeId>,
    pub(super) committed: Vec<(Term, Vec<u8>)>,
    /// For each committed entry, the latest term in which it can have been committed.
    pub(super) committed_in: Vec<Term>,
    pub(super) rounds_confirmed: usize,
    pub(super) truncations: usize,
    pub(super) conflicts: usize,
    pub(super) step_downs: usize,
    pub(super) transfers: usize,
    votes: BTreeMap<(Term, NodeId), NodeId>,
    /// Nodes that have ever stored a manifest durably.
    manifest_holders: BTreeSet<NodeId>,
}

impl Cluster {
    pub(super) fn record_manifests(&mut self) {
        let has_manifest = |member: &&Member| {
            let mut durable = member.records[..member.records_durable].iter();
            durable.any(|(head, _)| head.kind == RecordKind::Manifest)
        };
        self.oracle
            .manifest_holders
            .extend(self.members.iter().filter(has_manifest).map(|member| member.node));
    }

    /// Bootstrap completes only after all initial members have stored the manifest.
    pub(super) fn check_bootstrap(&mut self) {
        self.record_manifests();
        for node in (1..=self.initial_count).map(NodeId) {
            assert!(
                self.oracle.manifest_holders.contains(&node),
                "bootstrapped before node {node} stored the manifest"
            );
        }
    }

    /// A read sees every entry that was committed before its round was requested.
    pub(super) fn check_round(&mut self, node: NodeId, raft: &Raft, round: RoundId) {
        assert!(raft.is_serving(), "only a serving leader's rounds are confirmed");
        self.oracle.rounds_confirmed += 1;
        let member = &mut self.members[usize::from(node.0) - 1];
        let later = member.rounds.split_off(&RoundId(round.0 + 1));
        for (round, index) in std::mem::replace(&mut member.rounds, later) {
            assert!(member.applied >= index.0, "round {round} of {node} reads an old state");
        }
    }

    /// Leader Completeness: a leader has all entries committed in earlier terms.
    pub(super) fn check_completeness(&self, raft: &Raft) {
        let committed = self.oracle.committed.iter().zip(&self.oracle.committed_in);
        for (at, ((term, _), committed_in)) in committed.enumerate() {
            let index = LogIndex(at as u64 + 1);
            let has_entry = raft.log.term_at(index) == Some(*term);
            assert!(has_entry || *committed_in >= raft.term(), "leader completeness at {index}");
        }
    }

    /// The leader's commit index is durable on a majority.
    pub(super) fn check_commit(&self, raft: &Raft) {
        let index = raft.committed();
        if index == LogIndex(0) {
            return;
        }
        let term = raft.log.term_at(index).unwrap();
        let at = usize::try_from(index.0 - 1).unwrap();
        let has_entry = |member: &&Member| {
            [&member.disk_log, &member.lost_log]
                .iter()
                .any(|log| log.get(at).is_some_and(|entry| entry.0 == term))
        };
        let voters = raft.membership();
        let is_voter = |member: &&Member| voters.is_voter(member.node);
        let count = self.members.iter().filter(is_voter).filter(has_entry).count();
        assert!(count >= voters.majority(), "entry {index} is on {count} disks only");
    }

    /// Votes and acknowledgements are sent only for durable state.
    pub(super) fn check_durability(&mut self, from: NodeId, to: NodeId, message: &PeerMessage<'_>) {
        let member = &self.members[usize::from(from.0) - 1];
        match message {
            PeerMessage::VoteReply {
                vote_kind: VoteKind::Vote | VoteKind::Transfer,
                term,
                is_granted: true,
            } => {
                let durable = member.records[..member.records_durable].iter();
                let newest = durable.rev().find(|(head, _)| head.kind == RecordKind::HardState);
                let vote = to.0.to_le_bytes().to_vec();
                assert!(newest.is_some_and(|(head, stored)| head.term == *term && *stored == vote));
                let known = *self.oracle.votes.entry((*term, from)).or_insert(to);
                assert_eq!(known, to, "node {from} votes twice in term {term}");
            }
            PeerMessage::AppendReply { outcome: AppendOutcome::Durable { through }, .. } => {
                assert!(
                    through.0 <= member.disk_log.len() as u64,
                    "node {from} acknowledges {through} too early"
                );
            }
            PeerMessage::AppendReply { outcome: AppendOutcome::Conflict { .. }, .. } => {
                self.oracle.conflicts += 1;
            }
            PeerMessage::Vote { vote_kind: VoteKind::Transfer, .. } => self.oracle.transfers += 1,
            _ => {}
        }
    }

    /// Log Matching: logs that agree on an entry's index and term agree on all earlier entries.
    pub(super) fn check_logs_match(&self) {
        let rafts: Vec<&Raft> = self.members.iter().filter_map(|member| member.raft.as_ref()).collect();
        for (at, a) in rafts.iter().enumerate() {
            for b in &rafts[at + 1..] {
                let last = a.last_index().min(b.last_index()).0;
                let mut must_agree = false;
                for index in (1..=last).rev().map(LogIndex) {
                    let is_same = a.log.term_at(index) == b.log.term_at(index);
                    assert!(is_same || !must_agree, "log matching at {index}");
                    if is_same {
                        must_agree = true;
                        let payloads = (a.log.payload(index), b.log.payload(index));
                        if let (Some(a), Some(b)) = payloads {
                            assert_eq!(a, b, "log matching at {index}");
                        }
                    }
                }
            }
        }
    }
}
