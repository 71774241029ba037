//! Delays Hello replies during a leadership change, so that clients learn the result without polling. A client that
//! doubts the current leader waits until this node hears from that leader again, or from its successor.
//!
//! The connection is already accepted and being read. Further input ends the delay, because the Hello reply
//! must precede all other replies.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Debug;

use lockstep_core::{ConnectionId, Span, Time};
use lockstep_wire::frame::Header;
use lockstep_wire::hello::LEADER_WAIT_MS_MAX;
use lockstep_wire::{CellId, Status, Term};

use crate::host::Host;
use crate::shard::Shard;

/// Beyond this many delayed replies per shard, a Hello is answered immediately.
pub(crate) const DELAYED_MAX: usize = 16_384;
pub(crate) const REPLIES_PER_ITERATION: usize = 1_024;
const DELAY_MAX: Span = Span::from_ms(LEADER_WAIT_MS_MAX);

#[derive(Debug, Default)]
pub(crate) struct DelayedHellos {
    /// The connections in the queues, each at most once, with the header of the Hello until it is answered.
    headers: BTreeMap<ConnectionId, Option<Header>>,
    /// Non-empty queues of arrival times, oldest first. Closed and answered connections stay until their turn.
    queues: BTreeMap<CellId, VecDeque<(Time, ConnectionId)>>,
}

impl<S: Copy + Debug> Shard<S> {
    /// Replies to an accepted Hello. If it names a `doubted` term, the reply waits for a leader of a later one.
    pub(crate) fn answer_hello(
        &mut self,
        id: ConnectionId,
        head: Header,
        doubted: Option<Term>,
        host: &mut impl Host<Socket = S>,
    ) {
        let is_doubted = self.cells.get(&head.cell).is_some_and(|cell| Some(cell.raft().term()) <= doubted);
        let is_delayed = doubted.is_some()
            && self.awaits_leader(head.cell, if is_doubted { self.now } else { Time(0) })
            && self.delayed_hellos.headers.len() < DELAYED_MAX
            && !self.delayed_hellos.headers.contains_key(&id);
        if !is_delayed {
            return self.reply_to_hello(id, head, (Status::Ok, ""), host);
        }
        self.delayed_hellos.queues.entry(head.cell).or_default().push_back((self.now, id));
        self.delayed_hellos.headers.insert(id, Some(head));
        self.metrics.delayed_hellos += 1;
    }

    /// Sends the connection's delayed reply, if it has one.
    pub(crate) fn release_hello(&mut self, id: ConnectionId, host: &mut impl Host<Socket = S>) {
        if let Some(head) = self.delayed_hellos.headers.get_mut(&id).and_then(Option::take)
            && self.connections.get(id).is_some_and(|connection| !connection.is_closing())
        {
            self.reply_to_hello(id, head, (Status::Ok, ""), host);
        }
    }

    /// Sends one iteration's share of the replies that are due.
    pub(crate) fn release_due_hellos(&mut self, host: &mut impl Host<Socket = S>) {
        let mut budget = REPLIES_PER_ITERATION;
        let mut queues = std::mem::take(&mut self.delayed_hellos.queues);
        queues.retain(|cell, queue| {
            let due =
                queue.partition_point(|(arrived_at, _)| self.reply_time(*cell, *arrived_at) <= self.now);
            for (_, id) in queue.drain(..due.min(budget)) {
                self.release_hello(id, host);
                self.delayed_hellos.headers.remove(&id);
                budget -= 1;
            }
            !queue.is_empty()
        });
        self.delayed_hellos.queues = queues;
    }

    /// When the next reply is due.
    pub(crate) fn hello_deadline(&self) -> Time {
        let queues = self.delayed_hellos.queues.iter();
        queues.map(|(cell, queue)| self.reply_time(*cell, queue[0].0)).min().unwrap_or(Time::NEVER)
    }

    fn reply_time(&self, cell: CellId, arrived_at: Time) -> Time {
        if self.awaits_leader(cell, arrived_at) { arrived_at + DELAY_MAX } else { self.now }
    }

    pub(crate) fn awaits_leader(&self, cell: CellId, since: Time) -> bool {
        self.cells.get(&cell).is_some_and(|cell| cell.raft().awaits_leader(since, self.now))
    }
}
