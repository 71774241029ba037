//! Maps client errors to the exceptions in `_errors.py`.

use lockstep_client::{Error, ErrorKind, Status};
use pyo3::prelude::*;

pub(crate) type Result<T> = std::result::Result<T, Exception>;

/// A client error that Python will raise.
pub(crate) struct Exception(Error);

pub(crate) fn invalid(operation: &str, detail: &str) -> Exception {
    Exception(Error::Invalid { operation: operation.to_owned(), detail: detail.to_owned() })
}

impl From<Error> for Exception {
    fn from(error: Error) -> Exception {
        Exception(error)
    }
}

impl From<Exception> for PyErr {
    fn from(Exception(error): Exception) -> PyErr {
        let class = match (&error, error.kind()) {
            (Error::Rejected { status: Status::Denied | Status::Unauthenticated, .. }, _) => {
                "PermissionDeniedError"
            }
            (Error::Rejected { status: Status::QuotaExceeded, .. }, _) => "QuotaExceededError",
            (Error::ClusterChanged { .. }, _) => "ClusterChangedError",
            (Error::Closed { .. } | Error::Stopped { .. }, _) => "ClosedError",
            (Error::Forked { .. }, _) => "ForkedError",
            (_, ErrorKind::Busy) => "LockBusyError",
            (_, ErrorKind::Lost) => "LockLostError",
            (_, ErrorKind::Unavailable) => "UnavailableError",
            (_, ErrorKind::OutcomeUnknown) => "OutcomeUnknownError",
            (_, ErrorKind::Invalid) => "InvalidRequestError",
            _ => "LockstepError",
        };
        let message = match error {
            Error::Forked { .. } => {
                "this object belongs to the parent process; acquire or create it again in the child"
                    .to_owned()
            }
            error => error.to_string(),
        };
        Python::attach(|py| {
            let create = || py.import("lockstep._errors")?.call_method1(class, (message,));
            create().map_or_else(|failure| failure, PyErr::from_value)
        })
    }
}
