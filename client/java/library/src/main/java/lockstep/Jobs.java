package lockstep;

import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Predicate;

/** The leases under which an adapter runs jobs. A closed client still renews and releases them. */
final class Jobs {
    private final AtomicInteger acquires = new AtomicInteger();
    private final Set<HoldState> running = ConcurrentHashMap.newKeySet();

    /** The acquire counts from before it checks that the client is open, so a close cannot miss its grant. */
    Optional<Lease> tryStart(LockRequest request, Duration ttl) throws InterruptedException {
        acquires.incrementAndGet();
        try {
            Optional<Lease> granted = request.tryAcquireLease(ttl);
            granted.ifPresent(lease -> add(lease.state));
            return granted;
        } finally {
            acquires.decrementAndGet();
        }
    }

    void end(HoldState lease) {
        lease.isBlock = false;
        running.remove(lease);
    }

    boolean isRunning() {
        return !running.isEmpty();
    }

    boolean isAcquiring() {
        return acquires.get() > 0;
    }

    /** Ends the jobs that have no work, without a release. Returns the others. */
    List<HoldState> drain(Predicate<HoldState> hasNoWork) {
        running.stream().filter(hasNoWork).forEach(this::end);
        return List.copyOf(running);
    }

    private void add(HoldState lease) {
        lease.isBlock = true;
        running.add(lease);
        // A job need not unlock, if it leaves its lease to expire.
        lease.lost().thenRun(() -> running.remove(lease));
    }
}
