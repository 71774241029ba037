//! Delays process exit until the main thread's background releases are confirmed.
//!
//! The process ends when `main` returns, even if the client thread still has releases to send. Waiting in a
//! thread-local destructor keeps each drop non-blocking. glibc and macOS run it on exit; musl does not.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::thread;
use std::time::{Duration, Instant};

use tokio::sync::oneshot::{self, Receiver, error::TryRecvError};

use crate::core::Outcome;
use crate::driver::ReplySender;
use crate::error::Error;

/// The exit proceeds after this long without a confirmation.
const STALL_TIMEOUT: Duration = Duration::from_millis(250);
const POLL_INTERVAL: Duration = Duration::from_millis(1);

thread_local! {
    static RELEASES: RefCell<Releases> = RefCell::default();
}

/// Unconfirmed releases, oldest first.
#[derive(Default)]
struct Releases(VecDeque<Receiver<Result<Outcome, Error>>>);

/// On the main thread, returns a reply channel that the exit waits for.
pub(crate) fn track_release() -> Option<ReplySender<Outcome>> {
    if thread::current().name() != Some("main") {
        return None;
    }
    RELEASES.try_with(|releases| releases.borrow_mut().track()).ok()
}

impl Releases {
    fn track(&mut self) -> ReplySender<Outcome> {
        while self.pop_completed() {}
        let (reply, receiver) = oneshot::channel();
        self.0.push_back(receiver);
        reply
    }

    fn pop_completed(&mut self) -> bool {
        self.0.front_mut().is_some_and(|oldest| oldest.try_recv() != Err(TryRecvError::Empty))
            && self.0.pop_front().is_some()
    }
}

impl Drop for Releases {
    fn drop(&mut self) {
        let mut progress_at = Instant::now();
        while !self.0.is_empty() && progress_at.elapsed() < STALL_TIMEOUT {
            if self.pop_completed() {
                progress_at = Instant::now();
            } else {
                thread::sleep(POLL_INTERVAL);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn main_thread_waits_for_releases_only_on_exit() {
        assert!(track_release().is_none());
        let pending = || RELEASES.with_borrow(|releases| releases.0.len());
        let main = thread::Builder::new().name("main".to_owned()).spawn(move || {
            let replies: Vec<_> = (0..5_000).map(|_| track_release()).collect();
            assert_eq!(pending(), 5_000);
            drop(replies);
            let unconfirmed = track_release();
            assert_eq!(pending(), 1);
            (unconfirmed, Instant::now())
        });
        let (_unconfirmed, returned_at) = main.unwrap().join().unwrap();
        assert!(returned_at.elapsed() >= STALL_TIMEOUT);
    }
}
