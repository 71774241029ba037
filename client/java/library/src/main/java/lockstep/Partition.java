package lockstep;

/**
 * A partition that this worker owns.
 *
 * @param hold its semaphore slot. Do not close it: the worker does, after the work has stopped
 * @param count the number of partitions in the pool
 */
public record Partition(Hold hold, int count) {
    /**
     * Returns the partition's number.
     *
     * @return from 0 to {@code count() - 1}
     */
    public int index() {
        return hold.slot();
    }

    /**
     * Returns the number to send with a write. Call this for each write. It fails like {@link Hold#fence()}.
     *
     * @return a number that increases with each new owner
     */
    public long fence() {
        return hold.fence();
    }
}
