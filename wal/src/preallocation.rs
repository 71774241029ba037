//! Background preallocation, recycling and removal of segments.
//!
//! - New segment: create a staging file, zero-fill, sync, rename, sync the directory, write the header.
//! - Recycled segment: rename, sync the directory, write the header. Its old batches do not verify under the
//!   new sequence number.
//!
//! A segment becomes a spare only after its contents, name and header are durable, in that order, so the
//! commit path can use it without extra I/O. A segment is released only when no cell needs its entries, all
//! carried records are durable in later segments, and a durable batch has announced a later `oldest_needed`.
//!
//! Before any of that, this lane fills the [holes](crate::holes) for which recovery found no space.
//!
//! The driver throttles the background lane, and the caller triggers retries after an [`AllocationError`].

use std::ops::Range;

use lockstep_wire::mutant;

use crate::disk::{Action, DiskError, DiskOp, FileName, Lane, OpId, SegmentSequence};
use crate::holes::{Fill, Holes};
use crate::layout::{BLOCK_BYTES, RETIRED_SEGMENTS_MAX, SPARE_SEGMENTS, ZERO_CHUNK_BYTES};
use crate::log::{Failure, Log};
use crate::superblock::SegmentHeader;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    FillHole(Fill),
    CreateStaging,
    FillZeros {
        offset: u64,
    },
    SyncStaging,
    RenameStaging,
    RenameRetired(SegmentSequence),
    SyncDirectory,
    WriteHeader,
    /// The allocation has failed, so remove the partly written segment.
    RemoveStaging,
    RemoveRetired(SegmentSequence),
    SyncRemoval,
}

/// Why the log cannot allocate a segment. It uses its spares meanwhile, and retries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AllocationError {
    /// The disk is full.
    NoSpace,
    /// The data directory was deleted or moved.
    NoDirectory,
}

/// State of the background lane.
#[derive(Debug, Default)]
pub(crate) struct Preallocator {
    spares: usize,
    pub(crate) holes: Holes,
    step: Option<Step>,
    in_flight: Option<OpId>,
    /// Why the last segment could not be allocated, until all spares are ready again, and no hole is left.
    blocked_by: Option<AllocationError>,
    should_retry: bool,
}

impl Preallocator {
    pub(crate) fn new(spares: usize, holes: Holes) -> Preallocator {
        let blocked_by = holes.next_fill().map(|_| AllocationError::NoSpace);
        Preallocator { spares, holes, blocked_by, ..Preallocator::default() }
    }

    pub(crate) fn spares(&self) -> usize {
        self.spares
    }

    pub(crate) fn take_spare(&mut self) {
        assert!(self.spares > 0, "a segment is sealed only when the next one is ready");
        self.spares -= 1;
    }

    pub(crate) fn is_in_flight(&self, op: OpId) -> bool {
        self.in_flight == Some(op)
    }
}

impl Log {
    /// Why no segment can be allocated, if none can.
    ///
    /// In this state, the caller rejects new writes with NO_SPACE, which reserves the remaining segments for
    /// releases and hard state. The state clears when a retry succeeds (see [`Log::update_free_space`]) or
    /// segments are recycled.
    pub fn allocation_error(&self) -> Option<AllocationError> {
        self.preallocator.blocked_by
    }

    /// Whether segment allocation failed because the disk is full.
    pub fn is_low_on_space(&self) -> bool {
        self.allocation_error() == Some(AllocationError::NoSpace)
    }

    pub(crate) fn is_allocation_blocked(&self) -> bool {
        self.allocation_error().is_some()
    }

    /// Reports the free disk space, which determines the snapshot interval. Also retries segment allocation
    /// if it has failed. Call about once per second.
    pub fn update_free_space(&mut self, free_bytes: u64) {
        self.preallocator.should_retry = self.is_allocation_blocked();
        self.update_snapshot_interval(free_bytes);
    }

    /// The size of one segment, in bytes.
    pub fn segment_bytes(&self) -> u64 {
        self.superblock.segment_bytes
    }

    /// Number of preallocated segments that are ready for use.
    pub fn spare_segments(&self) -> usize {
        self.preallocator.spares
    }

    /// Whether commits may soon have to wait for the background lane, which the driver should then not delay.
    pub fn is_preallocation_urgent(&self) -> bool {
        self.preallocator.spares == 0 || self.has_holes()
    }

    fn has_holes(&self) -> bool {
        self.preallocator.holes.next_fill().is_some()
    }

    /// The oldest segment, if it should be recycled or removed now. It may still hold carried records.
    pub(crate) fn segment_to_vacate(&self) -> Option<SegmentSequence> {
        if self.preallocator.step.is_some() {
            return None;
        }
        let retired = self.catalog.retired_count();
        // With a shorter snapshot interval, each snapshot frees fewer segments.
        let retired_max =
            RETIRED_SEGMENTS_MAX.min(usize::try_from(self.catalog.snapshot_segments()).unwrap_or(0));
        let is_wanted = self.preallocator.spares < SPARE_SEGMENTS || retired > retired_max;
        (retired > 0 && is_wanted).then(|| self.catalog.oldest())
    }

    /// Whether a batch, possibly empty, must be written to announce that the oldest segment is no longer
    /// needed.
    pub(crate) fn needs_announcement(&self) -> bool {
        self.segment_to_vacate().is_some_and(|segment| {
            self.announced_oldest <= segment && self.catalog.is_carried_past(segment, self.durable)
        })
    }

    fn can_drop(&self, segment: SegmentSequence) -> bool {
        // The in-flight batch may still list the segment as needed.
        self.announced_oldest.min(self.in_flight_oldest()) > segment
            && self.catalog.is_carried_past(segment, self.durable)
            && self.catch_up.reading_segment().is_none_or(|reading| reading > segment)
    }

    fn choose_step(&mut self) -> Option<Step> {
        if let Some(fill) = self.preallocator.holes.next_fill()
            && self.preallocator.should_retry
        {
            return Some(Step::FillHole(fill));
        }
        let wants_spare = self.preallocator.spares < SPARE_SEGMENTS;
        if let Some(segment) = self.segment_to_vacate() {
            if self.can_drop(segment) {
                if self.catalog.drop_oldest() {
                    self.snapshots.schedule_sweep();
                }
                let has_holes = self.preallocator.holes.forget(segment);
                return Some(if wants_spare && !has_holes {
                    Step::RenameRetired(segment)
                } else {
                    Step::RemoveRetired(segment)
                });
            }
            // Wait for the segment to become recyclable, unless there is no spare: its carried records may
            // then need a new segment.
            if self.preallocator.spares > 0 {
                return None;
            }
        }
        let may_allocate = !self.is_allocation_blocked() || self.preallocator.should_retry;
        (wants_spare && may_allocate && self.needs_spare_soon()).then_some(Step::CreateStaging)
    }

    /// Zero-filling competes with commits and is unnecessary if a segment can be recycled in time. With one
    /// spare ready, defer the next until the tail is half full. After a failure, try immediately so that
    /// the state clears promptly.
    fn needs_spare_soon(&self) -> bool {
        let is_half_used = self.tail.position.offset >= self.superblock.segment_bytes / 2;
        self.preallocator.spares == 0 || is_half_used || self.is_allocation_blocked()
    }

    pub(crate) fn poll_preallocation(&mut self) -> Option<DiskOp> {
        if self.preallocator.in_flight.is_some() {
            return None;
        }
        if self.preallocator.step.is_none() {
            self.preallocator.step = self.choose_step();
        }
        let staging = FileName::Staging { shard: self.shard };
        let spare = self.segment_file(self.spare_sequence());
        let action = match self.preallocator.step? {
            Step::FillHole(fill) => fill.action(self.shard),
            Step::CreateStaging => {
                self.preallocator.should_retry = false;
                Action::Create { file: staging }
            }
            Step::FillZeros { offset } => {
                let left = self.superblock.segment_bytes - offset;
                let len = usize::try_from(left).map_or(ZERO_CHUNK_BYTES, |left| left.min(ZERO_CHUNK_BYTES));
                Action::WriteZeros { file: staging, offset, len }
            }
            Step::SyncStaging => Action::Sync { file: staging },
            Step::RenameStaging => Action::Rename { from: staging, to: spare },
            Step::RenameRetired(segment) => Action::Rename { from: self.segment_file(segment), to: spare },
            Step::SyncDirectory | Step::SyncRemoval => Action::SyncDirectory,
            Step::WriteHeader => Action::Write { file: spare, offset: 0, len: BLOCK_BYTES },
            Step::RemoveStaging => Action::Remove { file: staging },
            Step::RemoveRetired(segment) => Action::Remove { file: self.segment_file(segment) },
        };
        let op = self.next_op(Lane::Background, action);
        self.preallocator.in_flight = Some(op.id);
        Some(op)
    }

    pub(crate) fn fill_segment_header(&mut self, op: OpId, bytes: &mut [u8]) {
        let is_header =
            self.preallocator.is_in_flight(op) && self.preallocator.step == Some(Step::WriteHeader);
        assert!(is_header, "operation is not an in-flight write");
        SegmentHeader::new(&self.superblock, self.shard, self.spare_sequence()).encode(bytes);
    }

    pub(crate) fn on_preallocation_done(&mut self, result: Result<(), DiskError>) {
        self.preallocator.in_flight = None;
        let step = self.preallocator.step.expect("an operation in flight has its step");
        match result {
            Ok(()) => self.advance_preallocation(step),
            Err(error) => self.on_preallocation_error(step, error),
        }
        if self.is_allocation_blocked() && self.preallocator.spares >= SPARE_SEGMENTS && !self.has_holes() {
            self.preallocator.blocked_by = None;
            self.preallocator.should_retry = false;
            self.update_snapshot_interval(0);
        }
    }

    fn advance_preallocation(&mut self, step: Step) {
        self.preallocator.step = match step {
            Step::FillHole(fill) => {
                self.preallocator.holes.on_filled(fill);
                None
            }
            Step::CreateStaging => Some(Step::FillZeros { offset: 0 }),
            Step::FillZeros { offset } => {
                let offset = (offset + ZERO_CHUNK_BYTES as u64).min(self.superblock.segment_bytes);
                let is_full = offset == self.superblock.segment_bytes;
                Some(if is_full { Step::SyncStaging } else { Step::FillZeros { offset } })
            }
            Step::SyncStaging => Some(Step::RenameStaging),
            Step::RenameStaging | Step::RenameRetired(_) => {
                let next = Step::SyncDirectory;
                mutant!(SkipDirectorySync, next = Step::WriteHeader);
                Some(next)
            }
            Step::SyncDirectory => Some(Step::WriteHeader),
            Step::WriteHeader => {
                self.preallocator.spares += 1;
                // One segment succeeded, so try the next immediately.
                self.preallocator.should_retry = self.is_allocation_blocked();
                None
            }
            Step::RemoveRetired(_) => Some(Step::SyncRemoval),
            Step::RemoveStaging | Step::SyncRemoval => None,
        };
    }

    /// An [`AllocationError`] is recoverable, and so is the absence of an unused file. All other errors are
    /// fatal.
    fn on_preallocation_error(&mut self, step: Step, error: DiskError) {
        let file = match step {
            Step::FillHole(Fill::Zeros { .. }) if error == DiskError::NoSpace => {
                self.preallocator.should_retry = false;
                self.preallocator.step = None;
                return;
            }
            Step::FillHole(fill) => Some(fill.file(self.shard)),
            // A rename needs space if the directory must grow.
            Step::CreateStaging | Step::FillZeros { .. } | Step::RenameStaging
                if error == DiskError::NoSpace =>
            {
                return self.postpone_allocation(AllocationError::NoSpace, Step::RemoveStaging);
            }
            // The catalog has dropped the segment. If its file stayed, retiring the next would leave a gap.
            Step::RenameRetired(segment) if error == DiskError::NoSpace => {
                return self.postpone_allocation(AllocationError::NoSpace, Step::RemoveRetired(segment));
            }
            Step::CreateStaging | Step::FillZeros { .. } if error == DiskError::NotFound => {
                return self.postpone_allocation(AllocationError::NoDirectory, Step::RemoveStaging);
            }
            // The file does not exist if its creation failed with ENOSPC, or the directory was emptied. The
            // log no longer needs it, and allocates a new segment if it lacks a spare.
            Step::RemoveStaging | Step::RenameStaging | Step::RenameRetired(_) | Step::RemoveRetired(_)
                if error == DiskError::NotFound =>
            {
                self.preallocator.step = None;
                return;
            }
            Step::CreateStaging
            | Step::FillZeros { .. }
            | Step::SyncStaging
            | Step::RenameStaging
            | Step::RemoveStaging => Some(FileName::Staging { shard: self.shard }),
            Step::RenameRetired(segment) | Step::RemoveRetired(segment) => Some(self.segment_file(segment)),
            Step::WriteHeader => Some(self.segment_file(self.spare_sequence())),
            Step::SyncDirectory | Step::SyncRemoval => None,
        };
        self.fail(Failure::Disk { file, error });
    }

    fn postpone_allocation(&mut self, error: AllocationError, removal: Step) {
        self.preallocator.blocked_by = Some(error);
        self.update_snapshot_interval(0);
        self.preallocator.step = Some(removal);
    }

    /// The segments that recovery would need, and the spares that follow them. The log renames or removes a
    /// segment only after it has left this range.
    pub fn segments_in_use(&self) -> Range<SegmentSequence> {
        self.announced_oldest..self.spare_sequence()
    }

    /// Sequence number of the next spare. Unaffected by rotation, which advances the tail and consumes a
    /// spare.
    fn spare_sequence(&self) -> SegmentSequence {
        SegmentSequence(self.tail.position.segment.0 + self.preallocator.spares as u64 + 1)
    }
}
