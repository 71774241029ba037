//! Tests of the async and blocking APIs, mostly against the in-memory cell in paused time.

mod allocation;
mod closing;
mod documented;
mod election;
mod endings;
mod hold_options;
mod lease;
mod listener;
mod lock;
mod loss;
mod partition;
mod quota;
mod session;
mod situations;
mod tcp;
mod watch;

use std::io::PipeReader;
use std::sync::Arc;
use std::time::Duration;

use tracing::subscriber::DefaultGuard;

use crate::session::Hold;
use crate::{Client, Error};

const NAME: &str = "/ls/demo/job";
const OTHER: &str = "/ls/demo/other";
const TTL: Duration = Duration::from_secs(10);

async fn hold(client: &Client, name: &str) -> Result<Hold, Error> {
    client.session(name).await?.acquire(name).await
}

/// Captures what the current thread logs.
struct Log {
    reader: PipeReader,
    subscriber: DefaultGuard,
    /// With a single dispatcher, tracing would cache the disinterest of other tests' threads.
    _second: tracing::Dispatch,
}

impl Log {
    fn capture() -> Log {
        let second = tracing::Dispatch::new(tracing_subscriber::registry());
        let (reader, writer) = std::io::pipe().unwrap();
        let subscriber = tracing_subscriber::fmt().with_ansi(false).with_writer(Arc::new(writer)).finish();
        Log { reader, subscriber: tracing::subscriber::set_default(subscriber), _second: second }
    }

    fn finish(self) -> String {
        drop(self.subscriber);
        std::io::read_to_string(self.reader).unwrap()
    }
}
