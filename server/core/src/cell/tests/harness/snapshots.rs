//! The harness's snapshot storage and log recycling. A stored snapshot reads back intact unless a test
//! corrupts it.

use std::collections::BTreeMap;

use lockstep_wire::frame::Assembler;
use lockstep_wire::limit::PEER_FRAME_BYTES_MAX;
use lockstep_wire::peer::kind;
use lockstep_wire::{LogIndex, NodeId, SnapshotId};

use super::{Delivery, ELECTION_MIN, Harness};
use crate::table::Table;
use crate::{Input, LogRead, RecordHead, RecordKind, SnapshotRead};

/// The chunks of each stored snapshot.
#[derive(Default)]
pub(super) struct Stored(BTreeMap<SnapshotId, Vec<Vec<u8>>>);

impl Stored {
    /// The newest snapshot, with or without a snapshot record.
    pub(super) fn newest(&self) -> Option<SnapshotId> {
        self.0.keys().copied().max_by_key(|id| id.index)
    }

    /// Passes a snapshot's bytes to `visit`, in order.
    pub(super) fn read(&self, id: SnapshotId, visit: &mut dyn FnMut(&[u8])) -> Result<(), String> {
        let chunks = self.0.get(&id).ok_or("snapshot not found")?;
        chunks.iter().for_each(|chunk| visit(chunk));
        Ok(())
    }
}

/// A member's snapshot storage.
#[derive(Default)]
pub(super) struct SnapshotDisk {
    staging: Vec<Vec<u8>>,
    pub(super) stored: Stored,
    /// Chunk write completions withheld by the test.
    held: Option<Vec<Delivery>>,
    is_full: bool,
    /// Snapshot load errors from the last start.
    pub(super) load_errors: Vec<String>,
}

impl SnapshotDisk {
    /// The last two recorded snapshots, newest first. The older one is included only if the log continues
    /// from it.
    pub(super) fn recorded(&self, records: &[(RecordHead, Vec<u8>)]) -> Vec<SnapshotId> {
        let of_kind = |kind| records.iter().map(|(head, _)| *head).filter(move |head| head.kind == kind);
        let snapshot_heads: Vec<RecordHead> = of_kind(RecordKind::Snapshot).collect();
        let first = of_kind(RecordKind::Entry).map(|head| head.index).min();
        let is_reached = |head: &&RecordHead| first.is_some_and(|first| first <= head.index.next());
        let newest = snapshot_heads.last().into_iter();
        let previous = snapshot_heads.iter().rev().skip(1).take(1).filter(is_reached);
        newest.chain(previous).map(|head| SnapshotId { index: head.index, term: head.term }).collect()
    }

    pub(super) fn clear_staging(&mut self) {
        self.staging.clear();
        self.held = self.held.take().map(|_| Vec::new());
    }
}

impl Harness {
    pub(super) fn stage(
        &mut self,
        node: NodeId,
        snapshot: SnapshotId,
        chunk: u32,
        is_last: bool,
        bytes: &[u8],
    ) {
        let disk = &mut self.node(node).snapshots;
        if chunk == 0 {
            disk.staging.clear();
        }
        assert_eq!(disk.staging.len(), chunk as usize, "chunks are staged in order, one at a time");
        disk.staging.push(bytes.to_vec());
        let staged = Delivery::Staged { node, snapshot, chunk, is_last };
        match &mut disk.held {
            Some(held) => held.push(staged),
            None => self.queue.push_back(staged),
        }
    }

    pub(super) fn drop_snapshot(&mut self, node: NodeId) {
        self.node(node).snapshots.clear_staging();
        self.queue
            .retain(|delivery| !matches!(delivery, Delivery::Staged { node: owner, .. } if *owner == node));
    }

    pub(super) fn on_staged(&mut self, node: NodeId, snapshot: SnapshotId, chunk: u32, is_last: bool) {
        let disk = &mut self.node(node).snapshots;
        if disk.is_full {
            disk.staging.clear();
            return self.step(node.0, Input::SnapshotDropped { snapshot });
        }
        if is_last {
            disk.stored.0.insert(snapshot, std::mem::take(&mut disk.staging));
            self.step(node.0, Input::SnapshotStored { snapshot });
        } else {
            self.step(node.0, Input::SnapshotStaged { snapshot, chunk });
        }
    }

    pub(super) fn read_snapshot(&mut self, node: NodeId, snapshot: SnapshotId, chunk: u32) {
        let stored = self.node(node).snapshots.stored.0.get(&snapshot).cloned().unwrap_or_default();
        let bytes = stored.get(chunk as usize);
        let found = bytes.map(|bytes| (&bytes[..], chunk as usize + 1 == stored.len()));
        self.step(node.0, Input::SnapshotRead(SnapshotRead { snapshot, chunk, found }));
    }

    /// Asserts that a snapshot record refers to a stored snapshot, and either matches an earlier entry or
    /// snapshot record, or directly follows a truncation.
    pub(super) fn check_snapshot_record(&mut self, node: NodeId, head: &RecordHead) {
        if head.kind != RecordKind::Snapshot {
            return;
        }
        let this = self.node(node);
        let id = SnapshotId { index: head.index, term: head.term };
        assert!(this.snapshots.stored.0.contains_key(&id), "snapshot {id} is recorded but not stored");
        let last =
            this.records.last().map(|(head, _)| *head).expect("bootstrap records precede a snapshot record");
        let is_in_log = this.records.iter().any(|(other, _)| {
            let kinds = [RecordKind::Entry, RecordKind::Snapshot];
            kinds.contains(&other.kind) && (other.index, other.term) == (head.index, head.term)
        });
        assert!(is_in_log || last.kind == RecordKind::Truncate, "snapshot record {id} follows {last:?}");
    }

    /// Completes a log read from the entries that have not been recycled.
    pub(super) fn read_log(&mut self, node: NodeId, first: LogIndex, bytes_max: usize) {
        let records = &self.node(node).records;
        let mut entries = Vec::new();
        let mut next = first;
        let mut bytes = 0;
        for (head, payload) in records.iter().filter(|(head, _)| head.kind == RecordKind::Entry) {
            if head.index == next && (entries.is_empty() || bytes + payload.len() <= bytes_max) {
                entries.push((head.term, payload.clone()));
                bytes += payload.len();
                next = next.next();
            }
        }
        let entries: Vec<_> = entries.iter().map(|(term, payload)| (*term, &payload[..])).collect();
        let entries = (!entries.is_empty()).then_some(&entries[..]);
        self.step(node.0, Input::LogRead(LogRead { first, entries }));
    }

    pub(super) fn count_chunk(&mut self, mut frame: &[u8]) {
        let mut assembler = Assembler::default();
        let frame = assembler.next(&mut frame, PEER_FRAME_BYTES_MAX).unwrap().unwrap();
        self.chunks_sent += usize::from(frame.header.kind == kind::SNAPSHOT_CHUNK);
    }

    /// Total number of snapshot chunks sent between members.
    pub(in super::super) fn chunks_sent(&self) -> usize {
        self.chunks_sent
    }

    /// Breaks the link between two members, dropping frames in flight.
    pub(in super::super) fn break_link(&mut self, a: u16, b: u16) {
        for (node, peer) in [(a, b), (b, a)] {
            self.step(node, Input::LinkDown { peer: NodeId(peer), is_refused: false });
        }
        self.queue.retain(|delivery| {
            let Delivery::Frame { from, to, .. } = delivery else { return true };
            ![(a, b), (b, a)].contains(&(from.0, to.0))
        });
        self.settle();
    }

    pub(in super::super) fn heal_link(&mut self, a: u16, b: u16) {
        for (node, peer) in [(a, b), (b, a)] {
            self.step(node, Input::LinkUp { peer: NodeId(peer), election_timeout: ELECTION_MIN });
        }
        self.settle();
    }

    /// Triggers a snapshot and settles.
    pub(in super::super) fn take_snapshot(&mut self, node: u16) {
        self.step(node, Input::SnapshotDue);
        self.settle();
    }

    /// A member's stored snapshots, oldest first.
    pub(in super::super) fn snapshots(&self, node: u16) -> Vec<SnapshotId> {
        self.nodes[usize::from(node) - 1].snapshots.stored.0.keys().copied().collect()
    }

    /// The bytes of a member's snapshot.
    pub(in super::super) fn snapshot_bytes(&self, node: u16, snapshot: SnapshotId) -> Vec<u8> {
        self.nodes[usize::from(node) - 1].snapshots.stored.0[&snapshot].concat()
    }

    /// Initializes an unstarted member's disk with a snapshot of `table`, a truncate record and the snapshot
    /// record.
    pub(in super::super) fn seed_from_snapshot(
        &mut self,
        node: u16,
        snapshot: SnapshotId,
        table: &mut Table,
    ) {
        let mut bytes = Vec::new();
        table.begin_snapshot();
        assert!(table.write_snapshot(&mut bytes, usize::MAX), "all of it fits");
        let this = self.node(NodeId(node));
        this.snapshots.stored.0.insert(snapshot, vec![bytes]);
        let SnapshotId { index, term } = snapshot;
        let heads = [(RecordKind::Truncate, LogIndex(1)), (RecordKind::Snapshot, index)];
        this.records = heads.map(|(kind, index)| (RecordHead { kind, term, index }, Vec::new())).to_vec();
        this.records_durable = this.records.len();
    }

    /// Drops a member's entries up to `through`, as the WAL does after a snapshot.
    pub(in super::super) fn recycle(&mut self, node: u16, through: LogIndex) {
        let this = self.node(NodeId(node));
        assert_eq!(this.records_durable, this.records.len(), "cannot recycle with writes in flight");
        this.records.retain(|(head, _)| head.kind != RecordKind::Entry || head.index > through);
        this.records_durable = this.records.len();
    }

    /// Deletes a snapshot, as the WAL does when newer ones replace it.
    pub(in super::super) fn remove_snapshot(&mut self, node: u16, snapshot: SnapshotId) {
        self.node(NodeId(node)).snapshots.stored.0.remove(&snapshot).expect("the snapshot exists");
    }

    /// Flips a bit in a snapshot of a member.
    pub(in super::super) fn corrupt_snapshot(&mut self, node: u16, snapshot: SnapshotId) {
        let chunks =
            self.node(NodeId(node)).snapshots.stored.0.get_mut(&snapshot).expect("the snapshot exists");
        let chunk = chunks.last_mut().expect("a snapshot has at least one chunk");
        *chunk.last_mut().expect("a chunk is not empty") ^= 1;
    }

    /// Withholds a member's chunk write completions.
    pub(in super::super) fn hold_snapshots(&mut self, node: u16) {
        self.node(NodeId(node)).snapshots.held = Some(Vec::new());
    }

    /// Completes the next withheld chunk write. Returns whether there was one.
    pub(in super::super) fn release_chunk(&mut self, node: u16) -> bool {
        let held = self.node(NodeId(node)).snapshots.held.as_mut().expect("the disk is held");
        if held.is_empty() {
            return false;
        }
        let staged = held.remove(0);
        self.queue.push_back(staged);
        self.settle();
        true
    }

    pub(in super::super) fn release_snapshots(&mut self, node: u16) {
        let held = self.node(NodeId(node)).snapshots.held.take().expect("the disk is held");
        self.queue.extend(held);
        self.settle();
    }

    /// Sets whether a member's snapshot writes fail for lack of space.
    pub(in super::super) fn fill_disk(&mut self, node: u16, is_full: bool) {
        self.node(NodeId(node)).snapshots.is_full = is_full;
    }

    /// Snapshot load errors from a member's last start.
    pub(in super::super) fn load_errors(&self, node: u16) -> &[String] {
        &self.nodes[usize::from(node) - 1].snapshots.load_errors
    }
}
