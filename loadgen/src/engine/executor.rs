//! Starts the glommio executors that drive a run.
//!
//! If the preemption timer of glommio 0.9 fires before the executor has picked a task, the executor goes to
//! sleep although tasks are runnable. That happens whenever a busy host deschedules the thread at that point.
//! A watchdog thread therefore wakes each executor, and preemption starts only once the watchdog runs.

use std::future::poll_fn;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::task::Poll;
use std::thread;
use std::time::Duration;

use anyhow::anyhow;
use glommio::{Latency, LocalExecutorPoolBuilder, PoolPlacement, PoolThreadHandles, Shares};

use crate::driver::SLEEP_MS_MAX;
use crate::host::limits;

/// How often a busy executor polls for I/O and timers. glommio's default of 100 ms would show up as latency.
const PREEMPT_INTERVAL: Duration = Duration::from_millis(2);
/// The preemption interval of the task that starts the watchdog.
const NO_PREEMPTION: Duration = Duration::from_secs(24 * 60 * 60);

/// Runs `work` on each of `count` new threads.
pub(super) fn spawn<W, F>(count: usize, work: W) -> anyhow::Result<PoolThreadHandles<F::Output>>
where
    W: FnOnce() -> F + Clone + Send + 'static,
    F: Future<Output: Send> + 'static,
{
    LocalExecutorPoolBuilder::new(PoolPlacement::Unbound(count))
        .name("loadgen")
        .io_memory(limits::IO_MEMORY_BYTES)
        .ring_depth(limits::RING_DEPTH)
        .preempt_timer(NO_PREEMPTION)
        .on_all_shards(move || with_watchdog(with_preemption(work())))
        .map_err(|error| anyhow!("failed to start the executors: {error}"))
}

async fn with_watchdog<F: Future>(work: F) -> F::Output {
    let waker = poll_fn(|cx| Poll::Ready(cx.waker().clone())).await;
    let (running, finished) = mpsc::channel::<()>();
    let watchdog = thread::spawn(move || {
        let interval = Duration::from_millis(SLEEP_MS_MAX);
        while finished.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
            waker.wake_by_ref();
        }
        waker
    });
    let output = work.await;
    drop(running);
    watchdog.join().expect("the watchdog does not panic");
    output
}

/// Runs `work`, and the tasks that it spawns, in a task queue with [`PREEMPT_INTERVAL`].
async fn with_preemption<F: Future + 'static>(work: F) -> F::Output {
    let latency = Latency::Matters(PREEMPT_INTERVAL);
    let queue = glommio::executor().create_task_queue(Shares::default(), latency, "load");
    let task = async {
        // The queue's interval takes effect when the executor next polls for I/O.
        glommio::timer::sleep(PREEMPT_INTERVAL).await;
        work.await
    };
    glommio::spawn_local_into(task, queue).expect("the queue exists").await
}
