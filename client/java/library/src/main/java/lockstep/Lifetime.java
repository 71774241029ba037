package lockstep;

import java.util.concurrent.atomic.AtomicReference;

/**
 * The validity of a session or hold, which a renewal extends without a mutex. Once any thread has seen it end, no renewal
 * revives it.
 */
final class Lifetime {
    private record State(Validity validity, boolean hasEnded) {}

    private final AtomicReference<State> state;

    Lifetime(Validity validity) {
        state = new AtomicReference<>(new State(validity, false));
    }

    Validity validity() {
        return state.get().validity();
    }

    boolean hasEnded() {
        return expire(state.get()).hasEnded() && state.updateAndGet(Lifetime::expire).hasEnded();
    }

    void end() {
        state.updateAndGet(current -> new State(current.validity(), true));
    }

    /** Returns false if it has ended. */
    boolean extend(Validity renewal) {
        return !state.updateAndGet(current -> {
            State checked = expire(current);
            return checked.hasEnded() ? checked : new State(checked.validity().extendedBy(renewal), false);
        }).hasEnded();
    }

    /** Sets the first validity of a session, which is unlimited until its open is answered. */
    void begin(Validity first) {
        state.updateAndGet(current -> new State(first, current.hasEnded()));
    }

    private static State expire(State current) {
        boolean isDue = !current.hasEnded() && current.validity().deadline().hasPassed();
        return isDue ? new State(current.validity(), true) : current;
    }
}
