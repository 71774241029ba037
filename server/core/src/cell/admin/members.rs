//! Membership queries and changes (`docs/design/membership.md`).
//!
//! Invariant: the leader that proposed a change replies when it applies the entry. A change that is already
//! in effect is confirmed by a ReadIndex round instead.

use lockstep_wire::reply::{MemberProgress, MembersView, Reply};
use lockstep_wire::{Incarnation, MemberChange, MemberRow, NodeId, Rows, Status};

use crate::cell::calls::{Call, Proposed};
use crate::cell::reads::query::Query;
use crate::cell::{Cell, Member};
use crate::effect::{Effect, Effects, Report};
use crate::members::MemberInfo;
use crate::raft::rejection_message;
use crate::time::Time;

impl Cell {
    /// A node's client address, or empty if unknown. The log takes precedence over the configuration.
    pub(crate) fn client_address(&self, node: NodeId) -> &str {
        let listed = self.raft.member_info(node).map_or("", |member| member.client_address.as_str());
        let configured = self.configured(node).map_or("", |member| member.client_address.as_str());
        if listed.is_empty() { configured } else { listed }
    }

    /// The known client addresses of the members.
    pub fn client_addresses(&self) -> impl Iterator<Item = &str> {
        let members = self.raft.membership().members().iter();
        members.map(|member| self.client_address(member.node)).filter(|address| !address.is_empty())
    }

    /// Like [`Cell::client_address`], for the peer address.
    fn peer_address(&self, node: NodeId) -> &str {
        let listed = self.raft.member_info(node).map_or("", |member| member.peer_address.as_str());
        let configured = self.configured(node).map_or("", |member| member.peer_address.as_str());
        if listed.is_empty() { configured } else { listed }
    }

    /// This node's configured client and peer addresses.
    pub(crate) fn own_addresses(&self) -> [String; 2] {
        let own = self.configured(self.config.node);
        own.map_or_else(Default::default, |own| [own.client_address.clone(), own.peer_address.clone()])
    }

    fn configured(&self, node: NodeId) -> Option<&Member> {
        self.config.members.iter().find(|member| member.node == node)
    }

    /// Explains why a peer with this node id and incarnation is not accepted as that member, or returns
    /// `None` if it is.
    pub fn incarnation_conflict(&self, node: NodeId, incarnation: Incarnation) -> Option<String> {
        let reason = self.raft.incarnation_conflict(node, incarnation)?;
        Some(rejection_message(self.config.cell, node, reason))
    }

    /// This replica's peers and their peer addresses. An unknown address is empty.
    pub fn peers(&self) -> impl Iterator<Item = (NodeId, &str)> {
        self.raft.peers().map(|node| (node, self.peer_address(node)))
    }

    /// Replies with the local view of the membership, without a ReadIndex round.
    pub(crate) fn reply_members(&self, call: Call, now: Time, fx: &mut Effects) {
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
        let (leader, leader_address) = self.leader();
        let own = self.configured(self.config.node);
        let view = MembersView {
            node: self.config.node,
            incarnation: self.config.incarnation,
            peer_address: own.map_or("", |member| member.peer_address.as_str()),
            client_address: own.map_or("", |member| member.client_address.as_str()),
            cells: self.config.cells,
            shards: self.config.shards,
            leader,
            leader_address,
            last: self.raft.last_index(),
            is_changing: self.raft.is_membership_changing(),
            node_max: membership.node_max(),
            level: self.table.level(),
            levels: self.config.levels,
            members: Rows::Slice(&rows),
        };
        self.reply(call, &Reply::Members(view), fx);
    }

    /// Handles a membership change request on the leader.
    pub(crate) fn on_change_members(
        &mut self,
        call: Call,
        change: &MemberChange<'_>,
        now: Time,
        fx: &mut Effects,
    ) {
        if self.is_stopping {
            return self.reject(
                call,
                Status::ShuttingDown,
                "this node is shutting down; try another member",
                fx,
            );
        }
        if !self.raft.is_serving() || self.raft.is_transferring() {
            let detail = "a leader change is in progress or has just completed";
            return self.reject(call, Status::NoQuorum, detail, fx);
        }
        match self.raft.change_members(change, &self.config.members, now, fx) {
            Ok(Some(index)) => {
                let connection = call.connection;
                self.calls.add_member_change(Proposed { index, call });
                fx.push(Effect::Report(Report::MembershipChange {
                    connection,
                    change: describe_change(change),
                }));
            }
            Ok(None) => self.enqueue_query(call, Query::Members, fx),
            Err(error) => {
                let is_invalid = error.is_invalid_request();
                let status = if is_invalid { Status::Invalid } else { Status::Conflict };
                self.reject(call, status, &error.to_string(), fx);
            }
        }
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
