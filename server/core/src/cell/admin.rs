//! Operator requests: membership, leadership transfer, policies, feature levels and namespace moves.

pub(super) mod level;
pub(super) mod members;
pub(super) mod moves;
pub(super) mod policy;
pub(super) mod transfer;

use lockstep_wire::peer::TransferRequest;
use lockstep_wire::request::Kind;
use lockstep_wire::{NodeId, Status};

use super::Cell;
use super::access::authentication::ON_DENY_LIST;
use super::access::authorization::{Need, OUT_OF_DATE};
use super::calls::Call;
use crate::effect::{AuditEvent, AuditOutcome, Effect, Effects, Report};
use crate::time::Time;

use transfer::{Requester, describe_target};

impl Cell {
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
            Some(format!("{principal} lacks the `cluster_admin` permission"))
        } else {
            None
        };
        if self.authorizer().is_policy_pending()
            || (denial.is_some() && !self.authorizer().is_policy_current())
        {
            return self.transfers.reject(requester, Status::NoQuorum, OUT_OF_DATE, fx);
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
            action: Kind::TransferLeader,
            outcome,
            detail: format!("{detail} (relayed by node {from})"),
        }))));
    }
}
