package lockstep;

import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.concurrent.Future;

/** Logs a failure at once, and those that follow in one summary per period. */
final class FailureLog {
    private static final Duration PERIOD = Duration.ofSeconds(10);

    // Guarded by this mutex.
    private final Mutex mutex = new Mutex();
    /** Null unless a period is running. */
    private Future<?> timer;
    private int unreported;
    private String latestMessage;
    private Throwable latestCause;

    /** {@code cause} may be null. */
    void log(String message, Throwable cause) {
        mutex.run(() -> {
            if (timer == null) {
                Log.add(Level.WARNING, message, cause);
                startPeriod();
            } else {
                unreported++;
                latestMessage = message;
                latestCause = cause;
            }
        });
    }

    /** Logs the pending summary. */
    void close() {
        mutex.run(() -> {
            endPeriod();
            stopTimer();
        });
    }

    private void startPeriod() {
        timer = Background.at(Deadline.after(PERIOD), () -> mutex.run(this::endPeriod));
    }

    private void endPeriod() {
        stopTimer();
        if (unreported > 0) {
            String count = unreported == 1 ? "1 more failure" : unreported + " more failures";
            Log.add(Level.WARNING, count + "; the latest: " + latestMessage, latestCause);
            unreported = 0;
            startPeriod();
        }
    }

    private void stopTimer() {
        if (timer != null) {
            timer.cancel(false);
            timer = null;
        }
    }
}
