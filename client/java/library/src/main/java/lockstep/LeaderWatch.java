package lockstep;

import java.util.LinkedHashMap;
import java.util.Map;
import java.util.Optional;

/**
 * Follows the leader of an election, from {@link LockstepClient#observe}. It reconnects by itself, and reports nothing
 * during an outage. The leader that it reported last may thus be out of date: only fences protect a resource.
 */
public final class LeaderWatch implements AutoCloseable {
    private final String name;
    private final Watch watch;

    // Guarded by this mutex.
    private final Mutex reader = new Mutex();
    /** The holders by hold id, in grant order. */
    private final Map<String, Holder> holders = new LinkedHashMap<>();
    private Optional<Holder> reported;

    LeaderWatch(LockstepClient client, String name) {
        this.name = name;
        this.watch = client.watch(name);
    }

    /**
     * Returns the current leader on the first call. Later calls wait for the next change.
     *
     * @return the leader, or nothing while the lock is free
     * @throws LockstepException if the cluster rejects the watch
     * @throws IllegalStateException if the watch or its client is closed, also during the call
     * @throws InterruptedException if the thread is interrupted
     */
    public Optional<Holder> next() throws InterruptedException {
        reader.lockInterruptibly();
        try {
            Optional<Holder> leader;
            do {
                watch.next().applyTo(holders, name);
                leader = holders.values().stream().findFirst();
            } while (leader.equals(reported));
            reported = leader;
            return leader;
        } finally {
            reader.unlock();
        }
    }

    /** Ends the watch. Any thread may call this. */
    @Override
    public void close() {
        watch.close();
    }
}
