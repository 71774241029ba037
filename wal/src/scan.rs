//! The read-only log scan shared by recovery and inspection.
//!
//! The visitor receives every record exactly once, in order. `decision` classifies damage, and `recovery`
//! makes repairs.

use lockstep_wire::RecordKind;

use crate::batch::{Batch, Remains, claimed_batch, claimed_extent_bytes};
use crate::catalog::{Catalog, Position, SnapshotGap};
use crate::decision::{Decision, End, Evidence, NextHeader, decide};
use crate::disk::{FileName, SegmentSequence, ShardId, StorageRead};
use crate::error::{Damage, RecordLocation, RecoveryError};
use crate::layout::{BATCH_BYTES_MAX, BLOCK_BYTES};
use crate::log::Tail;
use crate::record::{Lsn, Record};
use crate::recovery::{SegmentInspection, SegmentState};
use crate::sector::{self, Sector};
use crate::superblock::{SegmentHeader, Superblock};

/// Callback that receives the recovered records in order. They are valid only if the scan succeeds.
pub type Visitor<'a> = dyn FnMut(Lsn, Record<'_>) + 'a;

/// Size of the read buffer.
const WINDOW_BYTES: usize = 4 * BATCH_BYTES_MAX;

/// A segment after the tail.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Spare {
    pub(crate) sequence: SegmentSequence,
    pub(crate) bytes: u64,
    pub(crate) has_header: bool,
}

/// The result of a scan.
#[derive(Debug)]
pub(crate) struct Scan {
    pub(crate) catalog: Catalog,
    pub(crate) tail: Tail,
    pub(crate) last_lsn: Lsn,
    pub(crate) announced_oldest: SegmentSequence,
    pub(crate) spares: Vec<Spare>,
    pub(crate) segments: Vec<SegmentInspection>,
    pub(crate) has_staging: bool,
    /// What follows the last valid batch.
    pub(crate) remains: Remains,
}

/// What a scan does with a last batch that is damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DamagedLastBatch {
    Reject,
    Drop,
}

/// Scans all segments of the shard.
pub(crate) fn scan(
    storage: &mut dyn StorageRead,
    superblock: &Superblock,
    shard: ShardId,
    damaged_last_batch: DamagedLastBatch,
    visitor: &mut Visitor<'_>,
) -> Result<Scan, RecoveryError> {
    let mut segments = Vec::new();
    let mut has_staging = false;
    for (file, bytes) in storage.list().map_err(RecoveryError::disk(None))? {
        match file {
            FileName::Segment { shard: owner, sequence } if owner == shard => {
                segments.push((sequence, bytes))
            }
            FileName::Staging { shard: owner } => has_staging |= owner == shard,
            FileName::Segment { .. }
            | FileName::Snapshot { .. }
            | FileName::SnapshotStaging { .. }
            | FileName::Superblock
            | FileName::SuperblockStaging
            | FileName::FormatMarker => {}
        }
    }
    segments.sort_unstable();
    let &[(first, _), ..] = segments.as_slice() else {
        return Err(RecoveryError::NoSegments { shard });
    };
    let mut scanner = Scanner {
        storage,
        superblock,
        shard,
        damaged_last_batch,
        catalog: Catalog::new(first == SegmentSequence(1)),
        chain: (first == SegmentSequence(1)).then_some(Chain {
            batch_sequence: 1,
            checksum: 0,
            lsn: Lsn(1),
            salt: None,
        }),
        announced_oldest: first,
        last_entry: None,
        remains: Remains::Nothing,
        segments: Vec::with_capacity(segments.len()),
    };
    if !scanner.has_header(first, segments[0].1)? {
        return Err(RecoveryError::BadSegmentHeader { file: scanner.file(first) });
    }
    for (at, &(sequence, bytes)) in segments.iter().enumerate() {
        if bytes != superblock.segment_bytes {
            return Err(RecoveryError::SegmentLength { file: scanner.file(sequence), bytes });
        }
        if let Some(tail) = scanner.scan_segment(sequence, &segments[at + 1..], visitor)? {
            let spares = scanner.spares(&segments[at + 1..])?;
            return scanner.finish(first, tail, spares, has_staging);
        }
    }
    // The scan advances only if the next segment exists, so the last segment always returns above.
    unreachable!("scan advanced past the last segment")
}

/// The header values expected in the next batch.
#[derive(Clone, Copy, Debug)]
struct Chain {
    batch_sequence: u64,
    checksum: u32,
    lsn: Lsn,
    /// Salt of the previous batch.
    salt: Option<u64>,
}

impl Chain {
    /// Returns a matcher for the headers of batches written after the expected one, whose position holds
    /// `bytes`.
    ///
    /// Only one write is in flight, so any later batch, even a damaged one, proves that the expected batch
    /// was fully written.
    fn successors(&self, bytes: &[u8], position: Position) -> Successors {
        // An old sector may hold a client's value, so its salt proves nothing.
        let first = sector::classify(bytes, position.offset).next();
        let is_old = matches!(first, Some(Sector::Stamped(stamp)) if stamp < self.batch_sequence);
        let header = claimed_batch(bytes, position.segment)
            .filter(|(sequence, _)| *sequence == self.batch_sequence && !is_old);
        let salts = header.map(|(_, salt)| salt).into_iter().chain(self.salt).collect();
        Successors { after: self.batch_sequence, salts }
    }
}

struct Scanner<'a> {
    storage: &'a mut dyn StorageRead,
    superblock: &'a Superblock,
    shard: ShardId,
    damaged_last_batch: DamagedLastBatch,
    catalog: Catalog,
    /// `None` until the first batch, if earlier segments were removed.
    chain: Option<Chain>,
    announced_oldest: SegmentSequence,
    last_entry: Option<RecordLocation>,
    /// What the scan found in place of the next batch, once it has reached an invalid one.
    remains: Remains,
    /// The segments scanned so far. `finish` assigns their states.
    segments: Vec<SegmentInspection>,
}

impl Scanner<'_> {
    fn file(&self, sequence: SegmentSequence) -> FileName {
        FileName::Segment { shard: self.shard, sequence }
    }

    /// The sequence of the last batch that the scan has found, whether valid or not, or 0.
    fn last_sequence(&self) -> u64 {
        let Some(chain) = self.chain else { return 0 };
        if self.remains == Remains::Nothing { chain.batch_sequence - 1 } else { chain.batch_sequence }
    }

    /// Returns the tail, or `None` if the log continues in the next segment.
    fn scan_segment(
        &mut self,
        sequence: SegmentSequence,
        later: &[(SegmentSequence, u64)],
        visitor: &mut Visitor<'_>,
    ) -> Result<Option<Tail>, RecoveryError> {
        let mut window = Window::new(self.file(sequence), self.superblock.segment_bytes);
        let mut offset = BLOCK_BYTES as u64;
        let first_lsn = self.chain.map_or(Lsn(0), |chain| chain.lsn);
        self.catalog.open_segment(sequence, offset, first_lsn);
        let mut summary = SegmentInspection {
            sequence,
            state: SegmentState::Tail,
            end_offset: offset,
            batches: 0,
            records: 0,
        };
        let end = loop {
            let position = Position { segment: sequence, offset };
            let bytes = window.at(self.storage, offset)?;
            let Some(batch) = verify_after(bytes, position, self.last_sequence()) else {
                let Some(chain) = self.chain else { break End::NoFirstBatch };
                self.remains = Remains::examine(bytes, position, chain.batch_sequence);
                break if matches!(self.remains, Remains::Damaged { .. }) { End::Damaged } else { End::Open };
            };
            let continues = self.chain.is_none_or(|chain| {
                batch.header.sequence == chain.batch_sequence
                    && batch.header.previous_checksum == chain.checksum
                    && batch.header.first_lsn == chain.lsn
            });
            if !continues {
                break End::Foreign;
            }
            self.apply_batch(position, &batch, visitor)?;
            offset += batch.extent_bytes as u64;
            self.catalog.advance(offset);
            summary.end_offset = offset;
            summary.batches += 1;
            summary.records += u64::from(batch.header.record_count);
            match batch.header.seals {
                Some(next) if next == sequence.next() => break End::Sealed,
                Some(_) => return Err(RecoveryError::Inconsistent(self.damage(sequence, offset, None))),
                None => {}
            }
        };
        self.segments.push(summary);
        self.classify_end(end, Position { segment: sequence, offset }, window, later)
    }

    fn apply_batch(
        &mut self,
        position: Position,
        batch: &Batch,
        visitor: &mut Visitor<'_>,
    ) -> Result<(), RecoveryError> {
        let next_lsn = batch.header.first_lsn.0.checked_add(u64::from(batch.header.record_count));
        let next_sequence = batch.header.sequence.checked_add(1);
        let (Some(next_lsn), Some(next_sequence), true) = (next_lsn, next_sequence, batch.is_well_formed())
        else {
            return Err(RecoveryError::Inconsistent(self.damage(position.segment, position.offset, None)));
        };
        for (lsn, record) in batch.records() {
            if self.catalog.admit(lsn, &record).is_err() {
                let location = RecordLocation::new(lsn, &record);
                return Err(RecoveryError::Inconsistent(self.damage(
                    position.segment,
                    position.offset,
                    Some(location),
                )));
            }
            self.catalog.place(position, lsn, &record);
            if record.kind == RecordKind::Entry {
                self.last_entry = Some(RecordLocation::new(lsn, &record));
            }
            visitor(lsn, record);
        }
        self.announced_oldest = batch.header.oldest_needed;
        self.chain = Some(Chain {
            batch_sequence: next_sequence,
            checksum: batch.checksum,
            lsn: Lsn(next_lsn),
            salt: Some(batch.header.salt),
        });
        Ok(())
    }

    /// Gathers the evidence at the end of a segment's valid batches and applies the decision table.
    fn classify_end(
        &mut self,
        end: End,
        position: Position,
        mut window: Window,
        later: &[(SegmentSequence, u64)],
    ) -> Result<Option<Tail>, RecoveryError> {
        let Position { segment, offset } = position;
        // Unless the segment is sealed, skip the block that stopped the scan.
        let search_from = if end == End::Sealed { offset } else { offset + BLOCK_BYTES as u64 };
        let chain = self.chain.filter(|_| matches!(end, End::Open | End::Damaged));
        let successors = match chain {
            Some(chain) => chain.successors(window.at(self.storage, offset)?, position),
            None => Successors::default(),
        };
        let last_sequence = self.last_sequence();
        let found = window.find_batches(self.storage, segment, search_from, last_sequence, &successors)?;
        let has_later_batch = found.has_batch || self.remains == Remains::LaterBatch;
        let mut before = found.first_entry;
        let next = later.first().filter(|(sequence, _)| *sequence == segment.next());
        let next_header = match next {
            None => NextHeader::Absent,
            Some(&(sequence, bytes)) if self.has_header(sequence, bytes)? => NextHeader::Valid,
            Some(_) => NextHeader::Invalid,
        };
        let mut later_segments_written = false;
        if end != End::Sealed {
            for &(sequence, bytes) in later {
                let found = Window::new(self.file(sequence), bytes).find_batches(
                    self.storage,
                    sequence,
                    BLOCK_BYTES as u64,
                    last_sequence,
                    &Successors::default(),
                )?;
                later_segments_written |= found.has_batch;
                before = before.or(found.first_entry);
            }
        }
        let is_spare = end == End::NoFirstBatch
            && !has_later_batch
            && !later_segments_written
            && claimed_extent_bytes(window.at(self.storage, offset)?, segment).is_none();
        match decide(Evidence { end, has_later_batch, next_header, later_segments_written }) {
            Decision::Advance => Ok(None),
            Decision::LastBatchDamaged if self.damaged_last_batch == DamagedLastBatch::Reject => {
                let Remains::Damaged { sector } = self.remains else { unreachable!("the end is damaged") };
                Err(RecoveryError::LastBatchDamaged { damage: self.damage(segment, offset, None), sector })
            }
            Decision::Tail | Decision::LastBatchDamaged => {
                let chain = self.chain.expect("End::NoFirstBatch is always an error");
                Ok(Some(Tail {
                    position,
                    batch_sequence: chain.batch_sequence,
                    previous_checksum: chain.checksum,
                }))
            }
            // Only spares remain, so the segment before them is missing.
            Decision::Corrupt if is_spare => {
                Err(RecoveryError::segment_missing(self.shard, SegmentSequence(segment.0 - 1)))
            }
            Decision::Corrupt => Err(RecoveryError::Corrupt(self.damage(segment, offset, before))),
            Decision::ForeignBatch => Err(RecoveryError::Foreign(self.damage(segment, offset, before))),
            Decision::BadHeader => Err(RecoveryError::BadSegmentHeader { file: self.file(segment.next()) }),
            Decision::MissingSegment => Err(RecoveryError::segment_missing(self.shard, segment.next())),
        }
    }

    fn damage(&self, segment: SegmentSequence, offset: u64, before: Option<RecordLocation>) -> Damage {
        Damage { file: self.file(segment), offset, after: self.last_entry, before }
    }

    fn has_header(&mut self, sequence: SegmentSequence, bytes: u64) -> Result<bool, RecoveryError> {
        let file = self.file(sequence);
        let mut block = [0; BLOCK_BYTES];
        if bytes < BLOCK_BYTES as u64 {
            return Ok(false);
        }
        self.storage.read(file, 0, &mut block).map_err(RecoveryError::disk(Some(file)))?;
        Ok(SegmentHeader::new(self.superblock, self.shard, sequence).matches(&block))
    }

    fn spares(&mut self, later: &[(SegmentSequence, u64)]) -> Result<Vec<Spare>, RecoveryError> {
        let mut spares = Vec::with_capacity(later.len());
        for &(sequence, bytes) in later {
            spares.push(Spare { sequence, bytes, has_header: self.has_header(sequence, bytes)? });
        }
        Ok(spares)
    }

    fn finish(
        mut self,
        first: SegmentSequence,
        tail: Tail,
        spares: Vec<Spare>,
        has_staging: bool,
    ) -> Result<Scan, RecoveryError> {
        // A segment is removed only after a durable batch announces that it is no longer needed.
        if first > self.announced_oldest {
            return Err(RecoveryError::segment_missing(self.shard, self.announced_oldest));
        }
        let chain = self.chain.expect("a log with a tail has a chain");
        let last_lsn = Lsn(chain.lsn.0.saturating_sub(1));
        if let Err(SnapshotGap { cell, index, lsn, position }) = self.catalog.finish_recovery(last_lsn) {
            return Err(RecoveryError::Inconsistent(Damage {
                file: self.file(position.segment),
                offset: position.offset,
                after: None,
                before: Some(RecordLocation { lsn, cell, index }),
            }));
        }
        let mut segments = self.segments;
        for summary in &mut segments {
            summary.state = match summary.sequence {
                sequence if sequence == tail.position.segment => SegmentState::Tail,
                sequence if sequence < self.announced_oldest => SegmentState::Retired,
                _ => SegmentState::Sealed,
            };
        }
        segments.extend(spares.iter().map(|spare| SegmentInspection {
            sequence: spare.sequence,
            state: SegmentState::Spare,
            end_offset: 0,
            batches: 0,
            records: 0,
        }));
        Ok(Scan {
            catalog: self.catalog,
            tail,
            last_lsn,
            announced_oldest: self.announced_oldest,
            spares,
            segments,
            has_staging,
            remains: self.remains,
        })
    }
}

/// Parses a valid batch whose sequence is above `last_sequence`.
///
/// A client's value can imitate a whole batch, for the number that its segment gets once it is recycled. It
/// cannot choose its sector's stamp, so the imitation has the sequence of the batch that carried it.
fn verify_after(bytes: &[u8], position: Position, last_sequence: u64) -> Option<Batch> {
    Batch::verify(bytes, position).filter(|batch| batch.header.sequence > last_sequence)
}

/// Recognizes batches written after a damaged batch, by their headers alone.
#[derive(Debug, Default)]
struct Successors {
    /// Sequence number of the damaged batch.
    after: u64,
    /// Salts of the runs that could have written them. Clients do not know the salts, so they cannot forge a
    /// match.
    salts: Vec<u64>,
}

impl Successors {
    fn matches(&self, bytes: &[u8], segment: SegmentSequence) -> bool {
        !self.salts.is_empty()
            && claimed_batch(bytes, segment)
                .is_some_and(|(sequence, salt)| sequence > self.after && self.salts.contains(&salt))
    }
}

/// The result of a search for batches.
#[derive(Debug, Default)]
struct Found {
    has_batch: bool,
    /// The first entry in a batch that verifies.
    first_entry: Option<RecordLocation>,
}

/// A sliding read buffer over a file.
struct Window {
    file: FileName,
    file_bytes: u64,
    start: u64,
    bytes: Vec<u8>,
}

impl Window {
    fn new(file: FileName, file_bytes: u64) -> Window {
        Window { file, file_bytes: file_bytes - file_bytes % BLOCK_BYTES as u64, start: 0, bytes: Vec::new() }
    }

    /// Returns at least `BATCH_BYTES_MAX` bytes at `offset`, or the rest of the file.
    fn at(&mut self, storage: &mut dyn StorageRead, offset: u64) -> Result<&[u8], RecoveryError> {
        let wanted = self.file_bytes.saturating_sub(offset).min(BATCH_BYTES_MAX as u64);
        let is_buffered = offset >= self.start && offset + wanted <= self.start + self.bytes.len() as u64;
        if !is_buffered {
            let left = self.file_bytes - offset;
            self.bytes.resize(usize::try_from(left).map_or(WINDOW_BYTES, |left| left.min(WINDOW_BYTES)), 0);
            self.start = offset;
            storage.read(self.file, offset, &mut self.bytes).map_err(RecoveryError::disk(Some(self.file)))?;
        }
        let at = usize::try_from(offset - self.start).expect("the offset lies in the window");
        Ok(&self.bytes[at..])
    }

    /// Searches each block from `offset` for batches of `segment` that verify and follow `last_sequence`, or
    /// that match `successors`. Stops at the first entry.
    fn find_batches(
        &mut self,
        storage: &mut dyn StorageRead,
        segment: SegmentSequence,
        mut offset: u64,
        last_sequence: u64,
        successors: &Successors,
    ) -> Result<Found, RecoveryError> {
        let mut found = Found::default();
        while offset < self.file_bytes && found.first_entry.is_none() {
            let bytes = self.at(storage, offset)?;
            found.has_batch |= successors.matches(bytes, segment);
            if let Some(batch) = verify_after(bytes, Position { segment, offset }, last_sequence) {
                let entry = batch.records().find(|(_, record)| record.kind == RecordKind::Entry);
                found.has_batch = true;
                found.first_entry = entry.map(|(lsn, record)| RecordLocation::new(lsn, &record));
            }
            offset += BLOCK_BYTES as u64;
        }
        Ok(found)
    }
}

#[cfg(test)]
mod tests;
