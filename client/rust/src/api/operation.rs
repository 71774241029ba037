//! Descriptions of operations for error messages.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use crate::api::hold::HoldState;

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
