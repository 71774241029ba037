//! One connection to a cell's leader, shared by all callers.
//!
//! The unanswered requests stay within a window that the leader never closes a connection for. The other calls
//! wait here, and callers take turns, so a flood delays mostly its own sender.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use lockstep_client::core::link::{KnownLineage, Link, ReadBuffer, Target};
use lockstep_client::core::{CallId, ClientConfig, Time};
use lockstep_wire::request::Request;
use lockstep_wire::{Correlation, cell_of};
use smallvec::SmallVec;

use crate::Caller;

/// The total cost of a lane's unanswered requests. This many of the largest acquires fit in the leader's pool.
const WINDOW: usize = 1_024;
/// Callers are hashed to this many queues, as in stochastic fairness queueing.
const QUEUES: u16 = 256;

/// A request in flight.
#[derive(Debug)]
pub(crate) struct Sent {
    /// One call, or those of a keep-alive batch in row order.
    pub(crate) calls: SmallVec<[CallId; 1]>,
    /// Its share of the window, or 0 after its first reply.
    pub(crate) cost: usize,
}

#[derive(Debug)]
pub(crate) struct Lane {
    pub(crate) link: Link<Sent>,
    pub(crate) buffer: ReadBuffer,
    pub(crate) was_ready: bool,
    /// The calls to send, by round. May contain calls that have ended.
    backlog: BinaryHeap<Reverse<(u64, CallId)>>,
    round: u64,
    /// The round of each queue's last call.
    last_rounds: Vec<u64>,
    load: usize,
    /// When the load last rose from 0.
    busy_since: Time,
    pub(crate) last_reply: Time,
    silence_ms_max: u64,
}

impl Lane {
    pub(crate) fn new(
        config: &ClientConfig,
        lineage: &KnownLineage,
        number: u16,
        silence_ms_max: u64,
    ) -> Lane {
        Lane {
            link: Link::new(config, lineage, Target::Leader, number),
            buffer: ReadBuffer::default(),
            was_ready: false,
            backlog: BinaryHeap::new(),
            round: 0,
            last_rounds: vec![0; QUEUES.into()],
            load: 0,
            busy_since: Time(0),
            last_reply: Time(0),
            silence_ms_max,
        }
    }

    pub(crate) fn push(&mut self, id: CallId, caller: &Caller) {
        let last = &mut self.last_rounds[usize::from(cell_of(caller.key(), QUEUES).0)];
        *last = self.round.max(*last) + 1;
        self.backlog.push(Reverse((*last, id)));
    }

    /// Drops the calls that have ended, once they outnumber the proxy's `pending` calls.
    pub(crate) fn prune(&mut self, pending: usize, is_pending: impl Fn(CallId) -> bool) {
        if self.backlog.len() > 2 * pending + WINDOW {
            self.backlog.retain(|Reverse((_, id))| is_pending(*id));
            // Calls that were never sent must not count against their callers.
            self.last_rounds.fill(0);
        }
    }

    pub(crate) fn can_send(&self) -> bool {
        !self.backlog.is_empty() && self.link.is_ready() && self.load < WINDOW
    }

    pub(crate) fn pop(&mut self) -> Option<CallId> {
        let Reverse((round, id)) = self.backlog.pop()?;
        self.round = round;
        Some(id)
    }

    pub(crate) fn send(&mut self, request: &Request<'_>, sent: Sent, now: Time) -> Correlation {
        if self.load == 0 {
            self.busy_since = now;
        }
        self.load += sent.cost;
        self.link.send(request, sent, Time::NEVER)
    }

    /// Frees the request's share of the window, and returns its calls.
    pub(crate) fn on_reply(
        &mut self,
        correlation: Correlation,
        is_last: bool,
        now: Time,
    ) -> SmallVec<[CallId; 1]> {
        let Some(sent) = self.link.tag_mut(correlation) else { return SmallVec::new() };
        (self.load, self.last_reply) = (self.load - std::mem::take(&mut sent.cost), now);
        match is_last {
            true => self.link.finish(correlation).map(|sent| sent.calls).unwrap_or_default(),
            false => sent.calls.clone(),
        }
    }

    /// Returns whether the connection had been established.
    pub(crate) fn on_lost(&mut self) -> bool {
        self.load = 0;
        std::mem::take(&mut self.was_ready)
    }

    /// When to give up on a leader that answers nothing. A single slow request never closes the connection.
    pub(crate) fn silence_deadline(&self) -> Option<Time> {
        (self.load > 0).then(|| self.busy_since.max(self.last_reply).plus_ms(self.silence_ms_max))
    }
}
