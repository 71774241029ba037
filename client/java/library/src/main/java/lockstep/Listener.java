package lockstep;

import java.time.Duration;

/**
 * Receives a client's events, for metrics. Its methods run on any thread, also concurrently, and must not block. Their
 * exceptions are logged and ignored. Lock names are unbounded, so do not use them as metric labels.
 */
public interface Listener {
    /**
     * Reports the end of an acquire, once for each lock or lease that it asked for.
     *
     * @param name the lock
     * @param waited how long the acquire took
     * @param error null for a grant. Otherwise the failure, which is a {@link LockBusyException} for an empty try
     */
    default void onAcquire(String name, Duration waited, Exception error) {}

    /**
     * Reports that a hold has ended for any reason, exactly once per grant. A resumed lease counts as a grant.
     *
     * @param name the lock
     * @param held the time since its grant
     */
    default void onRelease(String name, Duration held) {}

    /**
     * Reports a loss, in addition to {@link #onRelease}. Closing the client does not count as one.
     *
     * @param name the lock
     * @param error the cause
     */
    default void onLoss(String name, LockLostException error) {}

    /**
     * Reports a failed attempt that will be repeated.
     *
     * @param operation the method of the HTTP API, such as {@code keep-alive}
     * @param error the failure
     */
    default void onRetry(String operation, LockstepException error) {}
}
