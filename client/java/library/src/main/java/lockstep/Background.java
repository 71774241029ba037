package lockstep;

import java.time.Duration;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executor;
import java.util.concurrent.Future;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.SynchronousQueue;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;

/**
 * The library's daemon threads, which inherit no thread-local values. They end when idle, except for two that run while
 * a client is open. The common pool is avoided, as the application can fill it.
 */
final class Background {
    /** Short, because a burst of losses can start a thread for each. */
    private static final long IDLE_MS = 500;

    static final RetryingExecutor POOL = new RetryingExecutor(new ThreadPoolExecutor(
        0, Integer.MAX_VALUE, IDLE_MS, TimeUnit.MILLISECONDS, new SynchronousQueue<>(), Background::daemon));
    private static final ScheduledThreadPoolExecutor TIMER = singleThread();
    /** Reports losses while no thread can start. The timer cannot do that, because the application's actions may block. */
    private static final ScheduledThreadPoolExecutor RESERVE = singleThread();

    /** An action that an interrupt ends. */
    interface Blocking<T> {
        T run() throws InterruptedException;
    }

    private Background() {}

    /** Returns an executor that queues the tasks for which it has no thread. */
    static Executor boundedPool(int threadsMax) {
        var pool = new ThreadPoolExecutor(
            threadsMax, threadsMax, IDLE_MS, TimeUnit.MILLISECONDS, new LinkedBlockingQueue<>(), Background::daemon);
        pool.allowCoreThreadTimeOut(true);
        return new RetryingExecutor(pool);
    }

    /** Starts the threads that must exist before a shortage begins. Returns the action that lets them end. */
    static Runnable retainThreads() {
        TIMER.prestartCoreThread();
        RESERVE.prestartCoreThread();
        // An executor keeps its last thread while it has a pending task.
        Future<?> timer = TIMER.schedule(() -> {}, Deadline.FOREVER.toDays(), TimeUnit.DAYS);
        Future<?> reserve = RESERVE.schedule(() -> {}, Deadline.FOREVER.toDays(), TimeUnit.DAYS);
        return () -> {
            timer.cancel(false);
            reserve.cancel(false);
        };
    }

    /** Runs a task even if no thread can start. It then runs twice, because an earlier task may block the reserve. */
    static void executeUrgently(Runnable task) {
        if (POOL.startOrPostpone(task)) {
            return;
        }
        try {
            RESERVE.execute(task);
        } catch (OutOfMemoryError noReserve) {
            // Every client is closed. The postponed task remains.
        }
    }

    /** Schedules a task, which must not block. */
    static Future<?> at(Deadline time, Runnable task) {
        return TIMER.schedule(task, time.remaining().toNanos(), TimeUnit.NANOSECONDS);
    }

    /** Repeats a task, which must not block, until it is cancelled. */
    static Future<?> repeat(Duration delay, Duration interval, Runnable task) {
        return TIMER.scheduleWithFixedDelay(task, delay.toNanos(), interval.toNanos(), TimeUnit.NANOSECONDS);
    }

    /** Waits until a future has any outcome. Cleanup uses this, so it works despite an interrupt. */
    static void await(Future<?> future, Deadline limit) {
        uninterruptibly(() -> {
            try {
                return future.get(limit.remaining().toNanos(), TimeUnit.NANOSECONDS);
            } catch (ExecutionException | TimeoutException ended) {
                return null;
            }
        });
    }

    /** Repeats an action after each interrupt, and restores the interrupt afterwards. */
    static <T> T uninterruptibly(Blocking<T> action) {
        boolean wasInterrupted = false;
        try {
            while (true) {
                try {
                    return action.run();
                } catch (InterruptedException interrupt) {
                    wasInterrupted = true;
                }
            }
        } finally {
            if (wasInterrupted) {
                Thread.currentThread().interrupt();
            }
        }
    }

    private static ScheduledThreadPoolExecutor singleThread() {
        var executor = new ScheduledThreadPoolExecutor(1, Background::daemon);
        executor.setRemoveOnCancelPolicy(true);
        executor.setKeepAliveTime(IDLE_MS, TimeUnit.MILLISECONDS);
        executor.allowCoreThreadTimeOut(true);
        return executor;
    }

    private static Thread daemon(Runnable task) {
        Thread thread = new Thread(null, task, "lockstep", 0, false);
        thread.setDaemon(true);
        return thread;
    }
}
