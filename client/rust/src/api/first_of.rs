//! Waiting for the first of many futures.
//!
//! Work under a lock set polls such a wait at each of its own `await`s, so a poll visits only the futures that
//! were woken.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

/// Resolves when any of the futures does, and never if there is none.
pub(super) fn first_of<F: Future, I: Iterator<Item = F>>(futures: I) -> FirstOf<F> {
    FirstOf(futures.collect())
}

pub(super) struct FirstOf<F>(FuturesUnordered<F>);

impl<F: Future> Future for FirstOf<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        ready!(self.0.poll_next_unpin(cx)).map_or(Poll::Pending, Poll::Ready)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::{Pending, poll_fn};

    use futures_util::FutureExt;
    use tokio::sync::oneshot;

    use super::*;

    #[test]
    fn only_woken_futures_are_polled_again() {
        let polls = &Cell::new(0);
        let (mut senders, receivers): (Vec<_>, Vec<_>) = (0..100).map(|_| oneshot::channel()).unzip();
        let mut first = first_of(receivers.into_iter().map(|mut receiver| {
            poll_fn(move |cx| {
                polls.set(polls.get() + 1);
                receiver.poll_unpin(cx)
            })
        }));
        for _ in 0..10 {
            assert_eq!((&mut first).now_or_never(), None);
        }
        senders.remove(50).send("done").unwrap();
        assert_eq!(first.now_or_never(), Some(Ok("done")));
        assert_eq!(polls.get(), 101);
    }

    #[test]
    fn empty_wait_never_resolves() {
        assert_eq!(first_of(std::iter::empty::<Pending<()>>()).now_or_never(), None);
    }
}
