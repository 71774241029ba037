package lockstep;

import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.Optional;

/** Shares the library's internals with its adapters. It is not for applications, and may change in any release. */
public final class AdapterSupport {
    private AdapterSupport() {}

    /**
     * Adds a line to the library's log, without waiting for the output.
     *
     * @param level the severity
     * @param message the text
     */
    public static void log(Level level, String message) {
        Log.add(level, message);
    }

    /**
     * Quotes a user's text for a message.
     *
     * @param text for example, a job's name
     * @return the text in double quotes, with its control characters escaped
     */
    public static String quote(String text) {
        return Arguments.quote(text);
    }

    /**
     * Runs a task on a daemon thread that inherits no thread-local values. A shortage of threads only delays it.
     *
     * @param delay the time from now
     * @param task the action, which may block
     */
    public static void runAfter(Duration delay, Runnable task) {
        Background.at(Deadline.after(delay), () -> Background.POOL.execute(task));
    }

    /**
     * Keeps a hold locked until it is closed, even if its own thread closes the client.
     *
     * @param hold the hold under which the adapter runs a block
     */
    public static void markAsBlock(Hold hold) {
        hold.state.isBlock = true;
    }

    /**
     * Like {@link LockRequest#tryAcquireLease}, but a closed client renews and releases the lease until {@link #endJob}.
     *
     * @param request the job's lock
     * @param ttl the duration of the lease
     * @return the lease, or nothing if the lock is taken
     * @throws InterruptedException if the thread is interrupted
     */
    public static Optional<Lease> tryStartJob(LockRequest request, Duration ttl) throws InterruptedException {
        return request.client.jobs.tryStart(request, ttl);
    }

    /**
     * Lets a pending close of the client finish. This does not release the lease.
     *
     * @param lease from {@link #tryStartJob}
     */
    public static void endJob(Lease lease) {
        LockstepClient client = lease.state.client;
        client.jobs.end(lease.state);
        if (!client.jobs.isRunning()) {
            client.onWorkEnd(Deadline.now());
        }
    }

    /**
     * Waits up to 2 s for the releases and cancels that a client is still sending in the background.
     *
     * @param client the client, which stays open
     */
    public static void awaitCleanups(LockstepClient client) {
        client.transport.cleanups.awaitAll();
    }
}
