//! Tracks an operator-requested leadership transfer, which Raft performs, and replies with its result.
//!
//! Invariant: the client gets exactly one reply: the new leader, a definite failure, or an unknown outcome.

use lockstep_wire::reply::Reply;
use lockstep_wire::{NodeId, Status};

use super::Cell;
use super::calls::Call;
use crate::effect::Effects;
use crate::members::MembershipError;
use crate::time::Time;

/// A transfer request awaiting its result.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PendingTransfer {
    call: Call,
    to: NodeId,
    /// Once `TimeoutNow` is sent, the target may take over even if this node aborts the transfer.
    has_sent_timeout_now: bool,
    /// When to stop waiting for a new leader after stepping down.
    deadline: Time,
}

impl Cell {
    /// Starts a transfer to `to`, or to [`Raft::successor`](crate::raft::Raft::successor) if `to` is 0.
    pub(crate) fn on_transfer(&mut self, call: Call, to: NodeId, now: Time, fx: &mut Effects) {
        if self.is_stopping {
            return self.reject(
                call,
                Status::ShuttingDown,
                "this node is shutting down and transfers leadership automatically",
                fx,
            );
        }
        if to == self.config.node {
            return self.reject(call, Status::Invalid, &format!("node {to} is already the leader"), fx);
        }
        if to != NodeId(0) && !self.raft.membership().is_voter(to) {
            let role = match self.raft.membership().get(to) {
                Some(_) => "a learner; promote it first",
                None => "not a member of this cell",
            };
            let detail = format!("node {to} is {role}");
            return self.reject(call, Status::Invalid, &detail, fx);
        }
        if self.raft.is_transferring() {
            return self.reject(call, Status::NoQuorum, "leadership transfer in progress", fx);
        }
        let to = if to == NodeId(0) { self.raft.successor(now) } else { Some(to) };
        let Some(to) = to else {
            let detail = "no other member is reachable and caught up with free disk space; specify a target to \
                 try anyway";
            return self.reject(call, Status::NoQuorum, detail, fx);
        };
        if self.raft.is_peer_low_on_space(to) && !self.raft.is_low_on_space() {
            let detail = format!(
                "the disk of node {to} is full, so it could not grant locks or remain leader; free up \
                 space first"
            );
            return self.reject(call, Status::NoQuorum, &detail, fx);
        }
        if self.raft.is_member_stalled(to) && self.raft.is_reachable(to, now) {
            return self.reject(call, Status::NoQuorum, &MembershipError::Stalled(to).to_string(), fx);
        }
        if !self.raft.transfer(to, now, fx) {
            let detail = format!("node {to} is unreachable from node {}; start it first", self.config.node);
            return self.reject(call, Status::NoQuorum, &detail, fx);
        }
        let deadline = now + self.config.election_max + self.config.election_max;
        self.transfer = Some(PendingTransfer {
            call,
            to,
            has_sent_timeout_now: self.raft.has_sent_timeout_now(),
            deadline,
        });
    }

    /// Replies to the pending transfer if it has completed or failed.
    pub(crate) fn check_transfer(&mut self, now: Time, fx: &mut Effects) {
        let Some(transfer) = &mut self.transfer else { return };
        if self.raft.is_transferring() {
            transfer.has_sent_timeout_now |= self.raft.has_sent_timeout_now();
            return;
        }
        let PendingTransfer { call, to, has_sent_timeout_now, deadline } = *transfer;
        let leader = self.raft.leader().filter(|_| !self.raft.is_leader());
        if leader.is_none() && !self.raft.is_leader() && now < deadline {
            return;
        }
        self.transfer = None;
        match leader {
            Some(leader) => self.reply(call, &Reply::Transferred { leader, term: self.raft.term() }, fx),
            None if has_sent_timeout_now => {
                let detail = format!("node {to} was sent TimeoutNow but is not yet known to be the leader");
                self.reject(call, Status::OutcomeUnknown, &detail, fx);
            }
            None if self.raft.is_leader() => {
                let detail = format!("node {to} did not catch up within an election timeout");
                self.reject(call, Status::NoQuorum, &detail, fx);
            }
            None => {
                let detail = format!("this node lost leadership before sending TimeoutNow to node {to}");
                self.reject(call, Status::NoQuorum, &detail, fx);
            }
        }
    }

    /// Deadline for replying to the pending transfer.
    pub(crate) fn transfer_deadline(&self) -> Time {
        let transfer = self.transfer.filter(|_| !self.raft.is_leader());
        transfer.map_or(Time::NEVER, |transfer| transfer.deadline)
    }
}
