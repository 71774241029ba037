//! Holes in segments, which a copy leaves if it skips blocks of zeros.
//!
//! A write into a hole needs free space and a commit of the file system's journal, so the log first fills the
//! holes with zeros. A hole reads as zeros, so this changes no contents, and can be interrupted at any point.
//!
//! Invariant: the log writes nothing else into a hole that is listed here. Otherwise that write could fail for
//! lack of space, or the zeros could overwrite it.

use std::collections::VecDeque;
use std::ops::Range;

use crate::catalog::Position;
use crate::disk::{Action, DiskError, FileName, SegmentSequence, ShardId, Storage};
use crate::error::RecoveryError;
use crate::layout::{BLOCK_BYTES, ZERO_CHUNK_BYTES};

#[derive(Debug)]
struct Hole {
    segment: SegmentSequence,
    range: Range<u64>,
}

/// The holes that remain to be filled.
#[derive(Debug, Default)]
pub(crate) struct Holes {
    /// In the order in which the log will reach them.
    queue: VecDeque<Hole>,
    /// A segment that was filled, and is not synced yet.
    unsynced: Option<SegmentSequence>,
}

/// One step of filling the holes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fill {
    Zeros { segment: SegmentSequence, offset: u64, len: usize },
    Sync { segment: SegmentSequence },
}

impl Fill {
    pub(crate) fn file(self, shard: ShardId) -> FileName {
        let (Fill::Zeros { segment, .. } | Fill::Sync { segment }) = self;
        FileName::Segment { shard, sequence: segment }
    }

    pub(crate) fn action(self, shard: ShardId) -> Action {
        let file = self.file(shard);
        match self {
            Fill::Zeros { offset, len, .. } => Action::WriteZeros { file, offset, len },
            Fill::Sync { .. } => Action::Sync { file },
        }
    }
}

impl Holes {
    /// Fills the holes of a shard's segments, and returns those for which the disk has no space.
    ///
    /// It does not look again, because a file system that compresses data stores zeros as holes.
    pub(crate) fn fill_all(
        storage: &mut dyn Storage,
        shard: ShardId,
        tail: Position,
    ) -> Result<Holes, RecoveryError> {
        let mut holes = Holes::find(storage, shard, tail)?;
        while let Some(fill) = holes.next_fill() {
            let file = fill.file(shard);
            match fill {
                Fill::Zeros { offset, len, .. } => match storage.write_zeros(file, offset, len) {
                    Err(DiskError::NoSpace) => break,
                    result => result,
                },
                Fill::Sync { .. } => storage.sync(file),
            }
            .map_err(RecoveryError::disk(Some(file)))?;
            holes.on_filled(fill);
        }
        Ok(holes)
    }

    fn find(storage: &mut dyn Storage, shard: ShardId, tail: Position) -> Result<Holes, RecoveryError> {
        let mut holes = Vec::new();
        for (file, _) in storage.list().map_err(RecoveryError::disk(None))? {
            if let FileName::Segment { shard: owner, sequence: segment } = file
                && owner == shard
            {
                for range in storage.holes(file).map_err(RecoveryError::disk(Some(file)))? {
                    if is_blank(storage, file, &range).map_err(RecoveryError::disk(Some(file)))? {
                        holes.push(Hole { segment, range });
                    }
                }
            }
        }
        // The log reaches a hole before its tail only when it recycles that segment.
        let is_behind = |hole: &Hole| (hole.segment, hole.range.end) <= (tail.segment, tail.offset);
        holes.sort_unstable_by_key(|hole| (is_behind(hole), hole.segment, hole.range.start));
        Ok(Holes { queue: holes.into(), unsynced: None })
    }

    /// Returns `None` once all holes are filled and synced.
    pub(crate) fn next_fill(&self) -> Option<Fill> {
        if let Some(segment) = self.unsynced {
            return Some(Fill::Sync { segment });
        }
        let Hole { segment, range } = self.queue.front()?;
        let len = usize::try_from(range.end - range.start).unwrap_or(usize::MAX).min(ZERO_CHUNK_BYTES);
        Some(Fill::Zeros { segment: *segment, offset: range.start, len })
    }

    /// Records that the result of [`Holes::next_fill`] has succeeded.
    pub(crate) fn on_filled(&mut self, fill: Fill) {
        let Fill::Zeros { segment, len, .. } = fill else {
            self.unsynced = None;
            return;
        };
        let hole = self.queue.front_mut().expect("zeros are written into the first hole");
        hole.range.start += len as u64;
        if hole.range.is_empty() {
            self.queue.pop_front();
        }
        if self.queue.front().is_none_or(|next| next.segment != segment) {
            self.unsynced = Some(segment);
        }
    }

    /// Whether a write of `len` bytes at `position` would reach a hole.
    pub(crate) fn overlap(&self, position: Position, len: usize) -> bool {
        let end = position.offset + len as u64;
        let mut holes = self.queue.iter().filter(|hole| hole.segment == position.segment);
        holes.any(|hole| hole.range.start < end && position.offset < hole.range.end)
    }

    /// Forgets the holes of a segment that leaves the log. Returns whether it had any.
    pub(crate) fn forget(&mut self, segment: SegmentSequence) -> bool {
        let before = self.queue.len();
        self.queue.retain(|hole| hole.segment != segment);
        self.queue.len() < before
    }
}

/// Whether the range reads as zeros. File systems have had bugs that reported data as a hole.
fn is_blank(storage: &mut dyn Storage, file: FileName, range: &Range<u64>) -> Result<bool, DiskError> {
    let in_chunk = |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX).min(ZERO_CHUNK_BYTES);
    let first = range.start - range.start % BLOCK_BYTES as u64;
    let zeros = vec![0; in_chunk(range.end - first).next_multiple_of(BLOCK_BYTES)];
    let mut chunk = zeros.clone();
    for offset in (first..range.end).step_by(ZERO_CHUNK_BYTES) {
        let within = in_chunk(range.start.saturating_sub(offset))..in_chunk(range.end - offset);
        storage.read(file, offset, &mut chunk[..within.end.next_multiple_of(BLOCK_BYTES)])?;
        if chunk[within.clone()] != zeros[within] {
            return Ok(false);
        }
    }
    Ok(true)
}
