//! Lets commands accumulate while earlier ones await their replies.
//!
//! Callers that are slower than the driver, such as Python's, would otherwise cause a wake-up and a write for
//! each command. The core's own requests, such as keep-alives, never wait.

use std::pin::Pin;
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep};

/// A handover within one client takes two batches, a release and an acquire, so it never waits.
const UNANSWERED_MAX: usize = 2;
/// Bounds the pause, because not every command gets a reply.
const PAUSE_MAX: Duration = Duration::from_millis(1);

pub(super) struct Batching {
    /// The batches of commands since the last socket event or the end of the last pause.
    unanswered: usize,
    pause: Pin<Box<Sleep>>,
}

impl Batching {
    pub(super) fn new() -> Batching {
        Batching { unanswered: 0, pause: Box::pin(sleep(Duration::ZERO)) }
    }

    /// Whether the driver should leave commands in its inbox.
    pub(super) fn is_paused(&self) -> bool {
        self.unanswered >= UNANSWERED_MAX
    }

    pub(super) fn on_batch(&mut self) {
        self.unanswered += 1;
        if self.is_paused() {
            self.pause.as_mut().reset(Instant::now() + PAUSE_MAX);
        }
    }

    pub(super) fn resume(&mut self) {
        self.unanswered = 0;
    }

    pub(super) async fn pause_ended(&mut self) {
        self.pause.as_mut().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_third_unanswered_batch_waits_and_only_briefly() {
        let mut batching = Batching::new();
        batching.on_batch();
        batching.resume();
        batching.on_batch();
        assert!(!batching.is_paused());
        sleep(Duration::from_secs(1)).await;
        batching.on_batch();
        assert!(batching.is_paused());
        let paused_at = Instant::now();
        batching.pause_ended().await;
        assert_eq!(paused_at.elapsed(), PAUSE_MAX);
    }
}
