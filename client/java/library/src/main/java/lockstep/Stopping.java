package lockstep;

import java.io.InterruptedIOException;
import java.net.SocketTimeoutException;
import java.nio.channels.ClosedByInterruptException;
import java.time.Duration;
import java.util.Arrays;
import java.util.concurrent.Future;

/** How the work of an election or a partition ends after its interrupt. */
final class Stopping {
    private static final Duration TIMEOUT = Duration.ofSeconds(20);
    private static final Duration EXIT_CHECK_INTERVAL = Duration.ofMillis(100);

    private Stopping() {}

    /**
     * Waits up to 20 s for work to end. Work in {@link System#exit} never returns, and waits for the shutdown hook that
     * called this. While the JVM shuts down, {@code abandonExiting} therefore runs repeatedly to clean up in its place.
     */
    static void await(Future<?> ended, Runnable abandonExiting) {
        Deadline limit = Deadline.after(TIMEOUT);
        while (!ended.isDone() && !limit.hasPassed()) {
            Background.await(ended, Deadline.after(EXIT_CHECK_INTERVAL));
            if (isJvmShuttingDown()) {
                abandonExiting.run();
            }
        }
    }

    /** Reads the stack, because the JVM has no API that names the callers of {@link System#exit}. */
    static boolean isExiting(Thread thread) {
        return Arrays.stream(thread.getStackTrace())
            .anyMatch(frame -> frame.getClassName().equals("java.lang.Runtime") && frame.getMethodName().equals("exit"));
    }

    /** Whether an exception only reports the interrupt or a loss. Any other, such as a failed checkpoint, is logged. */
    static boolean isExpected(Throwable failure) {
        return (isSignal(failure) || isSignal(failure.getCause()))
            && Arrays.stream(failure.getSuppressed()).allMatch(Stopping::isSignal);
    }

    private static boolean isSignal(Throwable failure) {
        return failure instanceof InterruptedException || failure instanceof ClosedByInterruptException
            || failure instanceof LockLostException
            || failure instanceof InterruptedIOException && !(failure instanceof SocketTimeoutException);
    }

    private static boolean isJvmShuttingDown() {
        try {
            // This thread is running, so it is no pending hook, and nothing is removed.
            Runtime.getRuntime().removeShutdownHook(Thread.currentThread());
            return false;
        } catch (IllegalStateException shuttingDown) {
            return true;
        }
    }
}
