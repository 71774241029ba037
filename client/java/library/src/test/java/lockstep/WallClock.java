package lockstep;

import java.time.Duration;
import java.util.function.LongSupplier;

/** Steps the wall clock that the library reads. To the library, a forward step looks like a suspend. */
public final class WallClock {
    private WallClock() {}

    public static void step(Duration amount) {
        LongSupplier previous = Validity.wallClock;
        Validity.wallClock = () -> previous.getAsLong() + amount.toMillis();
    }
}
