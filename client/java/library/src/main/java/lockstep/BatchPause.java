package lockstep;

import java.time.Duration;

/**
 * Makes a client send single calls for some time after a failed batch. An older proxy or a balancer may refuse all
 * batches, and can do so in any way.
 */
final class BatchPause {
    private static final long MIN_MS = 1_000;
    private static final long MAX_MS = 60_000;

    private final Mutex mutex = new Mutex();
    private volatile Deadline end = Deadline.now();
    /** Doubles until a batch succeeds. Written under the mutex. */
    private volatile long nextMs = MIN_MS;

    /** Only acquires find out whether batches work again, because a release in a failed batch cannot reveal a loss. */
    boolean allows(Method method) {
        boolean hasFailed = nextMs > MIN_MS;
        return end.hasPassed() && (method == Method.ACQUIRE || !hasFailed);
    }

    void onSuccess() {
        mutex.run(() -> nextMs = MIN_MS);
    }

    void onFailure() {
        mutex.run(() -> {
            if (end.hasPassed()) {
                end = Deadline.after(Duration.ofMillis(nextMs));
                nextMs = Math.min(2 * nextMs, MAX_MS);
            }
        });
    }
}
