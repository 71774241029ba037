//! Following the owners of a pool's partitions.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_core::Stream;
use lockstep_client_core::partition::{Assignment, Pool};

use crate::api::client::Client;
use crate::api::name::parse_name;
use crate::api::watch::{LastContact, Watch, unless_closed};
use crate::error::Error;

impl Client {
    /// Follows the owners of a pool's [partitions](Client::partitions), without joining it.
    pub fn observe_partitions(&self, name: &str) -> PartitionObserver {
        let pool = Pool::new(name);
        let parsed = parse_name(name).and_then(|_| parse_name(pool.partitions_lock()));
        PartitionObserver { watch: Watch::start(self, parsed, name, true), pool }
    }
}

/// Follows the owners of a pool's partitions. It is also a [`Stream`], which ends like that of a [`Watch`].
#[derive(Debug)]
pub struct PartitionObserver {
    watch: Watch,
    pool: Pool,
}

impl PartitionObserver {
    /// Returns the current assignment on the first call, then waits for a newer one. A slow caller skips
    /// those that are already outdated. Cancel-safe.
    ///
    /// # Errors
    /// See [`Watch::next`].
    pub async fn next(&mut self) -> Result<Assignment, Error> {
        poll_fn(|cx| self.poll_assignment(cx)).await
    }

    /// See [`Watch::last_contact`].
    pub fn last_contact(&self) -> LastContact {
        self.watch.last_contact()
    }

    fn poll_assignment(&mut self, cx: &mut Context<'_>) -> Poll<Result<Assignment, Error>> {
        self.pool.apply(ready!(self.watch.poll_batch(cx))?);
        while let Poll::Ready(batch) = self.watch.poll_batch(cx) {
            self.pool.apply(batch?);
        }
        Poll::Ready(Ok(self.pool.assignment()))
    }
}

impl Stream for PartitionObserver {
    type Item = Result<Assignment, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.watch.has_ended() { Poll::Ready(None) } else { self.poll_assignment(cx).map(unless_closed) }
    }
}
