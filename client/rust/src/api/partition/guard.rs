//! The application's handles to one partition.

use std::ops::Deref;

use tokio::sync::oneshot;

use crate::api::guard::LockHandle;
use crate::driver::state::BlockKind;

/// A partition that this worker owns. It dereferences to the [`LockHandle`] of its slot, which has its fence.
#[derive(Clone, Debug)]
pub struct Partition {
    pub(super) handle: LockHandle,
    pub(super) index: u32,
    pub(super) count: u32,
}

impl Partition {
    /// Returns the partition's number, from 0.
    pub fn index(&self) -> u32 {
        self.index
    }

    /// Returns the number of partitions in the pool.
    pub fn count(&self) -> u32 {
        self.count
    }
}

impl Deref for Partition {
    type Target = LockHandle;

    fn deref(&self) -> &LockHandle {
        &self.handle
    }
}

/// Keeps a [`Partition`] from moving to another worker, even after the client is closed. Drop it when the work
/// has [stopped](LockHandle::stop_requested), which invalidates the fence.
#[derive(Debug)]
#[must_use = "the partition is released when the guard is dropped"]
pub struct PartitionGuard {
    partition: Partition,
    /// Dropping it reports that the work has returned.
    _running: oneshot::Sender<()>,
}

impl PartitionGuard {
    /// Dropping the guard drops `running`.
    pub(super) fn new(partition: Partition, running: oneshot::Sender<()>) -> PartitionGuard {
        // If the close came first, the partition is invalid, and its work does not start.
        let _ = partition.count_block(BlockKind::Term);
        PartitionGuard { partition, _running: running }
    }

    /// Returns a handle for use in other tasks. The guard still controls the release.
    pub fn partition(&self) -> Partition {
        self.partition.clone()
    }
}

impl Deref for PartitionGuard {
    type Target = Partition;

    fn deref(&self) -> &Partition {
        &self.partition
    }
}

impl Drop for PartitionGuard {
    fn drop(&mut self) {
        self.partition.invalidate();
        // The membership waits for the confirmation.
        self.partition.end_block(BlockKind::Term, || None);
    }
}
