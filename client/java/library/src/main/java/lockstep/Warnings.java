package lockstep;

import java.lang.System.Logger.Level;
import java.time.Duration;

/** Logs one warning per interval, and the rest at debug level, because an outage affects all calls and locks. */
final class Warnings {
    private final Throttle throttle;

    Warnings(Duration interval) {
        this.throttle = new Throttle(interval);
    }

    void log(String message) {
        Log.add(throttle.takeTurn() ? Level.WARNING : Level.DEBUG, message);
    }
}
