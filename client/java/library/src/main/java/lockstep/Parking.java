package lockstep;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.locks.LockSupport;
import java.util.function.Supplier;

/** Waits without polling, and without the exception of a timed {@code get}, which thousands of callers cannot afford. */
final class Parking {
    private Parking() {}

    /** Returns whether the future is done. The deadline is read again when it passes, and when the thread is unparked. */
    static boolean await(CompletableFuture<?> future, Supplier<Deadline> until) throws InterruptedException {
        if (future.isDone()) {
            return true;
        }
        Thread waiter = Thread.currentThread();
        future.handle((result, failure) -> {
            LockSupport.unpark(waiter);
            return null;
        });
        while (!future.isDone()) {
            if (Thread.interrupted()) {
                throw new InterruptedException();
            }
            long nanos = until.get().remaining().toNanos();
            if (nanos == 0) {
                return false;
            }
            LockSupport.parkNanos(future, nanos);
        }
        return true;
    }
}
