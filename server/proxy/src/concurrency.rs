//! Charges a connection for its highest number of concurrent requests.
//!
//! HTTP/2 keeps state for every request, even a rejected one, until its response is written. The tables for
//! that state never shrink, so only replacing the connection frees them.

use std::convert::Infallible;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use lockstep_net::Timestamp;
use lockstep_relay::Credentials;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::Notify;

use crate::budget::{Account, Digest, Permit, Purpose};
use crate::header_blocks::HeaderBlocks;
use crate::limits::{GROUP_BYTES, GROUP_REQUESTS, OUTPUT_BYTES_PER_WORK, SPLIT_HEADERS_BYTES, TURN_BYTES};
use crate::scheduler::Meter;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct Concurrency {
    open: AtomicUsize,
    /// Requests that have ended since the socket was last flushed.
    unflushed: AtomicUsize,
    /// Bytes read since the connection was last polled.
    read: AtomicUsize,
    /// Whether the connection must wait for its turn before any I/O.
    is_waiting: AtomicBool,
    permits: Mutex<Vec<Permit>>,
    grown: Notify,
    /// When the caller was last known to be alive.
    pub(crate) activity: Arc<Timestamp>,
}

/// Counts one request until dropped.
#[derive(Debug)]
pub(crate) struct Slot(Arc<Concurrency>);

impl Concurrency {
    /// Returns `None` if the connection must be closed, because not even an error response fits.
    pub(crate) fn enter(self: &Arc<Concurrency>, account: &Arc<Account>, digest: Digest) -> Option<Slot> {
        let others = self.open.fetch_add(1, Relaxed) + self.unflushed.load(Relaxed);
        let slot = Slot(Arc::clone(self));
        let mut permits = self.permits();
        if others / GROUP_REQUESTS > permits.len() {
            permits.push(account.admit(Purpose::CONCURRENCY, digest, GROUP_BYTES).ok()?);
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

    /// Asks for a new turn whenever it is polled, and never completes. Poll it before the connection.
    pub(crate) async fn turns(&self, meter: &Arc<Meter>) -> Infallible {
        poll_fn(|context| {
            self.is_waiting.store(meter.poll_turn(context).is_pending(), Relaxed);
            self.read.store(0, Relaxed);
            Poll::Pending
        })
        .await
    }

    /// Returns `Ready` during a turn. [`Concurrency::turns`] has registered the waker.
    pub(crate) fn poll_turn(&self) -> Poll<()> {
        if self.is_waiting.load(Relaxed) { Poll::Pending } else { Poll::Ready(()) }
    }

    /// Moves the charges of a caller that a cell has accepted to that caller's flow.
    pub(crate) fn verify(&self, digest: Digest) {
        self.permits().iter().filter(|it| it.digest == digest && !it.is_verified()).for_each(Permit::verify);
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

/// A socket that does its I/O in turns, counts it as work, and reports when all of its output has been
/// written.
pub(crate) struct Observed<S> {
    socket: S,
    concurrency: Arc<Concurrency>,
    account: Arc<Account>,
    meter: Arc<Meter>,
    header_blocks: HeaderBlocks,
    split_headers: Option<Permit>,
}

impl<S: Unpin> Observed<S> {
    pub(crate) fn new(
        socket: S,
        concurrency: Arc<Concurrency>,
        account: Arc<Account>,
        meter: Arc<Meter>,
    ) -> Observed<S> {
        Observed {
            socket,
            concurrency,
            account,
            meter,
            header_blocks: HeaderBlocks::default(),
            split_headers: None,
        }
    }

    /// Returns the socket during a turn.
    fn poll_socket(&mut self) -> Poll<Pin<&mut S>> {
        self.concurrency.poll_turn().map(|()| Pin::new(&mut self.socket))
    }

    fn on_written(&self, len: usize) -> usize {
        // HTTP/1 has no pings, so the reader of a long response sends nothing.
        if self.account.is_http1() {
            self.concurrency.activity.touch();
        }
        self.meter.charge(len / OUTPUT_BYTES_PER_WORK);
        len
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Observed<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let left = TURN_BYTES - self.concurrency.read.load(Relaxed);
        if left == 0 {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let mut part = ReadBuf::new(buffer.initialize_unfilled_to(left.min(buffer.remaining())));
        ready!(ready!(self.poll_socket()).poll_read(cx, &mut part))?;
        if self.split_headers.is_none() && self.header_blocks.has_split_block(part.filled()) {
            let digest = self.account.identify(&Credentials::Anonymous);
            let permit = self.account.admit(Purpose::CONCURRENCY, digest, SPLIT_HEADERS_BYTES);
            self.split_headers = Some(permit.map_err(|_| io::ErrorKind::OutOfMemory)?);
        }
        let len = part.filled().len();
        buffer.advance(len);
        self.concurrency.read.fetch_add(len, Relaxed);
        self.concurrency.activity.touch();
        self.meter.charge(len);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Observed<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.poll_socket()).poll_write(cx, bytes).map_ok(|len| self.on_written(len))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_socket()).poll_write_vectored(cx, slices).map_ok(|len| self.on_written(len))
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_socket()).poll_flush(cx).map_ok(|()| self.concurrency.unflushed.store(0, Relaxed))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroUsize;

    use futures_util::FutureExt;
    use lockstep_flow::Flow;
    use tokio::time::timeout;

    use super::*;
    use crate::budget::Budget;
    use crate::header_blocks::PREFACE;
    use crate::limits::Memory;
    use crate::scheduler::Scheduler;

    fn meter() -> Arc<Meter> {
        Scheduler::new(NonZeroUsize::MIN, Arc::default()).open(Flow::Unknown)
    }

    #[test]
    fn split_header_blocks_are_charged_until_the_pool_is_full() {
        let budget = Budget::new(Memory::from_mib(0));
        let input = [PREFACE, &[0, 0, 0, 1, 0, 0, 0, 0, 1]].concat();
        let sockets = (0..1_000).map_while(|_| {
            let mut socket =
                Observed::new(&input[..], Arc::default(), budget.open([10, 0, 0, 1].into()), meter());
            let result = tokio::io::AsyncReadExt::read(&mut socket, &mut [0; 64]).now_or_never().unwrap();
            result.is_ok().then_some(socket)
        });
        assert_eq!(sockets.collect::<Vec<_>>().len(), 11);
    }

    #[test]
    fn burst_is_read_in_turns() {
        let concurrency = Arc::<Concurrency>::default();
        let mut output = Vec::new();
        let account = Budget::new(Memory::from_mib(0)).open([10, 0, 0, 1].into());
        let mut socket =
            Observed::new(&[7; 2 * TURN_BYTES + 1][..], Arc::clone(&concurrency), account, meter());
        let meter = meter();
        let mut read = std::pin::pin!(tokio::io::AsyncReadExt::read_to_end(&mut socket, &mut output));
        let turns = [(); 3].map(|()| {
            concurrency.turns(&meter).now_or_never();
            read.as_mut().now_or_never()
        });
        assert_eq!(turns.map(|turn| turn.map(Result::unwrap)), [None, None, Some(2 * TURN_BYTES + 1)]);
    }

    #[tokio::test(start_paused = true)]
    async fn unwritten_responses_count_and_past_peaks_are_reclaimed() {
        let budget = Budget::new(Memory::from_mib(0));
        let burst = |count| {
            let account = budget.open([10, 0, 0, 1].into());
            let concurrency = Arc::<Concurrency>::default();
            let digest = account.identify(&Credentials::Anonymous);
            ((0..count).map_while(|_| concurrency.enter(&account, digest)).count(), concurrency)
        };
        let (admitted, modest) = burst(64);
        assert!(admitted == 64 && timeout(10 * CHECK_INTERVAL, modest.crowded()).await.is_err());
        let (admitted, greedy) = burst(2_048);
        assert!(admitted < 1_400);
        greedy.crowded().await;
        assert_eq!(burst(1_024).0, 1_024);
    }
}
