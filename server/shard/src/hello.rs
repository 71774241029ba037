//! Replies to Hellos.
//!
//! Replies are delayed during a leadership change, so that clients learn the result without polling. A client that
//! doubts the current leader waits until this node hears from that leader again, or from its successor.
//!
//! The connection is already accepted and being read. Further input ends the delay, because the Hello reply
//! must precede all other replies.

use std::collections::{BTreeMap, VecDeque};

use lockstep_core::hello::{Accepted, Hosting, Identity, Port, accept, encode_reply};
use lockstep_core::{Cell, ConnectionId, Span, Time};
use lockstep_wire::frame::{Frame, Header};
use lockstep_wire::hello::{Hello, LEADER_WAIT_MS_MAX};
use lockstep_wire::{CellId, Status, Term};

use crate::connections::{Connections, HANDSHAKE_BACKLOG_BYTES_MAX};
use crate::host::Host;
use crate::metrics::ShardMetrics;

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

impl DelayedHellos {
    /// When the next reply is due.
    pub(crate) fn deadline(&self, cells: &BTreeMap<CellId, Cell>, now: Time) -> Time {
        let times = self.queues.iter().map(|(cell, queue)| reply_time(cells.get(cell), queue[0].0, now));
        times.min().unwrap_or(Time::NEVER)
    }
}

fn reply_time(cell: Option<&Cell>, arrived_at: Time, now: Time) -> Time {
    let awaits_leader = cell.is_some_and(|cell| cell.raft().awaits_leader(arrived_at, now));
    if awaits_leader { arrived_at + DELAY_MAX } else { now }
}

/// Borrows the state that a Hello reply needs.
pub(crate) struct HelloResponder<'a, S> {
    pub(crate) delayed: &'a mut DelayedHellos,
    pub(crate) connections: &'a mut Connections<S>,
    pub(crate) metrics: &'a mut ShardMetrics,
    pub(crate) identity: &'a Identity,
    pub(crate) cells: &'a BTreeMap<CellId, Cell>,
    pub(crate) now: Time,
}

impl<S: Copy> HelloResponder<'_, S> {
    /// Replies to an accepted Hello. If it names a `doubted` term, the reply waits for a leader of a later one.
    pub(crate) fn answer(
        &mut self,
        id: ConnectionId,
        head: Header,
        doubted: Option<Term>,
        host: &mut impl Host<Socket = S>,
    ) {
        let is_doubted = self.cells.get(&head.cell).is_some_and(|cell| Some(cell.raft().term()) <= doubted);
        let is_delayed = doubted.is_some()
            && self.awaits_leader(head.cell, if is_doubted { self.now } else { Time(0) })
            && self.delayed.headers.len() < DELAYED_MAX
            && !self.delayed.headers.contains_key(&id);
        if !is_delayed {
            return self.reply(id, head, (Status::Ok, ""), host);
        }
        self.delayed.queues.entry(head.cell).or_default().push_back((self.now, id));
        self.delayed.headers.insert(id, Some(head));
        self.metrics.delayed_hellos += 1;
    }

    /// Tells a connected client again who leads. The connection keeps its cell, role and credentials.
    pub(crate) fn on_repeated_hello(
        &mut self,
        id: ConnectionId,
        cell: CellId,
        frame: &Frame<'_>,
        host: &mut impl Host<Socket = S>,
    ) -> Result<(), String> {
        let hello = Hello::decode(frame.body).map_err(|error| error.to_string())?;
        let accepted = accept(self.identity, self.cells.values(), Port::Client, frame.header.cell, &hello);
        if accepted.map_err(|rejection| rejection.detail)? != Accepted::Client(cell) {
            return Err("a repeated Hello names another cell".to_owned());
        }
        self.release(id, host);
        self.answer(id, frame.header, hello.awaits_leader, host);
        Ok(())
    }

    /// Sends the connection's delayed reply, if it has one.
    pub(crate) fn release(&mut self, id: ConnectionId, host: &mut impl Host<Socket = S>) {
        if let Some(head) = self.delayed.headers.get_mut(&id).and_then(Option::take)
            && self.connections.get(id).is_some_and(|connection| !connection.is_closing())
        {
            self.reply(id, head, (Status::Ok, ""), host);
        }
    }

    /// Sends one iteration's share of the replies that are due.
    pub(crate) fn release_due(&mut self, host: &mut impl Host<Socket = S>) {
        let mut budget = REPLIES_PER_ITERATION;
        let mut queues = std::mem::take(&mut self.delayed.queues);
        queues.retain(|cell, queue| {
            let due = queue.partition_point(|(arrived_at, _)| {
                reply_time(self.cells.get(cell), *arrived_at, self.now) <= self.now
            });
            for (_, id) in queue.drain(..due.min(budget)) {
                self.release(id, host);
                self.delayed.headers.remove(&id);
                budget -= 1;
            }
            !queue.is_empty()
        });
        self.delayed.queues = queues;
    }

    pub(crate) fn reply(
        &mut self,
        id: ConnectionId,
        head: Header,
        (status, detail): (Status, &str),
        host: &mut impl Host<Socket = S>,
    ) {
        // A rejected connection learns nothing about the members.
        let replica = self.cells.get(&head.cell).filter(|_| status == Status::Ok);
        let expects_election = self.awaits_leader(head.cell, Time(0));
        let hosting = Hosting { hosted: host.directory().hosted(), replica, expects_election, members: &[] };
        self.write(id, hosting, head, (status, detail));
    }

    /// Points the connection to the last known members of its cell. That needs no credentials, because only the
    /// cell could check them.
    pub(crate) fn redirect(&mut self, id: ConnectionId, head: Header, host: &mut impl Host<Socket = S>) {
        let node = self.identity.node;
        let mut members = host.directory().members(head.cell).to_vec();
        members.retain(|member| member.node != node);
        let hosting = Hosting { hosted: host.directory().hosted(), members: &members, ..Hosting::default() };
        let detail = format!("node {node} does not host cell {}", head.cell);
        self.write(id, hosting, head, (Status::NotHosted, &detail));
    }

    fn write(&mut self, id: ConnectionId, hosting: Hosting<'_>, head: Header, result: (Status, &str)) {
        self.connections.write_with(id, HANDSHAKE_BACKLOG_BYTES_MAX, |out| {
            encode_reply(self.identity, hosting, head, result, out);
        });
    }

    fn awaits_leader(&self, cell: CellId, since: Time) -> bool {
        self.cells.get(&cell).is_some_and(|cell| cell.raft().awaits_leader(since, self.now))
    }
}
