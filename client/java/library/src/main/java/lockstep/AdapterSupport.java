package lockstep;

import java.lang.System.Logger.Level;
import java.time.Duration;

/** Shares the library's background threads with its adapters. It is not for applications, and may change in any release. */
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
     * Runs a task on a daemon thread that inherits no thread-local values. A shortage of threads only delays it.
     *
     * @param delay the time from now
     * @param task the action, which may block
     */
    public static void runAfter(Duration delay, Runnable task) {
        Background.at(Deadline.after(delay), () -> Background.POOL.execute(task));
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
