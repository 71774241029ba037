package lockstep;

import java.time.Duration;
import java.util.concurrent.atomic.AtomicReference;

/** Allows one action per interval. */
final class Throttle {
    private final Duration interval;
    private final AtomicReference<Deadline> next = new AtomicReference<>(Deadline.now());

    Throttle(Duration interval) {
        this.interval = interval;
    }

    boolean takeTurn() {
        Deadline turn = next.get();
        return turn.hasPassed() && next.compareAndSet(turn, Deadline.after(interval));
    }
}
