//! Explains a restore that did not give all members of a cell the same state.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_client::admin::StatusInfo;
use lockstep_wire::{Epoch, LogIndex, MIXED_RESTORE_ADVICE, NodeId, ReplicaRole, Term};

use super::{StatusReplies, is_none_bootstrapped};
use crate::text::format_nodes;

/// The members of a cell, if some were restored and others still run on their old data. The restored ones
/// cannot bootstrap, because the old ones reject them.
pub(crate) struct MixedRestore {
    pub(crate) restored: BTreeSet<NodeId>,
    epoch: Epoch,
    old: BTreeSet<NodeId>,
    old_epoch: Epoch,
    /// A restore resets the ids of nodes that were replaced, so only addresses identify the machines.
    pub(crate) restored_addresses: Vec<String>,
    old_addresses: Vec<String>,
}

impl MixedRestore {
    pub(crate) fn find(members: &StatusReplies) -> Option<MixedRestore> {
        let replies = members.iter().filter_map(|(address, reply)| Some((address, reply.as_ref().ok()?)));
        let old = replies.clone().filter(|(_, status)| status.lineage.is_bootstrapped());
        let old_epoch = old.clone().map(|(_, status)| status.lineage.epoch).max()?;
        let restored =
            replies.filter(|(_, it)| it.role == ReplicaRole::Bootstrapping && it.lineage.epoch > old_epoch);
        Some(MixedRestore {
            epoch: restored.clone().map(|(_, status)| status.lineage.epoch).max()?,
            restored: restored.clone().map(|(_, status)| status.node).collect(),
            old: old.clone().map(|(_, status)| status.node).collect(),
            old_epoch,
            restored_addresses: restored.map(|(address, _)| address.clone()).collect(),
            old_addresses: old.map(|(address, _)| address.clone()).collect(),
        })
    }

    pub(crate) fn describe(&self) -> String {
        let MixedRestore { epoch, old_epoch, .. } = self;
        let restored = format_nodes(&self.restored);
        let old = format_nodes(&self.old);
        let restored_addresses = self.restored_addresses.join(" and ");
        let old_addresses = self.old_addresses.join(" and ");
        format!(
            "the restore with epoch {epoch} ran on {restored}, but the data of epoch {old_epoch} is still in \
             use on {old}. If the restore was intended, stop {old_addresses}, and keep that data, which may be \
             newer than the backup. If it was a mistake, stop {restored_addresses}. {MIXED_RESTORE_ADVICE}"
        )
    }
}

/// What the members compare before they bootstrap.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct InitialState {
    epoch: Epoch,
    index: LogIndex,
    term: Term,
    digest: u64,
}

impl InitialState {
    fn of(status: &StatusInfo) -> InitialState {
        let StatusInfo { lineage, applied, term, digest, .. } = *status;
        InitialState { epoch: lineage.epoch, index: applied, term, digest }
    }
}

/// Names the members that cannot bootstrap because their initial states differ, if there are any.
pub(crate) fn describe_initial_states(members: &StatusReplies) -> Option<String> {
    let mut groups: BTreeMap<InitialState, BTreeSet<NodeId>> = BTreeMap::new();
    for status in members.values().flatten().filter(|status| status.role == ReplicaRole::Bootstrapping) {
        groups.entry(InitialState::of(status)).or_default().insert(status.node);
    }
    if groups.len() < 2 || !is_none_bootstrapped(members) {
        return None;
    }
    // All cells must agree on the order, so that their findings merge.
    let mut groups = Vec::from_iter(groups.into_values());
    groups.sort_by_key(|nodes| (nodes.len(), nodes.first().copied()));
    let groups: Vec<String> = groups.iter().map(format_nodes).collect();
    Some(format!(
        "the initial state of {} differs from that of {}, so `lockstep restore` had another backup, --epoch \
         or --grace there. Follow \"Abandon a restore\" in docs/ops/restore.md",
        groups[0],
        groups[1..].join(", and from that of ")
    ))
}
