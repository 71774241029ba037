package lockstep;

import java.time.Duration;
import java.util.concurrent.atomic.AtomicReference;

/** Times a series of failed attempts. Only a failure can exceed the limit, because a healthy long poll is silent. */
final class Outage {
    private final Duration limit;
    private final Runnable onExceeded;
    /** Null unless the latest attempt failed. */
    private final AtomicReference<Deadline> deadline = new AtomicReference<>();

    Outage(Duration limit, Runnable onExceeded) {
        this.limit = limit;
        this.onExceeded = onExceeded;
    }

    static Outage unlimited() {
        return new Outage(Deadline.FOREVER, () -> {});
    }

    void onFailure() {
        if (deadline.updateAndGet(current -> current == null ? Deadline.after(limit) : current).hasPassed()) {
            onExceeded.run();
        }
    }

    void end() {
        deadline.set(null);
    }
}
