package lockstep;

import com.google.gson.JsonObject;
import java.time.Duration;

/** The time limits of a hold. Zero disables one. */
record TimeLimits(Duration lockDelay, Duration maxHold, Duration minHold) {
    static final Duration LOCK_DELAY_MAX = Duration.ofSeconds(60);
    static final TimeLimits NONE = new TimeLimits(Duration.ZERO, Duration.ZERO, Duration.ZERO);

    TimeLimits {
        Arguments.require(Arguments.isBetween(lockDelay, Duration.ZERO, LOCK_DELAY_MAX),
            "a lock-delay must be from 0 to 60 s, got " + lockDelay);
        Arguments.require(maxHold.isZero() || Arguments.isBetween(maxHold, Duration.ofSeconds(1), Duration.ofDays(30)),
            "a max-hold must be 0, or from 1 s to 30 days, got " + maxHold);
        Arguments.require(Arguments.isBetween(minHold, Duration.ZERO, Duration.ofHours(24)),
            "a min-hold must be from 0 to 24 h, got " + minHold);
    }

    JsonObject toJson() {
        var options = new JsonObject();
        options.addProperty("lock_delay_ms", lockDelay.toMillis());
        options.addProperty("max_hold_ms", maxHold.toMillis());
        options.addProperty("min_hold_ms", minHold.toMillis());
        return options;
    }
}
