package lockstep;

import java.util.concurrent.locks.ReentrantLock;
import java.util.function.Supplier;

/**
 * Replaces {@code synchronized} throughout the library. Before JDK 24, a virtual thread that waits in or for a monitor
 * pins its carrier thread, so enough waiters would stop the whole application.
 */
final class Mutex extends ReentrantLock {
    private static final long serialVersionUID = 1;

    void run(Runnable action) {
        lock();
        try {
            action.run();
        } finally {
            unlock();
        }
    }

    <T> T get(Supplier<T> action) {
        lock();
        try {
            return action.get();
        } finally {
            unlock();
        }
    }
}
