//! Per-operation faults of the in-memory disk.
//!
//! Each fault applies only to operations that could suffer it on a real disk. Crashes and bit rot are methods
//! of the disk itself.

use lockstep_wire::rng::Rng;

use crate::disk::Action;

/// A fault injected into one operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A write reports success but has no effect.
    LostWrite,
    /// A write reports success but lands at another offset in the same file.
    MisdirectedWrite {
        /// The displacement in blocks.
        blocks: i64,
    },
    /// A write fails after writing an arbitrary subset of its sectors.
    WriteError,
    /// A sync of a file or of the directory fails.
    SyncError,
    /// A read fails.
    ReadError,
    /// Creating, extending or renaming a file fails with ENOSPC.
    NoSpace,
}

impl Fault {
    pub(super) fn applies_to(self, action: &Action) -> bool {
        let (is_write, is_sync, is_read, allocates) = match action {
            Action::Write { .. } => (true, false, false, false),
            Action::WriteZeros { .. } | Action::Extend { .. } => (true, false, false, true),
            Action::Create { .. } | Action::Rename { .. } => (false, false, false, true),
            Action::Sync { .. } | Action::SyncDirectory => (false, true, false, false),
            Action::Read { .. } => (false, false, true, false),
            Action::Remove { .. } => (false, false, false, false),
        };
        match self {
            Fault::LostWrite | Fault::MisdirectedWrite { .. } | Fault::WriteError => is_write,
            Fault::SyncError => is_sync,
            Fault::ReadError => is_read,
            Fault::NoSpace => allocates,
        }
    }
}

/// Random fault rates, per million applicable operations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FaultRates {
    /// See [`Fault::LostWrite`].
    pub lost_write_ppm: u32,
    /// See [`Fault::MisdirectedWrite`]; up to 64 blocks away.
    pub misdirected_write_ppm: u32,
    /// See [`Fault::WriteError`].
    pub write_error_ppm: u32,
    /// See [`Fault::SyncError`].
    pub sync_error_ppm: u32,
    /// See [`Fault::ReadError`].
    pub read_error_ppm: u32,
}

impl FaultRates {
    pub(super) fn sample(&self, action: &Action, rng: &mut Rng) -> Option<Fault> {
        let blocks = rng.below(129).cast_signed() - 64;
        [
            (self.lost_write_ppm, Fault::LostWrite),
            (self.misdirected_write_ppm, Fault::MisdirectedWrite { blocks }),
            (self.write_error_ppm, Fault::WriteError),
            (self.sync_error_ppm, Fault::SyncError),
            (self.read_error_ppm, Fault::ReadError),
        ]
        .into_iter()
        .find(|(rate_ppm, fault)| fault.applies_to(action) && rng.bool_ppm(*rate_ppm))
        .map(|(_, fault)| fault)
    }
}
