package lockstep;

import java.time.Duration;
import java.util.Queue;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.Executor;
import java.util.concurrent.atomic.AtomicBoolean;

/** Postpones the tasks for which a pool cannot start a thread, as when the process has reached its limit. */
final class RetryingExecutor implements Executor {
    static final Duration INTERVAL = Duration.ofMillis(100);

    private final Executor pool;
    private final Queue<Runnable> postponed = new ConcurrentLinkedQueue<>();
    private final AtomicBoolean isRetryScheduled = new AtomicBoolean();

    RetryingExecutor(Executor pool) {
        this.pool = pool;
    }

    @Override
    public void execute(Runnable task) {
        startOrPostpone(task);
    }

    /** Returns false if the task was postponed. */
    boolean startOrPostpone(Runnable task) {
        if (tryStart(task)) {
            return true;
        }
        postponed.add(task);
        scheduleRetry();
        return false;
    }

    /** Returns false, and drops the task, if it gets no thread. */
    boolean tryStart(Runnable task) {
        try {
            pool.execute(task);
            return true;
        } catch (OutOfMemoryError noThread) {
            return false;
        }
    }

    private void scheduleRetry() {
        if (!isRetryScheduled.compareAndSet(false, true)) {
            return;
        }
        try {
            Background.at(Deadline.after(INTERVAL), this::retry);
        } catch (OutOfMemoryError noTimer) {
            // Every client is closed, so no lock depends on these tasks.
            isRetryScheduled.set(false);
        }
    }

    private void retry() {
        isRetryScheduled.set(false);
        Runnable task = postponed.poll();
        while (task != null && startOrPostpone(task)) {
            task = postponed.poll();
        }
    }
}
