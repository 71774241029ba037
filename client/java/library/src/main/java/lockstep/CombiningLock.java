package lockstep;

import java.util.Queue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.function.Supplier;

/**
 * Guards state that renewals share with callers. The thread that has the lock also runs the actions that arrive
 * meanwhile, so an action must not block or depend on its thread.
 *
 * <p>A {@link Mutex} passes through a queue of threads, each of which must be scheduled first. Under a CPU limit, a
 * queue of 1,000 takes seconds.
 */
final class CombiningLock {
    private final Mutex mutex = new Mutex();
    private final Queue<Runnable> actions = new ConcurrentLinkedQueue<>();

    /** Runs an action before all later ones, but may return first. */
    void post(Runnable action) {
        submit(() -> {
            action.run();
            return null;
        });
    }

    void run(Runnable action) {
        get(() -> {
            action.run();
            return null;
        });
    }

    /** An action must not call this, because it would wait for itself. */
    <T> T get(Supplier<T> action) {
        return submit(action).join();
    }

    private <T> CompletableFuture<T> submit(Supplier<T> action) {
        CompletableFuture<T> result = CompletableFuture.supplyAsync(action, actions::add);
        // An action can arrive between the last poll and the unlock.
        while (!actions.isEmpty() && !mutex.isHeldByCurrentThread() && mutex.tryLock()) {
            try {
                for (Runnable next = actions.poll(); next != null; next = actions.poll()) {
                    next.run();
                }
            } finally {
                mutex.unlock();
            }
        }
        return result;
    }
}
