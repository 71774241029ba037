package lockstep;

import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;

/** Explains locks that are busy after a restore. Their callers would assume that another process does the work. */
final class GraceCheck {
    private static final Duration READ_TIMEOUT = Duration.ofSeconds(1);

    private final Transport transport;
    private final Throttle interval = new Throttle(Duration.ofMinutes(1));
    /** The namespaces that were read in the current interval. */
    private final Set<String> checked = ConcurrentHashMap.newKeySet();

    GraceCheck(Transport transport) {
        this.transport = transport;
    }

    static String describe(Reply lock) {
        long seconds = (lock.number("grace_left_ms") + 999) / 1_000;
        return "is in a post-restore grace period (" + seconds + " s left)";
    }

    /** Logs a namespace's grace period. It reads one lock per namespace and interval, in the background. */
    void onBusy(String name) {
        if (interval.takeTurn()) {
            checked.clear();
        }
        if (checked.add(LockstepClient.namespaceOf(name))) {
            // A program may close its client right after its try.
            transport.cleanups.track(CompletableFuture.runAsync(() -> read(name), Background.POOL));
        }
    }

    private void read(String name) {
        try {
            Reply lock = new Call(transport, Method.GET_LOCK, Deadline.after(READ_TIMEOUT), () -> false)
                .with("name", name).send();
            if (lock.flag("in_grace_period")) {
                Log.add(Level.WARNING,
                    name + " " + describe(lock) + "; no client gets a lock in its namespace until that ends");
            }
        } catch (LockstepException | InterruptedException error) {
            Log.add(Level.DEBUG, "cannot read " + name + ": " + error.getMessage());
        }
    }
}
