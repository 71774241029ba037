//! Charges a connection for its highest number of concurrent requests.
//!
//! HTTP/2 keeps state for every request, even a rejected one, until its response is written. The tables for that
//! state never shrink, so only replacing the connection frees them.

use std::convert::Infallible;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::Notify;

use crate::budget::{Account, CallerId, Permit, Pool};

/// Requests are charged in groups of this size. The first group is part of the connection's cost.
const GROUP: usize = 8;
const GROUP_BYTES: usize = GROUP * 1_536;
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A connection reads this much, and then lets its requests consume it. The HTTP/2 library closes a connection that
/// has about 170 unconsumed keep-alives, and this is at most 55.
const TURN_BYTES: usize = 4 * 1024;

#[derive(Debug, Default)]
pub(crate) struct Concurrency {
    open: AtomicUsize,
    /// Requests that have ended since the socket was last flushed.
    unflushed: AtomicUsize,
    /// Bytes read since the connection was last polled.
    read: AtomicUsize,
    permits: Mutex<Vec<Permit>>,
    grown: Notify,
}

/// Counts one request until dropped.
#[derive(Debug)]
pub(crate) struct Slot(Arc<Concurrency>);

impl Concurrency {
    /// Returns `None` if the connection must be closed, because not even an error response fits.
    pub(crate) fn enter(self: &Arc<Concurrency>, account: &Arc<Account>, caller: CallerId) -> Option<Slot> {
        let others = self.open.fetch_add(1, Relaxed) + self.unflushed.load(Relaxed);
        let (slot, mut permits) = (Slot(Arc::clone(self)), self.permits());
        if others / GROUP > permits.len() {
            permits.push(account.admit(Pool::Concurrency, caller, GROUP_BYTES).ok()?);
            self.grown.notify_one();
        }
        Some(slot)
    }

    /// Completes when the connection should be replaced, so that past peaks do not use up its caller's share.
    pub(crate) async fn crowded(&self) {
        self.grown.notified().await;
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let mut permits = self.permits();
            if permits.last().is_some_and(Permit::is_crowding) {
                // Returning them now spares the caller's other connections.
                return permits.clear();
            }
        }
    }

    /// Starts a new turn at reading whenever it is polled, and never completes. Poll it before the connection.
    pub(crate) async fn turns(&self) -> Infallible {
        poll_fn(|_| {
            self.read.store(0, Relaxed);
            Poll::Pending
        })
        .await
    }

    /// Moves the charges of a caller that a cell has accepted to that caller's share.
    pub(crate) fn verify(&self, caller: CallerId) {
        self.permits().iter().filter(|it| it.caller == caller && !it.is_verified()).for_each(Permit::verify);
    }

    fn permits(&self) -> MutexGuard<'_, Vec<Permit>> {
        self.permits.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.0.unflushed.fetch_add(1, Relaxed);
        self.0.open.fetch_sub(1, Relaxed);
    }
}

/// A socket that reads in turns, and reports when all of its output has been written.
pub(crate) struct Observed<S>(pub(crate) S, pub(crate) Arc<Concurrency>);

impl<S: AsyncRead + Unpin> AsyncRead for Observed<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let left = TURN_BYTES - self.1.read.load(Relaxed);
        if left == 0 {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let mut part = ReadBuf::new(buffer.initialize_unfilled_to(left.min(buffer.remaining())));
        ready!(Pin::new(&mut self.0).poll_read(cx, &mut part))?;
        let len = part.filled().len();
        buffer.advance(len);
        self.1.read.fetch_add(len, Relaxed);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Observed<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.0.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx).map_ok(|()| self.1.unflushed.store(0, Relaxed))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::time::timeout;

    use super::*;
    use crate::budget::{Budget, Memory};

    #[test]
    fn burst_is_read_in_turns() {
        let (concurrency, mut output) = (Arc::<Concurrency>::default(), Vec::new());
        let mut socket = Observed(&[7; 2 * TURN_BYTES + 1][..], Arc::clone(&concurrency));
        let mut read = std::pin::pin!(tokio::io::AsyncReadExt::read_to_end(&mut socket, &mut output));
        let turns = [(); 3].map(|()| {
            concurrency.turns().now_or_never();
            read.as_mut().now_or_never()
        });
        assert_eq!(turns.map(|turn| turn.map(Result::unwrap)), [None, None, Some(2 * TURN_BYTES + 1)]);
    }

    #[tokio::test(start_paused = true)]
    async fn unwritten_responses_count_and_past_peaks_are_reclaimed() {
        let budget = Budget::new(Memory::from_mib(0));
        let burst = |count| {
            let (account, concurrency) = (budget.open([10, 0, 0, 1].into()), Arc::<Concurrency>::default());
            ((0..count).map_while(|_| concurrency.enter(&account, CallerId(1))).count(), concurrency)
        };
        let (admitted, modest) = burst(64);
        assert!(admitted == 64 && timeout(10 * CHECK_INTERVAL, modest.crowded()).await.is_err());
        let (admitted, greedy) = burst(1_024);
        assert!(admitted < 256);
        greedy.crowded().await;
        assert_eq!(burst(128).0, 128);
    }
}
