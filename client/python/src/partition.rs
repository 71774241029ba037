//! Workers and assignments of partitions.

use std::sync::Arc;

use lockstep_client::{Error, HoldInfo};
use pyo3::prelude::*;

use crate::error::Result;
use crate::local::{Local, Slot};
use crate::lock::Hold;
use crate::record::Record;
use crate::task::Task;

#[pyclass(frozen, module = "lockstep._native")]
pub(crate) struct Worker(Local<Slot<Arc<lockstep_client::Worker>>>);

impl Worker {
    pub(crate) fn new(worker: lockstep_client::Worker) -> Worker {
        Worker(Local::new(Slot::new(Arc::new(worker))))
    }
}

#[pymethods]
impl Worker {
    /// Finishes with the next partition's index and hold, or with `None` once the worker has left.
    fn next(&self) -> Result<Task> {
        let closed = || Error::Closed { operation: "waiting for a partition".to_owned() };
        let worker = self.0.get()?.cloned().ok_or_else(closed)?;
        Ok(Task::new(async move {
            Ok(worker.next().await?.map(|guard| (guard.index(), Hold::of_partition(guard))))
        }))
    }

    fn leave(&self) {
        if let Ok(Some(worker)) = self.0.get().map(Slot::cloned) {
            worker.leave();
        }
    }

    /// Leaves, and releases the partitions that `next` has not returned.
    fn close(&self) {
        drop(self.0.get().map(Slot::take));
    }
}

/// Converts owners on demand, because a follower gets up to 1,000 with every change.
#[pyclass(frozen, module = "lockstep._native")]
pub(crate) struct Assignment(pub(crate) lockstep_client::Assignment);

#[pymethods]
impl Assignment {
    fn count(&self) -> Option<u32> {
        self.0.count()
    }

    fn owner(&self, index: u32) -> Option<Record<HoldInfo>> {
        self.0.owner(index).cloned().map(Record)
    }

    fn owner_of(&self, key: &[u8]) -> Option<Record<HoldInfo>> {
        self.0.owner_of(key).cloned().map(Record)
    }
}

#[pyfunction]
pub(crate) fn partition_of(key: &[u8], count: u32) -> Result<u32> {
    Ok(lockstep_client::partition_of(key, count)?)
}
