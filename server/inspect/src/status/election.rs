//! Explains why a cell elects no leader although a majority is online.

use std::collections::BTreeMap;

use lockstep_client::admin::StatusInfo;
use lockstep_wire::{NodeId, ReplicaRole};

use super::{StatusReplies, has_seen_bootstrap};

/// The candidate and then each voter write their votes, and each may first wait for another write.
const WRITES_PER_ELECTION: u32 = 4;
/// The largest `election_ms_max` that a node accepts.
const ELECTION_MS_MAX: u32 = 60_000;

/// Whether the node's last WAL write was so slow that an election may time out.
pub(crate) fn is_disk_slow(status: &StatusInfo) -> bool {
    status.wal_write_ms > status.election_ms_max / WRITES_PER_ELECTION
}

fn is_quarantined(status: &StatusInfo) -> bool {
    matches!(status.role, ReplicaRole::Quarantined(_))
}

/// Returns `None` unless a majority of the voters responded.
pub(super) fn obstacle(members: &StatusReplies) -> Option<String> {
    let voters = Voters::of(members).filter(Voters::has_majority)?;
    Some(voters.full_disk_advice().or_else(|| voters.slow_disk_advice()).unwrap_or_else(|| {
        "no leader, although a majority of members is online; if this lasts, check their peer connectivity \
         and logs"
            .to_owned()
    }))
}

/// The voters in the newest membership.
pub(crate) struct Voters<'a> {
    pub(crate) total: usize,
    pub(crate) replies: BTreeMap<NodeId, &'a StatusInfo>,
}

impl Voters<'_> {
    pub(crate) fn of(members: &StatusReplies) -> Option<Voters<'_>> {
        let with_membership = members.values().flatten().filter(|status| !status.members.is_empty());
        let newest = with_membership.max_by_key(|status| (has_seen_bootstrap(status), status.term))?;
        let voters = || newest.members.iter().filter(|member| member.is_voter);
        let can_vote = |status: &&StatusInfo| {
            has_seen_bootstrap(status)
                && !is_quarantined(status)
                && voters().any(|voter| voter.node == status.node)
        };
        let replies = members.values().flatten().filter(can_vote).map(|status| (status.node, status));
        Some(Voters { total: voters().count(), replies: replies.collect() })
    }

    pub(super) fn has_majority(&self) -> bool {
        self.replies.len() > self.total / 2
    }

    /// Returns `None` if the voters whose WAL does not wait for space are a majority.
    fn full_disk_advice(&self) -> Option<String> {
        let is_full = |it: &&&StatusInfo| it.is_low_on_space && it.is_disk_stalled && !it.is_directory_lost;
        let full: Vec<_> =
            self.replies.values().filter(is_full).map(|it| format!("node {}", it.node)).collect();
        (self.replies.len() - full.len() <= self.total / 2).then(|| {
            format!("no leader, because full disks cannot store votes ({}); free up space", full.join(", "))
        })
    }

    /// Returns `None` if the voters with fast disks are a majority, or if no disk is slow.
    pub(super) fn slow_disk_advice(&self) -> Option<String> {
        let slow: Vec<_> = self.replies.values().filter(|status| is_disk_slow(status)).collect();
        if self.replies.len() - slow.len() > self.total / 2 {
            return None;
        }
        // Rounding gives all cells the same advice.
        let write_ms = slow.iter().map(|status| status.wal_write_ms).max()?.min(ELECTION_MS_MAX);
        let timeout_ms = (2 * WRITES_PER_ELECTION * write_ms.next_multiple_of(500)).min(ELECTION_MS_MAX);
        let nodes: Vec<String> = slow.iter().map(|status| format!("node {}", status.node)).collect();
        Some(format!(
            "no leader, because the disks are too slow for an election ({}); repair them, or raise \
             `timing.election_ms_max` to {timeout_ms} and `timing.election_ms_min` to {} on every node",
            nodes.join(", "),
            timeout_ms / 2
        ))
    }
}
