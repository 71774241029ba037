package lockstep;

import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.concurrent.atomic.AtomicReference;

/** Logs one warning per interval, and the rest at debug level, because an outage affects all calls and locks. */
final class Warnings {
    private final Duration interval;
    private final AtomicReference<Deadline> next = new AtomicReference<>(Deadline.now());

    Warnings(Duration interval) {
        this.interval = interval;
    }

    void log(String message) {
        log(message, null);
    }

    /** {@code cause} may be null. */
    void log(String message, Throwable cause) {
        Background.LOG.log(takeTurn() ? Level.WARNING : Level.DEBUG, message, cause);
    }

    private boolean takeTurn() {
        Deadline turn = next.get();
        return turn.hasPassed() && next.compareAndSet(turn, Deadline.after(interval));
    }
}
