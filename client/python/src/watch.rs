//! Watches and observers.

use std::sync::Arc;

use lockstep_client::{Assignment, Batch, Error, HoldInfo, Observer, PartitionObserver, Shutdown};
use pyo3::prelude::*;
use tokio::sync::Mutex;

use crate::error::Result;
use crate::local::{Local, Slot};
use crate::record::Record;
use crate::task::Task;

enum Source {
    Changes(lockstep_client::Watch),
    Holders(Observer),
    Assignments(PartitionObserver),
}

#[derive(IntoPyObject)]
enum Item {
    Batch(Record<Batch>),
    Holder(Option<Record<HoldInfo>>),
    Assignment(Record<Assignment>),
}

#[pyclass(frozen, generic, module = "lockstep._native")]
pub(crate) struct Watch(Local<(Slot<Arc<Mutex<Source>>>, Shutdown)>);

impl Watch {
    pub(crate) fn changes(watch: lockstep_client::Watch) -> Watch {
        Watch::new(Source::Changes(watch))
    }

    pub(crate) fn holders(observer: Observer) -> Watch {
        Watch::new(Source::Holders(observer))
    }

    pub(crate) fn assignments(observer: PartitionObserver) -> Watch {
        Watch::new(Source::Assignments(observer))
    }

    fn new(source: Source) -> Watch {
        Watch(Local::new((Slot::new(Arc::new(Mutex::new(source))), Shutdown::new())))
    }
}

#[pymethods]
impl Watch {
    /// Cancelling the task loses no item.
    fn next(&self) -> Result<Task> {
        let closed = || Error::Closed { operation: "watching".to_owned() };
        let (source, shutdown) = self.0.get()?;
        let source = source.cloned().ok_or_else(closed)?;
        let shutdown = shutdown.triggered();
        let next = async move {
            Ok(match &mut *source.lock().await {
                Source::Changes(watch) => Item::Batch(Record(watch.next().await?)),
                Source::Holders(observer) => Item::Holder(observer.next().await?.map(Record)),
                Source::Assignments(observer) => Item::Assignment(Record(observer.next().await?)),
            })
        };
        Ok(Task::new(async move {
            tokio::select! {
                biased;
                () = shutdown => Err(closed().into()),
                item = next => item,
            }
        }))
    }

    fn close(&self) {
        if let Ok((source, shutdown)) = self.0.get() {
            source.take();
            shutdown.trigger();
        }
    }
}
