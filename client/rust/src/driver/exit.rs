//! Delays process exit until the main thread's background releases are confirmed, and the log is written.
//!
//! The process ends when `main` returns, even if the client thread still has releases to send. Waiting in a
//! thread-local destructor keeps each drop non-blocking. glibc and macOS run it on exit; musl does not.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::thread;
use std::time::{Duration, Instant};

use lockstep_client_core::Outcome;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::sync::oneshot::{self, Receiver};

use crate::driver::operation::{Operation, ReplySender};
use crate::error::{Error, ErrorKind};
use crate::runtime::log;
use crate::runtime::process::Process;

/// The exit proceeds after this long without a confirmation. It applies even while disconnected, because a
/// client also loses its connection during an election.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

thread_local! {
    static RELEASES: RefCell<Releases> = RefCell::new(Releases::new());
}

struct Releases {
    /// A forked child must not wait for its parent's releases.
    process: Process,
    /// Each unconfirmed operation and its reply, oldest first.
    pending: VecDeque<(Operation, Receiver<Result<Outcome, Error>>)>,
}

/// On the main thread, makes the exit wait for the last log events even if no release is ever tracked.
pub(crate) fn install() {
    on_main_thread(|_| Some(()));
}

/// On the main thread, returns a reply channel that the exit waits for.
pub(crate) fn track_release(operation: impl Into<Operation>) -> Option<ReplySender<Outcome>> {
    on_main_thread(|releases| Some(releases.track(operation)))
}

/// Like [`track_release`], for a session close that may supersede tracked releases.
pub(crate) fn track_close(operation: impl Into<Operation>) -> Option<ReplySender<Outcome>> {
    on_main_thread(|releases| (!releases.pending.is_empty()).then(|| releases.track(operation)))
}

fn on_main_thread<T>(update: impl FnOnce(&mut Releases) -> Option<T>) -> Option<T> {
    if thread::current().name() != Some("main") {
        return None;
    }
    RELEASES.try_with(|releases| update(&mut releases.borrow_mut())).ok()?
}

impl Releases {
    fn new() -> Releases {
        Releases { process: Process::current(), pending: VecDeque::new() }
    }

    fn track(&mut self, operation: impl Into<Operation>) -> ReplySender<Outcome> {
        if self.process.is_forked() {
            *self = Releases::new();
        }
        while self.pending.front_mut().is_some_and(|(_, reply)| reply.try_recv() != Err(TryRecvError::Empty))
        {
            self.pending.pop_front();
        }
        let (reply, receiver) = oneshot::channel();
        self.pending.push_back((operation.into(), receiver));
        reply
    }

    /// Waits while confirmations keep arriving, and returns the unconfirmed operations. `pause` sleeps and
    /// returns for how long.
    fn wait(&mut self, mut pause: impl FnMut() -> Duration) -> Vec<String> {
        let mut abandoned = Vec::new();
        let mut stalled = Duration::ZERO;
        loop {
            self.pending.retain_mut(|(operation, reply)| {
                match reply.try_recv() {
                    Err(TryRecvError::Empty) => return true,
                    Ok(Ok(_)) => stalled = Duration::ZERO,
                    Ok(Err(error)) if error.kind() == ErrorKind::Lost => {}
                    Ok(Err(_)) | Err(TryRecvError::Closed) => abandoned.push(operation.to_string()),
                }
                false
            });
            if self.pending.is_empty() || stalled >= STALL_TIMEOUT {
                abandoned.extend(self.pending.drain(..).map(|(operation, _)| operation.to_string()));
                return abandoned;
            }
            stalled += pause();
        }
    }
}

impl Drop for Releases {
    fn drop(&mut self) {
        if self.process.is_forked() {
            return;
        }
        let abandoned = self.wait(|| {
            let started = Instant::now();
            thread::sleep(POLL_INTERVAL);
            started.elapsed()
        });
        if !abandoned.is_empty() {
            log_abandoned(abandoned);
        }
        log::flush();
    }
}

/// Avoids `log!`, which calls the subscriber. That may panic once this thread's locals are destroyed.
fn log_abandoned(operations: Vec<String>) {
    log::defer(move || {
        let count = operations.len();
        let first = &operations[..operations.len().min(10)];
        tracing::warn!(count, ?first, "exiting with unconfirmed releases; the locks expire with their TTL");
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn main_thread_waits_for_releases_only_on_exit() {
        assert!(track_release("a").is_none());
        let pending = || RELEASES.with_borrow(|releases| releases.pending.len());
        let main = thread::Builder::new().name("main".to_owned()).spawn(move || {
            assert!(track_close("a").is_none());
            let replies: Vec<_> = (0..5_000).map(|_| track_release("a")).collect();
            assert_eq!(pending(), 5_000);
            drop(replies);
            let slow = track_close("slow").unwrap();
            assert_eq!(pending(), 1);
            drop(track_release("abandoned"));
            thread::spawn(|| {
                thread::sleep(Duration::from_millis(400));
                slow.send(Ok(Outcome::Released)).is_ok()
            })
        });
        assert!(main.unwrap().join().unwrap().join().unwrap(), "the exit was still waiting");
    }

    #[test]
    fn wait_outlasts_slow_commits_and_returns_what_it_abandons() {
        let mut releases = Releases::new();
        let _stuck = releases.track("stuck");
        let mut slow = vec![releases.track("a"), releases.track("b")];
        drop(releases.track("failed"));
        let mut seconds = 0;
        let abandoned = releases.wait(|| {
            seconds += 1;
            if seconds % 4 == 0
                && let Some(reply) = slow.pop()
            {
                reply.send(Ok(Outcome::Released)).unwrap();
            }
            Duration::from_secs(1)
        });
        assert_eq!(abandoned, ["failed", "stuck"]);
        assert_eq!(seconds, 4 + 4 + 5);
    }
}
