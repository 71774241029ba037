package lockstep;

import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.concurrent.atomic.AtomicBoolean;

/** One term's warning about a leader's work that ignores its interrupt. Any thread may call its methods. */
final class OverdueWarning {
    private static final Duration DELAY = Duration.ofSeconds(10);

    private final String name;
    private final AtomicBoolean isStarted = new AtomicBoolean();
    private final CompletableFuture<Void> cancelled = new CompletableFuture<>();

    OverdueWarning(String name) {
        this.name = name;
    }

    /** Starts the delay, unless it has started before or was cancelled. */
    void start() {
        if (!cancelled.isDone() && !isStarted.getAndSet(true)) {
            Future<?> timer = Background.at(Deadline.after(DELAY), this::log);
            cancelled.thenRun(() -> timer.cancel(false));
        }
    }

    void cancel() {
        cancelled.complete(null);
    }

    private void log() {
        Log.add(Level.WARNING, name + ": the leader's work is still running 10 s after it was asked to stop; "
            + "if it hangs, kill and restart this process");
    }
}
