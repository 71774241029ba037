package lockstep;

import java.time.Duration;
import java.util.function.LongSupplier;

/** The end of a hold or session on both clocks, because the monotonic one may stop while the machine is suspended. */
record Validity(Deadline deadline, long wallDeadlineMs) {
    /** Unix milliseconds. Tests replace it to simulate a suspend. */
    static volatile LongSupplier wallClock = System::currentTimeMillis;

    static Validity endingNow() {
        return new Validity(Deadline.now(), wallClock.getAsLong());
    }

    static Validity unlimited() {
        return new Validity(Deadline.never(), Long.MAX_VALUE);
    }

    Validity plusMillis(long ms) {
        return new Validity(deadline.plus(Duration.ofMillis(ms)), wallDeadlineMs + ms);
    }

    /** The wall clock can step either way, so its latest reading counts, and not its highest. */
    Validity extendedBy(Validity renewal) {
        return new Validity(deadline.max(renewal.deadline), renewal.wallDeadlineMs);
    }

    /** The earlier end on each clock. */
    Validity min(Validity other) {
        return new Validity(deadline.min(other.deadline), Math.min(wallDeadlineMs, other.wallDeadlineMs));
    }

    /** The end by the clock that reaches it first. */
    Deadline earliest() {
        return deadline.min(Deadline.after(Duration.ofMillis(wallDeadlineMs - wallClock.getAsLong())));
    }

    /** Whether the wall clock has passed the end. Only the cluster can tell a suspend from a step of that clock. */
    boolean isInDoubt() {
        return wallClock.getAsLong() > wallDeadlineMs;
    }
}
