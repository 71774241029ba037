package lockstep;

import java.lang.System.Logger.Level;
import java.time.Duration;

/** Logs one warning per interval, and the rest at debug level, because an outage affects all calls and locks. */
final class Warnings {
    private final Duration interval;
    private Deadline next = Deadline.now();

    Warnings(Duration interval) {
        this.interval = interval;
    }

    void log(String message) {
        Background.LOG.log(takeTurn() ? Level.WARNING : Level.DEBUG, message);
    }

    private synchronized boolean takeTurn() {
        if (!next.hasPassed()) {
            return false;
        }
        next = Deadline.after(interval);
        return true;
    }
}
