//! The error that ends a command.

use lockstep_cli::{exit, print_stderr};

use crate::backup::EXIT_ROLLED_BACK;
use crate::backup::store::{ErrorKind, StoreError};

/// An error message and exit code.
#[derive(Debug)]
pub(super) struct Failure {
    pub(super) message: String,
    pub(super) code: u8,
}

impl Failure {
    /// A failure that has no exit code of its own.
    pub(super) fn new(message: impl Into<String>) -> Failure {
        Failure { message: message.into(), code: exit::FAILED }
    }

    pub(super) fn usage(message: impl Into<String>) -> Failure {
        Failure { message: message.into(), code: exit::USAGE }
    }

    /// Prints the message and returns the exit code.
    pub(super) fn report(self) -> u8 {
        print_stderr(&self.message);
        self.code
    }
}

impl From<lockstep_client::Error> for Failure {
    fn from(error: lockstep_client::Error) -> Failure {
        Failure { message: error.to_string(), code: exit::exit_code(&error) }
    }
}

impl From<StoreError> for Failure {
    fn from(error: StoreError) -> Failure {
        let code = match error.kind {
            ErrorKind::Denied => exit::DENIED,
            ErrorKind::Corrupt => exit::CORRUPT,
            ErrorKind::RolledBack => EXIT_ROLLED_BACK,
            ErrorKind::Gone | ErrorKind::Other => exit::FAILED,
        };
        Failure { message: error.message, code }
    }
}
