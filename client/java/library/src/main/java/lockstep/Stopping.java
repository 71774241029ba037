package lockstep;

import java.io.InterruptedIOException;
import java.lang.management.ManagementFactory;
import java.lang.management.ThreadInfo;
import java.net.SocketTimeoutException;
import java.nio.channels.ClosedByInterruptException;
import java.time.Duration;
import java.util.Arrays;
import java.util.concurrent.Future;

/** How work ends after it was told to stop. */
final class Stopping {
    static final Duration TIMEOUT = Duration.ofSeconds(20);
    private static final Duration EXIT_CHECK_INTERVAL = Duration.ofMillis(100);

    private Stopping() {}

    /**
     * Waits for work to end. Work in {@link System#exit} never returns, and waits for the shutdown hook that
     * called this. While the JVM shuts down, {@code abandonExiting} therefore runs repeatedly to clean up in its place.
     */
    static void await(Future<?> ended, Deadline limit, Runnable abandonExiting) {
        do {
            Background.await(ended, limit.min(Deadline.after(EXIT_CHECK_INTERVAL)));
            if (!ended.isDone() && isJvmShuttingDown()) {
                abandonExiting.run();
            }
        } while (!ended.isDone() && !limit.hasPassed());
    }

    /** Reads the stack, because the JVM has no API that names the callers of {@link System#exit}. */
    static boolean isExiting(Thread thread) {
        return isIn(thread.getStackTrace(), Runtime.class, "exit");
    }

    /** Whether a thread will do no more work: it is exiting, or is in {@code Thread.currentThread().join()}. */
    static boolean waitsForJvmEnd(Thread thread, StackTraceElement[] stack) {
        return isIn(stack, Runtime.class, "exit") || isIn(stack, Thread.class, "join") && waitsForItself(thread);
    }

    /** Whether an exception only reports the interrupt or a loss. Any other, such as a failed checkpoint, is logged. */
    static boolean isExpected(Throwable failure) {
        return (isSignal(failure) || isSignal(failure.getCause()))
            && Arrays.stream(failure.getSuppressed()).allMatch(Stopping::isSignal);
    }

    private static boolean isIn(StackTraceElement[] stack, Class<?> type, String method) {
        return Arrays.stream(stack)
            .anyMatch(frame -> frame.getClassName().equals(type.getName()) && frame.getMethodName().equals(method));
    }

    @SuppressWarnings("deprecation") // The replacement of getId needs Java 19.
    private static boolean waitsForItself(Thread thread) {
        try {
            ThreadInfo info = ManagementFactory.getThreadMXBean().getThreadInfo(thread.getId());
            if (info == null || info.getThreadState() != Thread.State.WAITING) {
                return false;
            }
            var awaited = info.getLockInfo();
            return awaited != null && awaited.getIdentityHashCode() == System.identityHashCode(thread);
        } catch (LinkageError noManagementModule) {
            return false;
        }
    }

    private static boolean isSignal(Throwable failure) {
        return failure instanceof InterruptedException || failure instanceof ClosedByInterruptException
            || failure instanceof LockLostException
            || failure instanceof InterruptedIOException && !(failure instanceof SocketTimeoutException);
    }

    static boolean isJvmShuttingDown() {
        try {
            // This thread is running, so it is no pending hook, and nothing is removed.
            Runtime.getRuntime().removeShutdownHook(Thread.currentThread());
            return false;
        } catch (IllegalStateException shuttingDown) {
            return true;
        }
    }
}
