//! Writes log events on a separate thread, so that blocked output delays no renewal, release or report of a
//! loss.
//!
//! A `tracing` subscriber usually writes on the thread that logs, and blocks while its pipe is full. The rest
//! of this crate therefore logs only with `log!`.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use tokio::sync::oneshot;
use tracing::subscriber::NoSubscriber;
use tracing::{Dispatch, Span, dispatcher};

use crate::runtime::process::Process;

/// Further events are dropped while this many wait for the output.
const EVENTS_MAX: usize = 4_096;
pub(crate) const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

type Event = Box<dyn FnOnce() + Send>;

struct Queue {
    /// A forked child has no thread that reads its parent's queue.
    process: Process,
    events: SyncSender<Event>,
}

static QUEUE: Mutex<Option<Queue>> = Mutex::new(None);
static IS_INLINE: AtomicBool = AtomicBool::new(false);

/// Logs a `tracing` event, as in `log!(WARN, lock = name.to_owned(); "lock lost")`. The fields must own their
/// values.
macro_rules! log {
    ($level:ident $(, $field:ident = $value:expr)*; $($message:tt)+) => {
        // `enabled!` does not know whether the `log` crate would take the event.
        if tracing::Level::$level <= tracing::Level::INFO || tracing::enabled!(tracing::Level::$level) {
            let message = format!($($message)+);
            $(
                #[allow(clippy::redundant_locals, reason = "a field may be named after its variable")]
                let $field = $value;
            )*
            $crate::runtime::log::defer_event(move || {
                tracing::event!(tracing::Level::$level, $($field,)* "{message}")
            });
        }
    };
}
pub(crate) use log;

/// Makes each thread log by itself from now on. For a subscriber that never blocks.
pub fn keep_inline() {
    IS_INLINE.store(true, Ordering::Relaxed);
}

/// Starts the thread ahead of any shortage of threads. Returns whether it is running.
pub fn start() -> bool {
    queue().is_some()
}

/// Runs `write` on the thread, after all earlier events. Never blocks.
pub fn defer(write: impl FnOnce() + Send + 'static) {
    if IS_INLINE.load(Ordering::Relaxed) {
        write();
    } else if let Some(events) = queue() {
        let _ = events.try_send(Box::new(write));
    }
}

/// Waits for at most 1 s until the earlier events have been written.
pub fn flush() {
    let (done, written) = sync_channel::<()>(0);
    defer(move || drop(done));
    let _ = written.recv_timeout(FLUSH_TIMEOUT);
}

/// Like [`flush`], but asynchronous and without a time limit.
pub(crate) async fn flushed() {
    let (done, written) = oneshot::channel::<()>();
    defer(move || drop(done));
    let _ = written.await;
}

/// Like [`defer`], with the subscriber and the span of the calling thread.
pub(crate) fn defer_event(event: impl FnOnce() + Send + 'static) {
    let subscriber = dispatcher::get_default(Dispatch::clone);
    let span = Span::current();
    if subscriber.is::<NoSubscriber>() {
        // Setting any subscriber would stop `tracing` from passing events to the `log` crate.
        defer(event);
    } else {
        defer(move || dispatcher::with_default(&subscriber, || span.in_scope(event)));
    }
}

fn queue() -> Option<SyncSender<Event>> {
    if IS_INLINE.load(Ordering::Relaxed) {
        return None;
    }
    let mut current = QUEUE.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(queue) = current.as_ref().filter(|queue| !queue.process.is_forked()) {
        return Some(queue.events.clone());
    }
    let (events, received) = sync_channel::<Event>(EVENTS_MAX);
    let write = move || {
        for event in received {
            // A subscriber's panic loses only its own event. The panic hook has reported it.
            let _ = catch_unwind(AssertUnwindSafe(event));
        }
    };
    thread::Builder::new().name("lockstep-log".to_owned()).spawn(write).ok()?;
    // After a fork, the parent's thread may have left its channel locked.
    std::mem::forget(current.replace(Queue { process: Process::current(), events: events.clone() }));
    Some(events)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_written_after_a_subscriber_has_panicked() {
        let (done, written) = sync_channel(1);
        defer(|| panic!("the subscriber has failed"));
        defer(move || done.send(()).unwrap());
        written.recv_timeout(Duration::from_secs(60)).unwrap();
    }
}
