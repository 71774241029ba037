//! Explains why a lock was not granted.

use std::time::Duration;

use crate::api::client::Client;
use crate::api::shutdown::unless;
use crate::error::Error;

/// How long a failed acquire waits for the read that names the holder.
const READ_TIMEOUT: Duration = Duration::from_millis(500);

impl Client {
    /// Adds the lock's state to an error that says it is taken. Returns any other error unchanged.
    pub(crate) async fn explain_busy(&self, mut error: Error) -> Error {
        if let Error::Busy { name, state } | Error::TimedOut { name, state, .. } = &mut error {
            // Boxed, so that an acquire's future does not grow with this rare path.
            let read = Box::pin(unless(self.host().sleep(READ_TIMEOUT), self.get(name))).await;
            *state = read.and_then(Result::ok).map(Box::new);
        }
        error
    }
}
