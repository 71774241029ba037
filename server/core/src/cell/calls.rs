//! The leader's in-memory maps of pending requests.
//!
//! Invariant: every pending mutation belongs to a session that is proxied or attached to the call's
//! connection. After attaching elsewhere, the client must resend its requests. Their results are stored in
//! the table and outlive these maps.

use std::collections::{BTreeMap, VecDeque};

use lockstep_flow::Class;
use lockstep_wire::lease::KeyHash;
use lockstep_wire::reply::Reply;
use lockstep_wire::request::kind;
use lockstep_wire::{CellId, Correlation, LogIndex, RequestId, SessionId};

use super::access::authentication::Subject;
use crate::activity::NamespaceKey;
use crate::effect::{ConnectionId, Effects, RequestTime};
use crate::time::Time;

/// A request awaiting its reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Call {
    pub(crate) connection: ConnectionId,
    pub(crate) correlation: Correlation,
    /// The caller when the request arrived.
    pub(crate) subject: Subject,
    /// The request's frame kind.
    pub(crate) kind: u16,
    pub(crate) class: Class,
    /// The namespace that the request writes to, for its metrics and its grace period.
    pub(crate) namespace: Option<NamespaceKey>,
    /// When the request arrived, or when it entered the wait queue.
    pub(crate) since: RequestTime,
    /// Sequence number among the requests that this replica has received.
    pub(crate) arrival: u64,
}

impl Call {
    pub(crate) fn reply(self, cell: CellId, reply: &Reply<'_>, fx: &mut Effects) {
        fx.reply(self.connection, self.since, cell, self.kind, self.correlation, reply);
    }
}

/// Why the policy refuses to create or extend a lease.
#[derive(Debug)]
pub(crate) enum Refusal {
    /// The caller may not lock this name.
    Permission {
        name: String,
    },
    MaxLease {
        detail: String,
    },
}

/// A call that waits for an entry to be applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Proposed {
    pub(crate) index: LogIndex,
    pub(crate) call: Call,
}

/// Calls waiting for a log entry to be applied or for a wait to end.
#[derive(Debug, Default)]
pub(crate) struct Calls {
    mutations: BTreeMap<(SessionId, RequestId), Proposed>,
    /// Calls that need no session, in log order.
    by_entry: VecDeque<Proposed>,
    /// The latest acquire of each queued lease.
    queued_leases: BTreeMap<KeyHash, Call>,
    /// The pending refusals of calls in `by_entry`.
    refusals: BTreeMap<LogIndex, Refusal>,
    /// Calls that close a session.
    closings: BTreeMap<SessionId, Proposed>,
    member_change: Option<Proposed>,
}

impl Calls {
    /// Adds a mutation. Returns the pending call with the same request id that it replaces, if any.
    pub(crate) fn add_mutation(
        &mut self,
        session: SessionId,
        request_id: RequestId,
        proposed: Proposed,
    ) -> Option<Call> {
        self.mutations.insert((session, request_id), proposed).map(|previous| previous.call)
    }

    /// Returns the pending call for a request, if it was proposed at or before `index`. A call proposed later
    /// may be a different request that reuses the id.
    pub(crate) fn mutation(
        &self,
        session: SessionId,
        request_id: RequestId,
        index: LogIndex,
    ) -> Option<Call> {
        let proposed = self.mutations.get(&(session, request_id))?;
        (proposed.index <= index).then_some(proposed.call)
    }

    /// Records that an acquire entered the wait queue.
    pub(crate) fn mark_queued(&mut self, session: SessionId, request_id: RequestId, since: Time) {
        if let Some(proposed) = self.mutations.get_mut(&(session, request_id)) {
            proposed.call.since = RequestTime::QueuedSince(since);
        }
    }

    /// Like [`Calls::mutation`], but removes the call.
    pub(crate) fn take_mutation(
        &mut self,
        session: SessionId,
        request_id: RequestId,
        index: LogIndex,
    ) -> Option<Call> {
        let call = self.mutation(session, request_id, index)?;
        self.mutations.remove(&(session, request_id));
        Some(call)
    }

    /// Number of a session's mutations that were proposed after `applied`.
    pub(crate) fn unapplied(&self, session: SessionId, applied: LogIndex) -> usize {
        let range = (session, RequestId(0))..=(session, RequestId(u64::MAX));
        self.mutations.range(range).filter(|(_, proposed)| proposed.index > applied).count()
    }

    /// Removes and returns all pending mutations of a session.
    pub(crate) fn take_session(&mut self, session: SessionId) -> Vec<Call> {
        let range = (session, RequestId(0))..=(session, RequestId(u64::MAX));
        let keys: Vec<_> = self.mutations.range(range).map(|(key, _)| *key).collect();
        keys.iter().filter_map(|key| self.mutations.remove(key)).map(|proposed| proposed.call).collect()
    }

    /// Adds a call that needs no session.
    pub(crate) fn add_by_entry(&mut self, proposed: Proposed) {
        self.by_entry.push_back(proposed);
    }

    /// Removes the sessionless call proposed at `index`, if any.
    pub(crate) fn take_by_entry(&mut self, index: LogIndex) -> Option<Call> {
        let front = *self.by_entry.front()?;
        assert!(front.index >= index, "entry {} was applied without replying to its call", front.index);
        if front.index > index {
            return None;
        }
        self.by_entry.pop_front().map(|front| front.call)
    }

    /// Like [`Calls::take_by_entry`], but only for a `Revoke`. Other entries can reap revoked holds too.
    pub(crate) fn take_revoke(&mut self, index: LogIndex) -> Option<Call> {
        if self.by_entry.front()?.call.kind == kind::REVOKE { self.take_by_entry(index) } else { None }
    }

    pub(crate) fn add_queued_lease(&mut self, key: KeyHash, call: Call) {
        self.queued_leases.insert(key, call);
    }

    pub(crate) fn take_queued_lease(&mut self, key: KeyHash) -> Option<Call> {
        self.queued_leases.remove(&key)
    }

    pub(crate) fn add_refusal(&mut self, index: LogIndex, refusal: Refusal) {
        self.refusals.insert(index, refusal);
    }

    pub(crate) fn take_refusal(&mut self, index: LogIndex) -> Option<Refusal> {
        self.refusals.remove(&index)
    }

    pub(crate) fn add_closing(&mut self, session: SessionId, proposed: Proposed) {
        self.closings.insert(session, proposed);
    }

    /// Index of the in-flight entry that closes `session`.
    pub(crate) fn closing(&self, session: SessionId) -> Option<LogIndex> {
        self.closings.get(&session).map(|proposed| proposed.index)
    }

    pub(crate) fn take_closing(&mut self, session: SessionId) -> Option<Call> {
        self.closings.remove(&session).map(|proposed| proposed.call)
    }

    /// Adds a membership change. At most one is pending.
    pub(crate) fn add_member_change(&mut self, proposed: Proposed) {
        self.member_change = Some(proposed);
    }

    /// Removes the pending membership change if it was proposed at `index`.
    pub(crate) fn take_member_change(&mut self, index: LogIndex) -> Option<Call> {
        self.member_change.take_if(|change| change.index == index).map(|change| change.call)
    }

    pub(crate) fn take_all(&mut self) -> impl Iterator<Item = Call> + use<> {
        self.refusals.clear();
        let mutations = std::mem::take(&mut self.mutations).into_values();
        let by_entry = std::mem::take(&mut self.by_entry).into_iter();
        let closings = std::mem::take(&mut self.closings).into_values();
        let member_change = self.member_change.take();
        let proposed = mutations.chain(by_entry).chain(closings).chain(member_change);
        proposed.map(|proposed| proposed.call).chain(std::mem::take(&mut self.queued_leases).into_values())
    }
}
