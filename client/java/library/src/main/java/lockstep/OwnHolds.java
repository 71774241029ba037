package lockstep;

import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.HashMap;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.Future;

/** A client's current holds and leases, by lock name. */
final class OwnHolds {
    private static final Duration LONG_WAIT = Duration.ofSeconds(10);
    private static final Duration CHECK_INTERVAL = Duration.ofSeconds(1);

    // Guarded by this mutex, under which no other is taken.
    private final Mutex mutex = new Mutex();
    private final Map<String, Set<HoldState>> byName = new HashMap<>();

    void add(HoldState hold) {
        mutex.run(() -> byName.computeIfAbsent(hold.name(), absent -> new LinkedHashSet<>()).add(hold));
        // Its timer may have ended it already.
        if (!hold.isLive()) {
            remove(hold);
        }
    }

    void remove(HoldState hold) {
        mutex.run(() -> {
            Set<HoldState> holds = byName.get(hold.name());
            if (holds != null && holds.remove(hold) && holds.isEmpty()) {
                byName.remove(hold.name());
            }
        });
    }

    /** Returns a lock's live holds, oldest first. */
    List<HoldState> of(String name) {
        List<HoldState> holds = mutex.get(() -> List.copyOf(byName.getOrDefault(name, Set.of())));
        return holds.stream().filter(HoldState::isLive).toList();
    }

    /** Warns if the same own holds block a request for long. Cancel the result when the wait ends. */
    Future<?> monitorWait(LockRequest request) {
        return Background.repeat(LONG_WAIT, CHECK_INTERVAL, () -> checkWait(request));
    }

    private void checkWait(LockRequest request) {
        List<HoldState> old = of(request.name()).stream()
            .filter(hold -> hold.granted.plus(LONG_WAIT).hasPassed()).toList();
        if (request.isBlockedBy(old.size()) && old.get(0).markBlocking()) {
            String message = "an acquire has waited " + LONG_WAIT.toSeconds() + " s for " + request.name()
                + ", and this client holds it; locks are not reentrant, so check for a nested acquire or a missing close()";
            Log.add(Level.WARNING, message);
        }
    }
}
