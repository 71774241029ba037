//! The event queue, ordered by simulated time.
//!
//! Ties run in insertion order, which keeps runs deterministic. Events cannot be cancelled, so handlers must
//! ignore stale ones.

use std::cmp::Ordering;
use std::collections::BinaryHeap;

use lockstep_wire::{CellId, Epoch};

use lockstep_wal::memory::Ticket;

use super::fault::Fault;
use super::groups::Notice;
use super::network::{End, WireId};

/// Global simulated time in ns since the start of the run. Production code sees only local clocks.
pub type SimTime = u64;

/// One millisecond.
pub const MS: SimTime = 1_000_000;

/// A simulation event.
#[derive(Debug)]
pub enum Event {
    /// The operator changes a node's version, or raises the feature level.
    Upgrade,
    /// A step of a move reaches a cell from another cell on the same node.
    Relay {
        /// The node index.
        node: usize,
        /// The recipient.
        cell: CellId,
        /// The encoded step.
        step: Vec<u8>,
        /// The cluster's epoch when the step was sent.
        epoch: Epoch,
    },
    /// A removal notice from before a restore arrives.
    Notice(Notice),
    /// Data arrives on a connection.
    Arrive {
        /// The connection.
        wire: WireId,
        /// The receiving end.
        end: End,
        /// The data.
        bytes: Vec<u8>,
    },
    /// A connection attempt reaches its target.
    Dial {
        /// The connection.
        wire: WireId,
    },
    /// A node has computed a client's handshake.
    HandshakeDone {
        /// The node index.
        node: usize,
    },
    /// The result of a connection attempt reaches the dialer.
    DialResult {
        /// The connection.
        wire: WireId,
        /// Whether the connection was refused.
        is_refused: bool,
    },
    /// An end learns that its connection is closed.
    Closed {
        /// The connection.
        wire: WireId,
        /// The notified end.
        end: End,
    },
    /// The timeout for unacknowledged data fires.
    Unacknowledged {
        /// The connection.
        wire: WireId,
        /// The sending end.
        end: End,
        /// When the data was sent.
        since: SimTime,
    },
    /// A disk operation completes.
    DiskDone {
        /// The node index.
        node: usize,
        /// The incarnation of the submitting process.
        incarnation: u64,
        /// The submitting shard.
        shard: u16,
        /// The operation.
        ticket: Ticket,
    },
    /// A node runs one event-loop iteration.
    Iteration {
        /// The node index.
        node: usize,
    },
    /// A client's timer fires.
    Wake {
        /// The client index.
        client: usize,
    },
    /// A write reaches a protected resource.
    ResourceWrite(crate::oracle::exclusion::Write),
    /// A fault begins or ends.
    Fault(Fault),
    /// The nemesis generates a fault.
    Nemesis,
    /// The operator attempts a membership change.
    Operate,
}

#[derive(Debug)]
struct Scheduled {
    at: SimTime,
    sequence: u64,
    event: Event,
}

impl PartialEq for Scheduled {
    fn eq(&self, other: &Scheduled) -> bool {
        (self.at, self.sequence) == (other.at, other.sequence)
    }
}

impl Eq for Scheduled {}

impl PartialOrd for Scheduled {
    fn partial_cmp(&self, other: &Scheduled) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Scheduled {
    /// Reversed, because `BinaryHeap` is a max-heap.
    fn cmp(&self, other: &Scheduled) -> Ordering {
        (other.at, other.sequence).cmp(&(self.at, self.sequence))
    }
}

/// The pending events and the current time.
#[derive(Debug, Default)]
pub struct Schedule {
    now: SimTime,
    last_sequence: u64,
    heap: BinaryHeap<Scheduled>,
}

impl Schedule {
    /// The current simulated time.
    pub fn now(&self) -> SimTime {
        self.now
    }

    /// Schedules an event at `at`, or now if that is in the past.
    pub fn at(&mut self, at: SimTime, event: Event) {
        self.last_sequence += 1;
        self.heap.push(Scheduled { at: at.max(self.now), sequence: self.last_sequence, event });
    }

    /// Schedules an event `span` ns from now.
    pub fn after(&mut self, span: u64, event: Event) {
        self.at(self.now.saturating_add(span), event);
    }

    /// Pops the next event due by `until` and advances time to it. If there is none, advances to `until`.
    pub fn poll(&mut self, until: SimTime) -> Option<Event> {
        if self.heap.peek().is_none_or(|next| next.at > until) {
            self.now = self.now.max(until);
            return None;
        }
        let next = self.heap.pop().expect("heap is not empty");
        self.now = next.at;
        Some(next.event)
    }
}
