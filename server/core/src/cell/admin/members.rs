//! Describes the members of a cell, and changes to them (`docs/design/membership.md`).

use lockstep_wire::reply::{MemberProgress, MembersView, Reply};
use lockstep_wire::{FeatureLevel, MemberChange, MemberRow, NodeId, Rows};

use crate::cell::calls::Call;
use crate::cell::config::CellConfig;
use crate::effect::Effects;
use crate::members::{Member, MemberInfo};
use crate::raft::Raft;
use crate::time::Time;

/// The membership as one replica knows it, with the configuration filling in missing addresses.
#[derive(Clone, Copy)]
pub(crate) struct Members<'a> {
    pub(super) raft: &'a Raft,
    pub(super) config: &'a CellConfig,
}

impl<'a> Members<'a> {
    /// A node's client address, or empty if unknown. The log takes precedence over the configuration.
    pub(crate) fn client_address(&self, node: NodeId) -> &'a str {
        let listed = self.raft.member_info(node).map_or("", |member| member.client_address.as_str());
        let configured = self.configured(node).map_or("", |member| member.client_address.as_str());
        if listed.is_empty() { configured } else { listed }
    }

    /// Like [`Members::client_address`], for the peer address.
    pub(super) fn peer_address(&self, node: NodeId) -> &'a str {
        let listed = self.raft.member_info(node).map_or("", |member| member.peer_address.as_str());
        let configured = self.configured(node).map_or("", |member| member.peer_address.as_str());
        if listed.is_empty() { configured } else { listed }
    }

    /// This node's configured client and peer addresses.
    pub(crate) fn own_addresses(&self) -> [String; 2] {
        let own = self.configured(self.config.node);
        own.map_or_else(Default::default, |own| [own.client_address.clone(), own.peer_address.clone()])
    }

    fn configured(&self, node: NodeId) -> Option<&'a Member> {
        self.config.members.iter().find(|member| member.node == node)
    }

    /// Replies with the local view of the membership, without a ReadIndex round.
    pub(crate) fn reply(&self, call: Call, level: FeatureLevel, now: Time, fx: &mut Effects) {
        let membership = self.raft.membership();
        let progress = |member: &MemberInfo| {
            let node = member.node;
            let matched = self.raft.progress(node).unwrap_or_default();
            MemberProgress {
                member: MemberRow {
                    node,
                    incarnation: member.incarnation,
                    is_voter: member.is_voter,
                    replaces: member.replaces,
                    peer_address: self.peer_address(node),
                    client_address: self.client_address(node),
                },
                is_reachable: self.raft.is_reachable(node, now),
                matched: if node == self.config.node { self.raft.durable() } else { matched },
                levels: self.raft.levels_of(node),
            }
        };
        let rows: Vec<MemberProgress<'_>> = membership.members().iter().map(progress).collect();
        let leader = self.raft.leader().unwrap_or_default();
        let own = self.configured(self.config.node);
        let view = MembersView {
            node: self.config.node,
            incarnation: self.config.incarnation,
            peer_address: own.map_or("", |member| member.peer_address.as_str()),
            client_address: own.map_or("", |member| member.client_address.as_str()),
            cells: self.config.cells,
            leader,
            leader_address: self.client_address(leader),
            last: self.raft.last_index(),
            is_changing: self.raft.is_membership_changing(),
            node_max: membership.node_max(),
            level,
            levels: self.config.levels,
            members: Rows::Slice(&rows),
        };
        call.reply(self.config.cell, &Reply::Members(view), fx);
    }
}

/// Describes a change for the server log.
pub(crate) fn describe_change(change: &MemberChange<'_>) -> String {
    match change {
        MemberChange::AddLearner { node, client_address, .. } => {
            format!("add node {node} as a learner at {client_address}")
        }
        MemberChange::Promote { node, replaces: NodeId(0) } => format!("promote node {node} to voter"),
        MemberChange::Promote { node, replaces } => format!("promote node {node} to replace node {replaces}"),
        MemberChange::Remove { node } => format!("remove node {node} permanently"),
        MemberChange::SetAddresses { node, peer_address, client_address } => {
            format!("set node {node} to client address {client_address} and peer address {peer_address}")
        }
    }
}
