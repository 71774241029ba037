//! One member of the test cluster.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_wire::{Incarnation, LogIndex, NodeId, RoundId, Term};

use crate::raft::Raft;
use crate::{RecordHead, RecordKind, Span, Time};

/// A member's disk and, while it is running, its Raft node.
pub(super) struct Member {
    pub(super) node: NodeId,
    pub(super) raft: Option<Raft>,
    pub(super) incarnation: Incarnation,
    /// Applies from the next start.
    pub(super) leader_priority: u8,
    pub(super) disk_delay: Span,
    pub(super) is_disk_stuck: bool,
    pub(super) reports: BTreeSet<String>,
    pub(super) has_stopped: bool,
    /// The process is suspended and its events are queued until this time.
    pub(super) paused_until: Time,
    pub(super) log_reads: usize,
    pub(super) generation: u64,
    pub(super) records: Vec<(RecordHead, Vec<u8>)>,
    pub(super) records_durable: usize,
    pub(super) disk_free_at: Time,
    /// The log that results from replaying the durable records.
    pub(super) disk_log: Vec<(Term, Vec<u8>)>,
    /// The log before the last rollback, on which a leader may have relied.
    pub(super) lost_log: Vec<(Term, Vec<u8>)>,
    pub(super) applied: u64,
    pub(super) rounds: BTreeMap<RoundId, LogIndex>,
}

impl Member {
    pub(super) fn new(node: u16) -> Member {
        Member {
            node: NodeId(node),
            raft: None,
            incarnation: Incarnation([u8::try_from(node).unwrap(); 16]),
            leader_priority: 1,
            disk_delay: Span(100_000),
            is_disk_stuck: false,
            reports: BTreeSet::new(),
            has_stopped: false,
            paused_until: Time(0),
            log_reads: 0,
            generation: 0,
            records: Vec::new(),
            records_durable: 0,
            disk_free_at: Time(0),
            disk_log: Vec::new(),
            lost_log: Vec::new(),
            applied: 0,
            rounds: BTreeMap::new(),
        }
    }

    /// Makes the first `records` records durable.
    pub(super) fn persist(&mut self, records: usize) {
        while self.records_durable < records {
            let (head, payload) = &self.records[self.records_durable];
            match head.kind {
                RecordKind::Entry => self.disk_log.push((head.term, payload.clone())),
                RecordKind::Truncate => self.disk_log.truncate(usize::try_from(head.index.0 - 1).unwrap()),
                RecordKind::HardState
                | RecordKind::Snapshot
                | RecordKind::Manifest
                | RecordKind::Bootstrapped
                | RecordKind::Retired => {}
            }
            self.records_durable += 1;
        }
    }
}

/// A copy of a member's directory.
pub(super) struct Disk {
    pub(super) records: Vec<(RecordHead, Vec<u8>)>,
    pub(super) log: Vec<(Term, Vec<u8>)>,
}
