package lockstep;

import java.time.Duration;

/** A time on the monotonic clock, {@link System#nanoTime()}. */
record Deadline(long nanos) {
    /** Longer than any process runs, and short enough that differences cannot overflow. */
    static final Duration FOREVER = Duration.ofDays(36_500);

    static Deadline now() {
        return new Deadline(System.nanoTime());
    }

    static Deadline never() {
        return after(FOREVER);
    }

    static Deadline after(Duration duration) {
        return now().plus(duration);
    }

    Deadline plus(Duration duration) {
        return new Deadline(nanos + (duration.compareTo(FOREVER) < 0 ? duration : FOREVER).toNanos());
    }

    boolean isBefore(Deadline other) {
        return nanos - other.nanos < 0;
    }

    Deadline min(Deadline other) {
        return isBefore(other) ? this : other;
    }

    Deadline max(Deadline other) {
        return isBefore(other) ? other : this;
    }

    Duration remaining() {
        return Duration.ofNanos(Math.max(0, nanos - System.nanoTime()));
    }

    Duration elapsed() {
        return Duration.ofNanos(System.nanoTime() - nanos);
    }

    boolean hasPassed() {
        return remaining().isZero();
    }
}
