//! Tests of the async and blocking APIs, mostly against the in-memory cell in paused time.

mod allocation;
mod documented;
mod election;
mod hold_options;
mod lease;
mod listener;
mod lock;
mod partition;
mod quota;
mod session;
mod situations;
mod tcp;
mod watch;

use std::time::Duration;

use crate::session::Hold;
use crate::{Client, Error};

const NAME: &str = "/ls/demo/job";
const OTHER: &str = "/ls/demo/other";
const TTL: Duration = Duration::from_secs(10);

async fn hold(client: &Client, name: &str) -> Result<Hold, Error> {
    client.session(name).await?.acquire(name).await
}
