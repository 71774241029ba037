package lockstep;

import java.util.HashMap;
import java.util.Map;

/**
 * Follows the owners of partitions, from {@link LockstepClient#observePartitions}. It reconnects by itself, and reports
 * nothing during an outage. An assignment may thus be out of date: only fences protect a resource.
 */
public final class PartitionWatch implements AutoCloseable {
    private final String name;
    private final Watch watch;

    // Guarded by this mutex.
    private final Mutex reader = new Mutex();
    private final Map<String, Holder> members = new HashMap<>();
    private final Map<String, Holder> slots = new HashMap<>();

    PartitionWatch(LockstepClient client, String name) {
        this.name = Arguments.poolName(name);
        this.watch = client.watchPrefix(name);
    }

    /**
     * Returns the current assignment on the first call. Later calls wait for the next change at or below the name.
     *
     * @return the assignment, which may have the same owners as the previous one
     * @throws LockstepException if the cluster rejects the watch
     * @throws IllegalStateException if the watch or its client is closed, also during the call
     * @throws InterruptedException if the thread is interrupted
     */
    public Assignment next() throws InterruptedException {
        reader.lockInterruptibly();
        try {
            Batch batch = watch.next();
            batch.applyTo(members, name + PartitionRequest.MEMBERS);
            batch.applyTo(slots, name + PartitionRequest.SLOTS);
            return new Assignment(Member.list(members.values()), slots.values());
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
