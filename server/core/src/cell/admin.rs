//! Operator requests: membership, leadership transfer, policies, feature levels and namespace moves.

pub(super) mod members;
pub(super) mod moves;
pub(super) mod policy;
pub(super) mod transfer;

use lockstep_wire::entry::{AdminCommand, Command};
use lockstep_wire::peer::TransferRequest;
use lockstep_wire::reply::Reply;
use lockstep_wire::request::{Kind, Need, kind};
use lockstep_wire::{Epoch, FeatureLevel, Incarnation, MIXED_RESTORE_ADVICE, MemberChange, NodeId, Status};

use super::access::authentication::ON_DENY_LIST;
use super::access::authorization::lacks_cluster_admin;
use super::calls::{Call, Proposed};
use super::reads::query::Query;
use super::{Cell, StepContext};
use crate::directory::Location;
use crate::effect::{AuditEvent, AuditOutcome, Effect, Effects, Report};
use crate::members::Member;
use crate::raft::rejection_message;
use crate::time::Time;

use members::{Members, describe_change};
use transfer::{Requester, describe_target};

impl Cell {
    pub(crate) fn members(&self) -> Members<'_> {
        Members { raft: &self.raft, config: &self.config }
    }

    /// The known client addresses of the members.
    pub fn client_addresses(&self) -> impl Iterator<Item = &str> {
        let members = self.raft.membership().members().iter();
        members.map(|member| self.members().client_address(member.node)).filter(|address| !address.is_empty())
    }

    /// The cell's committed members and their epoch, unless this replica has no state.
    pub fn location(&self) -> Option<(Epoch, Location)> {
        let (index, membership) = self.raft.committed_membership();
        let members = membership.members().iter().map(|member| Member {
            node: member.node,
            client_address: self.members().client_address(member.node).to_owned(),
            peer_address: self.members().peer_address(member.node).to_owned(),
        });
        Some((self.epoch()?, Location { index, members: members.collect() }))
    }

    /// This replica's peers and their peer addresses. An unknown address is empty.
    pub fn peers(&self) -> impl Iterator<Item = (NodeId, &str)> {
        self.raft.peers().map(|node| (node, self.members().peer_address(node)))
    }

    /// Explains why a peer with this node id and incarnation is not accepted as that member, or returns
    /// `None` if it is. `epoch` is that of the peer's state, or 0 if it is unknown.
    pub fn incarnation_conflict(
        &self,
        node: NodeId,
        incarnation: Incarnation,
        epoch: Epoch,
    ) -> Option<String> {
        let reason = self.raft.incarnation_conflict(node, incarnation)?;
        let mixed_restore = self.describe_mixed_restore(node, epoch);
        Some(mixed_restore.unwrap_or_else(|| rejection_message(self.config.cell, node, reason)))
    }

    /// Explains a rejection of the peer `node` if its `epoch` shows that a restore has omitted this replica.
    pub fn describe_mixed_restore(&self, node: NodeId, epoch: Epoch) -> Option<String> {
        // A replica that has restarted without a majority may have applied nothing. Its log still shows the
        // epoch, because a restored log begins after a snapshot.
        let own = self.epoch().or_else(|| self.raft.has_first_entry().then_some(Epoch(0)));
        let old_epoch = own.filter(|own| *own < epoch)?;
        let old = self.config.node;
        Some(format!(
            "node {node} was restored with epoch {epoch}, but node {old} still has the data of epoch \
             {old_epoch}; `lockstep health` names all nodes on each side. If the restore was intended, \
             stop node {old}, and keep its data. If it was a mistake, stop node {node}. \
             {MIXED_RESTORE_ADVICE}"
        ))
    }

    /// Proposes a membership change, whose reply follows when the entry is applied. A change that is already
    /// in effect is confirmed by a ReadIndex round instead.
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

    /// Raises the cell's feature level (`docs/design/upgrades.md`).
    pub(crate) fn on_raise_level(&mut self, call: Call, level: FeatureLevel, cx: &mut StepContext<'_>) {
        if level <= self.table.level() {
            // An applied level is final, so this needs no ReadIndex round.
            self.reply(call, &Reply::Done, cx.fx);
        } else if !self.leader_state.is_serving() {
            self.reject_overloaded(call, "the new leader is still applying earlier entries", cx.fx);
        } else if let Some(detail) = self.raft.raise_error(level, cx.now) {
            self.reject(call, Status::Conflict, &detail, cx.fx);
        } else if !level.is_known() {
            self.reject(call, Status::Invalid, &format!("level: there is no feature level {level}"), cx.fx);
        } else {
            self.admit_sessionless(call, &Command::Admin(AdminCommand::RaiseLevel(level)), cx);
        }
    }

    /// Starts an authorized leadership transfer on the leader.
    pub(crate) fn on_transfer(&mut self, requester: Requester, to: NodeId, now: Time, fx: &mut Effects) {
        if self.is_stopping {
            let detail = "this node is shutting down and transfers leadership automatically";
            return self.transfers.reject(requester, Status::ShuttingDown, detail, fx);
        }
        self.transfers.start(requester, to, &mut self.raft, now, fx);
    }

    /// Passes a client's transfer request to the leader.
    pub(crate) fn relay_transfer(&mut self, call: Call, to: NodeId, now: Time, fx: &mut Effects) {
        let leader = self.raft.leader().filter(|it| self.raft.is_reachable(*it, now) && !self.is_stopping);
        let Some(leader) = leader else { return self.reject_not_leader(call, fx) };
        let request = self.access.transfer_request(call, self.raft.term(), to);
        if self.transfers.relay(call, leader, request, now, fx) {
            self.audit(call, AuditOutcome::Relayed, describe_target(to), fx);
        }
    }

    /// Authorizes, audits and starts a transfer that a member has relayed.
    pub(crate) fn on_relayed_transfer(
        &mut self,
        from: NodeId,
        request: &TransferRequest<'_>,
        now: Time,
        fx: &mut Effects,
    ) {
        if !self.raft.accepts(from) {
            return;
        }
        let requester = Requester::Member { node: from, id: request.id };
        if !self.raft.is_leader() || request.term != self.raft.term() {
            return self.transfers.reject(
                requester,
                Status::NoQuorum,
                "the leader has changed; try again",
                fx,
            );
        }
        let (subject, principal) = self.authorizer().identify_requester(request);
        let denial = if self.access.is_denied(request.key) {
            Some(ON_DENY_LIST.to_owned())
        } else if !self.authorizer().satisfies(subject, Need::ClusterAdmin) {
            Some(lacks_cluster_admin(subject, &principal))
        } else {
            None
        };
        if self.authorizer().is_policy_pending()
            || (denial.is_some() && !self.authorizer().is_policy_current())
        {
            let reason = self.authorizer().deferral_reason();
            return self.transfers.reject(requester, Status::NoQuorum, reason, fx);
        }
        let (outcome, detail) = if let Some(detail) = denial {
            self.transfers.reject(requester, Status::Denied, &detail, fx);
            (AuditOutcome::Denied, detail)
        } else {
            self.on_transfer(requester, request.to, now, fx);
            (AuditOutcome::Accepted, describe_target(request.to))
        };
        fx.push(Effect::Report(Report::Audit(Box::new(AuditEvent {
            connection: None,
            principal,
            principal_id: subject.id,
            action: Kind::from_code(kind::TRANSFER_LEADER).expect("the kind is declared"),
            outcome,
            detail: format!("{detail} (relayed by node {from})"),
        }))));
    }
}
