package lockstep;

/** Describes a worker, from {@link LockstepClient#partitions}. It is immutable, and holds nothing. */
public final class PartitionRequest {
    static final String MEMBERS = "/members";
    static final String SLOTS = "/partitions";

    final LockstepClient client;
    final String name;
    final int count;
    final String id;
    final LockRequest slot;
    private final String address;

    PartitionRequest(LockstepClient client, String name, int count, String id, String address) {
        this.client = client;
        this.name = Arguments.poolName(name);
        this.count = Arguments.partitionCount(count);
        this.id = Arguments.workerId(id);
        this.address = Arguments.text("the address", address, 0, 1024);
        this.slot = client.semaphore(name + SLOTS, count).withValue(address);
    }

    /**
     * Publishes an address with each partition, for {@linkplain LockstepClient#observePartitions routing}.
     *
     * @param address up to 1,024 bytes of UTF-8
     * @return a new request
     * @throws IllegalArgumentException if the address is too long
     */
    public PartitionRequest withAddress(String address) {
        return new PartitionRequest(client, name, count, id, address);
    }

    /**
     * Identifies this worker across restarts. It gets no partitions while an earlier member has the same id, so a
     * worker that keeps crashing takes only one share.
     *
     * @param id unique among the live workers, such as a pod's name. Up to 255 characters from {@code !} to
     *     {@code ~}. An empty id is no id
     * @return a new request
     * @throws IllegalArgumentException if the id is invalid
     */
    public PartitionRequest withId(String id) {
        return new PartitionRequest(client, name, count, id, address);
    }

    /**
     * Joins the pool in the background, and runs the work on a new thread for each partition that this worker gets.
     *
     * @param work the work for one partition
     * @return the worker. Close it to leave
     * @throws IllegalStateException if the client is closed
     */
    public PartitionWorker run(PartitionWorker.Work work) {
        return client.start(new PartitionWorker(this, work));
    }
}
