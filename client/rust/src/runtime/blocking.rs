//! Runs calls that may block, which the thread that sends keep-alives must not make itself.

use std::cell::RefCell;
use std::sync::mpsc::{SyncSender, TrySendError, sync_channel};
use std::time::Duration;
use std::{io, thread};

use tokio::sync::oneshot;

/// Outlasts the interval at which a driver reads its token file.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);

type Job = Box<dyn FnOnce() + Send>;

thread_local! {
    /// The workers that this thread has started. A channel has no buffer, so it accepts a job only while its
    /// worker is idle. A forked child runs its clients on a new thread, and so sees none of these.
    static WORKERS: RefCell<Vec<SyncSender<Job>>> = const { RefCell::new(Vec::new()) };
}

/// Runs `call` on an idle thread, or else on a new one. It continues if the receiver is dropped.
///
/// Unlike tokio's `spawn_blocking`, this does not panic if the host is short of threads.
pub(crate) fn spawn<T: Send + 'static>(
    call: impl FnOnce() -> T + Send + 'static,
) -> io::Result<oneshot::Receiver<T>> {
    let (sender, result) = oneshot::channel();
    let job = Box::new(move || drop(sender.send(call())));
    WORKERS.with_borrow_mut(|workers| assign(job, workers))?;
    Ok(result)
}

/// Prefers the oldest worker, so that the surplus of a burst times out.
fn assign(mut job: Job, workers: &mut Vec<SyncSender<Job>>) -> io::Result<()> {
    let mut index = 0;
    while let Some(worker) = workers.get(index) {
        job = match worker.try_send(job) {
            Ok(()) => return Ok(()),
            Err(TrySendError::Full(job)) => {
                index += 1;
                job
            }
            Err(TrySendError::Disconnected(job)) => {
                workers.remove(index);
                job
            }
        };
    }
    let (worker, jobs) = sync_channel::<Job>(0);
    thread::Builder::new().name("lockstep-io".to_owned()).spawn(move || {
        job();
        while let Ok(job) = jobs.recv_timeout(IDLE_TIMEOUT) {
            job();
        }
    })?;
    workers.push(worker);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_reuse_idle_threads_and_never_wait_for_a_stalled_one() {
        let (_resume, stalled) = std::sync::mpsc::channel::<()>();
        spawn(move || stalled.recv()).unwrap();
        let mut threads = std::collections::HashSet::new();
        for _ in 0..20 {
            threads.insert(spawn(|| thread::current().id()).unwrap().blocking_recv().unwrap());
            thread::sleep(Duration::from_millis(10));
        }
        // On a busy machine, a thread is not always idle again by the next call.
        assert!(threads.len() <= 10, "{} threads", threads.len());
    }
}
