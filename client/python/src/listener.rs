//! Buffers a client's events until a Python thread passes them to its `Listener`.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use lockstep_client::{Error, Listener};
use pyo3::prelude::*;
use pyo3::types::PyTuple;

use crate::error::Exception;

/// Retries are the only events whose number does not follow from Python's calls, each of which empties the
/// buffer.
const RETRIES_MAX: usize = 10_000;

#[derive(Debug)]
enum Event {
    Acquire(Duration, Option<Error>),
    Release(Duration),
    Loss(Error),
    Retry(Error),
}

/// The events, each with its lock name or operation.
#[derive(Debug, Default)]
pub(crate) struct Events(Mutex<Vec<(String, Event)>>);

impl Events {
    /// Returns each event as a method name followed by its arguments.
    pub(crate) fn take<'py>(&self, py: Python<'py>) -> PyResult<Vec<Bound<'py, PyTuple>>> {
        let events = std::mem::take(&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner));
        let exception = |error: Error| PyErr::from(Exception::from(error));
        let convert = |(subject, event): (String, Event)| match event {
            Event::Acquire(waited, error) => {
                ("on_acquire", subject, waited.as_secs_f64(), error.map(exception)).into_pyobject(py)
            }
            Event::Release(held) => ("on_release", subject, held.as_secs_f64()).into_pyobject(py),
            Event::Loss(error) => ("on_loss", subject, exception(error)).into_pyobject(py),
            Event::Retry(error) => ("on_retry", subject, exception(error)).into_pyobject(py),
        };
        events.into_iter().map(convert).collect()
    }

    fn push(&self, subject: &str, event: Event) {
        let mut events = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if events.len() < RETRIES_MAX || !matches!(event, Event::Retry(_)) {
            events.push((subject.to_owned(), event));
        }
    }
}

impl Listener for Events {
    fn on_acquire(&self, name: &str, waited: Duration, error: Option<&Error>) {
        self.push(name, Event::Acquire(waited, error.cloned()));
    }

    fn on_release(&self, name: &str, held: Duration) {
        self.push(name, Event::Release(held));
    }

    fn on_loss(&self, name: &str, error: &Error) {
        self.push(name, Event::Loss(error.clone()));
    }

    fn on_retry(&self, operation: &str, error: &Error) {
        self.push(operation, Event::Retry(error.clone()));
    }
}
