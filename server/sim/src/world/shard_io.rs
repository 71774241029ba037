//! The I/O state of one simulated shard: its undelivered input, its connections and its pending WAL records.

use std::collections::{BTreeMap, VecDeque};

use lockstep_core::{ConnectionId, Time};
use lockstep_shard::Event;
use lockstep_wal::disk::OpId;
use lockstep_wal::{Log, Lsn};
use lockstep_wire::frame::Assembler;
use lockstep_wire::limit::STREAM_FRAME_BYTES_MAX;
use lockstep_wire::stream::{StreamId, StreamMessage};
use lockstep_wire::{CellId, CellSet, LogIndex, Term};

use super::network::WireId;
use super::process::Arrival;
use super::sockets::Sockets;
use crate::oracle::majority::HardState;

/// An appended record that is not durable yet.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingRecord {
    pub(super) lsn: Lsn,
    pub(super) cell: CellId,
    pub(super) index: LogIndex,
    pub(super) term: Term,
    /// A snapshot record covers all entries through `index`.
    pub(super) is_snapshot: bool,
}

/// How a client's requests reach a node: on a wire of its own, or in a stream on another member's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Channel {
    pub(super) wire: WireId,
    pub(super) stream: Option<StreamId>,
}

#[derive(Debug, Default)]
pub(super) struct ShardIo {
    pub(super) number: u16,
    pub(super) pending_records: VecDeque<PendingRecord>,
    pub(super) pending_hard_states: VecDeque<(Lsn, CellId, HardState)>,
    pub(super) pending_manifests: VecDeque<(Lsn, CellId)>,
    /// The cells whose `Retired` records may not be durable yet, each with an LSN before its record.
    pub(super) retiring: BTreeMap<CellId, Lsn>,
    /// The end of the log after the iteration that appended the last of those records.
    retiring_until: Option<Lsn>,
    pub(super) appended: Lsn,
    pub(super) durable: Lsn,
    pub(super) durable_at_last_check: Lsn,
    /// In-flight operations, and whether each is a read.
    pub(super) disk_ops: BTreeMap<OpId, bool>,
    /// Undelivered input, with the local arrival time.
    pub(super) inbox: VecDeque<(Arrival, Time)>,
    /// Number of arrivals delivered to the shard or its sockets.
    pub(super) delivered: u64,
    /// Send and close completions for the next iteration.
    pub(super) completions: Vec<Event<'static, WireId>>,
    /// The value that `delivered` must reach before barriers complete.
    pub(super) receive_barrier: Option<u64>,
    /// The arrival count when each cell last requested a barrier.
    pub(super) arrived_at_barrier: BTreeMap<CellId, u64>,
    pub(super) sockets: Sockets,
    pub(super) wires: BTreeMap<ConnectionId, WireId>,
    pub(super) connections: BTreeMap<WireId, ConnectionId>,
    /// The cell of each client connection.
    pub(super) client_cells: BTreeMap<WireId, CellId>,
    /// The forwarded clients that the shard has ever admitted.
    pub(super) forwarded: BTreeMap<ConnectionId, Channel>,
}

impl ShardIo {
    pub(super) fn new(number: u16) -> ShardIo {
        ShardIo { number, ..ShardIo::default() }
    }

    pub(super) fn on_retiring(&mut self, cell: CellId) {
        self.retiring.insert(cell, self.appended);
        self.retiring_until = None;
    }

    /// Returns the cells whose retirement has become durable. Call this after each iteration.
    pub(super) fn poll_retired(&mut self, log: &Log) -> Option<CellSet> {
        let until = *self.retiring_until.get_or_insert(log.appended());
        (!self.retiring.is_empty() && log.durable() >= until)
            .then(|| std::mem::take(&mut self.retiring).into_keys().collect())
    }

    /// Total number of arrivals, delivered or not.
    pub(super) fn arrived(&self) -> u64 {
        self.delivered + self.inbox.len() as u64
    }

    /// Whether another iteration must run immediately.
    pub(super) fn is_unfinished(&self) -> bool {
        self.receive_barrier.is_some() || !self.inbox.is_empty() || self.sockets.next_ready().is_some()
    }

    /// Undelivered input that arrived before the cell's last barrier request.
    pub(super) fn unread(&self, cell: CellId) -> impl Iterator<Item = &Arrival> {
        let arrived_at_barrier = self.arrived_at_barrier.get(&cell).copied().unwrap_or_default();
        let count =
            usize::try_from(arrived_at_barrier.saturating_sub(self.delivered)).expect("count fits in usize");
        self.inbox.iter().take(count).map(|(arrival, _)| arrival)
    }

    /// The shard's id for a wire, unless the shard has closed it.
    pub(super) fn connection(&self, wire: WireId) -> Option<ConnectionId> {
        self.connections.get(&wire).copied()
    }

    pub(super) fn channel(&self, id: ConnectionId) -> Option<Channel> {
        let direct = self.wires.get(&id).map(|wire| Channel { wire: *wire, stream: None });
        direct.or_else(|| self.forwarded.get(&id).copied())
    }

    /// The frames that the clients of `cell` have sent in an arrival, directly or through another member.
    pub(super) fn client_input(&self, arrival: &Arrival, cell: CellId) -> Vec<(ConnectionId, Vec<u8>)> {
        let &Arrival::Bytes { wire, ref bytes } = arrival else { return Vec::new() };
        if self.client_cells.get(&wire) == Some(&cell) {
            return self.connection(wire).map(|id| (id, bytes.clone())).into_iter().collect();
        }
        let mut assembler = Assembler::default();
        let mut rest = &bytes[..];
        let mut input = Vec::new();
        while let Ok(Some(frame)) = assembler.next(&mut rest, STREAM_FRAME_BYTES_MAX) {
            let channel = Channel { wire, stream: Some(StreamId(frame.header.correlation.0)) };
            if frame.header.cell == cell
                && let Ok(StreamMessage::Frames(frames)) = StreamMessage::decode(&frame)
                && let Some((id, _)) = self.forwarded.iter().find(|(_, other)| **other == channel)
            {
                input.push((*id, frames.to_vec()));
            }
        }
        input
    }

    pub(super) fn connect(&mut self, id: ConnectionId, wire: WireId) {
        self.wires.insert(id, wire);
        self.connections.insert(wire, id);
    }
}
