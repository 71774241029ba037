//! Tracks an operator-requested leadership transfer, which Raft performs, and replies with its result.
//!
//! Any member relays the request to the leader, because a transfer is the remedy for a leader that clients
//! cannot reach.
//!
//! Invariants:
//! - The client gets exactly one reply: the new leader, a definite failure, or an unknown outcome.
//! - The leader authorizes every transfer, under its own policy, `admins` and deny-list.

use std::collections::BTreeMap;

use lockstep_wire::peer::{PeerMessage, TransferOutcome, TransferReply, TransferRequest};
use lockstep_wire::policy::PrincipalId;
use lockstep_wire::reply::Reply;
use lockstep_wire::request::Kind;
use lockstep_wire::{NodeId, Status};

use crate::cell::Cell;
use crate::cell::access::authentication::ON_DENY_LIST;
use crate::cell::access::authorization::{Need, OUT_OF_DATE};
use crate::cell::calls::Call;
use crate::effect::{AuditEvent, AuditOutcome, Effect, Effects, Lane, Report};
use crate::members::MembershipError;
use crate::time::Time;

/// The transfer requests that await a reply from this replica.
#[derive(Debug, Default)]
pub(crate) struct Transfers {
    pending: Option<PendingTransfer>,
    /// One per principal, so that a tenant can neither flood the leader nor block an operator.
    relays: BTreeMap<PrincipalId, Relay>,
}

/// Where the outcome of a transfer goes.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Requester {
    Client(Call),
    Member { node: NodeId, id: u64 },
}

/// A transfer that this replica performs.
#[derive(Clone, Copy, Debug)]
struct PendingTransfer {
    requester: Requester,
    to: NodeId,
    /// Once `TimeoutNow` is sent, the target may take over even if this node aborts the transfer.
    has_sent_timeout_now: bool,
    /// When to stop waiting for a new leader after stepping down.
    deadline: Time,
}

/// A request that this replica has passed to the leader.
#[derive(Clone, Copy, Debug)]
struct Relay {
    call: Call,
    leader: NodeId,
    deadline: Time,
}

pub(crate) fn describe_target(to: NodeId) -> String {
    if to == NodeId(0) { "to any member".to_owned() } else { format!("to node {to}") }
}

impl Cell {
    /// Passes a client's request to the leader.
    pub(crate) fn relay_transfer(&mut self, call: Call, to: NodeId, now: Time, fx: &mut Effects) {
        let leader = self.raft.leader().filter(|it| self.raft.is_reachable(*it, now) && !self.is_stopping);
        let Some(leader) = leader else { return self.reject_not_leader(call, fx) };
        if self.transfers.relays.contains_key(&call.subject.id) {
            return self.reject(call, Status::NoQuorum, "leadership transfer in progress", fx);
        }
        fx.send(
            leader,
            Lane::Control,
            self.config.cell,
            &PeerMessage::Transfer(self.authorizer().transfer_request(call, self.raft.term(), to)),
        );
        self.audit(call, AuditOutcome::Relayed, describe_target(to), fx);
        // The leader replies within two election timeouts.
        let deadline = now + self.config.election_max + self.config.election_max + self.config.election_max;
        self.transfers.relays.insert(call.subject.id, Relay { call, leader, deadline });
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
            return self.reject_transfer(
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
            return self.reject_transfer(requester, Status::NoQuorum, OUT_OF_DATE, fx);
        }
        let (outcome, detail) = if let Some(detail) = denial {
            self.reject_transfer(requester, Status::Denied, &detail, fx);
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

    pub(crate) fn on_transfer_reply(&mut self, from: NodeId, reply: &TransferReply<'_>, fx: &mut Effects) {
        let mut relays = self.transfers.relays.values();
        if let Some(&Relay { call, .. }) = relays.find(|it| it.leader == from && it.call.arrival == reply.id)
        {
            self.transfers.relays.remove(&call.subject.id);
            self.finish_transfer(Requester::Client(call), reply.outcome, fx);
        }
    }

    fn expire_relays(&mut self, now: Time, fx: &mut Effects) {
        while let Some(&Relay { call, leader, .. }) =
            self.transfers.relays.values().find(|it| it.deadline <= now)
        {
            self.transfers.relays.remove(&call.subject.id);
            let detail = format!("node {leader} did not answer the relayed request; check `lockstep status`");
            self.reject(call, Status::OutcomeUnknown, &detail, fx);
        }
    }

    /// Starts a transfer to `to`, or to [`Raft::successor`](crate::raft::Raft::successor) if `to` is 0.
    pub(crate) fn on_transfer(&mut self, requester: Requester, to: NodeId, now: Time, fx: &mut Effects) {
        if self.is_stopping {
            let detail = "this node is shutting down and transfers leadership automatically";
            return self.reject_transfer(requester, Status::ShuttingDown, detail, fx);
        }
        if to == self.config.node {
            return self.reject_transfer(
                requester,
                Status::Invalid,
                &format!("node {to} is already the leader"),
                fx,
            );
        }
        if to != NodeId(0) && !self.raft.membership().is_voter(to) {
            let role = match self.raft.membership().get(to) {
                Some(_) => "a learner; promote it first",
                None => "not a member of this cell",
            };
            let detail = format!("node {to} is {role}");
            return self.reject_transfer(requester, Status::Invalid, &detail, fx);
        }
        if self.raft.is_transferring() {
            return self.reject_transfer(requester, Status::NoQuorum, "leadership transfer in progress", fx);
        }
        let to = if to == NodeId(0) { self.raft.successor(now) } else { Some(to) };
        let Some(to) = to else {
            let detail = "no other member is reachable and caught up with free disk space; specify a target to \
                 try anyway";
            return self.reject_transfer(requester, Status::NoQuorum, detail, fx);
        };
        if self.raft.is_peer_low_on_space(to) && !self.raft.is_low_on_space() {
            let detail = format!(
                "the disk of node {to} is full, so it could not grant locks or remain leader; free up \
                 space first"
            );
            return self.reject_transfer(requester, Status::NoQuorum, &detail, fx);
        }
        if self.raft.is_member_stalled(to) && self.raft.is_reachable(to, now) {
            return self.reject_transfer(
                requester,
                Status::NoQuorum,
                &MembershipError::Stalled(to).to_string(),
                fx,
            );
        }
        if !self.raft.transfer(to, now, fx) {
            let detail = format!("node {to} is unreachable from node {}; start it first", self.config.node);
            return self.reject_transfer(requester, Status::NoQuorum, &detail, fx);
        }
        let deadline = now + self.config.election_max + self.config.election_max;
        self.transfers.pending = Some(PendingTransfer {
            requester,
            to,
            has_sent_timeout_now: self.raft.has_sent_timeout_now(),
            deadline,
        });
    }

    /// Replies to the transfers that have completed or failed.
    pub(crate) fn check_transfer(&mut self, now: Time, fx: &mut Effects) {
        self.expire_relays(now, fx);
        let Some(transfer) = &mut self.transfers.pending else { return };
        if self.raft.is_transferring() {
            transfer.has_sent_timeout_now |= self.raft.has_sent_timeout_now();
            return;
        }
        let PendingTransfer { requester, to, has_sent_timeout_now, deadline } = *transfer;
        let leader = self.raft.leader().filter(|_| !self.raft.is_leader());
        if leader.is_none() && !self.raft.is_leader() && now < deadline {
            return;
        }
        self.transfers.pending = None;
        match leader {
            Some(leader) => {
                let outcome = TransferOutcome::Transferred { leader, term: self.raft.term() };
                self.finish_transfer(requester, outcome, fx);
            }
            None if has_sent_timeout_now => {
                let detail = format!("node {to} was sent TimeoutNow but is not yet known to be the leader");
                self.reject_transfer(requester, Status::OutcomeUnknown, &detail, fx);
            }
            None if self.raft.is_leader() => {
                let detail = format!("node {to} did not catch up within an election timeout");
                self.reject_transfer(requester, Status::NoQuorum, &detail, fx);
            }
            None => {
                let detail = format!("this node lost leadership before sending TimeoutNow to node {to}");
                self.reject_transfer(requester, Status::NoQuorum, &detail, fx);
            }
        }
    }

    fn reject_transfer(&self, requester: Requester, status: Status, detail: &str, fx: &mut Effects) {
        self.finish_transfer(requester, TransferOutcome::Rejected { status, detail }, fx);
    }

    fn finish_transfer(&self, requester: Requester, outcome: TransferOutcome<'_>, fx: &mut Effects) {
        match (requester, outcome) {
            (Requester::Member { node, id }, _) => {
                fx.send(
                    node,
                    Lane::Control,
                    self.config.cell,
                    &PeerMessage::TransferReply(TransferReply { id, outcome }),
                );
            }
            (Requester::Client(call), TransferOutcome::Transferred { leader, term }) => {
                self.reply(call, &Reply::Transferred { leader, term }, fx);
            }
            (Requester::Client(call), TransferOutcome::Rejected { status, detail }) => {
                self.reject(call, status, detail, fx)
            }
        }
    }

    /// The earliest deadline for replying to a transfer request.
    pub(crate) fn transfer_deadline(&self) -> Time {
        let pending = self.transfers.pending.filter(|_| !self.raft.is_leader()).map(|it| it.deadline);
        self.transfers.relays.values().map(|it| it.deadline).chain(pending).min().unwrap_or(Time::NEVER)
    }
}
