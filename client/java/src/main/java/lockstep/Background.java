package lockstep;

import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.Future;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.SynchronousQueue;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.concurrent.TimeUnit;

/** The library's daemon threads, which end when idle. The common pool is avoided, as the application can fill it. */
final class Background {
    /** Short, because a burst of replies or losses can start a thread for each. */
    private static final long IDLE_MS = 500;

    static final System.Logger LOG = System.getLogger("lockstep");
    static final Executor POOL = new ThreadPoolExecutor(
        0, Integer.MAX_VALUE, IDLE_MS, TimeUnit.MILLISECONDS, new SynchronousQueue<>(), Background::daemon);
    private static final ScheduledThreadPoolExecutor TIMER = new ScheduledThreadPoolExecutor(1, Background::daemon);

    static {
        TIMER.setRemoveOnCancelPolicy(true);
        TIMER.setKeepAliveTime(IDLE_MS, TimeUnit.MILLISECONDS);
        TIMER.allowCoreThreadTimeOut(true);
    }

    private Background() {}

    /** Schedules a task, which must not block. */
    static Future<?> at(Deadline time, Runnable task) {
        return TIMER.schedule(task, time.remaining().toNanos(), TimeUnit.NANOSECONDS);
    }

    /** Returns a future's result, or null after the timeout. Cleanup uses this, so it works despite an interrupt. */
    static <T> T await(CompletableFuture<T> future, Duration timeout) {
        return future.copy().completeOnTimeout(null, timeout.toNanos(), TimeUnit.NANOSECONDS).join();
    }

    private static Thread daemon(Runnable task) {
        Thread thread = new Thread(null, task, "lockstep", 0, false);
        thread.setDaemon(true);
        return thread;
    }
}
