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
use lockstep_wire::reply::{Rejection, Reply};
use lockstep_wire::{CellId, NodeId, Status};

use crate::cell::calls::Call;
use crate::cell::config::CellConfig;
use crate::effect::{Effects, Lane};
use crate::members::MembershipError;
use crate::raft::Raft;
use crate::time::{Span, Time};

/// The transfer requests that await a reply from this replica.
#[derive(Debug, Default)]
pub(crate) struct Transfers {
    cell: CellId,
    node: NodeId,
    election_max: Span,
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

impl Transfers {
    pub(crate) fn new(config: &CellConfig) -> Transfers {
        Transfers {
            cell: config.cell,
            node: config.node,
            election_max: config.election_max,
            ..Transfers::default()
        }
    }

    /// Passes a client's request to the leader. Returns `false` if it has rejected the call instead.
    pub(super) fn relay(
        &mut self,
        call: Call,
        leader: NodeId,
        request: TransferRequest<'_>,
        now: Time,
        fx: &mut Effects,
    ) -> bool {
        if self.relays.contains_key(&call.subject.id) {
            self.reject(Requester::Client(call), Status::NoQuorum, "leadership transfer in progress", fx);
            return false;
        }
        fx.send(leader, Lane::Control, self.cell, &PeerMessage::Transfer(request));
        // The leader replies within two election timeouts.
        let deadline = now + self.election_max + self.election_max + self.election_max;
        self.relays.insert(call.subject.id, Relay { call, leader, deadline });
        true
    }

    pub(crate) fn on_reply(&mut self, from: NodeId, reply: &TransferReply<'_>, fx: &mut Effects) {
        let mut relays = self.relays.values();
        if let Some(&Relay { call, .. }) = relays.find(|it| it.leader == from && it.call.arrival == reply.id)
        {
            self.relays.remove(&call.subject.id);
            self.finish(Requester::Client(call), reply.outcome, fx);
        }
    }

    fn expire_relays(&mut self, now: Time, fx: &mut Effects) {
        while let Some(&Relay { call, leader, .. }) = self.relays.values().find(|it| it.deadline <= now) {
            self.relays.remove(&call.subject.id);
            let detail = format!("node {leader} did not answer the relayed request; check `lockstep status`");
            self.reject(Requester::Client(call), Status::OutcomeUnknown, &detail, fx);
        }
    }

    /// Starts a transfer to `to`, or to [`Raft::successor`] if `to` is 0.
    pub(super) fn start(
        &mut self,
        requester: Requester,
        to: NodeId,
        raft: &mut Raft,
        now: Time,
        fx: &mut Effects,
    ) {
        let to = match self.choose_target(to, raft, now) {
            Ok(to) => to,
            Err((status, detail)) => return self.reject(requester, status, &detail, fx),
        };
        if !raft.transfer(to, now, fx) {
            let detail = format!("node {to} is unreachable from node {}; start it first", self.node);
            return self.reject(requester, Status::NoQuorum, &detail, fx);
        }
        let has_sent_timeout_now = raft.has_sent_timeout_now();
        let deadline = now + self.election_max + self.election_max;
        self.pending = Some(PendingTransfer { requester, to, has_sent_timeout_now, deadline });
    }

    /// Returns the member to transfer to, or the status and detail of a rejection.
    fn choose_target(&self, to: NodeId, raft: &Raft, now: Time) -> Result<NodeId, (Status, String)> {
        if to == self.node {
            return Err((Status::Invalid, format!("node {to} is already the leader")));
        }
        if to != NodeId(0) && !raft.membership().is_voter(to) {
            let role = match raft.membership().get(to) {
                Some(_) => "a learner; promote it first",
                None => "not a member of this cell",
            };
            return Err((Status::Invalid, format!("node {to} is {role}")));
        }
        if raft.is_transferring() {
            return Err((Status::NoQuorum, "leadership transfer in progress".to_owned()));
        }
        let to = if to == NodeId(0) { raft.successor(now) } else { Some(to) };
        let Some(to) = to else {
            let detail = "no other member is reachable and caught up with free disk space; \
                specify a target to try anyway";
            return Err((Status::NoQuorum, detail.to_owned()));
        };
        if raft.is_peer_low_on_space(to) && !raft.is_low_on_space() {
            let detail = format!(
                "the disk of node {to} is full, so it could not grant locks or remain leader; free up \
                 space first"
            );
            return Err((Status::NoQuorum, detail));
        }
        if raft.is_member_overdue(to) && raft.is_reachable(to, now) {
            return Err((Status::NoQuorum, MembershipError::Stalled(to).to_string()));
        }
        Ok(to)
    }

    /// Replies to the transfers that have completed or failed.
    pub(crate) fn check(&mut self, raft: &Raft, now: Time, fx: &mut Effects) {
        self.expire_relays(now, fx);
        let Some(transfer) = &mut self.pending else { return };
        if raft.is_transferring() {
            transfer.has_sent_timeout_now |= raft.has_sent_timeout_now();
            return;
        }
        let PendingTransfer { requester, to, has_sent_timeout_now, deadline } = *transfer;
        let leader = raft.leader().filter(|_| !raft.is_leader());
        if leader.is_none() && !raft.is_leader() && now < deadline {
            return;
        }
        self.pending = None;
        match leader {
            Some(leader) => {
                let outcome = TransferOutcome::Transferred { leader, term: raft.term() };
                self.finish(requester, outcome, fx);
            }
            None if has_sent_timeout_now => {
                let detail = format!("node {to} was sent TimeoutNow but is not yet known to be the leader");
                self.reject(requester, Status::OutcomeUnknown, &detail, fx);
            }
            None if raft.is_leader() => {
                let detail = format!("node {to} did not catch up within an election timeout");
                self.reject(requester, Status::NoQuorum, &detail, fx);
            }
            None => {
                let detail = format!("this node lost leadership before sending TimeoutNow to node {to}");
                self.reject(requester, Status::NoQuorum, &detail, fx);
            }
        }
    }

    pub(super) fn reject(&self, requester: Requester, status: Status, detail: &str, fx: &mut Effects) {
        self.finish(requester, TransferOutcome::Rejected { status, detail }, fx);
    }

    fn finish(&self, requester: Requester, outcome: TransferOutcome<'_>, fx: &mut Effects) {
        match (requester, outcome) {
            (Requester::Member { node, id }, _) => {
                fx.send(
                    node,
                    Lane::Control,
                    self.cell,
                    &PeerMessage::TransferReply(TransferReply { id, outcome }),
                );
            }
            (Requester::Client(call), TransferOutcome::Transferred { leader, term }) => {
                call.reply(self.cell, &Reply::Transferred { leader, term }, fx);
            }
            (Requester::Client(call), TransferOutcome::Rejected { status, detail }) => {
                call.reply(self.cell, &Reply::Rejected(Rejection::new(status, detail)), fx);
            }
        }
    }

    /// The earliest deadline for replying to a transfer request.
    pub(crate) fn deadline(&self, raft: &Raft) -> Time {
        let pending = self.pending.filter(|_| !raft.is_leader()).map(|it| it.deadline);
        self.relays.values().map(|it| it.deadline).chain(pending).min().unwrap_or(Time::NEVER)
    }
}
