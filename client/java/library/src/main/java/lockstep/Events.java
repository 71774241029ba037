package lockstep;

import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.List;

/** Passes a client's events to the log and to the application's listener. The caller must hold no mutex. */
final class Events implements Listener {
    private final Listener listener;
    private final Warnings losses = new Warnings(Duration.ofSeconds(1));
    private final Warnings retries = new Warnings(Duration.ofSeconds(10));
    private final Warnings failures = new Warnings(Duration.ofSeconds(10));

    Events(Listener listener) {
        this.listener = listener;
    }

    /** Runs an acquire and reports its outcome. A result of null means that the lock is busy. */
    <T> T measure(String name, Background.Blocking<T> acquire) throws InterruptedException {
        Deadline started = Deadline.now();
        try {
            T hold = acquire.run();
            Exception busy = hold == null ? new LockBusyException(name + " is busy", List.of()) : null;
            onAcquire(name, started.elapsed(), busy);
            return hold;
        } catch (InterruptedException | RuntimeException error) {
            onAcquire(name, started.elapsed(), error);
            throw error;
        }
    }

    @Override
    public void onAcquire(String name, Duration waited, Exception error) {
        guard(() -> listener.onAcquire(name, waited, error));
    }

    @Override
    public void onRelease(String name, Duration held) {
        guard(() -> listener.onRelease(name, held));
    }

    @Override
    public void onLoss(String name, LockLostException error) {
        guard(() -> listener.onLoss(name, error));
        losses.log(error.getMessage());
    }

    @Override
    public void onRetry(String operation, LockstepException error) {
        guard(() -> listener.onRetry(operation, error));
        retries.log(describeRetry(operation, error));
    }

    /** Like {@link #onRetry}, but logs only at debug level. Returns the action that logs the warning. */
    Runnable onTimeout(String operation, LockstepException error) {
        guard(() -> listener.onRetry(operation, error));
        String message = describeRetry(operation, error);
        Log.add(Level.DEBUG, message);
        return () -> retries.log(message);
    }

    private static String describeRetry(String operation, LockstepException error) {
        return "retrying " + operation + ": " + error.getMessage();
    }

    /** Even an {@link Error}, such as a missing class, must not leak a hold or end a session. */
    private void guard(Runnable callback) {
        try {
            callback.run();
        } catch (Exception | Error failure) {
            failures.log("the listener failed: " + failure);
        }
    }
}
