package lockstep;

import java.lang.System.Logger.Level;
import java.time.Duration;
import java.time.ZoneId;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.Semaphore;

/** The library's log. One background thread writes it, so that a blocked output delays nothing else. */
final class Log {
    /** Further lines are dropped. */
    private static final int PENDING_MAX = 1_000;
    /** An output that takes longer for one line counts as blocked. */
    private static final Duration WRITE_TIMEOUT = Duration.ofSeconds(1);

    private static final System.Logger LOGGER = System.getLogger("lockstep");
    /** If so, that optional module is present, and {@link DefaultConsole} can use it. */
    private static final boolean USES_JAVA_LOGGING = "java.logging".equals(LOGGER.getClass().getModule().getName());
    private static final Executor WRITER = Background.boundedPool(1);
    private static final Semaphore ROOM = new Semaphore(PENDING_MAX);
    /** Completes when the latest line is written. */
    private static volatile CompletableFuture<Void> latest = CompletableFuture.completedFuture(null);
    private static volatile Deadline writeLimit = Deadline.never();

    private Log() {}

    /**
     * Loads the files that logging needs while descriptors are available. If the JVM fails to read its time zones, they
     * stay unusable for the whole application.
     */
    static void prepare() {
        isLoggable(Level.WARNING);
        ZoneId.systemDefault().getRules();
    }

    static void add(Level level, String message) {
        add(level, message, null);
    }

    /** {@code cause} may be null. */
    static void add(Level level, String message, Throwable cause) {
        if (isLoggable(level) && ROOM.tryAcquire()) {
            latest = CompletableFuture.runAsync(() -> write(level, message, cause), WRITER);
        }
    }

    /** Waits briefly for the pending lines, because the process may be about to exit. Skips a blocked output. */
    static void flush() {
        Background.await(latest, writeLimit.min(Deadline.after(WRITE_TIMEOUT)));
    }

    /** This can run the application's filters on the caller's thread. If one fails, the line is dropped. */
    private static boolean isLoggable(Level level) {
        try {
            return LOGGER.isLoggable(level);
        } catch (RuntimeException | Error failure) {
            return false;
        }
    }

    private static void write(Level level, String message, Throwable cause) {
        writeLimit = Deadline.after(WRITE_TIMEOUT);
        try {
            if (!USES_JAVA_LOGGING || !DefaultConsole.tryWrite(LOGGER.getName(), level, message, cause)) {
                LOGGER.log(level, message, cause);
            }
        } finally {
            writeLimit = Deadline.never();
            ROOM.release();
        }
    }
}
