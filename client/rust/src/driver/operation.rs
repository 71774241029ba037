//! Descriptions of operations for error messages, and the channel for their results.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use tokio::sync::oneshot;

use crate::driver::state::HoldState;
use crate::error::Error;

pub(crate) type ReplySender<T> = oneshot::Sender<Result<T, Error>>;

/// An attempted operation. Acquires and releases are formatted only if they fail.
#[derive(Clone)]
pub(crate) enum Operation {
    Acquire(Arc<HoldState>),
    Release(Arc<HoldState>),
    Other(Cow<'static, str>),
}

impl<T: Into<Cow<'static, str>>> From<T> for Operation {
    fn from(text: T) -> Operation {
        Operation::Other(text.into())
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Operation::Acquire(hold) => write!(f, "acquiring {}", hold.name),
            Operation::Release(hold) => write!(f, "releasing {}", hold.name),
            Operation::Other(text) => f.write_str(text),
        }
    }
}
