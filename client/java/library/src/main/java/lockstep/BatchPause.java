package lockstep;

import java.time.Duration;

/**
 * Makes a client send single calls for some time after a failed batch. A load balancer may refuse all
 * batches, and can do so in any way.
 */
final class BatchPause {
    private static final long MIN_MS = 1_000;
    private static final long MAX_MS = 60_000;

    private final Mutex mutex = new Mutex();
    private volatile Deadline end = Deadline.now();
    /** Doubles until a batch succeeds. Guarded by the mutex. */
    private long nextMs = MIN_MS;
    /** Whether the latest batch has succeeded. */
    private volatile boolean isWorking;

    /** Only acquires find out whether batches work, because a release in a failed batch cannot reveal a loss. */
    boolean allows(Method method) {
        return end.hasPassed() && (method == Method.ACQUIRE || isWorking);
    }

    void onSuccess() {
        isWorking = true;
        mutex.run(() -> nextMs = MIN_MS);
    }

    void onFailure() {
        isWorking = false;
        mutex.run(() -> {
            if (end.hasPassed()) {
                end = Deadline.after(Duration.ofMillis(nextMs));
                nextMs = Math.min(2 * nextMs, MAX_MS);
            }
        });
    }
}
