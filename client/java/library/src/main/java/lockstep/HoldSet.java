package lockstep;

import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletionStage;
import java.util.stream.Collectors;

/** Several granted locks. Once one is lost, the set gives no fence, and the others stay held until it is closed. */
public final class HoldSet implements AutoCloseable {
    private final List<Hold> holds;
    private final Map<String, Hold> byName;
    private final HoldGroup group;

    HoldSet(List<Hold> holds, HoldGroup group) {
        this.holds = List.copyOf(holds);
        this.byName = holds.stream().collect(Collectors.toMap(Hold::name, hold -> hold));
        this.group = group;
        group.complete();
    }

    /**
     * Checks all locks like {@link Hold#fence()}, and returns the fence of one.
     *
     * @param name the lock that protects the resource to be written
     * @return its fence
     * @throws LockLostException if any lock was lost or released
     * @throws UnavailableException if the machine may have been suspended, until the cluster confirms the locks
     * @throws IllegalArgumentException if the set has no such lock
     */
    public long fenceOf(String name) {
        Hold named = byName.get(name);
        if (named == null) {
            throw new IllegalArgumentException(Arguments.quote(name) + " is not one of this set's locks");
        }
        group.checkFences();
        return named.fence();
    }

    /**
     * Returns the single holds, for their tokens, values and notifications.
     *
     * @return an unmodifiable list, in the order of acquisition
     */
    public List<Hold> holds() {
        return holds;
    }

    /**
     * Returns the notification of the first loss.
     *
     * @return a stage like that of {@link Hold#lost()}
     */
    public CompletionStage<LockLostException> lost() {
        return group.lost();
    }

    /**
     * Releases all locks like {@link Hold#close()}, and waits up to 2 s in total. If the set is lost, each lock keeps
     * its lock-delay.
     *
     * @throws LockLostException if any lock had been lost
     */
    @Override
    public void close() {
        LockLostException loss = release(holds, Deadline.never());
        if (loss != null) {
            throw loss;
        }
    }

    /** Releases in reverse, so that the next set finds its later locks free. Returns a loss, or null. */
    static LockLostException release(List<Hold> holds, Deadline limit) {
        Deadline handOver = limit.min(Deadline.after(Cleanups.TIMEOUT));
        LockLostException loss = null;
        for (int index = holds.size() - 1; index >= 0; index--) {
            try {
                holds.get(index).close(handOver);
            } catch (LockLostException error) {
                loss = error;
            }
        }
        return loss;
    }
}
