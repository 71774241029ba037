//! The cost of a client's TLS handshake. Like the real acceptor, a node computes one at a time, in arrival
//! order, and skips those whose client has closed the connection.

use std::collections::{BTreeMap, VecDeque};

use super::World;
use super::network::{End, WireId};
use super::schedule::Event;

#[derive(Debug, Default)]
pub(super) struct Handshakes {
    /// By node. The first of each queue is in progress.
    queues: BTreeMap<usize, VecDeque<WireId>>,
    /// Connections that have joined a queue.
    pub(super) queued: u64,
    /// Handshakes that a node has paid for.
    pub(super) computed: u64,
}

impl World {
    pub(super) fn queue_handshake(&mut self, node: usize, wire: WireId) {
        self.handshakes.queued += 1;
        let queue = self.handshakes.queues.entry(node).or_default();
        queue.push_back(wire);
        if queue.len() == 1 {
            self.fabric.schedule.after(self.plan.handshake_cost, Event::HandshakeDone { node });
        }
    }

    /// Returns the connection whose handshake has ended, and starts the next.
    pub(super) fn finish_handshake(&mut self, node: usize) -> WireId {
        self.handshakes.computed += 1;
        let queue = self.handshakes.queues.entry(node).or_default();
        let wire = queue.pop_front().expect("a handshake is in progress");
        queue.retain(|wire| self.fabric.network.is_open(*wire, End::Dialer));
        if !queue.is_empty() {
            self.fabric.schedule.after(self.plan.handshake_cost, Event::HandshakeDone { node });
        }
        wire
    }
}
