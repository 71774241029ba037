package lockstep;

import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;

/** Explains locks that are busy after a restore. Their callers would assume that another process does the work. */
final class GraceWarnings {
    private final Throttle interval = new Throttle(Duration.ofMinutes(1));
    /** The namespaces that were logged in the current interval. */
    private final Set<String> logged = ConcurrentHashMap.newKeySet();

    static String describe(long graceLeftMs) {
        long seconds = (graceLeftMs + 999) / 1_000;
        return "is in a post-restore grace period (" + seconds + " s left)";
    }

    /** Logs the grace period that made an acquire fail, once per namespace and interval. */
    void log(String name, long graceLeftMs) {
        if (interval.takeTurn()) {
            logged.clear();
        }
        if (logged.add(LockstepClient.namespaceOf(name))) {
            Log.add(Level.WARNING,
                name + " " + describe(graceLeftMs) + "; no client gets a lock in its namespace until that ends");
        }
    }
}
