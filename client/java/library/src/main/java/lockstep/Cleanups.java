package lockstep;

import java.time.Duration;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Executor;

/** Delivers releases, cancels and closes, despite interrupts. In an outage, they take turns on a few threads. */
final class Cleanups {
    /** How long a caller waits for the cluster's confirmation. */
    static final Duration TIMEOUT = Duration.ofSeconds(2);
    private static final Duration TURN = Duration.ofMillis(100);
    private static final int THREADS_MAX = 16;

    private final Executor threads = Background.boundedPool(THREADS_MAX);
    private final Set<CompletableFuture<?>> unfinished = ConcurrentHashMap.newKeySet();

    /** Sends a call in the background. The result fails if the call is rejected or given up. */
    CompletableFuture<Reply> deliver(Call call) {
        return deliver(call, Deadline.now());
    }

    /** Sends a call on this thread until {@code handOver}, and then in the background. */
    CompletableFuture<Reply> deliver(Call call, Deadline handOver) {
        CompletableFuture<Reply> result = track(new CompletableFuture<>());
        takeTurn(call.persistent(), handOver, result);
        return result;
    }

    /** Makes {@link #await} wait for a future. */
    <T> CompletableFuture<T> track(CompletableFuture<T> cleanup) {
        unfinished.add(cleanup);
        cleanup.whenComplete((result, failure) -> unfinished.remove(cleanup));
        return cleanup;
    }

    /** Waits for the cleanups that have started. */
    void await(Deadline limit) {
        if (limit.hasPassed()) {
            return;
        }
        Background.await(CompletableFuture.allOf(unfinished.toArray(CompletableFuture<?>[]::new)), limit);
    }

    /** Also waits for the cleanups that others start before they end. Returns false after the timeout. */
    boolean awaitAll() {
        Deadline limit = Deadline.after(TIMEOUT);
        while (!unfinished.isEmpty() && !limit.hasPassed()) {
            await(limit);
        }
        return unfinished.isEmpty();
    }

    private void takeTurn(Call call, Deadline end, CompletableFuture<Reply> result) {
        try {
            Reply reply = Background.uninterruptibly(() -> call.poll(end));
            if (reply == null) {
                threads.execute(() -> takeTurn(call, Deadline.after(TURN), result));
            } else {
                result.complete(reply);
            }
        } catch (RuntimeException error) {
            result.completeExceptionally(error);
        }
    }
}
