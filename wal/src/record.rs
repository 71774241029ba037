//! Log records and their encoding.
//!
//! Payloads are opaque and at most `PAYLOAD_BYTES_MAX` long. Records are covered by their batch's checksum.

use std::fmt;

use lockstep_wire::{CellId, LogIndex, RecordKind, Term};

use crate::bytes::{get_u16, get_u32, get_u64, length_u32};
use crate::layout::{PAYLOAD_BYTES_MAX, RECORD_HEADER_BYTES};

/// A log sequence number. Counts a shard's records from 1, across all cells and restarts. 0 precedes the
/// first record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Lsn(pub u64);

impl fmt::Display for Lsn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Record kinds that are *carried* forward: a cell's newest record of each kind is rewritten before its
/// segment is recycled.
pub const CARRIED_KINDS: [RecordKind; 5] = [
    RecordKind::HardState,
    RecordKind::Snapshot,
    RecordKind::Manifest,
    RecordKind::Bootstrapped,
    RecordKind::Retired,
];

pub(crate) const RETIRED_SLOT: usize = 4;

/// The index of `kind` in [`CARRIED_KINDS`].
pub(crate) fn carried_slot(kind: RecordKind) -> Option<usize> {
    match kind {
        RecordKind::Entry | RecordKind::Truncate => None,
        RecordKind::HardState => Some(0),
        RecordKind::Snapshot => Some(1),
        RecordKind::Manifest => Some(2),
        RecordKind::Bootstrapped => Some(3),
        RecordKind::Retired => Some(RETIRED_SLOT),
    }
}

/// A log record with a borrowed payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record<'a> {
    /// The owning cell.
    pub cell: CellId,
    /// The record type.
    pub kind: RecordKind,
    /// The term of an entry or snapshot. Caller-defined for other kinds.
    pub term: Term,
    /// The index of an entry or snapshot, or the first truncated index. Caller-defined for other kinds.
    pub index: LogIndex,
    /// Opaque data, at most `PAYLOAD_BYTES_MAX` long.
    pub payload: &'a [u8],
}

/// Offset of the kind in the record header.
pub(crate) const KIND_OFFSET: usize = 6;

impl Record<'_> {
    pub(crate) fn encoded_bytes(&self) -> usize {
        RECORD_HEADER_BYTES + self.payload.len()
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        assert!(self.payload.len() <= PAYLOAD_BYTES_MAX, "the payload's length was checked when appended");
        out.extend_from_slice(&length_u32(self.payload.len()).to_le_bytes());
        out.extend_from_slice(&self.cell.0.to_le_bytes());
        out.extend_from_slice(&[self.kind.code(), 0]);
        out.extend_from_slice(&self.term.0.to_le_bytes());
        out.extend_from_slice(&self.index.0.to_le_bytes());
        out.extend_from_slice(self.payload);
    }

    /// Decodes the first record and returns it with the remaining bytes. Returns `None` if it is incomplete
    /// or malformed.
    pub(crate) fn decode(bytes: &[u8]) -> Option<(Record<'_>, &[u8])> {
        let (header, rest) = bytes.split_at_checked(RECORD_HEADER_BYTES)?;
        let len = get_u32(header, 0) as usize;
        if len > PAYLOAD_BYTES_MAX || header[7] != 0 {
            return None;
        }
        let (payload, rest) = rest.split_at_checked(len)?;
        let record = Record {
            cell: CellId(get_u16(header, 4)),
            kind: RecordKind::from_code(header[KIND_OFFSET])?,
            term: Term(get_u64(header, 8)),
            index: LogIndex(get_u64(header, 16)),
            payload,
        };
        Some((record, rest))
    }
}

/// A record with an owned payload. Its cell and kind are implied by its container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoggedRecord {
    /// The record's position in the shard's log.
    pub lsn: Lsn,
    /// See [`Record::term`].
    pub term: Term,
    /// See [`Record::index`].
    pub index: LogIndex,
    /// See [`Record::payload`].
    pub payload: Vec<u8>,
}

impl LoggedRecord {
    pub(crate) fn new(lsn: Lsn, record: &Record<'_>) -> LoggedRecord {
        LoggedRecord { lsn, term: record.term, index: record.index, payload: record.payload.to_vec() }
    }
}
